//! Builds a base from a registry image. All its layers become one.

use oast_artifacts::Digest;
use oast_daemon::metrics::Metric;
use oast_daemon::telemetry::error_chain;
use oast_debian::BaseContext;
use oast_disk::import::{ContainerLayer, unpack_container};
use oast_model::pipeline::{BakeSpec, RegistryImage};

use super::keep::UpperFolder;
use super::{DiskEngine, SandboxBackend};
use crate::bake::key;
use crate::bake::registry::{RegistryAccess, describe_image};
use crate::runner::{AttemptError, TaskAttempt};

impl DiskEngine {
    pub(super) fn registry_access<'a>(
        &'a self,
        attempt: &'a TaskAttempt,
        bake: &'a BakeSpec,
    ) -> RegistryAccess<'a> {
        RegistryAccess {
            attempt,
            bake,
            config: &self.config,
            blob_folder: &self.blob_folder,
            proxy: &self.step_context.proxy,
            authorities: &self.step_context.authorities,
            cloud: self.cloud.as_deref(),
            tasks: &self.tasks,
        }
    }
}

impl SandboxBackend<'_> {
    pub(super) fn registry_key(&self, image: &RegistryImage) -> Result<Digest, AttemptError> {
        let name = self.request.registry.get(image)?.exact_name();
        Ok(key::for_registry_image(self.bake.key_scope(), &name))
    }

    /// Pulls an image's layers and unpacks them over each other.
    pub(super) async fn make_registry_base(
        &self,
        image: &RegistryImage,
        context: &BaseContext,
    ) -> Result<UpperFolder, AttemptError> {
        let resolved = self.request.registry.get(image)?;
        let access = self
            .engine
            .registry_access(self.attempt, &self.request.bake);
        let pulled = access.pull(image, resolved).await?;
        let downloaded: u64 = pulled.iter().map(|layer| layer.downloaded).sum();
        let total: u64 = resolved.remote.layers.iter().map(|layer| layer.size).sum();
        let cached = total.saturating_sub(downloaded);
        let bytes = self
            .bake
            .context
            .metrics
            .counters(Metric::RegistryBytesTotal);
        bytes.with(&["registry"]).add(downloaded);
        bytes.with(&["cache"]).add(cached);
        self.bake.log_base(format!(
            "layers of {image}: {downloaded} bytes downloaded, {cached} bytes cached"
        ));

        let layers = pulled.into_iter().map(|layer| ContainerLayer {
            blob: layer.file,
            content: layer.content,
        });
        let (layers, folder): (Vec<_>, _) = (layers.collect(), self.path("base"));
        let (root, host_base, cancel) = (folder.clone(), context.host_base, context.cancel.clone());
        let unpacking = move || unpack_container(layers, &root, host_base, &cancel);
        let unpacked = self
            .engine
            .tasks
            .blocking("unpack-image", unpacking)
            .await?;
        let left_out = unpacked.map_err(|err| {
            let text = format!(
                "cannot unpack {}: {}",
                describe_image(image),
                error_chain(&err)
            );
            match err.is_user_error() {
                true => AttemptError::failed(text),
                false => AttemptError::errored(text),
            }
        })?;
        for line in left_out {
            self.bake.log_base(line);
        }
        Ok(UpperFolder {
            folder,
            below: None,
            disk: None,
        })
    }
}
