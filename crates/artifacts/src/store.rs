//! The store's handle, its layout, and cleanup of temporary files.
//!
//! ```text
//! <root>/chunks/<h>/<digest>               at most 1 MiB, compressed if worthwhile (chunk.rs)
//! <root>/manifests/<digest>                the chunk list of one blob (manifest.rs)
//! <root>/logs/<run>/<task>/<attempt>.log   append-only records of one attempt (logs.rs)
//! <root>/azure/debts/<name>.json           notes shared between workers (notes.rs)
//! <root>/uploads/<tree>.<team>             who may run an uploaded tree (uploads.rs)
//! <root>/store-id                          the id that the farm's ledger records
//! <root>/tmp/                              files being written; swept by age
//! <root>/corrupt/                          chunks that failed verification, kept for diagnosis
//! <root>/trash/                            unreferenced objects in quarantine (collect.rs)
//! ```
//!
//! A storage account has the same names, but `tmp/` is local, the trash is a mark (backend.rs), and
//! there are also `log-parts/` (backend/split_logs.rs) and `collection` (presence.rs).
//!
//! A blob's manifest is written after its chunks are durable, so a blob whose manifest exists is
//! readable after any crash.

mod batch;
mod cache;
mod chunk;
mod collect;
mod mark;
mod placement;
mod presence;
mod read;
mod read_cache;
mod receive;
mod requests;
mod uploads;

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use camino::{Utf8Path, Utf8PathBuf};
use oast_types::digest::Digest;

pub(crate) use batch::{ChunkBatch, write_atomically};
pub use collect::{CollectionGuard, CollectionStats, PurgeStats};
pub use mark::find_addresses;
pub(crate) use placement::Placement;
pub use placement::{LocalSpace, ReplacedBackend};
pub(crate) use requests::UNASKED_BYTES;

use self::cache::Shipment;
use self::placement::SharedPlacement;
use crate::backend::files::{make_folder, unique_name};
use crate::backend::{BackendError, BackendErrorKind, WriteCondition, delete_all, list_all};
pub use crate::object::StoreObject;
use crate::object::{CHUNKS, CORRUPT, LOGS, MANIFESTS, REVOKED, TEMPORARY, TRASH, UPLOADS};
use crate::parallel::{PARALLEL_REQUESTS, map_on_threads};
use crate::remote::{RemoteBlobStatus, RemoteStore, RemoteStoreError};

/// One hex digit of fan-out. A put syncs every folder it renamed into, so few folders make cheap
/// puts; sixteen of 60,000 entries each are a terabyte of chunks.
const SHARDS: &[u8; 16] = b"0123456789abcdef";

/// A store error. Every variant names the path and suggests a fix.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "no space left for {path}; free up space on that file system or move the artifact store"
    )]
    NoSpace { path: Utf8PathBuf },
    #[error(
        "{path} cannot be written; give this user write access to the artifact store or mount it writable"
    )]
    NotWritable {
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
    #[error(
        "{what} {digest} is not in the artifact store ({path}); either it was removed or this is \
         the wrong store: recreate it or configure the correct store"
    )]
    Missing {
        what: &'static str,
        digest: Digest,
        path: Utf8PathBuf,
    },
    #[error("{what} {digest} is damaged: {reason} ({path}); {remedy}")]
    Corrupt {
        what: &'static str,
        digest: Digest,
        path: Utf8PathBuf,
        reason: String,
        remedy: &'static str,
    },
    #[error("the farm's store failed to {action} {object}")]
    Upstream {
        action: &'static str,
        object: String,
        #[source]
        err: RemoteStoreError,
    },
    #[error("{digest} has {len} bytes, which exceeds the limit of {limit} for a single read")]
    TooLarge {
        digest: Digest,
        len: u64,
        limit: u64,
    },
    #[error("the artifact store failed")]
    Backend(#[source] BackendError),
    #[error(
        "the artifact store is being migrated; run garbage collection after the migration ends"
    )]
    Migrating,
}

impl From<BackendError> for StoreError {
    fn from(err: BackendError) -> Self {
        match err.kind {
            BackendErrorKind::Full => Self::NoSpace {
                path: err.place.into(),
            },
            // Only a file system's errors have a number.
            _ if err.err.raw_os_error().is_some() => Self::io(err.action, err.place, err.err),
            _ => Self::Backend(err),
        }
    }
}

impl StoreError {
    /// Classifies an I/O error by how the user can fix it.
    pub fn io(action: &'static str, path: impl Into<Utf8PathBuf>, err: io::Error) -> Self {
        let path = path.into();
        match err.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace { path },
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
                if action != "read" && action != "open" =>
            {
                Self::NotWritable { path, err }
            }
            _ => Self::Io { action, path, err },
        }
    }

    /// Whether the backend did not answer, so that the same call may succeed later.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Backend(err) if err.kind == BackendErrorKind::Unreachable)
    }

    pub(crate) fn upstream(
        action: &'static str,
        object: &StoreObject,
        err: RemoteStoreError,
    ) -> Self {
        let object = object.to_string();
        Self::Upstream {
            action,
            object,
            err,
        }
    }
}

