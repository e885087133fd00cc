//! Deletes the gallery copies of a deleted version.
//!
//! ```text
//! a version is deleted --> a task for an Azure worker --succeeds--> the task is removed
//!                               ^----- after a pause -----'fails
//! ```
//!
//! The task is the only record of the copies, so it never gives up. Only a user can drop it.

use std::time::Duration;

use oast_model::feature::{Feature, FeatureSet};
use oast_model::fleet::VersionRef;
use oast_model::ids::TaskId;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::priority::Priority;
use oast_model::reason::ReasonCode;
use oast_model::task::{CopyRemoval, Task, TaskKind, TaskOwner, TaskPhase, WorkOrder};

use crate::backoff::RetrySchedule;
use crate::state::workers::lease;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// The pauses between series of failed attempts.
const SERIES: RetrySchedule = RetrySchedule {
    first: Duration::from_secs(60),
    longest: Duration::from_secs(60 * 60),
};
/// Deletions that start together. Each holds a slot, and a first rule may expire hundreds.
const STARTS_TOGETHER: usize = 4;
/// The time between two such groups: about as long as Azure needs to delete a version.
const START_INTERVAL: Duration = Duration::from_secs(90);

/// A deleted version whose copies may still be in a gallery.
#[derive(Clone, Copy, Debug)]
pub struct PendingRemoval<'l> {
    /// The task that deletes them.
    pub task: &'l Task,
    /// What it deletes.
    pub removal: &'l CopyRemoval,
}

impl PendingRemoval<'_> {
    /// Why the latest attempt that ended in an error did so.
    pub fn error(&self) -> Option<String> {
        let mut attempts = self.task.attempts.iter().rev();
        let errored = attempts.find(|attempt| attempt.errored);
        let reason = errored.and_then(|attempt| attempt.ended.as_ref());
        let reason = reason.map(|(_, reason)| reason);
        reason
            .or(self.task.reason.as_ref())
            .map(ToString::to_string)
    }
}

impl Ledger {
    /// The deletions that have not finished, the oldest first.
    pub fn pending_removals(&self) -> impl Iterator<Item = PendingRemoval<'_>> {
        self.tasks.iter().filter_map(|(_, task)| match &task.kind {
            TaskKind::Unpublish(removal) => Some(PendingRemoval { task, removal }),
            _ => None,
        })
    }

    /// Whether a gallery may hold copies of this version.
    pub fn may_have_copies(&self, version: &VersionRef) -> bool {
        let record = self.versions.get(version);
        record.is_some_and(|record| self.farm().has_gallery || record.image.azure.is_some())
    }

    /// Whether a user who deletes this version also deletes copies. Those from before cluster version
    /// 4 were published on the promise that they stay, and others may depend on them.
    pub fn deletes_copies_of(&self, version: &VersionRef) -> bool {
        let record = self.versions.get(version);
        self.may_have_copies(version) && record.is_some_and(|record| record.published.is_some())
    }

    pub(crate) fn work_of_removal(&self, task: &Task) -> Option<WorkOrder> {
        let TaskKind::Unpublish(removal) = &task.kind else {
            return None;
        };
        let image = &removal.version.image;
        let mut pipelines = self.runs.iter().flat_map(|(_, run)| &run.pipeline);
        Some(WorkOrder::Unpublish {
            removal: removal.clone(),
            is_image_gone: !self.images.contains(image)
                && !pipelines.any(|pipeline| pipeline.publish.image == *image),
        })
    }
}

/// Records that a worker with a gallery has connected.
pub(crate) fn record_gallery(ledger: &mut Ledger) -> CommandReply {
    if ledger.farm().has_gallery {
        return CommandReply::Unchanged;
    }
    ledger.farm_mut().has_gallery = true;
    CommandReply::Done
}

/// Queues the deletion of a version's copies. Call it before the version is removed.
pub(super) fn queue_copy_deletion(ledger: &mut Ledger, cx: &ApplyContext, version: &VersionRef) {
    if !ledger.has(Feature::VersionExpiry) || !ledger.may_have_copies(version) {
        return;
    }
    let record = ledger.versions.get(version).expect("checked above");
    let pending = ledger.pending_removals();
    let queued = pending.filter(|one| one.removal.pauses == 0).count();
    let groups = u32::try_from(queued / STARTS_TOGETHER).unwrap_or(u32::MAX);
    let mut id = TaskId {
        seq: cx.seq,
        ordinal: 0,
    };
    while ledger.tasks.contains(&id) {
        id.ordinal += 1;
    }
    let task = Task {
        id,
        owner: TaskOwner::DeletedVersion(version.clone()),
        team: record.team.clone(),
        kind: TaskKind::Unpublish(Box::new(CopyRemoval {
            version: version.clone(),
            run: record.run,
            disk: record.image.disk_digest,
            pauses: 0,
        })),
        phase: TaskPhase::Ready {
            not_before: cx.now + START_INTERVAL * groups,
        },
        created_at: cx.now,
        ended_at: None,
        priority: Priority::Batch.number(),
        attempts: Vec::new(),
        steps: Vec::new(),
        reason: None,
        needs: FeatureSet::from_iter([Feature::VersionExpiry]),
        pins: Default::default(),
    };
    lease::add_task(ledger, task);
}

/// Ended => Ready: starts another series of attempts after a pause.
pub(crate) fn retry_later(ledger: &mut Ledger, cx: &ApplyContext, id: TaskId) {
    let task = ledger.tasks.get_mut(&id).expect("it has just been closed");
    let TaskKind::Unpublish(removal) = &mut task.kind else {
        return;
    };
    removal.pauses = removal.pauses.saturating_add(1);
    task.phase = TaskPhase::Ready {
        not_before: cx.now + SERIES.pause_after(removal.pauses),
    };
    task.ended_at = None;
    // The last attempt stays, for its error and for the lines that its log may still receive.
    let earlier = task.attempts.len().saturating_sub(1);
    task.attempts.drain(..earlier);
}

/// Stops deleting the copies of a version that is already gone. `None` if there is no such deletion.
pub(super) fn abandon_copy_deletion(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    version: &VersionRef,
) -> Option<Result<CommandReply, CommandRejection>> {
    let removal_task = ledger
        .pending_removals()
        .find(|one| one.removal.version == *version)
        .map(|one| (one.task.id, one.task.team.clone()));
    let (id, team) = removal_task?;
    if let Err(denied) = ledger.check_access(who, AccessVerb::Manage, Some(&team)) {
        return Some(Err(denied));
    }
    lease::abandon_task(ledger, cx, id, ReasonCode::CopiesKept.into());
    ledger.tasks.remove(&id);
    Some(Ok(CommandReply::Done))
}
