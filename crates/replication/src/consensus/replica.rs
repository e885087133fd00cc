//! One member as a deterministic state machine: Raft, the replicated machine, and pending requests.
//!
//! All inputs are calls ([`RaftReplica::tick`], [`receive`](RaftReplica::receive),
//! [`propose`](RaftReplica::propose), ...). [`RaftReplica::turn`] then runs all pending rounds, and
//! [`RaftReplica::take_outputs`] returns the work for the caller, in order. There is no clock, thread,
//! channel or randomness in here, so a simulator can drive many replicas from one seed.
//!
//! The path of a command on the leader:
//!
//! ```text
//! propose -> entry (index, term) -> committed -> applied -> ReplicaOutput::Answered(Ok)
//!    |             |                    '- another entry committed at its index: NotLeader (not applied)
//!    |             '- leadership lost before it was seen committed:               Unknown
//!    '- refused: NotLeader, Overloaded, TooLarge (not applied)
//! ```
//!
//! Raft sends a snapshot *offer* to a member that is too far behind. The file is fetched externally
//! ([`ReplicaOutput::Fetch`]), and the offer is passed to Raft only once the file is verified and
//! loaded.
//!
//! Each kind of transition has its own file: `propose` (commands), `reads`, `group` (membership
//! changes), `gossip` (clocks and digests) and `snapshots`. `apply` holds Raft's callbacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::{Message, MessageType};

use super::core::RaftCore;
use super::counters::{RaftCounters, TimedOperation, add_to_counter};
use super::machine::StateMachine;
use super::options::RaftOptions;
use super::time::LedgerTime;
use crate::store::log::{LogPosition, LogStore};
use crate::store::state::{AppliedMark, StateRoot, StateStore};

mod apply;
mod gossip;
mod group;
mod propose;
mod reads;
mod snapshots;
mod types;

pub use apply::PreparedSnapshot;
use apply::{ApplyRound, ApplyState};
use gossip::{NOTE_TICKS, PeerClocks};
use group::MembershipChanges;
use propose::EntryWaiters;
use reads::PendingReads;
use snapshots::SnapshotState;
pub use types::{
    AppliedProposal, CallerTicket, ClockReading, GossipMessage, LeadershipStatus, ProposeError,
    RaftRole, ReplicaError, ReplicaOutput, ReplicaReadError, ReplicaStatus, SnapshotJob,
};

/// One member. See the module's documentation.
pub struct RaftReplica<M: StateMachine, L: LogStore, R: StateRoot> {
    core: RaftCore<L>,
    side: ApplyState<M, R>,
    reads: PendingReads,
    clock: LedgerTime,
    /// (leads, leader, term) as of the last check.
    seen: (bool, Option<u64>, u64),
    /// The last member that was known to lead.
    led_by: Option<u64>,
    ticks: u64,
    /// The latest clock reading.
    time: ClockReading,
    /// The tick at which each peer's last message arrived.
    heard: BTreeMap<u64, u64>,
    clocks: PeerClocks,
    changes: MembershipChanges,
    snapshot: SnapshotState,
    /// The address advertised to peers. If empty, the address recorded by the group is used.
    address: String,
    options: RaftOptions,
    counters: Arc<RaftCounters>,
}

impl<M: StateMachine, L: LogStore, R: StateRoot> std::fmt::Debug for RaftReplica<M, L, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftReplica")
            .field("core", &self.core)
            .finish_non_exhaustive()
    }
}

/// The state that [`super::open`] loaded from disk.
pub(crate) struct OpenedReplica<M, L: LogStore, R: StateRoot> {
    pub(crate) core: RaftCore<L>,
    pub(crate) machine: M,
    pub(crate) root: Arc<R>,
    pub(crate) state: R::Store,
    pub(crate) snapshot: Option<LogPosition>,
    /// The address advertised to peers.
    pub(crate) address: String,
    /// Distinguishes this process's read contexts from those before a restart.
    pub(crate) incarnation: u64,
}

impl<M, L: LogStore, R: StateRoot> std::fmt::Debug for OpenedReplica<M, L, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenedReplica")
            .field("core", &self.core)
            .finish_non_exhaustive()
    }
}

