//! Renders a VM's body and instance view.

use serde_json::{Value, json};

use super::vm;
use crate::state::Power;
use crate::store::Resource;
use crate::wire::json;
use crate::world::World;

/// Adds to a machine's body.
pub(super) fn show(world: &World, resource: &Resource, expand: &str, body: &mut Value) {
    let Some(state) = vm(resource) else {
        return;
    };
    json::set(body, "properties.vmId", state.id.clone());
    json::set(body, "properties.timeCreated", resource.created.rfc3339());
    let beneath = world.store.under(&resource.key());
    let extensions: Vec<Value> = beneath
        .filter(|below| below.kind == super::Kind::Extension)
        .map(|extension| super::super::show(world, extension, ""))
        .collect();
    if !extensions.is_empty() {
        body["resources"] = json!(extensions);
    }
    if expand.eq_ignore_ascii_case("instanceView") {
        json::set(body, "properties.instanceView", view(world, resource));
    }
}

/// One entry in a list of statuses.
pub(in crate::resources) fn status(code: &str, display: &str, time: &str) -> Value {
    json!({"code": code, "level": "Info", "displayStatus": display, "time": time})
}

/// The provisioning and power statuses.
pub(in crate::resources) fn statuses(
    provisioning: &str,
    power: Power,
    generalized: bool,
    since: &str,
) -> Vec<Value> {
    let code = format!("ProvisioningState/{}", provisioning.to_ascii_lowercase());
    let display = format!("Provisioning {}", provisioning.to_ascii_lowercase());
    let mut statuses = vec![status(&code, &display, since)];
    if generalized {
        statuses.push(json!({
            "code": "OSState/generalized", "level": "Info", "displayStatus": "VM generalized",
        }));
    }
    statuses.push(json!({
        "code": format!("PowerState/{}", power.name()),
        "level": "Info",
        "displayStatus": format!("VM {}", power.name()),
    }));
    statuses
}

/// Adds the error of a failed VM or scale set instance to its provisioning status.
pub(in crate::resources) fn with_failure(world: &World, resource: &Resource, view: &mut Value) {
    if resource.provisioning != "Failed" {
        return;
    }
    let key = resource.key();
    let of_set = || {
        let (set, number) = key.rsplit_once("/virtualmachines/")?;
        let mut details = world.operations.last_failure(set)?.details.iter();
        details.find(|detail| detail["target"] == number).cloned()
    };
    let own = world.operations.last_failure(&key);
    let Some(error) = own
        .map(crate::wire::problem::Problem::inner)
        .or_else(of_set)
    else {
        return;
    };
    let code = json::text(&error, "code").unwrap_or_default();
    let status = &mut view["statuses"][0];
    status["code"] = json!(format!("ProvisioningState/failed/{code}"));
    status["level"] = json!("Error");
    status["message"] = error["message"].clone();
}

/// The instance view.
pub(super) fn view(world: &World, resource: &Resource) -> Value {
    let Some(state) = vm(resource) else {
        return Value::Null;
    };
    let since = state.since.rfc3339();
    let os = json::at(&resource.body, "properties.storageProfile.osDisk");
    let name = os.and_then(|os| json::text(os, "name")).unwrap_or_default();
    let mut view = json!({
        "disks": [{
            "name": name,
            "statuses": [status("ProvisioningState/succeeded", "Provisioning succeeded", &since)],
        }],
        "hyperVGeneration": "V1",
        "statuses": statuses(resource.provisioning, state.power, state.generalized, &since),
    });
    with_failure(world, resource, &mut view);
    if state.power == Power::Running {
        let computer = json::text(&resource.body, "properties.osProfile.computerName");
        view["computerName"] = json!(computer.unwrap_or(&resource.name));
        if super::provisioning::has_agent(world, resource) {
            view["vmAgent"] = agent(&since);
        }
    }
    let extensions: Vec<Value> = world
        .store
        .of_kind(&resource.key(), super::Kind::Extension)
        .map(|extension| {
            json!({
                "name": extension.name,
                "type": json::text(&extension.body, "properties.type"),
                "typeHandlerVersion": json::text(&extension.body, "properties.typeHandlerVersion"),
                "statuses": [super::super::monitor::extension_status(world, resource, extension)],
            })
        })
        .collect();
    if !extensions.is_empty() {
        view["extensions"] = json!(extensions);
    }
    view
}

/// The status of a ready agent.
pub(in crate::resources) fn agent(since: &str) -> Value {
    json!({
        "vmAgentVersion": "2.9.1.1",
        "statuses": [{
            "code": "ProvisioningState/succeeded",
            "level": "Info",
            "displayStatus": "Ready",
            "message": "Guest Agent is running",
            "time": since,
        }],
    })
}
