//! Channels, revocation and deletion of versions, and the instances that run each version.

use std::collections::BTreeSet;

use oast_ledger::state::{Command, CommandReply, FleetRecord, Ledger, ScopedKind};
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::names::{ChannelName, FleetName, ImageName};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::{Code, Status};

use super::{expiry, service, sharing};
use crate::api::auth::ApiCaller;
use crate::api::runs::service::{
    parse_required_field, request_id, request_id_reused, validate_reason,
};
use crate::api::{ImagesApi, status};

impl ImagesApi {
    /// Points a channel to a version.
    pub(super) async fn point_channel(
        &self,
        caller: &ApiCaller,
        request: v1::MoveChannelRequest,
    ) -> Result<v1::MoveChannelResponse, Status> {
        let id = request_id(&request.request_id)?;
        let image: ImageName = parse_required_field("image", &request.image)?;
        let channel: ChannelName = parse_required_field("channel", &request.channel)?;
        let view = self.farm.read().await?;
        sharing::refuse_guest(&view, &request.image, caller)?;
        let image = caller.key_of(&view, ScopedKind::Image, None, &image)?;
        if request.ask_first
            && let Some(question) = crossed_hooks(&view, caller, &image, &channel, request.number)
        {
            return Ok(question);
        }
        let command = Command::MoveChannel {
            image: image.clone(),
            channel: channel.clone(),
            number: Some(request.number).filter(|number| *number > 0),
            pinned: request.pinned,
        };
        match self.write(caller, id, command).await?.answer {
            CommandReply::Moved { version, fleets } => Ok(v1::MoveChannelResponse {
                needs_confirmation: false,
                warnings: view.rejection_warnings(&version, None),
                version: version.to_string(),
                fleets,
            }),
            CommandReply::Unchanged => {
                let view = self.farm.read().await?;
                let text = format!("{image}@{channel}");
                let version = &service::resolve_image_version(&view, &text, caller)?.version;
                Ok(v1::MoveChannelResponse {
                    needs_confirmation: false,
                    warnings: view.rejection_warnings(version, None),
                    version: version.to_string(),
                    fleets: Vec::new(),
                })
            }
            _ => Err(request_id_reused()),
        }
    }

    /// Revokes or restores a version.
    pub(super) async fn revoke_image(
        &self,
        caller: &ApiCaller,
        request: v1::RevokeVersionRequest,
    ) -> Result<v1::RevokeVersionResponse, Status> {
        let id = request_id(&request.request_id)?;
        let reason = validate_reason(request.reason)?;
        if !request.restore && reason.trim().is_empty() {
            let why = "specify a reason for the revocation";
            return Err(status::invalid_field("reason", why));
        }
        let view = self.farm.read().await?;
        let version = service::resolve_image_version(&view, &request.version, caller)?
            .version
            .clone();
        let command = Command::RevokeVersion {
            version: version.clone(),
            reason: (!request.restore).then_some(reason),
        };
        let versions = match self.write(caller, id, command).await?.answer {
            CommandReply::Revoked { versions, .. } => versions,
            CommandReply::Done | CommandReply::Unchanged => Vec::new(),
            _ => return Err(request_id_reused()),
        };
        let view = self.farm.read().await?;
        let (fleets, unseen) = match request.restore {
            true => Default::default(),
            false => self.fleets_built_on(&view, &version, caller),
        };
        let (mut visible, mut other_teams) = (Vec::new(), BTreeSet::new());
        for record in versions.iter().filter_map(|hit| view.versions().get(hit)) {
            if caller.can_view(&record.team) {
                visible.push(record.version.to_string());
            } else if view.has(Feature::SharedImages) {
                other_teams.insert(record.team.to_string());
            }
        }
        Ok(v1::RevokeVersionResponse {
            versions: visible,
            fleets,
            other_teams: other_teams.into_iter().collect(),
            unseen,
        })
    }

    /// Finds the instances that run a version or one derived from it. Only the leader has instance
    /// state.
    pub(super) async fn find_instances_on_leader(
        &self,
        caller: &ApiCaller,
        request: &v1::FindInstancesRequest,
    ) -> Result<v1::FindInstancesResponse, Status> {
        let view = self.farm.read().await?;
        let version = &sharing::find_readable(&view, &request.version, caller)?.version;
        let (fleets, unseen) = self.fleets_built_on(&view, version, caller);
        Ok(v1::FindInstancesResponse {
            fleets,
            unseen,
            ..v1::FindInstancesResponse::default()
        })
    }

