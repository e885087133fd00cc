//! Fleets: their instances, settings, secrets and commands, and the board.
//!
//! What instances do at the moment is only in the leader's memory, so those calls are forwarded. A
//! fleet's streams end when it moves to another team.

mod board;
mod commands;
pub(super) mod diagnosis;
mod events;
mod fleet_secrets;
mod fleet_streams;
mod reconcile;
mod restart;
pub(super) mod scaling;
pub(super) mod service;
mod stale_builds;
