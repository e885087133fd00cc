//! Expands `$instances` and `$instanceNames` in the queries of gates.
//!
//! The patterns have no backslash, because PromQL and KQL would read it as an escape of the string.

use std::net::SocketAddr;

use oast_model::fleet::InstanceView;
use oast_model::pipeline::{INSTANCE_ADDRESSES, INSTANCE_NAMES};
use oast_model::resource::{FleetSpec, ProviderKind};

use crate::fleets::fleet::{instance_location, machine_prefix};

/// Matches any port or none. The `$` keeps `10.0.0.4` from matching `10.0.0.41` in KQL, whose
/// patterns are not anchored.
const ANY_PORT: &str = "(?::[0-9]+|$)";

/// The language of a gate's query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryLanguage {
    PromQl,
    Kql,
}

impl QueryLanguage {
    /// Whether the string that is open at the end of `before` is used as a regular expression.
    pub(crate) fn is_pattern(self, before: &str) -> bool {
        let operator = before.rsplit_once(['"', '\'', '`']);
        let operator = operator.map_or("", |(operator, _)| operator.trim_end_matches([' ', '@']));
        match self {
            QueryLanguage::PromQl => !operator.ends_with('='),
            QueryLanguage::Kql => operator.ends_with("regex"),
        }
    }
}

/// The instances that a query asks about.
#[derive(Clone, Debug, Default)]
pub(crate) struct InstanceSelection {
    addresses: Alternatives,
    names: Alternatives,
}

/// One entry per instance, as plain text and as a regular expression.
#[derive(Clone, Debug, Default)]
struct Alternatives {
    literal: Vec<String>,
    patterns: Vec<String>,
}

impl InstanceSelection {
    pub(crate) fn of<'v>(
        fleet: &FleetSpec,
        instances: impl Iterator<Item = &'v InstanceView>,
    ) -> InstanceSelection {
        let mut selection = InstanceSelection::default();
        for instance in instances {
            if let Some(address) = instance.direct {
                let addresses = &mut selection.addresses;
                addresses.literal.push(address.to_string());
                addresses.patterns.push(address_pattern(fleet, address));
            }
            selection.names.literal.push(instance.name.to_string());
            selection.names.patterns.push(name_pattern(fleet, instance));
        }
        selection
    }

    /// Whether none of the instances has an address.
    pub(crate) fn is_empty(&self) -> bool {
        self.addresses.literal.is_empty()
    }

    /// Replaces the placeholders. `None` if one stands for nothing, because the query would then
    /// select the series that lack the label.
    pub(crate) fn expand(&self, query: &str, language: QueryLanguage) -> Option<String> {
        let query = self.addresses.expand(query, INSTANCE_ADDRESSES, language)?;
        self.names.expand(&query, INSTANCE_NAMES, language)
    }
}

impl Alternatives {
    fn expand(&self, query: &str, placeholder: &str, language: QueryLanguage) -> Option<String> {
        let mut parts = query.split(placeholder);
        let mut expanded = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            if self.literal.is_empty() {
                return None;
            }
            // A comparison with `=` works for a batch of one instance.
            let text = match language.is_pattern(&expanded) {
                true => format!("(?:{})", self.patterns.join("|")),
                false => self.literal.join("|"),
            };
            expanded.push_str(&text);
            expanded.push_str(part);
        }
        Some(expanded)
    }
}

fn address_pattern(fleet: &FleetSpec, address: SocketAddr) -> String {
    let host = match address {
        SocketAddr::V4(address) => address.ip().to_string().replace('.', "[.]"),
        SocketAddr::V6(address) => format!("[[]?{}[]]?", address.ip()),
    };
    match fleet.provider {
        // Local instances share the host's address, so only the port tells them apart.
        ProviderKind::Local => format!("{host}:{}", address.port()),
        ProviderKind::Azure => format!("{host}{ANY_PORT}"),
    }
}

/// Matches an instance's name, and the host name that its provider derives from it.
fn name_pattern(fleet: &FleetSpec, instance: &InstanceView) -> String {
    let name = &instance.name;
    let Some(at) = instance_location(fleet, name) else {
        return format!("^{name}{ANY_PORT}");
    };
    let host = match fleet.provider {
        ProviderKind::Local => format!("{}-{}", at.set, at.id),
        ProviderKind::Azure => format!("{}-{}-[0-9a-f]+", machine_prefix(&at.set), at.id),
    };
    format!("^(?:{name}|{host})(?:[.][a-z0-9.-]+)?{ANY_PORT}")
}

#[cfg(test)]
mod tests {
    use oast_model::fleet::InstanceState;

    use super::*;

    fn selection(provider: ProviderKind, addresses: &[&str]) -> InstanceSelection {
        let mut fleet = crate::fleets::fleet::tests::fleet("127.0.0.1:1".parse().unwrap(), 80);
        fleet.provider = provider;
        let view = |(number, address): (usize, &&str)| InstanceView {
            name: format!("web-{number}").parse().unwrap(),
            version: None,
            state: InstanceState::Running,
            healthy: true,
            in_rotation: true,
            direct: address.parse().ok(),
            replaced: 0,
            note: String::new(),
            zone: None,
            protected: None,
            logs: Default::default(),
            guest: None,
            may_join: false,
        };
        let views: Vec<InstanceView> = addresses.iter().enumerate().map(view).collect();
        InstanceSelection::of(&fleet, views.iter())
    }

    fn promql(selection: &InstanceSelection, query: &str) -> String {
        selection.expand(query, QueryLanguage::PromQl).unwrap()
    }

    #[test]
    fn addresses_match_any_port_unless_the_instances_share_one_address() {
        let query = r#"up{instance=~"$instances"}"#;
        let azure = selection(ProviderKind::Azure, &["10.0.0.4:80", "10.0.0.5:80"]);
        assert_eq!(
            promql(&azure, query),
            r#"up{instance=~"(?:10[.]0[.]0[.]4(?::[0-9]+|$)|10[.]0[.]0[.]5(?::[0-9]+|$))"}"#
        );
        let local = selection(ProviderKind::Local, &["127.0.0.1:9001"]);
        let exact = r#"up{instance=~"(?:127[.]0[.]0[.]1:9001)"}"#;
        assert_eq!(promql(&local, query), exact);
    }

    #[test]
    fn names_match_the_instance_and_its_host_name() {
        let azure = selection(ProviderKind::Azure, &["none yet"]);
        let query = promql(&azure, r#"up{node=~"$instanceNames"}"#);
        let pattern = "^(?:web-0|web-prod--web-0-[0-9a-f]+)";
        assert!(query.contains(pattern), "{query}");
        assert_eq!(azure.expand("$instances", QueryLanguage::PromQl), None);
    }

    #[test]
    fn a_literal_comparison_gets_the_plain_address() {
        let azure = selection(ProviderKind::Azure, &["10.0.0.4:80"]);
        let query = promql(&azure, r#"up{instance = "$instances"}"#);
        assert_eq!(query, r#"up{instance = "10.0.0.4:80"}"#);
        let kql = |query: &str| azure.expand(query, QueryLanguage::Kql).unwrap();
        assert_eq!(kql("where At == '$instances'"), "where At == '10.0.0.4:80'");
        assert!(kql("where At matches regex @'$instances'").contains(ANY_PORT));
    }
}
