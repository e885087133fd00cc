//! `kind: Fleet`: scale sets, their load balancer and their health check.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::azure::check_fleet_options;
use super::domains::{DOMAIN_NAMES, check_domains};
use super::health::check_health_port;
use super::local::read_local;
use super::policy::check_preceding_fleet;
use super::scale::{check_scaling, check_uniform_maximum};
use super::settings::SERVICE_NAMES;
use super::*;
use crate::document::YamlValue;
use crate::format::*;
use crate::names::{ChannelName, FleetName, ImageName, RegionName, SetName, TeamName};
use crate::pipeline::{RolloutGate, is_default};
use crate::units::TimeSpan;

/// The maximum number of scale sets in a fleet.
const SETS_MAX: usize = 64;
/// The maximum number of instances in a scale set, which is Azure's limit.
pub(super) const INSTANCES_MAX: u32 = 1_000;
/// The longest time for which open connections can delay a replacement.
const DRAIN_MAX: TimeSpan = TimeSpan::from_secs(60 * 60);
/// The longest time for which an idle worker can be kept.
const IDLE_MAX: TimeSpan = TimeSpan::from_secs(7 * 24 * 60 * 60);
/// The maximum combined length of a worker fleet's name and a set's name. Both are part of the
/// Azure VM name, which identifies the worker.
pub const WORKER_NAMES_MAX: usize = 38;
const SET_NAME: NameFormat = NameFormat("a scale set name");

/// Scale sets of identical instances behind one address that follow one image channel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a fleet",
    check = check_azure_is_set(provider, azure),
    check = check_scaling(scale, workers, sets),
    check = check_uniform_maximum(scale, azure, sets),
    check = check_fleet_options(azure, workers, sets),
    check = check_uniform(azure, workers, sets),
    check = check_worker_names(name, workers, sets),
    check = check_preceding_fleet(name, rollout),
    check = check_health_port(serve, health),
    check = check_domains(provider, domains),
    check = check_http_gates(listen, domains, serve, health, rollout),
    check = check_policy_gates(provider, rollout),
    hint("strategy gates onFailure after sources", "move it to `rollout`"),
    hint("env files", "move it to `settings`"),
    hint("autoscale autoscaling scaling", "use `scale` instead, with a value such as \
        `{ cpu: 60% }`"),
    hint("count most maxCount", "move it to an item of `sets`"),
    hint("domain host hosts hostname", "use `domains: [shop.example.com]`"),
    hint("port", "set the instances' port with `serve: { port: 80 }`"),
)]
pub struct FleetSpec {
    /// The fleet's name.
    #[key(skip, read = document_name)]
    pub name: FleetName,
    /// Team that owns the fleet.
    #[key(TEAM_NAME)]
    pub team: TeamName,
    /// Where the instances run. `local` is the local cloud; `azure` requires the `azure` key.
    pub provider: ProviderKind,
    /// Scale sets of the fleet.
    #[key(
        required,
        read = read_sets(provider),
        print = print_sets(workers.is_some()),
        extend = json!({ "minItems": 1, "maxItems": SETS_MAX }),
    )]
    pub sets: Vec<ScaleSet>,
    /// IP address and port of the load balancer. The local cloud accepts loopback addresses and
    /// those in its `permit.listen`. On Azure, this is the address of your load balancer. Omit it if
    /// the fleet receives no traffic, or only at its `domains`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::ServiceHealth, unless = Option::is_some)]
    #[key(read = read_listen, print = print_listen, schema = of_type("string"))]
    pub listen: Option<SocketAddr>,
    /// Names at which the local cloud serves the fleet over HTTPS. Each belongs to one fleet of the
    /// farm. Only for `provider: local`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(DOMAIN_NAMES)]
    #[since(Feature::Domains)]
    pub domains: Vec<String>,
    /// Service that each instance provides. Omit it if the instances serve no port. Default: with
    /// `listen` or `domains`, the port that the version's container exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::ServiceHealth, unless = Option::is_some)]
    pub serve: Option<ServeSpec>,
    /// Health check for the instances, besides the state of their services. Default: the
    /// `HEALTHCHECK` of its containers, or else a connection to the port of `serve`.
    #[key(default, omit)]
    pub health: HealthSpec,
    /// Connection draining before an instance is replaced. Default: a timeout of `30s`.
    #[key(default = DrainSpec { timeout: TimeSpan::from_secs(30) })]
    pub drain: DrainSpec,
    /// Image and channel that the fleet follows.
    pub channel: ChannelRef,
    /// Action when an instance runs another version outside a rollout. `repair` restores the
    /// fleet's version; `report` only lists the instance in `oast fleet show`, and makes `never` the
    /// default of `health.replaceAfter`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(default)]
    #[since(Feature::DriftReports)]
    pub drift: DriftPolicy,
    /// Azure settings of the instances. Only for `provider: azure`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(read = read_azure(provider))]
    pub azure: Option<Box<AzureInstances>>,
    /// Makes the instances workers of this farm. Sets with `maxCount` scale with the task queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::WorkerFleets)]
    pub workers: Option<WorkerPoolSpec>,
    /// Scales the sets between their `count` and `maxCount`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Autoscaling)]
    pub scale: Option<Box<ScalePolicy>>,
    /// Endpoint at which the service counts its requests and errors, for the gate `compare` and
    /// for metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::ReleaseAnalysis)]
    pub metrics: Option<Box<MetricsEndpoint>>,
    /// Rules for rollouts to this fleet, on every path. Rollbacks and repairs follow only its
    /// `strategy`, and an administrator can override it. Default: each pipeline decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::FleetPolicies)]
    pub rollout: Option<Box<FleetPolicy>>,
    /// Commands of the image's `app` that run once per rollout, before or after its batches.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(default, omit)]
    #[since(Feature::FleetCommands)]
    pub hooks: FleetHooks,
    /// Commands of the image's `app` that run on a schedule.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(FleetJob::FORMAT).at_most(32, "a fleet can have at most $MAX jobs"))]
    #[since(Feature::FleetCommands)]
    pub jobs: Vec<FleetJob>,
    /// Variables and files that each instance receives before its services start. Changing them
    /// starts a rollout. Default: none.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(default, omit)]
    #[since(Feature::Releases)]
    pub settings: FleetSettings,
    /// Services of the pipeline's `app` that this fleet runs. Default: all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(SERVICE_NAMES)]
    #[since(Feature::Releases)]
    pub services: Vec<String>,
    /// Settings of the instances on the local cloud. Only for `provider: local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(read = read_local(provider))]
    #[since(Feature::LocalOptions)]
    pub local: Option<Box<LocalInstances>>,
}

