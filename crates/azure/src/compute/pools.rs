//! Backend pools of load balancers and Application Gateways.

use http::Method;
use serde_json::{Value, json};

use super::str_at;
use crate::call::{ArmCall, GroupScope};

const ADDRESSES: &str = "/properties/loadBalancerBackendAddresses";
const BALANCERS: &str = "loadBalancerBackendAddressPools";
const GATEWAYS: &str = "applicationGatewayBackendAddressPools";

/// Whether a pool belongs to an Application Gateway.
#[must_use]
pub fn is_gateway(id: &str) -> bool {
    id.to_ascii_lowercase().contains("/applicationgateways/")
}

/// The pools in the properties of an IP configuration.
pub(super) fn read_pool_ids(address: Option<&Value>) -> Vec<String> {
    let lists = [BALANCERS, GATEWAYS].map(|key| address?.get(key)?.as_array());
    let pools = lists.into_iter().flatten().flatten();
    pools
        .filter_map(|pool| str_at(pool, "/id").map(str::to_owned))
        .collect()
}

/// Replaces the pools in the properties of an IP configuration.
pub(super) fn write_pool_ids(address: &mut Value, ids: &[String]) {
    for (key, gateway) in [(BALANCERS, false), (GATEWAYS, true)] {
        let ids = ids.iter().filter(|id| is_gateway(id) == gateway);
        address[key] = ids.map(|id| json!({"id": id})).collect();
    }
}

/// Reads a pool of a load balancer.
#[must_use]
pub fn get(id: &str) -> ArmCall {
    super::network::get(id)
}

/// Reads the load balancer or Application Gateway of a pool.
#[must_use]
pub fn get_owner(id: &str) -> ArmCall {
    get(owner_id(id))
}

/// The ID of a pool's load balancer or Application Gateway.
#[must_use]
pub fn owner_id(id: &str) -> &str {
    id.rsplitn(3, '/').last().unwrap_or(id)
}

/// The resource group of a pool.
#[must_use]
pub fn resource_group_scope(id: &str) -> Option<GroupScope> {
    let mut parts = id.split('/');
    GroupScope::new(parts.nth(2)?, parts.nth(1)?).ok()
}

/// Whether a load balancer or Application Gateway has a pool.
#[must_use]
pub fn is_defined(owner: &Value, id: &str) -> bool {
    refers_to(&owner["properties"], id)
}

/// Whether the admin state decides about all traffic of a pool: each of its rules has a probe, and
/// no inbound NAT rule uses it (azure-docs, admin-state-overview.md).
#[must_use]
pub fn honors_admin_state(balancer: &Value, id: &str) -> bool {
    let rules = |kind: &'static str| rules_using_pool(balancer, kind, id);
    balancer["sku"]["name"] == "Standard"
        && rules("loadBalancingRules").count() > 0
        && rules("loadBalancingRules").all(|rule| rule["probe"].is_object())
        && rules("inboundNatRules").count() == 0
}

/// The properties of a load balancer's rules that use a pool. `kind` names their list.
pub fn rules_using_pool<'b>(
    balancer: &'b Value,
    kind: &'static str,
    id: &'b str,
) -> impl Iterator<Item = &'b Value> {
    let all = balancer["properties"][kind].as_array().into_iter();
    all.flatten()
        .map(|rule| &rule["properties"])
        .filter(move |rule| refers_to(rule, id))
}

fn refers_to(properties: &Value, id: &str) -> bool {
    let several = properties["backendAddressPools"].as_array().into_iter();
    let mut all = several.flatten().chain([&properties["backendAddressPool"]]);
    all.any(|pool| str_at(pool, "/id").is_some_and(|own| own.eq_ignore_ascii_case(id)))
}

/// Sets members of a pool to `Down` (true) or back to `None` (false), if the pool is still as it
/// was read. A member is the ID of an interface or of a Uniform instance. Returns `None` when
/// nothing changes.
#[must_use]
pub fn set_admin_states(id: &str, mut pool: Value, members: &[(String, bool)]) -> Option<ArmCall> {
    let mut changed = false;
    let addresses = pool.pointer_mut(ADDRESSES)?;
    for address in addresses.as_array_mut()? {
        if let Some((_, down)) = members
            .iter()
            .rfind(|(member, _)| belongs_to(address, member))
            && *down != (address["properties"]["adminState"] == "Down")
        {
            address["properties"]["adminState"] = json!(if *down { "Down" } else { "None" });
            changed = true;
        }
    }
    let etag = str_at(&pool, "/etag").unwrap_or("*");
    changed.then(|| {
        ArmCall::new(Method::PUT, get(id).target)
            .with_json(&pool)
            .if_match(etag)
    })
}

/// Whether a member has the admin state `Down`. `None` if the pool does not list it.
#[must_use]
pub fn is_down(pool: &Value, member: &str) -> Option<bool> {
    let addresses = pool.pointer(ADDRESSES)?.as_array()?;
    let address = addresses.iter().find(|it| belongs_to(it, member))?;
    Some(address["properties"]["adminState"] == "Down")
}

fn belongs_to(address: &Value, member: &str) -> bool {
    let own = str_at(address, "/properties/networkInterfaceIPConfiguration/id");
    let prefix = format!("{}/", member.to_ascii_lowercase());
    own.is_some_and(|own| own.to_ascii_lowercase().starts_with(&prefix))
}
