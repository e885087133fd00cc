//! Converts ledger records to API messages. The API defines its own phase names, so that a rename
//! in the model cannot break scripts.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::rollout::{RolloutWait, WaitContext, instance_names};
use oast_ledger::schedule::{self, SchedulableWorker, SchedulingRules};
use oast_ledger::state::{
    BatchKind, BatchPhase, FleetProgress, FleetRecord, HookState, ImageRecord, ImageVersion,
    Ledger, OperatorStamp, PolicyUse, Rollout, RolloutHook, RolloutRecord, Run, RunRecord,
    StageKind, StageState, VersionSource,
};
use oast_ledger::status::{self, FleetStatus, InstanceCondition, StatusSummary, ending_name};
pub(super) use oast_ledger::status::{
    rollout_phase_name as rollout_phase, run_phase_name as run_phase,
};
use oast_model::fleet::{GateOutcome, InstanceState, ObservedFleet};
use oast_model::pipeline::{BakeSpec, StepAction};
use oast_model::reason::EndReason;
use oast_model::resource::FleetPolicy;
use oast_model::task::{
    AttemptRecord, CommandEnd, RunOrigin, StepPhase, StepRecord, Task, TaskKind, TaskPhase,
};
use oast_model::time::Timestamp;

use oast_proto::v1;

/// The scheduler's state, used to fill in `waiting`.
pub(crate) struct SchedulerContext<'a> {
    pub(super) ledger: &'a Ledger,
    pub(super) sessions: &'a [SchedulableWorker],
    pub(super) rules: SchedulingRules,
    pub(super) now: Timestamp,
}

pub(super) fn run_to_proto(
    record: &RunRecord,
    scheduler: Option<&SchedulerContext<'_>>,
) -> v1::Run {
    run_with(&record.run, &record.tasks, scheduler)
}

/// Converts a run whose tasks are passed separately.
pub(super) fn run_with<'a>(
    run: &Run,
    tasks: impl IntoIterator<Item = &'a Task>,
    scheduler: Option<&SchedulerContext<'_>>,
) -> v1::Run {
    let (branch, dirty) = match &run.origin {
        RunOrigin::Git { branch, .. } => (branch.clone(), false),
        RunOrigin::Upload { dirty, .. } => (String::new(), *dirty),
    };
    v1::Run {
        id: run.id.to_string(),
        seq: run.changed.as_u64(),
        team: run.team.to_string(),
        pipeline: run
            .pipeline
            .as_ref()
            .map(|pipeline| pipeline.name.to_string())
            .unwrap_or_default(),
        repository: string_or_empty(run.repository.as_ref()),
        branch,
        commit: run.origin.commit().unwrap_or_default().to_owned(),
        subject: run.subject.clone().unwrap_or_default(),
        author: run.author.clone().unwrap_or_default(),
        dirty,
        cause: run.cause.clone(),
        started_by: run.started_by.clone(),
        started_at_ms: run.started_at.as_millis(),
        ended_at_ms: run.ended_at.map_or(0, Timestamp::as_millis),
        phase: run_phase(run.phase()).to_owned(),
        ended: run.ended(),
        reason: string_or_empty(run.reason.as_ref()),
        reason_code: code_or_empty(run.reason.as_ref()),
        details: run.details.clone(),
        tasks: tasks
            .into_iter()
            .map(|record| task_to_proto(run, record, scheduler))
            .collect(),
        version: string_or_empty(run.version()),
        rollouts: run.rollouts.iter().map(ToString::to_string).collect(),
        priority: run.effective_priority().to_string(),
        retry_of: string_or_empty(run.retry_of.as_ref()),
        trace: run.span().to_string(),
        trace_parent: string_or_empty(run.trace.as_ref()),
        tag: run.origin.tag().unwrap_or_default().to_owned(),
        pull_request: run.origin.pull_request().map(|pull| v1::RunPullRequest {
            number: pull.number,
            title: pull.title.clone(),
            author: pull.author.clone(),
            source_branch: pull.source_branch.clone(),
            target_branch: pull.target_branch.clone(),
            fork: pull.is_fork,
            link: pull.link.clone(),
            awaits_permission: run.awaits_permission(),
        }),
        waiting: match run.awaits_permission() {
            true => format!("a team member's permission: `oast run permit {}`", run.id),
            false => String::new(),
        },
        status: Some(status_to_proto(status::of_run(run, &[]))),
        pending_stages: pending_stages(run),
        fleets: run.fleets().iter().map(run_fleet).collect(),
        // Inputs can be too large for lists and streams.
        ..v1::Run::default()
    }
}

