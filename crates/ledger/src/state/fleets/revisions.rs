//! A fleet's settings revisions: their content, which are good or blocked, and which each instance
//! has received.
//!
//! A revision gets its number when a rollout begins, and equal content has one number. It is kept,
//! without the values of its secrets, for as long as a rollback or a block refers to it. Those values
//! are kept only while a release can still be delivered. [`crate::state::rollouts::release_choice`] decides which
//! revision a rollout gets.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::feature::Feature;
use oast_model::fleet::{InstanceView, VersionRef};
use oast_model::ids::{RolloutId, TaskId};
use oast_model::names::{FleetName, InstanceName, SecretName};
use oast_model::pipeline::AppSpec;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::release::{ReleaseRef, ReleaseSettings, SettingChange, SettingsRevision};
use oast_model::resource::{FleetSettings, InstanceProfile, SettingValue};
use oast_model::task::{BatchAction, BatchOrder, BatchOutput};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::fleet_secrets::{self, FleetSecret};
use crate::state::version::is_default;
use crate::state::{FleetRecord, Ledger, Rollout, RolloutPhase};

/// Number of earlier good releases that a fleet remembers.
const EARLIER_MAX: usize = 30;
/// Number of failed revisions that a fleet remembers.
const BLOCKED_MAX: usize = 10;

/// The content of a settings revision. The default is that of [`SettingsRevision::NONE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionRecord {
    /// The variables and files.
    pub settings: FleetSettings,
    /// The selected services; empty for all.
    pub services: Vec<String>,
    /// The version of each secret that `settings` names.
    pub secrets: BTreeMap<SecretName, PinnedSecret>,
    /// `None` for [`FleetReleases::first_profile`]. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<Box<InstanceProfile>>,
}

/// One version of a fleet's secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedSecret {
    /// Its number.
    pub version: u64,
    /// The URL of that value, if it comes from a key vault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
}

impl RevisionRecord {
    /// Whether both are equal apart from their secrets' versions.
    pub fn has_same_keys(&self, other: &RevisionRecord) -> bool {
        self.has_same_settings(other) && self.profile == other.profile
    }

    /// Whether both have the same variables, files and services.
    pub fn has_same_settings(&self, other: &RevisionRecord) -> bool {
        self.settings == other.settings && self.services == other.services
    }

    /// Whether it has nothing that an instance must receive.
    pub fn is_empty(&self) -> bool {
        self.has_same_settings(&RevisionRecord::default())
    }

    /// What `new` changes, apart from the profile.
    pub fn changes_to(&self, new: &RevisionRecord) -> Vec<SettingChange> {
        let mut changes = Vec::new();
        let mut compare = |table: &str, old: &SettingsTable, new: &SettingsTable| {
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let key = format!("{table}.{name}");
                changes.extend(match (old.get(name), new.get(name)) {
                    (None, _) => Some(SettingChange::Added(key)),
                    (_, None) => Some(SettingChange::Removed(key)),
                    (old, new) => (old != new).then_some(SettingChange::Changed(key)),
                });
            }
        };
        compare("env", &self.settings.env, &new.settings.env);
        compare("files", &self.settings.files, &new.settings.files);
        if self.services != new.services {
            changes.push(SettingChange::Changed("services".to_owned()));
        }
        for (name, new) in &new.secrets {
            if let Some(old) = self.secrets.get(name).filter(|old| *old != new) {
                let rotated = SettingChange::Rotated(name.clone(), old.version, new.version);
                changes.push(rotated);
            }
        }
        changes
    }
}

type SettingsTable = BTreeMap<String, SettingValue>;

/// A revision whose rollout failed although the version stayed the same.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedRevision {
    /// The revision.
    pub revision: SettingsRevision,
    /// The rollout that brought it, or the one that a user started to leave it.
    pub rollout: RolloutId,
    /// The secret versions that it introduced. Setting one of them again lifts the block.
    pub(crate) secrets: BTreeMap<SecretName, u64>,
    /// Nothing else changed, so these versions are blocked with any settings.
    pub(crate) is_rotation: bool,
}

