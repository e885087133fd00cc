//! Rollouts that stop in a `before` hook while instances are drifted or unhealthy.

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
