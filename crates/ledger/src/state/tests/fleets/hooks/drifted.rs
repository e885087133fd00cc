//! Drifted and unhealthy instances, when a rollout stops in a `before` hook and afterwards.

use oast_model::units::CountOrPercent;

use super::*;

/// A fleet on `web:2` whose next rollout stopped in its hook, after `change` to its instances.
fn stopped_after(keys: &str, change: impl FnOnce(&mut World)) -> World {
    let mut world = serving(&format!("{MIGRATE}, {keys}"));
    world.farm(Command::RaiseVersion { to: 5 });
    world.push("c2");
    world.settle();
    world.push("c3");
    let (_, token) = lease_stage(&mut world, CommandStage::Execute);
    change(&mut world);
    world.commands.ends.insert("migrate".into(), exit("locked"));
    complete(&mut world, token);
    world
}

fn drift(world: &mut World) {
    world.seen.instances[0].version = Some(world.version(1));
}

fn end_rollout(world: &mut World) -> Option<RolloutPhase> {
    while record(world).active.is_some() {
        assert!(world.work() || world.reconcile(), "{:?}", world.waits);
    }
    record(world).last.map(|(_, phase)| phase)
}

#[test]
fn a_failed_hook_is_rolled_back_only_once_repairable_drift_is_gone() {
    for (keys, returns) in [("drift: repair", true), ("drift: report", false)] {
        let mut world = stopped_after(keys, drift);
        assert_eq!(end_rollout(&mut world), Some(RolloutPhase::RolledBack));
        assert_eq!(world.runs_everywhere(&world.version(2)), returns, "{keys}");
    }
}

#[test]
fn a_failed_hook_leaves_an_unhealthy_instance_alone() {
    let mut world = stopped_after("drift: repair", |world| {
        world.seen.instances[1].healthy = false;
    });
    let before = world.seen.instances.clone();
    assert_eq!(end_rollout(&mut world), Some(RolloutPhase::RolledBack));
    assert_eq!(world.seen.instances, before);
}

#[test]
fn returning_drifted_instances_after_a_failed_hook_erases_no_other() {
    let mut world = stopped_after("drift: repair", |world| {
        drift(world);
        world.seen.instances[1].healthy = false;
    });
    end_rollout(&mut world);
    assert!(world.runs_everywhere(&world.version(2)));
    assert!(world.replaced.is_empty(), "{:?}", world.replaced);
}

#[test]
fn drift_that_needs_a_surge_waits_for_an_unhealthy_instance_instead_of_erasing_it() {
    let mut world = serving("drift: repair");
    let strategy = &mut world.rollouts[0].strategy;
    strategy.max_unavailable = CountOrPercent::Count(0);
    strategy.max_surge = CountOrPercent::Count(1);
    world.push("c2");
    world.settle();
    drift(&mut world);
    world.seen.instances[1].healthy = false;
    world.reconcile();
    assert_eq!(record(&world).active, None);
    world.seen.instances[1].healthy = true;
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)));
    assert!(world.replaced.is_empty(), "{:?}", world.replaced);
}

#[test]
fn a_drifted_surge_instance_is_counted_among_all_that_exist() {
    let mut world = serving("drift: report");
    let mut surge = world.seen.instances[0].clone();
    (surge.name, surge.version) = (name("a-2"), Some(world.version(2)));
    world.seen.instances.push(surge);
    let status = crate::status::of_fleet(
        &world.ledger,
        record(&world),
        Some(&world.seen),
        None,
        world.now,
    );
    let reason = status.summary.reason;
    assert!(reason.starts_with("1 of 3 instances not on"), "{reason}");
}

/// Clients print the command that resumes a paused rollout right after its reason.
#[test]
fn an_unknown_outcome_names_the_abort_command_and_ends_with_resuming() {
    let mut world = serving(MIGRATE);
    let end = CommandEnd::Unknown("its instance restarted".into());
    world.commands.ends.insert("migrate".into(), end);
    world.farm(Command::RaiseVersion { to: 5 });
    world.push("c2");
    world.settle();
    let reason = active(&world)
        .reason
        .clone()
        .unwrap_or_default()
        .to_string();
    assert!(reason.contains("abort (`oast rollout abort web-prod`)"));
    assert!(reason.ends_with("(`oast rollout resume web-prod`)"));
}

#[test]
fn a_failed_hook_is_not_rolled_back_while_the_provider_cannot_confirm_it() {
    let mut world = stopped_after("drift: repair", |world| {
        world.seen.error = Some("connection refused".into());
    });
    world.settle();
    assert_eq!(active(&world).phase, RolloutPhase::RollingBack);
    world.seen.error = None;
    assert_eq!(end_rollout(&mut world), Some(RolloutPhase::RolledBack));
}

#[test]
fn a_return_that_meets_an_unhealthy_instance_fails_and_a_restart_repairs_the_fleet() {
    let mut world = stopped_after("drift: repair", |world| {
        drift(world);
        world.seen.instances[1].healthy = false;
    });
    world.bad = Some(world.version(2));
    assert_eq!(end_rollout(&mut world), Some(RolloutPhase::Failed));
    world.bad = None;
    world.farm(Command::RestartFleet {
        fleet: name("web-prod"),
        instances: BTreeSet::new(),
        reason: String::new(),
    });
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)));
    assert!(world.seen.instances.iter().all(InstanceView::available));
}
