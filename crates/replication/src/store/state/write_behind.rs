//! A write-behind buffer between apply and sled.
//!
//! ```text
//! write ──> waiting ──(after a delay, or on request)──> writing ──one batch──> the tree
//!              └──────── reads check these before the tree ─┘
//! ```
//!
//! Changes from several apply rounds are written as one batch: records as [blocks](super::pages),
//! the rest by key. This suits sled, where each batch costs two buffers and a wake-up of all
//! threads, and a small value costs as much as a hundred combined. It also takes sled off the
//! command's critical path. Durability is unchanged: state writes are never synced, and after a
//! crash the log is replayed from the last batch's applied mark.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::pages::{KeyChange, RecordPages};
use crate::store::batch::TreeBatch;

/// How long changes accumulate before they are written. Together with the duration of one batch,
/// this bounds the tree's lag.
const GATHER: Duration = Duration::from_millis(50);
/// Buffered bytes that trigger an immediate write.
const GATHER_BYTES: usize = 4 << 20;
/// Maximum bytes buffered during a write; writers block beyond it.
const BEHIND_BYTES: usize = 32 << 20;

/// A tree key with its new value, or `None` for a deletion.
pub(super) type BufferedEntry = (Vec<u8>, Option<Vec<u8>>);

type BufferedEntries = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Changes that must be written atomically.
#[derive(Debug, Default)]
pub(super) struct WriteRound {
    /// Record changes, which are never read until they have reached the tree.
    pub(super) records: Vec<KeyChange>,
    /// Everything else.
    pub(super) entries: Vec<BufferedEntry>,
}

#[derive(Default)]
struct WriteQueue {
    waiting: BufferedEntries,
    records: Vec<Vec<KeyChange>>,
    waiting_bytes: usize,
    /// The batch being written.
    writing: Arc<BufferedEntries>,
    /// The number of writes submitted, and how many of them have reached the tree.
    asked: u64,
    done: u64,
    /// A caller is waiting for all writes up to this one to reach the tree.
    urgent: u64,
    failed: Option<sled::Error>,
    ended: bool,
}

impl WriteQueue {
    fn keeps_buffering(&self) -> bool {
        !self.ended && self.urgent <= self.done && self.waiting_bytes < GATHER_BYTES
    }

    fn result(&self) -> Result<(), sled::Error> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

struct BufferState {
    db: sled::Db,
    queue: Mutex<WriteQueue>,
    /// Wakes the writer when there is data to write or buffering should stop.
    wake: Condvar,
    /// Wakes the callers that are waiting for the writer.
    written: Condvar,
}

impl BufferState {
    fn lock(&self) -> MutexGuard<'_, WriteQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(
        &self,
        on: &Condvar,
        queue: MutexGuard<'a, WriteQueue>,
    ) -> MutexGuard<'a, WriteQueue> {
        on.wait(queue).unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        let mut pages = None;
        loop {
            let mut queue = self.lock();
            while queue.waiting.is_empty() && !queue.ended {
                queue = self.wait(&self.wake, queue);
            }
            if queue.waiting.is_empty() {
                return;
            }
            let gathered = self
                .wake
                .wait_timeout_while(queue, GATHER, |queue| queue.keeps_buffering());
            let (mut queue, _) = gathered.unwrap_or_else(PoisonError::into_inner);
            let batch = Arc::new(std::mem::take(&mut queue.waiting));
            let records = std::mem::take(&mut queue.records);
            let bytes = std::mem::take(&mut queue.waiting_bytes);
            queue.writing = Arc::clone(&batch);
            let reached = queue.asked;
            drop(queue);

            let result = self.apply(&batch, &mut pages, records, bytes);

            let mut queue = self.lock();
            match result {
                Ok(()) => {
                    queue.writing = Arc::default();
                    queue.done = reached;
                }
                // Unwritten data stays readable; the member stops on its next write.
                Err(error) => queue.failed = Some(error),
            }
            let failed = queue.failed.is_some();
            drop(queue);
            self.written.notify_all();
            if failed {
                return;
            }
        }
    }

    fn apply(
        &self,
        entries: &BufferedEntries,
        pages: &mut Option<RecordPages>,
        records: Vec<Vec<KeyChange>>,
        bytes: usize,
    ) -> Result<(), sled::Error> {
        // Open lazily, so that reading only the history of a damaged tree does not touch its
        // records.
        let pages = match pages {
            Some(pages) => pages,
            None => pages.insert(RecordPages::open(self.db.clone())?),
        };
        let mut batch = TreeBatch::default();
        pages.put(&mut batch, records.into_iter().flatten());
        for (key, value) in entries {
            match value {
                Some(value) => batch.insert(key.as_slice(), value.as_slice()),
                None => batch.remove(key.as_slice()),
            }
        }
        batch.apply(&self.db)?;
        // Fold before acknowledging the write, so that a following full scan does not race with it.
        pages.fold(bytes)
    }
}

