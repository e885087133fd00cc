//! Network resources: those that a request refers to exist and take a moment to become ready.
//!
//! A write takes a second or two. Meanwhile, a second write gets `AnotherOperationInProgress`, and
//! a VM that references the resource gets `ReferencedResourceNotProvisioned`. Interfaces have
//! private addresses. `request.rs` follows a request from a public address to a VM. Routes and
//! outbound traffic are not simulated.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::Rules;
use crate::access::references;
use crate::kind::{Kind, region};
use crate::state::{Addresses, Power, State};
use crate::store::{Resource, is_within, key};
use crate::wire::http::{Method, Target};
use crate::wire::json;
use crate::wire::problem::Problem;
use crate::world::{Call, World};

mod children;
mod request;
mod security;

pub use request::request;

/// No network operation was recorded, so use a row that takes seconds, as they reportedly do.
const WRITE: &str = "PUT /hostGroups/hostgroup640e162b/hosts/hostname640e162b";

impl Addresses {
    /// Assigns an address to an interface, unless it has one.
    pub fn assign(&mut self, id: &str) {
        let next = &mut self.made;
        self.given.entry(key(id)).or_insert_with(|| {
            *next += 1;
            let [high, low] = next.to_be_bytes();
            Ipv4Addr::new(0, 0, high, low)
        });
    }

    /// An interface's address in the network with these two leading octets.
    #[must_use]
    pub fn address_of(&self, interface: &str, network: [u8; 2]) -> Option<Ipv4Addr> {
        let [_, _, high, low] = self.given.get(interface)?.octets();
        Some(Ipv4Addr::new(network[0], network[1], high, low))
    }
}

/// The HTTP response of the VM at this address: its image if it is healthy. `None` if no VM is
/// running there.
#[must_use]
pub fn page(world: &World, at: Ipv4Addr) -> Option<(u16, String)> {
    let network = world.settings.network;
    let found = world.store.all().find(|one| {
        let addressed = matches!(one.kind, Kind::Interface | Kind::Instance);
        addressed && world.addresses.address_of(&one.key(), network) == Some(at)
    })?;
    let machine = match &found.state {
        State::Interface(machine) => world.store.by_id(machine.as_ref()?)?,
        // An instance's interface is a part of it.
        _ => found,
    };
    let runs = match super::machine::vm(machine) {
        Some(vm) => vm.power == Power::Running,
        None => super::set::instance::is_running(machine),
    };
    if !runs {
        return None;
    }
    let image = json::text(&machine.body, "properties.storageProfile.imageReference.id");
    let image = image.unwrap_or_default();
    let status = match world.guests.health(&machine.id, image).as_str() {
        "healthy" => 200,
        _ => 503,
    };
    Some((status, image.to_owned()))
}

pub(super) struct Networks;

impl Rules for Networks {
    fn check(
        &self,
        world: &mut World,
        call: &Call<'_>,
        old: Option<&Resource>,
        body: &mut Value,
    ) -> Result<State, Problem> {
        if !body.is_object() {
            return Err(Problem::new(
                400,
                "InvalidRequestContent",
                "The request content was invalid and could not be deserialized.",
            ));
        }
        json::remove(body, "id");
        json::remove(body, "name");
        json::remove(body, "etag");
        if old.is_none()
            && !matches!(call.kind, Kind::Subnet | Kind::Pool | Kind::SecurityRule)
            && json::text(body, "location").is_none()
        {
            return Err(Problem::new(
                400,
                "LocationRequired",
                "The location property is required for this definition.",
            ));
        }
        if call.kind == Kind::Interface {
            for address in json::list(body, "properties.ipConfigurations") {
                let id = json::text(address, "properties.subnet.id")
                    .ok_or_else(|| Problem::required("ipConfigurations.subnet.id"))?;
                subnet_exists(world, id)?;
            }
        }
        children::check(world, call, body)?;
        children::add_ids(&call.kind.id(&call.target), body);
        if call.kind == Kind::Address {
            allocate(world, old, body);
        }
        Ok(match old {
            Some(old) => old.state.clone(),
            None => State::Interface(None),
        })
    }

    fn stored(&self, world: &mut World, call: &Call<'_>, _old: Option<&Resource>) {
        if call.kind == Kind::Interface {
            world.addresses.assign(&call.key);
        }
        children::store(world, call);
    }

