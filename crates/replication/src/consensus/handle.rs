//! The handle through which the coordinator uses its local Raft member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};

use arc_swap::ArcSwap;
use oast_daemon::build_info::BuildInfo;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{mpsc, oneshot, watch};

use super::change::{ChangeError, ChangeOutcome, MembershipChange};
use super::counters::{RaftCounters, add_to_counter};
use super::machine::{EncodedCommand, StateMachine};
use super::replica::{
    AppliedProposal, GossipMessage, LeadershipStatus, ProposeError, RaftRole, ReplicaReadError,
    ReplicaStatus,
};
use super::roster::{PeerHeader, PeerRejection, PeerRoster};
use crate::store::snapshot::{SnapshotError, SnapshotOffer, SnapshotStore};
use crate::store::space::{SpaceGauge, SpaceLevel};
use crate::store::state::{AppliedMark, HistoryReader, HistoryTail, StateError};

/// The state after an applied entry. A command's effects are visible in the published view by the
/// time it is acknowledged.
#[derive(Debug)]
pub struct PublishedState<V> {
    /// The state.
    pub view: V,
    /// How far the log has been applied.
    pub mark: AppliedMark,
    /// The end of the history that corresponds to this state.
    pub history: HistoryTail,
}

pub(crate) type ProposeReply<M> =
    oneshot::Sender<Result<AppliedProposal<<M as StateMachine>::Answer>, ProposeError>>;

/// The result of one command in a batch, tagged with the caller's number.
pub type BatchedOutcome<M> = (
    u64,
    Result<AppliedProposal<<M as StateMachine>::Answer>, ProposeError>,
);

/// A batch of proposals. Each gets an outcome, even if the batch is dropped.
pub(crate) struct ProposalBatch<M: StateMachine> {
    commands: Vec<(u64, EncodedCommand)>,
    reply: mpsc::Sender<BatchedOutcome<M>>,
}

impl<M: StateMachine> ProposalBatch<M> {
    pub(crate) fn take(
        &mut self,
    ) -> (Vec<(u64, EncodedCommand)>, &mpsc::Sender<BatchedOutcome<M>>) {
        (std::mem::take(&mut self.commands), &self.reply)
    }

    fn refuse(&mut self, error: ProposeError) {
        for (number, _) in self.commands.drain(..) {
            // Ignore the error if the caller is gone.
            let _ = self.reply.try_send((number, Err(error)));
        }
    }
}

impl<M: StateMachine> Drop for ProposalBatch<M> {
    fn drop(&mut self) {
        self.refuse(ProposeError::Stopped);
    }
}

/// Everything the driver's thread reacts to.
pub(crate) enum DriverEvent<M: StateMachine> {
    ProposeMany(ProposalBatch<M>),
    Propose {
        command: EncodedCommand,
        reply: ProposeReply<M>,
    },
    Read {
        reply: oneshot::Sender<Result<u64, ReplicaReadError>>,
    },
    Receive(Vec<Message>),
    LearnStamps(BTreeMap<u64, u64>),
    Unreachable(u64),
    Campaign,
    Transfer(u64),
    Change {
        request_id: String,
        change: MembershipChange,
        reply: oneshot::Sender<Result<ChangeOutcome, ChangeError>>,
    },
    /// A peer announced details that the membership does not have yet.
    Introduce {
        member: u64,
        stamp: u64,
        address: String,
    },
    Hear {
        from: u64,
        note: GossipMessage,
    },
    /// Background work has finished; its result is in the driver's inbox.
    Wake,
    /// Halts the member for the given reason.
    Halt(String),
    Stop,
}

/// What the driver's thread and the handles share.
pub(crate) struct HandleState<M: StateMachine> {
    pub(crate) queue: SyncSender<DriverEvent<M>>,
    pub(crate) roster: PeerRoster,
    pub(crate) published: ArcSwap<PublishedState<M::View>>,
    pub(crate) applied: watch::Sender<u64>,
    pub(crate) status: watch::Sender<ReplicaStatus>,
    pub(crate) leadership: watch::Sender<LeadershipStatus>,
    pub(crate) snapshot_store: SnapshotStore,
    pub(crate) history: ArcSwap<HistoryHolder>,
    pub(crate) counters: Arc<RaftCounters>,
}

/// Whether accepting this message would use disk space.
fn uses_disk_space(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgAppend => !message.get_entries().is_empty(),
        MessageType::MsgSnapshot => true,
        _ => false,
    }
}

/// A sized wrapper for a reader, as [`ArcSwap`] requires.
pub(crate) struct HistoryHolder(pub(crate) Arc<dyn HistoryReader>);

