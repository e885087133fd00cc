//! The observed VMs of a uniform scale set, mapped to instances.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use oast_azure::compute::instances::{InstanceNetwork, ListedInstance};
use oast_azure::compute::interfaces::NetworkInterface;
use oast_azure::compute::{PowerState, sets};
use oast_azure::problem::ours;
use oast_azure::{AzureError, ErrorClass};
use oast_worker::fleets::provider::ProvisioningPhase;
use serde_json::Value;

use super::super::health::{HealthProbes, ProbeTarget};
use super::super::inventory::ObservedSet;
use super::super::log_agent::{AgentStatus, awaits_only_agent};
use super::super::machine::failure_message;
use super::super::user_data::UserData;
use super::instance_table::{InstanceRow, InstanceTable, InstanceTransition, MachineStatus};

/// A VM that Azure created for the set.
#[derive(Clone, Debug)]
pub(super) struct SetMember {
    pub(super) seen: ListedInstance,
    /// The error message from its instance view.
    pub(super) trouble: String,
    pub(super) network: Option<InstanceNetwork>,
    pub(super) address: Option<IpAddr>,
    pub(super) agent: AgentStatus,
    /// It has booted, and Azure's operation only waits for the log agent.
    awaits_agent: bool,
}

impl SetMember {
    fn of(
        element: &Value,
        addresses: &BTreeMap<String, IpAddr>,
        extensions: usize,
    ) -> Option<(u32, SetMember)> {
        let mut instance = ListedInstance::of(element)?;
        let id = element.get("id")?.as_str()?.to_ascii_lowercase();
        let view = element.pointer("/properties/instanceView");
        let awaits_agent = matches!(&*instance.provisioning, "Creating" | "Updating")
            && instance.power == PowerState::Running
            && view.is_some_and(|view| awaits_only_agent(view, extensions));
        if awaits_agent {
            // Such a VM can serve, so only an upgrade waits for the operation.
            "Succeeded".clone_into(&mut instance.provisioning);
        }
        let member = SetMember {
            agent: view.map_or(AgentStatus::Absent, AgentStatus::of),
            awaits_agent,
            trouble: view.map(failure_message).unwrap_or_default(),
            network: InstanceNetwork::of(element),
            address: addresses.get(&id).copied(),
            seen: instance,
        };
        Some((member.seen.id.parse().ok()?, member))
    }

    pub(super) fn pools(&self) -> Vec<String> {
        self.network
            .as_ref()
            .map(InstanceNetwork::pools)
            .unwrap_or_default()
    }

    pub(super) fn is_busy(&self) -> bool {
        !matches!(
            &*self.seen.provisioning,
            "Succeeded" | "Failed" | "Canceled"
        )
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.seen.provisioning == "Deleting"
    }

    fn is_running(&self) -> bool {
        let usual = matches!(&*self.seen.provisioning, "Succeeded" | "Updating");
        usual && self.seen.power == PowerState::Running
    }

    fn machine_status(&self, model: &str) -> MachineStatus {
        MachineStatus {
            busy: self.is_busy(),
            runs: self.is_running(),
            current: self.seen.runs(model),
        }
    }
}

/// A set with the VMs that Azure created for it.
#[derive(Clone, Debug)]
pub(in crate::fleet) struct SetMembers {
    pub(in crate::fleet) set: ObservedSet,
    /// The desired number of VMs.
    pub(super) capacity: u32,
    /// The model's VM size, which the owner of an adopted set can change.
    pub(super) size: String,
    /// Azure applies model changes automatically.
    pub(super) upgrades_itself: bool,
    /// Azure has an operation in progress on the set.
    pub(super) busy: bool,
    /// The last write of the set has failed.
    pub(super) has_failed: bool,
    /// Id of its model's image.
    pub(super) model: String,
    /// That of its model.
    pub(super) user_data: UserData,
    pub(super) table: InstanceTable,
    pub(super) machines: BTreeMap<u32, SetMember>,
    pub(super) standings: BTreeMap<u32, MachineStatus>,
}

