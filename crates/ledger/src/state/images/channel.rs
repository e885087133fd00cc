//! Channel moves: promote, revert and pin, and following a successful rollout. A manual move only
//! requests rollouts; each rollout determines what its fleet runs.

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::names::{ChannelName, FleetName, ImageName};
use oast_model::principal::{AccessVerb, Principal};

use crate::state::rollouts::rollout_control::revocation_reason;
use crate::state::rollouts::{policy, rollout_start};
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// A request to move a channel.
pub(crate) struct ChannelMove {
    pub(crate) image: ImageName,
    pub(crate) channel: ChannelName,
    /// The target version; `None` for the channel's previous version.
    pub(crate) number: Option<u32>,
    /// Prevents runs from moving the channel.
    pub(crate) pinned: bool,
}

/// Moves a channel and requests rollouts on the fleets that follow it.
pub(crate) fn move_channel(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    to: ChannelMove,
) -> Result<CommandReply, CommandRejection> {
    let ChannelMove {
        image,
        channel,
        number,
        pinned,
    } = to;
    let not_found = |kind: &str, name: String| CommandRejection::NotFound {
        kind: kind.into(),
        name,
    };
    let record = ledger
        .images
        .get(&image)
        .ok_or_else(|| not_found("image", image.to_string()))?;
    let absent = || not_found("image", image.to_string());
    ledger.check_access_to(who, AccessVerb::Rollout, &record.team, absent)?;
    let before = record.channels.get(&channel).copied();
    let earlier = record.before.get(&channel).copied();
    let number = number.or(earlier).ok_or_else(|| {
        CommandRejection::WrongState(format!("channel {image}@{channel} has no previous version"))
    })?;
    let version = VersionRef {
        image: image.clone(),
        number,
    };
    if !ledger.versions.contains(&version) {
        return Err(not_found("image version", version.to_string()));
    }
    if let Some(problem) = revocation_reason(ledger, &version) {
        return Err(problem.into());
    }
    let record_of_version = ledger.versions.get(&version);
    if let Some(problem) = record_of_version.and_then(|found| found.missing_replica()) {
        return Err(CommandRejection::WrongState(problem.to_string()));
    }
    let moved = before != Some(number);
    if !moved && record.pinned.contains(&channel) == pinned {
        return Ok(CommandReply::Unchanged);
    }
    let record = ledger.images.get_mut(&image).expect("found above");
    record.channels.insert(channel.clone(), number);
    if pinned {
        record.pinned.insert(channel.clone());
    } else {
        record.pinned.remove(&channel);
    }
    if let Some(before) = before.filter(|_| moved) {
        record.before.insert(channel.clone(), before);
    }
    let fleets = match moved {
        true => request_rollouts(ledger, cx, who, &channel, &version),
        false => Vec::new(),
    };
    Ok(CommandReply::Moved { version, fleets })
}

fn request_rollouts(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    channel: &ChannelName,
    version: &VersionRef,
) -> Vec<String> {
    let owner = ledger.images.get(&version.image).map(|image| &image.team);
    let owner = owner.filter(|_| ledger.has(Feature::TeamBoundaries));
    let follows = ledger.fleets.iter().filter(|(_, fleet)| {
        let followed = &fleet.spec.channel;
        let own = owner.is_none_or(|owner| *owner == fleet.spec.team);
        own && followed.image == version.image && followed.channel == *channel
    });
    let mut follows: Vec<_> = follows.collect();
    // A fleet with `after` waits only if the fleet before it already has its request.
    follows.sort_by_key(|(_, fleet)| ledger.fleets_before(&fleet.spec).len());
    let names: Vec<FleetName> = follows.iter().map(|(name, _)| (*name).clone()).collect();
    let mut lines = Vec::new();
    for name in names {
        let fleet = ledger.fleets.get(&name).expect("named by the table");
        let target = fleet.target.as_ref().map(|target| &target.version);
        if target == Some(version) && fleet.requested.is_none() {
            lines.push(format!("{name} runs {version} already"));
            continue;
        }
        let crossed = ledger
            .crossed_hook(fleet, version)
            .filter(|_| ledger.has(Feature::MoveKinds));
        // Stored text: replicas of all versions must produce the same bytes.
        lines.extend(crossed.map(|hook| format!("warning: {name}: {}", hook.warning(version))));
        let rollout_request = fleet.manual_request(version.clone(), &who.name);
        let requested = rollout_start::request_rollout(ledger, cx, &name, rollout_request.clone());
        lines.push(match requested {
            Ok(Some(rollout)) => format!("{name} is rolled out by {rollout}"),
            Ok(None) => {
                let fleet = ledger.fleets.get(&name);
                match fleet.and_then(|fleet| ledger.policy_wait(fleet, cx.now)) {
                    Some(wait) => format!("{name} waits: {}", wait.objection.rule),
                    None => format!("{name} is rolled out next"),
                }
            }
            Err(rejected) => {
                policy::audit_refusal(ledger, cx, &rollout_request, &rejected);
                format!("{name} stays as it is: {}", rejected.stable_text())
            }
        });
    }
    lines
}

/// Points the channel that a fleet follows to the version that it has just reached, unless runs
/// publish that version to this channel themselves.
///
/// The channel's other followers get no request, which would defeat the order of a run's fleets.
pub(crate) fn follow_success(ledger: &mut Ledger, id: RolloutId) {
    let Some((channel, version)) = channel_to_move(ledger, id) else {
        return;
    };
    let image = ledger.images.get_mut(&version.image);
    let image = image.expect("a version has an image");
    if let Some(before) = image.channels.insert(channel.clone(), version.number) {
        image.before.insert(channel, before);
    }
}

fn channel_to_move(ledger: &Ledger, id: RolloutId) -> Option<(ChannelName, VersionRef)> {
    let rollout = ledger.rollouts.get(&id)?;
    let fleet = ledger.fleets.get(&rollout.fleet)?;
    let (followed, to) = (&fleet.spec.channel, &rollout.to);
    let published = ledger.versions.get(to)?.published.as_ref()?;
    let image = ledger.images.get(&to.image)?;
    let current = image.channels.get(&followed.channel).copied();
    let left = rollout.from.as_ref().filter(|from| from.image == to.image);
    // The channel rolls back only from the version that this fleet left, so a slow fleet does not
    // undo the move of a faster one.
    let is_older = |number: u32| {
        ledger.is_older(
            &VersionRef {
                number,
                ..to.clone()
            },
            to,
        )
    };
    let is_behind = current.is_none_or(is_older) || current == left.map(|left| left.number);
    // A queued request without a run means that a user has moved the channel in the meantime.
    let is_redirected = fleet
        .requested
        .as_ref()
        .is_some_and(|next| next.run.is_none());
    let moves = followed.image == to.image
        && followed.channel != published.channel
        && !image.pinned.contains(&followed.channel)
        && left != Some(to)
        && is_behind
        && !is_redirected;
    moves.then(|| (followed.channel.clone(), to.clone()))
}
