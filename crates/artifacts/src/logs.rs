//! Log segments: what the steps of one attempt printed, append-only, one file per attempt.
//!
//! The worker that holds the attempt writes the file, and members tail it. Each attempt has its own
//! token and file, so a dead or deposed writer cannot damage its successor's log. Its last record
//! may be torn; readers treat that as the end.
//!
//! ```text
//! record: length of payload u32 LE | checksum u32 LE | time ms u64 LE | step u16 LE | stream u8 | zero u8 | payload
//! ```
//!
//! Offsets are file offsets of record starts; 0 is the beginning and every offset that a reader
//! returns stays valid.

use std::fs::{self, File};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use camino::{Utf8Path, Utf8PathBuf};
use oast_types::digest::Digest;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;

mod runless;
mod uploader;

pub use uploader::LogCourier;

use crate::backend::files::{folder_of, make_folder, sync_folder};
use crate::backend::{BackendError, delete_all, list_all};
use crate::object::LOGS;
use crate::remote::SegmentKey;
use crate::store::{ArtifactStore, Placement, StoreError};

const HEADER_BYTES: usize = 20;
/// A longer payload is split into several records.
pub const MAX_PAYLOAD_BYTES: usize = 64 << 10;
/// Maximum size of a segment, so that a step with endless output cannot fill the store. At the
/// limit, one more record notes that the rest was dropped.
pub const MAX_SEGMENT_BYTES: u64 = 256 << 20;
/// A follower polls at this interval even without an event, because events are not delivered for
/// changes made on another host.
const RECHECK: Duration = Duration::from_millis(250);

/// Where a record came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStream {
    Stdout,
    Stderr,
    /// The engine's own messages about its actions and decisions.
    Engine,
    /// The attempt has ended; nothing follows. Written by [`LogWriter::finish`].
    End,
}

/// One record: usually one line without its newline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// Unix milliseconds by the writer's clock.
    pub time_ms: u64,
    /// Index of the step within the task.
    pub step: u16,
    pub stream: LogStream,
    pub payload: Vec<u8>,
}

impl LogRecord {
    /// The record's size on disk, which is the distance to the next record's offset.
    pub fn stored_bytes(&self) -> u64 {
        (HEADER_BYTES + self.payload.len()) as u64
    }
}

/// The result of a read.
#[derive(Debug, Clone, Default)]
pub struct ReadLogs {
    pub records: Vec<LogRecord>,
    /// The offset for the next read.
    pub next_offset: u64,
    /// Whether the writer's end marker has been read.
    pub ended: bool,
    /// Whether the store has no such log.
    pub is_absent: bool,
}

/// An error from reading or writing a log.
#[derive(Debug, thiserror::Error)]
pub enum LogSegmentError {
    #[error("{part:?} is not a valid log name; use only letters, digits, '.', '_' and '-'")]
    Name { part: String },
    #[error("the log {path} already exists; an attempt can write its log only once")]
    Exists { path: Utf8PathBuf },
    #[error(
        "the log {path} is damaged at byte {offset}; resume from a later offset to skip the \
         damaged part"
    )]
    Damaged { path: Utf8PathBuf, offset: u64 },
    #[error("the log {path} is full")]
    TooLong { path: Utf8PathBuf },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<BackendError> for LogSegmentError {
    fn from(err: BackendError) -> Self {
        Self::Store(err.into())
    }
}

