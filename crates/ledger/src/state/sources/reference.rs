//! Automatic run triggers: branch updates, cron schedules and new base images.
//!
//! The remote is the source of truth for a branch, so each scan carries the state that the farm
//! knew when it started. If two scans overlap, the one that started before the other's result was
//! known changes nothing. A schedule belongs to a file on a branch and is removed with either.
//! [`super::default_branch`] says which branch that is.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RunId, Seq};
use oast_model::names::{ChannelName, ImageName, PipelineName, RepositoryName, TeamName};
use oast_model::pipeline::{PipelineTrigger, StartConditions};
use oast_model::reason::EndReason;
use oast_model::resource::USUAL_BRANCHES;
use oast_model::task::{RunOrigin, RunRef};
use oast_model::time::Timestamp;
use oast_model::trace::TraceSpan;
use serde::{Deserialize, Serialize};

use super::default_branch::TriggerOwnership;
use super::scan::BranchListing;
use super::unproven::{self, UnprovenPushes};
use crate::state::runs::{input_version, run};
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, RestoreScan, SubmitRun};

/// Deleted branches that a repository remembers.
const DELETED_MAX: usize = 128;

/// A branch that was deleted. The record keeps late scans and webhooks from restoring it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedBranch {
    /// Its name.
    pub branch: String,
    /// The first commit that the farm saw on it.
    pub first: String,
    /// The command that recorded the deletion.
    pub seq: Seq,
}

/// A branch's last observed state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefState {
    /// Full commit id.
    pub commit: String,
    /// When the commit was first seen on the branch.
    pub seen_at: Timestamp,
    /// The run it started.
    pub run: Option<RunId>,
    /// The user who pushed it, for a hosted repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pusher: Option<String>,
    /// The first commit that the farm saw on the branch, once it has moved. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<String>,
    /// Its pushes since the last successful run. Since cluster version 5.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) unproven: UnprovenPushes,
}

impl RefState {
    fn first_commit(&self) -> String {
        self.first.as_ref().unwrap_or(&self.commit).clone()
    }
}

/// Details of a branch scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefLookup {
    /// The last command known when the scan started. Any later branch update came from a newer
    /// scan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Seq>,
    /// Branches that the remote no longer has.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub gone: BTreeSet<String>,
    /// The problem of the latest poll; empty if it had none, absent to leave the record unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll_error: Option<EndReason>,
    /// The user who pushed each moved branch of a hosted repository.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pushers: BTreeMap<String, String>,
    /// The branch that the remote's `HEAD` names; absent to leave the record unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_branch: Option<String>,
    /// Branches that are older than the Repository, with their commits. They start no runs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stale: BTreeMap<String, String>,
    /// The revision of the Repository whose stale branches have now all been reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listed: Option<u64>,
    /// All branches and tags have been reported, for the first time since a restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_restore_scan: bool,
}

impl RefLookup {
    /// Whether it has fields of [`Feature::DefaultBranches`].
    pub(crate) fn needs_default_branches(&self) -> bool {
        self.default_branch.is_some() || !self.stale.is_empty() || self.listed.is_some()
    }

    /// Whether the branch's recorded state predates the scan.
    fn is_newer(&self, ref_state: &RefState) -> bool {
        match (self.since, ref_state.run) {
            (Some(since), Some(run)) => run.0 <= since,
            _ => true,
        }
    }
}

/// A pipeline with a cron schedule, as its repository's newest run defined it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CronState {
    /// Five-field expressions with their time zones.
    pub crons: Vec<(String, String)>,
    /// The run to submit.
    pub submit: SubmitRun,
    /// The time that last fired; initially the time of definition.
    pub fired: Timestamp,
    /// The base image, if a new version of it also triggers the pipeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<BaseState>,
    /// Other input images whose new versions also trigger the pipeline.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<BaseState>,
    /// It belongs to the default branch, and ends when another branch becomes the default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub of_default: bool,
}

impl CronState {
    /// The branch whose commit defined it.
    pub(crate) fn branch(&self) -> Option<&str> {
        match &self.submit.origin {
            RunOrigin::Git { branch, .. } => Some(branch),
            RunOrigin::Upload { .. } => None,
        }
    }

    pub(crate) fn is_of(&self, repository: &RepositoryName) -> bool {
        self.submit.repository.as_ref() == Some(repository)
    }

    pub(crate) fn images(&self) -> impl Iterator<Item = &BaseState> {
        self.base.iter().chain(&self.copies)
    }
}

