//! Resources and secrets.

use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_daemon::secret::Secret;
use oast_ledger::delivery::delivery_problems;
use oast_ledger::state::{Command, CommandReply, Ledger, RetainedKind, ScopedKind, VaultStatus};
use oast_model::feature::Feature;
use oast_model::ids::RolloutId;
use oast_model::names::{SecretName, TeamName, scoped};
use oast_model::pipeline::RolloutGate;
use oast_model::pipeline::rules::{self, PatternSubject};
use oast_model::principal::AccessVerb;
use oast_model::resource::{self, Resource, ResourceKind, diff, file};
use oast_model::time::Timestamp;
use oast_proto::v1;
use oast_proto::v1::resources_client::ResourcesClient;
use oast_proto::v1::resources_server::Resources;
use serde_json::Value;
use tonic::{Response, Status};
use tonic_types::FieldViolation;

use super::auth::{ApiCaller, request_caller};
use super::rollouts::releases;
use super::runs::service::{parse_required_field, request_id, request_id_reused};
use super::teams::{notifications, reorganize, team_members};
use super::workers::placement_waits::placement_note;
use super::{ResourcesApi, leftovers, status};
use crate::git;
use crate::ledger_client::WriteError;
use crate::secrets::{SecretStore, SecretUpdate};

/// Name of the document in diagnostics.
const DOCUMENT: &str = "resource";
/// How long the deletion of a fleet waits for its scale sets before it responds.
const TEARDOWN_WAIT: Duration = Duration::from_secs(3);

