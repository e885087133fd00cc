//! A member's scheduled backups, and its metrics of the farm's newest one.
//!
//! The directory decides when a backup is due, and its lock who makes it. The schedule therefore
//! needs no leader, survives restarts, and works with a shared directory as with one per member.

use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::time::Duration;

use oast_daemon::metrics::Metric;
use oast_daemon::task::TaskPolicy;
use oast_daemon::telemetry::error_chain;
use oast_model::principal::Principal;
use oast_model::time::Timestamp;
use oast_replication::store::disk::io_error_at;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::Status;
use tracing::{debug, error, info};

use super::create::{BackupOptions, BackupSource, create};
use super::directory::WritableBackups;
use super::error::FarmBackupError;
use super::index::{BackupEntry, BackupIndex};
use super::progress::BackupProgress;
use super::service::{BackupRecord, BackupService, why_not_ready};
use crate::config::BackupConfig;

/// How often a member looks whether its farm can be backed up, until it can.
const READY_POLL: Duration = Duration::from_secs(1);
/// The pause after a failure, and the longest one between looks at the directory.
const RETRY: Duration = Duration::from_secs(15 * 60);
/// How often a member reads the farm's newest backup. With an account, each is a request.
const REFRESH: Duration = Duration::from_secs(15 * 60);
/// The pause after that read has failed.
const REFRESH_RETRY: Duration = Duration::from_secs(60);

/// Starts the member's tasks.
pub(crate) fn spawn_backup_tasks(service: &BackupService, config: Option<BackupConfig>) {
    let tasks = &service.tasks;
    tasks.spawn(
        "backup-metrics",
        TaskPolicy::WATCHER,
        refresh_backup_gauges(service.clone()),
    );
    if let Some(config) = config {
        service.memory().is_scheduled = true;
        tasks.spawn(
            "backup-schedule",
            TaskPolicy::WATCHER,
            run_scheduled_backups(service.clone(), config),
        );
    }
}

async fn until_ready(service: &BackupService) {
    let farm = &service.farm;
    while why_not_ready(&farm.view()).is_some() || farm.leadership().borrow().leader.is_none() {
        farm.clock().sleep(READY_POLL).await;
    }
}

async fn refresh_backup_gauges(service: BackupService) {
    // The series exist from the start, so that a farm without any backup shows zero.
    for metric in [Metric::CompleteBackupTime, Metric::CompleteBackupBytes] {
        service.metrics.gauge(metric).set(0);
    }
    service.metrics.counter(Metric::BackupFailures).add(0);
    until_ready(&service).await;
    loop {
        let read = service.last().await;
        let failed = read
            .inspect_err(|status| debug!(%status, "Failed to read the record of the last backup."));
        let pause = failed.map_or(REFRESH_RETRY, |_| REFRESH);
        service.farm.clock().sleep(pause).await;
    }
}

async fn run_scheduled_backups(service: BackupService, config: BackupConfig) {
    let failures = service.metrics.counter(Metric::BackupFailures);
    let retry = RETRY.min(config.every.duration());
    loop {
        until_ready(&service).await;
        let pause = match turn_on_thread(&service, &config).await {
            Ok(pause) => pause.min(retry),
            Err(problem) => {
                error!(dir = %config.dir.display(), problem, "The scheduled backup failed.");
                failures.inc();
                service.memory().problem = Some((service.farm.clock().wall(), problem));
                retry
            }
        };
        service.farm.clock().sleep(pause).await;
    }
}

/// Shutdown does not wait for the thread: the directory may hang, and the next start resumes.
async fn turn_on_thread(
    service: &BackupService,
    config: &BackupConfig,
) -> Result<Duration, String> {
    let source = MemberSource {
        service: service.clone(),
        runtime: Handle::current(),
    };
    let (config, (give, outcome)) = (config.clone(), oneshot::channel());
    let work = move || drop(give.send(source.turn(&config)));
    let started = service.tasks.thread("backup", TaskPolicy::BACKGROUND, work);
    started.map_err(|err| format!("cannot start the backup thread: {err}"))?;
    let outcome = outcome
        .await
        .map_err(|_| "the backup thread panicked".to_owned())?;
    outcome.map_err(|err| error_chain(&err).to_string())
}

