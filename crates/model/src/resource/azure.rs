//! `spec.azure`: the settings of a fleet on Azure.

use serde::{Deserialize, Serialize};

use super::{ProviderKind, ScaleSet, WorkerPoolSpec};
use crate::azure::read::report_violations;
use crate::azure::rules::{
    LOG_AGENT_DISK_MIN, LOG_AGENT_NAME, LOG_AGENT_TYPES, RESOURCE_TAGS_MAX, RuleViolation,
    first_duplicate, violated_rules,
};
use crate::format::*;
use crate::pipeline::is_default;

/// The maximum size of a uniform scale set. The state of all its instances must fit in its tags.
pub const UNIFORM_MAX: u32 = 600;
/// The highest availability zone.
const ZONES_MAX: u32 = 3;
/// The tags in which every scale set records its fleet.
const SET_TAGS: usize = 16;
/// A Uniform set records this many instances in one tag, and needs two more tags for itself.
const INSTANCES_PER_TAG: usize = 21;

/// The Azure settings of a fleet's instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`azure`",
    hint("region location", "set `region` on each item of `sets`"),
    hint("image", "select the image with `channel`")
)]
pub struct AzureInstances {
    /// VM size, such as `Standard_D2s_v5`.
    #[key(FixedText(read_size))]
    pub size: String,
    /// Resource ID of the subnet. Workers must be able to reach it for health checks.
    #[key(AzureIdFormat("a subnet ID", "/subnets/"))]
    pub subnet: String,
    /// Resource ID of the load balancer's backend pool. Omit it if clients discover the instances
    /// themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(AzureIdFormat("a pool ID", "/backendAddressPools/"))]
    pub pool: Option<String>,
    /// Availability zones to spread the instances over. Default: the instances have no zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(NumberIn("a zone", 1, ZONES_MAX)))]
    pub zones: Vec<u8>,
    /// Whether to use Spot VMs, which cost less and can be evicted at any time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spot: bool,
    /// Resource ID of a user-assigned managed identity. Workers need one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(AzureIdFormat("an identity ID", "/userAssignedIdentities/"))]
    pub identity: Option<String>,
    /// Orchestration mode, which cannot be changed later. `flexible` replaces VMs. `uniform`
    /// upgrades them in place and allows at most 600 per set.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(default)]
    pub orchestration: OrchestrationMode,
    /// Whether to adopt existing scale sets instead of creating them.
    ///
    /// Needs cluster version 3.
    #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
    #[key(omit)]
    #[since(Feature::AdoptedScaleSets)]
    pub adopt: bool,
    /// Further options. They need cluster version 3.
    #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
    #[key(flatten)]
    #[since(Feature::AzureOptions)]
    pub options: crate::azure::AzureFleetOptions,
}

/// The orchestration mode of an Azure scale set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "an orchestration mode")]
pub enum OrchestrationMode {
    /// The farm creates each VM from the version that it should run.
    #[default]
    Flexible,
    /// Azure creates all VMs from one model. The farm decides when each is upgraded in place.
    Uniform,
}

pub(super) fn read_azure(
    reader: &mut DocumentReader,
    node: &YamlNode,
    provider: Option<ProviderKind>,
) -> Option<AzureInstances> {
    if provider == Some(ProviderKind::Local) {
        let message = "the local provider does not support `azure`";
        let hint = "set `provider: azure`, or remove `azure`";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
        return None;
    }
    AzureInstances::FORMAT.read(reader, node)
}

pub(super) fn check_azure_is_set(
    reader: &mut DocumentReader,
    fleet: &YamlNode,
    provider: &ProviderKind,
    azure: &Option<Box<AzureInstances>>,
) {
    if *provider == ProviderKind::Azure && azure.is_none() {
        let message = "a fleet on Azure needs the key `azure`, which describes its instances";
        let hint = "use `azure: { size: Standard_D2s_v5, subnet: /subscriptions/... }`";
        reader.error_hint(DiagnosticCode::MissingKey, fleet.place, message, hint);
    }
}

