//! Adds a backup to a directory.
//!
//! ```text
//! plan (snapshot, index) -> fetch what the pool lacks -> nothing new is lacking? -> commit
//!    ^--------------------------------------------------------- no
//! ```
//!
//! The farm goes on collecting and repacking meanwhile. It removes only what its newest state no
//! longer needs, so a file that vanishes is answered with a newer snapshot, which costs only the
//! difference. A file that two snapshots need and the farm cannot supply is really lost.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use oast_artifacts::for_each_parallel;

use super::directory::{BackupSummary, WritableBackups};
use super::error::FarmBackupError;
use super::index::{BackupArea, BackupEntry, BackupGap, BackupIndex};
use super::progress::BackupProgress;
use crate::operations::inspect::inspect_backup;

/// The most snapshots that one backup takes.
const ROUNDS_MAX: usize = 6;

/// A running farm, as a backup reads it. Calls block, and `read` comes from several threads.
pub trait BackupSource: Sync {
    /// Writes a new snapshot to the file `state`, and returns what belongs to it.
    ///
    /// # Errors
    /// The farm does not answer or refuses, or the file cannot be written.
    fn plan(&self, state: &Path) -> Result<BackupIndex, FarmBackupError>;

    /// Passes the first `entry.size` bytes of a file to `take`, or fewer if it no longer has them.
    ///
    /// # Errors
    /// The farm does not answer, or `take` fails.
    fn read(
        &self,
        entry: &BackupEntry,
        take: &mut dyn FnMut(&[u8]) -> Result<(), FarmBackupError>,
    ) -> Result<(), FarmBackupError>;
}

/// What to save.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// Leave artifacts and logs in the farm's account, and only list them.
    pub state_only: bool,
    /// Read the files that the directory already has, and fetch the damaged ones again.
    pub recheck: bool,
}

/// A backup that was committed.
#[derive(Clone, Debug)]
pub struct CreatedBackup {
    /// What it holds.
    pub summary: BackupSummary,
    /// What the farm lacks, and therefore the backup.
    pub gaps: Vec<BackupGap>,
    /// The lost logs that the directory's previous backup did not know of. No command brings a log
    /// back, so each is reported once, and leaves the backup complete.
    pub newly_lost_logs: Vec<BackupGap>,
    /// The bytes of files that the directory did not have before.
    pub fetched_bytes: u64,
}

/// The result of fetching one index.
#[derive(Debug, Default)]
struct FetchOutcome {
    fetched_bytes: u64,
    gaps: Vec<BackupGap>,
    /// The paths of the entries that did not arrive.
    lost: BTreeSet<String>,
}

/// Makes a backup. After an error, the next call reuses every file that was fetched.
///
/// # Errors
/// [`FarmBackupError`]. The directory's finished backups are unchanged.
pub fn create(
    backups: &WritableBackups,
    source: &dyn BackupSource,
    options: BackupOptions,
    progress: &BackupProgress,
) -> Result<CreatedBackup, FarmBackupError> {
    let (mut known_gaps, mut fetched_bytes) = (BTreeSet::new(), 0);
    let mut lost: BTreeSet<String> = BTreeSet::new();
    for round in 0..ROUNDS_MAX {
        progress.begin(&[]);
        let state = backups.begin()?;
        let mut index = source.plan(&state)?;
        if options.state_only && index.account.is_none() {
            return Err(FarmBackupError::Refused(
                "a state-only backup requires a storage account, but this farm's store is a \
                 folder: create a complete backup instead"
                    .to_owned(),
            ));
        }
        index.state_only = options.state_only;
        let contents = inspect_backup(&state)?;
        backups.claim(&contents.header.farm, &index.store_id)?;
        // A damaged file that the farm could not replace is still in the pool, and must not be trusted.
        let is_doubted =
            |entry: &BackupEntry| (options.recheck && round == 0) || lost.contains(&entry.path());
        let outcome = fetch_all(backups, source, &index, &is_doubted, progress)?;
        fetched_bytes += outcome.fetched_bytes;
        if !outcome.lost.is_empty() {
            let entries = &mut index.entries;
            entries.retain(|entry| !outcome.lost.contains(&entry.path()));
        }
        lost.extend(outcome.lost);
        index.gaps.extend(outcome.gaps);
        let previous_gap_count = known_gaps.len();
        known_gaps.extend(index.gaps.iter().map(|gap| gap.path.clone()));
        if known_gaps.len() == previous_gap_count {
            return Ok(CreatedBackup {
                newly_lost_logs: newly_lost_logs(backups, &index)?,
                summary: backups.commit(&contents, &index)?,
                gaps: index.gaps,
                fetched_bytes,
            });
        }
    }
    Err(FarmBackupError::Refused(format!(
        "files disappeared from the farm's store during each of {ROUNDS_MAX} attempts: run `oast \
         operator store check`, and back up again when garbage collection is not running"
    )))
}

