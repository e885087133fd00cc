//! Finds deployed versions that may not hold what their commits build.
//!
//! Workers before 0.3.0 gave sources dates in the past, so build tools could keep the results in a
//! cache or a lower layer. A layer's record tells which rule dated its sources.

use std::collections::BTreeMap;

use oast_artifacts::{ArtifactStore, Digest};
use oast_disk::layer::LayerRecord;
use oast_ledger::state::Ledger;
use oast_model::resource::ProviderKind;
use oast_proto::v1;

use self::upgrade_steps::{
    is_old_build, rollout_steps, unlimited_fleet_step, upgrade_steps, windows_step,
};
use crate::api::ResourcesApi;

mod upgrade_steps;

/// The largest record of a layer.
const RECORD_BYTES_MAX: u64 = 64 << 10;

/// The named inputs of a layer's key.
type KeyParts = BTreeMap<String, String>;

impl ResourcesApi {
    /// Adds a warning to each of these fleets whose version should be built again, and the steps
    /// that its next bake requires. Other checks report a store that cannot be read.
    pub(crate) async fn warn_of_stale_builds(&self, view: &Ledger, fleets: &mut [v1::Resource]) {
        for resource in fleets {
            let fleet = view.fleets().get(resource.name.as_str());
            resource
                .warnings
                .extend(fleet.and_then(|fleet| view.describe_unreleased_profile(fleet)));
            let Some(version) = fleet.and_then(|fleet| view.versions().get(fleet.good.as_ref()?))
            else {
                continue;
            };
            let layers: Vec<Digest> = version.image.source_layers().copied().collect();
            let store = self.artifacts.clone();
            let reading = move || read_parts(&store, &layers);
            let Ok(parts) = self
                .farm
                .store()
                .run(&self.tasks, "read-layers", reading)
                .await
            else {
                return;
            };
            if may_be_stale(&parts) {
                resource.warnings.push(format!(
                    "{}:{} may hold results of an earlier commit, because a worker before 0.3.0 \
                     built it or its base image: upgrade all workers, then run those pipelines again",
                    version.version.image.bare(),
                    version.version.number
                ));
            }
            let image = version.version.image.bare();
            let mut steps = upgrade_steps(&parts, version.app.as_deref());
            if view.is_windows(&version.version) {
                let own = parts.get(..version.image.layers.len());
                let step = windows_step(own.unwrap_or(&parts));
                resource.warnings.extend(step.map(|step| {
                    format!("a worker before 0.3.0 built the deployed version of {image} or a parent image; {step}")
                }));
            }
            if let Some(fleet) = fleet.filter(|_| is_old_build(&parts)) {
                let own = fleet.spec.rollout.iter().flat_map(|policy| &policy.gates);
                steps.extend(rollout_steps(
                    &Vec::from_iter(own.chain(&fleet.gates)),
                    version.app.as_deref(),
                ));
                let limit = fleet.spec.local.as_ref().and_then(|local| local.memory);
                if fleet.spec.provider == ProviderKind::Local && limit.is_none() {
                    steps.extend(unlimited_fleet_step(version.app.as_deref()));
                }
            }
            resource.warnings.extend(steps.iter().map(|step| {
                format!("a worker before 0.3.0 built the deployed version of {image}; {step}")
            }));
        }
    }
}

fn read_parts(store: &ArtifactStore, layers: &[Digest]) -> Vec<KeyParts> {
    let limits: Vec<(Digest, u64)> = layers
        .iter()
        .map(|layer| (*layer, RECORD_BYTES_MAX))
        .collect();
    let blobs = store.read_blobs(&limits).unwrap_or_default();
    let records = blobs
        .iter()
        .flat_map(|bytes| serde_json::from_slice::<LayerRecord>(bytes));
    records.map(|record| record.parts).collect()
}

/// Whether a command saw sources with old dates beside a cache or an earlier command's results.
fn may_be_stale(layers: &[KeyParts]) -> bool {
    let (mut has_results, mut has_older_sources) = (false, false);
    for parts in layers {
        let is_old = !parts.contains_key(LayerRecord::DATES_PART);
        let mounts = parts.get("step.mounts").map_or("", String::as_str);
        let has_cache = parts.contains_key("step.caches") || mounts.contains("{\"cache\":");
        let has_sources = parts.contains_key("step.copy") || mounts.contains("{\"writable\":");
        let is_command = parts.contains_key("step.network");
        has_older_sources |= is_old && has_sources && has_results;
        if is_command && (has_older_sources || (is_old && has_cache)) {
            return true;
        }
        has_results |= is_command;
    }
    false
}

#[cfg(test)]
mod tests {
    use oast_model::pipeline::{ContainerMountKind, MountAccess};

    use super::*;

    #[test]
    fn only_a_command_that_saw_old_sources_beside_results_is_suspect() {
        let cache = ContainerMountKind::Cache {
            id: "/out".to_owned(),
            access: MountAccess::ROOT_FOLDER,
            read_only: false,
        };
        let mounts = serde_json::json!([["/out", cache]]).to_string();
        let layer = |names: &str| -> KeyParts {
            let name = |name: &str| match name {
                "dated" => LayerRecord::DATES_PART.to_owned(),
                _ => format!("step.{name}"),
            };
            names
                .split('+')
                .map(|one| (name(one), mounts.clone()))
                .collect()
        };
        for (steps, is_suspect) in [
            ("copy network+caches", true),
            ("copy network+mounts", true),
            ("network copy network", true),
            ("copy network network copy", false),
            ("network copy+dated network+caches+dated network", false),
        ] {
            let layers: Vec<KeyParts> = steps.split(' ').map(layer).collect();
            assert_eq!(may_be_stale(&layers), is_suspect, "{steps}");
        }
    }
}
