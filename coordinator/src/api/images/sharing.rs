//! Shared images: the grants, what other teams see of an image, and which fleets use it.
//!
//! Another team's image is always `OWNER/NAME`, so sharing never changes what a bare name means.

use std::collections::{BTreeMap, BTreeSet};

use oast_ledger::state::{
    AudienceChange, Command, FleetRecord, ImageAudience, ImageRecord, ImageVersion, Ledger,
    ScopedKind, UsageState,
};
use oast_model::cleanup::copy_name;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::names::{ChannelName, ImageName, TeamName};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::{Code, Status};

use super::service;
use crate::api::auth::ApiCaller;
use crate::api::runs::service::{parse_required_field, request_id};
use crate::api::{ImagesApi, convert, status};

/// Maximum number of teams in one request.
const TEAMS_MAX: usize = 1_000;

impl ApiCaller {
    /// Whether the caller reads an image only because it is shared.
    pub(crate) fn is_guest_of(&self, image: &ImageRecord) -> bool {
        !self.can_view(&image.team) && image.is_readable_by(&self.principal)
    }

    /// A version's name for this caller.
    pub(crate) fn name_of_version(&self, version: &ImageVersion) -> VersionRef {
        match self.can_view(&version.team) {
            true => version.version.clone(),
            false => version.shared_name(),
        }
    }

    /// A fleet's name for this caller.
    pub(super) fn name_of_fleet(&self, fleet: &FleetRecord) -> String {
        match self.can_view(&fleet.spec.team) {
            true => fleet.spec.name.to_string(),
            false => fleet.spec.name.qualified(&fleet.spec.team).to_string(),
        }
    }
}

/// Whether a fleet's recorded stable version uses an image, whose owner may therefore know of the fleet.
pub(super) fn has_used(view: &Ledger, fleet: &FleetRecord, image: &ImageRecord) -> bool {
    let good = fleet.good.as_ref();
    good.is_some_and(|good| !view.image_usage(image, fleet, good).is_empty())
}

/// The other team's image in `OWNER/NAME`, with any version or channel, if the caller may read it.
fn shared_image<'l>(view: &'l Ledger, text: &str, caller: &ApiCaller) -> Option<&'l ImageRecord> {
    let name: ImageName = text.split([':', '@']).next()?.parse().ok()?;
    let image = view.image_by_shared_name(&name);
    image.filter(|image| caller.is_guest_of(image))
}

/// Like [`service::resolve_image_version`], but also finds the versions that other teams share with the caller.
pub(crate) fn find_readable<'l>(
    view: &'l Ledger,
    text: &str,
    caller: &ApiCaller,
) -> Result<&'l ImageVersion, Status> {
    let Some(image) = shared_image(view, text, caller) else {
        return service::resolve_image_version(view, text, caller);
    };
    let number = match text.split_once('@') {
        Some((_, channel)) => {
            let channel: ChannelName = parse_required_field("version", channel)?;
            image.channels.get(&channel).copied()
        }
        None if text.contains(':') => {
            Some(parse_required_field::<VersionRef>("version", text)?.number)
        }
        None => Some(image.newest),
    };
    let version = number.and_then(|number| {
        let image = image.name.clone();
        view.versions().get(&VersionRef { image, number })
    });
    version.ok_or_else(|| status::not_found("image version", text))
}

/// Refuses a call that only an image's owner may make, if the caller knows the image because it is
/// shared. For all others, the image does not exist.
pub(super) fn refuse_guest(view: &Ledger, text: &str, caller: &ApiCaller) -> Result<(), Status> {
    let Some(image) = shared_image(view, text, caller) else {
        return Ok(());
    };
    caller.aim_at("image", &image.name, &image.team);
    let message = format!(
        "image `{}` is shared read-only: other teams can list, inspect and export it, and use it \
         in `from` and `copy`; for anything else, contact team `{}`",
        image.shared_name(),
        image.team
    );
    Err(status::with_reason(
        Code::PermissionDenied,
        "DENIED",
        message,
    ))
}

