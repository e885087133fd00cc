//! The egress policy: pure decisions about which hosts and addresses a step or a notification may reach.
//!
//! By default they can reach the internet and the organisation's mirrors, but not services that
//! trust the sender because of its network location: its own machine, the farm, link-local
//! services and cloud metadata. Addresses have many equivalent forms, so each is normalized first.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::cidr::CidrBlock;

/// A host and port as they are written in a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProxyDestination {
    pub host: String,
    pub port: u16,
}

/// The operator's rules, in addition to the built-in deny list.
#[derive(Debug, Clone, Default)]
pub struct EgressPolicy {
    /// Exact destinations that override all other rules, for example a mirror on this machine.
    pub allow: Vec<ProxyDestination>,
    /// The farm's own private addresses.
    pub deny: Vec<CidrBlock>,
}

/// Why a destination is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EgressRefusal {
    Loopback,
    LinkLocal,
    Metadata,
    Multicast,
    Reserved,
    /// One of the worker's own addresses.
    OwnAddress,
    /// In the operator's deny list.
    Denied,
    /// Not in the operator's list of permitted targets.
    Unlisted,
}

impl fmt::Display for EgressRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Loopback => "a loopback address",
            Self::LinkLocal => "a link-local address",
            Self::Metadata => "a cloud metadata address",
            Self::Multicast => "a multicast address",
            Self::Reserved => "a reserved address",
            Self::OwnAddress => "an address of the worker itself",
            Self::Denied => "an address the operator has denied",
            Self::Unlisted => "not in `permit.outbound`",
        })
    }
}

/// Metadata services that are not link-local: Azure's fabric, Alibaba, Oracle, AWS over IPv6.
const METADATA: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

impl EgressPolicy {
    /// Whether the destination, exactly as written, is the operator's exception.
    pub fn allows(&self, destination: &ProxyDestination) -> bool {
        self.allow.iter().any(|allowed| {
            allowed.port == destination.port && allowed.host.eq_ignore_ascii_case(&destination.host)
        })
    }

    /// Why this address may not be dialled, if it may not.
    pub fn refuses(&self, address: IpAddr) -> Option<EgressRefusal> {
        builtin_refusal(address)
            .or_else(|| embedded_ipv4(address).and_then(|inner| self.refuses(IpAddr::V4(inner))))
            .or_else(|| {
                self.deny
                    .iter()
                    .any(|block| block.contains(address))
                    .then_some(EgressRefusal::Denied)
            })
    }
}

/// The built-in deny list, which only an exact exception overrides.
fn builtin_refusal(address: IpAddr) -> Option<EgressRefusal> {
    if METADATA.contains(&address) {
        return Some(EgressRefusal::Metadata);
    }
    match address {
        IpAddr::V4(v4) => {
            let [first, second, third, _] = v4.octets();
            match (first, second, third) {
                (127, ..) => Some(EgressRefusal::Loopback),
                // 169.254.169.254 is where every big cloud keeps its metadata service.
                (169, 254, 169) => Some(EgressRefusal::Metadata),
                (169, 254, _) => Some(EgressRefusal::LinkLocal),
                (224..=239, ..) => Some(EgressRefusal::Multicast),
                // "This network" reaches the machine itself; the last block has no hosts.
                (0, ..) | (240..=255, ..) | (192, 0, 0) => Some(EgressRefusal::Reserved),
                _ => None,
            }
        }
        IpAddr::V6(v6) => {
            let [first, ..] = v6.segments();
            match first {
                _ if v6.is_loopback() => Some(EgressRefusal::Loopback),
                _ if v6.is_unspecified() => Some(EgressRefusal::Reserved),
                0xfe80..=0xfebf => Some(EgressRefusal::LinkLocal),
                // Site-local: deprecated, but still routed in some networks.
                0xfec0..=0xfeff => Some(EgressRefusal::Reserved),
                0xff00..=0xffff => Some(EgressRefusal::Multicast),
                _ => None,
            }
        }
    }
}

