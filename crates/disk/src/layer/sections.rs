//! Divides a large layer's data into sections that each begin a chunk of the store.
//!
//! A file that grows moves only the rest of its section, so two builds of a step share all other
//! chunks. Readers follow the index's offsets, and never see the zeros between sections.

use std::collections::HashSet;
use std::io::{self, Read, Seek, SeekFrom};

use oast_artifacts::{ArtifactStore, BlobManifest, BlobReader, CHUNK_BYTES, Digest, StoreError};

use super::{LayerIndex, LayerNode};

/// From this size on, reusing parts of a layer is faster than writing it again.
pub const LARGE_LAYER_BYTES: u64 = 8 << 20;
const CHUNK: u64 = CHUNK_BYTES as u64;
/// The average length of a section after its first chunk.
const SECTION_BYTES: u64 = 2 * CHUNK;

/// Whether a file ends a section that is then `length` bytes long. Small edits rarely change this.
pub(super) fn ends_section(path: &str, size: u64, length: u64) -> bool {
    let [a, b, c, d, ..] = *Digest::of(path.as_bytes()).as_bytes();
    length >= CHUNK && u64::from(u32::from_le_bytes([a, b, c, d])) % SECTION_BYTES < size
}

/// A file and its place in a layer's data.
#[derive(Clone, Copy, Debug)]
pub struct DataFile<'a> {
    pub path: &'a str,
    pub offset: u64,
    pub size: u64,
}

impl DataFile<'_> {
    /// Its chunks, its offset in the first, and its size. Files in which these agree are equal.
    pub fn stored_in(self, data: &BlobManifest) -> Option<(&[Option<Digest>], u64, u64)> {
        let first = usize::try_from(self.offset / CHUNK).ok()?;
        let end = usize::try_from(self.offset.checked_add(self.size)?.div_ceil(CHUNK)).ok()?;
        Some((
            data.chunks().get(first..end)?,
            self.offset % CHUNK,
            self.size,
        ))
    }

    /// Whether it is the first of a section.
    pub const fn begins_section(self) -> bool {
        self.offset.is_multiple_of(CHUNK)
    }

    fn digest(self, data: &mut BlobReader) -> Result<blake3::Hash, StoreError> {
        let mut hasher = blake3::Hasher::new();
        data.seek(SeekFrom::Start(self.offset))
            .and_then(|_| io::copy(&mut data.take(self.size), &mut hasher))
            .map_err(|err| StoreError::io("read", self.path, err))?;
        Ok(hasher.finalize())
    }
}

/// A layer's regular files, in the order of its data.
pub fn data_files(index: &LayerIndex) -> impl Iterator<Item = DataFile<'_>> {
    index.entries().iter().filter_map(|entry| match entry.node {
        LayerNode::File { offset, size } => Some(DataFile {
            path: &entry.path,
            offset,
            size,
        }),
        _ => None,
    })
}

/// The paths at which two layers, each an index and its data, have files with equal content. Shared
/// chunks are not read.
pub fn equal_files<'a>(
    store: &ArtifactStore,
    (old, old_data): (&LayerIndex, Digest),
    (new, new_data): (&'a LayerIndex, Digest),
) -> Result<HashSet<&'a str>, StoreError> {
    let (old_chunks, new_chunks) = (store.manifest(old_data)?, store.manifest(new_data)?);
    let (mut old_data, mut new_data) = (store.open_blob(old_data)?, store.open_blob(new_data)?);
    let mut equal = HashSet::new();
    for file in data_files(new) {
        let before = match old.get(file.path).map(|entry| &entry.node) {
            Some(&LayerNode::File { offset, size }) if size == file.size => {
                DataFile { offset, ..file }
            }
            _ => continue,
        };
        let place = file.stored_in(&new_chunks);
        let is_shared = place.is_some() && place == before.stored_in(&old_chunks);
        if is_shared || file.digest(&mut new_data)? == before.digest(&mut old_data)? {
            equal.insert(file.path);
        }
    }
    Ok(equal)
}