    /// Deletes an unused version.
    pub(super) async fn delete_image(
        &self,
        caller: &ApiCaller,
        request: v1::DeleteVersionRequest,
    ) -> Result<v1::DeleteVersionResponse, Status> {
        let id = request_id(&request.request_id)?;
        let view = self.farm.read().await?;
        let version = match service::resolve_image_version(&view, &request.version, caller) {
            Ok(record) => record.version.clone(),
            Err(missing) if !request.keep_copies => return Err(missing),
            Err(missing) => expiry::find_removal(&view, caller, &request.version).ok_or(missing)?,
        };
        // Deployments made outside the farm appear in no record.
        let (running, _) =
            self.fleets_running(&view, std::slice::from_ref(&version), caller, false);
        if let Some(fleet) = running.iter().find(|fleet| !fleet.instances.is_empty()) {
            let message = format!(
                "{version} cannot be deleted: fleet `{}` is running it",
                fleet.fleet
            );
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "WRONG_STATE",
                message,
            ));
        }
        let can_delete = view.has(Feature::VersionExpiry);
        let is_spared = !request.delete_copies || !view.deletes_copies_of(&version);
        let keep_copies = request.keep_copies || (is_spared && view.may_have_copies(&version));
        let copies = match can_delete && !keep_copies {
            false => "kept",
            true if view.may_have_copies(&version) => "deleting",
            true => "none",
        };
        let refers = |fleet: &&FleetName| {
            let observation = self.live_state.observation(fleet);
            observation.is_some_and(|observation| observation.other_versions.contains(&version))
        };
        if copies == "deleting"
            && let Some(fleet) = view.fleets().keys().find(refers)
        {
            let message = format!(
                "{version} cannot be deleted: a scale set in fleet `{fleet}` needs its gallery \
                 copy; roll out another version there, or pass --keep-copies"
            );
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "WRONG_STATE",
                message,
            ));
        }
        let command = Command::DeleteVersion {
            version,
            keep_copies: can_delete && keep_copies,
        };
        self.write(caller, id, command).await?;
        Ok(v1::DeleteVersionResponse {
            copies: copies.to_owned(),
        })
    }

    /// Deletes a channel that no fleet follows.
    pub(super) async fn remove_channel(
        &self,
        caller: &ApiCaller,
        request: v1::DeleteChannelRequest,
    ) -> Result<v1::DeleteChannelResponse, Status> {
        let id = request_id(&request.request_id)?;
        let image: ImageName = parse_required_field("image", &request.image)?;
        let channel: ChannelName = parse_required_field("channel", &request.channel)?;
        let view = self.farm.read().await?;
        sharing::refuse_guest(&view, &request.image, caller)?;
        let image = caller.key_of(&view, ScopedKind::Image, None, &image)?;
        // The ledger checks this too, but only once the cluster version allows the command.
        if let Some(team) = view.owner_of(ScopedKind::Image, image.as_str()) {
            if !caller.finds("image", &image, team) {
                return Err(status::not_found("image", image));
            }
            caller.may(AccessVerb::Manage, Some(team))?;
        }
        let command = Command::DeleteChannel { image, channel };
        self.write(caller, id, command).await?;
        Ok(v1::DeleteChannelResponse {})
    }

    /// Fleets that run a version or one derived from it, and unobserved fleets. The version's owner
    /// also gets those of other teams.
    fn fleets_built_on(
        &self,
        view: &Ledger,
        version: &VersionRef,
        caller: &ApiCaller,
    ) -> (Vec<v1::AffectedFleet>, Vec<String>) {
        let record = view.versions().get(version);
        let is_owner = record.is_some_and(|record| caller.can_view(&record.team));
        let with_other_teams = is_owner && view.has(Feature::SharedImages);
        self.fleets_running(view, &view.descendants(version), caller, with_other_teams)
    }

    /// Fleets that run one of the versions according to observations or records, and those for
    /// which that is unknown.
    fn fleets_running(
        &self,
        view: &Ledger,
        versions: &[VersionRef],
        caller: &ApiCaller,
        with_other_teams: bool,
    ) -> (Vec<v1::AffectedFleet>, Vec<String>) {
        let mut affected = Vec::new();
        let mut unseen = Vec::new();
        for (name, fleet) in view.fleets().iter() {
            let is_visible = caller.can_view(&fleet.spec.team);
            if !is_visible && !with_other_teams {
                continue;
            }
            let observation = self.live_state.observation(name);
            let observation = observation.filter(|observation| observation.error.is_none());
            let good = fleet.presumed_good(observation.is_some());
            let is_stable = good.is_some_and(|good| versions.contains(good));
            let is_unobserved = observation.is_none() && fleet.total() > 0;
            let instances = observation
                .map(|observation| [observation.instances, observation.undeclared].concat())
                .unwrap_or_default();
            // A version that a restore has lost may be built on any other.
            let mut running = instances.iter().flat_map(|instance| &instance.version);
            let has_lost_version = running.any(|version| view.versions().get(version).is_none());
            let is_known_to_owner = |version: &VersionRef| {
                view.images().get(&version.image).is_some_and(|image| {
                    caller.can_view(&image.team) && sharing::has_used(view, fleet, image)
                })
            };
            let is_in_doubt = has_lost_version || fleet.restore.is_some();
            if (is_unobserved || has_lost_version)
                && (is_visible
                    || is_stable
                    || (is_in_doubt && versions.iter().any(is_known_to_owner)))
            {
                unseen.push(caller.name_of_fleet(fleet));
            }
            let runs = instances.iter().filter(|instance| {
                let version = instance.version.as_ref();
                version.is_some_and(|version| versions.contains(version))
            });
            let runs: Vec<String> = runs.map(|instance| instance.name.to_string()).collect();
            if runs.is_empty() && !is_stable {
                continue;
            }
            affected.push(v1::AffectedFleet {
                fleet: caller.name_of_fleet(fleet),
                instances: runs,
                back_to: rollback_target(view, fleet, versions)
                    .filter(|_| is_visible)
                    .map(|version| version.to_string())
                    .unwrap_or_default(),
                other_team: match is_visible {
                    true => String::new(),
                    false => fleet.spec.team.to_string(),
                },
            });
        }
        (affected, unseen)
    }
}