impl LogStream {
    fn code(self) -> u8 {
        match self {
            Self::Stdout => 1,
            Self::Stderr => 2,
            Self::Engine => 3,
            Self::End => 4,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        [Self::Stdout, Self::Stderr, Self::Engine, Self::End]
            .into_iter()
            .find(|s| s.code() == code)
    }
}

/// Checks that a name is valid as a directory name.
pub(crate) fn check_part(part: &str) -> Result<(), LogSegmentError> {
    let plain = part
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'));
    if !plain || part.is_empty() || part.starts_with('.') || part.len() > 200 {
        return Err(LogSegmentError::Name {
            part: part.to_owned(),
        });
    }
    Ok(())
}

fn task_prefix(run: &str, task: &str) -> Result<String, LogSegmentError> {
    check_part(run)?;
    check_part(task)?;
    Ok(format!("{LOGS}/{run}/{task}/"))
}

fn log_name(key: &SegmentKey) -> Result<String, LogSegmentError> {
    let prefix = task_prefix(&key.run, &key.task)?;
    Ok(format!("{prefix}{:020}.log", key.attempt))
}

impl ArtifactStore {
    /// Starts the log of an attempt.
    pub fn write_log(&self, key: &SegmentKey) -> Result<LogWriter, LogSegmentError> {
        let (store, name) = (self.pinned(), log_name(key)?);
        let (placement, path) = (store.placement(), store.path_of(&name));
        let file = if placement.is_folder() {
            make_folder(folder_of(&path))?;
            match File::options().append(true).create_new(true).open(&path) {
                Ok(file) => Some(file),
                Err(err) if err.kind() == io::ErrorKind::AlreadyExists => {
                    return Err(LogSegmentError::Exists { path });
                }
                Err(err) => return Err(StoreError::io("write", path, err).into()),
            }
        } else if placement.backend.stat(&name)?.is_some() {
            return Err(LogSegmentError::Exists { path });
        } else {
            placement.backend.append(&name, 0, Bytes::new())?;
            None
        };
        Ok(LogWriter {
            placement,
            name,
            file,
            path,
            written: 0,
            durable: 0,
            dropped: 0,
        })
    }

    /// Opens the log of an attempt for reading; it may not exist yet.
    pub fn read_log(&self, key: &SegmentKey) -> Result<LogReader, LogSegmentError> {
        Ok(LogReader {
            store: self.clone(),
            name: log_name(key)?,
            watch: None,
        })
    }

    /// The attempts of a task that have a log, ascending.
    pub fn log_attempts(&self, run: &str, task: &str) -> Result<Vec<SegmentKey>, LogSegmentError> {
        let prefix = task_prefix(run, task)?;
        let logs = list_all(&*self.backend(), &prefix)?;
        let attempts = logs.iter().filter_map(|info| {
            Some(SegmentKey {
                run: run.to_owned(),
                task: task.to_owned(),
                attempt: info.name[prefix.len()..]
                    .strip_suffix(".log")?
                    .parse()
                    .ok()?,
            })
        });
        let mut attempts: Vec<SegmentKey> = attempts.collect();
        attempts.sort_unstable();
        Ok(attempts)
    }

    /// The runs and other owners that have logs.
    pub fn log_folders(&self) -> Result<Vec<String>, LogSegmentError> {
        Ok(self.backend().folders(&format!("{LOGS}/"))?)
    }

    /// Removes all logs of a run.
    pub fn remove_logs(&self, run: &str) -> Result<(), LogSegmentError> {
        check_part(run)?;
        self.remove_folder(&format!("{LOGS}/{run}"))
    }

    pub(crate) fn remove_folder(&self, name: &str) -> Result<(), LogSegmentError> {
        let placement = self.placement();
        if !placement.is_folder() {
            let logs = list_all(&*placement.backend, &format!("{name}/"))?.into_iter();
            let logs: Vec<_> = logs.map(|info| (info.name, None)).collect();
            delete_all(&*placement.backend, &logs)?;
            return Ok(());
        }
        let folder = placement.root.join(name);
        match fs::remove_dir_all(&folder) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => {
                Err(StoreError::io("remove", folder, err).into())
            }
            _ => Ok(()),
        }
    }

    fn log_path(&self, key: &SegmentKey) -> Result<Utf8PathBuf, LogSegmentError> {
        Ok(self.path_of(&log_name(key)?))
    }
}

