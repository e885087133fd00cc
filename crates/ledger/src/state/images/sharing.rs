//! Images that a team shares, read-only, with other teams.
//!
//! ```text
//! ShareImage --> the image's audience
//! a pipeline names OWNER/NAME --at each lease and trigger--> that image, while it is shared
//! ```
//!
//! A stored pipeline keeps the name `OWNER/NAME`, whatever the image's key is. It therefore reserves
//! no key, and a private image looks like a missing one. Steps and ancestry record keys, so
//! revocations keep following them after a grant ends. See docs/design/images.md#sharing.

use std::collections::BTreeSet;
use std::fmt;

use oast_model::bake::BakedImage;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::names::{ChannelName, ImageName, TeamName, scoped};
use oast_model::pipeline::BaseImage;
use oast_model::principal::{AccessVerb, Principal, authorize_access};
use oast_model::task::{NamedImage, StepRecord, Task};
use serde::{Deserialize, Serialize};

use crate::state::version::is_default;
use crate::state::{
    BranchSource, CommandRejection, CommandReply, ImageRecord, ImageVersion, Ledger, Revocation,
    Run, ScopedKind, VersionSource,
};

/// The teams that may use an image besides its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageAudience {
    /// Every team, including those that are created later.
    #[serde(default, skip_serializing_if = "is_default")]
    pub all: bool,
    /// These teams, which keep their access when `all` is withdrawn.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub teams: BTreeSet<TeamName>,
}

impl ImageAudience {
    /// Whether it has no team.
    pub fn is_empty(&self) -> bool {
        !self.all && self.teams.is_empty()
    }

    /// Whether it has this team.
    pub fn includes(&self, team: &TeamName) -> bool {
        self.all || self.teams.contains(team)
    }
}

impl fmt::Display for ImageAudience {
    // Stored text: replicas of all versions must produce the same bytes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.all.then_some("all teams");
        let teams = self.teams.iter().map(TeamName::as_str);
        let names: Vec<&str> = all.into_iter().chain(teams).collect();
        f.write_str(&names.join(", "))
    }
}

/// A change of an image's audience.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AudienceChange {
    /// Adds these grants.
    Grant(ImageAudience),
    /// Ends these grants.
    Withdraw(ImageAudience),
    /// Ends every grant.
    Clear,
}

impl ImageRecord {
    /// Whether a team owns the image or is in its audience.
    pub fn is_usable_by(&self, team: &TeamName) -> bool {
        self.team == *team || self.audience.includes(team)
    }

    /// Whether a user may read the image's content, as a viewer of a team that may use it.
    pub fn is_readable_by(&self, who: &Principal) -> bool {
        let may_view =
            |team: &TeamName| authorize_access(who, AccessVerb::View, Some(team)).is_ok();
        let mut teams = who.grants().filter_map(|(_, team)| team);
        may_view(&self.team) || teams.any(|team| self.audience.includes(team) && may_view(team))
    }

    /// The name that other teams use: `OWNER/NAME`.
    pub fn shared_name(&self) -> ImageName {
        self.name.qualified(&self.team)
    }
}

/// The owner in an image name of a team's pipeline, if that is another team.
pub(crate) fn other_owner<'n>(team: &TeamName, image: &'n ImageName) -> Option<&'n str> {
    let (owner, _) = scoped::split_team(image.as_str());
    owner.filter(|owner| *owner != team.as_str())
}

impl Ledger {
    /// The image that `OWNER/NAME` means, regardless of its grants. It follows renames and moves.
    pub fn image_by_shared_name(&self, name: &ImageName) -> Option<&ImageRecord> {
        let (owner, bare) = scoped::split_team(name.as_str());
        let keys = [name.as_str(), bare].into_iter();
        let mut records = keys.filter_map(|key| self.images.get(key));
        let direct = records.find(|record| Some(record.team.as_str()) == owner);
        direct.or_else(|| {
            let key = self.key_of_qualified(ScopedKind::Image, name.as_str())?;
            self.images.get(key.as_str())
        })
    }

