//! A fleet's regular instances, and the surge instances allowed during a rollout.

use std::num::NonZeroU32;

use crate::fleet::{InstanceView, ObservedFleet};
use crate::names::InstanceName;
use crate::pipeline::RolloutStrategy;
use crate::resource::{FleetSpec, ScaleSet};

/// An instance's name. Validation keeps set names short enough; a set with a longer name has no
/// instances.
fn instance_name(set: &ScaleSet, number: u32) -> Option<InstanceName> {
    InstanceName::new(format!("{}-{number}", set.name)).ok()
}

/// The names of a complete fleet's instances, set by set.
pub fn instance_names(fleet: &FleetSpec) -> impl Iterator<Item = InstanceName> + '_ {
    let sets = fleet.sets.iter();
    sets.flat_map(|set| (0..set.count).filter_map(move |number| instance_name(set, number)))
}

/// Maximum surge instances that a strategy allows for this fleet size.
pub fn spares_max(strategy: &RolloutStrategy, total: NonZeroU32) -> u32 {
    if strategy.blue_green {
        return total.get();
    }
    strategy.max_surge.of(total)
}

/// The names of the surge instances that a strategy may create.
pub fn spare_names(fleet: &FleetSpec, strategy: &RolloutStrategy) -> Vec<InstanceName> {
    let total = fleet.sets.iter().map(|set| set.count).sum();
    let Some(total) = NonZeroU32::new(total) else {
        return Vec::new();
    };
    let spares = surge_instances(fleet, strategy, total);
    spares.map(|(_, name)| name).collect()
}

/// A fleet's surge instances with their sets. They are numbered after the regular instances and
/// distributed round-robin over the sets. With `scale`, their names and order follow `maxCount`, so
/// that a scale-out during a rollout neither takes nor moves them.
pub fn surge_instances<'f>(
    fleet: &'f FleetSpec,
    strategy: &RolloutStrategy,
    total: NonZeroU32,
) -> impl Iterator<Item = (&'f ScaleSet, InstanceName)> {
    let spare_count = usize::try_from(spares_max(strategy, total)).unwrap_or(usize::MAX);
    let scales = fleet.scale.is_some();
    let first = move |set: &ScaleSet| if scales { set.bounds().most } else { set.count };
    let is_twin = strategy.blue_green;
    let width = move |set: &ScaleSet| if is_twin { set.count } else { first(set) };
    let rounds = match spare_count {
        0 => 0,
        _ => fleet.sets.iter().map(width).max().unwrap_or(0),
    };
    let beside = move |round: u32| {
        let sets = fleet.sets.iter().filter(move |set| round < width(set));
        sets.filter_map(move |set| Some((set, instance_name(set, first(set) + round)?)))
    };
    (0..rounds).flat_map(beside).take(spare_count)
}

/// Instances that are missing or do not serve.
pub fn unavailable(fleet: &FleetSpec, observation: &ObservedFleet) -> Vec<InstanceName> {
    instance_names(fleet)
        .filter(|name| {
            !observation
                .instance(name)
                .is_some_and(InstanceView::available)
        })
        .collect()
}

/// The name of an instance's set.
pub fn set_of(instance: &InstanceName) -> &str {
    instance
        .as_str()
        .rsplit_once('-')
        .map_or("", |(set, _)| set)
}

/// Whether the fleet declares an instance's set.
pub fn has_set_of(fleet: &FleetSpec, instance: &InstanceName) -> bool {
    fleet
        .sets
        .iter()
        .any(|set| set.name.as_str() == set_of(instance))
}
