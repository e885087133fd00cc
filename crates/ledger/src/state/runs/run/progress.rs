//! Moves a run through its stages: starts those that are ready, and applies their results.
//!
//! ```text
//! Pending --predecessors succeeded--> Running --its tasks or its rollout--> Succeeded | Failed
//!    '----a predecessor failed------> Skipped
//! ```
//!
//! A task that fails ends its run at once. A failed rollout lets the parallel ones finish.

#![deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants
)]

use oast_model::feature::{Feature, FeatureSet, UsesFeatures};
use oast_model::fleet::VersionRef;
use oast_model::ids::{RunId, TaskId};
use oast_model::names::{FleetName, RegionName};
use oast_model::pipeline::{Pipeline, RolloutSpec};
use oast_model::reason::{EndReason, FleetOutcome, ReasonCode};
use oast_model::task::{EndStatus, StepRecord, Task, TaskKind, TaskOwner, TaskPhase, WorkOutput};

use super::source::{bake_steps, source_done};
use super::stage::{self, StageKind, StageOutput, StageState};
use super::{Run, conclude, stored};
use crate::state::images::{ancestry, image, replica};
use crate::state::rollouts::rollout_start;
use crate::state::runs::dependency;
use crate::state::workers::lease;
use crate::state::{
    ApplyContext, CommandRejection, FleetRecord, Ledger, ReplicaState, RolloutRequest,
};

pub(super) fn open_run(ledger: &mut Ledger, id: RunId) -> &mut Run {
    let run = ledger.runs.get_mut(&id);
    run.expect("the caller holds an open run")
}

fn pipeline_of(run: &Run) -> &Pipeline {
    let pipeline = run.pipeline.as_deref();
    pipeline.expect("every stage after the source has a pipeline")
}

/// Starts every stage that is ready, or ends the run if no stage is left to wait for. A bake starts
/// with `reused_steps`, if a retry supplies them.
pub(super) fn start_ready_stages(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RunId,
    mut reused_steps: Option<Vec<StepRecord>>,
) {
    let run = open_run(ledger, id);
    let ready = stage::ready_stages(&run.stages);
    if ready.is_empty() && !run.stages.iter().any(stage::RunStage::is_running) {
        return finish_run(ledger, cx, id);
    }
    // A stage can fail as it starts. The run must not end then, while others have yet to start.
    for position in &ready {
        run.stages[*position].state = StageState::Running(Vec::new());
    }
    for position in ready {
        let Some(run) = ledger.runs.get(&id) else {
            return;
        };
        if let Err(rejection) = check_storage(ledger, run, &run.stages[position].kind) {
            return conclude(ledger, cx, id, EndStatus::Failed, rejection, Vec::new());
        }
        let tasks = match run.stages[position].kind.clone() {
            StageKind::Source => vec![(TaskKind::Source, Vec::new())],
            StageKind::Bake => {
                let steps = reused_steps.take();
                let steps = steps.unwrap_or_else(|| bake_steps(pipeline_of(run)));
                if !dependency::hold_for_inputs(ledger, cx, id) {
                    return;
                }
                vec![(TaskKind::Bake, steps)]
            }
            StageKind::Test => vec![(TaskKind::Test, Vec::new())],
            StageKind::Publish => regional_tasks(run, TaskKind::Publish),
            StageKind::Replicate => regional_tasks(run, TaskKind::Replicate),
            StageKind::Rollout(fleet) => {
                request_rollout(ledger, cx, id, &fleet);
                continue;
            }
        };
        let add = |(kind, steps)| add_task(ledger, cx, id, kind, steps);
        let tasks = tasks.into_iter().map(add).collect();
        open_run(ledger, id).stages[position].state = StageState::Running(tasks);
    }
}

/// Checks the storage quota before any copy is made, and before a bake that it cannot admit. A run
/// whose publish stage starts is already among those that publish.
fn check_storage(ledger: &Ledger, run: &Run, stage: &StageKind) -> Result<(), CommandRejection> {
    let added = match stage {
        StageKind::Bake => u64::from(run.origin.pull_request().is_none()),
        StageKind::Publish => ledger.publishing_bytes(&run.team),
        StageKind::Source | StageKind::Test | StageKind::Replicate | StageKind::Rollout(_) => 0,
    };
    ledger.check_storage_quota(&run.team, added)
}

