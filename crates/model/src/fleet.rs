//! Observed fleet state: instances and their versions, as a provider reports them.

mod checks;
mod durations;
mod errors;
mod figures;
mod guest;
mod history;
pub mod instances;
mod inventory;
mod reading;
mod release;

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::ids::{RolloutId, RunId};
use crate::names::{ImageName, InstanceName, RegionName};
use crate::pipeline::{HttpCheck, RolloutGate};
use crate::resource;
pub use checks::AssignedChecks;
pub use durations::RequestDurations;
pub use figures::{
    BalancedRequests, CpuLoad, ErrorExample, FleetLoad, InstanceFigures, QueriedLoad,
    ReleaseFigures, RequestCounts,
};
pub use guest::{DaemonVersion, GuestReport, MemoryKills, ServiceCondition, ServiceReport};
pub use history::{FigureHistory, FigureIncreases};
pub use inventory::{InventoryOrder, ProviderInventory, UnknownFleet};
pub use reading::{GateMeasurement, GateOutcome, GateReading, GateValues, ReleaseValues};
pub use release::{ParseReleaseError, ReleaseRef, SettingsRevision};

/// An image version by name and number, written `web:3`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VersionRef {
    /// The lineage.
    pub image: ImageName,
    /// Counts from 1 in the lineage.
    pub number: u32,
}

impl fmt::Display for VersionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.image, self.number)
    }
}

/// An invalid image version reference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an image version; use a form such as web:3")]
pub struct ParseVersionError(String);

impl FromStr for VersionRef {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<VersionRef, ParseVersionError> {
        let error = || ParseVersionError(text.into());
        let (image, number) = text.split_once(':').ok_or_else(error)?;
        Ok(VersionRef {
            image: ImageName::new(image).map_err(|_| error())?,
            number: number.parse().map_err(|_| error())?,
        })
    }
}

/// What an instance needs in order to run a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployImage {
    /// The image version.
    pub version: VersionRef,
    /// Layer manifests in the artifact store, the base first.
    pub layers: Vec<Digest>,
    /// The raw disk's chunk manifest.
    pub disk: Digest,
    /// The run that published it. A cloud's copy is named after the run, because it is created
    /// before the version has a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<RunId>,
    /// The fast copy to start from on Azure; `None` for the full replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<crate::azure::route::CopyRoute>,
    /// The version's services and commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<Box<crate::pipeline::AppSpec>>,
}

/// An instance's state, as its provider reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InstanceState {
    /// Being created or replaced.
    Creating,
    /// Started.
    Running,
    /// Exited or crashed.
    Stopped,
    /// Could not be created.
    Failed,
}

/// One instance, as its provider shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceView {
    /// Unique in the fleet.
    pub name: InstanceName,
    /// The running version, determined from the instance's image and never from a flag.
    pub version: Option<VersionRef>,
    /// Its state.
    pub state: InstanceState,
    /// Its health check passes.
    pub healthy: bool,
    /// The load balancer sends it new connections.
    pub in_rotation: bool,
    /// It does not serve, but is not drained either, so it will serve once it is healthy.
    #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
    pub may_join: bool,
    /// An address that reaches the instance without the load balancer.
    pub direct: Option<SocketAddr>,
    /// How often its disk was replaced.
    pub replaced: u32,
    /// How it was started, or why it is not running.
    pub note: String,
    /// Its availability zone, where its provider has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Why the provider protects the instance from changes, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protected: Option<String>,
    /// Where its logs are found, and whether they are collected.
    #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
    pub logs: InstanceLogs,
    /// What its guest daemon reports; `None` if its version has none or the machine does not run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestReport>,
}

impl InstanceView {
    /// Whether the instance is running, healthy and in rotation.
    pub fn available(&self) -> bool {
        self.state == InstanceState::Running && self.healthy && self.in_rotation
    }
}

/// Whether an instance's note only says how the local cloud started it, and names no problem.
pub fn is_boot_mode(note: &str) -> bool {
    matches!(note, "own init" | "enabled units")
}

