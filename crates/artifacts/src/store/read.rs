//! Verified reads of chunks and manifests, and the quarantine of corrupt ones.

use std::fs;

use bytes::Bytes;
use oast_types::digest::Digest;

use super::{ArtifactStore, StoreError, StoreObject, chunk};
use crate::backend::{BackendError, WriteCondition};
use crate::manifest::{BlobManifest, CHUNK_BYTES};
use crate::object::CORRUPT;
use crate::parallel::{PARALLEL_REQUESTS, for_each_parallel};

impl StoreObject {
    /// Checks that a raw file is this object.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub fn verify(self, file: &[u8]) -> Result<(), String> {
        match self {
            StoreObject::Manifest(blob) => decode_manifest(blob, file).map(drop),
            StoreObject::Chunk(digest) => decode_chunk(digest, file).map(drop),
        }
    }

    /// Whether an intact file of this object can have this size. `raw_len` is a chunk's length in
    /// its manifest. A compressed chunk can have almost any smaller size, so only false is a finding.
    pub fn may_have_size(self, size: u64, raw_len: Option<usize>) -> bool {
        match self {
            StoreObject::Manifest(_) => size > 0,
            StoreObject::Chunk(_) => chunk::is_possible_size(size, raw_len),
        }
    }
}

pub(super) fn decode_manifest(blob: Digest, record: &[u8]) -> Result<BlobManifest, String> {
    let actual = Digest::of(record);
    if actual != blob {
        return Err(format!("its digest is {actual}"));
    }
    BlobManifest::decode(record).map_err(|err| err.to_string())
}

pub(super) fn decode_chunk(digest: Digest, file: &[u8]) -> Result<Vec<u8>, String> {
    chunk::decode_chunk(digest, file).map_err(|err| err.to_string())
}

impl ArtifactStore {
    /// Reads and verifies a manifest.
    pub fn manifest(&self, blob: Digest) -> Result<BlobManifest, StoreError> {
        if let Some(unsent) = self.unsent_manifest(blob) {
            return Ok(unsent);
        }
        self.read_verified(StoreObject::Manifest(blob), |file| {
            decode_manifest(blob, file)
        })
    }

    /// Reads and verifies one chunk.
    pub fn chunk(&self, digest: Digest) -> Result<Vec<u8>, StoreError> {
        self.read_cached(digest, |file| decode_chunk(digest, file))
    }

    /// Verifies the store's own copy of an object, without the read cache.
    ///
    /// # Errors
    /// It is missing or damaged, and the next put of its content stores it again. Or the store
    /// cannot be read.
    pub fn verify_object(&self, object: StoreObject) -> Result<(), StoreError> {
        self.read_verified(object, |file| object.verify(file))
    }

