//! Rollbacks during a rollout, and failures that do not count against a version.

use oast_model::fleet::{GateOutcome, GateReading};
use oast_model::pipeline::{ApprovalGate, RolloutGate, WebhookGate};

use crate::state::tests::runs::revoked::admin;
use crate::state::tests::*;

/// A fleet that ran `web:1` and runs `web:2`.
fn serving(version: u32, instances: u32) -> World {
    let mut world = World::of_version(version);
    world.resize(instances);
    for commit in ["c1", "c2"] {
        world.push(commit);
        world.settle();
    }
    world
}

fn record(world: &World) -> &FleetRecord {
    world.ledger.fleets().get("web-prod").expect("the fleet")
}

fn active(world: &World) -> &Rollout {
    let id = record(world).active.expect("a rollout is active");
    world.ledger.rollouts().get(&id).expect("it is open")
}

fn is_blocked(world: &World, number: u32) -> bool {
    record(world).barred.contains(&world.version(number))
}

fn as_admin(world: &mut World, command: Command) -> Result<CommandReply, CommandRejection> {
    world.ask(admin(TeamRole::Admin, None), None, command)
}

fn roll_back(world: &mut World, to: Option<u32>) -> Result<CommandReply, CommandRejection> {
    let reason = match world.ledger.has(Feature::ImmediateRollbacks) {
        true => "checkout errors".to_owned(),
        false => String::new(),
    };
    let command = Command::BeginRollout {
        fleet: name("web-prod"),
        version: to.map(|number| world.version(number)),
        by_hand: ByHand {
            rollback: true,
            reason,
            ..ByHand::default()
        },
    };
    as_admin(world, command)
}

fn steer(world: &mut World, what: RolloutControl) {
    let command = Command::SteerRollout {
        rollout: active(world).id,
        what,
        reason: String::new(),
    };
    as_admin(world, command).expect("accepted");
}

/// Starts the rollout of `web:3` and orders its canary.
fn order_canary(world: &mut World) {
    world.push("c3");
    while record(world).active.is_none() {
        assert!(world.work());
    }
    assert!(world.reconcile());
}

#[test]
fn a_rollback_returns_to_the_stable_version_from_every_state_of_a_rollout() {
    let states: [fn(&mut World); 4] = [
        |_| {},
        |world| assert!(world.work()),
        |world| {
            steer(world, RolloutControl::Pause);
            world.settle();
        },
        |world| {
            world.settle();
            assert!(active(world).awaits_approval());
        },
    ];
    for (state, reach) in states.into_iter().enumerate() {
        for to in [None, Some(2)] {
            let mut world = serving(4, 3);
            world.rollouts[0].gates = vec![RolloutGate::Approval(ApprovalGate {
                people: 1,
                by_others: false,
                when: oast_model::pipeline::ApprovalTime::default(),
            })];
            order_canary(&mut world);
            reach(&mut world);
            let stable = world.version(2);
            let offered = world.ledger.rollback_target(record(&world));
            assert_eq!(offered.as_ref(), Some(&stable), "state {state}");
            let id = active(&world).id;
            // The second request joins the first, and does not go further back.
            for _ in 0..2 {
                let reply = roll_back(&mut world, to);
                assert_eq!(reply, Ok(CommandReply::Rollout(Some(id))), "state {state}");
            }
            let reason = active(&world).reason.clone().unwrap();
            assert_eq!(
                reason.to_string(),
                "rollback to web:2 by ann: checkout errors"
            );
            assert_eq!(
                reason.rollback_details().as_deref(),
                Some("web:2 by ann: checkout errors")
            );
            world.settle();
            assert!(world.runs_everywhere(&stable) && is_blocked(&world, 3));
            assert_eq!(record(&world).last, Some((id, RolloutPhase::RolledBack)));
        }
    }
}

#[test]
fn below_version_4_the_ledger_leaves_it_to_the_api_to_abort_the_rollout() {
    let mut world = serving(3, 3);
    order_canary(&mut world);
    assert!(roll_back(&mut world, Some(2)).is_err());
    let abort = world
        .ledger
        .rollout_to_abort(record(&world), &world.version(2));
    assert_eq!(abort, Some(active(&world).id));
}

