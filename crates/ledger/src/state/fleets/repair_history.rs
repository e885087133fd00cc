//! Counts the repairs of each instance, so that those which do not last are tried less and less often.
//!
//! A repair that succeeds counts too, because an instance may crash right after each start.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_model::feature::Feature;
use oast_model::ids::TaskId;
use oast_model::names::InstanceName;
use oast_model::task::{BatchAction, BatchInstance, Task, WorkOutput};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::backoff::RetrySchedule;
use crate::state::{ApplyContext, Ledger};

/// It allows 19 attempts in the first hour, and 12 in each later one.
const REPAIRS: RetrySchedule = RetrySchedule {
    first: Duration::from_secs(2),
    longest: Duration::from_secs(5 * 60),
};
/// A repair has lasted if none follows within this time after the pause.
const LASTING: Duration = Duration::from_secs(3 * 60);

/// Repairs that followed each other closely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairStreak {
    /// Their attempts.
    pub attempts: u32,
    /// When the last one ended.
    pub ended_at: Timestamp,
}

impl RepairStreak {
    /// When the next repair may start.
    pub fn retry_at(self) -> Timestamp {
        self.ended_at + REPAIRS.pause_after(self.attempts)
    }

    fn is_over(self, at: Timestamp) -> bool {
        at > self.retry_at() + LASTING
    }

    fn extended(earlier: Option<RepairStreak>, attempts: u32, now: Timestamp) -> RepairStreak {
        RepairStreak {
            attempts: earlier
                .map_or(0, |streak| streak.attempts)
                .saturating_add(attempts),
            ended_at: now,
        }
    }
}

/// A fleet's recent repairs. A new declaration and a successful rollout clear it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairHistory {
    /// Those of single instances.
    pub instances: BTreeMap<InstanceName, RepairStreak>,
    /// The deletion of its scale sets, or the rollouts that repair its drift.
    pub fleet: Option<RepairStreak>,
}

impl RepairHistory {
    /// The streak for which an instance's next repair still waits.
    pub fn pause_of(&self, name: &InstanceName, now: Timestamp) -> Option<RepairStreak> {
        self.instances
            .get(name)
            .copied()
            .filter(|streak| now < streak.retry_at())
    }

    /// Records that work on the whole fleet, which began at that time, has failed.
    pub(crate) fn record_fleet_failure(
        &mut self,
        attempts: u32,
        began_at: Timestamp,
        now: Timestamp,
    ) {
        let earlier = self.fleet.filter(|streak| !streak.is_over(began_at));
        self.fleet = Some(RepairStreak::extended(earlier, attempts, now));
    }
}

impl Ledger {
    /// Whether a task repeats a repair that has failed. Its errors end it, so that the pauses of the
    /// streak apply. A replacement needs its retries, which erase no disk twice, and has longer pauses.
    pub(crate) fn is_repeated_repair(&self, task: &Task) -> bool {
        let order = task.kind.batch();
        let order = order.filter(|order| order.batch.is_none() && order.replaces.is_empty());
        let Some((order, fleet)) =
            order.and_then(|order| Some((order, self.fleets.get(&order.fleet)?)))
        else {
            return false;
        };
        let history = &fleet.repair_history;
        let streaks = order
            .instances
            .iter()
            .filter_map(|name| history.instances.get(name));
        let mut streaks = streaks.chain(history.fleet.as_ref().filter(|_| order.is_teardown()));
        streaks.any(|streak| streak.attempts > 1 && !streak.is_over(task.created_at))
    }
}

/// Records a repair that has ended, with or without a result.
pub(crate) fn record_repair(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: TaskId,
    output: Option<&WorkOutput>,
) {
    let task = ledger.tasks.get_shared(&id);
    let Some(task) = task.filter(|_| ledger.has(Feature::RetryBackoff)) else {
        return;
    };
    let Some((order, fleet)) = task
        .kind
        .batch()
        .and_then(|order| Some((order, ledger.fleets.get_mut(&order.fleet)?)))
    else {
        return;
    };
    let results: BTreeMap<&InstanceName, &BatchInstance> = match output {
        Some(WorkOutput::Batch(output)) => output
            .instances
            .iter()
            .map(|one| (&one.name, one))
            .collect(),
        _ => BTreeMap::new(),
    };
    let errors = task
        .attempts
        .iter()
        .filter(|attempt| attempt.errored)
        .count();
    let attempts = u32::try_from(errors + usize::from(output.is_some()))
        .unwrap_or(u32::MAX)
        .max(1);
    let history = &mut fleet.repair_history;
    history
        .instances
        .retain(|_, streak| !streak.is_over(task.created_at));
    if order.is_teardown() {
        history.record_fleet_failure(attempts, task.created_at, cx.now);
    }
    for name in &order.instances {
        let earlier = history.instances.remove(name);
        let success = results.get(name).filter(|result| result.good);
        let is_settled = success.is_some_and(|result| match order.action {
            BatchAction::Hold | BatchAction::Remove => true,
            // The first creation of an instance is no repair.
            BatchAction::Deploy(_) => result.before.is_none() && earlier.is_none(),
            BatchAction::Restart => false,
        });
        if !is_settled {
            let streak = RepairStreak::extended(earlier, attempts, cx.now);
            history.instances.insert(name.clone(), streak);
        }
    }
}
