//! Bakes: one loop that turns a base and its steps into layers and an image, over a backend that
//! runs the steps.
//!
//! * [`driver`] is the loop: keys, cache lookup, claims, resuming, reports and metrics.
//! * [`backend`] is the trait that it drives, and [`conformance`] the suite that each backend passes.
//! * [`engine`] is the backend that runs [`steps`] in sandboxes and builds the [`disk`] locally.
//!   Backends that run VMs are in their cloud's crate, behind [`cloud`].
//!
//! Each step of a bake is a layer; the base system is the first one. Disk formats live in
//! `oast_disk`, namespaces in `oast_sandbox`.

mod active;
pub mod app;
pub mod archives;
pub mod backend;
pub mod cache;
pub mod cloud;
pub mod conformance;
mod dates;
pub mod disk;
pub mod driver;
pub mod engine;
pub mod indexes;
pub(crate) mod inherit;
mod installer;
pub mod key;
pub mod leaks;
pub mod lookup;
pub mod registry;
mod reuse;
mod reverts;
pub mod sbom;
mod stage;
pub mod steps;
pub mod system;

pub use active::{ActiveBake, BakeContext, BakeRequest};
pub use reuse::InFlightLayers;
pub use stage::{BakeStages, FinishedStage, StageExport};