/// A channel that a pipeline's image is built from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseState {
    /// The image.
    pub image: ImageName,
    /// Its channel.
    pub channel: ChannelName,
    /// The version that the newest run found there.
    pub baked: Option<u32>,
}

impl Ledger {
    /// The number of the version that a channel points to.
    pub fn channel(&self, image: &ImageName, channel: &ChannelName) -> Option<u32> {
        self.images.get(image)?.channels.get(channel).copied()
    }

    /// The current input version, if it differs from the one that the pipeline's latest run used.
    pub fn changed_input(&self, state: &CronState) -> Option<VersionRef> {
        Some(self.first_changed_input(state)?.1)
    }

    /// The first changed input version, with its index among the images that the pipeline follows.
    fn first_changed_input(&self, state: &CronState) -> Option<(usize, VersionRef)> {
        state.images().enumerate().find_map(|(place, base)| {
            let number = self.input_channel(&state.submit.team, &base.image, &base.channel)?;
            let version = || VersionRef {
                image: base.image.clone(),
                number,
            };
            (base.baked != Some(number)).then(|| (place, version()))
        })
    }

    /// Whether the repository's declaration still includes the file that defined a schedule.
    fn is_still_declared(&self, state: &CronState) -> bool {
        let Some(name) = &state.submit.repository else {
            return true;
        };
        let declared = self.repositories.get(name);
        declared.is_some_and(|declared| {
            let own = !self.is_foreign(&declared.spec.team, &declared.spec.url);
            let same = own && declared.spec.path == state.submit.path;
            let has_branch = |branch: &str| self.refs.contains(&(name.clone(), branch.to_owned()));
            let there = |branch: &str| declared.spec.watches(branch) && has_branch(branch);
            same && state.branch().is_none_or(there) && !self.is_of_former_default(name, state)
        })
    }
}

/// Starts a run for the first branch that shows a new commit.
pub(crate) fn observe_branches(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &RepositoryName,
    refs: BTreeMap<String, String>,
    lookup: &RefLookup,
    trace: Option<TraceSpan>,
) -> Result<CommandReply, CommandRejection> {
    let repository = ledger
        .repositories
        .get(name)
        .ok_or_else(|| CommandRejection::NotFound {
            kind: "repository".into(),
            name: name.to_string(),
        })?
        .spec
        .clone();
    if ledger.has(Feature::TeamBoundaries) && ledger.is_foreign(&repository.team, &repository.url) {
        return Ok(CommandReply::Unchanged);
    }
    let mut changed = false;
    // Most commands report one push, and leave the triggers with their branch.
    let may_move_triggers = lookup.default_branch.is_some() || !lookup.gone.is_empty();
    let ownership = may_move_triggers.then(|| TriggerOwnership::of(ledger, name));
    if ledger.has(Feature::RefLookups) {
        changed = drop_branches(ledger, cx, name, lookup);
        if let Some(error) = &lookup.poll_error {
            let record = ledger.repositories.get_mut(name).expect("found above");
            record.poll_error = Some(error.clone()).filter(|error| *error != EndReason::default());
            changed = true;
        }
    }
    if ledger.has(Feature::DefaultBranches) {
        changed |= record_listing(ledger, cx, name, lookup);
    }
    if lookup.ends_restore_scan
        && let Some(record) = ledger.repositories.get_mut(name)
        && record.awaits_restore_scan()
    {
        record.restore_scan = Some(RestoreScan::Done(cx.seq));
        changed = true;
    }
    if ownership.is_some_and(|ownership| ownership.settle(ledger, cx, name, &refs)) {
        return Ok(CommandReply::Done);
    }
    let record = ledger.repositories.get(name).expect("found above");
    let fresh = |branch: &str, ref_state: Option<&RefState>| match ref_state {
        _ if !ledger.has(Feature::RefLookups) => true,
        Some(ref_state) => lookup.is_newer(ref_state),
        None => record
            .deletions(branch)
            .all(|deleted| lookup.since.is_none_or(|since| deleted.seq <= since)),
    };
    // Start one run per command, because ids are sequences. The caller repeats the command until
    // nothing changes.
    let moved = refs.into_iter().find_map(|(branch, commit)| {
        let before = ledger.refs.get(&(name.clone(), branch.clone()));
        let fresh = fresh(&branch, before);
        let before = before.map(|state| state.commit.clone());
        (before.as_ref() != Some(&commit) && fresh).then_some((branch, commit, before))
    });
    let Some((branch, commit, before)) = moved else {
        return Ok(match changed {
            true => CommandReply::Done,
            false => CommandReply::Unchanged,
        });
    };
    let queued = ledger.queued_origin(&repository, &branch, &commit);
    let is_push = queued.is_none();
    let pushed = RunOrigin::Git {
        url: repository.url.clone(),
        branch: branch.clone(),
        commit: commit.clone(),
        before: before.clone(),
        credentials: repository.fetch_secret(),
        reference: RunRef::Branch,
    };
    let (origin, cause) = queued.unwrap_or_else(|| (pushed, run::push_cause(&branch)));
    let submit = SubmitRun {
        team: repository.team,
        repository: Some(name.clone()),
        origin,
        path: repository.path,
        cause,
        inputs: BTreeMap::new(),
        priority: None,
        no_cache: false,
        trace,
    };
    let pusher = lookup.pushers.get(&branch).cloned();
    let run = run::start(ledger, cx, pusher.as_deref().unwrap_or("farm"), submit);
    if is_push {
        input_version::record_push(ledger, name, run, &branch, &commit);
    }
    let key = (name.clone(), branch);
    let ref_state = ledger
        .refs
        .get(&key)
        .filter(|_| ledger.has(Feature::RefLookups));
    let mut unproven = ref_state
        .map(|state| state.unproven.clone())
        .unwrap_or_default();
    if is_push && ledger.has(Feature::TrueStatuses) {
        unproven::record_push(&mut unproven, run, before);
    }
    let state = RefState {
        unproven,
        commit,
        seen_at: cx.now,
        run: Some(run),
        first: ref_state.map(RefState::first_commit),
        pusher,
    };
    ledger.refs.insert(key, state);
    Ok(CommandReply::Run(run))
}

