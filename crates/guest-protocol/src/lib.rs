//! The contract between the farm and the guest daemon, `oast-guest`.
//!
//! A worker dials [`DAEMON_PORT`] and speaks TLS 1.3 ([`tls`]) with length-prefixed JSON frames
//! ([`frame`]). Each connection carries one request:
//!
//! ```text
//! worker                                  daemon
//!   WorkerHello { ticket, commitment }  ->
//!                                       <-  Hello { random }     or Refused
//!   WorkerReveal { random }             ->                       only after a commitment
//!                                       <-  Proof                only after a commitment
//!   GuestRequest                        ->
//!                                       <-  GuestReply ...       or Refused
//! ```
//!
//! A daemon lives as long as its image, so a worker meets daemons of every earlier release. New
//! fields therefore need a default, and a daemon refuses a request that it does not know.
//!
//! [`app`] and [`layout`] describe what a bake adds to an image. See
//! docs/design/instances.md#the-guest-daemon.

pub mod app;
mod bytes;
pub mod cause;
pub mod client;
mod durations;
mod error_kind;
pub mod frame;
mod identity;
mod keys;
pub mod layout;
mod message;
mod proof;
mod release;
pub mod severity;
mod status;
mod ticket;
pub mod tls;

pub use bytes::{WireBytes, random_bytes};
pub use durations::{DURATION_BOUNDS_MICROS, GuestDurations};
pub use error_kind::error_kind;
pub use identity::{InstanceIdentity, USER_DATA_PREFIX};
pub use keys::{GuestKeyPair, GuestPublicKey};
pub use message::{
    GuestCommand, GuestExec, GuestExecInput, GuestLogLine, GuestLogQuery, GuestRefusal,
    GuestRefusalKind, GuestReply, GuestRequest, GuestRun, GuestRunOutcome, GuestStream,
    GuestTerminal, WorkerHello,
};
pub use proof::{InstanceProof, ProofChallenge, SessionBinding, WorkerReveal};
pub use release::{
    GuestCheck, GuestFile, GuestMetricsEndpoint, GuestMode, GuestProbes, GuestRelease,
    GuestReleaseId, GuestTrafficCheck, GuestVariable,
};
pub use status::{
    GuestCounters, GuestExit, GuestService, GuestServiceState, GuestStatus, ProcessEnd,
};
pub use ticket::{GuestRight, GuestTicket, GuestTicketError};

/// The version of the messages. It grows when a request is added.
pub const PROTOCOL_VERSION: u32 = 1;

/// The daemon's TLS port. It is below 1024, so that an ordinary user cannot listen on it.
pub const DAEMON_PORT: u16 = 917;

/// The port on which the daemon answers `GET` [`HEALTH_PATH`] without TLS.
pub const HEALTH_PORT: u16 = 918;

/// Answers 200 while [`GuestStatus::healthy`] is set, and 503 otherwise.
pub const HEALTH_PATH: &str = "/healthz";

/// Like [`HEALTH_PATH`], but the release's [`GuestTrafficCheck`] must pass too.
pub const READY_PATH: &str = "/ready";
