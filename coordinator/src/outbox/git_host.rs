//! Posts an entry to a Git host as a status, check or deployment.

use oast_git_host::{
    CheckAnnotation, CheckReport, CommitState, CommitStatus, DeploymentReport, DeploymentState,
    GitHostClient, GitHostError, HostFailure,
};
use oast_ledger::delivery::{self, PlannedDelivery};
use oast_ledger::state::{
    DeliveryFailure, OutboxDestination, OutboxMessage, OutboxSubject, ReportedRollout, ReportedRun,
    ReportedState, RolloutStanding, StageKind,
};
use oast_model::task::EndStatus;
use oast_model::terminal;

use super::AttemptFailure;

/// Returns the number of requests that created content. Links start with `base_url`.
pub(super) async fn post_to_git_host(
    client: &GitHostClient,
    planned: &PlannedDelivery,
    base_url: &str,
) -> Result<u32, AttemptFailure> {
    let posted = match (&planned.key.subject, &planned.entry.message) {
        (
            OutboxSubject::Commit {
                commit, context, ..
            },
            OutboxMessage::Run(run),
        ) => {
            let status = CommitStatus {
                commit: commit.clone(),
                context: context.clone(),
                state: commit_state(run),
                description: delivery::describe_run(run),
                url: Some(format!("{base_url}/runs/{}", run.run)),
                branch: run.branch.clone(),
                pull_request: run.pull_request,
            };
            if matches!(planned.key.destination, OutboxDestination::Checks(_)) {
                client.post_check(&check_report(run, status)).await
            } else {
                client.post_status(&status).await
            }
        }
        (_, OutboxMessage::Rollout(rollout)) => {
            client
                .post_deployment(&deployment_report(rollout, base_url))
                .await
        }
        _ => Ok(0),
    };
    posted.map_err(classify_host_error)
}

fn classify_host_error(error: GitHostError) -> AttemptFailure {
    let failure = match error.kind {
        HostFailure::Retry { after: Some(wait) } => {
            DeliveryFailure::Throttled(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX))
        }
        HostFailure::Retry { after: None } => DeliveryFailure::Unavailable,
        HostFailure::Permission => DeliveryFailure::Misconfigured,
        HostFailure::Permanent => DeliveryFailure::Rejected,
    };
    (failure, error.message)
}

fn commit_state(run: &ReportedRun) -> CommitState {
    match run.state {
        ReportedState::AwaitingPermission => CommitState::Pending,
        ReportedState::Running if run.stage == StageKind::Source => CommitState::Pending,
        ReportedState::Running | ReportedState::AwaitingApproval | ReportedState::Paused => {
            CommitState::Running
        }
        ReportedState::Ended(EndStatus::Succeeded) => CommitState::Success,
        ReportedState::Ended(EndStatus::Failed) => CommitState::Failure,
        ReportedState::Ended(EndStatus::Errored) => CommitState::Error,
        ReportedState::Ended(EndStatus::Cancelled) => CommitState::Cancelled,
        ReportedState::Ended(EndStatus::Skipped) => CommitState::Skipped,
    }
}

fn check_report(run: &ReportedRun, status: CommitStatus) -> CheckReport {
    let source_annotations = delivery::failure_annotations(run).into_iter();
    let annotations = source_annotations.map(|it| CheckAnnotation {
        path: it.path,
        line: it.line,
        title: status.context.clone(),
        message: it.message,
    });
    let lines: Vec<String> = run
        .details
        .iter()
        .map(|it| terminal::plain_text(it))
        .collect();
    CheckReport {
        annotations: annotations.collect(),
        external_id: run.run.to_string(),
        summary: delivery::summarize_run(run),
        log: (!lines.is_empty()).then(|| lines.join("\n")),
        status,
    }
}

fn deployment_report(rollout: &ReportedRollout, base_url: &str) -> DeploymentReport {
    DeploymentReport {
        id: rollout.rollout.to_string(),
        commit: rollout.commit.clone(),
        environment: rollout.fleet.bare().to_string(),
        state: match rollout.standing {
            RolloutStanding::Rolling | RolloutStanding::RollingBack => DeploymentState::InProgress,
            RolloutStanding::AwaitingApproval | RolloutStanding::Paused => DeploymentState::Pending,
            RolloutStanding::Succeeded => DeploymentState::Success,
            RolloutStanding::RolledBack | RolloutStanding::Failed => DeploymentState::Failure,
        },
        description: delivery::describe_rollout(rollout),
        url: Some(format!("{base_url}/rollouts/{}", rollout.rollout)),
    }
}
