//! Tracks, effects and gate charts of a rollout to version 2.

use oast_model::fleet::{GateOutcome, GateReading};
use oast_model::ids::{RolloutId, TaskId};
use oast_model::pipeline::{ApprovalTime, WebhookGate};

use super::*;
use crate::state::{
    BatchKind, BatchPhase, ControlRecord, OperatorStamp, Rollout, RolloutBatch, RolloutControl,
    RolloutPhase,
};

/// A fleet that replaces one instance at a time.
struct TestRollout {
    fleet: FleetRecord,
    seen: ObservedFleet,
    rollout: Rollout,
}

impl TestRollout {
    fn new(instances: u32, when: ApprovalTime) -> TestRollout {
        let one = CountOrPercent::Count(1);
        let strategy = RolloutStrategy {
            canary: one,
            batch: one,
            max_unavailable: one,
            ..RolloutStrategy::default()
        };
        let fleet = fleet(vec![set("a", None, instances)], strategy.clone());
        let approval = ApprovalGate {
            people: 1,
            by_others: false,
            when,
        };
        let rollout = Rollout {
            id: RolloutId(Seq::from_u64(7)),
            fleet: fleet.spec.name.clone(),
            team: fleet.spec.team.clone(),
            run: None,
            from: Some(version(1)),
            to: version(2),
            generation: 1,
            strategy,
            gates: vec![RolloutGate::Approval(approval)],
            on_failure: Default::default(),
            phase: RolloutPhase::Planned,
            batches: Vec::new(),
            before: Default::default(),
            requested_by: "farm".to_owned(),
            began_at: Timestamp::from_millis(0),
            ended_at: None,
            reason: None,
            debt: Vec::new(),
            changed: Seq::ZERO,
            said: Vec::new(),
            back: false,
            rollback: false,
            skipped: Vec::new(),
            restarts: BTreeSet::new(),
            policy: Default::default(),
            urgent: false,
            fault: None,
            replica: None,
            settings: Default::default(),
            hooks: Default::default(),
            kind: None,
            follows_restore: false,
            authors: Default::default(),
        };
        TestRollout {
            seen: seen(&fleet, |_| false),
            fleet,
            rollout,
        }
    }

    /// Adds a batch of the next instance, which has the new version unless the batch is running.
    fn add_batch(&mut self, kind: BatchKind, phase: BatchPhase) {
        let instance = &mut self.seen.instances[self.rollout.batches.len()];
        if phase != BatchPhase::Running {
            instance.version = Some(version(2));
        }
        self.rollout.phase = RolloutPhase::Rolling;
        self.rollout.batches.push(RolloutBatch {
            kind,
            instances: vec![instance.name.clone()],
            version: version(2),
            task: TaskId {
                seq: Seq::ZERO,
                ordinal: 0,
            },
            phase,
            began_at: Timestamp::from_millis(0),
            readings: Vec::new(),
            soak: None,
            interruption: None,
            route: None,
            passed_at: None,
            confirmed_at: None,
        });
    }

    fn remaining(&self) -> Option<RemainingWork> {
        remaining_work(&self.fleet, &self.rollout, &self.seen)
    }

    /// The stops after the build.
    fn track(&self) -> String {
        let remaining = self.remaining();
        let stops = track_stops(TrackInput {
            rollout: &self.rollout,
            built_by: None,
            earlier: Vec::new(),
            later: Vec::new(),
            remaining: remaining.as_ref(),
            wait: None,
        });
        let stops = stops[1..].iter();
        let stops = stops.map(|stop| format!("{} {}", stop.title, stop.state.as_str()));
        stops.collect::<Vec<_>>().join(", ")
    }

    fn effects(&self) -> [String; 2] {
        let approval = approval_effect(&self.rollout, self.remaining().as_ref());
        [
            approval.unwrap_or_default(),
            rejection_effect(&self.rollout, true),
        ]
    }
}

