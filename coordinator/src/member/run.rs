//! Starts and runs a member process from its configuration.
//!
//! ```text
//! lock the data directory -> bind ports -> open log and state -> connect to peers -> leader task
//! ```

use std::path::PathBuf;
use std::sync::Arc;

use axum::middleware::from_fn_with_state;
use futures_util::future::LocalBoxFuture;
use oast_artifacts::ArtifactStore;
use oast_daemon::build_info::BuildInfo;
use oast_daemon::clock::SharedClock;
use oast_daemon::health::{self, HealthRegistry};
use oast_daemon::lock::{DirLock, LockError};
use oast_daemon::metrics::{MetricsRegistry, ProcessRole};
use oast_daemon::secret::Secret;
use oast_daemon::task::{JobLost, TaskPolicy, TaskRegistry};
use oast_identity::SignIn;
use oast_ledger::schedule::SchedulingRules;
use oast_model::feature::Feature;
use oast_proto::peer::v1::log_growth_server::LogGrowthServer;
use oast_proto::worker::v1::certificates_server::CertificatesServer;
use oast_proto::worker::v1::workers_server::WorkersServer;
use oast_replication::consensus::driver::{self, MemberSetup};
use oast_replication::consensus::halt::HaltPolicy;
use oast_replication::consensus::open::{InitialMembership, MemberOpenError, StoreOptions};
use oast_replication::consensus::options::RaftOptions;
use oast_replication::consensus::transport::grpc::{LinkOptions, PeerLinks, PeerServer};
use oast_replication::store::disk::FileIoError;
use oast_replication::store::identity::MemberIdentityError;
use oast_server::{BindError, MetricsAccess, ServeContext};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::InterceptorLayer;
use tracing::{info, warn};

use crate::api::{ApiContext, ApiCore, ApiService};
use crate::archive::{ArchiveError, ArchiveHandle, HistoryArchive};
use crate::audit::{self, AuditQueue};
use crate::backup::{self, BackupService};
use crate::config::{CoordinatorConfig, PagesAccess};
use crate::export::{self, ExportDestinations};
use crate::gauges;
use crate::git;
use crate::leader::sessions::WorkerService;
use crate::leader::{self, LeaderService};
use crate::ledger_client::LedgerClient;
use crate::member::certificate_upkeep;
use crate::member::certificates;
use crate::member::join::{self, WhoError};
use crate::operations::store::{StoreLocation, StoreMonitor};
use crate::operations::{space, version};
use crate::outbox::{Notifier, OutboxSender};
use crate::peer_auth;
use crate::ports::{self, MemberPorts, PortsError};
use crate::provenance::ProvenanceSigner;
use crate::retention::HistoryPruner;
use crate::retention::artifacts::ArtifactCollector;
use crate::secrets::seal::SealingKeys;
use crate::secrets::vault::{self, TeamVault};
use crate::secrets::{SecretError, SecretStore, SecretStoreSetup};
use crate::state_machine::LedgerMachine;
use crate::store::artifacts;
use crate::store::log_relay::{self, LogGrowthService};
use crate::store::migration::{self, MigrationError, MigrationParts};
use crate::store::revoked;
use crate::store_place::{AccountOpenError, AccountOpener, StorePlace, current_place};

/// Maximum size of a worker's message: a report with its details.
const WORKER_MESSAGE_MAX: usize = 16 << 20;
/// Minimum length of the peer secret. Shorter ones can be guessed.
const PEER_TOKEN_MIN: usize = 32;

