//! Finds what the ledger would refuse of one `oast apply`.
//!
//! Its steps depend on each other: a fleet needs its team and that team's new quota, and a team can be
//! deleted only after its fleets. So they are tried together, on one copy of the ledger.

use oast_ledger::state::Command;
use oast_model::feature::Feature;
use oast_model::principal::AccessVerb;
use oast_model::resource::ResourceKind;
use oast_proto::v1;
use tonic::Status;

use super::auth::ApiCaller;
use super::teams::reorganize;
use super::{ResourcesApi, prune, resources};

impl ResourcesApi {
    /// One text for each change or deletion that would be refused.
    pub(super) async fn resource_refusals(
        &self,
        caller: &ApiCaller,
        request: v1::TryResourcesRequest,
    ) -> Result<Vec<String>, Status> {
        let view = self.farm.read().await?;
        let mut names: Vec<String> = Vec::new();
        let mut commands: Vec<Command> = Vec::new();
        for document in &request.documents {
            let mut desired_resource = resources::parse_one_resource(document)?;
            reorganize::follow_in_file(&view, caller, &mut desired_resource);
            caller.may(AccessVerb::Manage, Some(desired_resource.team()))?;
            names.push(format!(
                "{} {}",
                desired_resource.kind().as_str(),
                desired_resource.name()
            ));
            let is_held = request.hold && desired_resource.kind() == ResourceKind::Fleet;
            let (resource, expected) = (Box::new(desired_resource), None);
            commands.push(match is_held {
                true => Command::ApplyHeld { resource, expected },
                false => Command::ApplyResource { resource, expected },
            });
        }
        for deletion in &request.deletions {
            let target = prune::read_target(deletion)?;
            caller.may(AccessVerb::Manage, Some(&target.team))?;
            names.push(format!("{} {}", target.kind.as_str(), target.key));
            commands.push(Command::PruneResource(target));
        }
        // Before teams have their own names, a refusal can name another team.
        if commands.is_empty() || !view.has(Feature::TeamNames) {
            return Ok(Vec::new());
        }
        let (now, principal) = (self.farm.clock().wall(), caller.principal.clone());
        let trial = move || view.dry_run_all(now, &principal, commands);
        let answers = self.blocking("try-resources", trial).await?;
        let mut refusals = Vec::new();
        for (name, answer) in names.iter().zip(answers) {
            if let Err(rejection) = answer {
                refusals.push(format!("{name} would be rejected: {rejection}"));
            }
        }
        Ok(refusals)
    }
}