impl Resources for ResourcesApi {
    async fn apply_resource(
        &self,
        request: tonic::Request<v1::ApplyResourceRequest>,
    ) -> Result<Response<v1::ApplyResourceResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        let mut desired_resource = parse_one_resource(&params.document)?;
        let renamed = reorganize::follow_in_file(&self.farm.view(), &caller, &mut desired_resource);
        let word = desired_resource.kind().as_str().to_lowercase();
        caller.aim_at(&word, desired_resource.name(), desired_resource.team());
        let is_team = desired_resource.kind() == ResourceKind::Team;
        if !is_team {
            caller.may(AccessVerb::Manage, Some(desired_resource.team()))?;
        }
        // A negative revision matches any.
        let expected = u64::try_from(params.expected_revision).ok();
        let view = self.farm.read().await?;
        // The command keeps the names as written: the ledger chooses the keys when it applies it.
        let resource = Box::new(desired_resource.clone());
        view.resolve_resource(&mut desired_resource);
        if let Resource::Team(spec) = &desired_resource {
            // The ledger decides again, on the state that the command meets.
            let allowed = view.check_team_change(&caller.principal, spec);
            allowed.map_err(|rejection| status::from_rejection(&rejection))?;
        }
        let (kind, name) = (desired_resource.kind(), desired_resource.name().to_owned());
        let before = find_stored_resource(&view, kind, &name);
        if let Some(refusal) = view.moved_away(&desired_resource) {
            return Err(WriteError::Rejected(refusal).into());
        }
        // The diff would reveal another team's resource.
        if let Some((before, _)) = before.as_ref().filter(|_| !is_team)
            && !caller.can_view(before.team())
        {
            let message = format!("{} `{name}` belongs to another team", kind.as_str());
            return Err(status::with_reason(
                tonic::Code::PermissionDenied,
                "DENIED",
                message,
            ));
        }
        let (old, revision) = match &before {
            Some((old, revision)) => (Some(old), *revision),
            None => (None, 0),
        };
        if let Some(refusal) = view.boundary_violation(&caller.principal, &desired_resource) {
            return Err(WriteError::Rejected(refusal).into());
        }
        self.check_leftover(&caller, &view, &desired_resource)
            .await?;
        let changes = diff(old, &desired_resource)
            .into_iter()
            .map(field_change_to_proto)
            .collect();
        let mut response = v1::ApplyResourceResponse {
            kind: kind.as_str().to_owned(),
            name: name.clone(),
            revision,
            created: before.is_none(),
            changes,
            notes: delayed_effect_notes(&view, &desired_resource),
            departing: team_members::departing_users(&view, &desired_resource),
            settings_notes: releases::settings_notes(&view, &desired_resource, params.hold),
            ..v1::ApplyResourceResponse::default()
        };
        response.notes.extend(renamed);
        let shared_pool = shared_pool_note(&view, &desired_resource);
        response.settings_notes.extend(shared_pool);
        if let (Some(Resource::Fleet(old)), Resource::Fleet(new)) = (old, &desired_resource)
            && old.provider != new.provider
        {
            if let Some(leader) = self.leader_channel(&caller)? {
                let request = self.forwarded_request(params, &caller)?;
                return ResourcesClient::new(leader).apply_resource(request).await;
            }
            self.check_no_instances(old)?;
        }
        let rolling = releases::fleet_to_roll_out(&view, &desired_resource, params.hold);
        if params.validate_only {
            if let Some(fleet) = &rolling {
                // Only the leader knows the instances.
                if let Some(leader) = self.leader_channel(&caller)? {
                    let request = self.forwarded_request(params, &caller)?;
                    return ResourcesClient::new(leader).apply_resource(request).await;
                }
                response.plan = self.plan_settings(&view, &caller, fleet)?;
            }
            return Ok(Response::new(response));
        }
        let is_fleet = kind == ResourceKind::Fleet;
        let command = match params.hold && is_fleet && view.has(Feature::Releases) {
            true => Command::ApplyHeld { resource, expected },
            false => Command::ApplyResource { resource, expected },
        };
        let write_result = self.write(&caller, id, command).await?;
        match write_result.answer {
            CommandReply::Revision(revision) => response.revision = revision,
            CommandReply::Unchanged => {}
            _ => return Err(request_id_reused()),
        }
        if rolling.is_some() {
            let (view, id) = (self.farm.read().await?, RolloutId(write_result.seq));
            let last = view
                .fleets()
                .get(name.as_str())
                .and_then(|fleet| fleet.last);
            if view.rollouts().contains(&id) || last.is_some_and(|(last, _)| last == id) {
                response.rollout = id.to_string();
            }
        }
        Ok(Response::new(response))
    }

    async fn list_resources(
        &self,
        request: tonic::Request<v1::ListResourcesRequest>,
    ) -> Result<Response<v1::ListResourcesResponse>, Status> {
        let caller = request_caller(&request)?;
        let kind = match request.get_ref().kind.as_str() {
            "" => None,
            text => Some(read_kind(text)?),
        };
        let view = self.read_ledger(&caller).await?;
        let (all, problems) = (visible_resources(&view, &caller), delivery_problems(&view));
        let resources = all
            .into_iter()
            .filter(|(resource, _)| kind.is_none_or(|kind| resource.kind() == kind))
            .map(|(resource, revision)| v1::Resource {
                kind: resource.kind().as_str().to_owned(),
                name: resource.name().to_owned(),
                team: resource.team().to_string(),
                revision,
                former_team_names: (view.former_names_of(resource.team()).iter())
                    .map(ToString::to_string)
                    .collect(),
                document: file::to_yaml(&resource),
                delivery_problems: notifications::problems_of(&problems, &resource),
                ..resource_status(&view, &resource, self.farm.clock().wall())
            });
        let mut resources: Vec<v1::Resource> = resources.collect();
        // This reads the store, on which the list of all kinds must not depend.
        if kind == Some(ResourceKind::Fleet) {
            self.warn_of_stale_builds(&view, &mut resources).await;
        }
        Ok(Response::new(v1::ListResourcesResponse { resources }))
    }

    async fn delete_resource(
        &self,
        request: tonic::Request<v1::DeleteResourceRequest>,
    ) -> Result<Response<v1::DeleteResourceResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let id = request_id(&params.request_id)?;
        if let Some(kind) = read_retained_kind(&params.kind) {
            self.release(&caller, id, kind, params.name, params.delete_copies)
                .await?;
            let leftovers = leftovers::of_release(&self.farm.view(), kind);
            return Ok(Response::new(v1::DeleteResourceResponse {
                leftovers,
                warnings: Vec::new(),
            }));
        }
        let kind = read_kind(&params.kind)?;
        let view = self.farm.read().await?;
        let name = match kind {
            ResourceKind::Fleet => caller.qualify(&view, ScopedKind::Fleet, &params.name),
            ResourceKind::Repository => caller.qualify(&view, ScopedKind::Repository, &params.name),
            ResourceKind::Team => params.name,
        };
        let warnings = match kind {
            ResourceKind::Fleet => follower_warnings(&view, &caller, &name),
            ResourceKind::Repository | ResourceKind::Team => Vec::new(),
        };
        let leftovers = leftovers::of_deletion(&view, &caller.principal, kind, &name);
        drop(view);
        let command = Command::DeleteResource {
            kind,
            name: name.clone(),
        };
        self.write(&caller, id, command).await?;
        if kind == ResourceKind::Fleet {
            self.await_teardown(&caller, &name).await?;
        }
        Ok(Response::new(v1::DeleteResourceResponse {
            warnings,
            leftovers,
        }))
    }

    async fn prune_resource(
        &self,
        request: tonic::Request<v1::PruneResourceRequest>,
    ) -> Result<Response<v1::DeleteResourceResponse>, Status> {
        let caller = request_caller(&request)?;
        let pruned = self.prune(&caller, request.into_inner()).await?;
        Ok(Response::new(pruned))
    }

    async fn try_resources(
        &self,
        request: tonic::Request<v1::TryResourcesRequest>,
    ) -> Result<Response<v1::TryResourcesResponse>, Status> {
        let caller = request_caller(&request)?;
        let refusals = self
            .resource_refusals(&caller, request.into_inner())
            .await?;
        Ok(Response::new(v1::TryResourcesResponse { refusals }))
    }

    async fn list_team_members(
        &self,
        request: tonic::Request<v1::ListTeamMembersRequest>,
    ) -> Result<Response<v1::ListTeamMembersResponse>, Status> {
        let caller = request_caller(&request)?;
        let members = self.team_members(&caller, request.into_inner()).await?;
        Ok(Response::new(v1::ListTeamMembersResponse { members }))
    }

    async fn change_team_member(
        &self,
        request: tonic::Request<v1::ChangeTeamMemberRequest>,
    ) -> Result<Response<v1::ChangeTeamMemberResponse>, Status> {
        let caller = request_caller(&request)?;
        let changed = self.change_member_of_team(&caller, request.into_inner());
        Ok(Response::new(changed.await?))
    }

    async fn rename_team(
        &self,
        request: tonic::Request<v1::RenameTeamRequest>,
    ) -> Result<Response<v1::Reorganized>, Status> {
        let caller = request_caller(&request)?;
        let renamed = self.give_team_name(&caller, request.get_ref()).await?;
        Ok(Response::new(renamed))
    }

    async fn move_resource(
        &self,
        request: tonic::Request<v1::MoveResourceRequest>,
    ) -> Result<Response<v1::Reorganized>, Status> {
        let caller = request_caller(&request)?;
        let moved = self.move_to_team(&caller, request.get_ref()).await?;
        Ok(Response::new(moved))
    }

    async fn connect_repository(
        &self,
        request: tonic::Request<v1::ConnectRepositoryRequest>,
    ) -> Result<Response<v1::ConnectRepositoryResponse>, Status> {
        let caller = request_caller(&request)?;
        let connected = self.connect_to_host(&caller, request.into_inner()).await?;
        Ok(Response::new(connected))
    }

    async fn set_secret(
        &self,
        request: tonic::Request<v1::SetSecretRequest>,
    ) -> Result<Response<v1::Secret>, Status> {
        let caller = request_caller(&request)?;
        let mut params = request.into_inner();
        self.follow_rename(&caller, &mut params.team);
        if !params.fleet.is_empty() {
            return Ok(Response::new(self.set_fleet_secret(&caller, params).await?));
        }
        let id = request_id(&params.request_id)?;
        let (team, name) = authorize_secret(&caller, &params.team, &params.name)?;
        if !self.farm.read().await?.teams().contains(&team) {
            return Err(status::not_found("team", team));
        }
        let branches = match params.branches {
            None => None,
            Some(branches) => Some(read_branches(branches.patterns)?),
        };
        let pipelines = params.pipelines.map(|names| read_pipelines(&team, names));
        let update = SecretUpdate {
            team: team.clone(),
            name: name.clone(),
            value: Secret::new(params.value.to_vec()),
            branches,
            pipelines: pipelines.transpose()?,
            pull_requests: params.pull_requests.map(|rule| rule.allowed),
            origin: None,
        };
        let (command, prepared) = self.secrets.prepare(update).await?;
        let write_result = self.write(&caller, id, command).await?;
        self.secrets.finish(prepared, &write_result.answer).await?;
        let view = self.farm.read().await?;
        secret_to_proto(&self.secrets, &view, &team, &name)
            .map(Response::new)
            .ok_or_else(|| status::not_found("secret", name))
    }

    async fn delete_secret(
        &self,
        request: tonic::Request<v1::DeleteSecretRequest>,
    ) -> Result<Response<v1::DeleteSecretResponse>, Status> {
        let caller = request_caller(&request)?;
        let mut params = request.into_inner();
        self.follow_rename(&caller, &mut params.team);
        if !params.fleet.is_empty() {
            self.delete_fleet_secret(&caller, params).await?;
            return Ok(Response::new(v1::DeleteSecretResponse {}));
        }
        let id = request_id(&params.request_id)?;
        let (team, name) = authorize_secret(&caller, &params.team, &params.name)?;
        let command = Command::DeleteSecret {
            team: team.clone(),
            name: name.clone(),
        };
        self.write(&caller, id, command).await?;
        self.secrets.remove_file(team, name).await?;
        Ok(Response::new(v1::DeleteSecretResponse {}))
    }

    async fn list_usage(
        &self,
        request: tonic::Request<v1::ListUsageRequest>,
    ) -> Result<Response<v1::ListUsageResponse>, Status> {
        let usage = self
            .team_usage(&request_caller(&request)?, request.get_ref())
            .await?;
        Ok(Response::new(usage))
    }

    async fn test_notifications(
        &self,
        request: tonic::Request<v1::TestNotificationsRequest>,
    ) -> Result<Response<v1::TestNotificationsResponse>, Status> {
        let caller = request_caller(&request)?;
        let results = self.send_samples(&caller, request.into_inner()).await?;
        Ok(Response::new(results))
    }

    async fn list_secrets(
        &self,
        request: tonic::Request<v1::ListSecretsRequest>,
    ) -> Result<Response<v1::ListSecretsResponse>, Status> {
        let caller = request_caller(&request)?;
        let mut params = request.into_inner();
        self.follow_rename(&caller, &mut params.team);
        if !params.fleet.is_empty() {
            return Ok(Response::new(
                self.list_fleet_secrets(&caller, &params).await?,
            ));
        }
        let team: TeamName = parse_required_field("team", &params.team)?;
        caller.may(AccessVerb::View, Some(&team))?;
        let view = self.read_ledger(&caller).await?;
        let names = view.secrets().keys().filter(|(of, _)| *of == team);
        let secrets =
            names.filter_map(|(team, name)| secret_to_proto(&self.secrets, &view, team, name));
        let vaults = view.vaults().iter().filter(|((of, _), _)| *of == team);
        let vaults = vaults.map(|((_, vault), status)| vault_sync(vault, status));
        let fleets = view
            .fleets()
            .iter()
            .filter(|(_, fleet)| fleet.spec.team == team);
        let of_fleets = fleets.flat_map(|(_, fleet)| self.secrets_of(&view, fleet));
        Ok(Response::new(v1::ListSecretsResponse {
            fleet_secrets: of_fleets.collect(),
            secrets: secrets.collect(),
            vaults: vaults.collect(),
        }))
    }
}

