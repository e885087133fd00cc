//! Named features: the changes that processes of an earlier version do not understand.
//!
//! Members follow a feature's rules once the farm has its cluster version, which
//! `ledger.has(Feature::X)` tests. The earlier rule stays in the code, because every version replays
//! the logs of all released versions.
//!
//! A key of a pipeline or resource declares its feature with `#[since(Feature::X)]`, and
//! [`UsesFeatures`] collects the features of a value. They determine the cluster version that
//! accepts it, and the workers that may receive it ([`WorkerFeatures`]).

mod set;
#[cfg(test)]
mod tests;
mod worker;

pub(crate) use oast_model_derive::UsesFeatures;
pub(crate) use set::uses_no_features;
pub use set::{FeatureSet, UsesFeatures};
pub use worker::WorkerFeatures;

/// Defines [`Feature`] from a table of cluster versions, variants and their stable names.
macro_rules! features {
    ($($version:literal => { $($(#[$doc:meta])* $variant:ident = $name:literal,)* })*) => {
        /// A change that members or workers of an earlier version do not understand.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($($(#[$doc])* $variant,)*)*
        }

        impl Feature {
            /// Every feature of this binary, the oldest first.
            pub const ALL: &'static [Feature] = &[$($(Feature::$variant,)*)*];

            /// The name in messages, in stored records and in a worker's announcement.
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Feature::$variant => $name,)*)*
                }
            }

            /// The cluster version from which members follow this feature's rules.
            pub const fn cluster_version(self) -> u32 {
                match self {
                    $($(Feature::$variant => $version,)*)*
                }
            }
        }
    };
}

impl Feature {
    /// The feature with this name, if this binary has it.
    pub fn from_name(name: &str) -> Option<Feature> {
        let mut all = Feature::ALL.iter().copied();
        all.find(|feature| feature.name() == name)
    }

    /// Whether a farm below the feature's cluster version accepts its keys and ignores them. These
    /// two were released that way; the keys of every other feature are refused.
    const fn is_optional(self) -> bool {
        matches!(self, Feature::AlwaysSteps | Feature::ApprovalByOthers)
    }
}

