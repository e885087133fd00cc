//! Validates a plan against the rollout invariants, independently of the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use oast_model::fleet::instances::{instance_names, spare_names, spares_max};
use oast_model::fleet::{InstanceView, ObservedFleet};
use oast_model::names::InstanceName;

use super::forecast::RolloutPlan;
use super::selection::PlannedAction;
use crate::state::FleetRecord;

/// Returns one message per violated rule; empty for a valid plan.
pub fn check(plan: &RolloutPlan, fleet: &FleetRecord, observation: &ObservedFleet) -> Vec<String> {
    let mut wrong = Vec::new();
    let names: BTreeSet<InstanceName> = instance_names(&fleet.spec).collect();
    let spares: BTreeSet<InstanceName> = spare_names(&fleet.spec, &fleet.strategy)
        .into_iter()
        .collect();
    let Some(total) = u32::try_from(names.len()).ok().and_then(NonZeroU32::new) else {
        return match plan.batches.is_empty() {
            true => wrong,
            false => vec!["a fleet without instances has nothing to replace".to_owned()],
        };
    };
    let least = names.len() - fleet.strategy.max_unavailable.of(total) as usize;
    let views: BTreeMap<&InstanceName, &InstanceView> = observation
        .instances
        .iter()
        .map(|view| (&view.name, view))
        .collect();
    let serves = |name: &InstanceName| views.get(name).is_some_and(|view| view.available());
    let mut serving: BTreeSet<&InstanceName> = names
        .iter()
        .chain(&spares)
        .filter(|name| serves(name))
        .collect();
    let protected: BTreeSet<&InstanceName> = plan.protected.iter().map(|(name, _)| name).collect();
    let mut replaced_instances: BTreeSet<&InstanceName> = BTreeSet::new();
    for (place, batch) in (1..).zip(&plan.batches) {
        let mut say = |what: String| wrong.push(format!("batch {place}: {what}"));
        if batch.instances.is_empty() {
            say("it has no instances".to_owned());
        }
        let before = serving.len();
        for name in &batch.instances {
            if !names.contains(name) && !spares.contains(name) {
                say(format!("{name} does not belong to the fleet"));
            }
            if protected.contains(name) {
                say(format!("{name} is protected"));
            }
            serving.remove(name);
        }
        // Instances that were already out of service do not count against the plan.
        if serving.len() < before && serving.len() < least {
            say(format!(
                "{} instances are in service, but at least {least} are required",
                serving.len()
            ));
        }
        for name in &batch.instances {
            if matches!(batch.act, PlannedAction::Deploy | PlannedAction::Admit) {
                serving.insert(name);
                if names.contains(name) && !replaced_instances.insert(name) {
                    say(format!("{name} is replaced more than once"));
                }
            }
        }
    }
    let runs = |name: &InstanceName| {
        let view = views.get(name);
        view.is_some_and(|view| view.available() && fleet.runs(view, &plan.to))
    };
    for name in &names {
        let there = replaced_instances.contains(name) || runs(name) || protected.contains(name);
        if !there {
            wrong.push(format!("{name} is not updated to {}", plan.to));
        }
    }
    if plan.extra.len() > spares_max(&fleet.strategy, total) as usize {
        wrong.push(format!(
            "{} extra instances exceed the strategy's limit",
            plan.extra.len()
        ));
    }
    wrong
}
