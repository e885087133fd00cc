//! A deterministic simulation of the farm, on one thread and from one seed. It has real members
//! (replica, ledger, reconciler), workers with the real outbox and lease logic, a cloud that
//! ignores fencing tokens, clients, and injected faults.
//!
//! ```text
//! seed -> plan -> world/: handles a queue of events in simulated time
//!           members   drive.rs, keeping.rs, reception.rs   on ../disk/ (loses, tears unsynced writes)
//!           workers   session.rs, work.rs   tasks, and calls to ../cloud.rs (delayed, duplicated)
//!           clients   client.rs             retries by request id
//!           faults    fault.rs              injected until healing; then all work must finish
//!      -> checks/     invariants, fed by an independent replay of the committed log (world/oracle.rs)
//! ```
//!
//! The same seed gives the same trace in another process. Bugs are planted at the seams ([`bugs`])
//! to prove that the checkers detect them. Start reading at `world.rs`, then `checks.rs`.

pub mod bugs;
pub mod checks;
pub mod cloud;
pub mod coverage;
pub mod disk;
pub mod event;
pub mod load;
pub mod machine;
pub mod member;
pub mod network;
pub mod plan;
pub mod queue;
pub mod recipe;
pub mod remote;
pub mod request;
pub mod rng;
mod seed;
pub mod seed_files;
pub mod stream;
pub mod trace;
pub mod worker;
pub mod world;

pub use seed::{Report, record_panics, run};