/// Records the remote's default branch and the stale branches. Returns whether anything changed.
fn record_listing(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &RepositoryName,
    lookup: &RefLookup,
) -> bool {
    let mut changed = false;
    for (branch, commit) in &lookup.stale {
        let key = (name.clone(), branch.clone());
        if !ledger.refs.contains(&key) {
            let state = RefState {
                commit: commit.clone(),
                seen_at: cx.now,
                run: None,
                pusher: None,
                first: None,
                unproven: UnprovenPushes::new(),
            };
            ledger.refs.insert(key, state);
            changed = true;
        }
    }
    let record = ledger.repositories.get(name).expect("the caller found it");
    let completes =
        lookup.listed == Some(record.revision) && record.listing != BranchListing::Complete;
    let renames = lookup.default_branch.is_some() && lookup.default_branch != record.remote_default;
    if completes || renames {
        let record = ledger.repositories.get_mut(name).expect("found above");
        if completes {
            record.listing = BranchListing::Complete;
        }
        if renames {
            record.remote_default.clone_from(&lookup.default_branch);
        }
    }
    changed || completes || renames
}

/// Records whether a branch declares triggers that do not run, for the repository's warning.
fn note_ignored_triggers(
    ledger: &mut Ledger,
    name: &RepositoryName,
    branch: &str,
    are_ignored: bool,
) {
    let record = ledger.repositories.get(name);
    let is_noted = record.is_some_and(|record| record.ignored_triggers.as_deref() == Some(branch));
    if is_noted != are_ignored
        && let Some(record) = ledger.repositories.get_mut(name)
    {
        record.ignored_triggers = are_ignored.then(|| branch.to_owned());
    }
}

/// Removes branches that were deleted on the remote, and their schedules.
fn drop_branches(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &RepositoryName,
    lookup: &RefLookup,
) -> bool {
    let mut dropped = false;
    for branch in &lookup.gone {
        let key = (name.clone(), branch.clone());
        let ref_state = ledger.refs.get(&key);
        if let Some(ref_state) = ref_state.filter(|ref_state| lookup.is_newer(ref_state)) {
            let deleted = DeletedBranch {
                branch: branch.clone(),
                first: ref_state.first_commit(),
                seq: cx.seq,
            };
            let record = ledger.repositories.get_mut(name);
            let list = &mut record.expect("the caller found it").deleted_branches;
            if list.len() >= DELETED_MAX {
                list.remove(0);
            }
            list.push(deleted);
            ledger.refs.remove(&key);
            note_ignored_triggers(ledger, name, branch, false);
            remove_schedules(ledger, |_, state| {
                state.is_of(name) && state.branch() == Some(branch.as_str())
            });
            dropped = true;
        }
    }
    dropped
}

