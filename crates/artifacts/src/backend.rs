//! Where the store keeps its objects: a shared directory, or a container of a storage account.
//!
//! Names are relative paths such as `chunks/a/DIGEST` or `store-id`. Every call blocks, retries what
//! is worth retrying, and ends in bounded time. A successful write is durable, and visible to every
//! later call from any process.
//!
//! A chunk or manifest in the trash keeps its name, and is still read and listed. A directory
//! moves its file to `trash/`; an account has no rename and marks it in its metadata.

mod directory;
pub(crate) mod files;
mod memory;
mod mirror;
mod split_logs;
mod synthetic;

use std::fmt;
use std::io;
use std::ops::{ControlFlow, Range};
use std::time::SystemTime;

use bytes::Bytes;
use camino::Utf8Path;

pub use directory::DirectoryBackend;
pub use memory::MemoryBackend;
pub use mirror::MirrorBackend;
pub use split_logs::SplitLogs;
pub use synthetic::SyntheticBackend;

/// Bytes of a log that are copied or compared at once.
pub(crate) const LOG_PIECE_BYTES: u64 = 3 << 20;
/// The most objects in one [`StoreBackend::delete`]: Azure's limit for a batch.
pub const DELETE_BATCH: usize = 256;
/// The most bytes in one append to an account.
pub const APPEND_BYTES_MAX: usize = 4 << 20;
/// The most appends to one object of an account.
pub const APPENDS_MAX: u64 = 50_000;

/// An opaque value that changes with every change of an object: its ETag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectVersion(pub String);

/// What is known of an object without reading it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    pub name: String,
    /// The length of the whole object.
    pub size: u64,
    /// The last write, touch or move to the trash, by the backend's clock, to the second or better.
    pub modified: SystemTime,
    /// The same value from every call, until the object changes.
    pub version: ObjectVersion,
    /// The time given to [`StoreBackend::trash`], to the second, while the object is in the trash.
    pub trashed: Option<SystemTime>,
}

/// When a write takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteCondition {
    Always,
    /// Only if there is no such object.
    Absent,
    /// Only if the object exists in this version.
    Unchanged(ObjectVersion),
}

/// The class of a backend's failure, by what the caller can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendErrorKind {
    /// There is no such object. A missing container is [`BackendErrorKind::Other`].
    Missing,
    /// The object is not as the condition requires.
    ConditionFailed,
    /// No space or quota is left.
    Full,
    /// No answer, or throttled, after all retries. A write may have taken effect.
    Unreachable,
    /// The credentials are missing, rejected or insufficient.
    Denied,
    Other,
}

/// A failed call to a backend.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {place}")]
pub struct BackendError {
    pub kind: BackendErrorKind,
    /// A verb, such as "read".
    pub action: &'static str,
    /// The object's path or URL, without any secret.
    pub place: String,
    /// The cause, and the fix if one is known.
    #[source]
    pub err: io::Error,
}

impl BackendError {
    pub fn new(
        kind: BackendErrorKind,
        action: &'static str,
        place: impl Into<String>,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self {
            kind,
            action,
            place: place.into(),
            err: io::Error::other(cause),
        }
    }

    fn missing(action: &'static str, place: &str) -> Self {
        Self::new(
            BackendErrorKind::Missing,
            action,
            place,
            "it does not exist",
        )
    }

    fn changed(action: &'static str, place: &str) -> Self {
        let cause = "another process has written it";
        Self::new(BackendErrorKind::ConditionFailed, action, place, cause)
    }

    /// Whether the object has changed or gone since the caller saw it.
    pub(crate) fn is_outdated(&self) -> bool {
        use BackendErrorKind::{ConditionFailed, Missing};
        matches!(self.kind, ConditionFailed | Missing)
    }
}

/// Receives the pages of a listing, and may end it early.
pub type PageVisitor<'a> = dyn FnMut(Vec<ObjectInfo>) -> ControlFlow<()> + 'a;

/// A flat set of named objects. It may be called from any thread that may block.
pub trait StoreBackend: fmt::Debug + Send + Sync {
    /// The directory or the container's URL, for messages. It holds no secret.
    fn location(&self) -> String;

    /// The directory, if the objects are just its files.
    fn folder(&self) -> Option<&Utf8Path> {
        None
    }

    /// Whether this is a [`MirrorBackend`].
    fn is_mirror(&self) -> bool {
        false
    }

    /// Describes an object, or returns None if it is absent.
    fn stat(&self, name: &str) -> Result<Option<ObjectInfo>, BackendError>;

