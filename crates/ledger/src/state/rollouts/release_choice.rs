//! Decides which settings a rollout gets, and starts the rollouts that change only settings.
//!
//! ```text
//!                                plain settings            secret versions
//! new version, `oast apply`      as declared               the newest
//! `oast fleet restart`           the good release's        the newest
//! rollback by a user             the earlier release's     the good release's
//! repair, automatic rollback     the good release's        the good release's
//! ```
//!
//! A new version leaves out settings and secret versions that have failed. The profile goes with the
//! plain settings, but a new version always gets the declared one, and a restart does unless it failed.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::azure::USER_DATA_MAX;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::names::{FleetName, SecretName};
use oast_model::pipeline::AppSpec;
use oast_model::release::user_data::user_data_size;
use oast_model::release::{
    RELEASE_SECRETS_MAX, ReleaseRef, SettingChange, SettingsMismatch, SettingsProblem,
    SettingsRevision,
};
use oast_model::resource::{FleetSpec, ProviderKind, SettingValue};
use serde::{Deserialize, Serialize};

use super::rollout_control::revocation_reason;
use super::rollout_start::begin_rollout;
use crate::state::fleets::revisions::{
    BlockedRevision, PinnedSecret, RevisionRecord, RolloutSettings,
};
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger, Rollout, RolloutRequest,
};

/// Which settings a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingsIntent {
    /// The declared ones for a version that is new here, and otherwise those that it ran with.
    #[default]
    Automatic,
    /// The declared ones, for the good version.
    Declared,
    /// The declared ones for the good version, even if they are blocked.
    Retried,
    /// The good ones with the newest secret versions, even if those are blocked: the old password may
    /// have been revoked since they failed.
    Rotated,
    /// Those of the release that a rollback returns to.
    Restored,
}

impl SettingsIntent {
    /// Whether it brings untried settings for the good version, so that the fleet's gates apply.
    pub(super) const fn is_change(self) -> bool {
        matches!(
            self,
            SettingsIntent::Declared | SettingsIntent::Retried | SettingsIntent::Rotated
        )
    }
}

/// The settings that a request would get now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsChoice {
    /// What its rollout records.
    pub summary: RolloutSettings,
    /// The content of the target revision.
    pub content: RevisionRecord,
}

/// Which version of a secret is preferred. The other one is used if there is no such version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SecretAge {
    Newest,
    Running,
}

/// The inputs of a choice.
struct Chooser<'a> {
    ledger: &'a Ledger,
    fleet: &'a FleetRecord,
    version: &'a VersionRef,
    good: &'a RevisionRecord,
}

impl<'a> Chooser<'a> {
    fn new(ledger: &'a Ledger, fleet: &'a FleetRecord, version: &'a VersionRef) -> Chooser<'a> {
        Chooser {
            ledger,
            fleet,
            version,
            good: ledger.revision(&fleet.spec.name, fleet.releases.good),
        }
    }

    /// Gives each secret of these settings a version. A secret without a value gets no entry.
    fn pinned(&self, plain: &RevisionRecord, age: SecretAge) -> RevisionRecord {
        let pin = |name: &SecretName| {
            let newest = self.fleet.secret(name).map(|secret| secret.newest());
            let running = self.good.secrets.get(name).cloned();
            let pinned = match age {
                // After a restore, the good release's versions may not be the running ones.
                SecretAge::Running if self.fleet.restore.is_none() => running.or(newest),
                SecretAge::Running | SecretAge::Newest => newest.or(running),
            };
            Some((name.clone(), pinned?))
        };
        let names = plain.settings.secrets().into_iter();
        let secrets: BTreeMap<SecretName, PinnedSecret> = names.filter_map(pin).collect();
        RevisionRecord {
            settings: plain.settings.clone(),
            services: plain.services.clone(),
            profile: plain.profile.clone(),
            secrets,
        }
    }

    fn blocker(&self, content: &RevisionRecord) -> Option<&'a BlockedRevision> {
        let is_for_new_version = self.fleet.good.as_ref() != Some(self.version);
        let matches = |blocked: &&BlockedRevision| {
            let failed = self
                .ledger
                .revision(&self.fleet.spec.name, blocked.revision);
            let has_secret = |(name, version): (&SecretName, &u64)| {
                content.secrets.get(name).map(|pinned| pinned.version) == Some(*version)
            };
            // A push does not bring settings back only because the profile has changed since.
            let is_same = failed.has_same_keys(content)
                || (failed.has_same_settings(content)
                    && !failed.has_same_settings(self.good)
                    && is_for_new_version);
            (blocked.is_rotation || is_same) && blocked.secrets.iter().all(has_secret)
        };
        let block = self.fleet.releases.blocked.iter().find(matches);
        block.filter(|_| content != self.good)
    }

