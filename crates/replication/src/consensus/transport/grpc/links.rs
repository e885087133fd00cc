//! The peer client: one persistent stream per peer, and file transfers on demand.
//!
//! Each link has a bounded queue. When it is full, the oldest batch is dropped, because newer
//! messages are more useful and Raft retransmits what is missing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_proto::peer::v1 as wire;
use oast_proto::peer::v1::peer_client::PeerClient;
use oast_tls::MemberDialer;
use protobuf::Message as _;
use raft::eraftpb::Message;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use super::dial::{AddressError, PeerChannel, dial_member};
use super::{
    MAX_MESSAGE, REFUSAL, ReplyCodec, header_to_wire, note_to_wire, propose_outcome,
    propose_request,
};
use crate::consensus::counters::{RaftCounters, add_to_counter};
use crate::consensus::handle::ReplicaHandle;
use crate::consensus::machine::StateMachine;
use crate::consensus::replica::{AppliedProposal, GossipMessage, ProposeError};
use crate::consensus::roster::PeerHeader;
use crate::consensus::transport::{PeerTransport, SnapshotFetchError};
use crate::store::snapshot::SnapshotOffer;

/// Options for peer links.
#[derive(Clone, Debug)]
pub struct LinkOptions {
    /// Sent as `authorization` with every call; to be marked as sensitive.
    pub authorization: Option<AsciiMetadataValue>,
    /// How to connect: in plaintext, or with the member's certificate.
    pub dialer: MemberDialer,
    /// Timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// Initial backoff after a lost connection.
    pub backoff: Duration,
    /// The backoff doubles up to this limit.
    pub backoff_max: Duration,
    /// Interval for probing an idle connection, which is closed after twice this time without a
    /// response.
    pub keep_alive: Duration,
    /// Maximum bytes queued per peer.
    pub queue_bytes: usize,
    /// Timeout for fetching a chunk of a snapshot or of history.
    pub fetch_timeout: Duration,
}

impl Default for LinkOptions {
    fn default() -> Self {
        LinkOptions {
            authorization: None,
            dialer: MemberDialer::plain(),
            connect_timeout: Duration::from_secs(1),
            backoff: Duration::from_millis(20),
            backoff_max: Duration::from_millis(500),
            keep_alive: Duration::from_secs(2),
            queue_bytes: 64 << 20,
            fetch_timeout: Duration::from_secs(30),
        }
    }
}

/// Size in bytes at which a batch is sent and a new one started.
const BATCH_BYTES: usize = 4 << 20;
/// The size that a gossip message counts as in a queue.
const NOTE_BYTES: usize = 256;

struct SendQueue {
    waiting: Mutex<(VecDeque<(usize, wire::RaftBatch)>, usize)>,
    limit: usize,
    filled: Notify,
}

impl SendQueue {
    /// Returns the number of messages dropped.
    fn push(&self, bytes: usize, batch: wire::RaftBatch) -> u64 {
        let mut guard = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let (waiting, total) = &mut *guard;
        waiting.push_back((bytes, batch));
        *total += bytes;
        let mut dropped = 0;
        while *total > self.limit && waiting.len() > 1 {
            if let Some((bytes, batch)) = waiting.pop_front() {
                *total -= bytes;
                dropped += batch.messages.len() as u64;
            }
        }
        drop(guard);
        self.filled.notify_one();
        dropped
    }

    fn pop(&self) -> Option<wire::RaftBatch> {
        let mut guard = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let (bytes, batch) = guard.0.pop_front()?;
        guard.1 -= bytes;
        Some(batch)
    }

    /// Cancel-safe: a batch is taken only at the moment of return.
    async fn next(&self) -> wire::RaftBatch {
        loop {
            let filled = self.filled.notified();
            if let Some(batch) = self.pop() {
                return batch;
            }
            filled.await;
        }
    }
}

#[derive(Clone)]
struct PeerEntry {
    address: String,
    queue: Arc<SendQueue>,
    channel: PeerChannel,
    /// Stops the link when the member leaves or changes its address.
    stop: CancellationToken,
}

