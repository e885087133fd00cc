//! Uploads growing logs from a worker that has only a cache of the store.
//!
//! This is transparent to the writer. Each upload continues from the end of the farm's copy, so
//! calls are idempotent and a member that lost the tail receives it again.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use camino::Utf8PathBuf;

use super::{
    LogSegmentError, LogWriter, MAX_PAYLOAD_BYTES, MAX_SEGMENT_BYTES, SegmentKey, log_name,
};
use crate::backend::files::{folder_of, make_folder};
use crate::remote::RemoteStore;
use crate::store::{ArtifactStore, StoreError};

/// Maximum bytes per upload call.
const PIECE_BYTES: usize = 1 << 20;
/// A full log also holds the truncation notice and the end marker.
const LONGEST: u64 = MAX_SEGMENT_BYTES + 2 * MAX_PAYLOAD_BYTES as u64;

impl ArtifactStore {
    /// Returns an uploader that copies an attempt's log to the farm's store, or None if this
    /// directory is the farm's store.
    pub fn log_uploader(&self, key: &SegmentKey) -> Result<Option<LogCourier>, LogSegmentError> {
        let path = self.log_path(key)?;
        Ok(self.upstream().map(|upstream| LogCourier {
            upstream,
            key: key.clone(),
            path,
            carried: 0,
        }))
    }

    /// Durably writes uploaded log bytes, unless that would leave a gap. Returns the log's new end
    /// offset.
    pub fn append_log(
        &self,
        key: &SegmentKey,
        at: u64,
        bytes: &[u8],
    ) -> Result<u64, LogSegmentError> {
        let (placement, name) = (self.placement(), log_name(key)?);
        let end = at.saturating_add(bytes.len() as u64);
        if end > LONGEST {
            let path = self.path_of(&name);
            return Err(LogSegmentError::TooLong { path });
        }
        let mut from = at;
        loop {
            let rest = Bytes::copy_from_slice(&bytes[(from - at) as usize..]);
            let length = placement.backend.append(&name, from, rest)?;
            // An earlier call whose answer was lost may have stored the first of these bytes.
            if length <= from || length >= end {
                return Ok(length);
            }
            from = length;
        }
    }
}

impl LogWriter {
    /// Continues a log that began in the members' folder in a cache, from which it is uploaded.
    pub fn move_to(&mut self, cache: &ArtifactStore) -> Result<(), LogSegmentError> {
        // Members must see all of it before they append to it.
        self.sync()?;
        let (placement, path) = (cache.placement(), cache.path_of(&self.name));
        make_folder(folder_of(&path))?;
        let copied = fs::copy(&self.path, &path);
        let file = copied.and_then(|_| File::options().append(true).open(&path));
        self.file = Some(file.map_err(|err| StoreError::io("write", &path, err))?);
        (self.placement, self.path) = (placement, path);
        Ok(())
    }
}

/// Uploads one log to the farm's store.
#[derive(Debug)]
pub struct LogCourier {
    upstream: Arc<dyn RemoteStore>,
    key: SegmentKey,
    path: Utf8PathBuf,
    carried: u64,
}

impl LogCourier {
    /// Uploads the bytes written since the last call. Blocks until they are durable.
    ///
    /// # Errors
    /// No member accepted the data; the next call resumes.
    pub fn upload(&mut self) -> Result<(), LogSegmentError> {
        let read = |err| StoreError::io("read", &self.path, err);
        let file = File::open(&self.path).map_err(read)?;
        let file_size = file.metadata().map_err(read)?.len();
        while self.carried < file_size {
            let left = usize::try_from(file_size - self.carried).unwrap_or(PIECE_BYTES);
            let mut piece = vec![0; left.min(PIECE_BYTES)];
            file.read_exact_at(&mut piece, self.carried).map_err(read)?;
            let carried = self
                .upstream
                .append(&self.key, self.carried, Bytes::from(piece));
            self.carried = carried.map_err(|err| StoreError::Upstream {
                action: "accept the log",
                object: self.path.to_string(),
                err,
            })?;
        }
        Ok(())
    }

    /// Uploads the remaining bytes and removes the local file.
    ///
    /// # Errors
    /// As for [`LogCourier::upload`]. The file is kept on error.
    pub fn finish(mut self) -> Result<(), LogSegmentError> {
        self.upload()?;
        fs::remove_file(&self.path).map_err(|err| StoreError::io("remove", &self.path, err))?;
        // Remove the task and run directories once they are empty.
        for folder in self.path.ancestors().skip(1).take(2) {
            if fs::remove_dir(folder).is_err() {
                break;
            }
        }
        Ok(())
    }
}
