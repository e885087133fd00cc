//! Resource types: the behaviour common to all of them, and dispatch to each type's rules.
//!
//! ```text
//! PUT, PATCH  schema -> preconditions -> the type's check -> stored (Creating | Updating) -> operation
//! completion  the type's `written`: Succeeded, or Failed and kept until it is written again
//! DELETE      the type's `removable` -> Deleting -> operation -> removed with its children
//! POST        the type's `act`
//! ```

use serde_json::{Value, json};

use crate::kind::{Kind, region};
use crate::operations::{Operation, Verb};
use crate::state::{Act, State, Tick, Work};
use crate::store::Resource;
use crate::time::Moment;
use crate::wire::http::{Method, Reply};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::wire::schema::Need;
use crate::world::{Begin, Call, Due, World};

mod admission;
mod agent;
mod boot_source;
mod capacity;
mod diagnostics;
mod disk;
mod gallery;
mod group;
mod guest;
mod image;
mod machine;
mod monitor;
mod network;
mod pool;
mod provisioning;
mod read;
mod running;
mod set;

pub use capacity::{skus, usages};
pub use machine::events;
pub use monitor::monitored;
pub use network::{page, request};
pub use read::{list, show};
pub(crate) use running::running_machine;
pub use running::{running_machines, save_os_disk};

/// The rules of one resource type. The default methods suit most types.
pub(crate) trait Rules: Sync {
    /// Fills in defaults and checks a body against the rest of the world.
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem>;

    /// The name of the recorded duration of a write; `None` if it is immediate.
    fn write_takes(&self, fresh: bool, method: Method) -> Option<&'static str>;

    /// Overrides the recorded duration for this write.
    fn write_ms(&self, _world: &mut World, _call: &Call<'_>) -> Option<u64> {
        None
    }

    /// The name of the recorded duration of a deletion; `None` if it is immediate.
    fn delete_takes(&self) -> Option<&'static str>;

    /// Called when a write completes.
    fn written(&self, _world: &mut World, _operation: &Operation) -> Result<(), Problem> {
        Ok(())
    }

    /// Called right after an accepted write is stored.
    fn stored(&self, _world: &mut World, _call: &Call<'_>, _old: Option<&Resource>) {}

    /// Called when an operation ends with an injected fault.
    fn failed(&self, _world: &mut World, _operation: &Operation, _problem: &Problem) {}

    /// Checks that the resource may be deleted.
    fn removable(&self, _world: &World, _resource: &Resource) -> Result<(), Problem> {
        Ok(())
    }

    /// Called after the resource is deleted.
    fn removed(&self, _world: &mut World, _resource: &Resource) {}

    /// Adds the service's state to the body.
    fn show(&self, world: &World, resource: &Resource, expand: &str, body: &mut Value);

    /// The final path segments that name actions, in lower case.
    fn actions(&self) -> &'static [&'static str] {
        &[]
    }

    /// Performs an action.
    fn act(&self, _world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
        Err(Problem::no_method(call.request.method.name()))
    }

    /// Called when an action completes.
    fn acted(
        &self,
        _world: &mut World,
        _operation: &Operation,
        _act: &Act,
    ) -> Result<Option<Value>, Problem> {
        Ok(None)
    }

    /// Handles a timed event.
    fn tick(&self, _world: &mut World, _key: &str, _tick: Tick) {}
}

fn rules(kind: Kind) -> &'static dyn Rules {
    match kind {
        Kind::Group | Kind::Any => &group::Groups,
        Kind::Disk => &disk::Disks,
        Kind::Snapshot => &disk::Snapshots,
        Kind::Image => &image::Images,
        Kind::Gallery => &gallery::Galleries,
        Kind::Definition => &gallery::Definitions,
        Kind::Version => &gallery::Versions,
        Kind::Machine => &machine::Machines,
        Kind::Set => &set::Sets,
        Kind::Instance => &set::Instances,
        Kind::Command | Kind::InstanceCommand => &machine::Commands,
        Kind::Extension => &machine::Extensions,
        Kind::Rule => &monitor::CollectionRules,
        Kind::Association => &monitor::Associations,
        Kind::Network
        | Kind::Subnet
        | Kind::Interface
        | Kind::Address
        | Kind::Firewall
        | Kind::SecurityRule
        | Kind::ApplicationGroup
        | Kind::Prefix
        | Kind::NatGateway
        | Kind::Balancer
        | Kind::Gateway
        | Kind::Pool => &network::Networks,
    }
}