/// Notifies the member that the connection to a peer was lost, and why.
type DisconnectHook = Arc<dyn Fn(u64, &Status) + Send + Sync>;

/// Connections to all current peers.
pub struct PeerLinks {
    own: u64,
    peers: Mutex<BTreeMap<u64, PeerEntry>>,
    lost: DisconnectHook,
    runtime: tokio::runtime::Handle,
    options: LinkOptions,
    tasks: TaskRegistry,
    clock: SharedClock,
    counters: Arc<RaftCounters>,
}

impl std::fmt::Debug for PeerLinks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerLinks")
            .field("own", &self.own)
            .finish_non_exhaustive()
    }
}

fn peer_client(channel: &PeerChannel) -> PeerClient<PeerChannel> {
    PeerClient::new(channel.clone())
        .max_decoding_message_size(MAX_MESSAGE)
        .max_encoding_message_size(MAX_MESSAGE)
}

impl PeerLinks {
    /// Creates links without peers; [`PeerTransport::members`] sets them. Must be called inside the
    /// runtime.
    #[must_use]
    pub fn start<M: StateMachine>(
        handle: &ReplicaHandle<M>,
        options: LinkOptions,
        tasks: &TaskRegistry,
        clock: &SharedClock,
    ) -> Arc<Self> {
        let owner = handle.clone();
        Arc::new(PeerLinks {
            own: handle.member(),
            peers: Mutex::default(),
            lost: Arc::new(move |member, status| {
                owner.unreachable(member);
                let code = status.metadata().get(REFUSAL);
                if let Some(code) = code.and_then(|code| code.to_str().ok()) {
                    owner.handle_rejection(member, code);
                }
            }),
            runtime: tokio::runtime::Handle::current(),
            options,
            tasks: tasks.clone(),
            clock: clock.clone(),
            counters: handle.counters(),
        })
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<u64, PeerEntry>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open_link(&self, member: u64, address: &str) -> Result<PeerEntry, AddressError> {
        // The driver's thread does not belong to the runtime.
        let _inside = self.runtime.enter();
        let channel = dial_member(address, &self.options)?;
        let queue = Arc::new(SendQueue {
            waiting: Mutex::default(),
            limit: self.options.queue_bytes,
            filled: Notify::new(),
        });
        let link = PeerLink {
            member,
            queue: queue.clone(),
            channel: channel.clone(),
            options: self.options.clone(),
            clock: self.clock.clone(),
        };
        let (lost, stop) = (self.lost.clone(), CancellationToken::new());
        let stopped = stop.clone();
        self.tasks
            .spawn("peer-link", TaskPolicy::BACKGROUND, async move {
                tokio::select! {
                    biased;
                    () = stopped.cancelled() => {}
                    () = link.run(move |member, status| lost(member, status)) => {}
                }
            });
        Ok(PeerEntry {
            address: address.to_owned(),
            queue,
            channel,
            stop,
        })
    }

    fn peer(&self, member: u64) -> Result<PeerEntry, SnapshotFetchError> {
        self.peers()
            .get(&member)
            .cloned()
            .ok_or_else(|| SnapshotFetchError::Interrupted {
                member,
                problem: "the group has no such member".to_owned(),
            })
    }

    /// Forwards a command to the presumed leader.
    ///
    /// # Errors
    /// [`ProposeError`]; a connection that breaks leaves the outcome unknown.
    pub async fn propose_at<M: ReplyCodec>(
        &self,
        letter: PeerHeader,
        command: &M::Command,
    ) -> Result<AppliedProposal<M::Answer>, ProposeError> {
        let Ok(peer) = self.peer(letter.to) else {
            return Err(ProposeError::NotLeader { leader: None });
        };
        let request = propose_request::<M>(letter, command);
        match peer_client(&peer.channel).propose(request).await {
            Ok(response) => propose_outcome::<M>(response.into_inner()),
            // Refused before it was proposed.
            Err(status) if status.code() == Code::FailedPrecondition => {
                Err(ProposeError::NotLeader { leader: None })
            }
            Err(status) => {
                tracing::debug!(%status, "A command forwarded to the leader got no response.");
                Err(ProposeError::Unknown)
            }
        }
    }
}

impl PeerTransport for PeerLinks {
    fn members(&self, addresses: &BTreeMap<u64, String>) {
        let mut peers = self.peers();
        peers.retain(|member, peer| {
            let stays = addresses.get(member) == Some(&peer.address);
            if !stays {
                peer.stop.cancel();
            }
            stays
        });
        for (member, address) in addresses {
            if *member == self.own || peers.contains_key(member) {
                continue;
            }
            match self.open_link(*member, address) {
                Ok(peer) => {
                    peers.insert(*member, peer);
                }
                Err(error) => {
                    let error = crate::consensus::format_error_chain(&error);
                    tracing::error!(member, error, "A member is unreachable.");
                }
            }
        }
    }

