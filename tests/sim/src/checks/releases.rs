//! No instance has a mixed release, and no secret reaches another fleet.
//!
//! An instance accepts one delivery in its life, so it is enough that every delivery of a revision
//! has the same values, whatever was applied or rotated in between. Instances that lag behind the
//! good revision are found when the world must have converged.

use std::collections::BTreeMap;

use oast_ledger::state::{AppliedCommand, Ledger};
use oast_model::fleet::SettingsRevision;
use oast_model::names::FleetName;
use oast_model::task::{TaskAssignment, WorkOrder};

use super::Wrong;
use crate::cloud::Delivery;

/// The values with which each revision was first assigned.
#[derive(Debug, Default)]
pub struct Releases {
    first: BTreeMap<(FleetName, SettingsRevision), Delivery>,
}

impl Releases {
    /// Forgets deleted fleets, because a successor counts from 1 again.
    pub fn applied(&mut self, ledger: &Ledger, applied: &AppliedCommand) {
        let touched = applied.touched.fleets.iter();
        for gone in touched.filter(|fleet| !ledger.fleets().contains(*fleet)) {
            self.first.retain(|(fleet, _), _| fleet != gone);
        }
    }

    /// Checks the values that a worker is about to deliver.
    pub fn assigned(&mut self, fleet: &FleetName, delivery: &Delivery) -> Wrong {
        let entry = self.first.entry((fleet.clone(), delivery.revision));
        let first = entry.or_insert_with(|| delivery.clone());
        (first != delivery).then(|| {
            format!(
                "revision {} of {fleet} was {:?}, and now is {:?}",
                delivery.revision, first.env, delivery.env
            )
        })
    }
}

/// Checks that a task's secrets belong to the fleet that it works on. A value begins with its fleet.
pub fn check_owner(assignment: &TaskAssignment) -> Wrong {
    let fleet = match &assignment.work {
        WorkOrder::Batch { order, .. } => &order.fleet,
        other => &other.settings()?.fleet,
    };
    let mut values = assignment.secrets.values();
    let foreign = values.find(|value| value.split(' ').next() != Some(fleet.as_str()))?;
    let task = assignment.task;
    Some(format!("{task} of {fleet} received the secret `{foreign}`"))
}
