//! Tasks, the unit of scheduling and leasing, and their reports.
//!
//! The ledger stores a [`Task`] with its attempts. A worker receives a self-contained
//! [`TaskAssignment`] and responds with [`TaskReport`]s under the lease's token.

mod command;
mod kind;
mod origin;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::bake::{BakedImage, CachedLayer};
use crate::digest::Digest;
use crate::feature::FeatureSet;
use crate::fleet::{GateReading, VersionRef};
use crate::ids::{LeaseToken, RolloutId, RunId, TaskId};
use crate::names::{
    ChannelName, FleetName, ImageName, InstanceName, SecretName, TeamName, WorkerName, scoped,
};
use crate::pipeline::{BakeSpec, ImagePins, Pipeline, StageName, StartConditions};
use crate::reason::EndReason;
use crate::release::{ReleaseRef, SettingsRevision};
use crate::shared::SharedValue;
use crate::time::Timestamp;
use crate::trace::TraceSpan;
pub use command::{
    CommandEnd, CommandOrder, CommandStage, CommandTask, FailedExit, InstanceCommand,
    command_log_folder,
};
pub use kind::{
    KINDS, KindPolicy, LeaseClass, SecretAccess, TaskKind, TaskLocality, WorkKind, WorkOrder,
    WorkOutput,
};
pub use origin::{
    MERGE_QUEUE_PREFIX, PullRequestHead, RunOrigin, RunRef, includes_ref, pull_request_label,
    tag_label,
};

/// Maximum attempts that may end in an infrastructure error.
pub const ERRORED_ATTEMPTS_MAX: usize = 5;
/// Maximum attempts of any kind before the task is abandoned.
pub const ATTEMPTS_MAX: usize = 50;

/// What a batch does to its instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BatchAction {
    /// Brings each instance to this version, creating it when missing.
    Deploy(VersionRef),
    /// Restarts each instance on its current version.
    Restart,
    /// Takes each instance out of rotation and lets it stand by.
    Hold,
    /// Takes each instance out of rotation and deletes it.
    Remove,
}

/// A batch as `BeginBatch` recorded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchOrder {
    /// The fleet that owns the instances.
    pub fleet: FleetName,
    /// The fleet's generation for which this was decided.
    pub generation: u64,
    /// Every instance by name.
    pub instances: Vec<InstanceName>,
    /// The action to apply to them.
    pub action: BatchAction,
    /// The batch's index in the rollout; `None` for a repair.
    pub batch: Option<u32>,
    /// The deployed instances stay out of rotation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// Instances that are replaced although they run the version already, each with its number of
    /// earlier replacements. Another number shows that an earlier attempt has replaced it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replaces: BTreeMap<InstanceName, u32>,
    /// The settings that a deployment delivers.
    #[serde(default, skip_serializing_if = "SettingsRevision::is_none")]
    pub revision: SettingsRevision,
}

impl BatchOrder {
    /// The release that it deploys, if it deploys one.
    pub fn release(&self) -> Option<ReleaseRef> {
        match &self.action {
            BatchAction::Deploy(version) => Some(self.revision.of(version)),
            BatchAction::Restart | BatchAction::Hold | BatchAction::Remove => None,
        }
    }

    /// Whether it deletes the fleet's scale sets with all their instances. That is a removal that
    /// names no instance, which a worker of an earlier version reports as done.
    pub fn is_teardown(&self) -> bool {
        self.action == BatchAction::Remove && self.instances.is_empty()
    }
}

/// Those of a batch's instances that belong to an earlier, failed batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedInstances {
    /// The rollout of the failed batch.
    pub rollout: RolloutId,
    /// The instances. A removal names all of its own, which failed unless they run `good`.
    pub instances: std::collections::BTreeSet<InstanceName>,
    /// The fleet's good release.
    pub good: Option<ReleaseRef>,
}

/// The owner of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskOwner {
    /// A run.
    Run(RunId),
    /// A rollout.
    Rollout(RolloutId),
    /// A fleet that is repaired.
    Fleet(FleetName),
    /// A deleted version whose copies are still in a gallery. Since cluster version 4.
    DeletedVersion(VersionRef),
    /// An execution of this fleet. Since [`crate::feature::Feature::FleetCommands`].
    Command(FleetName),
    /// A published version that is scanned again. Since [`crate::feature::Feature::Rescans`].
    Rescan(VersionRef),
}

