//! Prints resources, and builds the JSON Schema of a resource file.

use super::{FleetSpec, RepositorySpec, Resource, ResourceDocument, ResourceKind, TeamSpec};
use crate::document::print;
use crate::format::{JsonValue, SchemaDefinitions, ValueFormat, json};
use crate::names::scoped;

/// Returns the resource in the form of its file, including defaults.
pub fn to_value(resource: &Resource) -> JsonValue {
    ResourceDocument::FORMAT.print(&with_own_names(resource.clone()))
}

/// A key can begin with the name of an earlier team, which a file of the present one must not use.
fn with_own_names(mut resource: Resource) -> Resource {
    let team = resource.team().clone();
    let is_earlier = |key: &str| {
        scoped::split_team(key)
            .0
            .is_some_and(|of| of != team.as_str())
    };
    match &mut resource {
        Resource::Team(_) => {}
        Resource::Fleet(fleet) => {
            if is_earlier(fleet.name.as_str()) {
                fleet.name = fleet.name.bare();
            }
            if is_earlier(fleet.channel.image.as_str()) {
                fleet.channel.image = fleet.channel.image.bare();
            }
        }
        Resource::Repository(repository) => {
            if is_earlier(repository.name.as_str()) {
                repository.name = repository.name.bare();
            }
            if let Some(key) = repository.hosted().filter(|key| is_earlier(key)) {
                repository.url = super::hosted_url(scoped::strip_team(key));
            }
        }
    }
    resource
}

/// Returns the resource as a YAML document.
pub fn to_yaml(resource: &Resource) -> String {
    print::to_yaml(&to_value(resource))
}

/// Returns the JSON Schema of a resource document.
pub fn resource_schema() -> JsonValue {
    let mut definitions = SchemaDefinitions::inlined();
    let mut root = ResourceDocument::FORMAT.schema(&mut definitions);
    // Editors handle `if` and `then` better than a choice between whole documents.
    let rule = |kind: &ResourceKind| {
        let spec = match kind {
            ResourceKind::Fleet => FleetSpec::FORMAT.schema(&mut definitions),
            ResourceKind::Repository => RepositorySpec::FORMAT.schema(&mut definitions),
            ResourceKind::Team => TeamSpec::FORMAT.schema(&mut definitions),
        };
        json!({
            "if": { "properties": { "kind": { "const": kind.as_str() } }, "required": ["kind"] },
            "then": { "properties": { "spec": spec } },
        })
    };
    root["allOf"] = ResourceKind::FORMAT.2.iter().map(rule).collect();
    definitions.into_document("resource", root)
}
