//! Whether a rollout may continue, given all that it has done so far.
//!
//! The planner asks on every turn, whatever the rollout waits for, and statuses show the same answer.
//! The open batch has yet to pass, so its worker and its soak decide about that one.

use std::collections::BTreeMap;

use oast_model::fleet::{GateOutcome, GateReading, InstanceState, InstanceView, ObservedFleet};
use oast_model::names::InstanceName;
use oast_model::pipeline::RolloutGate;
use oast_model::reason::ReasonCode;
use oast_model::time::Timestamp;

use super::faults::ExaminedFleet;
use super::plan::pending_gate;
use super::probe::probed_batch;
use super::services::{ServiceVerdict, health_fault, judge_services};
use crate::state::{BatchPhase, FleetRecord, Ledger, Rollout, RolloutPhase};

/// What a rollout is judged by.
#[derive(Clone, Copy, Debug)]
pub struct JudgmentInput<'a> {
    /// The fleet.
    pub fleet: &'a FleetRecord,
    /// Its open rollout.
    pub rollout: &'a Rollout,
    /// The provider's observation.
    pub seen: &'a ObservedFleet,
    /// Instances of open repairs.
    pub in_repair: &'a [InstanceName],
    /// See [`Ledger::earlier_rejection`].
    pub rejection: Option<&'a ReasonCode>,
}

/// Whether a rollout may continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutJudgment {
    /// Nothing speaks against it. Holds the number of instances that were checked.
    Sound(usize),
    /// It must wait for a result.
    Unknown(String),
    /// A batch that had passed fails now.
    Failed {
        /// The batch's index.
        batch: u32,
        /// Why.
        reason: ReasonCode,
        /// The gate that failed, if one did.
        reading: Option<GateReading>,
    },
    /// An earlier fleet has rejected the version.
    Rejected(ReasonCode),
}

impl RolloutJudgment {
    /// Why the rollout may not continue.
    pub fn objection(&self) -> Option<String> {
        match self {
            RolloutJudgment::Sound(_) => None,
            RolloutJudgment::Unknown(why) => Some(why.clone()),
            RolloutJudgment::Failed { reason, .. } | RolloutJudgment::Rejected(reason) => {
                Some(reason.to_string())
            }
        }
    }
}

impl Ledger {
    /// The present judgment of an open rollout.
    pub fn judgment_of(&self, rollout: &Rollout, seen: &ObservedFleet) -> Option<RolloutJudgment> {
        let fleet = self.fleets().get(&rollout.fleet)?;
        Some(judge_rollout(&JudgmentInput {
            fleet,
            rollout,
            seen,
            in_repair: &self.busy_instances(fleet),
            rejection: self.earlier_rejection(rollout).as_ref(),
        }))
    }

    /// How an open rollout's fleet is doing, in sentences for those who decide about it.
    pub fn describe_trial(
        &self,
        rollout: &Rollout,
        seen: Option<&ObservedFleet>,
        now: Timestamp,
    ) -> Vec<String> {
        let fleet = self.fleets().get(&rollout.fleet);
        let judgment = seen.and_then(|seen| self.judgment_of(rollout, seen));
        let (Some(fleet), Some(seen), Some(judgment)) = (fleet, seen, judgment) else {
            return vec!["The state of its instances is unknown.".to_owned()];
        };
        // A fault that no gate measures stops nothing, but nobody should approve without knowing it.
        let mut faults: Vec<String> = Vec::new();
        if seen.error.is_none() {
            let examination = ExaminedFleet {
                fleet,
                rollout: Some(rollout),
                seen,
                now,
            };
            faults.extend(examination.faults().iter().map(ToString::to_string));
            faults.extend(examination.unproven_recovery());
        }
        let verdict = match judgment {
            RolloutJudgment::Sound(1) if faults.is_empty() => {
                Some("The instance that has passed is still healthy.".to_owned())
            }
            RolloutJudgment::Sound(count @ 2..) if faults.is_empty() => Some(format!(
                "The {count} instances that have passed are still healthy."
            )),
            other => other
                .objection()
                .map(|why| format!("It cannot continue now: {why}.")),
        };
        let warnings = faults.iter().map(|fault| format!("Warning: {fault}."));
        verdict.into_iter().chain(warnings).collect()
    }
}

