//! Tests of the domain `runs`.

mod after;
mod alone;
mod azure;
mod build_stages;
pub(super) mod cache;
mod commit_inputs;
mod image_pins;
mod lineage;
pub(super) mod revoked;
pub(super) mod stages;
mod started;
mod strict_images;