/// One task for each region that the run publishes to.
fn regional_tasks(
    run: &Run,
    kind: fn(Option<RegionName>) -> TaskKind,
) -> Vec<(TaskKind, Vec<StepRecord>)> {
    let regions = &pipeline_of(run).publish.regions;
    let mut regions: Vec<_> = regions.iter().cloned().map(Some).collect();
    if regions.is_empty() {
        regions.push(None);
    }
    let task = |region| (kind(region), Vec::new());
    regions.into_iter().map(task).collect()
}

fn add_task(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RunId,
    kind: TaskKind,
    steps: Vec<StepRecord>,
) -> TaskId {
    let mut needs = FeatureSet::EMPTY;
    let has_access = |run: &Run| !ledger.remote_access(run).is_empty();
    if kind == TaskKind::Source && ledger.runs.get(&id).is_some_and(has_access) {
        needs.insert(Feature::RemoteAccess);
    }
    let run = open_run(ledger, id);
    if kind == TaskKind::Source || run.origin.pull_request().is_some() {
        run.origin.add_features(&mut needs);
    }
    let sibling = run.tasks.last().filter(|task| task.seq == cx.seq);
    let task = TaskId {
        seq: cx.seq,
        ordinal: sibling.map_or(0, |task| task.ordinal + 1),
    };
    run.tasks.push(task);
    run.changed = cx.seq;
    let record = Task {
        id: task,
        owner: TaskOwner::Run(id),
        team: run.team.clone(),
        kind,
        phase: TaskPhase::Ready { not_before: cx.now },
        created_at: cx.now,
        ended_at: None,
        priority: run.effective_priority().number(),
        attempts: Vec::new(),
        steps,
        reason: None,
        needs,
        pins: Default::default(),
    };
    lease::add_task(ledger, record);
    task
}

/// What a run asks of one of its pipeline's fleets.
pub(super) fn pipeline_request(
    id: RunId,
    spec: &RolloutSpec,
    version: &VersionRef,
) -> RolloutRequest {
    RolloutRequest {
        run: Some(id),
        version: version.clone(),
        strategy: spec.strategy.clone(),
        gates: spec.gates.clone(),
        on_failure: spec.on_failure,
        requested_by: "farm".into(),
        overridden: None,
        settings: Default::default(),
    }
}

fn request_rollout(ledger: &mut Ledger, cx: &ApplyContext, id: RunId, fleet: &FleetName) {
    let run = ledger.runs.get(&id).expect("the caller holds an open run");
    let mut rollouts = pipeline_of(run).rollout.iter();
    let spec = rollouts.find(|spec| spec.fleet == *fleet);
    let spec = spec.expect("the stage was planned for a rollout of the pipeline");
    let version = run.version().expect("a rollout follows the publish stage");
    if let Some(cause) = ledger.kept_from_lost_fleet(run, fleet)
        && run.stores_stages
    {
        let reason = ReasonCode::OnlyPublished {
            version: version.clone(),
            fleet: fleet.clone(),
            cause: Box::new(cause.into()),
        };
        return end_rollout_stage(ledger, cx, id, fleet, Err(reason.into()));
    }
    // A push that a later one has overtaken ends as superseded.
    let is_superseded = |record: &FleetRecord| {
        run.origin.tag().is_none() && rollout_start::is_overtaken(ledger, record, id)
    };
    let record = ledger
        .fleet_named_by(&run.team, fleet)
        .filter(|record| !is_superseded(record));
    if let Some(reason) = record.and_then(|record| ledger.reason_to_skip(id, version, record))
        && run.stores_stages
    {
        return end_rollout_stage(ledger, cx, id, fleet, Err(reason.into()));
    }
    let request = pipeline_request(id, spec, version);
    if let Err(rejection) = rollout_start::request_rollout(ledger, cx, fleet, request.clone()) {
        crate::state::rollouts::policy::audit_refusal(ledger, cx, &request, &rejection);
        end_rollout_stage(ledger, cx, id, fleet, Err(rejection.into()));
    }
}

