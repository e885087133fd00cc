//! Deletes unused channels and versions. An image is removed with its last version, which frees its
//! name. Artifacts stay until the store collects them.

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::names::{ChannelName, FleetName, ImageName};
use oast_model::principal::{AccessVerb, Principal};

use super::{ancestry, rescan, revoke_version, unpublish};
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger, Run, ScopedKind,
};

/// Deletes a channel that no fleet follows.
pub(crate) fn delete_channel(
    ledger: &mut Ledger,
    who: &Principal,
    image: &ImageName,
    channel: &ChannelName,
) -> Result<CommandReply, CommandRejection> {
    let not_found = || CommandRejection::NotFound {
        kind: "channel".into(),
        name: format!("{image}@{channel}"),
    };
    let record = ledger.images.get(image).ok_or_else(not_found)?;
    ledger.check_access_to(who, AccessVerb::Manage, &record.team, not_found)?;
    if !record.channels.contains_key(channel) {
        return Err(not_found());
    }
    let follows = |fleet: &FleetRecord| {
        let followed = &fleet.spec.channel;
        fleet.spec.team == record.team && followed.image == *image && followed.channel == *channel
    };
    if let Some((name, _)) = ledger.fleets.iter().find(|(_, fleet)| follows(fleet)) {
        return Err(CommandRejection::WrongState(format!(
            "fleet `{name}` follows {image}@{channel}: change its `channel` or delete it first"
        )));
    }
    let record = ledger.images.get_mut(image).expect("found above");
    record.channels.remove(channel);
    record.before.remove(channel);
    record.pinned.remove(channel);
    Ok(CommandReply::Done)
}

/// Deletes a version that nothing uses.
pub(super) fn delete_version(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    version: &VersionRef,
    keep_copies: bool,
) -> Result<CommandReply, CommandRejection> {
    let image = ledger.images.get(&version.image);
    let mut channels = image.iter().flat_map(|image| &image.channels);
    let channel = channels.find(|(_, number)| **number == version.number);
    let channel = channel.map(|(channel, _)| {
        let image = &version.image;
        format!("channel `{channel}` points to it; move it, or run `oast image delete {image}@{channel}`")
    });
    if let Some(user) = channel.or_else(|| user_of(ledger, version, |_| true)) {
        return Err(CommandRejection::WrongState(format!(
            "{version} is kept: {user}"
        )));
    }
    if !keep_copies {
        unpublish::queue_copy_deletion(ledger, cx, version);
    }
    remove_version(ledger, version);
    Ok(CommandReply::Done)
}

/// Deletes an image with its channels and versions, if nothing else uses any of them.
pub(crate) fn delete_image(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    image: &ImageName,
    keep_copies: bool,
) -> Result<CommandReply, CommandRejection> {
    let versions = ledger.versions.keys();
    let versions = versions.filter(|version| version.image == *image);
    let versions: Vec<VersionRef> = versions.cloned().collect();
    for version in &versions {
        if let Some(user) = user_of(ledger, version, |child| child.image != *image) {
            return Err(CommandRejection::WrongState(format!(
                "{version} is kept: {user}"
            )));
        }
    }
    // Newest first, so that each still has the parents that its children inherit.
    for version in versions.iter().rev() {
        let is_spared = ledger.has(Feature::StoredDefaults) && !ledger.deletes_copies_of(version);
        if !keep_copies && !is_spared {
            unpublish::queue_copy_deletion(ledger, cx, version);
        }
        remove_version(ledger, version);
    }
    remove_image(ledger, image);
    Ok(CommandReply::Done)
}

