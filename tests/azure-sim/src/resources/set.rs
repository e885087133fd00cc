//! Uniform scale sets: the model, its instances, and actions on several instances at once.
//!
//! ```text
//! model changed  Manual     instances keep their model until manualupgrade
//!                Automatic  all instances are upgraded when the write completes
//!                Rolling    a rolling upgrade starts when the write completes (upgrade.rs)
//! capacity       scale-out: extra instances are created, then deleted (overprovision)
//!                scale-in: the highest unprotected instance ids are deleted
//! ```
//!
//! Instance numbers are never reused. With Flexible orchestration, a set consists of the VMs that
//! reference it (flexible.rs).

use serde_json::{Value, json};

use super::machine::{parts, view};
use super::{Rules, capacity, provisioning};
use crate::faults::Effect;
use crate::kind::Kind;
use crate::operations::{Operation, Verb};
use crate::state::{Act, Deed, Power, Set, State, Tick};
use crate::store::{Resource, key};
use crate::wire::http::{Method, Reply};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Begin, Call, World};

pub(super) mod flexible;
pub(super) mod instance;
mod upgrade;

pub(super) use instance::Instances;

const USER_DATA: &str = "properties.virtualMachineProfile.userData";

fn set(resource: &Resource) -> Option<&Set> {
    match &resource.state {
        State::Set(set) => Some(set),
        _ => None,
    }
}

fn set_mut<'w>(world: &'w mut World, key: &str) -> Option<&'w mut Set> {
    match &mut world.store.get_mut(key)?.state {
        State::Set(set) => Some(set),
        _ => None,
    }
}

/// Keys of a set's instances, the lowest number first.
fn members(world: &World, set: &str) -> Vec<String> {
    let mut found: Vec<(u64, String)> = world
        .store
        .of_kind(set, Kind::Instance)
        .filter_map(|one| Some((instance::state(one)?.number, one.key())))
        .collect();
    found.sort();
    found.into_iter().map(|(_, key)| key).collect()
}

fn has_health(body: &Value) -> bool {
    let profile = "properties.virtualMachineProfile";
    let extensions = json::list(body, &format!("{profile}.extensionProfile.extensions"));
    let probe = json::at(body, &format!("{profile}.networkProfile.healthProbe"));
    let reports = |one: &Value| {
        json::text(one, "properties.type").is_some_and(|kind| kind.starts_with("ApplicationHealth"))
    };
    probe.is_some() || extensions.iter().any(reports)
}

fn mode(body: &Value) -> &str {
    json::text(body, "properties.upgradePolicy.mode").unwrap_or("Manual")
}

pub(super) struct Sets;

