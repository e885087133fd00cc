//! Tags of existing resources.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::call::ArmCall;

/// The tags in a resource's body.
#[must_use]
pub fn from_resource(resource: &Value) -> BTreeMap<String, String> {
    let tags = resource["tags"].as_object().into_iter().flatten();
    tags.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
        .collect()
}

/// Replaces all tags of the resource that `read` reads, and changes nothing else.
///
/// A PATCH merges other properties but replaces `tags` as a whole (Azure/typespec-azure#1234).
#[must_use]
pub fn replace(read: &ArmCall, tags: &BTreeMap<String, String>) -> ArmCall {
    ArmCall::new(http::Method::PATCH, &*read.target).with_json(&json!({"tags": tags}))
}
