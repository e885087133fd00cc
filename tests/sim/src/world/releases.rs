//! A release on its way from the leader to an instance.

use oast_ledger::state::Ledger;
use oast_model::task::TaskAssignment;

use crate::bugs::{Bug, planted};
use crate::checks::releases::check_owner;
use crate::cloud::Delivery;
use crate::worker::batch::BatchJob;
use crate::world::World;

/// Adds the values of the release's secrets, as the leader does.
pub fn add_secrets(ledger: &Ledger, assignment: &mut TaskAssignment) {
    for wanted in ledger.fleet_secrets_for(assignment) {
        let mut stored = ledger.secret_values().iter().rev();
        let found = stored.find(|(id, _)| {
            id.name == wanted.name
                && (id.version == wanted.version || planted(Bug::NewestSecrets))
                && (id.scope == wanted.scope || planted(Bug::FleetlessSecrets))
        });
        let found = found
            .filter(|(_, value)| value.sealed_for.is_none() || !planted(Bug::UnreadableAfterMove));
        let value = found.map(|(id, value)| (id.name.to_string(), value.data.clone()));
        assignment.secrets.extend(value);
    }
}

impl World {
    /// The settings that an assignment delivers, if any.
    pub(super) fn release_of(&mut self, assignment: &TaskAssignment) -> Option<Delivery> {
        let settings = assignment.work.settings()?;
        self.record_violation(check_owner(assignment));
        let mut env = match settings.resolve(&assignment.secrets) {
            Ok(resolved) => resolved.env,
            Err(missing) => {
                self.violate(format!("{}: {missing}", assignment.task));
                return None;
            }
        };
        env.retain(|name, _| settings.settings.has(name));
        let revision = settings.release.revision;
        let delivery = Delivery { revision, env };
        let wrong = self.checks.releases.assigned(&settings.fleet, &delivery);
        self.record_violation(wrong);
        Some(delivery)
    }

    /// Offers a batch's release to the instances that it waits for.
    pub(super) fn deliver_release(&mut self, job: &mut BatchJob) {
        let names: Vec<_> = job.names().cloned().collect();
        for (place, name) in names.iter().enumerate() {
            let Some((version, release)) = job.delivery(place) else {
                continue;
            };
            let to = (job.fleet(), name);
            let Some(accepted) = self.cloud.deliver(to, version, release, self.now) else {
                continue;
            };
            match accepted == release {
                true => self.coverage.fault("release delivered"),
                false => job.give_up(place, "it has accepted another release"),
            }
        }
    }
}
