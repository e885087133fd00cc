//! Tests of the domain `sources`.

mod default_branch;
pub(super) mod hosted;
pub(super) mod pull_requests;
mod tags;
pub(super) mod triggers;