/// The IPv4 address that an IPv6 address stands for: mapped, compatible, NAT64, 6to4, Teredo.
fn embedded_ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    let IpAddr::V6(v6) = address else { return None };
    let from = |high: u16, low: u16| Ipv4Addr::from(u32::from(high) << 16 | u32::from(low));
    match v6.segments() {
        [0, 0, 0, 0, 0, 0xffff | 0, high, low] => Some(from(high, low)),
        [0, 0, 0, 0, 0xffff, 0, high, low] => Some(from(high, low)),
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => Some(from(high, low)),
        // A local NAT64 prefix can carry anything.
        [0x64, 0xff9b, 1, ..] => Some(Ipv4Addr::LOCALHOST),
        [0x2002, high, low, ..] => Some(from(high, low)),
        [0x2001, 0, .., high, low] => Some(from(!high, !low)),
        _ => None,
    }
}

impl FromStr for ProxyDestination {
    type Err = BadDestination;

    /// `host:port`, `[v6]:port`.
    fn from_str(text: &str) -> Result<Self, BadDestination> {
        let bad = || BadDestination { text: text.into() };
        let (host, port) = text.rsplit_once(':').ok_or_else(bad)?;
        let host = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host);
        let port = port.parse().map_err(|_bad| bad())?;
        if host.is_empty() || host.contains(['/', '@', ' ']) {
            return Err(bad());
        }
        Ok(Self {
            host: host.into(),
            port,
        })
    }
}

impl fmt::Display for ProxyDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// An invalid destination.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid destination: use the form host:port")]
pub struct BadDestination {
    text: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(address: &str) -> Option<EgressRefusal> {
        EgressPolicy::default().refuses(address.parse().expect("an address"))
    }

    #[test]
    fn every_spelling_of_a_forbidden_address_is_refused() {
        for (address, why) in [
            ("127.0.0.1", EgressRefusal::Loopback),
            ("127.9.9.9", EgressRefusal::Loopback),
            ("0.0.0.0", EgressRefusal::Reserved),
            ("169.254.169.254", EgressRefusal::Metadata),
            ("169.254.1.1", EgressRefusal::LinkLocal),
            ("168.63.129.16", EgressRefusal::Metadata),
            ("224.0.0.1", EgressRefusal::Multicast),
            ("255.255.255.255", EgressRefusal::Reserved),
            ("::1", EgressRefusal::Loopback),
            ("::", EgressRefusal::Reserved),
            ("fe80::1", EgressRefusal::LinkLocal),
            ("ff02::1", EgressRefusal::Multicast),
            ("::ffff:127.0.0.1", EgressRefusal::Loopback),
            ("::ffff:169.254.169.254", EgressRefusal::Metadata),
            ("::127.0.0.1", EgressRefusal::Loopback),
            ("64:ff9b::a9fe:a9fe", EgressRefusal::Metadata),
            ("2002:7f00:1::", EgressRefusal::Loopback),
            ("2001:0:1:2:3:4:80ff:fffe", EgressRefusal::Loopback),
            ("fd00:ec2::254", EgressRefusal::Metadata),
        ] {
            assert_eq!(refusal(address), Some(why), "{address}");
        }
    }

    #[test]
    fn public_and_private_addresses_pass_unless_denied() {
        for address in ["192.0.2.1", "10.1.2.3", "151.101.2.132", "2a04:4e42::644"] {
            assert_eq!(refusal(address), None, "{address}");
        }
        let policy = EgressPolicy {
            deny: vec!["10.0.0.0/8".parse().expect("a block")],
            ..EgressPolicy::default()
        };
        let refuses = |address: &str| policy.refuses(address.parse().expect("an address"));
        assert_eq!(refuses("10.1.2.3"), Some(EgressRefusal::Denied));
        assert_eq!(refuses("::ffff:10.1.2.3"), Some(EgressRefusal::Denied));
        assert_eq!(refuses("11.1.2.3"), None);
    }

    #[test]
    fn an_allow_entry_matches_only_its_exact_host_and_port() {
        let policy = EgressPolicy {
            allow: vec!["Mirror.example:8080".parse().expect("a destination")],
            ..EgressPolicy::default()
        };
        let allows = |text: &str| policy.allows(&text.parse().expect("a destination"));
        assert!(allows("mirror.example:8080"));
        assert!(!allows("mirror.example:80"));
        assert!(!allows("other.mirror.example:8080"));
    }
}
