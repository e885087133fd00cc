//! Images: lineages, their versions, their channels.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::bake::BakedImage;
use oast_model::feature::Feature;
use oast_model::fleet::{DeployImage, VersionRef};
use oast_model::ids::RunId;
use oast_model::names::{ChannelName, ImageName, RegionName, RepositoryName, TeamName, WorkerName};
use oast_model::pipeline::AppSpec;
use oast_model::pipeline::rules::TAG_PREFIX;
use oast_model::principal::same_user;
use oast_model::task::{RunOrigin, TaskKind};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::expiry;
use crate::state::runs::revoke;
use crate::state::sources::commit_order::CommitStanding;
use crate::state::{
    ApplyContext, CommandRejection, ImageAudience, KeepRule, Ledger, ReplicaState, RescanState,
    Revocation, Run,
};

/// A lineage of versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Its name.
    pub name: ImageName,
    /// The team whose pipeline first published it.
    pub team: TeamName,
    /// Number of the newest version.
    pub newest: u32,
    /// The version that each channel points to.
    pub channels: BTreeMap<ChannelName, u32>,
    /// The version that each channel pointed to before.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub before: BTreeMap<ChannelName, u32>,
    /// Channels that no run moves.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pinned: BTreeSet<ChannelName>,
    /// The repository whose pipeline published it last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<RepositoryName>,
    /// It was first published under [`Feature::StrictImages`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_strict: bool,
    /// The Repository that published it first. It changes only after that Repository is deleted.
    /// Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<RepositoryName>,
    /// How many versions it keeps; `None` for all. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<KeepRule>,
    /// The other teams that may use it. Since cluster version 4.
    #[serde(default, skip_serializing_if = "ImageAudience::is_empty")]
    pub audience: ImageAudience,
}

/// An immutable bake result and its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageVersion {
    /// Its name.
    pub version: VersionRef,
    /// Its owner.
    pub team: TeamName,
    /// The content.
    pub image: BakedImage,
    /// The run that built it.
    pub run: RunId,
    /// The commit it was built from.
    pub commit: Option<String>,
    /// The worker that baked it and so has its layers cached.
    #[serde(default)]
    pub baked_by: Option<WorkerName>,
    /// When it was published.
    pub published_at: Timestamp,
    /// The regions in which it is available.
    pub regions: Vec<RegionName>,
    /// The revocation, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<Revocation>,
    /// The run's initiator and the commit's author and pusher. Empty before cluster version 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub made_by: Vec<String>,
    /// Its source and first channel. None before cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<VersionPublication>,
    /// The provisioning agent that its pipeline declared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// Its full replica on Azure, if it was numbered before that existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaState>,
    /// The services and commands that its pipeline declared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<Box<AppSpec>>,
    /// The scans of its pipeline, which can run again. Since [`Feature::Rescans`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rescan: Option<Box<RescanState>>,
    /// The Git tag that it was built from, which also names it. Since [`Feature::Tags`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// The Repository that has its commit; None for an upload. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<RepositoryName>,
}

impl Ledger {
    /// The newest version of an image that was built from a Git tag.
    pub fn version_of_tag(&self, image: &ImageName, tag: &str) -> Option<&ImageVersion> {
        let versions = self.versions_of(self.images.get(image)?);
        let tagged = versions.filter(|version| version.tag.as_deref() == Some(tag));
        tagged.max_by_key(|version| version.version.number)
    }

    /// Whether a user's name, or a commit's `Name <address>`, stands for this user.
    pub(crate) fn is_author(&self, by: &str, who: &str) -> bool {
        let (name, mail) = by.split_once(" <").unwrap_or((by, ""));
        let mail = mail.trim_end_matches('>');
        self.is_same_user(name, who) || (!mail.is_empty() && same_user(mail, who))
    }

    /// A version's `app`; `None` if it has none or does not exist.
    pub fn app_of(&self, version: &VersionRef) -> Option<&AppSpec> {
        self.versions.get(version)?.app.as_deref()
    }
}

/// Where a version came from, and where its run published it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionPublication {
    /// What it was built from.
    pub source: VersionSource,
    /// The channel in its pipeline.
    pub channel: ChannelName,
    /// Each distinct source of the versions that it was made from, directly or not, with one of
    /// those versions. Deleting a version does not remove its source from here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<(VersionSource, VersionRef)>,
}

/// What a version was built from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VersionSource {
    /// A commit that the farm saw on this branch or watched tag.
    Branch(BranchSource),
    /// Files that a user uploaded, or a commit that a user named and the Repository does not watch.
    Upload,
}

