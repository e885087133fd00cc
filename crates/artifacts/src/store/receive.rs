//! The server side of remote store access: sends and receives raw store files for caches
//! (cache.rs).

use std::collections::HashSet;

use bytes::Bytes;
use oast_types::digest::Digest;

use super::batch::ChunkBatch;
use super::read::decode_manifest;
use super::{ArtifactStore, StoreError, StoreObject};
use crate::parallel::{map_on_threads, on_threads};

impl ArtifactStore {
    /// [`Self::file`] for several objects, in one round trip to the backend.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn files(&self, objects: &[StoreObject]) -> Result<Vec<Option<Bytes>>, StoreError> {
        map_on_threads(self.placement().threads(), objects, |one| self.file(*one))
    }

    /// Durably stores raw object files: the chunks, and then the manifests.
    ///
    /// # Errors
    /// An object is corrupt, a manifest refers to a missing chunk, or the store cannot be written.
    /// Earlier objects are kept.
    pub fn receive(&self, objects: &[(StoreObject, Bytes)]) -> Result<(), StoreError> {
        let store = self.pinned();
        let batch = ChunkBatch::new(&store);
        let (mut manifests, mut received) = (Vec::new(), HashSet::new());
        for (object, file) in objects {
            match object {
                StoreObject::Chunk(chunk) => {
                    batch.add_file(*chunk, file)?;
                    received.insert(*chunk);
                }
                StoreObject::Manifest(blob) => manifests.push((*blob, file)),
            }
        }
        batch.finish()?;
        on_threads(store.placement().threads(), &manifests, |(blob, file)| {
            let damaged = |reason| store.rejection_error(StoreObject::Manifest(*blob), reason);
            let manifest = decode_manifest(*blob, file).map_err(damaged)?;
            let chunks = manifest.chunks().iter().flatten().copied();
            let earlier: Vec<Digest> = chunks.filter(|chunk| !received.contains(chunk)).collect();
            // Another writer may have just stored some of the chunks. Sync their directories before
            // the manifest declares the blob complete.
            let others = ChunkBatch::new(&store);
            if let Some(missing) = others.first_missing(&earlier)? {
                return Err(damaged(format!(
                    "its chunk {missing} has not been received yet"
                )));
            }
            others.finish()?;
            store.write_manifest(&manifest, earlier.is_empty())
        })
    }

    pub(super) fn rejection_error(&self, object: StoreObject, reason: String) -> StoreError {
        StoreError::Corrupt {
            what: object.kind(),
            digest: object.digest(),
            path: self.object_path(object),
            reason,
            remedy: "nothing was stored; it will be sent again",
        }
    }
}
