//! Raft counters, readable from any thread.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters since the start of the process.
        #[derive(Debug, Default)]
        pub struct RaftCounters {
            $($(#[$doc])* pub $name: AtomicU64,)*
            watch: StopwatchState,
        }

        impl RaftCounters {
            /// Names and values, for the metrics page.
            #[must_use]
            pub fn read(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name.load(Ordering::Relaxed)),)*]
            }
        }
    };
}

counters! {
    /// Commands accepted into the log by this leader.
    proposals_accepted,
    /// Commands refused because this member does not lead.
    proposals_refused,
    /// Commands refused as overload.
    proposals_overloaded,
    /// Commands whose outcome this member could not determine.
    proposals_unknown,
    /// Log entries that this leader built from commands.
    entries_proposed,
    /// Log entries applied.
    entries_applied,
    /// Commands applied.
    commands_applied,
    /// Commands that were applied and answered here.
    proposals_committed,
    /// Changes of the leader that this member saw.
    leader_changes,
    /// Digest comparisons in which our state matched.
    digests_equal,
    /// Digest comparisons in which some member's state, possibly ours, differed from that of most
    /// voters.
    digests_different,
    /// Digest comparisons in which no digest had a majority.
    digests_undecided,
    /// Bytes of snapshot files sent to peers.
    snapshot_bytes_sent,
    /// Bytes of snapshot files received from peers.
    snapshot_bytes_received,
    /// Size of the newest local snapshot file; not a count.
    snapshot_bytes,
    /// Snapshot transfers that resumed after an interruption.
    snapshots_resumed,
    /// Times that this member became leader.
    elections_won,
    /// Read indexes served.
    reads_served,
    /// Snapshot files created.
    snapshots_made,
    /// Snapshot files that could not be created.
    snapshots_failed,
    /// Snapshots installed from a peer.
    snapshots_installed,
    /// Messages handed to the transport.
    messages_sent,
    /// Messages that came from peers.
    messages_received,
    /// Messages dropped because a queue was full.
    messages_dropped,
    /// Batches refused because the sender is not an accepted peer.
    batches_refused,
}

/// Adds to a counter.
pub(crate) fn add_to_counter(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

/// Sets a gauge value.
pub(crate) fn set_gauge(value: &AtomicU64, to: u64) {
    value.store(to, Ordering::Relaxed);
}

/// An operation whose duration is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimedOperation {
    /// Persisting entries, vote and metadata.
    Fsync,
    /// Applying committed entries.
    Apply,
    /// All rounds that were due at once.
    Turn,
}

/// Times the core's operations. No behaviour depends on it: the core has no clock.
pub trait RaftStopwatch: Send + Sync {
    /// Monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;
    /// Records the duration of an operation.
    fn took(&self, what: TimedOperation, time: Duration);
}

#[derive(Default)]
struct StopwatchState(OnceLock<Box<dyn RaftStopwatch>>);

impl std::fmt::Debug for StopwatchState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Watch")
    }
}

impl RaftCounters {
    /// Enables timing. Only the first call has an effect; the simulator does not call it.
    pub fn install(&self, stopwatch: Box<dyn RaftStopwatch>) {
        // A second stopwatch is ignored.
        let _ = self.watch.0.set(stopwatch);
    }

    /// Returns the start time of an operation, if timing is enabled.
    pub(crate) fn start_timer(&self) -> Option<Duration> {
        self.watch.0.get().map(|watch| watch.now())
    }

    /// Records the duration of an operation that has finished.
    pub(crate) fn stop_timer(&self, what: TimedOperation, began: Option<Duration>) {
        if let (Some(watch), Some(began)) = (self.watch.0.get(), began) {
            watch.took(what, watch.now().saturating_sub(began));
        }
    }
}
