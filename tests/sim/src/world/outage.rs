//! After the farm has converged, one fleet loses its database for a while. The leader dies during the
//! outage and again after it. The fleet must get one failure and one recovery, each in its time.

use oast_ledger::state::{FleetRecord, IncidentEvent};
use oast_model::ids::Seq;
use oast_model::names::FleetName;

use crate::disk::Crash;
use crate::plan::PATIENCE;
use crate::queue::{Micros, SECOND};
use crate::world::{World, ending};

/// The longest time to the failure: two leaders' waits, and an election.
const FAILURE_MAX: Micros = 30 * SECOND;
/// The documented wait for a recovery, less the gaps between examinations.
const RECOVERY_MIN: Micros = 58 * SECOND;

/// The outage, and what is still to happen.
#[derive(Debug)]
pub struct DatabaseOutage {
    fleet: FleetName,
    /// The last command before it.
    after: Seq,
    began_at: Micros,
    ends_at: Micros,
    /// When the leader dies, latest first.
    deaths: Vec<Micros>,
}

impl World {
    /// Begins the outage, if the plan has one and a fleet is well.
    pub(super) fn begin_outage(&mut self) -> Option<DatabaseOutage> {
        let ledger = self.oracle.ledger();
        let is_well = |fleet: &&FleetRecord| {
            let seen = self.cloud.observe(&fleet.spec.name, self.now);
            fleet.good.is_some()
                && fleet.incidents.severity().is_none()
                && !seen.is_empty()
                && seen.iter().filter(|one| one.serves()).count() == fleet.total() as usize
        };
        let mut fleets = ledger.fleets().iter().map(|(_, fleet)| fleet);
        let fleet = fleets
            .find(is_well)
            .filter(|_| self.plan.loses_database())?;
        let ends_at = self.now + self.dice.range(FAILURE_MAX + SECOND, 50 * SECOND);
        let outage = DatabaseOutage {
            fleet: fleet.spec.name.clone(),
            after: ledger.seq(),
            began_at: self.now,
            ends_at,
            deaths: vec![
                ends_at + self.dice.range(0, 30 * SECOND),
                self.now + self.dice.range(0, 20 * SECOND),
            ],
        };
        self.coverage.fault("database lost");
        let fleet = &outage.fleet;
        self.trace
            .log(self.now, format_args!("{fleet} loses its database"));
        self.cloud.without_database = Some(fleet.clone());
        Some(outage)
    }

    /// Advances the outage and checks its events. Returns whether it is over.
    pub(super) fn follow_outage(&mut self, outage: &mut DatabaseOutage) -> bool {
        let now = self.now;
        if let Some(leader) = self.leader()
            && outage.deaths.pop_if(|at| *at <= now).is_some()
        {
            self.crash_member(leader, Crash::Killed);
        }
        if now >= outage.ends_at {
            self.cloud.without_database = None;
        }
        let record = self.oracle.ledger().fleets().get(&outage.fleet);
        let events = record.iter().flat_map(|fleet| &fleet.incidents.events);
        let events = events.filter(|event| event.announced > outage.after);
        let state = |event: &IncidentEvent| {
            let report = event.report.as_ref();
            report.map_or("recovered", |report| report.fault.state())
        };
        let states: Vec<&str> = events.map(state).collect();
        let is_late = now > outage.ends_at + PATIENCE;
        let problem = match states[..] {
            [] if now > outage.began_at + FAILURE_MAX => "has no failure".to_owned(),
            ["down"] if is_late => "has no recovery".to_owned(),
            [] | ["down"] => return false,
            ["down", "recovered"] if now < outage.ends_at + RECOVERY_MIN => {
                "has its recovery too early".to_owned()
            }
            ["down", "recovered"] => match ending::check_converged(self) {
                None => return true,
                Some(why) if is_late => format!("is over, and still {why}"),
                Some(_) => return false,
            },
            _ => format!("has the events {states:?}"),
        };
        let (fleet, began) = (&outage.fleet, outage.began_at / SECOND);
        self.violate(format!(
            "the outage of {fleet} from second {began} {problem}"
        ));
        true
    }
}
