//! Finds what the first VM of a bake boots from.

use oast_artifacts::Digest;
use oast_disk::layer::manifest;
use oast_model::bake::{AzureDisk, CachedLayer};
use oast_model::pipeline::{AzureImage, AzureImageId, BaseImage, OsFamily};
use oast_worker::bake::{ActiveBake, key};
use oast_worker::runner::AttemptError;

use super::machine::BootSource;
use super::{AzureBaker, is_disk};

/// The base of a bake in VMs.
pub(super) struct VmBase {
    pub(super) source: BootSource,
    pub(super) os: OsFamily,
    /// Its cache key, without the bake's options.
    pub(super) key: Digest,
    /// Its top layer, if it is an image of the farm.
    pub(super) parent: Option<CachedLayer>,
}

impl AzureBaker {
    pub(super) fn find_base(&self, bake: &ActiveBake<'_>) -> Result<VmBase, AttemptError> {
        match &bake.request.bake.from {
            BaseImage::Azure(image) => self.azure_base(bake, image),
            BaseImage::Image { image, channel } => {
                // The channel may have moved since an earlier attempt finished the base.
                if let Some(layer) = bake.request.done.first()
                    && let Some(base) = layer_base(bake, layer.manifest)?
                {
                    return Ok(base);
                }
                let named_image = bake.named_image(image, channel, "bake.from")?;
                let base = named_image
                    .image
                    .layers
                    .last()
                    .map(|top| layer_base(bake, *top));
                base.transpose()?.flatten().ok_or_else(|| {
                    AttemptError::failed(format!(
                        "{} was not baked on Azure; remove `engine: azure-vm`",
                        named_image.version
                    ))
                })
            }
            other => Err(AttemptError::failed(format!(
                "an Azure VM cannot start from {other}"
            ))),
        }
    }

    fn azure_base(
        &self,
        bake: &ActiveBake<'_>,
        image: &AzureImage,
    ) -> Result<VmBase, AttemptError> {
        self.check_source(&image.image)?;
        let freshness = match &image.image {
            AzureImageId::Market { version, .. } if version == "latest" => bake.freshness(),
            _ => String::new(),
        };
        let source = match &image.image {
            // Treat it like the snapshot of a step.
            AzureImageId::Id(id) if is_disk(id) => BootSource::Copy(AzureDisk {
                snapshot: id.clone(),
                region: self.region.clone(),
                os: image.os,
            }),
            other => BootSource::Image(other.clone()),
        };
        Ok(VmBase {
            source,
            os: image.os,
            key: key::for_azure_image(bake.key_scope(), image, &freshness),
            parent: None,
        })
    }
}

/// A layer of another image as a base; `None` if the layer has no snapshot.
fn layer_base(bake: &ActiveBake<'_>, manifest: Digest) -> Result<Option<VmBase>, AttemptError> {
    let record = manifest::read_record(&bake.context.store, manifest);
    let record = record.map_err(|err| AttemptError::error(&err))?;
    let layer = bake.describe_layer(manifest, &record, bake.base_label().title);
    Ok(record.azure.map(|snapshot| VmBase {
        os: snapshot.os,
        source: BootSource::Copy(snapshot),
        key: record.key,
        parent: Some(layer),
    }))
}
