//! Data collection rules, their associations, and what Azure Monitor Agent needs in order to work.
//!
//! The agent of a VM is an ordinary extension. A scale set instance has those of its model, and
//! installs the agent after it has booted. Nothing is collected: [`monitored`] says which VMs would
//! send rows.

use serde_json::{Value, json};

use super::Rules;
use crate::kind::Kind;
use crate::state::{Instance, Power, State};
use crate::store::Resource;
use crate::wire::http::Method;
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Call, World};

/// The recorded median of `PUT /virtualMachines/{}/extensions/{}`.
const INSTALL_MS: u64 = 97_200;
/// The smallest disk that the agent supports on Linux, in GiB.
const DISK_MIN: u64 = 4;
const RULE: &str = "properties.dataCollectionRuleId";

pub(super) struct CollectionRules;

impl Rules for CollectionRules {
    fn check(
        &self,
        _world: &mut World,
        _call: &Call<'_>,
        _old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        for path in [
            "location",
            "properties.destinations",
            "properties.dataFlows",
        ] {
            json::at(body, path).ok_or_else(|| Problem::required(path))?;
        }
        Ok(State::Plain)
    }

    fn write_takes(&self, _fresh: bool, _method: Method) -> Option<&'static str> {
        None
    }

    fn delete_takes(&self) -> Option<&'static str> {
        None
    }

    fn show(&self, _world: &World, _resource: &Resource, _expand: &str, _body: &mut Value) {}
}

pub(super) struct Associations;

impl Rules for Associations {
    fn check(
        &self,
        world: &mut World,
        _call: &Call<'_>,
        _old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        let id = json::text(body, RULE).ok_or_else(|| Problem::required(RULE))?;
        match world.store.by_id(id) {
            Some(rule) if rule.kind == Kind::Rule => Ok(State::Plain),
            _ => Err(Problem::new(
                400,
                "InvalidAssociation",
                format!("The data collection rule '{id}' does not exist."),
            )),
        }
    }

    fn write_takes(&self, _fresh: bool, _method: Method) -> Option<&'static str> {
        None
    }

    fn delete_takes(&self) -> Option<&'static str> {
        None
    }

    fn show(&self, _world: &World, _resource: &Resource, _expand: &str, _body: &mut Value) {}
}

/// Whether an extension's body is that of Azure Monitor Agent.
pub(super) fn is_agent(extension: &Value) -> bool {
    json::text(extension, "properties.publisher") == Some("Microsoft.Azure.Monitor")
}

/// The set of an instance, or a VM itself: what has the identity and the associations.
fn owner<'w>(world: &'w World, machine: &'w Resource) -> &'w Resource {
    let key = machine.key();
    let set = key
        .rsplit_once("/virtualmachines/")
        .filter(|_| machine.kind == Kind::Instance);
    set.and_then(|(set, _)| world.store.get(set))
        .unwrap_or(machine)
}

/// Why the agent does not work on a VM or instance.
fn agent_problem(world: &World, machine: &Resource, extension: &Value) -> Option<&'static str> {
    let owner = &owner(world, machine).body;
    let profile =
        json::at(owner, "properties.virtualMachineProfile").unwrap_or_else(|| &owner["properties"]);
    let image = json::text(profile, "storageProfile.imageReference.id").unwrap_or_default();
    let source = super::boot_source::BootSource::from_profile(world, profile);
    let os = json::text(profile, "storageProfile.osDisk.osType").unwrap_or(&source.os);
    if json::text(extension, "properties.type") != Some(format!("AzureMonitor{os}Agent").as_str()) {
        return Some("The extension does not support this operating system.");
    }
    let named = &extension["properties"]["settings"]["authentication"]["managedIdentity"];
    let has_identity = match named["identifier-value"].as_str() {
        Some(id) => {
            let assigned = owner["identity"]["userAssignedIdentities"].as_object();
            assigned.is_some_and(|all| all.keys().any(|own| own.eq_ignore_ascii_case(id)))
        }
        None => {
            json::text(owner, "identity.type").is_some_and(|kind| kind.contains("SystemAssigned"))
        }
    };
    if !has_identity {
        return Some("The VM does not have the managed identity that the agent signs in with.");
    }
    let of_image = || {
        let version = super::show(world, world.store.by_id(image)?, "");
        json::number(&version, "properties.storageProfile.osDiskImage.sizeInGB")
    };
    let size = json::number(profile, "storageProfile.osDisk.diskSizeGB").or_else(of_image);
    size.is_some_and(|size| size < DISK_MIN)
        .then_some("There is not enough space on the disk.")
}

