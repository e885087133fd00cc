//! The events of the simulation.

use std::sync::Arc;

use oast_ledger::state::CommandRequest;
use oast_model::ids::LeaseToken;
use oast_replication::consensus::change::{ChangeError, ChangeOutcome};
use oast_replication::consensus::replica::GossipMessage;
use oast_replication::consensus::roster::PeerHeader;
use raft::eraftpb::Message;

use crate::cloud::{Call, Refusal, Seen};
use crate::disk::Crash;
use crate::member::Waiter;
use crate::network::Place;
use crate::queue::Micros;
use crate::request::{Ask, Reply};
use crate::stream::{Packet, StreamId};

/// A simulation event.
#[derive(Debug)]
pub enum Event {
    /// A member's tick.
    Tick { member: u64, life: u32 },
    /// A member's disk has finished.
    Ready { member: u64, life: u32 },
    /// A leader must now send the commit index to its followers.
    Tell { member: u64, life: u32 },
    /// A leader's reconciler wakes from its pause.
    Office { member: u64, life: u32, wake: u64 },
    /// A member's background work has finished.
    Done { member: u64, life: u32, job: u64 },
    /// A reconciler decision is proposed late, or again by the current leader.
    Decision {
        reconciler: Option<(u64, u32)>,
        proposal: Box<(Waiter, CommandRequest)>,
    },
    /// A member dies.
    Die { member: u64, life: u32, how: Crash },
    /// A message between members.
    Peer {
        from: u64,
        life: u32,
        departs: Micros,
        letter: Arc<PeerHeader>,
        message: Box<Message>,
    },
    /// A gossip message between members, outside Raft.
    Note {
        letter: Arc<PeerHeader>,
        note: Box<GossipMessage>,
    },
    /// A member learns that a peer rejects its messages.
    Refused {
        member: u64,
        life: u32,
        why: &'static str,
    },
    /// The operator's next attempt is due.
    Operator { wake: u64 },
    /// The operator's call reaches a member.
    Change { member: u64, call: u64 },
    /// The operator receives a call's result.
    Changed {
        call: u64,
        result: Box<Result<ChangeOutcome, ChangeError>>,
    },
    /// A client request reaches a member.
    Ask { member: u64, ask: Box<Ask> },
    /// A response reaches a client.
    Reply {
        client: usize,
        call: u64,
        reply: Box<Reply>,
    },
    /// A client wakes up.
    Client { client: usize, wake: u64 },
    /// A packet arrives on a stream.
    Packet {
        stream: StreamId,
        up: bool,
        packet: Box<Packet>,
    },
    /// A blocked stream may resume.
    Pump { stream: StreamId },
    /// One end of a stream learns that it is broken.
    Broken {
        stream: StreamId,
        worker: Option<usize>,
        member: Option<(u64, u32)>,
    },
    /// A worker wakes up.
    WorkerWake {
        worker: usize,
        start: u32,
        wake: u64,
    },
    /// Work under a lease continues.
    Work {
        worker: usize,
        start: u32,
        token: LeaseToken,
    },
    /// A call reaches the cloud.
    CallArrives {
        worker: usize,
        start: u32,
        token: LeaseToken,
        place: usize,
        number: u64,
        call: Box<Call>,
    },
    /// The cloud's response reaches the caller.
    CallAnswered {
        worker: usize,
        start: u32,
        token: LeaseToken,
        place: usize,
        number: u64,
        answer: Box<Result<Seen, Refusal>>,
    },
    /// A fault is injected.
    Fault,
    /// A fault is repaired.
    FaultRepair(Box<FaultRepair>),
    /// Customers send a request to every instance.
    Visit,
    /// The next step of a backup and its restore is due.
    Restore,
    /// The healing phase starts.
    Heal,
    /// Check whether the world has converged.
    Check,
}

/// The numbers that identify an event in the trace.
pub fn trace_ids(event: &Event) -> (u64, u64) {
    match event {
        Event::Tick { member, .. } => (1, *member),
        Event::Ready { member, .. } => (2, *member),
        Event::Tell { member, .. } => (31, *member),
        Event::Office { member, wake, .. } => (3, member << 32 | wake),
        Event::Done { member, job, .. } => (4, member << 32 | job),
        Event::Die { member, .. } => (5, *member),
        Event::Peer {
            from,
            letter,
            message,
            ..
        } => (
            6,
            from << 48
                ^ letter.to << 40
                ^ message.term << 20
                ^ message.index
                ^ (message.commit << 8),
        ),
        Event::Ask { member, ask } => (8, member << 40 | ask.call),
        Event::Reply { client, call, .. } => (9, (*client as u64) << 40 | call),
        Event::Client { client, wake } => (10, (*client as u64) << 32 | wake),
        Event::Packet { stream, up, .. } => (12, stream << 1 | u64::from(*up)),
        Event::Pump { stream } => (13, *stream),
        Event::Broken { stream, .. } => (14, *stream),
        Event::WorkerWake { worker, wake, .. } => (15, (*worker as u64) << 32 | wake),
        Event::Work { worker, token, .. } => (16, (*worker as u64) << 48 ^ token.as_u64()),
        Event::CallArrives { number, token, .. } => (17, number << 24 ^ token.as_u64()),
        Event::CallAnswered { number, token, .. } => (18, number << 24 ^ token.as_u64()),
        Event::Fault => (19, 0),
        Event::Note { letter, note } => (25, letter.from << 48 ^ letter.to << 40 ^ note.wall_ms),
        Event::Refused { member, .. } => (26, *member),
        Event::Operator { wake } => (27, *wake),
        Event::Change { member, call } => (28, member << 40 | call),
        Event::Changed { call, result } => (29, call << 1 | u64::from(result.is_ok())),
        Event::Decision { reconciler, .. } => (30, reconciler.map_or(0, |(member, _)| member)),
        Event::FaultRepair(_) => (21, 0),
        Event::Heal => (22, 0),
        Event::Visit => (32, 0),
        Event::Restore => (33, 0),
        Event::Check => (23, 0),
    }
}

/// How a fault ends.
#[derive(Clone, Debug)]
pub enum FaultRepair {
    /// A member starts again.
    Start(u64),
    /// Links are restored, each in the given direction.
    Links(Vec<(Place, Place)>),
    /// A disk is fast again.
    Disk(u64),
    /// A disk has free space again.
    Space(u64),
    /// A worker starts again.
    Worker(usize),
    /// Not a repair: a worker that has just called the cloud dies, unless it has restarted since.
    EndWorker(usize, u32),
    /// Not a repair: a member stands for election.
    Stand(u64),
}