/// The fields that only a Repository or a Fleet has.
fn resource_status(view: &Ledger, resource: &Resource, now: Timestamp) -> v1::Resource {
    if let Resource::Fleet(spec) = resource
        && let Some(fleet) = view.fleets().get(&spec.name)
    {
        let mut warnings = view.changed_defaults(fleet, now);
        let missing = missing_predecessor(view, &fleet.spec).filter(|_| !fleet.deleting);
        warnings.extend(missing.map(|condition| format!("it {condition}")));
        return v1::Resource {
            warnings,
            deleting: fleet.deleting,
            moved: view.was_moved(ScopedKind::Fleet, spec.name.as_str()),
            ..v1::Resource::default()
        };
    }
    let Resource::Repository(repository) = resource else {
        return v1::Resource::default();
    };
    let name = &repository.name;
    let record = view.repositories().get(name);
    let poll_error = record.and_then(|record| record.poll_error.clone());
    v1::Resource {
        poll_error: poll_error.unwrap_or_default().to_string(),
        default_branch: view.default_branch(name).unwrap_or_default().to_owned(),
        warnings: view.trigger_warnings(name),
        moved: view.was_moved(ScopedKind::Repository, name.as_str()),
        ..v1::Resource::default()
    }
}

impl ResourcesApi {
    /// Gives a deleted fleet's scale sets a moment to go, so that the caller can usually reuse its name
    /// and address at once.
    async fn await_teardown(&self, caller: &ApiCaller, name: &str) -> Result<(), Status> {
        let mut changes = self.farm.changes();
        let view = self.farm.read().await?;
        let key = view.resolve_name(ScopedKind::Fleet, &caller.principal, None, name);
        drop(view);
        let Ok(key) = key else {
            return Ok(());
        };
        let is_deleting = || {
            let view = self.farm.view();
            let fleet = view.fleets().get(key.as_str());
            fleet.is_some_and(|fleet| fleet.deleting)
        };
        let deletion = async { while is_deleting() && changes.changed().await.is_ok() {} };
        let _ = with_timeout(&**self.farm.clock(), TEARDOWN_WAIT, deletion).await;
        Ok(())
    }

