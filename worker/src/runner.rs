//! Runs assignments, with one named task per lease.
//!
//! ```text
//! begin(assignment) -> waits for a slot -> work -> Finished(outcome) to the outbox --.
//!                           |                |                                      |
//! end(token) ---------------+----------------+--> dropped, result discarded --------+--> last thread has ended -> slot is free
//! drain() ------------------+----------------+--> dropped, Finished(Released) ------'
//! ```
//!
//! Work is stopped by dropping its future: sandboxes and child processes die with their handles,
//! and threads are signalled to stop. An attempt releases its slot, directory, log ([`run_holding`])
//! and token only after the last of them has ended. Every failure is classified as *failed* (caused
//! by the recipe, not retried) or *errored* (caused by the farm, retried).

pub mod evidence;
pub mod log;
mod proof;
pub mod serial_log;
pub mod tails;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use oast_artifacts::{ArtifactStore, SegmentKey};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::metrics::{CounterFamily, GaugeFamily, HistogramFamily, Metric, MetricsRegistry};
use oast_daemon::panic::{PanicScope, contain_future};
use oast_daemon::task::{TaskPolicy, TaskRegistry, run_holding};
use oast_daemon::telemetry::error_chain;
use oast_daemon::trace;
use oast_http::DeferredDelays;
use oast_model::ids::{LeaseToken, RunId, TaskId};
use oast_model::names::{SecretName, TeamName};
use oast_model::pipeline::StartConditions;
use oast_model::task::{
    AttemptOutcome, BakeLineage, CommitSummary, TaskAssignment, TaskReport, WorkOrder, WorkOutput,
    command_log_folder,
};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::{info, info_span, warn};

use crate::config::ConfiguredSecrets;
use crate::gate_counter::GateCounter;
use crate::lease::{HeldLease, LeaderContact};
use crate::outbox::ReportOutbox;
use crate::store_probe::verify_id;
use log::TaskLog;
use proof::PossessionProver;

/// Threads that outlive their attempt by more than this are logged.
const OVERDUE: Duration = Duration::from_secs(60);
const PANIC_MESSAGE: &str =
    "internal error in the worker: a bug ended the attempt; see the worker's log";
/// How long a task that needs the store waits for its log to become durable.
const LOG_PATIENCE: Duration = Duration::from_secs(60);
/// How long any other task waits for that before it reports its result.
const OPTIONAL_LOG_PATIENCE: Duration = Duration::from_secs(1);

/// Why a task produced no output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptError {
    /// The recipe, the code or the image is at fault.
    Failed {
        /// A one-sentence reason.
        reason: String,
        /// Details, one per line.
        details: Vec<String>,
    },
    /// An infrastructure error.
    Errored {
        /// A one-sentence reason.
        reason: String,
    },
    /// A Git host, a registry or a package mirror is unavailable.
    Unavailable {
        /// A one-sentence reason.
        reason: String,
    },
    /// An error in the worker's configuration or host, which a retry would repeat.
    Misconfigured {
        /// The cause and its fix.
        reason: String,
    },
    /// The commit has no pipeline file.
    NoFile {
        /// A one-sentence reason.
        reason: String,
    },
    /// There is nothing to do.
    Skipped {
        /// A one-sentence reason.
        reason: String,
        /// The pipeline's updated automatic triggers.
        starts: Option<Box<StartConditions>>,
    },
}

impl AttemptError {
    /// Its one sentence.
    pub(crate) fn reason(&self) -> &str {
        let (AttemptError::Failed { reason, .. }
        | AttemptError::Errored { reason }
        | AttemptError::Unavailable { reason }
        | AttemptError::Misconfigured { reason }
        | AttemptError::NoFile { reason }
        | AttemptError::Skipped { reason, .. }) = self;
        reason
    }

    /// A failure caused by the recipe.
    pub fn failed(reason: impl Into<String>) -> AttemptError {
        AttemptError::Failed {
            reason: reason.into(),
            details: Vec::new(),
        }
    }