const NO_LOCAL_LOGS: &str =
    "the gate `logErrors` reads Log Analytics, to which local instances send nothing";

fn lacks_logs(provider: ProviderKind, gates: &[RolloutGate]) -> bool {
    let reads_logs = |gate: &RolloutGate| matches!(gate, RolloutGate::LogErrors(_));
    provider == ProviderKind::Local && gates.iter().any(reads_logs)
}

fn check_policy_gates(
    reader: &mut DocumentReader,
    fleet: &YamlNode,
    provider: &ProviderKind,
    rollout: &Option<Box<FleetPolicy>>,
) {
    if matches!(rollout, Some(policy) if lacks_logs(*provider, &policy.gates)) {
        let (place, hint) = (fleet.place_of("rollout"), "remove the gate");
        reader.error_hint(DiagnosticCode::Contradiction, place, NO_LOCAL_LOGS, hint);
    }
}

const NO_HTTP_PORT: &str =
    "an `http` gate needs a port, but the fleet has neither `serve` nor `health.http`";

/// A fleet that receives traffic always has a port: a version that exposes none is refused.
fn lacks_http_port(
    receives_traffic: bool,
    serve: &Option<ServeSpec>,
    health: &HealthSpec,
    gates: &[RolloutGate],
) -> bool {
    let is_http = |gate: &RolloutGate| matches!(gate, RolloutGate::Http(_));
    !receives_traffic && serve.is_none() && health.http.is_none() && gates.iter().any(is_http)
}

fn check_http_gates(
    reader: &mut DocumentReader,
    fleet: &YamlNode,
    listen: &Option<SocketAddr>,
    domains: &[String],
    serve: &Option<ServeSpec>,
    health: &HealthSpec,
    rollout: &Option<Box<FleetPolicy>>,
) {
    let is_served = listen.is_some() || !domains.is_empty();
    if matches!(rollout, Some(policy) if lacks_http_port(is_served, serve, health, &policy.gates)) {
        let (place, hint) = (fleet.place_of("rollout"), "remove the gate, or add `serve`");
        reader.error_hint(DiagnosticCode::Contradiction, place, NO_HTTP_PORT, hint);
    }
}

/// Where instances run.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, FileKeyword,
)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a provider")]
pub enum ProviderKind {
    /// `oast local-cloud` on this machine.
    Local,
    /// Azure scale sets. Needs cluster version 2.
    #[since(Feature::AzureMachines)]
    Azure,
}

