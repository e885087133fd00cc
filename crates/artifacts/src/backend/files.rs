//! Atomic and durable writes of files.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use camino::Utf8Path;

use super::{BackendError, BackendErrorKind};

impl BackendError {
    /// Classifies the error of a call to the file system.
    pub(crate) fn io(action: &'static str, path: &Utf8Path, err: io::Error) -> Self {
        use io::ErrorKind as Io;
        let kind = match err.kind() {
            Io::StorageFull | Io::QuotaExceeded => BackendErrorKind::Full,
            Io::PermissionDenied | Io::ReadOnlyFilesystem => BackendErrorKind::Denied,
            Io::TimedOut | Io::StaleNetworkFileHandle => BackendErrorKind::Unreachable,
            _ => BackendErrorKind::Other,
        };
        Self {
            kind,
            action,
            place: path.to_string(),
            err,
        }
    }
}

/// A file name that no other call returns, in any process.
pub(crate) fn unique_name() -> String {
    /// Process ids repeat between PID namespaces.
    static NONCE: LazyLock<u64> = LazyLock::new(|| {
        let mut nonce = [0; 8];
        getrandom::fill(&mut nonce).expect("the kernel has random bytes");
        u64::from_le_bytes(nonce)
    });
    static COUNT: AtomicU64 = AtomicU64::new(0);
    format!("{:016x}-{}", *NONCE, COUNT.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn folder_of(path: &Utf8Path) -> &Utf8Path {
    path.parent().expect("an object's path has a parent")
}

pub(crate) fn make_folder(path: &Utf8Path) -> Result<(), BackendError> {
    fs::create_dir_all(path).map_err(|err| BackendError::io("create the directory", path, err))
}

/// Replaces a file atomically, through `temporary`. If `synced`, it is durable on return.
pub(crate) fn replace_file(
    temporary: &Utf8Path,
    path: &Utf8Path,
    bytes: &[u8],
    synced: bool,
) -> Result<(), BackendError> {
    write_temporary(temporary, bytes)?;
    let result = if synced { sync_file(temporary) } else { Ok(()) };
    let result = result.and_then(|()| {
        fs::rename(temporary, path).map_err(|err| BackendError::io("rename to", path, err))
    });
    if result.is_err() {
        let _ = fs::remove_file(temporary);
    }
    result?;
    if synced {
        sync_folder(folder_of(path))?;
    }
    Ok(())
}

pub(crate) fn write_temporary(path: &Utf8Path, bytes: &[u8]) -> Result<(), BackendError> {
    let write_result = (|| {
        let mut file = File::create_new(path)?;
        file.write_all(bytes)?;
        start_writeback(&file);
        Ok(())
    })();
    write_result.map_err(|err| {
        let _ = fs::remove_file(path);
        BackendError::io("write", path, err)
    })
}

/// Starts write-back while the next chunk is hashed. This is only a hint; the later sync provides
/// durability.
fn start_writeback(file: &File) {
    // SAFETY: the descriptor is open for the length of the call and no memory is passed.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE);
    }
}

pub(crate) fn sync_file(path: &Utf8Path) -> Result<(), BackendError> {
    File::open(path)
        .and_then(|file| file.sync_data())
        .map_err(|err| BackendError::io("sync", path, err))
}

pub(crate) fn sync_folder(path: &Utf8Path) -> Result<(), BackendError> {
    match File::open(path).and_then(|folder| folder.sync_all()) {
        // Some network and overlay file systems cannot sync a directory, and offer no stronger
        // alternative.
        Err(err) if err.kind() == io::ErrorKind::InvalidInput => Ok(()),
        other => other.map_err(|err| BackendError::io("sync", path, err)),
    }
}
