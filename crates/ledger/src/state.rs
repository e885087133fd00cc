//! The ledger: the replicated state of the farm, and the only way to change it.
//!
//! `apply` is a pure function of the state, the entry's `now` and the command. Every member
//! computes the same state; the leader derives its work from that state. Finished work moves from
//! the live tables to the history, so that neither a snapshot nor a decision grows with the number
//! of finished runs.
//!
//! This file holds the tables. Each domain is a folder, and its parent module says what it owns. They
//! all extend the one [`Ledger`], because a command can change several domains at once.

mod command;
mod derived;
mod dispatch;
mod dry_run;
mod earlier_form;
mod farm;
mod fleets;
mod images;
mod obstacles;
mod prune;
mod reply;
mod request;
mod resources;
mod rollouts;
mod runs;
mod sources;
mod teams;
#[cfg(test)]
mod tests;
mod version;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use oast_model::bake::CachedLayer;
use oast_model::codec::DecodeError;
use oast_model::digest::Digest;
use oast_model::export::ExportTarget;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{LeaseToken, RolloutId, RunId, Seq, TaskId};
use oast_model::meter::TeamMeter;
use oast_model::names::{
    FleetName, ImageName, PipelineName, RepositoryName, SecretName, TeamName, WorkerName,
};
use oast_model::principal::{AccessVerb, Principal, authorize_access};
use oast_model::reason::EndReason;
use oast_model::release::SettingsRevision;
use oast_model::site::WorkerSite;
use oast_model::task::Task;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::table::{RecordChange, RecordTable, StateDigest};
pub use command::{BatchTerms, BeginBatch, Command, CommandRequest, HistoryRecord, SubmitRun};
pub use farm::audit::{AUDIT, AuditHead, NOTES_MAX};
pub use farm::export::{EXPORT_HOLD, ExportChange, ExportProgress, ExportState};
pub use farm::history::{PRUNE_MAX, PrunedRecord, ROLLOUT, RUN, TeamHistory};
pub use farm::keyring::{Ciphertext, KeyChangeCause, Keyring, PublicKeyRecord, SigningKeyChange};
use farm::outbox;
pub use farm::outbox::{
    DELIVERIES_MAX, DeliveryFailure, DeliveryOutcome, DeliveryProblem, DeliveryResult,
    DestinationRecord, DestinationSpec, IncidentNotice, NOTICE_BURST, NoticeTopic,
    OutboxDestination, OutboxEntry, OutboxKey, OutboxMessage, OutboxSubject, REPEAT_AFTER,
    ReportedRollout, ReportedRun, ReportedState, RolloutStanding, TeamNotice,
};
pub use farm::placement::{MigrationPhase, PlacementChange, StoreMigration, StorePlacement};
pub use farm::restore::{
    FleetRestore, InventoryAnswer, MissingListing, RestoreDecision, RestoreHold, RestoreScan,
    SetSizes,
};
pub use farm::store::StoreIdentity;
pub use fleets::defaults::FleetDefaults;
pub use fleets::execution::{CommandExecution, CommandStart, ExecutionCause, FleetCommands};
pub use fleets::fault::{FaultReport, FaultSeverity, FleetFault};
pub use fleets::fleet_secrets::FleetSecret;
pub use fleets::incidents::{
    FleetIncidents, INCIDENT_CHANGES_MAX, IncidentChange, IncidentEvent, ReleaseChange,
};
pub use fleets::instance_access::{InstanceAuthority, TicketPurpose};
pub use fleets::job::JobState;
pub use fleets::repair_history::{RepairHistory, RepairStreak};
pub use fleets::replacement::FailedReplacement;
pub use fleets::revisions::{
    BlockedRevision, FleetReleases, PinnedSecret, RevisionRecord, RolloutSettings,
};
pub use fleets::scaling::{ScaleCause, ScaleFleet, ScalingRecord, SizeChange};
pub use images::expiry::{EXPIRE_MAX, KeepReason, KeepRule, RunningVersions};
pub(crate) use images::image::baking_worker;
pub use images::image::{
    BranchSource, ImageRecord, ImageVersion, VersionPublication, VersionSource,
};
pub use images::replica::{ReplicaState, ReplicaWait};
pub use images::rescan::{RescanState, ScanStatus};
pub use images::sharing::{AudienceChange, ImageAudience};
pub use images::unpublish::PendingRemoval;
pub use images::usage::UsageState;
pub use prune::PruneTarget;
pub use reply::{CommandRejection, CommandReply};
pub use request::{REQUEST_MEMORY, REQUESTS_MAX, RememberedReply, RequestKey};
pub use resources::{FleetRecord, FleetTarget, RanWell, RepositoryRecord, TeamRecord};
pub use rollouts::fault::BatchFault;
pub use rollouts::hook::{HookStart, HookState, HookTime, RolloutHook, RolloutHooks};
pub use rollouts::hook_history::{HookHistory, IrreversibleHook};
pub use rollouts::moves::{MoveKind, MoveRules};
pub use rollouts::policy::{FleetTrackRecord, PolicyUse, PolicyVerdict, PolicyWait};
pub use rollouts::release_choice::{SettingsChoice, SettingsIntent};
pub use rollouts::rollout::{
    BatchKind, BatchPhase, Rollout, RolloutBatch, RolloutPhase, RolloutRecord, RolloutRequest,
};
pub use rollouts::rollout_control::{ControlRecord, OperatorStamp, RolloutControl};
pub use rollouts::rollout_start::{ByHand, PlanId, WAY_BACK};
pub use rollouts::soak::SoakInterruption;
pub use rollouts::unreleased::UnreleasedLease;
pub use runs::cache::{CacheView, FORGET_MAX};
pub use runs::dependency::FailedPush;
pub use runs::input_version::RecordedPush;
pub use runs::retry::{RetryProblem, RetryRun, RetrySource};
pub use runs::revoke::Revocation;
pub use runs::run::{
    FleetProgress, Run, RunPhase, RunRecord, RunStage, StageKind, StageOutput, StageState,
};
pub use runs::shell::ShellScope;
pub use sources::hosted::{
    FIRST_HEAD, HOSTED_WRITE_TTL, HostedAction, HostedBlob, HostedChange, HostedRecord, HostedRef,
    HostedRefUpdate, LFS_BATCH_MAX, check_hosted_limits,
};
use sources::other_refs;
pub use sources::other_refs::{
    OtherRefsListing, OtherRefsReport, OtherRefsScan, RefChange, RefHead, ScanStep,
};
pub use sources::reference::{BaseState, CronState, DeletedBranch, RefLookup, RefState};
pub use sources::scan::{BRANCH_BYTES_MAX, BranchListing, BranchScan, ScanReport, overlong_branch};
pub use teams::access::{AccessToken, TOKEN_TTL_MAX, TOKEN_USES_MAX};
use teams::former_names;
pub use teams::listed::{ListedKind, ListedKinds};
pub use teams::members::{MemberAction, MemberName, TeamMemberChange};
use teams::metering;
use teams::moved_objects;
pub use teams::person::{GROUPS_MAX, UserIdentity};
pub use teams::quotas::QuotaStanding;
pub use teams::release::RetainedKind;
pub use teams::reorganize::{Reorganization, ReorganizationPlan};
pub use teams::secret_values::{
    SecretScope, SecretUpkeep, SecretVersionId, StoreSecret, VaultOrigin, VaultStatus,
};
use teams::secrets;
pub use teams::secrets::{BRANCHES_MAX, SecretRecord};
pub use teams::team_names::ScopedKind;
pub use teams::team_start::{TeamStart, name_with_id};
pub use teams::users::{ProviderAccount, USERS_MAX, UserBinding, UserRecord};
pub use version::{ForeignPosition, RestoreEra, VERSION, table_name};
pub use workers::cleanup::CleanupChange;
pub use workers::cleanup_records::CleanupWrite;
use workers::index;
pub use workers::index::{
    ConcurrencyGroup, GroupKey, QueueEntry, QueueLane, QueueOrder, QueuePosition, TaskIndex,
    TeamUsage,
};
pub use workers::join::{
    JOIN_CHAIN_MAX, JOIN_MEMORY, JOIN_TOKENS_MAX, JOIN_TTL_MAX, JoinReceipt, JoinToken, JoinWorker,
};
pub use workers::lease::Lease;
pub use workers::pool::PoolOvertime;

