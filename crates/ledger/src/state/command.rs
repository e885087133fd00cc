//! The ledger's commands.
//!
//! A command is one entry of the log's batch. Its [`Command::kind`] number is part of
//! the stored format: numbers are never reused, and an unknown one stops a member.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::audit::AuditRecord;
use oast_model::digest::Digest;
use oast_model::feature::{Feature, FeatureSet, UsesFeatures};
use oast_model::fleet::{GateReading, VersionRef};
use oast_model::ids::{ExecutionId, LeaseToken, RolloutId, RunId, Seq, TaskId};
use oast_model::names::{
    ChannelName, FleetName, ImageName, InstanceName, PipelineName, RepositoryName, SecretName,
    SetName, TeamName, WorkerName,
};
use oast_model::principal::{Principal, TeamRole};
use oast_model::priority::Priority;
use oast_model::reason::EndReason;
use oast_model::resource::{Resource, ResourceKind};
use oast_model::task::{BatchAction, RunOrigin, TaskReport};
use oast_model::time::Timestamp;
use oast_model::trace::TraceSpan;
use oast_model::units::TimeSpan;
use serde::{Deserialize, Serialize};

use super::farm::keyring::SigningKeyChange;
use super::farm::placement::PlacementChange;
use super::farm::store::StoreIdentity;
use super::fleets::execution::CommandStart;
use super::images::sharing::AudienceChange;
use super::rollouts::rollout_control::RolloutControl;
use super::rollouts::rollout_start::ByHand;
use super::sources::reference::RefLookup;
use super::teams::secret_values::{SecretUpkeep, StoreSecret};
use super::version::is_default;
use super::workers::join::JoinWorker;
use super::{PrunedRecord, RetainedKind, RetryRun, UserIdentity};

/// A command with its principal and request id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// The caller.
    pub principal: Principal,
    /// Makes a retry safe: the same id from the same principal gets the original reply.
    pub request_id: Option<String>,
    /// The command.
    pub command: Command,
}

