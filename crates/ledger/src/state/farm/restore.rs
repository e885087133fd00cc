//! A restored or recovered ledger is older than the world, so it changes nothing until an operator decides.
//!
//! ```text
//!            .--keep, instances match--> managed <--enforce, or a rollout succeeds--.
//! undecided -+--enforce----------------> managed                                    |
//!            '--keep, instances differ-> kept --------------------------------------'
//! ```
//!
//! Each fleet has its own decision. The one for the whole farm also covers the runs that were open,
//! and whatever expires. See `docs/design/ledger.md#restores`.

mod differences;
mod numbers;
mod rescan;
mod triggers;
mod unknown;

use std::collections::BTreeMap;

use oast_model::cleanup::{FAST, copy_name};
use oast_model::feature::Feature;
use oast_model::fleet::{ProviderInventory, VersionRef};
use oast_model::ids::{RunId, Seq, TaskId};
use oast_model::names::{FleetName, SetName};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::task::{EndStatus, RunOrigin, RunRef, Task, TaskOwner};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::fleets::execution;
use crate::state::images::revoke_version;
use crate::state::rollouts::rollout;
use crate::state::runs::run;
use crate::state::workers::lease;
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, FleetRecord, FleetTarget, Ledger, RolloutPhase,
};
pub use rescan::RestoreScan;
pub use unknown::{InventoryAnswer, MissingListing};

/// The incarnation of a worker that has not connected since a restore.
const NO_INCARNATION: u64 = 0;

/// The number of instances in each of a fleet's sets.
pub type SetSizes = BTreeMap<SetName, u32>;

/// A restore or recovery that awaits the decision for the whole farm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreHold {
    /// The time of the last command that the restored state contains.
    pub state_at: Timestamp,
}

/// Why the farm leaves a fleet's instances alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetRestore {
    /// No operator has decided yet.
    Undecided,
    /// The instances differ from the ledger, and stay as they are until a rollout.
    Kept {
        /// The decision.
        since: Seq,
    },
}

/// An operator's decision after a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreDecision {
    /// The fleet; `None` for the farm and all its fleets.
    pub fleet: Option<FleetName>,
    /// Whether the restored state wins over what runs.
    pub enforces: bool,
    /// The fleets whose instances the leader has seen to match the ledger, with their sizes.
    pub matching: BTreeMap<FleetName, SetSizes>,
    /// See [`Ledger::lost_resources`].
    #[serde(default, skip_serializing_if = "crate::state::version::is_default")]
    pub lost: ProviderInventory,
    /// See [`Ledger::missing_listings`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted: Vec<MissingListing>,
}

impl FleetRecord {
    /// Whether nothing may happen to it before an operator decides.
    pub fn awaits_decision(&self) -> bool {
        self.restore == Some(FleetRestore::Undecided)
    }

    /// Whether the restored state says what its instances should be.
    pub fn can_be_enforced(&self) -> bool {
        self.good.is_some() || self.active.is_some() || self.requested.is_some() || self.deleting
    }

    /// Whether this farm has never given it instances, nor found any.
    pub fn is_untouched(&self) -> bool {
        !self.may_have_sets() && !self.can_be_enforced()
    }

    /// Its stable version, unless its instances may have left that since a restored backup.
    pub fn known_good(&self) -> Option<&VersionRef> {
        self.good.as_ref().filter(|_| self.restore.is_none())
    }

    /// The stable version that it counts as using. That of a restored backup is only a guess, which
    /// an observation of its instances replaces.
    pub fn presumed_good(&self, is_observed: bool) -> Option<&VersionRef> {
        match is_observed {
            true => self.known_good(),
            false => self.good.as_ref(),
        }
    }

    /// Why its stable release must not be used, if a restore is the cause.
    pub fn restore_obstacle(&self) -> Option<ReasonCode> {
        let fleet = self.spec.name.clone();
        Some(match self.restore? {
            FleetRestore::Undecided => ReasonCode::RestoreUndecided { fleet },
            FleetRestore::Kept { .. } => ReasonCode::KeptAfterRestore { fleet },
        })
    }

    /// Manages the fleet again after a successful rollout. What it ran before that is unknown, so a
    /// return to any earlier release would skip it, and needs a user's choice.
    pub(crate) fn end_kept_state(&mut self) {
        self.restore = None;
        self.previous_good = None;
        self.releases.earlier.clear();
        for well in &mut self.well {
            well.passed = true;
        }
    }

    /// Refuses a change of its instances before the decision.
    pub(crate) fn check_decided(&self) -> Result<(), CommandRejection> {
        match self.restore_obstacle().filter(|_| self.awaits_decision()) {
            Some(obstacle) => Err(CommandRejection::WrongState(obstacle.to_string())),
            None => Ok(()),
        }
    }
}