/// The inputs of `apply` besides the state and the command.
#[derive(Clone, Copy, Debug)]
pub struct ApplyContext {
    /// The leader's clock when it proposed the entry.
    pub now: Timestamp,
    /// The number of this command.
    pub seq: Seq,
    /// Whether the farm has [`Feature::ReasonCodes`].
    has_codes: bool,
}

impl ApplyContext {
    fn new(ledger: &Ledger, now: Timestamp, seq: Seq) -> ApplyContext {
        let has_codes = ledger.has(Feature::ReasonCodes);
        ApplyContext {
            now,
            seq,
            has_codes,
        }
    }

    /// A reason in the form that this cluster version stores. Every reason passes here before it is
    /// written to a record.
    fn stored(&self, reason: impl Into<EndReason>) -> EndReason {
        match self.has_codes {
            true => reason.into(),
            false => reason.into().into_released(),
        }
    }
}

/// The singleton record of farm-wide values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarmRecord {
    /// Its name; empty before the first command.
    pub name: String,
    /// Number of the last command.
    pub seq: Seq,
    /// Rolling hash of the history.
    pub history: Option<Digest>,
    /// Sequence of the last history record.
    pub history_seq: Seq,
    /// The cluster version; 0 before the first [`Command::RaiseVersion`].
    #[serde(default, skip_serializing_if = "version::is_default")]
    pub version: u32,
    /// Whether an operator has pinned the cluster version.
    #[serde(default, skip_serializing_if = "version::is_default")]
    pub version_held: bool,
    /// Sequence ranges issued before the last restore or forced recovery.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub eras: Vec<RestoreEra>,
    /// The start of the current epoch; zero if there was no restore.
    #[serde(default, skip_serializing_if = "version::is_default")]
    pub begun: Seq,
    /// The farm-wide freeze, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<OperatorStamp>,
    /// The newest audit record. Since cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditHead>,
    /// The farm's shared folders. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreIdentity>,
    /// What the entries without a prefix in the members' role lists mean. None unless the farm went
    /// from cluster version 3 to 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listed: Option<ListedKinds>,
    /// A worker with an Azure gallery has connected, so any version may have copies there. Since
    /// cluster version 4.
    #[serde(default, skip_serializing_if = "version::is_default")]
    pub has_gallery: bool,
    /// How far the farm's records are exported. Since cluster version 4.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub exports: BTreeMap<ExportTarget, ExportState>,
    /// Tells the farm from every other one, and never changes. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The URL of the container that holds the store; none for a folder. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The newest migration of the store, also if it has ended. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<StoreMigration>,
    /// The farm was restored from an account, so its hosted repositories are in the ledger wherever
    /// its store is. Since cluster version 4.
    #[serde(default, skip_serializing_if = "version::is_default")]
    pub keeps_repositories: bool,
    /// The restore that awaits an operator's decision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoreHold>,
    /// No counter had passed this number when the farm was last restored.
    #[serde(default, skip_serializing_if = "version::is_default")]
    pub number_floor: u64,
    /// For each restore, the number of its last audit record and that of the next.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub audit_gaps: BTreeMap<u64, u64>,
    /// The fleets from after a restored state that were kept, until they are declared.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unknown_fleets: BTreeMap<FleetName, oast_model::fleet::UnknownFleet>,
    /// The listings without which the hold was ended. Until then, those teams create no fleet there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_listings: Vec<MissingListing>,
}

