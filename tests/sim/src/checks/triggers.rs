//! Automatic triggers, from cluster version 3 on: a branch never regresses to an earlier commit,
//! and a calendar runs its branch's head for as long as that has a pipeline file.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{AppliedCommand, Command, CommandReply, CommandRequest, Ledger, Run};
use oast_model::feature::Feature;
use oast_model::ids::LeaseToken;
use oast_model::names::RepositoryName;
use oast_model::task::{AttemptOutcome, RunOrigin, TaskOwner, TaskReport};

use super::Wrong;
use super::leases::granted;
use crate::recipe::NO_FILE;
use crate::remote::{BRANCH, Remote};

/// A commit of a repository.
type Commit = (RepositoryName, String);

/// The known state of branches and their files.
#[derive(Clone, Debug, Default)]
pub struct Triggers {
    /// The position in its remote's history of the newest commit that a run was started for.
    newest: BTreeMap<RepositoryName, usize>,
    /// The commit being read under each lease.
    reads: BTreeMap<LeaseToken, Commit>,
    /// Commits that were read and have no pipeline file.
    without: BTreeSet<Commit>,
}

fn commit(run: &Run) -> Option<Commit> {
    match (&run.repository, &run.origin) {
        (Some(repository), RunOrigin::Git { commit, .. }) => {
            Some((repository.clone(), commit.clone()))
        }
        _ => None,
    }
}

impl Triggers {
    /// Observes an applied command; `ledger` is the resulting state.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        remotes: &BTreeMap<u64, Remote>,
        request: &CommandRequest,
        applied: &AppliedCommand,
    ) -> Wrong {
        if let Some((task, token)) = granted(request, applied)
            && let Some(TaskOwner::Run(run)) = ledger.tasks().get(&task).map(|task| &task.owner)
            && let Some(commit) = ledger.runs().get(run).and_then(commit)
        {
            self.reads.insert(token, commit);
        }
        match (&request.command, &applied.result) {
            (Command::DeleteResource { .. }, Ok(CommandReply::Done)) => {
                self.newest
                    .retain(|key, _| ledger.repositories().contains(key));
                None
            }
            (
                Command::ObserveRefs {
                    repository,
                    refs,
                    looked,
                    ..
                },
                Ok(CommandReply::Run(_)),
            ) => {
                let team = &ledger.repositories().get(repository)?.spec.team;
                let number = team.as_str().rsplit('-').next()?.parse().ok()?;
                let commit = refs.get(BRANCH)?;
                let place = remotes.get(&number)?.place(commit)?;
                // It is read again.
                self.without.remove(&(repository.clone(), commit.clone()));
                let before = self.newest.insert(repository.clone(), place);
                // Before version 3, a poll does not record when it started.
                let before = before.filter(|before| place < *before && looked.since.is_some())?;
                Some(format!(
                    "{repository} regressed from its commit {before} to {place}, which no push did"
                ))
            }
            (Command::Report { token, report }, Ok(_)) => {
                let TaskReport::Finished(outcome) = &**report else {
                    return None;
                };
                let read = self.reads.remove(token)?;
                let missing =
                    matches!(outcome, AttemptOutcome::Failed { reason, .. } if reason == NO_FILE);
                if missing && ledger.has(Feature::DeclaredSchedules) {
                    self.without.insert(read);
                }
                None
            }
            (Command::FireCron { .. }, Ok(CommandReply::Run(run)))
                if ledger.has(Feature::DeclaredSchedules) =>
            {
                let (repository, commit) = commit(ledger.runs().get(run)?)?;
                let branch = (repository.clone(), BRANCH.to_owned());
                let shown = ledger.refs().get(&branch);
                if shown.is_none_or(|shown| shown.commit != commit) {
                    return Some(format!(
                        "a calendar runs {commit} of {repository}, which its branch does not show"
                    ));
                }
                let key = (repository, commit);
                let over = self.without.contains(&key);
                over.then(|| {
                    format!(
                        "a calendar runs {} of {}, which has no pipeline file",
                        key.1, key.0
                    )
                })
            }
            _ => None,
        }
    }
}
