//! Decides whether a network security group denies all traffic of one kind.
//!
//! The addresses of clients and instances are unknown. So an allowing rule counts if it can match
//! some of the traffic, and a denying rule only if it matches all of it.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::array_or_empty;

/// The source address of a load balancer's probes.
const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(168, 63, 129, 16);

/// Where inbound traffic comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrafficSource {
    Internet,
    Probe,
    /// The virtual network, or one that is connected to it.
    Network,
}

/// Inbound traffic to one port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traffic<'a> {
    pub(super) source: TrafficSource,
    /// `Tcp` or `Udp`.
    pub(super) protocol: &'a str,
    pub(super) port: u64,
}

impl TrafficSource {
    /// The service tag.
    pub(super) fn tag(self) -> &'static str {
        match self {
            TrafficSource::Internet => "Internet",
            TrafficSource::Probe => "AzureLoadBalancer",
            TrafficSource::Network => "VirtualNetwork",
        }
    }

    fn is_covered_by(self, prefix: &str) -> bool {
        is_everything(prefix) || prefix.eq_ignore_ascii_case(self.tag())
    }

    fn overlaps(self, prefix: &str) -> bool {
        let (address, bits) = prefix.split_once('/').unwrap_or((prefix, "32"));
        let range = address
            .parse::<Ipv4Addr>()
            .ok()
            .zip(bits.parse::<u32>().ok());
        let is_tag = |source: TrafficSource| prefix.eq_ignore_ascii_case(source.tag());
        self.is_covered_by(prefix)
            || match (self, range) {
                (TrafficSource::Internet, Some((base, bits))) => !base.is_private() || bits < 8,
                // Other service tags, such as that of Front Door, are public addresses.
                (TrafficSource::Internet, None) => {
                    !is_tag(TrafficSource::Network) && !is_tag(TrafficSource::Probe)
                }
                (TrafficSource::Probe, Some((base, bits))) => {
                    (base.to_bits() ^ PROBE_ADDRESS.to_bits()).leading_zeros() >= bits
                }
                // The tag of the virtual network includes the address of the host.
                (TrafficSource::Probe, None) => is_tag(TrafficSource::Network),
                (TrafficSource::Network, _) => {
                    !is_tag(TrafficSource::Internet) && !is_tag(TrafficSource::Probe)
                }
            }
    }
}

fn is_everything(prefix: &str) -> bool {
    matches!(prefix, "*" | "0.0.0.0/0")
}

fn has_property(rule: &Value, name: &str, expected: &str) -> bool {
    rule[name]
        .as_str()
        .is_some_and(|own| own.eq_ignore_ascii_case(expected))
}

/// The values of a property that has a singular and a plural form.
fn property_values<'r>(rule: &'r Value, one: &str, several: &str) -> Vec<&'r str> {
    let all = array_or_empty(&rule[several]).iter().chain([&rule[one]]);
    all.filter_map(Value::as_str)
        .filter(|value| !value.is_empty())
        .collect()
}

fn range_includes_port(range: &str, port: u64) -> bool {
    let (low, high) = range.split_once('-').unwrap_or((range, range));
    let bounds = low
        .trim()
        .parse::<u64>()
        .ok()
        .zip(high.trim().parse::<u64>().ok());
    range == "*" || bounds.is_some_and(|(low, high)| (low..=high).contains(&port))
}

