//! Writes the chunks of one put durably, with few syncs.
//!
//! The order is the contract of the whole store:
//!
//! ```text
//! write temporary files (starting write-back) -> fdatasync each, in parallel -> rename each
//! -> fsync their directories -> only then the manifest: write, fdatasync, rename, fsync directory
//! ```
//!
//! A crash at any point leaves temporary files and perhaps chunks that no manifest names. Two
//! writers of one chunk rename equal content over each other.
//!
//! On other backends each write is durable by itself, and chunks wait in a queue (requests.rs).

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};
use oast_types::digest::Digest;

use super::requests::{ChunkQueue, QueuedChunk};
use super::{ArtifactStore, Placement, StoreError, StoreObject, chunk};
use crate::backend::files::{folder_of, replace_file, sync_file, sync_folder, write_temporary};
use crate::backend::wall_clock;
use crate::parallel::on_threads;

/// Renames and syncs happen together for this many files, so that a very large put does not hold
/// its whole size in temporary files.
const FLUSH_FILES: usize = 1024;
/// Syncs wait for the device, not for a core: several at once share one journal commit.
const SYNC_THREADS: usize = 8;
/// A chunk file younger than this may have been renamed by another writer that has not synced the
/// folder yet.
const SETTLED_AFTER: Duration = Duration::from_secs(600);

/// Collects new chunks. Shared by the threads of one put. Dropping it without [`ChunkBatch::finish`]
/// removes what is unfinished.
#[derive(Debug)]
pub(crate) struct ChunkBatch {
    /// Pinned.
    store: ArtifactStore,
    placement: Arc<Placement>,
    state: Mutex<BatchState>,
}

#[derive(Debug, Default)]
struct BatchState {
    queue: ChunkQueue,
    pending: Vec<PendingChunk>,
    /// Folders that must be synced before a manifest may refer to their contents.
    folders: BTreeSet<Utf8PathBuf>,
    new_chunks: u64,
    new_bytes: u64,
}

#[derive(Debug)]
struct PendingChunk {
    temporary: Utf8PathBuf,
    chunk: Digest,
}

/// Counts of the data that a finished batch added to the store.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BatchStats {
    pub chunks: u64,
    pub bytes: u64,
}

impl ChunkBatch {
    pub(crate) fn new(store: &ArtifactStore) -> Self {
        let store = store.pinned();
        Self {
            placement: store.placement(),
            store,
            state: Mutex::default(),
        }
    }

    /// The store that gets the chunks, and that must also get their manifest.
    pub(crate) fn store(&self) -> ArtifactStore {
        self.store.clone()
    }

    /// Stores `raw` unless the store has it, and returns its digest.
    pub(crate) fn add(&self, raw: &[u8]) -> Result<Digest, StoreError> {
        let digest = Digest::of(raw);
        if !self.placement.is_folder() {
            self.enqueue(digest, QueuedChunk::Raw(raw.to_vec()))?;
        } else if !self.has(digest) {
            self.write(digest, &chunk::encode_chunk(raw))?;
        }
        Ok(digest)
    }

    /// Stores an encoded chunk file from another store, unless this store already has the chunk.
    pub(crate) fn add_file(&self, digest: Digest, file: &[u8]) -> Result<(), StoreError> {
        if self.placement.is_folder() && self.has(digest) {
            return Ok(());
        }
        let refused = |err: chunk::ChunkDecodeError| {
            let object = StoreObject::Chunk(digest);
            self.store.rejection_error(object, err.to_string())
        };
        chunk::decode_chunk(digest, file).map_err(refused)?;
        match self.placement.is_folder() {
            true => self.write(digest, file),
            false => self.enqueue(digest, QueuedChunk::Encoded(file.to_vec())),
        }
    }

    fn enqueue(&self, digest: Digest, chunk: QueuedChunk) -> Result<(), StoreError> {
        // The lock is held while sending, so that a put has one queue in memory.
        let mut state = self.lock();
        if let Some(full) = state.queue.push(digest, chunk) {
            let sent = full.send(&self.placement)?;
            state.new_chunks += sent.chunks;
            state.new_bytes += sent.bytes;
        }
        Ok(())
    }