/// A member cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Another process has locked the data directory.
    #[error(transparent)]
    Lock(LockError),
    /// The ports could not be opened.
    #[error(transparent)]
    Ports(PortsError),
    /// The peer secret cannot be read.
    #[error("cannot read the members' secret from {}", path.display())]
    PeerToken {
        /// The file's path.
        path: PathBuf,
        #[source]
        err: std::io::Error,
    },
    /// The sign-in provider's secret cannot be read.
    #[error("cannot read `sign_in.client_secret_file` {}", path.display())]
    ClientSecret {
        /// The file's path.
        path: PathBuf,
        #[source]
        err: std::io::Error,
    },
    /// The peer secret is not valid for sending in a header.
    #[error("the members' secret in {} must be one line of printable text", path.display())]
    PeerTokenText {
        /// The file's path.
        path: PathBuf,
    },
    /// Log or state cannot be opened.
    #[error("cannot open the member's data")]
    Open(#[source] MemberOpenError),
    /// The job that opens the log and state was aborted.
    #[error("cannot open the member's data")]
    OpenLost(#[source] JobLost),
    /// This member's identity in the group cannot be determined.
    #[error(transparent)]
    Who(WhoError),
    /// The artifact store cannot be opened.
    #[error("cannot open the artifact store")]
    Store(#[source] oast_artifacts::StoreError),
    /// The index of finished runs cannot be created.
    #[error(transparent)]
    Archive(ArchiveError),
    /// An encryption key or the signing key cannot be used.
    #[error("cannot load the encryption and signing keys")]
    Secrets(#[source] SecretError),
    /// The store's path, URL or settings cannot be used.
    #[error("cannot use the artifact store")]
    StorePlace(#[source] AccountOpenError),
    /// The store is migrating, and this member cannot write to both places.
    #[error("cannot access both locations of the artifact store during its migration")]
    Migration(#[source] MigrationError),
    /// The free space of the data directory cannot be determined.
    #[error("cannot check the free disk space")]
    Space(#[source] FileIoError),
    /// The farm has moved to a cluster version that this binary does not support.
    #[error("{}", version::binary_too_old_message(*version, *supported))]
    Outgrown {
        /// The farm's version.
        version: u32,
        /// The highest version that this member supports.
        supported: u32,
    },
    /// The runtime failed to start a component.
    #[error("cannot start serving")]
    Start(#[source] std::io::Error),
}

impl RunError {
    /// Whether starting again fails the same way until an operator acts. Missing files, busy ports
    /// and I/O errors may pass on their own.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            RunError::Open(err) => err.is_permanent(),
            RunError::Ports(PortsError::Identity(err)) => err.is_permanent(),
            RunError::Who(WhoError::Identity(err)) => !matches!(err, MemberIdentityError::Disk(_)),
            RunError::Who(WhoError::Join(_))
            | RunError::Ports(PortsError::Bind(BindError::Exposed { .. }))
            | RunError::PeerTokenText { .. }
            | RunError::StorePlace(_)
            | RunError::Outgrown { .. } => true,
            _ => false,
        }
    }
}

/// Runs a member until shutdown. `vaults` holds the configured key vaults with their clients. The
/// future is boxed, so that a member is compiled with this crate and not with the binary.
///
/// # Errors
/// [`RunError`]. Each variant suggests a fix.
pub fn run_until_shutdown(
    config: CoordinatorConfig,
    build: BuildInfo,
    tasks: TaskRegistry,
    clock: SharedClock,
    accounts: AccountOpener,
    vaults: Vec<TeamVault>,
    exports: ExportDestinations,
) -> LocalBoxFuture<'static, Result<(), RunError>> {
    Box::pin(run_member(
        config, build, tasks, clock, accounts, vaults, exports,
    ))
}

async fn run_member(
    config: CoordinatorConfig,
    build: BuildInfo,
    tasks: TaskRegistry,
    clock: SharedClock,
    accounts: AccountOpener,
    vaults: Vec<TeamVault>,
    exports: ExportDestinations,
) -> Result<(), RunError> {
    let shutdown = tasks.cancelled();
    let metrics = MetricsRegistry::for_process(
        ProcessRole::Coordinator,
        &build.version,
        clock.clone(),
        &tasks,
    );
    let space = space::SpaceMonitor::begin(&config.data_dir, config.disk_reserve.bytes())
        .map_err(RunError::Space)?;
    let _lock =
        DirLock::acquire(&config.data_dir, "coordinator", &*clock).map_err(RunError::Lock)?;
    let ports = MemberPorts::bind(&config, &clock, &metrics).map_err(RunError::Ports)?;
    let peer_token = read_peer_token(&config)?;
    let mut advice = config.advice();
    if peer_token.expose().len() < PEER_TOKEN_MIN {
        let path = config.peer_token_file.display();
        advice.push(format!(
            "The members' secret in {path} is too easy to guess: put at least {PEER_TOKEN_MIN} \
             random characters there on every member (`head -c 32 /dev/urandom | base64`), and \
             restart them one by one."
        ));
    }
    for advice in advice {
        warn!("{advice}");
    }
    let authorization = bearer_header(&config, &peer_token)?;
    let links = LinkOptions {
        authorization: Some(authorization),
        dialer: ports.dialer(),
        ..LinkOptions::default()
    };
    let membership = join::determine_membership(&config, &links, &clock);
    let membership = tokio::select! {
        biased;
        () = shutdown.cancelled() => return Ok(()),
        membership = membership => membership.map_err(RunError::Who)?,
    };
    let setup = member_setup(&config, build, membership, &clock);
    let member = tasks
        .blocking("open-member", move || {
            driver::open_member::<LedgerMachine>(setup)
        })
        .await
        .map_err(RunError::OpenLost)?
        .map_err(RunError::Open)?;
    let handle = member.handle();
    handle.watch_space(space.gauge());
    let (version, supported) = (
        handle.view().view.farm().version,
        config.supported_version(),
    );
    if version > supported {
        return Err(RunError::Outgrown { version, supported });
    }
    let links = PeerLinks::start(&handle, links, &tasks, &clock);
    let running = member.start(links).map_err(RunError::Start)?;

    let account_metrics = Arc::new(metrics.clone());
    let farm = LedgerClient::new(handle.clone(), peer_token.expose(), clock.clone())
        .with_dialer(ports.dialer())
        .with_accounts(accounts.with_metrics(&account_metrics));
    let notes = AuditQueue::default();
    let (configured, local) = (config.configured_store(), config.local_space());
    let place = current_place(&configured, &farm.view());
    let backend = farm.accounts().open_place(&place);
    let backend = backend.map_err(RunError::StorePlace)?;
    let artifacts = ArtifactStore::on_backend(backend, &local).map_err(RunError::Store)?;
    let artifacts = artifacts.with_collection_guard(Arc::new(farm.store().clone()));
    let health = HealthRegistry::default();
    let location = StoreLocation {
        artifacts: artifacts.clone(),
        place,
        configured,
        local,
        git_dir: config.git_dir(),
        data_dir: config.data_dir.clone(),
        reserve: config.store_reserve.bytes(),
    };
    let part = health.part("store");
    let monitor = StoreMonitor::start(farm.clone(), tasks.clone(), location, part, &metrics).await;
    tasks.spawn("watch-store", TaskPolicy::WATCHER, monitor.run());
    tasks.spawn(
        "log-relay",
        TaskPolicy::WATCHER,
        log_relay::run(farm.clone()),
    );
    let hosting = git::HostedSetup {
        farm: farm.clone(),
        artifacts: artifacts.clone(),
        tasks: tasks.clone(),
        git_dir: config.git_dir(),
        data_dir: config.data_dir.clone(),
        reserve: config.disk_reserve.bytes(),
    };
    let repositories = git::HostedRepositories::new(hosting, &metrics);
    let upkeep = repositories.clone().maintain();
    tasks.spawn("git-upkeep", TaskPolicy::WATCHER, upkeep);
    let folder = StorePlace::Folder(config.store_dir.clone());
    let folder = farm.accounts().open_place(&folder);
    let moving = MigrationParts {
        farm: farm.clone(),
        tasks: tasks.clone(),
        artifacts: artifacts.clone(),
        folder: folder.map_err(RunError::StorePlace)?,
        local: config.local_space(),
        repositories: repositories.clone(),
    };
    migration::start_member_task(&moving, &metrics).map_err(RunError::Migration)?;
    let (history, index) = (handle.clone(), config.data_dir.join("index"));
    let archive = tasks
        .blocking("open-index", move || {
            let archive = HistoryArchive::open(history, &index)?;
            archive.refresh()?;
            Ok(archive)
        })
        .await
        .map_err(RunError::OpenLost)?
        .map_err(RunError::Archive)?;
    let indexing = archive.clone().keep_indexed(tasks.clone(), clock.clone());
    tasks.spawn("index-history", TaskPolicy::BACKGROUND, indexing);
    let secrets = SecretStore::new(SecretStoreSetup {
        farm: farm.clone(),
        archive: archive.clone(),
        artifacts: artifacts.clone(),
        tasks: tasks.clone(),
        notes: notes.clone(),
        keys: SealingKeys::load(&config).map_err(RunError::Secrets)?,
        folder: config.secrets_dir(),
        signing_key_file: config.signing_key_file.clone(),
    });
    let secrets = secrets.map_err(RunError::Secrets)?;
    let is_new_farm = config.join.is_empty() && farm.view().farm().name.is_empty();
    if is_new_farm && supported < Feature::ReplicatedSecrets.cluster_version() {
        secrets.create_key_file().map_err(RunError::Secrets)?;
    }
    let migration = secrets.clone().migrate(shutdown.clone());
    tasks.spawn("import-secrets", TaskPolicy::SERVICE, migration);
    vault::spawn_vault_tasks(&secrets, vaults, &shutdown);
    let provenance_signer = ProvenanceSigner::new(Arc::new(secrets.clone()), artifacts.clone());
    let options = leader::LeaderOptions {
        lease_ttl: config.lease_ttl.duration(),
        heartbeat: config.heartbeat.duration(),
        rules: SchedulingRules {
            reserve: config.reserve_slots,
        },
        joins: config.tls.is_some(),
    };
    let noting = audit::run_audit_writer(
        farm.clone(),
        notes.clone(),
        provenance_signer.clone(),
        shutdown.clone(),
    );
    tasks.spawn("audit-log", TaskPolicy::SERVICE, noting);
    let leader = LeaderService::new(
        farm.clone(),
        secrets.clone(),
        provenance_signer,
        artifacts.clone(),
        tasks.clone(),
        options,
        &metrics,
    );
    tasks.spawn(
        "leader",
        TaskPolicy::SERVICE,
        Arc::clone(&leader).run(shutdown.clone()),
    );
    let listing = Arc::clone(&leader).take_late_inventories(shutdown.clone());
    tasks.spawn("late-inventories", TaskPolicy::SERVICE, listing);
    let recording = Arc::clone(&leader).record_figures(shutdown.clone());
    tasks.spawn("figures", TaskPolicy::SERVICE, recording);
    let store = artifacts.clone();
    let keeper = HistoryPruner::new(
        farm.clone(),
        store,
        tasks.clone(),
        config.retention(),
        config.retention_audit_days,
    );
    tasks.spawn(
        "retention",
        TaskPolicy::SERVICE,
        keeper.run(shutdown.clone()),
    );
    let unused = config.keep_unused.duration();
    let collector = ArtifactCollector::new(farm.clone(), artifacts.clone(), tasks.clone(), unused);
    let collecting = collector.run(shutdown.clone());
    tasks.spawn("collect-artifacts", TaskPolicy::SERVICE, collecting);
    gauges::register_gauges(&metrics, &farm, &leader);
    let ended_counter =
        gauges::ended::count_ended_work(&metrics, farm.clone(), tasks.clone(), shutdown.clone());
    tasks.spawn("ended-work", TaskPolicy::SERVICE, ended_counter);
    let keeper = version::run(farm.clone(), supported, shutdown.clone());
    tasks.spawn("cluster-version", TaskPolicy::SERVICE, keeper);
    let backups = BackupService::new(
        farm.clone(),
        artifacts.clone(),
        config.git_dir(),
        tasks.clone(),
        notes.clone(),
        metrics.clone(),
    );
    backup::spawn_backup_tasks(&backups, config.backup.clone());
    let marks = revoked::run(
        farm.clone(),
        artifacts.clone(),
        tasks.clone(),
        shutdown.clone(),
    );
    tasks.spawn("revoked-layers", TaskPolicy::SERVICE, marks);

    let archive = ArchiveHandle::new(archive, tasks.clone());
    let pipelines = gauges::status::export_pipelines(
        &metrics,
        farm.clone(),
        leader.clone(),
        archive.clone(),
        shutdown.clone(),
    );
    tasks.spawn("pipeline-metrics", TaskPolicy::SERVICE, pipelines);
    let shared = artifacts::ArtifactService::new(
        farm.clone(),
        archive.clone(),
        artifacts.clone(),
        repositories.clone(),
        tasks.clone(),
        notes.clone(),
    );
    let notifier = Notifier::new(&config.notifications, &config.base_url(&ports.address()));
    let sender = OutboxSender::new(farm.clone(), secrets.clone(), notifier.clone(), &metrics);
    tasks.spawn("outbox", TaskPolicy::SERVICE, sender.run(shutdown.clone()));
    let service = ApiService::new(ApiContext {
        farm: farm.clone(),
        archive,
        artifacts,
        secrets: secrets.clone(),
        backups,
        live_state: leader.clone(),
        migration: migration::start_leader_task(moving, leader.clone(), &metrics),
        metrics: metrics.clone(),
        tasks: tasks.clone(),
        peer_token,
        git_dir: config.git_dir(),
        configured_store: config.configured_store(),
        repositories: repositories.clone(),
        address: ports.address(),
        public_url: config.public_url.clone(),
        open_pages: config.pages == PagesAccess::Open,
        identity: ports.identity().cloned(),
        sign_in: Arc::new(sign_in(&config)?),
        notifier,
        notes: notes.clone(),
    });
    let (api, shortcut) = crate::member::routes::for_users(&service);
    export::spawn_exporters(
        &service,
        &config.farm,
        &config.export,
        &config.data_dir,
        exports,
        &shutdown,
    );
    let poller = git::poll::run(
        farm.clone(),
        secrets.clone(),
        repositories.clone(),
        shutdown.clone(),
    );
    tasks.spawn("git-poller", TaskPolicy::SERVICE, poller);
    let hosted = git::host::routes(git::host::GitHost {
        examiner: Arc::new(ApiCore::clone(&service)),
        farm: farm.clone(),
        repositories,
        tasks: tasks.clone(),
        address: ports.address(),
        notes: notes.clone(),
    });
    let workers = WorkersServer::new(WorkerService::new(leader))
        .max_decoding_message_size(WORKER_MESSAGE_MAX);
    // Only the API's router handles unknown paths.
    let workers = tonic::service::Routes::new(workers)
        .add_service(shared.server())
        .into_axum_router()
        .reset_fallback();
    let (data_dir, keys) = (config.data_dir.clone(), health.part("secrets"));
    let monitor = secrets.monitor(data_dir, keys, metrics.clone(), shutdown.clone());
    tasks.spawn("check-keys", TaskPolicy::SERVICE, monitor);
    let part = health.part("group");
    let disk = health.part("disk");
    let watch = space.run(clock.clone(), disk, metrics.clone(), shutdown.clone());
    tasks.spawn("disk-space", TaskPolicy::SERVICE, watch);
    let aside = space::step_down_when_low(farm.clone(), shutdown.clone());
    tasks.spawn("step-aside", TaskPolicy::SERVICE, aside);
    let health = health::routes(metrics.clone(), health);
    let mut own = workers.merge(peer_routes(&config, &farm, &tasks)?);
    if let (Some(identity), Some(tls)) = (ports.identity(), &config.tls) {
        let life = tls.life.duration();
        certificate_upkeep::spawn(&farm, identity, life, &tasks);
        let service = certificates::CertificateService::new(farm.clone(), identity.clone(), life);
        let service = tonic::service::Routes::new(CertificatesServer::new(service));
        own = own.merge(service.into_axum_router().reset_fallback());
    }
    let internal_services = ports::InternalServices {
        own,
        passed_on: api.clone().merge(health.clone()),
    };
    let serving = ServeContext {
        limits: config.limits,
        clock,
        tasks: tasks.clone(),
        metrics,
    };
    let scraped = match config.metrics {
        MetricsAccess::Open => health,
        MetricsAccess::Token => health.layer(from_fn_with_state(
            farm.clone(),
            peer_auth::authorize_metrics,
        )),
    };
    let people = api.merge(hosted).merge(scraped);
    ports
        .serve(people, shortcut, internal_services, &serving)
        .map_err(RunError::Start)?;
    info!(member = handle.member(), farm = %config.farm, address = %config.listen, "The member is running.");

    tasks.spawn("readiness", TaskPolicy::BACKGROUND, async move {
        let mut leadership = farm.leadership();
        loop {
            let leader = leadership.borrow_and_update().leader;
            match leader {
                Some(_) => part.ready(),
                None => part.not_ready("no leader is known"),
            }
            if leadership.changed().await.is_err() {
                return;
            }
        }
    });
    shutdown.cancelled().await;
    handle.stop();
    // The driver's last write must finish before the lock is released.
    if let Err(lost) = tasks.blocking("stop-member", move || running.join()).await {
        tracing::warn!(%lost, "The member did not shut down cleanly.");
    }
    Ok(())
}

fn member_setup(
    config: &CoordinatorConfig,
    build: BuildInfo,
    membership: InitialMembership,
    clock: &SharedClock,
) -> MemberSetup {
    MemberSetup {
        directory: config.data_dir.clone(),
        membership,
        options: RaftOptions {
            tick: config.tick.duration(),
            supported_version: config.supported_version(),
            build,
            ..RaftOptions::default()
        },
        stores: StoreOptions::default(),
        clock: clock.clone(),
        halt: HaltPolicy::abort(),
    }
}

/// The peer services, for members only.
fn peer_routes(
    config: &CoordinatorConfig,
    farm: &LedgerClient,
    tasks: &TaskRegistry,
) -> Result<axum::Router, RunError> {
    let expected_header = Secret::new(format!("Bearer {}", read_peer_token(config)?.expose()));
    let expected_header = Arc::new(expected_header);
    let check = move |request: tonic::Request<()>| {
        let authorization = request.metadata().get("authorization");
        match authorization {
            Some(authorization) if expected_header.matches(authorization.as_bytes()) => Ok(request),
            _ => Err(tonic::Status::unauthenticated(
                "this port is for members of the farm only",
            )),
        }
    };
    let logs = LogGrowthService {
        farm: farm.clone(),
        shutdown: tasks.cancelled(),
    };
    let router = tonic::service::Routes::new(PeerServer::service(farm.handle().clone()))
        .add_service(LogGrowthServer::new(logs))
        .into_axum_router()
        .reset_fallback();
    Ok(router.layer(InterceptorLayer::new(check)))
}

/// Sets up the external identity providers.
fn sign_in(config: &CoordinatorConfig) -> Result<SignIn, RunError> {
    let people = config.sign_in.clone();
    let file = people
        .as_ref()
        .and_then(|people| people.client_secret_file.clone());
    let secret = match file {
        None => None,
        Some(path) => {
            let text = std::fs::read_to_string(&path);
            let text = text.map_err(|err| RunError::ClientSecret { path, err })?;
            Some(Secret::new(text.trim().to_owned()))
        }
    };
    Ok(SignIn::new(people, secret, config.workloads.clone()))
}

fn read_peer_token(config: &CoordinatorConfig) -> Result<Secret<String>, RunError> {
    let path = config.peer_token_file.clone();
    let text = std::fs::read_to_string(&path).map_err(|err| RunError::PeerToken {
        path: path.clone(),
        err,
    })?;
    let text = text.trim();
    if text.is_empty() {
        return Err(RunError::PeerTokenText { path });
    }
    Ok(Secret::new(text.to_owned()))
}

fn bearer_header(
    config: &CoordinatorConfig,
    token: &Secret<String>,
) -> Result<AsciiMetadataValue, RunError> {
    let mut value = AsciiMetadataValue::try_from(format!("Bearer {}", token.expose()).as_bytes())
        .map_err(|_| RunError::PeerTokenText {
        path: config.peer_token_file.clone(),
    })?;
    value.set_sensitive(true);
    Ok(value)
}
