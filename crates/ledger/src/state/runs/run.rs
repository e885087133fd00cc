//! Runs: from a commit to a version, and on to the fleets.
//!
//! A run is a list of [`stage`]s, and [`progress`] moves it through them.

mod examination;
mod fleets;
mod progress;
mod source;
mod stage;
mod stored;

use std::collections::BTreeMap;

use oast_model::bake::BakedImage;
use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, RunId, Seq, TaskId};
use oast_model::names::{FleetName, RepositoryName, TeamName, WorkerName};
use oast_model::pipeline::Pipeline;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::priority::Priority;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::shared::SharedValue;
use oast_model::task::{EndStatus, RunOrigin, StepPhase, Task};
use oast_model::time::Timestamp;
use oast_model::trace::TraceSpan;
use serde::{Deserialize, Serialize};

use super::{cache, dependency, revoke};
use crate::state::images::replica;
use crate::state::sources::unproven;
use crate::state::workers::lease;
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, Ledger, RUN, ReplicaState, RetryRun, SubmitRun,
};
pub use fleets::FleetProgress;
pub(crate) use progress::{end_rollout_stage, task_succeeded};
use progress::{open_run, start_ready_stages};
use source::{bake_steps, set_source, supersede_older_runs};
pub(crate) use source::{is_new_pipeline, resume_after_dependency, source_problems};
pub use stage::{RunStage, StageKind, StageOutput, StageState};

/// Maximum active runs per team.
pub const OPEN_RUNS_MAX: usize = 10_000;

/// The phase of a run, which follows from its stages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunPhase {
    /// Fetching the commit and reading the pipeline.
    Source,
    /// Building the image.
    Baking,
    /// Testing the image.
    Testing,
    /// Copying the image to its regions.
    Publishing,
    /// Rolling the image out to the fleets.
    RollingOut,
    /// The run has ended.
    Ended(EndStatus),
}

/// One execution of a pipeline revision. [`stored`] has its encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// Its id.
    pub id: RunId,
    /// The owning team.
    pub team: TeamName,
    /// The repository it came from, when the farm knows one.
    pub repository: Option<RepositoryName>,
    /// Where its files come from.
    pub origin: RunOrigin,
    /// The path of the pipeline file in the source.
    pub path: String,
    /// Why it was started.
    pub cause: String,
    /// Who started it.
    pub started_by: String,
    /// When it started.
    pub started_at: Timestamp,
    /// Values for the pipeline's inputs.
    pub inputs: BTreeMap<String, String>,
    /// The priority set by the submitter.
    pub priority: Option<Priority>,
    /// Every step runs without the cache, and the results stay private to this run.
    pub no_cache: bool,
    /// The parent span in the submitter's trace.
    pub trace: Option<TraceSpan>,
    /// The finished run that this one retries.
    pub retry_of: Option<RunId>,
    /// The run that must publish first: an input image before this one bakes, or its own image if it
    /// overtook this one's bake.
    pub after: Option<RunId>,
    /// Its stages, each after its predecessors.
    pub stages: Vec<RunStage>,
    /// Whether the stages are stored as a list. See [`Feature::RunStages`].
    stores_stages: bool,
    /// The pipeline revision, once read.
    pub pipeline: Option<SharedValue<Pipeline>>,
    /// First line of the commit message.
    pub subject: Option<String>,
    /// The commit's author.
    pub author: Option<String>,
    /// Its tasks, oldest first.
    pub tasks: Vec<TaskId>,
    /// Its rollouts.
    pub rollouts: Vec<RolloutId>,
    /// Its outcome, once it has ended.
    pub ending: Option<EndStatus>,
    /// When it ended.
    pub ended_at: Option<Timestamp>,
    /// The reason for its outcome.
    pub reason: Option<EndReason>,
    /// One line each: diagnostics, last output lines.
    pub details: Vec<String>,
    /// Number of the last command that changed it.
    pub changed: Seq,
}

/// A run with its tasks, as history keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The run.
    pub run: Run,
    /// Its tasks.
    pub tasks: Vec<Task>,
}

impl Run {
    /// Whether its bake waits for a run that builds one of its input images.
    pub fn awaits_inputs(&self) -> bool {
        self.after.is_some() && self.image().is_none()
    }