/// Applies the output of a run's task.
pub(crate) fn task_succeeded(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RunId,
    task: TaskId,
    output: WorkOutput,
) {
    let has_fast_copies = ledger.has(Feature::FastCopies);
    let Some(run) = ledger.runs.get_mut(&id) else {
        return;
    };
    run.changed = cx.seq;
    let kind = ledger.tasks.get(&task).map(|task| &task.kind);
    let position = run.stages.iter().position(
        |stage| matches!(&stage.state, StageState::Running(tasks) if tasks.contains(&task)),
    );
    // Only a publish task may leave the full replica to a later task.
    let may_end_early =
        has_fast_copies && run.can_add_stages() && matches!(kind, Some(TaskKind::Publish(_)));
    let is_expected = kind.is_some_and(|kind| kind.work() == output.work())
        && (may_end_early || !matches!(output, WorkOutput::Replicating(_)));
    let Some(position) = position.filter(|_| is_expected) else {
        // Debug output changes with the code, so it must stay out of replicated state.
        let reason = match ledger.has(Feature::StableResultErrors) {
            true => EndReason::from(ReasonCode::UnexpectedResult { task }),
            false => format!("task {task} ({kind:?}) brought a foreign result: {output:?}").into(),
        };
        return conclude(ledger, cx, id, EndStatus::Errored, reason, Vec::new());
    };
    let output = match output {
        WorkOutput::Source(source) => return source_done(ledger, cx, id, *source),
        WorkOutput::Published => return copy_published(ledger, cx, id, position),
        WorkOutput::Replicating(copies) => {
            open_run(ledger, id).stages[position].copies.push(copies);
            return copy_published(ledger, cx, id, position);
        }
        WorkOutput::Baked(mut image) => {
            image.ancestry = ancestry::of_bake(ledger, id, task).map(Box::new);
            let run = ledger.runs.get(&id).expect("found above");
            if let Some(later) = ledger.overtaking_run(run) {
                open_run(ledger, id).after = Some(later);
            }
            StageOutput::Image(Box::new(image))
        }
        WorkOutput::Scanned(scans) => {
            if let Some(image) = open_run(ledger, id).image_mut() {
                image.scans = scans;
            }
            StageOutput::Nothing
        }
        WorkOutput::Tested(_) | WorkOutput::Batch(_) | WorkOutput::Command(_) => {
            StageOutput::Nothing
        }
    };
    open_run(ledger, id).stages[position].state = StageState::Succeeded(output);
    start_ready_stages(ledger, cx, id, None);
}

/// Numbers the version once every region has its copy.
fn copy_published(ledger: &mut Ledger, cx: &ApplyContext, id: RunId, position: usize) {
    let run = ledger.runs.get(&id).expect("the caller holds an open run");
    let is_open = |task: &TaskId| ledger.tasks.get(task).is_some_and(|task| !task.ended());
    if matches!(&run.stages[position].state, StageState::Running(tasks) if tasks.iter().any(is_open))
    {
        return;
    }
    let run = run.clone();
    if run.stages[position].kind == StageKind::Replicate {
        return replicas_completed(ledger, cx, &run, position);
    }
    let copies = &run.stages[position].copies;
    let pending = (!copies.is_empty()).then(|| ReplicaState::Pending(copies.clone()));
    let image = run.image().expect("the publish stage follows the bake");
    let version = match image::publish_version(ledger, cx, &run, image.clone(), pending) {
        Ok(version) => StageOutput::Version(version),
        Err(rejection) => {
            return conclude(ledger, cx, id, EndStatus::Failed, rejection, Vec::new());
        }
    };
    let stages = &mut open_run(ledger, id).stages;
    stages[position].state = StageState::Succeeded(version);
    if !copies.is_empty() {
        stages[position].copies.clear();
        stages.push(stage::RunStage::pending(StageKind::Replicate, &[position]));
    }
    start_ready_stages(ledger, cx, id, None);
    // The last stage has ended the run, which has already told its dependents.
    if position + 1 < run.stages.len() {
        dependency::reevaluate_dependents(ledger, cx, id);
    }
}

