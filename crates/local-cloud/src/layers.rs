//! Layers of images as folders: unpacked from the farm's artifact store once, shared by all
//! instances as overlay lowers.
//!
//! ```text
//! DIGEST/                  the layer's files
//! records/DIGEST.index     a copy of its index, so that a cached layer never needs the store
//! records/DIGEST.synced    the files are on the disk, and outlast a reboot of the host
//! boot                     the host's boot during which the other layers were unpacked
//! ```
//!
//! Layers left by an earlier process are verified against their index before first use. Syncing and
//! removal happen in the background, in [`upkeep`].

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest};
use oast_daemon::staging::{StagedPath, hide_for_removal, remove_if_exists};
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::manifest::{self, LayerManifestError};
use oast_disk::layer::{self, LayerUnpackError, StagedLayer};

use super::artifacts::{FarmArtifacts, FarmArtifactsError};
use super::runtime::LayerSource;

pub mod upkeep;

const BOOT_FILE: &str = "boot";
const RECORDS: &str = "records";
/// Maximum size of an index that is copied.
const INDEX_BYTES_MAX: u64 = 256 << 20;
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Why a layer is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The reference is not a digest.
    #[error("{0:?} is not a layer manifest digest")]
    Digest(String),
    /// The layer is not cached, and the store cannot be opened.
    #[error("cannot open the artifact store")]
    Store(#[from] FarmArtifactsError),
    /// The manifest cannot be read.
    #[error("cannot read layer manifest {digest}")]
    Manifest {
        /// The manifest.
        digest: String,
        /// The cause.
        #[source]
        err: Box<LayerManifestError>,
    },
    /// The contents could not be unpacked.
    #[error("cannot unpack layer {digest}")]
    Unpack {
        /// The manifest.
        digest: String,
        /// The cause.
        #[source]
        err: Box<LayerUnpackError>,
    },
}

/// Unpacked layers of an artifact store.
#[derive(Debug)]
pub struct StoreLayers {
    farm: FarmArtifacts,
    folder: Utf8PathBuf,
    host_base: u32,
    /// One lock per layer, so that two instances do not unpack the same one.
    states: Mutex<BTreeMap<String, Arc<Mutex<CachedLayer>>>>,
}

#[derive(Debug, Default)]
struct CachedLayer {
    /// Whether this process knows that the layer is complete.
    is_whole: bool,
    /// The rounds of upkeep since it was last needed.
    idle_rounds: u32,
}

impl StoreLayers {
    /// Opens the cache in `folder`. Owners of unpacked files are `host_base` + id.
    ///
    /// # Errors
    /// The directory cannot be created, or an outdated cache cannot be removed.
    pub fn open(
        farm: impl Into<FarmArtifacts>,
        folder: &Utf8Path,
        host_base: u32,
    ) -> io::Result<StoreLayers> {
        let layers = StoreLayers {
            farm: farm.into(),
            folder: folder.to_owned(),
            host_base,
            states: Mutex::default(),
        };
        let stamp = format!("{} {host_base}\n", fs::read_to_string(BOOT_ID)?.trim());
        let before = fs::read_to_string(folder.join(BOOT_FILE)).unwrap_or_default();
        if !before.ends_with(&format!(" {host_base}\n")) {
            remove_if_exists(folder)?;
        }
        fs::create_dir_all(folder.join(RECORDS))?;
        for entry in folder.read_dir_utf8()? {
            let entry = entry?;
            let name = entry.file_name();
            if name.parse::<Digest>().is_ok() {
                // A power cut may have left a file with its size but without its data.
                if before != stamp && !layers.synced_mark(name).exists() {
                    layers.remove(name)?;
                }
            } else if ![BOOT_FILE, RECORDS].contains(&name) {
                remove_if_exists(entry.path())?;
            }
        }
        if before != stamp {
            // The removals must be on the disk before the stamp is.
            fs::File::open(folder)?.sync_all()?;
            let draft = StagedPath::of(&folder.join(BOOT_FILE));
            draft
                .verify(|path| fs::write(path, stamp))?
                .place_durably()?;
        }
        Ok(layers)
    }

    fn index_copy(&self, digest: &str) -> Utf8PathBuf {
        self.folder.join(RECORDS).join(format!("{digest}.index"))
    }

