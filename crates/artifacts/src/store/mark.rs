//! Finds the objects that are reachable from a set of addresses.
//!
//! Marking is conservative: any 64 hexadecimal digits count as a reference, so records from newer
//! versions also keep their objects alive. In exchange, text that happens to contain a digest keeps
//! that object too.

use std::collections::{BTreeSet, HashSet};
use std::sync::Mutex;

use oast_types::digest::Digest;

use super::placement::Placement;
use super::read::{decode_chunk, decode_manifest};
use super::{ArtifactStore, StoreError, StoreObject};
use crate::backend::{BackendError, ObjectInfo, each_page};
use crate::manifest::BlobManifest;
use crate::object::{CHUNKS, MANIFESTS, digest_key};
use crate::parallel::{lock_ignoring_poison, on_threads};

/// A larger blob is not a list: a tree's list is at most 128 MiB.
const LIST_BYTES_MAX: u64 = 128 << 20;
/// The first byte of a list: JSON, or the MessagePack of a tree.
const LIST_STARTS: [u8; 2] = [b'{', 0x92];
const ADDRESS_DIGITS: usize = 64;
/// Blobs that are read at once. Each takes up to three chunks of memory.
const MARK_THREADS: usize = 16;
/// Blobs that the threads share before they are joined.
const WAVE_BLOBS: usize = 2048;

fn is_digit(byte: &u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'a'..=b'f')
}

/// The addresses that appear in a record or text.
pub fn find_addresses(bytes: &[u8]) -> impl Iterator<Item = Digest> + '_ {
    let runs = bytes.split(|byte| !is_digit(byte));
    // An address may be followed by a byte that looks like a digit but belongs to the next field.
    let first = runs.filter_map(|run| str::from_utf8(run.get(..ADDRESS_DIGITS)?).ok());
    first.filter_map(|text| text.parse().ok())
}

/// Marked objects, by the start of their digests.
#[derive(Debug, Default)]
pub(super) struct MarkSet {
    /// A collision would hide a blob's references, so these keys are long.
    blobs: HashSet<u128>,
    /// A collision only keeps a chunk.
    chunks: HashSet<u64>,
}

impl MarkSet {
    pub(super) fn has(&self, object: StoreObject) -> bool {
        match object {
            StoreObject::Manifest(digest) => self.blobs.contains(&digest_key(digest)),
            StoreObject::Chunk(digest) => self.chunks.contains(&(digest_key(digest) as u64)),
        }
    }
}

/// Follows references. It restores nothing, and leaves the read cache alone.
struct ReferenceWalk<'a> {
    placement: &'a Placement,
    /// The manifests that exist, where a lookup is expensive. Most addresses in a tree name none.
    manifests: Option<HashSet<u64>>,
    /// Marked blobs whose references are not marked yet.
    next: Mutex<Vec<Digest>>,
    marks: Mutex<&'a mut MarkSet>,
}

