//! Exclusive locks on resources that several tasks may need.
//!
//! The guard is owned, so that [`oast_daemon::task::run_holding`] can hand it to the work. A borrowed
//! guard would be released when the waiting task is cancelled, while its thread is still writing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::OwnedMutexGuard;

/// One lock per key in use.
type LockTable<K> = BTreeMap<K, Arc<tokio::sync::Mutex<()>>>;

/// A set of locks, one per key.
#[derive(Debug)]
pub struct KeyedLocks<K>(Mutex<LockTable<K>>);

impl<K> Default for KeyedLocks<K> {
    fn default() -> Self {
        KeyedLocks(Mutex::default())
    }
}

impl<K: Ord> KeyedLocks<K> {
    fn busy(&self) -> MutexGuard<'_, LockTable<K>> {
        // Nothing under this lock panics.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires the lock for `thing`.
    pub async fn take(&self, thing: K) -> OwnedMutexGuard<()> {
        let turn = {
            let mut busy = self.busy();
            // Drop locks that have no holder or waiter.
            busy.retain(|_, turn| Arc::strong_count(turn) > 1);
            busy.entry(thing).or_default().clone()
        };
        turn.lock_owned().await
    }

    /// Acquires the lock for `thing` if it is free.
    pub fn try_take(&self, thing: K) -> Option<OwnedMutexGuard<()>> {
        let turn = self.busy().entry(thing).or_default().clone();
        turn.try_lock_owned().ok()
    }

    /// Whether a task is waiting for this lock.
    pub fn is_awaited(&self, thing: &K) -> bool {
        // The table holds one reference, and the lock's holder another.
        let awaited = |turn: &Arc<_>| Arc::strong_count(turn) > 2;
        self.busy().get(thing).is_some_and(awaited)
    }

    /// Whether a task is waiting for any lock.
    #[cfg(test)]
    pub fn are_awaited(&self) -> bool {
        self.busy().values().any(|turn| Arc::strong_count(turn) > 2)
    }
}