/// The action when an instance runs another version than its fleet outside a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a drift action")]
pub enum DriftPolicy {
    /// Restores the fleet's version.
    #[default]
    Repair,
    /// Only reports the instance.
    Report,
}

fn read_listen(reader: &mut DocumentReader, node: &YamlNode) -> Option<SocketAddr> {
    let text = reader.fixed(node, "an address")?;
    let text = text.replacen("localhost:", "127.0.0.1:", 1);
    let Ok(address) = text.parse::<SocketAddr>() else {
        let message = format!(
            "`{}` is not a valid address and port",
            shorten_for_message(&text)
        );
        reader.error_hint(
            DiagnosticCode::Address,
            node.place,
            message,
            "use an address such as 127.0.0.1:8080",
        );
        return None;
    };
    Some(address)
}

fn print_listen(address: &SocketAddr) -> JsonValue {
    address.to_string().into()
}

/// A group of identical instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "a scale set")]
pub struct ScaleSet {
    /// Name of the scale set, unique within the fleet.
    #[key(SET_NAME, read = read_set_name)]
    pub name: SetName,
    /// Region, by the provider's name for it. Required on Azure; omit it for the local provider.
    #[serde(default)]
    #[key(NameFormat("a region"))]
    pub region: Option<RegionName>,
    /// Number of instances. With `maxCount`, the minimum number.
    ///
    /// Autoscaling changes the stored count, and `reach` keeps the declared one.
    #[key(NumberIn("the number of instances", 0, INSTANCES_MAX), print = print_count(*reach))]
    pub count: u32,
    /// Maximum number of instances to scale out to. The fleet needs `scale` or `workers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(
        name = "maxCount",
        alias = "most",
        read = read_most(count),
        print = print_most,
        schema = integer_between(1, INSTANCES_MAX),
    )]
    pub reach: Option<SizeRange>,
}

impl ScaleSet {
    /// Its least and most instances, which are equal unless it scales.
    pub fn bounds(&self) -> SizeRange {
        self.reach.unwrap_or(SizeRange {
            least: self.count,
            most: self.count,
        })
    }
}

/// The limits within which a set scales.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, UsesFeatures)]
pub struct SizeRange {
    /// The minimum number of instances.
    pub least: u32,
    /// The maximum number of instances.
    pub most: u32,
}

fn read_sets(
    reader: &mut DocumentReader,
    node: &YamlNode,
    provider: Option<ProviderKind>,
) -> Option<Vec<ScaleSet>> {
    let sets = reader.list(node, |reader, item| {
        let set = ScaleSet::FORMAT.read(reader, item);
        let lacks_region = matches!(item.value, YamlValue::Map(_)) && item.get("region").is_none();
        if provider == Some(ProviderKind::Azure) && lacks_region {
            report_missing_region(reader, item);
            return None;
        }
        set
    })?;
    if sets.is_empty() || sets.len() > SETS_MAX {
        let message = format!(
            "a fleet must have between 1 and {SETS_MAX} scale sets, found {}",
            sets.len()
        );
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
    }
    Some(sets)
}

/// Fleets of workers are printed with `most`, which released tools expect of them.
fn print_sets(sets: &[ScaleSet], has_workers: bool) -> JsonValue {
    let print = |set: &ScaleSet| {
        let mut printed = ScaleSet::FORMAT.print(set);
        if let Some(keys) = printed.as_object_mut().filter(|_| has_workers)
            && let Some(most) = keys.shift_remove("maxCount")
        {
            keys.insert("most".to_owned(), most);
        }
        printed
    };
    sets.iter().map(print).collect()
}

fn read_set_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<SetName> {
    let name: SetName = SET_NAME.read(reader, node)?;
    if reader.is_repeated(name.as_str()) {
        let message = format!("the scale set `{name}` is listed twice");
        reader.error(DiagnosticCode::Contradiction, node.place, message);
    }
    Some(name)
}

