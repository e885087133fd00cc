//! The VMs and scale set instances that run, as software inside them would see them.

use std::net::Ipv4Addr;

use crate::kind::Kind;
use crate::state::{Power, State};
use crate::store::{Resource, key};
use crate::time::Moment;
use crate::wire::json;
use crate::world::World;

/// A running VM or scale set instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningMachine {
    /// Its resource ID.
    pub id: String,
    /// The ID in its attested documents.
    pub vm_id: String,
    /// Its private address.
    pub address: Option<Ipv4Addr>,
    /// The ID of the image that its OS disk was made from.
    pub image: String,
    /// How often it got a new OS disk.
    pub reimages: u64,
    /// When it booted.
    pub booted: Moment,
}

/// All machines that run.
#[must_use]
pub fn running_machines(world: &World) -> Vec<RunningMachine> {
    let all = world.store.all();
    all.filter_map(|one| running_machine(world, one)).collect()
}

pub(crate) fn running_machine(world: &World, resource: &Resource) -> Option<RunningMachine> {
    let (interface, vm_id, reimages, booted) = match &resource.state {
        State::Machine(vm) if vm.power == Power::Running => {
            let is_own = |one: &&Resource| match &one.state {
                State::Interface(Some(user)) => {
                    one.kind == Kind::Interface && key(user) == resource.key()
                }
                _ => false,
            };
            let interface = world.store.all().find(is_own).map(Resource::key);
            (interface, &vm.id, 0, vm.since)
        }
        State::Instance(one) if super::set::instance::is_running(resource) => {
            (Some(resource.key()), &one.vm_id, one.reimages, one.since)
        }
        _ => return None,
    };
    let image = json::text(
        &resource.body,
        "properties.storageProfile.imageReference.id",
    );
    let network = world.settings.network;
    Some(RunningMachine {
        id: resource.id.clone(),
        vm_id: vm_id.clone(),
        address: interface.and_then(|one| world.addresses.address_of(&one, network)),
        image: image.unwrap_or_default().to_owned(),
        reimages,
        booted,
    })
}