/// Signals that the writer has exited, for any reason.
struct WriterGuard(Arc<BufferState>);

impl Drop for WriterGuard {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        if std::thread::panicking() && queue.failed.is_none() {
            let message = "the thread that writes the state has panicked".to_owned();
            queue.failed = Some(sled::Error::ReportableBug(message));
        }
        drop(queue);
        self.0.written.notify_all();
    }
}

/// A tree's write-behind buffer. It flushes everything before it ends.
pub(super) struct WriteBehind {
    reader: BufferedReader,
    writer: Option<JoinHandle<()>>,
}

impl WriteBehind {
    /// # Errors
    /// The OS error, if the thread cannot be spawned.
    pub(super) fn new(db: sled::Db) -> std::io::Result<WriteBehind> {
        let shared = Arc::new(BufferState {
            db,
            queue: Mutex::default(),
            wake: Condvar::new(),
            written: Condvar::new(),
        });
        let farewell = WriterGuard(Arc::clone(&shared));
        let writer = std::thread::Builder::new()
            .name("state".to_owned())
            .spawn(move || farewell.0.run())?;
        Ok(WriteBehind {
            reader: BufferedReader(shared),
            writer: Some(writer),
        })
    }

    /// Queues a round of changes, which reaches the tree in one batch after all earlier rounds. A
    /// round always contains an entry.
    ///
    /// # Errors
    /// An earlier change did not reach the tree.
    pub(super) fn write(&self, round: WriteRound) -> Result<(), sled::Error> {
        let shared = &self.reader.0;
        let mut queue = shared.lock();
        while queue.waiting_bytes > BEHIND_BYTES && queue.failed.is_none() {
            queue = shared.wait(&shared.written, queue);
        }
        queue.result()?;
        let idle = queue.waiting.is_empty();
        // An overwritten key counts twice, which is harmless because the total only decides when to
        // write early.
        let changes = round.records.iter().chain(&round.entries);
        let bytes = changes.map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len));
        queue.waiting_bytes += bytes.sum::<usize>();
        queue.waiting.extend(round.entries);
        if !round.records.is_empty() {
            queue.records.push(round.records);
        }
        queue.asked += 1;
        if idle || !queue.keeps_buffering() {
            drop(queue);
            shared.wake.notify_one();
        }
        Ok(())
    }

    /// Waits until all writes have reached the tree.
    ///
    /// # Errors
    /// A write to the tree failed.
    pub(super) fn flush(&self) -> Result<(), sled::Error> {
        self.reader.flush()
    }

    /// Returns a reader that can be used from any thread.
    pub(super) fn reader(&self) -> BufferedReader {
        self.reader.clone()
    }
}

impl Drop for WriteBehind {
    fn drop(&mut self) {
        self.reader.0.lock().ended = true;
        self.reader.0.wake.notify_one();
        if let Some(writer) = self.writer.take() {
            // The writer's result is stored in the queue.
            let _ = writer.join();
        }
    }
}

/// Reads a tree together with its pending writes.
#[derive(Clone)]
pub(super) struct BufferedReader(Arc<BufferState>);

impl BufferedReader {
    /// Waits until the tree has everything that was written before the call.
    pub(super) fn flush(&self) -> Result<(), sled::Error> {
        let mut queue = self.0.lock();
        let target_number = queue.asked;
        queue.urgent = queue.urgent.max(target_number);
        self.0.wake.notify_one();
        while queue.done < target_number && queue.failed.is_none() {
            queue = self.0.wait(&self.0.written, queue);
        }
        queue.result()
    }

