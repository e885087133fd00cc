//! A forward move is on trial until it ends: a batch that has passed can still fail, and an earlier
//! fleet can still reject its version.

use std::collections::BTreeMap;

use oast_model::ids::RolloutId;
use oast_model::names::InstanceName;
use oast_model::reason::ReasonCode;

use super::batch::BatchVerdict;
use super::rollout_control::revocation_reason;
use super::{fault, rollout};
use crate::state::{
    ApplyContext, BatchFault, BatchKind, BatchPhase, CommandRejection, Ledger, MoveKind, PolicyUse,
    Rollout, RolloutPhase,
};

impl Rollout {
    /// Whether it moves forward and has not failed. False if it began below cluster version 5.
    pub fn is_on_trial(&self) -> bool {
        self.kind == Some(MoveKind::Forward)
            && matches!(
                self.phase,
                RolloutPhase::Planned | RolloutPhase::Canary | RolloutPhase::Rolling
            )
    }

    /// The instances whose latest batch has passed, with its index.
    pub(crate) fn passed_instances(&self) -> BTreeMap<&InstanceName, u32> {
        let mut passed = BTreeMap::new();
        for (batch, place) in self.batches.iter().zip(0..) {
            for name in &batch.instances {
                match batch.phase == BatchPhase::Passed && batch.kind != BatchKind::Switch {
                    true => passed.insert(name, place),
                    false => passed.remove(name),
                };
            }
        }
        passed
    }
}

impl Ledger {
    /// Why a rollout must stop, if a fleet before its own, by `after` or in its run, has rejected its
    /// version.
    pub fn earlier_rejection(&self, rollout: &Rollout) -> Option<ReasonCode> {
        if let Some(objection) = self.withdrawn_proof(rollout).map(Box::new) {
            return Some(ReasonCode::ExcludedByPolicy { objection });
        }
        let is_paused =
            rollout.kind == Some(MoveKind::Forward) && rollout.phase == RolloutPhase::Paused;
        if !(rollout.is_on_trial() || is_paused) || !rollout.changes_version() {
            return None;
        }
        let mut earlier = match rollout.policy {
            PolicyUse::Enforced => self.fleets_before(&self.fleets.get(&rollout.fleet)?.spec),
            PolicyUse::Unbound | PolicyUse::Overridden(_) => Vec::new(),
        };
        let run = rollout.run.and_then(|id| self.runs.get(&id));
        let stages = run.map(|run| run.fleets()).unwrap_or_default();
        if let Some(own) = stages.iter().find(|stage| *stage.fleet == rollout.fleet) {
            let before = stages.iter().filter(|stage| stage.turn < own.turn);
            earlier.extend(before.filter_map(|stage| self.fleets.get(stage.fleet)));
        }
        let fleet = earlier
            .iter()
            .find(|fleet| self.has_rejected(fleet, &rollout.to))?;
        Some(ReasonCode::RejectedEarlier {
            version: rollout.to.clone(),
            fleet: fleet.spec.name.bare(),
        })
    }

    /// Whether its version was rejected by an earlier fleet or revoked, so that it cannot be resumed.
    pub fn is_called_off(&self, rollout: &Rollout) -> bool {
        self.earlier_rejection(rollout).is_some() || revocation_reason(self, &rollout.to).is_some()
    }
}

/// Refuses a step that the leader planned before an earlier fleet's rejection.
pub(super) fn check_not_rejected(ledger: &Ledger, id: RolloutId) -> Result<(), CommandRejection> {
    let rollout = ledger
        .rollouts
        .get(&id)
        .filter(|rollout| rollout.is_on_trial());
    let rejection = rollout.and_then(|rollout| ledger.earlier_rejection(rollout));
    rejection.map_or(Ok(()), |reason| Err(reason.into()))
}

/// Passed => Failed. The open batch stops, and the failure policy applies.
pub(super) fn fail_passed_batch(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    place: u32,
    verdict: BatchVerdict,
) {
    let BatchVerdict {
        reason, readings, ..
    } = verdict;
    fault::record_fault(ledger, id, BatchFault::of_readings(&readings));
    rollout::interrupt(ledger, cx, id, &reason);
    let open = ledger.rollouts.get_mut(&id).expect("an open rollout");
    let batch = &mut open.batches[place as usize];
    batch.phase = BatchPhase::Failed {
        reason: reason.clone(),
    };
    batch.readings = readings;
    rollout::fail(ledger, cx, id, reason);
}
