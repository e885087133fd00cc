//! Disk space protection: a member that runs low stays readable but stops writing.
//!
//! *Low*: the member rejects proposals and transfers leadership to one with free space, but still
//! replicates. *Full*: it also stops replicating, to keep enough space to run, and catches up
//! later.
//!
//! The data directory holds a ballast file. It is deleted if the disk is full at startup, because
//! opening the log and state requires writes, and re-created when space is available.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_daemon::health::ComponentHealth;
use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_replication::consensus::replica::ReplicaStatus;
use oast_replication::store::disk::{self, FileIoError};
use oast_replication::store::space::{SpaceGauge, SpaceLevel};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tokio_util::sync::CancellationToken;

use crate::ledger_client::LedgerClient;

/// How often free space is checked.
const LOOK: Duration = Duration::from_millis(500);
/// Name of the ballast file.
const FILE: &str = "reserve";
/// Size of the ballast file. On open, sled overwrites the rest of its last segment, up to 16 MiB,
/// and the log creates a 2 MiB file. The remainder is for the votes and entries of a member that
/// only responds to others.
const SET_ASIDE: u64 = 24 << 20;

/// Monitors the free space on the member's disk.
#[derive(Debug)]
pub struct SpaceMonitor {
    directory: PathBuf,
    reserve: u64,
    gauge: SpaceGauge,
}

impl SpaceMonitor {
    /// Runs the first check, before anything else touches the data directory. Deletes the ballast
    /// file if the disk is full.
    ///
    /// # Errors
    /// [`FileIoError`] if the free space cannot be determined.
    pub fn begin(directory: &Path, reserve: u64) -> Result<SpaceMonitor, FileIoError> {
        // If the disk has become read-only, the lock's error suggests a fix.
        if !directory.is_dir() {
            fs::create_dir_all(directory).map_err(disk::io_error_at("make", directory))?;
        }
        let watch = SpaceMonitor {
            directory: directory.to_owned(),
            reserve,
            gauge: SpaceGauge::default(),
        };
        let free = watch.free()?;
        watch.gauge.set(SpaceLevel::Room.after(free, reserve));
        if watch.gauge.space() == SpaceLevel::Full {
            tracing::warn!(
                free,
                reserve,
                "The disk is full; releasing the reserved space."
            );
            disk::remove_if_exists(&watch.file())?;
        }
        Ok(watch)
    }

    /// The gauge through which other components read the space level.
    #[must_use]
    pub fn gauge(&self) -> SpaceGauge {
        self.gauge.clone()
    }

    fn file(&self) -> PathBuf {
        self.directory.join(FILE)
    }

