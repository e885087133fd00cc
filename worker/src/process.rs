//! `oast worker`: assembles the components and runs them until shutdown.
//!
//! ```text
//! WorkerSession --assignments--> TaskRunner --> SourceExecutor | DiskEngine | ImageTester
//!    ^                              |           | publish | batch
//!    +--- ReportOutbox <--reports---+           FleetObserver --observations--> WorkerSession
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use camino::Utf8PathBuf;
use futures_util::future::LocalBoxFuture;
use oast_artifacts::{ArtifactStore, CacheSecret, StoreError};
use oast_daemon::build_info::BuildInfo;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::health::{self};
use oast_daemon::lock::{DirLock, LockError};
use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_daemon::process::ProcessContext;
use oast_daemon::task::{TaskPolicy, TaskRegistry, in_place};
use oast_debian::distribution::native_architecture;
use oast_debian::trusted::VerificationCache;
use oast_disk::lru::LruCache;
use oast_http::ProxySettings;
use oast_local_cloud::BootPolicy;
use oast_local_cloud::instance::{RuntimeOptions, SandboxRuntime};
use oast_local_cloud::runtime::BootError;
use oast_model::class::{BOOT_CAPABILITY, GuestKind};
use oast_model::names::{NameError, WorkerName};
use oast_model::site::label_capability;
use oast_sandbox::proxy::EgressProxy;
use oast_sandbox::proxy::policy::{CidrBlock, EgressPolicy, ProxyDestination};
use oast_sandbox::{IdMap, SandboxLauncher};
use oast_server::{BindError, BoundPort, MetricsAccess, ServeContext};
use oast_tls::{CertificateRole, MemberDialer, TlsIdentity, TlsIdentityError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::bake::BakeContext;
use crate::bake::app::GuestDaemon;
use crate::bake::cache::{self, CacheError, LayerCache};
use crate::bake::cloud::CloudBaker;
use crate::bake::disk::DiskCache;
use crate::bake::engine::{DiskEngine, PULL_REQUEST_PACKAGES};
use crate::bake::lookup::RemoteLayerLookup;
use crate::bake::steps::authorities::StepAuthorities;
use crate::bake::steps::cache::StepCaches;
use crate::bake::steps::run::StepContext;
use crate::config::{TokenFileError, WorkerConfig, read_token};
use crate::dispatch::TaskDispatcher;
use crate::fleets::diagnosis::DiagnosisService;
use crate::fleets::guest::{GuestClient, LeaderTickets};
use crate::fleets::observe::{self, FleetObserver};
use crate::fleets::probe::{LogQueryService, PrometheusServer};
use crate::fleets::provider::local::LocalProvider;
use crate::fleets::provider::{FleetProvider, ProviderError, ProviderSet};
use crate::lease::LeaderContact;
use crate::metrics_guard::MetricsGuard;
use crate::outbox::ReportOutbox;
use crate::permits::{CallPermits, LeaderPermits};
use crate::publish::ImageGallery;
use crate::remote_store::{self, CacheSharing, MemberStore, SharedCache};
use crate::renew;
use crate::runner::{self, TaskRunner};
use crate::session::{SessionHello, WorkerSession};
use crate::shell::{self, ShellService};
use crate::source::SourceExecutor;
use crate::source::git::{GitFetcher, PrepareError};
use crate::store_folder::StoreFolder;
use crate::store_probe::StoreProbe;
use crate::test::ImageTester;
use crate::vm::{self, Hypervisor};

/// Time within which an announced eviction takes effect.
const GONE_WITHIN: Duration = Duration::from_secs(15 * 60);

/// The worker's Azure back end. The caller supplies it, so that this crate does not depend on the
/// slow-to-compile Azure client (docs/design/azure.md#the-sdk).
#[derive(Clone, Debug)]
pub struct AzureServices {
    /// Runs fleets.
    pub provider: Arc<dyn FleetProvider>,
    /// Holds copies of images.
    pub gallery: Arc<dyn ImageGallery>,
    /// Provides VMs to bake in.
    pub machines: Arc<dyn CloudBaker>,
    /// Runs the queries of log gates.
    pub logs: Arc<dyn LogQueryService>,
    /// Cancelled when the worker's machine is about to be evicted.
    pub leaving: CancellationToken,
}

/// The farm services available to the Azure back end.
#[derive(Clone, Debug)]
pub struct FarmAccess {
    /// The artifact store.
    pub store: ArtifactStore,
    /// Issues rate-limit permits for Azure calls.
    pub calls: Arc<dyn CallPermits>,
    /// The worker's name.
    pub worker: WorkerName,
}

/// Connects to Azure.
pub type OpenAzure = Box<dyn FnOnce(&FarmAccess) -> Result<AzureServices, BoxedError> + Send>;
type BoxedError = Box<dyn std::error::Error + Send + Sync>;

/// Why the worker did not start.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// Its name is invalid.
    #[error("cannot use {name:?} as a worker name")]
    Name {
        /// As configured.
        name: String,
        #[source]
        err: NameError,
    },
    /// The data directory cannot be locked.
    #[error("cannot lock the data directory")]
    Lock(#[from] LockError),
    /// An I/O error on a directory in the data directory.
    #[error("cannot prepare {path}")]
    Folder {
        /// The directory's path.
        path: Utf8PathBuf,
        #[source]
        err: std::io::Error,
    },
    /// The token.
    #[error("cannot read the access token")]
    Token(#[from] TokenFileError),
    /// The certificate.
    #[error("cannot use the worker's certificate")]
    Identity(#[from] TlsIdentityError),
    /// The artifact store.
    #[error("cannot open the artifact store")]
    Store(#[from] StoreError),
    /// The connection to the remote store.
    #[error("cannot start the client for the members' artifact store")]
    Upstream(#[source] std::io::Error),
    /// Azure.
    #[error("cannot reach Azure")]
    Azure(#[source] BoxedError),
    /// A cache.
    #[error("cannot open a cache")]
    Cache(#[from] CacheError),
    /// The Git cache.
    #[error(transparent)]
    Git(#[from] PrepareError),
    /// The id mapping for sandboxes.
    #[error("cannot find user and group IDs for sandboxes")]
    Ids(#[from] oast_sandbox::isolate::IdMapError),
    /// A proxy rule or a certificate authority is invalid.
    #[error("cannot read bake.{field}: {reason}")]
    Rule {
        /// The config field.
        field: &'static str,
        /// Why it is invalid.
        reason: String,
    },
    /// The local cloud's address.
    #[error(transparent)]
    Provider(#[from] ProviderError),
    /// The runtime that boots images for tests.
    #[error("cannot prepare image tests")]
    Instances(#[from] BootError),
    /// The port cannot be bound.
    #[error("cannot listen for /metrics and /healthz")]
    Bind(#[from] BindError),
    /// The port for nearby workers cannot be bound.
    #[error("cannot listen on `share_cache`")]
    ShareCache(#[source] BindError),
    /// Serving on the bound port failed.
    #[error("cannot serve /metrics and /healthz")]
    Serve(#[source] std::io::Error),
}

impl WorkerError {
    /// Whether starting again fails the same way until an operator acts.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            WorkerError::Identity(err) => err.is_permanent(),
            WorkerError::Name { .. } | WorkerError::Rule { .. } => true,
            _ => false,
        }
    }
}

/// Runs the worker until the process's shutdown. Boxed, so that a worker is compiled with this
/// crate and not with the binary.
///
/// # Errors
/// See [`WorkerError`]. No error occurs after a successful start.
pub fn run_until_shutdown(
    config: WorkerConfig,
    build: BuildInfo,
    azure: Option<OpenAzure>,
    guest_daemon: Option<GuestDaemon>,
    process: &ProcessContext,
) -> LocalBoxFuture<'_, Result<(), WorkerError>> {
    Box::pin(run_worker(config, build, azure, guest_daemon, process))
}

async fn run_worker(
    config: WorkerConfig,
    build: BuildInfo,
    azure: Option<OpenAzure>,
    guest_daemon: Option<GuestDaemon>,
    process: &ProcessContext,
) -> Result<(), WorkerError> {
    let name = WorkerName::new(config.name.as_str()).map_err(|err| WorkerError::Name {
        name: config.name.clone(),
        err,
    })?;
    let ProcessContext {
        clock,
        tasks,
        metrics,
        health,
    } = process.clone();
    let part = health.part("session");
    let lock = DirLock::acquire(
        config.data_dir.as_std_path(),
        &format!("worker {name}"),
        &*clock,
    )?;
    let identity = load_tls_identity(&config, &clock, &metrics)?;
    let token = match &identity {
        Some(_) => None,
        None => Some(read_token(&config.token_file)?),
    };
    let port = BoundPort::bind_open(config.listen)?;
    let dialer = match &identity {
        Some(identity) => MemberDialer::farm(identity.clone()),
        None => MemberDialer::plain(),
    };
    let addresses = config.member_addresses();
    let channel = watch::Sender::new(None);
    let cache_port = config.share_cache.map(BoundPort::bind_open).transpose();
    let cache_port = cache_port.map_err(WorkerError::ShareCache)?;
    let sharing = cache_port.as_ref().map(|port| CacheSharing {
        region: config.region.clone().unwrap_or_default(),
        address: port.address(),
        secret: CacheSecret::generate(),
        leader: channel.subscribe(),
        token: token.clone(),
        clock: clock.clone(),
    });
    let members = MemberStore::new(
        addresses.clone(),
        dialer.clone(),
        token.clone(),
        clock.clone(),
        sharing.clone(),
        &metrics,
    );
    let members = Arc::new(members.map_err(WorkerError::Upstream)?);
    let (store, store_folder) = open_store(&config, &members, process)?;
    let store_probe = StoreProbe::new(store.clone(), tasks.clone());
    let farm = FarmAccess {
        store: store.clone(),
        calls: Arc::new(LeaderPermits::new(
            channel.subscribe(),
            token.clone(),
            clock.clone(),
        )),
        worker: name.clone(),
    };
    let azure = azure.map(|open| open(&farm)).transpose();
    let azure = azure.map_err(WorkerError::Azure)?;
    let work_folder = scratch_folder(&config, "work")?;
    // Keep temporary files in the worker's own directory, which the next start clears. This fails
    // only in tests, where one process runs several workers.
    let _ = tempfile::env::override_temp_dir(scratch_folder(&config, "tmp")?.as_std_path());
    let idmap = IdMap::detect()?;
    let launcher = SandboxLauncher::new(config.helper.as_std_path(), idmap)
        .allow_host_network(config.bake.allow_host_network)
        .with_limits(
            Some(config.bake.step_memory()),
            config.bake.step_cpus.map(|cpus| cpus.get() as usize),
        );
    let launcher = match config.bake.boot {
        true => launcher.with_boots(config.group_name()),
        false => launcher,
    };
    let can_boot = launcher.can_boot();
    metrics.gauge(Metric::WorkerCanBoot).set(can_boot.into());
    if let Some(reason) = launcher.boot_problem() {
        tracing::warn!(
            reason,
            "This worker cannot boot images, so its machine steps run with stand-ins."
        );
    }
    let (most, free) = (config.bake.layer_cache, config.bake.keep_free);
    let lru = LruCache::new(most.bytes(), free.bytes(), &metrics);
    let base_folder = create_data_directory(&config, "base")?;
    let blob_folder = create_data_directory(&config, "blobs")?;
    oast_registry::BlobCache::remove_drafts(&blob_folder);
    cache::open_folder(&base_folder.join("tools"))?;
    cache::open_folder(&base_folder.join(PULL_REQUEST_PACKAGES).join("tools"))?;
    let layers = Arc::new(LayerCache::open(
        config.folder("layers"),
        store.clone(),
        tasks.clone(),
        idmap.host_base(),
        lru.clone(),
    )?);
    let disks = DiskCache::open(config.folder("disks"), store.clone(), lru.clone())?;
    let disks = Arc::new(disks);
    let instances = SandboxRuntime::new(RuntimeOptions {
        launcher: launcher.clone(),
        layers: layers.clone(),
        folder: create_data_directory(&config, "tests")?,
        farm: config.group_name(),
        boot: BootPolicy::Auto,
        clock: clock.clone(),
        tasks: tasks.clone(),
    })?;
    let proxy = EgressProxy::new(egress_policy(&config)?, tasks.clone(), clock.clone())
        .with_upstream(ProxySettings::from_env(), config.bake.proxy_remote_dns);
    let git = Arc::new(GitFetcher::new(
        config.source.clone(),
        config.folder("git"),
        store.clone(),
        Some(members),
        proxy.clone(),
        tasks.clone(),
        clock.clone(),
    )?);
    let gallery = azure.as_ref().map(|azure| azure.gallery.clone());
    let logs = azure.as_ref().map(|azure| azure.logs.clone());
    let machines = azure.as_ref().map(|azure| azure.machines.clone());
    let leaving = azure.as_ref().map(|azure| azure.leaving.clone());
    let providers = ProviderSet {
        local: local_provider(&config, &clock)?,
        azure: azure.map(|azure| azure.provider),
    };
    let outbox = Arc::new(ReportOutbox::default());
    let contact = Arc::new(LeaderContact::new(
        clock.clone(),
        config.lease_margin.duration(),
    ));
    if let Some(identity) = identity {
        let members = renew::RemoteRenewer::new(addresses.clone(), dialer.clone(), clock.clone());
        let keeper = oast_tls::keep_renewed(identity, members, tasks.cancelled());
        tasks.spawn("certificates", TaskPolicy::SERVICE, keeper);
    }
    let authorities =
        StepAuthorities::load(&config.bake.authorities).map_err(|err| WorkerError::Rule {
            field: "authorities",
            reason: err.to_string(),
        })?;
    let step_context = StepContext {
        authorities: Arc::new(authorities),
        launcher: launcher.clone(),
        proxy,
        caches: Arc::new(StepCaches::open(
            config.folder("step-caches"),
            config.bake.step_caches.bytes(),
            idmap.host_base(),
        )?),
        clock: clock.clone(),
        failure_lines: usize::try_from(config.bake.failure_lines).unwrap_or(usize::MAX),
    };
    // Run in the background, because deleting and measuring large caches is slow.
    let (parents, stop) = (
        [
            config.data_dir.clone(),
            base_folder.clone(),
            base_folder.join(PULL_REQUEST_PACKAGES),
        ],
        tasks.cancelled(),
    );
    tasks.detach("count-cache", move || {
        for parent in &parents {
            cache::empty_trash(parent, &stop);
        }
        lru.measure(&stop);
    });
    let shells = ShellService::new(shell::ShellContext {
        layers: layers.clone(),
        step_context: step_context.clone(),
        store: store.clone(),
        work_folder: work_folder.clone(),
        token: token.clone(),
        clock: clock.clone(),
        tasks: tasks.clone(),
    });
    let finder = Arc::new(RemoteLayerLookup {
        channel: channel.subscribe(),
        token: token.clone(),
        clock: clock.clone(),
    });
    let tickets = LeaderTickets::new(
        channel.subscribe(),
        token.clone(),
        name.to_string(),
        clock.clone(),
    );
    let guests = GuestClient::new(Arc::new(tickets), clock.clone(), &metrics);
    let bake_context = BakeContext {
        worker: name,
        store: store.clone(),
        finder,
        in_flight: Arc::default(),
        indexes: Arc::default(),
        guest_daemon,
        clock: clock.clone(),
        tasks: tasks.clone(),
        metrics: metrics.clone(),
    };
    let hypervisor = Hypervisor::new(launcher.clone(), work_folder.clone(), clock.clone());
    let engine = DiskEngine {
        config: config.bake.clone(),
        base_folder,
        download_folder: create_data_directory(&config, "downloads")?,
        blob_folder,
        work_folder: work_folder.clone(),
        store: store.clone(),
        layers: layers.clone(),
        disks: disks.clone(),
        cloud: machines.clone(),
        step_context: step_context.clone(),
        hypervisor: hypervisor.clone(),
        clock: clock.clone(),
        tasks: tasks.clone(),
        locks: Arc::default(),
        trusted: VerificationCache::default(),
    };
    let parts = TaskDispatcher {
        sources: SourceExecutor {
            git,
            store: store.clone(),
            tasks: tasks.clone(),
            clock: clock.clone(),
            policy_file: config.source.policy_file.clone(),
            has_gallery: machines.is_some(),
            prometheus: default_prometheus(&config),
        },
        engine: engine.clone(),
        machines,
        bake_context: bake_context.clone(),
        tester: ImageTester {
            is_for_azure: false,
            engine,
            bake_context,
            store: store.clone(),
            disks,
            layers: layers.clone(),
            instances,
            launcher,
            step_context: step_context.clone(),
            hypervisor,
            work_folder,
            clock: clock.clone(),
            tasks: tasks.clone(),
        },
        providers: providers.clone(),
        guests: guests.clone(),
        gallery,
        clock: clock.clone(),
        store: store.clone(),
        tasks: tasks.clone(),
    };
    let runner = TaskRunner::new(
        runner::RunnerOptions {
            slots: config.slots,
            clock: clock.clone(),
            tasks: tasks.clone(),
            metrics: metrics.clone(),
            store: store.clone(),
            contact: contact.clone(),
            outbox: outbox.clone(),
        },
        Arc::new(parts),
    );
    let introduction = worker_hello(&config, build, lock.incarnation(), &providers, can_boot);
    let observer = FleetObserver::new(observe::ObserverOptions {
        providers,
        guests,
        clock: clock.clone(),
        tasks: tasks.clone(),
        metrics: metrics.clone(),
        prometheus: default_prometheus(&config),
        logs,
    });
    let diagnosis = DiagnosisService::new(
        observer.clone(),
        token.clone(),
        clock.clone(),
        tasks.clone(),
        &metrics,
    );
    let (address, waits) = (port.address(), clock.clone());
    let serving = ServeContext {
        limits: config.limits,
        clock: clock.clone(),
        tasks: tasks.clone(),
        metrics: metrics.clone(),
    };
    if let Some((port, sharing)) = cache_port.zip(sharing) {
        let secret = sharing.secret.clone();
        let routes = SharedCache::routes(store.clone(), secret, tasks.clone(), &metrics);
        port.serve(routes, &serving).map_err(WorkerError::Serve)?;
        let announcing = sharing.keep_announced(store, tasks.clone());
        tasks.spawn("announce-cache", TaskPolicy::BACKGROUND, announcing);
    }
    let routes = health::routes(metrics, health);
    let routes = match config.metrics {
        MetricsAccess::Open => routes,
        MetricsAccess::Token => {
            MetricsGuard::new(channel.subscribe(), token.clone(), clock.clone()).protect(routes)
        }
    };
    port.serve(routes, &serving).map_err(WorkerError::Serve)?;
    let at = config.folder("address");
    std::fs::write(&at, format!("{address}\n"))
        .map_err(|err| WorkerError::Folder { path: at, err })?;
    info!(
        worker_id = config.name,
        incarnation = lock.incarnation(),
        %address,
        "The worker is running."
    );
    let session = WorkerSession {
        introduction,
        coordinators: addresses,
        store_probe,
        store_folder,
        token,
        dialer,
        clock,
        runner,
        outbox,
        contact,
        observer,
        layers: Some(layers),
        shells,
        diagnosis,
        channel,
        health: part,
    };
    let shutdown = tasks.cancelled();
    let stop = shutdown.child_token();
    if let Some(leaving) = leaving {
        let stop = stop.clone();
        let giving_up = async move {
            leaving.cancelled().await;
            stop.cancel();
        };
        tasks.spawn("leave", TaskPolicy::BACKGROUND, giving_up);
    }
    session.run(stop).await;
    // If a supervisor restarted the worker now, it would get tasks that it cannot finish. If the
    // machine survives after all, the worker is restarted after this wait.
    let _ = with_timeout(&*waits, GONE_WITHIN, shutdown.cancelled()).await;
    Ok(())
}

/// Creates the shared store's directories. Batches need no store, so a worker starts even if it
/// hangs or is full.
fn create_layout(store: &ArtifactStore, tasks: &TaskRegistry) -> Result<(), WorkerError> {
    const PATIENCE: Duration = Duration::from_secs(5);
    let (store, (give, created)) = (store.clone(), std::sync::mpsc::channel());
    let creating = move || drop(give.send(store.create_layout()));
    let started = tasks.thread("open-store", TaskPolicy::BACKGROUND, creating);
    started.map_err(WorkerError::Upstream)?;
    match created.recv_timeout(PATIENCE) {
        Ok(Err(StoreError::NoSpace { .. })) | Err(_) => {
            tracing::warn!(
                "`store_dir` is unresponsive or full; until it recovers, only batches can run."
            );
            Ok(())
        }
        Ok(created) => Ok(created?),
    }
}

/// Opens the artifact store: the farm's shared directory or a local cache of it.
fn open_store(
    config: &WorkerConfig,
    members: &Arc<MemberStore>,
    process: &ProcessContext,
) -> Result<(ArtifactStore, StoreFolder), WorkerError> {
    let (clock, tasks) = (process.clock.clone(), process.tasks.clone());
    let cache_folder = config.folder("store");
    let store = match &config.store_dir {
        Some(folder) => ArtifactStore::attach(folder)?,
        None => ArtifactStore::open_cache(&cache_folder, members.clone())?,
    };
    let store = store.with_read_wrapper(|read| in_place(read));
    let store_folder = StoreFolder::new(store.clone(), cache_folder, members.clone());
    if !store.is_cache()
        && let Err(err) = create_layout(&store, &tasks)
    {
        // After a migration the folder may be read-only or gone.
        match in_place(|| members.is_folder_closed()) {
            true => store_folder.leave(),
            false => return Err(err),
        }
    }
    let keeping =
        remote_store::trim_periodically(store.clone(), config.store_cache.bytes(), clock, tasks);
    let keeper = &process.tasks;
    keeper.spawn("trim-store", TaskPolicy::BACKGROUND, keeping);
    Ok((store, store_folder))
}

/// The worker's certificate, if the farm requires one.
fn load_tls_identity(
    config: &WorkerConfig,
    clock: &SharedClock,
    metrics: &MetricsRegistry,
) -> Result<Option<TlsIdentity>, WorkerError> {
    let Some(own) = &config.tls else {
        return Ok(None);
    };
    let options = oast_tls::IdentityOptions {
        folder: own.dir.clone().into_std_path_buf(),
        farm: None,
        role: CertificateRole::Worker,
        name: Some(config.name.clone()),
        clock: clock.clone(),
        metrics: metrics.clone(),
    };
    Ok(Some(TlsIdentity::open(options)?))
}

fn worker_hello(
    config: &WorkerConfig,
    build: BuildInfo,
    incarnation: u64,
    reached: &ProviderSet,
    can_boot: bool,
) -> SessionHello {
    let providers = reached.names();
    let mut capabilities = config.capabilities.clone();
    if providers.is_empty() {
        // Otherwise it would be assigned batches that it cannot execute.
        capabilities.retain(|capability| capability != "batch");
    }
    if can_boot && capabilities.iter().any(|capability| capability == "bake") {
        capabilities.push(BOOT_CAPABILITY.to_owned());
    }
    // A pipeline's test requirements are known before it is baked.
    let lacking = GuestKind::ALL
        .into_iter()
        .filter(|guest| !vm::is_supported(*guest));
    capabilities.extend(lacking.map(|guest| guest.unsupported_capability().to_owned()));
    capabilities.extend(config.labels.iter().map(|label| label_capability(label)));
    SessionHello {
        name: config.name.clone(),
        incarnation,
        region: config.region.clone().unwrap_or_default(),
        arch: native_architecture().to_owned(),
        capabilities,
        slots: config.slots,
        providers,
        build,
    }
}

fn local_provider(
    config: &WorkerConfig,
    clock: &SharedClock,
) -> Result<Option<Arc<dyn FleetProvider>>, WorkerError> {
    let Some(cloud) = &config.local_cloud else {
        return Ok(None);
    };
    let token = read_token(&cloud.token_file)?;
    Ok(Some(Arc::new(LocalProvider::new(
        cloud.address,
        token,
        clock.clone(),
    )?)))
}

fn egress_policy(config: &WorkerConfig) -> Result<EgressPolicy, WorkerError> {
    let rule = |field: &'static str, reason: String| WorkerError::Rule { field, reason };
    let mut policy = EgressPolicy::default();
    for text in &config.bake.proxy_allow {
        let destination: ProxyDestination = text
            .parse()
            .map_err(|err| rule("proxy_allow", format!("{err}")))?;
        policy.allow.push(destination);
    }
    let farm = config.farm_addresses().into_iter();
    let farm = farm.map(|address| address.ip().to_string());
    let denied = config.bake.proxy_deny.iter().map(|text| {
        let address = text.parse::<SocketAddr>();
        address.map_or_else(|_| text.clone(), |address| address.ip().to_string())
    });
    for text in farm.chain(denied) {
        let block: CidrBlock = text
            .parse()
            .map_err(|err| rule("proxy_deny", format!("{err}")))?;
        policy.deny.push(block);
    }
    Ok(policy)
}

fn create_data_directory(config: &WorkerConfig, name: &str) -> Result<Utf8PathBuf, WorkerError> {
    use std::os::unix::fs::PermissionsExt;
    let path = config.folder(name);
    let open = || {
        std::fs::create_dir_all(&path)?;
        // The mapped root of sandboxes must traverse it.
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o711))
    };
    open().map_err(|err| WorkerError::Folder {
        path: path.clone(),
        err,
    })?;
    Ok(path)
}

/// Opens a scratch directory and queues a dead worker's leftovers for deletion.
fn scratch_folder(config: &WorkerConfig, name: &str) -> Result<Utf8PathBuf, WorkerError> {
    let path = create_data_directory(config, name)?;
    cache::clear_matching_entries(&path, |_| true)?;
    Ok(path)
}

/// The server of gates that name none.
fn default_prometheus(config: &WorkerConfig) -> Option<PrometheusServer> {
    Some(PrometheusServer {
        url: config.prometheus.clone()?,
        credentials_file: config.prometheus_credentials_file.clone(),
    })
}
