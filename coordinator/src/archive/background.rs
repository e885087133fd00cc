//! Indexes finished work in the background, so that a query rarely waits for the index.

use std::sync::PoisonError;
use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_daemon::task::TaskRegistry;
use oast_replication::consensus::format_error_chain;
use oast_replication::store::space::SpaceLevel;

use super::{ArchiveError, HistoryArchive};

/// How often the end of the history is checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

impl HistoryArchive {
    /// Indexes new records until the task is dropped. A failure is logged and retried.
    pub async fn keep_indexed(self, tasks: TaskRegistry, clock: SharedClock) {
        let mut indexed = 0;
        loop {
            clock.sleep(INTERVAL).await;
            if self.handle.view().history.last == indexed {
                continue;
            }
            let archive = self.clone();
            let indexing = tasks.blocking("index-records", move || archive.catch_up_if_room());
            match indexing.await {
                Ok(Ok(number)) => indexed = number,
                Ok(Err(error)) => {
                    tracing::warn!(error = %format_error_chain(&error), "Failed to index finished work; will retry.");
                    clock.sleep(RETRY_INTERVAL).await;
                }
                Err(_) => return,
            }
        }
    }

    /// Returns the number of indexed records. Writes nothing while disk space is low, because the
    /// index is unusable after a failed write.
    pub(crate) fn catch_up_if_room(&self) -> Result<u64, ArchiveError> {
        if self.handle.space() == SpaceLevel::Room {
            self.catch_up()?;
        }
        Ok(self.indexed_records())
    }

    /// Holds the index as a long catch-up does, while `wait` runs.
    #[cfg(test)]
    pub(crate) fn hold_index<T>(&self, wait: impl FnOnce() -> T) -> T {
        let _held = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        wait()
    }

    /// The number of indexed records. Blocks while records are being indexed.
    pub(crate) fn indexed_records(&self) -> u64 {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.number
    }
}
