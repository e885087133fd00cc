//! The trait for clouds that run fleets. The local cloud and Azure implement it, and both pass the
//! `conformance` suite.
//!
//! It is modelled on Azure: scale sets of instances, etags that reject decisions based on stale
//! reads, and long-running operations whose completion is observed. Every mutating call carries an
//! operation id, so retries are harmless. Errors are classified once, at this boundary; only the
//! message of a cloud client's error passes it.
//!
//! Providers make no decisions. The leader plans which instance is replaced when.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use oast_daemon::secret::Secret;
use oast_guest_protocol::{InstanceProof, SessionBinding};
use oast_http::ProbeOptions;
use oast_model::fleet::FleetFinding;
use oast_model::resource::{self, AzureInstances, LocalInstances};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub mod conformance;
pub mod local;
pub(crate) mod sets;

/// A provider's reference to an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageRef {
    /// Named lineage.
    pub name: String,
    /// Version within the lineage.
    pub version: String,
    /// Digests of the layer manifests, base first. Clouds that boot disks ignore them.
    pub layers: Vec<String>,
    /// How many leading layers are the base system.
    pub base_layers: usize,
    /// The name of a cloud's own copy ([`crate::publish::copy_name`]). Clouds that run layers
    /// directly ignore it.
    pub copy: Option<String>,
}

impl ImageRef {
    /// Whether both refer to the same version. Only one of them may have its contents filled in.
    #[must_use]
    pub fn is_same_version(&self, other: &ImageRef) -> bool {
        (&self.name, &self.version) == (&other.name, &other.version)
    }
}

/// The settings of an instance's health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// The port to check, if it is not the set's `service_port`.
    pub port: Option<u16>,
    /// Path of an HTTP GET; empty means that a TCP connection is enough.
    pub path: String,
    /// Expected status, or [`oast_http::STATUS_BELOW_500`].
    pub status: u16,
    /// How the request is sent.
    pub options: ProbeOptions,
    /// Time between checks.
    pub interval: Duration,
    /// Timeout for one check.
    pub timeout: Duration,
    /// Consecutive successes until healthy.
    pub healthy_after: u32,
    /// Consecutive failures until unhealthy.
    pub unhealthy_after: u32,
}

/// The instances of a fleet that have their own port and check.
#[derive(Clone, Debug, Default)]
pub struct InstanceChecks {
    /// The fleet.
    pub fleet: String,
    /// See [`oast_model::fleet::AssignedChecks::as_of`].
    pub as_of: u64,
    /// By set and id, the set as the instance's release has it.
    pub specs: BTreeMap<(String, String), Arc<SetSpec>>,
}

/// The desired state of a scale set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetSpec {
    /// Its name, unique in the cloud.
    pub name: String,
    /// The fleet it belongs to.
    pub fleet: String,
    /// Where clients reach it; `None` if it has no load balancer.
    pub listen: Option<SocketAddr>,
    /// The names at which its load balancer is served over HTTPS.
    pub domains: Vec<String>,
    /// TCP port on which an instance serves, or else the port of its health check.
    pub service_port: u16,
    /// The health check.
    pub health: HealthCheck,
    /// Time after which a draining instance's connections are closed.
    pub drain_timeout: Duration,
    /// The set's model: what scale-out and repair may use. Stays on the last good version.
    pub model: Option<ImageRef>,
    /// The image for its first instances, for clouds where a set requires one.
    pub first: Option<ImageRef>,
    /// Owner tags.
    pub tags: BTreeMap<String, String>,
    /// Its region, for clouds that have regions.
    pub region: Option<String>,
    /// Azure settings for its instances.
    pub azure: Option<AzureInstances>,
    /// The local cloud's settings for its instances.
    pub local: Option<LocalInstances>,
}

/// Where an instance's guest daemon listens, if its image has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DaemonEndpoint {
    /// The address to connect to.
    pub address: SocketAddr,
    /// Identifies the machine, for [`FleetProvider::check_proof`].
    pub machine: String,
}

/// A byte stream to a guest daemon.
pub trait DaemonIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> DaemonIo for T {}

/// A connection to a guest daemon, before TLS.
pub type DaemonStream = Box<dyn DaemonIo>;

/// An instance's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProvisioningPhase {
    /// Being created, replaced or restarted.
    Creating,
    /// Started.
    Running,
    /// Exited on its own.
    Stopped,
    /// Could not be started.
    Failed,
    /// Being deleted.
    Deleting,
}