fn code_or_empty(reason: Option<&EndReason>) -> String {
    reason.map_or("", EndReason::code_name).to_owned()
}

fn run_fleet(progress: &FleetProgress<'_>) -> v1::RunFleet {
    v1::RunFleet {
        fleet: progress.fleet.to_string(),
        turn: progress.turn,
        result: progress.outcome.as_str().to_owned(),
        rollout: string_or_empty(progress.rollout.as_ref()),
        reason: string_or_empty(progress.reason),
        reason_code: code_or_empty(progress.reason),
    }
}

pub(super) fn status_to_proto(status: StatusSummary) -> v1::StatusSummary {
    v1::StatusSummary {
        state: status.state.to_owned(),
        level: status.level.as_str().to_owned(),
        reason: status.reason,
    }
}

/// The stages with tasks that an open run has yet to start.
fn pending_stages(run: &Run) -> Vec<String> {
    let stages = run.stages.iter();
    let pending = stages.filter(|stage| !run.ended() && stage.state == StageState::Pending);
    let names = pending.filter_map(|stage| match stage.kind {
        StageKind::Bake => Some("bake"),
        StageKind::Test => Some("test"),
        StageKind::Publish => Some("publish"),
        _ => None,
    });
    names.map(str::to_owned).collect()
}

fn task_to_proto(run: &Run, task: &Task, scheduler: Option<&SchedulerContext<'_>>) -> v1::Task {
    let phase = match &task.phase {
        TaskPhase::Ready { .. } => "waiting",
        TaskPhase::Leased { .. } => "running",
        TaskPhase::Ended { ending } => ending_name(*ending),
    };
    let waiting = match (&task.phase, scheduler) {
        (TaskPhase::Ready { .. }, Some(with)) => {
            schedule::wait_reason(with.ledger, task, with.sessions, &with.rules, with.now)
                .to_string()
        }
        _ => String::new(),
    };
    v1::Task {
        id: task.id.to_string(),
        kind: task.kind.as_str().to_owned(),
        name: task.kind.title(),
        phase: phase.to_owned(),
        waiting,
        reason: string_or_empty(task.reason.as_ref()),
        reason_code: code_or_empty(task.reason.as_ref()),
        created_at_ms: task.created_at.as_millis(),
        ended_at_ms: task.ended_at.map_or(0, Timestamp::as_millis),
        attempts: task.attempts.iter().map(attempt_to_proto).collect(),
        steps: steps_to_proto(run, task),
    }
}

/// A task's steps, with what only the pipeline says about those of a bake.
fn steps_to_proto(run: &Run, task: &Task) -> Vec<v1::Step> {
    let mut steps: Vec<v1::Step> = task
        .steps
        .iter()
        .map(|one| step_to_proto(one, task))
        .collect();
    if let Some(pipeline) = &run.pipeline
        && task.kind == TaskKind::Bake
    {
        describe_steps(&pipeline.bake, &mut steps);
    }
    steps
}

fn describe_steps(bake: &BakeSpec, steps: &mut [v1::Step]) {
    for (number, written) in bake.numbered_steps() {
        let Some(step) = steps.get_mut(usize::from(number)) else {
            break;
        };
        step.is_setting = written.action.is_setting();
        if matches!(written.action, StepAction::Instruction(_)) {
            step.place = written.place().unwrap_or_default();
        }
    }
}

