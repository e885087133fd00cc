//! Leader-only duties: worker sessions, leases, rollouts and cron schedules.
//!
//! ```text
//!   view changed ───┐
//!   worker message ─┼─> reconciler turn: read ledger and term state ─> actions
//!   time passed ────┘   (pure, see [`reconciler`])                     (performed here)
//! ```
//!
//! All state here lives in memory for one term ([`term_state::TermState`]): connected workers, heartbeat times
//! and fleet observations. A new leader starts empty and gives every lease a full TTL; durable
//! state belongs in the ledger. Each reconciler turn compares actual with desired state
//! (level-triggered), so a missed event only delays work by one turn.

mod app_tokens;
mod claims;
mod failed_decisions;
mod figures;
mod folder_workers;
mod heartbeats;
mod inventory;
pub mod live_state;
pub(super) mod live_status;
mod metrics;
mod permits;
mod possession;
mod quarantine;
pub mod reconciler;
mod reports;
pub mod reservations;
pub mod sessions;
pub mod shells;
pub mod term_state;
mod tickets;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use oast_artifacts::ArtifactStore;
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::panic::lock_or_abort;
use oast_daemon::random;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_ledger::autoscale::ScalingOutlook;
use oast_ledger::schedule::{SchedulableWorker, SchedulingRules};
use oast_ledger::state::{Command, InventoryAnswer, ShellScope};
use oast_model::codec::Packed as _;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::{ObservedFleet, ReleaseFigures};
use oast_model::names::{FleetName, WorkerName};
use oast_model::task::{BatchAction, ShellOrder, TaskAssignment, WorkOrder};
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::to_worker::Message;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{debug, info, warn};

use self::live_state::{LeaderSight, WorkerSight};
use crate::figures::meter::FleetMeter;
use crate::ledger_client::{AppliedWrite, LedgerClient, WriteError};
use crate::provenance::ProvenanceSigner;
use crate::secrets::SecretStore;
use crate::tokens::hash_token;
use claims::StepClaims;
use heartbeats::PendingHeartbeats;
use metrics::{LeaderMetrics, ReadyTask};
use permits::TermBudget;
use reconciler::{
    LeaderAction, LeaderReconciler, ProposalKey, ProposalOutcome, TurnInput, WorkerMessage,
};
use reservations::{ReturnedSlots, SlotReservation};
use sessions::SessionOutbox;
use shells::{PendingShells, ShellEnd};
use term_state::SessionId;

/// After each turn, sleep for this multiple of its duration. Decisions then use at most a third of
/// a core, and intervening changes are batched.
const REST: u32 = 2;
/// Long enough for a machine and its worker to start, including a few retries.
const INVITED: Duration = Duration::from_secs(6 * 60 * 60);
/// Sleeps are deferred until they add up to this much, the timer's resolution, so occasional turns
/// are never delayed.
const REST_AT_ONCE: Duration = Duration::from_millis(2);

/// The leader's settings for workers.
#[derive(Clone, Copy, Debug)]
pub struct LeaderOptions {
    /// Time without a heartbeat after which a lease expires. Default 15 s.
    pub lease_ttl: Duration,
    /// Time between a worker's heartbeats; at most a third of `lease_ttl`. Default 2 s.
    pub heartbeat: Duration,
    /// Operator settings for scheduling.
    pub rules: SchedulingRules,
    /// Whether workers join with tokens, which is the case if the farm has certificates. Default
    /// false.
    pub joins: bool,
}

impl Default for LeaderOptions {
    fn default() -> LeaderOptions {
        LeaderOptions {
            lease_ttl: Duration::from_secs(15),
            heartbeat: Duration::from_secs(2),
            rules: SchedulingRules::default(),
            joins: false,
        }
    }
}

/// An in-flight proposal.
struct PendingProposal {
    key: ProposalKey,
    /// The kind of its command.
    kind: u32,
    /// The task, if the proposal grants a lease.
    ready: Option<ReadyTask>,
    /// The instances that it replaces with their own version.
    replacements: Option<metrics::Replacements>,
}