#[test]
fn the_track_follows_a_canary_through_its_approval() {
    let mut test = TestRollout::new(4, ApprovalTime::After);
    let ahead = "Batches 2 to 4 pending";
    assert_eq!(
        test.track(),
        format!("Canary pending, Approval pending, {ahead}")
    );
    test.add_batch(BatchKind::Canary, BatchPhase::Running);
    assert_eq!(
        test.track(),
        format!("Canary running, Approval pending, {ahead}")
    );
    assert!(test.effects()[0].ends_with("once the first batch has passed."));

    test.rollout.batches.clear();
    test.add_batch(BatchKind::Canary, BatchPhase::Passed);
    assert_eq!(
        test.track(),
        format!("Canary done, Approval waiting, {ahead}")
    );
    assert_eq!(
        test.effects(),
        [
            "Deploys web:2 to the remaining 3 instances of web-prod.",
            "Rolls 1 instance back to web:1 and blocks web:2 on web-prod."
        ]
    );

    test.rollout.said.push(ControlRecord {
        what: RolloutControl::Approve,
        batches: 1,
        signed: OperatorStamp {
            by: "olga".to_owned(),
            reason: String::new(),
            at: Timestamp::from_millis(0),
        },
    });
    test.add_batch(BatchKind::Rolling, BatchPhase::Running);
    assert_eq!(
        test.track(),
        "Canary done, Approval done, Batch 2 running, Batch 3 pending, Batch 4 pending"
    );
    assert_eq!(test.effects()[0], "");
}

#[test]
fn a_restart_has_no_canary() {
    let mut test = TestRollout::new(2, ApprovalTime::After);
    test.rollout.gates.clear();
    test.rollout.restarts = instance_names(&test.fleet.spec).collect();
    test.add_batch(BatchKind::Canary, BatchPhase::Running);
    assert_eq!(test.track(), "Batch 1 running, Batch 2 pending");
}

#[test]
fn a_rejected_rollout_shows_its_rollback_and_nothing_else_ahead() {
    let mut test = TestRollout::new(4, ApprovalTime::After);
    test.add_batch(BatchKind::Canary, BatchPhase::Passed);
    test.rollout.phase = RolloutPhase::RollingBack;
    assert_eq!(
        test.track(),
        "Canary done, Approval failed, Rollback pending"
    );
    assert_eq!(test.effects()[0], "");
}

#[test]
fn an_approval_before_the_first_batch_covers_the_whole_fleet() {
    let test = TestRollout::new(2, ApprovalTime::Before);
    assert_eq!(
        test.track(),
        "Approval waiting, Canary pending, Batch 2 pending"
    );
    assert_eq!(
        test.effects(),
        [
            "Deploys web:2 to 2 instances of web-prod.",
            "Ends the rollout without changing any instances and blocks web:2 on web-prod."
        ]
    );
}

#[test]
fn a_track_says_when_it_does_not_know_all_batches() {
    let mut test = TestRollout::new(100, ApprovalTime::After);
    let track = test.track();
    assert!(
        track.ends_with("Batches 2 to 50 pending, Further batches pending"),
        "{track}"
    );
    test.seen.error = Some("no response".to_owned());
    assert_eq!(test.track(), "Approval pending, Further batches pending");
}

#[test]
fn a_chart_has_the_live_reading_during_a_soak_and_the_stored_one_afterwards() {
    let mut test = TestRollout::new(2, ApprovalTime::After);
    test.rollout.gates.push(RolloutGate::Webhook(WebhookGate {
        url: "http://127.0.0.1/".to_owned(),
        timeout: TimeSpan::from_secs(1),
    }));
    let reading = |outcome: GateOutcome| GateReading {
        values: None,
        gate: 1,
        instance: None,
        outcome,
        measured: String::new(),
    };
    let since = Timestamp::from_millis(0);
    test.add_batch(BatchKind::Canary, BatchPhase::Soaking { since });
    test.rollout.batches[0].readings = vec![reading(GateOutcome::Open)];
    test.seen.readings = vec![reading(GateOutcome::Open), reading(GateOutcome::Shut)];
    test.seen.probed = Some((test.rollout.id, 0));
    let outcomes = |test: &TestRollout| -> Vec<(u16, GateOutcome)> {
        let charts = gate_charts(&test.rollout, Some(&test.seen)).into_iter();
        charts.map(|chart| (chart.gate, chart.outcome)).collect()
    };
    assert_eq!(outcomes(&test), [(1, GateOutcome::Shut)]);
    test.rollout.batches[0].phase = BatchPhase::Passed;
    assert_eq!(outcomes(&test), [(1, GateOutcome::Open)]);
}
