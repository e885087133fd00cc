//! Selects the instances whose evidence a batch stores because an earlier batch has failed.

use oast_model::task::{BatchAction, BatchOrder, FailedInstances};

use crate::state::{BatchPhase, FleetRecord, Ledger, RolloutPhase};

impl Ledger {
    /// The instances of an order that belong to a failed batch, if there are any.
    pub(crate) fn failed_instances(
        &self,
        fleet: &FleetRecord,
        order: &BatchOrder,
    ) -> Option<FailedInstances> {
        let (rollout, instances) = match (fleet.active, fleet.last) {
            (Some(id), _) => {
                let batches = self.rollouts.get(&id)?.batches.iter();
                let failed = batches.filter(|one| matches!(one.phase, BatchPhase::Failed { .. }));
                let instance_names = failed.flat_map(|batch| &batch.instances);
                let own = instance_names.filter(|name| order.instances.contains(name));
                (id, own.cloned().collect())
            }
            // Surge instances are deleted only after their rollout has ended.
            (None, Some((id, RolloutPhase::RolledBack | RolloutPhase::Failed)))
                if order.action == BatchAction::Remove =>
            {
                (id, order.instances.iter().cloned().collect())
            }
            (None, _) => return None,
        };
        let failures = FailedInstances {
            rollout,
            instances,
            good: fleet.good_release(),
        };
        (!failures.instances.is_empty()).then_some(failures)
    }
}
