//! A simulated member: its persistent disks and its transient process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_coordinator::leader::reconciler::{LeaderReconciler, ProposalKey};
use oast_coordinator::leader::term_state::SessionId;
use oast_coordinator::operations::restore::first_record;
use oast_daemon::build_info::BuildInfo;
use oast_ledger::state::{Command, CommandRequest, DeliveryResult, VERSION};
use oast_model::feature::Feature;
use oast_model::time::Timestamp;
use oast_replication::consensus::change::MembershipChange;
use oast_replication::consensus::counters::RaftCounters;
use oast_replication::consensus::machine::{EncodedCommand, StateView as _};
use oast_replication::consensus::open::{self, InitialMembership, MemberOpenError, MemberStores};
use oast_replication::consensus::options::RaftOptions;
use oast_replication::consensus::replica::{
    CallerTicket, ClockReading, GossipMessage, RaftReplica, ReplicaOutput, SnapshotJob,
};
use oast_replication::consensus::roster::{PeerHeader, PeerRoster};
use oast_replication::store::identity::MemberIdentity;
use oast_replication::store::log::LogStore as _;
use oast_replication::store::members::MemberTable;
use oast_replication::store::snapshot::{SnapshotHeader, SnapshotOffer, SnapshotStore};
use oast_replication::store::space::SpaceLevel;
use oast_replication::store::state::{
    AppliedMark, HistoryGap, HistoryTail, StateRoot as _, StateStore as _, next_name,
};
use raft::eraftpb::{ConfState, Message};

use crate::disk::log::{LogDisk, SimLog};
use crate::disk::state::SimRoot;
use crate::machine::{SimMachine, SimView};
use crate::plan::Plan;
use crate::queue::Micros;
use crate::request::Ask;
use crate::stream::{StreamId, Up};

/// Name of the farm.
pub const CLUSTER: &str = "sim";
/// The initial wall-clock time: 2026-01-01T00:00:40Z, so that a minute boundary falls in the middle
/// of the run.
pub const EPOCH_MS: u64 = 1_767_225_640_000;

/// A member's address.
pub fn address_of(member: u64) -> String {
    format!("member-{member}:7443")
}

/// Creation stamp of a member's first disk.
pub fn stamp_of(member: u64) -> u64 {
    1_000 + member
}

/// The replica of the simulation.
pub type SimReplica = RaftReplica<SimMachine, SimLog, SimRoot>;

/// An external input to a member.
#[derive(Debug)]
pub enum Input {
    /// From a peer.
    Peer(Arc<PeerHeader>, Box<Message>),
    /// A peer's gossip message, outside Raft.
    Note(Arc<PeerHeader>, Box<GossipMessage>),
    /// A peer rejects our messages, with this code.
    Refused(&'static str),
    /// From a client, maybe through another member.
    Ask(Box<Ask>),
    /// From a worker.
    Up(StreamId, Up),
    /// A stream has ended.
    Lost(StreamId),
    /// Background work has finished.
    Done(u64),
    /// Stand for election.
    Campaign,
    /// Hand leadership over.
    Transfer(u64),
    /// The operator's call.
    Change {
        /// The attempt's number.
        call: u64,
        /// The request id, which is the same for all attempts.
        request_id: String,
        /// The requested change.
        change: Box<MembershipChange>,
    },
    /// A proposal from the reconciler.
    Propose(Box<(Waiter, CommandRequest)>),
    /// Time for a turn.
    Tick,
    /// The commit index must now be sent to the followers.
    Tell,
}

/// The party that is waiting for a result from the replica.
#[derive(Debug)]
pub enum Waiter {
    /// The reconciler.
    Office(ProposalKey),
    /// A client.
    Ask(Box<Ask>),
    /// A client whose submission carries this slot reservation.
    Offered(Box<Ask>, u64),
    /// A worker's Hello, recorded in this term.
    Hello(StreamId, u64),
    /// A worker's report.
    Report(StreamId, u64),
    /// Workers' heartbeats, whose replies require proof that this member leads in the term.
    Beats {
        /// Stream and number.
        beats: Vec<(StreamId, u64)>,
        /// The term.
        term: Option<u64>,
    },
    /// The operator's call.
    Operator(u64),
    /// The outbox of the leader of this term.
    Deliveries(u64, Vec<DeliveryResult>),
    /// No waiter: the proposer checks the state instead.
    Nobody,
}

/// Work outside the replica.
pub enum Background {
    /// A snapshot file is written.
    Snapshot(Box<SnapshotJob<SimView>>),
    /// A snapshot file is fetched.
    Fetch {
        /// The source member.
        from: u64,
        /// The offered snapshot.
        offer: SnapshotOffer,
        /// The target state directory.
        state_dir: String,
    },
    /// History is fetched.
    History {
        /// The source member.
        from: u64,
        /// The missing range.
        gap: HistoryGap,
    },
}

impl std::fmt::Debug for Background {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Background::Snapshot(_) => "Snapshot",
            Background::Fetch { .. } => "Fetch",
            Background::History { .. } => "History",
        })
    }
}

