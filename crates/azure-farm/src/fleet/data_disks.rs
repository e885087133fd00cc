//! Data disks of Flexible instances.
//!
//! A persistent disk belongs to the instance, not to its VM. To move it, the old VM is shut down
//! and the disk is detached. Each call reads the state, starts the next step and makes the caller
//! retry, so any worker can continue.

use std::time::Duration;

use oast_azure::compute::options::{self, DEFAULT_DISK_TYPE};
use oast_azure::compute::{PowerState, disks, machines, parse_model};
use oast_azure::{ArmCall, ArmName, AzureError, ErrorClass};
use oast_model::azure::DataDiskOptions;
use oast_worker::fleets::provider::{ErrorKind, ProviderError};
use serde_json::{Value, json};

use super::inventory::ObservedSet;
use super::machine::{FleetMachine, zone_of};
use super::options::SetOptions;
use super::{CALL, ProviderInner, ProviderResult};
use crate::owner::FARM;
use crate::refusal::{BUSY, provider_error};

const TEAM_TAG: &str = "oast-team";
const RETRY: ErrorKind = ErrorKind::Throttled {
    retry_after: Duration::from_secs(15),
};

/// The data disks of one instance.
#[derive(Debug)]
pub(super) struct InstanceDisks<'a> {
    pub(super) inner: &'a ProviderInner,
    pub(super) set: &'a ObservedSet,
    pub(super) slot: &'a str,
    pub(super) options: &'a SetOptions,
}

