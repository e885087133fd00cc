//! Azure options of pipelines and fleets, stored as they are written in a file.
//!
//! Keys and values have the names of Azure's Compute API. They need at least cluster version 3.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::read::*;
use crate::format::*;
use crate::names::RegionName;

pub mod guest;
pub mod queries;
pub(crate) mod read;
pub mod route;
pub mod rules;
#[cfg(test)]
mod tests;

/// Azure limits user data to 64 KiB of base64.
pub const USER_DATA_MAX: usize = 48 << 10;

/// Whether a value is left out of files and stored records.
pub fn is_unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Options of bake VMs, boot test VMs and fleet instances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "camelCase")]
pub struct VmOptions {
    /// Tags of every resource that is created.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(TAGS, read = read_tags)]
    pub tags: BTreeMap<String, String>,
    /// `TrustedLaunch` enables Secure Boot and a vTPM. Default: as the image requires.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ApiValues(&rules::SECURITY_TYPES))]
    pub security_type: Option<String>,
    /// Whether a Trusted Launch VM boots signed code only. Default: true.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(read = read_secure_boot(security_type.as_ref()))]
    pub secure_boot_enabled: Option<bool>,
    /// The OS disk.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(default, omit)]
    pub os_disk: OsDiskOptions,
    /// Encrypts temporary disks and disk caches on the host.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(omit)]
    pub encryption_at_host: bool,
    /// The ID of the disk encryption set for all disks. Default: platform-managed keys.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ENCRYPTION_SET)]
    pub disk_encryption_set: Option<String>,
    /// Plain text that the VM reads from the metadata service. It is not secret.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(USER_DATA)]
    pub user_data: Option<String>,
    /// Keeps the serial log and a screenshot in managed storage. Default: true.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub boot_diagnostics: Option<bool>,
}

impl VmOptions {
    /// Whether Trusted Launch is requested or ruled out; `None` leaves it to the image.
    pub fn trusted_launch(&self) -> Option<bool> {
        Some(self.security_type.as_deref()? == "TrustedLaunch")
    }
}

/// The OS disk of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "camelCase")]
#[keys(
    what = "`osDisk`",
    schema = "OsDiskOptions",
    hint("diffDiskSettings", "write `placement: ResourceDisk`")
)]
pub struct OsDiskOptions {
    /// The disk type. Default: Premium_LRS. With `placement`, it is always Standard_LRS.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ApiValues(&rules::DISK_TYPES))]
    pub storage_account_type: Option<String>,
    /// The size in GiB; fleets only. Default: the size of the image.
    #[serde(default, rename = "diskSizeGB", skip_serializing_if = "is_unset")]
    #[key(NumberIn("a size in GiB", 1, 4095), name = "diskSizeGB")]
    pub disk_size_gb: Option<u32>,
    /// Makes the disk ephemeral, on this local storage of the host; fleets only.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ApiValues(&rules::PLACEMENTS))]
    pub placement: Option<String>,
}

/// Options of the Azure resources that a pipeline creates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`azure`",
    schema = "AzureBakeOptions",
    hint("publisher offer sku id", "move it to `from.azure`"),
    hint("replicaCount", "move it to `publish.azure`")
)]
pub struct AzureBakeOptions {
    /// Options of its VMs.
    #[serde(flatten)]
    #[key(flatten)]
    pub vm: VmOptions,
    /// The purchase plan of the base image. Default: the plan that Azure reports for it.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub plan: Option<PurchasePlan>,
}

/// The purchase plan of a marketplace image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`plan`", schema = "PurchasePlan")]
pub struct PurchasePlan {
    /// The publisher's ID.
    #[key(API_NAME)]
    pub publisher: String,
    /// The offer's ID.
    #[key(API_NAME)]
    pub product: String,
    /// The plan's ID.
    #[key(API_NAME)]
    pub name: String,
}

/// How a gallery stores an image version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "camelCase")]
#[keys(
    what = "`azure`",
    schema = "GalleryOptions",
    hint("tags", "move it to `bake.azure`")
)]
pub struct GalleryOptions {
    /// Replicas in each region. Default: 1.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(NumberIn("a replica count", 1, 100))]
    pub replica_count: Option<u32>,
    /// The storage type of the replicas. Default: Standard_LRS.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ApiValues(&rules::REPLICA_TYPES))]
    pub storage_account_type: Option<String>,
    /// The ID of a disk encryption set for each region in `publish.regions`.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(TableOf("`diskEncryptionSets`", ENCRYPTION_SET, any_key))]
    pub disk_encryption_sets: BTreeMap<String, String>,
    /// The unit of the image's own provisioning agent, which reports to Azure that a VM is ready.
    /// Default: a distribution base gets cloud-init and waagent.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(TextRule::Unit)]
    #[since(Feature::OwnAgents)]
    pub agent: Option<String>,
    /// Whether boot tests and small batches start from a temporary copy while the full replica is
    /// made. Default: true.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[since(Feature::FastCopies)]
    pub fast_copy: Option<bool>,
}

/// The options that a publish task receives from its pipeline.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AzurePublishOptions {
    /// `bake.azure`.
    pub bake: AzureBakeOptions,
    /// `publish.azure`.
    pub gallery: GalleryOptions,
    /// What the pipeline's boot tests and fleets need in the image.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub needs: guest::GuestNeeds,
    /// How much of the work the task does.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub mode: route::PublishMode,
}

