//! The package lists of versions, and the fleets on which a package runs.

use std::collections::{BTreeMap, BTreeSet};

use oast_artifacts::Digest;
use oast_attest::package::{ListedPackage, PackageQuery};
use oast_ledger::state::Ledger;
use oast_model::fleet::VersionRef;
use oast_proto::v1;
use tonic::Status;

use super::sharing;
use crate::api::auth::ApiCaller;
use crate::api::{ImagesApi, status};

/// Maximum size of an image's package list.
const PACKAGES_BYTES: u64 = 64 << 20;
/// Maximum number of entries in the answer to a search.
const USES_MAX: usize = 1000;
/// Maximum number of locations in each of them.
const LOCATIONS_MAX: usize = 5;

/// The names of the instances that run each version, by fleet.
type InstancesByVersion = BTreeMap<VersionRef, BTreeMap<String, Vec<String>>>;

impl ImagesApi {
    /// Reads a version's package list from the store.
    pub(crate) async fn package_list(&self, blob: Digest) -> Result<Vec<ListedPackage>, Status> {
        let list = self.read_package_list(blob).await?;
        list.map_err(|err| status::internal_error(&err))
    }

    /// The outer error is that of an unavailable store, and the inner one that of this list.
    async fn read_package_list(
        &self,
        blob: Digest,
    ) -> Result<std::io::Result<Vec<ListedPackage>>, Status> {
        let store = self.artifacts.clone();
        let reading = move || match store.read_blob(blob, PACKAGES_BYTES) {
            Ok(list) => Ok(serde_json::from_slice(&list).map_err(std::io::Error::from)),
            Err(err @ oast_artifacts::StoreError::Backend(_)) => Err(status::internal_error(&err)),
            Err(err) => Ok(Err(std::io::Error::other(err))),
        };
        self.on_store("read-packages", reading).await?
    }

    /// Finds the caller's fleets whose versions have a package. Only the leader has instance state.
    pub(super) async fn find_package_on_leader(
        &self,
        caller: &ApiCaller,
        request: &v1::FindInstancesRequest,
    ) -> Result<v1::FindInstancesResponse, Status> {
        let query = PackageQuery::parse(&request.package);
        let query = query.map_err(|why| status::invalid_field("package", why))?;
        let view = self.farm.read().await?;
        let (mut running, mut unseen) = self.visible_instances(&view, caller);
        if !request.version.is_empty() {
            let version = sharing::find_readable(&view, &request.version, caller)?;
            let family = view.descendants(&version.version);
            // A version that a restore has lost may belong to the family.
            running.retain(|version, _| {
                family.contains(version) || view.versions().get(version).is_none()
            });
        }
        let mut response = v1::FindInstancesResponse {
            package: request.package.clone(),
            ..v1::FindInstancesResponse::default()
        };
        let mut affected: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (version, fleets) in running {
            // One lost list must not hide the other answers during an incident.
            let blob = view.versions().get(&version).map(|one| one.image.packages);
            let list = match blob {
                Some(blob) => self.read_package_list(blob).await?.ok(),
                None => None,
            };
            if list.is_none() {
                unseen.extend(fleets.keys().cloned());
            }
            let list = list.unwrap_or_default();
            if blob.is_some() && list.iter().all(|package| package.ecosystem.is_none()) {
                response.unlisted.push(version.to_string());
            }
            for mut package in list.into_iter().filter(|one| query.matches(one)) {
                package.locations.truncate(LOCATIONS_MAX);
                for (fleet, instances) in &fleets {
                    let names = affected.entry(fleet.clone()).or_default();
                    names.extend(instances.iter().cloned());
                    if response.packages.len() == USES_MAX {
                        response.truncated = true;
                        continue;
                    }
                    response.packages.push(v1::PackageUse {
                        fleet: fleet.clone(),
                        version: version.to_string(),
                        instances: instances.clone(),
                        package: Some(package_to_proto(package.clone())),
                    });
                }
            }
        }
        response.unseen = unseen.into_iter().collect();
        response.packages.sort_by(|a, b| a.fleet.cmp(&b.fleet));
        for (fleet, instances) in affected {
            response.fleets.push(v1::AffectedFleet {
                fleet,
                instances: instances.into_iter().collect(),
                ..v1::AffectedFleet::default()
            });
        }
        Ok(response)
    }

    /// What the caller's fleets run or would start, and which of them are not observed.
    fn visible_instances(
        &self,
        view: &Ledger,
        caller: &ApiCaller,
    ) -> (InstancesByVersion, BTreeSet<String>) {
        let (mut running, mut unseen) = (InstancesByVersion::new(), BTreeSet::new());
        for (name, fleet) in view.fleets().iter() {
            if !caller.can_view(&fleet.spec.team) {
                continue;
            }
            let observation = self.live_state.observation(name);
            let observation = observation.filter(|observation| observation.error.is_none());
            if observation.is_none() && fleet.total() > 0 {
                unseen.insert(name.to_string());
            }
            let target = fleet.target.as_ref().filter(|_| observation.is_none());
            let good = fleet.presumed_good(observation.is_some());
            for version in good.into_iter().chain(target.map(|one| &one.version)) {
                let fleets = running.entry(version.clone()).or_default();
                fleets.entry(name.to_string()).or_default();
            }
            for instance in observation
                .iter()
                .flat_map(|observation| &observation.instances)
            {
                if let Some(version) = &instance.version {
                    let fleets = running.entry(version.clone()).or_default();
                    let instances = fleets.entry(name.to_string()).or_default();
                    instances.push(instance.name.to_string());
                }
            }
        }
        (running, unseen)
    }
}

/// Converts an entry of a package list.
pub(super) fn package_to_proto(package: ListedPackage) -> v1::Package {
    v1::Package {
        name: package.name,
        version: package.version,
        arch: package.arch,
        ecosystem: package.ecosystem.unwrap_or_default(),
        locations: package.locations,
    }
}
