//! Plans a fleet's next action. See the parent module.

use std::collections::BTreeMap;

use oast_model::fleet::instances::{has_set_of, instance_names, unavailable};
use oast_model::fleet::{
    GateOutcome, GateReading, InstanceState, InstanceView, ObservedFleet, VersionRef,
};
use oast_model::ids::RolloutId;
use oast_model::names::{FleetName, InstanceName};
use oast_model::pipeline::RolloutGate;
use oast_model::reason::ReasonCode;
use oast_model::task::BatchAction;
use oast_model::time::Timestamp;
use oast_model::units::TimeSpan;

use super::hooks::{HookStep, next_step, running_hook};
use super::judgment::{JudgmentInput, RolloutJudgment, judge_rollout};
use super::pacing::pace_repairs;
use super::quota::describe_shortage;
use super::readiness::hold_back;
use super::repair::{
    create_added_instances, is_left_drained, plan_repair, repair_decision, repair_during_rollout,
};
use super::selection::{BatchSelector, NextBatch, PlannedAction, SelectionInput};
use super::services::{ServiceVerdict, health_fault, judge_services, pending_poll};
use super::standby::plan_pause;
use super::undeclared::hold_undeclared;
use super::unhealthy::{ReplacementInput, replaced_in_batch};
use super::waits::RolloutWait;
use crate::state::{
    BatchKind, BatchPhase, BatchTerms, BeginBatch, FleetRecord, HookStart, HookTime, OperatorStamp,
    PolicyWait, Rollout, RolloutBatch, RolloutPhase,
};

/// The default deadline of a batch, excluding its soak.
pub const PROGRESS_DEADLINE: TimeSpan = TimeSpan::from_secs(60 * 60);

/// The planner's inputs.
#[derive(Clone, Copy, Debug)]
pub struct PlannerInput<'a> {
    /// The fleet.
    pub fleet: &'a FleetRecord,
    /// Its open rollout.
    pub rollout: Option<&'a Rollout>,
    /// Instances of open repairs.
    pub in_repair: &'a [InstanceName],
    /// The provider's observation. It is not older than the leader's term.
    pub seen: &'a ObservedFleet,
    /// The leader's clock.
    pub now: Timestamp,
    /// When this leader took over or the provider's last outage ended. Downtime of the farm or the
    /// provider does not count against progress deadlines.
    pub since: Timestamp,
    /// The freeze that applies, if any.
    pub frozen: Option<&'a OperatorStamp>,
    /// The rollout's windows, evaluated with the leader's clock.
    pub windows: &'a [GateReading],
    /// The fleet's good version is revoked.
    pub revoked: bool,
    /// The rollout's target version is revoked.
    pub withdrawn: bool,
    /// Why the fleet's policy keeps its queued request waiting.
    pub policy_wait: Option<&'a PolicyWait>,
    /// Cluster version 2 is in effect.
    pub version_2: bool,
    /// `None` below the cluster version that replaces instances with the same version.
    pub replacement: Option<ReplacementInput<'a>>,
    /// See [`crate::state::Ledger::earlier_rejection`].
    pub rejection: Option<&'a ReasonCode>,
    /// The farm can take instances that a fleet does not declare out of rotation.
    pub holds_undeclared: bool,
    /// See [`crate::state::Ledger::awaits_findings`].
    pub awaits_findings: bool,
    /// See [`crate::state::Ledger::drops_daemon`].
    pub drops_daemon: bool,
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannerDecision {
    /// Start this batch.
    Begin(BeginBatch),
    /// Run the rollout's next hook.
    Hook(HookStart),
    /// Record the verdict on a soaking batch.
    Judge {
        /// The rollout.
        rollout: RolloutId,
        /// Its batch.
        batch: u32,
        /// Whether the batch passed and the rollout may continue.
        open: bool,
        /// Why.
        reason: ReasonCode,
        /// The gate readings.
        readings: Vec<GateReading>,
        /// The batch did not pass only because a gate has no result.
        undecided: bool,
    },
    /// Nothing is left to do.
    Conclude {
        /// The rollout.
        rollout: RolloutId,
        /// Instances that are protected and stay as they are.
        skipped: Vec<InstanceName>,
    },
    /// Roll back: it takes too long, it exceeds a quota, or its version was revoked.
    GiveUp {
        /// The rollout.
        rollout: RolloutId,
        /// Why.
        reason: ReasonCode,
        /// The infrastructure is at fault, not the version.
        errored: bool,
    },
    /// Start a rollout to this version, or of the fleet's queued request or applied settings.
    Start(FleetName, Option<VersionRef>),
    /// Nothing to do now; plan again at the given time or on the next change.
    Wait {
        /// The reason shown to users.
        reason: String,
        /// The time at which the decision may change without any other event.
        until: Option<Timestamp>,
    },
    /// The fleet is in its desired state.
    Rest,
}

