//! Sends the records after a position in rounds, and records the new position after each.

use std::time::Duration;

use futures_util::StreamExt as _;
use oast_daemon::clock::SharedClock;
use oast_ledger::state::{ExportChange, ExportState};
use oast_model::export::ExportTarget;
use oast_model::ids::RunId;
use oast_outbox::export::{ActivityEncoder, ExportBody, FarmActivity, LogProgress, SendOutcome};
use oast_proto::v1;
use oast_proto::v1::change::What;
use prost::Message as _;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::LeaderExporter;
use super::instances::InstanceRecords;
use super::phases::{PhaseBatch, WaitingPhase};
use crate::api::FinishedActivity;

/// The first and the longest delay before a request is repeated, unless the destination asks for more.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A round reads no further record after this time, which bounds what the next leader repeats.
const ROUND: Duration = Duration::from_secs(5);
/// How long a log may be unreadable in a working store, before its run is exported without it.
const LOG_PATIENCE: Duration = Duration::from_secs(60 * 60);

/// The log of the run at the position, which may take several rounds.
#[derive(Debug, Default)]
struct PendingLog {
    progress: LogProgress,
    failing_since: Option<Duration>,
}

/// One leader's part of an export.
pub(super) struct ExportSession<'a> {
    exporter: &'a LeaderExporter,
    clock: SharedClock,
    /// Its progress is what the destination has once the encoder is flushed.
    export: ExportState,
    encoder: Box<dyn ActivityEncoder>,
    log: PendingLog,
}