/// Whether the last part of an open path is an action of the type.
#[must_use]
pub fn has_action(kind: Kind, target: &crate::wire::http::Target) -> bool {
    let last = target.types.last().map(|last| last.to_ascii_lowercase());
    last.is_some_and(|last| rules(kind).actions().contains(&last.as_str()))
}

/// Handles a request for one resource.
///
/// # Errors
/// The request is invalid.
pub fn answer(world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
    if call.kind != Kind::Group {
        group::must_exist(world, &call.target)?;
    }
    if !call.action().is_empty() || call.request.method == Method::Post {
        read::visible(world, call)?;
        return rules(call.kind).act(world, call);
    }
    match call.request.method {
        Method::Get => read::get_resource(world, call),
        Method::Head if call.kind == Kind::Group => {
            let there = world.store.get(&call.key).is_some();
            Ok(Reply::empty(if there { 204 } else { 404 }))
        }
        Method::Put | Method::Patch => write(world, call),
        Method::Delete => delete(world, call),
        Method::Head | Method::Post => Err(Problem::no_method(call.request.method.name())),
    }
}

fn write(world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
    let kind = call.kind;
    let rules = rules(kind);
    let method = call.request.method;
    let old = world.store.get(&call.key).cloned();
    preconditions(call, old.as_ref())?;
    if method == Method::Patch && old.is_none() {
        return Err(read::not_found_error(call));
    }
    kind.parent_must_exist(world, call)?;
    group::must_not_be_deleting(world, &call.target)?;
    let need = if method == Method::Patch {
        Need::Part
    } else {
        Need::Whole
    };
    let given = admission::accept(world, call, need)?;
    let mut body = match &old {
        Some(old) if method == Method::Patch => {
            let mut merged = old.body.clone();
            json::merge(&mut merged, &given);
            // Tags are replaced as a whole (Azure/typespec-azure#1234).
            if let Some(tags) = json::at(&given, "tags") {
                merged["tags"] = tags.clone();
            }
            merged
        }
        _ => given,
    };
    admission::resource(world, call, &body)?;
    network::references_exist(world, call, &body)?;
    let state = rules.check(world, call, old.as_ref(), &mut body)?;
    let location = resolve_region(call, old.as_ref(), &mut body)?;
    let takes = rules.write_takes(old.is_none(), method);
    world.preempt_or_conflict(&call.key, Verb::Write)?;
    hide_secrets(&mut body);
    let settings = world.settings.clone();
    let now = world.now;
    if let Some(old) = &old
        && settings.stale_ms > 0
    {
        let shown = show(world, old, "");
        let until = now.after(world.dice.between(0, settings.stale_ms));
        world.store.echo(&call.key, kind, shown, until);
    }
    let appear = world.dice.between(0, settings.appear_ms);
    let listed = appear + world.dice.between(0, settings.list_ms);
    let fresh = old.is_none();
    let resource = Resource {
        id: old
            .as_ref()
            .map_or_else(|| kind.id(&call.target), |old| old.id.clone()),
        kind,
        name: old
            .as_ref()
            .map_or_else(|| call.target.name().to_owned(), |old| old.name.clone()),
        location,
        body,
        state,
        provisioning: match takes {
            None => "Succeeded",
            Some(_) if fresh => "Creating",
            Some(_) => "Updating",
        },
        etag: old.as_ref().map_or(1, |old| old.etag + 1),
        created: old.as_ref().map_or(now, |old| old.created),
        operation: None,
        visible: old
            .as_ref()
            .map_or_else(|| now.after(appear), |old| old.visible),
        listed: old
            .as_ref()
            .map_or_else(|| now.after(listed), |old| old.listed),
    };
    if fresh || settings.stale_ms == 0 {
        world.store.insert(resource);
    } else if let Some(stored) = world.store.get_mut(&call.key) {
        *stored = resource;
    }
    rules.stored(world, call, old.as_ref());
    let Some(row) = takes else {
        let body = stored_body(world, call);
        let status = if fresh { 201 } else { 200 };
        return Ok(Reply::json(status, body));
    };
    let ms = match rules.write_ms(world, call) {
        Some(ms) => ms,
        None => world.durations.sample(row, &mut world.dice),
    };
    let begin = Begin {
        key: call.key.clone(),
        verb: Verb::Write,
        work: Work::Write { fresh },
        ms,
        shared: false,
    };
    let id = world.begin(call, begin)?;
    let body = stored_body(world, call);
    let reply = match kind {
        Kind::Disk | Kind::Snapshot => Reply::json(202, disk::stub(&body)),
        _ if fresh => Reply::json(201, body),
        _ => Reply::json(200, body),
    };
    Ok(world.with_polling_headers(call, &id, reply))
}