impl Ledger {
    /// Puts a restored state on hold. The caller has begun `epoch`.
    pub(crate) fn hold_after_restore(&mut self, epoch: u64, state_at: Timestamp) {
        // A held version promises that an earlier binary, which knows no hold, can take over.
        if self.farm().version_held && !self.has(Feature::RestoreHolds) {
            return;
        }
        self.skip_lost_numbers(epoch);
        self.farm_mut().restored = Some(RestoreHold { state_at });
        let hold = |fleet: &mut FleetRecord| fleet.restore = Some(FleetRestore::Undecided);
        self.fleets.update_where(|_| true, hold);
        self.repositories.update_where(
            |_| true,
            |record| record.restore_scan = Some(RestoreScan::Due),
        );
        // A worker that outlived the lost farm would otherwise be handed its old leases again.
        let forget = |incarnation: &mut u64| *incarnation = NO_INCARNATION;
        self.workers.update_where(|_| true, forget);
        let doubtful = self.cleanup_records.keys();
        let doubtful = doubtful.filter(|name| self.is_open_publication(name));
        for name in doubtful.cloned().collect::<Vec<String>>() {
            self.cleanup_records.remove(&name);
        }
        self.reindex(state_at);
        self.finish_loading();
    }

    /// The cleanup records that a restore keeps.
    pub fn restorable_cleanup_records(&self) -> impl Iterator<Item = (&str, &str)> {
        self.cleanup_records()
            .filter(|(name, _)| !self.is_open_publication(name))
    }

    /// Whether a cleanup record lists the image of an open run. That run may complete after a backup,
    /// and the restored record would then delete a published image.
    fn is_open_publication(&self, record: &str) -> bool {
        let is_own = |run: &RunId| record.starts_with(&format!("{}-", copy_name(*run)));
        !record.ends_with(FAST) && self.runs.keys().any(is_own)
    }

    /// Whether the farm was restored, and the decision for all of it is outstanding.
    pub fn awaits_decision(&self) -> bool {
        self.farm().restored.is_some()
    }

    /// Whether this number belongs to work that may have gone on after the restored state.
    pub fn is_in_doubt(&self, seq: Seq) -> bool {
        self.awaits_decision() && seq < self.farm().begun
    }

    /// Whether a task must wait for a decision.
    pub fn is_held_by_restore(&self, task: &Task) -> bool {
        let fleet = match &task.owner {
            TaskOwner::Run(run) => return self.is_in_doubt(run.0),
            TaskOwner::DeletedVersion(_) | TaskOwner::Rescan(_) => {
                return self.is_in_doubt(task.id.seq);
            }
            TaskOwner::Rollout(id) => self.rollouts.get(id).map(|rollout| &rollout.fleet),
            TaskOwner::Fleet(name) | TaskOwner::Command(name) => Some(name),
        };
        let fleet = fleet.and_then(|name| self.fleets.get(name));
        fleet.is_some_and(FleetRecord::awaits_decision)
    }

    /// Why the store must keep the artifacts that no record names: instances may be running them.
    pub fn collection_obstacle(&self) -> Option<String> {
        if self.awaits_decision() {
            return Some("the farm was restored: decide with `oast operator reconcile`".to_owned());
        }
        if let Some((name, ..)) = self.unknown_fleets().next() {
            return Some(format!(
                "fleet `{name}` is from after the restored state: declare it again, and roll out a version"
            ));
        }
        let mut fleets = self.fleets.iter();
        let obstacle = fleets.find_map(|(_, fleet)| fleet.restore_obstacle())?;
        Some(obstacle.to_string())
    }

    /// The open runs that may have ended after the restored state.
    pub fn runs_in_doubt(&self) -> impl Iterator<Item = RunId> {
        self.runs
            .keys()
            .copied()
            .filter(|run| self.is_in_doubt(run.0))
    }

    /// Why a restore keeps a run away from a fleet. A restored farm takes every head that it has lost
    /// for a new push, and the decision to keep overrules every run before it.
    pub(crate) fn kept_from_run(&self, run: RunId, fleet: &FleetRecord) -> Option<ReasonCode> {
        let is_rediscovered = || {
            self.runs
                .get(&run)
                .is_some_and(|run| self.is_rediscovered(run))
        };
        let is_early = fleet.awaits_decision()
            || fleet
                .restore_decided
                .is_some_and(|decided| run.0 < decided || is_rediscovered());
        if is_early && run.0 > self.farm().begun {
            let fleet = fleet.spec.name.clone();
            return Some(ReasonCode::BeganDuringRestore { fleet });
        }
        let Some(FleetRestore::Kept { since }) = fleet.restore else {
            return None;
        };
        let may_be_older = self
            .runs
            .get(&run)
            .is_some_and(|run| self.may_be_older(run));
        fleet
            .restore_obstacle()
            .filter(|_| run.0 < since || may_be_older)
    }

