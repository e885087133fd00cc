//! Decides the size of a fleet with `scale`.
//!
//! ```text
//! CPU, query, schedule --demand--> the highest --DemandMemory--> a size --spread--> ScaleFleet
//! ```
//!
//! The fleet grows as soon as a known demand exceeds its size. It shrinks to the highest demand of the
//! last `scaleInAfter`, in which every moment without complete measurements counts as the full size.
//! The leader holds the memory, so a new leader waits again: a failover can only delay a scale-in.

mod demand;
mod spread;

use std::collections::VecDeque;

use oast_model::fleet::ObservedFleet;
use oast_model::resource::ScalePolicy;
use oast_model::time::Timestamp;

use crate::state::{FleetRecord, ScaleCause, ScaleFleet};
use demand::FleetDemand;

/// The autoscaler's inputs.
#[derive(Clone, Copy, Debug)]
pub struct ScalingInput<'a> {
    /// The fleet.
    pub fleet: &'a FleetRecord,
    /// Its latest observation, if a worker watches it.
    pub seen: Option<&'a ObservedFleet>,
    /// The leader's clock.
    pub now: Timestamp,
    /// The wall clock, which schedules follow.
    pub wall: Timestamp,
    /// The fleet's good version is revoked.
    pub revoked: bool,
    /// How many more instances its team's quota allows; `None` without such a quota.
    pub team_room: Option<u32>,
}

/// What the autoscaler sees, for users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScalingOutlook {
    /// The highest demand, which can exceed the bounds; `None` if it is not fully known.
    pub demand: Option<u32>,
    /// Why the fleet has its size.
    pub reason: String,
}

/// The result of [`DemandMemory::decide`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingDecision {
    /// The change to propose now.
    pub change: Option<ScaleFleet>,
    /// The explanation.
    pub outlook: ScalingOutlook,
}

/// A size that was needed, and when it last was.
#[derive(Clone, Debug)]
struct RecentDemand {
    at: Timestamp,
    size: u32,
    cause: ScaleCause,
}

/// The recent demands of one fleet.
#[derive(Clone, Debug, Default)]
pub struct DemandMemory {
    /// Each is later and smaller than the one before, so the first is the peak.
    peaks: VecDeque<RecentDemand>,
}

impl DemandMemory {
    /// Records the current demand and decides. Returns `None` for a fleet that does not scale.
    pub fn decide(&mut self, input: &ScalingInput<'_>) -> Option<ScalingDecision> {
        let fleet = input.fleet;
        let policy = fleet.spec.scale.as_deref().filter(|_| !fleet.deleting)?;
        let size = fleet.total();
        let observation = match usable_observation(input) {
            Ok(observation) => observation,
            Err(why) => {
                self.peaks.clear();
                let outlook = ScalingOutlook {
                    demand: None,
                    reason: format!("holding the size: {why}"),
                };
                return Some(ScalingDecision {
                    change: None,
                    outlook,
                });
            }
        };
        let demand = FleetDemand::of(fleet, policy, observation, input.wall);
        let most = fleet.spec.size_bounds().1;
        let desired_size = demand.size.min(most);
        let hold = match fleet.active {
            Some(_) if desired_size < size => Some("no scale-in during a rollout".to_owned()),
            _ => demand.gap.clone(),
        };
        if hold.is_some() || self.peaks.is_empty() {
            self.remember(input.now, size, &demand.cause, policy);
        }
        self.remember(input.now, desired_size, &demand.cause, policy);
        let peak = self.peaks.front().expect("a demand was just remembered");
        let allowed = size.saturating_add(input.team_room.unwrap_or(u32::MAX));
        let (goal, cause) = match desired_size > size {
            true => (desired_size.min(allowed), &demand.cause),
            false => (peak.size.min(size), &peak.cause),
        };
        let spread = spread::resize_sets(&fleet.spec, observation, goal);
        let detail = match (spread.obstacle, hold) {
            (Some(obstacle), _) => Some(obstacle),
            _ if desired_size > allowed => Some(format!(
                "limited to {allowed} by the team's `quota.instances`"
            )),
            _ if demand.size > most => Some(format!("limited to {most} by `maxCount`")),
            (None, Some(hold)) if desired_size <= size => Some(format!("holding the size: {hold}")),
            _ if desired_size < size => self.next_scale_in(size, policy),
            _ => None,
        };
        let reason = match (detail, &demand.cause, &demand.gap) {
            // The minimum is not the demand while a measurement is missing.
            (Some(detail), ScaleCause::Minimum, Some(_)) => detail,
            (Some(detail), cause, _) => format!("{cause}; {detail}"),
            (None, cause, _) => cause.to_string(),
        };
        let change = (!spread.sets.is_empty()).then(|| ScaleFleet {
            fleet: fleet.spec.name.clone(),
            revision: fleet.revision,
            from: size,
            sets: spread.sets,
            cause: cause.clone(),
        });
        let is_known = demand.gap.is_none() || demand.size > size;
        let outlook = ScalingOutlook {
            demand: is_known.then_some(demand.size),
            reason,
        };
        Some(ScalingDecision { change, outlook })
    }

    fn remember(&mut self, at: Timestamp, size: u32, cause: &ScaleCause, policy: &ScalePolicy) {
        let wait = policy.scale_in_after.duration();
        self.peaks
            .retain(|peak| peak.size > size && at.since(peak.at) < wait);
        let cause = cause.clone();
        self.peaks.push_back(RecentDemand { at, size, cause });
    }

    /// Says when the last demand for the current size expires.
    fn next_scale_in(&self, size: u32, policy: &ScalePolicy) -> Option<String> {
        let last = self.peaks.iter().rfind(|peak| peak.size >= size)?;
        let at = last.at + policy.scale_in_after.duration();
        Some(format!("scaling in at {at}"))
    }
}

/// The observation, or why the size must not change at all.
fn usable_observation<'a>(input: &ScalingInput<'a>) -> Result<&'a ObservedFleet, &'static str> {
    match input.seen {
        _ if input.fleet.good.is_none() => Err("no rollout has succeeded yet"),
        _ if input.revoked => Err("the stable version is revoked"),
        Some(seen) if seen.error.is_none() => Ok(seen),
        _ => Err("the state of the fleet's instances is unknown"),
    }
}
