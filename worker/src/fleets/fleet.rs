//! Translates fleet and instance names between the model and providers.
//!
//! The model names an instance `web-3`: the third of set `web`, unique within its fleet. A
//! provider's set names are unique across the cloud, and each set has its own ids. Only this module
//! and `provider::sets` translate between the two. A cloud's name is computed from the fleet, and
//! parsed only for a set that the fleet no longer declares.

use std::collections::BTreeSet;

use oast_model::azure::route::CopyRoute;
use oast_model::fleet::{
    DeployImage, InstanceState, InstanceView, ObservedFleet, RegionHeadroom, VersionRef,
};
use oast_model::names::{ImageName, InstanceName, RegionName};
use oast_model::resource::{FleetSpec, OrchestrationMode, ScaleSet};

use crate::fleets::provider::sets::HASH_LETTERS;
pub(crate) use crate::fleets::provider::sets::probe_options;
pub use crate::fleets::provider::sets::{EXECUTION_TAG, OWNER_TAG, cloud_set, set_spec, team_tags};
use crate::fleets::provider::{
    FleetObservation, ImageRef, InstanceObservation, ProviderHealth, ProvisioningPhase,
};
use crate::publish::route_copy_name;

/// An instance's location in its cloud.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceLocation {
    /// The cloud's name of the set.
    pub set: String,
    /// The id in the set.
    pub id: String,
}

/// The part of a set's name with which the names of its Azure VMs begin.
pub fn machine_prefix(cloud_set: &str) -> &str {
    // A VM's name has at most 64 bytes.
    const PREFIX_MAX: usize = 40;
    cloud_set[..cloud_set.len().min(PREFIX_MAX)].trim_end_matches('-')
}

/// The named instance's location; `None` if the fleet declares no such set.
pub fn instance_location(fleet: &FleetSpec, name: &InstanceName) -> Option<InstanceLocation> {
    let (set, id) = name.as_str().rsplit_once('-')?;
    id.parse::<u32>().ok()?;
    let set = fleet.sets.iter().find(|known| known.name.as_str() == set)?;
    Some(InstanceLocation {
        set: cloud_set(fleet, set),
        id: id.to_owned(),
    })
}

/// Converts a version to a provider's image reference.
pub fn image_ref(image: &DeployImage) -> ImageRef {
    let route = image.route.unwrap_or(CopyRoute::FullReplica);
    ImageRef {
        name: image.version.image.to_string(),
        version: image.version.number.to_string(),
        layers: image.layers.iter().map(ToString::to_string).collect(),
        base_layers: 1.min(image.layers.len()),
        copy: image.run.map(|run| route_copy_name(run, route)),
    }
}

/// The version that an instance runs, if it is one of ours.
pub fn version_of(image: &ImageRef) -> Option<VersionRef> {
    Some(VersionRef {
        image: ImageName::new(image.name.as_str()).ok()?,
        number: image.version.parse().ok()?,
    })
}

/// Whether an instance's image has the version's number but other content, as after the image was
/// deleted and published again. The local cloud knows its layers, and Azure the run of its copy.
pub(crate) fn is_other_content(found: &ImageRef, image: &DeployImage) -> bool {
    if version_of(found).as_ref() != Some(&image.version) {
        return false;
    }
    let routes = [
        CopyRoute::FullReplica,
        CopyRoute::ShallowVersion,
        CopyRoute::ManagedImage,
    ];
    match found.copy.as_ref().zip(image.run) {
        Some((copy, run)) => routes
            .into_iter()
            .all(|route| route_copy_name(run, route) != *copy),
        None => !found.layers.is_empty() && found.layers != image_ref(image).layers,
    }
}

/// Makes instances with other content show no version, so that the next rollout replaces them.
pub(crate) fn disown_other_content(observation: &mut FleetObservation, images: &[DeployImage]) {
    for instance in observation
        .sets
        .iter_mut()
        .flat_map(|set| &mut set.instances)
    {
        if images
            .iter()
            .any(|image| is_other_content(&instance.image, image))
        {
            instance.image.version.clear();
        }
    }
}

/// The instances of the sets that a fleet declares, with the model's names.
pub fn named_instances<'s>(
    fleet: &FleetSpec,
    observation: &'s FleetObservation,
) -> Vec<(InstanceName, &'s InstanceObservation)> {
    let mut instances = Vec::new();
    for set in &fleet.sets {
        let cloud_name = cloud_set(fleet, set);
        let Some(observed_set) = observation
            .sets
            .iter()
            .find(|observed_set| observed_set.name == cloud_name)
        else {
            continue;
        };
        for instance in &observed_set.instances {
            if let Ok(name) = InstanceName::new(format!("{}-{}", set.name, instance.id)) {
                instances.push((name, instance));
            }
        }
    }
    instances
}

