//! Rollouts: a fleet moves to a version batch by batch, or rolls back.
//!
//! ```text
//! Planned -> Canary -> Rolling -> Succeeded
//!                \________\____-> RollingBack -> RolledBack
//!                 \________\____-> Paused (by policy; an operator aborts)
//! ```
//! Any phase can lead to `Failed`, which lists the pending cleanup.
//!
//! The leader plans from observations. This file defines a rollout and how it ends. See
//! [`super::rollout_start`] for starting one, [`super::rollout_control`] for user actions, and [`super::batch`] for
//! batches and their invariants.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::azure::route::CopyRoute;
use oast_model::codec;
use oast_model::feature::Feature;
use oast_model::fleet::{GateReading, VersionRef};
use oast_model::ids::{RolloutId, RunId, Seq, TaskId};
use oast_model::names::{FleetName, InstanceName, TeamName};
use oast_model::pipeline::{OnFailure, RolloutGate, RolloutStrategy};
use oast_model::principal::{AccessVerb, Principal, PrincipalKind};
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::task::Task;
use oast_model::time::Timestamp;
use oast_model::units::TimeSpan;
use serde::{Deserialize, Serialize};

use super::hook;
use super::moves::MoveKind;
use super::policy::{self, PolicyUse};
use super::rollout_control::{ControlRecord, OperatorStamp};
use super::rollout_start::{WELL_MAX, start_queued};
use crate::state::fleets::{incidents, profiles, revisions};
use crate::state::runs::run;
use crate::state::version::is_default;
use crate::state::workers::lease;
use crate::state::{
    ApplyContext, BatchFault, CommandRejection, CommandReply, FleetRecord, FleetTarget, Ledger,
    ROLLOUT, RanWell, ReplicaWait, RolloutHooks, RolloutSettings, SettingsIntent,
};

/// The phase of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutPhase {
    /// No batch yet.
    Planned,
    /// The first batch is running or soaking.
    Canary,
    /// The remaining batches are in progress.
    Rolling,
    /// Waiting for a user's decision.
    Paused,
    /// Replaced instances are being rolled back.
    RollingBack,
    /// The whole fleet runs the version.
    Succeeded,
    /// The whole fleet runs what it ran before.
    RolledBack,
    /// Ended with pending cleanup, which the rollout lists.
    Failed,
}

/// A request to roll a version out to a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutRequest {
    /// The run that published the version.
    pub run: Option<RunId>,
    /// The target version.
    pub version: VersionRef,
    /// How many instances at a time, and how long to wait.
    pub strategy: RolloutStrategy,
    /// The gates that must pass after each batch.
    pub gates: Vec<RolloutGate>,
    /// The action to take if a batch fails.
    pub on_failure: OnFailure,
    /// The requester.
    pub requested_by: String,
    /// The administrator who set the fleet's policy aside. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overridden: Option<OperatorStamp>,
    /// The settings that it asks for. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: SettingsIntent,
}

