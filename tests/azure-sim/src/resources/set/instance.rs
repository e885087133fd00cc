//! One instance of a scale set.

use serde_json::{Value, json};

use super::super::machine::{self, view};
use super::super::{Rules, monitor, provisioning, start_action, tick_at};
use super::set;
use crate::kind::Kind;
use crate::operations::{Operation, Verb};
use crate::state::{Act, Deed, Instance, Power, Run, State, Tick, Work};
use crate::store::Resource;
use crate::time::Moment;
use crate::wire::http::{Method, Reply};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Begin, Call, World};

/// How long an instance is initializing after its health extension starts to report.
pub(super) const INITIALIZING_MS: u64 = 30_000;
/// Time between the eviction notice and the eviction.
const NOTICE_MS: u64 = 30_000;

impl Instance {
    /// The announced eviction, if any.
    #[must_use]
    pub fn eviction(&self) -> Option<&(String, Moment)> {
        self.eviction.as_ref()
    }

    /// Size and whether it is a spot machine, while it uses cores.
    #[must_use]
    pub fn cores(&self) -> Option<(String, bool)> {
        let uses = self.power != Power::Deallocated;
        uses.then(|| (self.size.clone(), self.spot.is_some()))
    }
}

pub(super) fn state(resource: &Resource) -> Option<&Instance> {
    match &resource.state {
        State::Instance(instance) => Some(instance),
        _ => None,
    }
}

fn state_mut<'w>(world: &'w mut World, key: &str) -> Option<&'w mut Instance> {
    match &mut world.store.get_mut(key)?.state {
        State::Instance(instance) => Some(instance),
        _ => None,
    }
}

/// The part of the set's profile that an instance reports as its own.
fn profile(of: &Resource, name: &str) -> Value {
    let path = "properties.virtualMachineProfile.storageProfile";
    let image = json::at(&of.body, &format!("{path}.imageReference"));
    let mut body = json!({"properties": {"storageProfile": {
        "osDisk": {"createOption": "FromImage", "osType": "Linux", "name": format!("{name}_OsDisk_1")},
    }}});
    if let Some(image) = image {
        json::set(
            &mut body,
            "properties.storageProfile.imageReference",
            image.clone(),
        );
    }
    let diagnostics = "properties.virtualMachineProfile.diagnosticsProfile";
    if let Some(profile) = json::at(&of.body, diagnostics) {
        json::set(&mut body, "properties.diagnosticsProfile", profile.clone());
    }
    let login = "properties.virtualMachineProfile.osProfile.adminUsername";
    if let Some(login) = json::text(&of.body, login) {
        json::set(&mut body, "properties.osProfile.adminUsername", login);
    }
    json::set(&mut body, "properties.osProfile.computerName", name);
    let extensions = json::list(
        &of.body,
        "properties.virtualMachineProfile.extensionProfile.extensions",
    );
    if extensions.iter().any(monitor::is_agent) {
        body["resources"] = json!(extensions);
    }
    let network = "properties.virtualMachineProfile.networkProfile.networkInterfaceConfigurations";
    if let Some(interfaces) = json::at(&of.body, network) {
        let own = "properties.networkProfileConfiguration.networkInterfaceConfigurations";
        json::set(&mut body, own, interfaces.clone());
    }
    body
}

const USER_DATA: &str = "properties.userData";

/// The instance properties that a write can change, besides its user data.
const WRITTEN: [&str; 2] = [
    "properties.protectionPolicy",
    "properties.networkProfileConfiguration",
];

