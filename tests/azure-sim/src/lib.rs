//! An Azure simulator: Resource Manager, Compute, disk upload, tokens and log ingestion.
//!
//! ```text
//! serve      sockets, http and https        (the only part with real time, tasks and I/O)
//!   |
//! dispatch   handle(elapsed real time, request) -> response
//!   |
//! resources  each type's rules
//!   |
//! world      one value with all state
//!   |- time, durations   virtual clock, recorded durations
//!   |- operations        running operations, which complete in virtual time
//!   |- throttle, faults, identity, access
//!   |- store, state      existing resources
//!   |- blob, logs, vault disk upload, log ingestion, secrets
//!   |- registry          container images
//!   `- contract          validates every response against the published types and statuses
//! ```
//!
//! The simulation depends only on its seed, the requests and the time passed in. A test can call it
//! without a socket and skip through twelve minutes of replication instantly. `README.md` lists the
//! modelled behaviours and which texts are from memory. Start reading at `dispatch.rs`.
//!
//! [`account`] is a storage account apart from that world, and [`azurite`] runs Microsoft's.

pub mod access;
pub mod account;
pub mod azurite;
mod control;
mod deployment;
pub mod dice;
mod discovery;
mod dispatch;
pub mod durations;
pub mod faults;
pub mod guest_disk;
pub mod kind;
mod leaks;
pub mod metadata;
pub mod operations;
pub mod rejections;
pub mod resources;
pub mod sample_disk;
pub mod serve;
pub mod services;
pub mod state;
pub mod store;
pub mod subscription;
mod template;
pub mod throttle;
pub mod time;
pub mod wire;
pub mod world;
