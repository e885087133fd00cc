//! Blobs: arbitrary byte sequences, stored as chunks and identified by their manifest.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use camino::Utf8Path;
use oast_platform::sparse::{DataExtent, data_extents, is_zero};
use oast_types::digest::Digest;

use crate::manifest::{BlobManifest, CHUNK_BYTES};
use crate::parallel::{map_on_threads, on_threads};
use crate::store::{ArtifactStore, ChunkBatch, StoreError, StoreObject, UNASKED_BYTES};

/// Beyond this many threads, hashing is limited by page cache throughput.
const MAX_THREADS: usize = 8;

/// Fills a buffer with the bytes at an offset; called in any order and from several threads.
pub type ReadAt<'a> = dyn Fn(u64, &mut [u8]) -> Result<(), StoreError> + Sync + 'a;

/// The result of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredBlob {
    /// The digest of the manifest: the blob's name.
    pub blob: Digest,
    /// Length of the blob.
    pub len: u64,
    /// Chunks of the blob that are not holes.
    pub chunks: u64,
    /// Number of chunks that were new to the store.
    pub new_chunks: u64,
    /// Bytes that the store grew by, as stored (after compression).
    pub new_bytes: u64,
}

impl ArtifactStore {
    /// Stores `bytes` durably.
    pub fn put_bytes(&self, bytes: &[u8]) -> Result<StoredBlob, StoreError> {
        let batch = ChunkBatch::new(self);
        let chunks = bytes
            .chunks(CHUNK_BYTES)
            .map(|raw| add_chunk(&batch, raw))
            .collect::<Result<_, _>>()?;
        Self::publish(batch, bytes.len() as u64, chunks)
    }

