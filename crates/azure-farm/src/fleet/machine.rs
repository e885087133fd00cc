//! An instance as an Azure VM: its identity, its state, and whether it is in rotation.
//!
//! A VM's tags (instance, version, creating operation) never change. Mutable state is in the tags
//! of its network interface, where writes do not disturb the VM and concurrent updates are
//! rejected.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use oast_azure::compute::PowerState;
use oast_azure::compute::interfaces::NetworkInterface;
use oast_azure::compute::machines::{AdminLogin, VmImage, VmSpec};
use oast_azure::{ArmCall, ArmName, AzureError, GroupScope};
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_model::pipeline::OsFamily;
use oast_model::time::Timestamp;
use oast_worker::fleets::fleet::machine_prefix;
use oast_worker::fleets::provider::{
    ImageRef, InstanceObservation, OperationTarget, ProviderHealth, ProvisioningPhase,
};
use serde_json::Value;

use super::extensions::{INSTALLED, REJECTED, REQUIRED_TAG, RESULT_TAG};
use super::health::ProbeTarget;
use super::inventory::ObservedSet;
use super::record::{SetTags, join_words, split_tag_words};
use super::rejections::is_image_fault;
use super::{host_name, proof};

const SLOT: &str = "oast-instance";
const OPERATION: &str = "oast-operation";
const BEFORE: &str = "oast-before";
const REPLACED: &str = "oast-replaced";
const IMAGE: &str = "oast-image";
const VERSION: &str = "oast-version";
const COPY: &str = "oast-copy";
const HELD: &str = "oast-held";
/// Set by operators to stop the farm from changing the instance. The value is the reason.
pub(super) const PROTECTED: &str = "oast-protected";

/// Interface tags: the last operation, the number of operations, and the time when the instance
/// left rotation.
const CLAIM: &str = "oast-operation";
const REVISION: &str = "oast-revision";
const OUT: &str = "oast-out-since";
const IN: &str = "in";

/// The admin user name.
pub(super) const USER: &str = "oast";

/// Length in bytes of an operation mark in a name or tag.
const MARK: usize = 12;
/// Number of earlier operations that are remembered.
const BEFORE_MAX: usize = 8;

/// An operation's mark: a hash of its id that is short enough for resource names.
pub(super) fn operation_mark(operation: &str) -> String {
    blake3::hash(operation.as_bytes()).to_hex()[..MARK].to_owned()
}

