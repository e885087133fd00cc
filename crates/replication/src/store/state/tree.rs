//! The materialised state in sled.
//!
//! Everything is in one tree, because only then is a batch atomic. Each value holds many records;
//! see [`super::pages`]. sled's `flush` does not survive power loss (it calls `sync_file_range`),
//! and sled never syncs the blob files that hold large values, so [`StateStore::syncer`] flushes
//! and then syncs every file in the directory itself. The owner's writes reach sled after a short
//! delay; see [`super::write_behind`]. [`super::shutdown_marker`] decides whether stored state can
//! be trusted.
//!
//! ```text
//! c, p          records
//! g             gap in the history, if any
//! h<number>     history
//! m             applied mark and history tail; present only if the store is complete
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;

use super::super::batch::TreeBatch;
use super::super::disk;
use super::super::fault::crash_point;
use super::super::log::LogPosition;
use super::pages;
use super::shutdown_marker::{ShutdownMarker, StateTrust};
use super::write_behind::{self, WriteBehind};
use super::{
    AppliedMark, HistoryGap, HistoryReader, HistoryTail, StateChanges, StateError, StateRecord,
    StateRoot, StateStore, StateSyncer, check_fill, tombstone_of,
};

const KEY_GAP: &[u8] = b"g";
const KEY_MARK: &[u8] = b"m";
const PREFIX_HISTORY: u8 = b'h';
/// Version of the record layout. State with another version is rebuilt.
const LAYOUT: u32 = 2;
/// History copied at a time, in bytes.
const ADOPT_BYTES: usize = 4 << 20;
/// sled stores a page in a separate file if it exceeds a quarter of a segment, and removes such
/// files regardless of how much of its log is synced. After a power loss, an old page could then
/// reappear under a newer mark. With the largest segment size that sled accepts, none of our pages
/// is that large.
const SEGMENT_BYTES: usize = 16 << 20;
/// Name prefix of state directories.
const NAME_PREFIX: &str = "state-";
/// Retry count and interval for opening a tree that is still being closed.
const RELEASE_TRIES: u32 = 500;
const RELEASE_PAUSE: Duration = Duration::from_millis(10);

/// How sled may use memory and the disk.
#[derive(Clone, Copy, Debug)]
pub struct TreeOptions {
    /// Page cache in bytes.
    pub cache_bytes: u64,
    /// Unsynced changes are handed to the kernel this often, in milliseconds. A crash loses them
    /// and replays the log instead.
    pub flush_ms: u64,
}

impl Default for TreeOptions {
    fn default() -> Self {
        TreeOptions {
            cache_bytes: 64 << 20,
            flush_ms: 500,
        }
    }
}

/// The directory that holds `state-<seq>/`.
#[derive(Clone, Debug)]
pub struct TreeRoot {
    directory: PathBuf,
    options: TreeOptions,
}

impl TreeRoot {
    /// State directories are created in `directory`, which must exist.
    #[must_use]
    pub fn new(directory: PathBuf, options: TreeOptions) -> Self {
        TreeRoot { directory, options }
    }

    /// Opens the database and leaves it at [`ShutdownMarker::mark_opening`]; the caller marks it as
    /// open.
    fn open_db(&self, name: &str) -> Result<TreeLocation, StateError> {
        let path = self.directory.join(name);
        disk::make_dir(&path).map_err(StateError::Disk)?;
        let life = ShutdownMarker::in_directory(&path);
        life.mark_opening().map_err(StateError::Disk)?;
        let config = sled::Config::new()
            .path(&path)
            .segment_size(segment_bytes(&path))
            .cache_capacity(self.options.cache_bytes)
            .flush_every_ms(Some(self.options.flush_ms));
        let db = open_released(&config).map_err(|source| StateError::Engine {
            action: "open",
            place: path.display().to_string(),
            source,
        })?;
        Ok(TreeLocation { db, path })
    }
}

