//! The re-run buttons of GitHub's checks.

use axum::http::StatusCode;
use oast_ledger::state::{
    Command, CommandReply, CommandRequest, Ledger, RetryProblem, RetryRun, Run, RunRecord,
    SubmitRun,
};
use oast_model::ids::RunId;
use oast_model::principal::Principal;
use oast_model::resource::RepositorySpec;

use super::{WebhookReply, WebhookState, started_nothing, webhook_reply};
use crate::ledger_client::WriteError;

impl WebhookState {
    /// Repeats the run of one check, or the runs of all checks of the commit.
    pub(super) async fn rerun(
        &self,
        repositories: &[RepositorySpec],
        commit: &str,
        run: Option<&str>,
    ) -> Result<WebhookReply, WebhookReply> {
        let unavailable = |why: String| webhook_reply(StatusCode::SERVICE_UNAVAILABLE, why);
        let with_app = repositories.iter().find(|it| it.github_app().is_some());
        let ids = match (run, with_app) {
            (Some(run), _) => vec![run.to_owned()],
            (None, None) => Vec::new(),
            (None, Some(repository)) => {
                let client = self.api.secrets.host_client(repository);
                let client = client.map_err(|error| unavailable(error.message))?;
                let ids = client.checked_runs(commit).await;
                ids.map_err(|error| unavailable(error.message))?
            }
        };
        let mut outcomes = Vec::new();
        for id in ids.iter().filter_map(|id| id.parse::<RunId>().ok()) {
            let view = self.api.farm.read().await;
            let view = view.map_err(|error| unavailable(error.to_string()))?;
            let record = self.api.archive.find_run(&view, id).await;
            let record = record.map_err(|error| unavailable(error.to_string()))?;
            // A webhook's secret gives no right to the runs of other repositories.
            let record = record.filter(|record| {
                let owns = |spec: &RepositorySpec| is_run_of(&view, spec, &record.run);
                record.run.origin.commit() == Some(commit) && repositories.iter().any(owns)
            });
            let Some(record) = record else {
                continue;
            };
            let command = match rerun_command(&view, &record) {
                Ok(command) => command,
                Err(why) => {
                    outcomes.push(why);
                    continue;
                }
            };
            let request = CommandRequest {
                principal: Principal::farm(),
                // The new run gets its own check, so this one is repeated only once.
                request_id: Some(format!("rerun-{id}")),
                command,
            };
            match self.api.farm.write(&request).await.map(|it| it.answer) {
                Ok(CommandReply::Run(run)) => outcomes.push(format!("run {run}")),
                Ok(_) => {}
                Err(WriteError::Rejected(why)) => outcomes.push(why.to_string()),
                Err(error) => return Err(unavailable(error.to_string())),
            }
        }
        Ok(started_nothing(match outcomes.is_empty() {
            true => "the repository has no such run".to_owned(),
            false => outcomes.join("; "),
        }))
    }
}

fn is_run_of(view: &Ledger, repository: &RepositorySpec, run: &Run) -> bool {
    let record = view.repositories().get(&repository.name);
    // Earlier runs belong to a deleted Repository of this name.
    let created = record.and_then(|record| record.created);
    run.team == repository.team
        && run.repository.as_ref() == Some(&repository.name)
        && created.is_none_or(|created| created < run.id.0)
}

/// The command that repeats a run, or why there is none.
fn rerun_command(view: &Ledger, record: &RunRecord) -> Result<Command, String> {
    let old = &record.run;
    let mut open = view.runs().iter().map(|(_, run)| run);
    if let Some(run) = open.find(|run| run.repository == old.repository && run.origin == old.origin)
    {
        return Err(format!("run {} is in progress", run.id));
    }
    // A branch's run publishes, and the button must not roll out an older commit.
    let branch = old.origin.branch();
    if let Some((repository, branch)) = old.repository.clone().zip(branch) {
        let head = view.refs().get(&(repository, branch.to_owned()));
        if head.map(|head| head.commit.as_str()) != old.origin.commit() {
            return Err(format!(
                "run {} did not build its branch's newest commit",
                old.id
            ));
        }
    }
    let cause = format!("re-run of {} on GitHub", old.id);
    let problem = match RetryRun::of(record, None) {
        Ok(mut retry) => {
            retry.submit.cause = cause;
            return Ok(Command::RetryRun(Box::new(retry)));
        }
        Err(problem) => problem,
    };
    if branch.is_none() || !matches!(problem, RetryProblem::Published { .. }) {
        return Err(problem.to_string());
    }
    Ok(Command::SubmitRun(SubmitRun {
        team: old.team.clone(),
        repository: old.repository.clone(),
        origin: old.origin.clone(),
        path: old.path.clone(),
        cause,
        inputs: old.inputs.clone(),
        priority: old.priority,
        no_cache: false,
        trace: None,
    }))
}
