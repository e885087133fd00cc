//! The host commands, in the same domains as the client's commands.

mod azure_input;
pub mod farm;
pub mod fleets;
pub mod workers;
