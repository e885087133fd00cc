//! How far a long operation is, for another thread to show.

use std::sync::atomic::{AtomicU64, Ordering};

use super::index::BackupEntry;

/// The bytes of the current stage. Both numbers are zero while nothing is being counted.
#[derive(Debug, Default)]
pub struct BackupProgress {
    done: AtomicU64,
    total: AtomicU64,
}

impl BackupProgress {
    /// The bytes that are done, and all bytes.
    pub fn get(&self) -> (u64, u64) {
        let [done_bytes, total] =
            [&self.done, &self.total].map(|count| count.load(Ordering::Relaxed));
        (done_bytes, total)
    }

    pub(super) fn begin(&self, entries: &[&BackupEntry]) {
        let total = entries.iter().map(|entry| entry.size).sum();
        self.done.store(0, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }

    pub(super) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }
}
