//! The replicated core of the coordinator: one Raft group that orders every command.
//!
//! ```text
//! ReplicaHandle --events--> driver (one thread) --owns--> RaftReplica --owns--> RaftCore (raft-rs)
//!                              |                             |                  LogStore
//! PeerTransport <--sends-------+              decides; never waits and          StateMachine
//!                                             reads no clock                    StateStore
//! ```
//!
//! * [`machine`]: the replicated state machine trait, implemented by the ledger and by a test
//!   machine.
//! * [`core`]: a safe wrapper around raft-rs that fixes the order of persist, send, apply and
//!   acknowledge.
//! * [`replica`]: core, machine and stores as one deterministic state machine that a simulator can
//!   drive. Time, ticks, messages and background results are calls; all requested work is returned
//!   as [`replica::ReplicaOutput`].
//! * [`driver`]: the thread that runs a replica in production. Other code reaches it through
//!   [`handle::ReplicaHandle`].
//! * [`open`]: opens a replica from disk and repairs what it can.
//! * [`transport`]: carries messages and files between members; [`roster`] rejects unknown peers.
//!
//! A member stops ([`halt`]) if it cannot write or reads inconsistent data. Its peers continue
//! without it, whereas guessing could make replicas diverge.

pub mod change;
pub mod core;
pub mod counters;
pub mod driver;
pub mod entry;
pub mod halt;
pub mod handle;
mod logger;
pub mod machine;
pub mod open;
pub mod options;
pub mod replica;
pub mod roster;
mod storage;
pub mod time;
pub mod transport;

/// An error and its causes in one line.
pub fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    oast_daemon::telemetry::error_chain(error).to_string()
}

#[cfg(test)]
mod tests;
