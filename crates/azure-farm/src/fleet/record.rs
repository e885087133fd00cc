//! Stores a scale set's VM and health probe settings in its own tags, so that any worker can manage
//! the fleet without local state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use oast_azure::compute::pools::is_gateway;
use oast_model::azure::AzureFleetOptions;
use oast_model::resource::{AzureInstances, OrchestrationMode};
use oast_worker::fleets::probe::ProbeOptions;
use oast_worker::fleets::provider::{HealthCheck, SetSpec};

/// The longest value that a tag can have.
pub(super) const TAG_MAX: usize = 256;
/// Number of ended operations that are remembered. They are not sorted by age, so any of them may
/// be forgotten when one more instance of a set is deleted manually while a request for it is still
/// in flight.
const ENDED_MAX: usize = 18;

const FLEET: &str = "oast-fleet";
/// Empty if the set has no load balancer.
const LISTEN: &str = "oast-listen";
const PORT: &str = "oast-port";
const PAGE: &str = "oast-health-page";
/// Five numbers, and the checked port if it is not the served one.
const HEALTH: &str = "oast-health";
/// The health check's [`ProbeOptions`] as JSON; absent or empty for the defaults.
const PROBE: &str = "oast-health-request";
const DRAIN: &str = "oast-drain-ms";
const SIZE: &str = "oast-size";
const SUBNET: &str = "oast-subnet";
const POOL: &str = "oast-pool";
/// Followed by a number: the pools besides the first.
const MORE_POOLS: &str = "oast-pool-";
/// The digest of the options, followed by [`ADMIN_STATE`] if instances drain that way.
const OPTIONS: &str = "oast-options";
const ADMIN_STATE: &str = "admin-state";
const ZONES: &str = "oast-zones";
const SPOT: &str = "oast-spot";
const IDENTITY: &str = "oast-identity";
const ORCHESTRATION: &str = "oast-orchestration";
const ENDED: &str = "oast-ended";
/// The data collection rule of `azure.logs`; empty once the key has been removed.
pub(super) const LOGS: &str = "oast-logs";

/// The settings stored in a set's tags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SetTags {
    pub(super) fleet: String,
    pub(super) listen: Option<SocketAddr>,
    pub(super) port: u16,
    pub(super) health: HealthCheck,
    pub(super) drain: Duration,
    /// Includes only the options that every observer needs.
    pub(super) machines: AzureInstances,
    /// Identifies all options; empty for the defaults.
    pub(super) options_digest: String,
    /// The data collection rule of `azure.logs`.
    pub(super) logs_rule: Option<String>,
    /// Marks of operations whose VMs were deleted.
    pub(super) ended: BTreeSet<String>,
}

impl SetTags {
    /// The desired settings for a set.
    pub(super) fn of(spec: &SetSpec) -> Result<SetTags, String> {
        let mut machines = spec.azure.clone().ok_or(
            "the fleet has no Azure instance settings; add `azure: { size: ..., subnet: ... }`",
        )?;
        if spec.region.is_none() {
            return Err("the set has no region".to_owned());
        }
        let texts = [&machines.subnet, &spec.health.path];
        if let Some(long) = texts
            .into_iter()
            .chain(&machines.pool)
            .chain(&machines.identity)
            .find(|text| text.len() > TAG_MAX)
        {
            return Err(format!(
                "`{long}` does not fit in a scale set tag of {TAG_MAX} bytes"
            ));
        }
        if probe_tag(&spec.health.options).len() > TAG_MAX {
            return Err(format!(
                "the health check's `host` and `headers` do not fit in a scale set tag of \
                 {TAG_MAX} bytes"
            ));
        }
        let options = std::mem::take(&mut machines.options);
        machines.options = routing_options(
            options.pools().cloned(),
            options.drain_by_admin_state == Some(true),
        );
        Ok(SetTags {
            options_digest: super::options::options_digest(&options),
            logs_rule: options.logs.as_ref().map(|logs| logs.rule.clone()),
            fleet: spec.fleet.clone(),
            listen: spec.listen,
            port: spec.service_port,
            health: spec.health.clone(),
            drain: spec.drain_timeout,
            machines,
            ended: BTreeSet::new(),
        })
    }

    /// The pools of a serving instance.
    pub(super) fn pools(&self) -> Vec<String> {
        self.machines
            .pool
            .iter()
            .chain(self.machines.options.pools())
            .cloned()
            .collect()
    }

    /// The port of the health check.
    pub(super) fn health_port(&self) -> u16 {
        self.health.port.unwrap_or(self.port)
    }

    /// Whether the set uses Uniform orchestration, in which Azure creates the VMs.
    pub(super) fn is_uniform(&self) -> bool {
        self.machines.orchestration == OrchestrationMode::Uniform
    }

    /// Whether both have the same settings, ignoring `ended`.
    pub(super) fn has_same_settings(&self, other: &SetTags) -> bool {
        let plain = |record: &SetTags| SetTags {
            ended: BTreeSet::new(),
            ..record.clone()
        };
        plain(self) == plain(other)
    }