    /// The value under a key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, sled::Error> {
        {
            let queue = self.0.lock();
            let coming = queue.waiting.get(key).or_else(|| queue.writing.get(key));
            if let Some(value) = coming {
                return Ok(value.clone());
            }
        }
        Ok(self.0.db.get(key)?.map(|value| value.to_vec()))
    }

    /// Passes keys and values to `take` in key order, until it has enough.
    pub(super) fn range(
        &self,
        keys: RangeInclusive<[u8; 9]>,
        mut take: impl FnMut(&[u8], Vec<u8>) -> bool,
    ) -> Result<(), sled::Error> {
        // Read the pending writes first; it is harmless if they reach the tree meanwhile.
        let mut coming = BufferedEntries::new();
        {
            let queue = self.0.lock();
            let bounds = || keys.start().to_vec()..=keys.end().to_vec();
            for from in [&*queue.writing, &queue.waiting] {
                let entries = from.range(bounds()).map(|(k, v)| (k.clone(), v.clone()));
                coming.extend(entries);
            }
        }
        let mut coming = coming.into_iter().peekable();
        for item in self.0.db.range(keys) {
            let (key, stored) = item?;
            while let Some((key, value)) = coming.next_if(|(next, _)| next[..] < key[..]) {
                if value.is_some_and(|value| !take(&key, value)) {
                    return Ok(());
                }
            }
            let value = match coming.next_if(|(next, _)| next[..] == key[..]) {
                Some((_, value)) => value,
                None => Some(stored.to_vec()),
            };
            if value.is_some_and(|value| !take(&key, value)) {
                return Ok(());
            }
        }
        for (key, value) in coming {
            if value.is_some_and(|value| !take(&key, value)) {
                return Ok(());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> [u8; 9] {
        let mut key = [b'h'; 9];
        key[1..].copy_from_slice(&number.to_be_bytes());
        key
    }

    fn round(entries: Vec<BufferedEntry>) -> WriteRound {
        WriteRound {
            entries,
            ..WriteRound::default()
        }
    }

    fn entry(number: u64, value: &str) -> BufferedEntry {
        (key(number).to_vec(), Some(value.as_bytes().to_vec()))
    }

    fn all(reader: &BufferedReader) -> Vec<String> {
        let mut found = Vec::new();
        let keys = key(0)..=key(u64::MAX);
        let take = |_: &[u8], value| {
            found.push(String::from_utf8(value).unwrap());
            true
        };
        reader.range(keys, take).unwrap();
        found
    }

    #[test]
    fn readers_see_writes_before_and_after_a_flush() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::open(dir.path()).unwrap();
        let behind = WriteBehind::new(db.clone()).unwrap();
        let reader = behind.reader();
        let first = vec![entry(1, "one"), entry(2, "two"), entry(4, "four")];
        behind.write(round(first)).unwrap();
        assert_eq!(all(&reader), ["one", "two", "four"]);
        behind.flush().unwrap();
        assert_eq!(db.len(), 3);
        let second = vec![entry(2, "deux"), (key(4).to_vec(), None), entry(3, "trois")];
        behind.write(round(second)).unwrap();
        assert_eq!(all(&reader), ["one", "deux", "trois"]);
        assert_eq!(reader.get(&key(4)).unwrap(), None);
        assert_eq!(reader.get(&key(2)).unwrap(), Some(b"deux".to_vec()));
        drop(behind);
        assert_eq!(all(&reader), ["one", "deux", "trois"]);
        assert_eq!(db.len(), 3);
    }

    #[test]
    fn rounds_of_writes_reach_the_tree_whole_and_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::open(dir.path()).unwrap();
        let behind = WriteBehind::new(db.clone()).unwrap();
        let mut seen = 0;
        for number in 0..2000_u64 {
            let value = number.to_string();
            let entries = (0..5).map(|place| entry(place, &value)).collect();
            behind.write(round(entries)).unwrap();
            // A batch takes a whole number of rounds: the first key is never newer than the last.
            let number = |place| -> Option<u64> {
                let value = db.get(key(place)).unwrap()?;
                Some(std::str::from_utf8(&value).unwrap().parse().unwrap())
            };
            if let (Some(first), Some(last)) = (number(0), number(4)) {
                assert!(seen <= first && first <= last, "{first} {last}");
                seen = first;
            }
        }
        behind.flush().unwrap();
        assert_eq!(db.get(key(4)).unwrap().unwrap(), b"1999");
    }
}