fn read_most(
    reader: &mut DocumentReader,
    node: &YamlNode,
    count: Option<u32>,
) -> Option<SizeRange> {
    let most = reader.number(node, "the maximum number of instances", 1, INSTANCES_MAX)?;
    let least = count?;
    if least > most {
        let message =
            format!("the maximum number of instances, {most}, is less than `count` ({least})");
        let hint = "`count` is the minimum: lower it, or raise `maxCount`";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
    Some(SizeRange { least, most })
}

fn print_count(count: &u32, reach: Option<SizeRange>) -> JsonValue {
    reach.map_or(*count, |reach| reach.least).into()
}

fn print_most(reach: &SizeRange) -> JsonValue {
    reach.most.into()
}

/// The autoscaling settings of a fleet of workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`workers`",
    hint(
        "min max most count maxCount",
        "move it to an item of `sets`: `count: 1, maxCount: 20`"
    )
)]
pub struct WorkerPoolSpec {
    /// Time after which an unneeded worker is removed. It finishes its tasks first.
    #[key(
        DurationIn("the idle time", ONE_SECOND, IDLE_MAX),
        default = TimeSpan::from_secs(10 * 60),
    )]
    pub idle: TimeSpan,
    /// Total machine hours per day (UTC) above the `count` of the sets. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(NumberIn("the number of hours", 1, 24 * INSTANCES_MAX))]
    pub hours: Option<u32>,
}

fn check_worker_names(
    reader: &mut DocumentReader,
    node: &YamlNode,
    name: &FleetName,
    workers: &Option<WorkerPoolSpec>,
    sets: &[ScaleSet],
) {
    for set in sets {
        let length = name.as_str().len() + set.name.as_str().len();
        if workers.is_some() && length > WORKER_NAMES_MAX {
            let message = format!(
                "`{name}` and `{}` total {length} characters; worker names contain both, so the limit is {WORKER_NAMES_MAX}",
                set.name
            );
            reader.error(DiagnosticCode::Contradiction, node.place, message);
        }
    }
}

impl FleetSpec {
    /// Whether it has a load balancer.
    pub fn receives_traffic(&self) -> bool {
        self.listen.is_some() || !self.domains.is_empty()
    }

    /// The port of `serve`.
    pub fn served_port(&self) -> Option<u16> {
        self.serve.map(|serve| serve.port)
    }

    /// The port that an instance's direct address leads to: the served one, or else the checked one.
    pub fn instance_port(&self) -> Option<u16> {
        let http = self.health.http.as_ref().map(|http| http.port);
        let tcp = self.health.tcp.map(|tcp| tcp.port);
        self.served_port().or(http).or(tcp)
    }

    /// What the provider checks. A service that is active may not listen yet, so a served port is
    /// checked unless the fleet has another check.
    pub fn probe(&self) -> HealthProbe<'_> {
        let health = &self.health;
        let tcp = health
            .tcp
            .map(|tcp| tcp.port)
            .or_else(|| self.served_port());
        match (&health.http, tcp) {
            (Some(http), _) => HealthProbe::Http(http),
            (None, Some(port)) if health.command.is_none() && !health.of_containers => {
                HealthProbe::Tcp(port)
            }
            (None, _) => HealthProbe::Daemon,
        }
    }

    /// The value of `azure.logs`.
    pub fn log_options(&self) -> Option<&crate::azure::AzureLogOptions> {
        self.azure.as_ref()?.options.logs.as_ref()
    }

    /// Why one of these gates can never have a result on this fleet.
    pub fn unmeasurable_gate(&self, gates: &[RolloutGate]) -> Option<String> {
        if lacks_http_port(self.receives_traffic(), &self.serve, &self.health, gates) {
            let name = &self.name;
            return Some(format!("fleet `{name}`: {NO_HTTP_PORT}; remove the gate"));
        }
        lacks_logs(self.provider, gates)
            .then(|| format!("fleet `{}`: {NO_LOCAL_LOGS}; remove the gate", self.name))
    }

    /// The time after which an unhealthy instance is replaced; `None` if it never is. Replacing
    /// erases a disk, so a fleet whose instances are also managed by others must ask for it.
    pub fn replace_after(&self, default: ReplacePolicy) -> Option<TimeSpan> {
        let is_adopted = self.azure.as_ref().is_some_and(|azure| azure.adopt);
        let default = (!is_adopted && self.drift != DriftPolicy::Report).then_some(default);
        match self.health.replace_after.or(default)? {
            ReplacePolicy::After(span) => Some(span),
            ReplacePolicy::Never => None,
        }
    }
}

/// How connections are drained from an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`drain`")]
pub struct DrainSpec {
    /// Maximum time to wait for open connections to close.
    #[key(DurationIn("a drain timeout", NO_TIME, DRAIN_MAX))]
    pub timeout: TimeSpan,
}

/// The image channel that a fleet follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`channel`")]
pub struct ChannelRef {
    /// Name of the image.
    #[key(IMAGE_NAME)]
    pub image: ImageName,
    /// Name of the channel, such as `candidate`.
    #[key(CHANNEL_NAME)]
    pub channel: ChannelName,
}
