//! The commands for teams, their secrets and notifications, and signing in.

pub mod login;
pub mod notify;
pub mod reorganize;
pub mod secret;
pub mod team;
pub mod whoami;