/// The newest version that ran successfully on the fleet and is not in `versions`. A restore leaves
/// that unknown.
fn rollback_target<'v>(
    view: &Ledger,
    fleet: &'v FleetRecord,
    versions: &[VersionRef],
) -> Option<&'v VersionRef> {
    if fleet.restore.is_some() {
        return None;
    }
    let well = fleet.well.iter().filter(|well| !well.passed);
    let well = well.map(|well| &well.version);
    let mut candidates = fleet.good.iter().chain(well).chain(&fleet.previous_good);
    candidates.find(|version| {
        let record = view.versions().get(version);
        let usable = record.is_some_and(|record| record.revoked.is_none());
        usable && !versions.contains(version) && !fleet.barred.contains(version)
    })
}

/// The response that names the irreversible hooks which a move would cross, if there are any.
fn crossed_hooks(
    view: &Ledger,
    caller: &ApiCaller,
    image: &ImageName,
    channel: &ChannelName,
    number: u32,
) -> Option<v1::MoveChannelResponse> {
    let record = view
        .images()
        .get(image)
        .filter(|record| caller.can_view(&record.team))?;
    let number = Some(number)
        .filter(|number| *number > 0)
        .or_else(|| record.before.get(channel).copied());
    let number = number.filter(|number| record.channels.get(channel) != Some(number))?;
    let version = VersionRef {
        image: image.clone(),
        number,
    };
    let warnings = view.fleets().iter().filter_map(|(name, fleet)| {
        let followed = &fleet.spec.channel;
        let follows = fleet.spec.team == record.team
            && followed.image == *image
            && followed.channel == *channel;
        let hook = follows.then(|| view.crossed_hook(fleet, &version))??;
        Some(format!("{name}: {}", hook.warning(&version)))
    });
    let warnings: Vec<String> = warnings.collect();
    (!warnings.is_empty()).then(|| v1::MoveChannelResponse {
        version: version.to_string(),
        fleets: Vec::new(),
        warnings,
        needs_confirmation: true,
    })
}
