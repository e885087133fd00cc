//! No acknowledged submission is lost, and none creates two runs.

use std::collections::BTreeMap;

use oast_ledger::state::{AppliedCommand, CommandRejection, CommandReply, CommandRequest, Ledger};
use oast_model::ids::RunId;

use super::Wrong;

/// Runs by the submission that requested them.
#[derive(Clone, Debug, Default)]
pub struct Submissions {
    runs: BTreeMap<String, RunId>,
    acknowledged: BTreeMap<String, RunId>,
}

impl Submissions {
    /// A command was applied.
    pub fn applied(&mut self, request: &CommandRequest, applied: &AppliedCommand) -> Wrong {
        let submit = request.command.submission()?;
        let run = match &applied.result {
            Ok(CommandReply::Run(run)) => run,
            Err(CommandRejection::WrongState(why)) => {
                let made = self.runs.get(&submit.cause)?;
                return Some(format!(
                    "`{}` made {made}, and asked again: {why}",
                    submit.cause
                ));
            }
            _ => return None,
        };
        let first = *self.runs.entry(submit.cause.clone()).or_insert(*run);
        (first != *run).then(|| format!("`{}` made {first} and {run}", submit.cause))
    }

    /// Checks the run that was acknowledged to a client for its submission.
    pub fn acknowledged(&mut self, label: &str, run: RunId) -> Wrong {
        self.acknowledged.insert(label.to_owned(), run);
        match self.runs.get(label) {
            Some(made) if *made == run => None,
            Some(made) => Some(format!("`{label}` is {made}, its client was told {run}")),
            None => Some(format!(
                "`{label}` was acknowledged as {run} and is not in the log"
            )),
        }
    }

    /// How many were acknowledged.
    pub fn count(&self) -> usize {
        self.acknowledged.len()
    }

    /// Checks that every acknowledged run has finished by the end of the simulation.
    pub fn check_all_finished(&self, ledger: &Ledger) -> Wrong {
        let open = self
            .acknowledged
            .iter()
            .find(|(_, run)| ledger.runs().get(run).is_some())?;
        Some(format!("`{}` ({}) did not end", open.0, open.1))
    }
}
