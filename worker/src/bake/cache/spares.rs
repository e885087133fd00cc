//! Hands the last result of a large `copy` step to its next build, which takes the unchanged files.
//! The layer stays in the store, and is unpacked again if it is needed.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use camino::Utf8PathBuf;
use oast_artifacts::Digest;
use oast_disk::layer::UnpackedLayer;

use super::LayerCache;

/// The manifests of those results, by the name of their step.
#[derive(Debug, Default)]
pub(super) struct SpareLayers(Mutex<BTreeMap<String, Digest>>);

impl SpareLayers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Digest>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LayerCache {
    /// Notes the latest result of a step.
    pub fn offer_as_spare(&self, step: String, manifest: Digest) {
        let mut spares = self.spares.lock();
        spares.retain(|_, manifest| self.lru.has(&self.root(*manifest)));
        spares.insert(step, manifest);
    }

    /// Moves that result out of the cache to `root`, unless it is in use. Blocks.
    pub fn take_spare(&self, step: &str, root: Utf8PathBuf) -> Option<UnpackedLayer> {
        let manifest = *self.spares.lock().get(step)?;
        let mut layer = self.get_verified(manifest)?;
        let is_taken = self.lru.take(&layer.held.take()?, &root);
        is_taken.then_some(UnpackedLayer { root, ..layer })
    }
}