    /// The run's trace span.
    pub fn span(&self) -> TraceSpan {
        let name = format!("{} of {}", self.id, self.started_at);
        match self.trace {
            Some(parent) => parent.child(&name),
            None => TraceSpan::root(&name),
        }
    }

    /// Whether the run has ended.
    pub fn ended(&self) -> bool {
        self.ending.is_some()
    }

    /// The outcome, or else the phase of the first stage that has not ended.
    pub fn phase(&self) -> RunPhase {
        if let Some(ending) = self.ending {
            return RunPhase::Ended(ending);
        }
        let current = self.stages.iter().find(|stage| !stage.has_ended());
        let current = current.or_else(|| self.stages.last());
        current.map_or(RunPhase::Source, |stage| stage.kind.phase())
    }

    fn outputs(&self) -> impl DoubleEndedIterator<Item = &StageOutput> {
        self.stages.iter().filter_map(RunStage::output)
    }

    /// The source tree, once stored.
    pub fn tree(&self) -> Option<Digest> {
        self.outputs().find_map(|output| match output {
            StageOutput::Tree(tree) => Some(*tree),
            _ => None,
        })
    }

    /// The image, once baked.
    pub fn image(&self) -> Option<&BakedImage> {
        self.outputs().rev().find_map(|output| match output {
            StageOutput::Image(image) => Some(&**image),
            _ => None,
        })
    }

    fn image_mut(&mut self) -> Option<&mut BakedImage> {
        let mut stages = self.stages.iter_mut().rev();
        stages.find_map(|stage| match &mut stage.state {
            StageState::Succeeded(StageOutput::Image(image)) => Some(&mut **image),
            _ => None,
        })
    }

    /// The version, once it is numbered.
    pub fn version(&self) -> Option<&VersionRef> {
        self.outputs().find_map(|output| match output {
            StageOutput::Version(version) => Some(version),
            _ => None,
        })
    }

    /// The version, once it also has its full replicas.
    pub fn complete_version(&self) -> Option<&VersionRef> {
        let is_missing =
            |stage: &RunStage| stage.kind == StageKind::Replicate && stage.output().is_none();
        self.version()
            .filter(|_| !self.stages.iter().any(is_missing))
    }

    /// Whether its stored form can hold a stage that the pipeline does not imply.
    pub(crate) fn can_add_stages(&self) -> bool {
        self.stores_stages
    }

    /// Gives the stage of this kind an output, without running it.
    fn supply(&mut self, kind: &StageKind, output: StageOutput) {
        if let Some(stage) = self.stages.iter_mut().find(|stage| stage.kind == *kind) {
            stage.state = StageState::Succeeded(output);
        }
    }

    /// Whether a branch update started the run. Stored runs record this only in their cause. The
    /// whole text is compared, because other causes begin with a name that users choose.
    pub(crate) fn is_push(&self) -> bool {
        matches!(&self.origin, RunOrigin::Git { branch, .. } if self.cause == push_cause(branch))
    }

    /// Whether a schedule or a base trigger started the run. Only its cause records this.
    pub(crate) fn is_scheduled(&self) -> bool {
        let words: Vec<&str> = self.cause.split(' ').collect();
        let is_cause = matches!(words[..], ["calendar,", "due", _] | [_, "is", _, "now"]);
        is_cause && self.started_by == "farm"
    }

    /// The submission for automatic runs of the same file, without this run's overrides.
    pub(crate) fn template(&self) -> SubmitRun {
        SubmitRun {
            team: self.team.clone(),
            repository: self.repository.clone(),
            origin: self.origin.clone(),
            path: self.path.clone(),
            cause: String::new(),
            inputs: BTreeMap::new(),
            priority: None,
            no_cache: false,
            trace: None,
        }
    }

    /// The effective priority: the submitter's, or else the pipeline's once it is read.
    pub fn effective_priority(&self) -> Priority {
        let pipeline = self.pipeline.as_ref();
        self.priority
            .or_else(|| pipeline.and_then(|pipeline| pipeline.priority))
            .unwrap_or_default()
    }
}

/// The cause of a run that a branch update starts.
pub(crate) fn push_cause(branch: &str) -> String {
    // Stored text: replicas of all versions must produce the same bytes.
    format!("push to {branch}")
}

/// Starts a submitted run.
pub(crate) fn submit(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    submit: SubmitRun,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Run, Some(&submit.team))?;
    check_open_run_limit(ledger, &submit.team)?;
    ledger.check_origin(&submit)?;
    Ok(CommandReply::Run(start(ledger, cx, &who.name, submit)))
}

