//! No task finishes twice, no finished task is leased, and no attempt repeats a step that it knew
//! to be finished.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{AppliedCommand, Command, CommandReply, CommandRequest, Ledger};
use oast_model::ids::{LeaseToken, Seq, TaskId};
use oast_model::task::{AttemptOutcome, TaskKind, TaskReport};

use super::Wrong;
use super::leases::{ends_task, granted};

/// Finished tasks and steps.
#[derive(Clone, Debug, Default)]
pub struct Steps {
    tasks: BTreeMap<LeaseToken, TaskId>,
    finished: BTreeSet<TaskId>,
    /// When each step was recorded as done.
    done: BTreeMap<(TaskId, u16), Seq>,
}

impl Steps {
    /// A command was applied.
    pub fn applied(
        &mut self,
        request: &CommandRequest,
        applied: &AppliedCommand,
        ledger: &Ledger,
    ) -> Wrong {
        if let Some((task, token)) = granted(request, applied) {
            self.tasks.insert(token, task);
            let finished = self.finished.contains(&task);
            return finished.then(|| format!("{task} is finished and was leased under {token}"));
        }
        match (&request.command, &applied.result) {
            // Steps that were built on a revoked layer run again.
            (Command::RevokeLayer { .. }, Ok(CommandReply::Revoked { .. })) => {
                self.done.clear();
                None
            }
            // An `Unchanged` reply means that the layer was revoked meanwhile and is not accepted.
            (Command::Report { token, report }, Ok(CommandReply::Done)) => {
                let task = *self.tasks.get(token)?;
                let is_removal = ledger
                    .tasks()
                    .get(&task)
                    .is_some_and(|open| matches!(open.kind, TaskKind::Unpublish(_)));
                match &**report {
                    TaskReport::StepFinished { step, .. } => {
                        let again = self.done.insert((task, *step), applied.seq);
                        again.map(|at| format!("step {step} of {task} was done at {at} already"))
                    }
                    // A deletion in the gallery is repeated until it succeeds.
                    TaskReport::Finished(AttemptOutcome::Failed { .. }) if is_removal => None,
                    report if ends_task(report) => {
                        let new = self.finished.insert(task);
                        (!new).then(|| format!("{task} was finished twice"))
                    }
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// A worker has carried out a step under a token.
    pub fn ran(&self, task: TaskId, step: u16, token: LeaseToken) -> Wrong {
        let done = *self.done.get(&(task, step))?;
        (done < token)
            .then(|| format!("step {step} of {task} was done at {done} and again under {token}"))
    }
}
