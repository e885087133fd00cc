//! Revokes, restores and deletes image versions.
//!
//! ```text
//! RevokeVersion --> marks the version and all versions made from it; no bake can use one as a base
//!     rollouts to one       roll back, or wait for an operator if there is no good earlier version
//!     fleets that run one   keep serving; `oast image revoke` lists them with rollback candidates
//! ```
//!
//! Only an explicitly revoked version can be restored. That also restores the versions revoked with
//! it, unless another revocation covers them.

use oast_model::bake::BakedImage;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::names::FleetName;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::{EndReason, ReasonCode, UserRemark};

use super::{retire, unpublish};
use crate::state::rollouts::rollout;
use crate::state::runs::run;
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, ImageVersion, Ledger, Revocation, RolloutPhase,
};

fn not_found(version: &VersionRef) -> CommandRejection {
    CommandRejection::NotFound {
        kind: "image version".into(),
        name: version.to_string(),
    }
}

impl Ledger {
    /// A version and the versions that were made from it. Below cluster version 4, those are the
    /// versions of its team that contain its last layer.
    pub fn descendants(&self, version: &VersionRef) -> Vec<VersionRef> {
        if self.has(Feature::RecordedAncestry) {
            return self.recorded_descendants(version).into_iter().collect();
        }
        let version_record = self.versions.get(version);
        let last = version_record.and_then(|version| version.image.layers.last());
        let team = version_record.map(|version| &version.team);
        let own = |record: &ImageVersion| {
            !self.has(Feature::TeamRevocations) || Some(&record.team) == team
        };
        self.versions
            .iter()
            .filter(|(other, record)| {
                let lies_on = last.is_some_and(|last| record.image.layers.contains(last));
                *other == version || (lies_on && own(record))
            })
            .map(|(other, _)| other.clone())
            .collect()
    }

    /// Describes what still refers to a version, by the rules below cluster version 4.
    fn needed_by(&self, version: &VersionRef) -> Option<String> {
        let image = self.images.get(&version.image);
        let mut channels = image.iter().flat_map(|image| &image.channels);
        if let Some((channel, _)) = channels.find(|(_, number)| **number == version.number) {
            return Some(format!("channel `{channel}` points to it"));
        }
        for (name, fleet) in self.fleets.iter() {
            let target = fleet.target.as_ref().map(|target| &target.version);
            let requested = fleet.requested.as_ref().map(|requested| &requested.version);
            let shall = [target, requested, fleet.good.as_ref()];
            if shall.contains(&Some(version)) {
                return Some(format!("fleet `{name}` runs it or is about to"));
            }
            let mut well = fleet.well.iter().map(|well| &well.version);
            if fleet.previous_good.as_ref() == Some(version) || well.any(|well| well == version) {
                return Some(format!("fleet `{name}` could roll back to it"));
            }
        }
        for (id, open) in self.rollouts.iter() {
            let before = open.before.values().flatten();
            let mut used = before.chain([&open.to]).chain(&open.from);
            if used.any(|used| used == version) {
                return Some(format!("rollout {id} needs it"));
            }
        }
        let children = self.descendants(version);
        let child = children.iter().find(|child| *child != version)?;
        Some(format!("{child} builds on it"))
    }
}

/// Marks a version and its descendants as revoked, and stops their rollouts.
pub(crate) fn revoke_with_descendants(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    version: &VersionRef,
    reason: &str,
) -> Result<CommandReply, CommandRejection> {
    let version_record = ledger
        .versions
        .get(version)
        .ok_or_else(|| not_found(version))?;
    ledger.check_access(who, AccessVerb::Manage, Some(&version_record.team))?;
    let own = ledger.has(Feature::TeamRevocations);
    // An inherited revocation would be lifted together with its ancestor's.
    let inherited = |revoked: &Revocation| {
        own && revoked_root_version(ledger, revoked).as_ref() != Some(version)
    };
    if version_record
        .revoked
        .as_ref()
        .is_some_and(|revoked| !inherited(revoked))
    {
        return Ok(CommandReply::Unchanged);
    }
    let revocation = Revocation {
        cause: representative_layer(&version_record.image),
        reason: reason.to_owned(),
        by: who.name.clone(),
        at: cx.now,
        version: own.then(|| version.clone()),
    };
    let owner = version_record.team.clone();
    let mut versions = ledger.descendants(version);
    versions.retain(|hit| {
        let record = ledger.versions.get(hit);
        record.is_some_and(|record| record.revoked.is_none()) || (own && hit == version)
    });
    for hit in &versions {
        let hit = ledger.versions.get_mut(hit).expect("found above");
        hit.revoked = Some(revocation.passed_on(&owner, &hit.team));
    }
    // Below cluster version 3, a revocation reached other teams with the same text.
    let is_told_all = |hit: &VersionRef| {
        !own || ledger
            .versions
            .get(hit)
            .is_some_and(|hit| hit.team == owner)
    };
    let (inside, outside): (Vec<VersionRef>, Vec<VersionRef>) =
        versions.iter().cloned().partition(is_told_all);
    let revoked = ReasonCode::VersionRevoked {
        version: version.clone(),
        by: UserRemark::new(&who.name, Some(reason)),
    };
    stop_rollouts(ledger, cx, &inside, &revoked.into());
    for hit in outside {
        let revoked = ReasonCode::BaseRevoked {
            version: hit.clone(),
            team: owner.clone(),
            note: reason.to_owned(),
        };
        stop_rollouts(ledger, cx, &[hit], &revoked.into());
    }
    Ok(CommandReply::Revoked {
        layers: 0,
        versions,
        runs: Vec::new(),
    })
}