/// A fleet's releases and secrets. Since cluster version 4.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetReleases {
    /// The revision of the good version.
    #[serde(skip_serializing_if = "is_default")]
    pub good: SettingsRevision,
    /// The highest number so far.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) last: SettingsRevision,
    /// The good releases that rollbacks return to, most recent first. Rotations add none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<ReleaseRef>,
    /// Revisions that failed, most recent first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blocked: Vec<BlockedRevision>,
    /// The user whose applied settings wait for the active rollout to end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending: Option<String>,
    /// The fleet's secrets, without their values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) secrets: BTreeMap<SecretName, FleetSecret>,
    /// What batches gave to each instance; `None` if a batch began to change it and did not
    /// succeed. An instance without an entry has no settings.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    delivered: BTreeMap<InstanceName, Option<SettingsRevision>>,
    /// The profile before its first change; `None` while that is the declared one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_profile: Option<Box<InstanceProfile>>,
    /// Who has changed the declared settings or profile since the fleet last ran them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) edited_by: BTreeSet<String>,
    /// Who made the changes that followed each of `earlier`. A rollback makes those unreleased again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier_editors: Vec<(ReleaseRef, BTreeSet<String>)>,
    /// A rollback has left the declared profile, which may not fit the good version.
    #[serde(skip_serializing_if = "is_default")]
    pub is_profile_undone: bool,
}

impl FleetReleases {
    /// An instance's revision as it reports it, or else as a batch delivered it. `None` if it has no
    /// release, or if that is unknown.
    pub fn revision_on(&self, view: &InstanceView) -> Option<SettingsRevision> {
        match view.lacks_release() {
            true => None,
            false => view
                .reported_revision()
                .or_else(|| self.delivered_to(&view.name)),
        }
    }

    /// Whether an instance is known to have this release.
    pub fn runs(&self, view: &InstanceView, release: &ReleaseRef) -> bool {
        view.version.as_ref() == Some(&release.version)
            && self.revision_on(view) == Some(release.revision)
    }

    /// Whether an instance has the release's version but must be replaced, because it may have
    /// accepted other settings.
    pub fn has_other_settings(&self, view: &InstanceView, release: &ReleaseRef) -> bool {
        view.version.as_ref() == Some(&release.version)
            && !view.lacks_release()
            && self.revision_on(view) != Some(release.revision)
    }

    fn delivered_to(&self, name: &InstanceName) -> Option<SettingsRevision> {
        let entry = self.delivered.get(name).copied();
        entry.unwrap_or(Some(SettingsRevision::NONE))
    }

    fn set_delivered(&mut self, name: &InstanceName, revision: Option<SettingsRevision>) {
        match revision {
            Some(SettingsRevision::NONE) => self.delivered.remove(name),
            other => self.delivered.insert(name.clone(), other),
        };
    }

    /// Forgets a deleted version, which a later version of that name must not inherit.
    pub(crate) fn forget(&mut self, version: &VersionRef) {
        self.earlier.retain(|release| release.version != *version);
    }
}

impl FleetRecord {
    /// The latest release that the whole fleet ran successfully. Repairs and new instances get it.
    pub fn good_release(&self) -> Option<ReleaseRef> {
        self.good.as_ref().map(|good| self.releases.good.of(good))
    }

    /// Whether an instance is known to have this release.
    pub fn runs(&self, view: &InstanceView, release: &ReleaseRef) -> bool {
        self.releases.runs(view, release)
    }

    /// An instance's release, if that is known.
    pub fn release_on(&self, view: &InstanceView) -> Option<ReleaseRef> {
        Some(self.releases.revision_on(view)?.of(view.version.as_ref()?))
    }

    /// Whether an instance has another version, or other settings, than the good ones. Unknown
    /// settings count as other ones, unless a guest daemon can still tell.
    pub fn has_drifted(&self, view: &InstanceView) -> bool {
        let has_other_settings = match self.releases.revision_on(view) {
            Some(revision) => revision != self.releases.good,
            None => view.guest.is_none(),
        };
        view.version.is_some() && (view.version != self.good || has_other_settings)
    }

    /// Whether a move to this version and these settings returns to what ran well recently, so
    /// that it needs no validation.
    pub fn is_way_back(
        &self,
        version: &VersionRef,
        settings: &RolloutSettings,
        now: Timestamp,
    ) -> bool {
        match self.good.as_ref() == Some(version) && settings.from != settings.to {
            true => settings.is_restored,
            false => self.ran_well(version, now),
        }
    }

