//! The commands that start, follow and explain runs.

pub mod bake;
pub(super) mod follow;
pub mod logs;
pub mod pipeline;
pub(super) mod progress;
pub mod retry;
pub mod run;
mod step;
pub mod watch;