/// What a bake task knows about publishing, so that it can fail before its first step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PublishTargets {
    /// `publish.regions`.
    pub regions: Vec<RegionName>,
    /// Whether each region's copy has to boot in an Azure VM.
    pub boot_test: bool,
    /// `publish.azure.agent`.
    #[serde(skip_serializing_if = "is_unset")]
    pub agent: Option<String>,
}

/// Options of a fleet's instances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "camelCase")]
pub struct AzureFleetOptions {
    /// Options of its VMs.
    #[serde(flatten)]
    #[key(flatten)]
    pub vm: VmOptions,
    /// The data disks of each instance.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub data_disks: Vec<DataDiskOptions>,
    /// IDs of load balancer pools that instances serve in, in addition to `pool`.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ListOf(BALANCER_POOL))]
    pub load_balancer_backend_address_pools: Vec<String>,
    /// IDs of Application Gateway pools that instances serve in.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ListOf(GATEWAY_POOL))]
    pub application_gateway_backend_address_pools: Vec<String>,
    /// The ID of a network security group for the interface of every instance. A public load
    /// balancer needs one here or on the subnet.
    ///
    /// Needs cluster version 4.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(SECURITY_GROUP)]
    #[since(Feature::SecurityGroups)]
    pub network_security_group: Option<String>,
    /// Drains through the load balancer's admin state, which keeps open connections. Default: if
    /// the load balancers support it and workers may write to their pools.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub drain_by_admin_state: Option<bool>,
    /// Extensions that must be installed before an instance counts as running.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub extensions: Vec<VmExtension>,
    /// Installs Azure Monitor Agent, which sends each instance's logs and metrics to Log Analytics.
    /// It needs `identity`.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[since(Feature::InstanceLogs)]
    pub logs: Option<AzureLogOptions>,
}

impl AzureFleetOptions {
    /// The pools of both kinds.
    pub fn pools(&self) -> impl Iterator<Item = &String> {
        let balancers = self.load_balancer_backend_address_pools.iter();
        balancers.chain(&self.application_gateway_backend_address_pools)
    }
}

/// Where the logs and metrics of a fleet's instances go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`logs`",
    schema = "AzureLogOptions",
    hint("identity", "move it to `azure`"),
    if_text(
        DiagnosticCode::WrongType,
        "`logs` must be a map with the key `rule`",
        "write `logs: { rule: $TEXT }`"
    )
)]
pub struct AzureLogOptions {
    /// Resource ID of the data collection rule, which says what is collected and where it goes.
    #[key(COLLECTION_RULE)]
    #[since(Feature::InstanceLogs)]
    pub rule: String,
    /// Resource ID of the rule's workspace. With it, the web pages link to queries.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(WORKSPACE)]
    #[since(Feature::InstanceLogs)]
    pub workspace: Option<String>,
    /// The portal that those links open. Default: portal.azure.com.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ApiValues(&rules::PORTALS))]
    #[since(Feature::InstanceLogs)]
    pub portal: Option<String>,
}

/// A data disk, created empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "camelCase")]
#[keys(what = "a data disk")]
pub struct DataDiskOptions {
    /// The logical unit number, unique in the instance.
    #[key(NumberIn("a LUN", 0, 63))]
    pub lun: u32,
    /// The size in GiB.
    #[serde(rename = "diskSizeGB")]
    #[key(NumberIn("a size in GiB", 1, 32767), name = "diskSizeGB")]
    pub disk_size_gb: u32,
    /// `Detach` keeps the disk for the instance's next VM; `Delete` deletes it with its VM.
    #[key(ApiValues(&rules::DELETE_OPTIONS))]
    pub delete_option: String,
    /// The disk type. Default: Premium_LRS.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ApiValues(&rules::DISK_TYPES))]
    pub storage_account_type: Option<String>,
    /// Host caching. Default: None.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(ApiValues(&rules::CACHING_TYPES))]
    pub caching: Option<String>,
}

impl DataDiskOptions {
    /// Whether the disk outlives its VM.
    pub fn is_persistent(&self) -> bool {
        self.delete_option == "Detach"
    }
}

/// A VM extension.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "camelCase")]
#[keys(
    what = "an extension",
    hint(
        "protectedSettings",
        "an extension cannot receive secrets: use `azure.identity` instead"
    )
)]
pub struct VmExtension {
    /// Its name, unique in the instance.
    #[key(API_NAME)]
    pub name: String,
    /// Its publisher, such as Microsoft.Azure.Monitor.
    #[key(API_NAME)]
    pub publisher: String,
    /// Its type, such as AzureMonitorLinuxAgent.
    #[serde(rename = "type")]
    #[key(API_NAME, name = "type")]
    pub kind: String,
    /// Its major and minor version. Azure installs the latest minor version.
    #[key(HANDLER_VERSION, extend = json!({ "type": ["string", "number"] }))]
    pub type_handler_version: String,
    /// Its public settings. They are not secret.
    #[serde(default, skip_serializing_if = "is_unset")]
    #[key(SETTINGS)]
    pub settings: BTreeMap<String, Value>,
}
