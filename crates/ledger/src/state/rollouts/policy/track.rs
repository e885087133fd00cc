//! What a fleet has learned about versions: how long each ran, and which it rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RolloutId;
use oast_model::names::FleetName;
use oast_model::reason::EndReason;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::images::channel;
use crate::state::rollouts::soak::{CONFIRM_INTERVAL, UNCONFIRMED_MAX};
use crate::state::version::is_default;
use crate::state::{
    ApplyContext, CommandRejection, CommandReply, FleetRecord, Ledger, Rollout, RolloutPhase,
};

/// Number of earlier versions whose result a fleet remembers.
const RESULTS_MAX: usize = 50;

/// A fleet's experience with versions. Since cluster version 4.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetTrackRecord {
    /// Since when the fleet runs its good version. None if no instance has run it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    good_since: Option<Timestamp>,
    /// The results of earlier periods, one per version, most recent first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    results: Vec<(VersionRef, VersionResult)>,
    /// Why the latest queued request was dropped, until the next request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<EndReason>,
    /// Since when the fleet is not healthy. Since cluster version 5, as are the next fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unhealthy_since: Option<Timestamp>,
    /// The milliseconds of earlier such times since `good_since`.
    #[serde(default, skip_serializing_if = "is_default")]
    unhealthy_millis: u64,
    /// When the leader last found it healthy, for as long as a following fleet needs more time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    confirmed_at: Option<Timestamp>,
}

/// How a version's time as the good version of a fleet ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum VersionResult {
    /// Its longest period lasted this many milliseconds.
    RanFor(u64),
    /// A user rolled it back.
    Rejected,
}

impl FleetTrackRecord {
    fn result_of(&self, version: &VersionRef) -> Option<VersionResult> {
        let entry = self.results.iter().find(|(known, _)| known == version);
        entry.map(|(_, result)| *result)
    }

    /// Whether the good version's time counts now.
    pub fn is_counting(&self) -> bool {
        self.unhealthy_since.is_none()
    }

    /// The part of the good version's time that does not count.
    pub(super) fn lost_time(&self, now: Timestamp) -> Duration {
        let unwatched_since = self
            .confirmed_at
            .filter(|time| now.since(*time) > UNCONFIRMED_MAX);
        Duration::from_millis(self.unhealthy_millis)
            + now.since(self.unhealthy_since.or(unwatched_since).unwrap_or(now))
    }

    /// Whether it has a result for this version.
    pub(crate) fn knows(&self, version: &VersionRef) -> bool {
        self.result_of(version).is_some()
    }

    /// Drops the result of a deleted version, which a later version of that name must not inherit.
    pub(crate) fn forget(&mut self, version: &VersionRef) {
        self.results.retain(|(known, _)| known != version);
    }

    fn longest_period(&self, version: &VersionRef) -> Option<Duration> {
        match self.result_of(version)? {
            VersionResult::RanFor(millis) => Some(Duration::from_millis(millis)),
            VersionResult::Rejected => None,
        }
    }

    fn set_result(&mut self, version: &VersionRef, result: VersionResult) {
        self.results.retain(|(known, _)| known != version);
        self.results.insert(0, (version.clone(), result));
        self.results.truncate(RESULTS_MAX);
    }

    /// Ends the period in which `good` ran.
    fn end_period(&mut self, good: &VersionRef, now: Timestamp) {
        let Some(since) = self.good_since.take() else {
            return;
        };
        let earlier = self.longest_period(good).unwrap_or_default();
        let millis = now
            .since(since + self.lost_time(now))
            .max(earlier)
            .as_millis();
        (
            self.unhealthy_since,
            self.unhealthy_millis,
            self.confirmed_at,
        ) = (None, 0, None);
        let millis = u64::try_from(millis).unwrap_or(u64::MAX);
        self.set_result(good, VersionResult::RanFor(millis));
    }
}

impl FleetRecord {
    /// Since when the whole fleet runs this version, if it still does.
    pub fn running_since(&self, version: &VersionRef) -> Option<Timestamp> {
        let is_good = self.good.as_ref() == Some(version);
        self.track.good_since.filter(|_| is_good)
    }

    /// Whether a rollout of this version has succeeded here, even if a user has rolled it back since.
    pub fn has_deployed(&self, version: &VersionRef) -> bool {
        self.has_run(version) || self.track.knows(version)
    }

    /// The longest period for which the whole fleet ran this version, without its unhealthy time.
    pub fn time_on(&self, version: &VersionRef, now: Timestamp) -> Option<Duration> {
        let current = self
            .running_since(version)
            .map(|since| now.since(since + self.track.lost_time(now)));
        current.max(self.track.longest_period(version))
    }

