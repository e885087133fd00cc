//! The commands that inspect and control rollouts.

pub mod rollout;