/// The accumulated sleep between turns.
#[derive(Debug, Default)]
struct TurnPacer {
    /// When the accumulated sleep would end.
    rested: Duration,
}

impl TurnPacer {
    /// How long to sleep after a turn.
    fn after(&mut self, began: Duration, ended_at: Duration) -> Option<Duration> {
        let took = ended_at.saturating_sub(began);
        self.rested = self.rested.max(began) + took * (1 + REST);
        let owed = self.rested.saturating_sub(ended_at);
        (owed >= REST_AT_ONCE).then_some(owed)
    }
}

/// Executes the decisions of the reconciler ([`LeaderReconciler`]). Idle while another member leads.
pub struct LeaderService {
    farm: LedgerClient,
    secrets: SecretStore,
    provenance_signer: ProvenanceSigner,
    artifacts: ArtifactStore,
    clock: SharedClock,
    tasks: TaskRegistry,
    options: LeaderOptions,
    meters: LeaderMetrics,
    /// Lock this before `outboxes` when both are needed.
    reconciler: Mutex<LeaderReconciler>,
    /// Outgoing queues to connected workers. Bounded; a session that does not keep up is ended.
    outboxes: Mutex<BTreeMap<SessionId, SessionOutbox>>,
    beats: Mutex<PendingHeartbeats>,
    /// How the worker of each session reaches the store. Lock `reconciler` first.
    store_uses: Mutex<BTreeMap<SessionId, wire::StoreUse>>,
    /// Which layers are being built.
    claims: Mutex<StepClaims>,
    /// Rate-limit budgets for cloud calls.
    calls: Mutex<TermBudget>,
    shells: PendingShells,
    /// The figures that are not stored yet. They outlive the term.
    fleet_meters: Mutex<figures::FleetMeters>,
    /// Slots reserved by submissions.
    returned: Arc<ReturnedSlots>,
    wake: Arc<Notify>,
}

