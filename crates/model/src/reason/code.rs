//! Every reason's stable name, fields and words.
//!
//! Names and fields are stored, and never change. The words are only displayed. A `message` is the
//! text of a worker, a provider or the leader, and a `note` is a user's.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{EndReason, FleetOutcome, UserRemark};
use crate::admission::PolicyObjection;
use crate::feature::FeatureSet;
use crate::fleet::VersionRef;
use crate::ids::{RolloutId, RunId, TaskId};
use crate::names::{FleetName, ImageName, InstanceName, TeamName, WorkerName};
use crate::release::SettingsProblem;
use crate::units::TimeSpan;

macro_rules! reason_codes {
    ($($name:literal $variant:ident $({ $($field:ident: $kind:ty),* })? => $words:literal $(, $extra:expr)*;)*) => {
        /// Why something ended, stopped or was refused.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(tag = "code")]
        pub enum ReasonCode {
            $(#[doc = $words] #[serde(rename = $name)] $variant $({ $($field: $kind),* })?,)*
        }

        impl ReasonCode {
            /// The name of every code.
            pub const NAMES: &[&str] = &[$($name),*];

            /// The name in the ledger, the API and JSON.
            pub const fn name(&self) -> &'static str {
                match self {
                    $(ReasonCode::$variant { .. } => $name,)*
                }
            }
        }

        impl fmt::Display for ReasonCode {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(ReasonCode::$variant $({ $($field),* })? => write!(f, $words $(, $extra)*),)*
                }
            }
        }
    };
}

