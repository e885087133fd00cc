//! The ledger client: reads and writes from any member.
//!
//! A write is proposed locally on the leader, and otherwise forwarded over the peer service. A
//! write with an unknown outcome is retried only if its request id makes that safe.
//! [`pipelined::PipelinedWrites`] pipelines many writes from one caller.
//!
//! A read waits until this member has applied every previously acknowledged write.
//! [`LedgerClient::view`] does not wait, and [`LedgerClient::read_with`] waits only if the local
//! state is staler than the caller accepts.
//!
//! Staleness has an exact bound: the local state contains everything acknowledged before the last
//! successful read started. [`LedgerClient::keep_fresh`] reads periodically to keep that bound current on
//! idle members.

pub mod pipelined;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::retry::{RandomJitter, RetryPolicy};
use oast_ledger::state::{
    Command, CommandRejection, CommandReply, CommandRequest, Ledger, StorePlacement,
};
use oast_model::ids::Seq;
use oast_model::principal::Principal;
use oast_model::time::Timestamp;
use oast_proto::peer::v1::peer_client::PeerClient;
use oast_replication::consensus::handle::{PublishedState, ReplicaHandle};
use oast_replication::consensus::replica::{
    LeadershipStatus, ProposeError, ReplicaReadError, ReplicaStatus,
};
use oast_replication::consensus::transport::grpc::{propose_outcome, propose_request};
use oast_tls::MemberDialer;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};

use crate::ledger_client::log_feed::LogFeed;
use crate::shared_folder::{FolderGate, FolderKind};
use crate::state_machine::change_feed::ChangeFeed;
use crate::state_machine::{LedgerMachine, LedgerView};
use crate::store_place::AccountOpener;

pub mod log_feed;
mod version;

pub use version::TooNew;

/// How long a write is retried before it fails for lack of a leader.
pub const WRITE_DEADLINE: Duration = Duration::from_secs(10);
/// How long a linearizable read may wait.
pub const READ_DEADLINE: Duration = Duration::from_secs(5);
/// The retry policy for finding the leader.
const WRITE: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(50),
    most: Duration::from_millis(250),
    within: WRITE_DEADLINE,
};
/// Interval between reads that refresh the staleness bound.
const FRESH_PAUSE: Duration = Duration::from_millis(500);
/// Timeout for the leader's response to one forwarded write.
const FORWARD_DEADLINE: Duration = Duration::from_secs(5);

/// The state at one position.
#[derive(Clone, Debug)]
pub struct FarmView(Arc<PublishedState<LedgerView>>);

impl FarmView {
    /// The newest changes.
    pub fn feed(&self) -> &ChangeFeed {
        self.0.view.feed()
    }

    /// The newest time that the ledger has seen.
    pub fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.0.mark.now_ms)
    }
}

impl Deref for FarmView {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.0.view
    }
}

/// The staleness that a read accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadConsistency {
    /// Includes every write acknowledged before the read.
    #[default]
    Linearizable,
    /// Includes every write acknowledged at least this long ago.
    Stale(Duration),
    /// Any local state, however stale.
    Any,
}

/// A view and its staleness bound.
#[derive(Clone, Debug)]
pub struct LedgerRead {
    /// The state.
    pub view: FarmView,
    /// The view includes every write acknowledged at least this long ago. None for a linearizable
    /// read; the maximum if the member has never heard from a leader.
    pub age: Option<Duration>,
}

impl Deref for LedgerRead {
    type Target = FarmView;

    fn deref(&self) -> &FarmView {
        &self.view
    }
}

/// No view with the requested freshness is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LedgerReadError {
    /// A linearizable read failed.
    #[error(transparent)]
    Read(#[from] ReplicaReadError),
    /// The local state is too stale.
    #[error(
        "this member has not heard from a leader for {}, but the request allows at most \
         {bound:?}: try another member or accept older data",
        format_age(*age)
    )]
    Stale {
        /// The staleness bound of this member's state; none if there has never been one.
        age: Option<Duration>,
        /// The requested bound.
        bound: Duration,
    },
}

fn format_age(age: Option<Duration>) -> String {
    age.map_or_else(
        || "as long as it has been running".to_owned(),
        |age| format!("{} ms", age.as_millis()),
    )
}

/// A write that was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedWrite {
    /// The command's sequence number.
    pub seq: Seq,
    /// The ledger's reply.
    pub answer: CommandReply,
}

