//! Tests of the domain `workers`.

mod cleanup;
mod outdated;
pub(super) mod pool;
pub(super) mod sites;
