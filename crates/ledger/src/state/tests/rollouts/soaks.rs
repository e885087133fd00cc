//! Interrupted soaks.

use super::back::{open_batch, served};
use super::steered::told;
use crate::state::tests::*;

const HOUR: Duration = Duration::from_secs(60 * 60);

fn soak_canary(world: &mut World) -> RolloutId {
    world.push("soaked");
    while open_batch(world)
        .and_then(RolloutBatch::soak_start)
        .is_none()
    {
        assert!(world.work() || world.reconcile(), "{:?}", world.waits);
    }
    *world.ledger.rollouts().keys().next().expect("it is open")
}

fn interruption(rollout: RolloutId, ongoing: bool) -> Command {
    Command::InterruptSoak {
        rollout,
        batch: 0,
        ongoing,
    }
}

pub(crate) fn record(world: &mut World) {
    let paused = *world.ledger.rollouts().keys().next().expect("it is open");
    world.farm(Command::AbortRollout {
        rollout: paused,
        reason: "it was revoked".to_owned().into(),
        errored: false,
    });
    world.settle();
    for healthy in [false, true] {
        let fleet = name("web-prod");
        world.farm(Command::RecordHealth { fleet, healthy });
    }
    let rollout = soak_canary(world);
    world.farm(interruption(rollout, true));
    world.farm(interruption(rollout, false));
}

#[test]
fn an_interrupted_soak_starts_again_and_cannot_be_passed_early() {
    let mut world = served(5);
    let rollout = soak_canary(&mut world);
    let pass = Command::JudgeBatch {
        rollout,
        batch: 0,
        open: true,
        reason: oast_model::reason::ReasonCode::BatchPassed.into(),
        readings: Vec::new(),
        undecided: false,
    };
    let assert_too_early = |world: &mut World| {
        let answer = world.ask(Principal::farm(), None, pass.clone());
        assert!(
            matches!(answer, Err(CommandRejection::WrongState(_))),
            "{answer:?}"
        );
    };
    world.farm(interruption(rollout, true));
    world.now += HOUR;
    world.reconcile();
    assert!(told(&world).contains("the soak was interrupted"));
    assert_too_early(&mut world);

    world.farm(interruption(rollout, false));
    assert_too_early(&mut world);
    let shown = told(&world);
    world.reconcile();
    assert_eq!(shown, format!("soaking until {}", world.now));
    assert!(open_batch(&world).is_some(), "nobody watched the canary");
    world.reconcile();
    assert!(open_batch(&world).is_none());
}

#[test]
fn only_the_leader_interrupts_a_soak_and_a_repetition_changes_nothing() {
    let mut world = served(5);
    let rollout = soak_canary(&mut world);
    let admin = Principal::user("ann", TeamRole::Admin, None);
    for who in [admin, Principal::worker("w1")] {
        let answer = world.ask(who, None, interruption(rollout, true));
        assert!(matches!(answer, Err(CommandRejection::Denied(_))));
    }
    for ongoing in [true, false] {
        let command = interruption(rollout, ongoing);
        assert_eq!(command.since(), 5);
        assert_eq!(world.farm(command.clone()), CommandReply::Done);
        assert_eq!(world.farm(command), CommandReply::Unchanged);
    }
    world.settle();
    let late = world.ask(Principal::farm(), None, interruption(rollout, true));
    assert!(matches!(late, Err(CommandRejection::WrongState(_))));
}

#[test]
fn a_soak_starts_again_after_a_time_without_a_leader() {
    for (pause, restarts) in [(Duration::from_secs(25), false), (HOUR, true)] {
        let mut world = served(5);
        let rollout = soak_canary(&mut world);
        let start = |world: &World| open_batch(world).and_then(RolloutBatch::soak_start);
        let before = start(&world);
        world.now += pause;
        world.farm(interruption(rollout, false));
        assert_eq!(start(&world) > before, restarts);
    }
}
