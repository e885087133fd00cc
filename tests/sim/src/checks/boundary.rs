//! Nothing crosses between teams: no task receives another team's secret, a layer built with one
//! never ends up in another team's images, and no team publishes to another's image or deploys to
//! another's fleet, even if the teams use the same names.

use std::collections::BTreeMap;

use oast_ledger::state::Ledger;
use oast_model::digest::Digest;
use oast_model::names::TeamName;
use oast_model::task::{TaskAssignment, WorkOrder};

use super::Wrong;
use super::regions::first_name;
use crate::cloud::{Call, Cloud};
use crate::queue::Micros;

/// The team whose secret each layer was built with.
#[derive(Debug, Default)]
pub struct Boundary {
    made_for: BTreeMap<Digest, TeamName>,
}

impl Boundary {
    /// Records that a layer was built with one of the team's secrets.
    pub fn record_build(&mut self, layer: Digest, team: &TeamName) {
        self.made_for.insert(layer, team.clone());
    }

    /// Checks a layer that was used in one of the team's images.
    pub fn check_use(&self, layer: Digest, team: &TeamName) -> Wrong {
        let owner = self.made_for.get(&layer)?;
        if first_name(owner.as_str()) == first_name(team.as_str()) {
            return None;
        }
        Some(format!(
            "a layer with a secret of {owner} is in an image of {team}"
        ))
    }
}

/// Checks that a task received only secrets of its team that one of its steps names.
pub fn check_secrets(assignment: &TaskAssignment) -> Wrong {
    if assignment.work.settings().is_some() {
        // It delivers a release, whose secrets `releases::check_owner` checks.
        return None;
    }
    let steps: Vec<_> = match &assignment.work {
        WorkOrder::Bake { bake, .. } => bake.all_steps().collect(),
        _ => Vec::new(),
    };
    let is_named = |name: &str| {
        let mut named = steps.iter().flat_map(|step| step.action.secrets());
        named.any(|secret| secret.name.as_str() == name)
    };
    let (task, team) = (assignment.task, &assignment.team);
    let mut received = assignment.secrets.iter();
    let (name, owner) = received
        .find(|(name, owner)| first_name(owner) != first_name(team.as_str()) || !is_named(name))?;
    Some(format!(
        "{task} of {team} received the secret {name} of {owner}"
    ))
}

/// Checks that each version belongs to the team of its image, and to that of every fleet that
/// targets it.
pub fn check_owners(ledger: &Ledger) -> Wrong {
    let published = ledger.versions().iter().filter_map(|(name, version)| {
        let image = ledger.images().get(&name.image)?;
        Some((version, &image.team, "an image"))
    });
    let deployed = ledger.fleets().iter().filter_map(|(_, fleet)| {
        let version = ledger.versions().get(&fleet.target.as_ref()?.version)?;
        Some((version, &fleet.spec.team, "a fleet"))
    });
    let mut uses = published.chain(deployed);
    let (version, team, place) = uses.find(|(version, team, _)| version.team != **team)?;
    Some(format!(
        "{} of {} is in {place} of {team}",
        version.version, version.team
    ))
}

/// Checks that the instances of every fleet run only images of its team after a call to the cloud.
pub fn check_call(ledger: &Ledger, cloud: &Cloud, call: &Call, now: Micros) -> Wrong {
    ledger.fleets().iter().find_map(|(key, fleet)| {
        let instance = cloud.instance(key, &call.instance, now)?;
        let owner = &ledger.images().get(&instance.version.image)?.team;
        (*owner != fleet.spec.team).then(|| {
            let (name, version, team) = (instance.name, instance.version, &fleet.spec.team);
            format!("{name} of fleet {key} of {team} runs {version} of {owner}")
        })
    })
}
