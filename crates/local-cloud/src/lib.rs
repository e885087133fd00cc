//! `oast local-cloud`: scale sets and a TCP load balancer on one machine, modelled on Azure's.
//!
//! ```text
//! worker ---gRPC---> api -> cloud (owner) -> driver per instance -> runtime (namespaces)
//!                             |  '-- store (one synced file per record)
//! clients ---TCP---> balancer -> backend -> the instance's network namespace
//! ```
//!
//! It has etags, draining, long-running operations and durable state. It is a separate process, so
//! instances survive a worker's crash. They die with this process, and its next start restores
//! them. It neither plans rollouts nor repairs instances. Start with [`cloud`].

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use camino::{Utf8Path, Utf8PathBuf};
use futures_util::future::LocalBoxFuture;
use oast_daemon::config::{ByteSize, ConfigProblems, Validate};
use oast_daemon::health as pages;
use oast_daemon::lock::{DirLock, LockError};
use oast_daemon::metrics::Metric;
use oast_daemon::secret::Secret;
use oast_daemon::task::{TaskHandle, TaskPolicy};
use oast_daemon::telemetry::error_chain;
use oast_proto::localcloud::v1::local_cloud_server::LocalCloudServer;
use oast_sandbox::isolate::IdMapError;
use oast_server::{BindError, BoundPort, PortLimits, ServeContext};
use serde::Deserialize;
use tonic::service::Routes;

pub mod agents;
pub mod api;
pub mod artifacts;
pub mod backend;
pub mod balancer;
pub mod caddy;
pub mod cloud;
pub mod driver;
pub mod examine;
pub mod guest;
pub mod health;
pub mod instance;
pub mod layers;
pub mod record;
pub mod runtime;
pub mod spec;
pub mod store;
pub mod units;
pub mod view;

use artifacts::{FarmArtifacts, OpenAccount};
use caddy::CaddyConfig;
use cloud::{CloudError, CloudHandle, LocalCloud, OperatorSettings};
use instance::{RuntimeOptions, SandboxRuntime};
use layers::StoreLayers;
use oast_daemon::process::ProcessContext;
use oast_http::permit::AddressPermits;
use oast_sandbox::{IdMap, SandboxLauncher};
use runtime::{BootError, InstanceRuntime};
use store::{CloudStore, CloudStoreError};
use view::{LocalInstanceView, LocalPhase};

/// Port of the control API when none is configured.
const PORT: u16 = 7474;
/// Shortest token that is accepted as a secret.
const TOKEN_MIN: usize = 16;
/// A booted system writes a few MiB by itself.
const INSTANCE_DISK_MIN: ByteSize = ByteSize::from_bytes(64 << 20);

/// Configuration of `oast local-cloud`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LocalCloudConfig {
    /// The address of the control API, `/metrics` and `/healthz`. Loopback only. Port 0 picks a
    /// free port and writes the address to `DATA_DIR/address`. Default 127.0.0.1:7474.
    pub listen: SocketAddr,
    /// Durable state, upper folders of instances and unpacked layers. Locked. No default.
    pub data_dir: Utf8PathBuf,
    /// The container of the farm's artifact store, if it is in a storage account. It is only read.
    /// Default none: `store_dir`.
    pub store: Option<String>,
    /// Access to the storage account, as in a member's configuration. Default: the machine's
    /// managed identity.
    pub store_azure: serde_json::Value,
    /// The farm's artifact store, from which layers are unpacked. Required without `store`.
    pub store_dir: Utf8PathBuf,
    /// File with the bearer token of the control API, at least 16 characters. No default.
    pub token_file: Utf8PathBuf,
    /// How images are booted: `init` runs the image's init, `units` runs its enabled units, and
    /// `auto` prefers `init`. Images with `app` need their init. Default `auto`.
    pub boot: BootPolicy,
    /// Names this cloud's control groups on the machine: letters, digits and dashes. Empty takes
    /// a name that is derived from `data_dir`. Default empty.
    pub farm: String,
    /// What each instance may write to the host's disk before it is stopped. Its journal gets a
    /// tenth of that. Default none: no limit.
    pub instance_disk: Option<ByteSize>,
    /// Connection limits and timeouts.
    pub limits: PortLimits,
    /// The addresses that fleets may connect to and listen on.
    pub permit: AddressPermits,
    /// The host's Caddy, which serves the fleets' `domains`. Default none: fleets cannot have any.
    pub caddy: Option<CaddyConfig>,
}