/// The replicated state.
#[derive(Clone, Debug)]
pub struct Ledger {
    farm: RecordTable<u8, FarmRecord>,
    /// Access tokens by hash.
    pub(crate) tokens: RecordTable<String, AccessToken>,
    /// Teams by name.
    pub(crate) teams: RecordTable<TeamName, TeamRecord>,
    /// Repositories by name.
    pub(crate) repositories: RecordTable<RepositoryName, RepositoryRecord>,
    /// The last observed commit of each branch.
    pub(crate) refs: RecordTable<(RepositoryName, String), RefState>,
    /// Watched tags and open pull requests, by label.
    other_refs: RecordTable<(RepositoryName, String), other_refs::OtherRefState>,
    /// Pipelines with a cron schedule.
    pub(crate) crons: RecordTable<(TeamName, PipelineName), CronState>,
    /// Fleets by name.
    pub(crate) fleets: RecordTable<FleetName, FleetRecord>,
    /// The content of the fleets' settings revisions.
    revisions: RecordTable<(FleetName, SettingsRevision), RevisionRecord>,
    /// The metadata of secrets, by team and name.
    pub(crate) secrets: RecordTable<(TeamName, SecretName), SecretRecord>,
    /// Their encrypted values.
    secret_values: RecordTable<SecretVersionId, Ciphertext>,
    /// The version numbers and limits of deleted secrets.
    deleted_secrets: RecordTable<(TeamName, SecretName), secrets::DeletedSecret>,
    /// The farm's keys, under the key 0.
    keyring: RecordTable<u8, Keyring>,
    /// The state of key vaults, by team and host.
    vaults: RecordTable<(TeamName, String), VaultStatus>,
    /// Open runs.
    pub(crate) runs: RecordTable<RunId, Run>,
    /// Tasks of open runs, open rollouts and repairs.
    pub(crate) tasks: RecordTable<TaskId, Task>,
    /// Live leases.
    pub(crate) leases: RecordTable<LeaseToken, Lease>,
    /// Newest incarnation of each worker.
    pub(crate) workers: RecordTable<WorkerName, u64>,
    /// Finished layers by key.
    pub(crate) layers: RecordTable<Digest, CachedLayer>,
    /// Images by name.
    pub(crate) images: RecordTable<ImageName, ImageRecord>,
    /// Image versions.
    pub(crate) versions: RecordTable<VersionRef, ImageVersion>,
    /// Open rollouts.
    pub(crate) rollouts: RecordTable<RolloutId, Rollout>,
    /// Stored replies by request id.
    pub(crate) requests: RecordTable<RequestKey, RememberedReply>,
    /// History counts by team.
    pub(crate) finished: RecordTable<TeamName, TeamHistory>,
    /// Tokens with which workers join, by hash.
    pub(crate) joins: RecordTable<String, JoinToken>,
    /// Revoked layers by address.
    pub(crate) revoked: RecordTable<Digest, Revocation>,
    /// Removed workers.
    pub(crate) removed: RecordTable<WorkerName, OperatorStamp>,
    /// The teams of each reserved worker or worker fleet.
    pub(crate) reserved: RecordTable<WorkerName, BTreeSet<TeamName>>,
    /// Drained workers.
    pub(crate) drained: RecordTable<WorkerName, OperatorStamp>,
    /// Owners of hosted repositories that a Repository stopped naming. The data outlives it.
    pub(crate) hosted: RecordTable<String, TeamName>,
    /// Until when a worker may serve a debug shell of a run.
    pub(crate) shells: RecordTable<(WorkerName, RunId), Timestamp>,
    /// The teams of image keys that pipelines refer to and that have no version yet.
    pub(crate) image_claims: RecordTable<ImageName, TeamName>,
    /// Users who have signed in, by [`oast_model::principal::user_key`].
    pub(crate) users: RecordTable<String, UserRecord>,
    /// Names of deleted teams that no new team has taken, with the command that deleted each.
    pub(crate) deleted_teams: RecordTable<TeamName, Seq>,
    /// The former names of renamed teams.
    former_names: RecordTable<TeamName, former_names::FormerName>,
    /// The objects that came from another team, by kind and key.
    moved_objects: RecordTable<(ScopedKind, String), moved_objects::MovedObject>,
    /// The recent commits of each Repository. Since cluster version 5.
    commit_graphs: RecordTable<RepositoryName, oast_model::commits::CommitGraph>,
    /// Statuses and notifications, until some time after their delivery.
    outbox: RecordTable<OutboxKey, OutboxEntry>,
    /// The delivery state of the outbox's destinations.
    destinations: RecordTable<OutboxDestination, DestinationRecord>,
    /// What teams with notification rules were last told.
    topics: RecordTable<NoticeTopic, outbox::TopicState>,
    /// The packs of hosted repositories that are not in a folder, by key.
    hosted_records: RecordTable<String, HostedRecord>,
    /// Their refs, by full name.
    hosted_refs: RecordTable<(String, String), HostedRef>,
    /// Their LFS objects, by SHA-256.
    lfs_objects: RecordTable<(String, String), HostedBlob>,
    /// The JSON of Azure cleanup records that are not in a folder, by name.
    cleanup_records: RecordTable<String, String>,
    /// The region and labels of each worker's newest incarnation.
    sites: RecordTable<WorkerName, WorkerSite>,
    /// The usage of each team, by the names of [`Ledger::meters_at`].
    usage: RecordTable<String, TeamMeter>,
    /// Indexes derived from runs, tasks and leases.
    index: TaskIndex,
    /// Derived data that only commands use.
    known: derived::DerivedIndexes,
    /// Numbers of history records that were pruned since the last drain.
    pruned: Vec<u64>,
    digest: StateDigest,
    history: Vec<HistoryRecord>,
}