/// Starts a submitted run and leases its first task to a worker.
pub(crate) fn submit_to(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    submission: SubmitRun,
    worker: WorkerName,
    incarnation: u64,
) -> Result<CommandReply, CommandRejection> {
    let answer = submit(ledger, cx, who, submission)?;
    let first = TaskId {
        seq: cx.seq,
        ordinal: 0,
    };
    // A rejected grant changes nothing, and the task waits for the leader's next turn.
    let _ = lease::grant(ledger, cx, first, worker, incarnation);
    Ok(answer)
}

/// Checks that the team may have another active run.
pub(super) fn check_open_run_limit(
    ledger: &Ledger,
    team: &TeamName,
) -> Result<(), CommandRejection> {
    if !ledger.teams.contains(team) {
        return Err(CommandRejection::NotFound {
            kind: "team".into(),
            name: team.to_string(),
        });
    }
    if ledger.known.runs_of(team) >= OPEN_RUNS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "team `{team}` has {OPEN_RUNS_MAX} open runs, which is the limit: wait for some to finish"
        )));
    }
    Ok(())
}

/// Creates the run and its source task.
pub(crate) fn start(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    started_by: &str,
    submit: SubmitRun,
) -> RunId {
    let id = create_run(ledger, cx, started_by, submit);
    start_source(ledger, cx, id);
    id
}

/// Starts the first stage of a new run, unless it needs a team member's permission.
fn start_source(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    if !open_run(ledger, id).awaits_permission() {
        start_ready_stages(ledger, cx, id, None);
    }
}

/// Starts a run that has waited for a team member's permission.
pub(crate) fn start_permitted(ledger: &mut Ledger, cx: &ApplyContext, id: RunId) {
    start_ready_stages(ledger, cx, id, None);
}

/// Creates a run that resumes a finished one.
pub(super) fn start_retry(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    started_by: &str,
    retry: RetryRun,
) -> RunId {
    let team = retry.submit.team.clone();
    let id = create_run(ledger, cx, started_by, retry.submit);
    let baked = retry.baked;
    let baked = baked.filter(|image| revoke::image_problem(ledger, &team, image).is_none());
    // A parent that was deleted since could not pass on a revocation, and one whose grant has ended
    // must not be used.
    let baked = baked.filter(|image| {
        let mut parents = image
            .ancestry
            .iter()
            .flat_map(|ancestry| ancestry.parents());
        parents.all(|parent| ledger.may_build_on(&team, parent))
    });
    open_run(ledger, id).retry_of = Some(retry.run);
    let Some(source) = retry.source else {
        start_source(ledger, cx, id);
        return id;
    };
    let mut steps = bake_steps(&source.pipeline);
    let pipeline = source.pipeline.clone();
    let run = set_source(ledger, id, source.tree, source.pipeline);
    run.subject = source.subject;
    run.author = source.author;
    // Anything revoked since then is rebuilt.
    let is_baked = baked.is_some();
    if let Some(image) = baked {
        run.supply(&StageKind::Bake, StageOutput::Image(image));
    }
    if !supersede_older_runs(ledger, cx, id) {
        return id;
    }
    if is_baked {
        start_ready_stages(ledger, cx, id, None);
        return id;
    }
    for (place, done) in (0..steps.len()).zip(retry.steps) {
        if let StepPhase::Done {
            token,
            layer,
            took_ms,
            ..
        } = done.phase
        {
            let is_unusable = |version: &VersionRef| {
                let record = ledger.versions.get(version);
                record.is_none_or(|record| record.revoked.is_some())
                    || !ledger.may_build_on(&team, version)
            };
            if revoke::layer_rejection(ledger, &layer).is_some()
                || done.reads.as_ref().is_some_and(is_unusable)
                || super::step_order::unfinished_prerequisite(&pipeline.bake, &steps, place)
                    .is_some()
            {
                continue;
            }
            steps[place].reads = done.reads;
            if let Some(index) = cache::admission_index(ledger, id, None, &steps, place, &layer) {
                ledger.layers.insert(index, (*layer).clone());
            }
            steps[place].phase = StepPhase::Done {
                token,
                layer,
                cached: true,
                took_ms,
            };
        }
    }
    start_ready_stages(ledger, cx, id, Some(steps));
    id
}