    fn note(&self, letter: PeerHeader, note: GossipMessage) {
        let Ok(peer) = self.peer(letter.to) else {
            return;
        };
        let batch = wire::RaftBatch {
            letter: Some(header_to_wire(letter)),
            messages: Vec::new(),
            note: Some(note_to_wire(note)),
        };
        // A gossip message is small, and losing it is harmless.
        peer.queue.push(NOTE_BYTES, batch);
    }

    fn send(&self, letter: PeerHeader, messages: Vec<Message>) {
        let Ok(peer) = self.peer(letter.to) else {
            return;
        };
        let letter = header_to_wire(letter);
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut dropped = 0;
        let mut push = |messages: Vec<bytes::Bytes>, bytes| {
            let batch = wire::RaftBatch {
                letter: Some(letter.clone()),
                messages,
                note: None,
            };
            dropped += peer.queue.push(bytes, batch);
        };
        for message in messages {
            match message.write_to_bytes() {
                Ok(encoded) => {
                    bytes += encoded.len();
                    batch.push(bytes::Bytes::from(encoded));
                }
                Err(error) => tracing::error!(%error, "Failed to encode a Raft message."),
            }
            if bytes >= BATCH_BYTES {
                push(std::mem::take(&mut batch), std::mem::take(&mut bytes));
            }
        }
        if !batch.is_empty() {
            push(batch, bytes);
        }
        if dropped > 0 {
            add_to_counter(&self.counters.messages_dropped, dropped);
        }
    }

    fn fetch_snapshot(
        &self,
        letter: PeerHeader,
        offer: &SnapshotOffer,
        offset: u64,
        sink: &mut dyn FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), SnapshotFetchError> {
        let member = letter.to;
        let peer = self.peer(member)?;
        let request = wire::FetchSnapshotRequest {
            letter: Some(header_to_wire(letter)),
            index: offer.position.index,
            term: offer.position.term,
            length: offer.length,
            checksum: offer.checksum.to_vec().into(),
            offset,
        };
        let failed = |status: Status| match status.code() {
            Code::NotFound => SnapshotFetchError::Gone { member },
            _ => SnapshotFetchError::Interrupted {
                member,
                problem: status.to_string(),
            },
        };
        self.runtime.block_on(async {
            let late = || Status::deadline_exceeded("timed out waiting for a chunk");
            let wait = self.options.fetch_timeout;
            let mut client = peer_client(&peer.channel);
            let call = with_timeout(wait, client.fetch_snapshot(request)).await;
            let mut pieces = call
                .ok_or_else(late)
                .and_then(|r| r)
                .map_err(failed)?
                .into_inner();
            loop {
                let piece = with_timeout(wait, pieces.message()).await;
                let Some(piece) = piece.ok_or_else(late).and_then(|r| r).map_err(failed)? else {
                    return Ok(());
                };
                let sum = blake3::hash(&piece.data);
                if !piece.checksum.is_empty() && sum.as_bytes()[..] != piece.checksum[..] {
                    return Err(SnapshotFetchError::Interrupted {
                        member,
                        problem: "a chunk was damaged in transit".to_owned(),
                    });
                }
                sink(&piece.data).map_err(|error| SnapshotFetchError::Interrupted {
                    member,
                    problem: error.to_string(),
                })?;
            }
        })
    }