/// This member's side of a worker's session.
#[derive(Debug, Default)]
pub struct Reception {
    /// Messages that are queued while a report is being recorded.
    pub queue: std::collections::VecDeque<Up>,
    /// A proposal is waiting for its result.
    pub waits: bool,
    /// The worker's initial Hello.
    pub hello: Option<Up>,
    /// Its session id, once admitted.
    pub session: Option<SessionId>,
}

/// The process.
pub struct Node {
    /// Its member.
    pub id: u64,
    /// The Raft replica.
    pub replica: SimReplica,
    /// The peers that it accepts.
    pub roster: PeerRoster,
    /// The leader's reconciler.
    pub reconciler: LeaderReconciler,
    /// Inputs that arrived while it was busy or paused.
    pub inbox: Vec<Input>,
    /// It waits for its disk until then.
    pub busy_until: Micros,
    /// The last turn's outputs, to be delivered once the disk has finished.
    pub outputs: Vec<ReplicaOutput<SimMachine>>,
    /// When the next tick is due.
    pub next_tick: Micros,
    /// A commit index broadcast is scheduled.
    pub tells: bool,
    /// Waiting callers, by ticket.
    pub waiters: BTreeMap<CallerTicket, Waiter>,
    /// The ticket counter.
    pub next_ticket: CallerTicket,
    /// Workers' sessions.
    pub receptions: BTreeMap<StreamId, Reception>,
    /// Heartbeats that came since the last tick.
    pub beats: Vec<(StreamId, u64)>,
    /// The stream of each leader session.
    pub streams: BTreeMap<SessionId, StreamId>,
    /// Background work.
    pub jobs: BTreeMap<u64, Background>,
    /// The job counter.
    pub next_job: u64,
    /// The state as readers see it.
    pub view: SimView,
    /// Its position.
    pub mark: AppliedMark,
    /// The term in which this member leads with the full state.
    pub leading: Option<u64>,
    /// Numbers the reconciler's wake-ups.
    pub reconciler_wake: u64,
    /// The reconciler needs to run.
    pub look: bool,
    /// When the cluster version and disk space are next checked.
    pub next_look: Micros,
    /// Its history gap after its last turn.
    pub gap: Option<HistoryGap>,
    /// Reports that were accepted while the last turn's results were being delivered.
    pub late_proposals: Vec<(CallerTicket, EncodedCommand)>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("replica", &self.replica)
            .finish_non_exhaustive()
    }
}

/// The history in a backup.
#[derive(Debug)]
pub struct SavedHistory {
    /// Its end.
    pub tail: HistoryTail,
    /// All its records.
    pub records: Vec<Vec<u8>>,
}

