//! Batches that fail after they have passed.

use oast_model::fleet::{
    GateMeasurement, GateOutcome, GateReading, GuestReport, ServiceCondition, ServiceReport,
};

use super::script::*;
use crate::rollout::{gate_probe, health_change};
use crate::state::tests::*;

fn canary(world: &mut World) -> &mut InstanceView {
    let mut all = world.seen.instances.iter_mut();
    all.find(|view| view.name.as_str() == "a-0")
        .expect("it exists")
}

fn reading(outcome: GateOutcome) -> Vec<GateReading> {
    let reading = GateMeasurement::new(outcome, "asked").into_reading(0);
    vec![GateReading {
        instance: Some(name("a-0")),
        ..reading
    }]
}

/// The canary of `web:2` has passed an HTTP gate, and awaits approval.
fn awaiting_approval(on_failure: &str) -> World {
    let mut world = running(1);
    declare(
        &mut world,
        &format!(
            "rollout: {{ gates: [{{ http: {{ path: / }} }}, {{ approval: {{}} }}], onFailure: {on_failure} }}"
        ),
    );
    world.seen.readings = reading(GateOutcome::Open);
    deploy(&mut world, "c2");
    assert!(open(&world).awaits_approval());
    world
}

fn exit_once(world: &mut World) {
    let service = ServiceReport {
        state: ServiceCondition::Active,
        restarts: 1,
        restarted_at: Some(world.now),
        ..ServiceReport::default()
    };
    canary(world).guest = Some(GuestReport {
        revision: Some(0),
        services: vec![service],
        ..GuestReport::default()
    });
}

#[test]
fn every_fault_of_a_passed_canary_ends_the_rollout_in_every_wait() {
    let faults: [fn(&mut World); 4] = [
        |world| canary(world).healthy = false,
        |world| canary(world).state = InstanceState::Stopped,
        |world| world.seen.earlier_readings = reading(GateOutcome::Shut),
        exit_once,
    ];
    let waits: [fn(&mut World); 4] = [
        |_| {},
        |world| freeze(world, true),
        |world| drop(steer(world, "ann", RolloutControl::Pause).expect("paused")),
        |world| {
            steer(world, "bob", RolloutControl::Approve).expect("approved");
            assert!(world.reconcile() && world.work(), "the second batch soaks");
        },
    ];
    for (fault, wait) in faults
        .iter()
        .flat_map(|fault| waits.map(|wait| (fault, wait)))
    {
        let mut world = awaiting_approval("rollback");
        wait(&mut world);
        fault(&mut world);
        world.settle();
        assert_eq!(serving(&world), [1, 1, 1]);
        assert!(prod(&world).barred.contains(&world.version(2)));
    }
}

#[test]
fn a_late_failure_obeys_on_failure_and_a_resume_tries_the_canary_again() {
    let mut world = awaiting_approval("pause");
    world.seen.readings = reading(GateOutcome::Shut);
    world.settle();
    assert_eq!(open(&world).phase, RolloutPhase::Paused);
    world.seen.readings = reading(GateOutcome::Open);
    steer(&mut world, "ann", RolloutControl::Resume).expect("resumed");
    world.settle();
    assert_eq!(open(&world).batches[1].kind, BatchKind::Canary);
    assert_eq!(serving(&world), [1, 1, 2]);
}

#[test]
fn a_gate_that_loses_its_result_holds_up_an_approved_rollout() {
    let mut world = awaiting_approval("rollback");
    world.seen.readings = reading(GateOutcome::Unknown);
    steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
    world.settle();
    assert_eq!(serving(&world), [1, 1, 2]);
    world.seen.readings = reading(GateOutcome::Open);
    world.settle();
    assert_eq!(serving(&world), [2, 2, 2]);
}

#[test]
fn a_lost_canary_does_not_count_against_its_version() {
    let mut world = awaiting_approval("rollback");
    world
        .seen
        .instances
        .retain(|view| view.name.as_str() != "a-0");
    world.settle();
    steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
    world.settle();
    assert_eq!(serving(&world), [2, 2, 2]);
}

#[test]
fn the_watcher_measures_a_batch_until_the_rollout_ends() {
    let mut world = awaiting_approval("rollback");
    let probe = |world: &World| gate_probe(prod(world), open(world)).expect("a probe");
    let waiting = probe(&world);
    steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
    world.reconcile();
    assert_eq!(probe(&world), waiting);
    world.work();
    assert_eq!(probe(&world).earlier, [waiting.instances]);
}