/// The instances of the fleet's other sets, except those of hooks and jobs. An adopted set that is no
/// longer declared is its owner's again.
pub(crate) fn undeclared_instances<'s>(
    fleet: &FleetSpec,
    observation: &'s FleetObservation,
) -> Vec<(InstanceName, &'s InstanceObservation)> {
    let mut instances = Vec::new();
    if fleet.azure.as_ref().is_some_and(|azure| azure.adopt) {
        return instances;
    }
    let prefix = format!("{}--", fleet.name.external());
    for found in &observation.sets {
        // A long name may have been cut within the fleet's part. It ends with a hash.
        let hash = found
            .name
            .rsplit_once('-')
            .filter(|(start, hash)| prefix.starts_with(start) && hash.len() == HASH_LETTERS);
        let name = found
            .name
            .strip_prefix(&prefix)
            .or_else(|| hash.map(|(_, hash)| hash));
        let is_declared = fleet
            .sets
            .iter()
            .any(|set| cloud_set(fleet, set) == found.name);
        if let Some(set) = name.filter(|_| !is_declared) {
            instances.extend(found.instances.iter().filter_map(|one| {
                Some((InstanceName::new(format!("{set}-{}", one.id)).ok()?, one))
            }));
        }
    }
    instances
}

/// Converts a provider's observation to the model's types.
pub fn to_observed_fleet(fleet: &FleetSpec, observation: &FleetObservation) -> ObservedFleet {
    let named_observations = named_instances(fleet, observation).into_iter();
    let mut instances: Vec<InstanceView> = named_observations
        .map(|(name, observation)| instance_view(name, observation))
        .collect();
    instances.sort_by(|a, b| a.name.cmp(&b.name));
    let room = observation.room.iter().filter_map(|room| {
        Some(RegionHeadroom {
            region: RegionName::new(room.region.as_str()).ok()?,
            instances: room.instances,
            limit: room.limit.clone(),
        })
    });
    ObservedFleet {
        instances,
        room: room.collect(),
        other_versions: other_versions(fleet, observation),
        undeclared: undeclared_instances(fleet, observation)
            .into_iter()
            .map(|(name, one)| instance_view(name, one))
            .collect(),
        ..ObservedFleet::default()
    }
}

/// A Uniform set cannot be changed once its model's image is deleted, even if it has no instances.
fn other_versions(fleet: &FleetSpec, observation: &FleetObservation) -> Vec<VersionRef> {
    let mode = fleet.azure.as_ref().map(|azure| azure.orchestration);
    let mut images: Vec<&ImageRef> = Vec::new();
    for found in &observation.sets {
        if mode == Some(OrchestrationMode::Uniform) {
            images.extend(&found.model);
        }
        let is_found = |set: &ScaleSet| cloud_set(fleet, set) == found.name;
        if !fleet.sets.iter().any(is_found) {
            images.extend(found.instances.iter().map(|instance| &instance.image));
        }
    }
    let versions: BTreeSet<VersionRef> = images.into_iter().filter_map(version_of).collect();
    versions.into_iter().collect()
}

