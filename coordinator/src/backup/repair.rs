//! Gives a running farm back the chunks and manifests that it has lost.
//!
//! ```text
//! check the store -> send what the directory has -> nothing was sent? -> done
//!    ^----------------------------------------------------- no
//! ```
//!
//! One round is not enough, because a lost object can hide the others that it lists. Objects are
//! named by their content, so any backup of the directory may supply one, and none can be outdated.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use oast_artifacts::{
    BlobManifest, StoreBackend, StoreError, StoreObject, WriteCondition, for_each_parallel,
};
use oast_daemon::telemetry::error_chain;

use super::directory::BackupDirectory;
use super::error::FarmBackupError;
use super::index::{BackupArea, BackupEntry, BackupGap};
use super::pool::ObjectPool;
use super::progress::BackupProgress;

/// The largest object that fits one request to the API, with its name.
const OBJECT_BYTES_MAX: u64 = (4 << 20) - 1024;

/// A running farm, as a repair uses it. Calls block, and `put` comes from several threads.
pub trait RepairTarget: Sync {
    /// The objects that the farm needs, and that are missing or damaged.
    ///
    /// # Errors
    /// The farm does not answer or refuses.
    fn faulty_objects(&self) -> Result<Vec<StoreObject>, FarmBackupError>;

    /// Stores an object. If it is a manifest and the store lacks some of its chunks, returns those
    /// instead.
    ///
    /// # Errors
    /// The farm does not answer or refuses.
    fn put(&self, object: StoreObject, file: &[u8]) -> Result<Vec<StoreObject>, FarmBackupError>;
}

/// The result of a repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairOutcome {
    /// The number of objects that were put back.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// The objects that are still faulty.
    pub gaps: Vec<BackupGap>,
    /// Why some backups could not be searched.
    pub unread: Vec<String>,
}

/// Puts back every faulty object that a backup in the directory has.
///
/// # Errors
/// The farm fails, or the directory cannot be listed. Repeating the repair continues it.
pub fn repair(
    directory: &BackupDirectory,
    target: &dyn RepairTarget,
    progress: &BackupProgress,
) -> Result<RepairOutcome, FarmBackupError> {
    let (mut held_entries, mut outcome) = (BTreeSet::new(), RepairOutcome::default());
    for id in directory.ids()? {
        match directory.index(&id) {
            Ok(index) => {
                let sized = |entry: &BackupEntry| Some((entry.object()?, entry.size));
                held_entries.extend(index.pooled().filter_map(sized));
            }
            Err(err) => outcome.unread.push(error_chain(&err).to_string()),
        }
    }
    let work = StoreRepair {
        pool: directory.pool(),
        held: held_entries,
        target,
        progress,
        outcome: Mutex::new(outcome),
        tried: Mutex::default(),
    };
    loop {
        progress.begin(&[]);
        let (before, faulty) = (
            lock_ignoring_poison(&work.outcome).objects,
            target.faulty_objects()?,
        );
        let entries: Vec<BackupEntry> = faulty
            .iter()
            .filter_map(|one| work.entries(*one).next())
            .collect();
        progress.begin(&entries.iter().collect::<Vec<_>>());
        let is_chunk = |object: &StoreObject| matches!(object, StoreObject::Chunk(_));
        let (chunks, manifests): (Vec<StoreObject>, Vec<StoreObject>) =
            faulty.into_iter().partition(is_chunk);
        work.put_chunks(&chunks)?;
        // One by one, because manifests share chunks.
        for manifest in manifests {
            work.put_manifest(manifest)?;
        }
        let mut outcome = lock_ignoring_poison(&work.outcome);
        if outcome.objects == before {
            outcome.gaps.sort_by(|a, b| a.path.cmp(&b.path));
            return Ok(outcome.clone());
        }
    }
}

struct StoreRepair<'a> {
    pool: ObjectPool,
    /// The directory's objects with their sizes. A chunk can be there in several encodings.
    held: BTreeSet<(StoreObject, u64)>,
    target: &'a dyn RepairTarget,
    progress: &'a BackupProgress,
    outcome: Mutex<RepairOutcome>,
    /// Each object is tried once, so that the rounds end whatever the store does.
    tried: Mutex<BTreeSet<StoreObject>>,
}