/// Decides the next action for a fleet.
pub fn plan(situation: &PlannerInput<'_>) -> PlannerDecision {
    if situation.fleet.awaits_decision() {
        return wait_decision("the farm was restored: decide with `oast operator reconcile`");
    }
    pace_repairs(situation, plan_step(situation))
}

fn plan_step(situation: &PlannerInput<'_>) -> PlannerDecision {
    let mut doubt = None;
    if let Some(rollout) = situation.rollout {
        let PlannerInput {
            fleet,
            seen,
            in_repair,
            rejection,
            ..
        } = *situation;
        match judge_rollout(&JudgmentInput {
            fleet,
            rollout,
            seen,
            in_repair,
            rejection,
        }) {
            RolloutJudgment::Sound(_) => {}
            RolloutJudgment::Unknown(why) => doubt = Some(why),
            RolloutJudgment::Failed {
                batch,
                reason,
                reading,
            } => {
                return PlannerDecision::Judge {
                    rollout: rollout.id,
                    batch,
                    open: false,
                    reason,
                    readings: Vec::from_iter(reading),
                    undecided: false,
                };
            }
            // The version did not fail on this fleet, so it is not blocked here.
            RolloutJudgment::Rejected(reason) => {
                return PlannerDecision::GiveUp {
                    rollout: rollout.id,
                    reason,
                    errored: true,
                };
            }
        }
    }
    if let Some(error) = &situation.seen.error {
        return wait_decision(format!("the provider is not responding: {error}"));
    }
    match situation.rollout {
        None if situation.fleet.deleting => plan_teardown(situation),
        Some(rollout) => plan_rollout(situation, rollout, doubt),
        None if situation.fleet.releases.pending.is_some() => {
            PlannerDecision::Start(situation.fleet.spec.name.clone(), None)
        }
        None if situation.version_2 && situation.fleet.requested.is_some() => {
            plan_queued(situation)
        }
        None => plan_repair(situation),
    }
}

/// Starts the queued request. While the policy keeps it waiting, the fleet is repaired as usual.
fn plan_queued(situation: &PlannerInput<'_>) -> PlannerDecision {
    let Some(waiting) = situation.policy_wait else {
        return PlannerDecision::Start(situation.fleet.spec.name.clone(), None);
    };
    let queued = PlannerDecision::Wait {
        reason: waiting.to_string(),
        until: waiting.until,
    };
    combine_decisions(queued, plan_repair(situation))
}

/// The first action of two independent decisions. Two waits keep both reasons and the earlier end.
pub(super) fn combine_decisions(
    first: PlannerDecision,
    second: PlannerDecision,
) -> PlannerDecision {
    use PlannerDecision::{Rest, Wait};
    match (first, second) {
        (
            Wait { reason, until },
            Wait {
                reason: other_reason,
                until: other_until,
            },
        ) => Wait {
            reason: format!("{reason}; {other_reason}"),
            until: until.into_iter().chain(other_until).min(),
        },
        (only, Rest) | (Rest | Wait { .. }, only) => only,
        (action, _) => action,
    }
}

pub(super) fn wait_decision(reason: impl Into<String>) -> PlannerDecision {
    PlannerDecision::Wait {
        reason: reason.into(),
        until: None,
    }
}