/// The outcome of one command.
#[derive(Clone, Debug)]
pub struct AppliedCommand {
    /// Its number.
    pub seq: Seq,
    /// The reply, or why the command was rejected.
    pub result: Result<CommandReply, CommandRejection>,
    /// The records that it may have changed.
    pub touched: TouchedRecords,
}

/// Keys of the records that one command inserted, removed or opened for writing.
///
/// A rejected command can open a record without changing it.
#[derive(Clone, Debug, Default)]
pub struct TouchedRecords {
    pub runs: BTreeSet<RunId>,
    pub rollouts: BTreeSet<RolloutId>,
    pub fleets: BTreeSet<FleetName>,
    pub leases: BTreeSet<LeaseToken>,
}

/// The changes since the last drain.
#[derive(Clone, Debug, Default)]
pub struct LedgerChanges {
    /// Live records.
    pub records: Vec<RecordChange>,
    /// Records that moved to the history.
    pub history: Vec<HistoryRecord>,
    /// Numbers of pruned history records, of which only the hashes remain.
    pub pruned: Vec<u64>,
}

/// A stored record that this binary cannot read.
#[derive(Debug, thiserror::Error)]
pub enum LedgerLoadError {
    /// The key is empty or has an unknown tag.
    #[error(
        "a stored record belongs to the unknown table {tag:?}: it was written by a newer version"
    )]
    UnknownTable {
        /// The first byte of its key.
        tag: Option<u8>,
    },
    /// Its bytes do not decode.
    #[error("read a stored record of table {tag}")]
    Record {
        /// The table.
        tag: u8,
        /// The cause.
        #[source]
        err: DecodeError,
    },
}