    /// Whether a name in a team's stored pipeline is a key of its own. After a rename or a move, such a
    /// key can begin with another name than the team's.
    pub(crate) fn is_own_input(&self, team: &TeamName, name: &ImageName) -> bool {
        let owner = self.images.get(name).map(|record| &record.team);
        let holder = owner.or_else(|| self.image_claims.get(name));
        other_owner(team, name).is_none() || holder == Some(team)
    }

    /// The image that a name in a team's stored pipeline means. Another team's image counts only
    /// while it is shared.
    pub fn input_image(&self, team: &TeamName, name: &ImageName) -> Option<&ImageRecord> {
        if !self.is_own_input(team, name) {
            let record = self.image_by_shared_name(name);
            return record.filter(|record| record.is_usable_by(team));
        }
        // The image, or the pipeline, may have moved since the key was chosen.
        let checks_owner = self.has(Feature::Reorganizing);
        let record = self.images.get(name);
        record.filter(|record| !checks_owner || record.is_usable_by(team))
    }

    /// The number of the version in a channel of an [input image](Ledger::input_image).
    pub fn input_channel(
        &self,
        team: &TeamName,
        name: &ImageName,
        channel: &ChannelName,
    ) -> Option<u32> {
        self.input_image(team, name)?.channels.get(channel).copied()
    }

    /// The key of a version that a team's pipeline names.
    pub(crate) fn key_of_input(
        &self,
        team: &TeamName,
        version_ref: VersionRef,
    ) -> Option<VersionRef> {
        let image = self.input_image(team, &version_ref.image)?.name.clone();
        Some(VersionRef {
            image,
            ..version_ref
        })
    }

    /// Whether a team may start to build on a version.
    pub(crate) fn may_build_on(&self, team: &TeamName, version: &VersionRef) -> bool {
        let image = self.images.get(&version.image);
        self.versions.contains(version) && image.is_some_and(|image| image.is_usable_by(team))
    }

    /// How many of the lowest layers of a bake's image another team has built. The records of those
    /// layers name that team's downloads and images.
    pub fn shared_layer_count(&self, task: &Task, image: &BakedImage) -> usize {
        let has_image_base = image.base.contains('@');
        let read = task.steps.iter().filter(|_| has_image_base);
        let read = read.filter_map(|step| self.versions.get(step.reads.as_ref()?));
        let bases = read.flat_map(|version| {
            std::iter::successors(Some(version), |child| {
                let base = child.image.ancestry.as_ref()?.base.as_ref()?;
                self.versions.get(base)
            })
        });
        let shared = bases.filter(|base| base.team != task.team);
        let shared = shared.filter(|base| image.layers.starts_with(&base.image.layers));
        shared
            .map(|base| base.image.layers.len())
            .max()
            .unwrap_or(0)
    }

    /// Ends the grants to a deleted team, so that a later team of that name does not get them.
    pub(crate) fn drop_grants(&mut self, team: &TeamName) {
        let images = self.images.iter();
        let granted = images.filter(|(_, image)| image.audience.teams.contains(team));
        for key in granted.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let image = self.images.get_mut(&key).expect("found above");
            image.audience.teams.remove(team);
        }
    }
}

impl Run {
    /// Whether a step of this run's bake stands for a base that another team has built.
    pub fn is_shared_base(&self, step: &StepRecord) -> bool {
        let mut bases = self.pipeline.iter().flat_map(|own| own.bake.bases());
        bases.any(|base| {
            matches!(base, BaseImage::Image { image, .. } if other_owner(&self.team, image).is_some())
                && step.title.ends_with(&format!("base {base}"))
        })
    }
}

impl ImageVersion {
    /// The version as an input of a team's task. It has the name in the task's pipeline. Another
    /// team gets its content without the documents that tell how it was built.
    pub(crate) fn as_input_of(
        &self,
        team: &TeamName,
        image: &ImageName,
        channel: &ChannelName,
    ) -> NamedImage {
        NamedImage {
            version: VersionRef {
                image: image.clone(),
                number: self.version.number,
            },
            channel: channel.clone(),
            image: self.content_for(team),
            revoked: self.revoked.as_ref().map(|why| why.reason.clone()),
        }
    }

