//! Writes the entries of commit statuses, checks and deployments.
//!
//! Several runs can build one commit: a retry, or a push of that commit to another branch. The
//! status shows the newest of them that was neither skipped nor cancelled, whatever the order in which
//! they end.

use oast_model::feature::Feature;
use oast_model::ids::RunId;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::resource::{GitHostKind, RepositorySpec, StatusSettings};
use oast_model::task::{EndStatus, RunOrigin, StepPhase, Task};

use super::message::{bounded_details, bounded_reason, truncate_to_line};
use super::{
    OutboxDestination, OutboxKey, OutboxMessage, OutboxSubject, ReportedRollout, ReportedRun,
    ReportedState, RolloutStanding,
};
use crate::state::rollouts::rollout_start::superseded_reason;
use crate::state::{ApplyContext, Ledger, Rollout, RolloutPhase, Run, StageKind, StageState};

/// Updates the status and check of a run's commit. `tasks` are those of a finished run.
pub(super) fn run_changed(ledger: &mut Ledger, cx: &ApplyContext, run: &Run, tasks: &[Task]) {
    let Some((spec, settings, commit)) = reported_to(ledger, run) else {
        return;
    };
    // Azure DevOps shows a pull request only its own statuses, and not those of its commit.
    let is_per_request = ledger.has(Feature::TrueStatuses)
        && spec
            .git_host()
            .is_some_and(|host| host.kind == GitHostKind::AzureDevops);
    let pull_request = run.origin.pull_request().filter(|_| is_per_request);
    let subject = OutboxSubject::Commit {
        pull_request: pull_request.map(|head| head.number),
        commit: commit.to_owned(),
        context: context_of(spec, settings, &run.origin),
    };
    let (name, log_lines) = (spec.name.clone(), settings.log_lines);
    let report = report_of(ledger, run, tasks, log_lines);
    let destinations = [
        OutboxDestination::Statuses(name.clone()),
        OutboxDestination::Checks(name),
    ];
    for destination in destinations {
        if ledger.destination_spec(&destination).is_some() {
            let subject = subject.clone();
            let key = OutboxKey {
                destination,
                subject,
            };
            update_commit(ledger, cx, &key, &report);
        }
    }
}

/// The Repository that wants a status for this run, with the commit.
fn reported_to<'a>(
    ledger: &'a Ledger,
    run: &'a Run,
) -> Option<(&'a RepositorySpec, &'a StatusSettings, &'a str)> {
    let spec = &ledger.repositories.get(run.repository.as_ref()?)?.spec;
    let settings = spec.statuses.as_ref()?;
    let RunOrigin::Git { url, commit, .. } = &run.origin else {
        return None;
    };
    // A schedule would turn an old commit's result into "pending" again and again.
    let is_about_commit = !run.is_trigger_read() && !run.is_scheduled();
    (is_about_commit && spec.team == run.team && spec.url == *url).then_some((
        spec,
        settings,
        commit.as_str(),
    ))
}

/// The name of a run's status. Pull requests and tags have their own, because a commit can have all
/// three kinds of run, and a fork must not overwrite the result of a branch.
fn context_of(spec: &RepositorySpec, settings: &StatusSettings, origin: &RunOrigin) -> String {
    let name = settings.name.clone();
    let name = name.unwrap_or_else(|| format!("oast/{}", spec.name));
    match (origin.pull_request(), origin.tag()) {
        (Some(_), _) => format!("{name}/pr"),
        (None, Some(_)) => format!("{name}/tag"),
        (None, None) => name,
    }
}