/// Removes the schedules that match `which`.
fn remove_schedules(
    ledger: &mut Ledger,
    which: impl Fn(&(TeamName, PipelineName), &CronState) -> bool,
) {
    let over = ledger.crons.iter().filter(|(key, state)| which(key, state));
    let over: Vec<_> = over.map(|(key, _)| key.clone()).collect();
    for key in over {
        ledger.crons.remove(&key);
    }
}

/// Removes schedules that no longer apply after a repository was changed or deleted.
pub(crate) fn remove_stale_schedules(ledger: &mut Ledger, name: &RepositoryName) {
    let over = |state: &CronState| state.is_of(name) && !ledger.is_still_declared(state);
    let over = ledger.crons.iter().filter(|(_, state)| over(state));
    let over: BTreeSet<_> = over.map(|(key, _)| key.clone()).collect();
    remove_schedules(ledger, |key, _| over.contains(key));
}

/// The pipeline file that a run read, if it is the repository's declared file at the newest commit
/// of its branch.
struct DefiningFile {
    repository: RepositoryName,
    path: String,
    branch: String,
}

impl DefiningFile {
    fn of(ledger: &Ledger, id: RunId) -> Option<DefiningFile> {
        let run = ledger.runs.get(&id)?;
        let RunOrigin::Git { branch, commit, .. } = &run.origin else {
            return None;
        };
        let repository = run.repository.clone()?;
        let declared = ledger.repositories.get(&repository)?;
        // A scheduled run may be read after the commit that changed its schedule.
        let newest = ledger.refs.get(&(repository.clone(), branch.clone()));
        let newest = newest.is_some_and(|newest| newest.commit == *commit);
        (newest && declared.spec.path == run.path).then(|| DefiningFile {
            repository,
            path: run.path.clone(),
            branch: branch.clone(),
        })
    }

    fn defined(&self, state: &CronState) -> bool {
        let same = state.is_of(&self.repository) && state.submit.path == self.path;
        same && state.branch() == Some(self.branch.as_str())
    }

    /// Whether this file is on its repository's default branch.
    fn is_default(&self, ledger: &Ledger) -> bool {
        ledger.default_branch(&self.repository) == Some(self.branch.as_str())
    }

    /// Whether this file replaces a pipeline's schedule.
    fn replaces(&self, ledger: &Ledger, state: &CronState, starts: &StartConditions) -> bool {
        if !ledger.has(Feature::DefaultBranches) {
            return self.outranks(state, starts);
        }
        let is_kept = ledger.keeps_its_branch(&self.repository, state);
        // An earlier schedule of another branch ends only if it is replaced by a new one.
        let leaves_it = state.is_of(&self.repository) && !starts.is_automatic();
        self.defined(state) || (self.is_default(ledger) && !is_kept && !leaves_it)
    }

    /// The rule before cluster version 4: `main`, then `master`, then the latest push.
    fn outranks(&self, state: &CronState, starts: &StartConditions) -> bool {
        let rank = |branch: &str| USUAL_BRANCHES.iter().position(|main| *main == branch);
        let rank = |branch: &str| rank(branch).unwrap_or(USUAL_BRANCHES.len());
        match state.branch() {
            Some(before) if state.is_of(&self.repository) && starts.matches_branch(before) => {
                rank(&self.branch) <= rank(before)
            }
            _ => true,
        }
    }
}

/// Removes earlier triggers when a run's commit has no pipeline file.
pub(crate) fn on_missing_file(ledger: &mut Ledger, id: RunId) {
    if let Some(file) = DefiningFile::of(ledger, id) {
        remove_schedules(ledger, |_, state| file.defined(state));
        note_ignored_triggers(ledger, &file.repository, &file.branch, false);
    }
}

