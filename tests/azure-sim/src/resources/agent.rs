//! What the VM agent keeps on a disk, and the hook that runs scripts in a real file system.
//!
//! The rules are those of `internal/cmds/cmds.go` and `internal/exec/exec.go` in
//! Azure/run-command-handler-linux.

use serde_json::Value;

use super::disk;
use super::running::running_machine;
use crate::state::{AgentState, GuestScript, ScriptResult, State};
use crate::store::{Resource, key};
use crate::wire::json;
use crate::world::World;

impl AgentState {
    /// Stores a sequence number. Returns false if the handler skips it as already processed.
    pub(super) fn accept(&mut self, command: &str, sequence: u64) -> bool {
        let name = command.to_ascii_lowercase();
        let is_new = self
            .sequences
            .get(&name)
            .is_none_or(|last| *last < sequence);
        if is_new {
            self.sequences.insert(name, sequence);
        }
        is_new
    }

    /// Deprovisioning deletes the agent's directory.
    pub(super) fn deprovision(&mut self) {
        self.sequences.clear();
    }
}

/// The agent's state on a VM's OS disk.
pub(super) fn state<'w>(world: &'w mut World, machine: &Resource) -> Option<&'w mut AgentState> {
    let id = json::text(
        &machine.body,
        "properties.storageProfile.osDisk.managedDisk.id",
    )?;
    match &mut world.store.get_mut(&key(id))?.state {
        State::Disk(media) => Some(&mut media.agent),
        _ => None,
    }
}

/// Runs a command with the world's runner, if it has one.
pub(super) fn execute(
    world: &mut World,
    machine: &Resource,
    command: &Value,
) -> Option<ScriptResult> {
    world.guests.runner.as_ref()?;
    let parameters = ["properties.parameters", "properties.protectedParameters"];
    let parameters = parameters.iter().flat_map(|path| json::list(command, path));
    let variable = |one| {
        Some((
            json::text(one, "name")?.into(),
            json::text(one, "value")?.into(),
        ))
    };
    let script = GuestScript {
        text: json::text(command, "properties.source.script")?.to_owned(),
        environment: parameters.filter_map(variable).collect(),
        machine: running_machine(world, machine),
        layers: layers_of(world, machine),
        data_disk: data_disk(world, machine),
    };
    let result = world.guests.runner.as_mut()?.run(&script);
    if let Some(disk) = state(world, machine) {
        disk.layers = [&script.layers[..], &[result.layer]].concat();
    }
    Some(result)
}

/// The changes that scripts have made to a machine's disk, or else to that of its image.
fn layers_of(world: &World, resource: &Resource) -> Vec<usize> {
    const SOURCES: [&str; 5] = [
        "osDisk.managedDisk.id",
        "imageReference.id",
        "osDiskImage.source.id",
        "source.id",
        "osDisk.snapshot.id",
    ];
    if let Some(media) = disk::media(resource) {
        return media.agent.layers.clone();
    }
    let sources = SOURCES.iter().filter_map(|path| {
        let path = format!("properties.storageProfile.{path}");
        world.store.by_id(json::text(&resource.body, &path)?)
    });
    let mut layers = sources.map(|source| layers_of(world, source));
    layers.find(|layers| !layers.is_empty()).unwrap_or_default()
}

fn data_disk(world: &World, machine: &Resource) -> Option<Vec<u8>> {
    let first = json::list(&machine.body, "properties.storageProfile.dataDisks").first()?;
    let media = disk::media(world.store.by_id(json::text(first, "managedDisk.id")?)?)?;
    world.blobs.content(media.blob.as_ref()?)
}
