//! Rollouts: a fleet moves from one release to another, batch by batch, or rolls back.
//!
//! Every rollout starts in `rollout_start`, which enforces the fleet's policy. A fleet has at most one
//! active rollout. The leader plans each batch, and `batch` checks it again against the current state.

pub(super) mod batch;
pub(super) mod correction;
mod evidence;
pub(super) mod fault;
pub(super) mod hook;
pub(super) mod hook_history;
pub(super) mod moves;
pub(super) mod policy;
pub(super) mod release_choice;
mod review;
pub(super) mod rollback;
pub(super) mod rollout;
pub(super) mod rollout_control;
pub(super) mod rollout_start;
mod settings_delay;
pub(super) mod soak;
mod trial;
pub(super) mod unreleased;