fn stored_body(world: &World, call: &Call<'_>) -> Value {
    let stored = world.store.get(&call.key).expect("it has just been stored");
    show(world, stored, "")
}

/// A resource's region, which the first PUT sets permanently.
fn resolve_region(
    call: &Call<'_>,
    old: Option<&Resource>,
    body: &mut Value,
) -> Result<String, Problem> {
    let given = json::text(body, "location").map(region);
    json::remove(body, "location");
    let Some(old) = old else {
        return Ok(given.unwrap_or_else(|| "westeurope".to_owned()));
    };
    match given {
        Some(given) if given != old.location && call.kind != Kind::Group => Err(Problem::new(
            409,
            "InvalidResourceLocation",
            format!(
                "The resource '{}' already exists in location '{}' in resource group '{}'. A resource with the same name cannot be created in location '{given}'. Please select a new resource name.",
                old.name,
                old.location,
                call.target.group()
            ),
        )),
        _ => Ok(old.location.clone()),
    }
}

/// Checks `If-Match` and `If-None-Match` if the type has an ETag.
fn preconditions(call: &Call<'_>, old: Option<&Resource>) -> Result<(), Problem> {
    if !call.kind.has_etag() {
        return Ok(());
    }
    let etag = old.map(read::etag);
    if let Some(wanted) = call.request.header("if-match") {
        let holds = etag
            .as_deref()
            .is_some_and(|etag| wanted == "*" || same_etag(wanted, etag));
        if !holds {
            return Err(Problem::precondition("If-Match"));
        }
    }
    if let Some(unwanted) = call.request.header("if-none-match") {
        let hit = etag
            .as_deref()
            .is_some_and(|etag| unwanted == "*" || same_etag(unwanted, etag));
        if hit {
            return Err(Problem::precondition("If-None-Match"));
        }
    }
    Ok(())
}

fn same_etag(given: &str, ours: &str) -> bool {
    given.trim_matches('"') == ours.trim_matches('"')
}

/// Removes secret fields, which no response contains.
fn hide_secrets(value: &mut Value) {
    match value {
        Value::Object(object) => {
            for secret in crate::wire::schema::SECRETS {
                object.shift_remove(secret);
            }
            object.values_mut().for_each(hide_secrets);
        }
        Value::Array(elements) => elements.iter_mut().for_each(hide_secrets),
        _ => {}
    }
}