    /// Denies a team the name of a hosted repository that has data but no known owner, as after a
    /// deletion before cluster version 3. A farm administrator may assign it.
    async fn check_leftover(
        &self,
        caller: &ApiCaller,
        view: &Ledger,
        desired_resource: &Resource,
    ) -> Result<(), Status> {
        let Resource::Repository(repository) = desired_resource else {
            return Ok(());
        };
        // In the ledger, data always has an owner.
        let hosted = repository.hosted().filter(|_| !view.hosts_repositories());
        let Some(name) = hosted.filter(|name| view.owner_of_hosted(name).is_none()) else {
            return Ok(());
        };
        let place = git::folder::place(&self.git_dir, name);
        let exists = self
            .farm
            .git_folder()
            .run(&self.tasks, "find-repository", move || place.try_exists());
        let exists = exists.await?.map_err(|err| status::internal_error(&err))?;
        if !exists || caller.may(AccessVerb::Manage, None).is_ok() {
            return Ok(());
        }
        let message = format!(
            "`farm:{name}` still holds a deleted repository: choose another name, or have a farm administrator apply this file or run `oast resource release repository {name}`"
        );
        Err(status::with_reason(
            tonic::Code::PermissionDenied,
            "DENIED",
            message,
        ))
    }

    /// Frees a name for other teams. Until a repository's data is moved aside,
    /// [`ResourcesApi::check_leftover`] protects it.
    async fn release(
        &self,
        caller: &ApiCaller,
        id: Option<String>,
        kind: RetainedKind,
        name: String,
        deletes_copies: bool,
    ) -> Result<(), Status> {
        caller.may(AccessVerb::Manage, None)?;
        scoped::check_scoped(&name)
            .map_err(|why| status::invalid_field("name", why.to_string()))?;
        let view = self.farm.read().await?;
        let scoped_kind = match kind {
            RetainedKind::Repository => ScopedKind::HostedRepository,
            RetainedKind::Image => ScopedKind::Image,
            RetainedKind::Fleet => ScopedKind::Fleet,
        };
        let name = caller.qualify(&view, scoped_kind, &name);
        let key = view.key_in_url(ScopedKind::HostedRepository, &name);
        let is_folder = kind == RetainedKind::Repository && !view.hosts_repositories();
        if is_folder {
            self.farm.git_folder().check().await?;
        }
        let mut versions = view.versions().keys();
        let keep_copies = kind == RetainedKind::Image
            && !deletes_copies
            && view.has(Feature::VersionExpiry)
            && versions.any(|version| view.may_have_copies(version));
        let command = Command::ReleaseName {
            kind,
            name,
            keep_copies,
        };
        let write_result = self.write(caller, id, command).await?;
        // A repeated request must not move the repository of the name's next owner.
        let is_free = self.farm.read().await?.owner_of_hosted(&key).is_none();
        if is_folder && is_free {
            let folder = self.git_dir.clone();
            let moving = move || git::folder::set_aside(&folder, &key, write_result.seq);
            let moved = self
                .farm
                .git_folder()
                .run(&self.tasks, "release-repository", moving)
                .await?;
            moved.map_err(|err| status::internal_error(&err))?;
        }
        Ok(())
    }
}

