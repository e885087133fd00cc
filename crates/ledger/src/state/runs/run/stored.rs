//! The stored form of a run.
//!
//! Before [`oast_model::feature::Feature::RunStages`], a run is stored as a summary of its stages: the
//! phase, the outputs and the number of open rollouts. The stages are rebuilt from it on loading.

use std::borrow::Cow;
use std::collections::BTreeMap;

use oast_model::bake::BakedImage;
use oast_model::digest::Digest;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, RunId, Seq, TaskId};
use oast_model::names::{RepositoryName, TeamName};
use oast_model::pipeline::Pipeline;
use oast_model::priority::Priority;
use oast_model::reason::EndReason;
use oast_model::shared::SharedValue;
use oast_model::task::{EndStatus, RunOrigin};
use oast_model::time::Timestamp;
use oast_model::trace::TraceSpan;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::stage::{self, RunStage, StageKind, StageOutput, StageState};
use super::{Run, RunPhase};
use crate::state::version::is_default;

/// Both forms. The order of the fields determines the stored bytes. A run with `stages` has none of
/// the summary's fields, which are `phase`, `tree`, `baked`, `version` and `fleets_open`.
#[derive(Serialize, Deserialize)]
struct StoredRun<'a> {
    id: RunId,
    team: TeamName,
    repository: Option<RepositoryName>,
    origin: Cow<'a, RunOrigin>,
    path: Cow<'a, str>,
    cause: Cow<'a, str>,
    started_by: Cow<'a, str>,
    started_at: Timestamp,
    inputs: Cow<'a, BTreeMap<String, String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    priority: Option<Priority>,
    #[serde(default, skip_serializing_if = "is_default")]
    no_cache: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trace: Option<TraceSpan>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retry_of: Option<RunId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    after: Option<RunId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stages: Option<Cow<'a, [RunStage]>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ending: Option<EndStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    phase: Option<RunPhase>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tree: Option<Option<Digest>>,
    pipeline: Option<SharedValue<Pipeline>>,
    subject: Option<Cow<'a, str>>,
    author: Option<Cow<'a, str>>,
    tasks: Cow<'a, [TaskId]>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    baked: Option<Option<Cow<'a, BakedImage>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version: Option<Option<VersionRef>>,
    rollouts: Cow<'a, [RolloutId]>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fleets_open: Option<usize>,
    ended_at: Option<Timestamp>,
    reason: Option<Cow<'a, EndReason>>,
    details: Cow<'a, [String]>,
    changed: Seq,
}