/// A requested change to the ledger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// First command of a farm: its name and the first administrator's token.
    InitFarm {
        /// Name of the farm.
        name: String,
        /// Hash of the first administrator's token.
        admin: String,
        /// Hash of the token that workers use.
        worker: String,
    },
    /// Creates an access token.
    CreateToken {
        /// Hash of the token; the token itself is never in the log.
        hash: String,
        /// The name of its holder.
        name: String,
        /// The role that it grants.
        role: TeamRole,
        /// Restricts it to one team.
        team: Option<TeamName>,
        /// Lifetime in milliseconds from the command's time; absent: until revoked. Since cluster
        /// version 3.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
        /// The user whose team memberships set the permissions; role and team only narrow them.
        /// Since cluster version 3.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        person: Option<UserIdentity>,
    },
    /// Revokes an access token.
    RevokeToken {
        /// The name of its holder.
        name: String,
        /// Allows revoking the last administrator token. Since cluster version 3.
        #[serde(default, skip_serializing_if = "is_default")]
        force: bool,
    },
    /// Creates or changes a resource.
    ApplyResource {
        /// The complete desired resource.
        resource: Box<Resource>,
        /// The revision that the change was diffed against; 0 for a new resource, absent to accept
        /// any.
        expected: Option<u64>,
    },
    /// Removes a resource.
    DeleteResource {
        /// The resource's kind.
        kind: ResourceKind,
        /// The resource's name.
        name: String,
    },
    /// Records that a secret has a new value in a file. From cluster version 4, members propose
    /// [`Command::StoreSecret`] instead.
    SetSecret {
        /// The owning team.
        team: TeamName,
        /// The secret's name.
        name: SecretName,
        /// Branch patterns whose runs receive the secret; empty: all runs; absent: unchanged. Since
        /// cluster version 3.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        branches: Option<Vec<String>>,
        /// Pipelines that get it, as `NAME` or `REPOSITORY/NAME`. Empty: all. Absent: unchanged.
        /// Requires cluster version 3.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pipelines: Option<Vec<String>>,
    },
    /// Starts a run.
    SubmitRun(SubmitRun),
    /// Cancels a run.
    CancelRun {
        /// The run.
        run: RunId,
        /// The reason.
        reason: String,
    },
    /// Reports a repository's branch heads. The first new commit starts a run, so the caller
    /// repeats the command until it returns [`CommandReply::Unchanged`].
    ObserveRefs {
        /// The repository.
        repository: RepositoryName,
        /// Branch to full commit id. Branches that are absent are left alone.
        refs: BTreeMap<String, String>,
        /// Details of the scan. Non-default values require cluster version 3.
        #[serde(default, skip_serializing_if = "is_default")]
        looked: RefLookup,
        /// The run's parent span in the reporter's trace.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        trace: Option<TraceSpan>,
    },
    /// Leases a task to a worker.
    GrantLease {
        /// The task.
        task: TaskId,
        /// The worker.
        worker: WorkerName,
        /// The worker's incarnation.
        incarnation: u64,
    },
    /// Expires a lease whose holder stopped sending heartbeats.
    ExpireLease {
        /// The lease.
        token: LeaseToken,
        /// The observation that led to the expiry.
        reason: EndReason,
    },
    /// A worker restarted, which ends the leases of its other incarnations.
    BeginIncarnation {
        /// The worker.
        worker: WorkerName,
        /// The new incarnation.
        incarnation: u64,
    },
    /// A worker's report under a lease.
    Report {
        /// The lease.
        token: LeaseToken,
        /// The report.
        report: Box<TaskReport>,
    },
    /// Starts the next batch of a rollout, or a repair of a fleet.
    BeginBatch(BeginBatch),
    /// The leader's verdict on a batch that soaked.
    JudgeBatch {
        /// The rollout.
        rollout: RolloutId,
        /// Its batch.
        batch: u32,
        /// Whether the batch passed and the rollout may continue.
        open: bool,
        /// The reason, in one sentence.
        reason: EndReason,
        /// The gate readings.
        readings: Vec<GateReading>,
        /// The batch did not pass only because a gate has no result. Since cluster version 4.
        #[serde(default, skip_serializing_if = "is_default")]
        undecided: bool,
    },
    /// Ends a rollout in which the leader found that nothing is left to do, or that nothing can be
    /// done.
    ConcludeRollout {
        /// The rollout.
        rollout: RolloutId,
        /// Pending cleanup: what could not be brought to its desired state.
        debt: Vec<String>,
        /// Instances that are protected and were left as they are.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        skipped: Vec<InstanceName>,
        /// The fleet's generation for which this was planned. Since cluster version 5.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        generation: Option<u64>,
    },
    /// Starts a rollout by hand.
    BeginRollout {
        /// The fleet.
        fleet: FleetName,
        /// The target version; absent for the previous good one.
        version: Option<VersionRef>,
        /// Further options. Since cluster version 2.
        #[serde(default, skip_serializing_if = "is_default")]
        by_hand: ByHand,
    },
    /// Aborts a rollout and rolls it back.
    AbortRollout {
        /// The rollout.
        rollout: RolloutId,
        /// A user's words as text, or the leader's code.
        reason: EndReason,
        /// The infrastructure is at fault, so the version is not barred. Since cluster version 3.
        #[serde(default, skip_serializing_if = "is_default")]
        errored: bool,
    },
    /// A cron schedule is due.
    FireCron {
        /// The pipeline.
        pipeline: PipelineName,
        /// Its team.
        team: TeamName,
        /// The time that was due.
        due: Timestamp,
    },
    /// Starts a new run that reuses a finished run's results.
    RetryRun(Box<RetryRun>),
    /// Prunes history records past their retention. Proposed by the leader.
    PruneHistory {
        /// In the order of their numbers.
        records: Vec<PrunedRecord>,
    },
    /// Creates a join token for a worker.
    CreateJoinToken {
        /// Hash of the token; the token itself is never in the log.
        hash: String,
        /// The one worker that may use it; absent for any.
        #[serde(default)]
        worker: Option<WorkerName>,
        /// How long it can be used, from the command's time, in milliseconds.
        ttl_ms: u64,
        /// The worker fleet whose machine receives it. Since cluster version 3.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fleet: Option<FleetName>,
    },
    /// Revokes an unused join token.
    RevokeJoinToken {
        /// The token's display id.
        id: String,
    },
    /// A worker joins with a token. Proposed by the member that received the request.
    JoinWorker(JoinWorker),
    /// Raises the cluster version, which enables that version's commands and behaviours. The leader
    /// proposes it when every member supports the version. A member that does not support it stops.
    RaiseVersion {
        /// The new version.
        to: u32,
    },
    /// Pins the cluster version, or lets it rise again.
    HoldVersion {
        /// Whether it is pinned.
        held: bool,
    },
    /// Revokes a layer and all layers built on it. Since cluster version 2.
    RevokeLayer {
        /// Its key or its address.
        layer: Digest,
        /// The reason.
        reason: String,
    },
    /// Pauses, resumes or approves an active rollout. This and the following commands require
    /// cluster version 2.
    SteerRollout {
        /// The rollout.
        rollout: RolloutId,
        /// The requested action.
        what: RolloutControl,
        /// Why.
        reason: String,
    },
    /// Freezes or unfreezes the start of new batches.
    Freeze {
        /// The fleet; absent for all.
        fleet: Option<FleetName>,
        /// The reason for freezing; absent to unfreeze.
        reason: Option<String>,
    },
    /// Points a channel to a version and requests rollouts on the fleets that follow it.
    MoveChannel {
        /// The image.
        image: ImageName,
        /// Its channel.
        channel: ChannelName,
        /// Number of the version; absent: the one before the last move.
        number: Option<u32>,
        /// Prevents runs from moving the channel.
        pinned: bool,
    },
    /// Blocks new builds and rollouts from a version and its derived versions.
    RevokeVersion {
        /// The version.
        version: VersionRef,
        /// The reason for revoking; absent to restore.
        reason: Option<String>,
    },
    /// Deletes an unreferenced version.
    DeleteVersion {
        /// The version.
        version: VersionRef,
        /// Leaves its gallery copies, or stops deleting them if the version is already gone. Below
        /// cluster version 4 they always stay.
        #[serde(default, skip_serializing_if = "is_default")]
        keep_copies: bool,
    },
    /// Evicts long-unused layers from the cache. Proposed by the leader.
    ForgetLayers {
        /// Their keys.
        keys: Vec<Digest>,
    },
    /// Resizes a worker scale set to match the queue. Proposed by the leader.
    ResizeSet {
        /// The fleet.
        fleet: FleetName,
        /// Its set.
        set: SetName,
        /// The fleet's generation that the leader saw.
        generation: u64,
        /// The desired number of instances.
        count: u32,
    },
    /// Starts a run like [`Command::SubmitRun`] and leases its first task to a worker that had a
    /// free slot. If that grant is rejected, the task is queued normally.
    StartRun {
        /// The run.
        submit: Box<SubmitRun>,
        /// The worker with a free slot.
        worker: WorkerName,
        /// The worker's incarnation.
        incarnation: u64,
    },
    /// Deletes a secret's record; its value is removed afterwards. This and the following commands
    /// require cluster version 3.
    DeleteSecret {
        /// The owning team.
        team: TeamName,
        /// The secret's name.
        name: SecretName,
    },
    /// Removes a worker regardless of its certificate, or readmits it.
    RemoveWorker {
        /// The worker.
        worker: WorkerName,
        /// The reason for removal; absent to readmit.
        reason: Option<String>,
    },
    /// Appends events from members to the audit log. Since cluster version 3.
    NoteAudit {
        /// The events.
        records: Vec<AuditRecord>,
    },
    /// Reserves a worker for specific teams, or clears its reservation. Since cluster version 3.
    ReserveWorker {
        /// Which.
        worker: WorkerName,
        /// The teams; empty for all.
        teams: BTreeSet<TeamName>,
    },
    /// Signs the audit log up to its newest record. Since cluster version 3.
    SealAudit {
        /// The newest record.
        number: u64,
        /// The signed envelope, in JSON.
        seal: String,
    },
    /// Prunes the oldest signed audit records. Since cluster version 3.
    TrimAudit {
        /// The records' store numbers, in order and without gaps, starting with the oldest. At most
        /// [`super::PRUNE_MAX`].
        records: Vec<u64>,
        /// The audit log number of the last record.
        last: u64,
    },
    /// Drains a worker, or undrains it if no reason is given. Since cluster version 3.
    DrainWorker {
        /// The worker.
        worker: WorkerName,
        /// The reason for draining.
        reason: Option<String>,
    },
    /// Frees a name that a team still owns. Since cluster version 3.
    ReleaseName {
        /// What it names.
        kind: RetainedKind,
        /// Which.
        name: String,
        /// Leaves the gallery copies of an image's versions. Since cluster version 5.
        #[serde(default, skip_serializing_if = "is_default")]
        keep_copies: bool,
    },
    /// Lets a worker serve a debug shell. Proposed by the leader. Since cluster version 3.
    GrantShell {
        /// The worker.
        worker: WorkerName,
        /// The run whose layers the shell shows.
        run: RunId,
        /// What the run requires of the worker. Since cluster version 4.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        scope: Option<super::ShellScope>,
    },
    /// Starts a rollout that replaces instances with new ones of the fleet's good version. Since
    /// cluster version 4.
    RestartFleet {
        /// The fleet.
        fleet: FleetName,
        /// The instances; empty for all.
        instances: BTreeSet<InstanceName>,
        /// The reason; may be empty.
        reason: String,
    },
    /// Sets a secret with its encrypted value. Since cluster version 4.
    StoreSecret(Box<StoreSecret>),
    /// Imports or re-encrypts a secret, or follows a key vault. Proposed by members. Since cluster
    /// version 4.
    MaintainSecrets(Box<SecretUpkeep>),
    /// Stores the farm's signing key. Since cluster version 4.
    SetSigningKey(Box<SigningKeyChange>),
    /// Frees a user name from its provider account, and ends that account's sessions. Since cluster
    /// version 4.
    ReleaseUser {
        /// The user's name.
        name: String,
    },
    /// Deletes a channel that no fleet follows. Since cluster version 4.
    DeleteChannel {
        /// The image.
        image: ImageName,
        /// Its channel.
        channel: ChannelName,
    },
    /// Records the farm's shared folders. The leader does so once; only a farm administrator
    /// replaces the record. Members below cluster version 4 never receive it.
    RecordStore {
        /// The ids that the folders carry.
        identity: StoreIdentity,
    },
    /// Deletes versions that their image's rule does not keep and that no instance runs. Those that
    /// are in use again are skipped. Proposed by the leader. Since cluster version 4.
    ExpireVersions {
        /// The image.
        image: ImageName,
        /// The versions' numbers; at most [`super::EXPIRE_MAX`].
        numbers: BTreeSet<u32>,
    },
    /// Records that a worker with an Azure gallery has connected. Proposed by the leader. Since
    /// cluster version 4.
    RecordGallery,
    /// Changes a resource like [`Command::ApplyResource`], but keeps a fleet's changed settings for
    /// its next version. Since cluster version 4.
    ApplyHeld {
        /// The complete desired resource.
        resource: Box<Resource>,
        /// As in [`Command::ApplyResource`].
        expected: Option<u64>,
    },
    /// Deletes a secret of a fleet. Since cluster version 4.
    DeleteFleetSecret {
        /// The fleet.
        fleet: FleetName,
        /// The secret's name.
        name: SecretName,
    },
    /// Resizes a fleet with `scale`. Proposed by the leader. Since cluster version 4, so no member of
    /// an earlier version receives it.
    ScaleFleet(Box<super::ScaleFleet>),
    /// Runs a hook, a job or a user's command in a temporary instance. Since cluster version 4.
    StartCommand {
        /// The fleet.
        fleet: FleetName,
        /// What to run, and why.
        start: CommandStart,
    },
    /// Stops such a command by deleting its instance. Since cluster version 4.
    CancelCommand {
        /// The fleet.
        fleet: FleetName,
        /// Its execution.
        execution: ExecutionId,
        /// The reason; may be empty.
        reason: String,
    },
    /// Changes which other teams may use an image. Since cluster version 4.
    ShareImage {
        /// The image.
        image: ImageName,
        /// The grants to add or end.
        change: AudienceChange,
    },
    /// Scans a published version again. The leader's proposal has an effect only if the rescan is
    /// due. Members below cluster version 4 never receive it.
    StartRescan {
        /// The version.
        version: VersionRef,
    },
    /// Reports a change of a repository's tags or pull requests. Proposed by members. Members below
    /// cluster version 4 never receive it.
    ObserveOtherRefs(Box<super::OtherRefsReport>),
    /// Renames a team, or moves objects to another. Members below cluster version 4 never receive it.
    Reorganize(super::Reorganization),
    /// Lets the run of a fork's commit start. Members below cluster version 4 never receive it.
    PermitRun {
        /// The run.
        run: RunId,
    },
    /// Moves or drops the position of an export. Members below cluster version 4 never receive it.
    ChangeExport {
        /// The destination.
        target: oast_model::export::ExportTarget,
        /// What happens to its position.
        change: super::ExportChange,
    },
    /// Records what became of entries of the outbox. Proposed by the leader. Members below cluster
    /// version 4 never receive it.
    RecordDeliveries {
        /// At most [`super::DELIVERIES_MAX`].
        results: Vec<super::DeliveryResult>,
    },
    /// Records the store's account, or takes a step of its migration there. Members below cluster
    /// version 4 never receive it.
    PlaceStore(PlacementChange),
    /// Changes a hosted repository that is not in a folder. Proposed by members. Members below
    /// cluster version 4 never receive it.
    ChangeHosted(Box<super::HostedChange>),
    /// Writes or removes an Azure cleanup record that is not in a folder. Proposed by members.
    /// Members below cluster version 4 never receive it.
    WriteCleanup(super::CleanupWrite),
    /// Records a worker's region and labels. Proposed by the leader. Members below cluster version 4
    /// never receive it.
    LocateWorker {
        /// The worker.
        worker: WorkerName,
        /// The incarnation that announced them.
        incarnation: u64,
        /// What it announced.
        site: oast_model::site::WorkerSite,
    },
    /// Changes one member of a team. Members below cluster version 4 never receive it.
    ChangeMember(super::TeamMemberChange),
    /// Records that access tokens were just used. Proposed by members. Members below cluster
    /// version 4 never receive it.
    RecordTokenUse {
        /// Their hashes; at most [`super::TOKEN_USES_MAX`].
        hashes: BTreeSet<String>,
    },
    /// Removes a resource if it still has the team and revision that were shown. Members below
    /// cluster version 4 never receive it.
    PruneResource(super::PruneTarget),
    /// The leader cannot judge a soaking batch, or can do so again. Members below cluster version 5
    /// never receive it.
    InterruptSoak {
        /// The rollout.
        rollout: RolloutId,
        /// Its batch.
        batch: u32,
        /// False ends an interruption and starts the soak again, or else confirms the soak.
        ongoing: bool,
    },
    /// A fleet that others follow with `after` has stopped or started being healthy, or still is.
    /// Members below cluster version 5 never receive it.
    RecordHealth {
        /// The fleet.
        fleet: FleetName,
        /// Whether its time counts from now on.
        healthy: bool,
    },
    /// Ends the hold after a restore, for one fleet or the farm. Members below cluster version 5 never
    /// receive it.
    DecideRestore(super::RestoreDecision),
    /// Fleets have failed or recovered. A team gets one message about those in the same state. Members
    /// below cluster version 5 never receive it.
    RecordIncidents {
        /// At most [`super::INCIDENT_CHANGES_MAX`].
        changes: Vec<super::IncidentChange>,
    },
}

