//! Tests of the domain `rollouts`.

mod back;
mod policy;
pub(super) mod releases;
mod rollbacks;
pub(super) mod soaks;
mod steered;