/// Identifies the gallery copies of a deleted version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRemoval {
    /// The version.
    pub version: VersionRef,
    /// The run that built it, after which its copies are named.
    pub run: RunId,
    /// The digest of its disk, which its copies carry in a tag.
    pub disk: Digest,
    /// How many series of attempts have failed.
    pub pauses: u32,
}

/// The phase of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskPhase {
    /// Waiting for a worker, not before the given time.
    Ready {
        /// Earliest start; after an error it is in the future.
        not_before: Timestamp,
    },
    /// A worker holds its lease.
    Leased {
        /// The lease.
        token: LeaseToken,
    },
    /// The task has ended.
    Ended {
        /// The outcome.
        ending: EndStatus,
    },
}

/// The outcome shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndStatus {
    /// The work succeeded.
    Succeeded,
    /// The recipe, the code or the image is at fault. The work is not retried.
    Failed,
    /// An infrastructure error.
    Errored,
    /// The work was cancelled.
    Cancelled,
    /// There was nothing to do.
    Skipped,
}

/// One lease of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptRecord {
    /// Its fencing token.
    pub token: LeaseToken,
    /// The worker that held it.
    pub worker: WorkerName,
    /// The worker's incarnation.
    pub incarnation: u64,
    /// When it was granted.
    pub granted_at: Timestamp,
    /// When and how it ended.
    pub ended: Option<(Timestamp, EndReason)>,
    /// The attempt ended with an infrastructure error.
    pub errored: bool,
    /// The delay that an outside service requested of it. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<Duration>,
}

/// A bake's step, as the ledger records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRecord {
    /// The title shown to users.
    pub title: String,
    /// Its phase.
    pub phase: StepPhase,
    /// The version that the step starts from or copies from. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<VersionRef>,
    /// The build stage that it belongs to; `None` for the image. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<StageName>,
    /// When it last started, or was found in the cache. Only in bakes with stages, whose steps overlap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
}

impl StepRecord {
    /// The layer of a finished step.
    pub fn layer(&self) -> Option<&CachedLayer> {
        match &self.phase {
            StepPhase::Done { layer, .. } => Some(&**layer),
            _ => None,
        }
    }
}

/// The phase of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepPhase {
    /// Not started, or its attempt ended before it finished.
    Pending,
    /// In progress.
    Running {
        /// The lease under which it runs.
        token: LeaseToken,
        /// Its start time.
        since: Timestamp,
    },
    /// Finished and durable. It never starts again.
    Done {
        /// The lease under which it was done.
        token: LeaseToken,
        /// Its result.
        layer: SharedValue<CachedLayer>,
        /// The result came from the cache.
        cached: bool,
        /// How long it took, in milliseconds.
        took_ms: u64,
    },
    /// The attempt ended during this step. The step restarts unless the task has ended. Since
    /// cluster version 3.
    Stopped {
        /// The lease under which it was running.
        token: LeaseToken,
        /// How long it ran, in milliseconds.
        took_ms: u64,
    },
}

/// A unit of work that is completed once, by any worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Its id.
    pub id: TaskId,
    /// Its owner.
    pub owner: TaskOwner,
    /// The team whose share it uses.
    pub team: TeamName,
    /// What it does.
    pub kind: TaskKind,
    /// Its phase.
    pub phase: TaskPhase,
    /// When it was created.
    pub created_at: Timestamp,
    /// When it ended.
    pub ended_at: Option<Timestamp>,
    /// Higher goes first.
    pub priority: u8,
    /// Each lease it had, oldest first.
    pub attempts: Vec<AttemptRecord>,
    /// A bake's steps by number: each stage's base and steps, then the image's.
    pub steps: Vec<StepRecord>,
    /// The reason for its outcome.
    pub reason: Option<EndReason>,
    /// Features that its Repository or an earlier attempt needs, besides those of the task's inputs.
    #[serde(default, skip_serializing_if = "FeatureSet::is_empty")]
    pub needs: FeatureSet,
    /// The digests of a bake's registry images.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pins: ImagePins,
}

impl Task {
    /// The live lease.
    pub fn token(&self) -> Option<LeaseToken> {
        match self.phase {
            TaskPhase::Leased { token } => Some(token),
            _ => None,
        }
    }

    /// Whether the task has ended.
    pub fn ended(&self) -> bool {
        matches!(self.phase, TaskPhase::Ended { .. })
    }

    /// Whether it is a bake with stages.
    pub fn has_stages(&self) -> bool {
        self.steps.first().is_some_and(|step| step.stage.is_some())
    }