fn attempt_to_proto(attempt: &AttemptRecord) -> v1::Attempt {
    let attempt_end = attempt.ended.as_ref();
    v1::Attempt {
        token: attempt.token.as_u64(),
        worker: attempt.worker.to_string(),
        granted_at_ms: attempt.granted_at.as_millis(),
        ended_at_ms: attempt_end.map_or(0, |(at, _)| at.as_millis()),
        ended: string_or_empty(attempt_end.map(|(_, how)| how)),
        ended_code: code_or_empty(attempt_end.map(|(_, how)| how)),
    }
}

/// The name of a step's phase, which depends on how its task ended.
pub(super) fn step_phase(phase: &StepPhase, task: &Task) -> &'static str {
    match (phase, &task.phase) {
        (StepPhase::Stopped { .. }, TaskPhase::Ended { ending }) => ending_name(*ending),
        // The step restarts with the next attempt.
        (StepPhase::Pending | StepPhase::Stopped { .. }, _) => "pending",
        (StepPhase::Running { .. }, _) => "running",
        (StepPhase::Done { .. }, _) => "done",
    }
}

fn step_to_proto(step: &StepRecord, task: &Task) -> v1::Step {
    let step_message = v1::Step {
        title: step.title.clone(),
        phase: step_phase(&step.phase, task).to_owned(),
        stage: step.stage.clone().unwrap_or_default(),
        ..v1::Step::default()
    };
    let since_ms = step.started_at.map_or(0, |at| at.as_millis());
    match &step.phase {
        StepPhase::Pending => step_message,
        StepPhase::Stopped { .. } if !task.ended() => step_message,
        StepPhase::Stopped { token, took_ms } => v1::Step {
            took_ms: *took_ms,
            since_ms,
            token: token.as_u64(),
            reason: string_or_empty(task.reason.as_ref()),
            ..step_message
        },
        StepPhase::Running { token, since } => v1::Step {
            since_ms: since.as_millis(),
            token: token.as_u64(),
            ..step_message
        },
        StepPhase::Done {
            token,
            layer,
            cached,
            took_ms,
        } => v1::Step {
            cached: *cached,
            took_ms: *took_ms,
            since_ms,
            token: token.as_u64(),
            layer: layer.key.to_string(),
            ..step_message
        },
    }
}

pub(super) fn image_to_proto(
    record: &ImageRecord,
    count: usize,
    versions: impl Iterator<Item = v1::ImageVersion>,
) -> v1::Image {
    v1::Image {
        name: record.name.to_string(),
        team: record.team.to_string(),
        channels: record
            .channels
            .iter()
            .map(|(channel, number)| (channel.to_string(), *number))
            .collect(),
        versions: versions.collect(),
        version_count: u32::try_from(count).unwrap_or(u32::MAX),
        ..v1::Image::default()
    }
}

/// Converts a version, without its packages and its parents, which depend on the caller.
pub(super) fn version_to_proto(
    version: &ImageVersion,
    image: Option<&ImageRecord>,
) -> v1::ImageVersion {
    let channels = image.into_iter().flat_map(|image| &image.channels);
    v1::ImageVersion {
        parents: Vec::new(),
        read_only: false,
        deletable_copy: String::new(),
        version: version.version.to_string(),
        team: version.team.to_string(),
        base: version.image.base.clone(),
        agent: version.agent.clone().unwrap_or_default(),
        arch: version.image.arch.as_str().to_owned(),
        digest: version.image.disk_digest.to_string(),
        disk_size: version.image.disk_size,
        layers: version
            .image
            .all_layers()
            .map(ToString::to_string)
            .collect(),
        package_count: version.image.package_count,
        run: version.run.to_string(),
        commit: version.commit.clone().unwrap_or_default(),
        source: match version.published.as_ref().map(|one| &one.source) {
            Some(VersionSource::Branch(source)) => {
                let ref_label = match &version.tag {
                    Some(tag) => format!("tag {tag}"),
                    None => format!("branch {}", source.branch),
                };
                match &source.repository {
                    Some(name) => format!("{ref_label} of repository {name}"),
                    None => ref_label,
                }
            }
            Some(VersionSource::Upload) => "upload".to_owned(),
            None => String::new(),
        },
        tag: version.tag.clone().unwrap_or_default(),
        published_at_ms: version.published_at.as_millis(),
        missing_replica: string_or_empty(version.missing_replica().as_ref()),
        regions: version.regions.iter().map(ToString::to_string).collect(),
        channels: channels
            .filter(|(_, number)| **number == version.version.number)
            .map(|(channel, _)| channel.to_string())
            .collect(),
        packages: Vec::new(),
        bills: version.image.bills.is_some(),
        scan: super::images::scans::latest_scan(version),
        provenance: version.image.provenance.is_some(),
        revoked: version.revoked.as_ref().map(|revoked| v1::Revocation {
            layer: revoked.cause.to_string(),
            reason: revoked.reason.clone(),
            by: revoked.by.clone(),
            at_ms: revoked.at.as_millis(),
        }),
    }
}

