//! Decides which unhealthy instances are replaced, and when.
//!
//! An unhealthy instance serves nobody, so replacing it costs no capacity. But if most instances
//! are unhealthy, the cause is probably shared: a database, or the network of the probes. One
//! instance is then replaced as a test. If that does not help, only that instance is tried again,
//! at growing intervals, and the others keep their disks and their place in the load balancer.
//! Otherwise those intervals apply only to the instances that a replacement did not cure.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use oast_model::fleet::instances::instance_names;
use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet};
use oast_model::names::InstanceName;
use oast_model::time::Timestamp;

use crate::state::{FleetRecord, Rollout, RolloutPhase};

/// Since when each instance of a fleet has been unhealthy. Only the leader's memory holds this, so
/// the times restart with a new leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnhealthyInstances(BTreeMap<InstanceName, UnhealthySince>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UnhealthySince {
    time: Timestamp,
    /// The instance's number of replacements at that time.
    replaced: u32,
}

impl UnhealthyInstances {
    /// Follows an observation. An instance's time restarts when it is healthy, replaced or repaired.
    pub fn observe(
        &mut self,
        observation: &ObservedFleet,
        in_repair: &[InstanceName],
        now: Timestamp,
    ) {
        let unhealthy = observation
            .instances
            .iter()
            .filter(|view| is_unhealthy(view));
        let entry = |view: &InstanceView| {
            let previous_entry = self.0.get(&view.name).copied();
            let previous_entry =
                previous_entry.filter(|previous_entry| previous_entry.replaced == view.replaced);
            let since = previous_entry.unwrap_or(UnhealthySince {
                time: now,
                replaced: view.replaced,
            });
            (view.name.clone(), since)
        };
        self.0 = unhealthy
            .filter(|view| !in_repair.contains(&view.name))
            .map(entry)
            .collect();
    }
}

/// What the planner needs in order to replace instances.
#[derive(Clone, Copy, Debug)]
pub struct ReplacementInput<'a> {
    /// Since when instances have been unhealthy.
    pub unhealthy: &'a UnhealthyInstances,
    /// Whether a connected worker can replace an instance with the same version.
    pub has_worker: bool,
}

/// The state of a fleet, as far as it decides about replacements.
pub(super) struct HealthSituation<'a> {
    pub(super) input: ReplacementInput<'a>,
    pub(super) fleet: &'a FleetRecord,
    pub(super) seen: &'a ObservedFleet,
    pub(super) in_repair: &'a [InstanceName],
    pub(super) now: Timestamp,
    /// The time before this one was not observed, and does not count.
    pub(super) since: Timestamp,
    /// The fleet's good version is revoked.
    pub(super) revoked: bool,
    /// A freeze refuses restarts.
    pub(super) is_frozen: bool,
}

/// What to do about a fleet's unhealthy instances.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HealthDecision {
    /// Replace these, which have been replaced so often before.
    Replace(BTreeMap<InstanceName, u32>),
    /// Nothing now, for this reason, at most until this time.
    Wait(String, Option<Timestamp>),
}