fn delete(world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
    let Some(resource) = world.store.get(&call.key).cloned() else {
        return Ok(Reply::empty(204));
    };
    preconditions(call, Some(&resource))?;
    let rules = rules(call.kind);
    rules.removable(world, &resource)?;
    let ms = match (call.kind, rules.delete_takes()) {
        (Kind::Group, _) => group::deletion_ms(world, &call.key),
        (_, Some(row)) => world.durations.sample(row, &mut world.dice),
        (_, None) => {
            remove(world, &call.key);
            return Ok(Reply::empty(200));
        }
    };
    let begin = Begin {
        key: call.key.clone(),
        verb: Verb::Delete,
        work: Work::Delete,
        ms,
        shared: false,
    };
    let id = world.begin(call, begin)?;
    if let Some(resource) = world.store.get_mut(&call.key) {
        resource.provisioning = "Deleting";
    }
    Ok(world.with_polling_headers(call, &id, Reply::empty(202)))
}

/// Removes a resource and all its children.
pub(crate) fn remove(world: &mut World, key: &str) {
    let beneath: Vec<String> = world.store.under(key).map(Resource::key).collect();
    // Remove the deepest first, so that a parent's rules can still find what they created.
    for key in beneath.iter().rev().map(String::as_str).chain([key]) {
        let Some(resource) = world.store.get(key).cloned() else {
            continue;
        };
        let vanish = world.settings.vanish_ms;
        if vanish > 0 {
            let until = world.now.after(world.dice.between(0, vanish));
            let body = show(world, &resource, "");
            world.store.echo(key, resource.kind, body, until);
        }
        world.store.remove(key);
        rules(resource.kind).removed(world, &resource);
    }
}

/// Completes an operation that is due.
///
/// # Errors
/// The operation failed for a type-specific reason.
pub fn finish(world: &mut World, operation: &Operation) -> Result<Option<Value>, Problem> {
    let Some(resource) = world.store.get(&operation.key) else {
        return match operation.work {
            Work::Delete => Ok(None),
            _ => Err(Problem::no_entity()),
        };
    };
    let rules = rules(resource.kind);
    match &operation.work {
        Work::Write { .. } => rules.written(world, operation).map(|()| None),
        Work::Delete => {
            remove(world, &operation.key);
            Ok(None)
        }
        Work::Act(act) => rules.acted(world, operation, act),
    }
}

/// Lets the type undo its work after an injected fault failed an operation.
pub fn failed(world: &mut World, operation: &Operation, problem: &Problem) {
    if let Some(kind) = world
        .store
        .get(&operation.key)
        .map(|resource| resource.kind)
    {
        rules(kind).failed(world, operation, problem);
    }
}

/// Delivers a timed event to a resource, if it still exists.
pub fn tick(world: &mut World, key: &str, tick: Tick) {
    if let Some(kind) = world.store.get(key).map(|resource| resource.kind) {
        rules(kind).tick(world, key, tick);
    }
}

/// Starts an action on a resource and responds with the URLs to poll.
pub(crate) fn start_action(
    world: &mut World,
    call: &Call<'_>,
    act: Act,
    row: &str,
) -> Result<Reply, Problem> {
    let ms = world.durations.sample(row, &mut world.dice);
    let begin = Begin {
        key: call.key.clone(),
        verb: Verb::Act,
        work: Work::Act(act),
        ms,
        shared: false,
    };
    let id = world.begin(call, begin)?;
    Ok(world.with_polling_headers(call, &id, Reply::empty(202)))
}

/// Schedules a timed event for a resource.
pub(crate) fn tick_at(world: &mut World, at: Moment, key: &str, tick: Tick) {
    world.schedule(at, Due::Resource(key.to_owned(), tick));
}

/// Everything that exists, for the control API.
#[must_use]
pub fn inventory(world: &World) -> Value {
    let one = |resource: &Resource| {
        json!({
            "id": resource.id,
            "type": resource.kind.type_name(),
            "provisioningState": resource.provisioning,
            "tags": resource.body.get("tags").cloned().unwrap_or_else(|| json!({})),
        })
    };
    world.store.all().map(one).collect()
}