impl InstanceDisks<'_> {
    /// The data disks in the body of a new VM, once all persistent ones are free for it.
    pub(super) async fn for_new_machine(&self, machine: &ArmName) -> ProviderResult<Vec<Value>> {
        let fleet = &self.options.fleet;
        let (mut attachments, mut holder) = (Vec::new(), None);
        for disk in &fleet.data_disks {
            if !disk.is_persistent() {
                let mut empty = options::empty_disk(disk, &fleet.vm);
                empty["deleteOption"] = json!("Delete");
                attachments.push(empty);
                continue;
            }
            let disk_resource = self.find(disk).await?;
            match disk_resource["properties"]["provisioningState"].as_str() {
                Some("Succeeded") => attachments.push(disk_attachment(disk, &disk_resource)),
                None | Some("Failed") => self.start_operation(self.create(disk)).await?,
                Some(_) => {}
            }
            let owner = disk_resource["managedBy"]
                .as_str()
                .and_then(|id| id.rsplit('/').next());
            let other = owner.filter(|owner| !owner.eq_ignore_ascii_case(machine.as_str()));
            holder = other.map(str::to_owned).or(holder);
        }
        if attachments.len() < fleet.data_disks.len() {
            return Err(self.error(RETRY, "a disk is being created".to_owned()));
        }
        let Some(holder) = holder else {
            return Ok(attachments);
        };
        let is_holder = |old: &&FleetMachine| old.name.as_str().eq_ignore_ascii_case(&holder);
        if let Some(old) = self.set.machines_of(self.slot).find(is_holder) {
            self.release(old).await?;
        }
        Err(self.error(RETRY, format!("a disk is still attached to {holder}")))
    }

    /// Reattaches to a stopped VM the disks that an abandoned replacement detached.
    pub(super) async fn restore(&self, machine: &FleetMachine) -> ProviderResult<()> {
        let mut detached = Vec::new();
        for disk in &self.options.fleet.data_disks {
            if disk.is_persistent() {
                let disk_resource = self.find(disk).await?;
                if !disk_resource.is_null() && disk_resource["managedBy"].is_null() {
                    detached.push(disk_attachment(disk, &disk_resource));
                }
            }
        }
        if detached.is_empty() {
            return Ok(());
        }
        if let Some(mut attached) = self.attached_to(machine).await? {
            attached.extend(detached);
            self.attach_only(machine, &attached).await?;
        }
        Err(self.error(RETRY, "a disk is being attached".to_owned()))
    }

    async fn release(&self, old: &FleetMachine) -> ProviderResult<()> {
        let Some(mut attached) = self.attached_to(old).await? else {
            return Ok(());
        };
        let scope = &self.inner.scope;
        match PowerState::of_view(
            &self
                .read(machines::get_instance_view(scope, &old.name))
                .await?,
        ) {
            // The shutdown flushes the file systems.
            PowerState::Running | PowerState::Starting => {
                self.start_operation(machines::power_off(scope, &old.name))
                    .await
            }
            PowerState::Stopping => Ok(()),
            PowerState::Stopped | PowerState::Deallocated | PowerState::Unknown => {
                attached.retain(|disk| disk["deleteOption"] == "Delete");
                self.attach_only(old, &attached).await
            }
        }
    }

    /// The data disks of a VM; `None` while Azure is changing it.
    async fn attached_to(&self, machine: &FleetMachine) -> ProviderResult<Option<Vec<Value>>> {
        let body = self
            .read(machines::get(&self.inner.scope, &machine.name))
            .await?;
        let state = body["properties"]["provisioningState"].as_str();
        let disks = body["properties"]["storageProfile"]["dataDisks"].as_array();
        Ok(matches!(state, Some("Succeeded" | "Failed"))
            .then(|| disks.cloned().unwrap_or_default()))
    }

    async fn attach_only(&self, machine: &FleetMachine, disks: &[Value]) -> ProviderResult<()> {
        self.start_operation(Ok(machines::set_data_disks(
            &self.inner.scope,
            &machine.name,
            disks,
        )))
        .await
    }

    /// A persistent disk; null if it does not exist.
    async fn find(&self, disk: &DataDiskOptions) -> ProviderResult<Value> {
        let disk_resource = self
            .read(
                self.name(disk)
                    .and_then(|name| disks::get(&self.inner.scope, &name)),
            )
            .await?;
        if self.inner.owner.is_foreign(&disk_resource) {
            let name = &disk_resource["name"];
            let reason = format!(
                "the disk {name} belongs to another farm: rename the set, or remove the disk's tag \
                 `{FARM}` if that farm no longer exists"
            );
            return Err(self.error(ErrorKind::Permanent, reason));
        }
        // Disks outlive their fleet, whose name another team may take.
        if !disk_resource.is_null() && disk_resource["tags"][TEAM_TAG] != *self.options.team {
            let (name, team) = (&disk_resource["name"], &self.options.team);
            let reason =
                format!("the disk {name} does not have the tag {TEAM_TAG}={team}: rename the set");
            return Err(self.error(ErrorKind::Permanent, reason));
        }
        Ok(disk_resource)
    }

    fn create(&self, disk: &DataDiskOptions) -> Result<ArmCall, AzureError> {
        let kind = disk
            .storage_account_type
            .as_deref()
            .unwrap_or(DEFAULT_DISK_TYPE);
        let zone = zone_of(self.set, self.slot).filter(|_| !kind.ends_with("_ZRS"));
        let model = parse_model(json!({
            "location": self.set.region,
            "zones": zone.as_slice(),
            "sku": {"name": kind},
            "tags": self.inner.owner.tagged(json!({TEAM_TAG: self.options.team})),
            "properties": {
                "creationData": {"createOption": "Empty"},
                "diskSizeGB": disk.disk_size_gb,
            },
        }))?;
        let call = disks::put(&self.inner.scope, &self.name(disk)?, model)?;
        Ok(options::with_disk_options(call, &self.options.fleet.vm))
    }

    fn name(&self, disk: &DataDiskOptions) -> Result<ArmName, AzureError> {
        ArmName::new(format!("{}-{}-lun{}", self.set.name, self.slot, disk.lun))
    }

    async fn read(&self, call: Result<ArmCall, AzureError>) -> ProviderResult<Value> {
        match async { self.inner.azure.read(&call?, CALL).await }.await {
            Err(problem) if problem.class == ErrorClass::NotFound => Ok(Value::Null),
            other => other.map_err(|problem| provider_error(self.action_description(), &problem)),
        }
    }

    async fn start_operation(&self, call: Result<ArmCall, AzureError>) -> ProviderResult<()> {
        let (set, doing) = (self.set.name.as_str(), self.action_description());
        match self.inner.start_operation(set, &doing, call).await {
            // The VM or disk is busy with the previous step, which can take minutes.
            Err(error) if error.kind == (ErrorKind::Throttled { retry_after: BUSY }) => {
                Err(self.error(RETRY, error.reason))
            }
            other => other.map(drop),
        }
    }

    fn action_description(&self) -> String {
        format!(
            "prepare the data disks of instance {} of set {}",
            self.slot, self.set.name
        )
    }

    fn error(&self, kind: ErrorKind, reason: String) -> ProviderError {
        ProviderError {
            kind,
            doing: self.action_description(),
            reason,
        }
    }
}

fn disk_attachment(disk: &DataDiskOptions, disk_resource: &Value) -> Value {
    options::attached_disk(disk, disk_resource["id"].as_str().unwrap_or_default())
}
