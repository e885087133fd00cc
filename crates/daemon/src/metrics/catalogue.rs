//! Every metric of every `oast` process: name, type, labels and help in one list.
//!
//! Dashboards, alerts and the reference page are checked against this list, and a golden test
//! prints it, so that a renamed metric is seen in review. To add one: a line here, then a handle
//! from [`super::MetricsRegistry`] (CONTRIBUTING.md, "Add a metric").
//!
//! Names are `oast_<area>_<noun>_<unit>[_total]` in base units, except that the standard process
//! metrics keep their usual Prometheus names. Labels are few and bounded: team, outcome, kind.
//! Never use the id of a run, instance or request.
//!
//! Farm-wide events (runs, leases, rollouts, waits) are counted only by the leader, so that a sum
//! over all members counts them once.

/// A metric's Prometheus type.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MetricKind {
    /// Only increases; the name ends in `_total`.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// A distribution over fixed bounds.
    Histogram(&'static [f64]),
}

impl MetricKind {
    /// The word in the `# TYPE` line.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram(_) => "histogram",
        }
    }
}

/// One line of the catalogue.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MetricSpec {
    /// The full name as scraped.
    pub name: &'static str,
    /// Its type.
    pub kind: MetricKind,
    /// Names of its labels, in the order values are given.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

