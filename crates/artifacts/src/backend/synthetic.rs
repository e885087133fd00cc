//! A backend that makes up its objects, to measure the memory of garbage collection.
//!
//! Each blob is a manifest and three chunks. Half of the blobs are in use, a quarter is garbage,
//! and a quarter has long been in the trash. The backend itself takes about 10 bytes per object.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::SystemTime;

use bytes::Bytes;
use oast_types::digest::Digest;

use super::{
    BackendError, BackendErrorKind, ObjectInfo, ObjectVersion, PageVisitor, StoreBackend,
    WriteCondition, wall_clock,
};
use crate::manifest::{BlobManifest, CHUNK_BYTES};
use crate::object::StoreObject;
use crate::parallel::lock_ignoring_poison;

const OBJECTS_PER_BLOB: usize = 4;
const PAGE_OBJECTS: usize = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyntheticState {
    Stored,
    Trashed,
    Expired,
    Deleted,
}

/// Computed objects, which can be listed, moved to the trash and deleted.
#[derive(Debug)]
pub struct SyntheticBackend {
    /// The number of each manifest, by the start of its digest.
    manifests: HashMap<u64, usize>,
    states: Mutex<Vec<SyntheticState>>,
}

/// A chunk's digest ends with its number.
fn chunk_digest(number: usize) -> Digest {
    let number = (number as u64).to_le_bytes();
    let mut digest = *Digest::of(&number).as_bytes();
    digest[24..].copy_from_slice(&number);
    Digest::from_bytes(digest)
}

/// The blob begins with a hole, so collection does not read its chunks.
fn blob_manifest(number: usize) -> BlobManifest {
    let chunks =
        (0..OBJECTS_PER_BLOB).map(|index| (index > 0).then(|| chunk_digest(number + index)));
    BlobManifest::new((OBJECTS_PER_BLOB * CHUNK_BYTES) as u64, chunks.collect())
        .expect("the length fits the chunks")
}

fn digest_u64_at(digest: Digest, index: usize) -> u64 {
    u64::from_le_bytes(digest.as_bytes().as_chunks::<8>().0[index])
}

impl SyntheticBackend {
    /// A store of this many objects, rounded up to whole blobs.
    pub fn new(objects: u64) -> Self {
        let count = (objects as usize).next_multiple_of(OBJECTS_PER_BLOB);
        let manifests = (0..count).step_by(OBJECTS_PER_BLOB);
        let states = (0..count).map(|number| match number / OBJECTS_PER_BLOB % 4 {
            3 => SyntheticState::Expired,
            _ => SyntheticState::Stored,
        });
        Self {
            manifests: manifests
                .map(|number| (digest_u64_at(blob_manifest(number).digest(), 0), number))
                .collect(),
            states: Mutex::new(states.collect()),
        }
    }

    /// The blobs that are in use.
    pub fn roots(&self) -> impl Iterator<Item = Digest> + use<> {
        let blobs = (0..self.manifests.len()).step_by(2);
        blobs.map(|blob| blob_manifest(blob * OBJECTS_PER_BLOB).digest())
    }

    fn number(&self, name: &str) -> Option<usize> {
        match StoreObject::from_name(name)? {
            StoreObject::Manifest(digest) => self.manifests.get(&digest_u64_at(digest, 0)).copied(),
            StoreObject::Chunk(digest) => Some(digest_u64_at(digest, 3) as usize),
        }
    }

    fn describe(&self, number: usize, name: String) -> Option<ObjectInfo> {
        let trashed = match lock_ignoring_poison(&self.states).get(number)? {
            SyntheticState::Stored => None,
            SyntheticState::Trashed => Some(wall_clock()),
            SyntheticState::Expired => Some(SystemTime::UNIX_EPOCH),
            SyntheticState::Deleted => return None,
        };
        Some(ObjectInfo {
            name,
            size: CHUNK_BYTES as u64,
            modified: SystemTime::UNIX_EPOCH,
            version: ObjectVersion(format!("0x{number:015X}")),
            trashed,
        })
    }

    fn set(&self, name: &str, state: SyntheticState) -> bool {
        let mut states = lock_ignoring_poison(&self.states);
        let slot = self.number(name).and_then(|number| states.get_mut(number));
        slot.map(|slot| *slot = state).is_some()
    }
}

fn unsupported_error(action: &'static str, name: &str) -> BackendError {
    BackendError::new(BackendErrorKind::Other, action, name, "it is made up")
}

impl StoreBackend for SyntheticBackend {
    fn location(&self) -> String {
        "synthetic".to_owned()
    }

    fn stat(&self, name: &str) -> Result<Option<ObjectInfo>, BackendError> {
        let number = self.number(name);
        Ok(number.and_then(|number| self.describe(number, name.to_owned())))
    }

    fn get(&self, name: &str) -> Result<Option<(ObjectInfo, Bytes)>, BackendError> {
        let entry = self.stat(name)?.zip(self.number(name));
        Ok(entry.map(|(info, number)| (info, blob_manifest(number).encode().into())))
    }

    fn get_range(&self, name: &str, _: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        Err(unsupported_error("read", name))
    }

    fn put(&self, name: &str, _: Bytes, _: WriteCondition) -> Result<(), BackendError> {
        Err(unsupported_error("write", name))
    }

    fn append(&self, name: &str, _: u64, _: Bytes) -> Result<u64, BackendError> {
        Err(unsupported_error("append to", name))
    }

    fn touch(&self, name: &str) -> Result<(), BackendError> {
        self.set(name, SyntheticState::Stored);
        Ok(())
    }

    fn trash(&self, name: &str, _: &ObjectVersion, _: SystemTime) -> Result<(), BackendError> {
        self.set(name, SyntheticState::Trashed);
        Ok(())
    }

    fn delete(
        &self,
        objects: &[(String, Option<ObjectVersion>)],
    ) -> Result<Vec<bool>, BackendError> {
        let objects = objects.iter();
        Ok(objects
            .map(|(name, _)| self.set(name, SyntheticState::Deleted))
            .collect())
    }

    fn list(&self, prefix: &str, visit: &mut PageVisitor<'_>) -> Result<(), BackendError> {
        let count = self.manifests.len() * OBJECTS_PER_BLOB;
        let mut objects = (0..count).filter_map(|number| {
            let object = match (number % OBJECTS_PER_BLOB, prefix) {
                (0, "manifests/") => StoreObject::Manifest(blob_manifest(number).digest()),
                (1.., "chunks/") => StoreObject::Chunk(chunk_digest(number)),
                _ => return None,
            };
            self.describe(number, object.name())
        });
        loop {
            let page: Vec<ObjectInfo> = objects.by_ref().take(PAGE_OBJECTS).collect();
            if page.is_empty() || visit(page).is_break() {
                return Ok(());
            }
        }
    }

    fn folders(&self, _: &str) -> Result<Vec<String>, BackendError> {
        Ok(Vec::new())
    }
}