    /// An infrastructure error.
    pub fn errored(reason: impl Into<String>) -> AttemptError {
        AttemptError::Errored {
            reason: reason.into(),
        }
    }

    /// An outage of a service outside the farm.
    pub fn unavailable(reason: impl Into<String>) -> AttemptError {
        AttemptError::Unavailable {
            reason: reason.into(),
        }
    }

    /// An infrastructure error, with its chain of causes.
    pub fn error(error: &(dyn std::error::Error + 'static)) -> AttemptError {
        AttemptError::errored(error_chain(error).to_string())
    }
}

impl From<crate::lease::LeaseEnded> for AttemptError {
    fn from(lease_end: crate::lease::LeaseEnded) -> AttemptError {
        AttemptError::errored(lease_end.to_string())
    }
}

impl From<oast_daemon::task::JobLost> for AttemptError {
    fn from(lost: oast_daemon::task::JobLost) -> AttemptError {
        AttemptError::error(&lost)
    }
}

/// The context of one attempt, as seen by the code that executes it.
#[derive(Clone, Debug)]
pub struct TaskAttempt {
    /// The task.
    pub task: TaskId,
    /// The run that it belongs to.
    pub run: Option<RunId>,
    /// The lease.
    pub lease: HeldLease,
    /// The attempt's number, starting at 1.
    pub number: u32,
    /// The team that owns the task.
    pub team: String,
    /// The team's name in cache keys and tags. It differs for a team that has the name of a deleted one.
    pub cache_owner: String,
    /// For a bake, what came before it. An older leader sends none.
    pub lineage: Option<Arc<BakeLineage>>,
    /// The team's former names, which files and settings may still use.
    pub former_teams: Vec<TeamName>,
    /// Whether the task belongs to a pull request.
    pub is_pull_request: bool,
    /// The user-visible log.
    pub log: TaskLog,
    /// Values of the secrets that the work names.
    pub secrets: Arc<SecretValues>,
    /// The versions of those secrets. An older leader sends none.
    pub secret_versions: BTreeMap<SecretName, String>,
    /// A secret in a layer, a failed unit and a missing agent are errors rather than warnings.
    pub is_strict: bool,
    /// Receives the delays of rate limits, if the leader waits them out between attempts.
    pub deferred_delays: Option<DeferredDelays>,
    /// The farm's id. A leader below cluster version 4 sends none.
    pub farm: Option<String>,
    /// The commit that the task has fetched, which describes the run even if the task then fails.
    pub commit: Arc<OnceLock<CommitSummary>>,
    /// Stores the evidence of failed instances. A standalone attempt has none.
    pub evidence: Option<evidence::EvidenceWriter>,
    /// Stores the last log lines of replaced instances. A standalone attempt has none.
    pub tails: Option<tails::TailWriter>,
    outbox: Arc<ReportOutbox>,
    prover: PossessionProver,
}

impl TaskAttempt {
    /// For a pull request, why it lacks a secret. It is short, because hosts cut a commit's status.
    pub fn pull_request_secret_advice(&self, name: &str) -> Option<String> {
        self.is_pull_request.then(|| {
            format!(
                "forks never get secrets; for other pull requests, run `oast secret set {name} --pull-requests`"
            )
        })
    }

    /// Creates an attempt without a runner, for testing code that needs one.
    pub fn standalone(task: TaskId, lease: HeldLease, log: TaskLog) -> TaskAttempt {
        TaskAttempt {
            task,
            run: None,
            lease,
            number: 1,
            team: "shop".to_owned(),
            cache_owner: "shop".to_owned(),
            lineage: None,
            former_teams: Vec::new(),
            is_pull_request: false,
            log,
            secrets: Arc::default(),
            secret_versions: BTreeMap::new(),
            is_strict: false,
            deferred_delays: None,
            farm: None,
            commit: Arc::default(),
            evidence: None,
            tails: None,
            outbox: Arc::default(),
            prover: PossessionProver::default(),
        }
    }