    /// The same, apart from how instances drain, which can change without the fleet.
    pub(super) fn same_settings(&self, other: &SetTags) -> bool {
        let mut other = other.clone();
        other.machines.options.drain_by_admin_state = self.machines.options.drain_by_admin_state;
        self.has_same_settings(&other)
    }

    /// Writes the settings into `tags`, keeping unrelated tags.
    pub(super) fn write(
        &self,
        tags: &mut BTreeMap<String, String>,
        ended_instances: &BTreeSet<String>,
    ) {
        let check = &self.health;
        let health = [
            u128::from(check.status),
            check.interval.as_millis(),
            check.timeout.as_millis(),
            u128::from(check.healthy_after),
            u128::from(check.unhealthy_after),
        ];
        let health = health.into_iter().chain(check.port.map(u128::from));
        let health: Vec<String> = health.map(|number| number.to_string()).collect();
        let listen = self.listen.map(|address| address.to_string());
        let zones = self.machines.zones.iter().map(u8::to_string);
        let all = [
            (FLEET, self.fleet.clone()),
            (LISTEN, listen.unwrap_or_default()),
            (PORT, self.port.to_string()),
            (PAGE, check.path.clone()),
            (HEALTH, health.join(" ")),
            (DRAIN, self.drain.as_millis().to_string()),
            (SIZE, self.machines.size.clone()),
            (SUBNET, self.machines.subnet.clone()),
            (POOL, self.machines.pool.clone().unwrap_or_default()),
            (ZONES, zones.collect::<Vec<_>>().join(" ")),
            (SPOT, self.machines.spot.to_string()),
            (IDENTITY, self.machines.identity.clone().unwrap_or_default()),
            (
                ORCHESTRATION,
                self.machines.orchestration.as_str().to_owned(),
            ),
            (
                ENDED,
                join_words(ended_instances.iter().rev().take(ENDED_MAX)),
            ),
        ];
        tags.extend(all.map(|(name, value)| (name.to_owned(), value)));
        // Tag updates are merged, so a tag that is no longer needed is emptied.
        let probe = probe_tag(&check.options);
        if !probe.is_empty() || tags.contains_key(PROBE) {
            tags.insert(PROBE.to_owned(), probe);
        }
        if self.logs_rule.is_some() || tags.contains_key(LOGS) {
            tags.insert(LOGS.to_owned(), self.logs_rule.clone().unwrap_or_default());
        }
        tags.retain(|name, _| name != OPTIONS && !name.starts_with(MORE_POOLS));
        for (index, pool) in self.machines.options.pools().enumerate() {
            tags.insert(format!("{MORE_POOLS}{index}"), pool.clone());
        }
        let drain = if self.drains_by_admin_state() {
            ADMIN_STATE
        } else {
            ""
        };
        let options = format!("{} {drain}", self.options_digest);
        if !options.trim().is_empty() {
            tags.insert(OPTIONS.to_owned(), options.trim().to_owned());
        }
    }

    /// Parses the settings. None if the set does not belong to the farm.
    pub(super) fn read(tags: &BTreeMap<String, String>) -> Option<SetTags> {
        let text = |name: &str| tags.get(name).map(String::as_str);
        let health: Vec<u64> = split_tag_words(text(HEALTH)?)
            .map_while(|one| one.parse().ok())
            .collect();
        let [status, interval, timeout, healthy, unhealthy, ref port @ ..] = health[..] else {
            return None;
        };
        let id = |name: &str| text(name).filter(|id| !id.is_empty()).map(str::to_owned);
        let options = text(OPTIONS).unwrap_or_default();
        let pools = (0..).map_while(|index| id(&format!("{MORE_POOLS}{index}")));
        Some(SetTags {
            options_digest: options.trim_end_matches(ADMIN_STATE).trim().to_owned(),
            logs_rule: id(LOGS),
            fleet: text(FLEET)?.to_owned(),
            listen: text(LISTEN)?.parse().ok(),
            port: text(PORT)?.parse().ok()?,
            health: HealthCheck {
                port: port.first().and_then(|port| u16::try_from(*port).ok()),
                path: text(PAGE)?.to_owned(),
                status: u16::try_from(status).ok()?,
                options: text(PROBE)
                    .and_then(|json| serde_json::from_str(json).ok())
                    .unwrap_or_default(),
                interval: Duration::from_millis(interval),
                timeout: Duration::from_millis(timeout),
                healthy_after: u32::try_from(healthy).ok()?,
                unhealthy_after: u32::try_from(unhealthy).ok()?,
            },
            drain: Duration::from_millis(text(DRAIN)?.parse().ok()?),
            machines: AzureInstances {
                adopt: text(super::adoption::ADOPTED_AS).is_some(),
                options: routing_options(pools, options.ends_with(ADMIN_STATE)),
                size: text(SIZE)?.to_owned(),
                subnet: text(SUBNET)?.to_owned(),
                pool: id(POOL),
                zones: split_tag_words(text(ZONES)?)
                    .map_while(|one| one.parse().ok())
                    .collect(),
                spot: text(SPOT) == Some("true"),
                identity: id(IDENTITY),
                orchestration: match text(ORCHESTRATION) {
                    Some("uniform") => OrchestrationMode::Uniform,
                    _ => OrchestrationMode::Flexible,
                },
            },
            ended: split_tag_words(text(ENDED).unwrap_or_default())
                .map(str::to_owned)
                .collect(),
        })
    }
}

