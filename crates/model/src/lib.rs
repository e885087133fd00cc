//! The farm's data model and decision logic, as pure functions.
//!
//! [`ledger`] is the replicated state and the commands that change it. [`schedule`] assigns tasks
//! to workers, [`rollout`] plans batches, and [`principal`] authorizes requests. [`pipeline`] and
//! [`resource`] parse and validate the files that users write.
//!
//! The crate has no clock, randomness or I/O. The time and observations are arguments, and
//! decisions are return values, so replicas agree and tests can replay them.
//!
//! Start reading at `apply` in [`ledger`].

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

pub mod admission;
pub mod artifact;
pub mod autoscale;
pub mod azure;
pub mod bake;
pub mod board;
pub mod budget;
pub mod class;
pub mod cleanup;
pub mod codec;
pub mod container;
pub mod delivery;
pub mod document;
pub mod excerpt;
pub mod feature;
pub mod fleet;
mod format;
pub mod gates;
pub mod insights;
pub mod keystrokes;
pub mod ledger;
pub mod meter;
mod packed;
pub mod pipeline;
pub mod principal;
pub mod priority;
pub mod reason;
pub mod release;
pub mod resource;
pub mod retention;
pub mod rollout;
pub mod schedule;
pub mod shared;
pub mod site;
pub mod status;
pub mod table;
pub mod task;
pub mod wording;

pub use oast_types::{digest, ids, names, terminal, time, trace, units};
