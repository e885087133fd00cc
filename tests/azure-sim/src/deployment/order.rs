//! Expands a template's resource loops, and orders its resources by their dependencies.

use serde_json::{Value, json};

use super::{BODY_KEYS, DEPLOYMENT};
use crate::template::{DeploymentGroup, TemplateScope, only_keys, resource_id};
use crate::wire::json;

/// The keys of a resource that instruct the deployment.
const INSTRUCTIONS: [&str; 8] = [
    "type",
    "apiVersion",
    "name",
    "comments",
    "condition",
    "copy",
    "dependsOn",
    "scope",
];

/// A resource of a template, or one of its copies.
pub(super) struct PlannedResource<'a> {
    pub(super) id: String,
    pub(super) kind: &'a str,
    pub(super) name: String,
    /// The ID of its group, or of the resource that it extends.
    pub(super) scope: String,
    pub(super) declaration: &'a Value,
    pub(super) index: Option<u64>,
    pub(super) is_created_once: bool,
    symbol: Option<&'a str>,
    is_wanted: bool,
    dependencies: Vec<String>,
}

impl PlannedResource<'_> {
    fn is_named(&self, name: &str) -> bool {
        self.id.eq_ignore_ascii_case(name)
            || self.name == name
            || self.symbol == Some(name)
            || self.declaration["copy"]["name"] == name
    }

    fn depends_on(&self, other: &PlannedResource<'_>) -> bool {
        let is_earlier_copy =
            std::ptr::eq(self.declaration, other.declaration) && other.index < self.index;
        (is_earlier_copy && self.declaration["copy"]["mode"] == "serial")
            || self.dependencies.iter().any(|name| other.is_named(name))
    }
}

/// The resources whose condition holds, in an order that their dependencies allow.
pub(super) fn plan<'a>(
    template: &'a Value,
    scope: &TemplateScope<'_>,
    group: &DeploymentGroup,
) -> Result<Vec<PlannedResource<'a>>, String> {
    let version = json::text(template, "languageVersion");
    let declarations: Vec<(Option<&str>, &Value)> = match (version, &template["resources"]) {
        (None, Value::Array(all)) => all.iter().map(|one| (None, one)).collect(),
        (Some("2.0"), Value::Object(all)) => {
            let all = all.iter();
            all.map(|(name, one)| (Some(name.as_str()), one)).collect()
        }
        _ => return Err("resources are an array, or an object in version 2.0".to_owned()),
    };
    let (mut waiting, mut loops) = (Vec::new(), Vec::new());
    for (symbol, declaration) in declarations {
        let indices: Vec<Option<u64>> = match declaration.get("copy") {
            Some(copy) => {
                only_keys(copy, &["name", "count", "mode", "batchSize"])?;
                loops.push(scope.text(&copy["name"])?);
                (0..scope.count(copy)?).map(Some).collect()
            }
            None => vec![None],
        };
        for index in indices {
            let planned = expand(symbol, declaration, index, &scope.at(index), group);
            waiting.push(planned.map_err(|why| format!("{}: {why}", declaration["name"]))?);
        }
    }
    for resource in &waiting {
        if waiting.iter().filter(|one| one.id == resource.id).count() > 1 {
            return Err(format!("{} is declared twice", resource.id));
        }
        for name in &resource.dependencies {
            if !loops.contains(name) && !waiting.iter().any(|one| one.is_named(name)) {
                return Err(format!("the dependency {name} is not in the template"));
            }
        }
    }
    waiting.retain(|resource| resource.is_wanted);
    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        // Azure may start any of them first. Taking the last one exposes a missing dependency.
        let ready = waiting
            .iter()
            .rposition(|one| !waiting.iter().any(|other| one.depends_on(other)));
        ordered.push(waiting.remove(ready.ok_or("the dependencies form a cycle")?));
    }
    Ok(ordered)
}

fn expand<'a>(
    symbol: Option<&'a str>,
    declaration: &'a Value,
    index: Option<u64>,
    scope: &TemplateScope<'_>,
    group: &DeploymentGroup,
) -> Result<PlannedResource<'a>, String> {
    let kind = json::text(declaration, "type").ok_or("the type is missing")?;
    let mut known = [&INSTRUCTIONS[..], &BODY_KEYS[..]].concat();
    known.extend(symbol.map(|_| "@options"));
    known.extend((kind == DEPLOYMENT).then_some("resourceGroup"));
    only_keys(declaration, &known)?;
    let options = declaration.get("@options");
    if options.is_some_and(|options| *options != json!({"onlyIfNotExists": []})) {
        return Err("only the option onlyIfNotExists is simulated".to_owned());
    }
    let name = scope.text(&declaration["name"])?;
    let parent = match declaration.get("scope") {
        Some(relative) => format!("{}/providers/{}", group.id(), scope.text(relative)?),
        None => group.id(),
    };
    let is_wanted = match declaration.get("condition") {
        Some(condition) => scope.value(condition)?.as_bool(),
        None => Some(true),
    };
    let dependencies = json::list(declaration, "dependsOn").iter();
    let dependencies = dependencies.map(|name| scope.text(name));
    Ok(PlannedResource {
        id: resource_id(&parent, kind, &name)?,
        kind,
        name,
        scope: parent,
        declaration,
        index,
        is_created_once: options.is_some(),
        symbol,
        is_wanted: is_wanted.ok_or("the condition is not true or false")?,
        dependencies: dependencies.collect::<Result<Vec<String>, String>>()?,
    })
}