impl Rules for Sets {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        // Azure does not store an empty object here, and azurerm always sends one.
        if body["properties"]["additionalCapabilities"] == json!({}) {
            json::remove(body, "properties.additionalCapabilities");
        }
        if let Some(old) = old {
            super::admission::set_update(world, &old.body, body)?;
        }
        if flexible::is(body) {
            let there = flexible::machines(world, &call.key).len() as u64;
            flexible::check(body, there)?;
            return Ok(State::Set(Box::new(Set {
                unique_id: match old.and_then(set) {
                    Some(before) => before.unique_id.clone(),
                    None => world.dice.guid(),
                },
                model: 1,
                next: 0,
                doomed: None,
                upgrade: None,
            })));
        }
        let place = match old {
            Some(old) => old.location.clone(),
            None => super::region(json::text(body, "location").unwrap_or("westeurope")),
        };
        let size = json::text(body, "sku.name")
            .ok_or_else(|| Problem::required("sku.name"))?
            .to_owned();
        let wanted =
            json::number(body, "sku.capacity").ok_or_else(|| Problem::required("sku.capacity"))?;
        json::default(body, "sku.tier", "Standard");
        json::default(body, "properties.orchestrationMode", "Uniform");
        json::default(body, "properties.overprovision", true);
        json::default(body, "properties.singlePlacementGroup", true);
        let profile = json::at(body, "properties.virtualMachineProfile")
            .cloned()
            .ok_or_else(|| Problem::required("virtualMachineProfile"))?;
        let upgrade = json::text(body, "properties.upgradePolicy.mode");
        if upgrade.is_none() {
            return Err(Problem::required("upgradePolicy.mode"));
        }
        if upgrade == Some("Rolling") && !has_health(body) {
            return Err(Problem::bad_request(
                "Rolling Upgrade mode is not supported for this Virtual Machine Scale Set because a health probe or health extension was not specified.",
            ));
        }
        let image = "properties.virtualMachineProfile.storageProfile.imageReference";
        let before = old.and_then(|old| json::at(&old.body, image));
        if before.is_none() || before != json::at(body, image) {
            parts::image(world, &json!({"properties": profile}), &place)?;
        }
        if old.is_none_or(|old| old.body["properties"] != body["properties"]) {
            super::admission::profile(world, call, body)?;
        }
        let have = members(world, &call.key).len() as u64;
        let more = wanted.saturating_sub(have);
        let spot = json::text(&profile, "priority") == Some("Spot");
        if more > 0 {
            let subscription = &call.target.subscription;
            capacity::admit(world, subscription, &place, &size, spot, more)?;
        }
        let wanted = |effect: &Effect| matches!(effect, Effect::Instances { .. });
        let doomed = world
            .faults
            .fire(call.request, &mut world.dice, wanted)
            .pop();
        let doomed = match doomed {
            Some(Effect::Instances { count, problem }) => Some((count, *problem)),
            _ => None,
        };
        let path = "properties.virtualMachineProfile";
        let state = match old.and_then(set) {
            None => Set {
                unique_id: world.dice.guid(),
                model: 1,
                next: 0,
                doomed,
                upgrade: None,
            },
            Some(before) => {
                let changed = old.and_then(|old| json::at(&old.body, path)) != Some(&profile);
                Set {
                    model: before.model + u64::from(changed),
                    doomed,
                    ..before.clone()
                }
            }
        };
        Ok(State::Set(Box::new(state)))
    }

    fn stored(&self, world: &mut World, call: &Call<'_>, _old: Option<&Resource>) {
        let Some(resource) = world.store.get(&call.key).cloned() else {
            return;
        };
        if flexible::is(&resource.body) {
            return;
        }
        // A PUT is taken to replace the whole model, which is the worse case for clients.
        let given = call.body().unwrap_or_default();
        let replaced = (call.request.method == Method::Put).then_some("");
        if let Some(data) = json::text(&given, USER_DATA).or(replaced) {
            world.guests.set_user_data(&resource.id, data);
        }
        let wanted = json::number(&resource.body, "sku.capacity").unwrap_or_default();
        let have = members(world, &call.key).len() as u64;
        let mut more = wanted.saturating_sub(have);
        if more > 1 && json::at(&resource.body, "properties.overprovision") == Some(&json!(true)) {
            more += more.div_ceil(5);
        }
        for _ in 0..more {
            instance::create_instance(world, &resource);
        }
    }

    fn write_takes(&self, _fresh: bool, _method: Method) -> Option<&'static str> {
        Some("PATCH /virtualMachineScaleSets/{}")
    }

    fn write_ms(&self, world: &mut World, call: &Call<'_>) -> Option<u64> {
        let resource = world.store.get(&call.key)?;
        if flexible::is(&resource.body) {
            return None;
        }
        let wanted = json::number(&resource.body, "sku.capacity").unwrap_or_default();
        let behind = mode(&resource.body) == "Automatic" && instance::any_behind(world, &call.key);
        let is_new = |one: &str| {
            let found = world.store.get(one);
            found.is_some_and(|found| found.provisioning == "Creating")
        };
        let boots = |one: &String| behind || is_new(one);
        let first = members(world, &call.key).into_iter().find(boots);
        if first.is_some_and(|one| instance::first_boot_error(world, &one).is_some()) {
            return Some(provisioning::TIMEOUT_MS);
        }
        let resized = members(world, &call.key).len() as u64 != wanted;
        let fresh = resource.provisioning == "Creating";
        let row = "PUT /virtualMachineScaleSets/{}";
        (fresh || resized || behind).then(|| world.durations.sample(row, &mut world.dice))
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /virtualMachineScaleSets/{}")
    }

    fn written(&self, world: &mut World, operation: &Operation) -> Result<(), Problem> {
        let key = &operation.key;
        let Some(resource) = world.store.get(key).cloned() else {
            return Ok(());
        };
        if flexible::is(&resource.body) {
            return Ok(());
        }
        let mut failures = reconcile_capacity(world, key, &resource);
        match mode(&resource.body) {
            "Automatic" => {
                for one in members(world, key) {
                    failures.extend(upgrade_instance(world, &one));
                }
            }
            "Rolling" if instance::any_behind(world, key) => upgrade::begin(world, key),
            _ => {}
        }
        outcome(failures)
    }

    fn removed(&self, world: &mut World, resource: &Resource) {
        for machine in flexible::machines(world, &resource.key()) {
            super::remove(world, &machine);
        }
    }

    fn failed(&self, world: &mut World, operation: &Operation, _problem: &Problem) {
        if let crate::state::Work::Act(Act::Instances { keys, .. }) = &operation.work {
            instance::free(world, keys, &operation.id);
        }
    }

    fn show(&self, world: &World, resource: &Resource, expand: &str, body: &mut Value) {
        let Some(state) = set(resource) else {
            return;
        };
        json::set(body, "properties.uniqueId", state.unique_id.clone());
        json::set(body, "properties.timeCreated", resource.created.rfc3339());
        if flexible::is(&resource.body) {
            return;
        }
        world
            .guests
            .show_user_data(&resource.id, expand, USER_DATA, body);
        // Individually deleted instances no longer count toward the capacity.
        let there = members(world, &resource.key()).len();
        if resource.operation.is_none() {
            json::set(body, "sku.capacity", there);
        }
    }

    fn actions(&self) -> &'static [&'static str] {
        &[
            "instanceview",
            "manualupgrade",
            "delete",
            "start",
            "poweroff",
            "restart",
            "deallocate",
            "reimage",
            "reimageall",
            "redeploy",
            "networkinterfaces",
        ]
    }

    fn act(&self, world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
        let action = call.action();
        let reads = matches!(
            action.as_str(),
            "instanceview" | "latest" | "networkinterfaces"
        );
        let method = call.request.method;
        if reads != (method == Method::Get) || !(reads || method == Method::Post) {
            return Err(Problem::no_method(method.name()));
        }
        match action.as_str() {
            "instanceview" => return Ok(summary(world, call)),
            "networkinterfaces" => return Ok(interfaces(world, call)),
            "latest" => return upgrade::latest(world, call),
            "cancel" => return upgrade::cancel(world, call),
            _ => {}
        }
        let body = call.body()?;
        let ids: Vec<&str> = json::list(&body, "instanceIds")
            .iter()
            .filter_map(Value::as_str)
            .collect();
        if ids.is_empty() && matches!(action.as_str(), "delete" | "manualupgrade") {
            return Err(Problem::required("instanceIds"));
        }
        let keys = match ids.is_empty() || ids.contains(&"*") {
            true => members(world, &call.key),
            false => ids
                .iter()
                .map(|id| key(&format!("{}/virtualMachines/{id}", call.key)))
                .collect(),
        };
        for (nth, one) in keys.iter().enumerate() {
            match world.store.get(one) {
                None => {
                    let id = ids.get(nth).copied().unwrap_or_default();
                    return Err(Problem::parameter(
                        "instanceIds",
                        format!(
                            "The provided instanceId {id} is not an active Virtual Machine Scale Set VM instanceId."
                        ),
                    ));
                }
                Some(found) if found.busy() => return Err(Problem::conflict()),
                Some(_) => {}
            }
        }
        let upgrading = keys.iter().any(|one| instance::is_behind(world, one));
        let (deed, row) = match action.as_str() {
            "delete" => (Deed::Delete, "delete"),
            "manualupgrade" if upgrading => (Deed::Upgrade, "reimage"),
            "manualupgrade" => (Deed::Upgrade, "manualupgrade"),
            "start" => (Deed::Power(Power::Running), "start"),
            "poweroff" => (Deed::Power(Power::Stopped), "poweroff"),
            "deallocate" => (Deed::Power(Power::Deallocated), "deallocate"),
            "restart" => (Deed::Restart, "restart"),
            "redeploy" => (Deed::Restart, "redeploy"),
            "reimageall" => (Deed::Reimage, "reimageall"),
            _ => (Deed::Reimage, "reimage"),
        };
        let row = format!("POST /virtualMachineScaleSets/{{}}/{row}");
        let charge = keys.len().max(1);
        let reply = start_instance_operation(world, call, keys, deed, &row)?;
        Ok(reply.with("x-ms-request-charge", charge.to_string()))
    }

    fn acted(
        &self,
        world: &mut World,
        operation: &Operation,
        act: &Act,
    ) -> Result<Option<Value>, Problem> {
        if let Act::Instances { keys, deed } = act {
            instance::free(world, keys, &operation.id);
            let mut failures = Vec::new();
            for one in keys {
                match deed {
                    Deed::Upgrade => failures.extend(upgrade_instance(world, one)),
                    _ => instance::apply(world, one, deed),
                }
            }
            outcome(failures)?;
        }
        Ok(None)
    }

    fn tick(&self, world: &mut World, key: &str, tick: Tick) {
        if let Tick::Upgrade(generation) = tick {
            upgrade::step(world, key, generation);
        }
    }
}

