//! The tags that Azure Policy requires of a new resource.
//!
//! Request and response follow `PolicyRestrictions_CheckAtResourceGroupScope.json` in
//! Azure/azure-rest-api-specs.

use std::collections::BTreeMap;

use http::Method;
use serde_json::{Value, json};

use super::str_at;
use crate::call::{ArmCall, GroupScope};

/// Requests the restrictions on the tags of a Compute type, such as `disks`. The call changes
/// nothing.
#[must_use]
pub fn tag_restrictions(scope: &GroupScope, kind: &str, region: &str) -> ArmCall {
    let path = "providers/Microsoft.PolicyInsights/checkPolicyRestrictions?api-version=2022-03-01";
    let resource = json!({"type": format!("Microsoft.Compute/{kind}"), "location": region});
    let body = json!({
        "resourceDetails": {"resourceContent": resource},
        "pendingFields": [{"field": "tags"}],
    });
    ArmCall::new(Method::POST, format!("{}/{path}", scope.path()))
        .with_json(&body)
        .idempotent()
}

/// The required tags that are missing or have a value that is not allowed.
#[must_use]
pub fn unmet_tag_requirements(
    restrictions: &Value,
    tags: &BTreeMap<String, String>,
) -> Vec<String> {
    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }
    let mut unmet = Vec::new();
    for field in items(&restrictions["fieldRestrictions"]) {
        let Some(name) = str_at(field, "/field").and_then(|name| name.strip_prefix("tags.")) else {
            continue;
        };
        let tag_entry = tags.iter().find(|(tag, _)| tag.eq_ignore_ascii_case(name));
        // A policy with a default value sets the tag itself.
        let denies = |rule: &&Value| rule["result"] == "Required" && rule["defaultValue"].is_null();
        for rule in items(&field["restrictions"]).filter(denies) {
            let values: Vec<&str> = items(&rule["values"]).filter_map(Value::as_str).collect();
            let is_given =
                |one: &&str| tag_entry.is_some_and(|tag| tag.1.eq_ignore_ascii_case(one));
            if values.is_empty() {
                unmet.extend(tag_entry.is_none().then(|| format!("`{name}`")));
            } else if !values.iter().any(is_given) {
                unmet.push(format!("`{name}` ({})", values.join(" or ")));
            }
        }
    }
    unmet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tags_that_a_policy_would_deny_are_unmet() {
        let answer = json!({"fieldRestrictions": [
            {"field": "tags.owner", "restrictions": [{"result": "Required"}]},
            {"field": "tags.unit", "restrictions": [{"result": "Required", "defaultValue": "a"}]},
            {"field": "tags.stage", "restrictions": [{"result": "Required", "values": ["a", "b"]}]},
            {"field": "location", "restrictions": [{"result": "Required", "values": ["eastus"]}]},
        ]});
        let with = |name: &str, value: &str| {
            unmet_tag_requirements(&answer, &[(name.into(), value.into())].into())
        };
        assert_eq!(with("Stage", "B"), ["`owner`"]);
        assert_eq!(with("stage", "c"), ["`owner`", "`stage` (a or b)"]);
        assert_eq!(with("owner", ""), ["`stage` (a or b)"]);
    }
}