/// Size of a snapshot chunk sent to a peer, in bytes.
pub const PIECE_BYTES: usize = 1 << 20;
/// Bytes of history per response to a peer.
pub const HISTORY_BYTES: usize = 1 << 20;

/// Why a batch of messages was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// The sender is refused.
    #[error(transparent)]
    Stranger(PeerRejection),
    /// The driver has stopped; the sender must reconnect to its successor.
    #[error("cannot accept a batch: this member is stopping")]
    Stopped,
}

/// Why a peer's request for a file failed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The peer is refused.
    #[error(transparent)]
    Stranger(PeerRejection),
    /// The data is no longer available on this member.
    #[error("cannot serve a snapshot: it is no longer available")]
    Gone,
    /// The file cannot be read.
    #[error("cannot serve a snapshot")]
    Snapshot(#[source] SnapshotError),
    /// The history cannot be read.
    #[error("cannot serve history")]
    State(#[source] StateError),
}

/// A member of the group. Cheap to clone; usable from any thread.
pub struct ReplicaHandle<M: StateMachine> {
    shared: Arc<HandleState<M>>,
}

impl<M: StateMachine> Clone for ReplicaHandle<M> {
    fn clone(&self) -> Self {
        ReplicaHandle {
            shared: self.shared.clone(),
        }
    }
}

impl<M: StateMachine> std::fmt::Debug for ReplicaHandle<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicaHandle")
            .field("member", &self.member())
            .finish_non_exhaustive()
    }
}

impl<M: StateMachine> ReplicaHandle<M> {
    pub(crate) fn new(shared: Arc<HandleState<M>>) -> Self {
        ReplicaHandle { shared }
    }

    /// Our raft id.
    #[must_use]
    pub fn member(&self) -> u64 {
        self.shared.roster.identity().member
    }

    /// Proposes a command and waits until it is applied here.
    ///
    /// Dropping the future discards the result but does not cancel the command.
    ///
    /// # Errors
    /// [`ProposeError`]. Only after [`ProposeError::Unknown`] and [`ProposeError::Stopped`] is it
    /// unknown whether the command was applied.
    pub async fn propose(
        &self,
        command: &M::Command,
    ) -> Result<AppliedProposal<M::Answer>, ProposeError> {
        self.propose_encoded(M::encode(command)).await
    }

    /// [`ReplicaHandle::propose`] for an already encoded command. [`StateMachine::decode`] must
    /// accept it: an undecodable command stops every member.
    pub async fn propose_encoded(
        &self,
        command: EncodedCommand,
    ) -> Result<AppliedProposal<M::Answer>, ProposeError> {
        if self.shared.roster.space() != SpaceLevel::Room {
            add_to_counter(&self.shared.counters.proposals_refused, 1);
            return Err(ProposeError::NoSpace);
        }
        let (reply, answer) = oneshot::channel();
        let event = DriverEvent::Propose { command, reply };
        match self.shared.queue.try_send(event) {
            Ok(()) => answer.await.unwrap_or(Err(ProposeError::Stopped)),
            Err(TrySendError::Full(_)) => {
                add_to_counter(&self.shared.counters.proposals_overloaded, 1);
                Err(ProposeError::Overloaded)
            }
            Err(TrySendError::Disconnected(_)) => Err(ProposeError::Stopped),
        }
    }

    /// Proposes many commands as one event, so that they share log entries and fsyncs. Each outcome
    /// is sent to `outcomes` with the command's number, in order of completion. This never blocks:
    /// `outcomes` must have capacity for every command in flight, and outcomes that do not fit are
    /// dropped.
    ///
    /// [`StateMachine::decode`] must accept every command: an undecodable command stops every
    /// member.
    pub fn propose_many(
        &self,
        commands: Vec<(u64, EncodedCommand)>,
        outcomes: &mpsc::Sender<BatchedOutcome<M>>,
    ) {
        let mut many = ProposalBatch {
            commands,
            reply: outcomes.clone(),
        };
        if self.shared.roster.space() != SpaceLevel::Room {
            let refused = many.commands.len() as u64;
            add_to_counter(&self.shared.counters.proposals_refused, refused);
            many.refuse(ProposeError::NoSpace);
            return;
        }
        // On any other error the batch is dropped, which notifies each proposer.
        if let Err(TrySendError::Full(DriverEvent::ProposeMany(mut many))) =
            self.shared.queue.try_send(DriverEvent::ProposeMany(many))
        {
            let refused = many.commands.len() as u64;
            add_to_counter(&self.shared.counters.proposals_overloaded, refused);
            many.refuse(ProposeError::Overloaded);
        }
    }