    /// These settings with the newest secret versions, unless the rotation to those has failed.
    /// Also returns the rollout of that failure.
    fn with_usable_secrets(&self, plain: &RevisionRecord) -> (RevisionRecord, Option<RolloutId>) {
        let newest = self.pinned(plain, SecretAge::Newest);
        match self.blocker(&newest).filter(|blocked| blocked.is_rotation) {
            Some(blocked) => (
                self.pinned(plain, SecretAge::Running),
                Some(blocked.rollout),
            ),
            None => (newest, None),
        }
    }

    /// The declared settings for a version that is new here, or the good ones if those are blocked.
    fn for_new_version(&self) -> (RevisionRecord, Option<RolloutId>) {
        let (content, avoids) = self.with_usable_secrets(&declared_settings(self.fleet));
        if let Some(blocked) = self.blocker(&content) {
            let (mut fallback, _) = self.with_usable_secrets(self.good);
            fallback.profile.clone_from(&content.profile);
            if fallback == content && content.profile != self.good.profile {
                return (content, avoids);
            }
            // A version that needs the blocked settings is probably what they were lacking.
            if self.check(&fallback).is_ok() {
                return (fallback, Some(blocked.rollout));
            }
        }
        (content, avoids)
    }

    /// The good settings with the newest secret versions, and the declared profile unless that failed.
    fn restarted(&self) -> RevisionRecord {
        let mut content = self.pinned(self.good, SecretAge::Newest);
        if !self.fleet.releases.is_profile_undone {
            content.profile = self.fleet.declared_profile();
        }
        content
    }

    /// The plain settings with which the version last ran, and the running secret versions.
    fn restored(&self) -> RevisionRecord {
        let plain = match self.fleet.earlier_release(self.version) {
            Some(earlier) => self
                .ledger
                .revision(&self.fleet.spec.name, earlier.revision),
            None if self.takes_settings() => self.good,
            None => {
                return RevisionRecord {
                    profile: self.good.profile.clone(),
                    ..RevisionRecord::default()
                };
            }
        };
        self.pinned(plain, SecretAge::Running)
    }

    /// Without the guest daemon, only Azure has a way into an instance: its user data. A Windows
    /// version can use that without `app`.
    fn takes_settings(&self) -> bool {
        let is_on_azure = self.fleet.spec.provider == ProviderKind::Azure;
        let app = self.ledger.app_of(self.version);
        app.is_some_and(|app| app.has_daemon() || is_on_azure)
            || self.ledger.is_windows(self.version)
    }

    fn check(&self, content: &RevisionRecord) -> Result<(), SettingsMismatch> {
        let first = self.mismatches(content).into_iter().next();
        first.map_or(Ok(()), Err)
    }