/// A member, running or not.
#[derive(Debug)]
pub struct Member {
    /// Raft id.
    pub id: u64,
    /// Counts its starts.
    pub life: u32,
    /// When each process ended. Messages that were due to be sent later never were.
    pub ended: Vec<Micros>,
    /// The log's disk.
    pub log: LogDisk,
    /// The states' disk.
    pub root: Arc<SimRoot>,
    /// Its snapshot files.
    pub snapshot_store: SnapshotStore,
    identity: MemberIdentity,
    /// The group's founding members, if this is one of them.
    founders: Vec<u64>,
    /// It was removed from the group, or its disk was wiped and the others reject it. It never
    /// restarts.
    pub gone: bool,
    /// Its disk was wiped.
    pub wiped: bool,
    /// Its wall-clock offset, in milliseconds.
    pub calendar: i64,
    /// The origin of its monotonic clock.
    origin: Micros,
    /// It is paused until this time.
    pub paused_until: Micros,
    /// The highest cluster version that its binary supports.
    pub supports: u32,
    /// Its free space level.
    pub space: SpaceLevel,
    /// A disk failure was injected, so it is allowed to stop.
    pub may_stop: bool,
    /// The process.
    pub node: Option<Box<Node>>,
}

impl Member {
    /// A member that was never started.
    pub fn new(
        id: u64,
        log: LogDisk,
        (calendar, origin): (i64, Micros),
        founders: Vec<u64>,
    ) -> Member {
        Member {
            id,
            life: 0,
            ended: Vec::new(),
            root: Arc::new(SimRoot::new(log.clone())),
            log,
            snapshot_store: SnapshotStore::in_memory(),
            identity: MemberIdentity {
                cluster: CLUSTER.to_owned(),
                member: id,
                stamp: stamp_of(id),
            },
            founders,
            gone: false,
            wiped: false,
            calendar,
            origin,
            paused_until: 0,
            supports: VERSION,
            space: SpaceLevel::Room,
            may_stop: false,
            node: None,
        }
    }

    /// Starts a process that opens the disks.
    ///
    /// # Errors
    /// Why the member failed to start.
    pub fn start(&mut self, plan: &Plan, now: Micros) -> Result<(), MemberOpenError> {
        self.life += 1;
        self.paused_until = 0;
        self.may_stop = false;
        self.log.begin(now);
        let mut stores = MemberStores {
            log: SimLog::open(&self.log),
            root: self.root.clone(),
            snapshot_store: self.snapshot_store.clone(),
            identity: self.identity.clone(),
        };
        let address = address_of(self.id);
        let membership = InitialMembership {
            cluster: CLUSTER.to_owned(),
            member: self.id,
            initial: self
                .founders
                .iter()
                .map(|id| (*id, address_of(*id)))
                .collect(),
            address: address.clone(),
            stamp: None,
        };
        open::initialize_member(&mut stores, &membership)?;
        let options: &RaftOptions = &plan.options;
        let incarnation = self.id << 32 | u64::from(self.life);
        let counters = Arc::new(RaftCounters::default());
        let replica: SimReplica =
            open::open_replica(stores, options, (incarnation, &address), counters)?;
        let meta = replica.log().meta();
        let known = meta.map(|meta| meta.known_stamps.clone());
        let roster = PeerRoster::new(
            self.identity.clone(),
            known.unwrap_or_default(),
            address,
            self.supports,
            BuildInfo::default(),
        );
        if let Some(meta) = meta {
            roster.set_members(meta.members.clone());
        }
        let view = replica.view();
        let mark = replica.mark();
        self.node = Some(Box::new(Node {
            id: self.id,
            view,
            mark,
            replica,
            roster,
            reconciler: LeaderReconciler::new(plan.lease_ttl),
            inbox: Vec::new(),
            busy_until: 0,
            outputs: Vec::new(),
            next_tick: now + plan.options.tick.as_micros() as Micros,
            tells: false,
            waiters: BTreeMap::new(),
            next_ticket: 0,
            receptions: BTreeMap::new(),
            beats: Vec::new(),
            streams: BTreeMap::new(),
            jobs: BTreeMap::new(),
            next_job: 0,
            leading: None,
            reconciler_wake: 0,
            look: true,
            next_look: now,
            gap: None,
            late_proposals: Vec::new(),
        }));
        Ok(())
    }

    /// Erases the member's disks; the next process finds no trace of earlier data.
    pub fn wipe(&mut self) {
        self.log.wipe();
        self.root.wipe();
        // Memory cannot fail.
        let _ = self.snapshot_store.wipe();
        self.identity.stamp += 500_000;
        self.wiped = true;
    }

