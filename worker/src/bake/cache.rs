//! The worker's cache of unpacked layers, used as overlay lower directories and to build disks.
//!
//! ```text
//! layers/<manifest>/        the layer's files, owners shifted; appears only when complete
//! ```
//!
//! The cache is never synced. A reboot may leave torn files, so it is emptied after one; a worker
//! crash alone leaves the page cache intact. Layers left by an earlier process are still checked
//! against their index before use. [`LruCache`] enforces a size limit shared with cached disks.
//!
//! Only one thread works on a layer at a time. The thread owns the lock, so it is held until the
//! thread ends, even if the waiting task was cancelled.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, Digest};
use oast_daemon::staging::{StagedPath, remove_if_exists};
use oast_daemon::task::{TaskRegistry, run_holding};
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::manifest::{self, LayerManifestError};
use oast_disk::layer::{
    LayerDamage, LayerIndex, LayerIndexError, LayerRecord, LayerUnpackError, UnpackedLayer,
    read_index, unpack, verify,
};
use oast_disk::lru::{CacheEntryKind, LruCache};
use oast_local_cloud::runtime::LayerSource;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::locks::KeyedLocks;
use relocated::Relocations;
use spares::SpareLayers;

mod relocated;
mod spares;

/// Changes on each boot of the machine.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Stores the id of the boot in which the cache was filled.
const BOOT_FILE: &str = "boot";
/// The trash directory next to the caches.
const GONE: &str = "gone";

