//! Checks a backup without a farm, and without changing anything.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use oast_artifacts::{StoreBackend, for_each_parallel};

use super::directory::{BackupDirectory, BackupSummary};
use super::error::FarmBackupError;
use super::index::{BackupEntry, BackupGap, BackupIndex};
use super::inventory::each_object;
use super::progress::BackupProgress;
use crate::operations::inspect::{BackupContents, inspect_backup};
use crate::secrets::seal::SealingKeys;

/// A backup whose snapshot, index and summary are intact and belong together.
#[derive(Debug)]
pub struct OpenedBackup {
    /// What it holds.
    pub summary: BackupSummary,
    pub(super) directory: BackupDirectory,
    pub(super) index: BackupIndex,
    pub(super) state: BackupContents,
    /// The name of its folder.
    pub(super) id: String,
}

impl OpenedBackup {
    /// Reads the backup with this id, or else the newest.
    ///
    /// # Errors
    /// There is no such backup, or one of its three files is missing or damaged.
    pub fn open(
        directory: &BackupDirectory,
        id: Option<&str>,
    ) -> Result<OpenedBackup, FarmBackupError> {
        let id = directory.select(id)?;
        let (summary, index) = (directory.summary(&id)?, directory.index(&id)?);
        let state = inspect_backup(&directory.state_path(&id))?;
        if summary != BackupSummary::of(&state, &index, summary.index_checksum()) {
            return Err(FarmBackupError::Damaged {
                path: directory.summary_path(&id),
                problem: "it does not match the snapshot and index in the same directory"
                    .to_owned(),
            });
        }
        Ok(OpenedBackup {
            summary,
            directory: directory.clone(),
            index,
            state,
            id,
        })
    }

    /// Reads every file. Returns those that are missing or damaged, after those that the farm
    /// already lacked.
    ///
    /// # Errors
    /// [`FarmBackupError`]. A file that cannot be read is a finding, not an error.
    pub fn verify(&self, progress: &BackupProgress) -> Result<Vec<BackupGap>, FarmBackupError> {
        let (pool, entries) = (self.directory.pool(), self.index.pooled());
        let entries: Vec<&BackupEntry> = entries.collect();
        progress.begin(&entries);
        let gaps = find_gaps(&entries, |entry| {
            pool.read(entry, &mut |piece| {
                progress.advance(piece.len() as u64);
                Ok(())
            })
        })?;
        Ok([self.index.gaps.clone(), gaps].concat())
    }

    /// The chunks and manifests that a backup of only the state relies on, and that `store` lacks or
    /// has damaged. It reads only those whose size has changed.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn missing_in(&self, store: &dyn StoreBackend) -> Result<Vec<BackupGap>, FarmBackupError> {
        if !self.index.state_only {
            return Ok(Vec::new());
        }
        let mut unseen: HashMap<&str, &BackupEntry> = HashMap::new();
        let objects = self.index.entries.iter();
        let objects = objects.filter(|entry| entry.object().is_some());
        unseen.extend(objects.map(|entry| (entry.name.as_str(), entry)));
        for prefix in ["manifests/", "chunks/"] {
            each_object(store, prefix, |found| {
                let name = found.name.as_str();
                if unseen.get(name).is_some_and(|one| one.size == found.size) {
                    unseen.remove(name);
                }
            })?;
        }
        // A listing may omit an object that is touched meanwhile, and a chunk may be encoded again.
        let unseen: Vec<&BackupEntry> = unseen.into_values().collect();
        find_gaps(&unseen, |entry| {
            let Some((_, file)) = store.get(&entry.name)? else {
                return Ok(Some(format!("is missing from {}", store.location())));
            };
            let is_damaged = entry.object().is_some_and(|one| one.verify(&file).is_err());
            Ok(is_damaged.then(|| format!("is damaged in {}", store.location())))
        })
    }
}

/// Runs `work` on all entries in parallel, and gathers the problems that it returns.
pub(super) fn find_gaps(
    entries: &[&BackupEntry],
    work: impl Fn(&BackupEntry) -> Result<Option<String>, FarmBackupError> + Sync,
) -> Result<Vec<BackupGap>, FarmBackupError> {
    let gaps = Mutex::new(Vec::new());
    for_each_parallel(entries, |entry| -> Result<(), FarmBackupError> {
        if let Some(problem) = work(entry)? {
            let mut gaps = gaps.lock().unwrap_or_else(PoisonError::into_inner);
            gaps.push(entry.gap(problem));
        }
        Ok(())
    })?;
    let mut gaps = gaps.into_inner().unwrap_or_else(PoisonError::into_inner);
    gaps.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(gaps)
}

/// Checks that `keys` decrypt a backup's secrets and signing key.
///
/// # Errors
/// Names the fingerprints of the needed key and of the given one.
pub fn require_key(summary: &BackupSummary, keys: &SealingKeys) -> Result<(), FarmBackupError> {
    let id = &summary.encryption_key;
    match keys.has(id) {
        true => Ok(()),
        false => Err(FarmBackupError::Refused(format!(
            "the backup needs the encryption key {id}, but the given key is {}: use the farm's \
             `secrets_key_file` or, if it had none, its `peer_token_file`",
            keys.preferred()
        ))),
    }
}