    /// Every reason why these settings do not fit the version.
    fn mismatches(&self, content: &RevisionRecord) -> Vec<SettingsMismatch> {
        if !self.takes_settings() && !content.is_empty() {
            return vec![SettingsMismatch::NoApp];
        }
        let no_app = AppSpec::default();
        let app = match self.ledger.app_of(self.version) {
            Some(app) => app,
            None if content.is_empty() => return Vec::new(),
            None => &no_app,
        };
        let mut mismatches = Vec::new();
        let missing = app.needs.iter().filter(|name| !content.settings.has(name));
        let missing: Vec<String> = missing.cloned().collect();
        if !missing.is_empty() {
            mismatches.push(SettingsMismatch::Missing(missing));
        }
        let selected = content.services.iter();
        for name in selected.filter(|name| !app.services.contains_key(*name)) {
            mismatches.push(SettingsMismatch::UnknownService {
                name: name.clone(),
                known: app.services.keys().cloned().collect(),
            });
        }
        let secret_names = content.settings.secrets().into_iter();
        let unknown = secret_names.filter(|name| !content.secrets.contains_key(*name));
        let unknown: Vec<SecretName> = unknown.cloned().collect();
        if !unknown.is_empty() {
            mismatches.push(SettingsMismatch::UnknownSecrets(unknown));
        }
        let mut secrets = content.secrets.iter();
        if !app.has_processes()
            && let Some((name, _)) = secrets.find(|(_, pinned)| pinned.reference.is_none())
        {
            mismatches.push(SettingsMismatch::StoredSecret(name.clone()));
        }
        if let Some(azure) = &self.fleet.spec.azure {
            let settings = (!app.has_processes()).then_some(&content.settings);
            let reference = |name: &SecretName| content.secrets.get(name)?.reference.clone();
            let size = user_data_size(azure, settings, reference);
            if size > USER_DATA_MAX {
                mismatches.push(SettingsMismatch::UserData(size));
            }
        }
        let size = |name: &SecretName| {
            let id = self
                .fleet
                .secret_id(name, content.secrets.get(name)?.version);
            // The ciphertext is in base64.
            Some(self.ledger.secret_values.get(&id)?.data.len() / 4 * 3)
        };
        let uses = content.settings.values().filter_map(SettingValue::secret);
        let secret_bytes: usize = uses.filter_map(size).sum();
        if secret_bytes > RELEASE_SECRETS_MAX {
            mismatches.push(SettingsMismatch::TooLarge);
        }
        if app.is_for_windows() {
            let obstacle = content.settings.windows_obstacle(secret_bytes);
            mismatches.extend(obstacle.map(SettingsMismatch::Windows));
        }
        mismatches
    }

    fn choose(&self, request: &RolloutRequest) -> Result<SettingsChoice, SettingsMismatch> {
        let choice = self.candidate(request)?;
        self.check(&choice.content)?;
        Ok(choice)
    }

    /// The settings that a request asks for, whether or not they fit the version.
    fn candidate(&self, request: &RolloutRequest) -> Result<SettingsChoice, SettingsMismatch> {
        let fleet = self.fleet;
        let is_good = fleet.good.as_ref() == Some(self.version);
        let mut is_restored = false;
        let (content, avoids) = match request.settings {
            SettingsIntent::Automatic
                if request.run.is_some() || !self.ledger.can_return_to(fleet, self.version) =>
            {
                self.for_new_version()
            }
            SettingsIntent::Automatic if is_good => (self.good.clone(), None),
            SettingsIntent::Automatic | SettingsIntent::Restored => {
                is_restored = true;
                (self.restored(), None)
            }
            SettingsIntent::Declared => {
                let (content, avoids) = self.with_usable_secrets(&declared_settings(fleet));
                if let Some(blocked) = self.blocker(&content) {
                    return Err(SettingsMismatch::Blocked(blocked.rollout));
                }
                (content, avoids)
            }
            SettingsIntent::Retried => (
                self.pinned(&declared_settings(fleet), SecretAge::Newest),
                None,
            ),
            SettingsIntent::Rotated => (self.restarted(), None),
        };
        let to = self.number_of(&content);
        let summary = RolloutSettings {
            from: fleet.releases.good,
            to,
            changes: fleet.changes_between(self.good, &content),
            is_restored: is_restored && self.ledger.has(Feature::Releases),
            avoids,
        };
        Ok(SettingsChoice { summary, content })
    }

    /// The number that this content has, or else the next one.
    fn number_of(&self, content: &RevisionRecord) -> SettingsRevision {
        if *content == RevisionRecord::default() {
            return SettingsRevision::NONE;
        }
        let mut revisions = self.ledger.revisions_of(&self.fleet.spec.name);
        let existing_revision = revisions.find(|(_, record)| *record == content);
        let next = SettingsRevision(self.ledger.next_number(self.fleet.releases.last.0));
        existing_revision.map_or(next, |(revision, _)| revision)
    }
}

