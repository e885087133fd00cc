//! The farm's replicated state and the leader's decisions, as pure functions.
//!
//! [`state`] is the ledger and the commands that change it. [`schedule`] assigns tasks to workers,
//! [`rollout`] plans batches, [`monitor`] finds lasting failures, and [`status`] derives what users see.
//!
//! The crate has no clock, randomness or I/O. The time and observations are arguments, and
//! decisions are return values, so replicas agree and tests can replay them. Workers cannot depend
//! on it: what they share with members is in `oast_model`.
//!
//! Start reading at `apply` in [`state`].

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

pub mod autoscale;
mod backoff;
pub mod board;
pub mod delivery;
pub mod insights;
pub mod monitor;
mod packed;
pub mod retention;
pub mod rollout;
pub mod schedule;
pub mod state;
pub mod status;
pub mod table;