/// A write that was not applied, or whose outcome is not known.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The ledger rejected the write. Nothing was changed.
    #[error(transparent)]
    Rejected(CommandRejection),
    /// No leader was found before the deadline.
    #[error(
        "no leader was found within {} ms: a majority of the members must be running and able to \
         reach each other",
        within.as_millis()
    )]
    NoLeader {
        /// How long the write was retried.
        within: Duration,
    },
    /// The write was proposed, but its outcome was unknown at the deadline. It has a request id.
    #[error(
        "the request did not commit within {} ms, but it may still take effect: retry with the \
         same request ID to find out",
        within.as_millis()
    )]
    Late {
        /// How long the write was retried.
        within: Duration,
    },
    /// The outcome is unknown, and the request has no id that would make a retry safe.
    #[error(
        "the leader changed during this request: check whether it took effect, or send a request \
         ID so that retries are safe"
    )]
    Unknown,
    /// Too many writes are pending.
    #[error("too many commands are waiting for a quorum: try again later")]
    Overloaded,
    /// The leader's disk is full.
    #[error(
        "the leader's disk is almost full: free some space, or move the member's data; reads still work"
    )]
    NoSpace,
    /// The write is too large to ever be accepted.
    #[error("{0}")]
    TooLarge(String),
    /// Not every member supports the command yet.
    #[error(transparent)]
    TooNew(TooNew),
}

/// A member's ledger client. Cheap to clone.
#[derive(Clone)]
pub struct LedgerClient {
    handle: ReplicaHandle<LedgerMachine>,
    /// Connections, keyed by address because a member may move.
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
    token: Arc<str>,
    dialer: MemberDialer,
    clock: SharedClock,
    /// Start of the last read that succeeded, in microseconds of monotonic time plus one; 0 for
    /// none yet.
    fresh: Arc<AtomicU64>,
    store: FolderGate,
    git_folder: FolderGate,
    accounts: AccountOpener,
    log_feed: LogFeed,
    /// How long each of many pipelined writes is retried.
    pipeline_deadline: Duration,
    /// How long a read waits for the entries before it.
    read_deadline: Duration,
}

impl std::fmt::Debug for LedgerClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LedgerClient")
            .field("handle", &self.handle)
            .finish_non_exhaustive()
    }
}

impl LedgerClient {
    /// `token` is the peer secret.
    pub fn new(
        handle: ReplicaHandle<LedgerMachine>,
        token: &str,
        clock: SharedClock,
    ) -> LedgerClient {
        LedgerClient {
            handle,
            channels: Arc::default(),
            token: token.into(),
            dialer: MemberDialer::plain(),
            store: FolderGate::new(FolderKind::Artifacts, clock.clone()),
            git_folder: FolderGate::new(FolderKind::Git, clock.clone()),
            clock,
            fresh: Arc::default(),
            accounts: AccountOpener::default(),
            log_feed: LogFeed::default(),
            pipeline_deadline: WRITE_DEADLINE,
            read_deadline: READ_DEADLINE,
        }
    }

    /// Sets how long pipelined writes and the reads behind them may take, so that a test does not
    /// measure the machine.
    #[cfg(test)]
    pub(crate) fn with_deadline(mut self, deadline: Duration) -> LedgerClient {
        self.pipeline_deadline = deadline;
        self.read_deadline = deadline;
        self
    }

    /// Sets the dialer for connections to other members.
    #[must_use]
    pub fn with_dialer(mut self, dialer: MemberDialer) -> LedgerClient {
        self.dialer = dialer;
        self
    }

    /// Sets the means to open storage accounts.
    #[must_use]
    pub fn with_accounts(mut self, accounts: AccountOpener) -> LedgerClient {
        self.accounts = accounts;
        self
    }

    /// Opens storage accounts with this member's credentials.
    pub fn accounts(&self) -> &AccountOpener {
        &self.accounts
    }

    /// The news of growing logs.
    pub fn log_feed(&self) -> &LogFeed {
        &self.log_feed
    }

    /// The gate to the artifact store that the ledger names.
    pub fn store(&self) -> &FolderGate {
        &self.store
    }

    /// The gate to the folder of hosted repositories that the ledger names.
    pub fn git_folder(&self) -> &FolderGate {
        &self.git_folder
    }