/// One move of a fleet to a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// Its id.
    pub id: RolloutId,
    /// The fleet.
    pub fleet: FleetName,
    /// The owning team.
    pub team: TeamName,
    /// The run that published the version.
    pub run: Option<RunId>,
    /// The fleet's previous version, if any.
    pub from: Option<VersionRef>,
    /// The target version.
    pub to: VersionRef,
    /// The fleet generation for which batches are planned.
    pub generation: u64,
    /// How many instances at a time, and how long to wait.
    pub strategy: RolloutStrategy,
    /// The gates that must pass after each batch.
    pub gates: Vec<RolloutGate>,
    /// The action to take if a batch fails.
    pub on_failure: OnFailure,
    /// Its phase.
    pub phase: RolloutPhase,
    /// Its batches, oldest first. At most the last one is open.
    pub batches: Vec<RolloutBatch>,
    /// What each replaced instance ran before this rollout touched it.
    pub before: BTreeMap<InstanceName, Option<VersionRef>>,
    /// The requester.
    pub requested_by: String,
    /// When it started.
    pub began_at: Timestamp,
    /// When it ended.
    pub ended_at: Option<Timestamp>,
    /// The reason for its current phase.
    pub reason: Option<EndReason>,
    /// Pending cleanup: what could not be brought to its desired state.
    pub debt: Vec<String>,
    /// Number of the last command that changed it.
    pub changed: Seq,
    /// User actions, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub said: Vec<ControlRecord>,
    /// The target recently ran well on this fleet, so it needs no validation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub back: bool,
    /// A user started it as a rollback, so no later rollback returns to `from`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback: bool,
    /// Instances that were left as they are, because they are protected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<InstanceName>,
    /// For a restart, the instances that it replaces although they run the version already.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub restarts: BTreeSet<InstanceName>,
    /// How the fleet's policy bears on it. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: PolicyUse,
    /// A rollback to a version that ran well on this fleet, however long ago. It ignores freezes and
    /// has no gates. Only cluster version 4 sets it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub urgent: bool,
    /// Why it paused or rolls back, if a batch failed. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<BatchFault>,
    /// Set while the target version has no full replica on Azure. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaWait>,
    /// The settings revisions of `from` and `to`. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: RolloutSettings,
    /// Its hooks. Since cluster version 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hooks: RolloutHooks,
    /// Its class; read it with [`Rollout::move_kind`]. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<MoveKind>,
    /// Who made the changes that it brings, if they may not approve it. Since cluster version 5.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub authors: BTreeSet<String>,
    /// The fleet has kept other instances than those of `from`, so it never returns there by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_restore: bool,
}

impl Rollout {
    /// The phase between batches.
    pub(crate) fn phase_between(&self) -> RolloutPhase {
        let passed = |batch: &RolloutBatch| batch.phase == BatchPhase::Passed;
        match self.batches.iter().any(passed) {
            true => RolloutPhase::Rolling,
            false => RolloutPhase::Planned,
        }
    }

    /// The instances used to evaluate the batch at this index: its own, or those that took over
    /// from them.
    pub fn evaluated_instances(&self, place: usize) -> &[InstanceName] {
        let Some(batch) = self.batches.get(place) else {
            return &[];
        };
        let before = || self.batches[..place].iter();
        match batch.kind {
            BatchKind::Switch => before()
                .rfind(|batch| batch.kind != BatchKind::Switch)
                .map_or(&[], |batch| &batch.instances),
            _ => &batch.instances,
        }
    }

    /// The version that its batches currently deploy.
    pub fn wanted(&self) -> Option<&VersionRef> {
        match self.phase {
            RolloutPhase::RollingBack | RolloutPhase::RolledBack => self.from.as_ref(),
            _ => Some(&self.to),
        }
    }

    /// Whether rolling it back counts against its release. A rollback's target is a good version,
    /// which stays usable if the rollback is called off.
    fn is_blamed(&self) -> bool {
        let returns = self.urgent || self.kind == Some(MoveKind::Return);
        self.blames_version() && !(returns && self.fault.is_none())
    }

    /// Whether it ended before it began, because its settings were corrected.
    pub fn was_corrected(&self) -> bool {
        matches!(
            self.reason.as_ref().and_then(EndReason::code).as_deref(),
            Some(ReasonCode::SettingsCorrected { .. })
        )
    }

    /// Whether aborting it blocks its version or its settings on the fleet.
    pub fn blocks_when_aborted(&self) -> bool {
        self.is_blamed() && self.old_release() != Some(self.new_release())
    }

    /// The batch that is running or soaking.
    pub fn open_batch(&self) -> Option<&RolloutBatch> {
        self.batches.last().filter(|batch| {
            matches!(
                batch.phase,
                BatchPhase::Running | BatchPhase::Soaking { .. }
            )
        })
    }
}

