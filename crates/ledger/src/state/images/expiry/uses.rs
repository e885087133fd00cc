//! Why a version does not expire.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use oast_model::bake::ImageAncestry;
use oast_model::fleet::{ObservedFleet, VersionRef};
use oast_model::ids::{RolloutId, RunId};
use oast_model::names::{ChannelName, FleetName, ImageName, TeamName};
use oast_model::task::RunOrigin;

use super::is_main_source;
use crate::state::runs::input_version::InputVersion;
use crate::state::{FleetRecord, ImageRecord, ImageVersion, Ledger, Run};

/// Why a version is kept. Of several reasons, the first in this order is reported.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeepReason {
    /// Instances of this fleet run it.
    Running(FleetName),
    /// A scale set of this fleet refers to it.
    ScaleSet(FleetName),
    /// It is this fleet's stable or desired version.
    Fleet(FleetName),
    /// This fleet had it, or could return to it, in a restored backup.
    Restored(FleetName),
    /// An open rollout brings it, or may return to it.
    Rollout(RolloutId),
    /// A rollout to this fleet is queued.
    Queued(FleetName),
    /// This channel points to it.
    Channel(ChannelName),
    /// A rollback of this fleet returns to it.
    RollbackTarget(FleetName),
    /// Reverting this channel returns to it.
    RevertTarget(ChannelName),
    /// An open run has published it, reads it, or may read it.
    Run(RunId),
    /// It is among this many newest versions.
    Newest(u32),
    /// It is among this many newest versions of the default branch.
    NewestOfDefault(u32),
    /// Its image has no rule.
    NoRule,
    /// This fleet's instances are unknown.
    Unobserved(FleetName),
    /// This kept version builds on it.
    Base(VersionRef),
    /// A version of this other team builds on it, or an open run of that team reads it.
    OtherTeam(TeamName),
}

impl fmt::Display for KeepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeepReason::Running(fleet) => write!(f, "instances of fleet {fleet} run it"),
            KeepReason::ScaleSet(fleet) => write!(f, "a scale set of fleet {fleet} refers to it"),
            KeepReason::Fleet(fleet) => write!(f, "it is the version of fleet {fleet}"),
            KeepReason::Rollout(rollout) => write!(f, "rollout {rollout} needs it"),
            KeepReason::Queued(fleet) => write!(f, "its rollout to fleet {fleet} is queued"),
            KeepReason::Channel(channel) => write!(f, "channel {channel} points to it"),
            KeepReason::RollbackTarget(fleet) => {
                write!(f, "it is the rollback target of fleet {fleet}")
            }
            KeepReason::Restored(fleet) => {
                write!(f, "fleet {fleet} needs it to return to the restored state")
            }
            KeepReason::RevertTarget(channel) => {
                write!(f, "it is the previous version of channel {channel}")
            }
            KeepReason::Run(run) => write!(f, "run {run} may need it"),
            KeepReason::Newest(1) => f.write_str("it is the newest"),
            KeepReason::Newest(count) => write!(f, "it is among the newest {count}"),
            KeepReason::NewestOfDefault(1) => f.write_str("it is the newest of the default branch"),
            KeepReason::NewestOfDefault(count) => {
                write!(f, "it is among the newest {count} of the default branch")
            }
            KeepReason::NoRule => f.write_str("`publish.keep` is not set"),
            KeepReason::Unobserved(fleet) => {
                write!(
                    f,
                    "fleet {fleet} may be running it, but the state of its instances is unknown"
                )
            }
            KeepReason::Base(child) => write!(f, "{child} builds on it"),
            KeepReason::OtherTeam(team) => write!(f, "team {team} builds on it"),
        }
    }
}

/// What runs on instances, which only the leader knows.
#[derive(Clone, Debug, Default)]
pub struct RunningVersions {
    versions: BTreeSet<(VersionRef, KeepReason)>,
    unobserved: BTreeSet<FleetName>,
}

impl RunningVersions {
    /// Adds a fleet's latest observation; `None` if there is no current one.
    pub fn add(&mut self, fleet: &FleetName, observation: Option<&ObservedFleet>) {
        let Some(observation) = observation.filter(|observation| observation.error.is_none())
        else {
            self.unobserved.insert(fleet.clone());
            return;
        };
        for version in observation.instances.iter().flat_map(|one| &one.version) {
            let reason = KeepReason::Running(fleet.clone());
            self.versions.insert((version.clone(), reason));
        }
        for version in &observation.other_versions {
            let reason = KeepReason::ScaleSet(fleet.clone());
            self.versions.insert((version.clone(), reason));
        }
    }
}