    /// Stores what `reader` yields, durably. `name` identifies the reader in errors.
    pub fn put_reader(
        &self,
        name: &Utf8Path,
        reader: &mut dyn Read,
    ) -> Result<StoredBlob, StoreError> {
        let batch = ChunkBatch::new(self);
        let mut chunks = Vec::new();
        let mut len = 0;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let filled = fill_buffer(reader, &mut buffer)
                .map_err(|err| StoreError::io("read", name, err))?;
            if filled == 0 {
                break;
            }
            len += filled as u64;
            chunks.push(add_chunk(&batch, &buffer[..filled])?);
            if filled < CHUNK_BYTES {
                break;
            }
        }
        Self::publish(batch, len, chunks)
    }

    /// Stores a (sparse) file durably, hashing on several cores. Holes are never read and known
    /// chunks never written.
    ///
    /// The file must not change during the call. If it does, the blob mixes old and new content,
    /// although its digest is still valid.
    pub fn put_sparse_file(&self, path: &Utf8Path) -> Result<StoredBlob, StoreError> {
        let file = File::open(path).map_err(|err| StoreError::io("open", path, err))?;
        let read = |err| StoreError::io("read", path, err);
        let len = file.metadata().map_err(read)?.len();
        let count = usize::try_from(len.div_ceil(CHUNK_BYTES as u64)).expect("64-bit host");
        let chunk_indexes = chunks_with_data(&data_extents(&file).map_err(read)?, count);

        self.put_chunks(len, vec![None; count], &chunk_indexes, &|start, buffer| {
            file.read_exact_at(buffer, start).map_err(read)
        })
    }

    /// Like [`Self::put_sparse_file`], for a file that differs from a stored blob only in the
    /// `written_ranges` ranges. Reads only the chunks in those ranges and any that the store has lost.
    pub fn put_changed_file(
        &self,
        path: &Utf8Path,
        before: &BlobManifest,
        written_ranges: &[Range<u64>],
    ) -> Result<StoredBlob, StoreError> {
        let file = File::open(path).map_err(|err| StoreError::io("open", path, err))?;
        let read = |err| StoreError::io("read", path, err);
        let len = file.metadata().map_err(read)?.len();
        if len != before.len() {
            return self.put_sparse_file(path);
        }
        let mut dirty_chunks = vec![false; before.chunks().len()];
        for part in written_ranges.iter().filter(|part| !part.is_empty()) {
            let chunks = part.start / CHUNK_BYTES as u64..part.end.div_ceil(CHUNK_BYTES as u64);
            let last = chunks.end.min(dirty_chunks.len() as u64) as usize;
            dirty_chunks[(chunks.start as usize).min(last)..last].fill(true);
        }
        let store = self.pinned();
        let previous_chunks: Vec<Digest> = before.chunks().iter().flatten().copied().collect();
        let missing: HashSet<Digest> = store.missing(&previous_chunks).into_iter().collect();
        let lost = |chunk: &Option<Digest>| chunk.is_some_and(|chunk| missing.contains(&chunk));
        let dirty_chunks: Vec<usize> = (0..dirty_chunks.len())
            .filter(|place| dirty_chunks[*place] || lost(&before.chunks()[*place]))
            .collect();
        store.put_chunks(
            len,
            before.chunks().to_vec(),
            &dirty_chunks,
            &|start, buffer| file.read_exact_at(buffer, start).map_err(read),
        )
    }

    /// Stores `len` bytes that `fill(offset, buffer)` yields in any order and from several threads,
    /// durably.
    pub fn put_filled(&self, len: u64, fill: &ReadAt<'_>) -> Result<StoredBlob, StoreError> {
        let count = usize::try_from(len.div_ceil(CHUNK_BYTES as u64)).expect("64-bit host");
        self.put_chunks(
            len,
            vec![None; count],
            &(0..count).collect::<Vec<_>>(),
            fill,
        )
    }

    /// Stores a blob that consists of `chunks`, filling in those at the `chunk_indexes` indices.
    fn put_chunks(
        &self,
        len: u64,
        chunks: Vec<Option<Digest>>,
        chunk_indexes: &[usize],
        fill: &ReadAt<'_>,
    ) -> Result<StoredBlob, StoreError> {
        let batch = ChunkBatch::new(self);
        let chunks = Mutex::new(chunks);
        for_each_chunk(thread_count(), chunk_indexes, |index, buffer| {
            let start = index as u64 * CHUNK_BYTES as u64;
            let size =
                usize::try_from((len - start).min(CHUNK_BYTES as u64)).expect("at most 1 MiB");
            fill(start, &mut buffer[..size])?;
            let digest = add_chunk(&batch, &buffer[..size])?;
            chunks.lock().expect("no code panics with it")[index] = digest;
            Ok(())
        })?;
        Self::publish(
            batch,
            len,
            chunks.into_inner().expect("no code panics with it"),
        )
    }

    /// Opens a blob for reading at any offset.
    pub fn open_blob(&self, blob: Digest) -> Result<BlobReader, StoreError> {
        Ok(BlobReader {
            manifest: self.manifest(blob)?,
            store: self.clone(),
            at: 0,
            loaded: None,
        })
    }

    /// Reads a whole blob of at most `limit` bytes.
    pub fn read_blob(&self, blob: Digest, limit: u64) -> Result<Vec<u8>, StoreError> {
        let manifest = self.manifest(blob)?;
        if manifest.len() > limit {
            return Err(StoreError::TooLarge {
                digest: blob,
                len: manifest.len(),
                limit,
            });
        }
        self.prefetch_chunks(manifest.chunks().iter().flatten())?;
        let mut bytes = Vec::with_capacity(usize::try_from(manifest.len()).expect("64-bit host"));
        let threads = self.placement().threads();
        for group in manifest.chunks().chunks(threads) {
            let read = |chunk: &Option<Digest>| chunk.map(|digest| self.chunk(digest)).transpose();
            for raw in map_on_threads(threads, group, read)? {
                match raw {
                    Some(raw) => bytes.extend_from_slice(&raw),
                    None => {
                        bytes.resize((bytes.len() + CHUNK_BYTES).min(manifest.len() as usize), 0)
                    }
                }
            }
        }
        Ok(bytes)
    }

    /// [`Self::read_blob`] for several blobs, each with its limit. An account is read side by side.
    pub fn read_blobs(&self, blobs: &[(Digest, u64)]) -> Result<Vec<Vec<u8>>, StoreError> {
        let read = |(blob, limit): &(Digest, u64)| self.read_blob(*blob, *limit);
        map_on_threads(self.placement().threads(), blobs, read)
    }

    /// Writes a blob as a sparse file. The file appears at `path` only once it is complete and
    /// verified.
    ///
    /// The file is not synced, because it can be recreated from the store.
    pub fn materialize(&self, blob: Digest, path: &Utf8Path) -> Result<BlobManifest, StoreError> {
        let manifest = self.manifest(blob)?;
        self.prefetch_chunks(manifest.chunks().iter().flatten())?;
        let partial = partial_path(path, self);
        let result = self.fill_file(&manifest, &partial).and_then(|()| {
            fs::rename(&partial, path).map_err(|err| StoreError::io("rename to", path, err))
        });
        if result.is_err() {
            let _ = fs::remove_file(&partial);
        }
        result.map(|()| manifest)
    }

    fn fill_file(&self, manifest: &BlobManifest, path: &Utf8Path) -> Result<(), StoreError> {
        let write = |err| StoreError::io("write", path, err);
        let file = File::create_new(path).map_err(write)?;
        file.set_len(manifest.len()).map_err(write)?;
        let chunk_indexes: Vec<usize> = (0..manifest.chunks().len())
            .filter(|index| manifest.chunks()[*index].is_some())
            .collect();
        let threads = thread_count().max(self.placement().threads());
        for_each_chunk(threads, &chunk_indexes, |index, _| {
            let Some(digest) = manifest.chunks()[index] else {
                return Ok(());
            };
            let raw = self.chunk(digest)?;
            if raw.len() != manifest.chunk_len(index) {
                return Err(StoreError::Corrupt {
                    what: "manifest",
                    digest: manifest.digest(),
                    path: self.object_path(StoreObject::Manifest(manifest.digest())),
                    reason: format!("chunk {index} has {} bytes", raw.len()),
                    remedy: "the blob was written incorrectly; create it again",
                });
            }
            file.write_all_at(&raw, index as u64 * CHUNK_BYTES as u64)
                .map_err(write)
        })
    }

    /// Reads and verifies every chunk of a blob.
    pub fn verify(&self, blob: Digest) -> Result<(), StoreError> {
        let manifest = self.manifest(blob)?;
        let chunks: Vec<Digest> = manifest.chunks().iter().flatten().copied().collect();
        on_threads(self.placement().threads(), &chunks, |chunk| {
            self.verify_object(StoreObject::Chunk(*chunk))
        })
    }

    /// The last step of every put: makes the chunks durable, then writes the manifest.
    fn publish(
        batch: ChunkBatch,
        len: u64,
        chunks: Vec<Option<Digest>>,
    ) -> Result<StoredBlob, StoreError> {
        let store = batch.store();
        let added = batch.finish()?;
        let manifest = BlobManifest::new(len, chunks).expect("one entry per chunk was collected");
        let blob = manifest.digest();
        match store.is_cache() {
            true => store.send(&manifest)?,
            false => store.write_manifest(&manifest, true)?,
        }
        Ok(StoredBlob {
            blob,
            len,
            chunks: manifest.chunks().iter().flatten().count() as u64,
            new_chunks: added.chunks,
            new_bytes: added.bytes,
        })
    }

    /// Writes the manifest of a blob whose chunks are durable. `with_chunks` says that the same call
    /// stored them all.
    pub(crate) fn write_manifest(
        &self,
        manifest: &BlobManifest,
        with_chunks: bool,
    ) -> Result<(), StoreError> {
        let blob = manifest.digest();
        self.write_named(&StoreObject::Manifest(blob).name(), &manifest.encode())?;
        // The previous request wrote a small blob's only chunk, which is too young for the trash.
        if with_chunks && manifest.len() <= UNASKED_BYTES as u64 && !self.placement().is_folder() {
            return Ok(());
        }
        self.confirm(blob, manifest.chunks().iter().flatten().copied())
    }
}

