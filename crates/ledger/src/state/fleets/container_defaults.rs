//! What a fleet takes from the containers of a version where it declares nothing: `serve` from
//! `EXPOSE`, and its health check from `HEALTHCHECK`.
//!
//! The declaration stays as it was written. Only the copies in orders to workers have the defaults,
//! so a rollback also returns to the earlier version's port and check.

use std::collections::BTreeSet;

use oast_model::bake::BakedContainer;
use oast_model::feature::Feature;
use oast_model::fleet::{DeployImage, ReleaseRef, VersionRef};
use oast_model::pipeline::MAIN_SERVICE;
use oast_model::reason::ReasonCode;
use oast_model::resource::{FleetSpec, ServeSpec};

use crate::state::{FleetRecord, Ledger};

impl Ledger {
    /// The fleet's services that their containers' `EXPOSE` and `HEALTHCHECK` apply to.
    fn described_services(
        &self,
        fleet: &FleetSpec,
        version: &VersionRef,
    ) -> Vec<(&str, &BakedContainer)> {
        let Some(record) = self.versions.get(version) else {
            return Vec::new();
        };
        let services = record.app.iter().flat_map(|app| &app.services);
        services
            .filter(|(name, _)| fleet.services.is_empty() || fleet.services.contains(name))
            .filter(|(name, service)| service.has_container_defaults(name))
            .filter_map(|(name, service)| {
                let container = record.image.containers.get(service.stage.as_ref()?)?;
                Some((name.as_str(), container))
            })
            .collect()
    }

    /// The TCP ports that the main service exposes, or else all of the fleet's services.
    fn exposed_ports(&self, fleet: &FleetSpec, version: &VersionRef) -> Vec<u16> {
        let mut services = self.described_services(fleet, version);
        if services.iter().any(|(name, _)| *name == MAIN_SERVICE) {
            services.retain(|(name, _)| *name == MAIN_SERVICE);
        }
        let ports = services.iter().flat_map(|(_, container)| &container.ports);
        Vec::from_iter(ports.copied().collect::<BTreeSet<u16>>())
    }

    fn has_health_check(&self, fleet: &FleetSpec, version: &VersionRef) -> bool {
        let services = self.described_services(fleet, version);
        services.iter().any(|(_, one)| one.has_health_check)
    }

    /// Why the fleet's load balancer has no port to forward to in this version.
    pub(crate) fn missing_port(
        &self,
        fleet: &FleetSpec,
        version: &VersionRef,
    ) -> Option<ReasonCode> {
        if !fleet.receives_traffic() || fleet.serve.is_some() {
            return None;
        }
        let ports = self.exposed_ports(fleet, version);
        let (exposed, example) = match ports[..] {
            [_] => return None,
            [] => ("no port".to_owned(), 80),
            [first, ..] => {
                let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
                (format!("the ports {}", ports.join(", ")), first)
            }
        };
        Some(ReasonCode::MissingPort {
            fleet: fleet.name.clone(),
            version: version.clone(),
            exposed,
            example,
        })
    }

    /// The versions that a fleet runs or moves between, the newest intention first.
    fn versions_in_play<'l>(&'l self, fleet: &'l FleetRecord) -> Vec<&'l VersionRef> {
        let rollout = fleet.active.and_then(|id| self.rollouts.get(&id));
        let to = rollout.map(|rollout| &rollout.to);
        let from = rollout.and_then(|rollout| rollout.from.as_ref());
        to.into_iter().chain(&fleet.good).chain(from).collect()
    }

    /// Their images, by which a watcher recognizes other content under the same number.
    pub fn contents_in_play(&self, fleet: &FleetRecord) -> Vec<DeployImage> {
        let versions = BTreeSet::from_iter(self.versions_in_play(fleet)).into_iter();
        let records = versions.filter_map(|version| self.versions.get(version));
        records
            .map(|record| DeployImage {
                app: None,
                ..record.deploy()
            })
            .collect()
    }

    /// The fleet for a batch that deploys this release, or that deploys none.
    pub(crate) fn fleet_of_batch(
        &self,
        fleet: &FleetRecord,
        deployed: Option<&ReleaseRef>,
    ) -> FleetSpec {
        let in_play = self.versions_in_play(fleet);
        let version = deployed
            .map(|release| &release.version)
            .or_else(|| in_play.first().copied());
        let revision =
            deployed.map_or_else(|| self.target_revision(fleet), |release| release.revision);
        let mut spec = self.spec_of(fleet, revision);
        if self.has(Feature::InstanceProfiles) {
            spec.services
                .clone_from(&self.revision(&spec.name, revision).services);
        }
        self.with_defaults(fleet, spec, &Vec::from_iter(version))
    }

    /// The fleet for its watcher, which examines and measures what the open or the next rollout brings.
    pub fn watched_fleet(&self, fleet: &FleetRecord) -> FleetSpec {
        let spec = match fleet.active.and_then(|id| self.rollouts.get(&id)) {
            Some(rollout) => self.spec_of(fleet, rollout.settings.to),
            None => fleet.spec.clone(),
        };
        self.with_defaults(fleet, spec, &self.versions_in_play(fleet))
    }

    /// Takes the port from the first of `versions`, and the health check from any of them.
    fn with_defaults(
        &self,
        fleet: &FleetRecord,
        mut spec: FleetSpec,
        versions: &[&VersionRef],
    ) -> FleetSpec {
        if spec.receives_traffic()
            && spec.serve.is_none()
            && let Some(version) = versions.first()
            && let [port] = self.exposed_ports(&spec, version)[..]
        {
            spec.serve = Some(ServeSpec { port });
        }
        // Older workers give a set's instances one check, which one without a daemon could not pass.
        let in_play = self.versions_in_play(fleet);
        spec.health.of_containers = !spec.health.has_check()
            && versions.iter().any(|one| self.has_health_check(&spec, one))
            && in_play.iter().all(|one| self.has_daemon(one));
        spec
    }
}
