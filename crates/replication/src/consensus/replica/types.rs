//! A replica's input and output types.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::consensus::change::{ChangeError, ChangeOutcome};
use crate::consensus::core::{CoreError, PeerProgress};
use crate::consensus::entry::EntryDecodeError;
use crate::consensus::machine::{StateLoadError, StateMachine, UndecodableCommand};
use crate::store::log::LogPosition;
use crate::store::members::MemberRecord;
use crate::store::snapshot::{SnapshotHeader, SnapshotOffer};
use crate::store::state::{HistoryGap, StateError, StateSyncer};

/// Identifies a waiting caller.
pub type CallerTicket = u64;

/// A command that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedProposal<A> {
    /// The entry's log position.
    pub position: LogPosition,
    /// The command's position in the entry.
    pub ordinal: u32,
    /// The state machine's result.
    pub answer: A,
}

/// A command that was not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not applied. Retry on the leader.
    #[error("this member is not the leader{}", leader_hint(*leader))]
    NotLeader {
        /// The known leader, if any.
        leader: Option<u64>,
    },
    /// The command may or may not have been applied; only a request id can determine which.
    #[error("leadership was lost before the outcome was known; retry with the same request ID")]
    Unknown,
    /// Not applied; try later.
    #[error("too many commands are waiting for a quorum; try again later")]
    Overloaded,
    /// Not applied.
    #[error("the command is {bytes} bytes, but the limit is {limit}")]
    TooLarge {
        /// Encoded size.
        bytes: usize,
        /// Limit.
        limit: usize,
    },
    /// Not applied; the leader is low on disk space.
    #[error("the leader's disk is almost full; writes are rejected until space is freed")]
    NoSpace,
    /// This member is shutting down. Unless the command was rejected immediately, the outcome is
    /// unknown.
    #[error("this member is stopping")]
    Stopped,
}

fn leader_hint(leader: Option<u64>) -> String {
    leader.map_or_else(
        || ", and no leader is known".to_owned(),
        |id| format!("; the leader is member {id}"),
    )
}

/// A read that cannot be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaReadError {
    /// No quorum responded in time.
    #[error("no leader with a quorum responded in time; try again, or accept a stale read")]
    Unavailable,
    /// Too many reads are waiting.
    #[error("too many reads are waiting for the leader; try again later")]
    Overloaded,
    /// This member is shutting down.
    #[error("this member is stopping")]
    Stopped,
}

/// A fatal error; the member must stop.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// Raft or the log.
    #[error(transparent)]
    Core(#[from] CoreError),
    /// The materialised state.
    #[error(
        "cannot write the state; nothing is lost, because it is rebuilt from the log. Check the \
         disk and free some space, then start the member again"
    )]
    State(#[source] StateError),
    /// An entry cannot be decoded.
    #[error(transparent)]
    Envelope(EntryDecodeError),
    /// A command cannot be decoded.
    #[error("cannot apply log entry {index}")]
    Command {
        /// Log index.
        index: u64,
        /// Cause.
        #[source]
        source: UndecodableCommand,
    },
    /// A received snapshot cannot be loaded.
    #[error("cannot load a received snapshot")]
    Load(#[source] StateLoadError),
    /// This member was removed from the cluster.
    #[error(
        "cannot continue as member {member}: it was removed from the group. Its data directory is no longer usable, so \
         erase it. To rejoin, add the address again with `oast operator raft \
         add-learner` and start with `join`"
    )]
    Removed {
        /// Our id.
        member: u64,
    },
    /// The local state differs from the quorum's.
    #[error(
        "cannot continue as member {member}: its state after entry {index} differs from that of \
         the majority (digest {ours}, theirs {theirs}). Keep a copy of the data directory for \
         diagnosis; then remove this member and add it again under a new ID"
    )]
    Diverged {
        /// Our id.
        member: u64,
        /// Log index.
        index: u64,
        /// Our digest.
        ours: String,
        /// The digest of most voters.
        theirs: String,
    },
    /// raft-rs produced a snapshot that was not prepared.
    #[error("cannot install the snapshot at {index}: it was never fetched")]
    NotPrepared {
        /// Log index.
        index: u64,
    },
}

/// Time as the driver reads it.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockReading {
    /// Wall-clock time in milliseconds since the epoch; may jump.
    pub wall_ms: u64,
    /// Monotonic time since an arbitrary origin.
    pub monotonic: Duration,
}

/// Everything needed to write a snapshot file on another thread.
pub struct SnapshotJob<V> {
    /// The file's header.
    pub header: SnapshotHeader,
    /// The state to write.
    pub view: V,
    /// To be called after the file is verified, before the log may be compacted.
    pub sync: StateSyncer,
}