    /// Queues the reports of a standalone attempt where a test can read them.
    pub(crate) fn with_outbox(self, outbox: Arc<ReportOutbox>) -> TaskAttempt {
        TaskAttempt { outbox, ..self }
    }

    /// Queues a report under this lease.
    pub async fn report(&self, report: &TaskReport) {
        let proof = self.prover.prove(report).await;
        self.outbox
            .push_with_proof(self.lease.token, report, proof)
            .await;
    }
}

/// Secrets by name; never printed.
#[derive(Default)]
pub struct SecretValues(pub ConfiguredSecrets);

impl std::fmt::Debug for SecretValues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Does the work of each kind of task.
#[tonic::async_trait]
pub trait TaskExecutor: std::fmt::Debug + Send + Sync + 'static {
    /// Runs the task. Dropping the future stops it.
    async fn work(
        &self,
        attempt: &TaskAttempt,
        work: WorkOrder,
    ) -> Result<WorkOutput, AttemptError>;
}

/// A runner's dependencies.
#[derive(Clone, Debug)]
pub struct RunnerOptions {
    /// Maximum concurrent tasks, excluding batches.
    pub slots: u32,
    /// For timestamps.
    pub clock: SharedClock,
    /// Where tasks are registered.
    pub tasks: TaskRegistry,
    /// Metrics.
    pub metrics: MetricsRegistry,
    /// The store for logs.
    pub store: ArtifactStore,
    /// The last confirmed contact with the leader.
    pub contact: Arc<LeaderContact>,
    /// The queue for results.
    pub outbox: Arc<ReportOutbox>,
}

/// Runs assignments. Clones share the same runner.
#[derive(Clone, Debug)]
pub struct TaskRunner {
    inner: Arc<RunnerInner>,
}

#[derive(Debug)]
struct RunnerInner {
    options: RunnerOptions,
    worker: Arc<dyn TaskExecutor>,
    slots: Arc<Semaphore>,
    running: Mutex<BTreeMap<LeaseToken, CancellationToken>>,
    /// The work of an ended lease has stopped.
    stopped: Notify,
    /// Set at shutdown; no new work starts afterwards.
    draining: CancellationToken,
    seconds: HistogramFamily,
    busy: GaugeFamily,
    evidence: CounterFamily,
    gates: GateCounter,
}