/// How images are booted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BootPolicy {
    /// The image's own init where the host allows it, else its enabled units.
    #[default]
    Auto,
    /// The image's own init; a host that does not allow it is an error.
    Init,
    /// The enabled application units, read and started by the local cloud.
    Units,
}

impl Default for LocalCloudConfig {
    fn default() -> LocalCloudConfig {
        LocalCloudConfig {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, PORT)),
            data_dir: Utf8PathBuf::new(),
            store: None,
            store_azure: serde_json::Value::Null,
            store_dir: Utf8PathBuf::new(),
            token_file: Utf8PathBuf::new(),
            boot: BootPolicy::default(),
            farm: String::new(),
            limits: PortLimits::default(),
            permit: AddressPermits::default(),
            instance_disk: None,
            caddy: None,
        }
    }
}

impl Validate for LocalCloudConfig {
    fn validate(&self, problems: &mut ConfigProblems) {
        let paths = [
            ("data_dir", &self.data_dir),
            ("store_dir", &self.store_dir),
            ("token_file", &self.token_file),
        ];
        for (field, path) in paths {
            let is_unused = field == "store_dir" && self.store.is_some();
            let is_valid = is_unused || path.is_absolute();
            problems.require(is_valid, field, "must be an absolute path");
        }
        let plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
        problems.require(
            self.farm.chars().all(plain),
            "farm",
            "must contain only letters, digits and dashes",
        );
        let own = self.listen.to_string();
        for (field, is_open) in [
            ("permit.connect", self.permit.allows_target(&own)),
            ("permit.outbound", self.permit.outbound.allows_target(&own)),
        ] {
            problems.require(
                !is_open,
                field,
                "must not include the address of the control API",
            );
        }
        problems.require(
            self.instance_disk
                .is_none_or(|size| size >= INSTANCE_DISK_MIN),
            "instance_disk",
            "must be at least 64MiB",
        );
        if let Some(caddy) = &self.caddy {
            for (field, path) in [
                ("caddy.config", &caddy.config),
                ("caddy.sites", &caddy.sites),
            ] {
                problems.require(path.is_absolute(), field, "must be an absolute path");
            }
        }
        self.limits.validate(problems);
    }
}

impl LocalCloudConfig {
    /// The name of this cloud's control groups (`oast-NAME`), used for cleanup.
    #[must_use]
    pub fn farm_name(&self) -> String {
        if !self.farm.is_empty() {
            return self.farm.clone();
        }
        let hash = blake3::hash(self.data_dir.as_str().as_bytes()).to_hex();
        format!("cloud-{}", &hash[..12])
    }
}