/// Drops queued requests for these versions and rolls back their active rollouts.
fn stop_rollouts(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    versions: &[VersionRef],
    reason: &EndReason,
) {
    drop_requests(ledger, cx, versions, reason);
    let spread = ledger
        .rollouts
        .iter()
        .filter(|(_, open)| open.phase != RolloutPhase::RollingBack && versions.contains(&open.to));
    let spread: Vec<RolloutId> = spread.map(|(id, _)| *id).collect();
    for id in spread {
        rollout::roll_back_or_pause(ledger, cx, id, reason.clone());
    }
}

/// Drops queued rollout requests for these versions.
fn drop_requests(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    versions: &[VersionRef],
    reason: &EndReason,
) {
    let requesting_fleets = ledger.fleets.iter().filter(|(_, fleet)| {
        let requested = fleet.requested.as_ref();
        requested.is_some_and(|requested| versions.contains(&requested.version))
    });
    let requesting_fleets: Vec<FleetName> =
        requesting_fleets.map(|(name, _)| name.clone()).collect();
    for name in requesting_fleets {
        drop_request(ledger, cx, &name, reason);
    }
}

/// Drops a fleet's queued rollout request, if it has one.
pub(crate) fn drop_request(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    reason: &EndReason,
) {
    let fleet = ledger.fleets.get_mut(name).expect("the caller found it");
    let run = fleet.requested.take().and_then(|requested| requested.run);
    fleet.changed = cx.seq;
    if let Some(run) = run {
        run::end_rollout_stage(ledger, cx, run, name, Err(reason.clone()));
    }
}

/// The layer that represents a version in a revocation.
fn representative_layer(image: &BakedImage) -> Digest {
    image.layers.last().copied().unwrap_or(image.disk)
}

/// The explicitly revoked version behind this revocation; None if a layer was revoked or the
/// version is gone.
fn revoked_root_version(ledger: &Ledger, revocation: &Revocation) -> Option<VersionRef> {
    let version_exists = |version: &VersionRef| ledger.versions.contains(version);
    if let Some(version) = &revocation.version {
        return Some(version.clone()).filter(version_exists);
    }
    // If no version was recorded, use the first version that ends with the layer.
    let marked = ledger.versions.iter();
    let mut marked = marked.filter(|(_, record)| record.revoked.as_ref() == Some(revocation));
    let revoked_entry =
        marked.find(|(_, record)| representative_layer(&record.image) == revocation.cause);
    revoked_entry.map(|(version, _)| version.clone())
}

/// Another revocation that covers a version: that of one of its layers, or of a version that it
/// builds on.
fn inherited_revocation(ledger: &Ledger, version: &VersionRef) -> Option<Revocation> {
    let version_record = ledger.versions.get(version)?;
    let layers = &version_record.image.layers;
    if let Some((_, revocation)) = ledger.revoked_layer_of(&version_record.image) {
        return Some(revocation.clone());
    }
    if ledger.has(Feature::RecordedAncestry) {
        let (below, revocation) = revoked_ancestor(ledger, version)?;
        return Some(
            revocation.passed_on(&ledger.versions.get(&below)?.team, &version_record.team),
        );
    }
    let mut others = ledger.versions.iter().filter_map(|(other, record)| {
        let revocation = record.revoked.as_ref()?;
        let of_team = record.team == version_record.team;
        let lies_on =
            of_team && other != version && layers.contains(&representative_layer(&record.image));
        (lies_on && revoked_root_version(ledger, revocation).as_ref() == Some(other))
            .then_some(revocation)
    });
    others.next().cloned()
}

/// An ancestor that was revoked explicitly or has a revoked layer, with that revocation.
fn revoked_ancestor<'l>(
    ledger: &'l Ledger,
    version: &VersionRef,
) -> Option<(VersionRef, &'l Revocation)> {
    let ancestors = ledger.ancestors(version).into_iter();
    ancestors
        .filter(|other| other != version)
        .find_map(|other| {
            let record = ledger.versions.get(&other)?;
            let own = record.revoked.as_ref();
            let own = own.filter(|own| revoked_root_version(ledger, own).as_ref() == Some(&other));
            let of_layer = ledger.revoked_layer_of(&record.image);
            let revocation = own.or_else(|| of_layer.map(|(_, revocation)| revocation))?;
            Some((other, revocation))
        })
}