    /// The instances that a rollout of only settings has updated, for [`oast_model::fleet::GateProbe`].
    pub fn updated_instances(&self, rollout: &Rollout) -> Vec<InstanceName> {
        if !rollout.changes_only_settings() {
            return Vec::new();
        }
        let all = rollout.batches.iter().flat_map(|batch| &batch.instances);
        let is_updated =
            |name: &&InstanceName| self.releases.delivered_to(name) == Some(rollout.settings.to);
        let updated: BTreeSet<&InstanceName> = all.filter(is_updated).collect();
        updated.into_iter().cloned().collect()
    }
}

/// The settings that a rollout moves between.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolloutSettings {
    /// The revision of the previous version.
    pub from: SettingsRevision,
    /// The revision of the target version.
    pub to: SettingsRevision,
    /// The differences between them.
    pub changes: Vec<SettingChange>,
    /// The target has the plain settings of an earlier release, because this is a rollback.
    pub is_restored: bool,
    /// The failed rollout whose settings or secret versions it leaves out.
    pub avoids: Option<RolloutId>,
}

impl RolloutSettings {
    /// Those of a rollout that keeps the fleet's good settings.
    pub fn keeping(fleet: &FleetRecord) -> RolloutSettings {
        RolloutSettings {
            from: fleet.releases.good,
            to: fleet.releases.good,
            ..RolloutSettings::default()
        }
    }

    /// One line for each change, and one for the settings that are left out.
    pub fn describe(&self) -> Vec<String> {
        let avoided = self
            .avoids
            .map(|rollout| ReasonCode::LastGoodSettings { rollout });
        let avoided = avoided.map(|code| EndReason::from(code).to_string());
        let changes = self.changes.iter().map(ToString::to_string);
        changes.chain(avoided).collect()
    }

    /// Whether the port or the health check changes.
    pub fn changes_endpoint(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, SettingChange::Changed(key) if key == "serve" || key == "health"))
    }
}

impl Rollout {
    /// The release that the fleet had.
    pub fn old_release(&self) -> Option<ReleaseRef> {
        self.from.as_ref().map(|from| self.settings.from.of(from))
    }

    /// The release that it brings.
    pub fn new_release(&self) -> ReleaseRef {
        self.settings.to.of(&self.to)
    }

    /// The release that its batches currently deploy.
    pub fn wanted_release(&self) -> Option<ReleaseRef> {
        match self.phase {
            RolloutPhase::RollingBack | RolloutPhase::RolledBack => self.old_release(),
            _ => Some(self.new_release()),
        }
    }

    /// Whether it brings another version, or the fleet's first.
    pub fn changes_version(&self) -> bool {
        self.from.as_ref() != Some(&self.to)
    }

    /// Whether it brings other settings or secret versions.
    pub fn changes_settings(&self) -> bool {
        self.settings.from != self.settings.to
    }

    /// Whether it brings other settings for the same version.
    pub fn changes_only_settings(&self) -> bool {
        self.changes_settings() && !self.changes_version()
    }
}

impl Ledger {
    /// The content of a revision. Empty for one that is not kept.
    pub fn revision(&self, fleet: &FleetName, revision: SettingsRevision) -> &RevisionRecord {
        static EMPTY: RevisionRecord = RevisionRecord {
            settings: FleetSettings {
                env: BTreeMap::new(),
                files: BTreeMap::new(),
            },
            services: Vec::new(),
            secrets: BTreeMap::new(),
            profile: None,
        };
        let record = self.revisions.get(&(fleet.clone(), revision));
        record.unwrap_or(&EMPTY)
    }

