//! Stores the unit states and last log lines of a failed instance, while it still exists.
//!
//! Every step has a short limit and no error ends the batch, because the instance may be serving
//! errors until it is replaced.

use std::sync::atomic::Ordering;
use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_guest_protocol::{GuestLogQuery, GuestReply, GuestRequest};
use oast_model::fleet::{GuestReport, ServiceReport};
use oast_model::release::{ReleaseRef, SettingsRevision};
use oast_model::task::BatchAction;
use oast_proto::v1;

use super::InstanceReplacement;
use crate::fleets::diagnosis::{fleet_line, truncate_with_mark};
use crate::fleets::fleet::version_of;
use crate::fleets::guest::GuestError;
use crate::fleets::guest::report::{guest_report, one_line};
use crate::fleets::provider::{InstanceObservation, ProviderHealth, ProvisioningPhase};
use crate::runner::serial_log::copy_serial_log;

/// The last lines that are stored.
const LINES: u32 = 200;
/// Maximum bytes of a stored line.
const LINE_BYTES: usize = 1 << 10;
/// The limit for the status, and again for the lines.
const PATIENCE: Duration = Duration::from_secs(3);
/// The instances of a batch whose serial log is kept. Most fail for the same reason.
const SERIAL_LOGS: u32 = 3;

/// Why evidence is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EvidenceCause {
    Failed,
    /// It failed an earlier batch, and stays on standby.
    Held,
    RolledBack,
    Unhealthy,
}

impl InstanceReplacement<'_, '_> {
    /// Stores the evidence of an instance that this batch is about to take out because it failed.
    pub(super) async fn record_predecessor(&self) {
        let batch = self.work.batch;
        let Some(observation) = self
            .latest()
            .filter(|observation| !self.is_changed(Some(observation)))
        else {
            return;
        };
        let order = &batch.order;
        let is_repair = order.batch.is_none() && matches!(order.action, BatchAction::Deploy(_));
        let is_down = observation.phase != ProvisioningPhase::Running;
        let mut failed = batch.failed.iter();
        if order.action != BatchAction::Restart
            && failed.any(|all| all.instances.contains(self.name))
        {
            let cause = match order.action {
                BatchAction::Hold => EvidenceCause::Held,
                _ => EvidenceCause::RolledBack,
            };
            self.record(&observation, cause, None).await;
        } else if is_repair && (is_down || order.replaces.contains_key(self.name)) {
            self.record(&observation, EvidenceCause::Unhealthy, None)
                .await;
        }
    }

    /// Stores the evidence of an instance that has failed this batch.
    pub(super) async fn record_failure(&self, reason: &str) {
        let is_removal = self.work.batch.order.action == BatchAction::Remove;
        if let Some(observation) = self.latest().filter(|_| !is_removal) {
            self.record(&observation, EvidenceCause::Failed, Some(reason))
                .await;
        }
    }

    /// The end of the serial log, which also goes into the batch's log. Only a run can show that.
    async fn read_serial_log(&self, observation: &InstanceObservation) -> Vec<v1::FleetLogLine> {
        if self.work.serial_logs.fetch_add(1, Ordering::Relaxed) >= SERIAL_LOGS {
            return Vec::new();
        }
        let (executor, prefix) = (self.work.executor, format!("{}: ", self.name));
        let reading = executor.provider.serial_log(observation);
        let lines = copy_serial_log(&self.work.attempt.log, &*executor.clock, &prefix, reading);
        let line = |text: String| v1::FleetLogLine {
            at_us: executor.clock.wall().as_millis() * 1000,
            unit: "console".to_owned(),
            text,
            ..v1::FleetLogLine::default()
        };
        lines.await.into_iter().map(line).collect()
    }

    async fn read_report(&self, observation: &InstanceObservation) -> Result<GuestReport, String> {
        if observation.phase != ProvisioningPhase::Running {
            return Err("it was not running".to_owned());
        }
        if self.daemon_of(observation).is_none() {
            return Err("it has no guest daemon".to_owned());
        }
        let clock = &*self.work.executor.clock;
        let asking = self.work.daemons.ask(observation, &GuestRequest::Status);
        let status = flatten_guest_result(with_timeout(clock, PATIENCE, asking).await)?;
        Ok(guest_report(&status, None, clock.wall()).with_kills(observation.memory_kills))
    }

