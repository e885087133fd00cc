//! Resource groups and their contents.
//!
//! These requests are built by hand. They belong to another generated crate, whose minutes of
//! compile time are not justified for two requests.

use std::collections::BTreeMap;

use http::Method;
use serde_json::{Value, json};

use crate::call::{ArmCall, GroupScope};

const VERSION: &str = "api-version=2021-04-01";

/// Creates a group, or updates its tags.
#[must_use]
pub fn put(scope: &GroupScope, location: &str, tags: &BTreeMap<String, String>) -> ArmCall {
    let body = json!({"location": location, "tags": tags});
    ArmCall::new(Method::PUT, format!("{}?{VERSION}", scope.path())).with_json(&body)
}

/// Reads a group.
#[must_use]
pub fn get(scope: &GroupScope) -> ArmCall {
    ArmCall::new(Method::GET, format!("{}?{VERSION}", scope.path()))
}

/// Deletes a group and all its resources.
#[must_use]
pub fn delete(scope: &GroupScope) -> ArmCall {
    ArmCall::new(Method::DELETE, format!("{}?{VERSION}", scope.path()))
}

/// Lists all resources in a group, of any type, so that a reaper can compare them with the ledger.
#[must_use]
pub fn list_resources(scope: &GroupScope) -> ArmCall {
    ArmCall::new(Method::GET, format!("{}/resources?{VERSION}", scope.path()))
}

/// Lists what the caller may do in a group: see [`allows_action`].
#[must_use]
pub fn list_permissions(scope: &GroupScope) -> ArmCall {
    permissions_on(&scope.path())
}

/// Lists what the caller may do on the resource or group with this ID.
#[must_use]
pub fn permissions_on(id: &str) -> ArmCall {
    let path = "providers/Microsoft.Authorization/permissions?api-version=2022-04-01";
    ArmCall::new(Method::GET, format!("{id}/{path}"))
}

/// Whether one of the permissions allows an action, such as `Microsoft.Compute/disks/write`.
#[must_use]
pub fn allows_action(permissions: &[Value], action: &str) -> bool {
    let names = |permission: &Value, list: &str| {
        let patterns = permission.get(list).and_then(Value::as_array);
        let patterns = patterns.into_iter().flatten().filter_map(Value::as_str);
        patterns
            .into_iter()
            .any(|pattern| matches_pattern(pattern, action))
    };
    let grants =
        |permission: &Value| names(permission, "actions") && !names(permission, "notActions");
    permissions.iter().any(grants)
}

/// Whether a role's action pattern matches the action, ignoring case. `*` matches any text.
fn matches_pattern(pattern: &str, action: &str) -> bool {
    let (pattern, action) = (pattern.to_ascii_lowercase(), action.to_ascii_lowercase());
    let mut parts = pattern.split('*');
    let Some(mut rest) = action.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let parts: Vec<&str> = parts.collect();
    let Some((last, between)) = parts.split_last() else {
        return rest.is_empty();
    };
    for part in between {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_of_roles_are_read_as_azure_does() {
        let roles = [
            json!({"actions": ["Microsoft.Compute/*/read", "Microsoft.Compute/disks/*"], "notActions": ["Microsoft.Compute/disks/delete"]}),
            json!({"actions": ["microsoft.network/networkInterfaces/write"], "notActions": []}),
        ];
        for (action, allowed) in [
            ("Microsoft.Compute/galleries/images/read", true),
            ("Microsoft.Compute/disks/beginGetAccess/action", true),
            ("Microsoft.Compute/disks/delete", false),
            ("Microsoft.Network/networkInterfaces/write", true),
            ("Microsoft.Network/networkInterfaces/writes", false),
            ("Microsoft.Compute/virtualMachines/write", false),
        ] {
            assert_eq!(allows_action(&roles, action), allowed, "{action}");
        }
        assert!(allows_action(
            &[json!({"actions": ["*"]})],
            "anything/at/all"
        ));
    }
}