    /// The kept revisions of a fleet.
    pub(crate) fn revisions_of<'a>(
        &'a self,
        fleet: &'a FleetName,
    ) -> impl Iterator<Item = (SettingsRevision, &'a RevisionRecord)> {
        let all = self.revisions.iter();
        all.filter(move |((of, _), _)| of == fleet)
            .map(|((_, revision), record)| (*revision, record))
    }

    /// What an instance of this release receives. `None` if it has neither `app` nor settings.
    pub fn release_settings(
        &self,
        fleet: &FleetName,
        release: &ReleaseRef,
    ) -> Option<ReleaseSettings> {
        let no_app = AppSpec::default();
        let app = match self.app_of(&release.version) {
            Some(app) => app,
            None if self.revision(fleet, release.revision).is_empty() => return None,
            None => &no_app,
        };
        let record = self.revision(fleet, release.revision);
        let (mut secrets, mut references) = (BTreeMap::new(), BTreeMap::new());
        for (name, pinned) in &record.secrets {
            if app.has_processes() {
                secrets.insert(name.clone(), pinned.version);
            } else if let Some(reference) = &pinned.reference {
                references.insert(name.clone(), reference.clone());
            }
        }
        Some(ReleaseSettings {
            release: release.clone(),
            fleet: fleet.clone(),
            commit: self.versions.get(&release.version)?.commit.clone(),
            settings: record.settings.clone(),
            services: match record.services.is_empty() {
                true => app.services.keys().cloned().collect(),
                false => record.services.clone(),
            },
            secrets,
            references,
        })
    }

    /// The releases that a task may still deliver to an instance of this fleet.
    pub fn releases_in_use(&self, fleet: &FleetRecord) -> BTreeSet<ReleaseRef> {
        let mut releases: BTreeSet<ReleaseRef> = fleet.good_release().into_iter().collect();
        if let Some(rollout) = fleet.active.and_then(|id| self.rollouts.get(&id)) {
            releases.insert(rollout.new_release());
        }
        let repairs = fleet.repairs.iter().filter_map(|id| self.tasks.get(id));
        releases.extend(repairs.filter_map(|task| task.kind.batch()?.release()));
        releases.extend(fleet.commands.undelivered());
        releases
    }
}

/// Marks the instances whose revision a new batch will change.
pub(crate) fn begin_delivery(ledger: &mut Ledger, order: &BatchOrder) {
    let Some(fleet) = ledger.fleets.get(&order.fleet) else {
        return;
    };
    let changes = |name: &&InstanceName| fleet.releases.delivered_to(name) != Some(order.revision);
    let changed: Vec<&InstanceName> = order.instances.iter().filter(changes).collect();
    if order.release().is_none() || changed.is_empty() {
        return;
    }
    let fleet = ledger.fleets.get_mut(&order.fleet).expect("found above");
    for name in changed {
        fleet.releases.set_delivered(name, None);
    }
}

/// Records what a finished batch has delivered or deleted.
pub(crate) fn end_delivery(ledger: &mut Ledger, task: TaskId, output: &BatchOutput) {
    let Some(order) = ledger.tasks.get(&task).and_then(|task| task.kind.batch()) else {
        return;
    };
    let revision = match order.action {
        BatchAction::Deploy(_) => order.revision,
        BatchAction::Remove => SettingsRevision::NONE,
        BatchAction::Restart | BatchAction::Hold => return,
    };
    // A rollout replaces a failed instance again anyway. After a repair, doubt would make the next
    // repair replace an unhealthy instance at once, and so without end.
    let is_repair = order.batch.is_none();
    let reported = output.instances.iter().filter(|one| one.good || is_repair);
    let instance_names: BTreeSet<&InstanceName> = order.instances.iter().collect();
    let delivered_instances = reported.filter(|one| instance_names.contains(&one.name));
    let fleet = ledger.fleets.get(&order.fleet);
    if fleet.is_none_or(|fleet| fleet.releases.last.is_none()) {
        return;
    }
    let fleet = ledger.fleets.get_mut(&order.fleet).expect("found above");
    for instance in delivered_instances {
        fleet.releases.set_delivered(&instance.name, Some(revision));
    }
}

/// Blocks the revision of a rollout that changed only settings and failed.
pub(crate) fn block_failed(ledger: &mut Ledger, id: RolloutId) {
    let rollout = ledger.rollouts.get(&id);
    if let Some(rollout) = rollout.filter(|rollout| rollout.changes_only_settings()) {
        let (name, RolloutSettings { from, to, .. }) =
            (rollout.fleet.clone(), rollout.settings.clone());
        block_revision(ledger, &name, id, from, to);
    }
}

