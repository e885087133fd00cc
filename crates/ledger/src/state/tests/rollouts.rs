//! Tests of the domain `rollouts`.

mod back;
mod commits;
mod failed;
mod moves;
mod policy;
mod profiles;
pub(super) mod releases;
mod review;
mod rollbacks;
pub(super) mod script;
pub(super) mod soaks;
mod steered;
mod trial;