fn newly_lost_logs(
    backups: &WritableBackups,
    index: &BackupIndex,
) -> Result<Vec<BackupGap>, FarmBackupError> {
    if index.lost_logs.is_empty() {
        return Ok(Vec::new());
    }
    let previous = backups.directory.ids()?.pop();
    // After a damaged backup, they are reported again.
    let previous = previous.and_then(|id| backups.directory.index(&id).ok());
    let previous_lost_logs = BTreeSet::from_iter(previous.unwrap_or_default().lost_logs);
    let new = index
        .lost_logs
        .iter()
        .filter(|name| !previous_lost_logs.contains(*name));
    let entries = new.map(|name| BackupEntry::new(BackupArea::Store, name.clone(), 0));
    Ok(entries
        .map(|log| log.gap("is missing from the farm"))
        .collect())
}

fn fetch_all(
    backups: &WritableBackups,
    source: &dyn BackupSource,
    index: &BackupIndex,
    is_doubted: &(dyn Fn(&BackupEntry) -> bool + Sync),
    progress: &BackupProgress,
) -> Result<FetchOutcome, FarmBackupError> {
    let pool = backups.directory.pool();
    let needed_entries = index
        .pooled()
        .filter(|entry| is_doubted(entry) || !pool.has(entry));
    let needed_entries: Vec<&BackupEntry> = needed_entries.collect();
    progress.begin(&needed_entries);
    let outcome = Mutex::new(FetchOutcome::default());
    for_each_parallel(&needed_entries, |entry| -> Result<(), FarmBackupError> {
        if is_doubted(entry) && pool.check(entry)?.is_none() {
            progress.advance(entry.size);
            return Ok(());
        }
        let problem = fetch_into_pool(backups, source, entry, progress)?;
        let mut outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(problem) = problem else {
            outcome.fetched_bytes += entry.size;
            return Ok(());
        };
        outcome.lost.insert(entry.path());
        // Retention removes logs all the time, and nothing depends on one.
        if !entry.is_log() {
            outcome.gaps.push(entry.gap(problem));
        }
        Ok(())
    })?;
    let mut outcome = outcome.into_inner().unwrap_or_else(PoisonError::into_inner);
    outcome.gaps.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(outcome)
}

/// Adds one file to the pool, or returns why the farm's copy is of no use.
fn fetch_into_pool(
    backups: &WritableBackups,
    source: &dyn BackupSource,
    entry: &BackupEntry,
    progress: &BackupProgress,
) -> Result<Option<&'static str>, FarmBackupError> {
    let mut draft = backups.directory.pool().draft(entry, &backups.scratch())?;
    let (object, mut whole, mut received) = (entry.object(), Vec::new(), 0);
    source.read(entry, &mut |piece| {
        if object.is_some() {
            whole.extend_from_slice(piece);
        }
        received += piece.len() as u64;
        progress.advance(piece.len() as u64);
        Ok(draft.write(piece)?)
    })?;
    if received != entry.size {
        return Ok(Some("is missing from the farm"));
    }
    if object.is_some_and(|object| object.verify(&whole).is_err()) {
        return Ok(Some("is damaged in the farm"));
    }
    draft.commit()?;
    Ok(None)
}
