//! Autoscales the fleets that have `scale`. [`oast_ledger::autoscale`] decides.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_ledger::autoscale::{DemandMemory, ScalingInput};
use oast_ledger::state::{Command, Ledger};
use oast_model::names::FleetName;
use oast_model::time::Timestamp;
use tracing::info;

use super::{LeaderReconciler, ProposalKey};

/// The shortest time between two decisions. Turns can be far more frequent.
const DECISION_INTERVAL: Duration = Duration::from_millis(250);

/// What the leader remembers of demand, for one term.
#[derive(Debug, Default)]
pub(super) struct ScalingMemory {
    demands: BTreeMap<FleetName, DemandMemory>,
    next_decision: Duration,
}

impl LeaderReconciler {
    /// Proposes new sizes. They share the key of the fleet's batches, so that the planner never
    /// decides on a size that is about to change.
    pub(super) fn scale_fleets(
        &mut self,
        view: &Ledger,
        (time, wall): (Timestamp, Timestamp),
        now: Duration,
    ) {
        if now < self.scaling.next_decision {
            return;
        }
        self.scaling.next_decision = now + DECISION_INTERVAL;
        let mut before = std::mem::take(&mut self.scaling.demands);
        self.failed_sizes.retain(|name| {
            view.fleets()
                .get(name)
                .is_some_and(|it| it.spec.scale.is_some())
        });
        let mut outlooks = BTreeMap::new();
        for (name, fleet) in view.fleets().iter() {
            if fleet.spec.scale.is_none() || fleet.restore.is_some() {
                continue;
            }
            let good = fleet.good.as_ref();
            let good = good.and_then(|good| view.versions().get(good));
            let mut memory = before.remove(name).unwrap_or_default();
            let input = ScalingInput {
                fleet,
                seen: self.term_state.observation(name),
                now: time,
                wall,
                revoked: good.is_some_and(|good| good.revoked.is_some()),
                team_room: view.instance_room(&fleet.spec.team),
            };
            let decision = self
                .failed_sizes
                .contain(name, time, || memory.decide(&input));
            let Some(decision) = decision else { continue };
            self.scaling.demands.insert(name.clone(), memory);
            let Some(decision) = decision else { continue };
            outlooks.insert(name.clone(), decision.outlook);
            let key = ProposalKey::Fleet(name.clone());
            if let Some(change) = decision.change.filter(|_| !self.pending.contains_key(&key)) {
                info!(fleet = %name, from = change.from, sets = ?change.sets, cause = %change.cause, "Scaling a fleet.");
                self.propose(key, Command::ScaleFleet(Box::new(change)));
            }
        }
        self.term_state.set_outlooks(outlooks);
    }
}
