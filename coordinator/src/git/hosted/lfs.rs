//! LFS objects as artifacts. Members keep no copies of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use camino::Utf8Path;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use oast_artifacts::{ArtifactStore, StoreError, StoreObject, for_each_parallel};
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{HostedAction, HostedBlob};
use oast_model::digest::Digest;
use tracing::warn;

use super::{HostedError, HostedRepositories, OpenWrite};

/// Chunks that a download reads ahead.
const READ_AHEAD: usize = 4;
/// Up to this many chunks of an object are looked up one by one. More would keep a client waiting
/// for too long, so the member then trusts the chunks that it remembers.
const LOOKUPS_MAX: usize = 256;
/// The most lost objects that a member remembers.
const LOST_MAX: usize = 10_000;

impl HostedRepositories {
    /// Stores a verified file and records it.
    pub(in crate::git) async fn add_lfs_object(
        &self,
        write: OpenWrite,
        oid: &str,
        file: &Utf8Path,
    ) -> Result<(), HostedError> {
        let objects = BTreeMap::from([(oid.to_owned(), self.put(file).await?)]);
        let add = |write: u64| HostedAction::AddLfsObjects { write, objects };
        Ok(write.commit(add).await?)
    }

    /// Checks that the store has every part of an object. If not, an upload repairs it.
    pub(in crate::git) async fn check_lfs_object(
        &self,
        oid: &str,
        object: HostedBlob,
    ) -> Result<(), HostedError> {
        let checking = move |store: &ArtifactStore| require_chunks(store, object.blob);
        self.with_lfs_object(oid, object, checking).await?;
        self.lost_lfs_objects().remove(&object.blob);
        Ok(())
    }

    /// As [`Self::check_lfs_object`], but only if this member has missed the object before. Git LFS
    /// repeats every failed download, and gives up only when the batch API refuses it.
    pub(in crate::git) async fn recheck_lfs_object(
        &self,
        oid: &str,
        object: HostedBlob,
    ) -> Result<(), HostedError> {
        let was_lost = self.lost_lfs_objects().contains(&object.blob);
        match was_lost {
            true => self.check_lfs_object(oid, object).await,
            false => Ok(()),
        }
    }

    /// An object's content, verified piece by piece.
    pub(in crate::git) async fn read_lfs_object(
        &self,
        oid: &str,
        object: HostedBlob,
    ) -> Result<BoxStream<'static, Result<Bytes, HostedError>>, HostedError> {
        let reading = move |store: &ArtifactStore| store.manifest(object.blob);
        let manifest = self.with_lfs_object(oid, object, reading).await?;
        let indices = 0..manifest.chunks().len();
        let (this, oid) = (self.clone(), oid.to_owned());
        let pieces = stream::iter(indices).map(move |index| {
            let (chunk, len) = (manifest.chunks()[index], manifest.chunk_len(index));
            this.clone().read_piece(oid.clone(), object, chunk, len)
        });
        Ok(pieces.buffered(READ_AHEAD).boxed())
    }

    async fn read_piece(
        self,
        oid: String,
        object: HostedBlob,
        chunk: Option<Digest>,
        len: usize,
    ) -> Result<Bytes, HostedError> {
        let Some(chunk) = chunk else {
            return Ok(vec![0; len].into());
        };
        let reading = move |store: &ArtifactStore| store.chunk(chunk);
        Ok(self.with_lfs_object(&oid, object, reading).await?.into())
    }

    /// Reads from the store, and logs a failure, which a response that has begun cannot explain.
    async fn with_lfs_object<T: Send + 'static>(
        &self,
        oid: &str,
        object: HostedBlob,
        read: impl FnOnce(&ArtifactStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, HostedError> {
        let error = match self.with_store("read-lfs-object", read).await {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        warn!(oid, error = %error_chain(&error), "Failed to read a Git LFS object.");
        let HostedError::Store(StoreError::Missing { .. } | StoreError::Corrupt { .. }) = error
        else {
            return Err(error);
        };
        let mut lost = self.lost_lfs_objects();
        if lost.len() >= LOST_MAX {
            lost.clear();
        }
        lost.insert(object.blob);
        Err(HostedError::LostLfsObject(oid.to_owned()))
    }

    fn lost_lfs_objects(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        let lost = self.0.lost_lfs_objects.lock();
        lost.unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads only a chunk that seems faulty. That read also makes the next upload store it again.
fn require_chunks(store: &ArtifactStore, blob: Digest) -> Result<(), StoreError> {
    let chunks: Vec<(Digest, usize)> = store.manifest(blob)?.stored_chunks().collect();
    let verify = |chunk: Digest| store.verify_object(StoreObject::Chunk(chunk));
    if chunks.len() > LOOKUPS_MAX {
        let digests: Vec<Digest> = chunks.iter().map(|(chunk, _)| *chunk).collect();
        let missing = store.try_missing(&digests)?;
        return missing.into_iter().try_for_each(verify);
    }
    // One upload must repair all of them, so the first fault does not end the search.
    let fault = OnceLock::new();
    for_each_parallel(&chunks, |&(chunk, len)| -> Result<(), StoreError> {
        let object = StoreObject::Chunk(chunk);
        let info = store.backend().stat(&object.name())?;
        if !info.is_some_and(|info| object.may_have_size(info.size, Some(len)))
            && let Err(err) = verify(chunk)
        {
            drop(fault.set(err));
        }
        Ok(())
    })?;
    fault.into_inner().map_or(Ok(()), Err)
}