/// The result of the provider's health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProviderHealth {
    /// Not decided yet.
    Initializing,
    /// The check passes.
    Healthy,
    /// The check fails.
    Unhealthy,
}

/// The observed state of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceObservation {
    /// Its set.
    pub set: String,
    /// Its id in the set.
    pub id: String,
    /// Changes with each accepted operation.
    pub etag: String,
    /// The image that it runs, or is moving to if the phase indicates that.
    pub image: ImageRef,
    /// Its lifecycle phase.
    pub phase: ProvisioningPhase,
    /// Its health.
    pub health: ProviderHealth,
    /// Why it is not running or not healthy; how it was started otherwise.
    pub note: String,
    /// Gets no new connections.
    pub draining: bool,
    /// Draining and without connections.
    pub drained: bool,
    /// Connections through the balancer.
    pub connections: u32,
    /// Its requests, if the balancer counts them.
    pub requests: Option<Box<oast_model::fleet::BalancedRequests>>,
    /// The kills in this boot, if the provider counts them.
    pub memory_kills: Option<oast_model::fleet::MemoryKills>,
    /// Its direct address, which bypasses the load balancer.
    pub direct: Option<SocketAddr>,
    /// Reimages accepted since it was created.
    pub replaced: u32,
    /// The availability zone, where the cloud has them.
    pub zone: Option<String>,
    /// Why the cloud protects the instance from changes, such as an operator's protection setting.
    pub protected: Option<String>,
    /// Where its logs are found, and whether they are collected.
    pub logs: oast_model::fleet::InstanceLogs,
    /// The cloud's message, if it rejected or failed a change after accepting the call, for a reason
    /// other than the image.
    pub rejection: Option<String>,
    /// Where its guest daemon would listen. Present while the machine runs, whatever its health.
    pub daemon: Option<DaemonEndpoint>,
}

impl InstanceObservation {
    /// Whether it receives traffic.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.phase == ProvisioningPhase::Running
            && self.health == ProviderHealth::Healthy
            && !self.draining
    }
}

/// The observed state of a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetObservation {
    /// Its name.
    pub name: String,
    /// Changes with each accepted operation on the set.
    pub etag: String,
    /// Where clients reach it.
    pub address: Option<SocketAddr>,
    /// The set's model.
    pub model: Option<ImageRef>,
    /// A problem with the set itself, if any.
    pub problem: Option<String>,
    /// The value of its tag `oast-owner`.
    pub owner: Option<String>,
    /// Its instances.
    pub instances: Vec<InstanceObservation>,
}

/// One of the farm's scale sets, without its instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedSet {
    /// The fleet it belongs to.
    pub fleet: String,
    /// At least the [`SetSpec::tags`] with which it was created.
    pub tags: BTreeMap<String, String>,
    /// See [`SetSpec::domains`].
    pub domains: Vec<String>,
}

/// The remaining instance quota in one location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaHeadroom {
    /// The location.
    pub region: String,
    /// The number of instances that can still be created.
    pub instances: u32,
    /// A description of the limiting quota.
    pub limit: String,
}

/// The observed state of a fleet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FleetObservation {
    /// Its sets, by name.
    pub sets: Vec<SetObservation>,
    /// The known quotas; empty for clouds that have none.
    pub room: Vec<QuotaHeadroom>,
}

impl FleetObservation {
    /// The instance of that set and id.
    #[must_use]
    pub fn instance(&self, set: &str, id: &str) -> Option<&InstanceObservation> {
        let set = self.sets.iter().find(|s| s.name == set)?;
        set.instances.iter().find(|i| i.id == id)
    }
}

/// The result of [`FleetProvider::examine`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetExamination {
    /// What is wrong or could not be checked.
    pub findings: Vec<FleetFinding>,
    /// The time until the next examination.
    pub valid_for: Duration,
}