    /// Whether the good version has run for less than this time.
    fn is_proving(&self, required: Duration, now: Timestamp) -> bool {
        let since = self.track.good_since;
        since.is_some_and(|since| now.since(since + self.track.lost_time(now)) < required)
    }

    /// Whether the leader should confirm its health. `required` is its entry in [`Ledger::required_times`].
    pub(crate) fn needs_confirmation(&self, required: Duration, now: Timestamp) -> bool {
        match self.track.confirmed_at {
            Some(time) => now.since(time) >= CONFIRM_INTERVAL,
            None => self.is_proving(required, now),
        }
    }

    /// Stops counting time for the good version if the fleet has no instances left.
    pub(crate) fn stop_counting_if_empty(&mut self, now: Timestamp) {
        if let (Some(good), 0) = (&self.good, self.total()) {
            self.track.end_period(good, now);
        }
    }

    /// Whether this rollout returns to an earlier version, and so rejects the good one.
    fn is_left_by_rollback(&self, rollout: &Rollout) -> bool {
        let mut earlier = self.well.iter().filter(|well| !well.passed);
        let returns = rollout.run.is_none() && earlier.any(|well| well.version == rollout.to);
        self.good.as_ref() != Some(&rollout.to) && (rollout.rollback || returns)
    }
}

/// Stops, resumes or confirms the counted time of a fleet's good version.
pub(crate) fn record_health(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    healthy: bool,
) -> Result<CommandReply, CommandRejection> {
    let required = ledger.required_times().remove(name).unwrap_or_default();
    let fleet = ledger
        .fleets
        .get_mut(name)
        .ok_or_else(|| CommandRejection::NotFound {
            kind: "fleet".into(),
            name: name.to_string(),
        })?;
    let is_known = fleet.track.is_counting() == healthy;
    let is_due = !is_known || (healthy && fleet.needs_confirmation(required, cx.now));
    let is_proving = healthy && fleet.is_proving(required, cx.now);
    let track = &mut fleet.track;
    if track.good_since.is_none() || !is_due {
        return Ok(CommandReply::Unchanged);
    }
    track.unhealthy_millis = u64::try_from(track.lost_time(cx.now).as_millis()).unwrap_or(u64::MAX);
    track.unhealthy_since = (!healthy).then_some(cx.now);
    track.confirmed_at = is_proving.then_some(cx.now);
    if !is_known {
        fleet.changed = cx.seq;
    }
    Ok(CommandReply::Done)
}

/// Records a successful rollout. Call it before the fleet's good version changes.
pub(crate) fn record_success(ledger: &mut Ledger, id: RolloutId, now: Timestamp) {
    if !ledger.has(Feature::FleetPolicies) {
        return;
    }
    let rollout = ledger.rollouts.get(&id);
    let rollout = rollout.expect("the caller holds an open rollout");
    // A restart has no gates, so it says nothing about its version.
    if rollout.is_restart() {
        return;
    }
    let fleet = ledger
        .fleets
        .get(&rollout.fleet)
        .expect("a rollout's fleet is not removed");
    let mut results = fleet.track.results.clone();
    for (version, result) in &mut results {
        if ledger.passes_over(fleet, rollout, version) {
            *result = VersionResult::Rejected;
        }
    }
    let fleet = ledger.fleets.get_mut(&rollout.fleet).expect("found above");
    fleet.track.results = results;
    let to = &rollout.to;
    if let Some(left) = fleet.good.clone().filter(|good| good != to) {
        fleet.track.end_period(&left, now);
        if fleet.is_left_by_rollback(rollout) {
            fleet.track.set_result(&left, VersionResult::Rejected);
        }
    }
    // A rollout that changed no instance, because there are none or all are protected, proves
    // nothing.
    if fleet.total() as usize > rollout.skipped.len() {
        let results = &mut fleet.track.results;
        results.retain(|(known, result)| known != to || *result != VersionResult::Rejected);
        fleet.track.good_since.get_or_insert(now);
    }
    channel::follow_success(ledger, id);
}

impl Ledger {
    /// For each fleet that others follow with `after`, the longest time that one of them requires.
    pub fn required_times(&self) -> BTreeMap<&FleetName, Duration> {
        let mut times = BTreeMap::new();
        for (_, fleet) in self.fleets.iter() {
            if let Some(after) = fleet.policy().and_then(|policy| policy.after.as_ref())
                && let Some(preceding) = self.preceding_fleet(&fleet.spec)
            {
                let longest = times.entry(&preceding.spec.name).or_default();
                *longest = after.duration.duration().max(*longest);
            }
        }
        times
    }