#[test]
fn a_rollback_drops_the_version_that_waits_behind_the_rollout() {
    let mut world = serving(4, 3);
    order_canary(&mut world);
    world.push("c4");
    while world.work() {}
    assert!(record(&world).requested.is_some());
    roll_back(&mut world, None).expect("accepted");
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)));
    assert!(world.ledger.runs().is_empty());
}

#[test]
fn a_rollback_to_an_older_version_replaces_the_rollout() {
    let mut world = serving(4, 3);
    order_canary(&mut world);
    assert!(world.work());
    assert!(roll_back(&mut world, Some(9)).is_err());
    assert!(roll_back(&mut world, Some(3)).is_err());
    let reply = roll_back(&mut world, Some(1));
    assert_eq!(reply, Ok(CommandReply::Rollout(Some(active(&world).id))));
    // The stable version of this rollback is the one that the user is leaving.
    assert_eq!(roll_back(&mut world, None), reply);
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)) && is_blocked(&world, 3));
    assert_eq!(record(&world).good, Some(world.version(1)));
}

#[test]
fn a_rollback_passes_over_a_revoked_stable_version_and_joins_a_revocation() {
    for (revoked, target) in [(2, 1), (3, 2)] {
        let mut world = serving(4, 3);
        order_canary(&mut world);
        assert!(world.work());
        let revoke = Command::RevokeVersion {
            version: world.version(revoked),
            reason: Some("CVE".into()),
        };
        as_admin(&mut world, revoke).expect("revoked");
        roll_back(&mut world, None).expect("accepted");
        world.settle();
        assert!(world.runs_everywhere(&world.version(target)));
        assert_eq!(is_blocked(&world, 3), revoked == 3);
    }
}

#[test]
fn neither_a_freeze_nor_a_gate_holds_up_a_rollback_to_a_version_that_ran_long_ago() {
    let mut world = serving(4, 3);
    let fleet = world
        .ledger
        .fleets
        .get_mut(&name::<FleetName>("web-prod"))
        .expect("the fleet");
    fleet.gates = vec![RolloutGate::Webhook(WebhookGate {
        url: "http://127.0.0.1/check".into(),
        timeout: TimeSpan::from_secs(1),
    })];
    world.ledger.drain();
    world.now += WAY_BACK * 2;
    let freeze = Command::Freeze {
        fleet: None,
        reason: Some("holiday".into()),
    };
    as_admin(&mut world, freeze).expect("frozen");
    roll_back(&mut world, None).expect("accepted");
    world.settle();
    assert!(world.runs_everywhere(&world.version(1)));
}

fn reading(outcome: GateOutcome, instance: Option<InstanceName>) -> GateReading {
    GateReading {
        values: None,
        gate: 0,
        instance,
        outcome,
        measured: "connection refused".into(),
    }
}

/// Rolls `web:3` out to one instance, and lets its gate stay unknown past the deadline.
fn with_unreachable_gate(version: u32) -> World {
    let mut world = serving(version, 1);
    world.rollouts[0].gates = vec![RolloutGate::Webhook(WebhookGate {
        url: "http://127.0.0.1/check".into(),
        timeout: TimeSpan::from_secs(1),
    })];
    world.seen.readings = vec![reading(GateOutcome::Unknown, None)];
    world.push("c3");
    world.settle();
    world.now += Duration::from_secs(2 * 60 * 60);
    assert!(world.reconcile());
    // No gate is read for a failed batch.
    world.seen.readings.clear();
    world.settle();
    world
}

#[test]
fn an_unreachable_gate_pauses_the_rollout_and_must_pass_after_it_is_resumed() {
    let mut world = with_unreachable_gate(4);
    assert_eq!(active(&world).phase, RolloutPhase::Paused);
    steer(&mut world, RolloutControl::Resume);
    world.settle();
    assert_eq!(active(&world).phase, RolloutPhase::Canary);
    world.seen.readings = vec![reading(GateOutcome::Open, None)];
    world.settle();
    assert_eq!(record(&world).good, Some(world.version(3)));
}