impl<'a> ExportSession<'a> {
    pub(super) fn new(exporter: &'a LeaderExporter, export: ExportState) -> ExportSession<'a> {
        ExportSession {
            exporter,
            clock: exporter.api.farm.clock().clone(),
            export,
            encoder: exporter.destination.encoder(&exporter.farm),
            log: PendingLog::default(),
        }
    }

    /// Delivers forever.
    pub(super) async fn deliver(mut self, instances: &InstanceRecords) {
        let mut is_recorded = true;
        loop {
            let before = self.export.progress;
            let batch = self.exporter.phases.after(&self.export);
            self.export_phases(&batch).await;
            self.send(instances.take()).await;
            let has_more = self.export_history().await.unwrap_or_else(|status| {
                let (destination, error) = (self.exporter.target.as_str(), status.message());
                warn!(
                    destination,
                    error, "Failed to read records for the export; will retry."
                );
                false
            });
            let rest = self.encoder.flush();
            self.send(rest).await;
            // Recording a position is a command too, which must not be a reason for the next one.
            let is_behind = self.exporter.target == ExportTarget::LogAnalytics
                && self.exporter.api.farm.view().farm().history_seq > before.changes;
            let is_news = batch.has_changes || self.export.progress != before || is_behind;
            if is_news || !is_recorded {
                self.export.progress.changes = batch.changes;
                let (started, progress) = (self.export.started, self.export.progress);
                let advance = ExportChange::Advance { started, progress };
                is_recorded = self.exporter.propose(advance).await;
            }
            if !has_more {
                self.clock.sleep(self.exporter.every).await;
            }
        }
    }

    async fn export_phases(&mut self, batch: &PhaseBatch) {
        // The session's encoder would remember the phase of work whose end it has already sent.
        let mut encoder = self.exporter.destination.encoder(&self.exporter.farm);
        for phase in &batch.phases {
            let change = match phase {
                WaitingPhase::Change(bytes, at) => {
                    v1::Change::decode(&bytes[..]).ok().zip(Some(*at))
                }
                WaitingPhase::Gap => None,
            };
            let Some((change, at)) = change else {
                warn!(
                    position = self.export.progress.changes.as_u64(),
                    "This member may be missing earlier phases of runs, rollouts and fleets; \
                     exporting their current phases."
                );
                self.export.progress.gaps += 1;
                continue;
            };
            let full = encoder.add(FarmActivity::Change(&change), at);
            self.send(full).await;
        }
        self.send(encoder.flush()).await;
    }

    /// Exports the next history records, and returns whether further ones wait.
    async fn export_history(&mut self) -> Result<bool, Status> {
        let api = &self.exporter.api;
        let last = api.farm.handle().view().history.last;
        if self.export.progress.history >= last {
            return Ok(false);
        }
        let end = self.clock.monotonic() + ROUND;
        let page = api.finished_activity(self.export).await?;
        // A member that has installed a snapshot fetches the history afterwards.
        let is_available = !page.is_empty();
        for (number, activity) in page {
            if let Some(activity) = activity {
                self.export_record(&activity).await?;
            }
            self.export.progress.history = number;
            if self.clock.monotonic() >= end {
                break;
            }
        }
        Ok(is_available && self.export.progress.history < last)
    }

    async fn export_record(&mut self, activity: &FinishedActivity) -> Result<(), Status> {
        let change = match activity {
            FinishedActivity::Work(change) => change,
            FinishedActivity::Audit(record) => {
                self.add(FarmActivity::Audit(record)).await;
                return Ok(());
            }
        };
        match (&change.what, self.exporter.target) {
            (Some(What::Run(run)), ExportTarget::LogAnalytics) => self.export_log(run).await?,
            (Some(What::Run(run)), ExportTarget::Traces) => {
                let rollouts = self.exporter.api.finished_rollouts(run).await?;
                self.add(FarmActivity::Trace(run, &rollouts)).await;
            }
            _ => {}
        }
        self.add(FarmActivity::Change(change)).await;
        Ok(())
    }

    /// After an error, the next call continues where this one has stopped.
    async fn export_log(&mut self, run: &v1::Run) -> Result<(), Status> {
        let read = self.export_lines(&run.id).await;
        // The ledger has counted a run that was pruned in the meantime.
        if let Some(status) = read.err().filter(|status| status.code() != Code::NotFound) {
            let now = self.clock.monotonic();
            if self.exporter.api.farm.store().check().await.is_err() {
                self.log.failing_since = None;
            }
            if now < *self.log.failing_since.get_or_insert(now) + LOG_PATIENCE {
                return Err(status);
            }
            let error = status.message();
            warn!(
                run = run.id,
                error, "Failed to read a log; exporting the run without the rest of that log."
            );
            self.export.progress.unreadable += 1;
        }
        self.log = PendingLog::default();
        Ok(())
    }

    async fn export_lines(&mut self, run: &str) -> Result<(), Status> {
        let id: RunId = run.parse().map_err(|_| Status::internal(run))?;
        let after = self.log.progress.positions();
        let mut log = self.exporter.api.finished_log(id, &after)?;
        while let Some(message) = log.next().await {
            let message = message?;
            for (line, number) in self.log.progress.advance(&message) {
                self.add(FarmActivity::Line(run, line, number)).await;
            }
        }
        Ok(())
    }

    async fn add(&mut self, activity: FarmActivity<'_>) {
        let full = self.encoder.add(activity, self.clock.wall());
        self.send(full).await;
    }

    /// Repeats each request until the destination accepts or rejects it.
    async fn send(&mut self, bodies: Vec<ExportBody>) {
        let (exporter, destination) = (self.exporter, self.exporter.target.as_str());
        let count = |result: &str| exporter.requests.with(&[destination, result]).inc();
        for body in bodies {
            let (mut pause, mut has_failed) = (FIRST_PAUSE, false);
            loop {
                let (error, retry_after) = match exporter.destination.send(&body).await {
                    SendOutcome::Accepted => break count("accepted"),
                    SendOutcome::Rejected(error) => {
                        warn!(
                            destination,
                            body.stream, error, "Records were rejected and will not be retried."
                        );
                        self.export.progress.rejected += 1;
                        break count("rejected");
                    }
                    SendOutcome::Misconfigured(error) => (error, Duration::ZERO),
                    SendOutcome::Unavailable(error, retry_after) => (error, retry_after),
                };
                warn!(destination, error, "Failed to export records; will retry.");
                count("failed");
                self.clock.sleep(pause.max(retry_after)).await;
                (pause, has_failed) = ((2 * pause).min(LONGEST_PAUSE), true);
            }
            if has_failed {
                info!(destination, "The destination is responding again.");
            }
        }
    }
}