impl<M: StateMachine, L: LogStore, R: StateRoot> RaftReplica<M, L, R> {
    pub(crate) fn new(
        opened: OpenedReplica<M, L, R>,
        options: RaftOptions,
        counters: Arc<RaftCounters>,
    ) -> Self {
        let us = opened.core.meta().map_or(0, |meta| meta.identity.member);
        let begun_at = opened.snapshot.map_or(0, |position| position.index);
        RaftReplica {
            seen: (false, None, opened.core.term()),
            led_by: None,
            core: opened.core,
            side: ApplyState::new(
                opened.machine,
                opened.root,
                opened.state,
                (us, options.digest_entries),
                counters.clone(),
            ),
            reads: PendingReads::new(opened.incarnation, &options),
            clock: LedgerTime::default(),
            ticks: 0,
            time: ClockReading::default(),
            heard: BTreeMap::new(),
            clocks: PeerClocks::default(),
            changes: MembershipChanges::default(),
            address: opened.address,
            snapshot: SnapshotState {
                newest: opened.snapshot,
                begun_at,
                first: true,
                ..SnapshotState::default()
            },
            options,
            counters,
        }
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.core.tick();
        self.reads.tick(self.ticks, &mut self.side.outputs);
        let due: Vec<u64> = self
            .snapshot
            .offered
            .iter()
            .filter(|(_, at)| **at <= self.ticks)
            .map(|(peer, _)| *peer)
            .collect();
        for peer in due {
            self.snapshot.offered.remove(&peer);
            if self
                .core
                .peers()
                .iter()
                .any(|p| p.member == peer && p.snapshot)
            {
                self.core.report_snapshot_lost(peer);
            }
        }
        self.fill_history();
        self.tick_changes();
        self.tick_gossip();
    }