/// Opens a tree that this process may have just closed. sled's threads hold its file slightly
/// longer than the last handle. The data directory's lock excludes other processes.
#[expect(
    clippy::disallowed_methods,
    reason = "other threads of this process are waited for, in real time"
)]
fn open_released(config: &sled::Config) -> Result<sled::Db, sled::Error> {
    let mut tries = 0;
    loop {
        match config.open() {
            Err(sled::Error::Io(error))
                if tries < RELEASE_TRIES && error.to_string().contains("acquire lock") =>
            {
                tries += 1;
                std::thread::sleep(RELEASE_PAUSE);
            }
            opened => return opened,
        }
    }
}

/// The segment size that a directory was created with, or else [`SEGMENT_BYTES`]. sled refuses to
/// open a directory with a different size. sled's config file, which records it, ends with a binary
/// checksum.
fn segment_bytes(path: &Path) -> usize {
    let conf_text = std::fs::read(path.join("conf")).unwrap_or_default();
    let conf_text = String::from_utf8_lossy(&conf_text);
    let mut lines = conf_text.lines();
    lines
        .find_map(|line| line.strip_prefix("segment_size: ")?.trim().parse().ok())
        .unwrap_or(SEGMENT_BYTES)
}

#[derive(Clone)]
struct TreeLocation {
    db: sled::Db,
    path: PathBuf,
}

impl TreeLocation {
    fn engine_error(&self, action: &'static str) -> impl Fn(sled::Error) -> StateError + use<> {
        let place = self.path.display().to_string();
        move |source| StateError::Engine {
            action,
            place: place.clone(),
            source,
        }
    }

    fn damaged(&self, problem: impl Into<String>) -> StateError {
        StateError::Damaged {
            place: self.path.display().to_string(),
            problem: problem.into(),
        }
    }

    fn start_write_behind(&self) -> Result<WriteBehind, StateError> {
        WriteBehind::new(self.db.clone()).map_err(|error| self.engine_error("write")(error.into()))
    }

    fn mark_open(&self) -> Result<(), StateError> {
        ShutdownMarker::in_directory(&self.path)
            .mark_open()
            .map_err(StateError::Disk)
    }

    fn sync(&self) -> Result<(), StateError> {
        crash_point("a state is to be synced");
        self.db.flush().map_err(self.engine_error("flush"))?;
        crash_point("a state was flushed");
        disk::sync_tree(&self.path).map_err(StateError::Disk)
    }
}

/// A state in sled.
pub struct TreeState {
    /// Direct access, for work outside a command's critical path. Never used for the same keys as
    /// `behind`.
    place: TreeLocation,
    behind: WriteBehind,
    mark: AppliedMark,
    digest: Option<[u8; 32]>,
    tail: HistoryTail,
    gap: Option<HistoryGap>,
    retired: bool,
}

impl Drop for TreeState {
    /// Closes it cleanly, if possible.
    fn drop(&mut self) {
        // Syncing is slow, and a caller that replaces a state must not be held up.
        if self.retired {
            return;
        }
        let closed = self
            .behind
            .flush()
            .map_err(self.place.engine_error("write"));
        let closed = closed.and_then(|()| self.place.sync()).and_then(|()| {
            let life = ShutdownMarker::in_directory(&self.place.path);
            life.mark_closed().map_err(StateError::Disk)
        });
        if let Err(error) = closed {
            tracing::warn!(%error, "Failed to close the state; it will be recovered at the next start.");
        }
    }
}

impl std::fmt::Debug for TreeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TreeState")
            .field("path", &self.place.path)
            .field("mark", &self.mark)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct MarkRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    now_ms: u64,
    #[prost(uint64, tag = "4")]
    history_last: u64,
    #[prost(bytes = "vec", tag = "5")]
    history_hash: Vec<u8>,
    /// Digest of the live records; empty if unknown.
    #[prost(bytes = "vec", tag = "6")]
    digest: Vec<u8>,
    /// See [`LAYOUT`]; 0 for the layout with one value per record.
    #[prost(uint32, tag = "7")]
    layout: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct GapRecord {
    #[prost(uint64, tag = "1")]
    after_last: u64,
    #[prost(bytes = "vec", tag = "2")]
    after_hash: Vec<u8>,
    #[prost(uint64, tag = "3")]
    until_last: u64,
    #[prost(bytes = "vec", tag = "4")]
    until_hash: Vec<u8>,
}