/// A handle to the artifact store. Cheap to clone; any number of handles and processes may use one
/// store.
#[derive(Debug, Clone)]
pub struct ArtifactStore {
    shared: Arc<SharedPlacement>,
    /// The placement that this handle keeps, also if the shared one is replaced.
    pin: Option<Arc<Placement>>,
    /// The puts of [`ArtifactStore::put_together`].
    shipment: Option<Arc<Mutex<Shipment>>>,
    writable: bool,
    around_reads: ReadWrapper,
    collection_guard: Option<Arc<dyn CollectionGuard>>,
}

/// Calls its argument exactly once.
pub type ReadWrapper = fn(&mut dyn FnMut());

/// What [`ArtifactStore::sweep`] removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SweepStats {
    pub files: u64,
    pub bytes: u64,
}

impl ArtifactStore {
    /// Opens the store for reading and writing, creating any missing directories.
    pub fn open(root: &Utf8Path) -> Result<Self, StoreError> {
        Self::open_with(root, None)
    }

    fn open_with(
        root: &Utf8Path,
        upstream: Option<Arc<dyn RemoteStore>>,
    ) -> Result<Self, StoreError> {
        let store = Self::handle(Placement::of_folder(root, upstream));
        store.create_layout()?;
        Ok(store)
    }

    /// Returns a writable handle without touching the directory, which may be unavailable. Writes
    /// need [`ArtifactStore::create_layout`].
    pub fn attach(root: &Utf8Path) -> Result<Self, StoreError> {
        Ok(Self::handle(Placement::of_folder(root, None)))
    }

    /// Creates any missing directories.
    pub fn create_layout(&self) -> Result<(), StoreError> {
        let placement = self.placement();
        let root = &placement.root;
        if !placement.is_folder() {
            return Ok(make_folder(&root.join(TEMPORARY))?);
        }
        for folder in [MANIFESTS, LOGS, TEMPORARY, CORRUPT, REVOKED, TRASH, UPLOADS] {
            make_folder(&root.join(folder))?;
        }
        for shard in SHARDS {
            make_folder(&root.join(CHUNKS).join(char::from(*shard).to_string()))?;
        }
        Ok(())
    }

    /// Opens an existing store for reading only, as the local cloud does.
    pub fn open_read_only(root: &Utf8Path) -> Result<Self, StoreError> {
        let chunks = root.join(CHUNKS);
        fs::metadata(&chunks).map_err(|err| StoreError::io("open", &chunks, err))?;
        Ok(Self::attach(root)?.read_only())
    }

    /// Runs every lookup and read of an object inside `wrapper`. A process that reads small records
    /// from async code uses it to keep a hanging store from stopping its other tasks.
    #[must_use]
    pub fn with_read_wrapper(mut self, wrapper: ReadWrapper) -> Self {
        self.around_reads = wrapper;
        self
    }

    fn wrapped<T>(&self, read: impl Fn() -> T) -> T {
        let mut result = None;
        (self.around_reads)(&mut || result = Some(read()));
        result.expect("the wrapper calls its argument")
    }

    /// Whether an object exists outside the trash.
    fn exists(&self, name: &str) -> Result<bool, StoreError> {
        let object_info = self.backend().stat(name)?;
        Ok(object_info.is_some_and(|info| info.trashed.is_none()))
    }

