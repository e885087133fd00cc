//! The stages of a run, and the list that a pipeline asks for.
//!
//! ```text
//! source -> bake -> [test] -> publish -> first fleet -+-> a parallel fleet ---+-> last fleet
//!                                                     '-> another of those ---'
//! ```
//!
//! A stage starts when all of its predecessors have succeeded. Below cluster version 4, all fleets
//! follow the publish stage.

use oast_model::azure::route::FastCopies;
use oast_model::bake::BakedImage;
use oast_model::digest::Digest;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, TaskId};
use oast_model::names::FleetName;
use oast_model::pipeline::{Pipeline, RolloutSpec};
use oast_model::reason::{EndReason, ReasonCode};
use serde::{Deserialize, Serialize};

use super::RunPhase;

/// One part of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStage {
    /// What it does.
    pub kind: StageKind,
    /// The positions of its predecessors in the run's list. All are before its own.
    pub after: Vec<usize>,
    /// Its progress, with the output once it has succeeded.
    pub state: StageState,
    /// The rollout of a fleet's stage, once it has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutId>,
    /// Why a fleet's stage failed or was skipped, or a remark on its rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<EndReason>,
    /// The fast copies that the tasks of the publish stage have reported so far.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<FastCopies>,
}

/// What a stage does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageKind {
    /// Stores the source tree and reads the pipeline, which determines the other stages.
    Source,
    /// Builds the image.
    Bake,
    /// Tests the image, and adds the scanners' reports to it.
    Test,
    /// Copies the image to its regions and numbers the version.
    Publish,
    /// Rolls the version out to a fleet.
    Rollout(FleetName),
    /// Completes the full replicas and moves the channel. It is appended if the publish stage ends
    /// with fast copies, and runs beside the rollouts.
    Replicate,
}

impl StageKind {
    /// The phase of a run that is at this stage.
    pub(super) const fn phase(&self) -> RunPhase {
        match self {
            StageKind::Source => RunPhase::Source,
            StageKind::Bake => RunPhase::Baking,
            StageKind::Test => RunPhase::Testing,
            StageKind::Publish | StageKind::Replicate => RunPhase::Publishing,
            StageKind::Rollout(_) => RunPhase::RollingOut,
        }
    }
}

/// The progress of a stage. The stages of a run that has ended stay as they were.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageState {
    /// It has not started.
    Pending,
    /// It succeeds when these tasks have. A rollout has none, because its fleet owns its batches.
    Running(Vec<TaskId>),
    /// It succeeded with this output.
    Succeeded(StageOutput),
    /// It failed, while stages that do not depend on it continue.
    Failed,
    /// It never starts, because a stage before it failed.
    Skipped,
}

/// What a stage leaves for its successors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageOutput {
    /// The stage only checks or changes something.
    Nothing,
    /// A source tree in the artifact store.
    Tree(Digest),
    /// An image that is not published yet.
    Image(Box<BakedImage>),
    /// A published version.
    Version(VersionRef),
}

impl RunStage {
    pub(super) fn pending(kind: StageKind, after: &[usize]) -> RunStage {
        RunStage {
            kind,
            after: after.to_vec(),
            state: StageState::Pending,
            rollout: None,
            reason: None,
            copies: Vec::new(),
        }
    }

    /// Whether the stage has succeeded, failed or was skipped.
    pub const fn has_ended(&self) -> bool {
        match self.state {
            StageState::Pending | StageState::Running(_) => false,
            StageState::Succeeded(_) | StageState::Failed | StageState::Skipped => true,
        }
    }

    /// Whether the stage has started and not ended.
    pub const fn is_running(&self) -> bool {
        matches!(self.state, StageState::Running(_))
    }

    /// The output, if the stage has succeeded.
    pub const fn output(&self) -> Option<&StageOutput> {
        match &self.state {
            StageState::Succeeded(output) => Some(output),
            StageState::Pending
            | StageState::Running(_)
            | StageState::Failed
            | StageState::Skipped => None,
        }
    }
}

/// The stages of a run, all pending. Until the pipeline is read, there is only the source.
pub(super) fn plan_stages(pipeline: Option<&Pipeline>, is_ordered: bool) -> Vec<RunStage> {
    let mut stages = Vec::new();
    let mut add = |kind: StageKind, after: &[usize]| {
        stages.push(RunStage::pending(kind, after));
        stages.len() - 1
    };
    let source = add(StageKind::Source, &[]);
    if let Some(pipeline) = pipeline {
        let mut image = add(StageKind::Bake, &[source]);
        if !pipeline.test.is_empty() {
            image = add(StageKind::Test, &[image]);
        }
        let mut previous = vec![add(StageKind::Publish, &[image])];
        let together = |a: &RolloutSpec, b: &RolloutSpec| !is_ordered || (a.parallel && b.parallel);
        for group in pipeline.rollout.chunk_by(together) {
            let fleets = group.iter().map(|rollout| rollout.fleet.clone());
            previous = fleets
                .map(|fleet| add(StageKind::Rollout(fleet), &previous))
                .collect();
        }
    }
    stages
}

/// The positions of the pending stages whose predecessors have all succeeded.
pub(super) fn ready_stages(stages: &[RunStage]) -> Vec<usize> {
    let has_succeeded = |position: &usize| stages[*position].output().is_some();
    let is_ready = |position: &usize| {
        let stage = &stages[*position];
        stage.state == StageState::Pending && stage.after.iter().all(has_succeeded)
    };
    (0..stages.len()).filter(is_ready).collect()
}

/// Skips every stage that depends on the failed rollout to this fleet.
pub(super) fn skip_after(stages: &mut [RunStage], reason: &ReasonCode) {
    for position in 0..stages.len() {
        let is_lost = |before: &usize| {
            matches!(
                stages[*before].state,
                StageState::Failed | StageState::Skipped
            )
        };
        let stage = &stages[position];
        if stage.state == StageState::Pending && stage.after.iter().any(is_lost) {
            stages[position].state = StageState::Skipped;
            stages[position].reason = Some(reason.clone().into());
        }
    }
}