/// Converts an image and some of its versions to what the caller may see.
pub(super) fn visible_image<'l>(
    view: &Ledger,
    caller: &ApiCaller,
    image: &ImageRecord,
    versions: impl Iterator<Item = &'l ImageVersion>,
) -> v1::Image {
    let versions = versions.map(|version| visible_version(view, caller, version));
    let mut message = convert::image_to_proto(image, view.versions_of(image).count(), versions);
    if caller.can_view(&image.team) {
        message.shared_with_all = image.audience.all;
        message.shared_with = team_names(&image.audience);
    } else {
        message.name = image.shared_name().to_string();
        message.read_only = true;
    }
    message
}

/// Converts a version, without its packages, to what the caller may see.
pub(crate) fn visible_version(
    view: &Ledger,
    caller: &ApiCaller,
    version: &ImageVersion,
) -> v1::ImageVersion {
    let full = convert::version_to_proto(version, view.images().get(&version.version.image));
    let ancestry = version.image.ancestry.iter();
    let parents = ancestry.flat_map(|ancestry| ancestry.parents());
    let parents = parents.filter_map(|parent| {
        let image = view.images().get(&parent.image)?;
        let parent = view.versions().get(parent)?;
        let is_readable = image.is_readable_by(&caller.principal);
        is_readable.then(|| caller.name_of_version(parent).to_string())
    });
    let parents = parents.collect();
    if caller.can_view(&version.team) {
        let has_copy = view.has(Feature::VersionExpiry) && view.deletes_copies_of(&version.version);
        let deletable_copy = match has_copy {
            true => copy_name(version.run),
            false => String::new(),
        };
        return v1::ImageVersion {
            parents,
            deletable_copy,
            ..full
        };
    }
    // A field that is added later stays private until it is listed here.
    v1::ImageVersion {
        version: version.shared_name().to_string(),
        parents,
        revoked: full.revoked.map(|revoked| v1::Revocation {
            by: format!("team {}", version.team),
            ..revoked
        }),
        team: full.team,
        base: full.base,
        arch: full.arch,
        digest: full.digest,
        disk_size: full.disk_size,
        layers: full.layers,
        package_count: full.package_count,
        published_at_ms: full.published_at_ms,
        channels: full.channels,
        bills: full.bills,
        read_only: true,
        ..v1::ImageVersion::default()
    }
}

fn team_names(audience: &ImageAudience) -> Vec<String> {
    audience.teams.iter().map(ToString::to_string).collect()
}

/// One of the caller's own images.
fn find_own<'l>(
    view: &'l Ledger,
    text: &str,
    caller: &ApiCaller,
) -> Result<&'l ImageRecord, Status> {
    let name: ImageName = parse_required_field("image", text)?;
    refuse_guest(view, text, caller)?;
    let key = caller.key_of(view, ScopedKind::Image, None, &name)?;
    let image = view.images().get(&key);
    let image = image.filter(|image| caller.finds("image", &name, &image.team));
    image.ok_or_else(|| status::not_found("image", &name))
}

fn requested_change(request: &v1::ShareImageRequest) -> Result<AudienceChange, Status> {
    if request.teams.len() > TEAMS_MAX {
        let message = format!("specify at most {TEAMS_MAX} teams, or share with all teams");
        return Err(status::invalid_field("teams", message));
    }
    let teams = request
        .teams
        .iter()
        .map(|team| parse_required_field("teams", team));
    let teams: BTreeSet<TeamName> = teams.collect::<Result<_, Status>>()?;
    let audience = ImageAudience {
        all: request.all,
        teams,
    };
    match (request.withdraw, audience.is_empty()) {
        (false, false) => Ok(AudienceChange::Grant(audience)),
        (false, true) => Err(status::invalid_field(
            "teams",
            "specify a team, or set `all`",
        )),
        (true, false) => Ok(AudienceChange::Withdraw(audience)),
        (true, true) => Ok(AudienceChange::Clear),
    }
}