/// The purpose of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BatchKind {
    /// A canary batch.
    Canary,
    /// A regular batch after the canary.
    Rolling,
    /// Restores the previous version.
    Rollback,
    /// The old set leaves rotation and stands by, so that only the new set serves.
    Switch,
}

/// Instances that are replaced together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutBatch {
    /// Its purpose.
    pub kind: BatchKind,
    /// Every instance by name.
    pub instances: Vec<InstanceName>,
    /// The version that they get.
    pub version: VersionRef,
    /// The leased work.
    pub task: TaskId,
    /// Its phase.
    pub phase: BatchPhase,
    /// When it started.
    pub began_at: Timestamp,
    /// The latest gate readings.
    pub readings: Vec<GateReading>,
    /// How long it must stay healthy; `None` uses the strategy's soak time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub soak: Option<TimeSpan>,
    /// The fast copy that it was to start from. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<CopyRoute>,
    /// The latest interruption of its soak. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interruption: Option<super::soak::SoakInterruption>,
    /// When it passed. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passed_at: Option<Timestamp>,
    /// When the leader last confirmed its soak. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_at: Option<Timestamp>,
}

/// The phase of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BatchPhase {
    /// A worker is replacing the instances.
    Running,
    /// Its instances are in rotation and being monitored.
    Soaking {
        /// The start of the soak.
        since: Timestamp,
    },
    /// The batch passed.
    Passed,
    /// The batch failed.
    Failed {
        /// The reason.
        reason: EndReason,
    },
}

/// A rollout with its tasks, as history keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutRecord {
    /// The rollout.
    pub rollout: Rollout,
    /// The tasks of its batches and hooks.
    pub tasks: Vec<Task>,
}

/// Applies the rollout's failure policy.
pub(crate) fn fail(ledger: &mut Ledger, cx: &ApplyContext, id: RolloutId, reason: EndReason) {
    let rollout = ledger
        .rollouts
        .get_mut(&id)
        .expect("the caller holds an open rollout");
    if rollout.on_failure == OnFailure::Pause || rollout.fault.is_some_and(BatchFault::pauses) {
        pause(ledger, cx, id, reason);
        return;
    }
    roll_back_or_pause(ledger, cx, id, reason);
}

/// Rolls back, unless the previous version is unusable or a hook is irreversible, in which case a
/// user must decide.
pub(crate) fn roll_back_or_pause(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    reason: EndReason,
) {
    if hook::pause_if_irreversible(ledger, cx, id, &reason) {
        return;
    }
    match ledger
        .rollouts
        .get(&id)
        .and_then(|open| ledger.return_obstacle(open))
    {
        Some(problem) => {
            let (cause, obstacle) = (Box::new(reason), Box::new(problem.into()));
            let reason = ReasonCode::RollbackImpossible { cause, obstacle };
            pause(ledger, cx, id, reason.into());
        }
        None => roll_back(ledger, cx, id, reason),
    }
}

/// Canary | Rolling => Paused
pub(crate) fn pause(ledger: &mut Ledger, cx: &ApplyContext, id: RolloutId, reason: EndReason) {
    let rollout = ledger
        .rollouts
        .get_mut(&id)
        .expect("the caller holds an open rollout");
    rollout.phase = RolloutPhase::Paused;
    rollout.reason = Some(cx.stored(reason));
}

/// Records why a rollout stops, and takes its open batch from the worker.
pub(crate) fn interrupt(ledger: &mut Ledger, cx: &ApplyContext, id: RolloutId, reason: &EndReason) {
    hook::interrupt_hook(ledger, cx, id, reason);
    let rollout = ledger
        .rollouts
        .get_mut(&id)
        .expect("the caller holds an open rollout");
    rollout.reason = Some(cx.stored(reason.clone()));
    rollout.changed = cx.seq;
    let Some(task) = rollout.open_batch().map(|batch| batch.task) else {
        return;
    };
    if let Some(batch) = rollout.batches.last_mut() {
        let reason = cx.stored(reason.clone());
        batch.phase = BatchPhase::Failed { reason };
    }
    lease::abandon_task(ledger, cx, task, ReasonCode::RollingBack.into());
}