impl VersionSource {
    /// Whether versions of both sources succeed each other, as those of a Repository's tags do.
    pub(super) fn is_same_line(&self, other: &VersionSource) -> bool {
        let (VersionSource::Branch(a), VersionSource::Branch(b)) = (self, other) else {
            return self == other;
        };
        let is_tag = |source: &BranchSource| source.branch.starts_with(TAG_PREFIX);
        a == b || (is_tag(a) && is_tag(b) && a.repository == b.repository)
    }
}

/// The branch of a version, as it was when the version was published.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BranchSource {
    /// The Repository's name without its team. None if the run had no Repository.
    pub repository: Option<RepositoryName>,
    /// The branch's name, or a tag as `tag:NAME`.
    pub branch: String,
    /// Whether it was the Repository's default branch.
    pub is_default: bool,
    /// Whether the Repository was the [home](ImageRecord::home) of the version's image.
    pub is_home: bool,
}

impl ImageVersion {
    /// Whether this is the given user's own change, by name or by the commit's email address.
    pub fn is_by(&self, ledger: &Ledger, who: &str) -> bool {
        self.made_by.iter().any(|by| ledger.is_author(by, who))
    }

    /// The data that an instance needs to run it.
    pub fn deploy(&self) -> DeployImage {
        DeployImage {
            version: self.version.clone(),
            layers: self.image.all_layers().copied().collect(),
            disk: self.image.disk,
            run: Some(self.run),
            route: None,
            app: self.app.clone(),
        }
    }
}

/// Gives the run's image the next number of its lineage. Moves the channel, unless a `replica` is
/// pending.
pub(crate) fn publish_version(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    run: &Run,
    image: BakedImage,
    replica: Option<ReplicaState>,
) -> Result<VersionRef, CommandRejection> {
    let pipeline = run.pipeline.as_ref();
    let pipeline = pipeline.expect("a run that publishes has a pipeline");
    let publish = &pipeline.publish;
    let record = ledger.images.get(&publish.image).cloned();
    let mut record = record.unwrap_or_else(|| ImageRecord {
        name: publish.image.clone(),
        team: run.team.clone(),
        newest: 0,
        channels: BTreeMap::new(),
        before: BTreeMap::new(),
        pinned: BTreeSet::new(),
        repository: None,
        is_strict: ledger.has(Feature::StrictImages),
        home: None,
        keep: None,
        audience: ImageAudience::default(),
    });
    if record.team != run.team {
        return Err(CommandRejection::Forbidden(format!(
            "image `{}` belongs to {}: publish under another name",
            record.name,
            ledger.other_team(&record.team)
        )));
    }
    if let Some(problem) = revoke::image_problem(ledger, &run.team, &image) {
        return Err(problem.into());
    }
    if ledger.has(Feature::FleetPolicies) {
        record.home = home_after(ledger, &record, run);
    }
    let source = source_of(ledger, &record, run);
    if ledger.has(Feature::VersionExpiry) {
        expiry::update_rule(ledger, cx, run, &source, &mut record);
    }
    if ledger.has(Feature::ImageOwners) && run.repository.is_some() {
        record.repository.clone_from(&run.repository);
    }
    let number = u32::try_from(ledger.next_number(u64::from(record.newest)));
    record.newest = number.expect("the numbers last as long as the epochs of restores");
    let version = VersionRef {
        image: record.name.clone(),
        number: record.newest,
    };
    ledger.settle_image_claim(&record.name);
    ledger.images.insert(record.name.clone(), record);
    let is_complete = replica.is_none();
    let mut made_by = Vec::new();
    if ledger.has(Feature::ApprovalByOthers) {
        let started = Some(&run.started_by).filter(|who| *who != "farm");
        let pusher = commit_pusher(ledger, run).filter(|who| Some(*who) != started);
        let others = run.author.iter().chain(pusher);
        made_by.extend(started.into_iter().chain(others).cloned());
    }
    let mut added = ImageVersion {
        version: version.clone(),
        team: run.team.clone(),
        image,
        run: run.id,
        commit: run.origin.commit().map(str::to_owned),
        baked_by: baking_worker(ledger, run).cloned(),
        published_at: cx.now,
        regions: publish.regions.clone(),
        agent: publish.azure.agent.clone(),
        revoked: None,
        made_by,
        published: None,
        tag: run.origin.tag().map(str::to_owned),
        repository: run.repository.clone().filter(|_| {
            ledger.has(Feature::CommitHistory) && matches!(run.origin, RunOrigin::Git { .. })
        }),
        replica,
        app: pipeline.app.clone(),
        rescan: RescanState::of(&pipeline.test, cx.now).filter(|_| ledger.has(Feature::Rescans)),
    };
    if ledger.has(Feature::FleetPolicies) {
        added.published = Some(VersionPublication {
            source,
            channel: publish.channel.clone(),
            inherited: inherited_sources(ledger, &added),
        });
    }
    ledger.versions.insert(version.clone(), added);
    if is_complete {
        advance_channel(ledger, run.id, &publish.channel, &version);
    }
    Ok(version)
}

