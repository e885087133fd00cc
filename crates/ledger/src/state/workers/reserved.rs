//! Workers reserved for specific teams.
//!
//! The scheduler respects reservations, and apply also rejects any lease for another team.
//!
//! The machines of a worker fleet are called `FLEET--...`, so a reservation under the fleet's name
//! covers every machine that has none of its own.

use std::collections::BTreeSet;

use oast_model::names::{TeamName, WorkerName};
use oast_model::principal::{AccessVerb, Principal};
use oast_model::site::FLEET_SEPARATOR;

use crate::state::{CommandRejection, CommandReply, Ledger};

/// Maximum number of reserved workers.
const RESERVED_MAX: usize = 100_000;
/// Maximum teams per reserved worker.
const TEAMS_MAX: usize = 100;

/// Reserves a worker for these teams; an empty set clears the reservation. It need not have joined
/// yet.
pub(crate) fn reserve_worker(
    ledger: &mut Ledger,
    who: &Principal,
    worker: WorkerName,
    teams: BTreeSet<TeamName>,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    if teams.len() > TEAMS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a worker can be reserved for at most {TEAMS_MAX} teams"
        )));
    }
    if let Some(unknown) = teams.iter().find(|team| !ledger.teams.contains(*team)) {
        return Err(CommandRejection::NotFound {
            kind: "team".into(),
            name: unknown.to_string(),
        });
    }
    let before = ledger.reserved.get(&worker);
    if before.map_or(teams.is_empty(), |before| *before == teams) {
        return Ok(CommandReply::Unchanged);
    }
    if teams.is_empty() {
        ledger.reserved.remove(&worker);
        return Ok(CommandReply::Done);
    }
    if before.is_none() && ledger.reserved.len() >= RESERVED_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a farm can have at most {RESERVED_MAX} reserved workers"
        )));
    }
    ledger.reserved.insert(worker, teams);
    Ok(CommandReply::Done)
}

/// Rejects a lease if the worker is reserved for other teams.
pub(crate) fn check_reservation(
    ledger: &Ledger,
    worker: &WorkerName,
    team: &TeamName,
) -> Result<(), CommandRejection> {
    match ledger.is_open_to(worker.as_str(), team) {
        true => Ok(()),
        false => Err(CommandRejection::Forbidden(format!(
            "worker `{worker}` does not accept tasks from team `{team}`"
        ))),
    }
}

/// The possible fleet names in a worker's name, the longest first.
pub(super) fn fleets_of(worker: &str) -> impl Iterator<Item = &str> {
    let ends = worker.rmatch_indices(FLEET_SEPARATOR);
    ends.map(|(end, _)| &worker[..end])
}

impl Ledger {
    /// The teams that a worker is reserved for, by its own name or its fleet's; None for all teams.
    pub fn reservation(&self, worker: &str) -> Option<&BTreeSet<TeamName>> {
        if self.reserved.is_empty() {
            return None;
        }
        let mut names = std::iter::once(worker).chain(fleets_of(worker));
        names.find_map(|name| self.reserved.get(name))
    }

    /// Whether a worker may get a team's tasks, shells and fleet watches: its reservation and the
    /// team's placement both allow it.
    pub fn works_for(&self, worker: &str, team: &TeamName) -> bool {
        self.is_open_to(worker, team) && self.is_placed(worker, team)
    }

    /// Whether a worker is reserved for this team or for none.
    pub fn is_open_to(&self, worker: &str, team: &TeamName) -> bool {
        let teams = self.reservation(worker);
        teams.is_none_or(|teams| teams.contains(team))
    }
}
