//! What each service can reach. All of them dereference to [`ApiCore`].

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use oast_artifacts::ArtifactStore;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskRegistry;
use oast_identity::SignIn;
use oast_tls::TlsIdentity;
use tokio::sync::Semaphore;

use super::fleets::diagnosis;
use super::runs::submit;
use super::sources::commits;
use super::teams::{reorganize, sign_in};
use super::{changes, insights};
use crate::archive::ArchiveHandle;
use crate::audit::AuditQueue;
use crate::backup::BackupService;
use crate::leader::live_state::LeaderSight;
use crate::ledger_client::LedgerClient;
use crate::outbox::Notifier;
use crate::secrets::SecretStore;
use crate::store::migration::MigrationProgress;

/// The dependencies of the API.
pub struct ApiContext {
    /// The client for the replicated ledger.
    pub farm: LedgerClient,
    /// Finished runs and rollouts.
    pub archive: ArchiveHandle,
    /// Logs, trees and disks; writable.
    pub artifacts: ArtifactStore,
    /// Secrets' values and the farm's signing key.
    pub secrets: SecretStore,
    /// Plans and serves complete backups.
    pub backups: BackupService,
    /// Access to the leader's in-memory state.
    pub live_state: Arc<dyn LeaderSight>,
    /// How far the leader is with the store's migration.
    pub migration: MigrationProgress,
    /// The metrics registry.
    pub metrics: MetricsRegistry,
    /// Runs streams and blocking reads.
    pub tasks: TaskRegistry,
    /// The secret with which members authenticate each other. It also authorizes `InitFarm`.
    pub peer_token: Secret<String>,
    /// Bare repositories that the farm serves, shared by its members.
    pub git_dir: std::path::PathBuf,
    /// The stores that this member's configuration names.
    pub configured_store: crate::store_place::ConfiguredStore,
    /// The hosted repositories, wherever they are.
    pub repositories: crate::git::HostedRepositories,
    /// This member's API address, such as `http://127.0.0.1:7443`.
    pub address: String,
    /// The configured address at which users and Git hosts reach the farm.
    pub public_url: Option<String>,
    /// Whether pages are served without a token to clients on this machine.
    pub open_pages: bool,
    /// The member's certificates, if it has any.
    pub identity: Option<TlsIdentity>,
    /// External identity providers.
    pub sign_in: Arc<SignIn>,
    /// The audit queue for denied requests.
    pub notes: AuditQueue,
    /// Sends samples of notifications, and knows the address at which users reach the farm.
    pub notifier: Notifier,
}

impl fmt::Debug for ApiContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiContext").finish_non_exhaustive()
    }
}

/// Defines a handle whose clones share the fields.
macro_rules! shared_handle {
    ($(#[$doc:meta])* $name:ident($fields:ident) { $($body:tt)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub struct $name(Arc<$fields>);

        #[doc = concat!("The fields of [`", stringify!($name), "`].")]
        pub struct $fields { $($body)* }

        impl Deref for $name {
            type Target = $fields;

            fn deref(&self) -> &$fields {
                &self.0
            }
        }

        impl fmt::Debug for $fields {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($fields)).finish_non_exhaustive()
            }
        }
    };
}

shared_handle! {
    /// What every call needs: authentication, the ledger and its history, and the way to the leader.
    ApiCore(CoreHandles) {
        pub(crate) farm: LedgerClient,
        pub(crate) archive: ArchiveHandle,
        pub(crate) live_state: Arc<dyn LeaderSight>,
        pub(crate) tasks: TaskRegistry,
        pub(crate) peer_token: Secret<String>,
        pub(crate) notes: AuditQueue,
    }
}

