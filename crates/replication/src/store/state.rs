//! The materialised state: the applied records, the history, and how far the log was applied.
//!
//! One [`StateStore::write`] carries the record changes *and* the applied mark, so a restart never
//! applies a command twice or skips one. It is not synced: writes lost in a crash are replayed from
//! the log. [`StateStore::syncer`] makes everything durable and must run before the log is
//! compacted, because this member stores history nowhere else.
//!
//! *Records* are the live state; a snapshot holds all of them. *History* is append-only and
//! immutable until it is pruned to its hash, numbered from 1 and chained by a rolling hash; it is
//! not part of snapshots, so a member that installed one has a [`HistoryGap`] until a peer has
//! filled it.

use super::disk::FileIoError;
use super::log::LogPosition;

pub mod memory;
mod pages;
pub mod shutdown_marker;
pub mod tree;
mod write_behind;

/// A key and its value.
pub type StateRecord = (Vec<u8>, Vec<u8>);

/// How far the log was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedMark {
    /// Last applied entry.
    pub position: LogPosition,
    /// Leader time of the last applied entry, milliseconds since the epoch.
    pub now_ms: u64,
}

/// The changes from one round of applying entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateChanges {
    /// Final value of each touched key; `None` deletes. No key twice.
    pub records: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// Appended to the history in this order.
    pub history: Vec<Vec<u8>>,
    /// Numbers of history records to prune to their hash, after the appends. A record that this
    /// member lacks is skipped: it is in a gap, and the peer that fills the gap may have pruned it
    /// already.
    pub pruned: Vec<u64>,
    /// Digest of the live records with these changes, for use when the state is reopened.
    pub digest: Option<[u8; 32]>,
}

/// The end of a range of history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryTail {
    /// Number of the last record, 0 when there is none.
    pub last: u64,
    /// Rolling hash over all records up to `last`.
    pub hash: [u8; 32],
}

/// First byte of a pruned record's tombstone. No MessagePack value starts with it.
const TOMBSTONE: u8 = 0xc1;

/// The tombstone of a pruned record: its hash, so that the chain can still be verified.
#[must_use]
pub fn tombstone_of(record: &[u8]) -> Vec<u8> {
    let mut left = vec![TOMBSTONE];
    left.extend_from_slice(&record_hash(record));
    left
}

/// Whether this is the tombstone of a pruned record.
#[must_use]
pub fn is_tombstone(record: &[u8]) -> bool {
    record.len() == 33 && record[0] == TOMBSTONE
}

fn record_hash(record: &[u8]) -> [u8; 32] {
    match record.split_first() {
        Some((&TOMBSTONE, hash)) => hash
            .try_into()
            .unwrap_or_else(|_| *blake3::hash(record).as_bytes()),
        _ => *blake3::hash(record).as_bytes(),
    }
}

impl HistoryTail {
    /// The tail after one more record, pruned or not.
    #[must_use]
    pub fn then(self, record: &[u8]) -> Self {
        let last = self.last + 1;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.hash);
        hasher.update(&last.to_le_bytes());
        hasher.update(&record_hash(record));
        HistoryTail {
            last,
            hash: *hasher.finalize().as_bytes(),
        }
    }
}

/// A range of history that this member does not have yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryGap {
    /// Last record before the gap.
    pub after: HistoryTail,
    /// Last record of the gap.
    pub until: HistoryTail,
}

/// Failed to use the materialised state.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The engine failed.
    #[error("cannot {action} the state in {place}")]
    Engine {
        /// The failed operation, as a verb.
        action: &'static str,
        /// Directory.
        place: String,
        /// Cause.
        #[source]
        source: sled::Error,
    },
    /// One of its files cannot be synced or removed.
    #[error("cannot persist the state to disk")]
    Disk(#[source] FileIoError),
    /// The stored data is corrupt.
    #[error("cannot trust the state in {place}: {problem}")]
    Damaged {
        /// Directory.
        place: String,
        /// What is invalid.
        problem: String,
    },
    /// A peer sent history that does not continue ours.
    #[error("cannot accept history {first}..={last} from a peer: {problem}")]
    ForeignHistory {
        /// First record offered.
        first: u64,
        /// Last record offered.
        last: u64,
        /// What is invalid.
        problem: &'static str,
    },
}

impl StateError {
    /// Whether the only problem is a lack of disk space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        let source = match self {
            StateError::Engine {
                source: sled::Error::Io(source),
                ..
            } => source,
            StateError::Disk(FileIoError { source, .. }) => source,
            _ => return false,
        };
        source.kind() == std::io::ErrorKind::StorageFull
    }
}

/// Makes everything written so far durable; runs on any thread.
pub type StateSyncer = Box<dyn FnOnce() -> Result<(), StateError> + Send>;

