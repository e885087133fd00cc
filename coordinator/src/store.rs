//! What members do with the artifact store: serve it to far workers, check it, and migrate it.
//!
//! Every use of a shared folder goes through [`crate::shared_folder`].

pub(super) mod artifacts;
pub mod check;
pub(super) mod expected_logs;
pub(super) mod log_relay;
pub mod migration;
pub(super) mod revoked;
