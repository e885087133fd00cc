//! Layers of images as folders: unpacked from the farm's artifact store once, shared by all
//! instances as overlay lowers.
//!
//! The directories are a cache. They are not synced, so the cache is cleared after a host reboot.
//! Layers left by an earlier process are verified against their index before first use. The cache
//! keeps a copy of each index, so that a cached layer never needs the store.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest};
use oast_daemon::staging::{hide_for_removal, remove_if_exists};
use oast_disk::layer::manifest::{self, LayerManifestError};
use oast_disk::layer::{self, LayerUnpackError, StagedLayer};

use super::artifacts::FarmArtifacts;
use super::runtime::LayerSource;

/// The file that records the host boot during which the cache was filled.
const BOOT_FILE: &str = "boot";
/// The directory with the copies of the indexes.
const INDEXES: &str = "indexes";
/// Maximum size of an index that is copied.
const INDEX_BYTES_MAX: u64 = 256 << 20;
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Why a layer is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The reference is not a digest.
    #[error("{0:?} is not a layer manifest digest")]
    Digest(String),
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
    store: ArtifactStore,
    /// Redirects `store` when the farm moves to an account.
    farm: Option<FarmArtifacts>,
    indexes: ArtifactStore,
    folder: Utf8PathBuf,
    host_base: u32,
    /// One lock per layer, so that two instances do not unpack the same one. Its value records
    /// whether this process knows that the layer is complete.
    busy: Mutex<BTreeMap<String, Arc<Mutex<bool>>>>,
}

impl StoreLayers {
    /// Opens the cache in `folder`. Owners of unpacked files are `host_base` + id.
    ///
    /// # Errors
    /// The directory cannot be created, or an outdated cache cannot be removed.
    pub fn open(
        store: ArtifactStore,
        folder: &Utf8Path,
        host_base: u32,
    ) -> io::Result<StoreLayers> {
        let stamp = format!("{} {host_base}\n", fs::read_to_string(BOOT_ID)?.trim());
        if fs::read_to_string(folder.join(BOOT_FILE)).ok().as_ref() != Some(&stamp) {
            match fs::remove_dir_all(folder) {
                Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
                _ => {}
            }
            fs::create_dir_all(folder)?;
            fs::write(folder.join(BOOT_FILE), stamp)?;
        }
        for entry in folder.read_dir_utf8()? {
            let entry = entry?;
            if entry.file_name().starts_with('.') {
                // A staging directory left by a process that died.
                remove_if_exists(entry.path())?;
            }
        }
        Ok(StoreLayers {
            store,
            farm: None,
            indexes: ArtifactStore::open(&folder.join(INDEXES)).map_err(io::Error::other)?,
            folder: folder.to_owned(),
            host_base,
            busy: Mutex::default(),
        })
    }

    /// Follows a migration of the store, which must be that of `farm`.
    #[must_use]
    pub fn following(mut self, farm: FarmArtifacts) -> StoreLayers {
        self.farm = Some(farm);
        self
    }