/// Makes the revocations that descendants have from a version their own, before it is deleted.
pub(super) fn hand_down(ledger: &mut Ledger, version: &VersionRef) {
    let is_inherited = |revoked: &Revocation| revoked.version.as_ref() == Some(version);
    let heirs = ledger.versions.iter();
    let heirs = heirs.filter(|(_, record)| record.revoked.as_ref().is_some_and(is_inherited));
    let heirs: Vec<VersionRef> = heirs.map(|(heir, _)| heir.clone()).collect();
    for heir in heirs {
        let record = ledger.versions.get_mut(&heir).expect("found above");
        if let Some(revoked) = &mut record.revoked {
            revoked.version = Some(heir);
        }
    }
}

/// Restores a version, and those descendants that no other revocation covers.
fn restore_own(
    ledger: &mut Ledger,
    version: &VersionRef,
    revocation: &Revocation,
) -> Result<CommandReply, CommandRejection> {
    let origin = revoked_root_version(ledger, revocation);
    let is_own = origin.as_ref() == Some(version);
    let has_ancestry = ledger.has(Feature::RecordedAncestry);
    let cover = match has_ancestry {
        _ if is_own => None,
        true => revoked_ancestor(ledger, version),
        false => origin.map(|origin| (origin, revocation)),
    };
    if let Some((below, revocation)) = cover {
        let team_of = |version: &VersionRef| ledger.versions.get(version).map(|one| &one.team);
        if has_ancestry
            && let Some(owner) = team_of(&below)
            && Some(owner) != team_of(version)
        {
            return Err(CommandRejection::Forbidden(format!(
                "{version} builds on a revoked version of team {owner}: {}; bake it again on another version",
                revocation.reason
            )));
        }
        return Err(CommandRejection::Forbidden(format!(
            "{version} builds on {below}, which was revoked by {}: {}; restore {below}, or bake {version} again on another version",
            revocation.by, revocation.reason
        )));
    }
    let marked = ledger.versions.iter();
    let is_same = |other: &Revocation| match has_ancestry {
        true => other.is_same_act(revocation),
        false => other == revocation,
    };
    let marked = marked.filter(|(_, other)| other.revoked.as_ref().is_some_and(is_same));
    let mut marked: Vec<VersionRef> = marked.map(|(other, _)| other.clone()).collect();
    if has_ancestry && !is_own {
        // An earlier rule revoked it for sharing layers with a version that stays revoked.
        let family = ledger.recorded_descendants(version);
        marked.retain(|other| family.contains(other));
    }
    for hit in &marked {
        let record = ledger.versions.get_mut(hit).expect("found above");
        record.revoked = None;
    }
    for hit in &marked {
        if let Some(left) = inherited_revocation(ledger, hit) {
            let record = ledger.versions.get_mut(hit).expect("found above");
            record.revoked = Some(left);
        }
    }
    Ok(CommandReply::Done)
}

/// Restores a version and the descendants revoked with it.
pub(crate) fn restore_version(
    ledger: &mut Ledger,
    who: &Principal,
    version: &VersionRef,
) -> Result<CommandReply, CommandRejection> {
    let version_record = ledger
        .versions
        .get(version)
        .ok_or_else(|| not_found(version))?;
    ledger.check_access(who, AccessVerb::Manage, Some(&version_record.team))?;
    let Some(revocation) = version_record.revoked.clone() else {
        return Ok(CommandReply::Unchanged);
    };
    if let Some((layer, _)) = ledger.revoked_layer_of(&version_record.image) {
        let (layer, version) = (layer.short(), version.clone());
        return Err(ReasonCode::PermanentlyRevoked { layer, version }.into());
    }
    if ledger.has(Feature::TeamRevocations) {
        return restore_own(ledger, version, &revocation);
    }
    let marked = ledger.versions.iter();
    let marked = marked.filter(|(_, other)| other.revoked.as_ref() == Some(&revocation));
    let marked: Vec<VersionRef> = marked.map(|(other, _)| other.clone()).collect();
    for version in marked {
        let version = ledger.versions.get_mut(&version).expect("found above");
        version.revoked = None;
    }
    Ok(CommandReply::Done)
}

/// Deletes a version's record, leaving its artifacts in place.
pub(crate) fn delete_version_record(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    version: &VersionRef,
    keep_copies: bool,
) -> Result<CommandReply, CommandRejection> {
    if keep_copies
        && !ledger.versions.contains(version)
        && let Some(result) = unpublish::abandon_copy_deletion(ledger, cx, who, version)
    {
        return result;
    }
    let version_record = ledger
        .versions
        .get(version)
        .ok_or_else(|| not_found(version))?;
    ledger.check_access(who, AccessVerb::Manage, Some(&version_record.team))?;
    if ledger.has(Feature::ImageRetirement) {
        return retire::delete_version(ledger, cx, version, keep_copies);
    }
    if let Some(need) = ledger.needed_by(version) {
        return Err(CommandRejection::WrongState(format!(
            "{version} is kept: {need}"
        )));
    }
    if let Some(removed_version) = ledger.versions.remove(version) {
        ledger.index.mark_unpublished(removed_version.run);
    }
    Ok(CommandReply::Done)
}
