//! Writes chunks to a backend that is not a directory: in parallel, and with few requests.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use oast_types::digest::Digest;

use super::batch::BatchStats;
use super::placement::Placement;
use super::{StoreError, StoreObject, chunk};
use crate::backend::{BackendError, BackendErrorKind, WriteCondition};
use crate::parallel::map_on_threads;

/// Writing this much costs no more than asking whether the store has it.
pub(crate) const UNASKED_BYTES: usize = 256 << 10;
/// A queue is sent when it holds this many bytes.
const QUEUE_BYTES: usize = 32 << 20;

#[derive(Debug)]
pub(super) enum QueuedChunk {
    Raw(Vec<u8>),
    /// A verified chunk file, which its sender believes to be missing.
    Encoded(Vec<u8>),
}

/// Chunks that wait to be written together.
#[derive(Debug, Default)]
pub(super) struct ChunkQueue {
    chunks: BTreeMap<Digest, QueuedChunk>,
    bytes: usize,
}

impl ChunkQueue {
    /// Adds a chunk. Returns all queued chunks if they should now be sent.
    pub(super) fn push(&mut self, digest: Digest, chunk: QueuedChunk) -> Option<Self> {
        let (QueuedChunk::Raw(bytes) | QueuedChunk::Encoded(bytes)) = &chunk;
        self.bytes += bytes.len();
        self.chunks.insert(digest, chunk);
        (self.bytes >= QUEUE_BYTES).then(|| std::mem::take(self))
    }

    /// Makes the chunks durable.
    pub(super) fn send(self, placement: &Placement) -> Result<BatchStats, StoreError> {
        let Some(caches) = &placement.caches else {
            return Ok(BatchStats::default());
        };
        let is_raw = |chunk: &QueuedChunk| matches!(chunk, QueuedChunk::Raw(_));
        let mut chunks: Vec<(Digest, QueuedChunk)> = self.chunks.into_iter().collect();
        if self.bytes > UNASKED_BYTES && chunks.iter().any(|(_, chunk)| is_raw(chunk)) {
            let digests: Vec<Digest> = chunks.iter().map(|(digest, _)| *digest).collect();
            let missing: HashSet<Digest> = placement.missing(&digests)?.into_iter().collect();
            chunks.retain(|(digest, _)| missing.contains(digest));
        }
        let epoch = caches.known.epoch();
        let write_results = map_on_threads(placement.threads(), &chunks, |(digest, chunk)| {
            let (file, condition) = match chunk {
                QueuedChunk::Raw(raw) => (
                    Bytes::from(chunk::encode_chunk(raw)),
                    WriteCondition::Absent,
                ),
                // Its sender does not learn whether it was new, so one request suffices.
                QueuedChunk::Encoded(file) => {
                    (Bytes::copy_from_slice(file), WriteCondition::Always)
                }
            };
            let is_new = write_chunk(placement, *digest, &file, condition)?;
            // Members read records and lists soon after they are stored.
            if file.len() <= UNASKED_BYTES {
                caches.chunks.insert(*digest, &file);
            }
            Ok::<_, BackendError>(is_new.then_some(file.len() as u64))
        })?;
        if let Some(epoch) = epoch {
            caches
                .known
                .insert(&epoch, chunks.iter().map(|(digest, _)| *digest));
        }
        Ok(BatchStats {
            chunks: write_results.iter().flatten().count() as u64,
            bytes: write_results.iter().flatten().sum(),
        })
    }
}

/// Returns whether the condition held. Either way the chunk is young and outside the trash
/// afterwards.
fn write_chunk(
    placement: &Placement,
    digest: Digest,
    file: &Bytes,
    condition: WriteCondition,
) -> Result<bool, BackendError> {
    let name = StoreObject::Chunk(digest).name();
    let put = |condition| placement.backend.put(&name, file.clone(), condition);
    match put(condition) {
        // Replacing it takes one request, as a touch would, and also repairs it.
        Err(err) if err.kind == BackendErrorKind::ConditionFailed => {
            put(WriteCondition::Always).map(|()| false)
        }
        written => written.map(|()| true),
    }
}
