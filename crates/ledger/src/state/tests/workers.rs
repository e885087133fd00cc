//! Tests of the domain `workers`.

mod cleanup;
mod outdated;
pub(super) mod pool;
mod retries;
pub(super) mod sites;
