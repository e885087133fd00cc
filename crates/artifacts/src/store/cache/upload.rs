//! Makes a cache's new blobs durable in the farm, in as few round trips as possible.
//!
//! ```text
//! little is new   one call with the chunks that the farm probably lacks, and the manifests
//! otherwise       ask about those chunks -> send the missing ones in parallel -> the manifests
//! rejected        the same, asking about every chunk
//! ```
//!
//! Guessing is safe, because a member accepts a manifest only if it has all its chunks.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use oast_types::digest::Digest;

use super::{CALLS, NEARBY_MIN, distinct_digests, side_by_side, split_into_calls};
use crate::manifest::BlobManifest;
use crate::parallel::{PARALLEL_REQUESTS, lock_ignoring_poison, map_on_threads, on_threads};
use crate::remote::{RemoteStore, RemoteStoreError};
use crate::store::{ArtifactStore, StoreError, StoreObject};

/// Sending this much takes about as long as the two round trips of asking first.
const UNASKED_BYTES: usize = 4 << 20;
/// Chunks in one question, which fit into a message.
const ASKED_MAX: usize = 500_000;

/// Puts that are uploaded together.
#[derive(Debug, Default)]
pub(in crate::store) struct Shipment {
    manifests: BTreeMap<Digest, BlobManifest>,
    /// The chunks of trees' files, which no manifest names.
    loose: Vec<Digest>,
}

impl ArtifactStore {
    /// Runs `work`, whose puts are durable only when this returns. A cache uploads them together,
    /// and not at all if `work` fails.
    ///
    /// # Errors
    /// The outer error is that of the upload.
    pub fn put_together<T, E>(
        &self,
        work: impl FnOnce(&ArtifactStore) -> Result<T, E>,
    ) -> Result<Result<T, E>, StoreError> {
        let mut store = self.pinned();
        if !store.is_cache() || store.shipment.is_some() {
            return Ok(work(&store));
        }
        let shipment = Arc::new(Mutex::new(Shipment::default()));
        store.shipment = Some(Arc::clone(&shipment));
        let result = work(&store);
        if result.is_ok() {
            let shipment = std::mem::take(&mut *lock_ignoring_poison(&shipment));
            store.ship(&shipment)?;
        }
        Ok(result)
    }

    /// The last step of a put into a cache.
    pub(crate) fn send(&self, manifest: &BlobManifest) -> Result<(), StoreError> {
        self.add_to_shipment(|shipment| {
            let manifests = &mut shipment.manifests;
            manifests.insert(manifest.digest(), manifest.clone());
        })
    }

    /// Makes chunks that no manifest names durable upstream.
    pub(crate) fn send_chunks(
        &self,
        chunks: impl Iterator<Item = Digest>,
    ) -> Result<(), StoreError> {
        self.add_to_shipment(|shipment| shipment.loose.extend(chunks))
    }

    fn add_to_shipment(&self, add: impl FnOnce(&mut Shipment)) -> Result<(), StoreError> {
        if let Some(shipment) = &self.shipment {
            add(&mut lock_ignoring_poison(shipment));
            return Ok(());
        }
        let mut alone = Shipment::default();
        add(&mut alone);
        self.ship(&alone)
    }

    /// A manifest that this handle has put and not uploaded yet.
    pub(in crate::store) fn unsent_manifest(&self, blob: Digest) -> Option<BlobManifest> {
        let shipment = lock_ignoring_poison(self.shipment.as_ref()?);
        shipment.manifests.get(&blob).cloned()
    }

    fn ship(&self, shipment: &Shipment) -> Result<(), StoreError> {
        let placement = self.placement();
        let Some(upstream) = placement.upstream.as_deref() else {
            return Ok(());
        };
        let manifests = shipment.manifests.iter();
        let manifests: Vec<(StoreObject, Bytes)> = manifests
            .map(|(blob, manifest)| (StoreObject::Manifest(*blob), manifest.encode().into()))
            .collect();
        let manifest_chunks = shipment.manifests.values();
        let manifest_chunks =
            manifest_chunks.flat_map(|manifest| manifest.chunks().iter().flatten());
        let chunks = distinct_digests(manifest_chunks.chain(&shipment.loose));
        let first = manifests.first().map(|(blob, _)| *blob);
        let Some(first) = first.or_else(|| chunks.first().copied().map(StoreObject::Chunk)) else {
            return Ok(());
        };
        let refused = |err: RemoteStoreError| StoreError::upstream("store", &first, err);
        let (_, unknown) = placement.transfers.split_known(&chunks);
        // No member checks these with a manifest.
        let (unchecked, _) = placement.transfers.split_known(&shipment.loose);
        let is_stored = match self.few_files(&unknown)? {
            Some(mut objects) => {
                objects.extend(manifests.iter().cloned());
                let (lost, is_accepted) = side_by_side(
                    || ask_missing(upstream, &distinct_digests(unchecked.iter())),
                    || upstream.offer(objects),
                );
                is_accepted.map_err(refused)? && lost.map_err(refused)?.is_empty()
            }
            None => {
                self.send_missing(
                    upstream,
                    &distinct_digests(unknown.iter().chain(&unchecked)),
                )?;
                upstream.offer(manifests.clone()).map_err(refused)?
            }
        };
        if !is_stored {
            self.send_missing(upstream, &chunks)?;
            upstream.store(manifests).map_err(refused)?;
        }
        placement.transfers.remember(&unknown);
        if let Some(nearby) = upstream.nearby().filter(|_| unknown.len() >= NEARBY_MIN) {
            nearby.announce(unknown);
        }
        // Last, because a local manifest implies that the farm has the whole blob.
        let mut manifests = shipment.manifests.values();
        manifests.try_for_each(|manifest| self.write_manifest(manifest, true))
    }