impl Serialize for Run {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_summary = !self.stores_stages;
        let stored = StoredRun {
            id: self.id,
            team: self.team.clone(),
            repository: self.repository.clone(),
            origin: Cow::Borrowed(&self.origin),
            path: Cow::Borrowed(&self.path),
            cause: Cow::Borrowed(&self.cause),
            started_by: Cow::Borrowed(&self.started_by),
            started_at: self.started_at,
            inputs: Cow::Borrowed(&self.inputs),
            priority: self.priority,
            no_cache: self.no_cache,
            trace: self.trace,
            retry_of: self.retry_of,
            after: self.after,
            stages: self.stores_stages.then_some(Cow::Borrowed(&self.stages)),
            ending: self.ending.filter(|_| self.stores_stages),
            phase: is_summary.then(|| self.phase()),
            tree: is_summary.then(|| self.tree()),
            pipeline: self.pipeline.clone(),
            subject: self.subject.as_deref().map(Cow::Borrowed),
            author: self.author.as_deref().map(Cow::Borrowed),
            tasks: Cow::Borrowed(&self.tasks),
            baked: is_summary.then(|| self.image().map(Cow::Borrowed)),
            version: is_summary.then(|| self.version().cloned()),
            rollouts: Cow::Borrowed(&self.rollouts),
            fleets_open: is_summary.then(|| open_rollouts(self)),
            ended_at: self.ended_at,
            reason: self.reason.as_ref().map(Cow::Borrowed),
            details: Cow::Borrowed(&self.details),
            changed: self.changed,
        };
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Run {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Run, D::Error> {
        let stored = StoredRun::deserialize(deserializer)?;
        let mut run = Run {
            id: stored.id,
            team: stored.team,
            repository: stored.repository,
            origin: stored.origin.into_owned(),
            path: stored.path.into_owned(),
            cause: stored.cause.into_owned(),
            started_by: stored.started_by.into_owned(),
            started_at: stored.started_at,
            inputs: stored.inputs.into_owned(),
            priority: stored.priority,
            no_cache: stored.no_cache,
            trace: stored.trace,
            retry_of: stored.retry_of,
            after: stored.after,
            stores_stages: stored.stages.is_some(),
            stages: stored.stages.map(Cow::into_owned).unwrap_or_default(),
            pipeline: stored.pipeline,
            subject: stored.subject.map(Cow::into_owned),
            author: stored.author.map(Cow::into_owned),
            tasks: stored.tasks.into_owned(),
            rollouts: stored.rollouts.into_owned(),
            ending: stored.ending,
            ended_at: stored.ended_at,
            reason: stored.reason.map(Cow::into_owned),
            details: stored.details.into_owned(),
            changed: stored.changed,
        };
        if !run.stores_stages {
            let missing_phase = || serde::de::Error::missing_field("phase");
            let summary = StageSummary {
                phase: stored.phase.ok_or_else(missing_phase)?,
                tree: stored.tree.flatten(),
                image: stored.baked.flatten().map(Cow::into_owned),
                version: stored.version.flatten(),
                open_rollouts: stored.fleets_open.unwrap_or(0),
            };
            summary.expand(&mut run);
        }
        Ok(run)
    }
}

/// What cluster versions 1 to 3 store of a run's stages.
struct StageSummary {
    phase: RunPhase,
    tree: Option<Digest>,
    image: Option<BakedImage>,
    version: Option<VersionRef>,
    open_rollouts: usize,
}

impl StageSummary {
    /// Rebuilds the stages. Those of an open run are exactly what they were. A run that has ended
    /// does not tell which stage was running, nor whether its tests passed unless it published.
    fn expand(self, run: &mut Run) {
        run.stages = stage::plan_stages(run.pipeline.as_deref(), false);
        if let Some(tree) = self.tree {
            run.supply(&StageKind::Source, StageOutput::Tree(tree));
        }
        if let Some(image) = self.image {
            run.supply(&StageKind::Bake, StageOutput::Image(Box::new(image)));
        }
        if self.phase == RunPhase::Publishing || self.version.is_some() {
            run.supply(&StageKind::Test, StageOutput::Nothing);
        }
        if let RunPhase::Ended(ending) = self.phase {
            run.ending = Some(ending);
        }
        if let Some(version) = self.version {
            run.supply(&StageKind::Publish, StageOutput::Version(version));
            set_open_rollouts(run, self.open_rollouts);
        } else if run.ending.is_none() {
            // The running stage has the newest tasks, which one command created.
            let newest = run.tasks.last().map(|task| task.seq);
            let tasks = run.tasks.iter().filter(|task| Some(task.seq) == newest);
            if let Some(stage) = run.stages.iter_mut().find(|stage| !stage.has_ended()) {
                stage.state = StageState::Running(tasks.copied().collect());
            }
        }
    }
}

fn is_rollout(stage: &RunStage) -> bool {
    matches!(stage.kind, StageKind::Rollout(_))
}

fn open_rollouts(run: &Run) -> usize {
    let rollouts = run.stages.iter().filter(|stage| is_rollout(stage));
    rollouts.filter(|stage| stage.is_running()).count()
}

/// Ends one more rollout of a run that is stored as a summary.
pub(super) fn count_ended_rollout(run: &mut Run) {
    set_open_rollouts(run, open_rollouts(run).saturating_sub(1));
}

/// A summary counts rollouts but does not name their fleets. So that a member which has loaded the
/// run agrees with one that has not, the failed ones always come first and the open ones last.
fn set_open_rollouts(run: &mut Run, open: usize) {
    // Each failure is a line of the details, until the first becomes the run's reason.
    let failed = run.details.len() + usize::from(run.ending == Some(EndStatus::Failed));
    let total = run.stages.iter().filter(|stage| is_rollout(stage)).count();
    let rollouts = run.stages.iter_mut().filter(|stage| is_rollout(stage));
    for (position, stage) in rollouts.enumerate() {
        stage.state = if position + open >= total {
            StageState::Running(Vec::new())
        } else if position < failed {
            StageState::Failed
        } else {
            StageState::Succeeded(StageOutput::Nothing)
        };
    }
}
