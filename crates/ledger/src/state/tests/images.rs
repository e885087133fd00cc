//! Tests of the domain `images`.

mod ancestry;
mod based;
pub(super) mod expiry;
mod fast_copies;
pub(super) mod rescans;
pub(super) mod sharing;