/// The reasons found so far.
#[derive(Default)]
struct KeepReasons {
    versions: BTreeMap<VersionRef, KeepReason>,
    /// Images of which any version may be in use.
    images: BTreeMap<ImageName, KeepReason>,
}

impl KeepReasons {
    fn keep(&mut self, version: &VersionRef, reason: KeepReason) {
        if self.versions.get(version).is_none_or(|old| reason < *old) {
            self.versions.insert(version.clone(), reason);
        }
    }

    fn keep_all<'v>(
        &mut self,
        versions: impl IntoIterator<Item = &'v VersionRef>,
        reason: &KeepReason,
    ) {
        for version in versions {
            self.keep(version, reason.clone());
        }
    }

    fn keep_number(&mut self, image: &ImageName, number: u32, reason: KeepReason) {
        let image = image.clone();
        self.keep(&VersionRef { image, number }, reason);
    }
}

impl Ledger {
    /// Why each version of a team stays. A version without an entry expires. `preview` replaces one
    /// image's number of kept versions.
    pub fn kept_versions(
        &self,
        team: &TeamName,
        running: &RunningVersions,
        preview: Option<(&ImageName, u32)>,
    ) -> BTreeMap<VersionRef, KeepReason> {
        let mut reasons = KeepReasons::default();
        for (version, reason) in &running.versions {
            reasons.keep(version, reason.clone());
        }
        for (name, fleet) in self.fleets.iter() {
            if fleet.spec.team == *team {
                self.keep_for_fleet(&mut reasons, fleet, running.unobserved.contains(name));
            }
        }
        for (name, _, fleet) in self.unknown_fleets() {
            reasons.keep_all(&fleet.versions, &KeepReason::Running(name.clone()));
        }
        for (id, rollout) in self.rollouts.iter() {
            let before = rollout.before.values().flatten();
            let used = before.chain([&rollout.to]).chain(&rollout.from);
            reasons.keep_all(used, &KeepReason::Rollout(*id));
        }
        let images = self.images.iter().map(|(_, image)| image);
        let images: Vec<&ImageRecord> = images.filter(|image| image.team == *team).collect();
        let mut unread: BTreeMap<&str, RunId> = BTreeMap::new();
        for (id, run) in self.runs.iter().filter(|(_, run)| run.team == *team) {
            self.keep_for_run(&mut reasons, run);
            if let (None, RunOrigin::Git { url, .. }) = (&run.pipeline, &run.origin)
                && run.origin.pull_request().is_none()
            {
                unread.entry(url.as_str()).or_insert(*id);
            }
        }
        for image in images {
            // A pipeline that is not read yet may want the version of its own commit.
            let producer = image.repository.as_ref();
            let producer = producer.and_then(|name| self.repositories.get(name));
            if let Some(shared) = producer.filter(|producer| !producer.pushes.is_empty())
                && let Some(run) = unread.get(shared.spec.url.as_str())
            {
                reasons
                    .images
                    .insert(image.name.clone(), KeepReason::Run(*run));
            }
            let previewed = preview.filter(|(name, _)| **name == image.name);
            let count = previewed.map(|(_, count)| count);
            let count = count.or_else(|| image.keep.as_ref().map(|rule| rule.count));
            self.keep_for_image(&mut reasons, image, count);
        }
        self.keep_for_other_teams(&mut reasons, team);
        self.keep_bases(&mut reasons, team);
        reasons.versions
    }

    /// Keeps the bases of other teams' versions until those are deleted, even after a grant has
    /// ended, so that the owner can still revoke them.
    fn keep_for_other_teams(&self, reasons: &mut KeepReasons, team: &TeamName) {
        let mut keep = |version: &VersionRef, user: &TeamName| {
            if user != team && self.is_version_of(team, version) {
                reasons.keep(version, KeepReason::OtherTeam(user.clone()));
            }
        };
        for (_, child) in self.versions.iter() {
            let ancestry = child.image.ancestry.as_ref();
            if let Some(base) = ancestry.and_then(|ancestry| ancestry.base.as_ref()) {
                keep(base, &child.team);
            }
        }
        for (_, run) in self.runs.iter().filter(|(_, run)| run.version().is_none()) {
            for version in self.versions_read_by(run) {
                keep(version, &run.team);
            }
        }
    }

    fn is_version_of(&self, team: &TeamName, version: &VersionRef) -> bool {
        let record = self.versions.get(version);
        record.is_some_and(|record| record.team == *team)
    }