#[test]
fn an_unreachable_gate_does_not_block_the_version_but_a_failed_one_does() {
    assert!(is_blocked(&with_unreachable_gate(3), 3));

    let mut world = with_unreachable_gate(4);
    roll_back(&mut world, None).expect("accepted");
    world.settle();
    assert!(world.runs_everywhere(&world.version(2)) && !is_blocked(&world, 3));

    let mut world = with_unreachable_gate(4);
    steer(&mut world, RolloutControl::Resume);
    world.seen.readings = vec![reading(GateOutcome::Shut, None)];
    assert!(world.reconcile());
    assert_eq!(active(&world).phase, RolloutPhase::RollingBack);
    assert!(is_blocked(&world, 3));
}

/// Reports the first instance of the open batch as not serving, with its gate's outcome if it has one.
fn fail_batch(world: &mut World, gate: Option<GateOutcome>) {
    let batch = active(world).open_batch().expect("a batch").clone();
    let grant = Command::GrantLease {
        task: batch.task,
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease")
    };
    let instance = batch.instances[0].clone();
    for seen in &mut world.seen.instances {
        if seen.name == instance {
            (seen.healthy, seen.in_rotation) = (false, false);
            seen.version = Some(batch.version.clone());
        }
    }
    let readings = gate.map(|outcome| reading(outcome, Some(instance.clone())));
    let output = BatchOutput {
        instances: vec![BatchInstance {
            name: instance,
            before: None,
            good: false,
            note: "it does not serve".into(),
        }],
        readings: readings.into_iter().collect(),
    };
    world.end_task(token, WorkOutput::Batch(output));
}

#[test]
fn an_http_gate_without_an_answer_pauses_the_rollout() {
    let mut world = serving(4, 3);
    order_canary(&mut world);
    fail_batch(&mut world, Some(GateOutcome::Unknown));
    assert_eq!(active(&world).phase, RolloutPhase::Paused);
    steer(&mut world, RolloutControl::Resume);
    world.settle();
    assert!(world.runs_everywhere(&world.version(3)));
}

#[test]
fn a_health_check_blocks_the_version_only_if_the_old_version_passes_it() {
    for (gate, old_is_healthy, blocked) in [
        (None, true, true),
        (None, false, false),
        (Some(GateOutcome::Shut), false, true),
    ] {
        let mut world = serving(4, 3);
        order_canary(&mut world);
        for seen in &mut world.seen.instances {
            seen.healthy = old_is_healthy;
        }
        fail_batch(&mut world, gate);
        world.settle();
        assert_eq!(is_blocked(&world, 3), blocked, "{gate:?} {old_is_healthy}");
    }

    // With one instance, only the rollback shows how the old version fares.
    let mut world = serving(4, 1);
    order_canary(&mut world);
    fail_batch(&mut world, None);
    assert!(world.reconcile() && is_blocked(&world, 3));
    fail_batch(&mut world, None);
    assert!(!is_blocked(&world, 3));
}

#[test]
fn a_rollback_names_the_instances_of_the_failed_batch_for_their_evidence() {
    let mut world = serving(4, 3);
    order_canary(&mut world);
    let failed = |world: &World| {
        let task = active(world).batches.last().expect("a batch").task;
        let task = world.ledger.tasks().get(&task).expect("it is open");
        let order = task.kind.batch().expect("an order");
        world.ledger.failed_instances(record(world), order)
    };
    assert_eq!(failed(&world), None);
    let canary = active(&world).batches[0].instances.clone();
    assert!(world.work());
    roll_back(&mut world, None).expect("accepted");
    while active(&world).batches.len() < 2 {
        assert!(world.reconcile());
    }
    let found = failed(&world).expect("the canary");
    assert_eq!(Vec::from_iter(found.instances), canary);
    assert_eq!(found.rollout, active(&world).id);
}
