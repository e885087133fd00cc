//! Unreleased leases: workers that lost a batch and may not know it yet.
//!
//! ```text
//! rollback    --> the batch's lease ends, and its worker is notified
//!                 the instances stay reserved: a worker that is cut off from the farm may still
//!                 reach the cloud, and change them until its lease would have expired
//! ExpireLease --> the worker released them, or was silent for a lease TTL: they can be reassigned
//! ```
//!
//! Only a lease ended by a command creates such a record. A worker whose lease timed out has
//! already stopped itself, and so has one that reported completion.

use oast_model::feature::Feature;
use oast_model::ids::LeaseToken;
use oast_model::names::{InstanceName, WorkerName};
use oast_model::task::BatchOrder;
use serde::{Deserialize, Serialize};

use crate::state::{ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger};

/// A lease that has ended while its worker may still act on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreleasedLease {
    /// The lease.
    pub token: LeaseToken,
    /// The worker that held it.
    pub worker: WorkerName,
    /// The worker's incarnation.
    pub incarnation: u64,
    /// The instances that the worker may still change.
    pub instances: Vec<InstanceName>,
}

impl Ledger {
    /// Instances that may be changing outside the fleet's rollout: through repairs, or through
    /// workers that may not know that they lost their batch.
    pub fn busy_instances(&self, fleet: &FleetRecord) -> Vec<InstanceName> {
        let repairs = fleet
            .repairs
            .iter()
            .filter_map(|task| Some(&self.tasks.get(task)?.kind.batch()?.instances));
        let held_instances = fleet.holdovers.iter().map(|holdover| &holdover.instances);
        repairs.chain(held_instances).flatten().cloned().collect()
    }
}

/// Blocks a batch's instances until its worker has released them.
pub(crate) fn block_instances(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    order: &BatchOrder,
    (token, worker, incarnation): (LeaseToken, WorkerName, u64),
) {
    if !ledger.has(Feature::UnreleasedInstances) {
        return;
    }
    if let Some(fleet) = ledger.fleets.get_mut(&order.fleet) {
        fleet.holdovers.push(UnreleasedLease {
            token,
            worker,
            incarnation,
            instances: order.instances.clone(),
        });
        fleet.changed = cx.seq;
    }
}

/// Records that the worker has stopped acting under this lease.
pub(crate) fn release_lease(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    token: LeaseToken,
) -> Result<CommandReply, CommandRejection> {
    let has_holdover = |fleet: &FleetRecord| {
        fleet
            .holdovers
            .iter()
            .any(|holdover| holdover.token == token)
    };
    let fleet_entry = ledger.fleets.iter().find(|(_, fleet)| has_holdover(fleet));
    let name = fleet_entry.map(|(name, _)| name.clone());
    let name = name.ok_or(CommandRejection::StaleToken { token })?;
    let fleet = ledger.fleets.get_mut(&name).expect("found above");
    fleet.holdovers.retain(|holdover| holdover.token != token);
    fleet.changed = cx.seq;
    Ok(CommandReply::Done)
}