#[test]
fn a_fleet_is_not_healthy_for_ten_minutes_after_a_second_exit() {
    let mut world = running(1);
    world.now += Duration::from_secs(1);
    let change = |world: &World| {
        health_change(
            &world.ledger,
            prod(world),
            Some(&world.seen),
            Duration::from_millis(1),
            world.now,
        )
    };
    exit_once(&mut world);
    assert_eq!(change(&world), None);
    canary(&mut world)
        .guest
        .as_mut()
        .expect("a report")
        .services[0]
        .restarts = 2;
    assert_eq!(change(&world), Some(false));
    world.now += Duration::from_secs(600);
    assert_eq!(change(&world), None);
    canary(&mut world).healthy = false;
    assert_eq!(change(&world), Some(false));
}

#[test]
fn a_failed_canary_stands_by_while_its_rollout_is_paused() {
    let mut world = awaiting_approval("pause");
    world.seen.readings = reading(GateOutcome::Shut);
    world.settle();
    assert_eq!(serving(&world), [1, 1]);
    assert_eq!(
        canary(&mut world).version.as_ref().map(|it| it.number),
        Some(2)
    );
}

#[test]
fn a_failed_canary_keeps_serving_if_the_budget_is_used_up() {
    let mut world = awaiting_approval("pause");
    let old = world
        .seen
        .instances
        .iter_mut()
        .find(|view| view.name.as_str() == "a-1");
    old.expect("it exists").healthy = false;
    world.seen.readings = reading(GateOutcome::Shut);
    world.settle();
    assert_eq!(serving(&world), [1, 2]);
}

#[test]
fn an_unhealthy_canary_stops_consuming_while_its_rollout_is_paused() {
    let mut world = awaiting_approval("pause");
    exit_once(&mut world);
    (canary(&mut world).healthy, canary(&mut world).in_rotation) = (false, false);
    assert!(world.reconcile() && world.reconcile());
    let task = world.ledger.tasks().get(&prod(&world).repairs[0]);
    let order = task.and_then(|task| task.kind.batch()).expect("a batch");
    assert_eq!(order.action, BatchAction::Hold);
    assert!(
        world.ledger.failed_instances(prod(&world), order).is_some(),
        "it stores evidence"
    );
}

#[test]
fn an_old_instance_that_an_interrupted_batch_drained_serves_again_during_the_pause() {
    let mut world = awaiting_approval("pause");
    steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
    world.reconcile();
    let next = world
        .seen
        .instances
        .iter_mut()
        .find(|view| view.name.as_str() == "a-1");
    next.expect("it exists").in_rotation = false;
    canary(&mut world).healthy = false;
    world.reconcile();
    world.settle();
    assert_eq!(serving(&world), [1, 1]);
}

#[test]
fn the_budget_goes_to_the_canary_that_fails_while_a_later_batch_soaks() {
    let mut world = awaiting_approval("pause");
    steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
    assert!(world.reconcile() && world.work());
    world.seen.earlier_readings = reading(GateOutcome::Shut);
    world.settle();
    assert_eq!(serving(&world), [1, 2]);
    assert!(!canary(&mut world).in_rotation);
}

#[test]
fn a_repair_that_was_planned_before_a_batch_does_not_undo_it() {
    let mut world = awaiting_approval("rollback");
    let repair = |world: &World| {
        Command::BeginBatch(BeginBatch {
            fleet: name("web-prod"),
            generation: prod(world).generation,
            rollout: None,
            instances: vec![name("a-1")],
            action: BatchAction::Deploy(world.version(1)),
            unavailable: vec![name("a-1")],
            terms: BatchTerms {
                planned_at: Some(world.ledger.seq()),
                ..BatchTerms::default()
            },
        })
    };
    let late = repair(&world);
    steer(&mut world, "bob", RolloutControl::Approve).expect("approved");
    world.seen.readings[0].instance = Some(name("a-1"));
    while open(&world).batches.len() < 3 {
        assert!(world.work() || world.reconcile());
    }
    world
        .ask(Principal::farm(), None, late)
        .expect_err("a-1 serves the new version");
    world
        .ask(Principal::farm(), None, repair(&world))
        .expect("this plan is current");
}