    /// The handle to the local Raft replica.
    pub fn handle(&self) -> &ReplicaHandle<LedgerMachine> {
        &self.handle
    }

    /// The clock.
    pub fn clock(&self) -> &SharedClock {
        &self.clock
    }

    /// The latest local state, which may be stale.
    pub fn view(&self) -> FarmView {
        FarmView(self.handle.view())
    }

    /// The state with everything that was acknowledged before the call.
    pub async fn read(&self) -> Result<FarmView, LedgerReadError> {
        let requested_at = self.clock.monotonic();
        match with_timeout(&*self.clock, self.read_deadline, self.handle.read_barrier()).await {
            Ok(done) => {
                done?;
                let requested_at = u64::try_from(requested_at.as_micros()).unwrap_or(u64::MAX - 1);
                self.fresh.fetch_max(requested_at + 1, Ordering::Relaxed);
                Ok(self.view())
            }
            Err(_) => Err(ReplicaReadError::Unavailable.into()),
        }
    }

    /// The staleness bound of the local state, if a read has ever succeeded.
    pub fn age(&self) -> Option<Duration> {
        let requested_at = self.fresh.load(Ordering::Relaxed).checked_sub(1)?;
        let now = self.clock.monotonic();
        Some(now.saturating_sub(Duration::from_micros(requested_at)))
    }

    /// Returns a view that is at least as fresh as `patience` requires.
    ///
    /// # Errors
    /// [`LedgerReadError`], which includes the actual staleness.
    pub async fn read_with(
        &self,
        patience: ReadConsistency,
    ) -> Result<LedgerRead, LedgerReadError> {
        let bound = match patience {
            ReadConsistency::Linearizable => {
                let view = self.read().await?;
                return Ok(LedgerRead { view, age: None });
            }
            ReadConsistency::Stale(bound) => bound,
            ReadConsistency::Any => Duration::MAX,
        };
        // Read the age first, because the state can only get newer afterwards.
        let age = self.age().unwrap_or(Duration::MAX);
        if age <= bound {
            let view = self.view();
            return Ok(LedgerRead {
                view,
                age: Some(age),
            });
        }
        match with_timeout(&*self.clock, bound, self.read()).await {
            Ok(Ok(view)) => Ok(LedgerRead {
                view,
                age: Some(Duration::ZERO),
            }),
            _ => Err(LedgerReadError::Stale {
                age: self.age(),
                bound,
            }),
        }
    }

    /// Returns the local state once it includes the acknowledged command with this sequence number.
    ///
    /// # Errors
    /// This member is too far behind.
    pub async fn wait_for_applied(&self, seq: Seq) -> Result<FarmView, LedgerReadError> {
        // Fast path: the command is usually applied already, so no timer is needed.
        let view = self.view();
        if view.seq() >= seq {
            return Ok(view);
        }
        let mut changes = self.changes();
        let catch_up = async {
            loop {
                changes.mark_unchanged();
                let view = self.view();
                if view.seq() >= seq {
                    return Ok(view);
                }
                if changes.changed().await.is_err() {
                    return Err(ReplicaReadError::Stopped.into());
                }
            }
        };
        with_timeout(&*self.clock, self.read_deadline, catch_up)
            .await
            .unwrap_or(Err(ReplicaReadError::Unavailable.into()))
    }

    /// Reads periodically until the member stops, so that [`LedgerClient::age`] stays small while
    /// the leader is reachable.
    pub async fn keep_fresh(self) {
        loop {
            self.clock.sleep(FRESH_PAUSE).await;
            if self.age().is_none_or(|age| age >= FRESH_PAUSE)
                && matches!(
                    self.read().await,
                    Err(LedgerReadError::Read(ReplicaReadError::Stopped))
                )
            {
                return;
            }
        }
    }

