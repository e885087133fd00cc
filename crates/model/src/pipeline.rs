//! The pipeline: how a commit becomes an image, and how the image reaches its fleets.
//!
//! ```text
//! oast.yaml --parse--> Pipeline (validated) --resolve(inputs)--> Pipeline of one run
//!                          |                                       |
//!                          +-- stored by the ledger                +-- executed by workers
//! ```
//!
//! Start at [`definition`]. Each section of the file has a module with its types and their
//! validation. Each key is defined once, on the field that stores it; `format.rs` explains how.
//! [`check`] parses a file, and [`mod@file`] prints one and builds the JSON Schema.
//!
//! The types are stored, and their bytes are hashed. Do not rename or reorder fields and variants.
//! Give a new field `#[serde(default, skip_serializing_if = ...)]`.

mod app;
mod azure;
pub mod azure_profile;
mod bake;
mod base;
mod base_file;
pub mod check;
pub mod checksum;
pub mod cloud_base;
pub mod cron;
pub mod definition;
mod dockerfile;
mod environment;
pub mod file;
mod gate;
pub mod host_keys;
mod image_names;
mod image_test;
pub mod inputs;
mod installer;
mod kernel;
mod layout;
mod packer;
pub mod policy;
mod priority;
mod registry;
mod request_options;
mod rollout;
mod stage;
pub mod step;
mod system;
mod test_settings;
mod trigger;

pub use app::*;
pub use azure::*;
pub use bake::*;
pub use base::*;
pub use base_file::*;
pub use check::{parse_pipeline, parse_policies};
pub use checksum::{Checksum, HashFunction};
pub use definition::*;
pub use dockerfile::*;
pub use environment::StepEnvironment;
pub use gate::*;
pub use image_test::*;
pub use inputs::resolve_inputs;
pub use installer::*;
pub use kernel::KernelOperationKind;
pub use layout::StepChain;
pub use packer::*;
pub use policy::PipelinePolicy;
pub use priority::{ParsePriorityError, Priority};
pub use registry::*;
pub use request_options::RequestOptions;
pub use rollout::*;
pub use stage::*;
pub use step::*;
pub use system::{SystemFinding, WindowsShell};
pub use test_settings::*;
pub use trigger::*;

pub use crate::document::rules;

/// Whether serde leaves a field out of the stored record.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
