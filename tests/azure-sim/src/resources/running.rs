//! The VMs and scale set instances that run, as software inside them would see them.

use std::fs::File;
use std::io;

use super::provisioning::blob_of;
use crate::kind::Kind;
use crate::state::{Power, RunningMachine, State};
use crate::store::{Resource, key};
use crate::wire::json;
use crate::world::World;

/// Writes the uploaded bytes from which a machine's OS disk was made, and enlarges the file like that disk.
///
/// # Errors
/// Its image has no uploaded content, or the file cannot be written.
pub fn save_os_disk(world: &World, machine: &RunningMachine, file: &File) -> io::Result<()> {
    let blob = blob_of(world, &machine.id).or_else(|| blob_of(world, &machine.image));
    if !world.blobs.save(blob.map_or("", String::as_str), file)? {
        return Err(io::Error::other("its disk has no uploaded content"));
    }
    let path = "properties.storageProfile.osDisk.diskSizeGB";
    let resource = world.store.by_id(&machine.id);
    let size = resource.and_then(|one| json::number(&one.body, path));
    file.set_len(file.metadata()?.len().max(size.unwrap_or(0) << 30))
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
