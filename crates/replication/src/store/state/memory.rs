//! In-memory equivalent of the sled state, used as the reference in the conformance suite.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{
    AppliedMark, HistoryGap, HistoryReader, HistoryTail, StateChanges, StateError, StateRecord,
    StateRoot, StateStore, StateSyncer, check_fill, tombstone_of,
};

#[derive(Clone, Debug, Default)]
struct StateContent {
    mark: AppliedMark,
    tail: HistoryTail,
    gap: Option<HistoryGap>,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    history: BTreeMap<u64, Vec<u8>>,
}

type SharedContent<T> = Arc<Mutex<T>>;

fn lock_content<T>(shared: &SharedContent<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An in-memory state. A simulated crash discards unsynced writes.
#[derive(Debug)]
pub struct MemoryState {
    live: SharedContent<StateContent>,
    synced: SharedContent<StateContent>,
}

/// The "disk" that holds [`MemoryState`]s.
#[derive(Clone, Debug, Default)]
pub struct MemoryRoot {
    stores: SharedContent<BTreeMap<String, SharedContent<StateContent>>>,
}

struct MemoryReader(SharedContent<StateContent>);

impl HistoryReader for MemoryReader {
    fn read(&self, first: u64, max_bytes: usize) -> Result<Vec<Vec<u8>>, StateError> {
        let content = lock_content(&self.0);
        let mut records: Vec<Vec<u8>> = Vec::new();
        let mut bytes = 0;
        for (expected, (number, record)) in (first..).zip(content.history.range(first..)) {
            bytes += record.len();
            if *number != expected || (!records.is_empty() && bytes > max_bytes) {
                break;
            }
            records.push(record.clone());
        }
        Ok(records)
    }
}

impl StateStore for MemoryState {
    fn mark(&self) -> AppliedMark {
        lock_content(&self.live).mark
    }

    fn history(&self) -> HistoryTail {
        lock_content(&self.live).tail
    }

    fn gap(&self) -> Option<HistoryGap> {
        lock_content(&self.live).gap
    }

    fn write(&mut self, mark: AppliedMark, changes: StateChanges) -> Result<(), StateError> {
        let mut content = lock_content(&self.live);
        for (key, value) in changes.records {
            match value {
                Some(value) => content.records.insert(key, value),
                None => content.records.remove(&key),
            };
        }
        for record in changes.history {
            content.tail = content.tail.then(&record);
            let number = content.tail.last;
            content.history.insert(number, record);
        }
        for number in changes.pruned {
            if let Some(record) = content.history.get_mut(&number) {
                *record = tombstone_of(record);
            }
        }
        content.mark = mark;
        Ok(())
    }

    fn records(&self) -> Box<dyn Iterator<Item = Result<StateRecord, StateError>> + '_> {
        Box::new(lock_content(&self.live).records.clone().into_iter().map(Ok))
    }

    fn history_reader(&self) -> Arc<dyn HistoryReader> {
        Arc::new(MemoryReader(self.live.clone()))
    }

    fn fill(&mut self, first: u64, records: Vec<Vec<u8>>) -> Result<(), StateError> {
        let mut content = lock_content(&self.live);
        let (gap, reached) = check_fill(content.gap, first, &records)?;
        content.history.extend((first..).zip(records));
        content.gap = (reached != gap.until).then_some(HistoryGap {
            after: reached,
            until: gap.until,
        });
        Ok(())
    }

    fn syncer(&self) -> StateSyncer {
        let (live, synced) = (self.live.clone(), self.synced.clone());
        Box::new(move || {
            let content = lock_content(&live).clone();
            *lock_content(&synced) = content;
            Ok(())
        })
    }
}

impl StateRoot for MemoryRoot {
    type Store = MemoryState;

    fn open(&self, name: &str) -> Result<MemoryState, StateError> {
        let synced = lock_content(&self.stores)
            .get(name)
            .cloned()
            .ok_or_else(|| StateError::Damaged {
                place: name.to_owned(),
                problem: "it does not exist".to_owned(),
            })?;
        let content = lock_content(&synced).clone();
        Ok(MemoryState {
            live: Arc::new(Mutex::new(content)),
            synced,
        })
    }

    fn create(
        &self,
        name: &str,
        mark: AppliedMark,
        history: HistoryTail,
        records: &mut dyn Iterator<Item = Result<StateRecord, String>>,
    ) -> Result<MemoryState, StateError> {
        let records = records
            .collect::<Result<_, _>>()
            .map_err(|problem| StateError::Damaged {
                place: name.to_owned(),
                problem,
            })?;
        let gap = (history.last > 0).then_some(HistoryGap {
            after: HistoryTail::default(),
            until: history,
        });
        let content = StateContent {
            mark,
            tail: history,
            gap,
            records,
            history: BTreeMap::new(),
        };
        let synced = Arc::new(Mutex::new(content.clone()));
        lock_content(&self.stores).insert(name.to_owned(), synced.clone());
        Ok(MemoryState {
            live: Arc::new(Mutex::new(content)),
            synced,
        })
    }

    fn adopt_history(&self, to: &mut MemoryState, from: &MemoryState) -> Result<(), StateError> {
        while let Some(gap) = to.gap() {
            let first = gap.after.last + 1;
            let mut records = MemoryReader(from.live.clone()).read(first, usize::MAX)?;
            records
                .truncate(usize::try_from(gap.until.last - gap.after.last).unwrap_or(usize::MAX));
            if records.is_empty() {
                break;
            }
            to.fill(first, records)?;
        }
        to.syncer()()
    }

    fn sweep(&self, current: &str) -> Result<(), StateError> {
        lock_content(&self.stores).retain(|name, _| name == current);
        Ok(())
    }
}
