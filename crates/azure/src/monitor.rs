//! Data collection rules, and their associations with VMs and scale sets.

use http::Method;
use serde_json::json;

use crate::call::{ArmCall, ArmName};
use crate::problem::AzureError;

const VERSION: &str = "api-version=2023-03-11";
/// The farm's one association on a resource. Others keep their own names.
const ASSOCIATION: &str = "providers/Microsoft.Insights/dataCollectionRuleAssociations/oast";

/// Reads a rule by its resource ID.
///
/// # Errors
/// A part of the ID is not safe to use in a path.
pub fn get_rule(id: &str) -> Result<ArmCall, AzureError> {
    for part in id.split('/').skip(1) {
        ArmName::new(part)?;
    }
    Ok(ArmCall::new(Method::GET, format!("{id}?{VERSION}")))
}

/// Associates a rule with a VM or a Uniform set. Azure deletes the association with its resource.
#[must_use]
pub fn associate_rule(resource: &str, rule: &str) -> ArmCall {
    ArmCall::new(Method::PUT, format!("{resource}/{ASSOCIATION}?{VERSION}"))
        .with_json(&json!({"properties": {"dataCollectionRuleId": rule}}))
}

/// Removes that association, if it exists.
#[must_use]
pub fn dissociate_rule(resource: &str) -> ArmCall {
    ArmCall::new(
        Method::DELETE,
        format!("{resource}/{ASSOCIATION}?{VERSION}"),
    )
}
