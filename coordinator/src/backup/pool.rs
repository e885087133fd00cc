//! The files that all backups of one directory share.
//!
//! ```text
//! objects/<hh>/<key>     the bytes, then blake3(key, bytes); key = blake3(area, name, size)
//! ```
//!
//! A file gets its name only when it is durable, and carries its own checksum. An interrupted backup
//! therefore needs no journal: whatever it left here is complete.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use oast_artifacts::Digest;
use oast_replication::store::disk::{self, FileIoError, io_error_at};

use super::error::FarmBackupError;
use super::index::BackupEntry;

/// Bytes read at once.
const READ_BYTES: usize = 512 << 10;
const CHECKSUM_BYTES: u64 = 32;

/// The folder `objects` of a backup directory.
#[derive(Clone, Debug)]
pub(super) struct ObjectPool(pub(super) PathBuf);

/// A file that is being added. Dropping it discards it.
#[derive(Debug)]
pub(super) struct PoolDraft {
    file: File,
    path: PathBuf,
    target: PathBuf,
    checksum: blake3::Hasher,
}

/// Receives a file piece by piece.
pub(super) type PieceSink<'a> = dyn FnMut(&[u8]) -> Result<(), FarmBackupError> + 'a;

pub(super) fn key_of(entry: &BackupEntry) -> Digest {
    Digest::of(format!("{}\n{}", entry.path(), entry.size).as_bytes())
}

fn begin_checksum(entry: &BackupEntry) -> blake3::Hasher {
    let mut checksum = blake3::Hasher::new();
    checksum.update(key_of(entry).as_bytes());
    checksum
}

impl ObjectPool {
    pub(super) fn path(&self, entry: &BackupEntry) -> PathBuf {
        let key = key_of(entry).to_string();
        self.0.join(&key[..2]).join(key)
    }

    /// Whether the entry has a file of the right length.
    pub(super) fn has(&self, entry: &BackupEntry) -> bool {
        let metadata = fs::metadata(self.path(entry));
        metadata
            .is_ok_and(|metadata| metadata.len().checked_sub(CHECKSUM_BYTES) == Some(entry.size))
    }

    /// Begins an entry's file in `scratch`, which is on the same file system.
    pub(super) fn draft(
        &self,
        entry: &BackupEntry,
        scratch: &Path,
    ) -> Result<PoolDraft, FileIoError> {
        let path = scratch.join(key_of(entry).to_string());
        Ok(PoolDraft {
            file: File::create(&path).map_err(io_error_at("create", &path))?,
            path,
            target: self.path(entry),
            checksum: begin_checksum(entry),
        })
    }

    /// Passes an entry's bytes to `take`, and then returns what is wrong with them, if anything.
    pub(super) fn read(
        &self,
        entry: &BackupEntry,
        take: &mut PieceSink<'_>,
    ) -> Result<Option<String>, FarmBackupError> {
        let path = self.path(entry);
        let problem = |what: &str| Ok(Some(format!("{what} ({})", path.display())));
        let failed = |err: io::Error| match err.kind() {
            io::ErrorKind::NotFound => problem("is missing"),
            io::ErrorKind::UnexpectedEof => problem("is truncated"),
            _ => problem(&format!("cannot be read: {err}")),
        };
        let mut file = match File::open(&path) {
            Ok(file) => file,
            Err(err) => return failed(err),
        };
        let mut checksum = begin_checksum(entry);
        let mut left = usize::try_from(entry.size).unwrap_or(usize::MAX);
        let mut buffer = vec![0; left.min(READ_BYTES)];
        while left > 0 {
            let piece = &mut buffer[..left.min(READ_BYTES)];
            if let Err(err) = file.read_exact(piece) {
                return failed(err);
            }
            checksum.update(piece);
            take(piece)?;
            left -= piece.len();
        }
        let mut end = Vec::new();
        if let Err(err) = file.take(CHECKSUM_BYTES + 1).read_to_end(&mut end) {
            return failed(err);
        }
        match end == checksum.finalize().as_bytes() {
            true => Ok(None),
            false => problem("is damaged"),
        }
    }

    /// What is wrong with an entry's file, if anything.
    pub(super) fn check(&self, entry: &BackupEntry) -> Result<Option<String>, FarmBackupError> {
        self.read(entry, &mut |_| Ok(()))
    }

    /// Makes the names of all added files durable.
    pub(super) fn sync(&self) -> Result<(), FileIoError> {
        for shard in sorted_child_paths(&self.0)? {
            disk::sync_dir(&shard)?;
        }
        disk::sync_dir(&self.0)
    }

    /// Removes the files whose keys are not in `referenced_keys`.
    pub(super) fn sweep(&self, referenced_keys: &HashSet<Digest>) -> Result<(), FileIoError> {
        for shard in sorted_child_paths(&self.0)?
            .iter()
            .filter(|path| path.is_dir())
        {
            for path in sorted_child_paths(shard)? {
                let key = path
                    .file_name()
                    .and_then(|name| name.to_str()?.parse().ok());
                if key.is_some_and(|key: Digest| !referenced_keys.contains(&key)) {
                    fs::remove_file(&path).map_err(io_error_at("remove", &path))?;
                }
            }
        }
        Ok(())
    }
}

impl PoolDraft {
    pub(super) fn write(&mut self, piece: &[u8]) -> Result<(), FileIoError> {
        self.checksum.update(piece);
        self.file
            .write_all(piece)
            .map_err(io_error_at("write", &self.path))
    }

    pub(super) fn commit(mut self) -> Result<(), FileIoError> {
        self.file
            .write_all(self.checksum.finalize().as_bytes())
            .and_then(|()| self.file.sync_data())
            .map_err(io_error_at("write", &self.path))?;
        let shard = self.target.parent().expect("a pooled file is in a shard");
        fs::create_dir_all(shard).map_err(io_error_at("make", shard))?;
        fs::rename(&self.path, &self.target).map_err(io_error_at("move into place", &self.target))
    }
}

impl Drop for PoolDraft {
    fn drop(&mut self) {
        // After a commit, there is no draft.
        let _ = fs::remove_file(&self.path);
    }
}

/// The paths in a folder, sorted. A folder that does not exist has none.
pub(super) fn sorted_child_paths(folder: &Path) -> Result<Vec<PathBuf>, FileIoError> {
    let entries = match fs::read_dir(folder) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(io_error_at("list", folder))?,
    };
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let paths: io::Result<Vec<PathBuf>> = paths.collect();
    let mut paths = paths.map_err(io_error_at("list", folder))?;
    paths.sort();
    Ok(paths)
}