    /// The layers of all finished steps, in the order of their numbers.
    pub fn finished_layers(&self) -> impl DoubleEndedIterator<Item = &CachedLayer> {
        self.steps.iter().filter_map(StepRecord::layer)
    }

    /// The layers of the finished steps of one stage, or of the image, the base first.
    pub fn finished_in<'t>(
        &'t self,
        stage: Option<&'t StageName>,
    ) -> impl Iterator<Item = &'t CachedLayer> {
        let own = self.steps.iter();
        let own = own.filter(move |step| step.stage.as_ref() == stage);
        own.map_while(StepRecord::layer)
    }
}

/// A task with everything its worker needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskAssignment {
    /// The task.
    pub task: TaskId,
    /// The lease.
    pub token: LeaseToken,
    /// Counts from 1.
    pub attempt: u32,
    /// The run it belongs to, for logs; batches log under their rollout's run.
    pub run: Option<RunId>,
    /// The owning team.
    pub team: TeamName,
    /// Replaces the team's name in cache keys and cloud resources, if a deleted team had that name,
    /// the team was renamed, or the task's fleet was moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_owner: Option<String>,
    /// The team's former names, which files and the worker's settings may still use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_teams: Vec<TeamName>,
    /// What to do.
    pub work: WorkOrder,
    /// Values of the secrets that the work names. Never in the ledger; added by the
    /// leader when it sends the assignment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
    /// The task's trace span.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceSpan>,
    /// The worker is reserved, so its reports must prove that it has the artifacts that they name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_proof: bool,
    /// The task belongs to a pull request, so it uses another package cache than branches do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pull_request: bool,
    /// A secret in a layer, a failed unit and a missing agent are errors. For older images they are
    /// warnings. A source task has no image yet, and is strict from cluster version 4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_strict: bool,
    /// The worker reports a rate limit instead of waiting it out, which would hold its slot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub defers_delays: bool,
    /// For each of the work's secrets, a text that changes whenever its value is set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secret_versions: BTreeMap<SecretName, String>,
    /// The farm's id, which tells its cloud resources from those of another farm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub farm: Option<String>,
    /// The id that the farm's artifact store carries, once the ledger has recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_id: Option<String>,
    /// For a bake, what came before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Box<BakeLineage>>,
}

/// What relates a bake to the earlier ones of its pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BakeLineage {
    /// Identifies the repository and pipeline within the team. They own the steps' caches.
    pub pipeline: String,
    /// The images that the bake may replace in its channel, oldest first: the channel's version, or
    /// else the image's newest, and those that earlier runs have not published yet.
    pub previous: Vec<PreviousImage>,
    /// Whether an earlier run may still add to `previous`. That ends with the bake's last step.
    pub is_incomplete: bool,
}

/// An image that a bake may replace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousImage {
    /// Its content.
    pub image: BakedImage,
    /// A time at which all of its layers existed.
    pub complete_at: Timestamp,
}

/// A request for a debug shell in the state before a step. It is not a task: nothing depends on it,
/// and only its output is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShellOrder {
    /// The run of the bake. The shell's output is stored with its logs.
    pub run: RunId,
    /// The user who opens the shell.
    pub by: String,
    /// The bake.
    pub bake: Box<BakeSpec>,
    /// The source tree, for a step whose script is in it.
    pub tree: Digest,
    /// The step's number in the bake, from 1.
    pub step: u16,
    /// The layer below the step.
    pub below: Digest,
}

/// An image that a recipe names by its channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedImage {
    /// The version that the channel currently points to.
    pub version: VersionRef,
    /// The channel.
    pub channel: ChannelName,
    /// Its content.
    pub image: BakedImage,
    /// The reason, if the version is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<String>,
}

impl NamedImage {
    /// Explains that a team's pipeline names a channel that it cannot use. The text does not tell
    /// whether another team has that image.
    pub fn describe_missing(team: &str, image: &ImageName, channel: &ChannelName) -> String {
        match scoped::split_team(image.as_str()) {
            (Some(owner), name) if owner != team => format!(
                "{image}@{channel}, and team {owner} shares no {name}@{channel} with team {team}; `oast image list` shows what is shared, and an administrator of {owner} can run `oast image share {image} --with {team}`"
            ),
            (_, name) => format!(
                "{name}@{channel}, and team {team} has published no image {name} in channel {channel}; publish it first"
            ),
        }
    }
}

