//! A local cache of the store, for machines that cannot share its directory.
//!
//! ```text
//! read    local --miss--> fetch from a neighbor or a member -> store locally -> verify as usual
//! write   store chunks -> upload those that upstream lacks, and the manifest -> store the manifest
//! trim    evict the least recently used objects
//! ```
//!
//! A put returns only when the data is durable upstream. Local files are therefore never synced,
//! and are fetched again if lost or corrupt.

mod download;
mod state;
mod upload;

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use camino::{Utf8Path, Utf8PathBuf};
use oast_types::digest::Digest;

pub(super) use self::state::CacheState;
pub(super) use self::upload::Shipment;
use super::collect::{count_swept_file, each_file};
use super::{
    ArtifactStore, CHUNKS, LOGS, MANIFESTS, Placement, ReplacedBackend, SHARDS, StoreError,
    SweepStats,
};
use crate::remote::{RemoteBlobStatus, RemoteStore};

/// The most chunks in one call: 4 MiB, so that concurrent calls use little memory.
const TOGETHER: usize = 4;
/// Concurrent calls of one transfer. About 40 MiB in flight fill 2 Gbit/s over 150 ms.
const CALLS: usize = 16;
/// Fewer chunks are not worth the round trip of asking who has them.
const NEARBY_MIN: usize = 4;
/// Younger files may be part of a put that has sent nothing yet.
const SETTLED_AFTER: Duration = Duration::from_secs(60 * 60);

impl ArtifactStore {
    /// Opens an exclusively owned directory as a cache of the farm's store. Logs that an earlier
    /// process left in it are removed.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn open_cache(root: &Utf8Path, upstream: Arc<dyn RemoteStore>) -> Result<Self, StoreError> {
        let logs = root.join(LOGS);
        match fs::remove_dir_all(&logs) {
            Err(err) if err.kind() != std::io::ErrorKind::NotFound => {
                return Err(StoreError::io("empty", logs, err));
            }
            _ => {}
        }
        Self::open_with(root, Some(upstream))
    }

    /// Switches all clones of a handle on the members' folder to a cache. Running puts finish in
    /// the folder, which is not touched here.
    ///
    /// # Errors
    /// The cache's folder cannot be written.
    pub fn become_cache(
        &self,
        root: &Utf8Path,
        upstream: Arc<dyn RemoteStore>,
    ) -> Result<ReplacedBackend, StoreError> {
        Self::open_cache(root, Arc::clone(&upstream))?;
        let mut cache = Placement::of_folder(root, Some(upstream));
        cache.transfers = CacheState::after(Self::attach(self.root())?.read_only());
        Ok(self.replace(cache))
    }

    /// Whether this directory is a cache of a remote store.
    pub fn is_cache(&self) -> bool {
        self.upstream().is_some()
    }

    pub(crate) fn upstream(&self) -> Option<Arc<dyn RemoteStore>> {
        self.placement().upstream.clone()
    }

    /// The upstream status of a blob. Returns the default if there is no upstream or it does not
    /// respond.
    pub(super) fn upstream_status(&self, blob: Digest) -> RemoteBlobStatus {
        self.upstream()
            .and_then(|upstream| ask_status(&*upstream, blob))
            .unwrap_or_default()
    }

    /// The chunks in this cache. Empty if the directory is not a cache.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn cached_chunks(&self) -> Result<Vec<Digest>, StoreError> {
        let mut chunks = Vec::new();
        self.each_cached_chunk(|_, chunk, _| chunks.push(chunk))?;
        Ok(chunks)
    }

    fn each_cached_chunk(
        &self,
        mut visit: impl FnMut(&Utf8Path, Digest, &fs::Metadata),
    ) -> Result<(), StoreError> {
        if !self.is_cache() {
            return Ok(());
        }
        for shard in SHARDS {
            let shard = char::from(*shard).to_string();
            each_file(
                &self.root().join(CHUNKS).join(shard),
                |path, chunk, file| {
                    visit(path, chunk, file);
                    Ok(())
                },
            )?;
        }
        Ok(())
    }

    /// Evicts least recently used chunks and manifests until at most `most` bytes remain.
    ///
    /// `now` comes from the caller's clock.
    ///
    /// # Errors
    /// The folder cannot be read or written.
    pub fn trim(&self, most: u64, now: SystemTime) -> Result<SweepStats, StoreError> {
        let (mut swept, mut left) = (SweepStats::default(), 0);
        let mut old: Vec<(SystemTime, Utf8PathBuf, fs::Metadata)> = Vec::new();
        let mut consider = |path: &Utf8Path, _: Digest, metadata: &fs::Metadata| {
            left += metadata.len();
            let times = [metadata.accessed(), metadata.modified()];
            let used = times.into_iter().flatten().max().unwrap_or(now);
            if now
                .duration_since(used)
                .is_ok_and(|age| age >= SETTLED_AFTER)
            {
                old.push((used, path.to_owned(), metadata.clone()));
            }
        };
        self.each_cached_chunk(&mut consider)?;
        if self.is_cache() {
            each_file(&self.root().join(MANIFESTS), |path, blob, file| {
                consider(path, blob, file);
                Ok(())
            })?;
        }
        old.sort_by_key(|(used, _, _)| *used);
        for (_, path, metadata) in old {
            if left <= most {
                break;
            }
            fs::remove_file(&path).map_err(|err| StoreError::io("remove", path, err))?;
            left -= metadata.len();
            count_swept_file(&mut swept, &metadata);
        }
        Ok(swept)
    }
}

/// None if the farm does not respond.
pub(super) fn ask_status(upstream: &dyn RemoteStore, blob: Digest) -> Option<RemoteBlobStatus> {
    let status = upstream.look(blob).inspect_err(|err| {
        tracing::warn!(%blob, error = %err, "Failed to check whether the farm has a blob; continuing without it.");
    });
    status.ok()
}

fn distinct_digests<'c>(chunks: impl Iterator<Item = &'c Digest>) -> Vec<Digest> {
    let chunks: BTreeSet<&Digest> = chunks.collect();
    chunks.into_iter().copied().collect()
}

/// Divides a transfer into calls. Calls of equal size would all end at once, and leave the link
/// idle for a round trip.
fn split_into_calls(mut chunks: &[Digest]) -> Vec<&[Digest]> {
    let mut groups = Vec::new();
    while !chunks.is_empty() {
        let (group, rest) = chunks.split_at((TOGETHER - groups.len() % TOGETHER).min(chunks.len()));
        groups.push(group);
        chunks = rest;
    }
    groups
}

fn side_by_side<A: Send, B>(one: impl FnOnce() -> A + Send, other: impl FnOnce() -> B) -> (A, B) {
    std::thread::scope(|scope| {
        let one = scope.spawn(one);
        let other = other();
        let one = one.join();
        (
            one.unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            other,
        )
    })
}

#[cfg(test)]
mod tests;
