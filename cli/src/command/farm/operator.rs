//! The commands of `oast operator` that use a member's host, its files or the ledger.

pub mod backup;
pub mod install;
mod ownership;
pub mod private;
pub mod recover;
pub mod snapshot;
pub mod token;
