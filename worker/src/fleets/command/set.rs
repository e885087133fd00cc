//! The scale set of an execution. A set of its own keeps the instance out of the fleet's counts,
//! rotation and repairs, and one deletion removes everything that was made for it.

use oast_model::fleet::DeployImage;
use oast_model::resource::{AzureInstances, OrchestrationMode};
use oast_model::task::CommandOrder;

use crate::fleets::fleet::{EXECUTION_TAG, image_ref, set_spec, team_tags};
use crate::fleets::provider::SetSpec;

/// The cloud's name of the set. It has no `--`, which every set of a fleet has.
pub(super) fn command_set_name(farm: Option<&str>, order: &CommandOrder) -> String {
    let (fleet, execution) = (&order.fleet.name, order.task.execution);
    let key = format!("{} {fleet} {execution}", farm.unwrap_or_default());
    format!("cmd-{}", &blake3::hash(key.as_bytes()).to_hex()[..20])
}

/// The fleet's first set without traffic, service checks and lasting resources.
pub(super) fn command_set_spec(
    name: &str,
    order: &CommandOrder,
    image: &DeployImage,
    owner: &str,
) -> Option<SetSpec> {
    let mut fleet = order.fleet.clone();
    (fleet.listen, fleet.serve) = (None, None);
    fleet.domains.clear();
    (fleet.health.http, fleet.health.tcp) = (None, None);
    if let Some(azure) = &mut fleet.azure {
        make_temporary(azure);
    }
    // A set is checked against the permanent copy, and never refers to a temporary one.
    let first = image_ref(&DeployImage {
        route: None,
        ..image.clone()
    });
    let mut tags = team_tags(owner);
    tags.insert(EXECUTION_TAG.to_owned(), order.task.execution.to_string());
    Some(SetSpec {
        name: name.to_owned(),
        first: Some(first),
        tags,
        ..set_spec(&fleet, fleet.sets.first()?, None)
    })
}

fn make_temporary(azure: &mut AzureInstances) {
    azure.orchestration = OrchestrationMode::Flexible;
    // An eviction would leave the command's outcome unknown.
    (azure.adopt, azure.spot, azure.pool) = (false, false, None);
    let options = &mut azure.options;
    options.load_balancer_backend_address_pools.clear();
    options.application_gateway_backend_address_pools.clear();
    options.drain_by_admin_state = None;
    options.data_disks.retain(|disk| !disk.is_persistent());
    // The command's output goes to the task's log.
    options.logs = None;
}
