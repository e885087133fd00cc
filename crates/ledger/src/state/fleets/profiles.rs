//! The profile of each release and instance: its port, checks and connections.
//!
//! A revision stores a profile only if that differs from the fleet's first. A fleet that never changes
//! these keys therefore keeps its releases' names, and so does one from an earlier cluster version.

use oast_model::feature::Feature;
use oast_model::fleet::instances::instance_names;
use oast_model::fleet::{ObservedFleet, SettingsRevision};
use oast_model::ids::RolloutId;
use oast_model::release::SettingChange;
use oast_model::resource::{FleetSpec, HealthSpec, InstanceProfile, ProviderKind};
use oast_model::task::{BatchAction, BatchOrder};

use crate::state::{ApplyContext, FleetRecord, Ledger, RevisionRecord, Rollout, RolloutPhase};

impl FleetRecord {
    /// Keeps the profile of the releases so far, before this declaration replaces it.
    pub(crate) fn keep_profile(&mut self, new: &FleetSpec) {
        let has_releases = self.active.is_some() || self.last.is_some();
        let old = self.spec.profile();
        if has_releases && old != new.profile() {
            self.releases.is_profile_undone = false;
            self.releases
                .first_profile
                .get_or_insert_with(|| Box::new(old));
        }
    }

    /// The declared profile, as a revision stores it.
    pub(crate) fn declared_profile(&self) -> Option<Box<InstanceProfile>> {
        let first = self.releases.first_profile.as_ref()?;
        Some(Box::new(self.spec.profile())).filter(|declared| declared != first)
    }

    pub(crate) fn profile_in(&self, content: &RevisionRecord) -> InstanceProfile {
        let stored = content
            .profile
            .as_ref()
            .or(self.releases.first_profile.as_ref());
        stored.map_or_else(|| self.spec.profile(), |profile| (**profile).clone())
    }

    /// The keys in which two revisions differ.
    pub fn changes_between(
        &self,
        old: &RevisionRecord,
        new: &RevisionRecord,
    ) -> Vec<SettingChange> {
        let mut changes = old.changes_to(new);
        if old.profile != new.profile {
            let keys = self.profile_in(old).changed_keys(&self.profile_in(new));
            changes.extend(
                keys.into_iter()
                    .map(|key| SettingChange::Changed(key.to_owned())),
            );
        }
        changes
    }
}

impl Ledger {
    /// Whether the watcher must leave the daemons' probes alone. Otherwise the old release gets a new
    /// `metrics` too, so that the first comparison has a baseline.
    pub fn keeps_probes(&self, fleet: &FleetRecord) -> bool {
        let good = || fleet.profile_in(self.revision(&fleet.spec.name, fleet.releases.good));
        let watched = || match fleet.active.and_then(|id| self.rollouts.get(&id)) {
            Some(rollout) => fleet.profile_in(self.revision(&rollout.fleet, rollout.settings.to)),
            None => fleet.spec.profile(),
        };
        fleet.restore.is_some()
            || (fleet.releases.first_profile.is_some() && !good().accepts_probes_of(&watched()))
    }

    /// The fleet's declaration with the profile of this revision.
    pub(crate) fn spec_of(&self, fleet: &FleetRecord, revision: SettingsRevision) -> FleetSpec {
        fleet
            .spec
            .with_profile(fleet.profile_in(self.revision(&fleet.spec.name, revision)))
    }

    /// Describes the parts of a new declaration that do not apply to instances immediately; None if
    /// all do.
    pub fn deferred_changes(&self, fleet: &FleetRecord, new: &FleetSpec) -> Option<String> {
        fleet.good.as_ref()?;
        let released = self.spec_of(fleet, self.target_revision(fleet));
        let unreleased = deferred_parts(&released, new);
        let mut parts = deferred_parts(&fleet.spec, new);
        parts.retain(|part| unreleased.contains(part));
        let name = &new.name;
        let advice = match self.restart_version(fleet) {
            Ok(_) => format!(" To apply it now: oast fleet restart {name}"),
            Err(_) => String::new(),
        };
        (!parts.is_empty()).then(|| {
            format!(
                "The change of the {} of fleet {name} takes effect with its next rollout.{advice}",
                parts.join(" and the ")
            )
        })
    }

