//! Tasks that may be killing their workers, by exhausting memory or the stack, for example.
//!
//! A worker's death ends all its attempts, so it proves nothing about any one. After a few, a task is
//! a suspect, and shares no worker with another suspect. Further deaths are then its own.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_model::ids::TaskId;
use oast_model::names::WorkerName;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::task::{AttemptRecord, StepPhase, Task, TaskOwner};

use crate::state::Ledger;

/// Lost attempts in a row that make a run's task a suspect.
const LOSSES_OF_SUSPECT: usize = 3;
/// Those that end it. Another task or a watch can cause three before it is a suspect itself.
const LOSSES_MAX: usize = 8;
/// Those that end any other task. A rollback must not wait for a suspect, so it must outlast two.
const UNISOLATED_LOSSES_MAX: usize = 20;

/// The newest attempts in a row that lost their worker and finished no step.
fn lost_attempts(task: &Task) -> impl Iterator<Item = &AttemptRecord> {
    let ended = task.attempts.iter().rev().filter(|one| one.ended.is_some());
    ended.take_while(|attempt| {
        let Some((_, EndReason::Code(code))) = &attempt.ended else {
            return false;
        };
        let is_own = |phase: &StepPhase| match phase {
            StepPhase::Done { token, .. } => *token == attempt.token,
            _ => false,
        };
        matches!(
            code,
            ReasonCode::WorkerRestarted | ReasonCode::WorkerSilent { .. }
        ) && !task.steps.iter().any(|step| is_own(&step.phase))
    })
}

/// Whether a task must not share a worker with another such task.
pub(crate) fn is_suspect(task: &Task) -> bool {
    matches!(task.owner, TaskOwner::Run(_)) && lost_attempts(task).count() >= LOSSES_OF_SUSPECT
}

/// The reason to end a task that has lost too many workers.
pub(super) fn fatal_losses(task: &Task) -> Option<ReasonCode> {
    let attempts = lost_attempts(task).count();
    let limit = if is_suspect(task) {
        LOSSES_MAX
    } else {
        UNISOLATED_LOSSES_MAX
    };
    let worker = lost_attempts(task).next()?.worker.clone();
    (attempts >= limit).then_some(ReasonCode::WorkersLost {
        task: task.id,
        attempts,
        worker,
    })
}

impl Ledger {
    /// Whether a task may be killing its workers.
    pub fn is_suspect_task(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(is_suspect)
    }

    /// The duration of the longest of the attempts that made a task a suspect.
    pub fn longest_lost_attempt(&self, task: TaskId) -> Duration {
        let lost = self.tasks.get(&task).into_iter().flat_map(lost_attempts);
        let durations = lost.filter_map(|one| Some(one.ended.as_ref()?.0.since(one.granted_at)));
        durations.max().unwrap_or_default()
    }

    /// The workers that hold a suspect, or will through the `granted` tasks.
    pub(crate) fn workers_of_suspects<'a>(
        &'a self,
        granted: impl Iterator<Item = (TaskId, &'a WorkerName)>,
    ) -> BTreeSet<WorkerName> {
        let held = self
            .leases
            .iter()
            .map(|(_, lease)| (lease.task, &lease.worker));
        let all = held.chain(granted);
        let suspects = all.filter(|(task, _)| self.is_suspect_task(*task));
        suspects.map(|(_, worker)| worker.clone()).collect()
    }
}
