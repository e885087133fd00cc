//! Stores a step's output as a durable layer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest};
use oast_disk::layer::manifest;
use oast_disk::layer::{
    BaseDisk, LARGE_LAYER_BYTES, LayerIndex, LayerRecord, PackOptions, pack, time,
};

use super::SandboxBackend;
use super::packages::attribute_to_step;
use crate::bake::backend::BuiltLayer;
use crate::bake::dates::has_content_dates;
use crate::bake::inherit;
use crate::runner::AttemptError;

/// A step's output.
pub(super) struct UpperFolder {
    pub folder: Utf8PathBuf,
    /// The parent layer, if it is not the previous step's.
    pub below: Option<ParentLayer>,
    /// The base disk whose root file system this is.
    pub disk: Option<BaseDisk>,
}

/// A parent layer.
#[derive(Clone, Copy)]
pub(super) struct ParentLayer {
    pub key: Digest,
    pub manifest: Digest,
}

/// The metadata in a layer's record.
pub(super) struct LayerFacts {
    pub key: Digest,
    pub below: Option<ParentLayer>,
    pub inputs: BTreeMap<String, String>,
    pub parts: BTreeMap<String, String>,
    pub disk: Option<BaseDisk>,
    /// See [`PackOptions::since`].
    pub since: Option<SystemTime>,
}

/// A layer in the store.
pub(super) struct StoredLayer {
    pub record: LayerRecord,
    pub index: Arc<LayerIndex>,
    pub address: Digest,
}

impl SandboxBackend<'_> {
    /// Builds the base or runs a step, and stores its layer durably.
    pub(super) async fn make(&self, place: usize, key: Digest) -> Result<BuiltLayer, AttemptError> {
        let context = &self.base_context;
        let began = time::file_system_now(&self.path("")).map_err(|err| {
            AttemptError::errored(format!(
                "cannot write to {}: {err}",
                self.engine.work_folder
            ))
        })?;
        let upper = match place.checked_sub(1) {
            None => self.make_base(key, began, context).await?,
            Some(step) => UpperFolder {
                folder: self.make_with_caches(step, key).await?,
                below: None,
                disk: None,
            },
        };
        let finished = self.finished.last().map(|layer| ParentLayer {
            key: layer.key,
            manifest: layer.manifest,
        });
        let mut parts = self.bake.key_inputs.parts_of(key);
        if place == 0 {
            let config = self.request.base_config(&self.request.bake.from);
            parts.extend(inherit::to_parts(&config));
        }
        let facts = LayerFacts {
            key,
            below: upper.below.or(finished),
            inputs: self.inputs(place)?,
            parts,
            disk: upper.disk,
            since: (place == 0 || has_content_dates(&self.request.bake, place - 1))
                .then_some(began),
        };
        let stored = self.store(&upper.folder, facts).await;
        let stored = stored.map_err(|err| match place.checked_sub(1) {
            Some(step) => attribute_to_step(&self.bake.label(step), err),
            None => err,
        })?;
        if let Some(step) = place.checked_sub(1) {
            self.check_owners(step, &stored.index, &upper.folder)
                .await?;
            self.warn_if_not_portable(step, &stored.index).await?;
        }
        let layer = self.adopt(stored, upper.folder).await?;
        if layer.record.size >= LARGE_LAYER_BYTES
            && let Some(step) = place.checked_sub(1).and_then(|at| self.large_copy_name(at))
        {
            self.engine.layers.offer_as_spare(step, layer.manifest);
        }
        Ok(layer)
    }

    /// Stores a folder as a layer, durably.
    pub(super) async fn store(
        &self,
        folder: &Utf8Path,
        facts: LayerFacts,
    ) -> Result<StoredLayer, AttemptError> {
        let options = PackOptions {
            key: facts.key,
            parent: facts.below.map(|below| below.key),
            host_base: self.engine.step_context.launcher.idmap().host_base(),
            since: facts.since,
        };
        let (store, folder) = (self.engine.store.clone(), folder.to_owned());
        let put = move |store: &ArtifactStore| -> Result<StoredLayer, AttemptError> {
            let packed = pack(store, &folder, &options);
            let (mut record, index) = packed.map_err(|err| match err.is_user_error() {
                true => AttemptError::failed(err.to_string()),
                false => AttemptError::error(&err),
            })?;
            record.below = facts.below.map(|below| below.manifest);
            record.inputs = facts.inputs;
            record.parts = facts.parts;
            record.disk = facts.disk;
            // Make the chunks durable first, then the manifest, and report only after both.
            let address =
                manifest::store_record(store, &record).map_err(|err| AttemptError::error(&err))?;
            Ok(StoredLayer {
                record,
                index: index.into(),
                address,
            })
        };
        let packing = move || store.put_together(put);
        let stored = self.engine.tasks.blocking("pack-layer", packing).await?;
        stored.map_err(|err| AttemptError::error(&err))?
    }

    /// Moves a stored layer's source directory into the cache, for the steps above it.
    pub(super) async fn adopt(
        &self,
        stored: StoredLayer,
        folder: Utf8PathBuf,
    ) -> Result<BuiltLayer, AttemptError> {
        let StoredLayer {
            record,
            index,
            address,
        } = stored;
        let layers = &self.engine.layers;
        let adopting = layers.adopt(address, record.clone(), index, folder);
        adopting.await?;
        Ok(BuiltLayer {
            manifest: address,
            record,
        })
    }
}