/// One instance, and the operation on it.
#[derive(Clone, Debug)]
pub struct OperationTarget {
    /// Makes retries idempotent: the same for the same intent, and never reused for another.
    pub operation_id: String,
    /// The caller's lease token, which is only recorded.
    pub caller_token: String,
    /// The set.
    pub set: String,
    /// The instance.
    pub id: String,
    /// The etag that the decision was based on; `None` for an unconditional operation.
    pub if_match: Option<String>,
    /// Creates the instance out of rotation, until [`FleetProvider::undrain`]. A cloud that cannot
    /// do this in one step returns an instance that is not draining, and the caller drains it.
    pub held: bool,
    /// User data for a new machine, with which a worker joins the farm. Clouds without a metadata
    /// service ignore it.
    pub given: Option<Secret<String>>,
    /// The public identity document for a new machine, if its image has the guest daemon.
    pub identity: Option<String>,
    /// The public settings of a new machine whose image has `app` but no guest daemon, as JSON.
    /// Clouds without a metadata service ignore them.
    pub settings: Option<String>,
    /// The set as a new machine's release has it. A cloud that can store a port, a check and connections
    /// with each instance keeps these, whatever its set gets later.
    pub release_spec: Option<Box<SetSpec>>,
}

/// A script for an instance without a guest daemon.
#[derive(Clone, Debug)]
pub struct InstanceScript {
    /// What it is for.
    pub purpose: ScriptPurpose,
    /// Its source, which the cloud's readers can see.
    pub text: String,
    /// Its parameters, which they cannot see.
    pub protected: Vec<(String, Secret<String>)>,
    /// The time after which the cloud ends it.
    pub timeout: Duration,
}

/// What an [`InstanceScript`] is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptPurpose {
    /// It delivers a release or sets a mode, and supersedes all earlier ones of its kind.
    Services,
    /// It reports the services, and supersedes all earlier ones of its kind.
    Status,
    /// It runs a command, which nothing may interrupt.
    Command,
}

/// How an [`InstanceScript`] ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptExit {
    /// Its exit code.
    pub code: i64,
    /// The last 4 KiB of its standard output.
    pub output: String,
    /// The last 4 KiB of its standard error.
    pub error: String,
}

/// Why a call failed, classified by how the caller can react.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// Rate-limited; retry after this delay.
    Throttled {
        /// How long to wait.
        retry_after: Duration,
    },
    /// A transient failure; retry later.
    Transient,
    /// The resource does not exist.
    NotFound,
    /// The resource changed or already exists; read it again.
    Conflict {
        /// The current etag, if the cloud reported it.
        current: Option<String>,
    },
    /// A cloud quota is exhausted; raise it or reduce usage.
    Quota,
    /// Permission was denied.
    Denied,
    /// Retrying the call does not help.
    Permanent,
}

/// A failed call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{doing}: {reason}")]
pub struct ProviderError {
    /// The class of the error.
    pub kind: ErrorKind,
    /// The failed operation and its target.
    pub doing: String,
    /// The cloud's error message.
    pub reason: String,
}

/// The clouds that a worker reaches.
#[derive(Clone, Debug, Default)]
pub struct ProviderSet {
    /// The local cloud.
    pub local: Option<Arc<dyn FleetProvider>>,
    /// Azure.
    pub azure: Option<Arc<dyn FleetProvider>>,
}

impl ProviderSet {
    /// The provider of this kind, if the worker has it.
    #[must_use]
    pub fn by_kind(&self, which: resource::ProviderKind) -> Option<&Arc<dyn FleetProvider>> {
        match which {
            resource::ProviderKind::Local => self.local.as_ref(),
            resource::ProviderKind::Azure => self.azure.as_ref(),
        }
    }

    /// The provider names reported to the leader.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        [resource::ProviderKind::Local, resource::ProviderKind::Azure]
            .into_iter()
            .filter(|which| self.by_kind(*which).is_some())
            .map(|which| which.as_str().to_owned())
            .collect()
    }
}

/// The error for a provider that this worker does not have.
#[must_use]
pub fn missing_provider_message(which: resource::ProviderKind) -> String {
    let table = match which {
        resource::ProviderKind::Local => "local_cloud",
        resource::ProviderKind::Azure => "azure",
    };
    format!(
        "this worker has no {} provider; configure [{table}]",
        which.as_str()
    )
}

