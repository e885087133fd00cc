//! Reads of network resources, and the resources that a network interface refers to.

use http::Method;
use serde_json::Value;

use super::str_at;
use crate::call::ArmCall;

/// Reads a subnet, network security group or load balancer.
#[must_use]
pub fn get(id: &str) -> ArmCall {
    ArmCall::new(Method::GET, format!("{id}?api-version=2023-09-01"))
}

/// The network security group of a subnet, an interface or the model of an interface.
#[must_use]
pub fn security_group(body: &Value) -> Option<&str> {
    str_at(body, "/properties/networkSecurityGroup/id")
}

/// Every resource ID in a body.
#[must_use]
pub fn referenced_ids(body: &Value) -> Vec<&str> {
    match body {
        Value::Array(items) => items.iter().flat_map(referenced_ids).collect(),
        Value::Object(members) => {
            let nested = members.values().flat_map(referenced_ids);
            body["id"].as_str().into_iter().chain(nested).collect()
        }
        _ => Vec::new(),
    }
}
