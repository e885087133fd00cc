//! What was found in each layer, so that a rebake reads only its new layers.
//!
//! An entry is one small JSON file. It is only an optimization: one that is missing, torn or cannot be
//! written is computed again. Entries outlive unpacked layers, and are limited by their number.

use std::fs::{self, File};
use std::io;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_attest::inventory::FINDINGS_VERSION;
use rustix::fs::{Timespec, Timestamps, UTIME_NOW};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::warn;

/// Above this number of entries, the least recently used half is removed.
const ENTRIES_MAX: usize = 2000;

/// The findings of layers, by their content.
#[derive(Debug)]
pub struct FindingCache {
    folder: Utf8PathBuf,
}

impl FindingCache {
    /// The directory is created with the first entry.
    pub fn new(folder: Utf8PathBuf) -> FindingCache {
        FindingCache { folder }
    }

    /// The value of this kind for a layer's content.
    pub(super) fn get_or_compute<T: Serialize + DeserializeOwned, E>(
        &self,
        kind: &str,
        content: Digest,
        compute: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let path = self
            .folder
            .join(format!("{content}.{kind}-{FINDINGS_VERSION}"));
        let bytes = fs::read(&path).ok();
        if let Some(value) = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
            // Without this, the entry is only removed earlier.
            let _ = touch_file(&path);
            return Ok(value);
        }
        let value = compute()?;
        let bytes = serde_json::to_vec(&value).expect("findings have text keys only");
        if let Err(err) = self.insert(&path, &bytes) {
            warn!(%path, error = %err, "Cannot cache a layer's packages.");
        }
        Ok(value)
    }

    fn insert(&self, path: &Utf8Path, bytes: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        fs::write(path, bytes)?;
        let mut entries: Vec<fs::DirEntry> = fs::read_dir(&self.folder)?.flatten().collect();
        if entries.len() > ENTRIES_MAX {
            entries
                .sort_by_cached_key(|entry| entry.metadata().and_then(|one| one.modified()).ok());
            for entry in &entries[..entries.len() / 2] {
                // Another bake may have removed it.
                let _ = fs::remove_file(entry.path());
            }
        }
        Ok(())
    }
}

fn touch_file(path: &Utf8Path) -> io::Result<()> {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    };
    let times = Timestamps {
        last_access: now,
        last_modification: now,
    };
    Ok(rustix::fs::futimens(File::open(path)?, &times)?)
}