/// Buckets in seconds for disk operations and local network calls.
pub const FAST: &[f64] = &[
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// Buckets in seconds for operations that users wait for.
pub const SLOW: &[f64] = &[
    0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 900.0, 1800.0, 3600.0,
];

/// Buckets in seconds for the delivery of a change to its fleets.
pub const LONG: &[f64] = &[
    10.0, 30.0, 60.0, 300.0, 900.0, 1800.0, 3600.0, 7200.0, 14_400.0, 43_200.0, 86_400.0, 604_800.0,
];

macro_rules! catalogue {
    ($( $variant:ident = $kind:expr, $name:literal, [$($label:literal),*], $help:literal; )*) => {
        /// Identifies a metric.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Metric {
            $( #[doc = $help] $variant, )*
        }

        impl Metric {
            /// All of them, in the order of the list.
            pub const ALL: &[Metric] = &[$( Metric::$variant, )*];

            /// Its line in the catalogue.
            #[must_use]
            pub const fn spec(self) -> MetricSpec {
                use MetricKind::{Counter, Gauge, Histogram};
                match self {
                    $( Metric::$variant => MetricSpec {
                        name: $name,
                        kind: $kind,
                        labels: &[$($label),*],
                        help: $help,
                    }, )*
                }
            }
        }
    };
}

catalogue! {
    BuildInfo = Gauge, "oast_build_info", ["version", "role"],
        "Always 1; the labels give the version and the role.";
    ProcessStart = Gauge, "process_start_time_seconds", [],
        "Start time of the process since the Unix epoch in seconds.";
    ProcessUptime = Gauge, "oast_process_uptime_seconds", [],
        "Seconds since the process started, measured by its monotonic clock.";
    ProcessCpu = Counter, "process_cpu_seconds_total", [],
        "Total user and system CPU time spent in seconds.";
    ProcessMemory = Gauge, "process_resident_memory_bytes", [],
        "Resident memory size in bytes.";
    ProcessFds = Gauge, "process_open_fds", [],
        "Number of open file descriptors.";
    ProcessMaxFds = Gauge, "process_max_fds", [],
        "Maximum number of open file descriptors.";
    TasksLive = Gauge, "oast_process_tasks", [],
        "Number of running named tasks.";
    Panics = Counter, "oast_process_panics_total", ["scope"],
        "Bugs that failed one piece of work, such as an attempt, gate, request or page, and not the process.";
    SeriesDropped = Counter, "oast_metrics_overflow_total", ["metric"],
        "Updates counted under the label value \"other\" because a metric had too many label values.";

    HttpConnections = Gauge, "oast_http_connections", [],
        "Open connections on the process's port.";
    HttpRequests = Counter, "oast_http_requests_total", ["kind", "code"],
        "Requests served, by kind (grpc, page) and HTTP status class.";
    HttpRequestSeconds = Histogram(FAST), "oast_http_request_duration_seconds", ["kind"],
        "Time from request headers to response headers.";
    PageSeconds = Histogram(FAST), "oast_page_duration_seconds", ["route"],
        "Time to answer a request for a web page, by route. The deployment board is /.";
    GrpcRequests = Counter, "oast_grpc_requests_total", ["method", "code"],
        "Completed gRPC calls, by method and status code.";
    HttpAcceptErrors = Counter, "oast_http_accept_errors_total", [],
        "Connections that could not be accepted, for example for lack of file descriptors.";

    AzureRequests = Counter, "oast_azure_requests_total", ["operation", "code"],
        "Azure API calls by operation and HTTP status (none if there was no response). 429 means throttled.";
    AzureRequestSeconds = Histogram(FAST), "oast_azure_request_duration_seconds", ["operation"],
        "Latency of Azure API calls.";
    AzureCopies = Counter, "oast_azure_copies_total", ["route", "outcome"],
        "Regional copies of images by route (managed_image, shallow_version, full_replica) and outcome (made, failed).";
    AzureCallsLeft = Gauge, "oast_azure_calls_left", ["limit"],
        "Remaining calls under an Azure rate limit, as last reported.";

    TlsCertificateExpiry = Gauge, "oast_tls_certificate_expiry_timestamp_seconds", ["certificate"],
        "Certificate expiry time since the Unix epoch in seconds (identity, issuer, authority, people).";
    TlsHandshakes = Counter, "oast_tls_handshakes_total", ["kind"],
        "Inbound TLS handshakes, by kind (full, resumed).";
    TlsHandshakeFailures = Counter, "oast_tls_handshake_failures_total", ["reason"],
        "Failed inbound TLS handshakes, by reason (expired, unknown_authority, other_farm, no_tls, ...).";
    TlsRenewals = Counter, "oast_tls_renewals_total", ["outcome"],
        "Renewals of the process's own certificate by outcome (renewed, failed).";

    RaftTerm = Gauge, "oast_raft_term", [],
        "Current term.";
    RaftIsLeader = Gauge, "oast_raft_is_leader", [],
        "1 on the leader, else 0.";
    RaftCommitIndex = Gauge, "oast_raft_commit_index", [],
        "Highest log index known to be committed.";
    RaftAppliedIndex = Gauge, "oast_raft_applied_index", [],
        "Highest log index applied to the ledger.";
    RaftLastIndex = Gauge, "oast_raft_last_index", [],
        "Highest log index in the member's log.";
    RaftLeader = Gauge, "oast_raft_leader", [],
        "Member ID of the leader, or 0 if unknown.";
    RaftLeaderChanges = Counter, "oast_raft_leader_changes_total", [],
        "Leader changes that this member observed.";
    RaftElectionsWon = Counter, "oast_raft_elections_won_total", [],
        "Number of times this member became leader.";
    RaftMembers = Gauge, "oast_raft_members", ["role"],
        "Members by role (voter, learner).";
    RaftPeerLag = Gauge, "oast_raft_peer_lag_entries", ["member"],
        "Replication lag of a member in log entries; always 0 when exported by a non-leader.";
    RaftPeerAnswers = Gauge, "oast_raft_peer_answers", ["member"],
        "1 if the leader heard from the member recently, else 0; always 1 when exported by a non-leader.";
    RaftProposals = Counter, "oast_raft_proposals_total", ["outcome"],
        "Proposals by outcome (committed, refused, overloaded, unknown).";
    RaftEntries = Counter, "oast_raft_entries_total", ["step"],
        "Log entries by stage (proposed, applied).";
    RaftMessages = Counter, "oast_raft_messages_total", ["direction"],
        "Messages between members (sent, received, dropped).";
    RaftRefused = Counter, "oast_raft_batches_refused_total", [],
        "Message batches rejected because the sender is not a member.";
    RaftFsyncSeconds = Histogram(FAST), "oast_raft_fsync_duration_seconds", [],
        "Time to sync one batch of log entries to disk.";
    RaftApplySeconds = Histogram(FAST), "oast_raft_apply_duration_seconds", [],
        "Time to apply one batch of committed entries.";
    RaftTurnSeconds = Histogram(FAST), "oast_raft_turn_duration_seconds", [],
        "Time to process all pending Raft rounds: persist, send, apply.";
    RaftSnapshots = Counter, "oast_raft_snapshots_total", ["direction", "outcome"],
        "Snapshots created and received, by outcome (good, failed, resumed).";
    RaftSnapshotTransfer = Counter, "oast_raft_snapshot_transfer_bytes_total", ["direction"],
        "Bytes of snapshot files sent to and received from members.";
    RaftSnapshotBytes = Gauge, "oast_raft_snapshot_bytes", [],
        "Size of the newest local snapshot file.";
    RaftDigestChecks = Counter, "oast_raft_digest_checks_total", ["result"],
        "Comparisons of the members' states by result (equal, different, undecided).";
    RaftClockSkew = Gauge, "oast_raft_clock_skew_seconds", [],
        "This member's wall clock minus that of a majority of the voters.";
    RaftBarred = Gauge, "oast_raft_clock_barred", [],
        "1 if clock skew prevents this member from leading, else 0.";

    DiskFreeBytes = Gauge, "oast_disk_free_bytes", [],
        "Bytes available on the file system of the member's data directory.";
    DiskNoSpace = Gauge, "oast_disk_no_space", [],
        "1 while the member rejects writes because free disk space is below the reserve, else 0.";
    StoreFreeBytes = Gauge, "oast_store_free_bytes", ["folder"],
        "Bytes available on the file system of a shared folder (store or git), at its last check.";
    StorePlacement = Gauge, "oast_store_placement", ["state"],
        "1 for the current location of this member's store (folder, checking, copying, switching or account), else 0.";
    StoreMigrationRemainingBytes = Gauge, "oast_store_migration_remaining_bytes", [],
        "Bytes that the store's migration has yet to copy and verify; always 0 when exported by a non-leader.";
    StoreFault = Gauge, "oast_store_fault", ["folder", "fault"],
        "1 while a shared folder is full, unshared, failing, hanging, empty or foreign on this member, else 0.";
    StoreRequests = Counter, "oast_store_requests_total", ["operation", "outcome"],
        "Requests to the storage account, by outcome: ok, absent, condition, throttled, unreachable, denied, full or failed.";
    StoreRequestSeconds = Histogram(FAST), "oast_store_request_duration_seconds", ["operation"],
        "Latency of requests to the storage account.";
    StoreFailures = Counter, "oast_store_failures_total", [],
        "Storage account requests that ended as unreachable, denied, full or failed. Each triggers a check of the account.";

    BackupTime = Gauge, "oast_backup_timestamp_seconds", [],
        "Time when this member last served a snapshot or a complete backup, since the Unix epoch in seconds.";
    CompleteBackupTime = Gauge, "oast_complete_backup_timestamp_seconds", [],
        "Time of the farm's newest complete backup, since the Unix epoch in seconds; 0 if it has none.";
    CompleteBackupBytes = Gauge, "oast_complete_backup_bytes", [],
        "Size of the farm's newest complete backup, including files shared with other backups.";
    BackupFailures = Counter, "oast_backup_failures_total", [],
        "Scheduled backups on this member that failed or had missing files.";

    TeamMembers = Gauge, "oast_team_members", ["team", "role"],
        "Users and groups in each team, by role (viewer, operator, admin).";
    Reorganizations = Counter, "oast_reorganizations_total", ["kind"],
        "Team renames and moves between teams that this member accepted, by kind (rename, move).";

    RunsTotal = Counter, "oast_runs_total", ["team", "outcome"],
        "Finished runs by outcome (succeeded, failed, errored, cancelled, skipped).";
    PipelineRuns = Counter, "oast_pipeline_runs_total", ["team", "pipeline", "outcome"],
        "Finished runs of each pipeline, on any branch, by outcome (succeeded, failed, errored).";
    PipelineStatus = Gauge, "oast_pipeline_status", ["team", "pipeline", "state", "level"],
        "Always 1; the labels give the status of each pipeline's default branch.";
    RunsOpen = Gauge, "oast_runs_open", [],
        "Runs that have not ended.";
    RunsOldest = Gauge, "oast_runs_oldest_seconds", [],
        "Age of the oldest run that has not ended.";
    DeliverySeconds = Histogram(LONG), "oast_delivery_duration_seconds", ["team"],
        "Time from the start of a successful run until all its fleets ran its version.";
    QueueDepth = Gauge, "oast_queue_depth", ["priority"],
        "Tasks that are ready and waiting for a worker, by priority band.";
    QueueOldestWait = Gauge, "oast_queue_oldest_wait_seconds", ["priority"],
        "Wait time of the oldest ready task in each priority band.";
    QueueWaitSeconds = Histogram(SLOW), "oast_queue_wait_seconds", ["priority"],
        "Time that a ready task waited before it was leased.";
    LeasesTotal = Counter, "oast_leases_total", ["event"],
        "Leases that the leader granted or expired (granted, expired).";
    StaleTokens = Counter, "oast_stale_tokens_total", [],
        "Reports rejected because their fencing token was not the current one.";
    Workers = Gauge, "oast_workers", ["state"],
        "Workers registered with the leader, by state (connected).";
    WorkerSlots = Gauge, "oast_worker_slots", ["state"],
        "Task slots of this worker by state (busy, free).";

    TaskSeconds = Histogram(SLOW), "oast_task_duration_seconds", ["kind", "outcome"],
        "Duration of one attempt of a task.";
    StepSeconds = Histogram(SLOW), "oast_bake_step_duration_seconds", ["kind"],
        "Duration of a bake step that was not cached.";
    StepsTotal = Counter, "oast_bake_steps_total", ["result"],
        "Bake steps by result (executed, cached, failed).";
    KernelOperationsTotal = Counter, "oast_bake_kernel_operations_total", ["operation", "result"],
        "Step commands that required their own kernel, by result (failed, warned, ignored, deferred).";
    WorkerCanBoot = Gauge, "oast_worker_can_boot", [],
        "1 if this worker boots images for machine steps, 0 if it uses stand-ins.";
    WorkerStoreBytes = Counter, "oast_worker_store_bytes_total", ["route"],
        "Bytes of artifacts that this worker transferred, by route (from_members, to_members, from_nearby, to_nearby).";
    WorkerStoreRetries = Counter, "oast_worker_store_retries_total", [],
        "Calls to the members' store that this worker retried.";
    WorkerNearbyReads = Counter, "oast_worker_nearby_reads_total", ["result"],
        "Chunks that this worker expected from a nearby worker, by result (hit, absent, unreachable, damaged).";
    RegistryBytesTotal = Counter, "oast_registry_layer_bytes_total", ["source"],
        "Bytes of container image layers that bakes used, by source (registry, cache).";
    CacheBytes = Gauge, "oast_worker_cache_bytes", ["kind"],
        "Bytes of unpacked layers and of disks that this worker keeps.";
    CacheEvicted = Counter, "oast_worker_cache_evicted_total", ["kind"],
        "Unpacked layers and disks evicted from this worker's cache.";

    RolloutsTotal = Counter, "oast_rollouts_total", ["team", "outcome"],
        "Finished rollouts by outcome (succeeded, rolled_back, failed). A manual rollback counts as rolled_back.";
    FleetRollouts = Counter, "oast_fleet_rollouts_total", ["team", "fleet", "outcome"],
        "Finished rollouts of each fleet by outcome (deployed, rolled_back, failed, and reverted for a manual rollback).";
    RolloutStatus = Gauge, "oast_rollout_status", ["team", "fleet", "state", "level"],
        "Always 1; the labels give the status of each open rollout.";
    FleetStatus = Gauge, "oast_fleet_status", ["team", "fleet", "state", "level"],
        "Always 1; the labels give the status of each fleet.";
    FleetServing = Gauge, "oast_fleet_serving_instances", ["team", "fleet"],
        "Instances that are healthy and in rotation; absent while the state of the fleet's instances is unknown.";
    FleetDesired = Gauge, "oast_fleet_desired_instances", ["team", "fleet"],
        "Desired number of instances, as declared or as set by scaling.";
    FleetMinInstances = Gauge, "oast_fleet_min_instances", ["team", "fleet"],
        "Minimum number of instances of a fleet with `scale`.";
    FleetMaxInstances = Gauge, "oast_fleet_max_instances", ["team", "fleet"],
        "Maximum number of instances of a fleet with `scale`.";
    FleetDemand = Gauge, "oast_fleet_demand_instances", ["team", "fleet"],
        "Instances that a fleet with `scale` needs, which can exceed its maximum; absent while unknown.";
    FleetDemandKnown = Gauge, "oast_fleet_demand_known", ["team", "fleet"],
        "1 if the demand of a fleet with `scale` is known, and 0 while the fleet keeps its current size because measurements are missing.";
    ReleaseInstances = Gauge, "oast_release_instances", ["team", "fleet", "release"],
        "Instances of a release whose guest daemon is reporting. Covers only a fleet's four latest releases.";
    ReleaseMemory = Gauge, "oast_release_memory_bytes", ["team", "fleet", "release"],
        "Memory used by a release's services on all instances, excluding the page cache.";
    ReleaseCpu = Counter, "oast_release_cpu_seconds_total", ["team", "fleet", "release"],
        "CPU time used by a release's services.";
    ReleaseRestarts = Counter, "oast_release_restarts_total", ["team", "fleet", "release"],
        "Unexpected exits of a release's services.";
    ReleaseOomKills = Counter, "oast_release_oom_kills_total", ["team", "fleet", "release"],
        "Processes of a release's services that were killed for lack of memory.";
    ReleaseErrorLines = Counter, "oast_release_error_lines_total", ["team", "fleet", "release"],
        "Error lines logged by a release's services.";
    ReleaseRequests = Counter, "oast_release_requests_total", ["team", "fleet", "release"],
        "Requests served by a release, as counted by its fleet's `metrics` endpoint or local balancer.";
    ReleaseRequestErrors = Counter, "oast_release_request_errors_total", ["team", "fleet", "release"],
        "Failed requests of a release, as counted by its fleet's `metrics` endpoint or local balancer.";
    FleetSettingsRevision = Gauge, "oast_fleet_settings_revision", ["team", "fleet"],
        "The settings revision of the fleet's stable release; 0 without settings.";
    FleetOutdatedSecrets = Gauge, "oast_fleet_outdated_secrets", ["team", "fleet"],
        "Secrets with a newer version than the one that the fleet's stable release uses.";
    CommandOutcome = Gauge, "oast_fleet_command_outcome", ["team", "fleet", "command", "cause", "outcome"],
        "Always 1; the labels give the cause (before, after, job, manual) and outcome of the last execution of each named command.";
    CommandLastSuccess = Gauge, "oast_fleet_command_last_success_timestamp_seconds", ["team", "fleet", "command"],
        "Time of a named command's last successful execution; absent if none of the last ten succeeded.";
    TemporaryInstances = Gauge, "oast_fleet_temporary_instances", ["team", "fleet"],
        "Instances for hooks, jobs and manual commands that have not been deleted yet.";
    RolloutSeconds = Histogram(LONG), "oast_rollout_duration_seconds", ["outcome"],
        "Duration of a rollout from start to end.";
    PolicyOverrides = Counter, "oast_rollout_policy_overrides_total", ["team"],
        "Finished rollouts for which an administrator overrode the fleet's policy.";
    RolloutsOpen = Gauge, "oast_rollouts_open", ["phase"],
        "Rollouts that have not ended, by phase.";
    FleetInstances = Gauge, "oast_fleet_instances", ["team", "state"],
        "Instances of a team's fleets by state (available, drained, unhealthy, creating, stopped, failed, missing), as reported by their provider; unknown while the provider is not responding.";
    FleetLogAgents = Gauge, "oast_fleet_log_agents", ["team", "state"],
        "Instances of a team's fleets with `azure.logs`, by the state of their agent (installing, ready, failed).";
    FleetImageAge = Gauge, "oast_fleet_image_age_seconds", ["team"],
        "Age of the oldest image version that a fleet of the team should run.";
    InstanceReplacements = Counter, "oast_instance_replacements_total", ["cause"],
        "Instances replaced with a new one of the same version, by cause (unhealthy, restart).";
    SignIns = Counter, "oast_sign_ins_total", ["outcome"],
        "Sign-ins of users and CI jobs, by outcome (admitted, refused, unavailable).";
    GuestTickets = Counter, "oast_guest_tickets_total", ["result"],
        "Workers' requests for a ticket to a fleet's guest daemons, by result (issued, refused).";
    GuestConnections = Counter, "oast_guest_connections_total", ["result"],
        "A worker's connections to guest daemons, by result (ok, no_ticket, unreachable, unproven, refused).";
    GuestStreams = Gauge, "oast_guest_streams", ["state"],
        "Instances whose guest daemon a worker monitors, by state (connected, disconnected).";
    InstanceEvidence = Counter, "oast_instance_evidence_total", ["outcome"],
        "Failed instances, by how much diagnostic evidence this worker collected (complete, partial, skipped).";
    DiagnosisCalls = Counter, "oast_diagnosis_calls_total", ["kind", "outcome"],
        "Requests to this worker to read logs or run commands on instances, by kind (logs, exec) and outcome (accepted, refused).";
    FleetLogLines = Counter, "oast_fleet_log_lines_total", ["outcome"],
        "Instance log lines that this worker read for users, by outcome (sent, dropped).";
    GateEvaluations = Counter, "oast_gate_evaluations_total", ["result"],
        "Gate evaluations before and during a soak, by result (open, shut, unknown); open means passed and shut means failed.";
    TeamSlotSeconds = Gauge, "oast_team_slot_seconds", ["team", "month"],
        "Total duration of a team's leases, in the current and the previous month.";
    TeamStoredBytes = Gauge, "oast_team_stored_bytes", ["team", "month"],
        "Peak sum of the disk sizes of a team's image versions, in the current and the previous month.";
    TeamGalleryVersions = Gauge, "oast_team_gallery_versions", ["team", "month"],
        "Peak number of a team's versions in Azure galleries, in the current and the previous month.";
    TeamBakeVmSeconds = Gauge, "oast_team_bake_vm_seconds", ["team", "month"],
        "Total duration of a team's bakes on Azure VMs, in the current and the previous month.";
    TeamInstanceSeconds = Gauge, "oast_team_instance_seconds", ["team", "month"],
        "Total instance time of a team's fleets, in the current and the previous month.";
    TeamQuotaUsed = Gauge, "oast_team_quota_used", ["team", "resource"],
        "Current use of a team's quota, by resource (instances, or storage in bytes).";
    TeamQuotaLimit = Gauge, "oast_team_quota_limit", ["team", "resource"],
        "Limit of a team's quota, by resource (instances, or storage in bytes).";
    TasksUnplaceable = Gauge, "oast_tasks_unplaceable", ["team"],
        "Ready tasks with a placement that no connected worker can serve.";
    ImageVersions = Gauge, "oast_image_versions", ["team"],
        "Image versions that have neither expired nor been deleted.";
    SharedImageFleets = Gauge, "oast_shared_image_fleets", ["image", "state"],
        "Fleets whose stable version is built on a shared image, by the state of that base (current, outdated, revoked).";
    ImageScans = Gauge, "oast_image_scans", ["team", "result"],
        "Scanned image versions that are in use, by latest result (passed, failed, errored).";
    GalleryRemovals = Gauge, "oast_gallery_removals", ["team", "state"],
        "Deleted versions that are still in an Azure gallery, by state (pending, failing).";
    RepositoriesFailing = Gauge, "oast_repositories_failing", ["team"],
        "Repositories whose last poll failed or skipped a branch.";
    GitPushes = Counter, "oast_git_pushes_total", ["result"],
        "Pushes to repositories in the ledger that passed Git's checks, by result (accepted, refused, errored).";
    GitPackLoads = Counter, "oast_git_pack_loads_total", ["cause"],
        "Git packs that this member read from the store, by the state of its cached copy (missing, damaged).";
    GitCacheBytes = Gauge, "oast_git_cache_bytes", [],
        "Bytes of Git packs in this member's cache.";
    GitPacksMax = Gauge, "oast_git_packs_max", [],
        "Highest number of packs in any hosted repository. The leader merges them when there are more than 16.";
    GitCompactions = Counter, "oast_git_compactions_total", ["result"],
        "Merges of a hosted repository's packs, by result (done, errored).";
    WebhooksTotal = Counter, "oast_webhook_deliveries_total", ["result"],
        "Webhook deliveries by result (accepted, refused, busy).";
    DeliveriesTotal = Counter, "oast_outbox_deliveries_total", ["kind", "result"],
        "Attempts to deliver statuses, checks, deployments and notifications, by result (delivered, failed, rejected, dropped).";
    OutboxMessages = Gauge, "oast_outbox_messages", ["team", "kind"],
        "Statuses, checks, deployments and notifications waiting for delivery.";
    DeliveryProblems = Gauge, "oast_outbox_problems", ["team", "kind"],
        "Repositories and notification rules whose last delivery failed.";
    ExportRequests = Counter, "oast_export_requests_total", ["destination", "result"],
        "Requests to export the farm's records to Log Analytics or a trace collector, by result (accepted, failed, rejected).";
    ExportDelay = Gauge, "oast_export_delay_seconds", ["destination"],
        "How long the oldest finished run, rollout or audit record has been waiting to be exported.";
    ExportLosses = Gauge, "oast_export_losses", ["destination", "cause"],
        "Data losses since the export started, by cause (pruned, rejected, unreadable, gap).";
    SecretProblems = Gauge, "oast_secret_problems", ["kind"],
        "1 while this member cannot use secrets or sign, by cause (encryption_key, files).";
    VaultProblems = Gauge, "oast_key_vault_problems", ["team", "kind"],
        "A team's key vaults that cannot be listed (sync), and vault secrets that are not mirrored (skipped).";

    CloudInstances = Gauge, "oast_localcloud_instances", ["state"],
        "Instances of the local cloud by state.";
    CloudConnections = Counter, "oast_localcloud_connections_total", ["outcome"],
        "Connections through the local load balancer by outcome.";
}
