//! The stream between a worker and a member. It is ordered in each direction, blocked by
//! partitions, and broken by crashes and unanswered keep-alives.

use std::collections::VecDeque;
use std::time::Duration;

use oast_model::digest::Digest;
use oast_model::fleet::{FleetWatch, ObservedFleet};
use oast_model::ids::LeaseToken;
use oast_model::names::{FleetName, WorkerName};
use oast_model::task::TaskAssignment;
use oast_proto::worker::v1 as wire;

use crate::queue::{Micros, SECOND};

/// Identifies a connection.
pub type StreamId = u64;

/// Time without progress after which keep-alives break a connection.
pub const KEEPALIVE: Micros = 6 * SECOND;

/// A message from a worker.
#[derive(Clone, Debug)]
pub enum Up {
    /// Its identity and the tokens that it holds.
    Hello {
        /// Its name.
        name: WorkerName,
        /// Its incarnation.
        incarnation: u64,
        /// Maximum concurrent tasks.
        slots: u32,
        /// Whether it reaches the cloud.
        provider: bool,
        /// Tokens of running work and of unacknowledged reports.
        held: Vec<LeaseToken>,
    },
    /// It is alive.
    Heartbeat {
        /// Sequence number within the session.
        number: u64,
        /// Cached layers.
        cached: Vec<Digest>,
        /// Leases that it acts on.
        held: Vec<LeaseToken>,
        /// How far it has carried out the leader's assignments.
        obeyed: u64,
    },
    /// A report for the log.
    Report(wire::Report),
    /// An observation of a fleet.
    Observation(FleetName, Box<ObservedFleet>),
}

/// A message from a member.
#[derive(Clone, Debug)]
pub enum Down {
    /// The session is open.
    Welcome {
        /// The leader's term.
        term: u64,
        /// Number of the last command applied there.
        applied: u64,
        /// Lease lifetime after the last heartbeat.
        ttl: Duration,
        /// Time between heartbeats.
        heartbeat: Duration,
    },
    /// Another member is the leader.
    Redirect(Option<u64>),
    /// Leases that started and ended.
    Assignments {
        /// The leader's term.
        term: u64,
        /// Number of the last command applied there.
        applied: u64,
        /// Work to start.
        begin: Vec<TaskAssignment>,
        /// Leases that have ended.
        ended: Vec<LeaseToken>,
    },
    /// A report was recorded or refused.
    Ack {
        /// The report's number.
        number: u64,
        /// The ledger rejected it.
        refused: bool,
    },
    /// Acknowledges a heartbeat.
    Alive(u64),
    /// The fleets to watch.
    Observe(Vec<FleetWatch>),
}

/// A packet on a stream.
#[derive(Clone, Debug)]
pub enum Packet {
    /// To the member.
    Up(Up),
    /// To the worker.
    Down(Down),
    /// The sender has ended the stream.
    Close,
}

/// One direction.
#[derive(Debug, Default)]
pub struct Pipe {
    /// The arrival time of the newest packet in flight, which later ones cannot overtake.
    pub last: Micros,
    /// Packets that wait for a partition to heal.
    pub held: VecDeque<Packet>,
    /// Since when they have been held.
    pub held_since: Micros,
}

/// A connection.
#[derive(Debug)]
pub struct Stream {
    /// The worker.
    pub worker: usize,
    /// The member.
    pub member: u64,
    /// From the worker.
    pub up: Pipe,
    /// From the member.
    pub down: Pipe,
    /// The worker reads no packets before this time.
    pub unread_until: Micros,
}