/// A cloud that runs fleets.
#[tonic::async_trait]
pub trait FleetProvider: fmt::Debug + Send + Sync + 'static {
    /// Gives the farm's id to all of the worker's services in a cloud that several farms may share.
    /// It is called before each task and watch.
    fn identify(&self, _farm: &str) {}

    /// Gives instances their own checks, in a cloud that cannot keep [`OperationTarget::release_spec`].
    fn assign_checks(&self, _checks: InstanceChecks) {}

    /// The sets of all the farm's fleets.
    async fn list_sets(&self) -> Result<Vec<ListedSet>, ProviderError>;

    /// The current state of a fleet. A fleet without sets yields an empty observation.
    async fn observe(&self, fleet: &str) -> Result<FleetObservation, ProviderError>;

    /// Yields the fleet's state immediately and after each change. Intermediate states may be
    /// skipped, but never the latest. Errors are yielded as items, and the stream keeps retrying.
    fn watch(&self, fleet: &str) -> BoxStream<'static, Result<FleetObservation, ProviderError>>;

    /// Finds what the cloud would reject in a fleet's settings, and what would leave its instances
    /// unreachable. Only reads. `None` if the cloud has no network rules, quotas or roles.
    async fn examine(&self, _fleet: &resource::FleetSpec) -> Option<FleetExamination> {
        None
    }

    /// Creates the set or updates its settings to `spec`. Does nothing if they already match.
    async fn ensure_set(
        &self,
        operation_id: &str,
        spec: &SetSpec,
    ) -> Result<SetObservation, ProviderError>;

    /// Deletes the set and its instances. Succeeds if the set does not exist.
    async fn delete_set(&self, operation_id: &str, set: &str) -> Result<(), ProviderError>;

    /// Starts creating an instance.
    async fn create(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> Result<InstanceObservation, ProviderError>;

    /// Starts replacing an instance's root.
    async fn reimage(
        &self,
        target: &OperationTarget,
        image: &ImageRef,
    ) -> Result<InstanceObservation, ProviderError>;

    /// Starts rebooting an instance from its current image.
    async fn restart(&self, target: &OperationTarget)
    -> Result<InstanceObservation, ProviderError>;

    /// Starts deleting an instance. Succeeds if it does not exist.
    async fn delete(&self, target: &OperationTarget) -> Result<(), ProviderError>;

    /// Takes an instance out of rotation. `drained` becomes true when its last connection has
    /// ended.
    async fn drain(&self, target: &OperationTarget) -> Result<InstanceObservation, ProviderError>;

    /// Completes the drain of a `draining` instance, if the call that recorded it got no further.
    /// Returns true if the instance took new connections until now. It keeps its etag.
    async fn resume_drain(&self, _target: &OperationTarget) -> Result<bool, ProviderError> {
        Ok(false)
    }

    /// Returns an instance to rotation.
    async fn undrain(&self, target: &OperationTarget)
    -> Result<InstanceObservation, ProviderError>;

    /// Prefetches an image before instances need it.
    async fn prefetch(&self, image: &ImageRef) -> Result<(), ProviderError>;

    /// The end of an instance's serial log. `None` if it has no serial console.
    async fn serial_log(
        &self,
        _instance: &InstanceObservation,
    ) -> Result<Option<String>, ProviderError> {
        Ok(None)
    }

    /// Runs a script in a Windows instance, and waits for its end. After an error, it may have run.
    async fn run_script(
        &self,
        instance: &InstanceObservation,
        _script: &InstanceScript,
    ) -> Result<ScriptExit, ProviderError> {
        Err(ProviderError {
            kind: ErrorKind::Permanent,
            doing: format!("run a script in instance {}", instance.id),
            reason: "the provider has no Windows instances".to_owned(),
        })
    }

    /// Connects to an instance's guest daemon. The caller limits the time, and trusts nothing on the
    /// connection before [`FleetProvider::check_proof`].
    async fn connect_daemon(
        &self,
        instance: &InstanceObservation,
    ) -> Result<DaemonStream, ProviderError> {
        let failed = |doing: String, reason: String| ProviderError {
            kind: ErrorKind::Transient,
            doing,
            reason,
        };
        let Some(DaemonEndpoint { address, .. }) = instance.daemon else {
            let reason = "the instance has no address".to_owned();
            return Err(failed("connect".to_owned(), reason));
        };
        let connecting = TcpStream::connect(address).await;
        let stream = connecting.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
        match stream {
            Ok(stream) => Ok(Box::new(stream)),
            Err(err) => Err(failed(format!("connect to {address}"), err.to_string())),
        }
    }

    /// Checks that `proof` comes from this instance and was made for `binding`, which identifies the
    /// connection. [`ErrorKind::Denied`] means that it does not.
    async fn check_proof(
        &self,
        _instance: &InstanceObservation,
        _binding: &SessionBinding,
        _proof: &InstanceProof,
    ) -> Result<(), ProviderError> {
        Err(ProviderError {
            kind: ErrorKind::Denied,
            doing: "check the instance's proof".to_owned(),
            reason: "the provider cannot identify its instances".to_owned(),
        })
    }
}
