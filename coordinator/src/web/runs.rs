//! The pages of runs and pipelines.

pub(super) mod ansi;
pub(super) mod log;
pub(super) mod pipeline;
pub(super) mod run;
pub(super) mod run_list;
mod waterfall;