/// Moves from Canary, Rolling or Paused to RollingBack, or to Failed if there is no rollback
/// target.
pub(crate) fn roll_back(ledger: &mut Ledger, cx: &ApplyContext, id: RolloutId, reason: EndReason) {
    interrupt(ledger, cx, id, &reason);
    let rollout = ledger
        .rollouts
        .get(&id)
        .expect("the caller holds an open rollout");
    let (is_blamed, can_return) = (rollout.is_blamed(), ledger.can_return(rollout));
    let (to, from, name) = (
        rollout.to.clone(),
        rollout.from.clone(),
        rollout.fleet.clone(),
    );
    if is_blamed {
        revisions::block_failed(ledger, id);
    }
    let from = from.filter(|_| can_return);
    let remembers = ledger.has(Feature::RolloutSteering);
    let rollout = ledger.rollouts.get(&id).expect("looked at above");
    let waits_for_hook = rollout.hooks.active().is_some();
    let touched: Vec<InstanceName> = rollout
        .batches
        .iter()
        .flat_map(|batch| batch.instances.clone())
        .collect();
    let fleet = ledger
        .fleets
        .get_mut(&name)
        .expect("a rollout's fleet is not removed");
    // Abandoning a repeat rollout of the good version does not count against that version.
    if is_blamed && !(remembers && from.as_ref() == Some(&to)) {
        fleet.barred.insert(to.clone());
    }
    // A worker that is still executing the batch now has a stale generation.
    fleet.generation += 1;
    fleet.changed = cx.seq;
    let generation = fleet.generation;
    let run = fleet.target.as_ref().and_then(|target| target.run);
    fleet.target = from.clone().map(|version| FleetTarget { version, run });
    if from.is_none() && !waits_for_hook {
        let debt = touched
            .iter()
            .map(|name| format!("{name} was given {to}"))
            .collect();
        finish(ledger, cx, id, RolloutPhase::Failed, debt);
        return;
    }
    let rollout = ledger
        .rollouts
        .get_mut(&id)
        .expect("the caller holds an open rollout");
    rollout.phase = RolloutPhase::RollingBack;
    rollout.generation = generation;
}

/// Ends a rollout in which the leader found nothing left to do.
pub(crate) fn conclude(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    debt: Vec<String>,
    skipped: Vec<InstanceName>,
    generation: Option<u64>,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "open rollout".into(),
        name: id.to_string(),
    };
    hook::check_done(ledger, id, hook::HookTime::After)?;
    super::trial::check_not_rejected(ledger, id)?;
    let rollout = ledger.rollouts.get_mut(&id).ok_or_else(not_found)?;
    // A success that a rollback has overtaken would end that rollback before it restores anything.
    if generation.is_some()
        && generation
            != ledger
                .fleets
                .get(&rollout.fleet)
                .map(|fleet| fleet.generation)
    {
        return Err(CommandRejection::WrongState(format!(
            "the fleet of rollout {id} has changed since its end was planned"
        )));
    }
    if rollout.open_batch().is_some() {
        return Err(CommandRejection::WrongState(format!(
            "rollout {id} has an open batch"
        )));
    }
    let phase = match rollout.phase {
        _ if !debt.is_empty() => RolloutPhase::Failed,
        _ if rollout.missing_replica().is_some() => {
            return Err(CommandRejection::WrongState(format!(
                "rollout {id} is waiting for the full replica of {}",
                rollout.to
            )));
        }
        // A rollout is still Planned if every instance already ran the version.
        RolloutPhase::Planned | RolloutPhase::Rolling => RolloutPhase::Succeeded,
        RolloutPhase::RollingBack => RolloutPhase::RolledBack,
        phase => {
            return Err(CommandRejection::WrongState(
                format!("rollout {id} is {phase:?}").to_lowercase(),
            ));
        }
    };
    // No batch has passed, as when every instance is protected, so an approval that follows the
    // first one was never asked for.
    let is_untried = phase == RolloutPhase::Succeeded && rollout.phase == RolloutPhase::Planned;
    if is_untried && rollout.policy == PolicyUse::Enforced {
        policy::advance_approvals(&mut rollout.gates);
        if rollout.awaits_approval() {
            rollout.changed = cx.seq;
            return Ok(CommandReply::Done);
        }
    }
    rollout.skipped = skipped;
    finish(ledger, cx, id, phase, debt);
    Ok(CommandReply::Done)
}