impl TaskRunner {
    /// Creates a runner whose tasks are executed by `worker`.
    pub fn new(options: RunnerOptions, worker: Arc<dyn TaskExecutor>) -> TaskRunner {
        let slots = Arc::new(Semaphore::new(
            usize::try_from(options.slots).unwrap_or(usize::MAX >> 3),
        ));
        let seconds = options.metrics.histograms(Metric::TaskSeconds);
        let busy = options.metrics.gauges(Metric::WorkerSlots);
        let evidence = options.metrics.counters(Metric::InstanceEvidence);
        let gates = GateCounter::new(&options.metrics);
        TaskRunner {
            inner: Arc::new(RunnerInner {
                options,
                worker,
                slots,
                running: Mutex::default(),
                stopped: Notify::new(),
                draining: CancellationToken::new(),
                seconds,
                busy,
                evidence,
                gates,
            }),
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<LeaseToken, CancellationToken>> {
        // Nothing under this lock panics.
        self.inner
            .running
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Tokens of the work that runs or waits for a slot.
    pub fn held(&self) -> Vec<LeaseToken> {
        self.running().keys().copied().collect()
    }

    /// Completes when the work of an ended lease has stopped, so that [`TaskRunner::held`] no
    /// longer includes it.
    pub async fn stopped(&self) {
        self.inner.stopped.notified().await;
    }

    /// Starts the work. A repeated assignment has no effect.
    pub fn begin(&self, assignment: TaskAssignment) {
        let token = assignment.token;
        if self.inner.draining.is_cancelled() {
            return;
        }
        let end_token = CancellationToken::new();
        {
            let mut running = self.running();
            if running.contains_key(&token) {
                return;
            }
            running.insert(token, end_token.clone());
        }
        let subject = attempt_subject(&assignment);
        let span = info_span!("task", task = "attempt", task_id = %assignment.task, lease_token = %token, subject);
        let runner = self.clone();
        self.inner
            .options
            .tasks
            .spawn_in(span, "attempt", TaskPolicy::STATEFUL, async move {
                runner.attempt(assignment, end_token).await
            });
    }

    /// Stops the work of an ended lease; its result is discarded.
    pub fn end(&self, token: LeaseToken) {
        if let Some(end_token) = self.running().get(&token) {
            end_token.cancel();
        }
    }

    /// Stops all work and releases its leases.
    pub async fn drain(&self) {
        self.inner.draining.cancel();
        let held_leases = self.held();
        for token in held_leases {
            let released = TaskReport::Finished(AttemptOutcome::Released);
            let still = self.running().remove(&token);
            if let Some(end_token) = still {
                end_token.cancel();
                self.inner.options.outbox.push(token, &released).await;
            }
        }
    }

    async fn attempt(self, assignment: TaskAssignment, end_token: CancellationToken) {
        let token = assignment.token;
        let kind = assignment.work.work().as_str();
        // Nothing is ever sent; the sender is dropped with the attempt's last thread.
        let (working, mut over) = oneshot::channel::<Infallible>();
        let prover = PossessionProver::new(&assignment, &self.inner.options);
        let finish = async {
            let outcome = self.outcome(assignment, end_token.clone(), working).await;
            let name = outcome_name(&outcome);
            let report = TaskReport::Finished(outcome);
            (name, prover.prove(&report).await, report)
        };
        let finished = tokio::select! {
            // Biased: a ready result counts, unless the lease has already ended.
            biased;
            () = end_token.cancelled() => None,
            finished = finish => Some(finished),
        };
        let mut is_reported = false;
        if let Some((outcome, proof, report)) = finished.filter(|_| !end_token.is_cancelled()) {
            // The code that removes the token sends the report; `drain` may have been first.
            is_reported = self.running().remove(&token).is_some();
            if is_reported {
                info!(kind, outcome, "Attempt finished.");
                let outbox = &self.inner.options.outbox;
                outbox.push_with_proof(token, &report, proof).await;
            }
        }
        let clock = &*self.inner.options.clock;
        if with_timeout(clock, OVERDUE, &mut over).await.is_err() {
            warn!(
                kind,
                "An attempt has ended, but one of its threads is still running; its slot stays busy until then."
            );
            let _ = over.await;
        }
        if !is_reported {
            self.running().remove(&token);
            info!(
                kind,
                "Attempt stopped: its lease has ended or the worker is stopping."
            );
            self.inner.stopped.notify_one();
        }
        self.count_slots();
    }

    async fn outcome(
        &self,
        assignment: TaskAssignment,
        end_token: CancellationToken,
        working: oneshot::Sender<Infallible>,
    ) -> AttemptOutcome {
        let options = &self.inner.options;
        let policy = assignment.work.work().policy();
        let kind = policy.capability;
        let slot = match policy.waits_for_slot {
            true => self.inner.slots.clone().acquire_owned().await.ok(),
            false => None,
        };
        self.count_slots();
        let subject = attempt_subject(&assignment);
        let key = SegmentKey {
            run: match (assignment.run, &assignment.work) {
                (Some(run), _) => run.to_string(),
                (None, WorkOrder::Command(order)) => command_log_folder(order.task.execution),
                (None, _) => format!("repair-{}", assignment.team),
            },
            task: assignment.task.to_string(),
            attempt: assignment.token.as_u64(),
        };
        let secrets: Vec<&str> = assignment.secrets.values().map(String::as_str).collect();
        let log = match self.begin_log(&key, secrets, policy.needs_store).await {
            Ok(log) => log,
            Err(cause) => {
                return AttemptOutcome::errored(format!("cannot open the log: {cause}"));
            }
        };
        if !policy.logs_steps {
            log.without_steps();
        }
        log.spawn_uploader(&options.tasks);
        let attempt = TaskAttempt {
            prover: PossessionProver::new(&assignment, options),
            task: assignment.task,
            run: assignment.run,
            lease: HeldLease::new(assignment.token, end_token, options.contact.clone()),
            number: assignment.attempt,
            team: assignment.team.to_string(),
            former_teams: assignment.former_teams.clone(),
            is_pull_request: assignment.is_pull_request,
            cache_owner: assignment
                .cache_owner
                .unwrap_or_else(|| assignment.team.to_string()),
            lineage: assignment.lineage.map(Arc::from),
            log: log.clone(),
            secrets: Arc::new(SecretValues(assignment.secrets)),
            secret_versions: assignment.secret_versions,
            is_strict: assignment.is_strict,
            deferred_delays: assignment.defers_delays.then(DeferredDelays::default),
            farm: assignment.farm,
            commit: Arc::default(),
            evidence: Some(evidence::EvidenceWriter::new(
                options.store.clone(),
                options.clock.clone(),
                options.tasks.clone(),
                self.inner.evidence.clone(),
            )),
            tails: Some(tails::TailWriter::new(
                options.store.clone(),
                options.clock.clone(),
                options.tasks.clone(),
            )),
            outbox: options.outbox.clone(),
        };
        let fetched = attempt.commit.clone();
        let deferred = attempt.deferred_delays.clone();
        let worker = self.inner.worker.clone();
        let (work, span) = (assignment.work, assignment.trace);
        let working = (log.end_on_drop(&options.tasks), slot, working);
        let store_id = assignment.store_id.filter(|_| policy.needs_store);
        let (store, tasks) = (options.store.clone(), options.tasks.clone());
        let doing = async {
            let began = options.clock.monotonic();
            let job = options.tasks.job("work", async move {
                if let Some(id) = store_id {
                    let verified = tasks.blocking("verify-store", move || verify_id(&store, &id));
                    verified.await?.map_err(AttemptError::errored)?;
                }
                let working =
                    contain_future(PanicScope::Attempt, &subject, worker.work(&attempt, work));
                let result = trace::in_span(span, working).await;
                // A panic's message could quote a secret.
                result.unwrap_or_else(|_| Err(AttemptError::errored(PANIC_MESSAGE)))
            });
            let mut outcome = match job.value().await {
                Ok(Ok(output)) => AttemptOutcome::Succeeded(Box::new(output)),
                Ok(Err(halt)) => log_attempt_error(&log, halt),
                Err(lost) => AttemptOutcome::errored(format!(
                    "internal error in the worker: {}",
                    error_chain(&lost)
                )),
            };
            if let AttemptOutcome::Failed { commit, .. } = &mut outcome {
                *commit = fetched.get().cloned();
            }
            if let AttemptOutcome::Errored {
                is_outage,
                retry_after,
                ..
            } = &mut outcome
                && let Some(delay) = deferred.as_ref().and_then(DeferredDelays::longest)
            {
                (*is_outage, *retry_after) = (true, Some(delay));
            }
            if let AttemptOutcome::Succeeded(output) = &outcome
                && let WorkOutput::Batch(batch) = &**output
            {
                self.inner.gates.count(&batch.readings);
            }
            let took = options.clock.monotonic().saturating_sub(began);
            self.inner
                .seconds
                .with(&[kind, outcome_name(&outcome)])
                .observe(took);
            let flush = options.tasks.blocking("log-finish", move || log.finish());
            let flushed = match policy.needs_store {
                true => Ok(flush.await),
                // The upload of a remote log continues on its thread.
                false => with_timeout(&*options.clock, OPTIONAL_LOG_PATIENCE, flush).await,
            };
            if let Ok(Err(lost)) = flushed {
                warn!(error = %error_chain(&lost), "Failed to close an attempt's log.");
            }
            outcome
        };
        run_holding(working, doing).await
    }

    /// Starts an attempt's log. A task that needs no store, such as a rollback's batch, runs even
    /// if the log can never be written.
    async fn begin_log(
        &self,
        key: &SegmentKey,
        secrets: Vec<&str>,
        needs_store: bool,
    ) -> Result<TaskLog, String> {
        let RunnerOptions {
            store,
            clock,
            tasks,
            ..
        } = &self.inner.options;
        let patience = match needs_store {
            true => LOG_PATIENCE,
            false => OPTIONAL_LOG_PATIENCE,
        };
        let secrets = secrets.into_iter();
        let task_log = TaskLog::begin_queued(store, key, clock.clone(), secrets, tasks, patience);
        let (log, creation) = task_log.map_err(|err| error_chain(&err).to_string())?;
        if needs_store {
            let created = creation.await;
            created.map_err(|_| "too many logs are waiting for the store".to_owned())??;
        }
        Ok(log)
    }

    fn count_slots(&self) {
        let free = u32::try_from(self.inner.slots.available_permits()).unwrap_or(u32::MAX);
        let all = self.inner.options.slots;
        let busy = all.saturating_sub(free);
        self.inner.busy.with(&["busy"]).set(u64::from(busy));
        self.inner.busy.with(&["free"]).set(u64::from(free));
    }
}

/// Names an attempt in the worker's log.
fn attempt_subject(assignment: &TaskAssignment) -> String {
    let owner = match (&assignment.work, assignment.run) {
        (WorkOrder::Batch { fleet, .. }, _) => format!(" of fleet {}", fleet.name),
        (WorkOrder::Command(order), _) => format!(" of fleet {}", order.fleet.name),
        (_, Some(run)) => format!(" of run {run}"),
        (_, None) => String::new(),
    };
    format!(
        "task {}{owner} in team {}",
        assignment.task, assignment.team
    )
}

fn log_attempt_error(log: &TaskLog, halt: AttemptError) -> AttemptOutcome {
    match halt {
        AttemptError::Failed { reason, details } => {
            let reason = log.masked(&reason);
            let details: Vec<String> = details.iter().map(|line| log.masked(line)).collect();
            log.end(format!("failed: {reason}"));
            AttemptOutcome::Failed {
                reason,
                details,
                no_file: false,
                commit: None,
            }
        }
        AttemptError::NoFile { reason } => {
            log.end(format!("failed: {reason}"));
            AttemptOutcome::Failed {
                reason,
                details: Vec::new(),
                no_file: true,
                commit: None,
            }
        }
        AttemptError::Errored { reason } => {
            let reason = log.masked(&reason);
            log.end(format!("errored: {reason}"));
            AttemptOutcome::errored(reason)
        }
        AttemptError::Unavailable { reason } => {
            let reason = log.masked(&reason);
            log.end(format!("errored: {reason}"));
            AttemptOutcome::unavailable(reason)
        }
        AttemptError::Misconfigured { reason } => {
            let reason = log.masked(&reason);
            log.end(format!("errored: {reason}"));
            AttemptOutcome::Errored {
                reason,
                is_permanent: true,
                is_outage: false,
                retry_after: None,
            }
        }
        AttemptError::Skipped { reason, starts } => {
            log.end(format!("skipped: {reason}"));
            AttemptOutcome::Skipped { reason, starts }
        }
    }
}

fn outcome_name(outcome: &AttemptOutcome) -> &'static str {
    match outcome {
        AttemptOutcome::Succeeded(_) => "succeeded",
        AttemptOutcome::Failed { .. } => "failed",
        AttemptOutcome::Errored { .. } => "errored",
        AttemptOutcome::Skipped { .. } => "skipped",
        AttemptOutcome::Released | AttemptOutcome::Outdated { .. } => "released",
    }
}
