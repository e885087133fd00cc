//! Incremental blake3 hashing of a whole disk.
//!
//! blake3 is a tree, and a disk's 1 MiB chunks are subtrees of it. Their chaining values are kept
//! beside the disk; a patched disk shares most chunks with its parent, so only the changed ones
//! are read. The result is exactly what hashing the file from end to end gives.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use blake3::hazmat::{
    ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root,
};
use oast_artifacts::{BlobManifest, CHUNK_BYTES, Digest};

const CHUNK: u64 = CHUNK_BYTES as u64;
/// Minimum chunks per thread. Fewer are hashed faster than a thread starts.
const SHARE_MIN: usize = 16;

/// The chaining value of each chunk of a disk, with the chunk it belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainingValues(Vec<(Option<Digest>, ChainingValue)>);

impl ChainingValues {
    /// Encodes the values with 64 bytes for each chunk. A missing digest is encoded as zeros.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.len() * 64);
        for (digest, value) in &self.0 {
            let digest = digest.map_or([0; 32], |digest| *digest.as_bytes());
            bytes.extend_from_slice(&digest);
            bytes.extend_from_slice(value);
        }
        bytes
    }

    /// The disk's manifest, or `None` if the chunks do not match `len`.
    pub fn manifest(&self, len: u64) -> Option<BlobManifest> {
        let chunks = self.0.iter().map(|(digest, _)| *digest).collect();
        BlobManifest::new(len, chunks).ok()
    }

    /// Decodes the output of [`ChainingValues::encode`]. Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<ChainingValues> {
        let (entries, rest) = bytes.as_chunks::<64>();
        if !rest.is_empty() {
            return None;
        }
        let value = |entry: &[u8; 64]| {
            let (digest, value) = entry.split_at(32);
            let digest: [u8; 32] = digest.try_into().expect("half of 64");
            let value: ChainingValue = value.try_into().expect("half of 64");
            (
                (digest != [0; 32]).then(|| Digest::from_bytes(digest)),
                value,
            )
        };
        Some(ChainingValues(entries.iter().map(value).collect()))
    }
}

/// Hashes the file whose chunks are `manifest`'s. `before` are the values of a similar disk.
///
/// # Errors
/// The file cannot be read.
pub fn hash_file(
    file: &File,
    manifest: &BlobManifest,
    before: Option<&ChainingValues>,
) -> io::Result<(Digest, ChainingValues)> {
    let len = manifest.len();
    if len <= CHUNK {
        // One subtree is the root itself.
        let mut all = vec![0; manifest.chunk_len(0)];
        file.read_exact_at(&mut all, 0)?;
        return Ok((Digest::of(&all), ChainingValues::default()));
    }
    let mut values = Vec::with_capacity(manifest.chunks().len());
    let mut open = Vec::new();
    for (place, chunk) in manifest.chunks().iter().enumerate() {
        let cached_value = before
            .and_then(|before| before.0.get(place))
            // A short last chunk has its own digest, so equal digests mean equal subtrees.
            .filter(|(digest, _)| {
                digest == chunk && (chunk.is_some() || !is_last(manifest, place))
            });
        if cached_value.is_none() {
            open.push(place);
        }
        values.push(cached_value.copied().unwrap_or((*chunk, [0; 32])));
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let shares = open.chunks(open.len().div_ceil(threads).max(SHARE_MIN));
    let hashes = std::thread::scope(|scope| {
        let hashing: Vec<_> = shares
            .map(|share| scope.spawn(|| hash_chunks_at(file, manifest, share)))
            .collect();
        let joined = hashing.into_iter().map(|share| {
            let hashes = share.join();
            hashes.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        joined.collect::<io::Result<Vec<_>>>()
    })?;
    for (place, value) in open.into_iter().zip(hashes.into_iter().flatten()) {
        values[place].1 = value;
    }
    let root = root_hash(&values, len);
    Ok((Digest::from_bytes(*root.as_bytes()), ChainingValues(values)))
}

/// The chaining values of the chunks at these indices.
fn hash_chunks_at(
    file: &File,
    manifest: &BlobManifest,
    places: &[usize],
) -> io::Result<Vec<ChainingValue>> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let value = |place: &usize| {
        let part = &mut buffer[..manifest.chunk_len(*place)];
        let offset = *place as u64 * CHUNK;
        match manifest.chunks()[*place] {
            // Holes, which make up most of a disk, are not read.
            None => part.fill(0),
            Some(_) => file.read_exact_at(part, offset)?,
        }
        let mut hasher = blake3::Hasher::new();
        hasher.set_input_offset(offset);
        hasher.update(part);
        Ok(hasher.finalize_non_root())
    };
    places.iter().map(value).collect()
}

fn is_last(manifest: &BlobManifest, place: usize) -> bool {
    place + 1 == manifest.chunks().len()
}

/// Where the tree splits: the left part is the largest power of two of chunks below the whole.
fn split_point(len: u64) -> (u64, usize) {
    let left = left_subtree_len(len);
    let chunks = usize::try_from(left / CHUNK).expect("64-bit host");
    (left, chunks)
}

fn root_hash(values: &[(Option<Digest>, ChainingValue)], len: u64) -> blake3::Hash {
    let (left_len, left) = split_point(len);
    let (a, b) = values.split_at(left);
    merge_subtrees_root(
        &subtree_hash(a, left_len),
        &subtree_hash(b, len - left_len),
        Mode::Hash,
    )
}

fn subtree_hash(values: &[(Option<Digest>, ChainingValue)], len: u64) -> ChainingValue {
    if let [(_, value)] = values {
        return *value;
    }
    let (left_len, left) = split_point(len);
    let (a, b) = values.split_at(left);
    merge_subtrees_non_root(
        &subtree_hash(a, left_len),
        &subtree_hash(b, len - left_len),
        Mode::Hash,
    )
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use oast_artifacts::ArtifactStore;

    use super::*;

    #[test]
    fn the_incremental_hash_equals_the_hash_of_the_whole_file() {
        let folder = tempfile::tempdir().unwrap();
        let root = camino::Utf8Path::from_path(folder.path()).unwrap();
        let store = ArtifactStore::open(&root.join("store")).unwrap();
        let path = root.join("disk");
        for len in [10, CHUNK_BYTES, CHUNK_BYTES * 2, CHUNK_BYTES * 7 + 12_345] {
            let mut content = vec![0_u8; len];
            for (at, byte) in content.iter_mut().enumerate() {
                // The middle stays a hole.
                if !(CHUNK_BYTES * 2..CHUNK_BYTES * 4).contains(&at) {
                    *byte = (at % 251) as u8;
                }
            }
            let write = |content: &[u8]| {
                let mut file = File::create(&path).unwrap();
                file.write_all(content).unwrap();
                let stored = store.put_sparse_file(&path).unwrap();
                (
                    File::open(&path).unwrap(),
                    store.manifest(stored.blob).unwrap(),
                )
            };
            let (file, manifest) = write(&content);
            let (digest, values) = hash_file(&file, &manifest, None).unwrap();
            assert_eq!(digest, Digest::of(&content), "{len} bytes");
            assert_eq!(
                ChainingValues::decode(&values.encode()),
                Some(values.clone())
            );
            content[len / 2] ^= 1;
            let (file, manifest) = write(&content);
            let (digest, _) = hash_file(&file, &manifest, Some(&values)).unwrap();
            assert_eq!(digest, Digest::of(&content), "{len} bytes, patched");
        }
    }
}
