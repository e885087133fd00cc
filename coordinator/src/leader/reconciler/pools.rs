//! Autoscales worker fleets according to the queue.
//!
//! ```text
//! more needed for GROW_AFTER      --> add them all at once, because VMs take minutes to start
//! fewer needed for the idle time  --> the last ones get no new tasks --> each is removed once idle
//! ```
//!
//! The timers live in memory for one term; a new leader restarts them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_ledger::schedule::{PoolDemand, instance_of, pool_demands};
use oast_ledger::state::{Command, Ledger};
use oast_model::names::{FleetName, SetName, WorkerName};
use oast_model::time::Timestamp;
use tracing::info;

use super::{LeaderReconciler, ProposalKey, TURN_MAX};

/// Shorter backlogs clear without scaling out.
const GROW_AFTER: Duration = Duration::from_secs(15);

/// The direction in which a set's size differs from demand, and since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DemandTrend {
    more: bool,
    since: Duration,
}

/// The trend of each worker set whose size differs from demand.
pub(super) type DemandTrends = BTreeMap<(FleetName, SetName), DemandTrend>;

impl LeaderReconciler {
    /// Proposes resizes of worker sets and cordons surplus workers. Runs before leases are granted.
    pub(super) fn size_pools(&mut self, view: &Ledger, time: Timestamp, now: Duration) -> Duration {
        let sessions = self.term_state.sessions().map(|(_, one)| &one.session);
        let needs = pool_demands(view, sessions, time);
        let mut next = TURN_MAX;
        let mut trends = DemandTrends::new();
        let mut leaving = BTreeSet::new();
        for need in &needs {
            // A worker on a surplus instance is about to be removed.
            let mut stay = need.count;
            let more = match need.wanted.cmp(&need.count) {
                Ordering::Equal => None,
                Ordering::Greater => Some(true),
                Ordering::Less => Some(false),
            };
            if let Some(more) = more {
                let key = (need.fleet.clone(), need.set.clone());
                let last_trend = self
                    .trends
                    .get(&key)
                    .filter(|last_trend| last_trend.more == more);
                let trend = last_trend
                    .copied()
                    .unwrap_or(DemandTrend { more, since: now });
                trends.insert(key, trend);
                let wait = match more {
                    true => GROW_AFTER,
                    false => need.rules.idle.duration(),
                };
                let lasted = now.saturating_sub(trend.since);
                if lasted < wait {
                    next = next.min(wait - lasted);
                } else if more {
                    self.resize(need, need.wanted);
                } else {
                    stay = need.wanted;
                    self.shrink(view, need);
                }
            }
            let sessions = self.term_state.sessions();
            let goes = |worker: &WorkerName| {
                instance_of(worker, &need.fleet, &need.set).is_some_and(|number| number >= stay)
            };
            let going = sessions.map(|(_, one)| &one.session.worker);
            leaving.extend(going.filter(|worker| goes(worker)).cloned());
        }
        self.trends = trends;
        for (_, connected) in self.term_state.sessions_mut() {
            let session = &mut connected.session;
            let is_wanted = view.drained().contains(&session.worker);
            session.cordoned = connected.leaving || is_wanted || leaving.contains(&session.worker);
        }
        next
    }

    /// Scales in by removing idle workers from the end of the set.
    fn shrink(&mut self, view: &Ledger, need: &PoolDemand) {
        let index = view.index();
        let busy = self.term_state.sessions().filter_map(|(_, connected)| {
            let session = &connected.session;
            let number = instance_of(&session.worker, &need.fleet, &need.set)?;
            let granted =
                |grant: &oast_ledger::schedule::LeaseGrant| grant.worker == session.worker;
            let holds = index.load_of(&session.worker, session.incarnation) > 0
                || self.overlay.grants().any(granted);
            holds.then_some(number)
        });
        let last = busy.filter(|number| *number < need.count).max();
        let count = last.map_or(need.wanted, |last| need.wanted.max(last + 1));
        if count < need.count {
            self.resize(need, count);
        }
    }

    fn resize(&mut self, need: &PoolDemand, count: u32) {
        let PoolDemand { fleet, set, .. } = need;
        let key = ProposalKey::Pool(fleet.clone(), set.clone());
        if !self.pending.contains_key(&key) {
            info!(%fleet, %set, from = need.count, to = count, "Resizing a worker set to match the queue.");
        }
        let command = Command::ResizeSet {
            fleet: fleet.clone(),
            set: set.clone(),
            generation: need.generation,
            count,
        };
        self.propose(key, command);
    }
}