fn mark_bytes(mark: AppliedMark, tail: HistoryTail, digest: Option<[u8; 32]>) -> Vec<u8> {
    MarkRecord {
        index: mark.position.index,
        term: mark.position.term,
        now_ms: mark.now_ms,
        history_last: tail.last,
        history_hash: tail.hash.to_vec(),
        digest: digest.map(Vec::from).unwrap_or_default(),
        layout: LAYOUT,
    }
    .encode_to_vec()
}

fn gap_bytes(gap: HistoryGap) -> Vec<u8> {
    GapRecord {
        after_last: gap.after.last,
        after_hash: gap.after.hash.to_vec(),
        until_last: gap.until.last,
        until_hash: gap.until.hash.to_vec(),
    }
    .encode_to_vec()
}

fn history_tail(place: &TreeLocation, last: u64, hash: &[u8]) -> Result<HistoryTail, StateError> {
    let hash = hash
        .try_into()
        .map_err(|_| place.damaged("a hash has the wrong length"))?;
    Ok(HistoryTail { last, hash })
}

fn history_key(number: u64) -> [u8; 9] {
    let mut key = [PREFIX_HISTORY; 9];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

struct TreeReader {
    place: TreeLocation,
    entries: write_behind::BufferedReader,
}

impl HistoryReader for TreeReader {
    fn read(&self, first: u64, max_bytes: usize) -> Result<Vec<Vec<u8>>, StateError> {
        let mut records: Vec<Vec<u8>> = Vec::new();
        let mut bytes = 0;
        let keys = history_key(first)..=history_key(u64::MAX);
        let take = |key: &[u8], record: Vec<u8>| {
            let expected = history_key(first + records.len() as u64);
            bytes += record.len();
            if key != expected || (!records.is_empty() && bytes > max_bytes) {
                return false;
            }
            records.push(record);
            true
        };
        self.entries
            .range(keys, take)
            .map_err(self.place.engine_error("read"))?;
        Ok(records)
    }
}

impl TreeState {
    fn reader(&self) -> TreeReader {
        TreeReader {
            place: self.place.clone(),
            entries: self.behind.reader(),
        }
    }
}

impl StateStore for TreeState {
    fn mark(&self) -> AppliedMark {
        self.mark
    }

    fn digest(&self) -> Option<[u8; 32]> {
        self.digest
    }

    fn history(&self) -> HistoryTail {
        self.tail
    }

    fn gap(&self) -> Option<HistoryGap> {
        self.gap
    }

    fn write(&mut self, mark: AppliedMark, changes: StateChanges) -> Result<(), StateError> {
        let mut entries = Vec::new();
        let mut tail = self.tail;
        let first = tail.last + 1;
        let mut appended = Vec::new();
        for record in changes.history {
            tail = tail.then(&record);
            appended.push(record);
        }
        for number in changes.pruned {
            let new = number
                .checked_sub(first)
                .and_then(|place| appended.get_mut(usize::try_from(place).ok()?));
            if let Some(record) = new {
                *record = tombstone_of(record);
                continue;
            }
            let key = history_key(number);
            let stored = self.behind.reader().get(&key);
            if let Some(record) = stored.map_err(self.place.engine_error("read"))? {
                entries.push((key.to_vec(), Some(tombstone_of(&record))));
            }
        }
        for (number, record) in (first..).zip(appended) {
            entries.push((history_key(number).to_vec(), Some(record)));
        }
        entries.push((
            KEY_MARK.to_vec(),
            Some(mark_bytes(mark, tail, changes.digest)),
        ));
        let round = write_behind::WriteRound {
            records: changes.records,
            entries,
        };
        self.behind
            .write(round)
            .map_err(self.place.engine_error("write"))?;
        crash_point("changes were written");
        self.mark = mark;
        self.digest = changes.digest;
        self.tail = tail;
        Ok(())
    }

    fn records(&self) -> Box<dyn Iterator<Item = Result<StateRecord, StateError>> + '_> {
        if let Err(error) = self.behind.flush() {
            return Box::new(std::iter::once(Err(self.place.engine_error("write")(
                error,
            ))));
        }
        match pages::all_records(&self.place.db) {
            Ok(records) => {
                Box::new(records.map(|record| record.map_err(self.place.engine_error("read"))))
            }
            Err(error) => Box::new(std::iter::once(Err(self.place.engine_error("read")(error)))),
        }
    }

    fn history_reader(&self) -> Arc<dyn HistoryReader> {
        Arc::new(self.reader())
    }

    fn fill(&mut self, first: u64, records: Vec<Vec<u8>>) -> Result<(), StateError> {
        let (gap, reached) = check_fill(self.gap, first, &records)?;
        let mut batch = TreeBatch::default();
        for (number, record) in (first..).zip(records) {
            batch.insert(history_key(number).as_slice(), record);
        }
        let left = (reached != gap.until).then_some(HistoryGap {
            after: reached,
            until: gap.until,
        });
        match left {
            Some(gap) => batch.insert(KEY_GAP, gap_bytes(gap)),
            None => batch.remove(KEY_GAP),
        }
        batch
            .apply(&self.place.db)
            .map_err(self.place.engine_error("write"))?;
        crash_point("history was filled");
        self.gap = left;
        Ok(())
    }

    fn syncer(&self) -> StateSyncer {
        let (place, entries) = (self.place.clone(), self.behind.reader());
        Box::new(move || {
            entries.flush().map_err(place.engine_error("write"))?;
            place.sync()
        })
    }

    fn retire(&mut self) {
        self.retired = true;
    }
}