/// A fleet's declared settings, without secret versions.
fn declared_settings(fleet: &FleetRecord) -> RevisionRecord {
    let spec = &fleet.spec;
    RevisionRecord {
        profile: fleet.declared_profile(),
        settings: spec.settings.clone(),
        services: spec.services.clone(),
        secrets: BTreeMap::new(),
    }
}

impl From<SettingsProblem> for CommandRejection {
    fn from(problem: SettingsProblem) -> CommandRejection {
        CommandRejection::Settings(Box::new(problem))
    }
}

impl FleetRecord {
    /// The previous release, if it differs from the good one only in its settings.
    pub fn earlier_settings(&self) -> Option<&ReleaseRef> {
        let previous = self.releases.earlier.first();
        previous.filter(|previous| self.good.as_ref() == Some(&previous.version))
    }

    /// The earlier release that a rollback to this version restores.
    fn earlier_release(&self, version: &VersionRef) -> Option<&ReleaseRef> {
        let mut earlier = self.releases.earlier.iter();
        match self.good.as_ref() == Some(version) {
            true => self.earlier_settings().filter(|_| self.restore.is_none()),
            false => earlier.find(|release| release.version == *version),
        }
    }

    /// A request for other settings on this version, with the terms of the fleet's last pipeline.
    pub fn settings_request(
        &self,
        version: VersionRef,
        intent: SettingsIntent,
        requested_by: &str,
    ) -> RolloutRequest {
        RolloutRequest {
            settings: intent,
            on_failure: self.on_failure,
            ..self.manual_request(version, requested_by)
        }
    }
}

impl Ledger {
    /// The settings that a request would get now.
    ///
    /// # Errors
    /// Why the request cannot start.
    pub fn choose_settings(
        &self,
        fleet: &FleetRecord,
        request: &RolloutRequest,
    ) -> Result<SettingsChoice, SettingsProblem> {
        let chosen = Chooser::new(self, fleet, &request.version).choose(request);
        chosen.map_err(|cause| SettingsProblem {
            fleet: fleet.spec.name.clone(),
            version: request.version.clone(),
            cause,
        })
    }

    fn settings_mismatches(
        &self,
        fleet: &FleetRecord,
        request: &RolloutRequest,
    ) -> Vec<SettingsMismatch> {
        let chooser = Chooser::new(self, fleet, &request.version);
        match chooser.candidate(request) {
            Ok(choice) => chooser.mismatches(&choice.content),
            Err(cause) => vec![cause],
        }
    }

    /// Whether a request's release needs a secret that the fleet does not have.
    pub fn lacks_secret(&self, fleet: &FleetRecord, request: &RolloutRequest) -> bool {
        let mut causes = self.settings_mismatches(fleet, request).into_iter();
        causes.any(|cause| matches!(cause, SettingsMismatch::UnknownSecrets(_)))
    }

    /// Every setting, secret, service and command that keeps a request from starting, each with its
    /// fix. A rejection names only the first.
    pub fn release_obstacles(&self, fleet: &FleetRecord, request: &RolloutRequest) -> Vec<String> {
        let causes = self.settings_mismatches(fleet, request);
        let problems = causes.into_iter().map(|cause| SettingsProblem {
            fleet: fleet.spec.name.clone(),
            version: request.version.clone(),
            cause,
        });
        let mut obstacles: Vec<String> = problems.map(|problem| problem.to_string()).collect();
        if self.check_commands(fleet, request).is_err() {
            obstacles.extend(self.missing_commands(&fleet.spec, &request.version));
        }
        obstacles
    }

    /// The blocked revisions that hold back the declared settings or the newest secret versions.
    pub fn blocks_in_effect(&self, fleet: &FleetRecord) -> BTreeSet<SettingsRevision> {
        let good = fleet.good.as_ref();
        let Some(version) = good.filter(|_| !fleet.releases.blocked.is_empty()) else {
            return BTreeSet::new();
        };
        let chooser = Chooser::new(self, fleet, version);
        let plain = declared_settings(fleet);
        let contents = [
            chooser.pinned(&plain, SecretAge::Newest),
            chooser.with_usable_secrets(&plain).0,
        ];
        let blocks = contents
            .iter()
            .filter_map(|content| chooser.blocker(content));
        blocks.map(|blocked| blocked.revision).collect()
    }

