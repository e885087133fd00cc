//! Proposes a worker's reports to the log.
//!
//! ```text
//! push ──> queued ──propose──> in flight ──wait_for_acks──> acknowledgements
//!            '─ accumulate while others are in flight, then are proposed together
//! ```
//!
//! A session's reports must enter the log in the order the worker made them, so only one group is
//! in flight at a time. A rejected proposal also rejects the rest of its group
//! ([`Replica::propose`](oast_replication::consensus::replica::RaftReplica::propose)) and ends the
//! session before the next group is sent.

use oast_ledger::state::{Command, CommandRejection, CommandRequest};
use oast_model::artifact::ArtifactRef;
use oast_model::bake::BakedImage;
use oast_model::codec::Packed as _;
use oast_model::feature::Feature;
use oast_model::ids::{LeaseToken, Seq};
use oast_model::names::WorkerName;
use oast_model::principal::Principal;
use oast_model::task::{AttemptOutcome, TaskReport, WorkOutput};
use oast_proto::worker::v1 as wire;
use oast_replication::consensus::handle::{BatchedOutcome, ReplicaHandle};
use oast_replication::consensus::machine::StateMachine as _;
use oast_replication::consensus::replica::ProposeError;
use tokio::sync::mpsc;
use tonic::Status;
use tracing::warn;

use crate::leader::metrics::LeaderMetrics;
use crate::ledger_client::WriteError;
use crate::state_machine::LedgerMachine;

/// Maximum reports per group, and maximum reports queued behind it.
const GROUP_MAX: usize = 256;

/// A decoded report.
pub(super) struct DecodedReport {
    number: u64,
    token: u64,
    body: TaskReport,
}

impl DecodedReport {
    /// Decodes a report from the wire.
    ///
    /// # Errors
    /// This version cannot decode the report.
    pub(super) fn read(report: &wire::Report) -> Result<DecodedReport, Status> {
        let body = TaskReport::unpack(&report.body);
        Ok(DecodedReport {
            number: report.number,
            token: report.token,
            body: body.map_err(|err| Status::invalid_argument(err.to_string()))?,
        })
    }

    /// The lease that the report refers to.
    pub(super) fn token(&self) -> LeaseToken {
        Seq::from_u64(self.token)
    }

    /// Takes a layer's builder from the connection, not the report, because the farm signs it.
    pub(super) fn set_builder(&mut self, worker: &WorkerName) {
        if let TaskReport::StepFinished {
            layer,
            cached: false,
            ..
        } = &mut self.body
        {
            layer.worker = worker.clone();
        }
    }

    /// The artifacts that the report names.
    pub(super) fn artifacts(&self) -> Vec<ArtifactRef> {
        self.body.artifacts()
    }

    /// The baked image in the report, if any.
    pub(super) fn image(&self) -> Option<&BakedImage> {
        match &self.body {
            TaskReport::Finished(AttemptOutcome::Succeeded(output)) => match &**output {
                WorkOutput::Baked(image) => Some(image),
                _ => None,
            },
            _ => None,
        }
    }

    /// The outcome in the report, if the attempt failed.
    pub(super) fn failure(&self) -> Option<AttemptOutcome> {
        match &self.body {
            TaskReport::Finished(outcome @ AttemptOutcome::Failed { .. }) => Some(outcome.clone()),
            _ => None,
        }
    }

    /// The cluster version that this report requires. An older member would halt on it.
    pub(super) fn since(&self) -> u32 {
        match &self.body {
            TaskReport::Finished(AttemptOutcome::Succeeded(output)) => match &**output {
                WorkOutput::Source(source) => source.pipeline.since(),
                _ => 1,
            },
            TaskReport::StepAbandoned { .. } => Feature::BuildStages.cluster_version(),
            TaskReport::ImagesResolved(_) => Feature::RegistryImages.cluster_version(),
            TaskReport::Finished(AttemptOutcome::Skipped {
                starts: Some(starts),
                ..
            }) if starts.images.iter().any(|(image, _)| image.is_qualified()) => {
                Feature::SharedImages.cluster_version()
            }
            TaskReport::Finished(AttemptOutcome::Outdated { missing }) => {
                let handover = Feature::SourceHandover.cluster_version();
                missing.cluster_version().max(handover)
            }
            _ => 1,
        }
    }