/// Adds one chunk, `None` when it is a hole.
fn add_chunk(batch: &ChunkBatch, raw: &[u8]) -> Result<Option<Digest>, StoreError> {
    if is_zero(raw) {
        return Ok(None);
    }
    batch.add(raw).map(Some)
}

/// Indices of the chunks that any extent touches, ascending and unique.
fn chunks_with_data(extents: &[DataExtent], count: usize) -> Vec<usize> {
    let mut chunk_indexes: Vec<usize> = Vec::new();
    for extent in extents {
        let first = (extent.start / CHUNK_BYTES as u64) as usize;
        let end = (extent.end.div_ceil(CHUNK_BYTES as u64) as usize).min(count);
        let first = chunk_indexes
            .last()
            .map_or(first, |last| first.max(last + 1));
        chunk_indexes.extend(first..end);
    }
    chunk_indexes
}

fn thread_count() -> usize {
    let cores = std::thread::available_parallelism();
    cores.map_or(1, usize::from).min(MAX_THREADS)
}

/// Runs `work` for each index, each thread with a buffer of one chunk; the first error stops all.
fn for_each_chunk(
    threads: usize,
    indices: &[usize],
    work: impl Fn(usize, &mut [u8]) -> Result<(), StoreError> + Sync,
) -> Result<(), StoreError> {
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(None);
    let run = || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Some(index) = indices.get(next.fetch_add(1, Ordering::Relaxed)) {
            if let Err(err) = work(*index, &mut buffer) {
                next.store(indices.len(), Ordering::Relaxed);
                failed
                    .lock()
                    .expect("no code panics with it")
                    .get_or_insert(err);
            }
        }
    };
    if threads == 1 || indices.len() < 2 {
        run();
    } else {
        std::thread::scope(|scope| {
            for _ in 0..threads.min(indices.len()) {
                scope.spawn(run);
            }
        });
    }
    failed
        .into_inner()
        .expect("no code panics with it")
        .map_or(Ok(()), Err)
}

