//! Layers that were moved into a container's directory. The cache remembers their indexes, and their
//! files stay in the source layer's directory.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_disk::layer::manifest::{self, LayerManifestError};
use oast_disk::layer::{LayerIndex, LayerRecord, UnpackedLayer, relocate};

use super::{CacheError, LayerCache, io_error_at};

/// The moved forms of cached layers, by the source's manifest and the directory.
#[derive(Debug, Default)]
pub(super) struct Relocations(Mutex<BTreeMap<(Digest, String), Relocation>>);

#[derive(Clone, Debug)]
struct Relocation {
    manifest: Digest,
    record: LayerRecord,
    index: Arc<LayerIndex>,
}

impl Relocations {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Digest, String), Relocation>> {
        // Nothing under this lock panics.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LayerCache {
    /// Stores the layer `source` moved into `directory`, and returns its manifest and its files.
    ///
    /// The result's root is the new directory `view`, in which `directory` is a link to the source's
    /// files. It serves to read files, and cannot be a layer of an overlay.
    pub async fn relocated(
        self: &Arc<Self>,
        source: Digest,
        directory: String,
        view: Utf8PathBuf,
    ) -> Result<(Digest, UnpackedLayer), CacheError> {
        let (cache, layer) = (self.clone(), self.get(source).await?);
        let work = move || {
            let moved = cache.relocation(source, &layer.index, &directory)?;
            create_link(&layer.root, &view.join(&directory))?;
            let layer = UnpackedLayer {
                key: moved.record.key,
                content: moved.record.content(),
                index: moved.index,
                root: view,
                ..layer
            };
            Ok((moved.manifest, layer))
        };
        self.tasks.blocking("move-layer", work).await?
    }

    fn relocation(
        &self,
        source: Digest,
        index: &LayerIndex,
        directory: &str,
    ) -> Result<Relocation, CacheError> {
        let name = (source, directory.to_owned());
        let cached_relocation = self.relocations.lock().get(&name).cloned();
        if let Some(cached_relocation) = cached_relocation
            && self
                .store
                .has_in_farm(&[cached_relocation.manifest, cached_relocation.record.index])
        {
            return Ok(cached_relocation);
        }
        // Two layers of a stage may have equal content, and an overlay rejects a repeated layer.
        let key = Digest::of(format!("oast layer {source} moved to {directory}").as_bytes());
        let record = manifest::read_record(&self.store, source)?;
        let (record, index) = relocate(&self.store, key, &record, index, directory)
            .map_err(LayerManifestError::from)?;
        let moved = Relocation {
            manifest: manifest::store_record(&self.store, &record)?,
            record,
            index: index.into(),
        };
        let mut relocations = self.relocations.lock();
        relocations.retain(|(source, _), _| self.lru.has(&self.root(*source)));
        relocations.insert(name, moved.clone());
        Ok(moved)
    }
}

fn create_link(target: &Utf8Path, path: &Utf8Path) -> Result<(), CacheError> {
    let target = fs::canonicalize(target).map_err(io_error_at("find", target))?;
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).map_err(io_error_at("make", parent))?;
    symlink(target, path).map_err(io_error_at("link", path))
}