/// Moves the channel once every region has its full replica.
fn replicas_completed(ledger: &mut Ledger, cx: &ApplyContext, run: &Run, position: usize) {
    let version = run.version().expect("replicas follow the publish stage");
    replica::settle_replica(ledger, cx, version, ReplicaState::Complete);
    let record = ledger.versions.get(version);
    if record.is_some_and(|record| record.revoked.is_none()) {
        image::advance_channel(ledger, run.id, &pipeline_of(run).publish.channel, version);
    }
    open_run(ledger, run.id).stages[position].state = StageState::Succeeded(StageOutput::Nothing);
    start_ready_stages(ledger, cx, run.id, None);
    // A run that has ended has already told its dependents.
    if ledger.runs.contains(&run.id) {
        dependency::reevaluate_dependents(ledger, cx, run.id);
    }
}

/// Ends the stage of a fleet, and starts or skips the stages after it.
pub(crate) fn end_rollout_stage(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RunId,
    fleet: &FleetName,
    result: Result<(), EndReason>,
) {
    let Some(run) = ledger.runs.get_mut(&id) else {
        return;
    };
    run.changed = cx.seq;
    let can_skip = run.stores_stages;
    match (run.stage_of(fleet), result) {
        (Some(stage), Err(EndReason::Code(reason @ ReasonCode::OnlyPublished { .. })))
            if can_skip =>
        {
            stage.state = StageState::Skipped;
            stage.reason = Some(reason.clone().into());
            stage::skip_after(&mut run.stages, &reason);
        }
        (Some(stage), Ok(())) => stage.state = StageState::Succeeded(StageOutput::Nothing),
        (Some(stage), Err(reason)) => {
            stage.state = StageState::Failed;
            stage.reason = Some(cx.stored(reason));
            let fleet = fleet.clone();
            stage::skip_after(&mut run.stages, &ReasonCode::EarlierFleetFailed { fleet });
        }
        (None, result) => {
            let failure = result.err().map(|reason| reason.stable_text());
            run.details.extend(failure);
            stored::count_ended_rollout(run);
        }
    }
    start_ready_stages(ledger, cx, id, None);
}

/// Ends a run in which no stage is running or can start. Its first failure becomes its reason.
fn finish_run(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    let run = open_run(ledger, id);
    if run.origin.pull_request().is_some() {
        let reason = ReasonCode::PullRequestPassed;
        return conclude(ledger, cx, id, EndStatus::Succeeded, reason, Vec::new());
    }
    if let Some(reason) = failure_on_fleets(run) {
        return conclude(ledger, cx, id, EndStatus::Failed, reason, Vec::new());
    }
    let skipped = run.stages.iter().find_map(|stage| match &stage.reason {
        Some(reason)
            if matches!(
                reason.code().as_deref(),
                Some(ReasonCode::OnlyPublished { .. })
            ) =>
        {
            Some(reason.clone())
        }
        _ => None,
    });
    if let Some(reason) = skipped {
        return conclude(ledger, cx, id, EndStatus::Succeeded, reason, Vec::new());
    }
    let version = run.version().cloned();
    let mut failures = std::mem::take(&mut run.details).into_iter();
    let failure = failures.next().map(EndReason::Text);
    let (ending, reason) = match (failure, version) {
        (Some(failure), _) => (EndStatus::Failed, failure),
        (None, Some(version)) if pipeline_of(run).rollout.is_empty() => (
            EndStatus::Succeeded,
            ReasonCode::Published { version }.into(),
        ),
        (None, Some(version)) => (
            EndStatus::Succeeded,
            ReasonCode::Deployed { version }.into(),
        ),
        (None, None) => (EndStatus::Succeeded, ReasonCode::Succeeded.into()),
    };
    conclude(ledger, cx, id, ending, reason, failures.collect());
}

/// The failure on the first fleet that has one, with the results of all fleets if there are several.
fn failure_on_fleets(run: &Run) -> Option<EndReason> {
    let fleets = run.fleets();
    let mut failed = fleets
        .iter()
        .filter(|one| one.outcome == FleetOutcome::Failed);
    let cause = failed.next()?.reason?.clone();
    if fleets.len() == 1 {
        return Some(cause);
    }
    let fleets = fleets.iter().map(|one| (one.fleet.clone(), one.outcome));
    let code = ReasonCode::FleetsIncomplete {
        cause: Box::new(cause),
        fleets: fleets.collect(),
    };
    Some(code.into())
}
