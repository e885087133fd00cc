//! The commands that inspect and control rollouts.

pub mod approve;
pub mod rollback;
pub mod rollout;