fn probe_tag(options: &ProbeOptions) -> String {
    match *options == ProbeOptions::default() {
        true => String::new(),
        false => serde_json::json!(options).to_string(),
    }
}

/// The options that decide how traffic reaches an instance.
fn routing_options(
    pools: impl Iterator<Item = String>,
    drain_by_admin_state: bool,
) -> AzureFleetOptions {
    let (gateways, balancers) = pools.partition(|id| is_gateway(id));
    AzureFleetOptions {
        load_balancer_backend_address_pools: balancers,
        application_gateway_backend_address_pools: gateways,
        drain_by_admin_state: Some(drain_by_admin_state),
        ..AzureFleetOptions::default()
    }
}

/// Splits a tag value into words.
pub(super) fn split_tag_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(' ').filter(|word| !word.is_empty())
}

/// Joins words into a tag value.
pub(super) fn join_words<'w>(words: impl Iterator<Item = &'w String>) -> String {
    words.cloned().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::fleet) fn record() -> SetTags {
        SetTags {
            options_digest: "0a".to_owned(),
            logs_rule: Some("/subscriptions/s/dataCollectionRules/r".to_owned()),
            fleet: "web".to_owned(),
            listen: "20.0.0.1:80".parse().ok(),
            port: 8080,
            health: HealthCheck {
                port: None,
                path: "/healthz".to_owned(),
                status: 200,
                options: ProbeOptions {
                    host: Some("shop.example.com".to_owned()),
                    headers: [("X-Forwarded-Proto".to_owned(), "https".to_owned())].into(),
                    https: true,
                    follow_redirects: true,
                },
                interval: Duration::from_secs(2),
                timeout: Duration::from_millis(500),
                healthy_after: 2,
                unhealthy_after: 3,
            },
            drain: Duration::from_secs(30),
            machines: AzureInstances {
                adopt: false,
                options: routing_options(
                    ["/loadBalancers/a", "/applicationGateways/b"]
                        .map(str::to_owned)
                        .into_iter(),
                    true,
                ),
                size: "Standard_D2s_v5".to_owned(),
                subnet: "/subscriptions/s/subnets/a".to_owned(),
                pool: None,
                zones: vec![1, 3],
                spot: true,
                identity: Some("/subscriptions/s/userAssignedIdentities/w".to_owned()),
                orchestration: OrchestrationMode::Uniform,
            },
            ended: BTreeSet::from(["a1".to_owned(), "b2".to_owned()]),
        }
    }

    #[test]
    fn gateway_pools_are_left_alone_unless_the_fleet_lists_one() {
        let current = ["/loadBalancers/a", "/applicationGateways/by-hand"].map(str::to_owned);
        let mut record = record();
        assert!(record.with_unmanaged(&[], current.to_vec()).is_empty());
        record.machines.options = routing_options(current[..1].iter().cloned(), false);
        assert_eq!(record.with_unmanaged(&[], current.to_vec()), current[1..]);
        assert_eq!(
            record.with_unmanaged(&record.pools(), current.to_vec()),
            current
        );
    }

    #[test]
    fn default_probe_options_need_no_tag_and_replace_earlier_ones() {
        let mut plain = record();
        plain.health.options = ProbeOptions::default();
        let mut tags = BTreeMap::new();
        plain.write(&mut tags, &plain.ended);
        assert!(!tags.contains_key(PROBE));
        record().write(&mut tags, &plain.ended);
        plain.write(&mut tags, &plain.ended);
        assert_eq!(SetTags::read(&tags), Some(plain));
    }

    #[test]
    fn a_set_needs_no_address_and_may_check_another_port() {
        let mut record = record();
        (record.listen, record.health.port) = (None, Some(918));
        let mut tags = BTreeMap::new();
        record.write(&mut tags, &record.ended);
        assert_eq!(SetTags::read(&tags), Some(record));
    }

    #[test]
    fn set_tags_round_trip_and_foreign_tags_are_not_read_as_a_record() {
        let record = record();
        let mut tags = BTreeMap::from([("owner".to_owned(), "us".to_owned())]);
        assert_eq!(SetTags::read(&tags), None);
        record.write(&mut tags, &record.ended);
        assert_eq!(SetTags::read(&tags), Some(record));
        assert_eq!(tags.get("owner").map(String::as_str), Some("us"));
        assert!(tags.values().all(|value| value.len() <= TAG_MAX));
    }
}