    async fn record(
        &self,
        observation: &InstanceObservation,
        cause: EvidenceCause,
        reason: Option<&str>,
    ) {
        let (attempt, batch) = (self.work.attempt, self.work.batch);
        let clock = &*self.work.executor.clock;
        let report = self.read_report(observation).await;
        let is_up = report.is_ok() || observation.health == ProviderHealth::Healthy;
        let console = match cause {
            EvidenceCause::Failed | EvidenceCause::Unhealthy if !is_up => {
                self.read_serial_log(observation).await
            }
            _ => Vec::new(),
        };
        let version = version_of(&observation.image)
            .filter(|_| self.daemon_of(observation).is_some() || !console.is_empty());
        let (Some(writer), Some(version)) = (&attempt.evidence, version) else {
            return;
        };
        let revision = report.as_ref().ok().and_then(|report| report.revision);
        let release = ReleaseRef {
            version,
            revision: SettingsRevision(revision.unwrap_or(0)),
        };
        let failed = batch
            .failed
            .as_deref()
            .filter(|_| matches!(cause, EvidenceCause::Held | EvidenceCause::RolledBack));
        let is_good = |good: &ReleaseRef| {
            good.version == release.version && revision.is_none_or(|_| *good == release)
        };
        // A fleet that shrinks after a failed rollout also deletes good instances.
        let good = failed.and_then(|failed| failed.good.as_ref());
        if batch.order.action == BatchAction::Remove && good.is_some_and(is_good) {
            return;
        }
        let Some(number) = writer.reserve() else {
            return;
        };
        let fault = report.as_ref().ok().and_then(|report| report.fault());
        let fallback = (cause == EvidenceCause::Unhealthy).then_some(observation.note.as_str());
        let reason = reason.or(fault.as_deref()).or(fallback).unwrap_or_default();
        let mut evidence = v1::InstanceEvidence {
            fleet: batch.fleet.name.to_string(),
            team: attempt.team.clone(),
            instance: self.name.to_string(),
            release: release.to_string(),
            cause: match cause {
                EvidenceCause::Failed | EvidenceCause::Held => "failed",
                EvidenceCause::RolledBack => "rolled_back",
                EvidenceCause::Unhealthy => "unhealthy",
            }
            .to_owned(),
            reason: truncate_with_mark(attempt.log.masked(reason), LINE_BYTES),
            at_ms: clock.wall().as_millis(),
            task: attempt.task.to_string(),
            rollout: failed
                .map(|one| one.rollout.to_string())
                .unwrap_or_default(),
            lines: console,
            ..v1::InstanceEvidence::default()
        };
        let has_report = report.is_ok();
        let read = match report {
            Ok(report) => {
                evidence.units = report.services.into_iter().map(unit_status).collect();
                let reading = self.read_lines(observation, &mut evidence.lines);
                flatten_guest_result(with_timeout(clock, PATIENCE, reading).await)
            }
            Err(why) => Err(why),
        };
        evidence.problem = read.err().unwrap_or_default();
        let writing = writer.write(&batch.fleet.name, attempt.lease.token, number, &evidence);
        match writing.await {
            Ok(()) if !has_report && !evidence.lines.is_empty() => {
                self.log("its serial log was stored")
            }
            Ok(()) => self.log("its unit states and last log lines were stored"),
            Err(why) => self.log(&format!("its unit states and logs were not stored: {why}")),
        }
    }

    /// Keeps the lines that have arrived if it is cancelled.
    async fn read_lines(
        &self,
        observation: &InstanceObservation,
        lines: &mut Vec<v1::FleetLogLine>,
    ) -> Result<(), GuestError> {
        let request = GuestRequest::Logs(GuestLogQuery {
            last: Some(LINES),
            ..GuestLogQuery::default()
        });
        let mut call = self.work.daemons.open(observation, &request).await?;
        loop {
            let frame = match call.next().await? {
                Some(GuestReply::Lines(frame)) => frame,
                Some(GuestReply::End) => return Ok(()),
                _ => return Err(GuestError::Protocol("the log is incomplete".to_owned())),
            };
            for mut line in frame {
                // The daemon has masked the secrets of its own release.
                line.text =
                    truncate_with_mark(self.work.attempt.log.masked(&line.text), LINE_BYTES);
                line.unit = truncate_with_mark(line.unit, 64);
                lines.push(fleet_line("", "", line));
            }
            lines.drain(..lines.len().saturating_sub(LINES as usize));
        }
    }
}

pub(super) fn flatten_guest_result<T>(
    result: Result<Result<T, GuestError>, impl ToString>,
) -> Result<T, String> {
    let result = result.map_err(|late| GuestError::Unreachable(late.to_string()));
    result
        .flatten()
        .map_err(|error| one_line(&error.to_string()))
}

fn unit_status(service: ServiceReport) -> v1::UnitStatus {
    v1::UnitStatus {
        name: service.name,
        state: service.state.as_str().to_owned(),
        restarts: service.restarts,
        oom_kills: service.oom_kills,
        last_exit: service.last_exit.unwrap_or_default(),
        last_error: service.last_error.unwrap_or_default(),
    }
}