/// Adds an instance, not yet running, to a set.
pub(super) fn create_instance(world: &mut World, of: &Resource) {
    let vm_id = world.dice.guid();
    let now = world.now;
    let Some(set) = super::set_mut(world, &of.key()) else {
        return;
    };
    let (number, model) = (set.next, set.model);
    set.next += 1;
    let name = format!("{}_{number}", of.name);
    let spot = "properties.virtualMachineProfile.priority";
    let policy = "properties.virtualMachineProfile.evictionPolicy";
    let spot = (json::text(&of.body, spot) == Some("Spot")).then(|| {
        json::text(&of.body, policy)
            .unwrap_or("Deallocate")
            .to_owned()
    });
    let instance = Instance {
        number,
        model,
        power: Power::Starting,
        since: now,
        vm_id,
        reimages: 0,
        size: json::text(&of.body, "sku.name")
            .unwrap_or_default()
            .to_owned(),
        spot,
        reports: super::has_health(&of.body),
        eviction: None,
    };
    let id = format!("{}/virtualMachines/{number}", of.id);
    world.addresses.assign(&id);
    world.guests.inherit_user_data(&of.id, &id);
    world.store.insert(Resource {
        id,
        kind: Kind::Instance,
        location: of.location.clone(),
        body: profile(of, &name),
        name,
        state: State::Instance(Box::new(instance)),
        provisioning: "Creating",
        etag: 1,
        created: now,
        operation: None,
        visible: now,
        listed: now,
    });
}

/// Why an instance will fail its first boot from the current model of its set, if it does.
pub(super) fn first_boot_error(world: &World, key: &str) -> Option<Problem> {
    let (of, _) = key.rsplit_once("/virtualmachines/")?;
    let profile = &world.store.get(of)?.body["properties"]["virtualMachineProfile"];
    provisioning::first_boot_error(world, profile, &world.store.get(key)?.name)
}

/// Whether the instance is about to be upgraded to a model that cannot be provisioned.
pub(super) fn upgrade_fails(world: &World, key: &str) -> bool {
    first_boot_error(world, key).is_some() && is_behind(world, key)
}

/// Completes a first boot. If the guest did not report, the instance runs but has failed, and the
/// result is the detail for the set's operation.
pub(super) fn await_guest(world: &mut World, key: &str) -> Option<Value> {
    let mut detail = first_boot_error(world, key)?.inner();
    fail(world, key);
    detail["target"] = json!(key.rsplit('/').next());
    Some(detail)
}

/// Marks the instance as running.
pub(super) fn run(world: &mut World, key: &str) {
    let now = world.now;
    if let Some(instance) = state_mut(world, key) {
        instance.power = Power::Running;
        instance.since = now;
    }
    set_provisioning_state(world, key, "Succeeded");
}

/// Marks the instance's creation as failed.
pub(super) fn fail(world: &mut World, key: &str) {
    set_provisioning_state(world, key, "Failed");
}

/// Sets an instance's provisioning state during and after an operation.
pub(super) fn set_provisioning_state(world: &mut World, key: &str, state: &'static str) {
    if let Some(found) = world.store.get_mut(key) {
        found.provisioning = state;
        found.etag += 1;
    }
}

/// Updates the instance to its set's model.
pub(super) fn upgrade(world: &mut World, key: &str) {
    let now = world.now;
    let Some(of) = parent(world, key) else {
        return;
    };
    let model = set(&of).map_or(0, |set| set.model);
    let Some(found) = world.store.get_mut(key) else {
        return;
    };
    let State::Instance(instance) = &mut found.state else {
        return;
    };
    if instance.model == model {
        return;
    }
    instance.model = model;
    instance.since = now;
    instance.power = Power::Running;
    instance.reports = super::has_health(&of.body);
    let policy = json::at(&found.body, "properties.protectionPolicy").cloned();
    let upgraded = profile(&of, &found.name);
    // Only another image brings a new disk.
    let image = "properties.storageProfile.imageReference";
    instance.reimages += u64::from(json::at(&found.body, image) != json::at(&upgraded, image));
    found.body = upgraded;
    world.guests.inherit_user_data(&of.id, &found.id);
    if let Some(policy) = policy {
        json::set(&mut found.body, "properties.protectionPolicy", policy);
    }
    found.etag += 1;
    // The instance has a new disk, so an earlier failure is over.
    if found.provisioning == "Failed" {
        found.provisioning = "Succeeded";
    }
}

fn parent(world: &World, key: &str) -> Option<Resource> {
    let (of, _) = key.rsplit_once("/virtualmachines/")?;
    world.store.get(of).cloned()
}