fn read_retained_kind(text: &str) -> Option<RetainedKind> {
    match text.to_ascii_lowercase().as_str() {
        "hostedrepository" => Some(RetainedKind::Repository),
        "image" => Some(RetainedKind::Image),
        "deletedfleet" => Some(RetainedKind::Fleet),
        _ => None,
    }
}

/// Notes on the parts of a change that do not take effect immediately.
fn delayed_effect_notes(view: &Ledger, desired_resource: &Resource) -> Vec<String> {
    let desired_resource = match desired_resource {
        Resource::Fleet(fleet) => fleet,
        Resource::Team(team) => return placement_note(view, team).into_iter().collect(),
        Resource::Repository(_) => return Vec::new(),
    };
    let fleet = view.fleets().get(&desired_resource.name);
    // Changed settings bring the other keys with them, and have their own note.
    let has_rollout = view.fleet_with_new_settings(desired_resource).is_some();
    let later = fleet
        .filter(|_| !has_rollout)
        .and_then(|fleet| view.deferred_changes(fleet, desired_resource));
    let older =
        |gate: &RolloutGate| matches!(gate, RolloutGate::Approval(approval) if !approval.by_others);
    let lenient = fleet.filter(|fleet| fleet.gates.iter().any(older));
    let lenient = lenient.map(|fleet| {
        format!(
            "Requesters can approve their own rollouts to fleet {}, because the pipeline that \
             last deployed to it allows self-approval. This will no longer be allowed after the \
             pipeline's next run unless you set `allowRequester: true`.",
            fleet.spec.name
        )
    });
    let is_open = desired_resource.workers.is_some()
        && view
            .reservation(&desired_resource.name.external())
            .is_none();
    let open = (is_open && view.teams().len() > 1).then(|| {
        let (name, team) = (&desired_resource.name, &desired_resource.team);
        format!(
            "The VMs of fleet {name} run tasks for all teams, and the operators of team {team} \
             choose their image. To reserve them for that team: oast operator worker reserve \
             {name} {team}"
        )
    });
    let missing = missing_predecessor(view, desired_resource)
        .map(|condition| format!("Fleet {} {condition}.", desired_resource.name));
    later
        .into_iter()
        .chain(lenient)
        .chain(open)
        .chain(missing)
        .chain(first_rollout_note(view, desired_resource))
        .chain(command_note(view, desired_resource))
        .chain(source_notes(view, desired_resource))
        .collect()
}

