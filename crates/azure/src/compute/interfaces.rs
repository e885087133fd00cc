//! Network interfaces: a VM's address and backend pools.
//!
//! These requests are built by hand, like those for resource groups, because the generated network
//! crate takes longer to compile than all of Compute. A modified body is written back in full, so
//! unknown properties are preserved.

use std::net::IpAddr;

use http::Method;
use serde_json::{Value, json};

use super::{pools, str_at};
use crate::call::{ArmCall, ArmName, GroupScope};

const VERSION: &str = "api-version=2023-09-01";
/// The only API version available for scale set interfaces.
const SETS_VERSION: &str = "api-version=2018-10-01";
const FIRST_ADDRESS: &str = "/properties/ipConfigurations/0/properties";
const TYPE: &str = "providers/Microsoft.Network/networkInterfaces";

/// Lists the interfaces of a group.
#[must_use]
pub fn list(scope: &GroupScope) -> ArmCall {
    ArmCall::new(Method::GET, format!("{}/{TYPE}?{VERSION}", scope.path()))
}

/// Lists the interfaces of a scale set whose VMs Azure creates. They belong to the set, and only
/// Azure writes them.
#[must_use]
pub fn of_set(scope: &GroupScope, set: &ArmName) -> ArmCall {
    let set = scope.compute("virtualMachineScaleSets", set);
    ArmCall::new(
        Method::GET,
        format!("{set}/networkInterfaces?{SETS_VERSION}"),
    )
}

/// Reads an interface.
#[must_use]
pub fn get(scope: &GroupScope, name: &ArmName) -> ArmCall {
    let path = scope.path();
    ArmCall::new(Method::GET, format!("{path}/{TYPE}/{name}?{VERSION}"))
}

/// An interface as it was read.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkInterface {
    body: Value,
}

impl NetworkInterface {
    /// Wraps an element of the list. None if it has no id.
    #[must_use]
    pub fn of(body: Value) -> Option<NetworkInterface> {
        str_at(&body, "/id")?;
        Some(NetworkInterface { body })
    }

    /// Its body.
    #[must_use]
    pub fn body(&self) -> &Value {
        &self.body
    }

    /// The id of the VM that it is attached to.
    #[must_use]
    pub fn machine(&self) -> Option<&str> {
        str_at(&self.body, "/properties/virtualMachine/id")
    }

    /// The VM's private address.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        let path = "/properties/ipConfigurations/0/properties/privateIPAddress";
        str_at(&self.body, path)?.parse().ok()
    }

    /// A tag.
    #[must_use]
    pub fn tag(&self, name: &str) -> Option<&str> {
        self.body.get("tags")?.get(name)?.as_str()
    }

    /// Sets a tag.
    pub fn set_tag(&mut self, name: &str, value: &str) {
        if !self.body["tags"].is_object() {
            self.body["tags"] = json!({});
        }
        self.body["tags"][name] = json!(value);
    }

    /// Its resource ID.
    #[must_use]
    pub fn id(&self) -> &str {
        str_at(&self.body, "/id").unwrap_or_default()
    }

    /// The IDs of its backend pools.
    #[must_use]
    pub fn pools(&self) -> Vec<String> {
        pools::read_pool_ids(self.body.pointer(FIRST_ADDRESS))
    }

    /// Replaces its backend pools.
    pub fn set_pools(&mut self, ids: &[String]) {
        if let Some(address) = self.body.pointer_mut(FIRST_ADDRESS) {
            pools::write_pool_ids(address, ids);
        }
    }

    /// Writes the interface, on condition that it is unchanged since it was read.
    #[must_use]
    pub fn put(&self) -> ArmCall {
        let id = self.id();
        let call = ArmCall::new(Method::PUT, format!("{id}?{VERSION}")).with_json(&self.body);
        match str_at(&self.body, "/etag") {
            Some(etag) => call.if_match(etag),
            None => call,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_preserves_unknown_fields() {
        let body = json!({
            "id": "/subscriptions/s/x/nic", "etag": "W/1", "somethingNew": 7,
            "properties": {"ipConfigurations": [{"name": "ip", "properties": {
                "privateIPAddress": "10.0.0.4", "loadBalancerBackendAddressPools": [{"id": "/pool"}],
            }}]},
        });
        let mut interface = NetworkInterface::of(body).expect("an interface");
        assert_eq!(interface.address(), "10.0.0.4".parse().ok());
        interface.set_pools(&[]);
        interface.set_tag("a", "b");
        let call = interface.put();
        assert_eq!(call.conditions, [("if-match", "W/1".to_owned())]);
        let sent: Value = serde_json::from_slice(&call.body).expect("JSON");
        assert_eq!(sent["somethingNew"], 7);
        assert_eq!(sent["tags"]["a"], "b");
        let pools = "/properties/ipConfigurations/0/properties/loadBalancerBackendAddressPools";
        assert_eq!(sent.pointer(pools), Some(&json!([])));
    }
}
