//! Scale sets with Flexible orchestration: the set is created first, and VMs declare their
//! membership.
//!
//! VMs that a set creates automatically from a profile are not simulated.

use serde_json::Value;

use crate::kind::Kind;
use crate::store::{Resource, key};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::World;

const MEMBERSHIP: &str = "properties.virtualMachineScaleSet.id";

/// Whether the set uses Flexible orchestration.
pub(in crate::resources) fn is(body: &Value) -> bool {
    json::text(body, "properties.orchestrationMode") == Some("Flexible")
}

/// Validates the body of a set that has `there` VMs.
pub(super) fn check(body: &mut Value, there: u64) -> Result<(), Problem> {
    if json::number(body, "properties.platformFaultDomainCount").is_none() {
        return Err(Problem::required("platformFaultDomainCount"));
    }
    if json::number(body, "sku.capacity").is_some_and(|wanted| wanted > there) {
        return Err(Problem::bad_request(
            "This simulator makes no machines of a set with orchestrationMode 'Flexible': make them one by one.",
        ));
    }
    json::default(body, "properties.singlePlacementGroup", false);
    Ok(())
}

/// Whether a machine is in the set with this key.
pub(in crate::resources) fn has_member(set: &str, machine: &Resource) -> bool {
    json::text(&machine.body, MEMBERSHIP).is_some_and(|of| key(of) == set)
}

/// Keys of a set's machines.
pub(super) fn machines(world: &World, set: &str) -> Vec<String> {
    let all = world.store.all();
    let ours = all.filter(|one| one.kind == Kind::Machine && has_member(set, one));
    ours.map(Resource::key).collect()
}

/// Checks that the set which a new VM references, if any, exists and accepts VMs.
pub(in crate::resources) fn joinable(world: &World, machine: &Value) -> Result<(), Problem> {
    let Some(id) = json::text(machine, MEMBERSHIP) else {
        return Ok(());
    };
    match world.store.by_id(id) {
        Some(set) if set.kind == Kind::Set && is(&set.body) => Ok(()),
        Some(_) => Err(Problem::bad_request(
            "A virtual machine can only be added to a Virtual Machine Scale Set with orchestrationMode 'Flexible'.",
        )),
        None => Err(Problem::bad_reference(id)),
    }
}