impl std::fmt::Debug for LeaderService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaderService")
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl LeaderService {
    /// Creates the leader component, which is idle until this member is elected.
    pub fn new(
        farm: LedgerClient,
        secrets: SecretStore,
        provenance_signer: ProvenanceSigner,
        artifacts: ArtifactStore,
        tasks: TaskRegistry,
        options: LeaderOptions,
        metrics: &MetricsRegistry,
    ) -> Arc<LeaderService> {
        let clock = farm.clock().clone();
        Arc::new(LeaderService {
            farm,
            secrets,
            provenance_signer,
            artifacts,
            clock,
            tasks,
            options,
            meters: LeaderMetrics::new(metrics),
            reconciler: Mutex::new(
                LeaderReconciler::new(options.lease_ttl).with_rules(options.rules),
            ),
            outboxes: Mutex::default(),
            beats: Mutex::default(),
            store_uses: Mutex::default(),
            claims: Mutex::default(),
            calls: Mutex::default(),
            shells: PendingShells::default(),
            fleet_meters: Mutex::default(),
            returned: Arc::default(),
            wake: Arc::default(),
        })
    }

    /// Runs until shutdown.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut changes = self.farm.changes();
        let mut leadership = self.farm.leadership();
        let mut pace = TurnPacer::default();
        loop {
            changes.mark_unchanged();
            leadership.mark_unchanged();
            let began = self.clock.monotonic();
            let leads = self.farm.leading().is_some();
            let rest = self.turn();
            if let Some(pause) = pace.after(began, self.clock.monotonic()) {
                tokio::select! {
                    biased;
                    () = shutdown.cancelled() => return,
                    () = self.clock.sleep(pause) => {}
                }
            }
            // Biased so that shutdown is never starved by a busy farm.
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                changed = leadership.changed() => if changed.is_err() { return },
                // Only the leader reacts to state changes.
                changed = changes.changed(), if leads => if changed.is_err() { return },
                () = self.wake.notified() => {}
                () = self.clock.sleep(rest) => {}
            }
        }
    }

    /// How many workers are connected to this leader.
    pub fn connected(&self) -> usize {
        self.reconciler().term_state().sessions().count()
    }

    fn reconciler(&self) -> MutexGuard<'_, LeaderReconciler> {
        lock_or_abort(&self.reconciler)
    }

    fn beats(&self) -> MutexGuard<'_, PendingHeartbeats> {
        lock_or_abort(&self.beats)
    }

    fn calls(&self) -> MutexGuard<'_, TermBudget> {
        lock_or_abort(&self.calls)
    }

    fn claims(&self) -> MutexGuard<'_, StepClaims> {
        lock_or_abort(&self.claims)
    }

    fn outboxes(&self) -> MutexGuard<'_, BTreeMap<SessionId, SessionOutbox>> {
        lock_or_abort(&self.outboxes)
    }

    /// Runs one turn and returns the time until the next is due if nothing changes.
    fn turn(self: &Arc<Self>) -> Duration {
        let term = self.farm.leading();
        // Lock before taking the view. A grant applied in between would be in neither, and its slot
        // would look free.
        let mut reconciler = self.reconciler();
        for offer in self.returned.take() {
            reconciler.release_reservation(offer);
        }
        let view = self.farm.view();
        let rest = reconciler.turn(TurnInput {
            view: &view,
            applied: view.now(),
            term,
            now: self.clock.monotonic(),
            wall: self.clock.wall(),
        });
        self.returned.set_short(!reconciler.has_vacancy());
        let lost = self.perform(reconciler.take_actions());
        for session in &lost {
            reconciler.undelivered(*session);
        }
        match lost.is_empty() {
            true => rest,
            // Another worker now watches the lost session's fleets.
            false => Duration::ZERO,
        }
    }

    /// Performs actions in order; returns the sessions that did not keep up.
    fn perform(self: &Arc<Self>, acts: Vec<LeaderAction>) -> Vec<SessionId> {
        let mut lost = Vec::new();
        let mut proposals = Vec::new();
        for act in acts {
            match act {
                LeaderAction::Propose { key, command } => proposals.push((key, *command)),
                LeaderAction::Send { session, note } => {
                    let message = self.encode_message(session, note);
                    if !lost.contains(&session) && !self.send(session, message) {
                        lost.push(session);
                    }
                }
                LeaderAction::Close { session } => drop(self.outboxes().remove(&session)),
            }
        }
        if !proposals.is_empty() {
            self.propose(proposals);
        }
        lost
    }

    /// Queues a message without waiting. Returns false if the session is too slow or has ended.
    fn send(&self, session: SessionId, message: Message) -> bool {
        let mut outboxes = self.outboxes();
        let Some(to) = outboxes.get(&session) else {
            return false;
        };
        let message = wire::ToWorker {
            message: Some(message),
        };
        if let Err(error) = to.try_send(Ok(message)) {
            warn!(session, %error, "A worker's session is not keeping up.");
            outboxes.remove(&session);
            return false;
        }
        true
    }

    fn encode_message(self: &Arc<Self>, session: SessionId, note: WorkerMessage) -> Message {
        match note {
            WorkerMessage::Assignments {
                term,
                applied,
                begin,
                ended,
            } => Message::Assignments(wire::Assignments {
                term,
                applied,
                begin: begin
                    .into_iter()
                    .filter_map(|a| self.with_app_token(session, term, a))
                    .map(|a| self.assignment_with_secrets(a))
                    .collect(),
                ended: ended.into_iter().map(|token| token.as_u64()).collect(),
            }),
            WorkerMessage::Observe(watches) => {
                let fleets = watches
                    .iter()
                    .map(|watch| wire::ObserveFleet {
                        fleet: watch.fleet.name.to_string(),
                        spec: watch.pack().into(),
                    })
                    .collect();
                Message::Observe(wire::Observe { fleets })
            }
        }
    }

    /// An assignment with the values of its secrets.
    fn assignment_with_secrets(&self, mut assignment: TaskAssignment) -> wire::Assignment {
        for error in self.secrets.fill(&self.farm.view(), &mut assignment) {
            // The worker reports the missing secret too, with the step that needs it.
            warn!(task = %assignment.task, %error, "Failed to read a secret.");
        }
        if self.options.joins {
            self.add_join_tokens(&mut assignment);
        }
        wire::Assignment {
            token: assignment.token.as_u64(),
            spec: assignment.pack().into(),
        }
    }

    /// Creates a join token for each new machine of a worker fleet. The ledger records it long
    /// before the machine boots. If that fails, the machine never becomes healthy and its
    /// replacement gets a new token.
    fn add_join_tokens(&self, assignment: &mut TaskAssignment) {
        let WorkOrder::Batch { order, fleet, .. } = &assignment.work else {
            return;
        };
        if fleet.workers.is_none() || !matches!(order.action, BatchAction::Deploy(_)) {
            return;
        }
        let knows_fleets = self.farm.view().has(Feature::FleetJoinTokens);
        for instance in &order.instances {
            let token = random::access_token();
            let command = Command::CreateJoinToken {
                hash: hash_token(token.expose()),
                worker: None,
                ttl_ms: u64::try_from(INVITED.as_millis()).unwrap_or(u64::MAX),
                fleet: knows_fleets.then(|| fleet.name.clone()),
            };
            let secrets = &mut assignment.secrets;
            secrets.insert(instance.to_string(), token.expose().clone());
            let (farm, instance) = (self.farm.clone(), instance.clone());
            let inviting = async move {
                if let Err(error) = farm.write_as_leader(command).await {
                    warn!(%instance, %error, "Failed to create a join token for a new worker.");
                }
            };
            self.tasks.spawn("invite", TaskPolicy::STATEFUL, inviting);
        }
    }

    /// Proposes one turn's decisions as a batch and collects the outcomes in the background.
    fn propose(self: &Arc<Self>, proposals: Vec<(ProposalKey, Command)>) {
        let leader = Arc::clone(self);
        let mut led = self
            .farm
            .write_many_as_leader(proposals.iter().map(|(_, command)| command));
        let view = self.farm.view();
        let mut pending: Vec<Option<PendingProposal>> = proposals
            .into_iter()
            .map(|(key, command)| {
                let ready = match key {
                    ProposalKey::Grant(task) => metrics::ready_task(&view, task),
                    _ => None,
                };
                let kind = command.kind();
                let replacements = metrics::replacements_in_command(&view, &command);
                Some(PendingProposal {
                    key,
                    kind,
                    ready,
                    replacements,
                })
            })
            .collect();
        drop(view);
        self.tasks
            .spawn("leader-proposals", TaskPolicy::BACKGROUND, async move {
                loop {
                    let results = led.next().await;
                    let over = results.is_empty();
                    let mut answers: Vec<(ProposalKey, ProposalOutcome)> = results
                        .into_iter()
                        .filter_map(|(place, result)| {
                            let PendingProposal {
                                key,
                                kind,
                                ready,
                                replacements,
                            } = pending.get_mut(place)?.take()?;
                            let outcome = proposal_outcome(kind, result);
                            if outcome == ProposalOutcome::Applied {
                                leader
                                    .meters
                                    .count_applied(&key, ready, leader.clock.wall());
                                if let Some(replacements) = replacements {
                                    leader.meters.count_replacements(replacements);
                                }
                            }
                            Some((key, outcome))
                        })
                        .collect();
                    if over {
                        // Every proposal must get an outcome, or it would never be retried.
                        let rest = pending.drain(..).flatten();
                        answers
                            .extend(rest.map(|pending| (pending.key, ProposalOutcome::NotApplied)));
                    }
                    leader.record_outcomes(&answers);
                    if over {
                        return;
                    }
                }
            });
    }

    fn record_outcomes(&self, answers: &[(ProposalKey, ProposalOutcome)]) {
        if answers.is_empty() {
            return;
        }
        let now = self.clock.monotonic();
        let mut reconciler = self.reconciler();
        for (key, outcome) in answers {
            reconciler.record_outcome(key, *outcome, now);
        }
        drop(reconciler);
        self.wake.notify_one();
    }
}

