//! Resolves the names in a command before it is applied.
//!
//! The API resolves the other commands, which act on an object that it has already looked up.

use oast_model::feature::Feature;
use oast_model::names::{FleetName, ImageName, TeamName};
use oast_model::pipeline::Pipeline;
use oast_model::principal::AccessVerb;
use oast_model::resource::{FleetSpec, Resource, ResourceKind, WORKER_NAMES_MAX};
use oast_model::shared::SharedValue;
use oast_model::task::{AttemptOutcome, TaskReport, WorkOutput};

use super::ScopedKind;
use crate::state::images::sharing::other_owner;
use crate::state::{Command, CommandRejection, CommandRequest, Ledger, RetainedKind};

/// The images that a command refers to. Their keys are reserved if the command is accepted.
#[derive(Debug, Default)]
pub(crate) struct ImageClaims(Vec<(TeamName, ImageName)>);

impl Ledger {
    /// Replaces the names in a request by keys.
    pub(crate) fn resolve_command(
        &self,
        request: &mut CommandRequest,
    ) -> Result<ImageClaims, CommandRejection> {
        let mut claims = ImageClaims::default();
        if !self.has(Feature::TeamNames) {
            return Ok(claims);
        }
        self.follow_reorganizations(request)?;
        let who = &request.principal;
        match &mut request.command {
            Command::ApplyResource { resource, .. } | Command::ApplyHeld { resource, .. } => {
                self.resolve_resource(resource);
                if let Resource::Fleet(fleet) = &**resource {
                    // The check below must not tell other teams which names are taken.
                    self.check_access(who, AccessVerb::Manage, Some(&fleet.team))?;
                    check_machine_names(fleet)?;
                }
            }
            Command::DeleteResource { kind, name } => {
                let kind = match kind {
                    ResourceKind::Fleet => ScopedKind::Fleet,
                    ResourceKind::Repository => ScopedKind::Repository,
                    ResourceKind::Team => return Ok(claims),
                };
                *name = self.resolve_name(kind, who, None, name)?;
            }
            Command::ReleaseName { kind, name, .. } => {
                let kind = match kind {
                    RetainedKind::Repository => ScopedKind::HostedRepository,
                    RetainedKind::Image => ScopedKind::Image,
                    RetainedKind::Fleet => {
                        if let Some(key) = self.key_of_absent_fleet(name) {
                            *name = key;
                            return Ok(claims);
                        }
                        ScopedKind::Fleet
                    }
                };
                *name = self.resolve_name(kind, who, None, name)?;
            }
            Command::CreateToken {
                name, team, person, ..
            } => *name = self.key_for_token(team.as_ref(), person.as_ref(), name),
            Command::RevokeToken { name, .. } => *name = self.resolve_token(who, name)?,
            Command::RetryRun(retry) => {
                // Keys may have changed owners since the first run.
                if let Some(source) = &mut retry.source {
                    let mut pipeline = Pipeline::clone(&source.pipeline);
                    self.resolve_pipeline(&retry.submit.team, &mut pipeline, &mut claims);
                    source.pipeline = SharedValue::new(pipeline);
                }
            }
            Command::Report { token, report } => {
                if let TaskReport::Finished(outcome) = &mut **report
                    && let Some(lease) = self.leases.get(token)
                    && let Some(task) = self.tasks.get(&lease.task)
                {
                    self.resolve_source(&task.team, outcome, &mut claims);
                }
            }
            _ => {}
        }
        Ok(claims)
    }

    /// Reserves the image keys of an accepted command.
    pub(crate) fn claim_images(&mut self, claims: ImageClaims) {
        for (team, key) in claims.0 {
            self.claim_image(&team, key);
        }
    }

    /// Resolves what a source task found in a pipeline file.
    fn resolve_source(
        &self,
        team: &TeamName,
        outcome: &mut AttemptOutcome,
        claims: &mut ImageClaims,
    ) {
        if let AttemptOutcome::Succeeded(output) = outcome
            && let WorkOutput::Source(source) = &mut **output
        {
            self.resolve_pipeline(team, &mut source.pipeline, claims);
            for concern in &mut source.doubts {
                self.resolve_fleet(team, &mut concern.fleet);
            }
        } else if let AttemptOutcome::Skipped {
            starts: Some(starts),
            ..
        } = outcome
        {
            for (image, _) in &mut starts.images {
                self.resolve_input(team, image, claims);
            }
            if let Some((image, _)) = &mut starts.ineffective {
                self.set_key(ScopedKind::Image, team, image);
            }
        }
    }

    fn resolve_pipeline(&self, team: &TeamName, pipeline: &mut Pipeline, claims: &mut ImageClaims) {
        // A team publishes only its own images, whatever its worker reports.
        self.set_key(ScopedKind::Image, team, &mut pipeline.publish.image);
        self.follow_rename(&mut pipeline.team);
        for image in pipeline.input_names_mut() {
            self.resolve_input(team, image, claims);
        }
        let published = pipeline.publish.image.clone();
        claims.0.push((team.clone(), published));
        for rollout in &mut pipeline.rollout {
            self.resolve_fleet(team, &mut rollout.fleet);
        }
    }

    /// Another team's image keeps its shared name, and one that has left the team gets that name.
    fn resolve_input(&self, team: &TeamName, image: &mut ImageName, claims: &mut ImageClaims) {
        if let Some(owner) = other_owner(team, image) {
            let record = self.image_by_shared_name(image);
            let is_own = self.renamed_to(owner) == Some(team)
                || record.is_some_and(|record| record.team == *team);
            if !is_own {
                return;
            }
        }
        self.set_key(ScopedKind::Image, team, image);
        match self.images.get(&*image) {
            Some(record) if record.team != *team => *image = record.shared_name(),
            _ => claims.0.push((team.clone(), image.clone())),
        }
    }

    /// A fleet that the team lacks keeps its bare name, which the error then shows.
    fn resolve_fleet(&self, team: &TeamName, fleet: &mut FleetName) {
        self.set_key(ScopedKind::Fleet, team, fleet);
        if !self.fleets.contains(&*fleet) {
            *fleet = fleet.bare();
        }
    }
}

/// The file's reader checks the same limit, but cannot know the fleet's external name.
fn check_machine_names(fleet: &FleetSpec) -> Result<(), CommandRejection> {
    if fleet.workers.is_none() || !fleet.name.is_qualified() {
        return Ok(());
    }
    let room = WORKER_NAMES_MAX - fleet.name.external().len();
    match fleet.sets.iter().find(|set| set.name.as_str().len() > room) {
        None => Ok(()),
        Some(set) => Err(CommandRejection::Forbidden(format!(
            "the name of scale set `{}` is too long for the names of its workers: use at most {room} characters",
            set.name
        ))),
    }
}
