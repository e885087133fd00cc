//! The names that teams had before they were renamed.
//!
//! A former name keeps meaning its team, and no other team gets it until that team is deleted. The
//! history, the caches and the settings outside the ledger therefore need no change.

use oast_model::names::TeamName;
use serde::{Deserialize, Serialize};

use crate::state::version::is_default;
use crate::state::{CommandRejection, Ledger};

/// What a former name stands for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerName {
    /// The present name of its team.
    pub team: TeamName,
    /// The team was created under it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_first: bool,
}

impl Ledger {
    /// The present name of a renamed team. Any other name is returned unchanged.
    pub fn current_team<'a>(&'a self, name: &'a TeamName) -> &'a TeamName {
        self.renamed_to(name.as_str()).unwrap_or(name)
    }

    /// The present name of the team that had this one.
    pub fn renamed_to(&self, name: &str) -> Option<&TeamName> {
        self.former_names.get(name).map(|former| &former.team)
    }

    /// Replaces a former name by its team's present one.
    pub fn follow_rename(&self, name: &mut TeamName) {
        if let Some(current) = self.renamed_to(name.as_str()) {
            name.clone_from(current);
        }
    }

    /// The former names of a team.
    pub fn former_names_of(&self, team: &TeamName) -> Vec<TeamName> {
        let all = self.former_names.iter();
        let own = all.filter(|(_, former)| former.team == *team);
        own.map(|(name, _)| name.clone()).collect()
    }

    /// The present name of a team, then its former ones. `team` may be any of them.
    pub fn names_of(&self, team: &TeamName) -> Vec<TeamName> {
        let team = self.current_team(team);
        let mut names = self.former_names_of(team);
        names.insert(0, team.clone());
        names
    }

    /// The name under which a team was created.
    pub(super) fn first_name_of<'a>(&'a self, team: &'a TeamName) -> &'a TeamName {
        let team = self.current_team(team);
        let mut all = self.former_names.iter();
        let first = all.find(|(_, former)| former.is_first && former.team == *team);
        first.map_or(team, |(name, _)| name)
    }

    /// Refuses a former name where it could also be meant as that of another team.
    pub(super) fn check_not_renamed(&self, name: &str) -> Result<(), CommandRejection> {
        match self.renamed_to(name) {
            None => Ok(()),
            Some(current) => Err(CommandRejection::Forbidden(format!(
                "team `{name}` was renamed to `{current}` and keeps its former name: use `{current}`, or choose a different name for a new team"
            ))),
        }
    }
}
