//! Looks up and lists finished runs and rollouts in this member's history.
//!
//! History records are keyed by number, but users query by id, team or commit. The [`index`] maps
//! these to numbers. It is a separate sled database on the member's disk, so memory use does not
//! grow with the number of finished runs.
//!
//! The index catches up with the history before every query, so it is never older than a ledger
//! view taken earlier. It is rebuilt if it does not match the history. After a snapshot install,
//! records that have not been backfilled yet are simply not found. A background task also catches
//! up, so that little is left for a query.

mod background;
mod handle;
mod index;
mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};

use oast_daemon::panic::lock_or_abort;
use oast_daemon::task::JobLost;
use oast_ledger::state::{AUDIT, Ledger, RolloutRecord, RunRecord};
use oast_model::audit::AuditRecord;
use oast_model::codec::{self, DecodeError, Packed};
use oast_model::ids::{RolloutId, RunId, Seq};
use oast_model::names::TeamName;
use oast_model::time::Timestamp;
use oast_replication::consensus::format_error_chain;
use oast_replication::consensus::handle::ReplicaHandle;
use oast_replication::store::disk::FileIoError;
use oast_replication::store::state::{StateError, is_tombstone};

use crate::state_machine::{ArchivedRecord, LedgerMachine};
pub use handle::ArchiveHandle;
use index::ArchiveIndex;
pub use index::{ArchiveSummary, AuditSummary, IndexSelector, RolloutSummary, RunSummary};
use results::BranchResults;

/// Bytes of history indexed in one step.
const STEP_BYTES: usize = 1 << 20;
/// Maximum number of index entries that one list scans.
pub const SCAN_MAX: usize = 20_000;
/// Kind of a run's record.
const RUN: u8 = b'r';
/// Kind of a rollout's record.
const ROLLOUT: u8 = b'o';

/// Finished work. Clones share the index. Every query blocks; async code uses [`ArchiveHandle`].
#[derive(Clone, Debug)]
pub struct HistoryArchive {
    handle: ReplicaHandle<LedgerMachine>,
    index: Arc<ArchiveIndex>,
    /// The index's progress. Locked while records are being indexed.
    seen: Arc<Mutex<IndexedState>>,
    /// Never lock `seen` while holding this.
    results: Arc<Mutex<BranchResults>>,
}

/// The position in the history that the index reflects.
#[derive(Clone, Copy, Debug, Default)]
struct IndexedState {
    /// Number of records indexed so far.
    number: u64,
    /// A restored farm has a new epoch, and its history diverges from some record on.
    epoch: u64,
}

