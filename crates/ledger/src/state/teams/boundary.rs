//! Team isolation: a team's resources must not refer to what belongs to another team or to the
//! farm.

use oast_model::feature::Feature;
use oast_model::names::TeamName;
use oast_model::principal::{AccessDenied, AccessVerb, Principal, authorize_access};
use oast_model::resource::{
    FleetSpec, RepositorySpec, Resource, hosted_repository_name, owner_of_hosted,
};
use oast_model::task::RunOrigin;

use crate::state::workers::pool;
use crate::state::{CommandRejection, Ledger, SubmitRun};

fn foreign_repository_error(url: &str) -> CommandRejection {
    CommandRejection::Forbidden(format!(
        "`{url}` belongs to another team: choose another name"
    ))
}

impl Ledger {
    /// Names the owner of an object in a message for another team. Runs store such messages, so
    /// members below cluster version 3 must keep the earlier text.
    pub(crate) fn other_team(&self, owner: &TeamName) -> String {
        match self.has(Feature::TeamBoundaries) {
            true => "another team".to_owned(),
            false => format!("team `{owner}`"),
        }
    }

    /// Explains why the principal may not apply this resource; None if allowed. Values that are
    /// already stored may stay.
    pub fn boundary_violation(
        &self,
        who: &Principal,
        desired_resource: &Resource,
    ) -> Option<CommandRejection> {
        if let Some(refusal) = self.moved_away(desired_resource) {
            return Some(refusal);
        }
        match desired_resource {
            Resource::Team(team) => self.check_not_renamed(team.name.as_str()).err(),
            Resource::Repository(repository) => self.foreign_repository(repository),
            Resource::Fleet(fleet) => self.foreign_fleet(who, fleet),
        }
    }

    /// The team that owns a hosted repository, also after its last Repository was deleted.
    pub fn owner_of_hosted(&self, hosted: &str) -> Option<&TeamName> {
        if let Some(owner) = self.hosted.get(hosted) {
            return Some(owner);
        }
        let own = self.repositories.get(hosted).map(|record| &record.spec);
        let own = own.filter(|own| own.hosted() == Some(hosted));
        let first = || {
            let all = self.repositories.iter().map(|(_, record)| &record.spec);
            owner_of_hosted(all, hosted)
        };
        own.map(|own| &own.team).or_else(first)
    }

    /// Whether a URL refers to another team's hosted repository. Such a URL is never watched or
    /// fetched.
    pub fn is_foreign(&self, team: &TeamName, url: &str) -> bool {
        let owner = hosted_repository_name(url).and_then(|hosted| self.owner_of_hosted(hosted));
        owner.is_some_and(|owner| owner != team)
    }

    /// Checks that a team may run the submitted origin, from cluster version 3 on.
    pub(crate) fn check_origin(&self, submit: &SubmitRun) -> Result<(), CommandRejection> {
        match &submit.origin {
            RunOrigin::Git { url, .. }
                if self.has(Feature::TeamBoundaries) && self.is_foreign(&submit.team, url) =>
            {
                Err(foreign_repository_error(url))
            }
            _ => Ok(()),
        }
    }

    fn foreign_repository(&self, desired_spec: &RepositorySpec) -> Option<CommandRejection> {
        let stored = self.repositories.get(&desired_spec.name);
        let changes = stored.is_none_or(|stored| stored.spec != *desired_spec);
        let refused = changes && self.is_foreign(&desired_spec.team, &desired_spec.url);
        refused.then(|| foreign_repository_error(&desired_spec.url))
    }

    fn foreign_fleet(&self, who: &Principal, desired_spec: &FleetSpec) -> Option<CommandRejection> {
        let stored = self.fleets.get(&desired_spec.name).map(|fleet| &fleet.spec);
        if let Some(stored) = stored {
            let mut desired_spec = desired_spec.clone();
            pool::carry_over(stored, &mut desired_spec);
            if *stored == desired_spec {
                return None;
            }
        }
        let azure = desired_spec.azure.as_ref();
        let gets = match desired_spec.workers {
            Some(_) => Some("join the farm as workers"),
            None if azure.is_some_and(|azure| azure.identity.is_some()) => {
                Some("get a managed identity")
            }
            None => None,
        };
        if let Some(gets) = gets
            && authorize_access(who, AccessVerb::Manage, None).is_err()
        {
            return Some(CommandRejection::Denied(AccessDenied {
                principal: who.name.clone(),
                verb: format!("apply fleet `{}`", desired_spec.name),
                place: String::new(),
                rule: format!("its machines {gets}, which requires a farm administrator"),
            }));
        }
        let image = &desired_spec.channel.image;
        let followed = stored.map(|stored| &stored.channel.image);
        let owner = self.images.get(image).map(|record| &record.team);
        let foreign = owner.is_some_and(|owner| *owner != desired_spec.team);
        (foreign && followed != Some(image)).then(|| {
            CommandRejection::Forbidden(format!(
                "image `{image}` does not belong to team `{}`: a fleet can only follow its own team's images",
                desired_spec.team
            ))
        })
    }
}