/// Why a layer is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum CacheError {
    /// An I/O error on a cache directory or file.
    #[error("cannot {doing} {path}")]
    Io {
        /// The failed operation.
        doing: &'static str,
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
    /// The layer's record.
    #[error(transparent)]
    Manifest(#[from] LayerManifestError),
    /// The layer's index.
    #[error(transparent)]
    Index(#[from] LayerIndexError),
    /// The layer's content.
    #[error(transparent)]
    Unpack(#[from] LayerUnpackError),
    /// A step's output differs from what was packed.
    #[error("the stored layer would differ from the step's output")]
    Damaged(#[from] LayerDamage),
    /// A bug.
    #[error(transparent)]
    Lost(#[from] oast_daemon::task::JobLost),
}

/// The cache.
#[derive(Debug)]
pub struct LayerCache {
    folder: Utf8PathBuf,
    store: ArtifactStore,
    tasks: TaskRegistry,
    host_base: u32,
    lru: Arc<LruCache>,
    /// Entries are not pinned; the disk cache knows whether each still exists.
    known: Mutex<BTreeMap<Digest, UnpackedLayer>>,
    turns: KeyedLocks<Digest>,
    relocations: Relocations,
    spares: SpareLayers,
}

fn io_error_at<'a>(
    doing: &'static str,
    path: &'a Utf8Path,
) -> impl FnOnce(io::Error) -> CacheError + 'a {
    move |err| CacheError::Io {
        doing,
        path: path.to_owned(),
        err,
    }
}

/// The current boot id.
pub(crate) fn current_boot_id() -> String {
    fs::read_to_string(BOOT_ID).unwrap_or_default()
}

/// Opens a cache directory, clearing partial entries and, after a reboot, everything. Entries are
/// quickly moved aside, and [`empty_trash`] deletes them.
pub(crate) fn open_folder(folder: &Utf8Path) -> Result<(), CacheError> {
    use std::os::unix::fs::PermissionsExt;
    fs::create_dir_all(folder).map_err(io_error_at("make", folder))?;
    // A sandbox's mapped root must traverse it to reach the lower directories.
    fs::set_permissions(folder, fs::Permissions::from_mode(0o711))
        .map_err(io_error_at("set the permissions of", folder))?;
    let mark = folder.join(BOOT_FILE);
    let boot = current_boot_id();
    let is_torn = fs::read_to_string(&mark).ok().as_deref() != Some(boot.as_str());
    // Names that start with a dot are a dead worker's drafts or half-deleted entries.
    clear_matching_entries(folder, |name| is_torn || name.starts_with(b"."))?;
    fs::write(&mark, boot).map_err(io_error_at("write", &mark))
}

/// Moves the entries whose names `goes` selects out of a directory.
pub(crate) fn clear_matching_entries(
    folder: &Utf8Path,
    goes: impl Fn(&[u8]) -> bool,
) -> Result<(), CacheError> {
    let trash_dir = folder.with_file_name(GONE);
    for entry in fs::read_dir(folder).map_err(io_error_at("list", folder))? {
        let entry = entry.map_err(io_error_at("list", folder))?;
        if !goes(entry.file_name().as_encoded_bytes()) {
            continue;
        }
        let aside = trash_dir.join(format!("{:016x}", oast_daemon::random::number()));
        fs::create_dir_all(&trash_dir).map_err(io_error_at("make", &trash_dir))?;
        // The rename can fail if the directory is on a separate disk.
        if fs::rename(entry.path(), &aside).is_err() {
            let path = Utf8PathBuf::from(entry.path().to_string_lossy().into_owned());
            remove_if_exists(&path).map_err(io_error_at("remove", &path))?;
        }
    }
    Ok(())
}

/// Deletes the entries that [`open_folder`] and [`clear_matching_entries`] moved out of the directories in `parent`.
/// Blocks until done or until `stop`, which can take minutes if a cache was full.
pub(crate) fn empty_trash(parent: &Utf8Path, stop: &CancellationToken) {
    let trash_dir = parent.join(GONE);
    for entry in trash_dir.read_dir_utf8().into_iter().flatten().flatten() {
        if stop.is_cancelled() {
            return;
        }
        let path = entry.path();
        if let Err(error) = remove_if_exists(path) {
            warn!(%path, %error, "Cannot remove files left by an earlier process; will retry at the next start.");
        }
    }
    // This removes the directory only if it is empty.
    let _ = fs::remove_dir(&trash_dir);
}

/// For test instances. The caller that starts one keeps its layers pinned.
impl LayerSource for LayerCache {
    fn roots(&self, layers: &[String]) -> Result<Vec<Utf8PathBuf>, String> {
        layers.iter().map(|name| self.pinned_root(name)).collect()
    }
}

impl LayerCache {
    /// Opens the cache in `folder`.
    ///
    /// # Errors
    /// The directory cannot be created or emptied.
    pub fn open(
        folder: Utf8PathBuf,
        store: ArtifactStore,
        tasks: TaskRegistry,
        host_base: u32,
        lru: Arc<LruCache>,
    ) -> Result<LayerCache, CacheError> {
        open_folder(&folder)?;
        lru.restore(CacheEntryKind::Layer, &folder)
            .map_err(io_error_at("list", &folder))?;
        Ok(LayerCache {
            folder,
            store,
            tasks,
            host_base,
            lru,
            known: Mutex::default(),
            turns: KeyedLocks::default(),
            relocations: Relocations::default(),
            spares: SpareLayers::default(),
        })
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<Digest, UnpackedLayer>> {
        // Nothing under this lock panics.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a task is waiting for a layer that another task is working on.
    #[cfg(test)]
    pub(super) fn is_awaited(&self) -> bool {
        self.turns.are_awaited()
    }

    /// Keys of the cached layers, which the scheduler uses for locality.
    pub fn keys(&self) -> Vec<Digest> {
        let layers = self.known();
        let here = layers.values().filter(|layer| self.lru.has(&layer.root));
        here.map(|layer| layer.key).collect()
    }

    fn root(&self, manifest: Digest) -> Utf8PathBuf {
        self.folder.join(manifest.to_string())
    }

    /// A layer that this process has unpacked or verified against its index.
    fn get_verified(&self, manifest: Digest) -> Option<UnpackedLayer> {
        let layer = self.known().get(&manifest)?.clone();
        let pin = self.lru.pin(&layer.root)?;
        Some(UnpackedLayer {
            held: Some(pin),
            ..layer
        })
    }

    fn remember(&self, manifest: Digest, layer: &UnpackedLayer) {
        let mut layers = self.known();
        layers.retain(|_, layer| self.lru.has(&layer.root));
        let layer = UnpackedLayer {
            held: None,
            ..layer.clone()
        };
        layers.insert(manifest, layer);
    }

    /// Returns a layer, unpacking it if needed. It stays pinned while the result lives. Concurrent
    /// requests unpack it once.
    pub async fn get(self: &Arc<Self>, manifest: Digest) -> Result<UnpackedLayer, CacheError> {
        if let Some(layer) = self.get_verified(manifest) {
            return Ok(layer);
        }
        let turn = self.turns.take(manifest).await;
        if let Some(layer) = self.get_verified(manifest) {
            return Ok(layer);
        }
        let cache = self.clone();
        let work = move || cache.load(manifest);
        run_holding(turn, self.tasks.blocking("unpack-layer", work)).await?
    }

    fn load(&self, manifest: Digest) -> Result<UnpackedLayer, CacheError> {
        let record = manifest::read_record(&self.store, manifest)?;
        if self.lru.has(&self.root(manifest)) {
            let index = read_index(&self.store, record.index)?.into();
            if let Some(layer) = self.verify_leftover(manifest, &record, &index) {
                return Ok(layer);
            }
        }
        let unpacked_layer = unpack(&self.store, &record, &self.root(manifest), self.host_base)?;
        for entry in unpacked_layer.skipped {
            debug!(
                path = entry.path,
                what = entry.what,
                "An entry was skipped while unpacking a layer."
            );
        }
        let placed = self.lru.place(CacheEntryKind::Layer, unpacked_layer.folder);
        let pin = placed.map_err(io_error_at("cache the layer", &unpacked_layer.layer.root))?;
        let layer = UnpackedLayer {
            held: Some(pin),
            ..unpacked_layer.layer
        };
        self.remember(manifest, &layer);
        Ok(layer)
    }

    /// Verifies a layer left by an earlier process against its index, and discards it if it
    /// differs.
    fn verify_leftover(
        &self,
        manifest: Digest,
        record: &LayerRecord,
        index: &Arc<LayerIndex>,
    ) -> Option<UnpackedLayer> {
        let root = self.root(manifest);
        let pin = self.lru.pin(&root)?;
        if let Err(damage) = verify(&root, index, self.host_base) {
            warn!(layer = %manifest, damage = %error_chain(&damage), "A cached layer is incomplete; unpacking it again.");
            self.lru.discard(&root);
            return None;
        }
        let layer = UnpackedLayer {
            key: record.key,
            content: record.content(),
            index: index.clone(),
            root,
            held: Some(pin),
        };
        self.remember(manifest, &layer);
        Some(layer)
    }

    /// The location of layers pinned by a result of [`Self::get`].
    fn pinned_root(&self, name: &str) -> Result<Utf8PathBuf, String> {
        let manifest = name
            .parse()
            .map_err(|_| format!("{name:?} is not a valid layer address"))?;
        let root = self.root(manifest);
        match self.lru.has(&root) {
            true => Ok(root),
            false => Err(format!("layer {name} is not cached on this worker")),
        }
    }

    /// Moves into the cache the directory that a step has just produced and that was packed as
    /// `record`.
    pub async fn adopt(
        self: &Arc<Self>,
        manifest: Digest,
        record: LayerRecord,
        index: Arc<LayerIndex>,
        folder: Utf8PathBuf,
    ) -> Result<(), CacheError> {
        let turn = self.turns.take(manifest).await;
        let cache = self.clone();
        let work = move || cache.keep(manifest, &record, &index, folder);
        run_holding(turn, self.tasks.blocking("adopt-layer", work)).await?
    }

    fn keep(
        &self,
        manifest: Digest,
        record: &LayerRecord,
        index: &Arc<LayerIndex>,
        folder: Utf8PathBuf,
    ) -> Result<(), CacheError> {
        // The same layer, with the same content, was already built or unpacked.
        if self.get_verified(manifest).is_some()
            || self.verify_leftover(manifest, record, index).is_some()
        {
            return Ok(());
        }
        let root = self.root(manifest);
        let staged_path = StagedPath::from_existing(folder, &root);
        let staged_path = staged_path.verify(|folder| verify(folder, index, self.host_base))?;
        let placed = self.lru.place(CacheEntryKind::Layer, staged_path);
        let pin = placed.map_err(io_error_at("move a layer to", &root))?;
        let layer = UnpackedLayer {
            key: record.key,
            content: record.content(),
            index: index.clone(),
            held: Some(pin),
            root,
        };
        self.remember(manifest, &layer);
        Ok(())
    }
}
