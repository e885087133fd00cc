//! Which existing layers a bake may build on, and the layers of this process.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};

use oast_artifacts::{ArtifactStore, Digest, for_each_parallel};
use oast_disk::layer::{LayerRecord, manifest};
use oast_model::bake::CachedLayer;

use crate::locks::KeyedLocks;

/// Layers that this process has built or is building, by key.
#[derive(Debug, Default)]
pub struct InFlightLayers {
    layers: Mutex<BTreeMap<Digest, CachedLayer>>,
    /// Held while a layer is built, so that other bakes of this process wait for it.
    pub(super) locks: KeyedLocks<Digest>,
}

impl InFlightLayers {
    pub(super) fn layers(&self) -> MutexGuard<'_, BTreeMap<Digest, CachedLayer>> {
        // Nothing under this lock panics.
        self.layers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, key: Digest) -> Option<CachedLayer> {
        self.layers().get(&key).cloned()
    }
}

/// Whether a layer can be stacked on the layer with the manifest `below`: it was built on that exact
/// parent, is complete in the store, and is not revoked. The layers in `whole` were just checked.
pub(super) fn is_stackable(
    store: &ArtifactStore,
    layer: &CachedLayer,
    below: Option<Digest>,
    whole: &BTreeSet<Digest>,
) -> bool {
    let record = match whole.contains(&layer.manifest) {
        true => manifest::read_record(store, layer.manifest).ok(),
        false => complete_record(store, layer.manifest),
    };
    let Some(record) = record else {
        return false;
    };
    // A worker may have reported a layer under a key that it was not built for.
    if record.key != layer.key {
        return false;
    }
    match (record.below, below) {
        (None, _) => true,
        (Some(own), Some(below)) => own == below,
        // A base includes its own lower layers.
        (Some(own), None) => complete_record(store, own).is_some(),
    }
}

/// Those of the layers that are complete and not revoked. They are checked side by side, because
/// each check is a round trip to the members.
pub(super) fn whole_layers(store: &ArtifactStore, manifests: &[Digest]) -> BTreeSet<Digest> {
    let whole = Mutex::new(BTreeSet::new());
    let Ok(()) = for_each_parallel(manifests, |manifest| {
        if complete_record(store, *manifest).is_some() {
            let mut whole = whole.lock().unwrap_or_else(PoisonError::into_inner);
            whole.insert(*manifest);
        }
        Ok::<(), Infallible>(())
    });
    whole.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// The record of a complete, unrevoked layer. The ledger may still list layers that were removed
/// from the store.
fn complete_record(store: &ArtifactStore, manifest: Digest) -> Option<LayerRecord> {
    let record = manifest::read_record(store, manifest).ok()?;
    let disk = record.disk.as_ref().map(|disk| disk.blob);
    let mut blobs = [record.index, record.data].into_iter().chain(disk);
    // Collection keeps a layer's parts for as long as its record, so one question covers them.
    let status = store.try_status(manifest).ok()?;
    let is_whole = status.stored && !status.revoked && blobs.all(|blob| store.has(blob));
    is_whole.then_some(record)
}