/// Deletes the scale sets of a deleted fleet, once no other work is changing them.
fn plan_teardown(situation: &PlannerInput<'_>) -> PlannerDecision {
    match situation.fleet.has_tasks() {
        false => repair_decision(situation, Vec::new(), BatchAction::Remove),
        true => wait_decision("its scale sets are being deleted"),
    }
}

fn plan_rollout(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
    doubt: Option<String>,
) -> PlannerDecision {
    // One of its layers was revoked, so further batches would be rejected.
    let goes_on = !matches!(
        rollout.phase,
        RolloutPhase::RollingBack | RolloutPhase::Paused
    );
    if situation.withdrawn && goes_on {
        return PlannerDecision::GiveUp {
            rollout: rollout.id,
            reason: ReasonCode::VersionWithdrawn {
                version: rollout.to.clone(),
            },
            errored: false,
        };
    }
    let replica = rollout.missing_replica();
    if goes_on && replica.is_some_and(|replica| replica.is_lost) {
        return PlannerDecision::GiveUp {
            rollout: rollout.id,
            reason: ReasonCode::ReplicaNotCreated {
                version: rollout.to.clone(),
            },
            errored: true,
        };
    }
    if let Some(batch) = rollout.open_batch() {
        if let Some(name) = batch
            .instances
            .iter()
            .find(|name| rollout.is_on_trial() && !has_set_of(&situation.fleet.spec, name))
        {
            let message = format!("the set of instance {name} was removed during its batch");
            return PlannerDecision::GiveUp {
                rollout: rollout.id,
                reason: ReasonCode::FleetNotReady { message },
                errored: true,
            };
        }
        if let Some(repair) = repair_during_rollout(situation, rollout, &batch.instances) {
            return repair;
        }
        return match batch.phase {
            BatchPhase::Soaking { since } => evaluate_batch(situation, rollout, since),
            _ => wait_for_batch(situation, rollout, batch),
        };
    }
    let last = rollout.batches.last().map(|batch| &batch.phase);
    if matches!(last, Some(BatchPhase::Failed { .. })) && !saw_last_batch(situation.seen, rollout) {
        return wait_decision("checking what the failed batch left behind");
    }
    if let Some(reason) = blocking_reason(situation, rollout)
        .or_else(|| running_hook(situation))
        .or(doubt)
    {
        return plan_pause(situation, rollout)
            .or_else(|| repair_during_rollout(situation, rollout, &[]))
            .unwrap_or_else(|| wait_decision(reason));
    }
    let Some(target_release) = rollout.wanted_release() else {
        return wait_decision("there is no version to roll back to");
    };
    if let Some(decision) = hold_back(situation, rollout) {
        return decision;
    }
    if rollout.phase == RolloutPhase::Planned
        && !rollout.skips_waits()
        // It was checked before the first hook, whose instance may still count against the quota.
        && !rollout.hooks.has_begun()
        && let Some(message) = describe_shortage(&situation.fleet.spec, &rollout.strategy, situation.seen)
    {
        return PlannerDecision::GiveUp {
            rollout: rollout.id,
            reason: ReasonCode::FleetNotReady { message },
            errored: true,
        };
    }
    if let Some(repair) = create_added_instances(situation, rollout) {
        return repair;
    }
    if let Some(decision) = plan_hook(situation, rollout, HookTime::Before) {
        return decision;
    }
    let input = SelectionInput {
        fleet: &situation.fleet.spec,
        strategy: &rollout.strategy,
        seen: situation.seen,
        releases: &situation.fleet.releases,
        wanted: &target_release,
        rollout: Some(rollout),
        in_repair: situation.in_repair,
        haste: rollout.phase == RolloutPhase::RollingBack || rollout.skips_waits(),
        serves: rollout.from.is_some() || rollout.follows_restore,
    };
    let conclude = |skipped| match replica {
        Some(replica) => wait_for_replica(situation, rollout, replica.reason()),
        None => hold_undeclared(situation, Some(&target_release))
            .or_else(|| plan_hook(situation, rollout, HookTime::After))
            .unwrap_or(PlannerDecision::Conclude {
                rollout: rollout.id,
                skipped,
            }),
    };
    // An instance that is merely unhealthy or lost is left to the repairs, which are more patient.
    let is_untouched = rollout.has_stopped_at_hook()
        && rollout.batches.is_empty()
        && !situation
            .seen
            .instances
            .iter()
            .any(|view| situation.fleet.has_drifted(view));
    let Some(selector) = BatchSelector::of(&input).filter(|_| !is_untouched) else {
        return conclude(Vec::new());
    };
    let choice = match selector.next() {
        NextBatch::Batch(choice) => choice,
        // A restart leaves the other instances alone, but they may be using up its budget.
        NextBatch::Blocked(why) if rollout.is_restart() => {
            return match plan_repair(situation) {
                PlannerDecision::Begin(repair) if repair.action != BatchAction::Remove => {
                    PlannerDecision::Begin(repair)
                }
                _ => wait_decision(why),
            };
        }
        NextBatch::Blocked(why) => return wait_decision(why),
        NextBatch::Nothing => {
            let protected = selector.protected().into_iter().map(|(name, _)| name);
            return conclude(protected.filter(|name| rollout.covers(name)).collect());
        }
    };
    let forward = rollout.phase != RolloutPhase::RollingBack;
    let first = rollout.phase == RolloutPhase::Planned;
    let instances = selector.names(&choice);
    if let Some(replica) = replica.filter(|_| choice.act != PlannedAction::Hold) {
        let obstacles = replica.for_batch(&situation.fleet.spec, instances.len());
        if obstacles.fast_route().is_none() {
            let reason = replica.reason().unwrap_or_else(|| obstacles.reason());
            return wait_for_replica(situation, rollout, Some(reason));
        }
    }
    let replaces = match situation.replacement.is_some() && choice.act != PlannedAction::Hold {
        true => replaced_in_batch(situation.fleet, situation.seen, rollout, &instances),
        false => BTreeMap::new(),
    };
    PlannerDecision::Begin(BeginBatch {
        fleet: rollout.fleet.clone(),
        generation: situation.fleet.generation,
        rollout: Some(rollout.id),
        instances,
        action: match choice.act {
            PlannedAction::Deploy | PlannedAction::Prepare | PlannedAction::Admit => {
                BatchAction::Deploy(target_release.version.clone())
            }
            PlannedAction::Hold => BatchAction::Hold,
        },
        unavailable: unavailable(&situation.fleet.spec, situation.seen),
        terms: match situation.version_2 {
            true => BatchTerms {
                canary: choice.canary && forward && !first,
                held: choice.act == PlannedAction::Prepare,
                soak: Some(choice.soak).filter(|soak| *soak != rollout.strategy.soak && forward),
                spare: selector.spares_serving(),
                windows: match forward {
                    true => situation.windows.to_vec(),
                    false => Vec::new(),
                },
                replaces,
                planned_at: None,
            },
            false => BatchTerms::default(),
        },
    })
}