/// Judges a rollout by its earlier fleets, the instances that it has updated, and their gates.
pub fn judge_rollout(input: &JudgmentInput<'_>) -> RolloutJudgment {
    let JudgmentInput {
        fleet,
        rollout,
        seen,
        ..
    } = *input;
    if let Some(reason) = input
        .rejection
        .filter(|_| rollout.phase != RolloutPhase::Paused)
    {
        return RolloutJudgment::Rejected(reason.clone());
    }
    if !rollout.is_on_trial() {
        return RolloutJudgment::Sound(0);
    }
    if let Some(error) = &seen.error {
        return RolloutJudgment::Unknown(format!("the provider is not responding: {error}"));
    }
    let (passed, release) = (rollout.passed_instances(), rollout.new_release());
    let is_spot = fleet.spec.azure.as_ref().is_some_and(|azure| azure.spot);
    // An instance that was lost or evicted says nothing about the release, and is repaired.
    let is_kept = |view: &&InstanceView| {
        let is_evicted = is_spot && view.state == InstanceState::Stopped;
        fleet.runs(view, &release) && !is_evicted && !input.in_repair.contains(&view.name)
    };
    let (mut running, mut doubt) = (BTreeMap::new(), None);
    for view in seen.instances.iter().filter(is_kept) {
        let Some(&batch) = passed.get(&view.name) else {
            continue;
        };
        let record = &rollout.batches[batch as usize];
        match check_instance(view, record.passed_at.unwrap_or(record.began_at)) {
            Err(reason) => {
                return RolloutJudgment::Failed {
                    batch,
                    reason,
                    reading: None,
                };
            }
            Ok(None) => drop(running.insert(&view.name, batch)),
            Ok(unknown) => doubt = unknown,
        }
    }
    match (judge_gates(rollout, seen, &running), doubt) {
        _ if rollout.skips_waits() => RolloutJudgment::Sound(running.len()),
        (Some(failure @ RolloutJudgment::Failed { .. }), _) => failure,
        (_, Some(why)) => RolloutJudgment::Unknown(why),
        (gates, None) => gates.unwrap_or(RolloutJudgment::Sound(running.len())),
    }
}

/// The instance's fault, or else why its state is unknown.
fn check_instance(view: &InstanceView, since: Timestamp) -> Result<Option<String>, ReasonCode> {
    match (view.state, judge_services(view, since, "after its soak")) {
        (_, Some(ServiceVerdict::Failed(message))) => Err(ReasonCode::ServiceFailed { message }),
        (InstanceState::Stopped | InstanceState::Failed, _) => Err(ReasonCode::InstanceStopped {
            instance: view.name.clone(),
            message: view.note.clone(),
        }),
        (InstanceState::Creating, _) => Ok(Some(format!("instance {} is starting", view.name))),
        (_, Some(ServiceVerdict::Unknown(why))) => Ok(Some(why)),
        _ if view.healthy => Ok(None),
        _ => Err(health_fault(view)),
    }
}

/// Judges the gates of the `running` instances, each of which comes with its batch.
fn judge_gates(
    rollout: &Rollout,
    seen: &ObservedFleet,
    running: &BTreeMap<&InstanceName, u32>,
) -> Option<RolloutJudgment> {
    let (place, batch) = probed_batch(rollout)?;
    let (readings, earlier) = match seen.probed == Some((rollout.id, place)) {
        true => (&seen.readings[..], &seen.earlier_readings[..]),
        false => (&[][..], &[][..]),
    };
    let instances = rollout.evaluated_instances(place as usize);
    let is_gated = batch.phase == BatchPhase::Passed && !rollout.is_promoted(place);
    let is_whole = instances.iter().all(|name| running.contains_key(name));
    let is_quiet = rollout.open_batch().is_none();
    let counts = |reading: &&GateReading| match rollout.gates.get(usize::from(reading.gate)) {
        Some(RolloutGate::Http(_)) => is_gated,
        Some(RolloutGate::Compare(gate)) if gate.is_built_in => is_gated && is_whole,
        // A query may cover the whole fleet, and so show the instances that are being replaced.
        _ => is_gated && is_whole && is_quiet,
    };
    let mut doubt = None;
    for reading in readings.iter().filter(counts).chain(earlier) {
        let owner = reading
            .instance
            .as_ref()
            .map_or(Some(&place), |name| running.get(name));
        let Some(&batch) = owner.filter(|_| reading.outcome != GateOutcome::Open) else {
            continue;
        };
        let measured = reading.measured.clone();
        if reading.outcome == GateOutcome::Shut {
            return Some(RolloutJudgment::Failed {
                batch,
                reason: ReasonCode::GateFailed { measured },
                reading: Some(reading.clone()),
            });
        }
        doubt = Some(format!("gate {} is unknown: {measured}", reading.gate + 1));
    }
    let pending = pending_gate(rollout, instances.len(), readings)
        .filter(|_| is_gated && is_whole && is_quiet);
    pending.or(doubt).map(RolloutJudgment::Unknown)
}
