//! The newest results of each branch, kept in memory for the status of pipelines.
//!
//! Indexing adds each new run. Runs that an earlier process indexed are read once, on first use.

use std::sync::{MutexGuard, PoisonError};

use oast_ledger::state::{Ledger, Run};
use oast_ledger::status::{self, FinishedRun, LatestResults, PipelineStatus, StatusSummary};
use oast_model::ids::{RunId, Seq};
use oast_model::names::TeamName;

use super::{ArchiveError, HistoryArchive, IndexSelector, RunSummary};

/// The results, and whether they cover the whole index.
#[derive(Debug, Default)]
pub(super) struct BranchResults {
    latest: LatestResults,
    is_complete: bool,
}

impl BranchResults {
    pub(super) fn add(&mut self, id: Seq, run: RunSummary) {
        self.latest.add(FinishedRun {
            id: RunId(id),
            team: run.team,
            pipeline: run.pipeline,
            repository: run.repository,
            branch: run.branch,
            commit: run.commit,
            ending: run.ending,
        });
    }
}

impl HistoryArchive {
    pub(super) fn branch_results(&self) -> MutexGuard<'_, BranchResults> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The status of the wanted teams' pipelines. `of_open` gives the status of an open run. Blocks.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn pipelines(
        &self,
        ledger: &Ledger,
        is_wanted: impl Fn(&TeamName) -> bool,
        of_open: impl Fn(&Run) -> StatusSummary,
    ) -> Result<Vec<PipelineStatus>, ArchiveError> {
        self.refresh()?;
        self.halt_on_index_error(self.load_results())?;
        let mut results = self.branch_results();
        results.latest.follow_renames(ledger);
        results.latest.forget_deleted_branches(ledger);
        Ok(status::of_pipelines(
            ledger,
            &results.latest,
            is_wanted,
            of_open,
        ))
    }

    /// Locks the results for one run at a time, so that indexing continues meanwhile.
    fn load_results(&self) -> Result<(), ArchiveError> {
        if self.branch_results().is_complete {
            return Ok(());
        }
        for id in self
            .index
            .newest_first::<RunSummary>(&IndexSelector::All, None)
        {
            let id = id.map_err(ArchiveError::Index)?;
            if let Some(summary) = self.index.summary::<RunSummary>(id)? {
                self.branch_results().add(id, summary);
            }
        }
        self.branch_results().is_complete = true;
        Ok(())
    }
}