/// The history cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The history's storage failed.
    #[error("cannot read the history of finished runs")]
    State(#[source] StateError),
    /// The index's storage failed.
    #[error("cannot use the index of finished runs")]
    Index(#[source] sled::Error),
    /// The index's directory is unusable.
    #[error("cannot create the index of finished runs")]
    Folder(#[source] FileIoError),
    /// A record is corrupt or was written by a newer binary.
    #[error("cannot read record {number} of the history")]
    Record {
        /// The record's number.
        number: u64,
        /// The decoding error.
        #[source]
        err: DecodeError,
    },
    /// An entry of the index that cannot be read.
    #[error("cannot read the index of finished runs: remove its directory to rebuild it")]
    Entry(#[source] DecodeError),
    /// The task that read it has ended.
    #[error("cannot read the history of finished runs")]
    Lost(#[source] JobLost),
}

/// A query for finished work, newest first.
#[derive(Clone, Debug)]
pub struct ArchiveQuery {
    /// The index to scan. Every hit is still checked against the filter.
    pub by: IndexSelector,
    /// Only ids below this one.
    pub before: Option<Seq>,
    /// Only work that started at this time or later.
    pub since: Option<Timestamp>,
    /// Only work that started before this time.
    pub until: Option<Timestamp>,
    /// Maximum number of results.
    pub limit: usize,
}

/// One page of query results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchivePage {
    /// Ids, newest first.
    pub ids: Vec<Seq>,
    /// The last entry scanned, if the scan stopped early.
    pub stopped: Option<Seq>,
}

impl HistoryArchive {
    /// Opens the archive of this member's history, with its index in `folder`. The first query
    /// indexes any new records.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn open(
        handle: ReplicaHandle<LedgerMachine>,
        folder: &Path,
    ) -> Result<HistoryArchive, ArchiveError> {
        let index = ArchiveIndex::open(folder)?;
        let archive = HistoryArchive {
            handle,
            index: Arc::new(index),
            seen: Arc::default(),
            results: Arc::default(),
        };
        archive.validate_index()?;
        Ok(archive)
    }

    /// Discards the index if it was built from a different history.
    fn validate_index(&self) -> Result<(), ArchiveError> {
        let Some((indexed_state, hash)) =
            self.index.indexed_position().map_err(ArchiveError::Index)?
        else {
            return self.index.clear().map_err(ArchiveError::Index);
        };
        let records = self.handle.history().read(indexed_state.number, 1);
        let records = records.map_err(ArchiveError::State)?;
        // A record that has not arrived yet will be identical, because the history is replicated.
        match records.first() {
            Some(record) if index::record_hash(record) != hash => self.rebuild(),
            _ => {
                *lock_or_abort(&self.seen) = indexed_state;
                Ok(())
            }
        }
    }

    fn rebuild(&self) -> Result<(), ArchiveError> {
        tracing::warn!("The index of finished runs belongs to another history; rebuilding it.");
        *self.branch_results() = BranchResults::default();
        self.index.clear().map_err(ArchiveError::Index)
    }

    /// Brings the index up to date. This blocks, so it is worth calling once at startup.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn refresh(&self) -> Result<(), ArchiveError> {
        self.halt_on_index_error(self.catch_up())
    }

    /// After a failed write, sled rejects all reads and writes until the process restarts. The
    /// member halts, as after any failed write. The next start reuses the index or rebuilds it.
    fn halt_on_index_error<T>(&self, result: Result<T, ArchiveError>) -> Result<T, ArchiveError> {
        if let Err(error @ ArchiveError::Index(_)) = &result {
            self.handle.halt(format!(
                "{}. Check the disk and free some space, then start the member again",
                format_error_chain(error)
            ));
        }
        result
    }

    fn catch_up(&self) -> Result<(), ArchiveError> {
        let mut indexed_state = lock_or_abort(&self.seen);
        let epoch = self.handle.view().view.seq().epoch();
        if epoch > indexed_state.epoch {
            if indexed_state.number > 0 {
                self.rebuild()?;
            }
            *indexed_state = IndexedState { number: 0, epoch };
        }
        let history = self.handle.history();
        loop {
            let records = history.read(indexed_state.number + 1, STEP_BYTES);
            let records = records.map_err(ArchiveError::State)?;
            let Some(last) = records.last() else {
                return Ok(());
            };
            let mut step = self.index.step();
            for (number, record) in (indexed_state.number + 1..).zip(&records) {
                index_record(&mut step, &mut self.branch_results(), number, record)?;
            }
            let next = IndexedState {
                number: indexed_state.number + records.len() as u64,
                ..*indexed_state
            };
            step.finish(next, last).map_err(ArchiveError::Index)?;
            *indexed_state = next;
        }
    }

    /// A finished run, with the name that its team had then.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn run(&self, id: RunId) -> Result<Option<RunRecord>, ArchiveError> {
        self.record::<RunSummary, RunRecord>(id.0)
    }

    /// A finished rollout, with the name that its team had then.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn rollout(&self, id: RolloutId) -> Result<Option<RolloutRecord>, ArchiveError> {
        self.record::<RolloutSummary, RolloutRecord>(id.0)
    }

    /// An open or finished run, as of the view or later. Its team has the name that it has in the
    /// view, because callers check access there, and a later name would be unknown.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn find_run(&self, view: &Ledger, id: RunId) -> Result<Option<RunRecord>, ArchiveError> {
        match view.run_record(id) {
            None => Ok(self.run(id)?.map(|record| run_in_view(view, record))),
            open => Ok(open),
        }
    }

    /// Like [`HistoryArchive::find_run`], for a rollout.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn find_rollout(
        &self,
        view: &Ledger,
        id: RolloutId,
    ) -> Result<Option<RolloutRecord>, ArchiveError> {
        match view.rollout_record(id) {
            None => Ok(self
                .rollout(id)?
                .map(|record| rollout_in_view(view, record))),
            open => Ok(open),
        }
    }

    /// The indexed summary of a finished run, rollout or change.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn summary<S: ArchiveSummary>(&self, id: Seq) -> Result<Option<S>, ArchiveError> {
        self.refresh()?;
        self.halt_on_index_error(self.index.summary(id))
    }

    /// The summaries of those ids that the index has.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn summaries<S: ArchiveSummary>(
        &self,
        ids: impl Iterator<Item = Seq>,
    ) -> Result<BTreeMap<Seq, S>, ArchiveError> {
        self.refresh()?;
        let mut summaries = BTreeMap::new();
        for id in ids {
            let summary = self.halt_on_index_error(self.index.summary::<S>(id))?;
            summaries.extend(summary.map(|summary| (id, summary)));
        }
        Ok(summaries)
    }

    /// Lists the finished work that matches the query and passes `keep`. Scans at most [`SCAN_MAX`]
    /// entries.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn list<S: ArchiveSummary>(
        &self,
        query: &ArchiveQuery,
        keep: impl Fn(&S) -> bool,
    ) -> Result<ArchivePage, ArchiveError> {
        self.list_by_id(query, None, |_, summary: &S| keep(summary))
    }

    /// Like [`HistoryArchive::list`], for a filter that needs each record's id. If `keep` passes
    /// only the records of certain `teams`, the scan skips those of the others.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn list_by_id<S: ArchiveSummary>(
        &self,
        query: &ArchiveQuery,
        teams: Option<Vec<&TeamName>>,
        keep: impl Fn(Seq, &S) -> bool,
    ) -> Result<ArchivePage, ArchiveError> {
        self.refresh()?;
        self.halt_on_index_error(self.scan_index(query, teams, keep))
    }

    fn scan_index<S: ArchiveSummary>(
        &self,
        query: &ArchiveQuery,
        teams: Option<Vec<&TeamName>>,
        keep: impl Fn(Seq, &S) -> bool,
    ) -> Result<ArchivePage, ArchiveError> {
        let mut archive_page = ArchivePage::default();
        let before = match (query.before, query.until) {
            (before, None) => before,
            (before, Some(until)) => {
                let last_started = self.index.last_started_before::<S>(until, before)?;
                match last_started {
                    // Nothing started before that time.
                    None => return Ok(archive_page),
                    Some(newest) => Some(
                        before
                            .unwrap_or(Seq::from_u64(u64::MAX))
                            .min(next_seq(newest)),
                    ),
                }
            }
        };
        let state = self.handle.view();
        let parts: Option<Vec<IndexSelector>> = teams.and_then(|teams| {
            let names = teams.into_iter().flat_map(|team| state.view.names_of(team));
            let names: BTreeSet<TeamName> = names.collect();
            names.iter().map(|team| query.by.within(team)).collect()
        });
        let selectors = parts.unwrap_or_else(|| query.by.with_former_names(&state.view));
        let ids = self.index.newest_of_any::<S>(&selectors, before);
        for (looked, id) in ids.enumerate() {
            let id = id.map_err(ArchiveError::Index)?;
            if let Some(mut summary) = self.index.summary::<S>(id)? {
                if let Some(team) = summary.team_mut() {
                    state.view.follow_rename(team);
                }
                if query.since.is_some_and(|since| summary.began() < since) {
                    return Ok(archive_page);
                }
                if keep(id, &summary) {
                    archive_page.ids.push(id);
                    if archive_page.ids.len() >= query.limit {
                        return Ok(archive_page);
                    }
                }
            }
            if looked + 1 >= SCAN_MAX {
                archive_page.stopped = Some(id);
                return Ok(archive_page);
            }
        }
        Ok(archive_page)
    }

    fn record<S: ArchiveSummary, T: Packed>(&self, id: Seq) -> Result<Option<T>, ArchiveError> {
        let Some(summary) = self.summary::<S>(id)? else {
            return Ok(None);
        };
        let number = summary.number();
        // The first record already exceeds a limit of one byte, so only that record is read.
        let records = self
            .handle
            .history()
            .read(number, 1)
            .map_err(ArchiveError::State)?;
        let bad = |err| ArchiveError::Record { number, err };
        let Some(record) = records.first() else {
            return Ok(None);
        };
        if is_tombstone(record) {
            // It was pruned since it was indexed.
            let forgotten = self.index.remove_entries(id, &summary);
            self.halt_on_index_error(forgotten.map_err(ArchiveError::Index))?;
            return Ok(None);
        }
        let archived = ArchivedRecord::unpack(record).map_err(bad)?;
        T::unpack(&archived.bytes).map(Some).map_err(bad)
    }
}

