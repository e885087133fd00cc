//! Syncs the layers that fleets need, and removes those that none has needed for a while.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use oast_artifacts::Digest;
use oast_daemon::process::ProcessContext;
use oast_daemon::task::TaskPolicy;
use tokio_util::sync::CancellationToken;

use super::StoreLayers;
use crate::cloud::CloudHandle;
use crate::view::SetView;

const ROUND: Duration = Duration::from_secs(5);
/// Ten minutes. A layer is unpacked before any record names it, and a replaced boot still stops.
pub(super) const IDLE_ROUNDS_MAX: u32 = 120;

/// Looks after the layers until the cloud stops.
pub(crate) fn spawn_upkeep_task(
    layers: Arc<StoreLayers>,
    cloud: CloudHandle,
    process: &ProcessContext,
) {
    let (clock, tasks) = (process.clock.clone(), process.tasks.clone());
    let upkeep = async move {
        let mut last_problem = None;
        while let Ok(sets) = cloud.sets().await {
            let (layers, stop) = (Arc::clone(&layers), tasks.cancelled());
            let round = move || layers.keep_only(&needed_layers(&sets), &stop);
            let result = tasks.blocking("layer upkeep", round).await;
            let problem = result.ok().and_then(Result::err).map(|err| err.to_string());
            if let Some(problem) = problem.as_ref().filter(|_| problem != last_problem) {
                tracing::warn!(problem, "Failed to sync or remove a layer; retrying.");
            }
            last_problem = problem;
            clock.sleep(ROUND).await;
        }
    };
    let tasks = &process.tasks;
    tasks.spawn("layer upkeep", TaskPolicy::BACKGROUND, upkeep);
}

fn needed_layers(sets: &[SetView]) -> BTreeSet<String> {
    let mut needed = BTreeSet::new();
    for set in sets {
        let running = set.instances.iter().map(|one| &one.record.image);
        let images = running.chain(&set.spec.model).chain(&set.recent_images);
        needed.extend(images.flat_map(|image| image.layers.iter().cloned()));
    }
    needed
}

impl StoreLayers {
    /// One round. A layer that fails does not keep the others from their turn.
    pub(super) fn keep_only(
        &self,
        needed: &BTreeSet<String>,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let mut result = Ok(());
        for entry in self.folder.read_dir_utf8()? {
            let entry = entry?;
            let digest = entry.file_name();
            if digest.parse::<Digest>().is_ok() && !stop.is_cancelled() {
                let outcome = self.look_after(digest, needed.contains(digest), stop);
                result = result.and(outcome);
            }
        }
        result
    }

    fn look_after(
        &self,
        digest: &str,
        is_needed: bool,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let shared = self.state(digest);
        // A layer that is locked is in use.
        let Ok(mut state) = shared.try_lock() else {
            return Ok(());
        };
        state.idle_rounds = if is_needed { 0 } else { state.idle_rounds + 1 };
        if state.idle_rounds > IDLE_ROUNDS_MAX {
            state.is_whole = false;
            self.remove(digest)?;
            tracing::info!(digest, "Removed a layer that no fleet needs.");
            let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
            // With a third holder, a boot waits for this very lock.
            if Arc::strong_count(&shared) == 2 {
                states.remove(digest);
            }
        } else if is_needed && state.is_whole && !self.synced_mark(digest).exists() {
            // Only this task removes a complete layer, so boots need not wait.
            drop(state);
            self.sync(digest, stop)?;
        }
        Ok(())
    }

    /// Syncs file by file. Syncing the file system would make a member on this host wait for every
    /// bake's data.
    fn sync(&self, digest: &str, stop: &CancellationToken) -> io::Result<()> {
        let mut folders = vec![self.folder.join(digest).into_std_path_buf()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder)? {
                let entry = entry?;
                if stop.is_cancelled() {
                    return Ok(());
                } else if entry.file_type()?.is_dir() {
                    folders.push(entry.path());
                } else if entry.file_type()?.is_file() {
                    File::open(entry.path())?.sync_all()?;
                }
            }
            File::open(&folder)?.sync_all()?;
        }
        for path in [&self.index_copy(digest), &self.folder] {
            File::open(path)?.sync_all()?;
        }
        File::create(self.synced_mark(digest))?.sync_all()?;
        File::open(self.folder.join(super::RECORDS))?.sync_all()
    }
}
