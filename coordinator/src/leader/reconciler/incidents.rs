//! Proposes the failures and recoveries of fleets. [`oast_ledger::monitor`] decides.

use std::time::Duration;

use oast_ledger::monitor::FleetSighting;
use oast_ledger::state::{Command, FleetRecord, Ledger};
use oast_model::feature::Feature;
use oast_model::time::Timestamp;
use tracing::{info, warn};

use super::{LeaderReconciler, ProposalKey};

const UNWATCHED: &str = "no worker with access to its provider reports it";

impl LeaderReconciler {
    pub(super) fn record_incidents(&mut self, view: &Ledger, time: Timestamp, now: Duration) {
        if !view.has(Feature::Incidents) {
            return;
        }
        let (state, looks) = (&self.term_state, &self.looks);
        let sighting = |fleet: &FleetRecord| match state.observation(&fleet.spec.name) {
            Some(seen) if seen.error.is_none() && seen.look < looks.number(&fleet.spec.name) => {
                FleetSighting::Outdated
            }
            Some(seen) => FleetSighting::Fresh(seen),
            None => {
                let why = state.why_unobserved(view, fleet);
                FleetSighting::Unwatched(why.unwrap_or_else(|| UNWATCHED.to_owned()))
            }
        };
        let changes = self.monitor.examine(view, now, time, sighting);
        if changes.is_empty() || self.pending.contains_key(&ProposalKey::Incidents) {
            return;
        }
        for change in &changes {
            let fleet = &change.fleet;
            match &change.report {
                // The application's own line is for its team, not for the farm's log.
                Some(report) => warn!(%fleet, problem = %report.fault, "A fleet is failing."),
                None => info!(%fleet, "A fleet has recovered."),
            }
        }
        self.propose(ProposalKey::Incidents, Command::RecordIncidents { changes });
    }
}