const FARM: u8 = 0;
const FINISHED: u8 = 18;

/// Runs `$body` for each table, with the table bound to the given name. The order determines that
/// of digests and drains.
macro_rules! each_table {
    ($ledger:expr, $table:ident => $body:expr) => {
        each_table!(@ $ledger, $table => $body;
            farm tokens teams repositories refs crons fleets secrets runs tasks
            leases workers layers images versions rollouts requests finished joins revoked removed reserved drained
            hosted shells image_claims secret_values deleted_secrets keyring vaults users deleted_teams revisions other_refs
            outbox destinations topics hosted_records hosted_refs lfs_objects cleanup_records sites usage
            former_names moved_objects commit_graphs)
    };
    (@ $ledger:expr, $table:ident => $body:expr; $($name:ident)*) => {{
        $({
            let $table = &mut $ledger.$name;
            $body
        })*
    }};
}

impl Default for Ledger {
    fn default() -> Ledger {
        Ledger::new()
    }
}

impl Ledger {
    /// The state before the first command.
    pub fn new() -> Ledger {
        let mut farm = RecordTable::new(FARM);
        farm.insert(0, FarmRecord::default());
        Ledger {
            farm,
            tokens: RecordTable::new(1),
            teams: RecordTable::with_tracking(2),
            repositories: RecordTable::with_tracking(3),
            refs: RecordTable::new(4),
            crons: RecordTable::new(5),
            fleets: RecordTable::with_tracking(6),
            secrets: RecordTable::new(7),
            runs: RecordTable::with_tracking(8),
            tasks: RecordTable::with_tracking(9),
            leases: RecordTable::with_tracking(10),
            workers: RecordTable::new(11),
            layers: RecordTable::new(12),
            images: RecordTable::new(13),
            versions: RecordTable::with_tracking(14),
            rollouts: RecordTable::with_tracking(15),
            requests: RecordTable::new(16),
            finished: RecordTable::new(FINISHED),
            joins: RecordTable::new(17),
            revoked: RecordTable::new(19),
            removed: RecordTable::new(20),
            reserved: RecordTable::new(21),
            drained: RecordTable::new(22),
            hosted: RecordTable::new(23),
            shells: RecordTable::new(24),
            image_claims: RecordTable::new(25),
            secret_values: RecordTable::new(26),
            deleted_secrets: RecordTable::new(27),
            keyring: RecordTable::new(28),
            vaults: RecordTable::new(29),
            users: RecordTable::new(30),
            deleted_teams: RecordTable::new(31),
            revisions: RecordTable::new(32),
            other_refs: RecordTable::new(33),
            outbox: RecordTable::new(34),
            destinations: RecordTable::new(35),
            topics: RecordTable::new(36),
            hosted_records: RecordTable::new(37),
            hosted_refs: RecordTable::new(38),
            lfs_objects: RecordTable::new(39),
            cleanup_records: RecordTable::new(40),
            sites: RecordTable::new(41),
            usage: RecordTable::new(42),
            former_names: RecordTable::new(43),
            moved_objects: RecordTable::new(44),
            commit_graphs: RecordTable::new(45),
            index: TaskIndex::default(),
            known: derived::DerivedIndexes::default(),
            digest: StateDigest::default(),
            history: Vec::new(),
            pruned: Vec::new(),
        }
    }