/// Starts a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmitRun {
    /// The owning team.
    pub team: TeamName,
    /// The repository that it came from, when the farm knows one.
    pub repository: Option<RepositoryName>,
    /// The source of the files.
    pub origin: RunOrigin,
    /// The path of the pipeline file in the source.
    pub path: String,
    /// Why it was started, in a few words.
    pub cause: String,
    /// Values for the pipeline's inputs.
    pub inputs: BTreeMap<String, String>,
    /// The run's priority; absent for the pipeline's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// Runs every step without the cache.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_cache: bool,
    /// The parent span in the submitter's trace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceSpan>,
}

/// A batch proposed by the planner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginBatch {
    /// The fleet.
    pub fleet: FleetName,
    /// The fleet's generation that the planner saw.
    pub generation: u64,
    /// The rollout; none for a repair.
    pub rollout: Option<RolloutId>,
    /// Every instance by name.
    pub instances: Vec<InstanceName>,
    /// The action to apply to them.
    pub action: BatchAction,
    /// The fleet's instances that the leader currently sees out of service, including the batch's
    /// own.
    pub unavailable: Vec<InstanceName>,
    /// Further parameters.
    #[serde(default, skip_serializing_if = "is_default")]
    pub terms: BatchTerms,
}

/// A batch's further parameters. Non-default values require cluster version 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchTerms {
    /// The batch is a canary step after the first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub canary: bool,
    /// Its instances stay out of rotation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// How long it must stay healthy; `None` uses the strategy's soak time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub soak: Option<TimeSpan>,
    /// Number of surge instances observed in service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub spare: u32,
    /// The policy's windows, evaluated with the leader's clock.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<GateReading>,
    /// See [`oast_model::task::BatchOrder::replaces`]. Since cluster version 4.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replaces: BTreeMap<InstanceName, u32>,
    /// The last command that the plan of a repair took into account. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_at: Option<Seq>,
}