/// Why the local cloud did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be locked.
    #[error("cannot lock the data directory")]
    Lock(#[from] LockError),
    /// The token cannot be read.
    #[error("cannot read the token from {path}")]
    Token {
        /// The file.
        path: Utf8PathBuf,
        /// The cause.
        #[source]
        err: std::io::Error,
    },
    /// The token is too short.
    #[error("the token in {path} must have at least {TOKEN_MIN} characters")]
    ShortToken {
        /// The file.
        path: Utf8PathBuf,
    },
    /// The port cannot be bound.
    #[error("cannot listen on the control API's address")]
    Bind(#[from] BindError),
    /// The durable state cannot be used.
    #[error("cannot open the saved state")]
    Store(#[from] CloudStoreError),
    /// The stored state cannot be loaded.
    #[error("cannot restore the saved state")]
    Cloud(#[from] CloudError),
    /// Instances cannot get their own ID range.
    #[error("cannot find a user ID range for instances")]
    Ids(#[from] IdMapError),
    /// The artifact store cannot be used.
    #[error("cannot open the artifact store")]
    Artifacts(#[from] artifacts::FarmArtifactsError),
    /// Instances cannot be run here.
    #[error("cannot prepare to run instances")]
    Runtime(#[from] BootError),
    /// An operating system error.
    #[error("cannot {doing}")]
    System {
        /// The operation that failed.
        doing: String,
        /// The cause.
        #[source]
        err: std::io::Error,
    },
}

/// A running local cloud.
#[derive(Debug)]
pub struct RunningCloud {
    /// The address of the control API.
    pub address: SocketAddr,
    /// A handle to its owner task, for tests and tools in the same process.
    pub handle: CloudHandle,
    owner: TaskHandle,
    _lock: DirLock,
}

impl RunningCloud {
    /// Waits until the cloud and all of its instances have ended after shutdown.
    pub async fn ended(self) {
        self.owner.join().await;
    }
}

/// Runs the local cloud with real instances, until the process's shutdown. `exe` is our own binary,
/// which sandboxes re-execute. Boxed, so that it is compiled with this crate and not with the
/// binary.
///
/// # Errors
/// See [`StartError`].
pub fn run_local_cloud<'a>(
    config: &'a LocalCloudConfig,
    exe: &'a Utf8Path,
    open_account: OpenAccount,
    process: &'a ProcessContext,
) -> LocalBoxFuture<'a, Result<(), StartError>> {
    Box::pin(run_cloud(config, exe, open_account, process))
}

async fn run_cloud(
    config: &LocalCloudConfig,
    exe: &Utf8Path,
    open_account: OpenAccount,
    process: &ProcessContext,
) -> Result<(), StartError> {
    let mut cached_layers = None;
    let instances = || {
        let idmap = IdMap::detect()?;
        let (url, local) = (config.store.as_deref(), config.data_dir.join("artifacts"));
        let artifacts = FarmArtifacts::open(url, &config.store_dir, local, open_account)?;
        if let Err(err) = artifacts.store() {
            tracing::warn!(error = %error_chain(&err), "Cannot open the artifact store; only cached \
                images can start until it is there.");
        }
        let cache = config.data_dir.join("layers");
        let layers = StoreLayers::open(artifacts, &cache, idmap.host_base()).map_err(|err| {
            let doing = format!("open the layer cache {cache}");
            StartError::System { doing, err }
        })?;
        let runtime = SandboxRuntime::new(RuntimeOptions {
            launcher: SandboxLauncher::new(exe.as_std_path(), idmap),
            layers: cached_layers.insert(Arc::new(layers)).clone(),
            folder: config.data_dir.join("instances"),
            farm: config.farm_name(),
            boot: config.boot,
            clock: process.clock.clone(),
            tasks: process.tasks.clone(),
        })?;
        Ok(Arc::new(runtime) as Arc<dyn InstanceRuntime>)
    };
    let cloud = start_local_cloud(config, instances, process).await?;
    if let Some(layers) = cached_layers {
        layers::upkeep::spawn_upkeep_task(layers, cloud.handle.clone(), process);
    }
    cloud.ended().await;
    Ok(())
}

/// Starts the local cloud. `runtime` is called only after the data directory is locked, because
/// creating the runtime removes an earlier process's leftovers.
///
/// # Errors
/// See [`StartError`].
pub async fn start_local_cloud(
    config: &LocalCloudConfig,
    runtime: impl FnOnce() -> Result<Arc<dyn InstanceRuntime>, StartError>,
    process: &ProcessContext,
) -> Result<RunningCloud, StartError> {
    let part = process.health.part("local cloud");
    part.not_ready("restoring the durable state");
    let lock = DirLock::acquire(
        config.data_dir.as_std_path(),
        "local cloud",
        &*process.clock,
    )?;
    let token = read_token(config)?;
    // Bind the port first, so that a second cloud on the same port starts no instances.
    let port = BoundPort::bind(config.listen)?;
    let store = CloudStore::open(&config.data_dir)?;
    let (handle, cloud) = LocalCloud::start(
        store,
        runtime()?,
        OperatorSettings {
            permits: config.permit.clone(),
            instance_disk: config.instance_disk.map(ByteSize::bytes),
            caddy: config.caddy.clone(),
        },
        process.clock.clone(),
        process.tasks.clone(),
    )
    .await?;
    let owner = process
        .tasks
        .spawn("local cloud", TaskPolicy::SERVICE, cloud.run());
    let service = LocalCloudServer::with_interceptor(
        api::CloudApi::new(handle.clone(), process.clock.clone()),
        api::TokenGuard::new(token),
    );
    spawn_metrics_task(&handle, process);
    let router = Routes::new(service)
        .prepare()
        .into_axum_router()
        .merge(pages::routes(
            process.metrics.clone(),
            process.health.clone(),
        ));
    let address = port.address();
    let system = |doing: &str| {
        let doing = doing.to_owned();
        move |err| StartError::System { doing, err }
    };
    let serving = ServeContext {
        limits: config.limits,
        clock: process.clock.clone(),
        tasks: process.tasks.clone(),
        metrics: process.metrics.clone(),
    };
    port.serve(router, &serving)
        .map_err(system("serve the control API"))?;
    let at = config.data_dir.join("address");
    std::fs::write(&at, format!("{address}\n")).map_err(system(&format!("write {at}")))?;
    part.ready();
    tracing::info!(%address, data_dir = %config.data_dir, "Local cloud is ready.");
    Ok(RunningCloud {
        address,
        handle,
        owner,
        _lock: lock,
    })
}

fn read_token(config: &LocalCloudConfig) -> Result<Secret<String>, StartError> {
    let path = &config.token_file;
    let text = std::fs::read_to_string(path).map_err(|err| StartError::Token {
        path: path.clone(),
        err,
    })?;
    let token = text.trim();
    if token.len() < TOKEN_MIN {
        return Err(StartError::ShortToken { path: path.clone() });
    }
    Ok(Secret::new(token.to_owned()))
}

/// The values of the `state` label. Every update sets all of them, so that none stays stale.
const STATES: [&str; 6] = [
    "creating",
    "healthy",
    "unhealthy",
    "draining",
    "stopped",
    "failed",
];

fn state_of(instance: &LocalInstanceView) -> &'static str {
    match instance.phase {
        LocalPhase::Stopped => "stopped",
        LocalPhase::Failed => "failed",
        LocalPhase::Creating | LocalPhase::Reimaging | LocalPhase::Restarting => "creating",
        _ if instance.record.draining || instance.phase == LocalPhase::Deleting => "draining",
        _ if instance.health == backend::BackendHealth::Healthy => "healthy",
        _ => "unhealthy",
    }
}

/// The metrics refresh interval. A scrape shows values at most this old.
const COUNT_EVERY: std::time::Duration = std::time::Duration::from_secs(1);

fn spawn_metrics_task(handle: &CloudHandle, process: &ProcessContext) {
    let instances = process.metrics.gauges(Metric::CloudInstances);
    let connections = process.metrics.counters(Metric::CloudConnections);
    let (handle, clock) = (handle.clone(), process.clock.clone());
    process
        .tasks
        .spawn("count local cloud", TaskPolicy::BACKGROUND, async move {
            let mut before = std::collections::BTreeMap::new();
            while let Ok(sets) = handle.sets().await {
                for state in STATES {
                    let all = sets.iter().flat_map(|s| &s.instances);
                    let n = all.filter(|i| state_of(i) == state).count();
                    instances.with(&[state]).set(n as u64);
                }
                // Sets of one fleet may share a balancer, which must be counted only once.
                let mut now = std::collections::BTreeMap::new();
                for set in &sets {
                    now.insert(set.address, set.counts);
                }
                for (address, counts) in &now {
                    let old = before.get(address).copied().unwrap_or_default();
                    let balancer::BalancerCounts {
                        accepted,
                        refused,
                        redialled,
                        cut,
                        broken,
                    } = counts.since(&old);
                    let outcomes = [
                        ("accepted", accepted),
                        ("refused", refused),
                        ("redialled", redialled),
                        ("cut", cut),
                        ("broken", broken),
                    ];
                    for (outcome, n) in outcomes {
                        connections.with(&[outcome]).add(n);
                    }
                }
                before = now;
                clock.sleep(COUNT_EVERY).await;
            }
        });
}
