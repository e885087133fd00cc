//! Each task has at most one live token, no token is issued twice, nothing is accepted under an
//! expired token, and a worker whose lease was revoked for being unresponsive starts no change to
//! shared state.
//!
//! The checker tracks leases independently of the ledger, from commands, replies and the leases
//! that they touched.

use std::collections::BTreeMap;

use oast_ledger::state::{AppliedCommand, Command, CommandReply, CommandRequest, Ledger};
use oast_model::ids::{LeaseToken, TaskId};
use oast_model::task::{AttemptOutcome, TaskReport};

use super::Wrong;
use crate::queue::Micros;

/// How a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Its holder was unresponsive.
    Silence(Micros),
    /// The holder reported a result, or the work is no longer needed.
    Other,
}

/// The leases according to the log.
#[derive(Clone, Debug, Default)]
pub struct Leases {
    live: BTreeMap<LeaseToken, TaskId>,
    held: BTreeMap<TaskId, LeaseToken>,
    ended: BTreeMap<LeaseToken, End>,
    newest: LeaseToken,
}

impl Leases {
    fn end(&mut self, token: LeaseToken, how: End) {
        if let Some(task) = self.live.remove(&token) {
            self.held.remove(&task);
            self.ended.insert(token, how);
        }
    }

    /// A command was applied.
    pub fn applied(
        &mut self,
        now: Micros,
        request: &CommandRequest,
        applied: &AppliedCommand,
        ledger: &Ledger,
    ) -> Wrong {
        let mut wrong = None;
        if let Some((task, token)) = granted(request, applied) {
            if let Some(other) = self.held.get(&task) {
                wrong = Some(format!("{task} is leased under {other} and {token}"));
            }
            if token <= self.newest {
                wrong = Some(format!("token {token} is not newer than {}", self.newest));
            }
            self.newest = token;
            self.live.insert(token, task);
            self.held.insert(task, token);
        }
        match (&request.command, &applied.result) {
            (Command::ExpireLease { token, .. }, Ok(_)) => self.end(*token, End::Silence(now)),
            (Command::Report { token, report }, Ok(_)) => {
                if !self.live.contains_key(token) {
                    wrong = Some(format!("a report under {token} was taken, which is over"));
                }
                if let TaskReport::Finished(_) = **report {
                    self.end(*token, End::Other);
                }
            }
            _ => {}
        }
        for token in &applied.touched.leases {
            if !ledger.leases().contains(token) {
                self.end(*token, End::Other);
            }
        }
        wrong
    }

    /// Checks that the ledger's own list is identical.
    pub fn compare(&self, ledger: &Ledger) -> Wrong {
        let same = ledger.leases().len() == self.live.len()
            && ledger
                .leases()
                .iter()
                .all(|(token, lease)| self.live.get(token) == Some(&lease.task));
        (!same).then(|| {
            let listed: Vec<&LeaseToken> = ledger.leases().keys().collect();
            let known: Vec<&LeaseToken> = self.live.keys().collect();
            format!("the ledger lists leases {listed:?}, the log made {known:?}")
        })
    }

    /// Checks a worker that starts a change to shared state.
    pub fn issued(&self, now: Micros, token: LeaseToken, operation: &str) -> Wrong {
        match self.ended.get(&token) {
            Some(End::Silence(at)) => Some(format!(
                "{operation} was called under {token} at {now}, which was taken away for silence at {at}"
            )),
            _ => None,
        }
    }
}

/// The lease that a command created, either by an explicit grant or for the first task of a new
/// run.
pub fn granted(request: &CommandRequest, applied: &AppliedCommand) -> Option<(TaskId, LeaseToken)> {
    match (&request.command, &applied.result) {
        (Command::GrantLease { task, .. }, Ok(CommandReply::Lease(token))) => Some((*task, *token)),
        (Command::StartRun { .. }, Ok(CommandReply::Run(run))) => {
            let first = TaskId {
                seq: run.0,
                ordinal: 0,
            };
            let leased = applied.touched.leases.contains(&applied.seq);
            leased.then_some((first, applied.seq))
        }
        _ => None,
    }
}

/// Whether a report ends its task permanently.
pub fn ends_task(report: &TaskReport) -> bool {
    matches!(
        report,
        TaskReport::Finished(
            AttemptOutcome::Succeeded(_)
                | AttemptOutcome::Failed { .. }
                | AttemptOutcome::Skipped { .. }
        )
    )
}