/// A worker's progress report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskReport {
    /// A step has started.
    StepStarted {
        /// The step's index.
        step: u16,
    },
    /// A step's chunks and manifest are durable.
    StepFinished {
        /// Place of the step.
        step: u16,
        /// Its result.
        layer: CachedLayer,
        /// The result came from the cache.
        cached: bool,
        /// How long it took, in milliseconds.
        took_ms: u64,
    },
    /// The attempt has ended.
    Finished(AttemptOutcome),
    /// A bake has resolved the tags of its registry images. Since
    /// [`crate::feature::Feature::RegistryImages`].
    ImagesResolved(ImagePins),
    /// The worker has stopped a step that is not at fault, because another stage of the bake failed.
    /// Since [`crate::feature::Feature::BuildStages`].
    StepAbandoned {
        /// The step's number.
        step: u16,
    },
}

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttemptOutcome {
    /// The attempt succeeded.
    Succeeded(Box<WorkOutput>),
    /// The recipe, the code or the image is at fault.
    Failed {
        /// The reason, in one sentence.
        reason: String,
        /// One line each: diagnostics, last output lines.
        details: Vec<String>,
        /// The commit has no pipeline file, so earlier triggers no longer apply.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_file: bool,
        /// The commit that a source task fetched before it failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        commit: Option<CommitSummary>,
    },
    /// An infrastructure error.
    Errored {
        /// The reason, in one sentence.
        reason: String,
        /// Only an operator can fix it, so the task is not retried. Ignored before
        /// [`crate::feature::Feature::PermanentErrors`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_permanent: bool,
        /// A service outside the farm is unavailable, so the task may wait for it. Ignored before
        /// [`crate::feature::Feature::RetryBackoff`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_outage: bool,
        /// The delay that this service has requested.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        retry_after: Option<Duration>,
    },
    /// There is nothing to do.
    Skipped {
        /// In one sentence.
        reason: String,
        /// The pipeline's updated automatic triggers, although this push did not trigger it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        starts: Option<Box<StartConditions>>,
    },
    /// The worker returns the task without a fault, because it is draining.
    Released,
    /// The leader's replacement for an outdated worker's rejection of a pipeline file. The task
    /// goes to a worker that has these features. Since [`crate::feature::Feature::SourceHandover`].
    Outdated {
        /// The features that the worker lacks.
        missing: FeatureSet,
    },
}

impl AttemptOutcome {
    /// An infrastructure error after which the task is retried.
    pub fn errored(reason: String) -> AttemptOutcome {
        AttemptOutcome::Errored {
            reason,
            is_permanent: false,
            is_outage: false,
            retry_after: None,
        }
    }

    /// An outage of a Git host, a registry or a package mirror.
    pub fn unavailable(reason: String) -> AttemptOutcome {
        AttemptOutcome::Errored {
            reason,
            is_permanent: false,
            is_outage: true,
            retry_after: None,
        }
    }
}

/// Describes a commit for users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitSummary {
    /// The first line of its message.
    pub subject: String,
    /// Its author.
    pub author: String,
}

/// The output of a source task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceOutput {
    /// The tree in the artifact store.
    pub tree: Digest,
    /// The checked pipeline, inputs filled in.
    pub pipeline: Pipeline,
    /// First line of the commit message.
    pub subject: Option<String>,
    /// The commit's author.
    pub author: Option<String>,
    /// Gates that can never pass if the application is already running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub doubts: Vec<RolloutConcern>,
    /// One line for each value of the pipeline file that can never have an effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ineffective: Vec<String>,
    /// The commit and its ancestors, if they could be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<crate::commits::CommitGraph>,
}

/// A problem with a rollout to a fleet. It does not apply to the fleet's first rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutConcern {
    /// The fleet.
    pub fleet: FleetName,
    /// The problem, in one sentence.
    pub said: String,
}

/// The result of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchOutput {
    /// Every instance of the batch, with its version and whether it is good.
    pub instances: Vec<BatchInstance>,
    /// The gates as read before the instances took traffic.
    pub readings: Vec<GateReading>,
}

/// One instance after a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchInstance {
    /// Its name.
    pub name: InstanceName,
    /// The version that it ran before the batch, if known.
    pub before: Option<VersionRef>,
    /// Healthy, gates passed, in rotation.
    pub good: bool,
    /// Why it is not good.
    pub note: String,
}
