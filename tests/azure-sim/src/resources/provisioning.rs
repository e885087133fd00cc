//! What Azure waits for from a guest, and how it gives up.
//!
//! The guest's behavior follows from the uploaded content of its disk (`guest_disk.rs`), which passes
//! from a disk to its copies, snapshots, managed images and gallery versions.

use serde_json::Value;

use super::disk;
use crate::guest_disk::GuestBehavior;
use crate::kind::Kind;
use crate::store::Resource;
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::World;

/// How long Azure waits for a guest to report.
pub(super) const TIMEOUT_MS: u64 = 20 * 60 * 1000;

/// The blob with the content of a disk, a snapshot, an image, a version, a definition's newest version
/// or a VM's OS disk.
pub(super) fn blob_of<'w>(world: &'w World, id: &str) -> Option<&'w String> {
    let found = world.store.by_id(id)?;
    match found.kind {
        Kind::Definition => {
            let key = found.key();
            let versions = world.store.of_kind(&key, Kind::Version);
            let newest = versions.max_by_key(|version| version.created)?.id.clone();
            blob_of(world, &newest)
        }
        Kind::Machine => {
            let path = "properties.storageProfile.osDisk.managedDisk.id";
            disk::content(world.store.by_id(json::text(&found.body, path)?)?)
        }
        _ => disk::content(found),
    }
}

/// The behavior of a VM or an instance with these properties, or of a scale set's profile.
pub(super) fn behavior(world: &World, profile: &Value) -> GuestBehavior {
    let of = |path: &str| {
        let id = json::text(profile, &format!("storageProfile.{path}.id"))?;
        world.blobs.guest(blob_of(world, id)?)
    };
    of("osDisk.managedDisk")
        .or_else(|| of("imageReference"))
        .unwrap_or(GuestBehavior::WORKING)
}

/// Whether the agent of a VM or an instance reports its status.
pub(super) fn has_agent(world: &World, machine: &Resource) -> bool {
    behavior(world, &machine.body["properties"]).runs_extensions
}

/// The error with which the first boot of a machine with this profile ends, if it fails. Azure waits
/// for a report only if there is an `osProfile` to apply.
pub(super) fn first_boot_error(world: &World, profile: &Value, name: &str) -> Option<Problem> {
    let guest = behavior(world, profile);
    if !guest.reports_ready && json::at(profile, "osProfile").is_some() {
        let message = format!(
            "OS Provisioning for VM '{name}' did not finish in the allotted time. Make sure that the image has been properly prepared (generalized)."
        );
        return Some(Problem::new(409, "OSProvisioningTimedOut", message));
    }
    let has_extensions = !json::list(profile, "extensionProfile.extensions").is_empty();
    (has_extensions && !guest.runs_extensions).then(|| no_agent_error(name))
}

/// The error for an extension or a Run Command, given by its key, whose VM has no working agent.
pub(super) fn extension_error(world: &World, key: &str) -> Option<Problem> {
    let machine = world.store.get(key.rsplitn(3, '/').nth(2)?)?;
    (!has_agent(world, machine)).then(|| no_agent_error(&machine.name))
}

pub(super) fn no_agent_error(name: &str) -> Problem {
    let message = format!(
        "VM '{name}' has not reported status for VM agent or extensions. Verify that the VM has a running VM agent."
    );
    Problem::new(409, "VMAgentStatusCommunicationError", message)
}