    /// Waits until [`ReplicaHandle::view`] shows at least everything that was acknowledged anywhere
    /// before the call. Works on every member.
    ///
    /// # Errors
    /// [`ReplicaReadError`].
    pub async fn read_barrier(&self) -> Result<u64, ReplicaReadError> {
        let (reply, answer) = oneshot::channel();
        match self.shared.queue.try_send(DriverEvent::Read { reply }) {
            Ok(()) => answer.await.unwrap_or(Err(ReplicaReadError::Stopped)),
            Err(TrySendError::Full(_)) => Err(ReplicaReadError::Overloaded),
            Err(TrySendError::Disconnected(_)) => Err(ReplicaReadError::Stopped),
        }
    }

    /// The latest local state, which is stale by as much as this member lags.
    #[must_use]
    pub fn view(&self) -> Arc<PublishedState<M::View>> {
        self.shared.published.load_full()
    }

    /// Watches the applied index, which changes whenever [`ReplicaHandle::view`] does.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    /// The current leadership. Changes much less often than [`ReplicaHandle::status`].
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<LeadershipStatus> {
        self.shared.leadership.subscribe()
    }

    /// Watches this member's status and its view of the group.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<ReplicaStatus> {
        self.shared.status.subscribe()
    }

    /// The term in which this member leads with the full state, if it does.
    #[must_use]
    pub fn leading(&self) -> Option<u64> {
        let now = *self.shared.leadership.borrow();
        (now.role == RaftRole::Leader).then_some(now.term)
    }

    /// The peer header for an outgoing request.
    #[must_use]
    pub fn peer_header(&self, to: u64) -> PeerHeader {
        self.shared.roster.peer_header(to)
    }

    /// The highest cluster version that each member has reported to support.
    #[must_use]
    pub fn supported_versions(&self) -> BTreeMap<u64, u32> {
        self.shared.roster.supported()
    }

    /// The version and commit that a member last reported.
    #[must_use]
    pub fn build_of(&self, member: u64) -> BuildInfo {
        self.shared.roster.build_of(member)
    }

    /// Whether this peer last reported enough free disk space.
    #[must_use]
    pub fn has_room(&self, member: u64) -> bool {
        self.shared.roster.has_room(member)
    }

    /// The state of its shared store that a member last reported; 0 if unknown.
    #[must_use]
    pub fn store_state_of(&self, member: u64) -> u32 {
        self.shared.roster.store_state_of(member)
    }

    /// Tells the other members the state of this member's shared store. Raft only carries it.
    pub fn set_store_state(&self, state: u32) {
        self.shared.roster.set_store_state(state);
    }

    /// This member's free space level.
    #[must_use]
    pub fn space(&self) -> SpaceLevel {
        self.shared.roster.space()
    }

    /// Sets the disk space gauge that decides whether writes are accepted.
    pub fn watch_space(&self, gauge: SpaceGauge) {
        self.shared.roster.watch_space(gauge);
    }

    /// Halts this member permanently for `reason`.
    pub fn halt(&self, reason: String) {
        self.send_event(DriverEvent::Halt(reason));
    }

    /// Counters.
    #[must_use]
    pub fn counters(&self) -> Arc<RaftCounters> {
        self.shared.counters.clone()
    }

    /// The history on this member.
    #[must_use]
    pub fn history(&self) -> Arc<dyn HistoryReader> {
        self.shared.history.load().0.clone()
    }

    /// Stands for election now. Best effort.
    pub fn campaign(&self) {
        self.send_event(DriverEvent::Campaign);
    }

    /// Hands leadership to another member if we have it. Best effort; watch [`ReplicaHandle::status`].
    pub fn transfer_leadership(&self, to: u64) {
        self.send_event(DriverEvent::Transfer(to));
    }

    /// Changes the membership if this member is the leader, and returns once the change has taken
    /// effect. Idempotent per `request_id`.
    ///
    /// # Errors
    /// [`ChangeError`]. Only after [`ChangeError::Unknown`] and [`ChangeError::Stopped`] is it
    /// unknown whether the change takes effect.
    pub async fn change(
        &self,
        request_id: &str,
        change: MembershipChange,
    ) -> Result<ChangeOutcome, ChangeError> {
        let (reply, answer) = oneshot::channel();
        let event = DriverEvent::Change {
            request_id: request_id.to_owned(),
            change,
            reply,
        };
        match self.shared.queue.try_send(event) {
            Ok(()) => answer.await.unwrap_or(Err(ChangeError::Stopped)),
            Err(TrySendError::Full(_)) => Err(ChangeError::Overloaded),
            Err(TrySendError::Disconnected(_)) => Err(ChangeError::Stopped),
        }
    }

    /// The farm that this member belongs to.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.shared.roster.identity().cluster
    }

    /// Handles a peer's gossip message.
    ///
    /// # Errors
    /// [`PeerRejection`].
    pub fn receive_gossip(
        &self,
        letter: &PeerHeader,
        note: GossipMessage,
    ) -> Result<(), PeerRejection> {
        self.admit(letter)?;
        let from = letter.from;
        self.send_event(DriverEvent::Hear { from, note });
        Ok(())
    }

    /// Handles a peer's rejection of this member, given its [`PeerRejection::code`].
    pub fn handle_rejection(&self, by: u64, code: &str) {
        let member = self.member();
        let reason = match code {
            "removed" => super::replica::ReplicaError::Removed { member }.to_string(),
            "remade" => PeerRejection::WeAreRemade { ours: member }.to_string(),
            _ => return,
        };
        tracing::error!(by, reason, "A peer no longer accepts this member.");
        self.send_event(DriverEvent::Halt(reason));
    }

    /// Receives a batch from the network. Messages that do not fit in the queue are dropped.
    ///
    /// # Errors
    /// [`ReceiveError`]; the caller must close the connection with this error.
    pub fn receive(&self, letter: &PeerHeader, messages: Vec<Message>) -> Result<(), ReceiveError> {
        self.admit(letter).map_err(ReceiveError::Stranger)?;
        // With a full disk, stop replicating. Peers see this as a lossy connection.
        let full = self.shared.roster.space() == SpaceLevel::Full;
        let messages: Vec<Message> = messages
            .into_iter()
            .filter(|message| message.from == letter.from)
            .filter(|message| !(full && uses_disk_space(message)))
            .collect();
        let count_of = messages.len() as u64;
        match self.shared.queue.try_send(DriverEvent::Receive(messages)) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(_)) => {
                add_to_counter(&self.shared.counters.messages_dropped, count_of);
                Ok(())
            }
            Err(TrySendError::Disconnected(_)) => Err(ReceiveError::Stopped),
        }
    }

    /// Validates the sender and records what the header says about other members.
    pub(crate) fn admit(&self, letter: &PeerHeader) -> Result<(), PeerRejection> {
        match self.shared.roster.admit(letter) {
            Ok(news) => {
                if !news.stamps.is_empty() {
                    self.send_event(DriverEvent::LearnStamps(news.stamps));
                }
                if news.introduce {
                    self.send_event(DriverEvent::Introduce {
                        member: letter.from,
                        stamp: letter.stamp,
                        address: letter.address.clone(),
                    });
                }
                Ok(())
            }
            Err(stranger) => {
                add_to_counter(&self.shared.counters.batches_refused, 1);
                if matches!(stranger, PeerRejection::WeAreRemade { .. }) {
                    self.send_event(DriverEvent::Halt(stranger.to_string()));
                }
                Err(stranger)
            }
        }
    }

    /// Reports that the transport lost its connection to a peer.
    pub fn unreachable(&self, member: u64) {
        self.send_event(DriverEvent::Unreachable(member));
    }

    /// Reads a chunk of a snapshot file for a peer. Empty at the end of the file.
    ///
    /// # Errors
    /// [`ServeError`].
    pub fn snapshot_piece(
        &self,
        letter: &PeerHeader,
        offer: &SnapshotOffer,
        offset: u64,
    ) -> Result<Vec<u8>, ServeError> {
        self.admit(letter).map_err(ServeError::Stranger)?;
        self.shared
            .snapshot_store
            .read(offer, offset, PIECE_BYTES)
            .map_err(ServeError::Snapshot)?
            .inspect(|piece| {
                let bytes = piece.len() as u64;
                add_to_counter(&self.shared.counters.snapshot_bytes_sent, bytes);
            })
            .ok_or(ServeError::Gone)
    }

    /// History records for a peer; empty if we do not have `first`.
    ///
    /// # Errors
    /// [`ServeError`].
    pub fn history_piece(
        &self,
        letter: &PeerHeader,
        first: u64,
        max_bytes: usize,
    ) -> Result<Vec<Vec<u8>>, ServeError> {
        self.admit(letter).map_err(ServeError::Stranger)?;
        self.history()
            .read(first, max_bytes.min(HISTORY_BYTES))
            .map_err(ServeError::State)
    }

    /// Requests the driver to stop. Waiting callers get [`ProposeError::Stopped`].
    pub fn stop(&self) {
        self.send_event(DriverEvent::Stop);
    }

    /// Sends an event to the driver. Best effort: a full queue means that the driver has more
    /// important work.
    fn send_event(&self, event: DriverEvent<M>) {
        let important = matches!(event, DriverEvent::Stop | DriverEvent::Halt(_));
        match self.shared.queue.try_send(event) {
            Err(TrySendError::Full(event)) if important => {
                // The driver drains its queue continuously, so this blocks only briefly.
                let _ = self.shared.queue.send(event);
            }
            _ => {}
        }
    }
}