    /// Members that responded recently, including this one.
    fn responsive_members(&self) -> BTreeSet<u64> {
        let window = if self.core.leads() {
            2 * self.options.election_ticks as u64
        } else {
            3 * NOTE_TICKS
        };
        let last_heard = self.heard.iter();
        last_heard
            .filter(|(_, at)| **at + window >= self.ticks)
            .map(|(member, _)| *member)
            .chain([self.side.member(&self.core)])
            .collect()
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    /// [`ReplicaError::Core`] if this member lost what it acknowledged.
    pub fn receive(&mut self, message: Message) -> Result<(), ReplicaError> {
        add_to_counter(&self.counters.messages_received, 1);
        self.heard.insert(message.from, self.ticks);
        if message.get_msg_type() == MessageType::MsgSnapshot {
            self.handle_offer(message)
        } else {
            Ok(self.core.receive(message)?)
        }
    }

    /// Requests a notification once the view includes every command that any member acknowledged
    /// before this call.
    pub fn read(&mut self, ticket: CallerTicket) {
        self.reads
            .add_reader(ticket, self.ticks, &mut self.side.outputs);
    }

    /// Whether this member is the leader and has an uncommitted entry in flight.
    pub fn has_entry_in_flight(&self) -> bool {
        self.core.leads() && self.core.last_index() > self.core.commit()
    }

    /// Whether [`RaftReplica::broadcast_commit`] is due within [`RaftOptions::tell_after`].
    pub fn commit_unsent(&self) -> bool {
        self.core.commit_unsent()
    }

    /// Sends the commit index to followers, unless new entries already carried it.
    pub fn broadcast_commit(&mut self) {
        self.core.broadcast_commit();
    }

    /// Stands for election now.
    pub fn campaign(&mut self) {
        self.core.campaign();
    }

    /// Hands leadership over if we have it.
    pub fn transfer(&mut self, to: u64) {
        self.core.transfer(to);
    }

    /// Reports that the transport could not reach a peer.
    pub fn unreachable(&mut self, member: u64) {
        self.core.report_unreachable(member);
    }

    /// Stores stamps of other members.
    ///
    /// # Errors
    /// [`ReplicaError::Core`].
    pub fn learn_stamps(&mut self, stamps: &BTreeMap<u64, u64>) -> Result<(), ReplicaError> {
        let is_known = |meta: &crate::store::log::LogMeta| {
            stamps
                .keys()
                .all(|member| meta.known_stamps.contains_key(member))
        };
        if self.core.meta().is_some_and(is_known) {
            return Ok(());
        }
        Ok(self.core.update_meta(|meta| {
            for (member, stamp) in stamps {
                meta.known_stamps.entry(*member).or_insert(*stamp);
            }
        })?)
    }

    /// Runs all pending work. Messages are passed to `send` as soon as it is safe to send them,
    /// which for a leader is before it has persisted the entries.
    ///
    /// # Errors
    /// The member must stop.
    pub fn turn(&mut self, send: &mut dyn FnMut(Vec<Message>)) -> Result<(), ReplicaError> {
        let began = self.counters.start_timer();
        let mut rounds = 0;
        self.reads.flush(&mut self.core, self.ticks);
        while self.core.turn(&mut ApplyRound {
            side: &mut self.side,
            send: &mut *send,
        })? {
            rounds += 1;
            self.after_round()?;
            self.reads.flush(&mut self.core, self.ticks);
        }
        if rounds > 0 {
            self.counters.stop_timer(TimedOperation::Turn, began);
        }
        self.after_round()?;
        self.consider_snapshot();
        Ok(())
    }

    fn after_round(&mut self) -> Result<(), ReplicaError> {
        let side = &mut self.side;
        let served = self.reads.serve(
            std::mem::take(&mut side.read_states),
            side.mark.position.index,
            &mut side.outputs,
        );
        add_to_counter(&self.counters.reads_served, served);
        for peer in side.snapshots_sent.drain(..) {
            self.snapshot
                .offered
                .insert(peer, self.ticks + self.options.snapshot_retry_ticks);
        }
        if let Some(position) = side.installed.take() {
            add_to_counter(&self.counters.snapshots_installed, 1);
            self.snapshot.newest = Some(position);
            self.snapshot.begun_at = position.index;
            self.snapshot.kept = false;
            side.outputs.push(ReplicaOutput::StateReplaced);
            side.outputs.push(ReplicaOutput::MembersChanged);
        }
        self.confirm_changes();

        let side = &mut self.side;
        let now = (self.core.leads(), self.core.leader(), self.core.term());
        if now != self.seen {
            if now.0 && !self.seen.0 {
                add_to_counter(&self.counters.elections_won, 1);
            }
            if self.seen.0 && (!now.0 || now.2 != self.seen.2) {
                // Leader => Follower: other members may or may not commit the entries in flight.
                let lost = side.fail_pending();
                add_to_counter(&self.counters.proposals_unknown, lost);
                self.fail_pending_changes();
            }
            // A brief period without a leader is part of the same leader change.
            if now.1.is_some() && self.led_by != now.1 {
                add_to_counter(&self.counters.leader_changes, 1);
                self.led_by = now.1;
            }
            self.seen = now;
            self.side.outputs.push(ReplicaOutput::RoleChanged);
        }
        self.settle_changes()
    }

    /// Takes the pending outputs, in order.
    pub fn take_outputs(&mut self) -> Vec<ReplicaOutput<M>> {
        std::mem::take(&mut self.side.outputs)
    }

    /// An owned view of the current state.
    pub fn view(&self) -> M::View {
        self.side.machine.view()
    }

    /// Read access to the state machine.
    pub fn machine(&self) -> &M {
        &self.side.machine
    }

    /// How far the log has been applied.
    pub fn mark(&self) -> AppliedMark {
        self.side.mark
    }

    /// Read access to the state store.
    pub fn state(&self) -> &R::Store {
        &self.side.state
    }

    /// Read access to the log.
    pub fn log(&self) -> &L {
        self.core.log()
    }

    /// This member's role in the current term.
    pub fn role(&self) -> RaftRole {
        match self.core.role() {
            raft::StateRole::Leader if self.core.leads_with_full_state() => RaftRole::Leader,
            raft::StateRole::Leader => RaftRole::Elected,
            raft::StateRole::Follower => RaftRole::Follower,
            raft::StateRole::Candidate | raft::StateRole::PreCandidate => RaftRole::Candidate,
        }
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.core.term()
    }

    /// The known leader of the current term.
    pub fn leader(&self) -> Option<u64> {
        self.core.leader()
    }

    /// Term and leader as raft sees them, and our role.
    pub fn status(&self) -> ReplicaStatus {
        let meta = self.core.meta();
        ReplicaStatus {
            member: meta.map_or(0, |meta| meta.identity.member),
            cluster: meta
                .map(|meta| meta.identity.cluster.clone())
                .unwrap_or_default(),
            role: self.role(),
            leader: self.core.leader(),
            term: self.core.term(),
            commit: self.core.commit(),
            applied: self.side.mark.position.index,
            last: self.core.last_index(),
            first: self.core.log().first_index(),
            snapshot: self.snapshot.newest.map_or(0, |position| position.index),
            history_missing: self
                .side
                .state
                .gap()
                .map_or(0, |gap| gap.until.last - gap.after.last),
            voters: meta
                .map(|meta| meta.conf_state.voters.clone())
                .unwrap_or_default(),
            learners: meta
                .map(|meta| meta.conf_state.learners.clone())
                .unwrap_or_default(),
            outgoing: meta
                .map(|meta| meta.conf_state.voters_outgoing.clone())
                .unwrap_or_default(),
            members: meta
                .map(|meta| meta.members.known.clone())
                .unwrap_or_default(),
            changing: self.changing(),
            peers: self.core.peers(),
            answered: self.responsive_members().into_iter().collect(),
            clocks: self.clocks.fresh(self.ticks),
            skew_ms: self.skew(),
            barred: self.core.barred(),
            compared: self.side.digests.compared,
            stopped: None,
        }
    }
}