/// The tags that make an existing VM an instance. It runs none of the farm's versions.
pub(super) fn adopted_tags(slot: usize, id: &str) -> BTreeMap<String, String> {
    let base_tags = [
        (SLOT, slot.to_string()),
        (OPERATION, operation_mark(id)),
        (REPLACED, "0".to_owned()),
    ];
    let empty = [BEFORE, IMAGE, VERSION, COPY].map(|name| (name, String::new()));
    base_tags
        .into_iter()
        .chain(empty)
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// A VM that backs an instance.
#[derive(Clone, Debug)]
pub(super) struct FleetMachine {
    pub(super) name: ArmName,
    /// The ID in its attested documents.
    vm_id: Option<String>,
    /// The instance's id in its set.
    pub(super) slot: String,
    /// Mark of the operation that created this VM.
    pub(super) operation: String,
    /// Marks of the operations that created its predecessors.
    pub(super) before: Vec<String>,
    pub(super) replaced: u32,
    pub(super) image: ImageRef,
    /// Id of the image that the VM was actually created from.
    runs: String,
    held: bool,
    provisioning: String,
    power: PowerState,
    trouble: String,
    size: String,
    spot: bool,
    zone: Option<String>,
    protected: Option<String>,
    /// The digest of its options, if they require extensions.
    extensions: Option<String>,
    pub(super) os: OsFamily,
    /// The IDs of its user-assigned identities.
    pub(super) identities: Vec<String>,
    pub(super) interface: Option<NetworkInterface>,
}

impl FleetMachine {
    /// Parses a VM. None if it does not belong to the farm.
    pub(super) fn of(
        body: &Value,
        interfaces: &BTreeMap<String, NetworkInterface>,
    ) -> Option<FleetMachine> {
        let tag = |name: &str| body.get("tags")?.get(name)?.as_str();
        let text = |path: &str| body.pointer(path).and_then(Value::as_str);
        let view = body.pointer("/properties/instanceView");
        let id = text("/id")?.to_ascii_lowercase();
        Some(FleetMachine {
            name: ArmName::new(text("/name")?).ok()?,
            vm_id: text("/properties/vmId").map(str::to_owned),
            slot: tag(SLOT)?.to_owned(),
            operation: tag(OPERATION)?.to_owned(),
            before: split_tag_words(tag(BEFORE)?).map(str::to_owned).collect(),
            replaced: tag(REPLACED)?.parse().ok()?,
            image: ImageRef {
                name: tag(IMAGE)?.to_owned(),
                version: tag(VERSION)?.to_owned(),
                layers: Vec::new(),
                base_layers: 0,
                copy: Some(tag(COPY)?.to_owned()),
            },
            runs: text("/properties/storageProfile/imageReference/id")
                .unwrap_or_default()
                .to_owned(),
            held: tag(HELD) == Some("true"),
            provisioning: text("/properties/provisioningState")
                .unwrap_or_default()
                .to_owned(),
            power: view.map_or(PowerState::Unknown, PowerState::of_view),
            trouble: view.map(failure_message).unwrap_or_default(),
            size: text("/properties/hardwareProfile/vmSize")
                .unwrap_or_default()
                .to_owned(),
            spot: text("/properties/priority") == Some("Spot"),
            zone: text("/zones/0").map(str::to_owned),
            extensions: tag(REQUIRED_TAG).map(str::to_owned),
            os: match text("/properties/storageProfile/osDisk/osType") {
                Some("Windows") => OsFamily::Windows,
                _ => OsFamily::Linux,
            },
            identities: body["identity"]["userAssignedIdentities"]
                .as_object()
                .map(|all| all.keys().cloned().collect())
                .unwrap_or_default(),
            protected: tag(PROTECTED).map(str::to_owned),
            interface: interfaces.get(&id).cloned(),
        })
    }

    /// The digest of its options, while its extensions have no result.
    pub(super) fn pending_extensions(&self) -> Option<&str> {
        self.extensions
            .as_deref()
            .filter(|_| self.interface_tag(RESULT_TAG).is_none())
    }

    fn extension_failure(&self) -> Option<&str> {
        self.interface_tag(RESULT_TAG)
            .filter(|result| *result != INSTALLED)
    }

    pub(super) fn interface_id(&self) -> Option<String> {
        Some(self.interface.as_ref()?.id().to_owned())
    }

    /// Whether it drains by admin state and is still in a pool.
    pub(super) fn drains_in_pool(&self, record: &SetTags) -> bool {
        let pools = self.interface.as_ref().map(NetworkInterface::pools);
        record.drains_by_admin_state()
            && self.out_of_rotation_since().is_some()
            && pools.is_some_and(|pools| pools != record.with_unmanaged(&[], pools.clone()))
    }

    /// Whether it has finished draining by admin state and is still in a pool.
    pub(super) fn is_due_for_pool_removal(&self, record: &SetTags, now: Timestamp) -> bool {
        let (Some(since), Some(interface)) = (self.out_of_rotation_since(), &self.interface) else {
            return false;
        };
        self.drains_in_pool(record)
            && record
                .pools_while_draining(interface.pools(), now.since(since))
                .is_empty()
    }

    /// Whether its interface has not been observed yet.
    pub(super) fn lacks_interface(&self) -> bool {
        self.interface.is_none()
    }

    /// Sorts by instance number, then newest VM first.
    pub(super) fn sort_key(&self) -> (u64, String, bool, Reverse<u32>) {
        let number = self.slot.parse().unwrap_or(u64::MAX);
        let replaced = Reverse(self.replaced);
        (number, self.slot.clone(), self.is_leaving(), replaced)
    }

    /// Changes with every operation that the farm performs on the instance.
    pub(super) fn etag(&self) -> String {
        format!("{}.{}", self.name, self.revision())
    }

    fn revision(&self) -> u64 {
        let revision_tag = self.interface_tag(REVISION);
        revision_tag.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    pub(super) fn interface_tag(&self, tag: &str) -> Option<&str> {
        self.interface.as_ref()?.tag(tag)
    }

    pub(super) fn is_claimed_by(&self, operation: &str) -> bool {
        self.interface_tag(CLAIM) == Some(&*operation_mark(operation))
    }

    /// Whether the last operation on this VM created `new`, or `new` has replaced its replacement.
    pub(super) fn is_replaced_by(&self, new: &FleetMachine) -> bool {
        let is_ancestor = new.before.iter().skip(1).any(|one| *one == self.operation);
        new.name != self.name && (is_ancestor || self.interface_tag(CLAIM) == Some(&*new.operation))
    }

    /// Whether Azure has finished creating it, and no later write has failed.
    pub(super) fn is_provisioned(&self) -> bool {
        matches!(&*self.provisioning, "Succeeded" | "Updating")
    }

    /// Its size and whether it is a spot VM, while it counts against a quota.
    pub(super) fn quota_use(&self) -> Option<(&str, bool)> {
        (self.power != PowerState::Deallocated).then_some((self.size.as_str(), self.spot))
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.provisioning == "Deleting"
    }

    pub(super) fn is_off(&self) -> bool {
        matches!(self.power, PowerState::Stopped | PowerState::Deallocated)
    }

    pub(super) fn is_running(&self) -> bool {
        self.power == PowerState::Running && self.is_provisioned()
    }

    /// The time when the VM left rotation; zero if it has been out since its creation.
    fn out_of_rotation_since(&self) -> Option<Timestamp> {
        match self.interface_tag(OUT) {
            Some(IN) => None,
            Some(since) => Some(Timestamp::from_millis(since.parse().unwrap_or(0))),
            None => self.held.then_some(Timestamp::from_millis(0)),
        }
    }

    pub(super) fn is_out(&self) -> bool {
        self.out_of_rotation_since().is_some()
    }

    /// Whether it has left rotation so recently that it may still have connections.
    pub(super) fn is_draining(&self, record: &SetTags, now: Timestamp) -> bool {
        let since = self.out_of_rotation_since();
        since.is_some_and(|since| now.since(since) < record.drain)
    }

    /// Marks of the operations that created this VM and its predecessors.
    pub(super) fn lineage(&self) -> Vec<String> {
        let all = std::iter::once(&self.operation).chain(&self.before);
        all.take(BEFORE_MAX).cloned().collect()
    }

    /// Applies `change` and returns the request that records `operation` as the last one. None if
    /// there is no interface.
    pub(super) fn claim(
        &mut self,
        operation: &str,
        change: impl FnOnce(&mut FleetMachine),
    ) -> Option<ArmCall> {
        let revision = self.revision() + 1;
        let interface = self.interface.as_mut()?;
        interface.set_tag(CLAIM, &operation_mark(operation));
        interface.set_tag(REVISION, &revision.to_string());
        change(self);
        self.interface.as_ref().map(NetworkInterface::put)
    }

    pub(super) fn leave_rotation(&mut self, record: &SetTags, now: Timestamp) {
        if let Some(interface) = &mut self.interface {
            interface.set_tag(OUT, &now.as_millis().to_string());
            let draining_pools = record.pools_while_draining(interface.pools(), Duration::ZERO);
            interface.set_pools(&record.with_unmanaged(&draining_pools, interface.pools()));
        }
    }

    pub(super) fn join_rotation(&mut self, record: &SetTags) {
        if let Some(interface) = &mut self.interface {
            interface.set_tag(OUT, IN);
            interface.set_pools(&record.with_unmanaged(&record.pools(), interface.pools()));
        }
    }

    /// The VM's direct address, bypassing the load balancer.
    pub(super) fn address(&self, port: u16) -> Option<SocketAddr> {
        let address = self.interface.as_ref()?.address()?;
        Some(SocketAddr::new(address, port))
    }

    /// The VM as a health probe target.
    pub(super) fn probe_target<'a>(&self, record: Cow<'a, SetTags>) -> ProbeTarget<'a> {
        ProbeTarget {
            name: self.name.to_string(),
            at: self.address(record.health_port()),
            record,
            runs: self.is_running(),
        }
    }

    fn phase(&self) -> ProvisioningPhase {
        match &*self.provisioning {
            "Deleting" => ProvisioningPhase::Deleting,
            "Failed" | "Canceled" => ProvisioningPhase::Failed,
            "Creating" => ProvisioningPhase::Creating,
            _ => match self.power {
                PowerState::Running if self.extension_failure().is_some() => {
                    ProvisioningPhase::Failed
                }
                PowerState::Running if self.pending_extensions().is_some() => {
                    ProvisioningPhase::Creating
                }
                PowerState::Running => ProvisioningPhase::Running,
                PowerState::Stopping | PowerState::Stopped | PowerState::Deallocated => {
                    ProvisioningPhase::Stopped
                }
                PowerState::Starting | PowerState::Unknown => ProvisioningPhase::Creating,
            },
        }
    }

    /// Builds the instance's observation. `desired_image` is the id of the image that its tags name; the
    /// actual image determines what the instance runs.
    pub(super) fn observation(
        &self,
        set: &ArmName,
        record: &SetTags,
        desired_image: &str,
        (health, health_detail): (ProviderHealth, String),
        now: Timestamp,
    ) -> InstanceObservation {
        let phase = self.phase();
        let mut image = self.image.clone();
        if !self.runs.eq_ignore_ascii_case(desired_image) {
            image.version = String::new();
        }
        let out = self.out_of_rotation_since();
        let drained = |since: Timestamp| now.since(since) >= record.drain;
        let address = self.interface.as_ref().and_then(NetworkInterface::address);
        InstanceObservation {
            daemon: proof::daemon_endpoint(address, self.vm_id.as_deref())
                .filter(|_| self.is_running()),
            set: set.to_string(),
            id: self.slot.clone(),
            etag: self.etag(),
            image,
            phase,
            health,
            note: match phase {
                ProvisioningPhase::Running => health_detail,
                ProvisioningPhase::Creating if self.is_running() => {
                    "installing `azure.extensions`".to_owned()
                }
                _ => self.extension_failure().unwrap_or(&self.trouble).to_owned(),
            },
            draining: out.is_some(),
            drained: out.is_some_and(drained),
            // Azure does not report connection counts.
            connections: 0,
            requests: None,
            memory_kills: None,
            direct: self.address(record.port),
            replaced: self.replaced,
            zone: self.zone.clone(),
            protected: self.protected.clone(),
            logs: Default::default(),
            rejection: match self.extension_failure() {
                Some(failure) => failure.starts_with(REJECTED).then(|| failure.to_owned()),
                None => as_rejection(&self.trouble),
            },
        }
    }
}