fn block_revision(
    ledger: &mut Ledger,
    name: &FleetName,
    rollout: RolloutId,
    good: SettingsRevision,
    revision: SettingsRevision,
) {
    let (good, failed) = (ledger.revision(name, good), ledger.revision(name, revision));
    let secrets = failed.secrets.iter();
    let secrets = secrets.filter(|(name, pinned)| good.secrets.get(*name) != Some(*pinned));
    let blocked = BlockedRevision {
        revision,
        rollout,
        secrets: secrets
            .map(|(name, pinned)| (name.clone(), pinned.version))
            .collect(),
        is_rotation: failed.has_same_keys(good),
    };
    let fleet = ledger.fleets.get_mut(name).expect("a rollout's fleet");
    let all = &mut fleet.releases.blocked;
    all.retain(|other| other.revision != revision);
    all.insert(0, blocked);
    all.truncate(BLOCKED_MAX);
}

/// Lifts the block that a rollout has set, because its failure says nothing about the settings.
pub(crate) fn unblock_revision(ledger: &mut Ledger, name: &FleetName, id: RolloutId) {
    if let Some(fleet) = ledger.fleets.get_mut(name) {
        fleet.releases.blocked.retain(|one| one.rollout != id);
    }
}

/// Makes the revision of a successful rollout the good one.
pub(crate) fn record_success(ledger: &mut Ledger, id: RolloutId) {
    if !ledger.has(Feature::Releases) {
        return;
    }
    let rollout = ledger.rollouts.get(&id).expect("an open rollout").clone();
    let (name, settings) = (&rollout.fleet, &rollout.settings);
    let (old, new) = (
        ledger.revision(name, settings.from),
        ledger.revision(name, settings.to),
    );
    let is_other = rollout.changes_version() || !old.has_same_keys(new);
    if settings.is_restored && is_other && !rollout.changes_version() {
        // Otherwise the next version would bring back the settings that the user has rejected.
        block_revision(ledger, name, id, settings.to, settings.from);
    }
    let is_declared = ledger
        .fleets
        .get(name)
        .is_some_and(|fleet| ledger.unreleased_changes(fleet).is_empty());
    let fleet = ledger.fleets.get_mut(name).expect("a rollout's fleet");
    let releases = &mut fleet.releases;
    let editors = match is_declared {
        true => std::mem::take(&mut releases.edited_by),
        false => BTreeSet::new(),
    };
    releases.good = settings.to;
    releases.blocked.retain(|one| one.revision != settings.to);
    if !is_other {
        return;
    }
    let earlier = &mut releases.earlier;
    let position = earlier.iter().position(|one| one.version == rollout.to);
    if let Some(place) = position.filter(|_| settings.is_restored) {
        let undone: Vec<ReleaseRef> = earlier.drain(..=place).collect();
        let entries = releases
            .earlier_editors
            .iter()
            .filter(|(release, _)| !is_declared && undone.contains(release));
        releases
            .edited_by
            .extend(entries.flat_map(|(_, names)| names).cloned());
    } else {
        earlier.splice(..0, rollout.old_release());
        earlier.truncate(EARLIER_MAX);
        let entry = rollout
            .old_release()
            .zip(Some(editors).filter(|names| !names.is_empty()));
        releases.earlier_editors.splice(..0, entry);
    }
    releases
        .earlier_editors
        .retain(|(release, _)| earlier.contains(release));
    releases.earlier_editors.truncate(EARLIER_MAX);
}

/// Deletes the revisions and secret values that a fleet no longer needs, or all of a removed fleet.
pub(crate) fn collect_unused(ledger: &mut Ledger, name: &FleetName) {
    let mut used_revisions: BTreeSet<SettingsRevision> = BTreeSet::new();
    if let Some(fleet) = ledger.fleets.get(name) {
        let in_use = ledger.releases_in_use(fleet);
        let releases = in_use.iter().chain(&fleet.releases.earlier);
        used_revisions.extend(releases.map(|release| release.revision));
        used_revisions.extend(fleet.releases.blocked.iter().map(|one| one.revision));
    }
    let stored = ledger.revisions_of(name).map(|(revision, _)| revision);
    let unused: Vec<SettingsRevision> =
        stored.filter(|one| !used_revisions.contains(one)).collect();
    for revision in unused {
        ledger.revisions.remove(&(name.clone(), revision));
    }
    fleet_secrets::collect_unused(ledger, name);
}

/// Removes a fleet with its revisions and secrets.
pub(crate) fn remove_fleet(ledger: &mut Ledger, name: &FleetName) {
    ledger.forget_fleet_moves(name);
    ledger.fleets.remove(name);
    collect_unused(ledger, name);
}