/// What connects an instance with its logs. Empty for a provider that collects none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceLogs {
    /// The resource ID of its VM in lower case, which its log rows carry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// The state of the agent that its fleet asks for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<LogAgentState>,
}

impl InstanceLogs {
    /// Why the agent collects nothing, if it has failed.
    pub fn problem(&self) -> Option<&str> {
        match &self.agent {
            Some(LogAgentState::Failed(problem)) => Some(problem),
            _ => None,
        }
    }
}

/// The state of an instance's log agent. It has no effect on the instance's health.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogAgentState {
    /// The agent or its rule is not in place yet.
    Installing,
    /// The agent is installed and has its rule.
    Ready,
    /// The agent collects nothing, for this reason.
    Failed(String),
}

impl LogAgentState {
    /// Its name in the API and in metrics.
    pub const fn as_str(&self) -> &'static str {
        match self {
            LogAgentState::Installing => "installing",
            LogAgentState::Ready => "ready",
            LogAgentState::Failed(_) => "failed",
        }
    }
}

/// A fleet as a worker's provider sees it now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedFleet {
    /// Every instance that exists, by name.
    pub instances: Vec<InstanceView>,
    /// Readings for the batch that [`FleetWatch::probe`] names, newest evaluation only.
    pub readings: Vec<GateReading>,
    /// The batch in [`FleetWatch::probe`] when this observation started, to which the readings apply. It
    /// proves that the observation is newer than the end of the batch.
    pub probed: Option<(RolloutId, u32)>,
    /// The value of [`FleetWatch::look`] when this observation started.
    #[serde(default)]
    pub look: u64,
    /// Set if the provider query failed; the other fields are then empty and meaningless.
    pub error: Option<String>,
    /// Remaining instance quota, where it is known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub room: Vec<RegionHeadroom>,
    /// What the last examination of the fleet's settings found in its cloud.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<FleetFinding>,
    /// The first examination of the current settings is in progress.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub examining: bool,
    /// The [`examination_key`] of the settings that `findings` are about. Older workers omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub examined: Option<Digest>,
    /// Versions that the fleet needs besides those of `instances`: the models of Uniform sets, and
    /// what runs in sets that it does not declare.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_versions: Vec<VersionRef>,
    /// The measurements by which the fleet scales.
    #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
    pub load: FleetLoad,
    /// The figures of each release that its instances run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub releases: Vec<ReleaseFigures>,
    /// The gates of [`GateProbe::earlier`] that fail, and HTTP gates without an answer. Each reading
    /// names one of the instances that it is about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_readings: Vec<GateReading>,
    /// The instances of sets that the fleet owns and no longer declares. They are not among `instances`,
    /// where they would be deleted as surplus.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undeclared: Vec<InstanceView>,
}

/// Identifies the settings that a watcher has examined.
pub fn examination_key(fleet: &resource::FleetSpec) -> Digest {
    Digest::of(&crate::codec::encode(fleet))
}

/// A conflict between a fleet's settings and its cloud, or a check that could not be made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetFinding {
    /// Whether it keeps new rollouts from beginning. Restarts and repairs ignore it.
    pub blocks: bool,
    /// Whether it also stops a user's rollback, whose instances would get no traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocks_returns: bool,
    /// Whether it concerns only images with the guest daemon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_with_daemon: bool,
    /// Whether it concerns only images without the guest daemon, and stops a change to one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_without_daemon: bool,
    /// Whether visitors fail to reach the fleet, however healthy its instances are.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outage: bool,
    /// What is wrong.
    pub problem: String,
    /// What to do, with the key to change.
    pub fix: String,
}

impl FleetFinding {
    /// A finding that keeps new rollouts from beginning.
    pub fn blocker(problem: impl Into<String>, fix: impl Into<String>) -> FleetFinding {
        FleetFinding {
            blocks: true,
            ..FleetFinding::warning(problem, fix)
        }
    }

