//! Exports Raft counters and timings as metrics.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::{Counter, Histogram, Metric, MetricsRegistry};
use oast_replication::consensus::counters::{RaftStopwatch, TimedOperation};
use oast_replication::consensus::replica::{RaftRole, ReplicaStatus};

use crate::ledger_client::LedgerClient;

/// Each of the Raft core's counters, with its metric and label values.
const COUNTERS: &[(&str, Metric, &[&str])] = &[
    ("proposals_committed", Metric::RaftProposals, &["committed"]),
    ("proposals_refused", Metric::RaftProposals, &["refused"]),
    (
        "proposals_overloaded",
        Metric::RaftProposals,
        &["overloaded"],
    ),
    ("proposals_unknown", Metric::RaftProposals, &["unknown"]),
    ("entries_proposed", Metric::RaftEntries, &["proposed"]),
    ("entries_applied", Metric::RaftEntries, &["applied"]),
    ("messages_sent", Metric::RaftMessages, &["sent"]),
    ("messages_received", Metric::RaftMessages, &["received"]),
    ("messages_dropped", Metric::RaftMessages, &["dropped"]),
    ("batches_refused", Metric::RaftRefused, &[]),
    ("leader_changes", Metric::RaftLeaderChanges, &[]),
    ("elections_won", Metric::RaftElectionsWon, &[]),
    ("snapshots_made", Metric::RaftSnapshots, &["made", "good"]),
    (
        "snapshots_failed",
        Metric::RaftSnapshots,
        &["made", "failed"],
    ),
    (
        "snapshots_installed",
        Metric::RaftSnapshots,
        &["received", "good"],
    ),
    (
        "snapshots_resumed",
        Metric::RaftSnapshots,
        &["received", "resumed"],
    ),
    (
        "snapshot_bytes_sent",
        Metric::RaftSnapshotTransfer,
        &["sent"],
    ),
    (
        "snapshot_bytes_received",
        Metric::RaftSnapshotTransfer,
        &["received"],
    ),
    ("digests_equal", Metric::RaftDigestChecks, &["equal"]),
    (
        "digests_different",
        Metric::RaftDigestChecks,
        &["different"],
    ),
    (
        "digests_undecided",
        Metric::RaftDigestChecks,
        &["undecided"],
    ),
];

struct RaftTimer {
    clock: SharedClock,
    fsync: Histogram,
    apply: Histogram,
    turn: Histogram,
}

impl RaftStopwatch for RaftTimer {
    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn took(&self, what: TimedOperation, time: Duration) {
        match what {
            TimedOperation::Fsync => self.fsync.observe(time),
            TimedOperation::Apply => self.apply.observe(time),
            TimedOperation::Turn => self.turn.observe(time),
        }
    }
}

/// Registers the Raft metrics.
pub(super) fn register_gauges(metrics: &MetricsRegistry, farm: &LedgerClient) {
    let counters = farm.handle().counters();
    counters.install(Box::new(RaftTimer {
        clock: farm.clock().clone(),
        fsync: metrics.histogram(Metric::RaftFsyncSeconds),
        apply: metrics.histogram(Metric::RaftApplySeconds),
        turn: metrics.histogram(Metric::RaftTurnSeconds),
    }));
    let counter_by_name: BTreeMap<&str, Counter> = COUNTERS
        .iter()
        .map(|(name, metric, labels)| (*name, metrics.counters(*metric).with(labels)))
        .collect();
    // The core's counters are cumulative, so add only the increase since the last scrape.
    let last_counts: Mutex<BTreeMap<&str, u64>> = Mutex::default();
    let leader = metrics.gauge(Metric::RaftLeader);
    let members = metrics.gauges(Metric::RaftMembers);
    let lag = metrics.gauges(Metric::RaftPeerLag);
    let answers = metrics.gauges(Metric::RaftPeerAnswers);
    let skew = metrics.gauge(Metric::RaftClockSkew);
    let barred_gauge = metrics.gauge(Metric::RaftBarred);
    let snapshot = metrics.gauge(Metric::RaftSnapshotBytes);
    let farm = farm.clone();
    metrics.on_scrape(move || {
        let mut last_counts = last_counts.lock().unwrap_or_else(PoisonError::into_inner);
        for (name, value) in counters.read() {
            if name == "snapshot_bytes" {
                snapshot.set(value);
            }
            let Some(counter) = counter_by_name.get(name) else {
                continue;
            };
            let before = last_counts.insert(name, value).unwrap_or(0);
            counter.add(value.saturating_sub(before));
        }
        drop(last_counts);
        let status = farm.status().borrow().clone();
        leader.set(status.leader.unwrap_or(0));
        members.with(&["voter"]).set(status.voters.len() as u64);
        members.with(&["learner"]).set(status.learners.len() as u64);
        let leads = status.role == RaftRole::Leader;
        let behind: BTreeMap<u64, u64> = peer_lag(&status).collect();
        for member in status.members.keys().filter(|id| **id != status.member) {
            let name = member.to_string();
            // Only the leader knows this. Reset the values that a deposed leader exported.
            let lacks = behind.get(member).filter(|_| leads);
            lag.with(&[&name]).set(lacks.copied().unwrap_or(0));
            let has_answered = !leads || status.answered.contains(member);
            answers.with(&[&name]).set(u64::from(has_answered));
        }
        skew.set_f64(ms_to_seconds(status.skew_ms.unwrap_or(0)));
        barred_gauge.set(u64::from(status.barred));
    });
}

fn peer_lag(status: &ReplicaStatus) -> impl Iterator<Item = (u64, u64)> {
    let peers = status.peers.iter();
    peers.map(|peer| (peer.member, status.last.saturating_sub(peer.matched)))
}

#[expect(
    clippy::cast_precision_loss,
    reason = "milliseconds of skew are far below 2^53"
)]
fn ms_to_seconds(ms: i64) -> f64 {
    ms as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use oast_replication::consensus::counters::RaftCounters;

    #[test]
    fn every_counter_that_is_shown_exists_and_has_its_labels() {
        let counters = RaftCounters::default();
        let names: Vec<&str> = counters.read().into_iter().map(|(name, _)| name).collect();
        for (name, metric, labels) in COUNTERS {
            assert!(names.contains(name), "{name}");
            assert_eq!(metric.spec().labels.len(), labels.len(), "{name}");
        }
    }
}
