//! Scans published versions again, because advisories appear after an image is baked.
//!
//! ```text
//! a version is published --> it keeps its pipeline's scans
//! StartRescan (the leader when due, or a user) --> a test task --> its results replace the last ones
//! ```
//!
//! A result blocks nothing. A scanner also fails when it cannot fetch its data, and that must not
//! stop a rollback or a repair. See docs/design/images.md#package-lists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_model::audit::AuditRecord;
use oast_model::feature::{Feature, FeatureSet};
use oast_model::fleet::VersionRef;
use oast_model::ids::TaskId;
use oast_model::names::TeamName;
use oast_model::pipeline::{Arch, ScanTest, TestSpec};
use oast_model::principal::{AccessVerb, Principal, PrincipalKind};
use oast_model::priority::Priority;
use oast_model::task::{NamedImage, Task, TaskKind, TaskOwner, TaskPhase, WorkOrder, WorkOutput};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::workers::lease;
use crate::state::{ApplyContext, CommandRejection, CommandReply, ImageVersion, Ledger};

/// The longest wait before a scheduled rescan that could not run is tried again.
const RETRY_MAX: Duration = Duration::from_secs(60 * 60);
/// The leader starts no rescan for a team that has this many, so that they leave slots for its runs.
const TEAM_RESCANS_MAX: usize = 2;

/// The scans of a published version, and when they last ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RescanState {
    /// The scans of its pipeline; never empty.
    pub tests: Vec<ScanTest>,
    /// When it was published, or when the latest rescan ended with or without results.
    pub since: Timestamp,
    /// The task of the rescan in progress.
    pub task: Option<TaskId>,
    /// Why the latest rescan has no results.
    pub error: Option<String>,
}

/// What the latest scans say about a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanStatus<'v> {
    /// Every scanner accepted it.
    Passed,
    /// A scanner rejected it, and ended in this way.
    Failed(&'v str),
    /// It passed earlier, but the latest rescan could not run for this reason.
    Errored(&'v str),
}

impl<'v> ScanStatus<'v> {
    /// The name in the API and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            ScanStatus::Passed => "passed",
            ScanStatus::Failed(_) => "failed",
            ScanStatus::Errored(_) => "errored",
        }
    }

    /// The reason; empty if it passed.
    pub const fn reason(self) -> &'v str {
        match self {
            ScanStatus::Passed => "",
            ScanStatus::Failed(reason) | ScanStatus::Errored(reason) => reason,
        }
    }
}

impl RescanState {
    /// The state of a new version; `None` if none of its tests is a scan.
    pub(crate) fn of(tests: &[TestSpec], now: Timestamp) -> Option<Box<RescanState>> {
        let scans = tests.iter().filter_map(|test| match test {
            TestSpec::Scan(scan) => Some(scan.clone()),
            _ => None,
        });
        let state = RescanState {
            tests: scans.collect(),
            since: now,
            task: None,
            error: None,
        };
        (!state.tests.is_empty()).then(|| Box::new(state))
    }

    /// The shortest interval of its scans, which all run together.
    pub fn interval(&self) -> Option<Duration> {
        let intervals = self.tests.iter().filter_map(|test| test.rescan);
        intervals.map(|interval| interval.duration()).min()
    }

    fn is_due(&self, now: Timestamp) -> bool {
        let wait = self.interval().map(|interval| match self.error {
            Some(_) => interval.min(RETRY_MAX),
            None => interval,
        });
        self.task.is_none() && wait.is_some_and(|wait| self.since + wait <= now)
    }
}

impl ImageVersion {
    /// `None` if it was never scanned. A rejection stands until a rescan has another result.
    pub fn scan_status(&self) -> Option<ScanStatus<'_>> {
        let error = self.rescan.as_ref().and_then(|state| state.error.as_ref());
        Some(match (&self.image.decisive_scan()?.failure, error) {
            (Some(failure), _) => ScanStatus::Failed(failure),
            (None, Some(error)) => ScanStatus::Errored(error),
            (None, None) => ScanStatus::Passed,
        })
    }
}

impl Ledger {
    /// The versions that a channel points to, that a fleet runs, or that a rollout moves between.
    pub fn versions_in_use(&self) -> Vec<&ImageVersion> {
        let mut used: BTreeSet<VersionRef> = BTreeSet::new();
        for (name, image) in self.images.iter() {
            used.extend(image.channels.values().map(|number| VersionRef {
                image: name.clone(),
                number: *number,
            }));
        }
        for (_, fleet) in self.fleets.iter() {
            let target = fleet.target.as_ref().map(|target| &target.version);
            used.extend(fleet.good.iter().chain(target).cloned());
            if let Some(rollout) = fleet.active.and_then(|id| self.rollouts.get(&id)) {
                let before = rollout.before.values().flatten();
                used.extend(before.chain([&rollout.to]).cloned());
            }
        }
        let records = used.iter().filter_map(|one| self.versions.get(one));
        records.collect()
    }

    /// The versions whose rescans the leader should start now, the longest unscanned first.
    pub fn due_rescans(&self, now: Timestamp) -> Vec<VersionRef> {
        let mut open: BTreeMap<&TeamName, usize> = BTreeMap::new();
        let mut due = Vec::new();
        for record in self.versions_in_use() {
            match &record.rescan {
                Some(state) if state.task.is_some() => *open.entry(&record.team).or_default() += 1,
                Some(state) if state.is_due(now) => due.push((state.since, record)),
                _ => {}
            }
        }
        due.sort_by_key(|(since, _)| *since);
        let started = due.into_iter().filter_map(|(_, record)| {
            let count = open.entry(&record.team).or_default();
            *count += 1;
            (*count <= TEAM_RESCANS_MAX).then(|| record.version.clone())
        });
        started.collect()
    }