    /// Bytes available to this process.
    fn free(&self) -> Result<u64, FileIoError> {
        let stats = statvfs(&self.directory).map_err(|errno| {
            disk::io_error_at("check the free space in", &self.directory)(errno.into())
        })?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Creates the ballast file if there is room for it.
    fn create_ballast(&self, free: u64) -> Result<(), FileIoError> {
        let path = self.file();
        let there = fs::metadata(&path).is_ok_and(|found| found.len() == SET_ASIDE);
        if there || free < self.reserve + self.reserve / 4 + SET_ASIDE {
            return Ok(());
        }
        let create_result = File::create(&path).and_then(|file| {
            fallocate(&file, FallocateFlags::empty(), 0, SET_ASIDE).map_err(io::Error::from)
        });
        if create_result.is_err() {
            // A file system without preallocation gets no ballast. A partial file would only waste
            // space.
            let _ = fs::remove_file(&path);
        }
        create_result.map_err(disk::io_error_at("reserve space in", &path))
    }

    /// Checks the free space until shutdown.
    pub async fn run(
        self,
        clock: SharedClock,
        part: ComponentHealth,
        metrics: MetricsRegistry,
        stop: CancellationToken,
    ) {
        let free_bytes = metrics.gauge(Metric::DiskFreeBytes);
        let no_space = metrics.gauge(Metric::DiskNoSpace);
        let mut unset = false;
        loop {
            match self.free() {
                Ok(free) => {
                    free_bytes.set(free);
                    let before = self.gauge.space();
                    let space = before.after(free, self.reserve);
                    self.gauge.set(space);
                    no_space.set(u64::from(space != SpaceLevel::Room));
                    self.report_level(before, space, free, &part);
                    if space == SpaceLevel::Room
                        && let Err(error) = self.create_ballast(free)
                        && !std::mem::replace(&mut unset, true)
                    {
                        let error = oast_daemon::telemetry::error_chain(&error).to_string();
                        tracing::warn!(
                            error,
                            "Failed to reserve the space needed to start when the disk is full."
                        );
                    }
                }
                Err(error) => {
                    let error = oast_daemon::telemetry::error_chain(&error).to_string();
                    tracing::warn!(error, "Failed to check free disk space.");
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = clock.sleep(LOOK) => {}
            }
        }
    }

    fn report_level(
        &self,
        before: SpaceLevel,
        space: SpaceLevel,
        free: u64,
        part: &ComponentHealth,
    ) {
        let reserve = self.reserve;
        match space {
            SpaceLevel::Room => part.ready(),
            SpaceLevel::Low => part.not_ready(format!(
                "{free} bytes are free, and the reserve is {reserve}: this member is read-only \
                 until space is freed"
            )),
            SpaceLevel::Full => part.not_ready(format!(
                "{free} bytes are free, and the reserve is {reserve}: this member serves only \
                 local reads until space is freed"
            )),
        }
        match (before == space, space) {
            (true, _) => {}
            (false, SpaceLevel::Room) => {
                tracing::info!(free, reserve, "Disk space has recovered; accepting writes.");
            }
            (false, _) => {
                tracing::error!(free, reserve, ?space, "Low disk space; rejecting writes.");
            }
        }
    }
}

/// Transfers leadership to a voter with free space while this member is low. If there is none, it
/// stays the leader and keeps serving reads.
pub async fn step_down_when_low(farm: LedgerClient, stop: CancellationToken) {
    let clock = farm.clock().clone();
    loop {
        if farm.handle().space() != SpaceLevel::Room {
            let status = farm.status().borrow().clone();
            if let Some(heir) = best_successor(&status, |member| farm.handle().has_room(member)) {
                tracing::warn!(heir, "Low disk space; transferring leadership.");
                farm.handle().transfer_leadership(heir);
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = clock.sleep(LOOK) => {}
        }
    }
}

/// The best successor: the voter with free space and the longest log. None on non-leaders, which do
/// not know peers' progress.
#[must_use]
pub fn best_successor(status: &ReplicaStatus, has_room: impl Fn(u64) -> bool) -> Option<u64> {
    let ready = status.peers.iter().filter(|peer| {
        let voter = status.voters.contains(&peer.member);
        voter && peer.active && !peer.snapshot && has_room(peer.member)
    });
    ready
        .max_by_key(|peer| peer.matched)
        .map(|peer| peer.member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ballast_file_is_created_once_and_released_when_the_disk_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let watch = SpaceMonitor::begin(folder.path(), 1 << 20).unwrap();
        let free = watch.free().unwrap();
        watch.create_ballast(0).unwrap();
        assert!(!watch.file().exists(), "there was no room for it");
        watch.create_ballast(free).unwrap();
        assert_eq!(fs::metadata(watch.file()).unwrap().len(), SET_ASIDE);
        assert_eq!(watch.gauge().space(), SpaceLevel::Room);
        // A reserve that no disk has: full from the start.
        let full = SpaceMonitor::begin(folder.path(), u64::MAX / 2).unwrap();
        assert_eq!(full.gauge().space(), SpaceLevel::Full);
        assert!(!watch.file().exists());
    }
}