/// Rolls back on request of a user or the planner.
pub(crate) fn abort(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    id: RolloutId,
    reason: EndReason,
    errored: bool,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "open rollout".into(),
        name: id.to_string(),
    };
    let rollout = ledger.rollouts.get(&id).ok_or_else(not_found)?;
    ledger.check_access(who, AccessVerb::Rollout, Some(&rollout.team))?;
    ledger
        .fleets
        .get(&rollout.fleet)
        .map_or(Ok(()), FleetRecord::check_decided)?;
    if rollout.phase == RolloutPhase::RollingBack {
        return Ok(CommandReply::Unchanged);
    }
    let is_rejected = who.kind == PrincipalKind::Farm
        && rollout.is_on_trial()
        && ledger.earlier_rejection(rollout).is_some();
    if is_rejected && rollout.on_failure == OnFailure::Pause && !rollout.batches.is_empty() {
        interrupt(ledger, cx, id, &reason);
        pause(ledger, cx, id, reason);
        return Ok(CommandReply::Done);
    }
    // A rollout that pauses was not aborted.
    if who.kind == PrincipalKind::Farm
        && rollout.kind.is_some()
        && hook::pause_if_irreversible(ledger, cx, id, &reason)
    {
        return Ok(CommandReply::Done);
    }
    let reason = EndReason::from(match reason {
        EndReason::Text(note) => ReasonCode::Aborted {
            by: ledger.remark_of(who, &note),
        },
        cause @ EndReason::Code(_) => ReasonCode::AbortedByFarm {
            by: who.name.clone(),
            cause: Box::new(cause),
        },
    });
    if who.kind == PrincipalKind::Farm && hook::pause_if_irreversible(ledger, cx, id, &reason) {
        return Ok(CommandReply::Done);
    }
    match errored {
        true => without_barring(ledger, id, |ledger| roll_back(ledger, cx, id, reason)),
        false => roll_back(ledger, cx, id, reason),
    }
    Ok(CommandReply::Done)
}

/// Handles a failure that is not the version's fault: the version is barred afterwards only if it was
/// barred before.
pub(super) fn without_barring(ledger: &mut Ledger, id: RolloutId, fail: impl FnOnce(&mut Ledger)) {
    let open = ledger.rollouts.get(&id);
    let open = open.map(|open| (open.fleet.clone(), open.to.clone()));
    let name = open.as_ref().map(|(fleet, _)| fleet.clone());
    let allowed = open.filter(|(fleet, to)| {
        let fleet = ledger.fleets.get(fleet);
        fleet.is_some_and(|fleet| !fleet.barred.contains(to))
    });
    fail(ledger);
    if let Some((fleet, to)) = allowed.filter(|_| ledger.has(Feature::ErroredRollouts))
        && let Some(fleet) = ledger.fleets.get_mut(&fleet)
    {
        fleet.barred.remove(&to);
    }
    if let Some(fleet) = name {
        revisions::unblock_revision(ledger, &fleet, id);
    }
}

