//! Files on Linux and macOS.

use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
pub use std::os::unix::fs::FileExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Options for writing a file, which gets this mode if it is new.
pub fn write_options(mode: u32) -> OpenOptions {
    File::options().write(true).mode(mode).clone()
}

/// Changes the mode of an open file.
pub fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

/// Whether the file's mode gives every user some access.
pub fn has_public_mode(metadata: &Metadata) -> bool {
    metadata.mode() & 0o007 != 0
}

/// Creates a directory and its missing parents, for their owner alone.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Makes the names in a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Extends a file with a hole.
pub fn set_sparse_length(file: &File, length: u64) -> io::Result<()> {
    file.set_len(length)
}

/// Metadata that detects a change to a file without reading it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileStamp {
    inode: u64,
    length: u64,
    changed: (i64, i64),
}

/// Returns `None` if the file does not exist.
pub fn file_stamp(path: &Path) -> Option<FileStamp> {
    let metadata = path.metadata().ok()?;
    Some(FileStamp {
        inode: metadata.ino(),
        length: metadata.len(),
        changed: (metadata.ctime(), metadata.ctime_nsec()),
    })
}