impl HealthSituation<'_> {
    /// Decides about the unhealthy instances that `is_eligible` selects; `None` if there are none.
    pub(super) fn decide(
        &self,
        is_eligible: impl Fn(&InstanceView) -> bool,
    ) -> Option<HealthDecision> {
        let mut candidates = self.candidates(is_eligible);
        let (_, first) = *candidates.first()?;
        let what = match candidates.len() {
            1 => format!("{} is unhealthy", first.name),
            count => format!("{count} instances are unhealthy"),
        };
        let wait = |why: &str, until| Some(HealthDecision::Wait(format!("{what}; {why}"), until));
        if self.revoked {
            return wait(
                "the fleet's version is revoked: roll out another version",
                None,
            );
        }
        let Some(after) = self.fleet.replace_after() else {
            let by_hand = match self.is_frozen {
                true => "restart instances after the freeze".to_owned(),
                false => format!(
                    "run `oast fleet restart {} {}`",
                    self.fleet.spec.name, first.name
                ),
            };
            return wait(
                &format!("set `health.replaceAfter` to a duration, or {by_hand}"),
                None,
            );
        };
        if !self.input.has_worker {
            return wait("no connected worker supports `instance-replacement`", None);
        }
        let is_widespread = are_most_unhealthy(self.fleet, self.seen);
        let failed = self.fleet.failed_replacement.as_ref();
        if let Some(failed) = failed.filter(|_| is_widespread) {
            let retry = failed.retry_at(after);
            if self.now < retry {
                let why =
                    format!("a replacement did not help, so the next one is delayed until {retry}");
                return wait(&why, Some(retry));
            }
            candidates.sort_by_key(|(_, view)| !failed.instances.contains(&view.name));
        }
        let due_at = |(since, view): &(Timestamp, &InstanceView)| {
            let due = *since + after.duration();
            let failed = failed.filter(|failed| failed.instances.contains(&view.name));
            failed.map_or(due, |failed| due.max(failed.retry_at(after)))
        };
        if !is_widespread {
            candidates.sort_by_key(due_at);
        }
        let next = due_at(candidates.first()?);
        if self.now < next {
            return wait(&format!("replacement starts at {next}"), Some(next));
        }
        let total = NonZeroU32::new(self.fleet.total())?;
        let limit = match is_widespread {
            true => 1,
            false => self.fleet.strategy.max_unavailable.of(total).max(1) as usize,
        };
        let due = candidates.iter().filter(|one| due_at(one) <= self.now);
        let due = due.take(limit.saturating_sub(self.in_repair.len()));
        let chosen: BTreeMap<InstanceName, u32> = due
            .map(|(_, view)| (view.name.clone(), view.replaced))
            .collect();
        match chosen.is_empty() {
            true => wait("another instance is being repaired", None),
            false => Some(HealthDecision::Replace(chosen)),
        }
    }

    /// The instances that may be replaced and since when they are unhealthy, the longest first.
    fn candidates(
        &self,
        is_eligible: impl Fn(&InstanceView) -> bool,
    ) -> Vec<(Timestamp, &InstanceView)> {
        let mut candidates = Vec::new();
        for view in &self.seen.instances {
            if let Some(since) = self.input.unhealthy.0.get(&view.name)
                && is_unhealthy(view)
                && view.protected.is_none()
                && !self.in_repair.contains(&view.name)
                && is_eligible(view)
            {
                candidates.push((since.time.max(self.since), view));
            }
        }
        if !candidates.is_empty() {
            // Surplus instances are deleted instead.
            let own: BTreeSet<InstanceName> = instance_names(&self.fleet.spec).collect();
            candidates.retain(|(_, view)| own.contains(&view.name));
        }
        candidates.sort_by_key(|(since, _)| *since);
        candidates
    }
}

/// The instances of a rollout's batch that are replaced although they run its version already:
/// those with other settings, those of a restart, and unhealthy ones, for which waiting would not help.
pub(super) fn replaced_in_batch(
    fleet: &FleetRecord,
    observation: &ObservedFleet,
    rollout: &Rollout,
    batch: &[InstanceName],
) -> BTreeMap<InstanceName, u32> {
    let restarts = rollout.pending_restarts();
    let is_requested = rollout.is_repeat() && rollout.phase != RolloutPhase::RollingBack;
    // A rollback takes all unhealthy instances at once, and must not erase a whole fleet.
    let replaces_unhealthy =
        is_requested || !(rollout.has_stopped_at_hook() || are_most_unhealthy(fleet, observation));
    let target_release = rollout.wanted_release();
    let has_other_settings = |view: &InstanceView| {
        let target_release = target_release.as_ref();
        target_release
            .is_some_and(|target_release| fleet.releases.has_other_settings(view, target_release))
    };
    let views = batch.iter().filter_map(|name| observation.instance(name));
    views
        .filter(|view| view.version.as_ref() == rollout.wanted())
        .filter(|view| {
            has_other_settings(view)
                || restarts.contains(&view.name)
                || (replaces_unhealthy && is_unhealthy(view))
        })
        .map(|view| (view.name.clone(), view.replaced))
        .collect()
}

pub(super) fn is_unhealthy(view: &InstanceView) -> bool {
    view.state == InstanceState::Running && !view.healthy
}

fn are_most_unhealthy(fleet: &FleetRecord, observation: &ObservedFleet) -> bool {
    let healthy = observation.instances.iter().filter(|view| view.healthy);
    let healthy: BTreeSet<&InstanceName> = healthy.map(|view| &view.name).collect();
    let others = instance_names(&fleet.spec).filter(|name| !healthy.contains(name));
    2 * others.count() > fleet.total() as usize
}