impl SetMembers {
    pub(in crate::fleet) fn of(
        body: &Value,
        machines: &[Value],
        interfaces: Vec<Value>,
        before: Option<&SetMembers>,
    ) -> Result<SetMembers, AzureError> {
        let unread = |what: &str| {
            let why = format!("the scale set is missing {what}");
            AzureError::ours(ErrorClass::Transient, ours::UNREADABLE, why)
        };
        let set = ObservedSet::of(body).ok_or_else(|| unread("the farm's tags"))?;
        let capacity = body.pointer("/sku/capacity").and_then(Value::as_u64);
        let state = body.pointer("/properties/provisioningState");
        let model = sets::image_of(body).ok_or_else(|| unread("an image"))?;
        let interfaces = interfaces.into_iter().filter_map(NetworkInterface::of);
        let addresses: BTreeMap<String, IpAddr> = interfaces
            .filter_map(|one| Some((one.machine()?.to_ascii_lowercase(), one.address()?)))
            .collect();
        let extensions = &body["properties"]["virtualMachineProfile"]["extensionProfile"];
        let extensions = extensions["extensions"].as_array().map_or(0, Vec::len);
        let mut machines: BTreeMap<u32, SetMember> = machines
            .iter()
            .filter_map(|element| SetMember::of(element, &addresses, extensions))
            .collect();
        if let Some(before) = before {
            keep_addresses(&mut machines, &before.machines);
        }
        let standings: BTreeMap<u32, MachineStatus> = machines
            .iter()
            .map(|(number, member)| (*number, member.machine_status(model)))
            .collect();
        let mut table = InstanceTable::read(&set.tags, &set.record.ended);
        table.reconcile(&standings);
        Ok(SetMembers {
            capacity: capacity
                .and_then(|all| u32::try_from(all).ok())
                .unwrap_or(0),
            busy: state.is_some_and(|state| state != "Succeeded" && state != "Failed"),
            has_failed: state.is_some_and(|state| state == "Failed"),
            size: body["sku"]["name"]
                .as_str()
                .ok_or_else(|| unread("a size"))?
                .to_owned(),
            upgrades_itself: body
                .pointer("/properties/upgradePolicy/mode")
                .is_some_and(|mode| mode != "Manual"),
            model: model.to_owned(),
            user_data: UserData::read(&body["properties"]["virtualMachineProfile"]["userData"]),
            table,
            machines,
            standings,
            set,
        })
    }

    pub(super) fn member(&self, cell: &InstanceRow) -> Option<&SetMember> {
        self.machines.get(&cell.number?)
    }

    pub(super) fn is_idle(&self, cell: &InstanceRow) -> bool {
        self.member(cell)
            .is_some_and(|member| !member.is_busy() && !member.awaits_agent)
    }

    /// The VMs of the instances, as health probe targets.
    pub(in crate::fleet) fn probe_targets<'a>(
        &'a self,
        probes: &'a HealthProbes,
    ) -> impl Iterator<Item = ProbeTarget<'a>> {
        self.table.cells.iter().filter_map(move |(slot, cell)| {
            let record = probes.record_for(&self.set, &slot.to_string());
            let member = self.member(cell)?;
            Some(ProbeTarget {
                name: self.name(&member.seen.id),
                at: member
                    .address
                    .map(|at| SocketAddr::new(at, record.health_port())),
                record,
                runs: member.is_running() && cell.way == InstanceTransition::There,
            })
        })
    }

    pub(super) fn name(&self, number: &str) -> String {
        format!("{}_{number}", self.set.name)
    }
}

/// A VM's address never changes, but a list of interfaces can lose an entry between two pages.
fn keep_addresses(machines: &mut BTreeMap<u32, SetMember>, before: &BTreeMap<u32, SetMember>) {
    for (number, member) in machines {
        let is_same = |earlier: &&SetMember| earlier.seen.vm_id == member.seen.vm_id;
        let earlier = before.get(number).filter(is_same);
        member.address = member.address.or_else(|| earlier?.address);
    }
}

/// Whether a VM is in exactly these pools.
pub(super) fn has_pools(member: &SetMember, pools: &[String]) -> bool {
    let now = member.pools();
    let is_in = |pool: &String| now.iter().any(|own| own.eq_ignore_ascii_case(pool));
    now.len() == pools.len() && pools.iter().all(is_in)
}

pub(super) fn provisioning_phase(member: &SetMember) -> ProvisioningPhase {
    match &*member.seen.provisioning {
        "Deleting" => ProvisioningPhase::Deleting,
        "Failed" | "Canceled" => ProvisioningPhase::Failed,
        "Creating" => ProvisioningPhase::Creating,
        _ => match member.seen.power {
            PowerState::Running => ProvisioningPhase::Running,
            PowerState::Stopping | PowerState::Stopped | PowerState::Deallocated => {
                ProvisioningPhase::Stopped
            }
            PowerState::Starting | PowerState::Unknown => ProvisioningPhase::Creating,
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_vm_whose_interface_is_not_listed_keeps_its_address_but_its_successor_does_not() {
        let address = IpAddr::from([10, 0, 0, 4]);
        let listed = |vm_id: &str, addresses: &BTreeMap<String, IpAddr>| {
            let element = json!({"id": "vm", "instanceId": "0", "properties": {"vmId": vm_id}});
            BTreeMap::from_iter(SetMember::of(&element, addresses, 0))
        };
        let before = listed("a", &BTreeMap::from([("vm".to_owned(), address)]));
        for (vm_id, expected) in [("a", Some(address)), ("b", None)] {
            let mut machines = listed(vm_id, &BTreeMap::new());
            keep_addresses(&mut machines, &before);
            assert_eq!(machines[&0].address, expected);
        }
    }
}