    /// A finding that is only shown.
    pub fn warning(problem: impl Into<String>, fix: impl Into<String>) -> FleetFinding {
        FleetFinding {
            blocks: false,
            only_with_daemon: false,
            only_without_daemon: false,
            is_outage: false,
            problem: problem.into(),
            fix: fix.into(),
            blocks_returns: false,
        }
    }
}

impl fmt::Display for FleetFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.problem, self.fix)
    }
}

/// The remaining instance quota of a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionHeadroom {
    /// The region.
    pub region: RegionName,
    /// The number of instances that the quota still allows.
    pub instances: u32,
    /// A description of the limit that applies.
    pub limit: String,
}

impl ObservedFleet {
    /// The findings that concern an image with or without the guest daemon, each with its fix.
    pub fn findings_for(&self, has_daemon: bool) -> impl Iterator<Item = String> {
        let findings = self.findings.iter();
        let relevant = findings.filter(move |finding| match has_daemon {
            true => !finding.only_without_daemon,
            false => !finding.only_with_daemon,
        });
        relevant.map(ToString::to_string)
    }

    /// Whether findings about these settings are still to come.
    pub fn awaits_examination(&self, fleet: &resource::FleetSpec) -> bool {
        self.examining
            || self
                .examined
                .is_some_and(|key| key != examination_key(fleet))
    }

    /// The instance of that name.
    pub fn instance(&self, name: &InstanceName) -> Option<&InstanceView> {
        self.instances
            .iter()
            .find(|instance| instance.name == *name)
    }
}

/// The specification of a worker's observation of a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetWatch {
    /// The fleet as it was declared.
    pub fleet: resource::FleetSpec,
    /// The batches whose gates are measured.
    pub probe: Option<GateProbe>,
    /// Incremented when work that changed instances ends, which invalidates earlier observations.
    #[serde(default)]
    pub look: u64,
    /// The farm's id, which tells its scale sets from those of another farm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub farm: Option<String>,
    /// The name of its team that its scale sets carry. An older leader sends none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The versions whose instances have a guest daemon.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub daemons: Vec<VersionRef>,
    /// The versions whose instances run Windows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows_versions: Vec<VersionRef>,
    /// Those of them whose instances are asked for the state of their services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub polled_versions: Vec<VersionRef>,
    /// The check of each instance, where the provider cannot store it.
    #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
    pub checks: AssignedChecks,
    /// Each daemon keeps the checks of its own release, and does not get those of `fleet`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_probes: bool,
    /// What the versions contain that the fleet runs or moves between.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub contents: Vec<DeployImage>,
}

/// The gates to evaluate for a soaking batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateProbe {
    /// The rollout.
    pub rollout: RolloutId,
    /// Its batch.
    pub batch: u32,
    /// The batch's instances.
    pub instances: Vec<InstanceName>,
    /// The policy's gates, in order.
    pub gates: Vec<RolloutGate>,
    /// The version that those instances run. Instances of other releases are the baseline of a
    /// comparison; see [`GateProbe::is_new`].
    #[serde(default)]
    pub version: Option<VersionRef>,
    /// The settings revision that they have.
    #[serde(default, skip_serializing_if = "SettingsRevision::is_none")]
    pub revision: SettingsRevision,
    /// If the rollout changes only settings, all instances that have received them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updated: Vec<InstanceName>,
    /// The instances of each earlier batch, whose gates must stay open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Vec<InstanceName>>,
    /// The length of the batch's soak, unless nothing waits for its result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub soak: Option<crate::units::TimeSpan>,
}

impl GateProbe {
    /// The HTTP gates.
    pub fn http_gates(&self) -> impl Iterator<Item = (u16, &HttpCheck)> {
        http_gates(&self.gates)
    }
}

/// A policy's HTTP gates, with their indices.
pub fn http_gates(gates: &[RolloutGate]) -> impl Iterator<Item = (u16, &HttpCheck)> {
    gates
        .iter()
        .zip(0..)
        .filter_map(|(gate, place)| match gate {
            RolloutGate::Http(check) => Some((place, check)),
            _ => None,
        })
}