/// Converts a fleet using only the ledger, so its instances are unknown.
pub(super) fn unobserved_fleet(ledger: &Ledger, record: &FleetRecord) -> v1::Fleet {
    let active = record.active.and_then(|id| ledger.rollouts().get(&id));
    let active = active.map(|open| (open, status::of_rollout(open, recorded_wait(open).as_ref())));
    fleet_to_proto(
        ledger,
        record,
        None,
        None,
        // Only an observation is compared with the time.
        status::of_fleet(ledger, record, None, active, Timestamp::EPOCH),
    )
}

pub(super) fn fleet_to_proto(
    ledger: &Ledger,
    fleet: &FleetRecord,
    observation: Option<&ObservedFleet>,
    note: Option<String>,
    status: FleetStatus,
) -> v1::Fleet {
    let observation = observation.filter(|observation| observation.error.is_none());
    let failed = fleet.last.as_ref();
    let previous = ledger.rollback_target(fleet);
    let blocked = ledger.blocks_in_effect(fleet);
    let unreleased = ledger.unreleased_changes(fleet);
    let mut outdated = ledger.outdated_secrets(fleet);
    // What the instances have is unknown.
    outdated.retain(|_| fleet.restore.is_none());
    v1::Fleet {
        name: fleet.spec.name.to_string(),
        team: fleet.spec.team.to_string(),
        provider: fleet.spec.provider.as_str().to_owned(),
        listen: fleet
            .spec
            .listen
            .map(|at| at.to_string())
            .unwrap_or_default(),
        domains: fleet.spec.domains.clone(),
        seq: fleet.changed.as_u64(),
        generation: fleet.generation,
        total: fleet.total(),
        target: string_or_empty(fleet.target.as_ref().map(|target| &target.version)),
        good: string_or_empty(fleet.good.as_ref()),
        previous_good: string_or_empty(previous.as_ref()),
        previous_revision: previous.map_or(0, |to| ledger.rollback_revision(fleet, &to).0),
        target_revision: ledger.target_revision(fleet).0,
        good_revision: fleet.releases.good.0,
        blocked_revisions: blocked.iter().map(|revision| revision.0).collect(),
        unreleased_settings: unreleased.iter().map(ToString::to_string).collect(),
        settings_queued: fleet.releases.pending.is_some(),
        outdated_secrets: outdated.iter().map(ToString::to_string).collect(),
        deleting: fleet.deleting,
        restore: match fleet.restore {
            None => String::new(),
            Some(_) if fleet.awaits_decision() => "undecided".to_owned(),
            Some(_) => "kept".to_owned(),
        },
        barred: fleet.barred.iter().map(ToString::to_string).collect(),
        active_rollout: string_or_empty(fleet.active.as_ref()),
        last_rollout: string_or_empty(failed.map(|(id, _)| id)),
        last_phase: failed
            .map(|(_, phase)| rollout_phase(*phase).to_owned())
            .unwrap_or_default(),
        observed: observation.is_some(),
        instances: observation
            .map(|observation| instances_to_proto(fleet, observation))
            .unwrap_or_default(),
        note: note.unwrap_or_default(),
        frozen: fleet.frozen.as_ref().map(stamp_to_proto),
        drift: fleet.spec.drift.as_str().to_owned(),
        requested: string_or_empty(fleet.requested.as_ref().map(|requested| &requested.version)),
        waiting: None,
        policy: fleet.policy().map(FleetPolicy::summary).unwrap_or_default(),
        promotable: string_or_empty(ledger.promotable(fleet)),
        dropped: string_or_empty(fleet.track.dropped.as_ref()),
        scaling: super::fleets::scaling::of_fleet(fleet, None),
        warnings: Vec::new(),
        examining: false,
        events: Vec::new(),
        rollback_warnings: Default::default(),
        serving: status.serving(),
        revoked: status.revoked.iter().map(ToString::to_string).collect(),
        rollout_skips_canary: (fleet.active.and_then(|id| ledger.rollouts().get(&id)))
            .is_some_and(|rollout| rollout.back || rollout.is_restart()),
        rollout_status: status.rollout.map(status_to_proto),
        status: Some(status_to_proto(status.summary)),
    }
}