/// Rejects settings that a uniform scale set does not support.
pub(super) fn check_uniform(
    reader: &mut DocumentReader,
    fleet: &YamlNode,
    azure: &Option<Box<AzureInstances>>,
    workers: &Option<WorkerPoolSpec>,
    sets: &[ScaleSet],
) {
    if !matches!(azure, Some(azure) if azure.orchestration == OrchestrationMode::Uniform) {
        return;
    }
    if workers.is_some() {
        let hint = "remove `orchestration`: each worker needs its own join token, and a Uniform set gives all instances the same user data";
        let message = "workers cannot run in a Uniform scale set";
        reader.error_hint(DiagnosticCode::Contradiction, fleet.place, message, hint);
    }
    for set in sets.iter().filter(|set| set.count > UNIFORM_MAX) {
        let message = format!(
            "`{}` has {} instances; a Uniform scale set can have at most {UNIFORM_MAX}",
            set.name, set.count
        );
        let hint = "spread them over several sets, or remove `orchestration`";
        reader.error_hint(DiagnosticCode::OutOfRange, fleet.place, message, hint);
    }
}

pub(super) fn report_missing_region(reader: &mut DocumentReader, set: &YamlNode) {
    let hint = "specify a region that the image is published to, such as `region: westeurope`";
    let message = "a scale set on Azure needs the key `region`";
    reader.error_hint(DiagnosticCode::MissingKey, set.place, message, hint);
}

fn read_size(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a size")?;
    let plain = text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if plain && !text.is_empty() && text.len() <= 64 {
        return Some(text.to_owned());
    }
    let message = format!("`{}` is not a valid VM size", shorten_for_message(text));
    let hint = "use a size such as Standard_D2s_v5";
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

/// An Azure resource ID: what messages call it, and a part that it must contain.
///
/// IDs go into requests unchanged. Only their form is checked.
struct AzureIdFormat(&'static str, &'static str);

impl ValueFormat<String> for AzureIdFormat {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
        let Self(what, part) = *self;
        let text = reader.fixed(node, what)?;
        let usual = |b: u8| b.is_ascii_alphanumeric() || b"/-_.()".contains(&b);
        let whole = text.starts_with("/subscriptions/") && text.contains(part);
        if whole && text.len() <= 1024 && text.bytes().all(usual) {
            return Some(text.to_owned());
        }
        let message = format!("`{}` is not {what}", shorten_for_message(text));
        let hint = format!("use an ID such as /subscriptions/.../providers/...{part}NAME");
        reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
        None
    }

    fn print(&self, id: &String) -> JsonValue {
        id.as_str().into()
    }

    fn schema(&self, _: &mut SchemaDefinitions) -> JsonValue {
        of_type("string")
    }
}

/// How many tags a scale set with this many instances needs.
pub fn set_tags(azure: &AzureInstances, count: u32) -> usize {
    let instances = match azure.orchestration {
        OrchestrationMode::Uniform => 2 + (count as usize).div_ceil(INSTANCES_PER_TAG),
        OrchestrationMode::Flexible => 0,
    };
    let logs = usize::from(azure.options.logs.is_some());
    SET_TAGS + instances + logs + azure.options.vm.tags.len() + azure.options.pools().count()
}

/// Checks the Azure options of a fleet against its other keys.
pub(super) fn check_fleet_options(
    reader: &mut DocumentReader,
    node: &YamlNode,
    azure: &Option<Box<AzureInstances>>,
    workers: &Option<WorkerPoolSpec>,
    sets: &[ScaleSet],
) {
    if let Some(azure) = azure {
        let violations = option_violations(azure, sets, workers.is_some());
        report_violations(reader, node.place_of("azure"), violations);
    }
}