/// The zone of an instance, which all of its VMs and disks share.
pub(super) fn zone_of(set: &ObservedSet, slot: &str) -> Option<String> {
    let zones = &set.record.machines.zones;
    let number: usize = slot.parse().unwrap_or(0);
    zones.get(number % zones.len().max(1)).map(u8::to_string)
}

/// The error message in an instance view.
pub(super) fn failure_message(view: &Value) -> String {
    let statuses = view.get("statuses").and_then(Value::as_array);
    let failed = statuses.into_iter().flatten().find(|status| {
        let code = status.get("code").and_then(Value::as_str);
        code.is_some_and(|code| {
            code.to_ascii_lowercase()
                .starts_with("provisioningstate/failed")
        })
    });
    let words = |name: &str| failed.and_then(|status| status.get(name)?.as_str());
    let parts = [words("code"), words("message")];
    parts.into_iter().flatten().collect::<Vec<_>>().join(": ")
}

/// A [`failure_message`], if it has an error code for which the image is not to blame.
pub(super) fn as_rejection(failure: &str) -> Option<String> {
    let code = failure.split(':').next()?.split('/').nth(2)?;
    (!is_image_fault(code)).then(|| format!("Azure: {failure}"))
}

/// The login for holders of the farm's SSH key. There is no usable login without a key or on
/// Windows, which accepts none.
pub(super) fn admin_login(os: OsFamily, ssh_key: Option<&str>) -> AdminLogin {
    match ssh_key.filter(|_| os == OsFamily::Linux) {
        Some(key) => AdminLogin::Key(key.to_owned()),
        // Azure requires three character classes.
        None => AdminLogin::Password(Secret::new(format!(
            "{}-aA1",
            random::access_token().expose()
        ))),
    }
}

