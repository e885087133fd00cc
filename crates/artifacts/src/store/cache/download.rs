//! Fills a cache from nearby workers and from the members, and serves it to nearby workers.

use std::collections::HashSet;
use std::fs;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use oast_types::digest::Digest;

use super::state::FetchClaim;
use super::{CALLS, NEARBY_MIN, distinct_digests, side_by_side, split_into_calls};
use crate::nearby::{ChunkGrant, NearbyCaches};
use crate::parallel::{lock_ignoring_poison, on_threads};
use crate::store::{ArtifactStore, StoreError, StoreObject, write_atomically};

/// Chunks that are read from nearby workers at once.
const NEARBY_READS: usize = 8;
/// How long a prefetch waits for a chunk that another thread fetches. The read that follows fetches
/// what is still absent.
const OTHER_FETCH: Duration = Duration::from_secs(60);
/// Chunks that a sequential reader fetches at once.
const READ_AHEAD: usize = 128;

impl ArtifactStore {
    /// Prefetches a blob's missing chunks, for a caller that will read most of it.
    ///
    /// # Errors
    /// No member responds, or the directory is not writable.
    pub fn prefetch(&self, blob: Digest) -> Result<(), StoreError> {
        match self.is_cache() {
            true => self.prefetch_chunks(self.manifest(blob)?.chunks().iter().flatten()),
            false => Ok(()),
        }
    }

    /// Prefetches the first of these chunks, unless the cache has the very first. The read that
    /// follows reports any error.
    pub(in crate::store) fn fetch_ahead(&self, chunks: impl Iterator<Item = Digest>) {
        let mut chunks = chunks.take(READ_AHEAD).peekable();
        if self.is_cache() && chunks.peek().is_some_and(|first| !self.has_chunk(*first)) {
            let _ = self.prefetch_chunks(chunks.collect::<Vec<_>>().iter());
        }
    }

    pub(crate) fn prefetch_chunks<'c>(
        &self,
        chunks: impl Iterator<Item = &'c Digest>,
    ) -> Result<(), StoreError> {
        let placement = self.placement();
        let Some(upstream) = &placement.upstream else {
            return Ok(());
        };
        let missing_chunks = self.missing(&distinct_digests(chunks));
        if missing_chunks.is_empty() {
            return Ok(());
        }
        self.wrapped(|| {
            // The claim comes first, because a neighbor may ask as soon as the leader has answered.
            let (claim, own) = placement.transfers.claim(&missing_chunks);
            match upstream.nearby().filter(|_| own.len() >= NEARBY_MIN) {
                Some(nearby) => self.fetch_with_neighbors(nearby, &claim, own)?,
                None => self.fetch_from_members(&claim, &own)?,
            }
            drop(claim);
            placement.transfers.wait_for(&missing_chunks, OTHER_FETCH);
            Ok(())
        })
    }

    /// Whether a thread waits for a chunk that another one fetches.
    pub fn is_fetch_awaited(&self) -> bool {
        self.placement().transfers.is_awaited()
    }

    fn fetch_with_neighbors(
        &self,
        nearby: &dyn NearbyCaches,
        claim: &FetchClaim<'_>,
        missing_chunks: Vec<Digest>,
    ) -> Result<(), StoreError> {
        let mut grants = nearby.locate(&missing_chunks);
        let mut far: HashSet<Digest> = missing_chunks.iter().copied().collect();
        grants.retain(|grant| far.remove(&grant.chunk));
        // Neighbors that wait for these read them in the same order.
        let far = distinct_digests(far.iter());
        // Side by side, or two workers that each hold a part would wait for each other.
        let (failed, fetched) = side_by_side(
            || self.fetch_from_neighbors(nearby, claim, &grants),
            || self.fetch_from_members(claim, &far),
        );
        fetched?;
        self.fetch_from_members(claim, &failed?)?;
        nearby.announce(missing_chunks);
        Ok(())
    }

    /// Returns the chunks that did not arrive intact.
    fn fetch_from_neighbors(
        &self,
        nearby: &dyn NearbyCaches,
        claim: &FetchClaim<'_>,
        grants: &[ChunkGrant],
    ) -> Result<Vec<Digest>, StoreError> {
        let failed = Mutex::new(Vec::new());
        on_threads(NEARBY_READS, grants, |grant| {
            let object = StoreObject::Chunk(grant.chunk);
            match nearby.read(grant, &|file| object.verify(file).is_ok()) {
                Some(file) => {
                    self.keep(object, &file)?;
                    claim.release(&[grant.chunk]);
                }
                None => lock_ignoring_poison(&failed).push(grant.chunk),
            }
            Ok::<_, StoreError>(())
        })?;
        Ok(std::mem::take(&mut *lock_ignoring_poison(&failed)))
    }

    fn fetch_from_members(
        &self,
        claim: &FetchClaim<'_>,
        chunks: &[Digest],
    ) -> Result<(), StoreError> {
        on_threads(CALLS, &split_into_calls(chunks), |group| {
            let objects = group.iter().copied().map(StoreObject::Chunk);
            self.fetch(&objects.collect::<Vec<_>>())?;
            claim.release(group);
            Ok(())
        })
    }

    /// Fetches objects into this directory, skipping those that the farm lacks. They are verified
    /// whenever they are read.
    pub(in crate::store) fn fetch(
        &self,
        objects: &[StoreObject],
    ) -> Result<Vec<(StoreObject, Bytes)>, StoreError> {
        let (Some(upstream), Some(first)) = (self.upstream(), objects.first()) else {
            return Ok(Vec::new());
        };
        let fetched = match upstream.fetch(objects) {
            Ok(fetched) => fetched,
            Err(err) => self
                .read_former_folder(objects)
                .ok_or_else(|| StoreError::upstream("fetch", first, err))?,
        };
        for (object, file) in &fetched {
            self.keep(*object, file)?;
        }
        Ok(fetched)
    }

    /// No lease covers what a running task wrote to the folder and has not reported yet.
    fn read_former_folder(&self, objects: &[StoreObject]) -> Option<Vec<(StoreObject, Bytes)>> {
        let placement = self.placement();
        let folder = placement.transfers.former.as_ref()?;
        let read = |object: &StoreObject| Some((*object, folder.file(*object).ok()??));
        objects.iter().map(read).collect()
    }

    fn keep(&self, object: StoreObject, file: &[u8]) -> Result<(), StoreError> {
        write_atomically(self, &self.object_path(object), file)?;
        if let StoreObject::Chunk(chunk) = object {
            self.placement().transfers.remember(&[chunk]);
        }
        Ok(())
    }

    /// The unverified file of a chunk in this cache, for a nearby worker. Waits for one that is
    /// being fetched, but fetches nothing. None if the directory is not a cache.
    pub fn cached_chunk(&self, chunk: Digest, wait: Duration) -> Option<Bytes> {
        let placement = self.placement();
        placement.upstream.as_ref()?;
        placement.transfers.wait_for(&[chunk], wait);
        let path = self.object_path(StoreObject::Chunk(chunk));
        fs::read(path).ok().map(Bytes::from)
    }
}
