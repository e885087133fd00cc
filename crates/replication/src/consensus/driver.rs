//! The thread that owns and runs a replica in production.
//!
//! ```text
//! loop:  wait for an event, at most until the next tick
//!        drain all other queued events             (group commit: commands that arrive
//!        propose all commands in few entries        during one fsync share the next one)
//!        process due ticks
//!        turn: persist -> send -> apply
//!        publish the view, then acknowledge, then start background work
//! ```
//!
//! Separate threads write, fetch and load files, and return their results through an inbox. Any
//! error or panic on the owner thread halts the member; see [`super::halt`].

use std::collections::{BTreeMap, HashMap};
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use arc_swap::ArcSwap;
use oast_daemon::clock::SharedClock;
use oast_types::cluster::is_address;
use raft::eraftpb::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::change::{ChangeError, ChangeOutcome};
use super::counters::{RaftCounters, add_to_counter};
use super::format_error_chain;
use super::halt::HaltPolicy;
use super::handle::{
    BatchedOutcome, DriverEvent, HandleState, HistoryHolder, ProposeReply, PublishedState,
    ReplicaHandle,
};
use super::machine::{EncodedCommand, StateMachine};
use super::open::{self, InitialMembership, MemberOpenError, MemberStores, StoreOptions};
use super::options::RaftOptions;
use super::replica::{
    AppliedProposal, CallerTicket, ClockReading, ProposeError, RaftReplica, ReplicaError,
    ReplicaOutput, ReplicaReadError,
};
use super::roster::PeerRoster;
use super::transport::PeerTransport;
use crate::store::disk;
use crate::store::log::{LogMeta, LogPosition, LogStore};
use crate::store::snapshot::SnapshotFile;
use crate::store::state::{StateRoot, StateStore};

mod fetch;

use fetch::{FetchedSnapshot, SnapshotFetcher};
pub use fetch::{make_snapshot, prepare_snapshot};

/// Events handled before the replica gets its turn.
const MAX_EVENTS_PER_TURN: usize = 1024;
/// Turns slower than this are logged, because they may trigger an election.
const SLOW_TURN: Duration = Duration::from_millis(500);
/// Maximum ticks to catch up on after the thread stalled; more would depose a healthy leader.
const MAX_TICKS_PER_TURN: u32 = 3;

/// The niceness added to background threads.
const NICENESS: i32 = 10;
/// Maximum peers tracked that are not yet in the local membership.
const MAX_STRANGERS: usize = 32;

/// Lowers this thread's scheduling priority.
fn lower_priority() {
    // On Linux, niceness is per thread. If setting it is not permitted, only performance suffers.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "Failed to change a background thread's priority.");
    }
}

/// What a member needs to start.
#[derive(Debug)]
pub struct MemberSetup {
    /// Data directory, locked by the caller.
    pub directory: PathBuf,
    /// This member's identity and initial membership.
    pub membership: InitialMembership,
    /// Raft options.
    pub options: RaftOptions,
    /// Storage options.
    pub stores: StoreOptions,
    /// The time source.
    pub clock: SharedClock,
    /// What to do when the member must stop.
    pub halt: HaltPolicy,
}

/// A running member.
#[derive(Debug)]
pub struct RunningMember {
    thread: Option<JoinHandle<()>>,
}

impl RunningMember {
    /// Waits for the driver to exit. Call [`ReplicaHandle::stop`] to request that.
    pub fn join(mut self) {
        if let Some(thread) = self.thread.take() {
            // The driver catches its own panics.
            let _ = thread.join();
        }
    }
}

/// A member that is open but not yet running. Its handle can already be passed to the server and
/// the transport, which it needs in order to start.
pub struct OpenedMember<M: StateMachine, L: LogStore, R: StateRoot> {
    replica: RaftReplica<M, L, R>,
    root: Arc<R>,
    incoming: PathBuf,
    events: Receiver<DriverEvent<M>>,
    shared: Arc<HandleState<M>>,
    options: RaftOptions,
    clock: SharedClock,
    halt: HaltPolicy,
}

impl<M: StateMachine, L: LogStore, R: StateRoot> std::fmt::Debug for OpenedMember<M, L, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenedMember")
            .field("replica", &self.replica)
            .finish_non_exhaustive()
    }
}