/// Whether it runs an older model than its set has.
pub(super) fn is_behind(world: &World, key: &str) -> bool {
    let model = parent(world, key)
        .as_ref()
        .and_then(set)
        .map(|set| set.model);
    let own = world.store.get(key).and_then(state).map(|one| one.model);
    model != own
}

/// Whether any instance of a set runs an older model.
pub(super) fn any_behind(world: &World, set: &str) -> bool {
    super::members(world, set)
        .iter()
        .any(|one| is_behind(world, one))
}

/// Whether the instance is protected from scale-in.
pub(super) fn protected(world: &World, key: &str) -> bool {
    let path = "properties.protectionPolicy.protectFromScaleIn";
    let found = world.store.get(key);
    found.is_some_and(|found| json::at(&found.body, path) == Some(&json!(true)))
}

/// Releases instances from a finished operation.
pub(super) fn free(world: &mut World, keys: &[String], operation: &str) {
    for one in keys {
        if let Some(found) = world.store.get_mut(one)
            && found.operation.as_deref() == Some(operation)
        {
            found.operation = None;
        }
    }
}

/// Completes an operation.
pub(super) fn apply(world: &mut World, key: &str, deed: &Deed) {
    let now = world.now;
    match deed {
        Deed::Upgrade => upgrade(world, key),
        Deed::Delete => {
            super::super::remove(world, key);
        }
        Deed::Power(power) => {
            if let Some(instance) = state_mut(world, key) {
                instance.power = *power;
                instance.since = now;
            }
        }
        Deed::Restart | Deed::Reimage => {
            if let Some(instance) = state_mut(world, key) {
                instance.reimages += u64::from(matches!(deed, Deed::Reimage));
                instance.power = Power::Running;
                instance.since = now;
            }
        }
    }
}

/// The state that the health extension reports; `None` without an extension or if the VM is not
/// running.
pub(super) fn health(world: &World, resource: &Resource) -> Option<String> {
    let instance = state(resource)?;
    let runs = instance.power == Power::Running && resource.provisioning != "Creating";
    if !instance.reports || !runs || !provisioning::has_agent(world, resource) {
        return None;
    }
    if world.now.since(instance.since) < INITIALIZING_MS {
        return Some("initializing".to_owned());
    }
    let image = "properties.storageProfile.imageReference.id";
    let image = json::text(&resource.body, image).unwrap_or_default();
    Some(world.guests.health(&resource.id, image))
}

pub(in crate::resources) struct Instances;

impl Rules for Instances {
    fn check(
        &self,
        _world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        // Only the set creates instances. An existing instance accepts its own protection policy
        // and pools.
        let old = old.ok_or_else(|| {
            Problem::not_found(
                Kind::Instance.type_name(),
                &call.target.names.join("/"),
                call.target.group(),
            )
        })?;
        let given = std::mem::replace(body, old.body.clone());
        for path in WRITTEN {
            if let Some(written) = json::at(&given, path) {
                json::set(body, path, written.clone());
            }
        }
        Ok(old.state.clone())
    }

    fn stored(&self, world: &mut World, call: &Call<'_>, _old: Option<&Resource>) {
        let given = call.body().unwrap_or_default();
        if let Some(data) = json::text(&given, USER_DATA) {
            world.guests.set_user_data(&call.key, data);
        }
    }

