//! Workers: who may join, which tasks each can take, and the leases under which they work.
//!
//! A task has at most one lease, and only a command ends it. Each attempt has a higher fencing token
//! than the one before. The index of ready tasks is derived from the tables and never stored.

pub(super) mod assignment;
pub(super) mod cleanup;
pub(super) mod cleanup_records;
pub(super) mod drained;
pub(super) mod index;
pub(super) mod join;
pub(super) mod lease;
pub(super) mod pool;
pub(super) mod removed;
mod requirements;
pub(super) mod reserved;
mod retries;
pub(super) mod sites;
pub(super) mod suspects;