/// Ends the rollout, notifies its run, and starts any queued request.
pub(crate) fn finish(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    phase: RolloutPhase,
    debt: Vec<String>,
) {
    super::hook_history::record_hooks(ledger, id, phase);
    profiles::record_undone(ledger, id, phase);
    incidents::record_change(ledger, id, phase);
    if phase == RolloutPhase::Succeeded {
        policy::record_success(ledger, id, cx.now);
        revisions::record_success(ledger, id);
    }
    let newer = ledger.newer_good_versions(ledger.rollouts.get(&id).expect("an open rollout"));
    let backs_off = ledger.has(Feature::RetryBackoff);
    let rollout = ledger
        .rollouts
        .get_mut(&id)
        .expect("the caller holds an open rollout");
    rollout.phase = phase;
    rollout.ended_at = Some(cx.now);
    rollout.debt = debt;
    rollout.changed = cx.seq;
    let version = ledger.farm.get(&0).map_or(0, |farm| farm.version);
    let remembers = version >= 2;
    let fleet = ledger
        .fleets
        .get_mut(&rollout.fleet)
        .expect("a rollout's fleet is not removed");
    fleet.active = None;
    fleet.adopt_policy_strategy();
    fleet.last = Some((id, phase));
    if phase == RolloutPhase::Succeeded {
        fleet.repair_history = Default::default();
    } else if backs_off && rollout.is_repeat() && rollout.requested_by == Principal::farm().name {
        fleet
            .repair_history
            .record_fleet_failure(1, rollout.began_at, cx.now);
    }
    fleet.changed = cx.seq;
    let cause = Box::new(rollout.reason.clone().unwrap_or_default());
    let result = match phase {
        RolloutPhase::Succeeded => {
            if fleet.good.as_ref() != Some(&rollout.to) && version >= 3 {
                fleet.settle_on(rollout, &newer, cx.now);
            } else if fleet.good.as_ref() != Some(&rollout.to) {
                fleet.previous_good = fleet.good.take();
                fleet.good = Some(rollout.to.clone());
                if remembers && let Some(version) = fleet.previous_good.clone() {
                    fleet.well.retain(|well| well.version != version);
                    fleet.well.insert(
                        0,
                        RanWell {
                            version,
                            until: cx.now,
                            passed: false,
                        },
                    );
                    fleet.well.truncate(WELL_MAX);
                }
            }
            if rollout.follows_restore && !fleet.awaits_decision() {
                fleet.end_kept_state();
            }
            Ok(())
        }
        RolloutPhase::RolledBack
            if (rollout.hooks.has_begun() || rollout.kind.is_some())
                && rollout.batches.is_empty() =>
        {
            let fleet = rollout.fleet.clone();
            Err(ReasonCode::FleetUnchanged { fleet, cause })
        }
        RolloutPhase::RolledBack => Err(ReasonCode::RolledBack {
            fleet: rollout.fleet.clone(),
            release: rollout
                .old_release()
                .map(|release| release.to_string())
                .unwrap_or_default(),
            cause,
        }),
        _ => Err(ReasonCode::RolloutFailed {
            version: rollout.to.clone(),
            fleet: rollout.fleet.clone(),
            cause,
            left: match rollout.debt.is_empty() {
                true => "nothing".into(),
                false => rollout.debt.join(", "),
            },
        }),
    };
    let (run, name) = (rollout.run, rollout.fleet.clone());
    let mut record = ledger.rollout_record(id).expect("found above");
    record.rollout.hooks.tasks.clear();
    ledger.rollouts.remove(&id);
    // The open task of a hook belongs to the fleet, and continues.
    for batch in &record.rollout.batches {
        ledger.tasks.remove(&batch.task);
    }
    revisions::collect_unused(ledger, &name);
    let team = record.rollout.team.clone();
    ledger.push_history(cx, ROLLOUT, id.0, &team, codec::encode(&record));
    ledger.report_finished_rollout(cx, &record.rollout);
    if let Some(run) = run {
        run::end_rollout_stage(ledger, cx, run, &name, result.map_err(EndReason::from));
    }
    start_queued(ledger, cx, &name);
}