    /// Returns an object's raw file, which the caller must verify, or None if it is absent.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn file(&self, object: StoreObject) -> Result<Option<Bytes>, StoreError> {
        let verified = |file: &[u8]| object.verify(file).map(|()| file.to_vec());
        let file = match object {
            _ if self.placement().is_folder() => self.read_object(object),
            StoreObject::Chunk(digest) => self.read_cached(digest, verified),
            StoreObject::Manifest(_) => self.read_verified(object, verified),
        };
        match file {
            Ok(file) => Ok(Some(file.into())),
            // A corrupt object is now in quarantine.
            Err(StoreError::Missing { .. } | StoreError::Corrupt { .. }) => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// Reads a chunk for a caller that will go on with the `later` ones. On an account the next few
    /// are fetched with it.
    ///
    /// # Errors
    /// As for [`Self::chunk`].
    pub fn chunk_in_sequence(
        &self,
        first: Digest,
        later: &[Option<Digest>],
    ) -> Result<Vec<u8>, StoreError> {
        self.read_ahead(std::iter::once(first).chain(later.iter().flatten().copied()));
        self.chunk(first)
    }

    /// Fills the read cache with the first few of these chunks, unless it has the very first. The
    /// read that follows reports any error.
    fn read_ahead(&self, chunks: impl Iterator<Item = Digest>) {
        let placement = self.placement();
        let Some(cache) = placement.caches.as_ref().map(|caches| &caches.chunks) else {
            return self.fetch_ahead(chunks);
        };
        // They must not evict each other.
        let room = cache.capacity() as usize / (2 * CHUNK_BYTES);
        let mut chunks = chunks.take(PARALLEL_REQUESTS.min(room)).peekable();
        if chunks.peek().is_some_and(|first| !cache.contains(*first)) {
            let missing_chunks: Vec<Digest> =
                chunks.filter(|chunk| !cache.contains(*chunk)).collect();
            let _ = for_each_parallel(&missing_chunks, |chunk| self.chunk(*chunk).map(drop));
        }
    }

    fn read_cached<T>(
        &self,
        digest: Digest,
        decode: impl Fn(&[u8]) -> Result<T, String>,
    ) -> Result<T, StoreError> {
        let (placement, object) = (self.placement(), StoreObject::Chunk(digest));
        let Some(cache) = placement.caches.as_ref().map(|caches| &caches.chunks) else {
            return self.read_verified(object, decode);
        };
        if let Some(read) = cache.get(digest).and_then(|file| decode(&file).ok()) {
            return Ok(read);
        }
        self.read_verified(object, |file| {
            decode(file).inspect(|_| cache.insert(digest, file))
        })
    }

    fn read_verified<T>(
        &self,
        object: StoreObject,
        decode: impl Fn(&[u8]) -> Result<T, String>,
    ) -> Result<T, StoreError> {
        let store = self.pinned();
        let damaged = |reason| store.quarantine_corrupt(object, reason);
        match decode(&store.read_object(object)?) {
            Ok(read) => Ok(read),
            // Once quarantined, the object is fetched again.
            Err(reason) if store.is_cache() => {
                damaged(reason);
                decode(&store.read_object(object)?).map_err(damaged)
            }
            Err(reason) => Err(damaged(reason)),
        }
    }

    pub(super) fn read_object(&self, object: StoreObject) -> Result<Vec<u8>, StoreError> {
        self.wrapped(|| self.read_or_fetch(object))
    }

    fn read_or_fetch(&self, object: StoreObject) -> Result<Vec<u8>, StoreError> {
        let (placement, name) = (self.placement(), object.name());
        if let Some((info, file)) = placement.backend.get(&name)? {
            // A process without write access reads the object from the trash.
            let is_deleted = info.trashed.is_some()
                && self.writable
                && matches!(placement.restore(&name), Ok(false));
            if !is_deleted {
                return Ok(file.into());
            }
        }
        // Otherwise writers that remember the chunk would never store it again.
        if self.writable
            && matches!(object, StoreObject::Chunk(_))
            && let Err(err) = placement.renew_epoch()
        {
            tracing::warn!(%object, error = %err.err, "Failed to notify the other members that a chunk is missing.");
        }
        match self.fetch(&[object])?.into_iter().next() {
            Some((_, fetched)) => Ok(fetched.into()),
            None => Err(self.missing_error(object)),
        }
    }

    pub(super) fn missing_error(&self, object: StoreObject) -> StoreError {
        StoreError::Missing {
            what: object.kind(),
            digest: object.digest(),
            path: self.object_path(object),
        }
    }

    /// Quarantines a corrupt object, so that the next put of the same content stores it again
    /// instead of trusting its name.
    fn quarantine_corrupt(&self, object: StoreObject, reason: String) -> StoreError {
        let path = self.object_path(object);
        let remedy = if self.writable && self.move_to_corrupt(object).unwrap_or(false) {
            "it was moved to the store's 'corrupt' directory; run the bake again to recreate it"
        } else {
            "remove that file and run the bake again to recreate it"
        };
        tracing::error!(%object, %path, reason, "Damaged object in the artifact store.");
        StoreError::Corrupt {
            what: object.kind(),
            digest: object.digest(),
            path,
            reason,
            remedy,
        }
    }

    fn move_to_corrupt(&self, object: StoreObject) -> Result<bool, BackendError> {
        let (placement, aside) = (self.placement(), format!("{CORRUPT}/{object}"));
        if placement.is_folder() {
            return Ok(fs::rename(self.object_path(object), placement.root.join(aside)).is_ok());
        }
        // A writer may have replaced it since it was read.
        let stored_object = placement.backend.get(&object.name())?;
        let Some((info, file)) = stored_object.filter(|(_, file)| object.verify(file).is_err())
        else {
            return Ok(false);
        };
        placement
            .backend
            .put(&aside, file, WriteCondition::Always)?;
        let deleted = placement
            .backend
            .delete(&[(info.name, Some(info.version))])?;
        placement.renew_epoch()?;
        Ok(deleted == [true])
    }
}