impl ImagesApi {
    /// Adds or ends grants.
    pub(super) async fn change_audience(
        &self,
        caller: &ApiCaller,
        request: &v1::ShareImageRequest,
    ) -> Result<v1::ImageSharing, Status> {
        let id = request_id(&request.request_id)?;
        let change = requested_change(request)?;
        let view = self.farm.read().await?;
        let image = find_own(&view, &request.image, caller)?;
        // The ledger checks this too, but only once the cluster version allows the command.
        caller.may(AccessVerb::Manage, Some(&image.team))?;
        let (key, name) = (image.name.clone(), image.shared_name());
        let image = key.clone();
        self.write(caller, id, Command::ShareImage { image, change })
            .await?;
        let view = self.farm.read().await?;
        let audience = view.images().get(&key).map(|image| image.audience.clone());
        let audience = audience.unwrap_or_default();
        Ok(v1::ImageSharing {
            image: name.to_string(),
            all: audience.all,
            teams: team_names(&audience),
        })
    }

    /// The fleets that run an image or build on it. Only the leader knows what instances run.
    pub(super) async fn usage_on_leader(
        &self,
        caller: &ApiCaller,
        request: &v1::GetImageUsageRequest,
    ) -> Result<v1::ImageUsage, Status> {
        let view = self.farm.read().await?;
        let _: ImageName = parse_required_field("image", &request.image)?;
        let (image, name) = match shared_image(&view, &request.image, caller) {
            Some(image) => (image, image.shared_name()),
            None => {
                let image = find_own(&view, &request.image, caller)?;
                (image, image.name.clone())
            }
        };
        let (mut fleets, mut unseen) = (Vec::new(), Vec::new());
        for (_, fleet) in view.fleets().iter() {
            if !caller.can_view(&image.team) && !caller.can_view(&fleet.spec.team) {
                continue;
            }
            let (counts, observed) = self.instances_by_version(fleet);
            let is_unknown = counts.keys().any(|it| !view.versions().contains(it))
                || (fleet.restore.is_some() && !observed && fleet.total() > 0);
            if is_unknown && (caller.can_view(&fleet.spec.team) || has_used(&view, fleet, image)) {
                unseen.push(caller.name_of_fleet(fleet));
            }
            let mut used: BTreeMap<u32, (UsageState, u32)> = BTreeMap::new();
            for (version, count) in counts {
                for (number, state) in view.image_usage(image, fleet, &version) {
                    let (worst, instances) = used.entry(number).or_insert((state, 0));
                    *worst = state.max(*worst);
                    *instances += count;
                }
            }
            for (number, (state, instances)) in used {
                fleets.push(v1::ImageUser {
                    fleet: caller.name_of_fleet(fleet),
                    team: fleet.spec.team.to_string(),
                    version: format!("{name}:{number}"),
                    state: state.as_str().to_owned(),
                    instances,
                    observed,
                });
            }
        }
        Ok(v1::ImageUsage {
            image: name.to_string(),
            fleets,
            unseen,
        })
    }

    /// How many instances of a fleet run each version, and whether it is observed. Its stable
    /// version is listed too, unless that is from a restored backup and the instances tell more.
    fn instances_by_version(&self, fleet: &FleetRecord) -> (BTreeMap<VersionRef, u32>, bool) {
        let observation = self.live_state.observation(&fleet.spec.name);
        let observation = observation.filter(|observation| observation.error.is_none());
        let good = fleet.presumed_good(observation.is_some());
        let good = good.map(|good| (good.clone(), 0));
        let mut counts: BTreeMap<VersionRef, u32> = good.into_iter().collect();
        let instances = observation
            .iter()
            .flat_map(|observation| &observation.instances);
        for version in instances.flat_map(|instance| &instance.version) {
            *counts.entry(version.clone()).or_default() += 1;
        }
        (counts, observation.is_some())
    }
}