    /// Applies one committed command. It is deterministic and never fails, but may reject the
    /// command.
    pub fn apply(&mut self, now: Timestamp, mut request: CommandRequest) -> AppliedCommand {
        earlier_form::reduce_command(self, &mut request.command);
        let farm = self
            .farm
            .get_mut(&0)
            .expect("the farm's own record always exists");
        farm.seq = farm.seq.next();
        let cx = ApplyContext::new(self, now, self.seq());
        if !self.known.is_built() {
            self.known = derived::DerivedIndexes::of(self);
        }
        self.evict_expired_requests(cx.now);
        let fingerprint = request::RequestFingerprint::of(self, &request);
        let before = fingerprint
            .as_ref()
            .and_then(|fingerprint| self.stored_result(fingerprint, cx.now));
        let result = before.unwrap_or_else(|| {
            let settings = metering::MeterSettings::of(self);
            let result = self.apply_new(&cx, request);
            if result.is_ok() {
                self.fill_outbox(&cx);
                metering::update_holdings(self, &cx, settings);
            }
            if let Some(fingerprint) = fingerprint {
                self.store_result(&cx, fingerprint, &result);
            }
            result
        });
        // Members exchange rejections.
        let result = result.map_err(|rejection| match rejection {
            CommandRejection::Refused(_) if !cx.has_codes => {
                CommandRejection::Forbidden(rejection.stable_text())
            }
            rejection => rejection,
        });
        AppliedCommand {
            seq: cx.seq,
            result,
            touched: self.reindex(cx.now),
        }
    }

    /// Updates the index with a command's changes.
    fn reindex(&mut self, now: Timestamp) -> TouchedRecords {
        let teams = self.teams.take_touched();
        // Only the outbox follows these.
        self.repositories.take_touched();
        let mut touched = index::TouchedKeys {
            tasks: self.tasks.take_touched(),
            leases: self.leases.take_touched(),
            runs: self.runs.take_touched(),
            versions: self.versions.take_touched(),
        };
        let records = TouchedRecords {
            runs: touched.runs.clone(),
            rollouts: self.rollouts.take_touched(),
            fleets: self.fleets.take_touched(),
            leases: touched.leases.clone(),
        };
        for fleet in &records.fleets {
            touched.tasks.extend(self.tasks_of_fleet(fleet));
        }
        if !teams.is_empty() {
            // A task's class includes its team's placement.
            let tasks = self.tasks.iter();
            let own = tasks.filter(|(_, task)| teams.contains(&task.team));
            touched.tasks.extend(own.map(|(id, _)| *id));
        }
        self.known.follow(&self.runs, &touched.runs);
        let mut index = std::mem::take(&mut self.index);
        index.follow(self, touched, now);
        self.index = index;
        records
    }

    /// Open tasks whose class depends on how a fleet is declared.
    fn tasks_of_fleet(&self, name: &FleetName) -> Vec<TaskId> {
        let Some(fleet) = self.fleets.get(name) else {
            return Vec::new();
        };
        let batch = fleet
            .active
            .and_then(|id| self.rollouts.get(&id))
            .and_then(Rollout::open_batch)
            .map(|batch| batch.task);
        let commands = fleet.commands.tasks();
        let tasks = batch.into_iter().chain(fleet.repairs.clone());
        tasks.chain(commands).collect()
    }

    /// Rebuilds derived data after the last [`Ledger::load`].
    pub fn finish_loading(&mut self) {
        self.known = derived::DerivedIndexes::of(self);
        let watermark = TaskIndex::watermark_of(self);
        self.index = TaskIndex::of(self, watermark);
    }

    fn check_access(
        &self,
        who: &Principal,
        verb: AccessVerb,
        team: Option<&TeamName>,
    ) -> Result<(), CommandRejection> {
        authorize_access(who, verb, team).map_err(|denied| {
            match self.has(Feature::TeamBoundaries) {
                true => CommandRejection::Denied(denied),
                false => CommandRejection::Denied(denied.in_version_2_wording(who, verb)),
            }
        })
    }