/// An image's home once this run has published it. An image from before cluster version 4 starts
/// with the Repository that published it last.
fn home_after(ledger: &Ledger, image: &ImageRecord, run: &Run) -> Option<RepositoryName> {
    let current_home = image.home.as_ref().or(image.repository.as_ref());
    let exists = |name: &&RepositoryName| {
        let record = ledger.repositories.get(*name);
        record.is_some_and(|record| record.spec.team == image.team)
    };
    let is_commit = run.origin.watched_ref().is_some();
    let own = run.repository.as_ref().filter(|_| is_commit);
    current_home
        .filter(exists)
        .or(own)
        .or(current_home)
        .cloned()
}

fn source_of(ledger: &Ledger, image: &ImageRecord, run: &Run) -> VersionSource {
    let Some(branch) = run.origin.watched_ref() else {
        return VersionSource::Upload;
    };
    let repository = run.repository.as_ref();
    let default = repository.and_then(|name| ledger.default_branch(name));
    VersionSource::Branch(BranchSource {
        repository: repository.map(RepositoryName::bare),
        branch: branch.to_owned(),
        is_default: default == Some(branch),
        is_home: repository.is_some() && repository == image.home.as_ref(),
    })
}

/// The recorded sources of a new version's ancestors.
fn inherited_sources(ledger: &Ledger, version: &ImageVersion) -> Vec<(VersionSource, VersionRef)> {
    let mut sources = BTreeMap::new();
    for parent in ledger.parents_of(version) {
        let Some(record) = ledger.versions.get(&parent) else {
            continue;
        };
        let Some(published) = &record.published else {
            continue;
        };
        if record.team == version.team {
            sources.extend(published.inherited.iter().cloned());
            sources.insert(published.source.clone(), parent);
        } else {
            // The shared version stands for its ancestors, which may be private.
            let inherited = published.inherited.iter().map(|(source, _)| source);
            for source in inherited.chain([&published.source]) {
                sources.insert(source.without_names(), record.shared_name());
            }
        }
    }
    sources.into_iter().collect()
}

/// Points a pipeline's channel to the version that its run has published.
pub(crate) fn advance_channel(
    ledger: &mut Ledger,
    run: RunId,
    channel: &ChannelName,
    version: &VersionRef,
) {
    let current = ledger.channel(&version.image, channel).and_then(|number| {
        let image = version.image.clone();
        ledger.versions.get(&VersionRef { image, number })
    });
    // Neither an older commit, nor a run that began earlier and ends later, moves the channel back.
    let stays = |current: &ImageVersion| match ledger.standing_of(run, &current.version) {
        CommitStanding::Ahead => false,
        CommitStanding::Level => current.run > run,
        CommitStanding::Behind | CommitStanding::Unordered => true,
    };
    if current.is_some_and(stays) || ledger.is_excluded_from(channel, version) {
        return;
    }
    let remembers = ledger.has(Feature::ChannelHistory);
    let record = ledger.images.get_mut(&version.image);
    let record = record.expect("a version has an image");
    if record.pinned.contains(channel) {
        return;
    }
    let before = record.channels.insert(channel.clone(), version.number);
    if let Some(before) = before.filter(|_| remembers) {
        record.before.insert(channel.clone(), before);
    }
    ledger.skip_repeated_triggers(run, &version.image, channel);
}

/// The user who pushed a run's commit, while its branch still points to it. This covers runs that a
/// schedule or another user started.
fn commit_pusher<'a>(ledger: &'a Ledger, run: &Run) -> Option<&'a String> {
    let RunOrigin::Git { branch, commit, .. } = &run.origin else {
        return None;
    };
    let head = ledger
        .refs
        .get(&(run.repository.clone()?, branch.clone()))?;
    head.pusher.as_ref().filter(|_| head.commit == *commit)
}

/// The worker that baked a run's image.
pub(crate) fn baking_worker<'a>(ledger: &'a Ledger, run: &Run) -> Option<&'a WorkerName> {
    let mut tasks = run.tasks.iter().filter_map(|id| ledger.tasks.get(id));
    let bake = tasks.find(|task| task.kind == TaskKind::Bake)?;
    Some(&bake.attempts.last()?.worker)
}