    /// Whether a run may build an older commit than the lost farm had deployed. A schedule rebuilds
    /// what the restored state knows. A retry or a tag is safe only at a head that has been seen since.
    fn may_be_older(&self, run: &run::Run) -> bool {
        let RunOrigin::Git {
            commit, reference, ..
        } = &run.origin
        else {
            return run.is_scheduled() || run.retry_of.is_some();
        };
        let is_new_head = self.refs.iter().any(|((repository, _), head)| {
            run.repository.as_ref() == Some(repository)
                && head.commit == *commit
                && head.run.is_some_and(|first| first.0 > self.farm().begun)
        });
        let has_any_commit = run.retry_of.is_some() || matches!(reference, RunRef::Tag { .. });
        run.is_scheduled() || (has_any_commit && !is_new_head)
    }

    /// The fleets that a decision is about. One for the farm does not enforce what was kept before.
    pub fn fleets_to_decide(&self, fleet: Option<&FleetName>, enforces: bool) -> Vec<&FleetRecord> {
        let is_open = |record: &&FleetRecord| {
            let is_named = fleet.is_none_or(|name| *name == record.spec.name);
            let may_change = record.restore.is_some()
                && record.active.is_none()
                && (fleet.is_some() || !enforces);
            is_named && (record.awaits_decision() || may_change)
        };
        let all = self.fleets.iter().map(|(_, record)| record);
        all.filter(is_open).collect()
    }
}

/// Applies [`crate::state::Command::DecideRestore`].
pub(crate) fn apply_decision(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    decision: &RestoreDecision,
) -> Result<CommandReply, CommandRejection> {
    match &decision.fleet {
        None => ledger.check_access(who, AccessVerb::Manage, None)?,
        Some(name) => {
            let not_found = || CommandRejection::NotFound {
                kind: "fleet".into(),
                name: name.to_string(),
            };
            let fleet = ledger.fleets.get(name).ok_or_else(not_found)?;
            ledger.check_access_to(who, AccessVerb::Rollout, &fleet.spec.team, not_found)?;
        }
    }
    let fleets = ledger.fleets_to_decide(decision.fleet.as_ref(), decision.enforces);
    let changes = |fleet: &&FleetRecord| {
        fleet.awaits_decision()
            || (decision.enforces && fleet.can_be_enforced())
            || decision.matching.contains_key(&fleet.spec.name)
    };
    let fleets = fleets.into_iter().filter(changes);
    let names: Vec<FleetName> = fleets.map(|fleet| fleet.spec.name.clone()).collect();
    let ends_hold = decision.fleet.is_none() && ledger.awaits_decision();
    let has_found = settle_lost_resources(ledger, cx, decision);
    if names.is_empty() && !ends_hold && !has_found {
        return Ok(CommandReply::Unchanged);
    }
    let by = who.name.clone();
    let reason = EndReason::from(ReasonCode::EndedAfterRestore { by });
    for name in &names {
        let fleet = ledger.fleets.get(name).expect("listed above");
        let restore = match decision.enforces && fleet.can_be_enforced() {
            true => None,
            false => keep_fleet(ledger, cx, name, decision.matching.get(name), &reason),
        };
        let fleet = ledger.fleets.get_mut(name).expect("listed above");
        if fleet.awaits_decision() {
            fleet.restore_decided = Some(cx.seq);
        }
        fleet.restore = restore;
        fleet.changed = cx.seq;
    }
    if ends_hold {
        if !decision.enforces {
            forget_open_work(ledger, cx, &reason);
        }
        ledger.skip_missed_triggers(cx.now);
        release_open_work(ledger, cx);
    }
    Ok(CommandReply::Done)
}

/// Records the unknown fleets, and deletes the instances of lost executions. Returns whether
/// anything changed.
fn settle_lost_resources(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    decision: &RestoreDecision,
) -> bool {
    let mut has_changed = false;
    let covers = |name: &FleetName| decision.fleet.as_ref().is_none_or(|one| one == name);
    for (name, ids) in &decision.lost.executions {
        for id in ids {
            if covers(name) && ledger.is_lost_execution(name, *id) {
                execution::remove_lost(ledger, cx, name, *id);
                has_changed = true;
            }
        }
    }
    for (name, listed) in &decision.lost.unknown {
        if covers(name) && ledger.fleets.contains(name) && ledger.is_lost_fleet(name, listed) {
            ledger.keep_declared_fleet(name, cx.seq);
            has_changed = true;
        }
    }
    if decision.fleet.is_none() {
        let mut unknown = decision.lost.unknown.clone();
        unknown.retain(|name, _| !ledger.fleets.contains(name));
        has_changed |= unknown != ledger.farm().unknown_fleets;
        ledger.farm_mut().unknown_fleets = unknown;
        has_changed |= decision.unlisted != ledger.farm().missing_listings;
        let unlisted = &mut ledger.farm_mut().missing_listings;
        unlisted.clone_from(&decision.unlisted);
    }
    has_changed
}