/// A member on disk.
pub type DiskMember<M> =
    OpenedMember<M, crate::store::log::engine::EngineLog, crate::store::state::tree::TreeRoot>;

/// Opens a member's data directory.
///
/// # Errors
/// A [`MemberOpenError`], which suggests a fix.
pub fn open_member<M: StateMachine>(setup: MemberSetup) -> Result<DiskMember<M>, MemberOpenError> {
    let stores = open::open_stores(&setup.directory, &setup.membership, &setup.stores)?;
    open_with(setup, stores)
}

/// Opens a member over given stores.
///
/// # Errors
/// [`MemberOpenError`].
pub fn open_with<M: StateMachine, L: LogStore, R: StateRoot>(
    setup: MemberSetup,
    stores: MemberStores<L, R>,
) -> Result<OpenedMember<M, L, R>, MemberOpenError> {
    let MemberSetup {
        directory,
        membership,
        options,
        clock,
        halt,
        ..
    } = setup;
    let incoming = directory.join("incoming");
    // Partial downloads from before a restart are resumed; the whole file is verified at the end.
    disk::make_dir(&incoming).map_err(MemberOpenError::Disk)?;
    let counters = Arc::new(RaftCounters::default());
    let (root, snapshot_store, identity) = (
        stores.root.clone(),
        stores.snapshot_store.clone(),
        stores.identity.clone(),
    );
    let incarnation = oast_daemon::random::number();
    let replica: RaftReplica<M, L, R> = open::open_replica(
        stores,
        &options,
        (incarnation, &membership.address),
        counters.clone(),
    )?;
    let known_stamps = replica
        .log()
        .meta()
        .map(|meta| meta.known_stamps.clone())
        .unwrap_or_default();
    let (queue, events) = sync_channel(options.queue);
    let shared = Arc::new(HandleState {
        queue,
        roster: PeerRoster::new(
            identity,
            known_stamps,
            membership.address,
            options.supported_version,
            options.build.clone(),
        ),
        published: ArcSwap::from_pointee(PublishedState {
            view: replica.view(),
            mark: replica.mark(),
            history: replica.state().history(),
        }),
        applied: watch::Sender::new(replica.mark().position.index),
        leadership: watch::Sender::new(replica.status().leadership()),
        status: watch::Sender::new(replica.status()),
        snapshot_store,
        history: ArcSwap::from_pointee(HistoryHolder(replica.state().history_reader())),
        counters,
    });
    if let Some(meta) = replica.log().meta() {
        shared.roster.set_members(meta.members.clone());
    }
    Ok(OpenedMember {
        replica,
        root,
        incoming,
        events,
        shared,
        options,
        clock,
        halt,
    })
}

impl<M: StateMachine, L: LogStore, R: StateRoot> OpenedMember<M, L, R> {
    /// Returns a handle to the member.
    #[must_use]
    pub fn handle(&self) -> ReplicaHandle<M> {
        ReplicaHandle::new(self.shared.clone())
    }

    /// Starts the thread.
    ///
    /// # Errors
    /// The OS error, if the thread cannot be spawned.
    pub fn start(self, transport: Arc<dyn PeerTransport>) -> std::io::Result<RunningMember> {
        let inbox = ResultInbox {
            done: Arc::default(),
            queue: self.shared.queue.clone(),
        };
        let driver = ReplicaDriver {
            replica: self.replica,
            root: self.root,
            incoming: self.incoming,
            events: self.events,
            shared: self.shared,
            transport,
            options: self.options,
            clock: self.clock,
            inbox,
            proposers: HashMap::new(),
            readers: HashMap::new(),
            changers: HashMap::new(),
            strangers: BTreeMap::new(),
            next_ticket: 0,
            tell_at: None,
            proposals: Vec::new(),
            gather_until: None,
            background: Vec::new(),
            stopping: CancellationToken::new(),
        };
        let halt = self.halt;
        let thread = std::thread::Builder::new()
            .name("consensus".to_owned())
            .spawn(move || driver.run(&halt))?;
        Ok(RunningMember {
            thread: Some(thread),
        })
    }
}

