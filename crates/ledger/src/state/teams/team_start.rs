//! Separates a team from a deleted team of the same name.
//!
//! A team can be deleted only when it owns no resource, secret, image or token. Its history and
//! caches remain, filed under its name. A new team therefore records where it starts. Earlier
//! history needs a farm-wide role, and a recreated team gets caches of its own.
//!
//! Settings and cloud resources outside the ledger also name teams. They mean a recreated team only
//! if they give its id, which is the number of the command that created it.

use oast_model::feature::Feature;
use oast_model::ids::Seq;
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal, authorize_access};
use serde::{Deserialize, Serialize};

use crate::state::version::is_default;
use crate::state::{ApplyContext, Ledger};

/// The point at which a team was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamStart {
    /// The command that created it. Its runs and rollouts have higher ids.
    pub seq: Seq,
    /// The number of its first audit record.
    pub first_audit: u64,
    /// Whether a deleted team is known to have had the name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_recreated: bool,
}

impl Ledger {
    /// None if the team does not exist or was created below cluster version 4.
    pub fn team_start(&self, team: &TeamName) -> Option<TeamStart> {
        self.teams.get(self.current_team(team))?.start
    }

    /// The start of a team that has the name of a deleted one.
    pub fn recreation_of(&self, team: &TeamName) -> Option<TeamStart> {
        self.team_start(team).filter(|start| start.is_recreated)
    }

    /// Whether a principal may act on a team's run, rollout or change with this sequence number.
    pub fn may_reach(&self, who: &Principal, verb: AccessVerb, team: &TeamName, seq: Seq) -> bool {
        match self.team_start(team).is_some_and(|start| seq < start.seq) {
            true => who.has_farm_role(verb.needs()),
            false => authorize_access(who, verb, Some(self.current_team(team))).is_ok(),
        }
    }

    /// Checks that an entry of a member's configuration is meant for the present team of its name.
    ///
    /// # Errors
    /// The team was recreated and the entry lacks its id. The message names the fix.
    pub fn check_team_id(
        &self,
        team: &TeamName,
        id: Option<u64>,
        table: &str,
    ) -> Result<(), String> {
        match self.recreation_of(team).map(|start| start.seq.as_u64()) {
            Some(own) if id != Some(own) => Err(format!(
                "team `{team}` has the name of a deleted team, for which this entry of `[[{table}]]` may have been written. If it is meant for the present team, set `team_id = {own}` in it on every member"
            )),
            _ => Ok(()),
        }
    }

    /// The name under which a team's caches, uploads and Azure resources are filed. A rename does not
    /// change it.
    pub fn cache_owner(&self, team: &TeamName) -> String {
        let team = self.first_name_of(team);
        match self.recreation_of(team) {
            Some(start) => name_with_id(team, start.seq.as_u64()),
            None => team.to_string(),
        }
    }
}

/// Names a recreated team unambiguously: no team's name contains a plus sign.
pub fn name_with_id(team: &TeamName, id: u64) -> String {
    format!("{team}+{id}")
}

/// The start of a team that this command creates.
pub(crate) fn begin_team(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    team: &TeamName,
) -> Option<TeamStart> {
    if !ledger.has(Feature::RecreatedTeams) {
        return None;
    }
    let was_deleted = ledger.deleted_teams.remove(team).is_some();
    Some(TeamStart {
        seq: cx.seq,
        first_audit: ledger.farm().audit.map_or(0, |head| head.number) + 1,
        // A deletion below cluster version 4 left only the counts of the team's history.
        is_recreated: was_deleted || ledger.finished.contains(team),
    })
}

/// Remembers the name of a deleted team, and removes the schedules and vault statuses that a
/// successor would inherit.
pub(crate) fn end_team(ledger: &mut Ledger, team: &TeamName) {
    if !ledger.has(Feature::RecreatedTeams) {
        return;
    }
    let schedules = ledger.crons.keys().filter(|(owner, _)| owner == team);
    for key in schedules.cloned().collect::<Vec<_>>() {
        ledger.crons.remove(&key);
    }
    let vaults = ledger.vaults.keys().filter(|(owner, _)| owner == team);
    for key in vaults.cloned().collect::<Vec<_>>() {
        ledger.vaults.remove(&key);
    }
    let seq = ledger.seq();
    ledger.deleted_teams.insert(team.clone(), seq);
}
