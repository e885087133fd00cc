//! A team's task gets another team's image only if it was shared during its lease, and a revocation
//! reaches every team that built on the version.

use std::collections::BTreeMap;

use oast_ledger::state::Ledger;
use oast_model::ids::Seq;
use oast_model::names::{ImageName, TeamName, scoped};
use oast_model::task::TaskAssignment;

use super::Wrong;

/// The last command after which each image was shared with each team.
#[derive(Debug, Default)]
pub struct Grants(BTreeMap<(ImageName, TeamName), Seq>);

impl Grants {
    /// Observes the state after a command.
    pub fn follow(&mut self, ledger: &Ledger) {
        for (_, image) in ledger.images().iter() {
            let teams = ledger.teams().keys();
            for team in teams.filter(|team| image.audience.includes(team)) {
                self.0
                    .insert((image.shared_name(), team.clone()), ledger.seq());
            }
        }
    }

    /// Checks the images of an assignment.
    pub fn check_inputs(&self, assignment: &TaskAssignment) -> Wrong {
        let (task, team) = (assignment.task, &assignment.team);
        let named = assignment.work.named_images().iter();
        let forbidden = named.map(|named| &named.version).find(|version| {
            let (owner, _) = scoped::split_team(version.image.as_str());
            let until = self.0.get(&(version.image.clone(), team.clone()));
            owner.is_some_and(|owner| owner != team.as_str())
                && until.is_none_or(|until| until.as_u64() < assignment.token.as_u64())
        })?;
        Some(format!(
            "{task} of {team} received {forbidden}, which is not shared with it"
        ))
    }
}

/// Checks that no usable version builds on another team's revoked one.
pub fn check_revocations(ledger: &Ledger) -> Wrong {
    let versions = ledger.versions().iter().map(|(_, version)| version);
    let mut usable = versions.filter(|version| version.revoked.is_none());
    usable.find_map(|child| {
        let base = child.image.ancestry.as_ref()?.base.as_ref()?;
        let base = ledger.versions().get(base)?;
        (base.team != child.team && base.revoked.is_some())
            .then(|| format!("{} is revoked, and {} is not", base.version, child.version))
    })
}
