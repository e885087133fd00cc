//! Checks that the cloud quota allows a strategy's surge instances. This runs before the first
//! batch, so that a rollout does not stall halfway. Also announces where the quota makes a rollout
//! delete VMs before their replacements exist.

use std::num::NonZeroU32;

use oast_model::fleet::instances::surge_instances;
use oast_model::fleet::{ObservedFleet, RegionHeadroom};
use oast_model::names::InstanceName;
use oast_model::pipeline::RolloutStrategy;
use oast_model::resource::{FleetSpec, OrchestrationMode};

use super::forecast::RolloutPlan;
use super::selection::PlannedAction;

/// Explains why the quota does not allow a strategy's surge instances, with a fix. None if it does
/// or is unknown.
pub fn describe_shortage(
    fleet: &FleetSpec,
    strategy: &RolloutStrategy,
    observation: &ObservedFleet,
) -> Option<String> {
    let short = |room: &&RegionHeadroom| {
        missing_surge_count(fleet, strategy, observation, room) > room.instances
    };
    let room = observation.room.iter().find(short)?;
    let extra_instances = missing_surge_count(fleet, strategy, observation, room);
    let way_out = match (room.instances, strategy.max_unavailable.is_zero()) {
        _ if strategy.blue_green => "or remove `blueGreen`".to_owned(),
        (0, true) => "or set `maxUnavailable: 1` and remove `maxSurge`".to_owned(),
        (0, false) => "or remove `maxSurge`".to_owned(),
        (some, _) => format!("or set `maxSurge: {some}`"),
    };
    Some(format!(
        "{extra_instances} extra instances are needed in {}, but the quota allows {}: {}; request a higher limit, {way_out}",
        room.region, room.instances, room.limit
    ))
}

/// Warns of each region whose quota cannot hold both the old and the new VMs of a batch. Only
/// Flexible sets on Azure have both at once.
pub fn early_deletions(
    fleet: &FleetSpec,
    plan: &RolloutPlan,
    observation: &ObservedFleet,
) -> Vec<String> {
    let azure = fleet.azure.as_deref();
    if azure.is_none_or(|azure| azure.orchestration != OrchestrationMode::Flexible) {
        return Vec::new();
    }
    let warning = |room: &RegionHeadroom| {
        let is_replaced_here = |name: &&InstanceName| {
            let own = name.as_str().rsplit_once('-').map(|(set, _)| set);
            let set = fleet.sets.iter().find(|set| Some(set.name.as_str()) == own);
            set.is_some_and(|set| set.region.as_ref() == Some(&room.region))
                && observation.instance(name).is_some()
        };
        let batches = plan.batches.iter();
        let most = batches
            .filter(|batch| matches!(batch.act, PlannedAction::Deploy | PlannedAction::Prepare))
            .map(|batch| batch.instances.iter().filter(is_replaced_here).count())
            .max()?;
        let needed = most + plan.extra.len();
        (most > 0 && needed > room.instances as usize).then(|| {
            format!(
                "in {}, old VMs are deleted before their replacements exist, because a batch needs \
                 {needed} more VMs and the quota allows {}: {}",
                room.region, room.instances, room.limit
            )
        })
    };
    observation.room.iter().filter_map(warning).collect()
}

/// Surge instances that a region still needs.
fn missing_surge_count(
    fleet: &FleetSpec,
    strategy: &RolloutStrategy,
    observation: &ObservedFleet,
    room: &RegionHeadroom,
) -> u32 {
    let total = fleet.sets.iter().map(|set| set.count).sum();
    let Some(total) = NonZeroU32::new(total) else {
        return 0;
    };
    let here = surge_instances(fleet, strategy, total)
        .filter(|(set, _)| set.region.as_ref() == Some(&room.region))
        .filter(|(_, name)| observation.instance(name).is_none());
    u32::try_from(here.count()).unwrap_or(u32::MAX)
}
