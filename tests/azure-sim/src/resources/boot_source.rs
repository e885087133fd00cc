//! What Azure knows about the image or disk that a VM boots from.

use serde_json::{Value, json};

use crate::state::State;
use crate::store::key;
use crate::wire::json;
use crate::world::World;

/// The traits that pass from an image to disks, snapshots and gallery versions.
#[derive(Debug)]
pub(super) struct BootSource {
    pub(super) os: String,
    pub(super) generation: String,
    pub(super) architecture: String,
    pub(super) controllers: String,
    pub(super) security: String,
    pub(super) plan: Option<Value>,
}

impl BootSource {
    /// The boot source for a VM's properties or a scale set's VM profile.
    pub(super) fn from_profile(world: &World, profile: &Value) -> BootSource {
        let text = |path: &str| json::text(profile, &format!("storageProfile.{path}"));
        let attached =
            text("osDisk.managedDisk.id").filter(|_| text("osDisk.createOption") == Some("Attach"));
        if let Some(id) = attached.or_else(|| text("imageReference.id")) {
            return BootSource::from_id(world, id);
        }
        let parts = ["publisher", "offer", "sku"]
            .map(|part| text(&format!("imageReference.{part}")).unwrap_or_default());
        BootSource::read(&world.subscription.marketplace_image(parts))
    }

    /// The boot source for a disk, snapshot, image, definition or version.
    pub(super) fn from_id(world: &World, id: &str) -> BootSource {
        let id = key(id);
        let holder = world
            .store
            .get(id.rsplit_once("/versions/").map_or(&*id, |(of, _)| of));
        let mut source =
            BootSource::read(holder.map_or(&Value::Null, |one| &one.body["properties"]));
        // A version needs the plan of its source even if its definition omits it.
        if let Some(State::Version(version)) = world.store.get(&id).map(|one| &one.state) {
            source.plan = version.plan.clone().or(source.plan);
        }
        source
    }

    fn read(properties: &Value) -> BootSource {
        let value = |feature: &str, path: &str, default: &str| {
            let listed = json::list(properties, "features")
                .iter()
                .find(|one| one["name"] == feature);
            let listed = listed
                .map_or(&properties[feature], |one| &one["value"])
                .as_str();
            listed
                .or_else(|| json::text(properties, path))
                .unwrap_or(default)
                .to_owned()
        };
        BootSource {
            os: value(
                "osType",
                "osDiskImage.operatingSystem",
                json::text(properties, "storageProfile.osDisk.osType").unwrap_or("Linux"),
            ),
            generation: json::text(properties, "hyperVGeneration")
                .unwrap_or("V1")
                .to_owned(),
            architecture: value("architecture", "supportedCapabilities.architecture", "x64"),
            controllers: value(
                "DiskControllerTypes",
                "supportedCapabilities.diskControllerTypes",
                "SCSI",
            ),
            security: value("SecurityType", "securityProfile.securityType", "Standard"),
            plan: ["plan", "purchasePlan"]
                .iter()
                .find_map(|key| json::at(properties, key))
                .cloned(),
        }
    }

    /// The properties that the OS disk of a VM gets.
    pub(super) fn disk_properties(&self, machine: &Value) -> Value {
        let security = json::text(machine, "properties.securityProfile.securityType");
        let security = security.filter(|kind| *kind != "Standard");
        json!({
            "osType": self.os,
            "hyperVGeneration": self.generation,
            "supportedCapabilities": {
                "architecture": self.architecture,
                "diskControllerTypes": self.controllers,
            },
            "securityProfile": security.map(|kind| json!({"securityType": kind})),
            "purchasePlan": self.plan,
        })
    }
}