/// Says what follows for a fleet whose `after` names none.
fn missing_predecessor(view: &Ledger, spec: &resource::FleetSpec) -> Option<String> {
    let after = spec.rollout.as_ref()?.after.as_ref()?;
    view.preceding_fleet(spec).is_none().then(|| {
        format!(
            "will not accept new versions until fleet {}, which is listed in `after`, exists in \
             the same team",
            after.fleet
        )
    })
}

/// Tells a fleet without a version how to get the one that its channel already has.
fn first_rollout_note(view: &Ledger, desired_spec: &resource::FleetSpec) -> Option<String> {
    let (name, image) = (&desired_spec.name, &desired_spec.channel.image);
    let fleet = view.fleets().get(name);
    let has_one = fleet.is_some_and(|fleet| fleet.target.is_some() || fleet.requested.is_some());
    // After a restore, the instances may have a later version than the channel.
    let is_kept = fleet.is_some_and(|fleet| fleet.restore.is_some())
        || view.farm().unknown_fleets.contains_key(name);
    // Such a fleet gets its versions by promotion.
    let follows = (desired_spec.rollout.as_ref()).is_some_and(|policy| policy.after.is_some());
    if has_one || is_kept || follows {
        return None;
    }
    let record = view.images().get(image);
    let record = record.filter(|record| record.team == desired_spec.team)?;
    // The note on its failed rollout says how to try that again.
    if fleet.is_some_and(|fleet| fleet.last.is_some()) {
        return None;
    }
    let number = record.channels.get(&desired_spec.channel.channel)?;
    Some(format!(
        "Fleet {name} has no version yet. To roll out its channel's version: oast rollout start {name} {image}:{number}"
    ))
}

/// Warns a fleet that joins the pool of another one of its team, as after a new name in its file.
fn shared_pool_note(view: &Ledger, desired_resource: &Resource) -> Option<String> {
    let Resource::Fleet(desired_spec) = desired_resource else {
        return None;
    };
    let pool = desired_spec.azure.as_ref()?.pool.as_ref()?;
    let has_pool = |fleet: &resource::FleetSpec| {
        let own = fleet.azure.as_ref().and_then(|azure| azure.pool.as_ref());
        fleet.team == desired_spec.team && own.is_some_and(|own| own.eq_ignore_ascii_case(pool))
    };
    let (name, fleets) = (&desired_spec.name, view.fleets());
    if fleets
        .get(name)
        .is_some_and(|stored| has_pool(&stored.spec))
    {
        return None;
    }
    let (other, _) = fleets.iter().find(|(_, other)| has_pool(&other.spec))?;
    Some(format!(
        "Fleet {other} has the same `azure.pool`, so it will share its requests with {name}. It \
         keeps running and keeps its secrets until you delete it."
    ))
}

/// Names a hook or job that the fleet's current version cannot run. A later version may have it.
fn command_note(view: &Ledger, desired_spec: &resource::FleetSpec) -> Option<String> {
    let fleet = view.fleets().get(&desired_spec.name)?;
    let problem = view.missing_command(desired_spec, &fleet.target.as_ref()?.version)?;
    Some(format!(
        "{problem}. The fleet will reject new versions that do not define that command."
    ))
}