/// A request for an instance's new VM.
#[derive(Debug)]
pub(super) struct MachineRequest<'a> {
    pub(super) target: &'a OperationTarget,
    pub(super) image: &'a ImageRef,
    pub(super) replaced: u32,
    pub(super) held: bool,
    pub(super) before: Vec<String>,
}

impl MachineRequest<'_> {
    pub(super) fn mark(&self) -> String {
        operation_mark(&self.target.operation_id)
    }

    /// The name is deterministic for an operation, so a retry finds the VM that it created.
    pub(super) fn name(&self, set: &ArmName) -> Result<ArmName, AzureError> {
        let short = machine_prefix(set.as_str());
        ArmName::new(format!("{short}-{}-{}", self.target.id, self.mark()))
    }

    pub(super) fn machine(
        &self,
        scope: &GroupScope,
        set: &ObservedSet,
        name: &ArmName,
        image: String,
        (os, ssh_key): (OsFamily, Option<&str>),
    ) -> VmSpec {
        let machines = &set.record.machines;
        let tags = [
            (SLOT, self.target.id.clone()),
            (OPERATION, self.mark()),
            (BEFORE, join_words(self.before.iter())),
            (REPLACED, self.replaced.to_string()),
            (IMAGE, self.image.name.clone()),
            (VERSION, self.image.version.clone()),
            (COPY, self.image.copy.clone().unwrap_or_default()),
            (HELD, self.held.to_string()),
        ];
        VmSpec {
            location: set.region.clone(),
            zone: zone_of(set, &self.target.id),
            size: machines.size.clone(),
            spot: machines.spot,
            image: VmImage::Id(image),
            disk: None,
            disk_gb: None,
            data: Vec::new(),
            subnet_id: machines.subnet.clone(),
            interface: format!("{name}-nic"),
            set_id: Some(scope.compute("virtualMachineScaleSets", &set.name)),
            computer_name: match os {
                OsFamily::Linux => host_name::of_machine(name.as_str()),
                // 15 characters at most, and not only digits.
                OsFamily::Windows => format!("o-{}", self.mark()),
            },
            user: USER.to_owned(),
            login: admin_login(os, ssh_key),
            identity: machines.identity.clone(),
            user_data: self.target.given.clone(),
            tags: tags.map(|(name, value)| (name.to_owned(), value)).into(),
        }
    }

    /// The VM's state right after its creation has started.
    pub(super) fn pending_machine(&self, name: &ArmName, image: String) -> FleetMachine {
        FleetMachine {
            name: name.clone(),
            vm_id: None,
            slot: self.target.id.clone(),
            operation: self.mark(),
            before: self.before.clone(),
            replaced: self.replaced,
            image: self.image.clone(),
            runs: image,
            held: self.held,
            provisioning: "Creating".to_owned(),
            power: PowerState::Starting,
            trouble: String::new(),
            size: String::new(),
            spot: false,
            zone: None,
            protected: None,
            extensions: None,
            os: OsFamily::default(),
            identities: Vec::new(),
            interface: None,
        }
    }
}
