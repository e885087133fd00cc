//! Where a store's objects are, and how that changes while the store is in use.
//!
//! All clones of a handle share one current placement. A call that takes several steps pins it, so
//! that a blob's chunks and its manifest go to the same backend.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use camino::{Utf8Path, Utf8PathBuf};

use super::cache::CacheState;
use super::presence::KnownChunks;
use super::read_cache::ReadCache;
use super::{ArtifactStore, StoreError, SweepStats, sweep_folder};
use crate::backend::files::make_folder;
use crate::backend::{DirectoryBackend, StoreBackend, wall_clock};
use crate::object::TEMPORARY;
use crate::parallel::{PARALLEL_REQUESTS, lock_ignoring_poison};
use crate::remote::RemoteStore;

/// The default size of the read cache.
const CACHE_BYTES: u64 = 1 << 30;
/// The age at which staged files are those of a dead process. No upload takes longer.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// A process's own directory, for staging and for a cache of chunks. A store in a directory needs
/// none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalSpace {
    pub folder: Utf8PathBuf,
    /// The most bytes in the cache.
    pub cache_bytes: u64,
}

impl LocalSpace {
    /// With a cache of the default size.
    pub fn new(folder: impl Into<Utf8PathBuf>) -> Self {
        Self {
            folder: folder.into(),
            cache_bytes: CACHE_BYTES,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Placement {
    pub(crate) backend: Arc<dyn StoreBackend>,
    /// The backend's directory, or else the local one.
    pub(crate) root: Utf8PathBuf,
    /// The farm's store, when the directory is a cache of it.
    pub(crate) upstream: Option<Arc<dyn RemoteStore>>,
    /// Unused without `upstream`.
    pub(super) transfers: CacheState,
    /// Present unless the backend is a directory.
    pub(super) caches: Option<RequestCaches>,
}

/// What saves requests to a backend that is not a directory.
#[derive(Debug)]
pub(super) struct RequestCaches {
    pub(super) chunks: ReadCache,
    pub(super) known: KnownChunks,
    /// The most chunks seen on one page of a listing, which predicts the cost of the next.
    pub(super) longest_page: AtomicUsize,
}

impl Placement {
    pub(super) fn of_folder(root: &Utf8Path, upstream: Option<Arc<dyn RemoteStore>>) -> Self {
        Self {
            backend: Arc::new(DirectoryBackend::new(root)),
            root: root.to_owned(),
            upstream,
            transfers: CacheState::default(),
            caches: None,
        }
    }

    fn of_backend(backend: Arc<dyn StoreBackend>, local: &LocalSpace) -> Result<Self, StoreError> {
        let (root, caches) = match backend.folder() {
            Some(folder) => (folder.to_owned(), None),
            None => {
                let staging = local.folder.join(TEMPORARY);
                make_folder(&staging)?;
                // Only the leader sweeps regularly, and this folder is not shared.
                sweep_folder(
                    &staging,
                    wall_clock(),
                    ABANDONED_AFTER,
                    &mut SweepStats::default(),
                )?;
                let caches = RequestCaches {
                    chunks: ReadCache::open(local.folder.join("cache"), local.cache_bytes)?,
                    known: KnownChunks::default(),
                    longest_page: AtomicUsize::new(0),
                };
                (local.folder.clone(), Some(caches))
            }
        };
        Ok(Self {
            backend,
            root,
            upstream: None,
            transfers: CacheState::default(),
            caches,
        })
    }

    /// Whether the objects are the files below `root`.
    pub(crate) fn is_folder(&self) -> bool {
        self.caches.is_none()
    }

    /// How many small calls are worth making at once.
    pub(crate) fn threads(&self) -> usize {
        if self.is_folder() {
            1
        } else {
            PARALLEL_REQUESTS
        }
    }
}

/// The state that the clones of a handle share.
#[derive(Debug)]
pub(super) struct SharedPlacement {
    first_root: Utf8PathBuf,
    /// The placement, and its root if that is not the first.
    current: Mutex<(Arc<Placement>, Option<&'static Utf8Path>)>,
}

/// The backend that a store used before [`ArtifactStore::replace_backend`].
#[derive(Clone, Debug)]
pub struct ReplacedBackend(Weak<Placement>);

impl ReplacedBackend {
    /// Whether a call or a log writer that began before the replacement is still running.
    pub fn is_in_use(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl ArtifactStore {
    /// Returns a writable handle on any backend, without a request to it.
    ///
    /// # Errors
    /// The local directory cannot be written.
    pub fn on_backend(
        backend: Arc<dyn StoreBackend>,
        local: &LocalSpace,
    ) -> Result<Self, StoreError> {
        Placement::of_backend(backend, local).map(Self::handle)
    }

    pub(super) fn handle(placement: Placement) -> Self {
        Self {
            shared: Arc::new(SharedPlacement {
                first_root: placement.root.clone(),
                current: Mutex::new((Arc::new(placement), None)),
            }),
            pin: None,
            shipment: None,
            writable: true,
            around_reads: |read| read(),
            collection_guard: None,
        }
    }

    /// Makes reads leave the store unchanged: they neither restore nor quarantine objects.
    #[must_use]
    pub fn read_only(mut self) -> Self {
        self.writable = false;
        self
    }

    /// The current backend.
    pub fn backend(&self) -> Arc<dyn StoreBackend> {
        Arc::clone(&self.placement().backend)
    }

    /// The store's directory, or the local one if the backend is not a directory. Its `tmp/` is for
    /// staging.
    pub fn root(&self) -> &Utf8Path {
        match &self.pin {
            Some(pinned) => &pinned.root,
            None => {
                (lock_ignoring_poison(&self.shared.current).1).unwrap_or(&self.shared.first_root)
            }
        }
    }

    /// Switches all clones of this handle to another backend. Running calls finish on the old one.
    ///
    /// # Errors
    /// The local directory cannot be written.
    pub fn replace_backend(
        &self,
        backend: Arc<dyn StoreBackend>,
        local: &LocalSpace,
    ) -> Result<ReplacedBackend, StoreError> {
        Ok(self.replace(Placement::of_backend(backend, local)?))
    }

    pub(super) fn replace(&self, placement: Placement) -> ReplacedBackend {
        // Callers may still borrow an earlier root. A process moves its store only a few times.
        let root = (placement.root != self.shared.first_root)
            .then(|| &*Box::leak(placement.root.clone().into_boxed_path()));
        let mut current = lock_ignoring_poison(&self.shared.current);
        let (old, _) = std::mem::replace(&mut *current, (Arc::new(placement), root));
        ReplacedBackend(Arc::downgrade(&old))
    }

    pub(crate) fn placement(&self) -> Arc<Placement> {
        let pinned = self.pin.clone();
        pinned.unwrap_or_else(|| Arc::clone(&lock_ignoring_poison(&self.shared.current).0))
    }

    /// A handle that stays on the current placement.
    #[must_use]
    pub fn pinned(&self) -> Self {
        Self {
            pin: Some(self.placement()),
            ..self.clone()
        }
    }
}
