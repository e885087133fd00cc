//! The farm as a whole: its keys, its store, its history and audit log, and what it still has to send.
//!
//! Audit records form a hash chain. A status or notification enters the outbox in the command that
//! causes it, so a change of leader loses none.

pub(super) mod audit;
pub(super) mod export;
pub(super) mod history;
pub(super) mod keyring;
pub(super) mod outbox;
pub(super) mod placement;
pub(super) mod restore;
pub(super) mod store;
