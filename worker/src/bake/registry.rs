//! The registry images of a bake.

use std::collections::BTreeMap;

use oast_model::container::ContainerConfig;
use oast_model::pipeline::{ImagePins, RegistryImage};

/// The registry images of one bake.
#[derive(Clone, Debug, Default)]
pub struct RegistryBases {
    /// The digests that earlier attempts resolved.
    pub pins: ImagePins,
    configs: BTreeMap<String, ContainerConfig>,
}

impl RegistryBases {
    /// Images that are not resolved yet, with the digests of earlier attempts.
    pub fn pinned(pins: ImagePins) -> RegistryBases {
        RegistryBases {
            pins,
            configs: BTreeMap::new(),
        }
    }

    /// The configuration of an image, once it is resolved.
    pub fn config(&self, image: &RegistryImage) -> Option<&ContainerConfig> {
        self.configs.get(&image.parse().ok()?.to_string())
    }
}