/// Appends to the log of one attempt. Not cloneable: one writer per segment.
#[derive(Debug)]
pub struct LogWriter {
    placement: Arc<Placement>,
    name: String,
    /// Without a directory, each record is a durable request. Workers always have a directory.
    file: Option<File>,
    path: Utf8PathBuf,
    written: u64,
    durable: u64,
    dropped: u64,
}

impl LogWriter {
    /// Appends one record and returns the offset after it. Readers see it immediately; it is
    /// durable after [`Self::sync`].
    ///
    /// When the segment is full the record is dropped and counted; the first drop leaves a note in
    /// the log.
    pub fn append(
        &mut self,
        time_ms: u64,
        step: u16,
        stream: LogStream,
        payload: &[u8],
    ) -> Result<u64, LogSegmentError> {
        if self.written + payload.len() as u64 > MAX_SEGMENT_BYTES {
            self.dropped += 1;
            if self.dropped == 1 {
                let note = format!(
                    "the log has reached its limit of {MAX_SEGMENT_BYTES} bytes; later output was \
                     dropped"
                );
                self.record(time_ms, step, LogStream::Engine, note.as_bytes())?;
            }
            return Ok(self.written);
        }
        if payload.is_empty() {
            self.record(time_ms, step, stream, payload)?;
        }
        for part in payload.chunks(MAX_PAYLOAD_BYTES) {
            self.record(time_ms, step, stream, part)?;
        }
        Ok(self.written)
    }

    fn record(
        &mut self,
        time_ms: u64,
        step: u16,
        stream: LogStream,
        payload: &[u8],
    ) -> Result<(), LogSegmentError> {
        let mut record = Vec::with_capacity(HEADER_BYTES + payload.len());
        let len = u32::try_from(payload.len()).expect("split at 64 KiB");
        record.extend_from_slice(&len.to_le_bytes());
        record.extend_from_slice(&[0; 4]);
        record.extend_from_slice(&time_ms.to_le_bytes());
        record.extend_from_slice(&step.to_le_bytes());
        record.extend_from_slice(&[stream.code(), 0]);
        record.extend_from_slice(payload);
        let sum = checksum_u32(&record[8..]);
        record[4..8].copy_from_slice(&sum.to_le_bytes());
        let end = self.written + record.len() as u64;
        if let Some(file) = &mut self.file {
            file.write_all(&record)
                .map_err(|err| StoreError::io("write", &self.path, err))?;
        } else if self
            .placement
            .backend
            .append(&self.name, self.written, record.into())?
            == end
        {
            self.durable = end;
        } else {
            let path = self.path.clone();
            return Err(LogSegmentError::Exists { path });
        }
        self.written = end;
        Ok(())
    }

    /// Syncs everything appended so far and returns the durable offset.
    pub fn sync(&mut self) -> Result<u64, LogSegmentError> {
        if let Some(file) = self.file.as_ref().filter(|_| self.durable < self.written) {
            file.sync_data()
                .map_err(|err| StoreError::io("sync", &self.path, err))?;
            if self.durable == 0 {
                // Sync the directories too, or the file could be unreachable after a crash.
                for folder in self.path.ancestors().skip(1).take(3) {
                    sync_folder(folder)?;
                }
            }
            self.durable = self.written;
        }
        Ok(self.durable)
    }

    /// The offset up to which the log survives a power cut.
    pub fn durable_to(&self) -> u64 {
        self.durable
    }

    /// How many records were dropped because the segment was full.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Ends the log: followers stop. Returns the durable length.
    pub fn finish(mut self, time_ms: u64) -> Result<u64, LogSegmentError> {
        self.record(time_ms, 0, LogStream::End, b"")?;
        self.sync()
    }
}

fn checksum_u32(bytes: &[u8]) -> u32 {
    let digest = Digest::of(bytes);
    let first: [u8; 4] = digest.as_bytes()[..4]
        .try_into()
        .expect("a digest has 32 bytes");
    u32::from_le_bytes(first)
}