fn update_commit(ledger: &mut Ledger, cx: &ApplyContext, key: &OutboxKey, report: &ReportedRun) {
    let outbox_entry = ledger.outbox.get(key);
    let mut open_runs = outbox_entry
        .map(|it| it.open_runs.clone())
        .unwrap_or_default();
    let mut finished = outbox_entry.and_then(|it| it.finished.clone());
    if matches!(report.state, ReportedState::Ended(_)) {
        open_runs.remove(&report.run);
        if finished
            .as_ref()
            .is_none_or(|it| run_rank(ledger, it) < run_rank(ledger, report))
        {
            finished = Some(Box::new(report.clone()));
        }
    } else {
        open_runs.insert(report.run);
    }
    let newest = open_runs.iter().rev().find_map(|id| ledger.runs.get(id));
    let open = newest.map(|run| Box::new(report_of(ledger, run, &[], false)));
    let candidates = open.into_iter().chain(finished.clone());
    let Some(best_candidate) = candidates.max_by_key(|it| run_rank(ledger, it)) else {
        return;
    };
    let message = OutboxMessage::Run(best_candidate);
    let is_unchanged = outbox_entry.is_some_and(|it| {
        it.message == message && it.open_runs == open_runs && it.finished == finished
    });
    if !is_unchanged {
        let entry = ledger.put_message(cx, key, message);
        entry.open_runs = open_runs;
        entry.finished = finished;
    }
}

/// A skipped or cancelled run says nothing about its commit, so every other run comes before it.
fn run_rank(ledger: &Ledger, report: &ReportedRun) -> (bool, bool, RunId) {
    let has_ended_as = |status: EndStatus| report.state == ReportedState::Ended(status);
    let is_cancelled = has_ended_as(EndStatus::Cancelled) && ledger.has(Feature::TrueStatuses);
    (!has_ended_as(EndStatus::Skipped), !is_cancelled, report.run)
}

fn report_of(ledger: &Ledger, run: &Run, tasks: &[Task], log_lines: bool) -> ReportedRun {
    let stages = || run.stages.iter();
    let failed = stages().find(|stage| stage.state == StageState::Failed);
    let current = stages().find(|stage| !stage.has_ended());
    let stage = failed.filter(|_| run.ended()).or(current);
    let stage = stage.or_else(|| run.stages.last());
    let origin = &run.origin;
    let pull_request = origin.pull_request();
    // The repository may have an unrelated branch with the name of a fork's.
    let own = pull_request.filter(|head| !head.is_fork);
    let source_branch = own.map(|head| head.source_branch.as_str());
    let branch = origin.branch().or_else(|| origin.tag()).or(source_branch);
    let mut report = ReportedRun {
        run: run.id,
        state: ReportedState::Running,
        stage: stage.map_or(StageKind::Source, |stage| stage.kind.clone()),
        branch: branch.map(str::to_owned),
        pull_request: pull_request.map(|head| head.number),
        version: None,
        step: None,
        reason: None,
        details: Vec::new(),
    };
    let Some(ending) = run.ending else {
        if run.awaits_permission() {
            report.state = ReportedState::AwaitingPermission;
        } else if let Some((rollout, state)) = held_rollout(ledger, run) {
            report.state = state;
            report.stage = StageKind::Rollout(rollout.fleet.clone());
        }
        return report;
    };
    if let Some(reason) = superseded_reason(ledger, run) {
        report.state = ReportedState::Ended(EndStatus::Cancelled);
        report.reason = bounded_reason(Some(reason));
        return report;
    }
    // A run that no trigger wants ends without a pipeline.
    let lost_input = ending == EndStatus::Skipped && run.pipeline.is_some();
    report.state = ReportedState::Ended(match lost_input {
        true => EndStatus::Failed,
        false => ending,
    });
    if ending == EndStatus::Succeeded {
        report.version = run.version().cloned();
        let code = run.reason.as_ref().and_then(EndReason::code);
        if matches!(code.as_deref(), Some(ReasonCode::OnlyPublished { .. })) {
            report.stage = StageKind::Publish;
        }
        return report;
    }
    if ending == EndStatus::Failed {
        report.step = failed_step(tasks);
    }
    // The ledger rejects a pipeline after its source stage, and before the bake starts.
    let has_not_started = stage.is_some_and(|stage| stage.state == StageState::Pending);
    if ending == EndStatus::Failed && report.stage == StageKind::Bake && has_not_started {
        report.stage = StageKind::Source;
    }
    // A rejected pipeline file is described by its own content. Other reasons can quote a log or a
    // user, unless its pull request has cancelled the run.
    let is_public = match ending {
        EndStatus::Cancelled => matches!(
            run.reason,
            Some(EndReason::Code(
                ReasonCode::PullRequestChanged { .. } | ReasonCode::PullRequestClosed
            ))
        ),
        EndStatus::Errored => false,
        _ => report.stage == StageKind::Source,
    };
    if log_lines || is_public {
        report.reason = bounded_reason(run.reason.as_ref());
        report.details = bounded_details(&run.details);
    }
    report
}

