//! CIDR functions.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{CallArguments, Result};
use crate::value::HclValue;

/// A network with its address as a number, so that both address families use the same arithmetic.
#[derive(Clone, Copy)]
struct IpNetwork {
    first: u128,
    length: u32,
    /// 32 or 128.
    bits: u32,
}

impl IpNetwork {
    fn parse(text: &str) -> Result<IpNetwork> {
        let wrong =
            || format!("{text:?} is not a valid network; use CIDR notation, such as 10.0.0.0/8");
        let (address, length) = text.split_once('/').ok_or_else(wrong)?;
        let length: u32 = length.parse().map_err(|_| wrong())?;
        let (number, bits) = match address.parse().map_err(|_| wrong())? {
            IpAddr::V4(address) => (u128::from(address.to_bits()), 32),
            IpAddr::V6(address) => (address.to_bits(), 128),
        };
        if length > bits {
            return Err(wrong());
        }
        let host = bits - length;
        let first = number
            .checked_shr(host)
            .unwrap_or(0)
            .checked_shl(host)
            .unwrap_or(0);
        Ok(IpNetwork {
            first,
            length,
            bits,
        })
    }

    fn address(&self, number: u128) -> String {
        match u32::try_from(number) {
            Ok(number) if self.bits == 32 => Ipv4Addr::from_bits(number).to_string(),
            _ => Ipv6Addr::from_bits(number).to_string(),
        }
    }

    fn cidr_notation(&self) -> String {
        format!("{}/{}", self.address(self.first), self.length)
    }

    /// The number of addresses in a network with this prefix length; `None` for all of IPv6.
    fn size(&self, length: u32) -> Option<u128> {
        1_u128.checked_shl(self.bits - length)
    }
}

pub(super) fn cidrhost(args: &CallArguments<'_>) -> Result {
    let network = IpNetwork::parse(&args.text(0)?)?;
    let number = args.integer(1)?;
    let size = network.size(network.length).unwrap_or(u128::MAX);
    let place = u128::from(number.unsigned_abs());
    let place = if number < 0 {
        size.checked_sub(place)
    } else {
        Some(place)
    };
    let place = place.filter(|place| *place < size);
    let place =
        place.ok_or_else(|| format!("{} has no address {number}", network.cidr_notation()))?;
    Ok(HclValue::Text(network.address(network.first + place)))
}

pub(super) fn cidrnetmask(args: &CallArguments<'_>) -> Result {
    let network = IpNetwork::parse(&args.text(0)?)?;
    let all = if network.bits == 32 {
        u128::from(u32::MAX)
    } else {
        u128::MAX
    };
    let host = network
        .size(network.length)
        .map_or(u128::MAX, |size| size - 1);
    Ok(HclValue::Text(network.address(all & !host)))
}

pub(super) fn cidrsubnet(args: &CallArguments<'_>) -> Result {
    let network = IpNetwork::parse(&args.text(0)?)?;
    let longer = u32::try_from(args.integer(1)?)
        .ok()
        .filter(|longer| *longer <= network.bits - network.length);
    let longer = longer
        .ok_or_else(|| format!("{} is too small for that prefix", network.cidr_notation()))?;
    let number = u128::try_from(args.integer(2)?)
        .map_err(|_| "the network number must not be negative".to_owned())?;
    let length = network.length + longer;
    if longer < 128 && number >> longer != 0 {
        return Err(format!(
            "{} has no subnet {number} with prefix length {length}",
            network.cidr_notation()
        ));
    }
    let first = network.first + number * network.size(length).unwrap_or(0);
    Ok(HclValue::Text(
        IpNetwork {
            first,
            length,
            ..network
        }
        .cidr_notation(),
    ))
}

/// Consecutive subnets of the given lengths.
pub(super) fn cidrsubnets(args: &CallArguments<'_>) -> Result {
    let network = IpNetwork::parse(&args.text(0)?)?;
    let full = || format!("{} is too small for these subnets", network.cidr_notation());
    let end = network
        .size(network.length)
        .and_then(|size| network.first.checked_add(size));
    let mut next = Some(network.first);
    let mut subnets = Vec::new();
    for at in 1..args.0.len() {
        let longer = u32::try_from(args.integer(at)?)
            .ok()
            .filter(|longer| *longer <= network.bits - network.length);
        let length = network.length + longer.ok_or_else(full)?;
        let size = network.size(length).ok_or_else(full)?;
        // A network begins at a multiple of its size.
        let first = next
            .and_then(|next| next.checked_next_multiple_of(size))
            .ok_or_else(full)?;
        next = first.checked_add(size);
        if end.is_some_and(|end| next.is_none_or(|next| next > end)) {
            return Err(full());
        }
        subnets.push(HclValue::Text(
            IpNetwork {
                first,
                length,
                ..network
            }
            .cidr_notation(),
        ));
    }
    Ok(HclValue::List(subnets))
}