    /// Authorizes access to a named object. A caller without read access gets "not found".
    fn check_access_to(
        &self,
        who: &Principal,
        verb: AccessVerb,
        team: &TeamName,
        not_found: impl FnOnce() -> CommandRejection,
    ) -> Result<(), CommandRejection> {
        match self.check_access(who, verb, Some(team)) {
            Err(_)
                if self.has(Feature::TeamBoundaries)
                    && authorize_access(who, AccessVerb::View, Some(team)).is_err() =>
            {
                Err(not_found())
            }
            judged => judged,
        }
    }

    fn farm_mut(&mut self) -> &mut FarmRecord {
        self.farm
            .get_mut(&0)
            .expect("the farm's own record always exists")
    }

    fn require_leader(&self, who: &Principal) -> Result<(), CommandRejection> {
        self.check_access(who, AccessVerb::Lead, None)
    }

    /// Returns the encoded changes since the last call, and updates the digest.
    pub fn drain(&mut self) -> LedgerChanges {
        let mut digest = self.digest;
        let mut records = Vec::new();
        each_table!(self, table => table.drain(&mut digest, &mut records));
        self.digest = digest;
        LedgerChanges {
            records,
            history: std::mem::take(&mut self.history),
            pruned: std::mem::take(&mut self.pruned),
        }
    }

    /// Digest of the live state and, through the farm's record, of the history.
    pub fn digest(&self) -> StateDigest {
        self.digest
    }

    /// Loads a record from a store or snapshot. Call [`Ledger::finish_loading`] after the last one.
    pub fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), LedgerLoadError> {
        let tag = key.first().copied();
        let mut digest = self.digest;
        let mut load_result = None;
        each_table!(self, table => if Some(table.tag()) == tag {
            load_result = Some(table.load(&mut digest, key, value));
        });
        self.digest = digest;
        match (load_result, tag) {
            (Some(loaded), Some(tag)) => {
                loaded.map_err(|err| LedgerLoadError::Record { tag, err })?;
            }
            _ => return Err(LedgerLoadError::UnknownTable { tag }),
        }
        Ok(())
    }

    /// An empty ledger to load records into: even the farm's own record comes from the store.
    pub fn for_loading() -> Ledger {
        let mut ledger = Ledger::new();
        ledger.farm = RecordTable::new(FARM);
        ledger
    }

    /// Whether the farm's own record was loaded. The ledger is unusable without it.
    pub fn has_farm(&self) -> bool {
        self.farm.contains(&0)
    }

    /// Every live record, encoded. The ledger must have been drained.
    pub fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.farm
            .records()
            .chain(self.tokens.records())
            .chain(self.teams.records())
            .chain(self.repositories.records())
            .chain(self.refs.records())
            .chain(self.crons.records())
            .chain(self.fleets.records())
            .chain(self.secrets.records())
            .chain(self.runs.records())
            .chain(self.tasks.records())
            .chain(self.leases.records())
            .chain(self.workers.records())
            .chain(self.layers.records())
            .chain(self.images.records())
            .chain(self.versions.records())
            .chain(self.rollouts.records())
            .chain(self.requests.records())
            .chain(self.finished.records())
            .chain(self.joins.records())
            .chain(self.revoked.records())
            .chain(self.removed.records())
            .chain(self.reserved.records())
            .chain(self.drained.records())
            .chain(self.hosted.records())
            .chain(self.shells.records())
            .chain(self.image_claims.records())
            .chain(self.secret_values.records())
            .chain(self.deleted_secrets.records())
            .chain(self.keyring.records())
            .chain(self.vaults.records())
            .chain(self.users.records())
            .chain(self.deleted_teams.records())
            .chain(self.revisions.records())
            .chain(self.other_refs.records())
            .chain(self.outbox.records())
            .chain(self.destinations.records())
            .chain(self.topics.records())
            .chain(self.hosted_records.records())
            .chain(self.hosted_refs.records())
            .chain(self.lfs_objects.records())
            .chain(self.cleanup_records.records())
            .chain(self.sites.records())
            .chain(self.usage.records())
            .chain(self.former_names.records())
            .chain(self.moved_objects.records())
            .chain(self.commit_graphs.records())
    }
}

/// Read access.
impl Ledger {
    /// The record of farm-wide values.
    pub fn farm(&self) -> &FarmRecord {
        self.farm
            .get(&0)
            .expect("the farm's own record always exists")
    }

    /// Number of the last applied command.
    pub fn seq(&self) -> Seq {
        self.farm().seq
    }

    /// The access token with this hash.
    pub fn token(&self, hash: &str) -> Option<&AccessToken> {
        self.tokens.get(&hash.to_owned())
    }

