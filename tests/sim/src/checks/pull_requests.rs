//! A pull request gets no secret that is not marked, publishes nothing and never returns to an earlier
//! commit. A fork's commit gets no task before a team member has permitted it.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{AppliedCommand, Command, CommandReply, CommandRequest, Ledger};
use oast_model::names::RepositoryName;
use oast_model::task::{TaskAssignment, TaskKind, WorkOrder};

use super::Wrong;

/// The number of the pull request that comes from a fork. The lower ones do not.
pub const FORK: u64 = 2;

/// What is known of pull requests.
#[derive(Clone, Debug, Default)]
pub struct PullRequests {
    permitted: BTreeSet<String>,
    /// The suffix of the newest commit that a scan has run, by repository and number.
    newest: BTreeMap<(RepositoryName, u64), u64>,
}

impl PullRequests {
    /// Observes an applied command; `ledger` is the resulting state.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        request: &CommandRequest,
        applied: &AppliedCommand,
    ) -> Wrong {
        match (&request.command, &applied.result) {
            (Command::DeleteResource { .. }, Ok(_)) => {
                let exists = |name: &RepositoryName| ledger.repositories().contains(name);
                self.newest.retain(|(name, _), _| exists(name));
            }
            (Command::PermitRun { run }, Ok(_)) => {
                let commit = ledger.runs().get(run)?.origin.commit()?;
                self.permitted.insert(commit.to_owned());
            }
            (Command::ObserveOtherRefs(report), Ok(CommandReply::Run(id))) => {
                let origin = &ledger.runs().get(id)?.origin;
                let key = (report.repository.clone(), origin.pull_request()?.number);
                let place: u64 = origin.commit()?.rsplit('-').next()?.parse().ok()?;
                if self.newest.insert(key, place).is_some_and(|it| it > place) {
                    return Some(format!("{id} returns a pull request to an earlier commit"));
                }
            }
            _ => {}
        }
        applied.touched.runs.iter().find_map(|id| {
            let run = ledger.runs().get(id)?;
            let is_fork = run.origin.pull_request()?.number == FORK;
            if is_fork && !run.tasks.is_empty() && !self.permitted.contains(run.origin.commit()?) {
                return Some(format!("{id} builds a fork's commit without permission"));
            }
            let mut tasks = run.tasks.iter().filter_map(|task| ledger.tasks().get(task));
            let publishes = tasks.any(|task| matches!(task.kind, TaskKind::Publish(_)));
            publishes.then(|| format!("{id} publishes a pull request"))
        })
    }
}

/// Checks that a pull request's bake has no secret, because none is marked for it.
pub fn check_secrets(assignment: &TaskAssignment) -> Wrong {
    let WorkOrder::Bake { trust, .. } = &assignment.work else {
        return None;
    };
    let name = assignment.secrets.keys().next()?;
    let text = format!(
        "{} of a pull request received the secret {name}",
        assignment.task
    );
    trust.is_pull_request().then_some(text)
}
