//! Distributes a change of size over a fleet's sets, in proportion to their `maxCount`.

use std::collections::BTreeMap;

use oast_model::fleet::{InstanceView, ObservedFleet};
use oast_model::names::{RegionName, SetName};
use oast_model::resource::{FleetSpec, ScaleSet};

/// The sizes that come closest to a goal.
#[derive(Debug, Default)]
pub(super) struct SetSizes {
    /// The sets that change.
    pub(super) sets: BTreeMap<SetName, u32>,
    /// Why the goal is not reached.
    pub(super) obstacle: Option<String>,
}

/// Adds or removes instances one by one until the fleet has `goal` of them.
pub(super) fn resize_sets(fleet: &FleetSpec, observation: &ObservedFleet, goal: u32) -> SetSizes {
    let size: u32 = fleet.sets.iter().map(|set| set.count).sum();
    let mut sets = fleet.sets.clone();
    let obstacle = match goal.checked_sub(size) {
        Some(0) => None,
        Some(more) => grow_sets(&mut sets, observation, more),
        None => shrink_sets(&mut sets, observation, size - goal),
    };
    let pairs = sets.into_iter().zip(&fleet.sets);
    let changed = pairs.filter(|(new, old)| new.count != old.count);
    SetSizes {
        sets: changed.map(|(set, _)| (set.name, set.count)).collect(),
        obstacle,
    }
}

/// How full a set is, in millionths of its maximum.
fn fullness_ppm(set: &ScaleSet) -> u64 {
    u64::from(set.count) * 1_000_000 / u64::from(set.bounds().most.max(1))
}

/// The number of an instance of this set.
fn number_in(set: &ScaleSet, view: &InstanceView) -> Option<u32> {
    let (name, number) = view.name.as_str().rsplit_once('-')?;
    number.parse().ok().filter(|_| name == set.name.as_str())
}

/// Stays within the quota: instances that cannot be created would use up the budget of rollouts.
fn grow_sets(sets: &mut [ScaleSet], observation: &ObservedFleet, more: u32) -> Option<String> {
    let quotas = observation.room.iter();
    let mut room: BTreeMap<&RegionName, u32> =
        quotas.map(|room| (&room.region, room.instances)).collect();
    for set in sets.iter() {
        let numbers = observation
            .instances
            .iter()
            .filter_map(|one| number_in(set, one));
        let existing = numbers.filter(|number| *number < set.count).count();
        let existing = u32::try_from(existing).unwrap_or(u32::MAX);
        // The quota does not include instances that are still to be created.
        if let Some(left) = set.region.as_ref().and_then(|region| room.get_mut(region)) {
            *left = left.saturating_sub(set.count.saturating_sub(existing));
        }
    }
    for _ in 0..more {
        let has_room = |set: &&mut ScaleSet| {
            let left = set.region.as_ref().and_then(|region| room.get(region));
            set.count < set.bounds().most && left != Some(&0)
        };
        let Some(set) = sets
            .iter_mut()
            .filter(has_room)
            .min_by_key(|set| fullness_ppm(set))
        else {
            let mut quotas = observation.room.iter();
            let full = quotas.find(|quota| room.get(&quota.region) == Some(&0))?;
            return Some(format!("no quota left in {}: {}", full.region, full.limit));
        };
        set.count += 1;
        if let Some(left) = set.region.as_ref().and_then(|region| room.get_mut(region)) {
            *left -= 1;
        }
    }
    None
}

/// A set loses its highest numbers, so it cannot shrink past a protected instance.
fn shrink_sets(sets: &mut [ScaleSet], observation: &ObservedFleet, fewer: u32) -> Option<String> {
    let protected = observation
        .instances
        .iter()
        .filter(|one| one.protected.is_some());
    let protected: Vec<&InstanceView> = protected.collect();
    let last_protected = |set: &ScaleSet| {
        let is_last = |view: &&InstanceView| {
            number_in(set, view).is_some_and(|number| number + 1 == set.count)
        };
        protected.iter().copied().find(is_last)
    };
    for _ in 0..fewer {
        let can_shrink =
            |set: &&mut ScaleSet| set.count > set.bounds().least && last_protected(set).is_none();
        let Some(set) = sets
            .iter_mut()
            .filter(can_shrink)
            .max_by_key(|set| fullness_ppm(set))
        else {
            let view = sets.iter().find_map(last_protected)?;
            return Some(format!("instance {} is protected", view.name));
        };
        set.count -= 1;
    }
    None
}
