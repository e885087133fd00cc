//! Slot reservations, which let a submission carry its first lease in the same log entry.
//!
//! ```text
//! submission ──> offer() ──> StartRun{run, worker} ──> log: run created, first task leased
//!                   │                                          │
//!     the leader counts the slot as held <── reservation dropped
//! ```
//!
//! Otherwise a run would wait for the next turn and a second log entry even when a slot is idle. It
//! still does if no slot is free or the reconciler is busy.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use oast_ledger::schedule::FreeSlot;
use oast_ledger::state::{Command, SubmitRun};
use oast_model::priority::PriorityBand;
use oast_model::task::Task;
use tokio::sync::Notify;

use super::LeaderService;
use super::metrics::LeaderMetrics;
use super::reconciler::ProposalKey;

/// The cluster version that introduced [`Command::StartRun`].
const SINCE: u32 = 2;

/// Reservations whose submissions have completed.
#[derive(Debug, Default)]
pub(super) struct ReturnedSlots {
    numbers: Mutex<Vec<u64>>,
    /// No other slot is free, so a task may be waiting for an unused reservation.
    short: AtomicBool,
}

impl ReturnedSlots {
    /// Takes the returned reservations.
    pub(super) fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.numbers.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records whether the last turn left no slot free.
    pub(super) fn set_short(&self, short: bool) {
        self.short.store(short, Ordering::Relaxed);
    }
}

/// A slot reserved for one submission until it completes.
pub struct SlotReservation {
    number: u64,
    vacancy: FreeSlot,
    returned: Arc<ReturnedSlots>,
    wake: Arc<Notify>,
    meters: LeaderMetrics,
}

impl SlotReservation {
    /// Builds the command that submits the run on this slot.
    pub fn command(&self, submit: SubmitRun) -> Command {
        Command::StartRun {
            submit: Box::new(submit),
            worker: self.vacancy.worker.clone(),
            incarnation: self.vacancy.incarnation,
        }
    }

    /// Counts the lease if the run's first task was created with one.
    pub fn count_if_used(&self, first: &Task) {
        let attempt = first.attempts.first();
        if attempt.is_some_and(|attempt| attempt.token == first.id.seq) {
            let ready = (PriorityBand::of(first), first.created_at);
            let lease = ProposalKey::Grant(first.id);
            self.meters
                .count_applied(&lease, Some(ready), first.created_at);
        }
    }
}

impl std::fmt::Debug for SlotReservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SlotReservation")
            .field("number", &self.number)
            .field("vacancy", &self.vacancy)
            .finish_non_exhaustive()
    }
}

impl Drop for SlotReservation {
    fn drop(&mut self) {
        let mut numbers = (self.returned.numbers.lock()).unwrap_or_else(PoisonError::into_inner);
        numbers.push(self.number);
        drop(numbers);
        if self.returned.short.load(Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }
}

impl LeaderService {
    /// Reserves a free slot for a submission.
    pub(super) fn reserve_slot(&self) -> Option<SlotReservation> {
        // A busy reconciler will schedule this submission as well.
        let mut reconciler = self.reconciler.try_lock().ok()?;
        let leads =
            reconciler.has_vacancy() && reconciler.term_state().term() == self.farm.leading();
        if !leads || self.farm.check_cluster_version(SINCE).is_err() {
            return None;
        }
        let (number, vacancy) = reconciler.offer()?;
        Some(SlotReservation {
            number,
            vacancy,
            returned: Arc::clone(&self.returned),
            wake: Arc::clone(&self.wake),
            meters: self.meters.clone(),
        })
    }
}
