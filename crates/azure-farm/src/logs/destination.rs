//! Log Analytics as a destination of the leader's export.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use oast_azure::ingest::IngestionRule;
use oast_azure::{ArmName, ErrorClass};
use oast_daemon::telemetry::error_chain;
use oast_model::time::Timestamp;
use oast_outbox::export::{
    ActivityEncoder, ExportBody, ExportDestination, FarmActivity, SendOutcome,
};
use serde::Serialize;
use tracing::{debug, warn};

use super::batch::RecordBatch;
use super::instances::InstanceRecorder;
use super::record::ChangeRecorder;

/// Timeout for sending one request body, including retries.
const SEND: Duration = Duration::from_secs(120);
pub(super) const EVENTS: &str = "Custom-OastEvents";
pub(super) const LINES: &str = "Custom-OastLines";
/// The stream of `OastInstances_CL`. The rule of an earlier template does not have it.
pub(super) const INSTANCES: &str = "Custom-OastInstances";
/// Azure's code for a stream that the rule does not declare.
const UNKNOWN_STREAM: &str = "InvalidStream";

/// The tables behind a data collection rule.
#[derive(Debug)]
pub struct LogTables {
    rule: IngestionRule,
    /// Set when the rule refuses instance records, and cleared by their source.
    pub(super) instances_refused: Arc<AtomicBool>,
}

impl LogTables {
    pub(super) fn new(rule: IngestionRule) -> LogTables {
        LogTables {
            rule,
            instances_refused: Arc::default(),
        }
    }

    pub(super) async fn post(&self, stream: &str, body: Bytes) -> SendOutcome {
        let size = body.len();
        let sent = match ArmName::new(stream) {
            Ok(name) => self.rule.send(&name, body, SEND).await,
            Err(problem) => return SendOutcome::Rejected(problem.to_string()),
        };
        let Err(problem) = sent else {
            debug!(stream, size, "Log Analytics accepted records.");
            return SendOutcome::Accepted;
        };
        let reason = error_chain(&problem).to_string();
        match problem.status {
            // The other streams must go on, and what runs now is recorded again later.
            Some(400 | 404) if stream == INSTANCES => {
                warn!(%stream, error = %reason, "The data collection rule rejects instance records; deploy the current template to add their stream.");
                self.instances_refused.store(true, Ordering::Relaxed);
                SendOutcome::Accepted
            }
            Some(status) if problem.class == ErrorClass::Permanent => {
                match matches!(status, 400 | 413) && problem.code != UNKNOWN_STREAM {
                    true => SendOutcome::Rejected(reason),
                    false => SendOutcome::Misconfigured(reason),
                }
            }
            _ => SendOutcome::Unavailable(reason, Duration::ZERO),
        }
    }
}

impl ExportDestination for LogTables {
    fn encoder(&self, farm: &str) -> Box<dyn ActivityEncoder> {
        Box::new(RowEncoder {
            changes: ChangeRecorder::new(farm),
            placements: InstanceRecorder::new(farm),
            instances_refused: self.instances_refused.clone(),
            batches: [EVENTS, LINES, INSTANCES].map(RecordBatch::new),
        })
    }

    fn send<'a>(
        &'a self,
        body: &'a ExportBody,
    ) -> Pin<Box<dyn Future<Output = SendOutcome> + Send + 'a>> {
        Box::pin(self.post(body.stream, body.bytes.clone()))
    }
}

struct RowEncoder {
    changes: ChangeRecorder,
    placements: InstanceRecorder,
    instances_refused: Arc<AtomicBool>,
    batches: [RecordBatch; 3],
}

fn push_rows(batch: &mut RecordBatch, rows: &[impl Serialize]) -> Vec<ExportBody> {
    let stream = batch.stream();
    let full = rows.iter().filter_map(|row| batch.push(row));
    full.map(|bytes| ExportBody { stream, bytes }).collect()
}

impl ActivityEncoder for RowEncoder {
    fn add(&mut self, activity: FarmActivity<'_>, now: Timestamp) -> Vec<ExportBody> {
        let [events, lines, instances] = &mut self.batches;
        match activity {
            FarmActivity::Change(change) => push_rows(events, &self.changes.events(change, now)),
            FarmActivity::Audit(record) => push_rows(events, &[self.changes.audit(record)]),
            FarmActivity::Line(run, line, number) => {
                push_rows(lines, &[self.changes.line(run, line, number)])
            }
            FarmActivity::Fleets(fleets) => {
                if self.instances_refused.swap(false, Ordering::Relaxed) {
                    self.placements.repeat_soon(now);
                }
                push_rows(instances, &self.placements.rows(fleets, now))
            }
            FarmActivity::Trace(..) => Vec::new(),
        }
    }

    fn flush(&mut self) -> Vec<ExportBody> {
        let sealed = self.batches.iter_mut().filter_map(|batch| {
            let (stream, bytes) = (batch.stream(), batch.seal()?);
            Some(ExportBody { stream, bytes })
        });
        sealed.collect()
    }
}