/// Logs a proposal's outcome and converts it for the reconciler.
fn proposal_outcome(kind: u32, outcome: Result<AppliedWrite, WriteError>) -> ProposalOutcome {
    match outcome {
        Ok(written) => {
            debug!(kind, seq = %written.seq, "Decision applied.");
            ProposalOutcome::Applied
        }
        Err(WriteError::Rejected(rejected)) => {
            info!(kind, %rejected, "Decision rejected.");
            ProposalOutcome::NotApplied
        }
        Err(error) => {
            warn!(kind, %error, "Failed to commit a decision; will plan again.");
            ProposalOutcome::NotApplied
        }
    }
}

impl LeaderSight for LeaderService {
    fn workers(&self) -> Vec<WorkerSight> {
        let now = self.clock.monotonic();
        let reconciler = self.reconciler();
        let term_state = reconciler.term_state();
        let mut workers: Vec<WorkerSight> = term_state
            .sessions()
            .map(|(_, connected)| WorkerSight {
                session: connected.session.clone(),
                build: connected.build.clone(),
                connected_at: connected.connected_at,
                silent: term_state.silence(
                    &connected.session.worker,
                    connected.session.incarnation,
                    now,
                ),
            })
            .collect();
        workers.sort_by(|a, b| a.session.worker.cmp(&b.session.worker));
        workers
    }