/// The number of [`Command::SubmitRun`].
const SUBMIT_RUN: u32 = 7;
/// The number of [`Command::SetSecret`].
const SET_SECRET: u32 = 6;

impl Command {
    /// The kind under which the request id is stored. A retried submission may find a free worker
    /// and so arrive as another kind.
    pub(super) const fn idempotency_kind(&self) -> u32 {
        match self {
            Command::StartRun { .. } => SUBMIT_RUN,
            // The cluster version may rise between two attempts.
            Command::StoreSecret(_) => SET_SECRET,
            other => other.kind(),
        }
    }

    /// The number of this kind in the stored format.
    pub const fn kind(&self) -> u32 {
        match self {
            Command::InitFarm { .. } => 1,
            Command::CreateToken { .. } => 2,
            Command::RevokeToken { .. } => 3,
            Command::ApplyResource { .. } => 4,
            Command::DeleteResource { .. } => 5,
            Command::SetSecret { .. } => SET_SECRET,
            Command::SubmitRun(_) => SUBMIT_RUN,
            Command::CancelRun { .. } => 8,
            Command::ObserveRefs { .. } => 9,
            Command::GrantLease { .. } => 10,
            Command::ExpireLease { .. } => 11,
            Command::BeginIncarnation { .. } => 12,
            Command::Report { .. } => 13,
            Command::BeginBatch(_) => 14,
            Command::JudgeBatch { .. } => 15,
            Command::ConcludeRollout { .. } => 16,
            Command::BeginRollout { .. } => 17,
            Command::AbortRollout { .. } => 18,
            Command::FireCron { .. } => 19,
            Command::RetryRun(_) => 20,
            Command::PruneHistory { .. } => 21,
            Command::CreateJoinToken { .. } => 22,
            Command::RevokeJoinToken { .. } => 23,
            Command::JoinWorker(_) => 24,
            Command::RaiseVersion { .. } => 25,
            Command::HoldVersion { .. } => 26,
            Command::RevokeLayer { .. } => 27,
            Command::SteerRollout { .. } => 28,
            Command::Freeze { .. } => 29,
            Command::MoveChannel { .. } => 30,
            Command::RevokeVersion { .. } => 31,
            Command::DeleteVersion { .. } => 32,
            Command::ForgetLayers { .. } => 33,
            Command::ResizeSet { .. } => 34,
            Command::StartRun { .. } => 35,
            Command::DeleteSecret { .. } => 36,
            Command::RemoveWorker { .. } => 37,
            Command::NoteAudit { .. } => 38,
            Command::SealAudit { .. } => 39,
            Command::ReserveWorker { .. } => 40,
            Command::TrimAudit { .. } => 41,
            Command::DrainWorker { .. } => 42,
            Command::ReleaseName { .. } => 43,
            Command::GrantShell { .. } => 44,
            Command::RestartFleet { .. } => 45,
            Command::StoreSecret(_) => 46,
            Command::MaintainSecrets(_) => 47,
            Command::SetSigningKey(_) => 48,
            Command::ReleaseUser { .. } => 49,
            Command::DeleteChannel { .. } => 50,
            Command::RecordStore { .. } => 51,
            Command::ExpireVersions { .. } => 52,
            Command::RecordGallery => 53,
            Command::ApplyHeld { .. } => 54,
            Command::DeleteFleetSecret { .. } => 55,
            Command::ScaleFleet(_) => 56,
            Command::StartCommand { .. } => 57,
            Command::CancelCommand { .. } => 58,
            Command::ShareImage { .. } => 59,
            Command::StartRescan { .. } => 60,
            Command::ObserveOtherRefs(_) => 61,
            Command::PermitRun { .. } => 62,
            Command::RecordDeliveries { .. } => 63,
            Command::PlaceStore(_) => 64,
            Command::ChangeHosted(_) => 65,
            Command::WriteCleanup(_) => 66,
            Command::ChangeExport { .. } => 67,
            Command::LocateWorker { .. } => 68,
            Command::ChangeMember(_) => 69,
            Command::RecordTokenUse { .. } => 70,
            Command::PruneResource(_) => 71,
            Command::Reorganize(_) => 72,
            Command::InterruptSoak { .. } => 73,
            Command::RecordHealth { .. } => 74,
            Command::DecideRestore(_) => 75,
            Command::RecordIncidents { .. } => 76,
        }
    }