    /// Whether a rollout brings another port, check or connection.
    pub(crate) fn changes_profile(&self, rollout: &Rollout) -> bool {
        let [old, new] = [rollout.settings.from, rollout.settings.to]
            .map(|revision| &self.revision(&rollout.fleet, revision).profile);
        rollout.from.is_some() && old != new
    }

    /// Whether a rollout has yet to bring such a change, and the findings are about another profile.
    pub fn awaits_findings(&self, fleet: &FleetRecord, seen: &ObservedFleet) -> bool {
        let active = fleet.active.and_then(|id| self.rollouts.get(&id));
        active.is_some_and(|open| open.batches.is_empty() && self.changes_profile(open))
            && fleet.spec.provider == ProviderKind::Azure
            && seen.awaits_examination(&self.watched_fleet(fleet))
    }
}

/// The differences between two declarations that only a rollout brings.
fn deferred_parts(old: &FleetSpec, new: &FleetSpec) -> Vec<&'static str> {
    // The leader applies `replaceAfter` at once.
    let health = HealthSpec {
        replace_after: new.health.replace_after,
        ..old.health.clone()
    };
    let parts = [
        ("health check", health != new.health),
        ("drain timeout", old.drain != new.drain),
        ("served port", old.serve != new.serve),
        ("metrics endpoint", old.metrics != new.metrics),
        ("`local` value", old.local != new.local),
    ];
    parts
        .into_iter()
        .filter_map(|(part, differs)| differs.then_some(part))
        .collect()
}

/// Notes that an ending rollout takes the declared profile away again.
pub(crate) fn record_undone(ledger: &mut Ledger, id: RolloutId, phase: RolloutPhase) {
    let rollout = ledger.rollouts.get(&id).expect("an open rollout");
    let left = match phase {
        RolloutPhase::RolledBack if !rollout.batches.is_empty() => rollout.settings.to,
        RolloutPhase::Succeeded if rollout.settings.is_restored => rollout.settings.from,
        _ => return,
    };
    let left = ledger.revision(&rollout.fleet, left).profile.clone();
    let fleet = ledger
        .fleets
        .get_mut(&rollout.fleet)
        .expect("a rollout's fleet");
    fleet.releases.is_profile_undone |=
        fleet.releases.first_profile.is_some() && left == fleet.declared_profile();
}

/// Records the check that the instances of a new batch get on Azure.
pub(crate) fn assign_checks(ledger: &mut Ledger, cx: &ApplyContext, order: &BatchOrder) {
    let fleet = ledger.fleets.get(&order.fleet).expect("a batch's fleet");
    let is_needed =
        fleet.spec.provider == ProviderKind::Azure && ledger.has(Feature::InstanceProfiles);
    let Some(good) = fleet.good_release().filter(|_| is_needed) else {
        return;
    };
    let [old, new] = [Some(good), order.release()]
        .map(|release| ledger.fleet_of_batch(fleet, release.as_ref()).profile());
    let mut checks = fleet.checks.clone();
    if old == new && checks.groups.iter().all(|(profile, _)| *profile == new) {
        // Every batch writes its check to the sets.
        checks.groups.clear();
    } else {
        if checks.groups.is_empty() {
            checks.assign(instance_names(&fleet.spec).collect(), Some(old));
        }
        let names = order.instances.iter().cloned().collect();
        match order.action {
            BatchAction::Deploy(_) => checks.assign(names, Some(new)),
            BatchAction::Remove => checks.assign(names, None),
            BatchAction::Restart | BatchAction::Hold => {}
        }
    }
    if checks != fleet.checks {
        checks.as_of = cx.seq.as_u64();
        ledger
            .fleets
            .get_mut(&order.fleet)
            .expect("found above")
            .checks = checks;
    }
}
