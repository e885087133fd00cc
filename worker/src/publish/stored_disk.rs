//! Random access to a disk in the artifact store.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::{Mutex, OnceLock, PoisonError};

use oast_artifacts::{ArtifactStore, BlobManifest, CHUNK_BYTES};
use oast_daemon::telemetry::error_chain;
use oast_disk_format::bytes::DiskBytes;

/// The number of chunks that are kept in memory.
const CACHED_MAX: usize = 64;

/// Reads only the chunks that are asked for.
#[derive(Debug)]
pub struct ChunkedDisk {
    store: ArtifactStore,
    manifest: BlobManifest,
    cached: Mutex<BTreeMap<usize, Vec<u8>>>,
    /// The first error of the store. Readers would take it for damage to the image.
    pub(super) store_error: OnceLock<String>,
}

impl ChunkedDisk {
    /// Opens the disk that has this manifest.
    pub fn new(store: ArtifactStore, manifest: BlobManifest) -> ChunkedDisk {
        ChunkedDisk {
            store,
            manifest,
            cached: Mutex::default(),
            store_error: OnceLock::new(),
        }
    }

    /// Fills `into` from one chunk.
    fn fill_from(&self, index: usize, offset: usize, into: &mut [u8]) -> io::Result<()> {
        let Some(digest) = self.manifest.chunks()[index] else {
            into.fill(0);
            return Ok(());
        };
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.len() >= CACHED_MAX && !cached.contains_key(&index) {
            cached.clear();
        }
        let chunk = match cached.entry(index) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.store.chunk(digest).map_err(|err| {
                let text = self
                    .store_error
                    .get_or_init(|| error_chain(&err).to_string());
                io::Error::other(text.clone())
            })?),
        };
        let part = chunk.get(offset..offset + into.len());
        into.copy_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl DiskBytes for ChunkedDisk {
    fn fill(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        let end = at.checked_add(into.len() as u64);
        if end.is_none_or(|end| end > self.manifest.len()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let start = usize::try_from(at).map_err(io::Error::other)?;
        let mut bytes_filled = 0;
        while bytes_filled < into.len() {
            let (index, offset) = (
                (start + bytes_filled) / CHUNK_BYTES,
                (start + bytes_filled) % CHUNK_BYTES,
            );
            let len = (CHUNK_BYTES - offset).min(into.len() - bytes_filled);
            self.fill_from(index, offset, &mut into[bytes_filled..bytes_filled + len])?;
            bytes_filled += len;
        }
        Ok(())
    }
}