/// This member, as the source of a backup on another thread.
struct MemberSource {
    service: BackupService,
    runtime: Handle,
}

impl MemberSource {
    fn wait<T>(&self, work: impl Future<Output = Result<T, Status>>) -> Result<T, FarmBackupError> {
        let shutdown = self.service.tasks.cancelled();
        let result = self.runtime.block_on(shutdown.run_until_cancelled(work));
        let result = result.unwrap_or_else(|| Err(Status::unavailable("the member is stopping")));
        result.map_err(FarmBackupError::Farm)
    }

    /// Makes a backup if one is due, and returns the time until the next. Blocks.
    fn turn(&self, config: &BackupConfig) -> Result<Duration, FarmBackupError> {
        let (service, every) = (&self.service, config.every.duration());
        let clock = service.farm.clock();
        let backups = match WritableBackups::lock(&config.dir, &**clock) {
            Err(FarmBackupError::Busy { .. }) => return Ok(every),
            backups => backups?,
        };
        let newest = backups.directory.ids()?.pop();
        // A damaged newest backup makes the next one due, and so does one from the future.
        if let Some(newest) = newest.and_then(|id| backups.directory.summary(&id).ok()) {
            let made = Timestamp::from_millis(newest.made_at_ms);
            // Another member may have succeeded since this one failed.
            let is_over =
                |(failed, _): &mut (Timestamp, String)| newest.gaps == 0 && *failed < made;
            service.memory().problem.take_if(is_over);
            if made <= clock.wall() + every && clock.wall() < made + every {
                return Ok((made + every).since(clock.wall()));
            }
        }
        let options = BackupOptions {
            state_only: config.state_only,
            recheck: false,
        };
        let made = create(&backups, self, options, &BackupProgress::default())?;
        let summary = &made.summary;
        if made.gaps.is_empty() {
            let who = Principal::farm();
            let record = BackupRecord {
                made_at_ms: summary.made_at_ms,
                bytes: summary.bytes(),
                state_only: config.state_only,
                by: who.name.clone(),
            };
            self.wait(service.record(&who, record))?;
            let (id, fetched_bytes) = (&summary.id, made.fetched_bytes);
            info!(
                id,
                bytes = summary.bytes(),
                fetched_bytes,
                "Created a complete backup."
            );
        }
        backups.prune(config.keep, &summary.id)?;
        if let Some(gap) = made.gaps.first() {
            return Err(FarmBackupError::Refused(format!(
                "backup {} is missing {} files (first error: {gap}): run `oast operator store \
                 check`",
                summary.id, summary.gaps
            )));
        }
        if let Some(log) = made.newly_lost_logs.first() {
            return Err(FarmBackupError::Refused(format!(
                "backup {} was saved without {} logs that the farm has lost, such as {}",
                summary.id,
                made.newly_lost_logs.len(),
                log.path
            )));
        }
        service.memory().problem = None;
        Ok(every)
    }
}

impl BackupSource for MemberSource {
    fn plan(&self, state: &Path) -> Result<BackupIndex, FarmBackupError> {
        self.wait(self.service.admit())?;
        let file = BufWriter::new(File::create(state).map_err(io_error_at("create", state))?);
        let (file, index) = self.wait(self.service.plan(&Principal::farm(), file))?;
        let flushed = file.into_inner().map_err(|err| err.into_error());
        flushed.map_err(io_error_at("write", state))?;
        Ok(index)
    }

    fn read(
        &self,
        entry: &BackupEntry,
        take: &mut dyn FnMut(&[u8]) -> Result<(), FarmBackupError>,
    ) -> Result<(), FarmBackupError> {
        let mut offset = 0;
        while offset < entry.size {
            let piece =
                self.wait(
                    self.service
                        .read(entry.area, &entry.name, offset, entry.size),
                )?;
            if piece.is_empty() {
                break;
            }
            take(&piece)?;
            offset += piece.len() as u64;
        }
        Ok(())
    }
}
