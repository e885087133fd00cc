//! Snapshot file storage: a directory, or memory for simulated disks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Cursor, Read, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::store::disk::{self, FileIoError};
use crate::store::framing::BUFFER;

/// Bytes written between syncs. Otherwise the disk would write a whole snapshot at once and delay
/// the log's next sync.
const SYNC_BYTES: usize = 1 << 20;

/// Files by path.
type MemoryFiles = BTreeMap<PathBuf, Arc<Vec<u8>>>;

/// See the module's documentation.
#[derive(Clone, Debug)]
pub(super) enum SnapshotBackend {
    /// Synced files.
    Directory(PathBuf),
    /// Files in memory, with no durability guarantee.
    Memory(Arc<Mutex<MemoryFiles>>),
}

impl PartialEq for SnapshotBackend {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (SnapshotBackend::Directory(ours), SnapshotBackend::Directory(theirs)) => {
                ours == theirs
            }
            (SnapshotBackend::Memory(ours), SnapshotBackend::Memory(theirs)) => {
                Arc::ptr_eq(ours, theirs)
            }
            _ => false,
        }
    }
}

/// A file that is synced periodically while it is written.
struct SyncingWriter {
    file: File,
    unsynced: usize,
}

impl Write for SyncingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes_written = self.file.write(bytes)?;
        self.unsynced += bytes_written;
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(bytes_written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A file opened for reading.
#[derive(Debug)]
pub(super) enum SnapshotSource {
    File(BufReader<File>),
    Memory(Cursor<SharedBytes>),
}

/// Bytes of a file in memory.
#[derive(Debug)]
pub(super) struct SharedBytes(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Read for SnapshotSource {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            SnapshotSource::File(file) => file.read(bytes),
            SnapshotSource::Memory(file) => file.read(bytes),
        }
    }
}

impl SnapshotSource {
    /// Continues reading at `offset`.
    pub(super) fn seek(&mut self, offset: u64) -> io::Result<()> {
        match self {
            SnapshotSource::File(file) => file.seek(SeekFrom::Start(offset)).map(drop),
            SnapshotSource::Memory(file) => file.seek(SeekFrom::Start(offset)).map(drop),
        }
    }
}

fn lock_files(files: &Mutex<MemoryFiles>) -> MutexGuard<'_, MemoryFiles> {
    files.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SnapshotBackend {
    /// The path of a file of that name.
    pub(super) fn path(&self, name: String) -> PathBuf {
        match self {
            SnapshotBackend::Directory(directory) => directory.join(name),
            SnapshotBackend::Memory(_) => PathBuf::from(name),
        }
    }

    /// Writes a file and syncs it.
    pub(super) fn write(
        &self,
        path: &Path,
        content: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        match self {
            SnapshotBackend::Directory(_) => {
                let file = SyncingWriter {
                    file: File::create(path)?,
                    unsynced: 0,
                };
                let mut file = BufWriter::with_capacity(BUFFER, file);
                content(&mut file)?;
                let steady = file.into_inner().map_err(io::IntoInnerError::into_error)?;
                steady.file.sync_all()
            }
            SnapshotBackend::Memory(files) => {
                let mut bytes = Vec::new();
                content(&mut bytes)?;
                lock_files(files).insert(path.to_owned(), Arc::new(bytes));
                Ok(())
            }
        }
    }

    /// Opens a file for reading and returns it with its length.
    pub(super) fn open(&self, path: &Path) -> io::Result<(SnapshotSource, u64)> {
        match self {
            SnapshotBackend::Directory(_) => {
                let file = File::open(path)?;
                let length = file.metadata()?.len();
                let reader = BufReader::with_capacity(BUFFER, file);
                Ok((SnapshotSource::File(reader), length))
            }
            SnapshotBackend::Memory(files) => {
                let bytes = lock_files(files).get(path).cloned();
                let bytes = bytes.ok_or(io::ErrorKind::NotFound)?;
                let length = bytes.len() as u64;
                Ok((
                    SnapshotSource::Memory(Cursor::new(SharedBytes(bytes))),
                    length,
                ))
            }
        }
    }

    /// Gives a file its final name.
    pub(super) fn rename(&self, from: &Path, to: &Path) -> Result<(), FileIoError> {
        match self {
            SnapshotBackend::Directory(directory) => fs::rename(from, to)
                .map_err(disk::io_error_at("rename into place", to))
                .and_then(|()| disk::sync_dir(directory)),
            SnapshotBackend::Memory(files) => {
                let mut files = lock_files(files);
                let content = files.remove(from).ok_or(io::ErrorKind::NotFound);
                let bytes = content
                    .map_err(|kind| disk::io_error_at("rename into place", to)(kind.into()))?;
                files.insert(to.to_owned(), bytes);
                Ok(())
            }
        }
    }

    /// Removes a file.
    pub(super) fn remove(&self, path: &Path) -> Result<(), FileIoError> {
        match self {
            SnapshotBackend::Directory(_) => disk::remove_if_exists(path),
            SnapshotBackend::Memory(files) => {
                lock_files(files).remove(path);
                Ok(())
            }
        }
    }

    /// Every file.
    pub(super) fn list(&self) -> Result<Vec<PathBuf>, FileIoError> {
        match self {
            SnapshotBackend::Directory(directory) => {
                let listing =
                    fs::read_dir(directory).map_err(disk::io_error_at("list", directory))?;
                Ok(listing.flatten().map(|entry| entry.path()).collect())
            }
            SnapshotBackend::Memory(files) => Ok(lock_files(files).keys().cloned().collect()),
        }
    }
}