    fn folder_workers(&self) -> Vec<(WorkerName, String)> {
        self.find_folder_workers()
    }

    fn observation(&self, fleet: &FleetName) -> Option<ObservedFleet> {
        self.reconciler().term_state().observation(fleet).cloned()
    }

    fn failed_decision(&self, fleet: &FleetName) -> Option<String> {
        self.reconciler().failed_decision(fleet)
    }

    fn note(&self, fleet: &FleetName) -> Option<String> {
        self.reconciler().term_state().note(fleet)
    }

    fn scaling(&self, fleet: &FleetName) -> Option<ScalingOutlook> {
        self.reconciler().term_state().outlook(fleet).cloned()
    }

    fn release_figures(&self, fleet: &FleetName) -> Vec<ReleaseFigures> {
        let reconciler = self.reconciler();
        let observation = reconciler.term_state().observation(fleet);
        observation
            .map(|observation| observation.releases.clone())
            .unwrap_or_default()
    }

    fn unstored_figures(&self, fleet: &FleetName) -> Vec<wire::FigureMinute> {
        let meters = self.fleet_meters();
        meters
            .get(fleet)
            .map(FleetMeter::unstored)
            .unwrap_or_default()
    }

    fn sessions(&self) -> Vec<SchedulableWorker> {
        self.reconciler().term_state().schedule_sessions()
    }

    fn rules(&self) -> SchedulingRules {
        self.options.rules
    }

    fn offer(&self) -> Option<SlotReservation> {
        self.reserve_slot()
    }

    fn shell(
        &self,
        order: ShellOrder,
        scope: ShellScope,
        near: Digest,
    ) -> BoxFuture<'_, Result<ShellEnd, Status>> {
        Box::pin(self.open_shell(order, scope, near))
    }

    fn diagnose(
        &self,
        fleet: FleetName,
        order: wire::open_shell::Diagnosis,
    ) -> BoxFuture<'_, Result<ShellEnd, Status>> {
        Box::pin(self.open_diagnosis(fleet, order))
    }

    fn inventories(&self) -> BoxFuture<'_, Vec<InventoryAnswer>> {
        Box::pin(self.take_inventories())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_turns_accumulate_until_the_pause_is_long_enough_to_take() {
        let at = Duration::from_micros;
        let mut pace = TurnPacer::default();
        assert_eq!(pace.after(at(0), at(400)), None, "800 are owed");
        assert_eq!(pace.after(at(400), at(800)), None, "1,600 are owed");
        assert_eq!(pace.after(at(800), at(1200)), Some(at(2400)));
        // The timer was late, which is not made up for.
        assert_eq!(pace.after(at(5000), at(5400)), None);
        assert_eq!(pace.after(at(9000), at(12_000)), Some(at(6000)));
    }
}
