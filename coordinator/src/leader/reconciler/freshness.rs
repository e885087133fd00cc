//! Decides whether a fleet observation is fresh enough for planning.
//!
//! When a batch or repair ends, or a worker loses its batch, the latest observation may predate its
//! changes. It could show a drained instance as serving, or a restarted one as stopped. Planning
//! therefore waits for an observation that started afterwards.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{BatchPhase, FleetRecord, Ledger, Rollout};
use oast_model::ids::{LeaseToken, TaskId};
use oast_model::names::FleetName;

/// An actor that may change instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum InstanceWriter {
    /// A batch or a repair.
    Task(TaskId),
    /// A worker that has not released its batch.
    Lease(LeaseToken),
}

#[derive(Debug, Default)]
struct RequiredObservation {
    hands: BTreeSet<InstanceWriter>,
    look: u64,
}

/// Observation numbers by fleet, reset for each term.
#[derive(Debug, Default)]
pub(super) struct ObservationFreshness(BTreeMap<FleetName, RequiredObservation>);

impl ObservationFreshness {
    /// Tracks which actors are changing a fleet's instances, and returns the first observation that
    /// is fresh enough.
    pub(super) fn required_observation(&mut self, view: &Ledger, fleet: &FleetRecord) -> u64 {
        let rollout = fleet.active.and_then(|id| view.rollouts().get(&id));
        let batch = rollout.and_then(Rollout::open_batch);
        let batch = batch.filter(|batch| batch.phase == BatchPhase::Running);
        let tasks = batch.map(|batch| batch.task).into_iter();
        let tasks = tasks
            .chain(fleet.repairs.iter().copied())
            .map(InstanceWriter::Task);
        let holdovers = fleet.holdovers.iter();
        let holdovers = holdovers.map(|holdover| InstanceWriter::Lease(holdover.token));
        let hands = tasks.chain(holdovers).collect();
        let requirement = self.0.entry(fleet.spec.name.clone()).or_default();
        if !requirement.hands.is_subset(&hands) {
            requirement.look += 1;
        }
        requirement.hands = hands;
        requirement.look
    }

    /// The number of the first observation that is fresh enough.
    pub(super) fn number(&self, fleet: &FleetName) -> u64 {
        self.0.get(fleet).map_or(0, |wanted| wanted.look)
    }
}