/// How a command ended; empty if it succeeded.
pub(super) fn command_failure(end: &CommandEnd) -> String {
    match end {
        CommandEnd::Succeeded => String::new(),
        other => other.to_string(),
    }
}

/// Converts the hooks of a rollout or a plan.
pub(super) fn hooks_to_proto(list: &[RolloutHook]) -> Vec<v1::RolloutHook> {
    let hooks = list.iter().map(|hook| {
        let (state, reason) = match &hook.state {
            HookState::Pending => ("pending", String::new()),
            HookState::Active => ("running", String::new()),
            HookState::Ended(end) => (end.as_str(), command_failure(end)),
            HookState::Skipped => ("skipped", String::new()),
        };
        v1::RolloutHook {
            time: hook.time.as_str().to_owned(),
            command: hook.command.clone(),
            state: state.to_owned(),
            reason,
            execution: hook.execution.map(|id| id.to_string()).unwrap_or_default(),
            irreversible: hook.is_irreversible,
        }
    });
    hooks.collect()
}

pub(super) fn stamp_to_proto(signed: &OperatorStamp) -> v1::Signed {
    v1::Signed {
        by: signed.by.clone(),
        reason: signed.reason.clone(),
        at_ms: signed.at.as_millis(),
    }
}

/// Lists the desired instances, whether or not they exist, followed by any surplus ones.
fn instances_to_proto(fleet: &FleetRecord, observation: &ObservedFleet) -> Vec<v1::Instance> {
    let ordered_names: Vec<_> = instance_names(&fleet.spec).collect();
    let desired_names: BTreeSet<_> = ordered_names.iter().collect();
    let instance_views = observation.instances.iter().map(|view| (&view.name, view));
    let instance_views: BTreeMap<_, _> = instance_views.collect();
    let missing = |name: &oast_model::names::InstanceName| v1::Instance {
        name: name.to_string(),
        state: "missing".to_owned(),
        condition: InstanceCondition::Missing.as_str().to_owned(),
        ..v1::Instance::default()
    };
    let due = ordered_names
        .iter()
        .map(|name| match instance_views.get(name) {
            Some(view) => instance_to_proto(fleet, view),
            None => missing(name),
        });
    let extra = observation
        .instances
        .iter()
        .chain(&observation.undeclared)
        .filter(|view| !desired_names.contains(&view.name))
        .map(|view| instance_to_proto(fleet, view));
    due.chain(extra).collect()
}