fn create_run(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    started_by: &str,
    submit: SubmitRun,
) -> RunId {
    let id = RunId(cx.seq);
    let run = Run {
        id,
        team: submit.team,
        repository: submit.repository,
        origin: submit.origin,
        path: submit.path,
        cause: submit.cause,
        started_by: started_by.to_owned(),
        started_at: cx.now,
        inputs: submit.inputs,
        priority: submit.priority,
        // Version 1 members ignore this field, so all members must until the version rises.
        no_cache: submit.no_cache && ledger.has(Feature::UncachedRuns),
        trace: submit.trace.filter(|_| ledger.has(Feature::RunTraces)),
        retry_of: None,
        after: None,
        stages: stage::plan_stages(None, false),
        stores_stages: ledger.has(Feature::RunStages),
        pipeline: None,
        subject: None,
        author: None,
        tasks: Vec::new(),
        rollouts: Vec::new(),
        ending: None,
        ended_at: None,
        reason: None,
        details: Vec::new(),
        changed: cx.seq,
    };
    ledger.runs.insert(id, run);
    id
}

/// Ends the run, abandons its open tasks and moves it to the history.
pub(crate) fn conclude(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RunId,
    ending: EndStatus,
    reason: impl Into<EndReason>,
    details: Vec<String>,
) {
    let Some(run) = ledger.runs.get(&id) else {
        return;
    };
    for task in run.tasks.clone() {
        lease::abandon_task(ledger, cx, task, ReasonCode::RunEnded.into());
    }
    let run = ledger.runs.get_mut(&id).expect("found above");
    run.after = None;
    run.ending = Some(ending);
    run.ended_at = Some(cx.now);
    run.reason = Some(cx.stored(reason));
    run.details.extend(details);
    run.changed = cx.seq;
    let record = ledger.run_record(id).expect("found above");
    ledger.runs.remove(&id);
    for task in &record.run.tasks {
        ledger.tasks.remove(task);
    }
    if let (Some(version), None) = (record.run.version(), record.run.complete_version()) {
        replica::settle_replica(ledger, cx, version, ReplicaState::Lost);
    }
    let team = record.run.team.clone();
    ledger.push_history(cx, RUN, id.0, &team, codec::encode(&record));
    ledger.report_finished_run(cx, &record);
    unproven::record_result(ledger, &record.run);
    dependency::on_run_ended(ledger, cx, &record.run);
}

/// Cancels a run on a user's request.
pub(crate) fn cancel(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    id: RunId,
    reason: String,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "open run".into(),
        name: id.to_string(),
    };
    let run = ledger.runs.get(&id).ok_or_else(not_found)?;
    ledger.check_access(who, AccessVerb::Run, Some(&run.team))?;
    // A run that only waits for its next fleet has no rollout to abort.
    let is_active = |rollout: &RolloutId| ledger.rollouts.contains(rollout);
    let only_waits = ledger.has(Feature::FleetPolicies) && !run.rollouts.iter().any(is_active);
    if run.phase() == RunPhase::RollingOut && !only_waits {
        // After a restore, the abort would be refused too.
        if ledger.has(Feature::RestoreHolds) {
            let open = run.rollouts.iter().filter_map(|id| ledger.rollouts.get(id));
            open.filter_map(|rollout| ledger.fleets.get(&rollout.fleet))
                .try_for_each(|fleet| fleet.check_decided())?;
        }
        return Err(CommandRejection::WrongState(format!(
            "run {id} is published and is rolling out: abort its rollout instead"
        )));
    }
    let rollouts = run.pipeline.iter().flat_map(|pipeline| &pipeline.rollout);
    let is_queued = |name: &FleetName| {
        let queued = ledger
            .fleets
            .get(name)
            .and_then(|fleet| fleet.requested.as_ref());
        queued.is_some_and(|queued| queued.run == Some(id))
    };
    let queued = rollouts
        .map(|rollout| rollout.fleet.clone())
        .filter(is_queued);
    for name in queued.collect::<Vec<_>>() {
        let fleet = ledger.fleets.get_mut(&name).expect("found above");
        fleet.requested = None;
        fleet.changed = cx.seq;
    }
    let reason = ReasonCode::Cancelled {
        by: ledger.remark_of(who, &reason),
    };
    conclude(ledger, cx, id, EndStatus::Cancelled, reason, Vec::new());
    Ok(CommandReply::Done)
}