    /// Whether the declared settings or services differ from those of the good release.
    pub fn has_unreleased_settings(&self, fleet: &FleetRecord) -> bool {
        let good = self.revision(&fleet.spec.name, fleet.releases.good);
        good.settings != fleet.spec.settings || good.services != fleet.spec.services
    }

    /// The settings revision of a fleet's target.
    pub fn target_revision(&self, fleet: &FleetRecord) -> SettingsRevision {
        let active = fleet.active.and_then(|id| self.rollouts.get(&id));
        let target_release = active.and_then(Rollout::wanted_release);
        target_release.map_or(fleet.releases.good, |target_release| {
            target_release.revision
        })
    }

    /// The revision whose plain settings a rollback to this version restores.
    pub fn rollback_revision(&self, fleet: &FleetRecord, version: &VersionRef) -> SettingsRevision {
        let returns_to_good = fleet.active.is_some() && fleet.good.as_ref() == Some(version);
        let earlier = fleet.earlier_release(version).filter(|_| !returns_to_good);
        earlier.map_or(fleet.releases.good, |earlier| earlier.revision)
    }

    /// How the declared settings differ from those of the fleet's target, or else of its good release.
    pub fn unreleased_changes(&self, fleet: &FleetRecord) -> Vec<SettingChange> {
        let target = self.revision(&fleet.spec.name, self.target_revision(fleet));
        match fleet.target.is_some() || fleet.good.is_some() {
            true => fleet.changes_between(target, &declared_settings(fleet)),
            false => Vec::new(),
        }
    }

    /// The request of a user who starts a rollout of this version, or rolls back to it. For the good
    /// version, it brings the declared settings and the newest secret versions.
    pub fn user_request(
        &self,
        fleet: &FleetRecord,
        version: VersionRef,
        requested_by: &str,
        is_rollback: bool,
        is_retry: bool,
    ) -> RolloutRequest {
        let is_behind = self.has_unreleased_settings(fleet)
            || self.revision(&fleet.spec.name, fleet.releases.good).profile
                != fleet.declared_profile()
            || !self.outdated_secrets(fleet).is_empty()
            || !self.outstanding_hooks(fleet).is_empty();
        if !is_rollback && is_behind && fleet.good.as_ref() == Some(&version) {
            let intent = match is_retry {
                true => SettingsIntent::Retried,
                false => SettingsIntent::Declared,
            };
            return fleet.settings_request(version, intent, requested_by);
        }
        let mut request = fleet.manual_request(version, requested_by);
        let has_run = self.can_return_to(fleet, &request.version) || !self.has(Feature::MoveKinds);
        if is_rollback && has_run && self.has(Feature::Releases) {
            request.settings = SettingsIntent::Restored;
        }
        request
    }

    /// The request that rolls out the newest secret versions and profile, if the good release lacks them.
    pub fn rotation_request(
        &self,
        fleet: &FleetRecord,
        requested_by: &str,
    ) -> Option<RolloutRequest> {
        let version = fleet.good.clone()?;
        let request = fleet.settings_request(version, SettingsIntent::Rotated, requested_by);
        let chosen = self.choose_settings(fleet, &request);
        let is_same = chosen.is_ok_and(|chosen| chosen.summary.to == fleet.releases.good);
        (!is_same).then_some(request)
    }

    /// The good version, if a rollback without a named version only undoes a change of settings.
    pub(super) fn settings_rollback(&self, fleet: &FleetRecord) -> Option<VersionRef> {
        let version = &fleet.earlier_settings()?.version;
        let is_usable = fleet.active.is_none() && revocation_reason(self, version).is_none();
        is_usable.then(|| version.clone())
    }

    /// The fleet as it would be with this declaration.
    pub fn redeclared(&self, before: &FleetRecord, spec: &FleetSpec) -> FleetRecord {
        let mut fleet = before.clone();
        if self.has(Feature::MoveKinds) {
            fleet
                .hook_history
                .redeclare(&before.spec.hooks, &spec.hooks);
        }
        if self.has(Feature::InstanceProfiles) {
            fleet.keep_profile(spec);
        }
        fleet.spec = spec.clone();
        fleet
    }