/// Reads history from any thread, for peers that lack some and for lists of finished work.
pub trait HistoryReader: Send + Sync {
    /// Reads records in order from `first`, until `max_bytes` is exceeded, the history ends or a
    /// gap starts. Empty if this member lacks `first`.
    ///
    /// # Errors
    /// [`StateError::Engine`].
    fn read(&self, first: u64, max_bytes: usize) -> Result<Vec<Vec<u8>>, StateError>;
}

/// The materialised state of one member. Owned by one thread.
pub trait StateStore: Send + 'static {
    /// How far the log was applied.
    fn mark(&self) -> AppliedMark;
    /// Digest of the records as of the last write, if it is known.
    fn digest(&self) -> Option<[u8; 32]> {
        None
    }
    /// The end of the history, regardless of any gap.
    fn history(&self) -> HistoryTail;
    /// The missing range of history, if any.
    fn gap(&self) -> Option<HistoryGap>;
    /// Writes changes and mark atomically.
    ///
    /// # Errors
    /// [`StateError::Engine`]; the member must stop.
    fn write(&mut self, mark: AppliedMark, changes: StateChanges) -> Result<(), StateError>;
    /// All records in key order.
    fn records(&self) -> Box<dyn Iterator<Item = Result<StateRecord, StateError>> + '_>;
    /// A reader that stays valid until the store is replaced.
    fn history_reader(&self) -> std::sync::Arc<dyn HistoryReader>;
    /// Fills the start of the gap.
    ///
    /// # Errors
    /// [`StateError::ForeignHistory`] if the records do not lead to the known hash.
    fn fill(&mut self, first: u64, records: Vec<Vec<u8>>) -> Result<(), StateError>;
    /// See [`StateSyncer`].
    fn syncer(&self) -> StateSyncer;
    /// Marks the store as never to be reopened, so it may close without preserving its contents.
    fn retire(&mut self) {}
}

/// The root of the state stores. Each has its own directory, and only one is current.
pub trait StateRoot: Send + Sync + 'static {
    /// The type of store that it opens.
    type Store: StateStore;

    /// Opens an existing, complete store.
    ///
    /// # Errors
    /// Any; the caller rebuilds from a snapshot file and the log.
    fn open(&self, name: &str) -> Result<Self::Store, StateError>;
    /// Durably creates a store from a snapshot. Its whole history is a gap.
    ///
    /// # Errors
    /// Any error. A partially created directory is harmless, because it is not current.
    fn create(
        &self,
        name: &str,
        mark: AppliedMark,
        history: HistoryTail,
        records: &mut dyn Iterator<Item = Result<StateRecord, String>>,
    ) -> Result<Self::Store, StateError>;
    /// Durably copies the history that `from` has into `to`.
    ///
    /// # Errors
    /// [`StateError::Engine`].
    fn adopt_history(&self, to: &mut Self::Store, from: &Self::Store) -> Result<(), StateError>;
    /// Salvages the readable history of an untrusted store. The hash chain reveals any invalid
    /// records.
    ///
    /// # Errors
    /// Any error. The missing history is then fetched from other members.
    fn salvage(&self, _to: &mut Self::Store, _name: &str) -> Result<(), StateError> {
        Ok(())
    }
    /// Removes every store but `current`.
    ///
    /// # Errors
    /// [`StateError::Disk`].
    fn sweep(&self, current: &str) -> Result<(), StateError>;
}

/// Name of the state directory after `name`.
#[must_use]
pub fn next_name(name: &str) -> String {
    let number = name
        .rsplit('-')
        .next()
        .and_then(|n| n.parse::<u64>().ok())
        .unwrap_or(0);
    format!("state-{:06}", number + 1)
}

/// Checks records offered for a gap and returns the tail that they lead to.
///
/// # Errors
/// [`StateError::ForeignHistory`].
pub fn check_fill(
    gap: Option<HistoryGap>,
    first: u64,
    records: &[Vec<u8>],
) -> Result<(HistoryGap, HistoryTail), StateError> {
    let last = first + records.len() as u64 - u64::from(!records.is_empty());
    let foreign = |problem| StateError::ForeignHistory {
        first,
        last,
        problem,
    };
    let gap = gap.ok_or_else(|| foreign("this member is not missing any history"))?;
    if first != gap.after.last + 1 || records.is_empty() || last > gap.until.last {
        return Err(foreign("it is not the requested range"));
    }
    let reached = records
        .iter()
        .fold(gap.after, |tail, record| tail.then(record));
    if reached.last == gap.until.last && reached.hash != gap.until.hash {
        return Err(foreign("its hash does not match the snapshot"));
    }
    Ok((gap, reached))
}
