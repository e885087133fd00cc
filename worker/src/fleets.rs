//! Everything that a worker does with fleets.
//!
//! [`batch`] replaces instances through a [`provider`], [`observe`] reports their state, and
//! [`command`] runs hooks and jobs. All three reach the daemons in instances through [`guest`], and
//! Windows instances through `run_command`.

pub mod batch;
pub mod command;
pub mod diagnosis;
pub mod fleet;
pub mod guest;
pub mod observe;
mod ownership;
pub mod probe;
pub mod provider;
mod run_command;
pub mod windows_status;
