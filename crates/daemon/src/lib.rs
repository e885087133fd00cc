//! Process plumbing shared by every `oast` daemon (docs/design/code.md#crates).
//!
//! It provides a clock, named tasks, shutdown, secret values, configuration, logging, metrics and
//! a locked data directory.
//!
//! It depends only on `types` within the workspace, and makes no decisions about runs, images or
//! fleets.
//!
//! Start reading at [`task`], through which all concurrent work is spawned, then [`clock`].

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

pub mod build_info;
pub mod clock;
pub mod config;
#[cfg(target_os = "linux")]
pub mod credentials;
pub mod exit;
pub mod git;
pub mod health;
#[cfg(target_os = "linux")]
pub mod lock;
pub mod metrics;
pub mod panic;
pub mod process;
pub mod random;
pub mod retry;
pub mod secret;
#[cfg(target_os = "linux")]
pub mod shutdown;
pub mod staging;
pub mod task;
pub mod telemetry;
pub mod testing;
pub mod trace;