    /// Reads a whole object, or returns None if it is absent.
    fn get(&self, name: &str) -> Result<Option<(ObjectInfo, Bytes)>, BackendError>;

    /// Reads those bytes of a range that exist, which may be none. Returns None if the object is
    /// absent.
    fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, BackendError>;

    /// Creates or replaces an object atomically. The new object is not in the trash.
    fn put(&self, name: &str, bytes: Bytes, condition: WriteCondition) -> Result<(), BackendError>;

    /// Appends to an object if its length is `at`, and returns its length in any case. An absent
    /// object has length 0, and is created if `at` is 0, also for no bytes. If the object ends
    /// within `bytes`, the rest may be appended. Only objects under `logs/` and `log-parts/` are
    /// appended to, and none of those is put.
    fn append(&self, name: &str, at: u64, bytes: Bytes) -> Result<u64, BackendError>;

    /// Gives an object a new version and modification time, and takes it out of the trash. Fails
    /// with [`BackendErrorKind::Missing`] if it is absent.
    fn touch(&self, name: &str) -> Result<(), BackendError>;

    /// Moves a chunk or manifest to the trash, with a new version, and records `at`. Fails with
    /// [`BackendErrorKind::ConditionFailed`] or [`BackendErrorKind::Missing`] unless it exists in
    /// this version.
    fn trash(
        &self,
        name: &str,
        version: &ObjectVersion,
        at: SystemTime,
    ) -> Result<(), BackendError>;

    /// Deletes at most [`DELETE_BATCH`] objects, each only in the given version if there is one.
    /// Returns for each whether it was deleted; false means that it was absent or had changed.
    fn delete(
        &self,
        objects: &[(String, Option<ObjectVersion>)],
    ) -> Result<Vec<bool>, BackendError>;

    /// Lists all objects below `prefix`, which is empty or ends with `/`, in any order and in pages
    /// of a few thousand. It includes every object that is unchanged throughout the listing. The
    /// visitor may call the backend.
    fn list(&self, prefix: &str, visit: &mut PageVisitor<'_>) -> Result<(), BackendError>;

    /// The names of the folders directly below `prefix`, which ends with `/`, without the prefix or
    /// a slash, in any order.
    fn folders(&self, prefix: &str) -> Result<Vec<String>, BackendError>;
}

/// As [`StoreBackend::list`], with a visitor that can fail.
pub(crate) fn each_page(
    backend: &dyn StoreBackend,
    prefix: &str,
    mut visit: impl FnMut(Vec<ObjectInfo>) -> Result<(), BackendError>,
) -> Result<(), BackendError> {
    let mut result = Ok(());
    backend.list(prefix, &mut |page| {
        result = visit(page);
        match result {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    })?;
    result
}

/// The objects below a prefix that has few.
pub(crate) fn list_all(
    backend: &dyn StoreBackend,
    prefix: &str,
) -> Result<Vec<ObjectInfo>, BackendError> {
    let mut all = Vec::new();
    each_page(backend, prefix, |page| {
        all.extend(page);
        Ok(())
    })?;
    Ok(all)
}

/// As [`StoreBackend::delete`], for any number of objects.
pub(crate) fn delete_all(
    backend: &dyn StoreBackend,
    objects: &[(String, Option<ObjectVersion>)],
) -> Result<Vec<bool>, BackendError> {
    let mut deleted = Vec::with_capacity(objects.len());
    for batch in objects.chunks(DELETE_BATCH) {
        deleted.extend(backend.delete(batch)?);
    }
    Ok(deleted)
}

/// Appends a range of a log to its copy, which ends at the range's start or later. Others may append
/// the same bytes concurrently.
pub(crate) fn continue_log(
    from: &dyn StoreBackend,
    to: &dyn StoreBackend,
    name: &str,
    range: Range<u64>,
) -> Result<(), BackendError> {
    let mut at = range.start;
    while at < range.end {
        let piece = from.get_range(name, at..range.end.min(at + LOG_PIECE_BYTES))?;
        // The log may have been removed meanwhile, from either backend.
        let Some(piece) = piece.filter(|piece| !piece.is_empty()) else {
            return Ok(());
        };
        let length = to.append(name, at, piece)?;
        if length <= at {
            return Err(BackendError::changed("copy", name));
        }
        at = length;
    }
    Ok(())
}

/// The time of this host, as a file system would record it.
#[allow(
    clippy::disallowed_methods,
    reason = "stands for a file's time, which no injected clock moves; Clock is above this crate"
)]
pub(crate) fn wall_clock() -> SystemTime {
    SystemTime::now()
}
