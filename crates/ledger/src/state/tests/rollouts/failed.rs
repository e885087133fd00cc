//! What a rollout that ends as failed reports.

use oast_model::codec;

use super::script::*;
use crate::state::tests::*;
use crate::status::RolloutOutcome;

/// The record of a rollout that has ended as failed.
fn failed_rollout(world: &World, id: RolloutId) -> Rollout {
    let history = world.replayed_history();
    let mut records = history.iter().filter(|one| one.kind == ROLLOUT);
    let record = records.find(|one| one.id == id.0).expect("it has ended");
    let record: RolloutRecord = codec::decode(&record.bytes).expect("readable");
    assert_eq!(record.rollout.phase, RolloutPhase::Failed);
    record.rollout
}

/// Pushes a commit and rolls it out until these versions serve, between two batches.
fn deploy_until(world: &mut World, versions: [u32; 3]) -> RolloutId {
    world.push("next");
    while serving(world) != versions || open(world).open_batch().is_some() {
        assert!(world.work() || world.reconcile());
    }
    open(world).id
}

#[test]
fn a_failed_rollback_lists_the_instances_that_it_did_not_reach() {
    let mut world = running(1);
    let id = deploy_until(&mut world, [2, 2, 2]);
    move_to(&mut world, 1, true);
    while serving(&world) != [1, 2, 2] || open(&world).open_batch().is_some() {
        assert!(world.work() || world.reconcile());
    }
    world.bad = Some(world.version(1));
    while prod(&world).active.is_some() {
        assert!(world.work() || world.reconcile());
    }
    let debt = failed_rollout(&world, id).debt;
    assert_eq!(debt.len(), 2, "{debt:?}");
    assert!(debt[0].starts_with("a-1: "), "{debt:?}");
    assert_eq!(debt[1], "a-2 was given web:2");
}

#[test]
fn a_failed_restart_does_not_count_as_rolled_back() {
    let mut world = running(1);
    world.bad = Some(world.version(1));
    world.farm(Command::RestartFleet {
        fleet: name("web-prod"),
        instances: BTreeSet::new(),
        reason: String::new(),
    });
    let id = open(&world).id;
    world.settle();
    let outcome = RolloutOutcome::of(&failed_rollout(&world, id));
    assert_eq!(outcome, Some(RolloutOutcome::Failed));
}

#[test]
fn a_rollout_whose_instances_a_rollback_took_over_counts_as_rolled_back() {
    let mut world = running(2);
    let id = deploy_until(&mut world, [2, 2, 3]);
    move_to(&mut world, 1, true);
    world.settle();
    let outcome = RolloutOutcome::of(&failed_rollout(&world, id));
    assert_eq!(outcome, Some(RolloutOutcome::RolledBack));
}
