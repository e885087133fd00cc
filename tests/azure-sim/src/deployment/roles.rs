//! Turns a template's role definitions and assignments into the permissions of its identities.

use serde_json::{Value, json};

use crate::services::recorded::{DeploymentRecords, ROLE_DEFINITION};
use crate::store::key;
use crate::wire::json;

pub(super) const ASSIGNMENT: &str = "Microsoft.Authorization/roleAssignments";

/// Built-in roles, with those of their actions that the simulator checks.
const BUILT_IN: [(&str, &str); 3] = [
    // Storage Blob Data Contributor.
    (
        "ba92f5b4-2d11-453d-a403-e96b0029c9fe",
        "Microsoft.Storage/storageAccounts/blobServices/containers/*",
    ),
    // Monitoring Metrics Publisher.
    (
        "3913510d-42f4-4e42-8a64-420c390055eb",
        "Microsoft.Insights/Telemetry/Write",
    ),
    // Log Analytics Reader.
    ("73c42c96-874c-492b-b04d-ab87d138a893", "*/read"),
];

/// The GUID of an assignment's role.
fn role_name(assignment: &Value) -> &str {
    let id = json::text(assignment, "properties.roleDefinitionId").unwrap_or_default();
    id.rsplit('/').next().unwrap_or_default()
}

/// The properties of an assignment's role.
fn definition(records: &DeploymentRecords, assignment: &Value) -> Result<Value, String> {
    let name = role_name(assignment);
    if let Some((_, action)) = BUILT_IN.iter().find(|(known, _)| *known == name) {
        return Ok(json!({"assignableScopes": ["/"], "permissions": [{"actions": [action]}]}));
    }
    match records
        .of_type(ROLE_DEFINITION)
        .find(|one| one["name"] == name)
    {
        Some(role) => Ok(role["properties"].clone()),
        None => Err(format!("RoleDefinitionDoesNotExist: {name}")),
    }
}

pub(super) fn check_assignment(records: &DeploymentRecords, new: &Value) -> Result<(), String> {
    let role = definition(records, new)?;
    let scope_of = |one: &Value| key(one["scope"].as_str().unwrap_or_default());
    let scope = format!("{}/", scope_of(new));
    let allowed = json::list(&role, "assignableScopes").iter();
    let mut allowed = allowed.filter_map(Value::as_str);
    if !allowed.any(|allowed| scope.starts_with(&format!("{}/", key(allowed)))) {
        return Err("the role is not available for assignment at this scope".to_owned());
    }
    for old in records.of_type(ASSIGNMENT) {
        let is_same = scope_of(old) == scope_of(new)
            && role_name(old) == role_name(new)
            && old["properties"]["principalId"] == new["properties"]["principalId"];
        match (is_same, old["name"] == new["name"]) {
            (true, false) => return Err("RoleAssignmentExists".to_owned()),
            (false, true) => return Err("RoleAssignmentUpdateNotPermitted".to_owned()),
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn check_unassigned(records: &DeploymentRecords, role: &Value) -> Result<(), String> {
    let mut assignments = records.of_type(ASSIGNMENT);
    match assignments.any(|one| role["name"] == role_name(one)) {
        true => Err("RoleDefinitionHasAssignments".to_owned()),
        false => Ok(()),
    }
}

/// The bodies for `POST /__sim/roles`.
pub(super) fn assignments(records: &DeploymentRecords) -> Result<Vec<Value>, String> {
    let mut all = Vec::new();
    for assignment in records.of_type(ASSIGNMENT) {
        let scope = json::text(assignment, "scope").unwrap_or_default();
        let mut scopes = vec![scope.to_owned()];
        // Data plane calls name a rule or a workspace by its generated ID.
        let resource = records.get(scope).unwrap_or(&Value::Null);
        for (prefix, path) in [
            (crate::services::ingest::PREFIX, "properties.immutableId"),
            (crate::services::analytics::PREFIX, "properties.customerId"),
        ] {
            scopes.extend(json::text(resource, path).map(|id| format!("{prefix}{id}")));
        }
        for permission in json::list(&definition(records, assignment)?, "permissions") {
            all.extend(scopes.iter().map(|scope| {
                json!({
                    "principal": assignment["properties"]["principalId"],
                    "scope": scope,
                    "actions": json::list(permission, "actions"),
                    "notActions": json::list(permission, "notActions"),
                })
            }));
        }
    }
    Ok(all)
}