    /// The stored fleet with this declaration, if applying it asks for a rollout of its settings.
    pub fn fleet_with_new_settings(&self, spec: &FleetSpec) -> Option<FleetRecord> {
        let before = self.fleets.get(&spec.name)?;
        // After a restore, that rollout would also bring a version that the fleet may have left.
        let is_running =
            before.spec.team == spec.team && before.target.is_some() && before.restore.is_none();
        let changes =
            (&before.spec.settings, &before.spec.services) != (&spec.settings, &spec.services);
        (is_running && changes).then(|| self.redeclared(before, spec))
    }

    /// The request for a fleet's declared settings. `None` if it runs them already.
    ///
    /// # Errors
    /// They do not fit the version that the fleet runs, or will run after its active rollout.
    pub fn declared_request(
        &self,
        fleet: &FleetRecord,
        requested_by: &str,
    ) -> Result<Option<RolloutRequest>, CommandRejection> {
        let target = fleet.target.as_ref().map(|target| &target.version);
        let version = target.filter(|_| fleet.active.is_some());
        let version = version.or(fleet.good.as_ref());
        let Some(version) = version.filter(|_| self.has_unreleased_settings(fleet)) else {
            return Ok(None);
        };
        if let Some(problem) = self.rollout_blocker(fleet, version) {
            return Err(CommandRejection::Forbidden(format!(
                "{problem}; `oast apply --hold` keeps the settings for the next version"
            )));
        }
        let request =
            fleet.settings_request(version.clone(), SettingsIntent::Declared, requested_by);
        self.choose_settings(fleet, &request)?;
        self.check_commands(fleet, &request)?;
        Ok(Some(request))
    }
}

/// Stores the revision that an admitted request gets, and returns its rollout's settings.
pub(super) fn record_choice(
    ledger: &mut Ledger,
    name: &FleetName,
    request: &RolloutRequest,
) -> RolloutSettings {
    let fleet = ledger.fleets.get(name).expect("the caller found the fleet");
    // A restart is not admitted, and keeps the good release whatever its state.
    let Ok(SettingsChoice { summary, content }) = ledger.choose_settings(fleet, request) else {
        return RolloutSettings::keeping(fleet);
    };
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    let is_declared = declared_settings(fleet).has_same_settings(&content);
    let releases = &mut fleet.releases;
    if summary.is_restored || is_declared {
        // They are on their way, or they would undo a user's rollback.
        releases.pending = None;
    }
    releases.blocked.retain(|one| one.revision != summary.to);
    if summary.to > releases.last {
        releases.last = summary.to;
        ledger.revisions.insert((name.clone(), summary.to), content);
    }
    summary
}

/// Follows an apply that changed the settings of a running fleet.
pub(crate) fn settings_applied(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    rolled_out_by: Option<String>,
) {
    let fleet = ledger.fleets.get_mut(name).expect("it was just applied");
    fleet.releases.pending = rolled_out_by;
    start_pending(ledger, cx, name);
}

/// Starts the rollout of applied settings, or drops it. Returns `None` if nothing changed.
pub(super) fn start_pending(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
) -> Option<CommandReply> {
    let fleet = ledger.fleets.get(name)?;
    // A command can create only one rollout id. The leader starts the rollout later.
    let is_free = fleet.active.is_none()
        && fleet.restore.is_none()
        && !ledger.rollouts.contains(&RolloutId(cx.seq));
    let requested_by = fleet.releases.pending.as_ref().filter(|_| is_free)?;
    let request = ledger.declared_request(fleet, requested_by);
    let fleet = ledger.fleets.get_mut(name)?;
    fleet.releases.pending = None;
    fleet.changed = cx.seq;
    match request {
        Ok(Some(request)) => {
            fleet.track.dropped = None;
            let id = begin_rollout(ledger, cx, name, request);
            return Some(CommandReply::Rollout(Some(id)));
        }
        Ok(None) => {}
        Err(rejection) => fleet.track.dropped = Some(rejection.into()),
    }
    Some(CommandReply::Done)
}
