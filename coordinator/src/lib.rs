//! A member of the farm: serves the API and, as leader, schedules tasks and drives rollouts.
//!
//! * [`api`], [`web`], [`git`] and [`webhook`] turn requests into commands for the ledger.
//! * [`state_machine`] plugs the ledger into the Raft group of the `replication` crate.
//! * [`leader`] compares the actual with the desired state and proposes the difference.
//! * [`operations`] covers snapshots, recovery and upgrades, and [`backup`] complete backups.
//!
//! The rules themselves are pure functions in `ledger`, and workers execute the tasks. Start with
//! `member/run.rs`, which wires a member together, then read [`leader`].

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

pub mod api;
pub mod archive;
mod audit;
pub mod backup;
mod cleanup_records;
pub mod config;
pub mod decoders;
pub mod export;
mod figures;
mod gauges;
pub mod git;
pub mod leader;
pub mod ledger_client;
pub mod member;
pub mod operations;
pub mod outbox;
mod peer_auth;
pub mod ports;
pub mod provenance;
mod retention;
pub mod secrets;
pub mod shared_folder;
pub mod state_machine;
pub mod status;
pub mod store;
pub mod store_place;
mod store_switch;
mod tokens;
pub mod web;
pub mod webhook;

pub use member::run::{RunError, run_until_shutdown};
