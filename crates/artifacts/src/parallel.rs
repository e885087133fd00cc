//! Runs blocking calls on several threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Requests that one operation of the store has in flight on a backend that is not a directory.
pub const PARALLEL_REQUESTS: usize = 32;

/// Runs `work` for every item, [`PARALLEL_REQUESTS`] at a time. The first error stops the rest.
pub fn for_each_parallel<T: Sync, E: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    on_threads(PARALLEL_REQUESTS, items, work)
}

/// As [`for_each_parallel`], on at most this many threads.
pub(crate) fn on_threads<T: Sync, E: Send>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    if items.len() <= 1 || threads <= 1 {
        return items.iter().try_for_each(work);
    }
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(None);
    std::thread::scope(|scope| {
        for _ in 0..threads.min(items.len()) {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(err) = work(item) {
                        next.store(items.len(), Ordering::Relaxed);
                        lock_ignoring_poison(&failed).get_or_insert(err);
                    }
                }
            });
        }
    });
    lock_ignoring_poison(&failed).take().map_or(Ok(()), Err)
}

/// As [`on_threads`], and returns the results in the order of the items.
pub(crate) fn map_on_threads<T: Sync, R: Send, E: Send>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let slots: Vec<(&T, Mutex<Option<R>>)> =
        items.iter().map(|item| (item, Mutex::new(None))).collect();
    on_threads(threads, &slots, |(item, slot)| {
        let result = work(item)?;
        *lock_ignoring_poison(slot) = Some(result);
        Ok(())
    })?;
    let results = slots
        .iter()
        .filter_map(|(_, slot)| lock_ignoring_poison(slot).take());
    Ok(results.collect())
}

/// Locks a mutex whose data is valid after every statement.
pub(crate) fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