/// Defines the services, and creates them in this order from the context `$cx`.
macro_rules! services {
    (|$cx:ident| -> $result:ident; $(
        $(#[$doc:meta])* let $local:ident = $name:ident($fields:ident) {
            $($vis:vis $field:ident: $kind:ty = $value:expr,)*
        }
    )*) => {
        $(
            shared_handle!($(#[$doc])* $name($fields) { core: ApiCore, $($vis $field: $kind,)* });

            impl Deref for $fields {
                type Target = ApiCore;

                fn deref(&self) -> &ApiCore {
                    &self.core
                }
            }
        )*

        impl ApiService {
            /// Creates the API from its dependencies.
            pub fn new($cx: ApiContext) -> ApiService {
                let ApiContext { farm, archive, live_state, tasks, peer_token, notes, .. } = $cx;
                let core = ApiCore(Arc::new(CoreHandles { farm, archive, live_state, tasks, peer_token, notes }));
                $(let $local = $name(Arc::new($fields { core: core.clone(), $($field: $value,)* }));)*
                $result
            }
        }
    };
}

services! {
    |cx| -> service;
    /// Follows the logs of tasks.
    let logs = LogsApi(LogsHandles) {
        pub(super) artifacts: ArtifactStore = cx.artifacts.clone(),
    }
    /// Finds the commits of versions.
    let commits = CommitsApi(CommitsHandles) {
        pub(super) repositories: crate::git::HostedRepositories = cx.repositories.clone(),
        pub(super) cache: Arc<commits::CommitCache> = Arc::default(),
    }
    /// `oast.v1.Runs`.
    let runs = RunsApi(RunsHandles) {
        pub(super) artifacts: ArtifactStore = cx.artifacts.clone(),
        pub(super) secrets: SecretStore = cx.secrets.clone(),
        pub(super) repositories: crate::git::HostedRepositories = cx.repositories.clone(),
        pub(super) logs: LogsApi = logs.clone(),
        pub(super) trees: Arc<submit::RecentTrees> = Arc::default(),
    }
    /// `oast.v1.Images`.
    let images = ImagesApi(ImagesHandles) {
        pub(super) artifacts: ArtifactStore = cx.artifacts.clone(),
        pub(super) secrets: SecretStore = cx.secrets.clone(),
    }
    /// `oast.v1.Fleets`.
    let fleets = FleetsApi(FleetsHandles) {
        pub(super) logs: LogsApi = logs.clone(),
        pub(super) commits: CommitsApi = commits.clone(),
    }
    /// `oast.v1.Diagnosis`.
    let diagnosis = DiagnosisApi(DiagnosisHandles) {
        pub(super) artifacts: ArtifactStore = cx.artifacts.clone(),
        pub(super) commits: CommitsApi = commits.clone(),
        pub(super) recent_figures: Arc<diagnosis::RecentFigures> = Arc::default(),
        pub(super) recent_evidence: Arc<diagnosis::RecentEvidence> = Arc::default(),
    }
    /// `oast.v1.Insights`, whose search asks three other services.
    let insights = InsightsApi(InsightsHandles) {
        pub(super) artifacts: ArtifactStore = cx.artifacts.clone(),
        pub(super) commits: CommitsApi = commits.clone(),
        pub(super) runs: RunsApi = runs.clone(),
        pub(super) images: ImagesApi = images.clone(),
        pub(super) fleets: FleetsApi = fleets.clone(),
        pub(super) insights: Arc<insights::InsightCache> = Arc::default(),
    }
    /// `oast.v1.Resources`.
    let resources = ResourcesApi(ResourcesHandles) {
        pub(super) artifacts: ArtifactStore = cx.artifacts.clone(),
        pub(super) secrets: SecretStore = cx.secrets.clone(),
        pub(super) repositories: crate::git::HostedRepositories = cx.repositories.clone(),
        pub(super) git_dir: std::path::PathBuf = cx.git_dir.clone(),
        pub(super) public_url: Option<String> = cx.public_url.clone(),
        pub(super) notifier: Notifier = cx.notifier.clone(),
        pub(super) reorganizations: reorganize::ReorganizationCounts = reorganize::ReorganizationCounts::new(&cx.metrics),
    }
    /// `oast.v1.Operator`.
    let operator = OperatorApi(OperatorHandles) {
        pub(super) artifacts: ArtifactStore = cx.artifacts.clone(),
        pub(super) secrets: SecretStore = cx.secrets.clone(),
        pub(crate) backups: BackupService = cx.backups.clone(),
        pub(super) migration: MigrationProgress = cx.migration.clone(),
        pub(super) metrics: MetricsRegistry = cx.metrics.clone(),
        pub(super) git_dir: std::path::PathBuf = cx.git_dir.clone(),
        pub(super) configured_store: crate::store_place::ConfiguredStore = cx.configured_store.clone(),
        pub(super) address: String = cx.address.clone(),
        pub(super) identity: Option<TlsIdentity> = cx.identity.clone(),
    }
    /// `oast.v1.Changes`.
    let changes = ChangesApi(ChangesHandles) {
        pub(super) watches: Arc<Semaphore> = Arc::new(Semaphore::new(changes::WATCHES_MAX)),
    }
    /// `oast.v1.WorkerTokens`.
    let worker_tokens = WorkerTokensApi(WorkerTokensHandles) {
        pub(super) identity: Option<TlsIdentity> = cx.identity.clone(),
    }
    /// `oast.v1.SignIn`.
    let sign_in = SignInApi(SignInHandles) {
        pub(crate) providers: Arc<SignIn> = cx.sign_in.clone(),
        pub(super) public_url: Option<String> = cx.public_url.clone(),
        pub(super) asking: Arc<Semaphore> = Arc::new(Semaphore::new(sign_in::ASKING_MAX)),
        pub(super) sign_ins: sign_in::SignInCounts = sign_in::SignInCounts::new(&cx.metrics),
    }
    /// The endpoint that Git hosts call.
    let webhook = WebhookApi(WebhookHandles) {
        pub(crate) secrets: SecretStore = cx.secrets.clone(),
        pub(crate) repositories: crate::git::HostedRepositories = cx.repositories.clone(),
        pub(crate) metrics: MetricsRegistry = cx.metrics.clone(),
    }
    /// All services, for the router, the pages and the export.
    let service = ApiService(ServiceHandles) {
        pub(crate) logs: LogsApi = logs,
        pub(crate) commits: CommitsApi = commits,
        pub(crate) runs: RunsApi = runs,
        pub(crate) images: ImagesApi = images,
        pub(crate) fleets: FleetsApi = fleets,
        pub(crate) diagnosis: DiagnosisApi = diagnosis,
        pub(crate) insights: InsightsApi = insights,
        pub(crate) resources: ResourcesApi = resources,
        pub(crate) operator: OperatorApi = operator,
        pub(crate) changes: ChangesApi = changes,
        pub(crate) worker_tokens: WorkerTokensApi = worker_tokens,
        pub(crate) sign_in: SignInApi = sign_in,
        pub(crate) webhook: WebhookApi = webhook,
        pub(crate) metrics: MetricsRegistry = cx.metrics,
        pub(crate) address: String = cx.address,
        pub(crate) open_pages: bool = cx.open_pages,
    }
}