/// Starts the next hook of this time, or waits until it can. `None` if these hooks are done.
fn plan_hook(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
    time: HookTime,
) -> Option<PlannerDecision> {
    Some(match next_step(situation, rollout, time)? {
        HookStep::Start(start) => PlannerDecision::Hook(start),
        HookStep::Replica(reason) => wait_for_replica(situation, rollout, Some(reason)),
        HookStep::Wait(reason) => {
            repair_during_rollout(situation, rollout, &[]).unwrap_or_else(|| wait_decision(reason))
        }
    })
}

/// Repairs the fleet while the full replica is made. That takes minutes, so the instances that a
/// failed batch left out of service return to the good version.
fn wait_for_replica(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
    reason: Option<String>,
) -> PlannerDecision {
    let last = rollout.batches.last();
    let failed = last.filter(|batch| matches!(batch.phase, BatchPhase::Failed { .. }));
    if let (Some(failed), Some(good)) = (failed, &situation.fleet.good)
        && !rollout.has_outdated_old_version()
    {
        let is_stranded = |instance_view: &InstanceView| {
            let is_down = matches!(
                instance_view.state,
                InstanceState::Stopped | InstanceState::Failed
            );
            let is_standby = rollout.strategy.blue_green;
            (is_down && instance_view.version.as_ref() == Some(&rollout.to))
                || (is_left_drained(instance_view, good) && !is_standby)
        };
        let stranded: Vec<InstanceName> = instance_names(&situation.fleet.spec)
            .filter(|name| failed.instances.contains(name) && !situation.in_repair.contains(name))
            .filter(|name| situation.seen.instance(name).is_some_and(is_stranded))
            .collect();
        if !stranded.is_empty() {
            return repair_decision(situation, stranded, BatchAction::Deploy(good.clone()));
        }
    }
    repair_during_rollout(situation, rollout, &[])
        .unwrap_or_else(|| wait_decision(RolloutWait::Replica(reason).to_string()))
}

