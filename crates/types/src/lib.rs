//! The basic types that every crate shares: time, units, names, identifiers, digests and text.
//!
//! They are apart from `model`, so that an edit of the model does not recompile the crates that
//! need only these. Like `model`, which re-exports them, this crate has no clock, randomness or I/O.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

pub mod artifact;
pub mod cluster;
pub mod debian_version;
pub mod digest;
pub mod hash_function;
pub mod ids;
pub mod names;
pub mod suggest;
pub mod terminal;
pub mod text;
pub mod time;
pub mod trace;
pub mod units;
pub mod vhd;
