//! Fleets: their settings, secrets and size, their jobs and incidents, and the way into their instances.
//!
//! The content of a settings revision never changes. A fleet's secrets reach only the tasks that deliver
//! one of its releases. An execution starts at most once.

mod changed_defaults;
mod container_defaults;
pub(super) mod defaults;
pub(super) mod execution;
pub(super) mod fault;
pub(super) mod fleet_secrets;
pub(super) mod incidents;
pub(super) mod instance_access;
pub(super) mod job;
pub(super) mod profiles;
pub(super) mod repair_history;
pub(super) mod replacement;
pub(super) mod revisions;
pub(super) mod scaling;
pub(super) mod teardown;
