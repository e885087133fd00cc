//! The reconciler: the leader's decisions, without I/O.
//!
//! ```text
//! view, time ─> turn ─> LeaderAction::Propose{key, ..} ─> record_outcome(key, ..) ──┐
//! worker message ─> admit | record_alive | observe | disconnect ─> term state       ├─> next turn
//!               turn ─> LeaderAction::Send | Close ─> undelivered(..) ──────────────┘
//! ```
//!
//! The reconciler reads no clock, never blocks and holds no channel. It takes the time and the
//! ledger as arguments, returns [`LeaderAction`]s, and learns their outcomes through calls.
//! [`super::LeaderService`] drives it with tokio; the simulator has its own driver.
//!
//! Decisions use ledger time ([`LedgerTime`]), not the current leader's wall clock. Otherwise a
//! "not before" time stamped by a leader with a fast clock would delay the task until the next
//! leader's clock caught up.

mod cron;
mod expiry;
mod freshness;
mod incidents;
mod jobs;
mod planning;
mod pools;
mod rescans;
mod resting;
mod scaling;
mod sites;
mod turn;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use oast_ledger::monitor::IncidentMonitor;
use oast_ledger::rollout::UnhealthyInstances;
use oast_ledger::schedule::{FreeSlot, PendingGrants, SchedulingRules};
use oast_ledger::state::{Command, Ledger};
use oast_model::digest::Digest;
use oast_model::fleet::{FleetWatch, ObservedFleet};
use oast_model::ids::{LeaseToken, TaskId};
use oast_model::names::{FleetName, ImageName, PipelineName, SetName, TeamName, WorkerName};
use oast_model::task::TaskAssignment;
use oast_model::time::Timestamp;
use oast_replication::consensus::time::LedgerTime;

use super::failed_decisions::FailedDecisions;
use super::term_state::{ConnectedWorker, SessionId, TermState};
use cron::CronTriggers;
use freshness::ObservationFreshness;
use pools::DemandTrends;
use resting::RestingFleets;
use scaling::ScalingMemory;

/// Longest time between two turns of a leader: bounds the harm of a missed wake-up.
pub const TURN_MAX: Duration = Duration::from_secs(1);
/// Backoff after a rejection, so that a faulty planner cannot flood the log.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// Identifies a proposal, which is not repeated while its outcome is pending.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProposalKey {
    /// A lease for a task.
    Grant(TaskId),
    /// The end of a lease.
    Expire(LeaseToken),
    /// The next step of a fleet's rollout or repair, or its new size.
    Fleet(FleetName),
    /// A due cron schedule.
    Cron(TeamName, PipelineName),
    /// A fleet's job that is due.
    Job(FleetName, String),
    /// A resize of a worker scale set.
    Pool(FleetName, SetName),
    /// The expiry of an image's versions.
    Expiry(ImageName),
    /// A scheduled rescan of a version.
    Rescan(ImageName, u32),
    /// The record that the farm has a gallery.
    Gallery,
    /// The record of a worker's region and labels.
    Site(WorkerName),
    /// The failures and recoveries of fleets.
    Incidents,
}

/// A message from the leader to a worker.
#[derive(Clone, Debug, PartialEq)]
pub enum WorkerMessage {
    /// New leases for the worker, and known ones that have ended.
    Assignments {
        /// The leader's term.
        term: u64,
        /// Number of the last command that the leader has applied.
        applied: u64,
        /// Work to start. The values of its secrets are not filled in yet.
        begin: Vec<TaskAssignment>,
        /// Tokens that have ended.
        ended: Vec<LeaseToken>,
    },
    /// The complete list of fleets that the worker should watch from now on.
    Observe(Vec<FleetWatch>),
}

/// The contents of a heartbeat, beyond the fact that its worker is alive.
#[derive(Clone, Debug, Default)]
pub struct WorkerHeartbeat {
    /// Layers in the worker's cache.
    pub cached: BTreeSet<Digest>,
    /// Leases that it is working on or has pending reports for.
    pub held: BTreeSet<LeaseToken>,
    /// [`WorkerMessage::Assignments::applied`] of the newest message that it has processed.
    pub obeyed: u64,
    /// The worker is shutting down and accepts no new tasks.
    pub leaving: bool,
}

/// An action requested by the reconciler.
#[derive(Clone, Debug)]
pub enum LeaderAction {
    /// Propose a command, then call [`LeaderReconciler::record_outcome`].
    Propose {
        /// Identifies the proposal.
        key: ProposalKey,
        /// The command to propose.
        command: Box<Command>,
    },
    /// Send a message to a worker, in order. Call [`LeaderReconciler::undelivered`] if the worker
    /// is too slow.
    Send {
        /// The recipient.
        session: SessionId,
        /// The message.
        note: WorkerMessage,
    },
    /// End a session: it was replaced, or the term has ended.
    Close {
        /// The session to close.
        session: SessionId,
    },
}