    /// The features of the command's fields, as far as they are newer than its kind.
    pub(super) fn features(&self) -> FeatureSet {
        let feature = match self {
            Command::ApplyResource { resource, .. } | Command::ApplyHeld { resource, .. } => {
                return resource.features();
            }
            Command::ExpireLease {
                reason: EndReason::Code(_),
                ..
            }
            | Command::JudgeBatch {
                reason: EndReason::Code(_),
                ..
            }
            | Command::AbortRollout {
                reason: EndReason::Code(_),
                ..
            } => Feature::ReasonCodes,
            Command::ObserveRefs { looked, .. }
                if matches!(looked.poll_error, Some(EndReason::Code(_))) =>
            {
                Feature::ReasonCodes
            }
            Command::AbortRollout { errored: true, .. } => Feature::ErroredRollouts,
            Command::BeginRollout { by_hand, .. } if by_hand.override_reason.is_some() => {
                Feature::FleetPolicies
            }
            Command::JudgeBatch {
                undecided: true, ..
            } => Feature::BatchFaults,
            Command::ReleaseName {
                keep_copies: true, ..
            } => Feature::StoredDefaults,
            Command::ReleaseName {
                kind: RetainedKind::Fleet,
                ..
            } => Feature::FleetTeardown,
            Command::BeginRollout { by_hand, .. } if !by_hand.reason.is_empty() => {
                Feature::ImmediateRollbacks
            }
            Command::BeginRollout { by_hand, .. } if by_hand.rollback => Feature::ExplicitRollbacks,
            Command::BeginRollout { by_hand, .. } if !is_default(by_hand) => {
                Feature::RolloutSteering
            }
            Command::BeginBatch(begin) if begin.terms.planned_at.is_some() => Feature::MoveKinds,
            Command::BeginBatch(begin) if !begin.terms.replaces.is_empty() => {
                Feature::InstanceReplacement
            }
            Command::BeginBatch(begin)
                if matches!(begin.action, BatchAction::Hold | BatchAction::Remove)
                    || !is_default(&begin.terms) =>
            {
                Feature::RolloutSteering
            }
            Command::ConcludeRollout { skipped, .. } if !skipped.is_empty() => {
                Feature::RolloutSteering
            }
            Command::ObserveRefs { looked, .. } if looked.needs_default_branches() => {
                Feature::DefaultBranches
            }
            Command::ObserveRefs { looked, .. } if !is_default(looked) => Feature::RefLookups,
            Command::CreateJoinToken { fleet: Some(_), .. } => Feature::FleetJoinTokens,
            Command::CreateToken {
                person: Some(person),
                ..
            } if person.account.is_some() => Feature::UserBindings,
            Command::CreateToken { ttl_ms, person, .. } if ttl_ms.is_some() || person.is_some() => {
                Feature::TokenExpiry
            }
            Command::DeleteVersion {
                keep_copies: true, ..
            } => Feature::VersionExpiry,
            Command::SteerRollout {
                what: RolloutControl::SkipHook,
                ..
            } => Feature::FleetCommands,
            Command::ShareImage { .. } => Feature::SharedImages,
            Command::GrantShell { scope: Some(_), .. } => Feature::Placement,
            Command::SubmitRun(submit) => return submit.origin.features(),
            Command::StartRun { submit, .. } => return submit.origin.features(),
            Command::RetryRun(retry) => return retry.submit.origin.features(),
            Command::RevokeToken { force: true, .. } => Feature::LastTokenGuard,
            Command::SetSecret {
                branches,
                pipelines,
                ..
            } if branches.is_some() || pipelines.is_some() => Feature::SecretLimits,
            _ => return FeatureSet::EMPTY,
        };
        FeatureSet::from_iter([feature])
    }

    /// The team that the command affects, for commands that can be sent on a team's behalf.
    pub(super) fn team(&self) -> Option<&TeamName> {
        match self {
            Command::SubmitRun(submit) => Some(&submit.team),
            Command::StartRun { submit, .. } => Some(&submit.team),
            Command::RetryRun(retry) => Some(&retry.submit.team),
            Command::SetSecret { team, .. } | Command::DeleteSecret { team, .. } => Some(team),
            Command::StoreSecret(secret) => Some(secret.team()),
            _ => None,
        }
    }

    /// The command's submission, if it has one.
    pub fn submission(&self) -> Option<&SubmitRun> {
        match self {
            Command::SubmitRun(submit) => Some(submit),
            Command::StartRun { submit, .. } => Some(submit),
            _ => None,
        }
    }

    /// The highest kind that this binary knows.
    pub const LAST_KIND: u32 = 76;
}

/// An immutable record of finished work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryRecord {
    /// The command that moved it to the history.
    pub seq: Seq,
    /// `r` for a run, `o` for a rollout.
    pub kind: u8,
    /// The sequence in its id.
    pub id: Seq,
    /// Encoded [`super::RunRecord`] or [`super::RolloutRecord`].
    pub bytes: Vec<u8>,
}