reason_codes! {
    // Cluster version 4 stores these as codes too.
    "outdated_worker" OutdatedWorker { missing: FeatureSet }
        => "a worker without support for {missing} rejected the pipeline, so a newer worker will read it again";
    "triggers_read" TriggersRead => "read the schedules and base triggers of the default branch";
    "input_not_built" InputNotBuilt { image: ImageName, commit: String, producer: RunId }
        => "image `{image}` has no version of commit {commit:.12}, which run {producer} should have built: fix or retry that run, then run this pipeline again";
    "excluded_by_policy" ExcludedByPolicy { objection: Box<PolicyObjection> } => "{objection}";
    "policy_replaces_settings" PolicyReplacesSettings
        => "the fleet's policy replaces the pipeline's `strategy` and `onFailure`";
    "unfit_settings" UnfitSettings { problem: Box<SettingsProblem> } => "{problem}";
    "last_good_settings" LastGoodSettings { rollout: RolloutId }
        => "uses the last stable settings, because newer ones were rejected in {rollout}";
    "earlier_fleet_failed" EarlierFleetFailed { fleet: FleetName } => "the earlier fleet `{fleet}` failed";
    "pull_request_passed" PullRequestPassed => "the pull request passed; nothing was published";
    "pull_request_changed" PullRequestChanged { commit: String }
        => "the pull request changed; a new run builds commit {commit:.12}";
    "pull_request_closed" PullRequestClosed => "the pull request is closed or not watched";
    "fleets_incomplete" FleetsIncomplete { cause: Box<EndReason>, fleets: Vec<(FleetName, FleetOutcome)> }
        => "{cause} ({})", list_outcomes(fleets);

    // Attempts and tasks.
    "succeeded" Succeeded => "succeeded";
    "work_failed" WorkFailed { message: String } => "{message}";
    "work_errored" WorkErrored { message: String } => "{message}";
    "work_skipped" WorkSkipped { message: String } => "{message}";
    "worker_restarted" WorkerRestarted => "the worker restarted";
    "worker_removed" WorkerRemoved => "the worker was removed";
    "worker_silent" WorkerSilent { worker: WorkerName, millis: u64 } => "worker `{worker}` was silent for {millis} ms";
    "worker_lacks_features" WorkerLacksFeatures { worker: WorkerName, missing: String }
        => "worker `{worker}` lacks {missing}";
    "worker_misplaced" WorkerMisplaced { worker: WorkerName } => "worker `{worker}` is outside the task's placement";
    "attempt_released" AttemptReleased => "released by the worker";
    "task_released" TaskReleased => "the worker released it";
    "too_many_attempts" TooManyAttempts { attempts: usize, cause: Box<EndReason> }
        => "gave up after {attempts} attempts: {cause}";
    "workers_lost" WorkersLost { task: TaskId, attempts: usize, worker: WorkerName }
        => "task {task} is not tried again: {attempts} attempts in a row lost their worker, because of the task, other work or the machine; see the log and memory of worker `{worker}`";
    "run_ended" RunEnded => "the run ended";
    "rolling_back" RollingBack => "the rollout is rolling back";
    "fleet_released" FleetReleased => "the fleet was released";
    "copies_kept" CopiesKept => "its copies are kept";
    "owner_deleted" OwnerDeleted => "the fleet was deleted";

    // Runs.
    "published" Published { version: VersionRef } => "published {version}";
    "deployed" Deployed { version: VersionRef } => "{version} is deployed to the pipeline's fleets";
    "cancelled" Cancelled { by: UserRemark } => "cancelled by {by}";
    "run_superseded" RunSuperseded { run: RunId, group: String }
        => "superseded by run {run} in the concurrency group `{group}`";
    "input_failed" InputFailed { producer: RunId, image: ImageName, cause: Box<EndReason> }
        => "run {producer}, which was to build image `{image}` for it, {cause}";
    "producer_ended" ProducerEnded { ending: String, cause: Box<EndReason> } => "{ending}: {cause}";
    "wrong_team" WrongTeam { named: TeamName, team: TeamName }
        => "the pipeline specifies team `{named}`, but this run belongs to team `{team}`";
    "unknown_fleet" UnknownFleet { fleet: FleetName }
        => "there is no fleet `{fleet}`: create it with `oast apply -f`, then push or run again";
    "unexpected_result" UnexpectedResult { task: TaskId } => "task {task} returned an unexpected result type";
    "already_published" AlreadyPublished { run: RunId }
        => "run {run} has published its image: start a rollout instead, or name the step to start from";
    "rejected" Rejected { message: String } => "{message}";
    "refs_unreadable" RefsUnreadable { message: String } => "{message}";
    "refs_ignored" RefsIgnored { message: String } => "{message}";

    // Revocations.
    "version_revoked" VersionRevoked { version: VersionRef, by: UserRemark } => "{version} was revoked by {by}";
    "version_withdrawn" VersionWithdrawn { version: VersionRef } => "{version} was revoked";
    "base_revoked" BaseRevoked { version: VersionRef, team: TeamName, note: String }
        => "{version} builds on a version that team {team} revoked: {note}";
    "layer_revoked" LayerRevoked { layer: String, by: UserRemark } => "layer {layer} was revoked by {by}";
    "lower_layer_revoked" LowerLayerRevoked => "a layer that it builds on was revoked";
    "image_revoked" ImageRevoked { cause: Box<EndReason>, run: RunId }
        => "{cause}; `oast retry {run}` rebuilds the image";
    "permanently_revoked" PermanentlyRevoked { layer: String, version: VersionRef }
        => "layer {layer} of {version} is permanently revoked: bake it again";

    // Rollouts that do not start.
    "request_replaced" RequestReplaced => "superseded by a newer version before its rollout began";
    "request_overtaken" RequestOvertaken { version: VersionRef, fleet: FleetName }
        => "{version} is superseded: fleet `{fleet}` has a newer request";
    "rejected_earlier" RejectedEarlier { version: VersionRef, fleet: FleetName }
        => "the earlier fleet `{fleet}` has rolled {version} back";
    "older_commit" OlderCommit { version: VersionRef, current: VersionRef }
        => "{version} has an older commit than {current}, or one that its branch has dropped";
    "unordered_commit" UnorderedCommit { version: VersionRef, current: VersionRef }
        => "it is unknown whether {version} has a newer commit than {current}";
    "only_published" OnlyPublished { version: VersionRef, fleet: FleetName, cause: Box<EndReason> }
        => "published, but not deployed to `{fleet}`: {cause}; to deploy it anyway, run `oast rollout start {fleet} {version}`";
    "behind_hook" BehindHook { version: VersionRef, fleet: FleetName, hook: String }
        => "{version} lacks the commit for which the irreversible hook `{hook}` ran; to deploy it anyway, run `oast rollout start {fleet} {version}`";
    "settings_corrected" SettingsCorrected { by: String } => "{by} corrected its settings before it began";
    "replaced_by_fix" ReplacedByFix { version: VersionRef, by: String } => "{by} started {version} in its place";
    "service_unavailable" ServiceUnavailable { message: String } => "{message}";
    "restore_undecided" RestoreUndecided { fleet: FleetName }
        => "the farm was restored, so fleet `{fleet}` stays as it is until `oast operator reconcile`";
    "kept_after_restore" KeptAfterRestore { fleet: FleetName }
        => "fleet `{fleet}` was kept as it ran after a restore, until a version is rolled out or `oast operator reconcile` finds that it matches";
    "began_during_restore" BeganDuringRestore { fleet: FleetName }
        => "its commit may be from before the decision on the restored fleet `{fleet}`, and the lost farm may have rolled it back";
    "ended_after_restore" EndedAfterRestore { by: String }
        => "it was open in a restored state, and {by} kept what runs";
    "fleet_deleted" FleetDeleted { fleet: FleetName } => "fleet `{fleet}` was deleted";
    "version_blocked" VersionBlocked { version: VersionRef, fleet: FleetName }
        => "{version} was rejected or rolled back on fleet `{fleet}` and is blocked there";
    "azure_only" AzureOnly { version: VersionRef, fleet: FleetName }
        => "{version} was baked on Azure and can only run there; fleet `{fleet}` runs on `provider: local`";
    "missing_regions" MissingRegions { version: VersionRef, regions: String, fleet: FleetName }
        => "{version} is not in {regions}, where fleet `{fleet}` has instances: add the region to `publish` and run the pipeline again";
    "missing_port" MissingPort { fleet: FleetName, version: VersionRef, exposed: String, example: u16 }
        => "fleet `{fleet}` sets `listen` without `serve`, and {version} exposes {exposed}: set the instances' port with `serve: {{ port: {example} }}`";
    "stable_version_gone" StableVersionGone { version: VersionRef, fleet: FleetName }
        => "{version}, which fleet `{fleet}` runs, no longer exists, so a rollback would be impossible";
    "unmatched_wave" UnmatchedWave { kind: String, name: String, fleet: FleetName, known: String }
        => "a rollout wave refers to the {kind} `{name}`, which fleet `{fleet}` does not have; it has {known}";
    "replica_pending" ReplicaPending { version: VersionRef, run: RunId }
        => "the full replica of {version} is still being created: wait for run {run}";
    "replica_lost" ReplicaLost { run: RunId, version: VersionRef }
        => "run {run} ended before the full replica of {version} existed: `oast retry {run}` will publish the image again";

    // Batches and hooks.
    "batch_passed" BatchPassed => "healthy through the soak, all gates passed";
    "batch_promoted" BatchPromoted => "healthy and promoted";
    "batch_restored" BatchRestored => "rolled back and healthy";
    "gate_failed" GateFailed { measured: String } => "gate failed: {measured}";
    "instance_failed" InstanceFailed { instance: InstanceName, message: String } => "instance {instance}: {message}";
    "instance_gone" InstanceGone { instance: InstanceName } => "instance {instance} is gone";
    "instance_changed" InstanceChanged { instance: InstanceName, version: VersionRef }
        => "instance {instance} no longer runs {version}";
    "instance_stopped" InstanceStopped { instance: InstanceName, message: String }
        => "instance {instance} stopped: {message}";
    "instance_unhealthy" InstanceUnhealthy { instance: InstanceName } => "instance {instance} became unhealthy";
    "service_unhealthy" ServiceUnhealthy { instance: InstanceName, message: String }
        => "instance {instance} became unhealthy: {message}";
    "service_failed" ServiceFailed { message: String } => "{message}";
    "no_progress" NoProgress { limit: TimeSpan, message: String } => "no progress for {limit}: {message}";
    "unexpected_batch_result" UnexpectedBatchResult => "the batch returned an unexpected result type";
    "hook_not_started" HookNotStarted { hook: String, cause: Box<EndReason> } => "hook `{hook}` did not start: {cause}";
    "hook_outcome_unknown" HookOutcomeUnknown { hook: String, cause: Box<EndReason> }
        => "hook `{hook}` ended with outcome unknown: {cause}";
    "hook_stopped" HookStopped { hook: String, cause: Box<EndReason> } => "hook `{hook}` was stopped: {cause}";
    "hook_failed" HookFailed { hook: String, message: String } => "hook `{hook}` {message}";
    "hook_unsettled" HookUnsettled { cause: Box<EndReason>, fleet: FleetName }
        => "{cause}; check whether it took effect, then abort (`oast rollout abort {fleet}`), continue without it (`oast rollout skip-hook {fleet}`) or run it again (`oast rollout resume {fleet}`)";
    "hook_irreversible" HookIrreversible { cause: Box<EndReason>, hook: String }
        => "{cause}; no automatic rollback, because hook `{hook}` is irreversible";

    // Rollouts.
    "aborted" Aborted { by: UserRemark } => "aborted by {by}";
    "aborted_by_farm" AbortedByFarm { by: String, cause: Box<EndReason> } => "aborted by {by}: {cause}";
    "fleet_not_ready" FleetNotReady { message: String } => "{message}";
    "replica_not_created" ReplicaNotCreated { version: VersionRef } => "the full replica of {version} was not created";
    "rollback_requested" RollbackRequested { version: VersionRef, by: UserRemark } => "rollback to {version} by {by}";
    "rollback_impossible" RollbackImpossible { cause: Box<EndReason>, obstacle: Box<EndReason> }
        => "{cause}; {obstacle}";
    "fleet_unchanged" FleetUnchanged { fleet: FleetName, cause: Box<EndReason> }
        => "no instance of fleet `{fleet}` changed: {cause}";
    "rolled_back" RolledBack { fleet: FleetName, release: String, cause: Box<EndReason> }
        => "fleet `{fleet}` rolled back to {release}: {cause}";
    "rollout_failed" RolloutFailed { version: VersionRef, fleet: FleetName, cause: Box<EndReason>, left: String }
        => "rollout of {version} on fleet `{fleet}` failed: {cause}; left: {left}";
}

impl ReasonCode {
    /// A refusal without a code of its own. If `apply` words the message, it is stored text.
    pub const fn rejected(message: String) -> ReasonCode {
        ReasonCode::Rejected { message }
    }
}

fn list_outcomes(fleets: &[(FleetName, FleetOutcome)]) -> String {
    let results = fleets
        .iter()
        .map(|(fleet, outcome)| format!("{fleet} {}", outcome.as_str()));
    results.collect::<Vec<_>>().join(", ")
}
