//! The cloud ignores tokens, so etags and operation ids must preserve order: no change happens
//! under a token after a change under a higher one, and no instance is replaced twice for one task.
//!
//! A farm at cluster version 1 does not wait for the worker of a cancelled batch
//! (`FleetRecord::holdovers` in the ledger), so the work that it started is not checked.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::Ledger;
use oast_model::feature::Feature;
use oast_model::ids::{LeaseToken, TaskId};
use oast_model::names::{FleetName, InstanceName};

use super::Wrong;
use crate::cloud::{Call, Verb};
use crate::queue::Micros;

/// The changes that the cloud accepted.
#[derive(Debug, Default)]
pub struct Effects {
    highest: BTreeMap<(FleetName, InstanceName), (LeaseToken, Micros)>,
    /// With the epoch of each lease: an operator who enforces a restored state repeats its open tasks.
    replaced: BTreeSet<((TaskId, u64), FleetName, InstanceName)>,
    /// The last command before cluster version 2.
    before_2: LeaseToken,
}

impl Effects {
    /// Observes an applied command; `ledger` is the resulting state.
    pub fn applied(&mut self, ledger: &Ledger) {
        if !ledger.has(Feature::UnreleasedInstances) {
            self.before_2 = ledger.seq();
        }
    }

    /// Records that an instance crashed, so it may be replaced again.
    pub fn crashed(&mut self, fleet: &FleetName, instance: &InstanceName) {
        self.replaced
            .retain(|(_, of, replaced)| (of, replaced) != (fleet, instance));
    }

    /// Checks a call that changed something.
    pub fn accepted(&mut self, now: Micros, call: &Call) -> Wrong {
        let key = (call.fleet.clone(), call.instance.clone());
        let (highest, at) = *self.highest.entry(key).or_insert((call.token, now));
        if call.token < highest && highest > self.before_2 {
            return Some(format!(
                "{} was accepted under {} at {now}, after a change under {highest} at {at}",
                call.operation, call.token
            ));
        }
        self.highest.insert(
            (call.fleet.clone(), call.instance.clone()),
            (call.token, now),
        );
        if matches!(call.verb, Verb::Drain | Verb::Undrain) {
            return None;
        }
        let new = self.replaced.insert((
            (call.task, call.token.epoch()),
            call.fleet.clone(),
            call.instance.clone(),
        ));
        (!new).then(|| format!("{} was replaced twice for {}", call.instance, call.task))
    }
}