    /// Replaces the reported outcome.
    pub(super) fn replace_outcome(&mut self, outcome: AttemptOutcome) {
        self.body = TaskReport::Finished(outcome);
    }
}

/// Reports of one session.
pub(super) struct SessionReports {
    worker: WorkerName,
    meters: LeaderMetrics,
    waiting: Vec<DecodedReport>,
    /// Number and lease of each in-flight report.
    proposed: Vec<(u64, u64)>,
    missing: usize,
    outcomes: Option<mpsc::Receiver<BatchedOutcome<LedgerMachine>>>,
}

impl SessionReports {
    pub(super) fn of(worker: &WorkerName, meters: LeaderMetrics) -> SessionReports {
        SessionReports {
            worker: worker.clone(),
            meters,
            waiting: Vec::new(),
            proposed: Vec::new(),
            missing: 0,
            outcomes: None,
        }
    }

    /// Whether another report may be pushed.
    pub(super) fn has_room(&self) -> bool {
        self.waiting.len() < GROUP_MAX
    }

    pub(super) fn push(&mut self, report: DecodedReport) {
        self.waiting.push(report);
    }

    /// Whether everything that was pushed is in the log and acknowledged.
    pub(super) fn idle(&self) -> bool {
        self.waiting.is_empty() && !self.has_in_flight()
    }

    /// Whether any report is in flight.
    pub(super) fn has_in_flight(&self) -> bool {
        self.outcomes.is_some()
    }

    /// Whether any report is in flight or queued.
    pub(super) fn pending(&self) -> bool {
        self.has_in_flight() || !self.waiting.is_empty()
    }

    /// Proposes the queued reports unless others are in flight.
    pub(super) fn propose(&mut self, log: &ReplicaHandle<LedgerMachine>) {
        if self.has_in_flight() || self.waiting.is_empty() {
            return;
        }
        let mut commands = Vec::with_capacity(self.waiting.len());
        self.proposed.clear();
        for (place, report) in (0..).zip(self.waiting.drain(..)) {
            let request = CommandRequest {
                principal: Principal::worker(self.worker.as_str()),
                request_id: None,
                command: Command::Report {
                    token: Seq::from_u64(report.token),
                    report: Box::new(report.body),
                },
            };
            commands.push((place, LedgerMachine::encode(&request)));
            self.proposed.push((report.number, report.token));
        }
        self.missing = commands.len();
        let (sender, outcomes) = mpsc::channel(commands.len());
        log.propose_many(commands, &sender);
        self.outcomes = Some(outcomes);
    }

    /// Waits for in-flight reports and acknowledges them in order. Cancel-safe.
    ///
    /// # Errors
    /// A report was not applied, or its outcome is unknown. The session ends, and the worker
    /// resends unacknowledged reports on the next one.
    pub(super) async fn wait_for_acks(&mut self) -> Result<Vec<wire::Ack>, Status> {
        let mut settled = Vec::new();
        if let Some(outcomes) = &mut self.outcomes {
            let count = outcomes.recv_many(&mut settled, GROUP_MAX).await;
            if count == 0 {
                return Err(propose_error_status(ProposeError::Stopped));
            }
            self.missing -= count;
        }
        if self.missing == 0 {
            self.outcomes = None;
        }
        let settle_outcome = |(place, outcome): BatchedOutcome<LedgerMachine>| {
            let (number, token) = self.proposed[usize::try_from(place).unwrap_or(usize::MAX)];
            let answer = outcome.map_err(propose_error_status)?.answer;
            let refused = match answer.result {
                Ok(_) => None,
                Err(rejected) => {
                    let worker = &self.worker;
                    if matches!(rejected, CommandRejection::StaleToken { .. }) {
                        self.meters.count_stale_report();
                    }
                    warn!(worker_id = %worker, lease_token = %Seq::from_u64(token), %rejected, "Report rejected.");
                    Some(WriteError::Rejected(rejected).to_string())
                }
            };
            Ok(wire::Ack {
                number,
                seq: refused.as_ref().map_or(answer.seq.as_u64(), |_| 0),
                refused: refused.unwrap_or_default(),
            })
        };
        settled.into_iter().map(settle_outcome).collect()
    }
}

fn propose_error_status(error: ProposeError) -> Status {
    Status::unavailable(error.to_string())
}