/// Whether the observation started after the last batch ended. An older one may show an instance
/// mid-replacement, or as serving although an interrupted batch left it drained.
pub(super) fn saw_last_batch(observation: &ObservedFleet, rollout: &Rollout) -> bool {
    let is_last_batch = |(id, batch): (RolloutId, u32)| {
        id == rollout.id
            && usize::try_from(batch).is_ok_and(|batch| batch + 1 == rollout.batches.len())
    };
    observation.probed.is_some_and(is_last_batch)
}

/// Checks whether user actions or windows block the next batch. Nothing blocks a rollback.
fn blocking_reason(situation: &PlannerInput<'_>, rollout: &Rollout) -> Option<String> {
    let waits = RolloutWait::between(rollout, situation.frozen, situation.windows)?;
    Some(waits.advice(
        rollout,
        situation.withdrawn || situation.rejection.is_some(),
        rollout.from.is_some() && !situation.revoked && !rollout.follows_restore,
    ))
}

/// Waits for a running batch, up to its deadline.
fn wait_for_batch(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
    batch: &RolloutBatch,
) -> PlannerDecision {
    let limit = rollout
        .strategy
        .progress_deadline
        .unwrap_or(PROGRESS_DEADLINE);
    let took = situation.now.since(batch.began_at.max(situation.since));
    if rollout.phase != RolloutPhase::RollingBack && took > limit.duration() {
        return PlannerDecision::GiveUp {
            rollout: rollout.id,
            reason: ReasonCode::NoProgress {
                limit,
                message: "its batch is still being replaced".to_owned(),
            },
            // A worker reports an unhealthy instance itself, at the health deadline.
            errored: true,
        };
    }
    wait_decision("a batch is being replaced")
}

