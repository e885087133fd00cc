//! The indexes of stored layers and the digests of their files, without unpacking them.
//!
//! An index has no digests, so a file is hashed from the store when it is first asked for. Layers are
//! immutable, which lets this process keep both: a rebake hashes only the files of new layers.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oast_artifacts::{ArtifactStore, BlobReader, Digest, StoreError};
use oast_disk::layer::{LayerIndex, LayerRecord, manifest, read_index};

use super::cache::CacheError;

/// The number of paths in all kept indexes, about 100 MiB. The least recently used are dropped.
const ENTRIES_MAX: u64 = 400_000;

/// The indexes that this process has read.
#[derive(Debug, Default)]
pub struct LayerIndexes {
    /// By manifest, the most recently used last.
    kept: Mutex<VecDeque<(Digest, Arc<IndexedLayer>)>>,
}

/// A layer in the store.
#[derive(Debug)]
pub struct IndexedLayer {
    /// Its record.
    pub record: LayerRecord,
    /// Its paths.
    pub index: Arc<LayerIndex>,
    /// The digests of files, by offset and size.
    digests: Mutex<HashMap<(u64, u64), Digest>>,
}

/// Hashes files of one layer. Asking in the order of paths reads each chunk once.
#[derive(Debug)]
pub struct LayerFileHasher<'a> {
    store: &'a ArtifactStore,
    layer: &'a IndexedLayer,
    data: Option<BlobReader>,
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing under these locks panics.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LayerIndexes {
    /// Returns the layer with this manifest. Blocks.
    ///
    /// # Errors
    /// Its record or index cannot be read.
    pub fn load(
        &self,
        store: &ArtifactStore,
        address: Digest,
    ) -> Result<Arc<IndexedLayer>, CacheError> {
        let cached_layer = lock_ignoring_poison(&self.kept)
            .iter()
            .find(|(cache_entry, _)| *cache_entry == address)
            .map(|(_, layer)| layer.clone());
        let layer = match cached_layer {
            Some(layer) => layer,
            None => {
                let record = manifest::read_record(store, address)?;
                Arc::new(IndexedLayer {
                    index: read_index(store, record.index)?.into(),
                    record,
                    digests: Mutex::default(),
                })
            }
        };
        let mut cache_entry = lock_ignoring_poison(&self.kept);
        cache_entry.retain(|(other, _)| *other != address);
        let mut total: u64 = cache_entry
            .iter()
            .map(|(_, other)| other.record.entries)
            .sum();
        while total + layer.record.entries > ENTRIES_MAX
            && let Some((_, dropped)) = cache_entry.pop_front()
        {
            total -= dropped.record.entries;
        }
        cache_entry.push_back((address, layer.clone()));
        Ok(layer)
    }
}

impl<'a> LayerFileHasher<'a> {
    /// The index of its layer.
    pub fn index(&self) -> &LayerIndex {
        &self.layer.index
    }

    /// Reads nothing until a digest is missing.
    pub const fn new(store: &'a ArtifactStore, layer: &'a IndexedLayer) -> Self {
        LayerFileHasher {
            store,
            layer,
            data: None,
        }
    }

    /// The digest of the file that the index places at this offset. Blocks.
    ///
    /// # Errors
    /// The layer's data cannot be read.
    pub fn digest(&mut self, offset: u64, size: u64) -> Result<Digest, StoreError> {
        if let Some(cached_digest) = lock_ignoring_poison(&self.layer.digests).get(&(offset, size))
        {
            return Ok(*cached_digest);
        }
        let blob = self.layer.record.data;
        let data = match self.data.take() {
            Some(data) => data,
            None => self.store.open_blob(blob)?,
        };
        let digest = hash_range(self.data.insert(data), offset, size)
            .map_err(|err| StoreError::io("read a file of the layer", blob.to_string(), err))?;
        lock_ignoring_poison(&self.layer.digests).insert((offset, size), digest);
        Ok(digest)
    }
}

fn hash_range(data: &mut BlobReader, offset: u64, size: u64) -> io::Result<Digest> {
    data.seek(SeekFrom::Start(offset))?;
    let mut hasher = blake3::Hasher::new();
    if io::copy(&mut data.take(size), &mut hasher)? != size {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Digest::from_bytes(*hasher.finalize().as_bytes()))
}