impl ReferenceWalk<'_> {
    fn mark_chunks(&self, chunks: impl Iterator<Item = Digest>) {
        let mut marks = lock_ignoring_poison(&self.marks);
        for chunk in chunks {
            marks.chunks.insert(digest_key(chunk) as u64);
        }
    }

    /// An address may name a chunk or a blob.
    fn mark_address(&self, address: Digest) {
        self.mark_chunks([address].into_iter());
        let key = digest_key(address);
        let may_exist = self.manifests.iter().all(|all| all.contains(&(key as u64)));
        if may_exist && lock_ignoring_poison(&self.marks).blobs.insert(key) {
            lock_ignoring_poison(&self.next).push(address);
        }
    }

    fn run(&self, mut roots: impl Iterator<Item = Digest>) -> Result<(), BackendError> {
        let threads = self.placement.threads().min(MARK_THREADS);
        loop {
            while lock_ignoring_poison(&self.next).len() < WAVE_BLOBS
                && let Some(root) = roots.next()
            {
                self.mark_address(root);
            }
            let wave = {
                let mut next = lock_ignoring_poison(&self.next);
                let start = next.len().saturating_sub(WAVE_BLOBS);
                next.split_off(start)
            };
            if wave.is_empty() {
                return Ok(());
            }
            on_threads(threads, &wave, |blob| self.follow(*blob))?;
        }
    }

    /// An absent or corrupt object has no readable references.
    fn read<T>(
        &self,
        object: StoreObject,
        decode: fn(Digest, &[u8]) -> Result<T, String>,
    ) -> Result<Option<T>, BackendError> {
        let stored_object = self.placement.backend.get(&object.name())?;
        Ok(stored_object.and_then(|(_, file)| decode(object.digest(), &file).ok()))
    }

    fn follow(&self, blob: Digest) -> Result<(), BackendError> {
        let Some(manifest) = self.read(StoreObject::Manifest(blob), decode_manifest)? else {
            return Ok(());
        };
        self.mark_chunks(manifest.chunks().iter().flatten().copied());
        match manifest.len() <= LIST_BYTES_MAX {
            true => self.follow_list(&manifest),
            false => Ok(()),
        }
    }

    /// Marks the addresses in a blob if it is a list, one chunk at a time.
    fn follow_list(&self, manifest: &BlobManifest) -> Result<(), BackendError> {
        let mut text = Vec::new();
        for (index, chunk) in manifest.chunks().iter().enumerate() {
            let raw = match chunk {
                Some(chunk) => self.read(StoreObject::Chunk(*chunk), decode_chunk)?,
                None => None,
            };
            let raw = raw.unwrap_or_else(|| vec![0]);
            if index == 0 && !raw.first().is_some_and(|byte| LIST_STARTS.contains(byte)) {
                return Ok(());
            }
            text.extend_from_slice(&raw);
            find_addresses(&text).for_each(|address| self.mark_address(address));
            // The digits at the end may begin an address that the next chunk completes.
            let digits = text.iter().rev().take_while(|byte| is_digit(byte)).count();
            text.drain(..text.len() - digits);
            text.truncate(ADDRESS_DIGITS);
        }
        Ok(())
    }
}

impl Placement {
    /// Marks what is reachable from `root_digests` and from the manifests that `is_root` selects.
    pub(super) fn mark(
        &self,
        marks: &mut MarkSet,
        root_digests: impl Iterator<Item = Digest>,
        is_root: impl Fn(Digest, &ObjectInfo) -> bool,
    ) -> Result<(), BackendError> {
        let mut manifests = (!self.is_folder()).then(HashSet::new);
        let mut roots = Vec::new();
        each_page(&*self.backend, &format!("{MANIFESTS}/"), |page| {
            for info in page {
                let Some(blob) = StoreObject::from_name(&info.name).map(StoreObject::digest) else {
                    continue;
                };
                if let Some(manifests) = &mut manifests {
                    manifests.insert(digest_key(blob) as u64);
                }
                roots.extend(is_root(blob, &info).then_some(blob));
            }
            Ok(())
        })?;
        let walk = ReferenceWalk {
            placement: self,
            manifests,
            next: Mutex::default(),
            marks: Mutex::new(marks),
        };
        walk.run(root_digests.chain(roots))
    }
}

impl ArtifactStore {
    /// The stored objects that garbage collection keeps for these addresses. Those in the trash
    /// count, and stay there.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn reachable(
        &self,
        roots: impl Iterator<Item = Digest>,
    ) -> Result<BTreeSet<StoreObject>, StoreError> {
        let (placement, mut marks) = (self.placement(), MarkSet::default());
        placement.mark(&mut marks, roots, |_, _| false)?;
        let mut objects = BTreeSet::new();
        for folder in [MANIFESTS, CHUNKS] {
            each_page(&*placement.backend, &format!("{folder}/"), |page| {
                let listed_objects = page
                    .iter()
                    .filter_map(|info| StoreObject::from_name(&info.name));
                objects.extend(listed_objects.filter(|object| marks.has(*object)));
                Ok(())
            })?;
        }
        Ok(objects)
    }
}
