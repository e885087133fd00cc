//! Which versions of an image a fleet's version is built on, and whether they are still current.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::fleet::VersionRef;
use oast_model::names::ChannelName;

use crate::state::{FleetRecord, ImageRecord, ImageVersion, Ledger};

/// How a version in use compares with its image's channels. Later variants are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UsageState {
    /// The channel that it was taken from still points to it.
    Current,
    /// That channel has moved.
    Outdated,
    /// It is revoked.
    Revoked,
}

impl UsageState {
    /// Every state.
    pub const ALL: [UsageState; 3] = [
        UsageState::Current,
        UsageState::Outdated,
        UsageState::Revoked,
    ];

    /// The word in output and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            UsageState::Current => "current",
            UsageState::Outdated => "outdated",
            UsageState::Revoked => "revoked",
        }
    }
}

impl Ledger {
    /// The versions of `image` that a fleet uses by running `version`: that version itself, or the
    /// nearest ones among its ancestors.
    pub fn image_usage(
        &self,
        image: &ImageRecord,
        fleet: &FleetRecord,
        version: &VersionRef,
    ) -> BTreeMap<u32, UsageState> {
        let followed = &fleet.spec.channel;
        let channel = (followed.image == version.image).then_some(followed.channel.clone());
        let (mut used, mut visited) = (BTreeMap::new(), BTreeSet::new());
        let mut open = vec![(version.clone(), channel)];
        while let Some((version, channel)) = open.pop() {
            let Some(record) = self.versions.get(&version) else {
                continue;
            };
            if version.image == image.name {
                let state = state_of(image, record, channel.as_ref());
                let worst = used.entry(version.number).or_insert(state);
                *worst = state.max(*worst);
            } else if visited.insert(version) {
                let bases = self.bases_of(record).into_iter();
                open.extend(bases.map(|base| (base, base_channel(record))));
                let inputs = record.image.ancestry.iter().flat_map(|own| &own.inputs);
                open.extend(inputs.map(|input| (input.clone(), None)));
            }
        }
        used
    }
}

/// The channel that a version's `from` named.
fn base_channel(version: &ImageVersion) -> Option<ChannelName> {
    version.image.base.split_once('@')?.1.parse().ok()
}

/// Any channel counts if the one that was named is unknown, as for a copy.
fn state_of(
    image: &ImageRecord,
    version: &ImageVersion,
    channel: Option<&ChannelName>,
) -> UsageState {
    let is_current = image.channels.iter().any(|(name, number)| {
        *number == version.version.number && channel.is_none_or(|channel| channel == name)
    });
    match (&version.revoked, is_current) {
        (Some(_), _) => UsageState::Revoked,
        (None, true) => UsageState::Current,
        (None, false) => UsageState::Outdated,
    }
}