    /// Replaces the member's disks with a restored state, as `oast operator restore` does.
    pub fn restore(&mut self, view: &SimView, mark: AppliedMark, history: &SavedHistory) {
        const IN_MEMORY: &str = "memory cannot fail";
        self.log.wipe();
        self.root.wipe();
        self.snapshot_store = SnapshotStore::in_memory();
        let state_dir = next_name("");
        let records = &mut view.records().map(Ok);
        let state = self.root.create(&state_dir, mark, history.tail, records);
        let mut state = state.expect(IN_MEMORY);
        if !history.records.is_empty() {
            state.fill(1, history.records.clone()).expect(IN_MEMORY);
        }
        state.syncer()().expect(IN_MEMORY);
        let conf_state = ConfState {
            voters: self.founders.clone(),
            ..ConfState::default()
        };
        let members = MemberTable::from_voters(self.founders.iter().copied());
        let header = SnapshotHeader {
            cluster: CLUSTER.to_owned(),
            mark,
            conf_state: conf_state.clone(),
            members: members.clone(),
            digest: view.exact_digest(),
            history: history.tail,
        };
        let snapshot = self.snapshot_store.write(header, view.records());
        snapshot.expect(IN_MEMORY);
        let first = first_record(
            self.identity.clone(),
            (conf_state, members),
            mark,
            state_dir,
        );
        SimLog::open(&self.log).write(first).expect(IN_MEMORY);
    }

    /// Its monotonic clock.
    pub fn monotonic(&self, now: Micros) -> Duration {
        Duration::from_micros(self.origin + now)
    }

    /// Its wall clock.
    pub fn wall(&self, now: Micros) -> Timestamp {
        let right = EPOCH_MS + now / 1_000;
        Timestamp::from_millis(right.saturating_add_signed(self.calendar))
    }

    /// Both clocks as the replica reads them.
    pub fn reading(&self, now: Micros) -> ClockReading {
        ClockReading {
            wall_ms: self.wall(now).as_millis(),
            monotonic: self.monotonic(now),
        }
    }

    /// Whether the given process lived long enough to send a message that was due at `departs`.
    pub fn was_sent(&self, life: u32, departs: Micros) -> bool {
        match self.ended.get(life as usize - 1) {
            Some(ended) => departs <= *ended,
            None => true,
        }
    }

    /// The peer header for its outgoing messages.
    pub fn peer_header(&self, roster: &PeerRoster, to: u64) -> PeerHeader {
        PeerHeader {
            low_on_space: self.space != SpaceLevel::Room,
            ..roster.peer_header(to)
        }
    }

    /// Removes the states and snapshots that a newer one has superseded, as the driver does.
    pub fn sweep(&self, node: &Node) {
        // Removal from memory cannot fail.
        if let Some(ours) = node.replica.newest_snapshot() {
            let _ = self.snapshot_store.sweep(ours);
        }
        if !node.replica.snapshot_in_progress() {
            let _ = self.root.sweep(node.replica.state_dir());
        }
    }
}

impl Node {
    /// Registers a waiter and returns its ticket.
    pub fn ticket(&mut self, waiter: Waiter) -> CallerTicket {
        self.next_ticket += 1;
        self.waiters.insert(self.next_ticket, waiter);
        self.next_ticket
    }

    /// Attaches a free slot from the reconciler to a submission, as the farm's API does.
    pub fn reserve_slot(&mut self, request: &CommandRequest) -> Option<(u64, CommandRequest)> {
        let Command::SubmitRun(submit) = &request.command else {
            return None;
        };
        if self.reconciler.term_state().term() != self.leading
            || !self.view.has(Feature::LeasedSubmissions)
        {
            return None;
        }
        let (offer, vacancy) = self.reconciler.offer()?;
        let command = Command::StartRun {
            submit: Box::new(submit.clone()),
            worker: vacancy.worker,
            incarnation: vacancy.incarnation,
        };
        Some((
            offer,
            CommandRequest {
                command,
                ..request.clone()
            },
        ))
    }

    /// Registers background work.
    pub fn job(&mut self, work: Background) -> u64 {
        self.next_job += 1;
        self.jobs.insert(self.next_job, work);
        self.next_job
    }
}
