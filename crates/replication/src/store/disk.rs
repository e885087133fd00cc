//! Durable file operations: once a call returns, its result survives power loss.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::fault::crash_point;

/// A file operation failed.
#[derive(Debug, thiserror::Error)]
#[error("{action} {}", path.display())]
pub struct FileIoError {
    /// The failed operation, as a verb.
    pub action: &'static str,
    /// File or directory.
    pub path: PathBuf,
    /// Cause.
    #[source]
    pub source: io::Error,
}

/// Adds the action and the path to an I/O error.
pub fn io_error_at(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileIoError {
    let path = path.to_owned();
    move |source| FileIoError {
        action,
        path,
        source,
    }
}

/// Durably creates a directory and its parents.
pub fn make_dir(path: &Path) -> Result<(), FileIoError> {
    if path.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(path).map_err(io_error_at("make", path))?;
    crash_point("a directory was made");
    path.parent().map_or(Ok(()), sync_dir)
}

/// Makes renames and new files in a directory durable.
pub fn sync_dir(path: &Path) -> Result<(), FileIoError> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(io_error_at("sync", path))
}

/// Syncs every regular file below `path` and the directories that hold them.
pub fn sync_tree(path: &Path) -> Result<(), FileIoError> {
    for entry in fs::read_dir(path).map_err(io_error_at("list", path))? {
        let entry = entry.map_err(io_error_at("list", path))?;
        let kind = match entry.file_type() {
            Ok(kind) => kind,
            Err(source) if source.kind() == io::ErrorKind::NotFound => continue,
            Err(source) => return Err(io_error_at("inspect", &entry.path())(source)),
        };
        if kind.is_dir() {
            sync_tree(&entry.path())?;
        } else if kind.is_file() {
            // The owner may replace its files while we walk; a file that is gone needs no sync.
            match File::open(entry.path()).and_then(|file| file.sync_data()) {
                Ok(()) => {}
                Err(source) if source.kind() == io::ErrorKind::NotFound => {}
                Err(source) => return Err(io_error_at("sync", &entry.path())(source)),
            }
        }
    }
    sync_dir(path)
}

/// Reads a small text file; `None` if there is none.
pub fn read_text(path: &Path) -> Result<Option<String>, FileIoError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(io_error_at("read", path)(source)),
    }
}

/// Replaces a file atomically and durably.
pub fn replace_file(path: &Path, content: &[u8]) -> Result<(), FileIoError> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary).map_err(io_error_at("make", &temporary))?;
    crash_point("a file was begun");
    file.write_all(content)
        .map_err(io_error_at("write", &temporary))?;
    file.sync_all().map_err(io_error_at("sync", &temporary))?;
    crash_point("a file was written");
    fs::rename(&temporary, path).map_err(io_error_at("rename into place", path))?;
    crash_point("a file was replaced");
    path.parent().map_or(Ok(()), sync_dir)
}

/// Removes a file or directory tree, if it exists.
pub fn remove_if_exists(path: &Path) -> Result<(), FileIoError> {
    crash_point("something is removed");
    let result = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match result {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(io_error_at("remove", path)(source))
        }
        _ => Ok(()),
    }
}