    /// The files of the chunks, unless they are too large to be sent without asking.
    fn few_files(
        &self,
        chunks: &[Digest],
    ) -> Result<Option<Vec<(StoreObject, Bytes)>>, StoreError> {
        let size = |chunk: &Digest| {
            let file = self.object_path(StoreObject::Chunk(*chunk)).metadata();
            file.ok().and_then(|file| usize::try_from(file.len()).ok())
        };
        let mut sizes = chunks.iter().map(size);
        let room = sizes.try_fold(UNASKED_BYTES, |room, size| room.checked_sub(size?));
        room.map(|_| self.chunk_files(chunks)).transpose()
    }

    fn chunk_files(&self, chunks: &[Digest]) -> Result<Vec<(StoreObject, Bytes)>, StoreError> {
        let chunks = chunks.iter().map(|chunk| StoreObject::Chunk(*chunk));
        chunks
            .map(|chunk| Ok((chunk, self.read_object(chunk)?.into())))
            .collect()
    }

    /// Sends those of the chunks that the farm lacks.
    fn send_missing(
        &self,
        upstream: &dyn RemoteStore,
        chunks: &[Digest],
    ) -> Result<(), StoreError> {
        let refused = |chunks: &[Digest], err: RemoteStoreError| {
            StoreError::upstream("store", &StoreObject::Chunk(chunks[0]), err)
        };
        let missing = ask_missing(upstream, chunks).map_err(|err| refused(chunks, err))?;
        on_threads(CALLS, &split_into_calls(&missing), |group| {
            let stored = upstream.store(self.chunk_files(group)?);
            stored.map_err(|err| refused(group, err))
        })
    }

    /// Returns the distinct chunks of a blob that the farm's store lacks.
    ///
    /// # Errors
    /// No member responds.
    pub fn missing_in_farm(&self, manifest: &BlobManifest) -> Result<Vec<Digest>, StoreError> {
        let chunks = distinct_digests(manifest.chunks().iter().flatten());
        self.absent_from_farm(manifest.digest(), &chunks)
    }

    /// Whether the farm's store has every chunk of these blobs. It takes one call, and one more
    /// round trip if the cache lacks manifests.
    ///
    /// # Errors
    /// A manifest cannot be read, or no member responds.
    pub fn are_whole_in_farm(&self, blobs: &[Digest]) -> Result<bool, StoreError> {
        let Some(first) = blobs.first() else {
            return Ok(true);
        };
        let manifests = map_on_threads(PARALLEL_REQUESTS, blobs, |blob| self.manifest(*blob))?;
        let chunks = manifests
            .iter()
            .flat_map(|one| one.chunks().iter().flatten());
        Ok(self
            .absent_from_farm(*first, &distinct_digests(chunks))?
            .is_empty())
    }

    fn absent_from_farm(&self, blob: Digest, chunks: &[Digest]) -> Result<Vec<Digest>, StoreError> {
        let Some(upstream) = self.upstream() else {
            return Ok(self.missing(chunks));
        };
        ask_missing(&*upstream, chunks).map_err(|err| {
            StoreError::upstream(
                "list the missing chunks of",
                &StoreObject::Manifest(blob),
                err,
            )
        })
    }
}

fn ask_missing(
    upstream: &dyn RemoteStore,
    chunks: &[Digest],
) -> Result<Vec<Digest>, RemoteStoreError> {
    let answers = chunks.chunks(ASKED_MAX).map(|part| upstream.missing(part));
    Ok(answers.collect::<Result<Vec<_>, _>>()?.concat())
}