/// Explains the default of `sources.repositories`, and names listed Repositories that do not exist.
fn source_notes(view: &Ledger, fleet: &resource::FleetSpec) -> Vec<String> {
    let policy = fleet.rollout.as_ref();
    let Some(sources) = policy.and_then(|policy| policy.sources.as_ref()) else {
        return Vec::new();
    };
    let (name, team, image) = (&fleet.name, &fleet.team, &fleet.channel.image);
    if sources.repositories.is_empty() {
        let accepted = match view.accepted_repositories(fleet, sources).first() {
            Some(home) => format!("repository {home}, which first published"),
            None => "the first repository that publishes".to_owned(),
        };
        return vec![format!(
            "Fleet {name} accepts only commits from {accepted} image {image}. To change this, set \
             `sources.repositories`."
        )];
    }
    let missing = sources.repositories.iter().filter(|repository| {
        let key = view.key_for(ScopedKind::Repository, team, repository.as_str());
        view.owner_of(ScopedKind::Repository, &key) != Some(team)
    });
    let notes = missing.map(|repository| {
        format!(
            "Team {team} has no repository {repository}, which is listed in the `sources` of \
             fleet {name}."
        )
    });
    notes.collect()
}

/// Warns of the fleets that accept no version once the named fleet is deleted.
pub(super) fn follower_warnings(view: &Ledger, caller: &ApiCaller, name: &str) -> Vec<String> {
    let Ok(key) = view.resolve_name(ScopedKind::Fleet, &caller.principal, None, name) else {
        return Vec::new();
    };
    let warnings = view.following_fleets(&key).into_iter().map(|fleet| {
        format!(
            "fleet `{}` cannot accept new versions because its `after` refers to fleet `{key}`: \
             change its policy, or create that fleet again",
            fleet.spec.name
        )
    });
    warnings.collect()
}

/// Parses exactly one resource, or returns all of the document's problems.
pub(super) fn parse_one_resource(document: &str) -> Result<Resource, Status> {
    let checked = resource::parse_resources(DOCUMENT, document).into_result();
    let resources = checked.map_err(|problems| {
        let violations = problems.iter().map(|problem| {
            let mut text = problem.to_string();
            if let Some(hint) = &problem.hint {
                text.push_str("; ");
                text.push_str(hint);
            }
            FieldViolation::new(problem.path.clone(), text)
        });
        let violations: Vec<_> = violations.collect();
        let lines: Vec<_> = problems.iter().map(ToString::to_string).collect();
        status::invalid_fields(lines.join("\n"), violations)
    })?;
    match <[Resource; 1]>::try_from(resources) {
        Ok([resource]) => Ok(resource),
        Err(several) => {
            let message = format!("expected one resource, found {}", several.len());
            Err(status::invalid_field("document", message))
        }
    }
}

/// Resolves a secret for a caller who manages the team's secrets.
fn authorize_secret(
    caller: &ApiCaller,
    team: &str,
    name: &str,
) -> Result<(TeamName, SecretName), Status> {
    let (team, name) = (
        parse_required_field("team", team)?,
        parse_required_field("name", name)?,
    );
    caller.aim_at("secret", &name, &team);
    caller.may(AccessVerb::Manage, Some(&team))?;
    Ok((team, name))
}

/// Patterns of branches, validated as in a repository.
fn read_branches(patterns: Vec<String>) -> Result<Vec<String>, Status> {
    let mut read = Vec::new();
    for text in &patterns {
        let branch_patterns = rules::expand_glob(text, PatternSubject::Branches);
        read.extend(
            branch_patterns
                .map_err(|why| status::invalid_field("branches", format!("`{text}` {why}")))?,
        );
    }
    Ok(read)
}

/// Checks that each pipeline is written as `NAME` or `REPOSITORY/NAME`, and removes the team from
/// `TEAM/REPOSITORY/NAME`.
fn read_pipelines(
    team: &TeamName,
    mut pipelines: v1::SecretPipelines,
) -> Result<Vec<String>, Status> {
    for text in &mut pipelines.names {
        if let (Some(prefix), rest) = scoped::split_team(text)
            && prefix == team.as_str()
            && rest.contains('/')
        {
            *text = rest.to_owned();
        }
        if let Err(why) = text.splitn(2, '/').try_for_each(oast_model::names::check) {
            let message = format!("`{text}` is neither NAME nor REPOSITORY/NAME: {why}");
            return Err(status::invalid_field("pipelines", message));
        }
    }
    Ok(pipelines.names)
}

