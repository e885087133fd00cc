//! Aborts and statuses while the fleet's stable version is revoked or restored.

use super::*;

fn set_first_revoked(world: &mut World, is_revoked: bool) {
    world.farm(Command::RevokeVersion {
        version: world.version(1),
        reason: is_revoked.then(|| "a flaw".to_owned()),
    });
}

#[test]
fn an_abort_follows_a_revocation_that_changes_while_its_hook_runs() {
    for is_revoked in [false, true] {
        let mut world = serving(MIGRATE);
        world.farm(Command::RaiseVersion { to: 5 });
        world.push("c2");
        let (_, token) = lease_stage(&mut world, CommandStage::Execute);
        if !is_revoked {
            set_first_revoked(&mut world, true);
        }
        abort(&mut world);
        set_first_revoked(&mut world, is_revoked);
        let wait = crate::rollout::RolloutWait::Hook("migrate".to_owned());
        let status = crate::status::of_open_rollout(&world.ledger, active(&world), Some(&wait));
        complete(&mut world, token);
        world.settle();
        let (_, fleet) = world.ledger.fleets().iter().next().expect("a fleet");
        let expected = match is_revoked {
            true => ("waiting", Some(RolloutPhase::Failed), false),
            false => ("rolling_back", Some(RolloutPhase::RolledBack), true),
        };
        assert_eq!(
            (
                status.state,
                fleet.last.map(|(_, phase)| phase),
                fleet.target.is_some()
            ),
            expected
        );
    }
}

/// A fleet whose rollout of `web:2` was aborted during its last hook, while `web:1` was revoked.
fn aborted_after_all_batches(keys: &str) -> (World, LeaseToken) {
    let mut world = serving(&format!("hooks: {{ after: [warm] }}, {keys}"));
    world.farm(Command::RaiseVersion { to: 5 });
    world.push("c2");
    let (_, token) = lease_stage(&mut world, CommandStage::Execute);
    set_first_revoked(&mut world, true);
    abort(&mut world);
    assert!(world.runs_everywhere(&world.version(2)));
    (world, token)
}

#[test]
fn a_restore_during_an_aborted_last_hook_returns_the_instances() {
    let (mut world, token) = aborted_after_all_batches("drift: report");
    set_first_revoked(&mut world, false);
    complete(&mut world, token);
    world.settle();
    assert_eq!(last_phase(&world), RolloutPhase::RolledBack);
    assert!(world.runs_everywhere(&world.version(1)));
}

#[test]
fn a_rollback_without_batches_ends_only_after_a_failed_rollouts_instances_have_returned() {
    for (drift, expected) in [("drift: repair", 1), ("drift: report", 2)] {
        let (mut world, token) = aborted_after_all_batches(drift);
        complete(&mut world, token);
        world.settle();
        assert_eq!(last_phase(&world), RolloutPhase::Failed);
        declare(&mut world, 2, &format!("{MIGRATE}, {drift}"));
        world.push("c3");
        let (_, token) = lease_stage(&mut world, CommandStage::Execute);
        abort(&mut world);
        set_first_revoked(&mut world, false);
        complete(&mut world, token);
        while record(&world).active.is_some() {
            assert!(world.work() || world.reconcile(), "{:?}", world.waits);
        }
        assert!(world.runs_everywhere(&world.version(expected)), "{drift}");
        world.settle();
        assert_eq!(last_phase(&world), RolloutPhase::RolledBack);
    }
}

#[test]
fn a_fleet_is_said_to_run_a_revoked_target_only_if_an_instance_does() {
    let mut world = serving("drift: report");
    set_first_revoked(&mut world, true);
    for (seen, expected) in [
        (&world.seen, "runs the revoked version web:1"),
        (&ObservedFleet::default(), "its target web:1 is revoked"),
    ] {
        let status =
            crate::status::of_fleet(&world.ledger, record(&world), Some(seen), None, world.now);
        let reason = status.summary.reason;
        assert!(reason.starts_with(expected), "{reason}");
    }
}

#[test]
fn a_paused_rollout_promises_a_rollback_only_if_its_abort_is_one() {
    for (is_revoked, effect, phase) in [
        (false, "`abort` to roll back", RolloutPhase::RolledBack),
        (true, "`abort` to end it as failed", RolloutPhase::Failed),
    ] {
        let mut world = serving("hooks: { before: [drop] }");
        world.bad = Some(world.version(2));
        world.push("c2");
        world.settle();
        set_first_revoked(&mut world, is_revoked);
        world.settle();
        let waits = format!("{:?}", world.waits);
        assert!(waits.contains(effect), "{waits}");
        abort(&mut world);
        world.settle();
        assert_eq!(last_phase(&world), phase);
    }
}

#[test]
fn a_rollback_past_a_revoked_version_rejects_the_new_one_only_if_that_has_failed() {
    for has_failed in [false, true] {
        let mut world = serving(MIGRATE);
        world.farm(Command::RaiseVersion { to: 5 });
        world.push("c2");
        world.settle();
        world.farm(Command::RevokeVersion {
            version: world.version(2),
            reason: Some("a flaw".to_owned()),
        });
        world.push("c3");
        let (_, token) = lease_stage(&mut world, CommandStage::Execute);
        complete(&mut world, token);
        if has_failed {
            world.bad = Some(world.version(3));
            world.settle();
            assert_eq!(active(&world).phase, RolloutPhase::Paused);
        }
        let rollback = Command::BeginRollout {
            fleet: name("web-prod"),
            version: None,
            by_hand: ByHand {
                rollback: true,
                ..ByHand::default()
            },
        };
        let reply = world.ask(user(TeamRole::Operator), None, rollback);
        reply.expect("the first version is usable");
        world.settle();
        assert!(world.runs_everywhere(&world.version(1)));
        let is_rejected = world.ledger.has_rejected(record(&world), &world.version(3));
        assert_eq!(is_rejected, has_failed);
    }
}

#[test]
fn a_restart_after_a_restore_gives_the_fleet_its_target_back() {
    let (mut world, token) = aborted_after_all_batches("drift: repair");
    complete(&mut world, token);
    world.settle();
    set_first_revoked(&mut world, false);
    world.farm(Command::RestartFleet {
        fleet: name("web-prod"),
        instances: BTreeSet::new(),
        reason: String::new(),
    });
    world.settle();
    let mut fleet = record(&world).clone();
    assert_eq!(
        fleet.target.take().map(|target| target.version),
        Some(world.version(1))
    );
    // At cluster version 4, such a fleet stays without a target.
    for (seen, expected) in [(Some(&world.seen), "healthy"), (None, "unknown")] {
        let status = crate::status::of_fleet(&world.ledger, &fleet, seen, None, world.now);
        assert_eq!(status.summary.state, expected);
    }
}
