//! What a cache remembers about transfers.

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use oast_types::digest::Digest;

use crate::parallel::lock_ignoring_poison;
use crate::store::ArtifactStore;

/// Chunks that are remembered as being in the farm: more than a large cache holds, in 17 MiB.
const IN_FARM_MAX: usize = 400_000;

#[derive(Debug, Default)]
pub(crate) struct CacheState {
    /// Chunks that were fetched from the farm or accepted by it. It may have deleted them since.
    in_farm: Mutex<HashSet<Digest>>,
    /// Chunks that a thread is fetching.
    fetching: Mutex<HashSet<Digest>>,
    fetched: Condvar,
    /// Threads that wait for one of those chunks.
    waiting: AtomicUsize,
    /// The members' folder, if the process used it before this cache.
    pub(super) former: Option<ArtifactStore>,
}

/// Chunks that one caller fetches. Others wait for them until they are released or this is dropped.
pub(super) struct FetchClaim<'s> {
    state: &'s CacheState,
    left: Mutex<HashSet<Digest>>,
}

impl CacheState {
    pub(super) fn after(former: ArtifactStore) -> CacheState {
        CacheState {
            former: Some(former),
            ..CacheState::default()
        }
    }

    pub(super) fn remember(&self, chunks: &[Digest]) {
        let mut in_farm = lock_ignoring_poison(&self.in_farm);
        if in_farm.len() + chunks.len() > IN_FARM_MAX {
            in_farm.clear();
        }
        in_farm.extend(chunks);
    }

    /// Splits chunks into those that the farm probably has, and the rest.
    pub(super) fn split_known(&self, chunks: &[Digest]) -> (Vec<Digest>, Vec<Digest>) {
        let in_farm = lock_ignoring_poison(&self.in_farm);
        chunks.iter().partition(|chunk| in_farm.contains(*chunk))
    }

    /// Claims the chunks that nobody else is fetching, and returns them.
    pub(super) fn claim(&self, chunks: &[Digest]) -> (FetchClaim<'_>, Vec<Digest>) {
        let (mut fetching, mut own) = (lock_ignoring_poison(&self.fetching), chunks.to_vec());
        own.retain(|chunk| fetching.insert(*chunk));
        let left = Mutex::new(own.iter().copied().collect());
        (FetchClaim { state: self, left }, own)
    }

    /// Waits until nobody fetches these chunks, or one of them has not arrived within `limit`.
    pub(super) fn wait_for(&self, chunks: &[Digest], limit: Duration) {
        for chunk in chunks {
            let fetching = lock_ignoring_poison(&self.fetching);
            if !fetching.contains(chunk) {
                continue;
            }
            self.waiting.fetch_add(1, Ordering::Relaxed);
            let is_fetched = |fetching: &mut HashSet<Digest>| fetching.contains(chunk);
            let waited = self.fetched.wait_timeout_while(fetching, limit, is_fetched);
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            if waited.is_ok_and(|(_, waited)| waited.timed_out()) {
                return;
            }
        }
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}

impl FetchClaim<'_> {
    pub(super) fn release(&self, chunks: &[Digest]) {
        let (mut left, mut fetching) = (
            lock_ignoring_poison(&self.left),
            lock_ignoring_poison(&self.state.fetching),
        );
        for chunk in chunks.iter().filter(|chunk| left.remove(*chunk)) {
            fetching.remove(chunk);
        }
        self.state.fetched.notify_all();
    }
}

impl Drop for FetchClaim<'_> {
    fn drop(&mut self) {
        let left: Vec<Digest> = lock_ignoring_poison(&self.left).iter().copied().collect();
        self.release(&left);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_stalled_fetch_costs_one_wait_however_many_chunks_it_has_claimed() {
        let (state, limit) = (CacheState::default(), Duration::from_millis(50));
        let numbers = 0..1000_u32;
        let chunks: Vec<Digest> = numbers.map(|one| Digest::of(&one.to_le_bytes())).collect();
        let (_stalled, _) = state.claim(&chunks);
        let began = Instant::now();
        state.wait_for(&chunks, limit);
        assert!((limit..limit * 500).contains(&began.elapsed()));
        assert!(!state.is_awaited());
    }
}
