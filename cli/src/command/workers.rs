//! The command that makes this host a worker.

pub mod join;
