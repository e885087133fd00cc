//! `oast ship`: exports farm activity to Log Analytics, and finished runs to a trace collector.
//!
//! It is an ordinary API client that watches changes from its saved position and reads the log of
//! each finished run. It needs only the viewer role, runs anywhere, and can be offline for as long
//! as the farm retains changes.

use std::time::Duration;

use anyhow::Context;
use oast_azure_farm::logs::instances::InstanceRecorder;
use oast_azure_farm::logs::record::ChangeRecorder;
use oast_azure_farm::logs::{self, LogIntake, ShipConfig};
use oast_client::client::{FarmClient, MemberClient};
use oast_client::command::farm::ship::Args;
use oast_daemon::clock::{Clock as _, SystemClock, with_timeout};
use oast_daemon::config::{COMMON_ENV, load, process_env};
use oast_daemon::secret::redact_urls;
use oast_daemon::telemetry;
use oast_outbox::export::LogProgress;
use oast_outbox::otlp::TraceExporter;
use oast_proto::v1::change::What;
use oast_proto::{fault, v1};
use tonic::{Code, Status, Streaming};
use tracing::{info, warn};

/// A member reports its position every 5 s. After this long without a message, the watch switches
/// to another member.
const SILENCE: Duration = Duration::from_secs(16);
/// Audit log records per request.
const AUDIT_PAGE: u32 = 500;
/// Delay before a broken watch is resumed.
const PAUSE: Duration = Duration::from_secs(1);

/// Loads the configuration and initializes logging.
pub fn config(args: &Args) -> anyhow::Result<ShipConfig> {
    let config: ShipConfig = load(Some(&args.config), &COMMON_ENV, &process_env)?;
    telemetry::init(&config.log)?;
    Ok(config)
}

/// Ships until the process ends.
pub async fn run(config: ShipConfig, client: FarmClient) -> anyhow::Result<()> {
    let (intake, shipper) = logs::open_spool(&config, SystemClock::shared())?;
    let open_traces = || {
        let (directory, capacity) = (config.data_dir.join("traces"), config.buffer.bytes());
        TraceExporter::open(&config.traces, &directory, capacity, SystemClock::shared())
    };
    let traces = (!config.traces.is_empty()).then(open_traces).transpose()?;
    let send_traces = async {
        match &traces {
            Some(traces) => traces.run().await,
            None => std::future::pending().await,
        }
    };
    let mut watch = ExportWatch {
        at: intake.position(),
        audited: intake.audited(),
        audits: intake.records(),
        recorder: ChangeRecorder::new(&config.farm),
        instances: InstanceRecorder::new(&config.farm),
        farm: config.farm.clone(),
        every: config.flush_every.duration(),
        client,
        intake,
        traces: traces.as_ref(),
    };
    info!(
        position = watch.at,
        rule = config.rule,
        traces = &*redact_urls(&config.traces),
        "Exporting changes."
    );
    tokio::select! {
        ended = shipper.run() => match ended? {},
        ended = send_traces => match ended? {},
        ended = watch.follow() => match ended? {},
    }
}

struct ExportWatch<'a> {
    client: FarmClient,
    intake: LogIntake,
    traces: Option<&'a TraceExporter>,
    recorder: ChangeRecorder,
    instances: InstanceRecorder,
    farm: String,
    /// Everything up to here was taken.
    at: u64,
    /// And of the audit log, up to here.
    audited: u64,
    /// Whether the audit log can be read.
    audits: bool,
    every: Duration,
}