fn instance_view(name: InstanceName, observation: &InstanceObservation) -> InstanceView {
    InstanceView {
        name,
        version: version_of(&observation.image),
        state: match observation.phase {
            // The states are released. The note tells a deletion from a creation.
            ProvisioningPhase::Creating | ProvisioningPhase::Deleting => InstanceState::Creating,
            // It has started, but has no health check result yet.
            ProvisioningPhase::Running if observation.health == ProviderHealth::Initializing => {
                InstanceState::Creating
            }
            ProvisioningPhase::Running => InstanceState::Running,
            ProvisioningPhase::Stopped => InstanceState::Stopped,
            ProvisioningPhase::Failed => InstanceState::Failed,
        },
        healthy: observation.health == ProviderHealth::Healthy,
        in_rotation: observation.is_serving(),
        may_join: matches!(
            observation.phase,
            ProvisioningPhase::Creating | ProvisioningPhase::Running
        ) && !observation.draining
            && !observation.is_serving(),
        direct: observation.direct,
        replaced: observation.replaced,
        note: match (&observation.rejection, observation.phase) {
            (Some(rejection), _) => rejection.clone(),
            (None, ProvisioningPhase::Deleting) => "being deleted".to_owned(),
            (None, _) => observation.note.clone(),
        },
        zone: observation.zone.clone(),
        protected: observation.protected.clone(),
        logs: observation.logs.clone(),
        guest: None,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A fleet of two sets, as a test wants one.
    pub(crate) fn fleet(listen: std::net::SocketAddr, port: u16) -> FleetSpec {
        let text = format!(
            r#"{{"name":"web-prod","team":"shop","provider":"local",
            "sets":[{{"name":"web","count":3}},{{"name":"web-2","count":1}}],
            "listen":"{listen}","serve":{{"port":{port}}},
            "health":{{"http":{{"port":{port},"path":"/","status":200}},
                "interval":"10ms","timeout":"500ms","healthy_after":1,"unhealthy_after":2}},
            "drain":{{"timeout":"500ms"}},
            "channel":{{"image":"web","channel":"candidate"}}}}"#
        );
        serde_json::from_str(&text).expect("a fleet")
    }

    #[test]
    fn instances_are_found_by_the_longest_set_name() {
        let fleet = fleet("127.0.0.1:1".parse().expect("an address"), 80);
        let at = |name: &str| instance_location(&fleet, &InstanceName::new(name).expect("a name"));
        let web = |set: &str, id: &str| {
            Some(InstanceLocation {
                set: format!("web-prod--{set}"),
                id: id.to_owned(),
            })
        };
        assert_eq!(at("web-0"), web("web", "0"));
        assert_eq!(at("web-2-0"), web("web-2", "0"));
        assert_eq!(at("api-0"), None);
        assert_eq!(at("web-x"), None);
    }

    #[test]
    fn an_instance_that_is_being_deleted_says_so() {
        let observation = InstanceObservation {
            set: "web-prod--web".to_owned(),
            id: "2".to_owned(),
            etag: String::new(),
            image: ImageRef {
                name: "web".to_owned(),
                version: "4".to_owned(),
                layers: Vec::new(),
                base_layers: 0,
                copy: None,
            },
            phase: ProvisioningPhase::Deleting,
            health: ProviderHealth::Initializing,
            note: "own init".to_owned(),
            draining: true,
            drained: true,
            connections: 0,
            requests: None,
            memory_kills: None,
            direct: None,
            replaced: 0,
            zone: None,
            protected: None,
            logs: oast_model::fleet::InstanceLogs::default(),
            rejection: None,
            daemon: None,
        };
        let view = instance_view(InstanceName::new("web-2").expect("a name"), &observation);
        assert_eq!((&*view.note, view.may_join), ("being deleted", false));
    }

    #[test]
    fn only_a_uniform_set_needs_the_version_of_its_model() {
        let mut fleet = fleet("127.0.0.1:1".parse().expect("an address"), 80);
        let model = ImageRef {
            name: "web".to_owned(),
            version: "4".to_owned(),
            layers: Vec::new(),
            base_layers: 0,
            copy: None,
        };
        let seen = FleetObservation {
            sets: vec![crate::fleets::provider::SetObservation {
                name: "web-prod--web".to_owned(),
                etag: String::new(),
                address: None,
                model: Some(model),
                problem: None,
                owner: None,
                instances: Vec::new(),
            }],
            ..FleetObservation::default()
        };
        assert!(to_observed_fleet(&fleet, &seen).other_versions.is_empty());
        let azure = r#"{"size": "a", "subnet": "b", "orchestration": "uniform"}"#;
        fleet.azure = serde_json::from_str(azure).expect("settings");
        let needed = to_observed_fleet(&fleet, &seen).other_versions;
        assert_eq!(needed, ["web:4".parse::<VersionRef>().expect("a version")]);
    }

    #[test]
    fn long_set_names_stay_valid_and_distinct() {
        let mut fleet = fleet("127.0.0.1:1".parse().expect("an address"), 80);
        fleet.name = "f".repeat(60).parse().expect("a name");
        let names: Vec<String> = fleet
            .sets
            .iter()
            .map(|set| cloud_set(&fleet, set))
            .collect();
        assert_ne!(names[0], names[1]);
        assert!(
            names
                .iter()
                .all(|name| oast_model::names::check(name).is_ok())
        );
    }

    #[test]
    fn the_same_number_with_other_layers_or_another_copy_is_other_content() {
        let image = |run: &str| {
            let digest = oast_model::digest::Digest::of(run.as_bytes());
            DeployImage {
                version: "web:1".parse().expect("a version"),
                layers: vec![digest],
                disk: digest,
                run: run.parse().ok(),
                route: Some(CopyRoute::ManagedImage),
                app: None,
            }
        };
        let on_azure = image_ref(&image("r-5"));
        let local = ImageRef {
            copy: None,
            ..on_azure.clone()
        };
        for found in [on_azure, local] {
            assert!(!is_other_content(&found, &image("r-5")));
            assert!(is_other_content(&found, &image("r-9")));
        }
    }
}