/// Ends what a fleet was doing, without a rollback, and returns its new state.
fn keep_fleet(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    sizes: Option<&SetSizes>,
    reason: &EndReason,
) -> Option<FleetRestore> {
    if ledger.fleets.get(name)?.awaits_decision() {
        end_fleet_work(ledger, cx, name, sizes.is_some(), reason);
    }
    let good = ledger.fleets.get(name)?.good.clone();
    let target = good.map(|version: VersionRef| FleetTarget {
        run: ledger.versions.get(&version).map(|record| record.run),
        version,
    });
    let fleet = ledger.fleets.get_mut(name)?;
    if fleet.target.as_ref().map(|target| &target.version) != fleet.good.as_ref() {
        fleet.target = target;
    }
    fleet.generation += 1;
    // The lost farm may have run them.
    for job in fleet.commands.jobs.values_mut() {
        job.since = cx.now;
    }
    let Some(sizes) = sizes else {
        fleet.deleting = false;
        return Some(FleetRestore::Kept { since: cx.seq });
    };
    for set in &mut fleet.spec.sets {
        let bounds = set.bounds();
        let size = sizes.get(&set.name).copied().unwrap_or(set.count);
        set.count = size.clamp(bounds.least, bounds.most);
    }
    None
}

fn end_fleet_work(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    matches: bool,
    reason: &EndReason,
) {
    let fleet = ledger.fleets.get_mut(name).expect("the caller found it");
    fleet.releases.pending = None;
    let (active, last) = (fleet.active, fleet.last);
    let repairs = std::mem::take(&mut fleet.repairs);
    revoke_version::drop_request(ledger, cx, name, reason);
    for task in repairs {
        lease::abandon_task(ledger, cx, task, reason.clone());
        ledger.tasks.remove(&task);
    }
    if let Some(id) = active {
        rollout::interrupt(ledger, cx, id, reason);
        let has_returned = matches
            && ledger
                .rollouts
                .get(&id)
                .is_some_and(|open| open.from.is_some());
        let phase = match has_returned {
            true => RolloutPhase::RolledBack,
            false => RolloutPhase::Failed,
        };
        rollout::finish(ledger, cx, id, phase, Vec::new());
        // How it really ended is unknown, so it says nothing about the fleet.
        let fleet = ledger.fleets.get_mut(name).expect("found above");
        fleet.last = last.or(fleet.last);
    }
    execution::stop_all(ledger, cx, name, reason);
}

/// Cancels the runs and messages that the lost farm has probably completed.
fn forget_open_work(ledger: &mut Ledger, cx: &ApplyContext, reason: &EndReason) {
    let runs: Vec<RunId> = ledger.runs_in_doubt().collect();
    for id in runs {
        let is_active = |run: &run::Run| run.rollouts.iter().any(|id| ledger.rollouts.contains(id));
        // A fleet's own decision has let that rollout continue.
        if ledger.runs.get(&id).is_none_or(is_active) {
            continue;
        }
        let is_queued = |fleet: &FleetRecord| {
            fleet
                .requested
                .as_ref()
                .is_some_and(|queued| queued.run == Some(id))
        };
        ledger
            .fleets
            .update_where(is_queued, |fleet| fleet.requested = None);
        run::conclude(
            ledger,
            cx,
            id,
            EndStatus::Cancelled,
            reason.clone(),
            Vec::new(),
        );
    }
    let begun = ledger.farm().begun;
    ledger.outbox.update_where(
        |entry| entry.is_waiting && entry.revision < begun,
        |entry| entry.is_waiting = false,
    );
}

/// Ends the farm's hold. Each task's record is written, so that the index queues it again.
fn release_open_work(ledger: &mut Ledger, cx: &ApplyContext) {
    let held = ledger
        .tasks
        .iter()
        .filter(|(_, task)| ledger.is_held_by_restore(task));
    let held: Vec<TaskId> = held.map(|(id, _)| *id).collect();
    ledger.farm_mut().restored = None;
    for id in held {
        let task = ledger.tasks.get_mut(&id).expect("listed above");
        let owner = task.owner.clone();
        lease::touch_owner(ledger, cx, &owner);
    }
}
