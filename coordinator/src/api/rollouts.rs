//! Rollouts: planning, pausing and approving them, and explaining what they wait for.
//!
//! These methods belong to the service `Fleets`. They only propose: the ledger decides again whether a
//! change is allowed.

pub(super) mod releases;
pub(super) mod rollout_control;
mod rollout_overview;
mod waiting;
