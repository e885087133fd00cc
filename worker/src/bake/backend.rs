//! The interface between the bake loop and whatever runs its steps.
//!
//! ```text
//! resolve_base
//! the base, then each step:
//!     finished by an earlier attempt, or cached and is_available ----------------.
//!     prepare_step, wait for the claim, recover_step | build_base | run_step ----+--> push_layer
//! finish_image
//! ```
//!
//! A backend does not look up, claim, report or count layers, and never sees a step that only
//! changes settings. Dropping any of its futures stops the work; threads that continue must keep
//! their resources through `holding` (docs/design/scheduling.md#cancellation).

use std::time::Duration;

use oast_artifacts::Digest;
use oast_disk::layer::LayerRecord;
use oast_model::bake::{BakedImage, CachedLayer};
use oast_model::pipeline::OsFamily;

use crate::runner::AttemptError;

/// The properties of a backend that the loop adapts to.
#[derive(Clone, Copy, Debug)]
pub struct BackendProfile {
    /// A layer includes the data of all layers below it, so only the topmost must be available.
    pub has_cumulative_layers: bool,
    /// Machine steps boot the image in a sandbox, which gives their layers a key of their own.
    pub boots_in_sandbox: bool,
    /// Polling interval while another worker builds a layer.
    pub claim_interval: Duration,
}

/// A base that has been identified, but not necessarily built.
#[derive(Clone, Debug)]
pub struct BaseIdentity {
    /// The key of the base's layer.
    pub key: Digest,
    /// The key from which the first step's key is derived.
    pub parent_key: Digest,
    /// The base's layer if it is never built here, such as the top layer of another image.
    pub layer: Option<CachedLayer>,
    /// The operating system that runs the steps.
    pub os: OsFamily,
}

/// A layer whose data and record are durable.
#[derive(Clone, Debug)]
pub struct BuiltLayer {
    /// The address of the record in the store.
    pub manifest: Digest,
    /// The record. Its parent is the last layer that was pushed.
    pub record: LayerRecord,
}

/// Runs the steps of one attempt at a bake. `index` is a step's position in the recipe.
#[tonic::async_trait]
pub trait BakeBackend: Send + Sync {
    /// How the loop must treat this backend.
    fn profile(&self) -> BackendProfile;

    /// Identifies the base. `finished` is its layer from an earlier attempt, which takes precedence
    /// over whatever the recipe's name for the base refers to now.
    async fn resolve_base(
        &mut self,
        finished: Option<&CachedLayer>,
    ) -> Result<BaseIdentity, AttemptError>;

    /// Builds the base's layer.
    async fn build_base(&mut self, key: Digest) -> Result<BuiltLayer, AttemptError>;

    /// Runs a step on the pushed layers.
    async fn run_step(&mut self, index: usize, key: Digest) -> Result<BuiltLayer, AttemptError>;

    /// Adds the layer of the base or of the next step, which is finished. A step that only changes
    /// settings repeats the previous layer. `is_shared` is false if it was built for this bake alone.
    async fn push_layer(
        &mut self,
        layer: &CachedLayer,
        is_shared: bool,
    ) -> Result<(), AttemptError>;

    /// Builds the image from the pushed layers.
    async fn finish_image(&mut self) -> Result<BakedImage, AttemptError>;

    /// Whether the data that a layer keeps outside the artifact store still exists. The loop checks
    /// the store itself.
    async fn is_available(&self, _layer: &CachedLayer) -> Result<bool, AttemptError> {
        Ok(true)
    }

    /// Starts work that can overlap with a step that is not cached, or with the wait for it.
    async fn prepare_step(&mut self, _index: usize) -> Result<(), AttemptError> {
        Ok(())
    }

    /// The result of a step that has run, but that the farm has no usable record of. Its worker may
    /// have died before the report.
    async fn recover_step(
        &mut self,
        _index: usize,
        _key: Digest,
    ) -> Result<Option<BuiltLayer>, AttemptError> {
        Ok(None)
    }
}