    fn write_takes(&self, _fresh: bool, _method: Method) -> Option<&'static str> {
        Some("PUT /virtualMachineScaleSets/{}/virtualmachines/{}")
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /virtualMachineScaleSets/{}/virtualmachines/{}")
    }

    fn removed(&self, world: &mut World, resource: &Resource) {
        let Some(of) = parent(world, &resource.key()).map(|of| of.key()) else {
            return;
        };
        if let Some(of) = world.store.get_mut(&of) {
            let capacity = json::number(&of.body, "sku.capacity").unwrap_or_default();
            json::set(&mut of.body, "sku.capacity", capacity.saturating_sub(1));
        }
    }

    fn show(&self, world: &World, resource: &Resource, expand: &str, body: &mut Value) {
        let Some(instance) = state(resource) else {
            return;
        };
        body["instanceId"] = json!(instance.number.to_string());
        body["sku"] = json!({"name": instance.size, "tier": "Standard"});
        let set = [
            (
                "latestModelApplied",
                json!(!is_behind(world, &resource.key())),
            ),
            ("vmId", json!(instance.vm_id)),
            ("hardwareProfile", json!({})),
            ("modelDefinitionApplied", json!("VirtualMachineScaleSet")),
            ("timeCreated", json!(resource.created.rfc3339())),
            ("provisioningState", json!(provisioning(world, resource))),
        ];
        for (name, value) in set {
            json::set(body, &format!("properties.{name}"), value);
        }
        world
            .guests
            .show_user_data(&resource.id, expand, USER_DATA, body);
        if expand.eq_ignore_ascii_case("instanceView") {
            json::set(
                body,
                "properties.instanceView",
                instance_view(world, resource),
            );
        }
    }

    fn actions(&self) -> &'static [&'static str] {
        &[
            "instanceview",
            "start",
            "poweroff",
            "restart",
            "deallocate",
            "reimage",
            "reimageall",
            "redeploy",
            "runcommand",
            "simulateeviction",
            "retrievebootdiagnosticsdata",
        ]
    }

    fn act(&self, world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
        let action = call.action();
        let reads = action == "instanceview";
        let method = call.request.method;
        if reads != (method == Method::Get) || !(reads || method == Method::Post) {
            return Err(Problem::no_method(method.name()));
        }
        let resource = world
            .store
            .get(&call.key)
            .expect("it was found visible")
            .clone();
        let power = state(&resource).map(|one| one.power);
        let (act, row) = match action.as_str() {
            "instanceview" => return Ok(Reply::json(200, instance_view(world, &resource))),
            "retrievebootdiagnosticsdata" => {
                return crate::resources::diagnostics::links(world, &resource, &call.request.base);
            }
            "simulateeviction" => return evict_soon(world, &resource),
            "runcommand" => return run_command(world, call, &resource, power),
            "start" => (Act::Power(Power::Running), "start"),
            "poweroff" => (Act::Power(Power::Stopped), "poweroff"),
            "deallocate" => (Act::Power(Power::Deallocated), "deallocate"),
            "restart" => (Act::Restart { reimage: false }, "restart"),
            "redeploy" => (Act::Restart { reimage: false }, "redeploy"),
            "reimageall" => (Act::Restart { reimage: true }, "reimageall"),
            _ => (Act::Restart { reimage: true }, "reimage"),
        };
        let row = format!("POST /virtualMachineScaleSets/{{}}/virtualmachines/{{}}/{row}");
        start_action(world, call, act, &row)
    }

    fn acted(
        &self,
        world: &mut World,
        operation: &Operation,
        act: &Act,
    ) -> Result<Option<Value>, Problem> {
        match act {
            Act::RunCommand(run) => return Ok(Some(run.output())),
            Act::Power(power) => apply(world, &operation.key, &Deed::Power(*power)),
            Act::Restart { reimage: true } => apply(world, &operation.key, &Deed::Reimage),
            Act::Restart { .. } => apply(world, &operation.key, &Deed::Restart),
            _ => {}
        }
        Ok(None)
    }

    fn tick(&self, world: &mut World, key: &str, tick: Tick) {
        if !matches!(tick, Tick::Evict) {
            return;
        }
        let now = world.now;
        let Some(instance) = state_mut(world, key) else {
            return;
        };
        if instance.eviction.take().is_none() || instance.power != Power::Running {
            return;
        }
        instance.power = Power::Deallocated;
        instance.since = now;
        if instance.spot.as_deref() == Some("Delete") {
            super::super::remove(world, key);
        }
    }
}

/// The provisioning state, which is `Updating` during any operation, and until Azure Monitor Agent
/// is installed.
fn provisioning(world: &World, resource: &Resource) -> &'static str {
    let installs = state(resource).is_some_and(|one| monitor::is_installing(world, resource, one));
    match resource.provisioning {
        "Succeeded" if resource.busy() || installs => "Updating",
        state => state,
    }
}