/// Describes a fleet, rollout, run or derived version that needs a version. The leader checks running
/// instances, which are not in the ledger.
fn user_of(
    ledger: &Ledger,
    version: &VersionRef,
    is_kept: impl Fn(&VersionRef) -> bool,
) -> Option<String> {
    for (name, fleet) in ledger.fleets.iter() {
        let target = fleet.target.as_ref().map(|target| &target.version);
        let requested = fleet.requested.as_ref().map(|request| &request.version);
        if [target, requested, fleet.good.as_ref()].contains(&Some(version)) {
            return Some(format!("fleet `{name}` runs it or is about to"));
        }
        if ledger.earlier_good_version(fleet).as_ref() == Some(version) {
            return Some(format!("it is the rollback target of fleet `{name}`"));
        }
    }
    for (id, rollout) in ledger.rollouts.iter() {
        let before = rollout.before.values().flatten();
        let mut used = before.chain([&rollout.to]).chain(&rollout.from);
        if used.any(|used| used == version) {
            return Some(format!("rollout {id} needs it"));
        }
    }
    let record = ledger.versions.get(version)?;
    let mut runs = ledger.runs.iter();
    if let Some((id, run)) = runs.find(|(_, run)| run_uses(ledger, run, version)) {
        return Some(match run.team == record.team {
            true => format!("run {id} uses it"),
            false => format!("a run of team `{}` uses it", run.team),
        });
    }
    // A team whose grant has ended cannot keep the owner from deleting.
    let children = ledger.children_of(record).filter(|child| is_kept(child));
    let mut children = children.filter_map(|child| ledger.versions.get(child));
    let child = children.find(|child| {
        ledger.bases_of(child) == [version.clone()] && ledger.may_build_on(&child.team, version)
    })?;
    Some(match child.team == record.team {
        true => format!("{} builds on it", child.version),
        false => format!(
            "an image of team `{}` builds on it; ask that team to delete it, or stop sharing with `oast image unshare {}`",
            child.team, version.image
        ),
    })
}

fn run_uses(ledger: &Ledger, run: &Run, version: &VersionRef) -> bool {
    if let Some(published) = run.version() {
        return published == version;
    }
    ledger.versions_read_by(run).any(|used| used == version)
}

/// Removes a version and every reference to it, because its number is used again if the image's name
/// is.
pub(super) fn remove_version(ledger: &mut Ledger, version: &VersionRef) {
    rescan::discard_task(ledger, version);
    ancestry::reparent_children(ledger, version);
    revoke_version::hand_down(ledger, version);
    if let Some(removed) = ledger.versions.remove(version) {
        ledger.index.mark_unpublished(removed.run);
    }
    let remembers = |fleet: &FleetRecord| {
        fleet.barred.contains(version)
            || fleet.track.knows(version)
            || fleet
                .releases
                .earlier
                .iter()
                .any(|one| one.version == *version)
            || fleet.previous_good.as_ref() == Some(version)
            || fleet.well.iter().any(|well| well.version == *version)
    };
    let fleets = ledger.fleets.iter().filter(|(_, fleet)| remembers(fleet));
    let fleets: Vec<FleetName> = fleets.map(|(name, _)| name.clone()).collect();
    for name in fleets {
        let fleet = ledger.fleets.get_mut(&name).expect("found above");
        fleet.barred.remove(version);
        fleet.track.forget(version);
        fleet.releases.forget(version);
        fleet.well.retain(|well| well.version != *version);
        fleet.previous_good.take_if(|good| good == version);
    }
    if let Some(image) = ledger.images.get_mut(&version.image) {
        image.before.retain(|_, number| *number != version.number);
    }
    if !ledger
        .versions
        .keys()
        .any(|kept| kept.image == version.image)
    {
        remove_image(ledger, &version.image);
    }
}

fn remove_image(ledger: &mut Ledger, name: &ImageName) {
    let Some(team) = ledger.images.get(name).map(|image| image.team.clone()) else {
        return;
    };
    ledger.images.remove(name);
    // Open runs and triggers hold the key, which must not come to mean another team's image.
    let mut pipelines = ledger.runs.iter().flat_map(|(_, run)| &run.pipeline);
    let is_in_run = pipelines.any(|pipeline| {
        let mut inputs = pipeline.bake.images().into_iter();
        pipeline.publish.image == *name || inputs.any(|(image, _)| image == name)
    });
    let mut followed = ledger.crons.iter().flat_map(|(_, state)| state.images());
    let is_followed = followed.any(|base| base.image == *name);
    drop((pipelines, followed));
    // So does a fleet that follows it, and only the record of a move tells that its key is the team's.
    let is_moved_and_followed = ledger.was_moved(ScopedKind::Image, name.as_str())
        && ledger.holder_of(ScopedKind::Image, name.as_str()) == Some(&team);
    if (is_in_run || is_followed || is_moved_and_followed) && ledger.has(Feature::TeamNames) {
        ledger.image_claims.insert(name.clone(), team);
    } else {
        ledger.forget_moves(ScopedKind::Image, name.as_str());
    }
}
