//! Keeps manifests, configurations and layers between pulls.
//!
//! An entry is filed under a scope, which names where it came from. Otherwise a registry could list
//! the digest of another registry's private blob, and the cache would supply its content.
//! An entry is verified whenever it is used, so a damaged one is only fetched again.

use std::fs::{self, File};
use std::io::{self, Seek as _, Write as _};

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::staging::StagedPath;

use crate::digest;
use crate::error::RegistryError;

/// The number of digits of a scope's hash in a file name.
const SCOPE_DIGITS: usize = 32;

/// A folder of verified blobs. Threads and clones may use it at the same time.
#[derive(Clone, Debug)]
pub struct BlobCache {
    folder: Utf8PathBuf,
    bytes_max: u64,
}

/// The place of one blob in the cache.
#[derive(Debug)]
pub(crate) struct BlobSlot {
    path: Utf8PathBuf,
    digest: String,
}

impl BlobCache {
    /// A cache in `folder`, which is created when it is first needed.
    pub fn new(folder: &Utf8Path, bytes_max: u64) -> BlobCache {
        BlobCache {
            folder: folder.to_owned(),
            bytes_max,
        }
    }

    /// Deletes the partial downloads of a killed process. No pull may be running.
    pub fn remove_drafts(folder: &Utf8Path) {
        for entry in folder.read_dir_utf8().into_iter().flatten().flatten() {
            if entry.file_name().starts_with('.') {
                // One that stays only takes space.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    pub(crate) fn slot(&self, scope: &str, digest: &str) -> Result<BlobSlot, RegistryError> {
        let scope = digest::sha256_of(scope.as_bytes());
        let scope = &digest::hex_digits(&scope)?[..SCOPE_DIGITS];
        let name = format!("{scope}-{}", digest::hex_digits(digest)?);
        Ok(BlobSlot {
            path: self.folder.join(name),
            digest: digest.to_owned(),
        })
    }

    /// Removes the least recently used blobs above the size limit. Open files stay readable.
    pub(crate) fn trim(&self) {
        let entries = self.folder.read_dir_utf8().into_iter().flatten().flatten();
        // Drafts are hidden, and belong to the threads that write them.
        let entries = entries.filter(|entry| !entry.file_name().starts_with('.'));
        let blobs = entries.filter_map(|entry| {
            let metadata = entry.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len(), entry.into_path()))
        });
        let mut blobs: Vec<_> = blobs.collect();
        blobs.sort();
        let mut total: u64 = blobs.iter().map(|(_, bytes, _)| bytes).sum();
        for (_, bytes, path) in blobs {
            if total <= self.bytes_max {
                break;
            }
            // Another thread may have removed it.
            let _ = fs::remove_file(path);
            total -= bytes;
        }
    }
}

impl BlobSlot {
    /// The blob, if it is here and intact.
    pub(crate) fn open(&self) -> Option<File> {
        let mut file = File::open(&self.path).ok()?;
        if digest::of_stream(&file).ok()? != self.digest {
            return None;
        }
        // This marks it as recently used. Without the mark it is only evicted sooner.
        let now = rustix::fs::Timespec {
            tv_sec: 0,
            tv_nsec: rustix::fs::UTIME_NOW,
        };
        let times = rustix::fs::Timestamps {
            last_access: now,
            last_modification: now,
        };
        let _ = rustix::fs::futimens(&file, &times);
        file.rewind().ok()?;
        Some(file)
    }

    /// Stores a small blob that the caller has verified.
    pub(crate) fn store(&self, bytes: &[u8]) -> Result<(), RegistryError> {
        let writing = |file: &mut File| file.write_all(bytes).map_err(|err| self.error(err));
        self.fill(writing).map(drop)
    }

    /// Stores what `write` produces, unless it fails. It must verify the content.
    pub(crate) fn fill(
        &self,
        write: impl FnOnce(&mut File) -> Result<(), RegistryError>,
    ) -> Result<File, RegistryError> {
        let draft = StagedPath::of(&self.path);
        let folder = self.path.parent().map_or(Ok(()), fs::create_dir_all);
        let file = folder.and_then(|()| File::create_new(draft.path()));
        let mut file = file.map_err(|err| self.error(err))?;
        let mut verified = draft.verify(|_| write(&mut file))?;
        let placed = verified.place().and_then(|()| file.rewind());
        placed.map_err(|err| self.error(err))?;
        Ok(file)
    }

    pub(crate) fn error(&self, err: io::Error) -> RegistryError {
        let path = self.path.clone();
        RegistryError::Cache { path, err }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_least_recently_used_blob_is_evicted_and_a_damaged_one_is_a_miss() {
        let folder = tempfile::tempdir().unwrap();
        let cache = BlobCache::new(Utf8Path::from_path(folder.path()).unwrap(), 8);
        let [first, second, third] = [b"1111", b"2222", b"3333"].map(|bytes| {
            let slot = cache.slot("hub", &digest::sha256_of(bytes)).unwrap();
            slot.store(bytes).unwrap();
            slot
        });
        for slot in [&first, &second] {
            let file = File::open(&slot.path).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        assert!(first.open().is_some());
        cache.trim();
        assert_eq!(
            [&first, &second, &third].map(|slot| slot.open().is_some()),
            [true, false, true]
        );
        assert!(cache.slot("other", &first.digest).unwrap().open().is_none());
        fs::write(&third.path, b"3334").unwrap();
        assert!(third.open().is_none());
    }
}