/// Fills the gap with the history that `from` has.
fn fill_history_gap(to: &mut TreeState, from: &TreeReader) -> Result<(), StateError> {
    while let Some(gap) = to.gap {
        let first = gap.after.last + 1;
        let mut records = from.read(first, ADOPT_BYTES)?;
        let record_count = gap.until.last - gap.after.last;
        records.truncate(usize::try_from(record_count).unwrap_or(usize::MAX));
        if records.is_empty() {
            break;
        }
        to.fill(first, records)?;
    }
    to.place.sync()
}

impl StateRoot for TreeRoot {
    type Store = TreeState;

    fn open(&self, name: &str) -> Result<TreeState, StateError> {
        let path = self.directory.join(name);
        if !path.is_dir() {
            return Err(StateError::Damaged {
                place: path.display().to_string(),
                problem: "it does not exist".to_owned(),
            });
        }
        let untrusted = |problem: &str| StateError::Damaged {
            place: path.display().to_string(),
            problem: problem.to_owned(),
        };
        match ShutdownMarker::in_directory(&path)
            .trust()
            .map_err(StateError::Disk)?
        {
            StateTrust::Whole => {}
            StateTrust::Torn => return Err(untrusted("the machine went down while it was open")),
            StateTrust::Deadly => return Err(untrusted("the process crashed while opening it")),
        }
        let place = self.open_db(name).inspect_err(|error| {
            // There was no crash and the state is unchanged. Without this, the next start would
            // distrust it.
            if error.is_disk_full()
                && let Err(error) = ShutdownMarker::in_directory(&path).mark_unchanged()
            {
                tracing::warn!(%error, "The state will be rebuilt at the next start.");
            }
        })?;
        place.mark_open()?;
        let mark = place
            .db
            .get(KEY_MARK)
            .map_err(place.engine_error("read"))?
            .ok_or_else(|| place.damaged("it was never completed"))?;
        let record = MarkRecord::decode(mark.as_ref()).map_err(|error| {
            place.damaged(format!("its position marker cannot be read ({error})"))
        })?;
        if record.layout != LAYOUT {
            return Err(place.damaged("another version of Oast wrote it in a different format"));
        }
        let gap = place
            .db
            .get(KEY_GAP)
            .map_err(place.engine_error("read"))?
            .map(|bytes| {
                let record = GapRecord::decode(bytes.as_ref()).map_err(|error| {
                    place.damaged(format!(
                        "its record of missing history cannot be read ({error})"
                    ))
                })?;
                Ok(HistoryGap {
                    after: history_tail(&place, record.after_last, &record.after_hash)?,
                    until: history_tail(&place, record.until_last, &record.until_hash)?,
                })
            })
            .transpose()?;
        Ok(TreeState {
            mark: AppliedMark {
                position: LogPosition {
                    index: record.index,
                    term: record.term,
                },
                now_ms: record.now_ms,
            },
            digest: record.digest.try_into().ok(),
            tail: history_tail(&place, record.history_last, &record.history_hash)?,
            gap,
            behind: place.start_write_behind()?,
            place,
            retired: false,
        })
    }