/// The outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// It was applied.
    Applied,
    /// The ledger rejected it, or the outcome is unknown.
    NotApplied,
}

/// The inputs of one reconciler turn.
#[derive(Clone, Copy, Debug)]
pub struct TurnInput<'a> {
    /// The ledger as applied on this member.
    pub view: &'a Ledger,
    /// The newest time that the ledger has seen.
    pub applied: Timestamp,
    /// The term in which this member leads with the full state, if it does.
    pub term: Option<u64>,
    /// This member's monotonic clock.
    pub now: Duration,
    /// This member's wall clock. May jump.
    pub wall: Timestamp,
}

/// The reconciler, which makes the leader's decisions. Idle while another member leads.
#[derive(Debug)]
pub struct LeaderReconciler {
    term_state: TermState,
    clock: LedgerTime,
    /// The current term and the time of its first turn.
    began: Option<(u64, Timestamp)>,
    /// The last time at which each fleet could not be observed.
    outages: BTreeMap<FleetName, Timestamp>,
    /// Since when each fleet that has no observation has had none.
    unobserved: BTreeMap<FleetName, Timestamp>,
    /// Since when each fleet's instances have been unhealthy.
    unhealthy: BTreeMap<FleetName, UnhealthyInstances>,
    failed_plans: FailedDecisions,
    failed_sizes: FailedDecisions,
    calendars: CronTriggers,
    jobs: jobs::JobTimes,
    /// Proposals that are in flight, or that were rejected and back off until the given time.
    pending: BTreeMap<ProposalKey, Option<Duration>>,
    /// The pending proposals that are grants. Their slots count as held.
    overlay: PendingGrants,
    /// Idle slots as of the last turn.
    vacant: VecDeque<FreeSlot>,
    /// Worker sets whose size differs from demand.
    trends: DemandTrends,
    scaling: ScalingMemory,
    looks: ObservationFreshness,
    resting: RestingFleets,
    monitor: IncidentMonitor,
    /// When expired versions are next searched for.
    next_expiry: Duration,
    /// When due rescans are next searched for.
    next_rescan: Duration,
    lease_ttl: Duration,
    rules: SchedulingRules,
    acts: Vec<LeaderAction>,
}

impl LeaderReconciler {
    /// Creates a reconciler that waits for leadership. Leases expire after `lease_ttl` without a
    /// heartbeat.
    pub fn new(lease_ttl: Duration) -> LeaderReconciler {
        LeaderReconciler {
            term_state: TermState::default(),
            clock: LedgerTime::default(),
            began: None,
            outages: BTreeMap::new(),
            unobserved: BTreeMap::new(),
            unhealthy: BTreeMap::new(),
            failed_plans: FailedDecisions::default(),
            failed_sizes: FailedDecisions::default(),
            calendars: CronTriggers::default(),
            jobs: jobs::JobTimes::new(),
            pending: BTreeMap::new(),
            overlay: PendingGrants::default(),
            vacant: VecDeque::new(),
            trends: DemandTrends::new(),
            scaling: ScalingMemory::default(),
            looks: ObservationFreshness::default(),
            resting: RestingFleets::default(),
            monitor: IncidentMonitor::default(),
            next_expiry: Duration::ZERO,
            next_rescan: Duration::ZERO,
            lease_ttl,
            rules: SchedulingRules::default(),
            acts: Vec::new(),
        }
    }

    /// Sets the operator's scheduling rules.
    #[must_use]
    pub fn with_rules(self, rules: SchedulingRules) -> LeaderReconciler {
        LeaderReconciler { rules, ..self }
    }

    /// The in-memory state of the current term.
    pub fn term_state(&self) -> &TermState {
        &self.term_state
    }

    /// Takes the pending actions, in order.
    pub fn take_actions(&mut self) -> Vec<LeaderAction> {
        std::mem::take(&mut self.acts)
    }

    /// Handles a leadership change. A new term, or none, clears all state, and workers reconnect to
    /// the new leader.
    pub fn enter(&mut self, term: Option<u64>, now: Duration) {
        if self.term_state.term() != term {
            self.vacant.clear();
            self.trends.clear();
            self.scaling = ScalingMemory::default();
            self.unhealthy.clear();
            (self.failed_plans, self.failed_sizes) = Default::default();
            self.looks = ObservationFreshness::default();
            self.resting = RestingFleets::default();
            self.monitor = IncidentMonitor::default();
        }
        for session in self.term_state.enter(term, now) {
            self.acts.push(LeaderAction::Close { session });
        }
    }