    fn write_takes(&self, _fresh: bool, _method: Method) -> Option<&'static str> {
        Some(WRITE)
    }

    fn delete_takes(&self) -> Option<&'static str> {
        Some("DELETE /disks/{}")
    }

    fn removable(&self, world: &World, resource: &Resource) -> Result<(), Problem> {
        match &resource.state {
            State::Interface(Some(vm)) => Err(Problem::new(
                400,
                "NicInUse",
                format!(
                    "Network Interface {} is used by existing resource {vm}. In order to delete the network interface, it must be dissociated from the resource.",
                    resource.id
                ),
            )),
            _ => children::must_be_unused(world, resource),
        }
    }

    fn show(&self, world: &World, resource: &Resource, _expand: &str, body: &mut Value) {
        if let Some(address) = world
            .addresses
            .address_of(&resource.key(), world.settings.network)
            && let Some(Value::Array(all)) = body.pointer_mut("/properties/ipConfigurations")
        {
            for one in all {
                json::set(one, "properties.privateIPAddress", address.to_string());
            }
        }
        if let State::Interface(Some(vm)) = &resource.state {
            json::set(body, "properties.virtualMachine.id", vm.clone());
        }
        if resource.kind == Kind::Pool {
            super::pool::show(world, resource, body);
        }
        children::list(world, resource, body);
        if matches!(resource.kind, Kind::Subnet | Kind::SecurityRule) {
            json::remove(body, "location");
        }
    }
}

/// Gives a public address a value from a range that is reserved for documentation, and its name.
fn allocate(world: &World, old: Option<&Resource>, body: &mut Value) {
    const ADDRESS: &str = "properties.ipAddress";
    let is_free = |address: &String| {
        let mut all = world.store.all();
        !all.any(|other| json::text(&other.body, ADDRESS) == Some(address.as_str()))
    };
    let kept = old.and_then(|old| json::text(&old.body, ADDRESS));
    let mut range = (1..u8::MAX).map(|last| format!("203.0.113.{last}"));
    let address = kept.map(str::to_owned).or_else(|| range.find(is_free));
    json::set(body, ADDRESS, address);
    if let Some(label) = json::text(body, "properties.dnsSettings.domainNameLabel") {
        let place = json::text(body, "location").map(region);
        let place = place.or_else(|| old.map(|old| old.location.clone()));
        let name = format!("{label}.{}.cloudapp.azure.com", place.unwrap_or_default());
        json::set(body, "properties.dnsSettings.fqdn", name);
    }
}

/// Checks that the security groups, public addresses and NAT gateways of a body exist.
pub(super) fn references_exist(
    world: &World,
    call: &Call<'_>,
    body: &Value,
) -> Result<(), Problem> {
    let is_missing = |id: &&str| {
        let route = Target::parse(id).map(|target| target.route());
        let kind = route.and_then(|route| Kind::from_route("microsoft.network", &route));
        matches!(
            kind,
            Some(
                Kind::Firewall
                    | Kind::ApplicationGroup
                    | Kind::Address
                    | Kind::Prefix
                    | Kind::NatGateway
            )
        ) && !is_within(id, &call.key)
            && world.store.by_id(id).is_none()
    };
    match references(body).into_iter().find(is_missing) {
        Some(id) => Err(Problem::bad_reference(id)),
        None => Ok(()),
    }
}

/// Checks that a subnet exists.
pub(super) fn subnet_exists(world: &World, id: &str) -> Result<(), Problem> {
    let found = world.store.by_id(id);
    found.map(drop).ok_or_else(|| Problem::bad_reference(id))
}

/// Checks that an interface requested by a VM exists, is ready, and belongs to no other VM.
pub(super) fn interface_free(world: &World, id: &str, vm: &str) -> Result<(), Problem> {
    let Some(found) = world.store.by_id(id).filter(|r| r.kind == Kind::Interface) else {
        return Err(Problem::bad_reference(id));
    };
    match &found.state {
        State::Interface(Some(owner)) if !owner.eq_ignore_ascii_case(vm) => Err(Problem::new(
            400,
            "NicInUse",
            format!("Network Interface {id} is used by existing resource {owner}."),
        )),
        _ if found.busy() => Err(Problem::not_provisioned(id)),
        _ => Ok(()),
    }
}
