//! The archive for async code, which must not wait for the disk on a runtime thread.

use oast_daemon::task::TaskRegistry;
use oast_ledger::state::{Ledger, RolloutRecord, RunRecord};
use oast_model::ids::{RolloutId, RunId};

use super::{ArchiveError, HistoryArchive, rollout_in_view, run_in_view};

/// Reads the [`HistoryArchive`] on the blocking pool. Any lookup may wait for a long catch-up of the
/// index, so handlers get only this.
#[derive(Clone, Debug)]
pub struct ArchiveHandle {
    archive: HistoryArchive,
    tasks: TaskRegistry,
}

impl ArchiveHandle {
    /// Creates a handle whose reads are tasks of `tasks`.
    pub fn new(archive: HistoryArchive, tasks: TaskRegistry) -> ArchiveHandle {
        ArchiveHandle { archive, tasks }
    }

    /// Runs `work` as the blocking task `name`.
    ///
    /// # Errors
    /// That of `work`, or [`ArchiveError::Lost`].
    pub async fn read<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce(&HistoryArchive) -> Result<T, ArchiveError> + Send + 'static,
    ) -> Result<T, ArchiveError> {
        let archive = self.archive.clone();
        let reading = self.tasks.blocking(name, move || work(&archive));
        reading.await.map_err(ArchiveError::Lost)?
    }

    /// See [`HistoryArchive::find_run`]. An open run needs no thread.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub async fn find_run(
        &self,
        view: &Ledger,
        id: RunId,
    ) -> Result<Option<RunRecord>, ArchiveError> {
        if let Some(open) = view.run_record(id) {
            return Ok(Some(open));
        }
        let finished = self.read("find-run", move |archive| archive.run(id));
        Ok(finished.await?.map(|record| run_in_view(view, record)))
    }

    /// Like [`ArchiveHandle::find_run`], for a rollout.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub async fn find_rollout(
        &self,
        view: &Ledger,
        id: RolloutId,
    ) -> Result<Option<RolloutRecord>, ArchiveError> {
        if let Some(open) = view.rollout_record(id) {
            return Ok(Some(open));
        }
        let finished = self.read("find-rollout", move |archive| archive.rollout(id));
        Ok(finished.await?.map(|record| rollout_in_view(view, record)))
    }
}