impl ExportWatch<'_> {
    async fn follow(&mut self) -> anyhow::Result<std::convert::Infallible> {
        loop {
            let request = v1::WatchRequest {
                from_seq: self.at,
                filter: None,
            };
            let opened = self.client.open(|member: MemberClient| {
                let request = request.clone();
                async move { member.changes().watch(request).await }
            });
            let broken = match opened.await {
                Ok((stream, member)) => {
                    let broken = self.export_stream(stream).await;
                    self.client.fail_over_from(&member);
                    broken
                }
                Err(status) => Err(status.into()),
            };
            if let Err(error) = broken {
                let Some(status) = error.downcast_ref::<Status>() else {
                    return Err(error);
                };
                if status.code() == Code::OutOfRange && fault::stable_reason(status).is_some() {
                    // The exporter was down for longer than members retain changes, or the farm was
                    // restored.
                    warn!(
                        position = self.at,
                        error = status.message(),
                        "Changes were missed; exporting from the current position."
                    );
                    self.at = 0;
                } else {
                    info!(
                        error = status.message(),
                        "The farm is not responding; retrying."
                    );
                }
            }
            SystemClock.sleep(PAUSE).await;
        }
    }

    /// Spools a stream's changes. Returns `Ok` when the watch should switch to another member.
    async fn export_stream(
        &mut self,
        mut stream: Streaming<v1::WatchResponse>,
    ) -> anyhow::Result<()> {
        let mut flushed = SystemClock.monotonic();
        loop {
            let Ok(message) = with_timeout(&SystemClock, SILENCE, stream.message()).await else {
                return Ok(());
            };
            let Some(message) = message? else {
                return Ok(());
            };
            let idle = message.changes.is_empty();
            for change in &message.changes {
                let ended_run = match &change.what {
                    Some(What::Run(run)) if run.ended => Some(run),
                    _ => None,
                };
                if self.intake.records() {
                    for record in self.recorder.events(change, SystemClock.wall()) {
                        self.intake
                            .event(&record)
                            .await
                            .context("cannot spool an event")?;
                    }
                    if let Some(run) = ended_run {
                        self.export_log(&run.id).await?;
                    }
                }
                if let Some((run, traces)) = ended_run.zip(self.traces) {
                    self.export_trace(traces, run).await?;
                }
            }
            self.at = message.seq;
            let now = SystemClock.monotonic();
            if idle || now >= flushed + self.every {
                self.export_audit().await?;
                self.export_instances().await?;
                let flushing = self.intake.flush(self.at, self.audited);
                flushing.await.context("cannot spool records")?;
                flushed = now;
            }
        }
    }

    /// Records which VM runs which version. Observations are not changes of the ledger, so they are
    /// polled.
    async fn export_instances(&mut self) -> anyhow::Result<()> {
        if !self.intake.records() {
            return Ok(());
        }
        let call = self.client.call(|member: MemberClient| async move {
            let request = v1::ListFleetsRequest::default();
            member.fleets().list_fleets(request).await
        });
        let fleets = match call.await {
            Ok(found) => found.fleets,
            Err(status) => {
                info!(
                    error = status.message(),
                    "Cannot list the instances; retrying."
                );
                return Ok(());
            }
        };
        let now = SystemClock.wall();
        if self.intake.take_instances_refused() {
            self.instances.repeat_soon(now);
        }
        for record in self.instances.rows(&fleets, now) {
            self.intake
                .instance(&record)
                .await
                .context("cannot spool an instance record")?;
        }
        Ok(())
    }

    /// Exports new audit log records, which only administrators may read.
    async fn export_audit(&mut self) -> anyhow::Result<()> {
        while self.audits {
            let request = v1::ListAuditRequest {
                after: Some(self.audited),
                page_size: AUDIT_PAGE,
                ..v1::ListAuditRequest::default()
            };
            let call = self.client.call(|member: MemberClient| {
                let request = request.clone();
                async move { member.operator().list_audit(request).await }
            });
            match call.await {
                Ok(found) if found.changes.is_empty() => return Ok(()),
                Ok(found) => {
                    for record in &found.changes {
                        let event = self.recorder.audit(record);
                        self.intake
                            .event(&event)
                            .await
                            .context("cannot spool an event")?;
                        self.audited = record.seq;
                    }
                }
                Err(status) if status.code() == Code::PermissionDenied => {
                    info!(
                        "The audit log will not be exported because that requires a farm-wide \
                         admin token."
                    );
                    self.audits = false;
                }
                // The farm is an older version or is not responding.
                Err(_) => return Ok(()),
            }
        }
        Ok(())
    }

    /// Exports the spans of a finished run.
    async fn export_trace(&mut self, traces: &TraceExporter, run: &v1::Run) -> anyhow::Result<()> {
        let mut rollouts = Vec::new();
        for id in &run.rollouts {
            let request = v1::GetRolloutRequest {
                rollout: id.clone(),
            };
            let response = self.client.call(|member: MemberClient| {
                let request = request.clone();
                async move { member.fleets().get_rollout(request).await }
            });
            match response.await {
                Ok(rollout) => rollouts.push(rollout),
                // Pruned in the meantime.
                Err(status) if status.code() == Code::NotFound => {}
                Err(status) => return Err(status.into()),
            }
        }
        traces
            .record(&self.farm, run, &rollouts)
            .await
            .context("cannot spool spans")
    }

    /// Exports the whole log of a finished run. Its line numbers are stable across exports.
    async fn export_log(&mut self, run: &str) -> anyhow::Result<()> {
        let mut progress = LogProgress::default();
        loop {
            let request = v1::TailLogsRequest {
                run: run.to_owned(),
                after: progress.positions(),
                ..v1::TailLogsRequest::default()
            };
            let opened = self.client.open(|member: MemberClient| {
                let request = request.clone();
                async move { member.runs().tail_logs(request).await }
            });
            let (mut stream, member) = match opened.await {
                Ok(opened) => opened,
                // Pruned in the meantime.
                Err(status) if status.code() == Code::NotFound => return Ok(()),
                Err(status) => {
                    info!(
                        run,
                        error = status.message(),
                        "Cannot read a log; retrying."
                    );
                    SystemClock.sleep(PAUSE).await;
                    continue;
                }
            };
            loop {
                match stream.message().await {
                    Ok(Some(more)) => {
                        for (line, number) in progress.advance(&more) {
                            let record = self.recorder.line(run, line, number);
                            self.intake
                                .line(&record)
                                .await
                                .context("cannot spool a line")?;
                        }
                    }
                    Ok(None) => return Ok(()),
                    Err(_) => {
                        self.client.fail_over_from(&member);
                        break;
                    }
                }
            }
        }
    }
}