/// The first rollout of a run that waits for a user.
fn held_rollout<'a>(ledger: &'a Ledger, run: &Run) -> Option<(&'a Rollout, ReportedState)> {
    let mut open = run.rollouts.iter().filter_map(|id| ledger.rollouts.get(id));
    open.find_map(|rollout| match standing_of(rollout) {
        RolloutStanding::AwaitingApproval => Some((rollout, ReportedState::AwaitingApproval)),
        RolloutStanding::Paused => Some((rollout, ReportedState::Paused)),
        _ => None,
    })
}

/// The title of the step that failed. Of several that ran at once, any may be the one.
fn failed_step(tasks: &[Task]) -> Option<String> {
    let steps = tasks.iter().flat_map(|task| &task.steps);
    let mut stopped = steps.filter(|step| matches!(step.phase, StepPhase::Stopped { .. }));
    let only = stopped.next().filter(|_| stopped.next().is_none())?;
    Some(truncate_to_line(&only.title))
}

/// How far a rollout has come.
pub(super) fn standing_of(rollout: &Rollout) -> RolloutStanding {
    let is_between = rollout.open_batch().is_none() && rollout.hooks.active().is_none();
    match rollout.phase {
        RolloutPhase::Succeeded => RolloutStanding::Succeeded,
        RolloutPhase::RolledBack => RolloutStanding::RolledBack,
        RolloutPhase::Failed => RolloutStanding::Failed,
        RolloutPhase::RollingBack => RolloutStanding::RollingBack,
        RolloutPhase::Paused => RolloutStanding::Paused,
        _ if rollout.paused_by().is_some() => RolloutStanding::Paused,
        _ if is_between && !rollout.back && rollout.awaits_approval() => {
            RolloutStanding::AwaitingApproval
        }
        RolloutPhase::Planned | RolloutPhase::Canary | RolloutPhase::Rolling => {
            RolloutStanding::Rolling
        }
    }
}

/// Updates the deployment of a rollout.
pub(super) fn rollout_changed(ledger: &mut Ledger, cx: &ApplyContext, rollout: &Rollout) {
    // A restart or a change of settings deploys no commit.
    if rollout.from.as_ref() == Some(&rollout.to) {
        return;
    }
    let (Some(repository), Some(commit)) = ledger.source_of_version(&rollout.to, &rollout.team)
    else {
        return;
    };
    let key = OutboxKey {
        destination: OutboxDestination::Deployments(repository),
        subject: OutboxSubject::Rollout(rollout.id),
    };
    let spec = ledger.destination_spec(&key.destination);
    if spec.is_none_or(|spec| *spec.team() != rollout.team) {
        return;
    }
    let message = OutboxMessage::Rollout(Box::new(ReportedRollout {
        rollout: rollout.id,
        fleet: rollout.fleet.clone(),
        version: rollout.to.clone(),
        commit,
        standing: standing_of(rollout),
    }));
    let outbox_entry = ledger.outbox.get(&key);
    if outbox_entry.is_none_or(|entry| entry.message != message) {
        ledger.put_message(cx, &key, message);
    }
}
