//! The commands of `oast operator` that read a member's files or the ledger.

pub mod backup;
mod ownership;
pub mod private;
pub mod recover;
pub mod snapshot;
pub mod token;
