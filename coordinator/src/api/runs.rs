//! Runs: submitting, watching and cancelling them, with their uploads, logs and debug shells.
//!
//! Any member serves logs, because they are in the shared store. A submission with a repeated request
//! ID returns the same run.

pub(super) mod logs;
mod pipelines;
mod revoke;
mod run_origin;
pub(super) mod service;
mod shell;
pub(super) mod submit;
mod upload;