fn instance_to_proto(fleet: &FleetRecord, view: &oast_model::fleet::InstanceView) -> v1::Instance {
    let state = match view.state {
        InstanceState::Creating => "creating",
        InstanceState::Running => "running",
        InstanceState::Stopped => "stopped",
        InstanceState::Failed => "failed",
    };
    let answer = view.guest.as_ref().filter(|it| it.unreachable.is_none());
    let polled_at = answer.and_then(|report| report.polled_at);
    v1::Instance {
        name: view.name.to_string(),
        version: string_or_empty(view.version.as_ref()),
        settings_revision: fleet.releases.revision_on(view).unwrap_or_default().0,
        state: state.to_owned(),
        healthy: view.healthy,
        in_rotation: view.in_rotation,
        direct: string_or_empty(view.direct.as_ref()),
        replaced: view.replaced,
        note: view.note.clone(),
        zone: view.zone.clone().unwrap_or_default(),
        protected: view.protected.clone().unwrap_or_default(),
        resource: view.logs.resource.clone().unwrap_or_default(),
        log_agent: string_or_empty(
            view.logs
                .agent
                .as_ref()
                .map(|agent| agent.as_str())
                .as_ref(),
        ),
        log_problem: view.logs.problem().unwrap_or_default().to_owned(),
        condition: InstanceCondition::of(view).as_str().to_owned(),
        modified: view.guest.as_ref().is_some_and(|report| report.modified),
        services_checked_at_ms: polled_at.map_or(0, Timestamp::as_millis),
    }
}

/// Converts what an active rollout is waiting for.
pub(super) fn wait_to_proto(rollout: &Rollout, wait: &RolloutWait) -> v1::Waiting {
    v1::Waiting {
        kind: wait.kind().to_owned(),
        text: wait.to_string(),
        way: wait.unblock_command(rollout, false),
        until_ms: match wait {
            RolloutWait::Soak(end) => end.as_millis(),
            _ => 0,
        },
        refusal: String::new(),
    }
}

/// What a rollout waits for, as far as its own record shows.
fn recorded_wait(rollout: &Rollout) -> Option<RolloutWait> {
    let alone = WaitContext {
        frozen: None,
        windows: &[],
        seen: None,
        // Use a time before any soak ends, because it is not known here whether one has ended.
        now: Timestamp::from_millis(0),
    };
    RolloutWait::of(rollout, &alone)
}

/// Converts a rollout using only its own record, so the wait reason may be incomplete.
pub(super) fn rollout_to_proto(record: &RolloutRecord) -> v1::Rollout {
    let rollout = &record.rollout;
    let pause = rollout.paused_by().filter(|_| rollout.ended_at.is_none());
    let phase = status::shown_phase(rollout);
    let wait = recorded_wait(rollout);
    let soak = rollout.strategy.soak;
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    v1::Rollout {
        id: rollout.id.to_string(),
        fleet: rollout.fleet.to_string(),
        team: rollout.team.to_string(),
        run: string_or_empty(rollout.run.as_ref()),
        from: string_or_empty(rollout.from.as_ref().filter(|_| !rollout.follows_restore)),
        follows_restore: rollout.follows_restore,
        to: rollout.to.to_string(),
        from_revision: rollout.settings.from.0,
        to_revision: rollout.settings.to.0,
        settings: rollout.settings.describe(),
        phase: rollout_phase(phase).to_owned(),
        ended: rollout.ended_at.is_some(),
        reason: string_or_empty(rollout.reason.as_ref()),
        reason_code: code_or_empty(rollout.reason.as_ref()),
        rollback_details: rollout.rollback_details().unwrap_or_default(),
        debt: rollout.debt.clone(),
        batches: rollout
            .batches
            .iter()
            .map(|batch| batch_to_proto(batch, record, soak))
            .collect(),
        requested_by: rollout.requested_by.clone(),
        began_at_ms: rollout.began_at.as_millis(),
        ended_at_ms: rollout.ended_at.map_or(0, Timestamp::as_millis),
        seq: rollout.changed.as_u64(),
        generation: rollout.generation,
        said: rollout
            .said
            .iter()
            .map(|said| v1::Said {
                what: said.what.as_str().to_owned(),
                signed: Some(stamp_to_proto(&said.signed)),
            })
            .collect(),
        held: pause.map(stamp_to_proto),
        approvals: count(rollout.approvals().len()),
        approvals_needed: count(rollout.required_approvals()),
        gates: rollout
            .gates
            .iter()
            .map(|gate| gate.as_str().to_owned())
            .collect(),
        back: rollout.back,
        rollback: rollout.rollback,
        hooks: hooks_to_proto(&rollout.hooks.list),
        restarts: rollout.restarts.iter().map(ToString::to_string).collect(),
        skipped: rollout.skipped.iter().map(ToString::to_string).collect(),
        waiting: wait.as_ref().map(|wait| wait_to_proto(rollout, wait)),
        status: Some(status_to_proto(status::of_rollout(rollout, wait.as_ref()))),
        policy_enforced: rollout.policy == PolicyUse::Enforced,
        overridden: match &rollout.policy {
            PolicyUse::Overridden(stamp) => Some(stamp_to_proto(stamp)),
            PolicyUse::Unbound | PolicyUse::Enforced => None,
        },
    }
}

