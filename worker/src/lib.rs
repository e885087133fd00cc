//! The worker: executes the tasks that the leader leases to it, and reports their results.
//!
//! * [`session`] holds the stream to the leader; [`runner`] runs one attempt per lease.
//! * [`source`] checks out a commit, [`bake`] builds the image, [`test`] boots and checks it.
//! * [`fleets`] replaces and observes instances, and runs hooks and jobs.
//!
//! A worker schedules nothing and holds no farm state, only caches. Namespaces, the Debian
//! bootstrap, disk formats and Azure are in other crates.
//!
//! Start with `dispatch.rs`, which routes each kind of task, then read [`runner`].

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

pub mod address;
pub mod bake;
mod callback;
pub mod check;
pub mod config;
mod credentials;
mod dispatch;
pub mod fleets;
mod gate_counter;
pub mod join;
pub mod lease;
pub mod locks;
mod metrics_guard;
pub mod outbox;
pub mod permits;
pub mod process;
pub mod publish;
pub mod remote_store;
pub mod renew;
pub mod runner;
pub mod secret_forms;
pub mod session;
pub mod shell;
pub mod source;
pub mod store_folder;
pub mod store_probe;
pub mod test;
pub mod vm;
pub mod windows;

pub use config::WorkerConfig;
pub use process::{AzureServices, FarmAccess, OpenAzure, WorkerError, run_until_shutdown};