    fn create(
        &self,
        name: &str,
        mark: AppliedMark,
        history: HistoryTail,
        records: &mut dyn Iterator<Item = Result<StateRecord, String>>,
    ) -> Result<TreeState, StateError> {
        disk::remove_if_exists(&self.directory.join(name)).map_err(StateError::Disk)?;
        let place = self.open_db(name)?;
        let mut problem = None;
        let mut good = std::iter::from_fn(|| {
            let record = records.next()?;
            record.map_err(|found| problem = Some(found)).ok()
        });
        pages::write_new_tree(&place.db, &mut good).map_err(place.engine_error("write"))?;
        if let Some(problem) = problem {
            return Err(place.damaged(problem));
        }
        // Write the mark last, because the store does not open without it.
        let gap = (history.last > 0).then_some(HistoryGap {
            after: HistoryTail::default(),
            until: history,
        });
        let mut batch = TreeBatch::default();
        if let Some(gap) = gap {
            batch.insert(KEY_GAP, gap_bytes(gap));
        }
        batch.insert(KEY_MARK, mark_bytes(mark, history, None));
        crash_point("the mark is missing");
        batch
            .apply(&place.db)
            .map_err(place.engine_error("write"))?;
        crash_point("a state is not synced");
        place.sync()?;
        place.mark_open()?;
        disk::sync_dir(&self.directory).map_err(StateError::Disk)?;
        crash_point("a state is made");
        Ok(TreeState {
            behind: place.start_write_behind()?,
            place,
            mark,
            digest: None,
            tail: history,
            gap,
            retired: false,
        })
    }

    fn adopt_history(&self, to: &mut TreeState, from: &TreeState) -> Result<(), StateError> {
        fill_history_gap(to, &from.reader())
    }

    fn salvage(&self, to: &mut TreeState, name: &str) -> Result<(), StateError> {
        let path = self.directory.join(name);
        if !path.is_dir()
            || ShutdownMarker::in_directory(&path)
                .trust()
                .map_err(StateError::Disk)?
                == StateTrust::Deadly
        {
            return Ok(());
        }
        // It stays marked as opening, so it is never trusted again, even if this crashes.
        let place = self.open_db(name)?;
        let behind = place.start_write_behind()?;
        let reader = TreeReader {
            entries: behind.reader(),
            place,
        };
        // Salvage all or nothing: a valid prefix cannot be distinguished from a corrupt one.
        let until = to.gap.map(|gap| gap.until).unwrap_or_default();
        let mut reached = HistoryTail::default();
        while reached.last < until.last {
            let records = reader.read(reached.last + 1, ADOPT_BYTES)?;
            if records.is_empty() {
                break;
            }
            let record_count = usize::try_from(until.last - reached.last).unwrap_or(usize::MAX);
            let records = records.iter().take(record_count);
            reached = records.fold(reached, |tail, record| tail.then(record));
        }
        if reached != until {
            return Err(reader
                .place
                .damaged("its history does not match the farm's"));
        }
        fill_history_gap(to, &reader)
    }

    fn sweep(&self, current: &str) -> Result<(), StateError> {
        let listing =
            std::fs::read_dir(&self.directory).map_err(disk::io_error_at("list", &self.directory));
        for entry in listing.map_err(StateError::Disk)?.flatten() {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if name.starts_with(NAME_PREFIX) && name != current {
                disk::remove_if_exists(&entry.path()).map_err(StateError::Disk)?;
            }
        }
        Ok(())
    }
}