/// Results of background work.
enum BackgroundResult<M, S> {
    Snapshot(Option<SnapshotFile>),
    Fetched(FetchedSnapshot<M, S>),
    History { first: u64, records: Vec<Vec<u8>> },
}

/// Where background threads leave their results.
struct ResultInbox<M: StateMachine, S> {
    done: Arc<Mutex<Vec<BackgroundResult<M, S>>>>,
    queue: SyncSender<DriverEvent<M>>,
}

impl<M: StateMachine, S> Clone for ResultInbox<M, S> {
    fn clone(&self) -> Self {
        ResultInbox {
            done: self.done.clone(),
            queue: self.queue.clone(),
        }
    }
}

impl<M: StateMachine, S> ResultInbox<M, S> {
    fn put(&self, result: BackgroundResult<M, S>) {
        self.done
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(result);
        // A full queue also wakes the driver, which checks the inbox on every turn.
        let _ = self.queue.try_send(DriverEvent::Wake);
    }

    fn take(&self) -> Vec<BackgroundResult<M, S>> {
        std::mem::take(&mut self.done.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A caller waiting for a command's result.
enum ProposalWaiter<M: StateMachine> {
    One(ProposeReply<M>),
    /// One command of a batch, identified by the caller's number.
    OfMany(mpsc::Sender<BatchedOutcome<M>>, u64),
}

impl<M: StateMachine> ProposalWaiter<M> {
    /// Send errors are ignored: either the proposer is gone, or its channel has room for all
    /// results.
    fn send_result(self, result: Result<AppliedProposal<M::Answer>, ProposeError>) {
        match self {
            ProposalWaiter::One(reply) => drop(reply.send(result)),
            ProposalWaiter::OfMany(reply, number) => drop(reply.try_send((number, result))),
        }
    }
}

struct ReplicaDriver<M: StateMachine, L: LogStore, R: StateRoot> {
    replica: RaftReplica<M, L, R>,
    root: Arc<R>,
    incoming: PathBuf,
    events: Receiver<DriverEvent<M>>,
    shared: Arc<HandleState<M>>,
    transport: Arc<dyn PeerTransport>,
    options: RaftOptions,
    clock: SharedClock,
    inbox: ResultInbox<M, R::Store>,
    proposers: HashMap<CallerTicket, ProposalWaiter<M>>,
    readers: HashMap<CallerTicket, oneshot::Sender<Result<u64, ReplicaReadError>>>,
    changers: HashMap<CallerTicket, oneshot::Sender<Result<ChangeOutcome, ChangeError>>>,
    /// Addresses of peers that contacted us but are not yet in the local membership.
    strangers: BTreeMap<u64, String>,
    next_ticket: CallerTicket,
    /// Deadline for sending the commit index to the followers.
    tell_at: Option<Duration>,
    /// Queued proposals, and the deadline for batching more with them.
    proposals: Vec<(CallerTicket, EncodedCommand)>,
    gather_until: Option<Duration>,
    background: Vec<JoinHandle<()>>,
    stopping: CancellationToken,
}

/// What the loop does next.
enum NextStep {
    Go,
    Stop,
}

impl<M: StateMachine, L: LogStore, R: StateRoot> ReplicaDriver<M, L, R> {
    fn run(mut self, halt: &HaltPolicy) {
        let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| self.drive()));
        let reason = match outcome {
            Ok(Ok(())) => "a stop was requested".to_owned(),
            Ok(Err(reason)) => {
                halt.stop(&reason);
                reason
            }
            Err(panic) => {
                let message = panic
                    .downcast_ref::<String>()
                    .map(String::as_str)
                    .or_else(|| panic.downcast_ref::<&str>().copied())
                    .unwrap_or("unknown panic");
                let reason = match oast_daemon::panic::panic_advice() {
                    Some(advice) => format!("{advice} ({message})"),
                    None => format!("an invariant was violated: {message}"),
                };
                halt.stop(&reason);
                reason
            }
        };
        self.stopping.cancel();
        for thread in self.background.drain(..) {
            let _ = thread.join();
        }
        for (_, proposer) in self.proposers.drain() {
            proposer.send_result(Err(ProposeError::Stopped));
        }
        for (_, reply) in self.readers.drain() {
            let _ = reply.send(Err(ReplicaReadError::Stopped));
        }
        for (_, reply) in self.changers.drain() {
            let _ = reply.send(Err(ChangeError::Stopped));
        }
        self.shared
            .status
            .send_modify(|status| status.stopped = Some(reason));
        self.shared.leadership.send_modify(|now| now.stopped = true);
    }

    fn drive(&mut self) -> Result<(), String> {
        self.members_changed();
        let mut next_tick = self.clock.monotonic() + self.options.tick;
        loop {
            let due = self.next_deadline().min(next_tick);
            let wait = due.saturating_sub(self.clock.monotonic());
            let mut next = match self.events.recv_timeout(wait) {
                Ok(event) => Some(event),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let began = self.clock.monotonic();
            let mut handled = 0;
            while let Some(event) = next {
                if let NextStep::Stop = self.handle(event)? {
                    return Ok(());
                }
                handled += 1;
                next = if handled < MAX_EVENTS_PER_TURN {
                    self.events.try_recv().ok()
                } else {
                    None
                };
            }
            self.collect().map_err(|error| format_error_chain(&error))?;
            self.propose();
            // Tick after handling messages, so that a queued heartbeat counts before a timeout.
            next_tick = self.pass_ticks(next_tick);
            let ready = self.clock.monotonic();
            if self.tell_at.take_if(|at| *at <= ready).is_some() {
                self.replica.broadcast_commit();
            }
            self.turn().map_err(|error| format_error_chain(&error))?;
            let turned = self.clock.monotonic();
            self.tell_at = match self.replica.commit_unsent() {
                true => self.tell_at.or(Some(turned + self.options.tell_after)),
                false => None,
            };
            self.publish();
            self.deliver();
            let ended_at = self.clock.monotonic();
            if ended_at - began >= SLOW_TURN {
                tracing::warn!(
                    events_ms = (ready - began).as_millis(),
                    turn_ms = (turned - ready).as_millis(),
                    answers_ms = (ended_at - turned).as_millis(),
                    handled,
                    "A Raft round was slow: the disk or the CPU is busy."
                );
            }
        }
    }

    /// The next timer deadline.
    fn next_deadline(&self) -> Duration {
        let gathered = self.gather_until.map(|until| {
            // Queued proposals stop waiting once no entry is in flight.
            let waits = self.replica.has_entry_in_flight();
            if waits { until } else { Duration::ZERO }
        });
        let due = [self.tell_at, gathered].into_iter().flatten();
        due.min().unwrap_or(Duration::MAX)
    }

    /// Proposes queued commands. While an entry is in flight, they are batched into the next one.
    fn propose(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let now = self.clock.monotonic();
        let until = *self.gather_until.get_or_insert(now + self.options.gather);
        if now < until
            && self.replica.has_entry_in_flight()
            && self.proposals.len() < self.options.max_entry_commands
        {
            return;
        }
        self.gather_until = None;
        let proposals = std::mem::take(&mut self.proposals);
        self.replica.propose(proposals, self.reading());
    }

    fn reading(&self) -> ClockReading {
        ClockReading {
            wall_ms: self.clock.wall().as_millis(),
            monotonic: self.clock.monotonic(),
        }
    }

    fn ticket(&mut self) -> CallerTicket {
        self.next_ticket += 1;
        self.next_ticket
    }

    fn handle(&mut self, event: DriverEvent<M>) -> Result<NextStep, String> {
        match event {
            DriverEvent::Propose { command, reply } => {
                let ticket = self.ticket();
                self.proposers.insert(ticket, ProposalWaiter::One(reply));
                self.proposals.push((ticket, command));
            }
            DriverEvent::ProposeMany(mut many) => {
                let (commands, reply) = many.take();
                for (number, command) in commands {
                    let ticket = self.ticket();
                    let proposer = ProposalWaiter::OfMany(reply.clone(), number);
                    self.proposers.insert(ticket, proposer);
                    self.proposals.push((ticket, command));
                }
            }
            DriverEvent::Read { reply } => {
                let ticket = self.ticket();
                self.readers.insert(ticket, reply);
                self.replica.read(ticket);
            }
            DriverEvent::Receive(messages) => {
                for message in messages {
                    self.replica
                        .receive(message)
                        .map_err(|error| format_error_chain(&error))?;
                }
            }
            DriverEvent::LearnStamps(stamps) => {
                self.replica
                    .learn_stamps(&stamps)
                    .map_err(|error| format_error_chain(&error))?;
                self.shared.roster.learn(&stamps);
            }
            DriverEvent::Unreachable(member) => self.replica.unreachable(member),
            DriverEvent::Campaign => self.replica.campaign(),
            DriverEvent::Transfer(to) => self.replica.transfer(to),
            DriverEvent::Change {
                request_id,
                change,
                reply,
            } => {
                let ticket = self.ticket();
                self.changers.insert(ticket, reply);
                self.replica.clock(self.reading());
                self.replica.change(ticket, &request_id, &change);
            }
            DriverEvent::Introduce {
                member,
                stamp,
                address,
            } => {
                self.replica.clock(self.reading());
                self.replica.introduce(member, stamp, &address);
                self.remember_peer(member, address);
            }
            DriverEvent::Hear { from, note } => {
                self.replica.receive_gossip(from, &note, self.reading())
            }
            DriverEvent::Wake => {}
            DriverEvent::Halt(reason) => return Err(reason),
            DriverEvent::Stop => return Ok(NextStep::Stop),
        }
        Ok(NextStep::Go)
    }

    fn pass_ticks(&mut self, mut next_tick: Duration) -> Duration {
        let now = self.clock.monotonic();
        let mut passed = 0;
        self.replica.clock(self.reading());
        while next_tick <= now && passed < MAX_TICKS_PER_TURN {
            self.replica.tick();
            next_tick += self.options.tick;
            passed += 1;
        }
        if next_tick <= now {
            now + self.options.tick
        } else {
            next_tick
        }
    }

    fn turn(&mut self) -> Result<(), ReplicaError> {
        let (transport, roster) = (&self.transport, &self.shared.roster);
        self.replica.turn(&mut |messages| {
            let mut by_peer: BTreeMap<u64, Vec<Message>> = BTreeMap::new();
            for message in messages {
                by_peer.entry(message.to).or_default().push(message);
            }
            for (to, messages) in by_peer {
                transport.send(roster.peer_header(to), messages);
            }
        })
    }

    fn publish(&mut self) {
        let mark = self.replica.mark();
        if self.shared.published.load().mark != mark {
            let view = self.replica.view();
            self.shared.published.store(Arc::new(PublishedState {
                view,
                mark,
                history: self.replica.state().history(),
            }));
            self.shared.applied.send_replace(mark.position.index);
        }
        let status = self.replica.status();
        let leadership = status.leadership();
        self.shared.status.send_if_modified(|current| {
            let changed = *current != status;
            if changed {
                *current = status;
            }
            changed
        });
        self.shared
            .leadership
            .send_if_modified(|current| std::mem::replace(current, leadership) != leadership);
    }

    fn deliver(&mut self) {
        for output in self.replica.take_outputs() {
            match output {
                ReplicaOutput::Answered(ticket, result) => {
                    if let Some(proposer) = self.proposers.remove(&ticket) {
                        proposer.send_result(result);
                    }
                }
                ReplicaOutput::ReadReady(ticket, result) => {
                    if let Some(reply) = self.readers.remove(&ticket) {
                        let _ = reply.send(result);
                    }
                }
                ReplicaOutput::TakeSnapshot(job) => {
                    let (inbox, snapshot_store) =
                        (self.inbox.clone(), self.shared.snapshot_store.clone());
                    self.spawn("snapshot", move || {
                        lower_priority();
                        inbox.put(BackgroundResult::Snapshot(make_snapshot(
                            &snapshot_store,
                            *job,
                        )));
                    });
                }
                ReplicaOutput::Fetch {
                    from,
                    offer,
                    state_dir,
                } => {
                    let fetcher = SnapshotFetcher {
                        transport: self.transport.clone(),
                        letter: self.shared.roster.peer_header(from),
                        root: self.root.clone(),
                        snapshot_store: self.shared.snapshot_store.clone(),
                        incoming: self.incoming.clone(),
                        stopping: self.stopping.clone(),
                        counters: self.shared.counters.clone(),
                    };
                    let inbox = self.inbox.clone();
                    self.spawn("fetch", move || {
                        inbox.put(BackgroundResult::Fetched(fetcher.fetch(&offer, &state_dir)));
                    });
                }
                ReplicaOutput::FetchHistory { from, gap } => {
                    let transport = self.transport.clone();
                    let letter = self.shared.roster.peer_header(from);
                    let inbox = self.inbox.clone();
                    self.spawn("history", move || {
                        let first = gap.after.last + 1;
                        let records = fetch::fetch_history(transport.as_ref(), letter, gap);
                        inbox.put(BackgroundResult::History { first, records });
                    });
                }
                ReplicaOutput::Changed(ticket, result) => {
                    if let Some(reply) = self.changers.remove(&ticket) {
                        let _ = reply.send(result);
                    }
                }
                ReplicaOutput::Note { to, note } => {
                    self.transport
                        .note(self.shared.roster.peer_header(to), note);
                }
                ReplicaOutput::MembersChanged => self.members_changed(),
                ReplicaOutput::RoleChanged => {
                    let status = self.replica.status();
                    tracing::info!(
                        member = status.member,
                        raft_term = status.term,
                        leader = status.leader,
                        role = ?status.role,
                        "The group's leadership changed."
                    );
                }
                ReplicaOutput::StateReplaced => self.replace_history(),
            }
        }
    }

    /// Records the address of a peer that is not yet in the local log. A joining member must
    /// respond before it knows its cluster.
    fn remember_peer(&mut self, member: u64, address: String) {
        let is_known = |meta: &LogMeta| meta.members.known.contains_key(&member);
        if !is_address(&address) || self.replica.log().meta().is_some_and(is_known) {
            return;
        }
        let full = self.strangers.len() >= MAX_STRANGERS && !self.strangers.contains_key(&member);
        if full || self.strangers.get(&member) == Some(&address) {
            return;
        }
        self.strangers.insert(member, address);
        self.members_changed();
    }

    /// Publishes the current membership to the components that need it.
    fn members_changed(&mut self) {
        if let Some(meta) = self.replica.log().meta() {
            let members = &meta.members;
            self.strangers
                .retain(|id, _| !members.known.contains_key(id) && !members.retired(*id));
            let mut addresses = self.strangers.clone();
            addresses.extend(members.addresses());
            self.shared.roster.set_members(members.clone());
            self.transport.members(&addresses);
        }
    }

    /// Removes snapshot files superseded by the newest local one.
    fn sweep_snapshots(&self, ours: LogPosition) {
        if let Err(error) = self.shared.snapshot_store.sweep(ours) {
            let error = format_error_chain(&error);
            tracing::warn!(error, "Failed to remove old snapshot files.");
        }
    }

    fn replace_history(&mut self) {
        let reader = self.replica.state().history_reader();
        self.shared.history.store(Arc::new(HistoryHolder(reader)));
        if let Some(position) = self.replica.newest_snapshot() {
            self.sweep_snapshots(position);
        }
        // A snapshot job may still flush the old state; then the next start removes it.
        if !self.replica.snapshot_in_progress()
            && let Err(error) = self.root.sweep(self.replica.state_dir())
        {
            let error = format_error_chain(&error);
            tracing::warn!(
                error,
                "Failed to remove an old state directory; will retry at the next start."
            );
        }
    }

    /// Collects the results of finished background work.
    fn collect(&mut self) -> Result<(), ReplicaError> {
        self.background.retain(|thread| !thread.is_finished());
        for done in self.inbox.take() {
            match done {
                BackgroundResult::Snapshot(file) => {
                    if let Some(file) = &file {
                        self.sweep_snapshots(file.header.mark.position);
                    }
                    self.replica.snapshot_made(file.as_ref())?;
                }
                BackgroundResult::Fetched(prepared) => self.replica.fetched(prepared)?,
                BackgroundResult::History { first, records } => {
                    self.replica.history_fetched(first, records)
                }
            }
        }
        Ok(())
    }

    fn spawn(&mut self, name: &'static str, work: impl FnOnce() + Send + 'static) {
        match std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(work)
        {
            Ok(thread) => self.background.push(thread),
            Err(error) => {
                add_to_counter(&self.shared.counters.snapshots_failed, 1);
                tracing::error!(%error, name, "Failed to spawn a thread.");
            }
        }
    }
}