    fn fetch_history(
        &self,
        letter: PeerHeader,
        first: u64,
        max_bytes: usize,
    ) -> Result<Vec<Vec<u8>>, SnapshotFetchError> {
        let member = letter.to;
        let peer = self.peer(member)?;
        let request = wire::FetchHistoryRequest {
            letter: Some(header_to_wire(letter)),
            first,
            max_bytes: max_bytes as u64,
        };
        let mut client = peer_client(&peer.channel);
        let answer = self
            .runtime
            .block_on(with_timeout(
                self.options.fetch_timeout,
                client.fetch_history(request),
            ))
            .unwrap_or_else(|| {
                Err(Status::deadline_exceeded(
                    "timed out waiting for a response",
                ))
            });
        match answer {
            Ok(response) => Ok(response
                .into_inner()
                .records
                .into_iter()
                .map(|record| record.to_vec())
                .collect()),
            Err(status) => Err(SnapshotFetchError::Interrupted {
                member,
                problem: status.to_string(),
            }),
        }
    }
}

/// A timeout on the system clock, because it guards a real connection.
pub(super) async fn with_timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    oast_daemon::clock::with_timeout(&oast_daemon::clock::SystemClock, limit, work)
        .await
        .ok()
}

struct PeerLink {
    member: u64,
    queue: Arc<SendQueue>,
    channel: PeerChannel,
    options: LinkOptions,
    clock: SharedClock,
}

impl PeerLink {
    /// Keeps a stream open until the task is dropped; no error ends it.
    async fn run(self, lost: impl Fn(u64, &Status)) {
        let member = self.member;
        let mut backoff = self.options.backoff;
        let mut connected = true;
        let mut distrusted = None;
        loop {
            // Wait until there is a batch to send.
            let first = self.queue.next().await;
            let began = self.clock.monotonic();
            let status = self.stream(first).await;
            lost(member, &status);
            if self.clock.monotonic().saturating_sub(began) > self.options.backoff_max {
                backoff = self.options.backoff;
                connected = true;
                distrusted = None;
            }
            // Once per outage, not once per attempt.
            if connected {
                tracing::info!(member, %status, "Lost the connection to a peer.");
                connected = false;
            }
            self.log_trust_failure(&status, &mut distrusted);
            self.clock.sleep(backoff).await;
            backoff = (backoff * 2).min(self.options.backoff_max);
        }
    }

    /// Logs a TLS trust failure once, because it persists until an operator acts.
    fn log_trust_failure(&self, status: &Status, last_logged: &mut Option<&'static str>) {
        let refused = oast_tls::find_tls_refusal(status).cloned();
        let Some(refused) = refused.or_else(|| self.options.dialer.refusal()) else {
            return;
        };
        let kind = refused.problem.label();
        if refused.problem.is_distrust() && *last_logged != Some(kind) {
            *last_logged = Some(kind);
            tracing::error!(
                address = refused.address,
                "No connection to a member: {}.",
                refused.problem
            );
        }
    }

    /// Ends when the connection does.
    async fn stream(&self, first: wire::RaftBatch) -> Status {
        // HTTP/2 state left over from a finished call must not consume the next call's batches.
        let over = CancellationToken::new();
        let _over = over.clone().drop_guard();
        let later = stream::unfold(self.queue.clone(), async |queue| {
            let batch = queue.next().await;
            Some((batch, queue))
        });
        let batches = stream::iter([first]).chain(later);
        let batches = batches.take_until(over.cancelled_owned());
        match peer_client(&self.channel).deliver(batches).await {
            Ok(_) => Status::unavailable("the peer ended the stream"),
            Err(status) => status,
        }
    }
}
