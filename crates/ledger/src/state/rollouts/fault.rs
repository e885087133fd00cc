//! Decides whether a failed batch counts against the version that it brought.
//!
//! A version that a fleet rolled back is blocked there, unless the failure says nothing about it: a
//! gate had no result, the infrastructure failed, or the old version is unhealthy too.

use std::collections::BTreeSet;

use oast_model::feature::Feature;
use oast_model::fleet::instances::instance_names;
use oast_model::fleet::{GateOutcome, GateReading};
use oast_model::ids::RolloutId;
use oast_model::names::InstanceName;
use oast_model::task::BatchInstance;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::fleets::revisions;
use crate::state::{BatchKind, BatchPhase, Ledger, Rollout, RolloutPhase};

/// Why a rollout's batch failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BatchFault {
    /// A gate failed.
    GateFailed,
    /// An instance did not become healthy, or did not stay so.
    Unhealthy,
    /// An HTTP gate got no answer from a healthy instance, which stays out of rotation.
    GateUnreachable,
    /// The instances serve, but a gate still had no result at the progress deadline.
    GateUndecided,
    /// The provider or a worker failed.
    Infrastructure,
}

impl BatchFault {
    /// The fault of a batch that failed with these readings, and not for lack of one.
    pub(super) fn of_readings(readings: &[GateReading]) -> BatchFault {
        let mut outcomes = readings.iter().map(|reading| reading.outcome);
        match outcomes.any(|outcome| outcome == GateOutcome::Shut) {
            true => BatchFault::GateFailed,
            false => BatchFault::Unhealthy,
        }
    }

    /// The fault of a batch that a worker reported as failed. Workers probe only healthy instances.
    pub(super) fn of_report(instances: &[BatchInstance], readings: &[GateReading]) -> BatchFault {
        let is_unanswered = |instance: &BatchInstance| {
            readings.iter().any(|reading| {
                reading.outcome == GateOutcome::Unknown
                    && reading.instance.as_ref() == Some(&instance.name)
            })
        };
        let mut failed = instances.iter().filter(|instance| !instance.good);
        match BatchFault::of_readings(readings) {
            BatchFault::Unhealthy if failed.all(is_unanswered) => BatchFault::GateUnreachable,
            fault => fault,
        }
    }

    /// Whether the rollout pauses, whatever its failure policy.
    pub(crate) fn pauses(self) -> bool {
        matches!(
            self,
            BatchFault::GateUnreachable | BatchFault::GateUndecided
        )
    }
}

impl Rollout {
    /// Whether ending it now blocks its version.
    pub(super) fn blames_version(&self) -> bool {
        self.fault
            .is_none_or(|fault| matches!(fault, BatchFault::GateFailed | BatchFault::Unhealthy))
    }

    /// Forgets the fault that paused it. A batch whose gate had no result soaks again, because its
    /// instances would otherwise count as done.
    pub(super) fn clear_fault(&mut self, now: Timestamp) {
        if self.fault.take() == Some(BatchFault::GateUndecided)
            && let Some(batch) = self.batches.last_mut()
        {
            batch.phase = BatchPhase::Soaking { since: now };
            self.phase = match batch.kind {
                BatchKind::Canary => RolloutPhase::Canary,
                _ => RolloutPhase::Rolling,
            };
        }
    }
}

/// Records the fault of a batch that is about to fail.
pub(super) fn record_fault(ledger: &mut Ledger, id: RolloutId, fault: BatchFault) {
    if !ledger.has(Feature::BatchFaults) {
        return;
    }
    let Some(rollout) = ledger.rollouts.get_mut(&id) else {
        return;
    };
    if rollout.phase != RolloutPhase::RollingBack {
        rollout.fault = Some(fault);
    } else if fault == BatchFault::Unhealthy {
        excuse_unhealthy_version(ledger, id);
    }
}

/// Looks at the instances that a rollout never touched, as its rollback begins. If none of them
/// serves, the old version fails the health check too.
pub(super) fn compare_with_untouched(
    ledger: &mut Ledger,
    id: RolloutId,
    unavailable: &[InstanceName],
) {
    let Some(rollout) = ledger.rollouts.get(&id) else {
        return;
    };
    let is_rollback = |batch: &&crate::state::RolloutBatch| batch.kind == BatchKind::Rollback;
    if rollout.batches.iter().filter(is_rollback).count() != 1 {
        return;
    }
    let forward = rollout.batches.iter().filter(|batch| !is_rollback(batch));
    let touched: BTreeSet<&InstanceName> = forward.flat_map(|batch| &batch.instances).collect();
    let fleet = ledger
        .fleets
        .get(&rollout.fleet)
        .expect("a rollout's fleet");
    let untouched = instance_names(&fleet.spec).filter(|name| !touched.contains(name));
    let untouched: Vec<InstanceName> = untouched.collect();
    if !untouched.is_empty() && untouched.iter().all(|name| unavailable.contains(name)) {
        excuse_unhealthy_version(ledger, id);
    }
}

/// Unblocks the rollout's version, if its only fault was the health check.
fn excuse_unhealthy_version(ledger: &mut Ledger, id: RolloutId) {
    let rollout = ledger.rollouts.get(&id);
    let rollout = rollout.filter(|rollout| rollout.fault == Some(BatchFault::Unhealthy));
    if let Some((name, version)) = rollout.map(|found| (found.fleet.clone(), found.to.clone()))
        && let Some(fleet) = ledger.fleets.get_mut(&name)
    {
        fleet.barred.remove(&version);
        revisions::unblock_revision(ledger, &name, id);
    }
}
