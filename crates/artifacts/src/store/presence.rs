//! Finds out which chunks the store has, for a writer that will rely on them.
//!
//! A disk has thousands of chunks, and a rebake changes a few. On a backend that is not a
//! directory, a process therefore remembers the chunks that it has seen outside the trash. That
//! holds while the object [`COLLECTION`] keeps its version, because collection renews it before
//! each deletion. One request thus answers for all remembered chunks. A read that misses a chunk
//! renews it too, since something else may have deleted that chunk.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use oast_types::digest::Digest;

use super::placement::Placement;
use super::{ArtifactStore, StoreError, StoreObject};
use crate::backend::{BackendError, BackendErrorKind, ObjectVersion, WriteCondition};
use crate::object::{CHUNKS, digest_key};
use crate::parallel::{lock_ignoring_poison, map_on_threads};

/// An empty object whose version changes whenever remembered chunks may be gone.
const COLLECTION: &str = "collection";
/// Remembered chunks: the most that fit a table of 34 MiB.
const KNOWN_MAX: usize = 1_800_000;
/// A page of a listing takes about as long as this many lookups,
const LOOKUPS_PER_PAGE: usize = 4;
/// and one more for each this many objects on it.
const LISTED_PER_LOOKUP: usize = 250;

/// The version of [`COLLECTION`], which is absent before the first collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CollectionEpoch(Option<ObjectVersion>);

/// Chunks that were seen outside the trash, each after the epoch was read.
#[derive(Debug, Default)]
pub(super) struct KnownChunks(Mutex<Option<(CollectionEpoch, HashSet<u128>)>>);

impl KnownChunks {
    /// The last epoch that was read. It may be outdated.
    pub(super) fn epoch(&self) -> Option<CollectionEpoch> {
        lock_ignoring_poison(&self.0)
            .as_ref()
            .map(|(epoch, _)| epoch.clone())
    }

    /// Takes a freshly read epoch, and returns the chunks that are not known in it.
    fn unknown(&self, epoch: &CollectionEpoch, chunks: &[Digest]) -> Vec<Digest> {
        let mut state = lock_ignoring_poison(&self.0);
        state.take_if(|(earlier, _)| earlier != epoch);
        let (_, known_chunks) = state.get_or_insert_with(|| (epoch.clone(), HashSet::new()));
        let chunks = chunks.iter().copied();
        chunks
            .filter(|chunk| !known_chunks.contains(&digest_key(*chunk)))
            .collect()
    }

    /// Remembers chunks that were seen after `epoch` was read.
    pub(super) fn insert(&self, epoch: &CollectionEpoch, chunks: impl Iterator<Item = Digest>) {
        if let Some((current, known_chunks)) = &mut *lock_ignoring_poison(&self.0)
            && current == epoch
        {
            for chunk in chunks {
                if known_chunks.len() >= KNOWN_MAX {
                    known_chunks.clear();
                }
                known_chunks.insert(digest_key(chunk));
            }
        }
    }
}

impl Placement {
    /// Makes all processes forget the chunks that they remember.
    pub(super) fn renew_epoch(&self) -> Result<(), BackendError> {
        let Some(caches) = &self.caches else {
            return Ok(());
        };
        // This process forgets them even if it cannot tell the others.
        lock_ignoring_poison(&caches.known.0).take();
        if self.restore(COLLECTION)? {
            return Ok(());
        }
        self.backend
            .put(COLLECTION, Bytes::new(), WriteCondition::Always)
    }

    /// Touches an object, which saves it from every running collection. Returns whether it exists.
    pub(super) fn restore(&self, name: &str) -> Result<bool, BackendError> {
        match self.backend.touch(name) {
            Err(err) if err.kind == BackendErrorKind::Missing => Ok(false),
            touched => touched.map(|()| true),
        }
    }

    /// Whether the store has a chunk, which is taken out of the trash if it is there.
    fn find_chunk(&self, chunk: Digest) -> Result<bool, BackendError> {
        let name = StoreObject::Chunk(chunk).name();
        match self.backend.stat(&name)? {
            // A power cut can leave an empty file in a cache.
            Some(info) if info.size == 0 => Ok(false),
            Some(info) if info.trashed.is_some() => self.restore(&name),
            found => Ok(found.is_some()),
        }
    }

