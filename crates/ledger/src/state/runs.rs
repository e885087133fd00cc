//! Runs: the stages from a commit to a version, the order between pipelines, and the layer cache.
//!
//! A stage starts when its predecessors have succeeded. A layer is reused only on its exact parent, and
//! never after its revocation.

pub(super) mod cache;
mod cache_section;
pub(super) mod dependency;
pub(super) mod image_pins;
pub(super) mod input_version;
mod lineage;
pub(super) mod retry;
pub(super) mod revoke;
pub(super) mod run;
pub(super) mod shell;
pub(super) mod step_order;
