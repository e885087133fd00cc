//! Which logs the store must have, to distinguish a lost log from one that was never written.

use oast_model::task::{AttemptRecord, EndStatus, Task, TaskKind, TaskPhase};

/// The attempt that gave a task its result, if it has written its log before that. Other attempts
/// may have ended before their first line, and a batch also runs without the store. Workers of 0.1
/// log nothing for a successful fetch from Git.
pub(crate) fn logged_attempt(task: &Task) -> Option<&AttemptRecord> {
    let TaskPhase::Ended { ending } = task.phase else {
        return None;
    };
    let has_output = match ending {
        EndStatus::Succeeded => task.kind != TaskKind::Source,
        other => other == EndStatus::Failed,
    };
    let is_logged = has_output && task.kind.policy().needs_store;
    let last = task.attempts.last();
    last.filter(|attempt| is_logged && !attempt.errored)
}
