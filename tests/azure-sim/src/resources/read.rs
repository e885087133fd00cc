//! Reads of single resources and of lists, including eventual consistency.

use serde_json::{Value, json};

use super::{group, rules};
use crate::kind::Kind;
use crate::store::Resource;
use crate::wire::http::{Method, Reply};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Call, World};

/// The body of a resource.
#[must_use]
pub fn show(world: &World, resource: &Resource, expand: &str) -> Value {
    let mut body = json!({
        "name": resource.name,
        "id": resource.id,
        "type": resource.kind.type_name(),
        "location": resource.location,
    });
    json::merge(&mut body, &resource.body);
    json::set(
        &mut body,
        "properties.provisioningState",
        resource.provisioning,
    );
    rules(resource.kind).show(world, resource, expand, &mut body);
    if resource.kind.has_etag() {
        body["etag"] = json!(etag(resource));
    }
    body
}

/// The ETag of a resource, with its quotes.
#[must_use]
pub fn etag(resource: &Resource) -> String {
    format!("\"{}\"", resource.etag)
}

/// The error for a resource that does not exist.
#[must_use]
pub fn not_found_error(call: &Call<'_>) -> Problem {
    let subject = match call.target.is_open() {
        true => call.target.parent(),
        false => call.target.clone(),
    };
    match call.kind {
        Kind::Group => Problem::no_group(subject.group()),
        _ => Problem::not_found(
            call.kind.type_name(),
            &subject.names.join("/"),
            subject.group(),
        ),
    }
}

/// Returns the call's resource if it is visible.
///
/// # Errors
/// It does not exist or is not visible yet.
pub fn visible<'w>(world: &'w World, call: &Call<'_>) -> Result<&'w Resource, Problem> {
    let seen = |resource: &&Resource| resource.visible <= world.now;
    world
        .store
        .get(&call.key)
        .filter(seen)
        .ok_or_else(|| not_found_error(call))
}

/// Handles a GET of one resource.
pub fn get_resource(world: &World, call: &Call<'_>) -> Result<Reply, Problem> {
    if let Some(body) = world.store.echoed(&call.key, world.now) {
        return Ok(Reply::json(200, body.clone()));
    }
    let resource = visible(world, call)?;
    let expand = call.request.parameter("$expand").unwrap_or_default();
    let mut reply = Reply::json(200, show(world, resource, expand));
    if call.kind.has_etag() {
        reply = reply.with("etag", etag(resource));
    }
    Ok(reply)
}

/// Handles a GET of a collection in a group, subscription, location or parent resource.
///
/// # Errors
/// The containing scope does not exist.
pub fn list(world: &mut World, call: &Call<'_>) -> Result<Reply, Problem> {
    if call.request.method != Method::Get {
        return Err(Problem::no_method(call.request.method.name()));
    }
    let target = &call.target;
    if target.group.is_some() {
        group::must_exist(world, target)?;
    }
    let mut parent = target.parent();
    let location = match target.types.first() {
        Some(first) if first.eq_ignore_ascii_case("locations") => target.names.first(),
        _ => None,
    };
    let prefix = if parent.types.is_empty() || location.is_some() {
        parent.provider = None;
        parent.types.clear();
        parent.names.clear();
        crate::store::key(&parent.id())
    } else {
        if world.store.get(&call.key).is_none() {
            let kind = Kind::from_route("microsoft.compute", &parent.route())
                .or_else(|| Kind::from_route("microsoft.network", &parent.route()))
                .unwrap_or(call.kind);
            let names = parent.names.join("/");
            return Err(Problem::not_found(kind.type_name(), &names, target.group()));
        }
        call.key.clone()
    };
    // `'virtualMachineScaleSet/id' eq '/subscriptions/…'` is the only supported filter.
    let filter = call.request.parameter("$filter").unwrap_or_default();
    let of = filter.find("/subscriptions/").map(|at| {
        let id = filter[at..].trim_end_matches(['\'', ' ']);
        crate::store::key(id)
    });
    let there = |resource: &&Resource| {
        let kind = match call.kind {
            Kind::Any => resource.kind != Kind::Group,
            kind => resource.kind == kind,
        };
        kind && resource.listed <= world.now
            && location.is_none_or(|location| super::region(location) == resource.location)
            && of
                .as_ref()
                .is_none_or(|set| super::set::flexible::has_member(set, resource))
    };
    let expand = call.request.parameter("$expand").unwrap_or_default();
    let stored: Vec<&Resource> = world.store.under(&prefix).filter(there).collect();
    let echoes: Vec<&Value> = world.store.echoes(&prefix, call.kind, world.now).collect();
    let render = |index: usize| match stored.get(index) {
        Some(resource) if call.kind == Kind::Any => brief(resource),
        Some(resource) => show(world, resource, expand),
        None => echoes[index - stored.len()].clone(),
    };
    let indices = (0..stored.len() + echoes.len()).collect();
    Ok(world.page_of(call.request, indices, render))
}

/// A resource's summary in its group's resource list.
fn brief(resource: &Resource) -> Value {
    let mut body = json!({
        "id": resource.id,
        "name": resource.name,
        "type": resource.kind.type_name(),
        "location": resource.location,
    });
    if let Some(tags) = resource.body.get("tags") {
        body["tags"] = tags.clone();
    }
    body
}