    /// Returns one of these chunks that the store lacks. The others are durable once this batch has
    /// finished.
    pub(super) fn first_missing(&self, chunks: &[Digest]) -> Result<Option<Digest>, StoreError> {
        if !self.placement.is_folder() {
            return Ok(self.placement.missing(chunks)?.first().copied());
        }
        for chunk in chunks {
            if !self.has(*chunk) && !self.placement.missing(&[*chunk])?.is_empty() {
                return Ok(Some(*chunk));
            }
        }
        Ok(None)
    }

    /// Whether the directory has a chunk. If the chunk may be new, its directory is also synced with
    /// this batch.
    fn has(&self, digest: Digest) -> bool {
        let path = self.store.object_path(StoreObject::Chunk(digest));
        if let Ok(metadata) = fs::metadata(&path)
            && metadata.len() > 0
        {
            let settled = metadata
                .modified()
                .ok()
                .and_then(|at| wall_clock().duration_since(at).ok())
                .is_some_and(|age| age > SETTLED_AFTER);
            if !settled {
                self.lock().folders.insert(folder_of(&path).to_owned());
            }
            return true;
        }
        false
    }

    fn write(&self, digest: Digest, encoded: &[u8]) -> Result<(), StoreError> {
        let path = self.store.object_path(StoreObject::Chunk(digest));
        let temporary = self.store.temporary_path();
        write_temporary(&temporary, encoded)?;
        let full = {
            let mut state = self.lock();
            state.pending.push(PendingChunk {
                temporary,
                chunk: digest,
            });
            state.folders.insert(folder_of(&path).to_owned());
            state.new_chunks += 1;
            state.new_bytes += encoded.len() as u64;
            (state.pending.len() >= FLUSH_FILES).then(|| std::mem::take(&mut state.pending))
        };
        match full {
            Some(pending) => self.publish(pending),
            None => Ok(()),
        }
    }

    /// Makes every added chunk durable. A manifest may refer to them only after this.
    pub(crate) fn finish(self) -> Result<BatchStats, StoreError> {
        let (pending, folders, added) = {
            let mut state = self.lock();
            let sent = std::mem::take(&mut state.queue).send(&self.placement)?;
            let added = BatchStats {
                chunks: state.new_chunks + sent.chunks,
                bytes: state.new_bytes + sent.bytes,
            };
            (
                std::mem::take(&mut state.pending),
                std::mem::take(&mut state.folders),
                added,
            )
        };
        self.publish(pending)?;
        if !self.store.is_cache() {
            let folders: Vec<_> = folders.into_iter().collect();
            in_parallel(&folders, |folder| Ok(sync_folder(folder)?))?;
        }
        Ok(added)
    }

    fn publish(&self, pending: Vec<PendingChunk>) -> Result<(), StoreError> {
        let result = in_parallel(&pending, |file| {
            if !self.store.is_cache() {
                sync_file(&file.temporary)?;
            }
            let path = self.store.object_path(StoreObject::Chunk(file.chunk));
            fs::rename(&file.temporary, &path).map_err(|err| StoreError::io("rename to", path, err))
        });
        if result.is_err() {
            remove_all(&pending);
        }
        result
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BatchState> {
        self.state
            .lock()
            .expect("no code panics while it holds this lock")
    }
}

impl Drop for ChunkBatch {
    fn drop(&mut self) {
        if let Ok(state) = self.state.get_mut() {
            remove_all(&state.pending);
        }
    }
}

fn remove_all(pending: &[PendingChunk]) {
    for file in pending {
        // On failure the file was already renamed, or the sweep will remove it.
        let _ = fs::remove_file(&file.temporary);
    }
}

/// Writes one object atomically. It is durable on return, except in a cache.
pub(crate) fn write_atomically(
    store: &ArtifactStore,
    path: &Utf8Path,
    bytes: &[u8],
) -> Result<(), StoreError> {
    let synced = !store.is_cache();
    Ok(replace_file(&store.temporary_path(), path, bytes, synced)?)
}

/// Runs `work` for every item on a few threads; the first error wins and stops the rest.
pub(crate) fn in_parallel<T: Sync>(
    items: &[T],
    work: impl Fn(&T) -> Result<(), StoreError> + Sync,
) -> Result<(), StoreError> {
    on_threads(SYNC_THREADS, items, work)
}