/// The rules that a fleet's Azure options violate.
fn option_violations(
    azure: &AzureInstances,
    sets: &[ScaleSet],
    workers: bool,
) -> Vec<RuleViolation> {
    let (options, vm) = (&azure.options, &azure.options.vm);
    let uniform = azure.orchestration == OrchestrationMode::Uniform;
    let pool = azure.pool.as_deref().unwrap_or_default().to_lowercase();
    let disk_type = vm.os_disk.storage_account_type.as_deref();
    let mut violations = violated_rules([
        (
            pool.contains("/applicationgateways/"),
            "`azure.pool` is an Application Gateway pool, not a load balancer pool",
            "move it to `azure.applicationGatewayBackendAddressPools`",
        ),
        (
            workers && vm.user_data.is_some(),
            "a worker's user data is reserved for its join token",
            "remove `azure.userData`",
        ),
        (
            uniform && options.data_disks.iter().any(|disk| disk.is_persistent()),
            "a Uniform scale set cannot keep the `azure.dataDisks` of a deleted instance",
            "set `deleteOption: Delete`, which keeps them during rollouts, or use \
             `orchestration: flexible`",
        ),
        (
            vm.os_disk.placement.is_some() && disk_type.is_some_and(|kind| kind != "Standard_LRS"),
            "an ephemeral OS disk is stored on the host, so it supports only Standard_LRS",
            "remove `azure.osDisk.storageAccountType` or `azure.osDisk.placement`",
        ),
    ]);
    if options.logs.is_some() {
        violations.extend(log_violations(azure));
    }
    let extensions = || options.extensions.iter();
    let handlers = extensions().map(|one| format!("{}.{}", one.publisher, one.kind));
    let luns = options.data_disks.iter().map(|disk| disk.lun);
    for (what, twice) in [
        ("`azure.dataDisks` lists the LUN", first_duplicate(luns)),
        (
            "`azure.extensions` lists the name",
            first_duplicate(extensions().map(|one| &one.name)),
        ),
        (
            "`azure.extensions` lists the type",
            first_duplicate(handlers),
        ),
        (
            "`azure` lists the pool",
            first_duplicate(options.pools().chain(&azure.pool)),
        ),
    ] {
        violations
            .extend(twice.map(|value| (format!("{what} `{value}` twice"), "remove one of them")));
    }
    let own = vm.tags.len() + options.pools().count() + usize::from(options.logs.is_some());
    for set in sets.iter().filter(|_| own > 0) {
        let needed = set_tags(azure, set.count);
        if needed > RESOURCE_TAGS_MAX {
            let name = &set.name;
            let problem = format!("`{name}` needs {needed} tags; Azure allows {RESOURCE_TAGS_MAX}");
            let fix = "use fewer `azure.tags` or pools, or split a Uniform set";
            violations.push((problem, fix));
        }
    }
    violations
}

/// The requirements of `azure.logs` that a fleet does not meet.
fn log_violations(azure: &AzureInstances) -> Vec<RuleViolation> {
    let has_agent = azure.options.extensions.iter().any(|one| {
        let is_agent = |kind: &&str| one.kind.eq_ignore_ascii_case(kind);
        LOG_AGENT_TYPES.iter().any(is_agent) || one.name.eq_ignore_ascii_case(LOG_AGENT_NAME)
    });
    let disk_size = azure.options.vm.os_disk.disk_size_gb;
    violated_rules([
        (
            azure.identity.is_none(),
            "the agent for `azure.logs` needs a managed identity",
            "set `azure.identity` to a user-assigned identity; no role assignment is required",
        ),
        (
            azure.adopt && azure.orchestration == OrchestrationMode::Uniform,
            "`azure.logs` would change the model of an adopted Uniform set, which its owner manages",
            "remove `azure.logs`, and add the agent and the data collection rule association to \
             the set's own definition",
        ),
        (
            has_agent,
            "`azure.logs` installs Azure Monitor Agent as `oast-logs`, but `azure.extensions` \
             already uses that type or name",
            "remove it from `azure.extensions`",
        ),
        (
            disk_size.is_some_and(|size| size < LOG_AGENT_DISK_MIN),
            "the agent for `azure.logs` needs an OS disk of at least 4 GiB",
            "raise or remove `azure.osDisk.diskSizeGB`",
        ),
    ])
}
