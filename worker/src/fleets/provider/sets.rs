//! Describes a fleet's scale sets to its provider.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use oast_guest_protocol::{HEALTH_PATH, HEALTH_PORT};
use oast_http::ProbeOptions;
use oast_model::fleet::AssignedChecks;
use oast_model::names::NAME_MAX;
use oast_model::pipeline::RequestOptions;
use oast_model::resource::{FleetSpec, HealthProbe, ScaleSet};

use super::{HealthCheck, ImageRef, InstanceChecks, SetSpec};

/// The length of the hash that ends a long name.
pub(crate) const HASH_LETTERS: usize = 16;

/// The tag that names a set's owner. On Azure, the user's tags and policies can replace it.
pub(crate) const TEAM_TAG: &str = "team";
/// The same under a reserved name. Adopted sets and those of earlier versions lack it.
pub const OWNER_TAG: &str = "oast-owner";
/// The tag that names the execution of a temporary set.
pub const EXECUTION_TAG: &str = "oast-execution";

/// Where the load balancer of a fleet listens that has only domains.
const ANY_LOOPBACK_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The cloud's name of a fleet's set.
pub fn cloud_set(fleet: &FleetSpec, set: &ScaleSet) -> String {
    let name = format!("{}--{}", fleet.name.external(), set.name);
    if name.len() <= NAME_MAX {
        return name;
    }
    // The hash distinguishes long names that are equal after truncation.
    let hash = blake3::hash(name.as_bytes()).to_hex();
    let cut = name[..NAME_MAX - HASH_LETTERS - 1].trim_end_matches('-');
    format!("{cut}-{}", &hash[..HASH_LETTERS])
}

/// A set's spec for its provider. `model` is the version that scale-out may use, which must be
/// known to be good.
pub fn set_spec(fleet: &FleetSpec, set: &ScaleSet, model: Option<ImageRef>) -> SetSpec {
    let health = &fleet.health;
    let service_port = fleet.instance_port().unwrap_or(HEALTH_PORT);
    let (port, path, status, options) = match fleet.probe() {
        HealthProbe::Http(http) => {
            let options = probe_options(&http.options);
            let status = http.exact_status().unwrap_or(oast_http::STATUS_BELOW_500);
            (service_port, http.path.as_str(), status, options)
        }
        HealthProbe::Tcp(port) => (port, "", 200, ProbeOptions::default()),
        HealthProbe::Daemon => (HEALTH_PORT, HEALTH_PATH, 200, ProbeOptions::default()),
    };
    let behind_proxy = fleet.receives_traffic().then_some(ANY_LOOPBACK_PORT);
    SetSpec {
        name: cloud_set(fleet, set),
        fleet: fleet.name.to_string(),
        listen: fleet.listen.or(behind_proxy),
        domains: fleet.domains.clone(),
        service_port,
        health: HealthCheck {
            port: (port != service_port).then_some(port),
            path: path.to_owned(),
            status,
            options,
            interval: health.interval.duration(),
            timeout: health.timeout.duration(),
            healthy_after: health.healthy_after,
            unhealthy_after: health.unhealthy_after,
        },
        drain_timeout: fleet.drain.timeout.duration(),
        model,
        first: None,
        tags: team_tags(fleet.team.as_str()),
        region: set.region.as_ref().map(ToString::to_string),
        azure: fleet.azure.as_deref().cloned(),
        local: fleet.local.as_deref().cloned(),
    }
}

/// The tags that name a set's owner. Data disks and adopted sets outlive a team, so the name of a
/// recreated team includes its id.
pub fn team_tags(owner: &str) -> BTreeMap<String, String> {
    let tags = [TEAM_TAG, OWNER_TAG].map(|tag| (tag.to_owned(), owner.to_owned()));
    tags.into()
}

/// Converts the keys of a check to the options of its probe.
pub(crate) fn probe_options(keys: &RequestOptions) -> ProbeOptions {
    ProbeOptions {
        host: keys.host.clone(),
        headers: keys.headers.clone(),
        https: keys.https,
        follow_redirects: keys.follow_redirects,
    }
}

/// Translates the checks that the ledger has assigned.
pub(crate) fn instance_checks(fleet: &FleetSpec, assigned: &AssignedChecks) -> InstanceChecks {
    let mut specs = BTreeMap::new();
    for (profile, names) in &assigned.groups {
        let fleet = fleet.with_profile(profile.clone());
        for set in &fleet.sets {
            let spec = Arc::new(set_spec(&fleet, set, None));
            let parts = names
                .iter()
                .filter_map(|name| name.as_str().rsplit_once('-'));
            for (_, id) in parts.filter(|(of, _)| *of == set.name.as_str()) {
                specs.insert((spec.name.clone(), id.to_owned()), spec.clone());
            }
        }
    }
    InstanceChecks {
        fleet: fleet.name.to_string(),
        as_of: assigned.as_of,
        specs,
    }
}
