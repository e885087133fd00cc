//! Instances that a fleet owns and no longer declares. They leave the load balancer once the others
//! serve. Those of a removed set stay until a user deletes them.

use std::collections::BTreeSet;

use oast_model::fleet::instances::{has_set_of, instance_names, set_of, unavailable};
use oast_model::fleet::{InstanceView, ObservedFleet, ReleaseRef};
use oast_model::names::InstanceName;
use oast_model::task::BatchAction;

use super::plan::{PlannerDecision, PlannerInput, wait_decision};
use super::repair::repair_decision;

/// Takes the instances of removed sets out of rotation. A rollout that has brought `release` to all
/// declared instances also takes out surplus ones with another release, before it may end.
pub(super) fn hold_undeclared(
    situation: &PlannerInput<'_>,
    release: Option<&ReleaseRef>,
) -> Option<PlannerDecision> {
    let PlannerInput { fleet, seen, .. } = *situation;
    let is_protected = |name: &InstanceName| {
        seen.instance(name)
            .is_some_and(|view| view.protected.is_some())
    };
    let is_due = (release.is_some() || !seen.undeclared.is_empty())
        && unavailable(&fleet.spec, seen).iter().all(is_protected);
    if !is_due || !situation.holds_undeclared {
        return None;
    }
    let declared: BTreeSet<InstanceName> = instance_names(&fleet.spec).collect();
    let is_stray = |view: &&InstanceView| match has_set_of(&fleet.spec, &view.name) {
        true => {
            !declared.contains(&view.name)
                && release.is_some_and(|release| !fleet.runs(view, release))
        }
        false => !fleet.spec.azure.as_ref().is_some_and(|azure| azure.adopt),
    };
    let all = seen.instances.iter().chain(&seen.undeclared);
    let admitted =
        all.filter(|view| (view.in_rotation || view.may_join) && view.protected.is_none());
    let names: Vec<InstanceName> = admitted
        .filter(is_stray)
        .map(|view| view.name.clone())
        .collect();
    // The worker of an interrupted batch may still create one.
    let may_appear = release.is_some()
        && situation
            .in_repair
            .iter()
            .any(|name| !declared.contains(name));
    (!names.is_empty() || may_appear).then(|| match situation.in_repair {
        [] => repair_decision(situation, names, BatchAction::Hold),
        _ => wait_decision("instances that the fleet no longer declares are leaving the rotation"),
    })
}

/// One sentence for each removed set that still has instances, with the way to delete them.
pub fn describe_undeclared(seen: &ObservedFleet) -> Vec<String> {
    let sets: BTreeSet<&str> = seen
        .undeclared
        .iter()
        .map(|view| set_of(&view.name))
        .collect();
    let describe = |set: &str| {
        let serves = seen
            .undeclared
            .iter()
            .any(|view| set_of(&view.name) == set && view.available());
        let state = if serves {
            "still serve"
        } else {
            "remain, out of rotation"
        };
        format!(
            "set `{set}` is no longer declared, but its instances {state}: to delete them, declare it with `count: 0`"
        )
    };
    sets.into_iter().map(describe).collect()
}