fn batch_to_proto(
    batch: &oast_ledger::state::RolloutBatch,
    record: &RolloutRecord,
    soak: oast_model::units::TimeSpan,
) -> v1::Batch {
    let kind = match batch.kind {
        BatchKind::Canary => "canary",
        BatchKind::Rolling => "rolling",
        BatchKind::Rollback => "rollback",
        BatchKind::Switch => "switch",
    };
    let soaks = batch.soak_start().map(Timestamp::as_millis);
    let (phase, reason) = match &batch.phase {
        BatchPhase::Running => ("running", None),
        BatchPhase::Soaking { .. } => ("soaking", None),
        BatchPhase::Passed => ("passed", None),
        BatchPhase::Failed { reason } => ("failed", Some(reason)),
    };
    let readings = batch.readings.iter().map(|reading| {
        let outcome = match reading.outcome {
            GateOutcome::Open => "open",
            GateOutcome::Unknown => "unknown",
            GateOutcome::Shut => "shut",
        };
        v1::GateReading {
            gate: u32::from(reading.gate),
            instance: string_or_empty(reading.instance.as_ref()),
            outcome: outcome.to_owned(),
            measured: reading.measured.clone(),
        }
    });
    let task = record.tasks.iter().find(|task| task.id == batch.task);
    v1::Batch {
        route: string_or_empty(batch.route.map(|route| route.as_str()).as_ref()),
        kind: kind.to_owned(),
        instances: batch.instances.iter().map(ToString::to_string).collect(),
        version: batch.version.to_string(),
        phase: phase.to_owned(),
        reason: string_or_empty(reason),
        reason_code: code_or_empty(reason),
        began_at_ms: batch.began_at.as_millis(),
        readings: readings.collect(),
        attempts: task
            .map(|task| task.attempts.iter().map(attempt_to_proto).collect())
            .unwrap_or_default(),
        soaks_since_ms: soaks.unwrap_or(0),
        soak_ms: match soaks {
            Some(_) => batch.soak.unwrap_or(soak).as_millis(),
            None => 0,
        },
    }
}

fn string_or_empty(value: Option<&impl ToString>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_says_whether_it_is_a_setting_and_where_its_instruction_is() {
        let text = "apiVersion: oast/v1\nname: web\nteam: shop\nbake:\n  from: debian-12\n  \
            steps: [{ workdir: /app }, { run: make }, { run: make }]\n\
            publish: { image: web, channel: stable }\n";
        let parsed = oast_model::pipeline::parse_pipeline("oast.yaml", text);
        let mut bake = parsed.value.expect("a pipeline").bake;
        let instruction = oast_model::pipeline::DockerInstruction::new("EXPOSE 80", '\\');
        bake.steps[2].action = StepAction::Instruction(Box::new(instruction));
        bake.steps[2].file = Some("Dockerfile".to_owned());
        let mut steps = vec![v1::Step::default(); 4];
        describe_steps(&bake, &mut steps);
        let found = steps.iter().map(|one| (one.is_setting, one.place.as_str()));
        let last = (true, "line 6 of Dockerfile");
        assert_eq!(
            found.collect::<Vec<_>>(),
            [(false, ""), (true, ""), (false, ""), last]
        );
    }
}