pub(super) fn read_kind(text: &str) -> Result<ResourceKind, Status> {
    let kinds = [
        ResourceKind::Fleet,
        ResourceKind::Repository,
        ResourceKind::Team,
    ];
    let resource_kind = kinds
        .into_iter()
        .find(|kind| kind.as_str().eq_ignore_ascii_case(text));
    resource_kind
        .ok_or_else(|| status::invalid_field("kind", "the kind must be Fleet, Repository or Team"))
}

fn find_stored_resource(
    ledger: &Ledger,
    kind: ResourceKind,
    name: &str,
) -> Option<(Resource, u64)> {
    match kind {
        ResourceKind::Team => {
            let team = ledger.teams().get(name)?;
            Some((Resource::Team(team.spec.clone()), team.revision))
        }
        ResourceKind::Repository => {
            let repository = ledger.repositories().get(name)?;
            let resource = Resource::Repository(repository.spec.clone());
            Some((resource, repository.revision))
        }
        ResourceKind::Fleet => {
            let fleet = ledger.fleets().get(name)?;
            Some((Resource::Fleet(fleet.spec.clone()), fleet.revision))
        }
    }
}

/// All resources, in an order in which they can be applied: teams first.
fn visible_resources(ledger: &Ledger, caller: &ApiCaller) -> Vec<(Resource, u64)> {
    let teams = ledger.teams().iter();
    let teams = teams.filter(|(name, _)| caller.can_view(name));
    let teams = teams.map(|(_, team)| (Resource::Team(team.spec.clone()), team.revision));
    let repositories = ledger.repositories().iter();
    let repositories = repositories.filter(|(_, one)| caller.can_view(&one.spec.team));
    let repositories = repositories.map(|(_, repository)| {
        let resource = Resource::Repository(repository.spec.clone());
        (resource, repository.revision)
    });
    let fleets = ledger.fleets().iter();
    let fleets = fleets.filter(|(_, fleet)| caller.can_view(&fleet.spec.team));
    let fleets = fleets.map(|(_, fleet)| (Resource::Fleet(fleet.spec.clone()), fleet.revision));
    teams.chain(repositories).chain(fleets).collect()
}

fn field_change_to_proto(change: resource::FieldChange) -> v1::FieldChange {
    // An empty field means that there is no value, and a setting may be empty.
    let is_setting = change.path.starts_with("spec.settings.");
    let format_value = |value: Option<Value>| match value {
        Some(Value::String(text)) if is_setting && text.is_empty() => "\"\"".to_owned(),
        other => json_to_text(other),
    };
    v1::FieldChange {
        path: change.path,
        before: format_value(change.before),
        after: format_value(change.after),
    }
}

fn json_to_text(value: Option<Value>) -> String {
    match value {
        None => String::new(),
        Some(Value::String(text)) => text,
        Some(other) => other.to_string(),
    }
}

fn vault_sync(vault: &str, status: &VaultStatus) -> v1::KeyVaultSync {
    let skipped = status.skipped.iter();
    v1::KeyVaultSync {
        vault: vault.to_owned(),
        synced_at_ms: status.synced_at.unwrap_or_default().as_millis(),
        error: status.error.clone().unwrap_or_default(),
        skipped: skipped
            .map(|(name, why)| format!("{name}: {why}"))
            .collect(),
        skipped_count: status.skipped_count,
    }
}

fn secret_to_proto(
    secrets: &SecretStore,
    ledger: &Ledger,
    team: &TeamName,
    name: &SecretName,
) -> Option<v1::Secret> {
    let record = ledger.secrets().get(&(team.clone(), name.clone()))?;
    Some(v1::Secret {
        team: team.to_string(),
        name: name.to_string(),
        version: record.version,
        set_at_ms: record.set_at.as_millis(),
        set_by: record.set_by.clone(),
        branches: record.branches.clone(),
        pipelines: record.pipelines.clone(),
        pull_requests: record.pull_requests,
        expires_at_ms: record.expires_at.unwrap_or_default().as_millis(),
        problem: secrets
            .problem_with(ledger, team, name)
            .unwrap_or_default()
            .to_owned(),
        repository: ledger
            .repository_with(team, name)
            .map(|repository| repository.name.to_string())
            .unwrap_or_default(),
        notification_rule: ledger
            .rule_with(team, name)
            .map(|rule| rule.name.clone())
            .unwrap_or_default(),
        ..v1::Secret::default()
    })
}