impl StoreRepair<'_> {
    fn entries(&self, object: StoreObject) -> impl Iterator<Item = BackupEntry> {
        let entries = self.held.range((object, 0)..=(object, u64::MAX));
        entries.map(|(object, size)| BackupEntry::new(BackupArea::Store, object.name(), *size))
    }

    fn put_chunks(&self, chunks: &[StoreObject]) -> Result<(), FarmBackupError> {
        for_each_parallel(chunks, |chunk| -> Result<(), FarmBackupError> {
            if let Some(file) = self.take(*chunk)? {
                self.send(*chunk, &file)?;
            }
            Ok(())
        })
    }

    fn put_manifest(&self, manifest: StoreObject) -> Result<(), FarmBackupError> {
        let Some(file) = self.take(manifest)? else {
            return Ok(());
        };
        let lacking = self.send(manifest, &file)?;
        if lacking.is_empty() {
            return Ok(());
        }
        self.put_chunks(&lacking)?;
        if !self.send(manifest, &file)?.is_empty() {
            self.give_up(
                manifest,
                "lists chunks that could not be restored".to_owned(),
            );
        }
        Ok(())
    }

    /// The bytes of an object that was not tried before, if the directory has them intact.
    fn take(&self, object: StoreObject) -> Result<Option<Vec<u8>>, FarmBackupError> {
        if !lock_ignoring_poison(&self.tried).insert(object) {
            return Ok(None);
        }
        let mut problem = "is not in any backup".to_owned();
        for entry in self.entries(object) {
            if entry.size > OBJECT_BYTES_MAX {
                "is too large to repair: restore the backup instead".clone_into(&mut problem);
                continue;
            }
            let mut file = Vec::new();
            let damage = self.pool.read(&entry, &mut |piece| {
                file.extend_from_slice(piece);
                Ok(())
            })?;
            let Some(damage) = damage else {
                self.progress.advance(entry.size);
                return Ok(Some(file));
            };
            problem = format!("has a copy in the backup that {damage}");
        }
        self.give_up(object, problem);
        Ok(None)
    }

    /// Returns the chunks that must be sent first.
    fn send(&self, object: StoreObject, file: &[u8]) -> Result<Vec<StoreObject>, FarmBackupError> {
        let lacking = self.target.put(object, file)?;
        if lacking.is_empty() {
            let mut outcome = lock_ignoring_poison(&self.outcome);
            outcome.objects += 1;
            outcome.bytes += file.len() as u64;
        }
        Ok(lacking)
    }

    fn give_up(&self, object: StoreObject, problem: String) {
        let gap = BackupEntry::new(BackupArea::Store, object.name(), 0).gap(problem);
        lock_ignoring_poison(&self.outcome).gaps.push(gap);
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The member's side of [`RepairTarget::put`], for a file that matches its name. Unlike other writes,
/// it replaces what the store has under that name. Blocks.
pub(super) fn put_back(
    store: &dyn StoreBackend,
    object: StoreObject,
    file: Bytes,
) -> Result<Vec<StoreObject>, StoreError> {
    // A manifest promises that its chunks are there.
    let manifest = matches!(object, StoreObject::Manifest(_)).then(|| BlobManifest::decode(&file));
    let manifest = manifest.map(|decoded| decoded.expect("the file was verified"));
    let manifest_chunks = manifest.iter().flat_map(BlobManifest::chunks).flatten();
    let chunks: BTreeSet<StoreObject> = manifest_chunks.copied().map(StoreObject::Chunk).collect();
    let lacking = Mutex::new(Vec::new());
    for_each_parallel(&Vec::from_iter(chunks), |chunk| -> Result<(), StoreError> {
        if store.stat(&chunk.name())?.is_none() {
            lock_ignoring_poison(&lacking).push(*chunk);
        }
        Ok(())
    })?;
    let lacking = lacking.into_inner().unwrap_or_else(PoisonError::into_inner);
    if lacking.is_empty() {
        store.put(&object.name(), file, WriteCondition::Always)?;
    }
    Ok(lacking)
}