    pub(crate) fn work_of_rescan(&self, version: &VersionRef) -> Option<WorkOrder> {
        let record = self.versions.get(version)?;
        let tests = &record.rescan.as_ref()?.tests;
        let scanners = tests.iter().filter_map(|test| self.scanner(record, test));
        Some(WorkOrder::Test {
            tests: tests.iter().cloned().map(TestSpec::Scan).collect(),
            image: Box::new(record.image.clone()),
            images: scanners.collect(),
            is_rescan: true,
            is_for_azure: false,
        })
    }

    /// The architecture that a rescan needs: that of the image which its scanners accepted first.
    /// The scanner's own could change with its channel while the task is queued.
    pub(crate) fn arch_of_rescan(&self, task: &Task) -> Option<Arch> {
        let TaskOwner::Rescan(version) = &task.owner else {
            return None;
        };
        let image = &self.versions.get(version)?.image;
        image.azure.is_none().then_some(image.arch)
    }

    /// The version that a scanner's channel points to now, so that a rescan has its newest data.
    fn scanner(&self, record: &ImageVersion, test: &ScanTest) -> Option<NamedImage> {
        let image = self.input_image(&record.team, &test.image)?;
        let scanner = self.versions.get(&VersionRef {
            image: image.name.clone(),
            number: *image.channels.get(&test.channel)?,
        })?;
        let is_usable = self.may_build_on(&record.team, &scanner.version);
        is_usable.then(|| scanner.as_input_of(&record.team, &test.image, &test.channel))
    }
}

/// Applies [`crate::state::Command::StartRescan`].
pub(crate) fn start(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    version: &VersionRef,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "image version".into(),
        name: version.to_string(),
    };
    let record = ledger.versions.get(version).ok_or_else(not_found)?;
    ledger.check_access_to(who, AccessVerb::Run, &record.team, not_found)?;
    let Some(state) = &record.rescan else {
        // Stored text: replicas of all versions must produce the same bytes.
        return Err(CommandRejection::WrongState(format!(
            "{version} has no recorded scan: add `scan` to its pipeline's tests and publish a new version"
        )));
    };
    if state.task.is_some() || (who.kind == PrincipalKind::Farm && !state.is_due(cx.now)) {
        return Ok(CommandReply::Unchanged);
    }
    let id = TaskId {
        seq: cx.seq,
        ordinal: 0,
    };
    let task = Task {
        id,
        owner: TaskOwner::Rescan(version.clone()),
        team: record.team.clone(),
        kind: TaskKind::Test,
        phase: TaskPhase::Ready { not_before: cx.now },
        created_at: cx.now,
        ended_at: None,
        priority: Priority::Batch.number(),
        attempts: Vec::new(),
        steps: Vec::new(),
        reason: None,
        needs: FeatureSet::from_iter([Feature::Rescans]),
        pins: Default::default(),
    };
    let record = ledger.versions.get_mut(version).expect("found above");
    record.rescan.as_mut().expect("found above").task = Some(id);
    lease::add_task(ledger, task);
    Ok(CommandReply::Done)
}

/// Records the output of a rescan's task, or why it has none, and removes the task.
pub(crate) fn finish(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    version: &VersionRef,
    outcome: Result<WorkOutput, String>,
) {
    let record = ledger.versions.get_mut(version);
    let record = record.expect("deleting a version discards its rescan");
    let failure = |record: &ImageVersion| record.image.decisive_scan()?.failure.clone();
    let before = failure(record);
    let state = record.rescan.as_mut().expect("it started the task");
    let task = state.task.take().expect("it started the task");
    state.since = cx.now;
    state.error = match outcome {
        Ok(WorkOutput::Scanned(scans)) if scans.len() == state.tests.len() => {
            record.image.scans = scans;
            None
        }
        // Stored text: replicas of all versions must produce the same bytes.
        Ok(_) => Some("the worker did not report a result for each scan".to_owned()),
        Err(reason) => Some(reason),
    };
    let (after, team) = (failure(record), record.team.clone());
    ledger.tasks.remove(&task);
    // Stored text: replicas of all versions must produce the same bytes.
    let (what, reason) = match (before, after) {
        (None, Some(failure)) => ("recorded a failed rescan of", failure),
        (Some(_), None) => ("recorded a passed rescan of", String::new()),
        _ => return,
    };
    let record = AuditRecord {
        who: "farm".to_owned(),
        what: what.to_owned(),
        object: version.to_string(),
        team: Some(team),
        reason,
        ..AuditRecord::default()
    };
    ledger.audit(cx, record, &CommandReply::Done);
}

/// Removes the task and lease of a version that is about to be deleted.
pub(super) fn discard_task(ledger: &mut Ledger, version: &VersionRef) {
    let record = ledger.versions.get(version);
    let Some(id) = record.and_then(|record| record.rescan.as_ref()?.task) else {
        return;
    };
    if let Some(token) = ledger.tasks.get(&id).and_then(Task::token) {
        ledger.leases.remove(&token);
    }
    ledger.tasks.remove(&id);
}