    fn synced_mark(&self, digest: &str) -> Utf8PathBuf {
        self.folder.join(RECORDS).join(format!("{digest}.synced"))
    }

    fn state(&self, digest: &str) -> Arc<Mutex<CachedLayer>> {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(states.entry(digest.to_owned()).or_default())
    }

    /// Removes the mark first and for good, so that it never vouches for a later copy.
    fn remove(&self, digest: &str) -> io::Result<()> {
        if self.synced_mark(digest).exists() {
            fs::remove_file(self.synced_mark(digest))?;
            fs::File::open(self.folder.join(RECORDS))?.sync_all()?;
        }
        remove_if_exists(&self.index_copy(digest))?;
        let root = self.folder.join(digest);
        match root.exists() {
            true => remove_if_exists(&hide_for_removal(&root)?),
            false => Ok(()),
        }
    }

    fn root(&self, digest: &str) -> Result<Utf8PathBuf, LayerError> {
        // Validate the digest, which is hexadecimal, before using it as a file name.
        let address: Digest = digest
            .parse()
            .map_err(|_| LayerError::Digest(digest.to_owned()))?;
        let state = self.state(digest);
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        state.idle_rounds = 0;
        let root = self.folder.join(digest);
        if !root.exists() || !(state.is_whole || self.matches_own_index(address)) {
            state.is_whole = false;
            self.fetch(address, &root)?;
        }
        state.is_whole = true;
        Ok(root)
    }

    fn fetch(&self, address: Digest, root: &Utf8Path) -> Result<(), LayerError> {
        let (store, digest) = (self.farm.store()?, address.to_string());
        let record =
            manifest::read_record(&store, address).map_err(|err| LayerError::Manifest {
                digest: digest.clone(),
                err: Box::new(err),
            })?;
        let keep_index = || {
            if let Err(err) = self.copy_index(&store, &digest, record.index) {
                tracing::warn!(digest, %err, "After a restart, this layer must be fetched from the \
                    store again.");
            }
        };
        if root.exists() {
            // Only the copy of its index may be missing.
            keep_index();
            if self.matches_own_index(address) {
                return Ok(());
            }
            tracing::warn!(digest, "A cached layer is incomplete; unpacking it again.");
        }
        // If anything remains, unpacking the new copy fails and reports it.
        let _ = self.remove(&digest);
        let unpacked = layer::unpack(&store, &record, root, self.host_base);
        let placed = unpacked.and_then(StagedLayer::place);
        let (_, skipped) = placed.map_err(|err| LayerError::Unpack {
            digest: digest.clone(),
            err: Box::new(err),
        })?;
        for what in skipped {
            tracing::debug!(digest, path = %what.path, what = what.what, "Part of a layer was skipped.");
        }
        keep_index();
        Ok(())
    }

    fn copy_index(&self, store: &ArtifactStore, layer: &str, index: Digest) -> io::Result<()> {
        let bytes = store.read_blob(index, INDEX_BYTES_MAX);
        fs::write(self.index_copy(layer), bytes.map_err(io::Error::other)?)
    }

    fn matches_own_index(&self, address: Digest) -> bool {
        let digest = address.to_string();
        let bytes = fs::read(self.index_copy(&digest)).unwrap_or_default();
        let root = self.folder.join(&digest);
        layer::parse_index(&bytes, address)
            .is_ok_and(|index| layer::verify(&root, &index, self.host_base).is_ok())
    }
}

impl LayerSource for StoreLayers {
    fn roots(&self, layers: &[String]) -> Result<Vec<Utf8PathBuf>, String> {
        let root = |digest: &String| self.root(digest);
        let roots: Result<Vec<_>, LayerError> = layers.iter().map(root).collect();
        roots.map_err(|err| error_chain(&err).to_string())
    }
}

/// Folders that hold the trees already: `layers` are names below `folder`. For images that were
/// not baked by the farm, and for tests.
#[derive(Debug)]
pub struct PlainFolders(pub Utf8PathBuf);

impl LayerSource for PlainFolders {
    fn roots(&self, layers: &[String]) -> Result<Vec<Utf8PathBuf>, String> {
        let find = |name: &String| {
            let root = self.0.join(name);
            if root.is_dir() {
                Ok(root)
            } else {
                Err(format!("{root} is not a directory"))
            }
        };
        layers.iter().map(find).collect()
    }
}

#[cfg(test)]
mod tests;
