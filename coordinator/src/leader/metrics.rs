//! Metrics for the leader's decisions.

use oast_daemon::metrics::{Counter, CounterFamily, HistogramFamily, Metric, MetricsRegistry};
use oast_ledger::state::{Command, Ledger, Rollout};
use oast_model::ids::TaskId;
use oast_model::priority::PriorityBand;
use oast_model::task::TaskPhase;
use oast_model::time::Timestamp;

use super::reconciler::ProposalKey;

/// Handles to the leader's metrics.
#[derive(Clone, Debug)]
pub(super) struct LeaderMetrics {
    waits: HistogramFamily,
    granted: Counter,
    expired: Counter,
    stale: Counter,
    replacements: CounterFamily,
    pub(super) tickets: CounterFamily,
}

/// A task that is about to be leased: its band, and the time when it became ready.
pub(super) type ReadyTask = (PriorityBand, Timestamp);

/// The band and ready time of the task that a proposed lease is for.
pub(super) fn ready_task(ledger: &Ledger, task: TaskId) -> Option<ReadyTask> {
    let task = ledger.tasks().get(&task)?;
    match task.phase {
        TaskPhase::Ready { not_before } => Some((PriorityBand::of(task), not_before)),
        _ => None,
    }
}

/// The cause and number of the instances that a batch replaces with their own version.
pub(super) type Replacements = (&'static str, usize);

/// The replacements of a proposed command, if it has any.
pub(super) fn replacements_in_command(ledger: &Ledger, command: &Command) -> Option<Replacements> {
    let Command::BeginBatch(batch) = command else {
        return None;
    };
    let rollout = batch.rollout.and_then(|id| ledger.rollouts().get(&id));
    let cause = match rollout.is_some_and(Rollout::is_restart) {
        true => "restart",
        false => "unhealthy",
    };
    Some((cause, batch.terms.replaces.len())).filter(|(_, count)| *count > 0)
}

impl LeaderMetrics {
    pub(super) fn new(metrics: &MetricsRegistry) -> LeaderMetrics {
        let leases = metrics.counters(Metric::LeasesTotal);
        LeaderMetrics {
            tickets: metrics.counters(Metric::GuestTickets),
            waits: metrics.histograms(Metric::QueueWaitSeconds),
            granted: leases.with(&["granted"]),
            expired: leases.with(&["expired"]),
            stale: metrics.counter(Metric::StaleTokens),
            replacements: metrics.counters(Metric::InstanceReplacements),
        }
    }

    /// Counts a decision that the ledger has applied.
    pub(super) fn count_applied(
        &self,
        key: &ProposalKey,
        ready: Option<ReadyTask>,
        now: Timestamp,
    ) {
        match key {
            ProposalKey::Grant(_) => {
                self.granted.inc();
                if let Some((band, since)) = ready {
                    self.waits.with(&[band.as_str()]).observe(now.since(since));
                }
            }
            ProposalKey::Expire(_) => self.expired.inc(),
            _ => {}
        }
    }

    /// Counts the replacements of a batch that has started.
    pub(super) fn count_replacements(&self, (cause, count): Replacements) {
        self.replacements.with(&[cause]).add(count as u64);
    }

    /// Counts a report that arrived with a stale lease token.
    pub(super) fn count_stale_report(&self) {
        self.stale.inc();
    }
}