    /// Access tokens with their hashes.
    pub fn tokens(&self) -> &RecordTable<String, AccessToken> {
        &self.tokens
    }

    /// The join token with this hash.
    pub fn join_token(&self, hash: &str) -> Option<&JoinToken> {
        self.joins.get(hash)
    }

    /// Join tokens by hash.
    pub fn join_tokens(&self) -> &RecordTable<String, JoinToken> {
        &self.joins
    }

    /// Teams.
    pub fn teams(&self) -> &RecordTable<TeamName, TeamRecord> {
        &self.teams
    }

    /// Repositories.
    pub fn repositories(&self) -> &RecordTable<RepositoryName, RepositoryRecord> {
        &self.repositories
    }

    /// The last observed commit of each branch.
    pub fn refs(&self) -> &RecordTable<(RepositoryName, String), RefState> {
        &self.refs
    }

    /// Pipelines with a cron schedule.
    pub fn crons(&self) -> &RecordTable<(TeamName, PipelineName), CronState> {
        &self.crons
    }

    /// Fleets.
    pub fn fleets(&self) -> &RecordTable<FleetName, FleetRecord> {
        &self.fleets
    }

    /// Secrets, without values.
    pub fn secrets(&self) -> &RecordTable<(TeamName, SecretName), SecretRecord> {
        &self.secrets
    }

    /// Removed workers, and who removed them.
    pub fn removed(&self) -> &RecordTable<WorkerName, OperatorStamp> {
        &self.removed
    }

    /// Workers that have connected, with their last incarnations.
    pub fn workers(&self) -> &RecordTable<WorkerName, u64> {
        &self.workers
    }

    /// Drained workers, and who drained them.
    pub fn drained(&self) -> &RecordTable<WorkerName, OperatorStamp> {
        &self.drained
    }

    /// Open runs.
    pub fn runs(&self) -> &RecordTable<RunId, Run> {
        &self.runs
    }

    /// Tasks of open runs, open rollouts and repairs.
    pub fn tasks(&self) -> &RecordTable<TaskId, Task> {
        &self.tasks
    }

    /// Live leases.
    pub fn leases(&self) -> &RecordTable<LeaseToken, Lease> {
        &self.leases
    }

    /// Indexes derived from runs, tasks and leases.
    pub fn index(&self) -> &TaskIndex {
        &self.index
    }

    /// Checks all derived data against the tables with a full scan. An invariant for tests and
    /// simulations.
    pub fn indexes_are_consistent(&self) -> bool {
        let live = self.index.settled();
        let is_derived_current =
            !self.known.is_built() || self.known == derived::DerivedIndexes::of(self);
        is_derived_current && live == TaskIndex::of(self, live.watermark())
    }

    /// History counts by team.
    pub fn finished(&self) -> &RecordTable<TeamName, TeamHistory> {
        &self.finished
    }

    /// Finished layers by key.
    pub fn layers(&self) -> &RecordTable<Digest, CachedLayer> {
        &self.layers
    }

    /// Revoked layers by address.
    pub fn revoked(&self) -> &RecordTable<Digest, Revocation> {
        &self.revoked
    }

    /// Images.
    pub fn images(&self) -> &RecordTable<ImageName, ImageRecord> {
        &self.images
    }

    /// Image versions.
    pub fn versions(&self) -> &RecordTable<VersionRef, ImageVersion> {
        &self.versions
    }

    /// Open rollouts.
    pub fn rollouts(&self) -> &RecordTable<RolloutId, Rollout> {
        &self.rollouts
    }

    /// An open run with its tasks.
    pub fn run_record(&self, id: RunId) -> Option<RunRecord> {
        let run = self.runs.get(&id)?.clone();
        let tasks = run
            .tasks
            .iter()
            .filter_map(|task| self.tasks.get(task).cloned())
            .collect();
        Some(RunRecord { run, tasks })
    }

    /// An open rollout with its tasks.
    pub fn rollout_record(&self, id: RolloutId) -> Option<RolloutRecord> {
        let rollout = self.rollouts.get(&id)?.clone();
        let tasks = rollout
            .batches
            .iter()
            .filter_map(|batch| self.tasks.get(&batch.task).cloned())
            .chain(self.hook_tasks(&rollout))
            .collect();
        Some(RolloutRecord { rollout, tasks })
    }
}

/// A cheap, immutable copy of the state for readers.
pub type SharedLedger = Arc<Ledger>;

/// Inputs as strings, resolved when the source is read.
pub type RunInputs = BTreeMap<String, String>;