    /// Changes whenever the view does.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.handle.changes()
    }

    /// The current leadership. Changes much less often than [`LedgerClient::status`].
    pub fn leadership(&self) -> watch::Receiver<LeadershipStatus> {
        self.handle.leadership()
    }

    /// This member's view of itself and the group.
    pub fn status(&self) -> watch::Receiver<ReplicaStatus> {
        self.handle.status()
    }

    /// The term in which this member leads, if it does.
    pub fn leading(&self) -> Option<u64> {
        self.handle.leading()
    }

    /// Whether workers must not use the store's folder, because the store is in an account or moves
    /// to one.
    pub fn is_folder_closed(&self) -> bool {
        self.store().account().is_some() || self.view().store_placement() != StorePlacement::Folder
    }

    /// The members' addresses.
    pub fn addresses(&self) -> Vec<String> {
        let status = self.status();
        let status = status.borrow();
        let members = status.members.keys();
        members
            .filter_map(|id| member_address(&status, *id))
            .collect()
    }

    /// The leader's address, if known.
    pub fn leader_address(&self) -> Option<String> {
        let status = self.status();
        let status = status.borrow();
        member_address(&status, status.leader?)
    }

    /// A connection to the leader, if one is known.
    pub fn leader_channel(&self) -> Option<Channel> {
        let leader = self.leadership().borrow().leader?;
        self.channel(leader)
    }

    /// A channel to the leader that shares its connection with no other.
    pub fn new_leader_channel(&self) -> Option<Channel> {
        let leader = self.leadership().borrow().leader?;
        let address = member_address(&self.status().borrow(), leader)?;
        self.connect(&address)
    }

    /// Proposes a command as the leader. Rejected if this member is not the leader.
    pub async fn write_as_leader(&self, command: Command) -> Result<AppliedWrite, WriteError> {
        self.check_command_version(&command)?;
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command,
        };
        match self.handle.propose(&request).await {
            Ok(applied) => write_result(applied.answer.seq, applied.answer.result),
            Err(err) => Err(final_error(err)),
        }
    }

    /// Proposes a batch of commands as the leader.
    pub fn write_many_as_leader<'a>(
        &self,
        commands: impl IntoIterator<Item = &'a Command>,
    ) -> pipelined::LeaderBatch {
        let checked = commands
            .into_iter()
            .map(|command| self.check_command_version(command).map(|()| command));
        pipelined::LeaderBatch::propose(&self.handle, checked)
    }

    /// Rejects features of a cluster version that is not yet in effect. The version never
    /// decreases, so whatever the local view allows, the leader's does too.
    ///
    /// # Errors
    /// [`TooNew`].
    pub fn check_cluster_version(&self, version: u32) -> Result<(), TooNew> {
        version::check_members_support(&self.view(), || self.handle.supported_versions(), version)
    }

    fn check_command_version(&self, command: &Command) -> Result<(), WriteError> {
        self.check_cluster_version(command.since())
            .map_err(WriteError::TooNew)
    }

    /// Submits a request through the current leader.
    pub async fn write(&self, request: &CommandRequest) -> Result<AppliedWrite, WriteError> {
        self.write_by(request, None).await
    }

    /// Like [`LedgerClient::write`], but gives up at the monotonic time `end` if that comes first.
    pub async fn write_by(
        &self,
        request: &CommandRequest,
        end: Option<Duration>,
    ) -> Result<AppliedWrite, WriteError> {
        self.check_command_version(&request.command)?;
        let mut retries = WRITE.begin(self.clock.monotonic());
        if let Some(end) = end {
            retries.not_after(end);
        }
        let within = retries.left(self.clock.monotonic());
        loop {
            let left = retries.left(self.clock.monotonic());
            let outcome =
                match with_timeout(&*self.clock, left, self.try_write_once(request, left)).await {
                    Ok(outcome) => outcome,
                    // The command is undecided and may still be applied.
                    Err(_) => Err(ProposeError::Unknown),
                };
            let err = match outcome {
                Ok(done) => return done,
                Err(err) => err,
            };
            let again = match err {
                ProposeError::NotLeader { .. } => true,
                ProposeError::Unknown | ProposeError::Stopped => request.request_id.is_some(),
                _ => false,
            };
            if !again {
                return Err(final_error(err));
            }
            match retries.pause(self.clock.monotonic(), None, &RandomJitter) {
                Some(pause) => self.clock.sleep(pause).await,
                None => return Err(deadline_error(err, within)),
            }
        }
    }

    async fn try_write_once(
        &self,
        request: &CommandRequest,
        left: Duration,
    ) -> Result<Result<AppliedWrite, WriteError>, ProposeError> {
        if self.leading().is_some() {
            let applied = self.handle.propose(request).await?;
            Ok(write_result(applied.answer.seq, applied.answer.result))
        } else {
            // Boxed, so that the rarely used forwarding future does not enlarge every write.
            Box::pin(self.forward(request, left)).await
        }
    }

    async fn forward(
        &self,
        request: &CommandRequest,
        left: Duration,
    ) -> Result<Result<AppliedWrite, WriteError>, ProposeError> {
        let (leader, channel) = self.leader_link()?;
        let letter = self.handle.peer_header(leader);
        let call = self.to_peer(propose_request::<LedgerMachine>(letter, request), left);
        match PeerClient::new(channel).propose(call).await {
            Ok(response) => {
                let applied = propose_outcome::<LedgerMachine>(response.into_inner())?;
                Ok(write_result(applied.answer.seq, applied.answer.result))
            }
            Err(status) => Err(forward_error(&status)),
        }
    }

    /// The leader and a connection to it. A forwarded command is never forwarded again: the callee
    /// either proposes it or replies that it is not the leader.
    fn leader_link(&self) -> Result<(u64, Channel), ProposeError> {
        let leader = self.leadership().borrow().leader;
        let channel = leader.and_then(|leader| self.channel(leader));
        leader
            .zip(channel)
            .ok_or(ProposeError::NotLeader { leader })
    }

    fn to_peer<T>(&self, message: T, left: Duration) -> tonic::Request<T> {
        let mut call = self.with_peer_secret(message);
        call.set_timeout(FORWARD_DEADLINE.min(left));
        call
    }

    /// A connection to a member, and a request to it without a deadline.
    pub(crate) fn peer_stream<T>(
        &self,
        member: u64,
        message: T,
    ) -> Option<(Channel, tonic::Request<T>)> {
        let address = member_address(&self.status().borrow(), member)?;
        // Its own, because the shared one may be the silent connection that is being replaced.
        Some((self.connect(&address)?, self.with_peer_secret(message)))
    }

    fn with_peer_secret<T>(&self, message: T) -> tonic::Request<T> {
        let mut call = tonic::Request::new(message);
        if let Ok(value) = format!("Bearer {}", self.token).parse() {
            call.metadata_mut().insert("authorization", value);
        }
        call
    }

    fn channel(&self, member: u64) -> Option<Channel> {
        let address = member_address(&self.status().borrow(), member)?;
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(&address) {
            return Some(channel.clone());
        }
        let channel = self.connect(&address)?;
        channels.insert(address, channel.clone());
        Some(channel)
    }

    fn connect(&self, address: &str) -> Option<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let endpoint = endpoint.connect_timeout(FORWARD_DEADLINE);
        Some(endpoint.connect_with_connector_lazy(self.dialer.connector()))
    }
}

