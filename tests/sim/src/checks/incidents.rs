//! A failure is recorded only for a fleet that visitors found failing, so healthy rollouts and scaling
//! give none. [`crate::world`] adds an outage that must give one failure and one recovery.

use std::collections::BTreeMap;

use oast_ledger::state::{
    AppliedCommand, Command, CommandReply, CommandRequest, FleetFault, IncidentChange, Ledger,
};
use oast_model::names::FleetName;

use super::Wrong;
use crate::cloud::Cloud;
use crate::queue::{Micros, SECOND};

/// The documented waits, less the delay of observations and the gaps between visits.
const OUTAGE_MIN: Micros = 8 * SECOND;
const SHORTAGE_MIN: Micros = 290 * SECOND;

/// For how long each fleet has failed in the cloud.
#[derive(Debug, Default)]
pub struct Incidents {
    visited_at: Micros,
    fleets: BTreeMap<FleetName, FailedTime>,
}

#[derive(Clone, Copy, Debug, Default)]
struct FailedTime {
    /// No instance served.
    down: Micros,
    /// Fewer served than were declared.
    short: Micros,
}

impl Incidents {
    /// Looks at each fleet that is expected to work.
    pub fn visit(&mut self, ledger: &Ledger, cloud: &Cloud, now: Micros) {
        let step = now - std::mem::replace(&mut self.visited_at, now);
        for (name, fleet) in ledger.fleets().iter().filter(|(_, it)| it.good.is_some()) {
            let seen = cloud.observe(name, now);
            let serving = seen.iter().filter(|one| one.serves()).count();
            let time = self.fleets.entry(name.clone()).or_default();
            time.down += step * Micros::from(serving == 0);
            time.short += step * Micros::from(serving < fleet.total() as usize);
        }
    }

    /// Observes an applied command. Unless the farm `is_calm`, an observation may be seconds old, and
    /// so make a short outage look long.
    pub fn applied(
        &self,
        request: &CommandRequest,
        applied: &AppliedCommand,
        is_calm: bool,
    ) -> Wrong {
        let (Command::RecordIncidents { changes }, Ok(CommandReply::Done)) =
            (&request.command, &applied.result)
        else {
            return None;
        };
        let failures = || {
            changes.iter().filter_map(|change: &IncidentChange| {
                let time = self.fleets.get(&change.fleet).copied().unwrap_or_default();
                let fault = &change.report.as_ref()?.fault;
                let (lasted, least) = match fault {
                    FleetFault::OutOfService { serving: 0, .. } => (time.down, OUTAGE_MIN),
                    FleetFault::OutOfService { .. } => (time.short, SHORTAGE_MIN),
                    // No worker stays away for long, and no simulated service crashes.
                    _ => (0, Micros::MAX),
                };
                Some((&change.fleet, fault, lasted, least))
            })
        };
        // Other fleets may join the one whose fault has lasted.
        let has_lasted = !is_calm || failures().any(|(.., lasted, least)| lasted >= least);
        let (fleet, fault, lasted, _) =
            failures().find(|(.., lasted, _)| *lasted == 0 || !has_lasted)?;
        Some(format!(
            "a false alarm says of {fleet}: {fault}, which was so for {} s",
            lasted / SECOND
        ))
    }
}