fn status(state: &str, message: &str) -> Value {
    json!({
        "code": format!("ProvisioningState/{state}"),
        "level": if state == "failed" { "Error" } else { "Info" },
        "displayStatus": format!("Provisioning {state}"),
        "message": message,
    })
}

/// The status of an extension whose installation has ended without an injected fault.
fn final_status(world: &World, machine: &Resource, extension: &Value) -> Value {
    let problem = is_agent(extension).then(|| agent_problem(world, machine, extension));
    match problem.flatten() {
        Some(problem) => status("failed", problem),
        None => status("succeeded", "Enable succeeded"),
    }
}

/// The status of a VM's extension in its instance view.
pub(super) fn extension_status(world: &World, machine: &Resource, extension: &Resource) -> Value {
    match extension.provisioning {
        "Succeeded" => final_status(world, machine, &extension.body),
        "Failed" => status("failed", "Enable failed"),
        _ => status("transitioning", "Enable in progress"),
    }
}

/// Whether an instance has booted, and its agent is still being installed.
pub(super) fn is_installing(world: &World, resource: &Resource, instance: &Instance) -> bool {
    let takes = INSTALL_MS * world.durations.per_mille / 1000;
    instance.power == Power::Running
        && world.now.since(instance.since) < takes
        && json::list(&resource.body, "resources").iter().any(is_agent)
}

fn instance_status(
    world: &World,
    resource: &Resource,
    instance: &Instance,
    extension: &Value,
) -> Value {
    match is_agent(extension) && is_installing(world, resource, instance) {
        true => status("transitioning", "Enable in progress"),
        false => final_status(world, resource, extension),
    }
}

/// The extensions in an instance's view.
pub(super) fn instance_extensions(
    world: &World,
    resource: &Resource,
    instance: &Instance,
) -> Value {
    let entry = |extension: &Value| {
        let status = instance_status(world, resource, instance, extension);
        json!({"name": extension["name"], "statuses": [status]})
    };
    json::list(&resource.body, "resources")
        .iter()
        .map(entry)
        .collect()
}

/// The VMs and instances whose agent works and has a rule.
#[must_use]
pub fn monitored(world: &World) -> Value {
    let succeeded = |status: Value| status["code"] == "ProvisioningState/succeeded";
    let works = |machine: &Resource| match &machine.state {
        State::Instance(instance) => json::list(&machine.body, "resources").iter().any(|one| {
            is_agent(one)
                && instance.power == Power::Running
                && succeeded(instance_status(world, machine, instance, one))
        }),
        _ => world
            .store
            .of_kind(&machine.key(), Kind::Extension)
            .any(|one| is_agent(&one.body) && succeeded(extension_status(world, machine, one))),
    };
    let mut found = Vec::new();
    for machine in world.store.all() {
        if !matches!(machine.kind, Kind::Machine | Kind::Instance) || !works(machine) {
            continue;
        }
        let associations = world
            .store
            .of_kind(&owner(world, machine).key(), Kind::Association);
        let rules = associations.filter_map(|one| json::text(&one.body, RULE));
        let rules: Vec<&str> = rules.filter(|id| world.store.by_id(id).is_some()).collect();
        if !rules.is_empty() {
            found.push(json!({"id": machine.id, "rules": rules}));
        }
    }
    Value::Array(found)
}