/// Reads the log of one attempt from any offset.
#[derive(Debug)]
pub struct LogReader {
    store: ArtifactStore,
    name: String,
    watch: Option<std::os::fd::OwnedFd>,
}

impl LogReader {
    /// Reads whole records from `offset`, at most about `limit` bytes of them. A log that does not
    /// exist yet is empty.
    pub fn read(&self, offset: u64, limit: usize) -> Result<ReadLogs, LogSegmentError> {
        let mut logs = ReadLogs {
            next_offset: offset,
            ..ReadLogs::default()
        };
        let read_size = limit.max(HEADER_BYTES + MAX_PAYLOAD_BYTES);
        let range = offset..offset.saturating_add(read_size as u64);
        let Some(buffer) = self.store.backend().get_range(&self.name, range)? else {
            logs.is_absent = true;
            return Ok(logs);
        };
        let at_end = buffer.len() < read_size;
        let mut rest = &buffer[..];
        while let Some((header, body)) = rest.split_first_chunk::<HEADER_BYTES>() {
            let len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
            let offset = logs.next_offset;
            let damaged = || LogSegmentError::Damaged {
                path: self.store.path_of(&self.name),
                offset,
            };
            if len > MAX_PAYLOAD_BYTES {
                return Err(damaged());
            }
            // Torn, still being written, or beyond `limit`.
            let Some(payload) = body.get(..len) else {
                break;
            };
            let sum = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
            let size = HEADER_BYTES + len;
            let stream = LogStream::from_code(header[18]);
            let (true, Some(stream)) = (checksum_u32(&rest[8..size]) == sum, stream) else {
                // After a power cut the length may have reached the disk before the last record
                // did.
                if at_end && size == rest.len() || rest.iter().all(|byte| *byte == 0) {
                    break;
                }
                return Err(damaged());
            };
            if stream == LogStream::End {
                logs.ended = true;
            } else {
                logs.records.push(LogRecord {
                    time_ms: u64::from_le_bytes(header[8..16].try_into().expect("eight bytes")),
                    step: u16::from_le_bytes([header[16], header[17]]),
                    stream,
                    payload: payload.to_vec(),
                });
            }
            logs.next_offset += size as u64;
            rest = &rest[size..];
        }
        Ok(logs)
    }

    /// Waits until the log may hold more than `offset` bytes or `timeout` expires. A wake-up is a
    /// hint, not a promise.
    pub fn wait(&mut self, offset: u64, timeout: Duration) -> Result<(), LogSegmentError> {
        let backend = self.store.backend();
        if let Some(root) = backend.folder().filter(|_| self.watch.is_none()) {
            self.watch = watch_file(&root.join(&self.name));
        }
        // The watch is set up before the length is read, so growth in between is not lost. The next
        // read reports any error.
        if backend
            .stat(&self.name)
            .is_ok_and(|info| info.is_some_and(|info| info.size > offset))
        {
            return Ok(());
        }
        let timeout = timeout.min(RECHECK);
        let until = Timespec {
            tv_sec: 0,
            tv_nsec: timeout.as_nanos().try_into().unwrap_or(i64::MAX),
        };
        match &self.watch {
            Some(watch) => {
                let mut fds = [PollFd::new(watch, PollFlags::IN)];
                if poll(&mut fds, Some(&until)).is_ok_and(|ready| ready > 0) {
                    let mut events = [std::mem::MaybeUninit::uninit(); 4096];
                    // Only the wake-up matters, not the event's content.
                    let _ = rustix::io::read(watch, &mut events);
                }
            }
            None => {
                let _ = poll(&mut [], Some(&until));
            }
        }
        Ok(())
    }
}

/// Watches the file if it exists; otherwise the follower polls.
fn watch_file(path: &Utf8Path) -> Option<std::os::fd::OwnedFd> {
    let inotify =
        inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).ok()?;
    inotify::add_watch(&inotify, path.as_std_path(), inotify::WatchFlags::MODIFY).ok()?;
    Some(inotify)
}

#[cfg(test)]
mod tests;
