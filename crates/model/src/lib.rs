//! The data that members, workers and clients share, and the pure functions on it.
//!
//! [`pipeline`] and [`resource`] parse and validate the files that users write. [`task`] is what a
//! worker is told and reports, [`gates`] judges measurements, and [`principal`] authorizes requests.
//!
//! The crate has no clock, randomness or I/O. The time and observations are arguments, and
//! decisions are return values, so replicas agree and tests can replay them.
//!
//! Start reading at [`pipeline`].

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
pub mod audit;
pub mod azure;
pub mod bake;
pub mod budget;
pub mod class;
pub mod cleanup;
pub mod codec;
pub mod commits;
pub mod container;
pub mod document;
pub mod excerpt;
pub mod export;
pub mod feature;
pub mod fleet;
mod format;
pub mod gates;
pub mod keystrokes;
pub mod meter;
mod packed;
pub mod pipeline;
pub mod principal;
pub mod priority;
pub mod reason;
pub mod release;
pub mod resource;
pub mod shared;
pub mod site;
pub mod source;
pub mod task;
pub mod windows;

pub use oast_types::{cluster, digest, ids, names, terminal, time, trace, units, vhd};