// Released versions are closed: add a feature to the last block, and never change a name.
features! {
    2 => {
        /// A cached layer records its parent and is reused only on it.
        LayerParents = "layer-parents",
        /// A run can ignore the layer cache.
        UncachedRuns = "uncached-runs",
        /// A run records the trace of its submission.
        RunTraces = "run-traces",
        /// One command submits a run and leases its first task.
        LeasedSubmissions = "leased-submissions",
        /// A channel remembers its previous version.
        ChannelHistory = "channel-history",
        /// Layers and versions can be revoked.
        Revocations = "revocations",
        /// Rollouts can be paused, approved and frozen, and use waves, surge and pre-pulls.
        RolloutSteering = "rollout-steering",
        /// A rollout is refused if its version is unusable or a gate cannot measure anything.
        RolloutPreconditions = "rollout-preconditions",
        /// A command starts at most one rollout, and the leader starts the others.
        OneRolloutPerCommand = "one-rollout-per-command",
        /// A fleet remembers the instances that an interrupted batch left drained.
        UnreleasedInstances = "unreleased-instances",
        /// Images are baked and tested in Azure VMs, and fleets run on Azure.
        AzureMachines = "azure-machines",
        /// A new version of an input image can start a run.
        BaseTriggers = "base-triggers",
        /// Rollouts have gates besides HTTP and Prometheus, and metric gates allow for a delay.
        ExtendedGates = "extended-gates",
        /// A fleet can report drift instead of repairing it.
        DriftReports = "drift-reports",
        /// A fleet's instances can be workers of the farm.
        WorkerFleets = "worker-fleets",
    }
    3 => {
        /// Teams cannot use or learn of each other's repositories, uploads, fleets and names.
        TeamBoundaries = "team-boundaries",
        /// A revocation stays within its team, and records whether it was inherited.
        TeamRevocations = "team-revocations",
        /// Tokens record their creator and can expire.
        TokenExpiry = "token-expiry",
        /// The last permanent administrator token is revoked only by force.
        LastTokenGuard = "last-token-guard",
        /// The ledger keeps a chained audit log.
        AuditLog = "audit-log",
        /// Secret values are stored encrypted.
        SealedSecrets = "sealed-secrets",
        /// A secret can be limited to branches and pipelines.
        SecretLimits = "secret-limits",
        /// Secrets can follow an Azure Key Vault.
        KeyVaultSecrets = "key-vault-secrets",
        /// The ledger records debug shells, so workers read only what a lease or shell needs.
        ShellGrants = "shell-grants",
        /// Workers can be reserved, drained and removed.
        WorkerControls = "worker-controls",
        /// A join token can belong to a worker fleet.
        FleetJoinTokens = "fleet-join-tokens",
        /// Members check that they all see the same artifact store.
        SharedStoreCheck = "shared-store-check",
        /// A request id is bound to the content of its request.
        RequestContents = "request-contents",
        /// A scan of a repository reports when it began, deleted branches and errors.
        RefLookups = "ref-lookups",
        /// Schedules and base triggers follow the newest commit that declares them.
        DeclaredSchedules = "declared-schedules",
        /// A run is skipped if the build of an image that it uses has failed.
        FailedInputs = "failed-inputs",
        /// The first run of a pipeline fails if a value has no effect.
        IneffectiveValues = "ineffective-values",
        /// A step can run in every bake, whatever the cache holds.
        AlwaysSteps = "always-steps",
        /// Cached layers are filed by the pipeline prefix that produced them.
        CacheSections = "cache-sections",
        /// A step whose attempt ended records how long it ran.
        StoppedAttempts = "stopped-attempts",
        /// The reason for a result of the wrong kind holds no debug output.
        StableResultErrors = "stable-result-errors",
        /// Cancelling and aborting without a reason leave no empty reason in the record.
        OptionalReasons = "optional-reasons",
        /// An image records the repository that publishes it.
        ImageOwners = "image-owners",
        /// An approval gate can exclude a change's requester and authors.
        ApprovalByOthers = "approval-by-others",
        /// A rollback is marked as one, and skips versions that are no longer usable.
        ExplicitRollbacks = "explicit-rollbacks",
        /// A rollout that the infrastructure ended does not block its version.
        ErroredRollouts = "errored-rollouts",
        /// A run's rollout is refused if one of its waves matches no scale set.
        WaveChecks = "wave-checks",
        /// Pipelines and fleets set options of their Azure resources.
        AzureOptions = "azure-options",
        /// A fleet can adopt existing Azure scale sets.
        AdoptedScaleSets = "adopted-scale-sets",
        /// A group can be a member of a team.
        TeamGroups = "team-groups",
    }
    4 => {
        /// Images, fleets, repositories and tokens of different teams can have the same name.
        TeamNames = "team-names",
        /// Workers reach the guest daemons of instances with tickets that the leader signs.
        InstanceAccess = "instance-access",
        /// A fleet needs no HTTP: its health can be its services' state, a TCP check or a command.
        ServiceHealth = "service-health",
        /// A fleet scales by CPU usage, a Prometheus value or a schedule.
        Autoscaling = "autoscaling",
        /// A gate compares releases by what their guest daemons measure.
        ReleaseAnalysis = "release-analysis",
        /// A run is stored as a list of stages.
        RunStages = "run-stages",
        /// A pipeline that an outdated worker rejects is read again by a current one.
        SourceHandover = "source-handover",
        /// Schedules and base triggers belong to the default branch, and stale branches start no runs.
        DefaultBranches = "default-branches",
        /// A run uses the input images that were built from its own commit's files.
        CommitInputs = "commit-inputs",
        /// A repository can have LFS logins and SSH host keys.
        RemoteAccess = "remote-access",
        /// A repository names its Git host's API, and signs in with a token or a GitHub App.
        GitHosts = "git-hosts",
        /// HTTP checks set their host, headers, HTTPS and redirects, and queries name instances.
        ProbeOptions = "probe-options",
        /// Unhealthy instances are replaced, and a fleet can be restarted.
        InstanceReplacement = "instance-replacement",
        /// A secret in a layer and a failed unit fail the run of a new image, unless they are allowed.
        StrictImages = "strict-images",
        /// The ledger holds the encrypted values of secrets and the signing key.
        ReplicatedSecrets = "replicated-secrets",
        /// A run's fleets roll out in order, unless they are marked as parallel.
        OrderedRollouts = "ordered-rollouts",
        /// A fleet has its own rollout policy, and records how long versions ran on it.
        FleetPolicies = "fleet-policies",
        /// An approval can be required before the first batch.
        EarlyApprovals = "early-approvals",
        /// A user name belongs to one account at the provider, and is compared without case.
        UserBindings = "user-bindings",
        /// A team reaches nothing of a deleted team of the same name.
        RecreatedTeams = "recreated-teams",
        /// A team can be renamed, and objects can move to another team.
        Reorganizing = "reorganizing",
        /// A rollback interrupts the fleet's active rollout, and records its reason.
        ImmediateRollbacks = "immediate-rollbacks",
        /// A gate without a result pauses a rollout, and only a version's own fault blocks it.
        BatchFaults = "batch-faults",
        /// An image records the versions that it was made from, and revocations follow that record.
        RecordedAncestry = "recorded-ancestry",
        /// Channels can be deleted, and an image is removed with its last version.
        ImageRetirement = "image-retirement",
        /// Deleting a fleet deletes its scale sets.
        FleetTeardown = "fleet-teardown",
        /// A run whose pipeline file is rejected records its commit's subject and author.
        FailedCommits = "failed-commits",
        /// A fleet can give its Azure instances a network security group.
        SecurityGroups = "security-groups",
        /// The ledger records the identity of the folders that the members share.
        RecordedStore = "recorded-store",
        /// Versions expire, and a deleted version's gallery copies are deleted.
        VersionExpiry = "version-expiry",
        /// A fleet sends its instances' logs to Log Analytics, and a gate compares their errors.
        InstanceLogs = "instance-logs",
        /// A pipeline names the kernel operations that may have no effect in its steps.
        KernelOperations = "kernel-operations",
        /// A pipeline can declare its own provisioning agent, which its versions record.
        OwnAgents = "own-agents",
        /// A version rolls out on Azure from a fast copy while its full replica is made.
        FastCopies = "fast-copies",
        /// The farm has an id, with which workers tag its Azure resources.
        FarmIdentity = "farm-identity",
        /// A fleet has settings and secrets, and rollouts move between releases.
        Releases = "releases",
        /// A pipeline declares its services and commands, and its images have the guest daemon.
        AppServices = "app-services",
        /// A local fleet has outbound connections and a memory limit.
        LocalOptions = "local-options",
        /// A bake starts from images in container registries, and records their digests.
        RegistryImages = "registry-images",
        /// Fleets run hooks, jobs and manual commands in temporary instances.
        FleetCommands = "fleet-commands",
        /// Published versions are scanned again, on a schedule or on request.
        Rescans = "rescans",
        /// A bake has stages, whose steps run beside those of the image.
        BuildStages = "build-stages",
        /// A team shares an image with other teams, whose pipelines build on it.
        SharedImages = "shared-images",
        /// A `copy` step takes a list of sources, and excludes paths.
        CopySelections = "copy-selections",
        /// A pipeline sets kernel arguments, which its images record.
        KernelArguments = "kernel-arguments",
        /// A `run` step starts a program without a shell.
        DirectCommands = "direct-commands",
        /// A stage runs as a container, whose configuration gives a fleet its port and health check.
        ContainerServices = "container-services",
        /// A template's provisioners run as its login user, and its uploads follow Packer's rules.
        TemplateLogins = "template-logins",
        /// A stage is built from a Dockerfile.
        Dockerfiles = "dockerfiles",
        /// Runs and rollouts are reported to a Repository's Git host.
        CommitStatuses = "commit-statuses",
        /// A team has notification rules, which its own administrators can change.
        Notifications = "notifications",
        /// Pull requests are baked and tested, with their own secrets and caches.
        PullRequests = "pull-requests",
        /// Tags start runs and name versions, and a run can build any commit.
        Tags = "tags",
        /// A Git trigger excludes paths, and honors `[skip ci]`.
        TriggerFilters = "trigger-filters",
        /// The store can be in a storage account, and can migrate there from its folder.
        StoreAccounts = "store-accounts",
        /// The leader exports the farm's records, and the ledger holds its positions.
        LeaderExport = "leader-export",
        /// Teams and pipelines require regions or labels of their workers.
        Placement = "placement",
        /// The ledger meters each team's usage, and quotas limit instances and storage.
        UsageRecords = "usage-records",
        /// Team administrators change their members, and audit records say what changed.
        TeamMembers = "team-members",
    }
    5 => {
        /// A task is not retried after an error in its worker's configuration.
        PermanentErrors = "permanent-errors",
        /// A health check can accept every status below 500.
        LenientHealth = "lenient-health",
        /// A run waits for a later one that was baked without knowing its image.
        OvertakenBakes = "overtaken-bakes",
        /// Reasons and the figures of gates are stored as codes with fields.
        ReasonCodes = "reason-codes",
        /// A soak starts again after its fleet was withheld or could not be planned.
        SoakInterruptions = "soak-interruptions",
        /// A fleet's history classifies each move, and the fleet remembers its hooks.
        MoveKinds = "move-kinds",
        /// `after` counts only the time in which the preceding fleet is healthy.
        HealthyTime = "healthy-time",
        /// A release holds its ports, checks and connections.
        InstanceProfiles = "instance-profiles",
        /// Instances that a fleet no longer declares are taken out of rotation.
        UndeclaredSets = "undeclared-sets",
        /// Repositories keep their recent commits, which order versions and name their authors.
        CommitHistory = "commit-history",
        /// Corrected settings replace a rollout that waits to begin, and their authors cannot approve them.
        SettingsReview = "settings-review",
        /// A run does not move a channel whose fleets all exclude its source.
        ExcludedChannels = "excluded-channels",
        /// A restored farm changes nothing until an operator decides, and issues no number again.
        RestoreHolds = "restore-holds",
        /// Repairs back off, and a push waits for an outside service that is unavailable.
        RetryBackoff = "retry-backoff",
        /// Fleets store their defaults, and gallery copies stay unless their deletion was chosen.
        StoredDefaults = "stored-defaults",
        /// The branches of a merge queue run like pull requests.
        MergeQueues = "merge-queues",
        /// Neither a skipped nor a cancelled run stands for the result of a commit.
        TrueStatuses = "true-statuses",
        /// A fleet is served over HTTPS at its domains.
        Domains = "domains",
        /// The failures and recoveries of fleets and jobs are recorded and announced.
        Incidents = "incidents",
        /// `bootDiagnostics: false` is stored, because VMs keep their serial log by default.
        SerialLogs = "serial-logs",
        /// Windows images have services and commands, and steps for `cmd`.
        WindowsServices = "windows-services",
        /// Every version with a revoked layer is marked, even one that an earlier rule restored.
        LastingRevocations = "lasting-revocations",
    }
}