/// Upgrades an instance, and returns the detail of its failure.
fn upgrade_instance(world: &mut World, key: &str) -> Option<Value> {
    let fails = instance::upgrade_fails(world, key);
    instance::upgrade(world, key);
    fails.then(|| instance::await_guest(world, key))?
}

/// The result of an operation, from the details of the instances that failed in it.
fn outcome(failures: Vec<Value>) -> Result<(), Problem> {
    if failures.is_empty() {
        return Ok(());
    }
    let mut problem = Problem::new(
        409,
        "ResourceOperationFailure",
        "The resource operation completed with terminal provisioning state 'Failed'.",
    );
    problem.details = failures;
    Err(problem)
}

/// Starts an operation on instances, each of which is busy until it completes.
fn start_instance_operation(
    world: &mut World,
    call: &Call<'_>,
    keys: Vec<String>,
    deed: Deed,
    row: &str,
) -> Result<Reply, Problem> {
    let fails = |one: &String| instance::upgrade_fails(world, one);
    let ms = match matches!(deed, Deed::Upgrade) && keys.iter().any(fails) {
        true => provisioning::TIMEOUT_MS,
        false => world.durations.sample(row, &mut world.dice),
    };
    let begin = Begin {
        key: call.key.clone(),
        verb: Verb::Act,
        work: super::Work::Act(Act::Instances {
            keys: keys.clone(),
            deed,
        }),
        ms,
        shared: true,
    };
    let id = world.begin(call, begin)?;
    for one in &keys {
        if let Some(found) = world.store.get_mut(one) {
            found.operation = Some(id.clone());
        }
    }
    Ok(world.with_polling_headers(call, &id, Reply::empty(202)))
}