    /// Whether the store has the manifest of this blob. A blob with a manifest has all its chunks.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn try_has(&self, blob: Digest) -> Result<bool, StoreError> {
        let name = StoreObject::Manifest(blob).name();
        self.wrapped(|| Ok(self.exists(&name)? || self.upstream_status(blob).stored))
    }

    /// As [`Self::try_has`], for a caller that can make the blob again: an error counts as absence.
    pub fn has(&self, blob: Digest) -> bool {
        self.try_has(blob).unwrap_or(false)
    }

    /// Durably and permanently marks a blob as revoked. Its bytes stay available to running
    /// instances, but nothing new is built from it.
    pub fn revoke(&self, blob: Digest, why: &str) -> Result<(), StoreError> {
        let (store, name) = (self.pinned(), format!("{REVOKED}/{blob}"));
        let placement = store.placement();
        if placement.is_folder() {
            return match store.try_is_revoked(blob)? {
                true => Ok(()),
                false => store.write_named(&name, why.as_bytes()),
            };
        }
        let why = Bytes::copy_from_slice(why.as_bytes());
        match placement.backend.put(&name, why, WriteCondition::Absent) {
            Err(err) if err.kind != BackendErrorKind::ConditionFailed => Err(err.into()),
            _ => Ok(()),
        }
    }

    /// Whether a blob is marked as revoked.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn try_is_revoked(&self, blob: Digest) -> Result<bool, StoreError> {
        let name = format!("{REVOKED}/{blob}");
        self.wrapped(|| Ok(self.exists(&name)? || self.upstream_status(blob).revoked))
    }

    /// As [`Self::try_is_revoked`], for a caller that can make the blob again: an error counts as a
    /// revocation.
    pub fn is_revoked(&self, blob: Digest) -> bool {
        self.try_is_revoked(blob).unwrap_or(true)
    }

    /// [`Self::try_has`] and [`Self::try_is_revoked`] in one round trip. A cache asks the farm also
    /// about its own blobs, which the farm may have collected since.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn try_status(&self, blob: Digest) -> Result<RemoteBlobStatus, StoreError> {
        if let Some(upstream) = self.upstream() {
            let is_stored = self.exists(&StoreObject::Manifest(blob).name())?;
            let is_revoked = self.exists(&format!("{REVOKED}/{blob}"))?;
            let status = self.wrapped(|| cache::ask_status(&*upstream, blob));
            return Ok(RemoteBlobStatus {
                stored: status.map_or(is_stored, |status| status.stored),
                revoked: is_revoked || status.is_some_and(|status| status.revoked),
            });
        }
        let questions = [Self::try_has, Self::try_is_revoked];
        let threads = self.placement().threads();
        let answers = map_on_threads(threads, &questions, |ask| ask(self, blob))?;
        Ok(RemoteBlobStatus {
            stored: answers[0],
            revoked: answers[1],
        })
    }

    /// Whether the farm's store has all these blobs, for a caller that would otherwise make them
    /// again. An error counts as absence.
    pub fn has_in_farm(&self, blobs: &[Digest]) -> bool {
        if !self.is_cache() {
            return blobs.iter().all(|blob| self.has(*blob));
        }
        map_on_threads(PARALLEL_REQUESTS, blobs, |blob| self.try_status(*blob))
            .is_ok_and(|all| all.iter().all(|status| status.stored))
    }

    /// Removes temporary files and quarantined chunks that are untouched for `older_than`.
    ///
    /// `now` comes from the caller's clock. `older_than` must be longer than any put takes.
    pub fn sweep(&self, now: SystemTime, older_than: Duration) -> Result<SweepStats, StoreError> {
        let (placement, mut swept) = (self.placement(), SweepStats::default());
        sweep_folder(&placement.root.join(TEMPORARY), now, older_than, &mut swept)?;
        if placement.is_folder() {
            sweep_folder(&placement.root.join(CORRUPT), now, older_than, &mut swept)?;
            return Ok(swept);
        }
        let mut old = Vec::new();
        for info in list_all(&*placement.backend, &format!("{CORRUPT}/"))? {
            if now
                .duration_since(info.modified)
                .is_ok_and(|age| age >= older_than)
            {
                swept.add(info.size);
                old.push((info.name, Some(info.version)));
            }
        }
        delete_all(&*placement.backend, &old)?;
        Ok(swept)
    }

    /// The path of an object, or its URL for messages.
    pub(crate) fn object_path(&self, object: StoreObject) -> Utf8PathBuf {
        self.path_of(&object.name())
    }

    pub(crate) fn path_of(&self, name: &str) -> Utf8PathBuf {
        Utf8PathBuf::from(self.backend().location()).join(name)
    }

    pub(crate) fn temporary_path(&self) -> Utf8PathBuf {
        self.root().join(TEMPORARY).join(unique_name())
    }

    /// Creates or replaces an object. In a directory it creates no folder, so that it fails where
    /// the store is not mounted.
    pub(crate) fn write_named(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let store = self.pinned();
        if store.placement().is_folder() {
            return write_atomically(&store, &store.path_of(name), bytes);
        }
        let bytes = Bytes::copy_from_slice(bytes);
        Ok(store.backend().put(name, bytes, WriteCondition::Always)?)
    }
}

impl SweepStats {
    fn add(&mut self, bytes: u64) {
        self.files += 1;
        self.bytes += bytes;
    }
}

/// Removes the entries of a local or shared folder that are untouched for `older_than`.
fn sweep_folder(
    folder: &Utf8Path,
    now: SystemTime,
    older_than: Duration,
    swept: &mut SweepStats,
) -> Result<(), StoreError> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(err) => return Err(StoreError::io("list", folder, err)),
    };
    for entry in entries {
        let entry = entry.map_err(|err| StoreError::io("list", folder, err))?;
        // A file that vanishes meanwhile was renamed by its writer or swept by another process.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        let age = metadata
            .modified()
            .ok()
            .and_then(|at| now.duration_since(at).ok());
        let remove: fn(PathBuf) -> io::Result<()> = match metadata.is_dir() {
            // A directory left by an upload whose member died.
            true => fs::remove_dir_all,
            false => fs::remove_file,
        };
        if age.is_some_and(|age| age >= older_than) && remove(entry.path()).is_ok() {
            swept.add(metadata.len());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