    /// The versions to which a run's steps are bound, and those that its image was made from.
    pub(crate) fn versions_read_by<'l>(
        &'l self,
        run: &'l Run,
    ) -> impl Iterator<Item = &'l VersionRef> {
        let tasks = run.tasks.iter().filter_map(|id| self.tasks.get(id));
        let steps = tasks.flat_map(|task| &task.steps);
        let ancestry = run.image().and_then(|image| image.ancestry.as_deref());
        let parents = ancestry.into_iter().flat_map(ImageAncestry::parents);
        steps.flat_map(|step| &step.reads).chain(parents)
    }

    fn keep_for_fleet(&self, reasons: &mut KeepReasons, fleet: &FleetRecord, is_unobserved: bool) {
        let name = || fleet.spec.name.clone();
        let target = fleet.target.as_ref().map(|target| &target.version);
        let current = fleet.good.iter().chain(target);
        let unless_restored = |reason: KeepReason| match fleet.restore {
            Some(_) => KeepReason::Restored(name()),
            None => reason,
        };
        reasons.keep_all(current.clone(), &unless_restored(KeepReason::Fleet(name())));
        let requested = fleet.requested.as_ref().map(|request| &request.version);
        reasons.keep_all(requested, &KeepReason::Queued(name()));
        let earlier = self.earlier_good_version(fleet);
        let earlier = earlier.iter().chain(&fleet.previous_good);
        reasons.keep_all(
            earlier,
            &unless_restored(KeepReason::RollbackTarget(name())),
        );
        if is_unobserved && fleet.may_have_sets() {
            let well = fleet.well.iter().map(|well| &well.version);
            let fleet_versions = current.chain(well).chain(&fleet.barred);
            let images = fleet_versions.map(|version| &version.image);
            for image in images.chain([&fleet.spec.channel.image]) {
                let reason = KeepReason::Unobserved(name());
                reasons.images.insert(image.clone(), reason);
            }
        }
    }

    fn keep_for_run(&self, reasons: &mut KeepReasons, run: &Run) {
        let reason = KeepReason::Run(run.id);
        if let Some(published) = run.version() {
            reasons.keep(published, reason);
            return;
        }
        reasons.keep_all(self.versions_read_by(run), &reason);
        let inputs = run.pipeline.iter().flat_map(|own| own.bake.images());
        for (image, channel) in inputs {
            if let InputVersion::Number(number) = self.input_version(run, image, channel) {
                reasons.keep_number(image, number, reason.clone());
            }
        }
    }

    fn keep_for_image(&self, reasons: &mut KeepReasons, image: &ImageRecord, count: Option<u32>) {
        for (channel, number) in &image.channels {
            reasons.keep_number(&image.name, *number, KeepReason::Channel(channel.clone()));
        }
        for (channel, number) in &image.before {
            let reason = KeepReason::RevertTarget(channel.clone());
            reasons.keep_number(&image.name, *number, reason);
        }
        let records: Vec<&ImageVersion> = self.versions_of(image).collect();
        let versions = || records.iter().map(|record| &record.version);
        let Some(count) = count else {
            reasons.keep_all(versions(), &KeepReason::NoRule);
            return;
        };
        let newest = count as usize;
        // A version without its full replica must not displace a usable one.
        let usable = || records.iter().filter(|record| record.has_replica());
        let latest = usable().take(newest).map(|record| &record.version);
        reasons.keep_all(latest, &KeepReason::Newest(count));
        // Versions of other branches must not displace those of the default branch.
        let rule = image.keep.as_ref();
        if rule.is_none_or(|rule| is_main_source(&rule.source)) {
            let own = usable().filter(|record| {
                let published = record.published.as_ref();
                published.is_none_or(|published| is_main_source(&published.source))
            });
            let own = own.take(newest).map(|record| &record.version);
            reasons.keep_all(own, &KeepReason::NewestOfDefault(count));
        }
        if let Some(reason) = reasons.images.remove(&image.name) {
            reasons.keep_all(versions(), &reason);
        }
    }

    /// Keeps the bases of kept versions, so that they can be revoked. A chain ends where it reaches an
    /// image for the second time; otherwise an image that builds on itself would keep everything.
    fn keep_bases(&self, reasons: &mut KeepReasons, team: &TeamName) {
        let kept_versions: Vec<VersionRef> = reasons.versions.keys().cloned().collect();
        for version in kept_versions {
            let mut images = BTreeSet::new();
            let mut child = version;
            while images.insert(child.image.clone()) {
                // Another team's version must not appear in a reason.
                let record = self.versions.get(&child).filter(|own| own.team == *team);
                // Without a record of its ancestry, only a base of the form IMAGE@CHANNEL is ours.
                let record = record.filter(|record| {
                    record.image.ancestry.is_some() || record.image.base.contains('@')
                });
                let bases = record.map(|record| self.bases_of(record));
                let Some(base) = bases.and_then(|mut bases| bases.pop()) else {
                    break;
                };
                reasons.keep(&base, KeepReason::Base(child));
                child = base;
            }
        }
    }
}