/// Sets a pipeline's automatic triggers (schedule and input images) from its branch's latest
/// commit. `bakes` is true if the run continues with the current versions of those images.
pub(crate) fn define_triggers(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RunId,
    starts: &StartConditions,
    bakes: bool,
) {
    let Some(file) = DefiningFile::of(ledger, id) else {
        return;
    };
    let run = ledger.runs.get(&id).expect("its file was found");
    let key = (run.team.clone(), starts.pipeline.clone());
    let submit = run.template();
    let mut of_default = false;
    if ledger.has(Feature::DefaultBranches) {
        let is_default = file.is_default(ledger);
        let has_schedule = ledger.crons.iter().any(|(_, state)| file.defined(state));
        let may_define = is_default || has_schedule;
        let is_ignored =
            !may_define && starts.is_automatic() && starts.matches_branch(&file.branch);
        note_ignored_triggers(ledger, &file.repository, &file.branch, is_ignored);
        if !may_define {
            return;
        }
        of_default = is_default && ledger.is_default_certain(&file.repository);
    }
    // The file may have renamed its pipeline.
    remove_schedules(ledger, |other, state| *other != key && file.defined(state));
    let before = ledger.crons.get(&key);
    if !starts.matches_branch(&file.branch)
        || before.is_some_and(|before| !file.replaces(ledger, before, starts))
    {
        remove_schedules(ledger, |other, state| *other == key && file.defined(state));
        return;
    }
    let crons: Vec<(String, String)> = starts
        .triggers
        .iter()
        .filter_map(|trigger| match trigger {
            PipelineTrigger::Cron(cron) => Some((cron.cron.clone(), cron.timezone.clone())),
            PipelineTrigger::Git(_) | PipelineTrigger::Base => None,
        })
        .collect();
    let follows = starts.triggers.contains(&PipelineTrigger::Base);
    let images = starts.images.iter().filter(|_| follows);
    let mut copies: Vec<BaseState> = images
        .map(|(image, channel)| {
            let same = |base: &&BaseState| base.image == *image && base.channel == *channel;
            let previous_image = before.and_then(|before| before.images().find(same));
            BaseState {
                image: image.clone(),
                channel: channel.clone(),
                baked: match previous_image {
                    Some(previous_image) if !bakes => previous_image.baked,
                    _ => ledger.input_channel(&key.0, image, channel),
                },
            }
        })
        .collect();
    if crons.is_empty() && copies.is_empty() {
        remove_schedules(ledger, |other, _| *other == key);
        return;
    }
    let state = CronState {
        crons,
        submit,
        fired: before.map_or(cx.now, |before| before.fired),
        base: (!copies.is_empty()).then(|| copies.remove(0)),
        copies,
        of_default,
    };
    if before != Some(&state) {
        ledger.crons.insert(key, state);
    }
}

/// Starts a run for a due schedule or a new version of an input image.
pub(crate) fn fire_trigger(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    key: (TeamName, PipelineName),
    due: Timestamp,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "calendar".into(),
        name: key.1.to_string(),
    };
    let cron_state = ledger.crons.get(&key).ok_or_else(not_found)?;
    if ledger.has(Feature::DeclaredSchedules) && !ledger.is_still_declared(cron_state) {
        // The repository was deleted before deletion also removed schedules.
        remove_schedules(ledger, |other, _| *other == key);
        return Ok(CommandReply::Unchanged);
    }
    let moved = ledger.first_changed_input(cron_state);
    if due <= cron_state.fired && moved.is_none() {
        return Ok(CommandReply::Unchanged);
    }
    let cron = ledger.crons.get_mut(&key).ok_or_else(not_found)?;
    cron.fired = cron.fired.max(due);
    let mut submit = cron.submit.clone();
    submit.cause = match moved {
        Some((place, version)) => {
            let mut images = cron.base.iter_mut().chain(&mut cron.copies);
            let base = images.nth(place).expect("it moved");
            base.baked = Some(version.number);
            format!("{}@{} is {version} now", base.image, base.channel)
        }
        None => format!("calendar, due {due}"),
    };
    if ledger.has(Feature::DeclaredSchedules) {
        use_branch_head(ledger, &mut submit);
    }
    let run = run::start(ledger, cx, "farm", submit);
    Ok(CommandReply::Run(run))
}

/// A schedule runs its branch's current head, not the commit that defined it.
fn use_branch_head(ledger: &Ledger, submit: &mut SubmitRun) {
    let Some(name) = &submit.repository else {
        return;
    };
    let RunOrigin::Git {
        url,
        branch,
        commit,
        before,
        credentials,
        ..
    } = &mut submit.origin
    else {
        return;
    };
    if let Some(declared) = ledger.repositories.get(name) {
        url.clone_from(&declared.spec.url);
        *credentials = declared.spec.fetch_secret();
    }
    if let Some(newest) = ledger.refs.get(&(name.clone(), branch.clone())) {
        commit.clone_from(&newest.commit);
    }
    *before = None;
}