fn evaluate_batch(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
    since: Timestamp,
) -> PlannerDecision {
    let place = rollout.batches.len() - 1;
    let evaluated_names = rollout.evaluated_instances(place);
    let place = u32::try_from(place).unwrap_or(u32::MAX);
    let batch = rollout
        .batches
        .last()
        .expect("an open batch is the last one");
    if !saw_last_batch(situation.seen, rollout) {
        return wait_decision("the batch's instances have not been observed yet");
    }
    let readings = situation.seen.readings.clone();
    let judge = |open: bool, reason: ReasonCode, undecided: bool| PlannerDecision::Judge {
        rollout: rollout.id,
        batch: place,
        open,
        reason,
        readings: readings.clone(),
        undecided,
    };
    let verdict = |open: bool, reason: ReasonCode| judge(open, reason, false);
    let promoted = rollout.is_promoted(place);
    let start = batch.soak_start().unwrap_or(situation.now);
    let end = start + batch.soak.unwrap_or(rollout.strategy.soak).duration();
    let limit = rollout
        .strategy
        .progress_deadline
        .unwrap_or(PROGRESS_DEADLINE);
    let stands_still = |message: String, undecided: bool| {
        let since = end.max(situation.since);
        match situation.now.since(since) > limit.duration() {
            true => judge(false, ReasonCode::NoProgress { limit, message }, undecided),
            false => wait_decision(message),
        }
    };
    let starting = |reading: &GateReading| {
        let gate_instance = reading.instance.as_ref();
        let gate_instance = gate_instance.and_then(|name| situation.seen.instance(name));
        gate_instance.is_some_and(|seen| seen.state == InstanceState::Creating)
    };
    // A crash comes before the gates that it fails, because it names the cause.
    let mut unknown_services = None;
    if batch.kind != BatchKind::Rollback && !promoted {
        let views = evaluated_names
            .iter()
            .filter_map(|name| situation.seen.instance(name));
        for found in views.filter_map(|view| judge_services(view, since, "during the soak")) {
            match found {
                ServiceVerdict::Failed(message) => {
                    return verdict(false, ReasonCode::ServiceFailed { message });
                }
                ServiceVerdict::Unknown(reason) => unknown_services = Some(reason),
            }
        }
    }
    if let Some(shut) = readings
        .iter()
        .find(|reading| reading.outcome == GateOutcome::Shut && !promoted && !starting(reading))
    {
        let measured = shut.measured.clone();
        return verdict(false, ReasonCode::GateFailed { measured });
    }
    for name in evaluated_names {
        let instance = name.clone();
        match situation.seen.instance(name) {
            _ if rollout.kind.is_some() && !has_set_of(&situation.fleet.spec, name) => {}
            None => return verdict(false, ReasonCode::InstanceGone { instance }),
            Some(seen) if seen.version.as_ref() != Some(&batch.version) => {
                let version = batch.version.clone();
                return verdict(false, ReasonCode::InstanceChanged { instance, version });
            }
            Some(seen) if matches!(seen.state, InstanceState::Stopped | InstanceState::Failed) => {
                let message = seen.note.clone();
                return verdict(false, ReasonCode::InstanceStopped { instance, message });
            }
            // The machine, cloud or farm was restarted; the instance's health will be known soon.
            Some(seen) if seen.state == InstanceState::Creating => {
                return stands_still(format!("instance {name} is starting"), false);
            }
            Some(seen) if !seen.healthy => {
                if let Some(ServiceVerdict::Unknown(reason)) =
                    judge_services(seen, since, "during the soak")
                {
                    return stands_still(reason, false);
                }
                return verdict(false, health_fault(seen));
            }
            Some(_) => {}
        }
    }
    if batch.kind == BatchKind::Rollback {
        // The previous version was good, so it needs neither a soak nor gates.
        return verdict(true, ReasonCode::BatchRestored);
    }
    if promoted {
        return verdict(true, ReasonCode::BatchPromoted);
    }
    if situation.now < end {
        return PlannerDecision::Wait {
            reason: format!("soaking until {end}"),
            until: Some(end),
        };
    }
    let pending = unknown_services
        .or_else(|| pending_poll(evaluated_names, situation.seen, end))
        .or_else(|| pending_gate(rollout, evaluated_names.len(), &readings));
    let Some(reason) = pending else {
        return verdict(true, ReasonCode::BatchPassed);
    };
    stands_still(reason, true)
}

/// Explains which gate keeps the batch waiting because it lacks a passing reading for each
/// instance.
pub(super) fn pending_gate(
    rollout: &Rollout,
    instances: usize,
    readings: &[GateReading],
) -> Option<String> {
    for (gate, place) in rollout.gates.iter().zip(0_u16..) {
        let of_gate = || readings.iter().filter(|reading| reading.gate == place);
        let open = of_gate().filter(|reading| reading.outcome == GateOutcome::Open);
        let needed = match gate {
            RolloutGate::Http(_) => instances,
            RolloutGate::Prometheus(_)
            | RolloutGate::LogAnalytics(_)
            | RolloutGate::Compare(_)
            | RolloutGate::LogErrors(_)
            | RolloutGate::Webhook(_) => 1,
            // These gates are checked before a batch, not after it.
            RolloutGate::Approval(_) | RolloutGate::Window(_) => 0,
        };
        if open.count() < needed {
            let mut unknown = of_gate().filter(|reading| reading.outcome != GateOutcome::Open);
            let measured = unknown.next().map(|reading| reading.measured.as_str());
            return Some(format!(
                "gate {} ({}) is unknown: {}",
                place + 1,
                gate.as_str(),
                measured.unwrap_or("it has not been evaluated yet")
            ));
        }
    }
    None
}