/// Completes a write: new instances start or fail, and the count is adjusted to the requested
/// capacity.
fn reconcile_capacity(world: &mut World, key: &str, resource: &Resource) -> Vec<Value> {
    let wanted = json::number(&resource.body, "sku.capacity").unwrap_or_default();
    let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
    let mut there = members(world, key);
    let fresh: Vec<String> = there
        .iter()
        .filter(|one| {
            world
                .store
                .get(one)
                .is_some_and(|r| r.provisioning == "Creating")
        })
        .cloned()
        .collect();
    let mut spare = there.len().saturating_sub(wanted);
    // Delete random overprovisioned instances, so that the numbers have gaps.
    let mut kept = fresh.clone();
    while spare > 0 && !kept.is_empty() {
        let last = kept.len() as u64 - 1;
        let nth = usize::try_from(world.dice.between(0, last)).expect("an index");
        world.store.remove(&kept.remove(nth));
        spare -= 1;
    }
    there = members(world, key);
    for one in there.iter().rev() {
        if spare > 0 && !instance::protected(world, one) {
            world.store.remove(one);
            spare -= 1;
        }
    }
    let doomed = set_mut(world, key).and_then(|set| set.doomed.take());
    let (count, problem) = match doomed {
        Some((count, problem)) => (count, Some(problem)),
        None => (0, None),
    };
    let mut failures = Vec::new();
    for (nth, one) in kept.iter().enumerate() {
        match &problem {
            Some(problem) if (nth as u64) < count => {
                instance::fail(world, one);
                let number = one.rsplit('/').next().unwrap_or_default();
                let mut detail = problem.inner();
                detail["target"] = json!(number);
                failures.push(detail);
            }
            _ => {
                instance::run(world, one);
                failures.extend(instance::await_guest(world, one));
            }
        }
    }
    failures
}

/// The interfaces of all instances.
fn interfaces(world: &mut World, call: &Call<'_>) -> Reply {
    let there = members(world, &call.key);
    let there = there.iter().filter_map(|one| world.store.get(one));
    let all = there.map(|one| instance::interface(world, one)).collect();
    world.page(call.request, all)
}

/// The set's instance view: the number of instances in each state.
fn summary(world: &World, call: &Call<'_>) -> Reply {
    let mut counts: std::collections::BTreeMap<String, u64> = std::collections::BTreeMap::new();
    for one in members(world, &call.key) {
        if let Some(found) = world.store.get(&one) {
            let code = format!(
                "ProvisioningState/{}",
                found.provisioning.to_ascii_lowercase()
            );
            *counts.entry(code).or_default() += 1;
        }
    }
    let codes: Vec<Value> = counts
        .into_iter()
        .map(|(code, count)| json!({"code": code, "count": count}))
        .collect();
    let resource = world.store.get(&call.key).expect("it was found visible");
    let since = resource.created.rfc3339();
    let state = resource.provisioning.to_ascii_lowercase();
    let code = format!("ProvisioningState/{state}");
    let status = view::status(&code, &format!("Provisioning {state}"), &since);
    let body = json!({"virtualMachine": {"statusesSummary": codes}, "statuses": [status]});
    Reply::json(200, body)
}
