//! The records that the history does not have: phases of open work, and changes of fleets.
//!
//! The change feed soon forgets old states. Every member therefore copies each new phase from it,
//! and keeps that until the ledger's position has passed it, so that any of them can take over. A
//! file carries the phases across a restart.

mod queue;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use oast_ledger::state::ExportState;
use oast_model::codec;
use oast_model::export::ExportTarget;
use queue::PhaseQueue;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::api::{ApiService, open_activity};
pub(super) use queue::{PhaseBatch, WaitingPhase};

/// The file in `data_dir`.
const FILE: &str = "export-phases";
/// The time between two readings of the change feed.
const FEED_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two writes of the file, which is what a crash can cost this member.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// A member's phases that wait for the export to Log Analytics. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct PhaseBacklog(Arc<Mutex<PhaseQueue>>);

impl PhaseBacklog {
    fn lock(&self) -> MutexGuard<'_, PhaseQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The phases after this export's position.
    pub(super) fn after(&self, export: &ExportState) -> PhaseBatch {
        self.lock().after(export)
    }

    /// Collects until shutdown.
    pub(super) async fn run(self, api: ApiService, data_dir: PathBuf, shutdown: CancellationToken) {
        let (clock, file) = (api.farm.clock(), data_dir.join(FILE));
        let source = file.clone();
        let loaded = api
            .tasks
            .blocking("load-phases", move || load_phase_queue(&source));
        let loaded = loaded.await.unwrap_or_default();
        *self.lock() = loaded;
        let (mut is_saved, mut next_save) = (true, Duration::ZERO);
        loop {
            let is_last = shutdown.is_cancelled();
            is_saved &= !self.collect(&api);
            if is_last || (!is_saved && clock.monotonic() >= next_save) {
                is_saved = self.save(&api, file.clone()).await;
                next_save = clock.monotonic() + SAVE_INTERVAL;
            }
            if is_last {
                return;
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {}
                () = clock.sleep(FEED_INTERVAL) => {}
            }
        }
    }

    /// Returns whether the feed had any change.
    fn collect(&self, api: &ApiService) -> bool {
        let view = api.farm.view();
        let mut queue = self.lock();
        let Some(export) = view.export(ExportTarget::LogAnalytics) else {
            *queue = PhaseQueue::default();
            return false;
        };
        let Some(position) = queue.follow(&export) else {
            return false;
        };
        let activity = open_activity(&view, position);
        queue.extend(activity, view.seq(), api.farm.clock().wall())
    }

    /// Returns whether the file was written.
    async fn save(&self, api: &ApiService, file: PathBuf) -> bool {
        let queue = self.lock().clone();
        let saving = api
            .tasks
            .blocking("save-phases", move || save_phase_queue(&file, &queue));
        match saving.await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                warn!(%error, "Failed to save the phases awaiting export; will retry.");
                false
            }
            Err(_) => false,
        }
    }
}

fn load_phase_queue(file: &Path) -> PhaseQueue {
    let read = fs::read(file).and_then(|bytes| codec::decode(&bytes).map_err(io::Error::other));
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            warn!(file = %file.display(), %error, "Failed to read the phases awaiting export; continuing without them.");
        }
        PhaseQueue::default()
    })
}

fn save_phase_queue(file: &Path, queue: &PhaseQueue) -> io::Result<()> {
    let draft = file.with_extension("new");
    fs::write(&draft, codec::encode(queue))?;
    fs::File::open(&draft)?.sync_all()?;
    fs::rename(draft, file)
}

#[cfg(test)]
mod tests;