    /// The bug that keeps a fleet from being planned or scaled.
    pub fn failed_decision(&self, fleet: &FleetName) -> Option<String> {
        let (what, cause) = match self.failed_plans.cause(fleet) {
            Some(cause) => ("next step", cause),
            None => ("size", self.failed_sizes.cause(fleet)?),
        };
        Some(format!("its {what} cannot be planned, because of {cause}"))
    }

    /// Admits a worker if its incarnation was recorded in the current term and none of its leases
    /// is being expired. Otherwise it would read the new session as proof that those leases are
    /// still valid. Any older session of the same worker is closed.
    pub fn admit(
        &mut self,
        term: u64,
        leading: Option<u64>,
        connected: ConnectedWorker,
        now: Duration,
    ) -> Option<SessionId> {
        self.enter(leading, now);
        let doomed = |token: &LeaseToken| self.pending.contains_key(&ProposalKey::Expire(*token));
        if leading != Some(term) || connected.told.iter().any(doomed) {
            return None;
        }
        let (id, replaced) = self.term_state.connect(connected, now);
        for session in replaced {
            self.acts.push(LeaderAction::Close { session });
        }
        Some(id)
    }

    /// Records that a session's worker is alive. False if the session has ended.
    pub fn record_alive(&mut self, session: SessionId, now: Duration) -> bool {
        self.term_state.record_alive(session, now)
    }

    /// Applies a heartbeat. True if a new turn may be needed.
    pub fn apply_heartbeat(&mut self, session: SessionId, beat: WorkerHeartbeat) -> bool {
        if let Some(connected) = self.term_state.session_mut(session) {
            connected.session.cached = beat.cached;
            if beat.leaving && !connected.leaving {
                connected.leaving = true;
                connected.session.cordoned = true;
                // One of the idle slots may belong to this worker.
                self.vacant.clear();
            }
        }
        self.term_state
            .record_held_leases(session, &beat.held, beat.obeyed)
    }

    /// Stores a session's fleet observation.
    pub fn observe(&mut self, session: SessionId, fleet: FleetName, observation: ObservedFleet) {
        self.resting.wake(&fleet);
        self.term_state.observe(session, fleet, observation);
    }

    /// Removes a session and its observations. Its leases remain until they expire.
    pub fn disconnect(&mut self, session: SessionId) {
        self.vacant.clear();
        self.term_state.disconnect(session);
    }

    /// Handles an undeliverable message: the session is too slow or gone.
    pub fn undelivered(&mut self, session: SessionId) {
        self.disconnect(session);
    }

    /// A slot for the first task of a run that is being submitted ([`Command::StartRun`]), if no
    /// queued task needs it. It counts as held until the submission completes; then call
    /// [`LeaderReconciler::release_reservation`].
    pub fn offer(&mut self) -> Option<(u64, FreeSlot)> {
        let vacancy = self.vacant.pop_front()?;
        Some((self.overlay.reserve_slot(vacancy.clone()), vacancy))
    }

    /// Whether [`LeaderReconciler::offer`] has a slot to reserve.
    pub fn has_vacancy(&self) -> bool {
        !self.vacant.is_empty()
    }

    /// Releases a completed submission's reservation. The next turn's view must include the
    /// submission.
    pub fn release_reservation(&mut self, offer: u64) {
        self.overlay.release_slot(offer);
    }

    /// Records a proposal's outcome.
    pub fn record_outcome(&mut self, key: &ProposalKey, outcome: ProposalOutcome, now: Duration) {
        match outcome {
            ProposalOutcome::Applied => {
                self.pending.remove(key);
                if let ProposalKey::Grant(task) = key {
                    self.overlay.settle(*task, true);
                }
            }
            // The state changed between planning and apply; a later turn plans again.
            ProposalOutcome::NotApplied => {
                if let Some(until) = self.pending.get_mut(key) {
                    *until = Some(now + REFUSED_PAUSE);
                }
            }
        }
    }

    fn propose(&mut self, key: ProposalKey, command: Command) {
        if self.pending.contains_key(&key) {
            return;
        }
        self.pending.insert(key.clone(), None);
        let command = Box::new(command);
        self.acts.push(LeaderAction::Propose { key, command });
    }

    /// Clears expired backoffs and returns when the next one ends.
    fn expire_backoffs(&mut self, now: Duration) -> Duration {
        let overlay = &mut self.overlay;
        self.pending.retain(|key, until| {
            let rests = until.is_none_or(|until| until > now);
            if let (ProposalKey::Grant(task), false) = (key, rests) {
                overlay.settle(*task, false);
            }
            rests
        });
        self.pending
            .values()
            .flatten()
            .map(|until| *until - now)
            .min()
            .unwrap_or(TURN_MAX)
    }
}

#[cfg(test)]
mod tests;