    /// Lists a shard for as long as that is cheaper than a lookup of each wanted chunk. Returns the
    /// chunks that it did not find, each with whether it may still exist.
    fn search_shard(
        &self,
        chunks: &[Digest],
        longest_page: &AtomicUsize,
        remember: impl Fn(&[Digest]),
    ) -> Result<Vec<(Digest, bool)>, BackendError> {
        let mut left: BTreeMap<Digest, bool> = chunks.iter().map(|one| (*one, false)).collect();
        let cost = || LOOKUPS_PER_PAGE + longest_page.load(Ordering::Relaxed) / LISTED_PER_LOOKUP;
        let (mut pages, mut is_whole) = (0, chunks.len() >= cost());
        if is_whole {
            let prefix = format!("{CHUNKS}/{:x}/", chunks[0].as_bytes()[0] >> 4);
            self.backend.list(&prefix, &mut |page| {
                let mut stored = Vec::new();
                for info in page.iter().filter(|info| info.size > 0) {
                    let chunk = StoreObject::from_name(&info.name).map(StoreObject::digest);
                    match (chunk, info.trashed) {
                        (Some(chunk), None) => stored.push(chunk),
                        (Some(chunk), Some(_)) => {
                            left.entry(chunk).and_modify(|may| *may = true);
                        }
                        (None, _) => {}
                    }
                }
                remember(&stored);
                for chunk in &stored {
                    left.remove(chunk);
                }
                pages += 1;
                longest_page.fetch_max(page.len(), Ordering::Relaxed);
                is_whole = pages * cost() <= left.len();
                match is_whole {
                    true => ControlFlow::Continue(()),
                    false => ControlFlow::Break(()),
                }
            })?;
        }
        let left = left.into_iter();
        Ok(left.map(|(chunk, may)| (chunk, may || !is_whole)).collect())
    }

    /// The chunks that the store lacks, in the given order.
    pub(super) fn missing(&self, chunks: &[Digest]) -> Result<Vec<Digest>, BackendError> {
        let Some(caches) = self.caches.as_ref().filter(|_| !chunks.is_empty()) else {
            let presence = chunks.iter().map(|chunk| match self.find_chunk(*chunk) {
                Ok(presence) => (!presence).then_some(Ok(*chunk)),
                Err(err) => Some(Err(err)),
            });
            return presence.flatten().collect();
        };
        let epoch = CollectionEpoch(self.backend.stat(COLLECTION)?.map(|info| info.version));
        let remember =
            |present_chunks: &[Digest]| caches.known.insert(&epoch, present_chunks.iter().copied());
        let mut unknown = caches.known.unknown(&epoch, chunks);
        unknown.sort_unstable_by_key(|chunk| *chunk.as_bytes());
        unknown.dedup();
        let shards: Vec<&[Digest]> = unknown
            .chunk_by(|one, next| one.as_bytes()[0] >> 4 == next.as_bytes()[0] >> 4)
            .collect();
        let search = |shard: &&[Digest]| self.search_shard(shard, &caches.longest_page, remember);
        let left = map_on_threads(self.threads(), &shards, search)?.concat();
        let absent = map_on_threads(self.threads(), &left, |(chunk, may_exist)| {
            let is_found = *may_exist && self.find_chunk(*chunk)?;
            if is_found {
                remember(&[*chunk]);
            }
            Ok::<_, BackendError>((!is_found).then_some(*chunk))
        })?;
        let absent: HashSet<Digest> = absent.into_iter().flatten().collect();
        let chunks = chunks.iter().copied();
        Ok(chunks.filter(|chunk| absent.contains(chunk)).collect())
    }
}

impl ArtifactStore {
    /// Which of the chunks the store lacks. The others are out of the trash afterwards, so they
    /// stay for at least the quarantine.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn try_missing(&self, chunks: &[Digest]) -> Result<Vec<Digest>, StoreError> {
        Ok(self.placement().missing(chunks)?)
    }

    /// As [`Self::try_missing`], for a caller that can store the chunks again: an error counts as
    /// absence.
    pub fn missing(&self, chunks: &[Digest]) -> Vec<Digest> {
        if !self.placement().is_folder() {
            return self.try_missing(chunks).unwrap_or_else(|_| chunks.to_vec());
        }
        let is_absent = |chunk: &Digest| !self.object_path(StoreObject::Chunk(*chunk)).exists();
        chunks.iter().copied().filter(is_absent).collect()
    }

    /// Whether [`Self::missing`] finds the chunk.
    pub fn has_chunk(&self, chunk: Digest) -> bool {
        self.missing(&[chunk]).is_empty()
    }

    /// Checks, after a blob's manifest was written, that no collection has taken its chunks.
    ///
    /// A collection that deletes later sees the manifest. One that has deleted before is noticed
    /// here, and the manifest is withdrawn.
    pub(crate) fn confirm(
        &self,
        blob: Digest,
        chunks: impl Iterator<Item = Digest>,
    ) -> Result<(), StoreError> {
        if self.is_cache() {
            return Ok(());
        }
        let missing = self.try_missing(&chunks.collect::<Vec<_>>())?;
        if missing.is_empty() {
            return Ok(());
        }
        // Another writer may store the whole blob meanwhile. Either its chunks are found below, or
        // its manifest has another version.
        let backend = self.backend();
        let manifest_info = backend.stat(&StoreObject::Manifest(blob).name())?;
        let lost = match (self.try_missing(&missing)?.pop(), manifest_info) {
            (None, Some(_)) => return Ok(()),
            (None, None) => return Err(self.missing_error(StoreObject::Manifest(blob))),
            (Some(lost), None) => lost,
            (Some(lost), Some(manifest_info)) => {
                backend.delete(&[(manifest_info.name, Some(manifest_info.version))])?;
                lost
            }
        };
        Err(self.missing_error(StoreObject::Chunk(lost)))
    }
}