/// What a failed forwarding call implies about the command.
fn forward_error(status: &tonic::Status) -> ProposeError {
    match status.code() {
        // Rejected before it was proposed.
        tonic::Code::FailedPrecondition => ProposeError::NotLeader { leader: None },
        tonic::Code::ResourceExhausted => ProposeError::Overloaded,
        _ => ProposeError::Unknown,
    }
}

/// A member's address, if the group knows it.
fn member_address(status: &ReplicaStatus, member: u64) -> Option<String> {
    let record = status.members.get(&member)?;
    Some(record.address.clone()).filter(|address| !address.is_empty())
}

fn write_result(
    seq: Seq,
    result: Result<CommandReply, CommandRejection>,
) -> Result<AppliedWrite, WriteError> {
    result
        .map(|answer| AppliedWrite { seq, answer })
        .map_err(WriteError::Rejected)
}

/// Converts an error that is not retried.
fn final_error(err: ProposeError) -> WriteError {
    match err {
        ProposeError::NotLeader { .. } => WriteError::NoLeader {
            within: Duration::ZERO,
        },
        ProposeError::Unknown | ProposeError::Stopped => WriteError::Unknown,
        ProposeError::Overloaded => WriteError::Overloaded,
        ProposeError::NoSpace => WriteError::NoSpace,
        err @ ProposeError::TooLarge { .. } => WriteError::TooLarge(err.to_string()),
    }
}

/// Converts the last error of an idempotent write when no time is left for a retry.
fn deadline_error(err: ProposeError, within: Duration) -> WriteError {
    match err {
        ProposeError::NotLeader { .. } => WriteError::NoLeader { within },
        ProposeError::Unknown | ProposeError::Stopped => WriteError::Late { within },
        err => final_error(err),
    }
}