    fn root(&self, digest: &str) -> Result<Utf8PathBuf, LayerError> {
        let lock = {
            let mut busy = self.busy.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(busy.entry(digest.to_owned()).or_default())
        };
        let mut is_whole = lock.lock().unwrap_or_else(PoisonError::into_inner);
        // Validate the digest, which is hexadecimal, before using it as a file name.
        let address: Digest = digest
            .parse()
            .map_err(|_| LayerError::Digest(digest.to_owned()))?;
        let root = self.folder.join(digest);
        if root.exists() && (*is_whole || self.matches_own_index(digest, &root)) {
            *is_whole = true;
            return Ok(root);
        }
        if let Some(Err(err)) = self.farm.as_ref().map(FarmArtifacts::follow) {
            tracing::warn!(error = %oast_daemon::telemetry::error_chain(&err), "The store has \
                moved; still reading from the old directory.");
        }
        let record =
            manifest::read_record(&self.store, address).map_err(|err| LayerError::Manifest {
                digest: digest.to_owned(),
                err: Box::new(err),
            })?;
        if let Err(err) = self.copy_index(digest, record.index) {
            tracing::warn!(digest, %err, "After a restart, this layer must be fetched from the \
                store again.");
        }
        if root.exists() {
            let left = layer::read_index(&self.store, record.index)
                .map_err(LayerUnpackError::from)
                .and_then(|index| {
                    layer::verify(&root, &index, self.host_base).map_err(LayerUnpackError::from)
                });
            match left {
                Ok(()) => {
                    *is_whole = true;
                    return Ok(root);
                }
                Err(err) => {
                    tracing::warn!(digest, error = %oast_daemon::telemetry::error_chain(&err), "A cached layer is incomplete; unpacking it again.");
                    // If anything remains, unpacking the new copy fails and reports it.
                    let _ = hide_for_removal(&root).and_then(|gone| remove_if_exists(&gone));
                }
            }
        }
        let unpacked = layer::unpack(&self.store, &record, &root, self.host_base);
        let placed = unpacked.and_then(StagedLayer::place);
        let (_, skipped) = placed.map_err(|err| LayerError::Unpack {
            digest: digest.to_owned(),
            err: Box::new(err),
        })?;
        for what in skipped {
            tracing::debug!(digest, path = %what.path, what = what.what, "Part of a layer was skipped.");
        }
        *is_whole = true;
        Ok(root)
    }

    fn copy_index(&self, layer: &str, index: Digest) -> io::Result<()> {
        let bytes = self.store.read_blob(index, INDEX_BYTES_MAX);
        let copy = bytes.and_then(|bytes| self.indexes.put_bytes(&bytes));
        let copy = copy.map_err(io::Error::other)?.blob;
        fs::write(self.indexes.root().join(layer), copy.to_string())
    }

    fn matches_own_index(&self, layer: &str, root: &Utf8Path) -> bool {
        let copy = fs::read_to_string(self.indexes.root().join(layer));
        let copy = copy.ok().and_then(|text| text.parse().ok());
        let index = copy.and_then(|copy| layer::read_index(&self.indexes, copy).ok());
        index.is_some_and(|index| layer::verify(root, &index, self.host_base).is_ok())
    }
}

impl LayerSource for StoreLayers {
    fn roots(&self, layers: &[String]) -> Result<Vec<Utf8PathBuf>, String> {
        let root = |digest: &String| self.root(digest);
        let roots: Result<Vec<_>, LayerError> = layers.iter().map(root).collect();
        roots.map_err(|err| oast_daemon::telemetry::error_chain(&err).to_string())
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
mod tests {
    use super::*;
    use oast_disk::layer::{PackOptions, pack};

    #[test]
    fn a_layer_that_lost_files_is_unpacked_anew_at_the_next_start() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root.join("store")).unwrap();
        fs::create_dir_all(root.join("made/etc")).unwrap();
        fs::write(root.join("made/etc/hosts"), "x").unwrap();
        let options = PackOptions {
            key: Digest::of(b"step"),
            parent: None,
            host_base: rustix::process::geteuid().as_raw(),
            since: None,
        };
        let (record, _) = pack(&store, &root.join("made"), &options).unwrap();
        let address = manifest::store_record(&store, &record).unwrap().to_string();
        let place = root.join("layers");
        let open = || StoreLayers::open(store.clone(), &place, options.host_base).unwrap();
        let hosts = open().root(&address).unwrap().join("etc/hosts");
        fs::remove_file(&hosts).unwrap();
        fs::create_dir(place.join(".half.draft-1")).unwrap();
        assert_eq!(open().root(&address).unwrap(), place.join(&address));
        assert!(hosts.exists());
        let left = place.read_dir_utf8().unwrap().count();
        assert_eq!(left, 3, "the layer, its index and the mark of the boot");

        fs::remove_dir_all(root.join("store")).unwrap();
        assert!(
            open().root(&address).is_ok(),
            "a cached layer needs no store"
        );
    }
}