impl<V> std::fmt::Debug for SnapshotJob<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotJob")
            .field("header", &self.header)
            .finish_non_exhaustive()
    }
}

/// Work that the driver must perform.
#[derive(Debug)]
pub enum ReplicaOutput<M: StateMachine> {
    /// Send the result to the proposer.
    Answered(
        CallerTicket,
        Result<AppliedProposal<M::Answer>, ProposeError>,
    ),
    /// Notify the reader that the view is now at least as new as its request.
    ReadReady(CallerTicket, Result<u64, ReplicaReadError>),
    /// Write a snapshot file, then call
    /// [`RaftReplica::snapshot_made`](super::RaftReplica::snapshot_made).
    TakeSnapshot(Box<SnapshotJob<M::View>>),
    /// Fetch this file from the peer, prepare it, then call
    /// [`RaftReplica::fetched`](super::RaftReplica::fetched).
    Fetch {
        /// The member that offered it.
        from: u64,
        /// What to fetch.
        offer: SnapshotOffer,
        /// Name for the state directory.
        state_dir: String,
    },
    /// Fetch history from a peer, then call
    /// [`RaftReplica::history_fetched`](super::RaftReplica::history_fetched).
    FetchHistory {
        /// The peer to fetch from.
        from: u64,
        /// The missing range.
        gap: HistoryGap,
    },
    /// Respond to a membership change request.
    Changed(CallerTicket, Result<ChangeOutcome, ChangeError>),
    /// Send our clock and digest to a member. The message may be lost.
    Note {
        /// The recipient.
        to: u64,
        /// The message.
        note: GossipMessage,
    },
    /// Members were added or removed, or their addresses changed; see [`ReplicaStatus::members`].
    MembersChanged,
    /// The leader or the term changed.
    RoleChanged,
    /// The history reader was replaced.
    StateReplaced,
}

/// A member's status and its view of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// Our raft id.
    pub member: u64,
    /// Farm.
    pub cluster: String,
    /// This member's role.
    pub role: RaftRole,
    /// The known leader, if any.
    pub leader: Option<u64>,
    /// Current term.
    pub term: u64,
    /// Commit index.
    pub commit: u64,
    /// Applied index.
    pub applied: u64,
    /// Last index.
    pub last: u64,
    /// First index still in the log.
    pub first: u64,
    /// Index of the newest snapshot file, 0 for none.
    pub snapshot: u64,
    /// Missing history records.
    pub history_missing: u64,
    /// Voting members.
    pub voters: Vec<u64>,
    /// Non-voting members.
    pub learners: Vec<u64>,
    /// The outgoing voters during a joint configuration change.
    pub outgoing: Vec<u64>,
    /// Member records, by id.
    pub members: BTreeMap<u64, MemberRecord>,
    /// A membership change is in progress.
    pub changing: bool,
    /// Peers, on the leader.
    pub peers: Vec<PeerProgress>,
    /// Members that responded recently, including this one.
    pub answered: Vec<u64>,
    /// Recently measured offsets of peers' clocks from ours, in milliseconds.
    pub clocks: BTreeMap<u64, i64>,
    /// Our clock minus that of most voters in milliseconds, if known.
    pub skew_ms: Option<i64>,
    /// Clock skew prevents this member from leading.
    pub barred: bool,
    /// The last entry after which the members' states were compared and ours matched.
    pub compared: u64,
    /// Why this member stopped, once it has.
    pub stopped: Option<String>,
}

impl ReplicaStatus {
    /// The rarely changing part of the status.
    #[must_use]
    pub fn leadership(&self) -> LeadershipStatus {
        LeadershipStatus {
            role: self.role,
            leader: self.leader,
            term: self.term,
            stopped: self.stopped.is_some(),
        }
    }
}

/// Leadership state, for subscribers that do not need an update per entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeadershipStatus {
    /// This member's role.
    pub role: RaftRole,
    /// The known leader, if any.
    pub leader: Option<u64>,
    /// Current term.
    pub term: u64,
    /// This member has stopped.
    pub stopped: bool,
}

/// A member's role in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RaftRole {
    /// Follows a leader or waits for one.
    #[default]
    Follower,
    /// Campaigns for votes.
    Candidate,
    /// Leads, but has not yet applied all entries of earlier terms, so it must not make decisions.
    Elected,
    /// Leads with the full state.
    Leader,
}

/// Gossip that members exchange outside Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GossipMessage {
    /// The sender's wall clock when it wrote this, in milliseconds since the epoch.
    pub wall_ms: u64,
    /// The receiver's wall clock in the last gossip message that the sender received; 0 if none.
    pub echo_ms: u64,
    /// The sender's wall clock when it received that message.
    pub echo_received_ms: u64,
    /// The sender's newest digest and the entry after which it was taken.
    pub digest: Option<(u64, [u8; 32])>,
}
