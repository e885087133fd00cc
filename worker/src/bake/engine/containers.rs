//! Places the stages that `app` runs as containers in the image.
//!
//! This is no step. Each layer of such a stage is moved into the container's directory and laid over
//! the image's own layers. A moved layer depends only on its source, so a changed stage repeats no
//! step of the image, and only its changed layers reach the disk and the instances.

use std::collections::BTreeMap;

use oast_disk::layer::UnpackedLayer;
use oast_guest_protocol::layout::CONTAINERS_DIR;
use oast_model::bake::{BakedContainer, BakedImage, LAYERS_MAX};
use oast_model::pipeline::BakeStep;

use super::SandboxBackend;
use super::redate::VersionedTree;
use crate::bake::app::health_check;
use crate::bake::disk::DiskInputs;
use crate::runner::AttemptError;

/// An image's containers.
#[derive(Default)]
pub(super) struct PlacedContainers {
    pub baked: BTreeMap<String, BakedContainer>,
    /// The layers below each container's last step that reads files.
    stable: Vec<UnpackedLayer>,
    /// The other layers, which most commits change.
    changing: Vec<UnpackedLayer>,
}

impl PlacedContainers {
    pub(super) fn layer_count(&self) -> usize {
        self.stable.len() + self.changing.len()
    }

    /// Adds the layers to a disk. Those of different containers can be written in any order.
    pub(super) fn add_to(&self, disk: &mut DiskInputs) {
        if !self.baked.is_empty() {
            disk.layers.extend_from_slice(&self.stable);
            disk.anchor = disk.layers.len();
            disk.layers.extend_from_slice(&self.changing);
            let manifests = self.baked.values().flat_map(|container| &container.layers);
            disk.manifests.extend(manifests);
        }
    }
}

impl SandboxBackend<'_> {
    /// Stores the containers' layers. All stages must have finished. `previous` are the images that
    /// this one may replace.
    pub(super) async fn place_containers(
        &self,
        previous: &[BakedImage],
    ) -> Result<PlacedContainers, AttemptError> {
        let mut placed = PlacedContainers::default();
        let Some(app) = self.request.bake.app() else {
            return Ok(placed);
        };
        let number = self.bake.label(self.request.bake.steps.len() - 1).number;
        let mut count = self.distinct().len();
        for name in app.stages() {
            count += self.bake.stage(name)?.layers.len();
        }
        for name in app.stages() {
            let (stage, config) = (self.bake.stage(name)?, self.bake.container_config(name)?);
            let directory = format!("{}/{name}", &CONTAINERS_DIR[1..]);
            let (mut manifests, mut layers) = (Vec::new(), Vec::new());
            for (place, source) in stage.layers.iter().enumerate() {
                let view = self.path(&format!("container-{name}-{place}"));
                let cache = &self.engine.layers;
                let moving = cache.relocated(source.manifest, directory.clone(), view);
                let (manifest, layer) = moving.await?;
                manifests.push(manifest);
                layers.push(layer);
            }
            let log = |text: String| self.attempt.log.engine(number, text);
            log(format!(
                "container {name}: {} layers in /{directory}",
                layers.len()
            ));
            for volume in &config.volumes {
                log(format!(
                    "warning: container {name}: VOLUME {volume} is an ordinary directory, whose files are lost when an instance is replaced"
                ));
            }
            let steps = self.request.bake.stage(name).map(|stage| &stage.steps[..]);
            let changing = changing_layers(steps.unwrap_or_default());
            let stable = layers.len().saturating_sub(changing);
            let previous = previous
                .iter()
                .filter_map(|image| image.containers.get(name));
            let tree = VersionedTree {
                manifests: &manifests,
                layers: &layers,
                previous: previous.map(|container| &container.layers[..]).collect(),
                image_layers: count,
            };
            if let Some((manifest, layer)) = self.redate(tree).await? {
                manifests.push(manifest);
                layers.push(layer);
                count += 1;
            }
            placed.changing.extend(layers.drain(stable..));
            placed.stable.extend(layers);
            let baked = BakedContainer {
                layers: manifests,
                ports: config.tcp_ports(),
                has_health_check: health_check(config).is_some(),
            };
            placed.baked.insert(name.clone(), baked);
        }
        if count > LAYERS_MAX {
            return Err(AttemptError::failed(format!(
                "the image would have {count} layers, including those of its containers, but the \
                 limit is {LAYERS_MAX}: merge steps"
            )));
        }
        Ok(placed)
    }
}

/// The number of layers from the last step on that reads the commit or another stage.
fn changing_layers(steps: &[BakeStep]) -> usize {
    let reads_files =
        |step: &BakeStep| !step.action.sources().is_empty() || !step.action.stages().is_empty();
    let first = steps.iter().rposition(reads_files).unwrap_or(steps.len());
    let later = steps[first..].iter();
    later.filter(|step| !step.action.is_setting()).count()
}
