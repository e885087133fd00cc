//! The size of an instance's OS disk if its fleet names none. The uploaded disk is as small as the image.
//!
//! A set records the default with which it was created, so an upgrade changes no existing set's bill.

use oast_azure::compute::traits;
use oast_model::azure::VmOptions;
use oast_model::azure::rules::LOG_AGENT_DISK_MIN;

use super::inventory::ObservedSet;
use super::{DesiredSet, ProviderInner, ProviderResult};
use crate::owner::OS_DISK;
use crate::refusal::provider_error;

/// The size of Debian's and Ubuntu's own images, in GiB.
pub(super) const DEFAULT_GIB: u32 = 30;
/// For an image that is too small for Azure Monitor Agent, whose cache can take 10 GB.
const WITH_LOG_AGENT_GIB: u32 = 16;

impl ProviderInner {
    /// Enlarges the OS disk if the fleet sets no size. `recorded` is the set's default, if it has one.
    pub(super) async fn size_os_disk(
        &self,
        image: &str,
        recorded: Option<&String>,
        has_log_agent: bool,
        vm: &mut VmOptions,
    ) -> ProviderResult<()> {
        // An ephemeral disk has to fit into the VM's local storage.
        let recorded = recorded.filter(|_| vm.os_disk.placement.is_none());
        let (below, enlarged) = match recorded.and_then(|gib| gib.parse().ok()) {
            _ if vm.os_disk.disk_size_gb.is_some() => return Ok(()),
            Some(gib) => (gib, gib),
            None if has_log_agent => (LOG_AGENT_DISK_MIN, WITH_LOG_AGENT_GIB),
            None => return Ok(()),
        };
        let size = self.image_gib(image).await?;
        if size.is_some_and(|size| size < u64::from(below)) {
            vm.os_disk.disk_size_gb = Some(enlarged);
        }
        Ok(())
    }

    /// Refuses an image that has outgrown the default in a Uniform set's model. A rollout changes only the image.
    pub(super) async fn check_model_disk(
        &self,
        desired_set: &DesiredSet,
        set: &ObservedSet,
        image: &str,
    ) -> ProviderResult<()> {
        let has_default =
            set.tags.contains_key(OS_DISK) && desired_set.options.vm.os_disk.disk_size_gb.is_none();
        let Some(own) = set.model.os_disk_gb.filter(|_| has_default) else {
            return Ok(());
        };
        match self.image_gib(image).await?.filter(|size| *size > own) {
            Some(size) => Err(desired_set.permanent_error(format!(
                "the image has {size} GiB, but the Uniform set's disks have {own}: set `azure.osDisk.diskSizeGB`"
            ))),
            None => Ok(()),
        }
    }

    /// The size of a gallery version or managed image, if Azure reports it.
    async fn image_gib(&self, image: &str) -> ProviderResult<Option<u64>> {
        let body = self.preflight.image(traits::get(image)).await;
        let body =
            body.map_err(|problem| provider_error("read the size of the image", &problem))?;
        let storage = &body["properties"]["storageProfile"];
        let of_version = storage["osDiskImage"]["sizeInGB"].as_u64();
        Ok(of_version.or_else(|| storage["osDisk"]["diskSizeGB"].as_u64()))
    }
}