/// The instance's interface, as the network service lists it for a set.
pub(super) fn interface(world: &World, resource: &Resource) -> Value {
    let path = "properties.networkProfileConfiguration.networkInterfaceConfigurations";
    let model = json::list(&resource.body, path).first();
    let mut body = model.cloned().unwrap_or_else(|| json!({"name": "nic"}));
    let name = json::text(&body, "name").unwrap_or("nic").to_owned();
    body["id"] = json!(format!("{}/networkInterfaces/{name}", resource.id));
    json::set(
        &mut body,
        "properties.virtualMachine.id",
        resource.id.clone(),
    );
    let address = world
        .addresses
        .address_of(&resource.key(), world.settings.network);
    if let Some(first) = body.pointer_mut("/properties/ipConfigurations/0")
        && let Some(address) = address
    {
        json::set(first, "properties.privateIPAddress", address.to_string());
    }
    body
}

/// Whether the instance responds to requests.
pub(in crate::resources) fn is_running(resource: &Resource) -> bool {
    let runs = |instance: &Instance| instance.power == Power::Running;
    resource.provisioning != "Creating" && state(resource).is_some_and(runs)
}

fn instance_view(world: &World, resource: &Resource) -> Value {
    let Some(instance) = state(resource) else {
        return Value::Null;
    };
    let since = instance.since.rfc3339();
    let mut view = json!({
        "platformUpdateDomain": instance.number % 5,
        "platformFaultDomain": instance.number % 5,
        "statuses": view::statuses(resource.provisioning, instance.power, false, &since),
    });
    view::with_failure(world, resource, &mut view);
    if instance.power == Power::Running && provisioning::has_agent(world, resource) {
        view["vmAgent"] = view::agent(&since);
    }
    if is_running(resource) && resource.body["resources"].is_array() {
        view["extensions"] = monitor::instance_extensions(world, resource, instance);
    }
    if let Some(health) = health(world, resource) {
        let code = format!("HealthState/{health}");
        view["vmHealth"] = json!({"status": {
            "code": code, "level": "Info", "displayStatus": format!("The VM is reporting itself as {health}"), "time": since,
        }});
    }
    view
}

fn run_command(
    world: &mut World,
    call: &Call<'_>,
    resource: &Resource,
    power: Option<Power>,
) -> Result<Reply, Problem> {
    if power != Some(Power::Running) {
        return Err(machine::not_running("runCommand", &resource.name));
    }
    let body = call.body()?;
    let lines = json::list(&body, "script").iter().filter_map(Value::as_str);
    let script = lines.collect::<Vec<_>>().join("\n");
    let row = "POST /virtualMachineScaleSets/{}/virtualmachines/{}/runCommand";
    let usual = world.durations.sample(row, &mut world.dice);
    let run: Run = world
        .guests
        .run(&resource.id, &script, world.now, usual, None);
    let begin = Begin {
        key: call.key.clone(),
        verb: Verb::Act,
        ms: run.ends.since(world.now),
        work: Work::Act(Act::RunCommand(Box::new(run))),
        shared: false,
    };
    let id = world.begin(call, begin)?;
    Ok(world.with_polling_headers(call, &id, Reply::empty(202)))
}

fn evict_soon(world: &mut World, resource: &Resource) -> Result<Reply, Problem> {
    let spot = state(resource).is_some_and(|one| one.spot.is_some());
    if !spot {
        return Err(Problem::not_allowed(format!(
            "Operation 'simulateEviction' is not allowed on VM '{}' because it is not an Azure Spot VM.",
            resource.name
        )));
    }
    let at = world.now.after(NOTICE_MS);
    let event = world.dice.guid().to_uppercase();
    if let Some(instance) = state_mut(world, &resource.key()) {
        instance.eviction = Some((event, at));
    }
    tick_at(world, at, &resource.key(), Tick::Evict);
    Ok(Reply::empty(204))
}
