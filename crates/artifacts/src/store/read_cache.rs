//! A bounded local cache of chunk files, in front of a backend that is not a directory.
//!
//! Manifests are never cached: reading one must restore it from the trash, and must fail once it is
//! deleted. Files are not synced, so readers verify them.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::sync::Mutex;

use camino::Utf8PathBuf;
use oast_types::digest::Digest;

use super::StoreError;
use crate::backend::files::{make_folder, replace_file, unique_name};
use crate::parallel::lock_ignoring_poison;

/// A file takes whole blocks. Counting them also bounds the index.
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug)]
pub(super) struct ReadCache {
    folder: Utf8PathBuf,
    most: u64,
    index: Mutex<CacheIndex>,
}

#[derive(Debug, Default)]
struct CacheIndex {
    /// The last use and the size of each chunk.
    chunks: HashMap<Digest, (u64, u64)>,
    by_use: BTreeMap<u64, Digest>,
    uses: u64,
    bytes: u64,
}

impl CacheIndex {
    fn remove(&mut self, chunk: Digest) -> Option<u64> {
        let (used, size) = self.chunks.remove(&chunk)?;
        self.by_use.remove(&used);
        self.bytes -= size;
        Some(size)
    }

    fn insert(&mut self, chunk: Digest, size: u64) {
        self.remove(chunk);
        self.uses += 1;
        self.bytes += size;
        self.chunks.insert(chunk, (self.uses, size));
        self.by_use.insert(self.uses, chunk);
    }
}

impl ReadCache {
    /// Keeps the chunks that an earlier process left.
    pub(super) fn open(folder: Utf8PathBuf, most: u64) -> Result<Self, StoreError> {
        make_folder(&folder)?;
        let entries = folder.read_dir_utf8();
        let entries = entries.map_err(|err| StoreError::io("list", &folder, err))?;
        let cache = Self {
            folder,
            most,
            index: Mutex::default(),
        };
        for entry in entries.flatten() {
            match (entry.file_name().parse(), entry.metadata()) {
                (Ok(chunk), Ok(metadata)) => cache.record(chunk, metadata.len()),
                _ => drop(fs::remove_file(entry.path())),
            }
        }
        Ok(cache)
    }

    pub(super) fn capacity(&self) -> u64 {
        self.most
    }

    pub(super) fn contains(&self, chunk: Digest) -> bool {
        lock_ignoring_poison(&self.index)
            .chunks
            .contains_key(&chunk)
    }

    pub(super) fn get(&self, chunk: Digest) -> Option<Vec<u8>> {
        {
            let mut index = lock_ignoring_poison(&self.index);
            let size = index.remove(chunk)?;
            index.insert(chunk, size);
        }
        fs::read(self.folder.join(chunk.to_string())).ok()
    }

    /// A cache that cannot be written only costs requests, so that is no error.
    pub(super) fn insert(&self, chunk: Digest, file: &[u8]) {
        let path = self.folder.join(chunk.to_string());
        match replace_file(&self.folder.join(unique_name()), &path, file, false) {
            Ok(()) => self.record(chunk, file.len() as u64),
            Err(err) => tracing::debug!(%path, error = %err.err, "Failed to cache a chunk."),
        }
    }

    /// Counts a file, and evicts the least recently used ones beyond the limit.
    fn record(&self, chunk: Digest, size: u64) {
        let mut index = lock_ignoring_poison(&self.index);
        index.insert(chunk, size.next_multiple_of(BLOCK_BYTES));
        while index.bytes > self.most
            && let Some(oldest) = index.by_use.values().next().copied()
        {
            index.remove(oldest);
            let _ = fs::remove_file(self.folder.join(oldest.to_string()));
        }
    }
}