/// The name of the rule that denies all of this traffic; `None` if some of it may pass.
pub(super) fn denying_rule<'g>(group: &'g Value, traffic: Traffic<'_>) -> Option<&'g str> {
    let mut rules: Vec<&Value> = array_or_empty(&group["properties"]["securityRules"])
        .iter()
        .collect();
    rules.sort_by_key(|rule| rule["properties"]["priority"].as_u64());
    for named in rules {
        let rule = &named["properties"];
        let ports = property_values(rule, "destinationPortRange", "destinationPortRanges");
        let applies = has_property(rule, "direction", "Inbound")
            && (has_property(rule, "protocol", "*")
                || has_property(rule, "protocol", traffic.protocol))
            && ports
                .iter()
                .any(|range| range_includes_port(range, traffic.port));
        if !applies {
            continue;
        }
        let sources = property_values(rule, "sourceAddressPrefix", "sourceAddressPrefixes");
        if has_property(rule, "access", "Allow") {
            // A rule without prefixes names application security groups, which are in the network.
            let from_groups = sources.is_empty() && traffic.source == TrafficSource::Network;
            if from_groups || sources.iter().any(|prefix| traffic.source.overlaps(prefix)) {
                return None;
            }
            continue;
        }
        let destinations = property_values(
            rule,
            "destinationAddressPrefix",
            "destinationAddressPrefixes",
        );
        let source_ports = property_values(rule, "sourcePortRange", "sourcePortRanges");
        if sources
            .iter()
            .any(|prefix| traffic.source.is_covered_by(prefix))
            && destinations
                .iter()
                .any(|prefix| TrafficSource::Network.is_covered_by(prefix))
            && source_ports
                .iter()
                .any(|range| matches!(*range, "*" | "0-65535"))
        {
            return Some(named["name"].as_str().unwrap_or_default());
        }
    }
    // The default rules admit the virtual network and probes.
    (traffic.source == TrafficSource::Internet).then_some("DenyAllInBound")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::TrafficSource::{Internet, Network, Probe};
    use super::*;

    /// A group from rules such as `100 Allow Tcp Internet 80,443`, named by their priority.
    fn group(rules: &[&str]) -> Value {
        let rule = |text: &&str| {
            let words: Vec<&str> = text.split(' ').collect();
            json!({"name": words[0], "properties": {
                "priority": words[0].parse::<u64>().expect("a priority"), "access": words[1],
                "protocol": words[2], "direction": "Inbound", "sourceAddressPrefix": words[3],
                "sourcePortRange": "*", "destinationAddressPrefix": words.get(5).unwrap_or(&"*"),
                "destinationPortRanges": words[4].split(',').collect::<Vec<_>>(),
            }})
        };
        json!({"properties": {"securityRules": rules.iter().map(rule).collect::<Value>()}})
    }

    #[test]
    fn traffic_counts_as_denied_only_if_none_of_it_can_pass() {
        let closed = Some("DenyAllInBound");
        let cases: &[(&[&str], TrafficSource, Option<&str>)] = &[
            (&[], Internet, closed),
            (&[], Probe, None),
            (&[], Network, None),
            (&["100 Allow Tcp Internet 443,80"], Internet, None),
            (&["100 allow * * 1-1024"], Internet, None),
            (&["100 Allow Tcp * 8080"], Internet, closed),
            (&["100 Allow Udp * 80"], Internet, closed),
            (&["100 Allow Tcp 192.0.2.0/24 80"], Internet, None),
            (&["100 Allow Tcp AzureFrontDoor.Backend 80"], Internet, None),
            (&["100 Allow Tcp 10.0.0.0/8 80"], Internet, closed),
            (&["100 Allow Tcp VirtualNetwork 80"], Internet, closed),
            (&["100 Allow Tcp AzureLoadBalancer 80"], Internet, closed),
            (
                &["200 Allow Tcp * 80", "100 Deny * Internet *"],
                Internet,
                Some("100"),
            ),
            (
                &["200 Allow Tcp * 80", "100 Deny * 192.0.2.0/24 *"],
                Internet,
                None,
            ),
            (
                &["200 Allow Tcp * 80", "100 Deny * * * 10.0.9.0/24"],
                Internet,
                None,
            ),
            (
                &["100 Allow Tcp Internet 80", "900 Deny * * *"],
                Internet,
                None,
            ),
            (
                &["100 Allow Tcp Internet 80", "900 Deny * * *"],
                Probe,
                Some("900"),
            ),
            (
                &["100 Allow Tcp Internet 80", "900 Deny * * *"],
                Network,
                Some("900"),
            ),
            (
                &["100 Allow Tcp AzureLoadBalancer *", "900 Deny * * *"],
                Probe,
                None,
            ),
            (
                &["100 Allow Tcp 10.1.0.0/24 *", "900 Deny * * *"],
                Network,
                None,
            ),
        ];
        for &(rules, source, expected) in cases {
            let traffic = Traffic {
                source,
                protocol: "Tcp",
                port: 80,
            };
            assert_eq!(
                denying_rule(&group(rules), traffic),
                expected,
                "{rules:?} {source:?}"
            );
        }
    }
}
