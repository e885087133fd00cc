//! The members of a load balancer's backend pool, and their admin states.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use crate::kind::Kind;
use crate::state::State;
use crate::store::Resource;
use crate::wire::json;
use crate::world::World;

const ADDRESSES: &str = "properties.loadBalancerBackendAddresses";
const MEMBER: &str = "properties.networkInterfaceIPConfiguration.id";

/// An IP configuration in a pool.
#[derive(Debug)]
pub(super) struct Member<'w> {
    id: String,
    /// The reference is read-only in Microsoft's SDK, so only the name identifies a member.
    name: String,
    /// Its entry in the last write of the pool.
    written: Option<&'w Value>,
    /// The id of its VM or instance, or of an interface that has neither.
    pub(super) machine: &'w str,
    pub(super) address: Option<Ipv4Addr>,
    pub(super) admin_state: &'w str,
    pub(super) interface: &'w Value,
    pub(super) configuration: &'w Value,
}

pub(super) fn members<'w>(world: &'w World, pool: &'w Resource) -> Vec<Member<'w>> {
    let member = |one: &'w Resource| {
        let (interface, id) = match one.kind {
            Kind::Interface => (&one.body, one.id.clone()),
            Kind::Instance => {
                let path = "properties.networkProfileConfiguration.networkInterfaceConfigurations";
                (
                    json::list(&one.body, path).first()?,
                    format!("{}/networkInterfaces/nic", one.id),
                )
            }
            _ => return None,
        };
        let configuration = json::list(interface, "properties.ipConfigurations").first()?;
        let pools = json::list(configuration, "properties.loadBalancerBackendAddressPools");
        let mut pools = pools.iter().filter_map(|own| own["id"].as_str());
        if !pools.any(|id| id.eq_ignore_ascii_case(&pool.id)) {
            return None;
        }
        let id = format!("{id}/ipConfigurations/ip");
        let name = id.split('/').skip(8).collect::<Vec<_>>().join("_");
        let written = json::list(&pool.body, ADDRESSES)
            .iter()
            .find(|one| one["name"] == *name);
        let admin_state = written.and_then(|one| json::text(one, "properties.adminState"));
        Some(Member {
            id,
            name,
            written,
            machine: match &one.state {
                State::Interface(Some(machine)) => machine.as_str(),
                _ => one.id.as_str(),
            },
            address: world
                .addresses
                .address_of(&one.key(), world.settings.network),
            admin_state: admin_state.unwrap_or("None"),
            interface,
            configuration,
        })
    };
    world.store.all().filter_map(member).collect()
}

/// Lists the current members, each with the state that was last written for it.
pub(super) fn show(world: &World, pool: &Resource, body: &mut Value) {
    let address = |member: Member<'_>| {
        let unwritten = || json!({"name": member.name, "properties": {"adminState": "None"}});
        let mut address = member.written.cloned().unwrap_or_else(unwritten);
        json::set(&mut address, MEMBER, member.id);
        address
    };
    let addresses: Value = members(world, pool).into_iter().map(address).collect();
    json::set(body, ADDRESSES, addresses);
}