fn fill_buffer(reader: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match reader.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    Ok(filled)
}

/// A temporary path next to the target, so that the rename stays on one file system.
fn partial_path(path: &Utf8Path, store: &ArtifactStore) -> camino::Utf8PathBuf {
    let unique = store.temporary_path();
    let unique = unique.file_name().expect("a temporary path has a name");
    path.with_file_name(format!(".{}.{unique}", path.file_name().unwrap_or("blob")))
}

/// Reads a blob, verifying each chunk on first access. Caches one chunk.
#[derive(Debug)]
pub struct BlobReader {
    store: ArtifactStore,
    manifest: BlobManifest,
    at: u64,
    loaded: Option<(usize, Vec<u8>)>,
}

impl BlobReader {
    /// The blob's manifest.
    pub fn manifest(&self) -> &BlobManifest {
        &self.manifest
    }
}

impl Read for BlobReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.at >= self.manifest.len() || out.is_empty() {
            return Ok(0);
        }
        let index = (self.at / CHUNK_BYTES as u64) as usize;
        let within = (self.at % CHUNK_BYTES as u64) as usize;
        let size = out.len().min(self.manifest.chunk_len(index) - within);
        match self.manifest.chunks()[index] {
            None => out[..size].fill(0),
            Some(digest) => {
                if self
                    .loaded
                    .as_ref()
                    .is_none_or(|(loaded, _)| *loaded != index)
                {
                    // Only a caller that reads on is likely to want the next chunks.
                    let chunks = self.manifest.chunks();
                    let previous = || chunks[..index].iter().rposition(Option::is_some);
                    let later = match &self.loaded {
                        Some((loaded, _)) if Some(*loaded) == previous() => &chunks[index + 1..],
                        _ => &[],
                    };
                    let raw = self.store.chunk_in_sequence(digest, later);
                    let raw = raw.map_err(io::Error::other)?;
                    self.loaded = Some((index, raw));
                }
                let raw = self.loaded.as_ref().map_or(&[][..], |(_, raw)| raw);
                let part = raw.get(within..within + size).ok_or_else(|| {
                    io::Error::new(
                        io::ErrorKind::InvalidData,
                        format!("chunk {digest} is too short"),
                    )
                })?;
                out[..size].copy_from_slice(part);
            }
        }
        self.at += size as u64;
        Ok(size)
    }
}

impl Seek for BlobReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let target = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.manifest.len().checked_add_signed(by),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
        };
        self.at = target.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "seek before the start of the blob",
            )
        })?;
        Ok(self.at)
    }
}

#[cfg(test)]
mod tests;
