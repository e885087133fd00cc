//! Managed images, created from a generalised VM or a disk.

use serde_json::Value;

use super::boot_source::BootSource;
use super::{Rules, disk, gallery, machine, provisioning};
use crate::kind::Kind;
use crate::rejections::AzureRejection;
use crate::state::{Replicas, State};
use crate::store::Resource;
use crate::wire::http::Method;
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Call, World};

/// An image keeps the content of its source, as a gallery version does.
fn content_of(world: &World, source: &str, bytes: u64) -> State {
    State::Version(Box::new(Replicas {
        bytes,
        blob: provisioning::blob_of(world, source).cloned(),
        ..Replicas::default()
    }))
}

pub(super) struct Images;

impl Rules for Images {
    fn check(
        &self,
        world: &mut World,
        _call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        json::default(body, "properties.hyperVGeneration", "V1");
        if let Some(old) = old {
            for path in [
                "properties.sourceVirtualMachine",
                "properties.storageProfile",
            ] {
                if json::at(body, path) != json::at(&old.body, path) {
                    return Err(Problem::immutable_property(path));
                }
            }
            return Ok(old.state.clone());
        }
        if let Some(id) = json::text(body, "properties.sourceVirtualMachine.id") {
            let vm = world
                .store
                .by_id(id)
                .ok_or_else(|| Problem::bad_reference(id))?;
            if !machine::is_generalized(vm) {
                return Err(Problem::new(
                    400,
                    "InvalidParameter",
                    format!(
                        "The VM '{}' is not generalized. Generalize it before capturing an image of it.",
                        vm.name
                    ),
                ));
            }
            let profile = machine::as_image(vm);
            let state = content_of(world, id, 30 << 30);
            json::set(body, "properties.storageProfile", profile);
            return Ok(state);
        }
        let os = "properties.storageProfile.osDisk";
        let source = ["managedDisk.id", "snapshot.id"]
            .iter()
            .find_map(|path| json::text(body, &format!("{os}.{path}")));
        if let Some(id) = source {
            let from = world
                .store
                .by_id(id)
                .ok_or_else(|| Problem::bad_reference(id))?;
            let own = BootSource::from_id(world, id);
            let is_unsupported = own.security == "TrustedLaunch" || own.architecture == "Arm64";
            AzureRejection::ManagedImageSource.when(is_unsupported, world, &[id])?;
            let bytes = disk::check_usable(world, from)?;
            let state = content_of(world, id, bytes);
            json::default(body, &format!("{os}.diskSizeGB"), bytes.div_ceil(1 << 30));
            return Ok(state);
        }
        if json::text(body, &format!("{os}.blobUri")).is_none() {
            return Err(Problem::required("image.properties.storageProfile"));
        }
        Ok(State::Plain)
    }

    fn write_takes(&self, _fresh: bool, method: Method) -> Option<&'static str> {
        Some(match method {
            Method::Patch => "PATCH /images/{}",
            _ => "PUT /images/{}",
        })
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /images/{}")
    }

    fn removed(&self, world: &mut World, resource: &Resource) {
        disk::removed(world, resource);
    }

    fn removable(&self, world: &World, resource: &Resource) -> Result<(), Problem> {
        gallery::check_not_shallow_source(world, resource)?;
        let is_starting = |vm: &Resource| {
            let image = json::text(&vm.body, "properties.storageProfile.imageReference.id");
            vm.provisioning == "Creating"
                && image.is_some_and(|id| id.eq_ignore_ascii_case(&resource.id))
        };
        let mut machines = world.store.of_kind("/subscriptions", Kind::Machine);
        AzureRejection::ImageInUse.when(machines.any(is_starting), world, &[&resource.id])
    }

    fn show(&self, _world: &World, _resource: &Resource, _expand: &str, _body: &mut Value) {}
}