    /// Whether a rollout takes its fleet back to before an earlier good version.
    fn passes_over(&self, fleet: &FleetRecord, rollout: &Rollout, version: &VersionRef) -> bool {
        let place =
            |version: &VersionRef| fleet.well.iter().position(|well| well.version == *version);
        let ran_later = || match place(version).zip(place(&rollout.to)) {
            Some((own, target)) => own < target,
            None => fleet.track.knows(version) && self.is_older(&rollout.to, version),
        };
        rollout.kind.is_some() && fleet.is_left_by_rollback(rollout) && ran_later()
    }

    /// Whether a fleet has rolled this version back, or is doing so.
    pub fn has_rejected(&self, fleet: &FleetRecord, version: &VersionRef) -> bool {
        let active = fleet.active.and_then(|id| self.rollouts.get(&id));
        let is_leaving = fleet.good.as_ref() == Some(version)
            && active.is_some_and(|active| fleet.is_left_by_rollback(active));
        is_leaving
            || active.is_some_and(|active| self.passes_over(fleet, active, version))
            || fleet.barred.contains(version)
            || fleet.track.result_of(version) == Some(VersionResult::Rejected)
    }

    /// The version that `oast fleet promote` takes from a fleet: its good one, unless that is in
    /// doubt.
    pub fn promotable<'a>(&self, fleet: &'a FleetRecord) -> Option<&'a VersionRef> {
        let good = fleet.known_good()?;
        let is_usable = self.versions.get(good)?.revoked.is_none();
        (is_usable && !self.has_rejected(fleet, good)).then_some(good)
    }

    /// The fleet and version that a promotion to `target` would usually take: from the fleet in
    /// `after`, or else the newest version of its image that another fleet runs. None unless that
    /// version is a step forward.
    pub fn next_promotion<'a>(
        &'a self,
        target: &FleetRecord,
    ) -> Option<(&'a FleetRecord, &'a VersionRef)> {
        let has_after = target.policy().is_some_and(|policy| policy.after.is_some());
        let preceding = self.preceding_fleet(&target.spec);
        let is_newer = |version: &VersionRef| {
            let good = target.good.as_ref();
            target.restore.is_none()
                && good
                    .is_none_or(|good| good.image != version.image || self.is_older(good, version))
        };
        let offers = self.fleets.iter().filter_map(|(name, fleet)| {
            let version = self.promotable(fleet)?;
            let is_source = match has_after {
                true => preceding.is_some_and(|preceding| preceding.spec.name == *name),
                false => {
                    fleet.spec.team == target.spec.team
                        && version.image == target.spec.channel.image
                }
            };
            (is_source && is_newer(version)).then_some((fleet, version))
        });
        offers.reduce(|best, next| {
            if self.is_older(next.1, best.1) {
                best
            } else {
                next
            }
        })
    }

    /// One warning for each fleet of the version's team on which it failed, except `target`.
    pub fn rejection_warnings(
        &self,
        version: &VersionRef,
        target: Option<&FleetRecord>,
    ) -> Vec<String> {
        let team = self.versions.get(version).map(|record| &record.team);
        let target = target.map(|target| &target.spec.name);
        let fleets = self.fleets.iter();
        let others =
            fleets.filter(|(name, fleet)| Some(&fleet.spec.team) == team && Some(*name) != target);
        let warnings = others.filter_map(|(name, fleet)| {
            if self.has_rejected(fleet, version) {
                return Some(format!("fleet `{name}` rejected {version}"));
            }
            let active = self.rollouts.get(&fleet.active?)?;
            (active.to == *version && active.phase == RolloutPhase::Paused)
                .then(|| format!("{version} failed on fleet `{name}`, where its rollout is paused"))
        });
        warnings.chain(self.rebuild_warnings(version)).collect()
    }

    /// One warning for each fleet that rejected another build of a version's commit.
    fn rebuild_warnings(&self, version: &VersionRef) -> Vec<String> {
        let record = self
            .versions
            .get(version)
            .filter(|record| record.repository.is_some());
        let Some((record, image)) = record.zip(self.images.get(&version.image)) else {
            return Vec::new();
        };
        let twins: Vec<&VersionRef> = self
            .versions_of(image)
            .filter(|other| {
                other.repository == record.repository
                    && other.commit == record.commit
                    && other.version != *version
            })
            .map(|other| &other.version)
            .collect();
        let fleets = self
            .fleets
            .iter()
            .filter(|(_, fleet)| fleet.spec.team == record.team);
        fleets
            .filter_map(|(name, fleet)| {
                let twin = twins.iter().find(|twin| self.has_rejected(fleet, twin))?;
                Some(format!(
                    "fleet `{name}` rejected {twin}, which has the same commit"
                ))
            })
            .collect()
    }
}
