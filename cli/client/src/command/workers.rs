//! The commands that list and admit workers.

pub mod worker;
pub mod worker_token;
