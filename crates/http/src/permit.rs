//! The addresses that the operator permits fleets to use.
//!
//! Every rule names one port. The farm's own ports are on this host, so a rule for all ports would
//! open them to every team.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use serde::Deserialize;

/// The address through which an Azure VM reaches its host.
const AZURE_PLATFORM: Ipv4Addr = Ipv4Addr::new(168, 63, 129, 16);

/// The `[permit]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AddressPermits {
    /// Targets that a fleet's `local.connect` may name, each as `ADDRESS:PORT`, `NETWORK/BITS:PORT`
    /// or `NAME:PORT`. A network includes no loopback or metadata address. Default: none.
    pub connect: Vec<TargetRule>,
    /// Targets that every instance may look up and connect to by itself, in the same forms. A network
    /// also permits the names of its addresses, but none of this host. Default: none.
    pub outbound: OutboundTargets,
    /// Addresses besides loopback on which a fleet may listen, such as `0.0.0.0`. Default: none.
    pub listen: Vec<IpAddr>,
}

impl AddressPermits {
    /// Whether instances may connect to `HOST:PORT`.
    #[must_use]
    pub fn allows_target(&self, target: &str) -> bool {
        self.connect.iter().any(|rule| rule.covers(target))
    }

    /// Whether a load balancer may listen on an address.
    #[must_use]
    pub fn allows_listener(&self, address: SocketAddr) -> bool {
        address.ip().is_loopback() || self.listen.contains(&address.ip())
    }
}

/// The targets of `permit.outbound`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct OutboundTargets(pub Vec<TargetRule>);

impl OutboundTargets {
    /// Whether a rule permits `HOST:PORT`.
    #[must_use]
    pub fn allows_target(&self, target: &str) -> bool {
        self.0.iter().any(|rule| rule.covers(target))
    }

    /// Whether a rule names exactly this `HOST:PORT`, and not only a network around it.
    #[must_use]
    pub fn names_target(&self, target: &str) -> bool {
        let target = target.parse::<TargetRule>();
        let is_host = |target: &TargetRule| !matches!(target.hosts, RuleHosts::Network(..));
        target.is_ok_and(|target| is_host(&target) && self.0.contains(&target))
    }

    /// The ports of all rules.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.0.iter().map(|rule| rule.port)
    }

    /// Whether the address of a name that no rule names may be permitted.
    #[must_use]
    pub fn has_addresses(&self) -> bool {
        let is_name = |rule: &TargetRule| matches!(rule.hosts, RuleHosts::Name(_));
        !self.0.iter().all(is_name)
    }
}

/// One entry of `permit.connect` or `permit.outbound`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct TargetRule {
    hosts: RuleHosts,
    port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RuleHosts {
    Address(IpAddr),
    Network(IpAddr, u32),
    /// Matches only this name, whatever it resolves to.
    Name(String),
}

impl TargetRule {
    /// Whether the rule permits `HOST:PORT`.
    #[must_use]
    pub fn covers(&self, target: &str) -> bool {
        let Ok(TargetRule { hosts, port }) = target.parse() else {
            return false;
        };
        port == self.port
            && match (&self.hosts, &hosts) {
                (_, RuleHosts::Network(..)) => false,
                (RuleHosts::Network(network, bits), RuleHosts::Address(address)) => {
                    !is_of_this_host(*address) && network_contains(*network, *bits, *address)
                }
                (own, other) => own == other,
            }
    }
}

/// Whether an address leads to this host or its metadata service, wherever the host is.
fn is_of_this_host(address: IpAddr) -> bool {
    address.is_loopback()
        || match address {
            IpAddr::V4(v4) => v4.is_link_local() || v4.octets()[0] == 0 || v4 == AZURE_PLATFORM,
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        }
}

fn network_contains(network: IpAddr, bits: u32, address: IpAddr) -> bool {
    let common = match (network, address) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    common >= bits
}

fn parse_hosts(text: &str) -> Option<RuleHosts> {
    let bare = text.replace(['[', ']'], "").to_ascii_lowercase();
    if let Some((network, bits)) = bare.split_once('/') {
        let (network, bits): (IpAddr, u32) = (network.parse().ok()?, bits.parse().ok()?);
        let width = if network.is_ipv4() { 32 } else { 128 };
        return match bits == width {
            true => Some(RuleHosts::Address(network.to_canonical())),
            false => (bits < width).then_some(RuleHosts::Network(network, bits)),
        };
    }
    if let Ok(address) = bare.parse::<IpAddr>() {
        let address = address.to_canonical();
        return (!address.is_unspecified()).then_some(RuleHosts::Address(address));
    }
    if bare == "localhost" {
        return Some(RuleHosts::Address(Ipv4Addr::LOCALHOST.into()));
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_name = bare.chars().all(is_plain) && bare.contains(|c: char| c.is_ascii_alphabetic());
    is_name.then_some(RuleHosts::Name(bare))
}

impl FromStr for TargetRule {
    type Err = String;

    fn from_str(text: &str) -> Result<TargetRule, String> {
        let rule = text.rsplit_once(':').and_then(|(hosts, port)| {
            let port = port.parse().ok().filter(|port| *port != 0)?;
            let hosts = parse_hosts(hosts)?;
            Some(TargetRule { hosts, port })
        });
        rule.ok_or_else(|| {
            format!(
                "`{text}` is not a valid target: use a host or address block with one port, such \
                 as 127.0.0.1:5432, 10.2.0.0/16:5432 or db.example.com:5432"
            )
        })
    }
}

impl TryFrom<String> for TargetRule {
    type Error = String;

    fn try_from(text: String) -> Result<TargetRule, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_covers_its_hosts_on_one_port() {
        for (rule, target, expected) in [
            ("127.0.0.1:5432", "127.0.0.1:5432", true),
            ("localhost:5432", "127.0.0.1:5432", true),
            ("127.0.0.1:5432", "127.0.0.1:7443", false),
            ("127.0.0.1:5432", "127.0.0.2:5432", false),
            ("10.2.0.0/16:25", "10.2.255.1:25", true),
            ("10.2.0.0/16:25", "10.3.0.1:25", false),
            ("10.2.0.0/16:25", "10.2.0.0/16:25", false),
            ("10.2.0.0/16:25", "mail.lab:25", false),
            ("[fd00::]/8:25", "[fd12::1]:25", true),
            ("Mail.Lab:25", "mail.lab:25", true),
            ("mail.lab:25", "other.lab:25", false),
        ] {
            let parsed: TargetRule = rule.parse().unwrap();
            assert_eq!(parsed.covers(target), expected, "{rule} {target}");
        }
    }

    #[test]
    fn a_network_never_includes_this_host_or_its_metadata_service() {
        let permits = AddressPermits {
            connect: ["0.0.0.0/0:80", "[::]/0:80"]
                .map(|rule| rule.parse().unwrap())
                .into(),
            ..AddressPermits::default()
        };
        assert!(permits.allows_target("192.0.2.1:80"));
        for host in [
            "127.0.0.1",
            "localhost",
            "0.0.0.0",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "169.254.0.7",
            "2130706433",
        ] {
            assert!(!permits.allows_target(&format!("{host}:80")), "{host}");
        }
        assert!(is_of_this_host(AZURE_PLATFORM.into()));
    }

    #[test]
    fn a_rule_without_exactly_one_port_is_an_error() {
        for rule in [
            "10.0.0.1",
            "10.0.0.1:*",
            "db:1-9",
            "db:0",
            "*:80",
            "10.0.0.0/33:1",
        ] {
            assert!(rule.parse::<TargetRule>().is_err(), "{rule}");
        }
    }
}