fn run_in_view(view: &Ledger, mut record: RunRecord) -> RunRecord {
    view.follow_rename(&mut record.run.team);
    record
}

fn rollout_in_view(view: &Ledger, mut record: RolloutRecord) -> RolloutRecord {
    view.follow_rename(&mut record.rollout.team);
    record
}

fn next_seq(id: Seq) -> Seq {
    Seq::from_u64(id.as_u64().saturating_add(1))
}

/// Finished work, decoded from a history record.
#[derive(Debug)]
pub enum FinishedRecord {
    /// A run.
    Run(Box<RunRecord>),
    /// A rollout.
    Rollout(Box<RolloutRecord>),
    /// An audit record of a change, with its command's sequence number.
    Change(Seq, Box<AuditRecord>),
}

/// Decodes a history record. Returns None for a pruned record, and for newer record kinds, which
/// this binary never needs.
///
/// # Errors
/// The record is corrupt or was written by a newer binary.
pub fn decode_finished(record: &[u8]) -> Result<Option<FinishedRecord>, DecodeError> {
    if is_tombstone(record) {
        return Ok(None);
    }
    let archived = ArchivedRecord::unpack(record)?;
    Ok(match archived.kind {
        RUN => Some(FinishedRecord::Run(Box::new(RunRecord::unpack(
            &archived.bytes,
        )?))),
        ROLLOUT => Some(FinishedRecord::Rollout(Box::new(RolloutRecord::unpack(
            &archived.bytes,
        )?))),
        AUDIT => {
            let record = codec::decode(&archived.bytes)?;
            Some(FinishedRecord::Change(archived.id, Box::new(record)))
        }
        _ => None,
    })
}

fn index_record(
    step: &mut index::IndexBatch<'_>,
    results: &mut BranchResults,
    number: u64,
    record: &[u8],
) -> Result<(), ArchiveError> {
    let finished_record =
        decode_finished(record).map_err(|err| ArchiveError::Record { number, err })?;
    match finished_record {
        Some(FinishedRecord::Run(record)) => {
            let summary = RunSummary::of(number, &record.run);
            step.add(record.run.id.0, &summary);
            results.add(record.run.id.0, summary);
        }
        Some(FinishedRecord::Rollout(record)) => {
            let rollout = &record.rollout;
            step.add(rollout.id.0, &RolloutSummary::of(number, rollout));
        }
        Some(FinishedRecord::Change(id, record)) => {
            // The records that it reports as removed were indexed earlier.
            step.remove_up_to::<AuditSummary>(Seq::from_u64(record.removed))?;
            let record = *record;
            step.add(id, &AuditSummary { number, record });
        }
        None => {}
    }
    Ok(())
}