    /// The part of the image that a team's workers may read.
    pub(crate) fn content_for(&self, team: &TeamName) -> BakedImage {
        let mut image = self.image.clone();
        if self.team != *team {
            image.provenance = None;
            image.scans.clear();
            image.ancestry = None;
        }
        image
    }

    /// The version's name in what a team reads.
    pub(super) fn name_for(&self, team: &TeamName) -> VersionRef {
        match self.team == *team {
            true => self.version.clone(),
            false => self.shared_name(),
        }
    }

    /// The name that other teams use: `OWNER/NAME:NUMBER`.
    pub fn shared_name(&self) -> VersionRef {
        VersionRef {
            image: self.version.image.qualified(&self.team),
            number: self.version.number,
        }
    }
}

impl Revocation {
    /// The revocation of one team's version as another team's descendant records it. It names the
    /// team instead of the user.
    pub(super) fn passed_on(&self, from: &TeamName, to: &TeamName) -> Revocation {
        let mut revocation = self.clone();
        // A layer is revoked for the whole farm, and so belongs to no team.
        if from != to && self.version.is_some() {
            revocation.by = format!("team {from}");
        }
        revocation
    }

    /// Whether two records stem from the same command.
    pub(super) fn is_same_act(&self, other: &Revocation) -> bool {
        let act = |one: &Revocation| (one.version.clone(), one.at, one.cause);
        self == other || (self.version.is_some() && act(self) == act(other))
    }
}

impl VersionSource {
    /// The source as another team's descendant records it. The names are private, and could match
    /// those that the other team's policy accepts for its own repositories.
    pub(crate) fn without_names(&self) -> VersionSource {
        match self {
            VersionSource::Upload => VersionSource::Upload,
            VersionSource::Branch(source) => VersionSource::Branch(BranchSource {
                repository: None,
                branch: String::new(),
                is_default: source.is_default,
                is_home: source.is_home,
            }),
        }
    }
}

/// Changes the audience of an image.
pub(crate) fn change_audience(
    ledger: &mut Ledger,
    who: &Principal,
    image: &ImageName,
    change: AudienceChange,
) -> Result<CommandReply, CommandRejection> {
    let not_found = |kind: &str, name: &str| CommandRejection::NotFound {
        kind: kind.to_owned(),
        name: name.to_owned(),
    };
    let absent = || not_found("image", image.as_str());
    let record = ledger.images.get(image).ok_or_else(absent)?;
    ledger.check_access_to(who, AccessVerb::Manage, &record.team, absent)?;
    if let AudienceChange::Grant(named_teams) | AudienceChange::Withdraw(named_teams) = &change {
        let mut teams = named_teams.teams.iter();
        if let Some(unknown) = teams.find(|team| !ledger.teams.contains(*team)) {
            return Err(not_found("team", unknown.as_str()));
        }
        if named_teams.teams.contains(&record.team) {
            return Err(CommandRejection::Forbidden(format!(
                "team `{}` owns image `{image}`: specify only other teams",
                record.team
            )));
        }
    }
    let mut audience = record.audience.clone();
    match change {
        AudienceChange::Grant(added) => {
            audience.all |= added.all;
            audience.teams.extend(added.teams);
        }
        AudienceChange::Withdraw(ended) if audience.all && !ended.all => {
            return Err(CommandRejection::WrongState(format!(
                "image `{image}` is shared with all teams: share it with the teams that should \
                 keep access, then run `oast image unshare {image} --all`"
            )));
        }
        AudienceChange::Withdraw(ended) => {
            audience.all = false;
            audience.teams.retain(|team| !ended.teams.contains(team));
        }
        AudienceChange::Clear => audience = ImageAudience::default(),
    }
    if audience == record.audience {
        return Ok(CommandReply::Unchanged);
    }
    ledger.images.get_mut(image).expect("found above").audience = audience;
    Ok(CommandReply::Done)
}
