//! Garbage collection of unreferenced objects.
//!
//! ```text
//! mark     roots, recently stored objects, and their references (mark.rs)
//! restore  marked objects that are in the trash
//! move     unmarked objects that were not stored recently --> the trash
//! delete   unmarked objects that have been in the trash for QUARANTINE
//! ```
//!
//! Collection takes no lock, and several may run at once, also with outdated roots. Each step is
//! safe by itself:
//!
//! * A move loses nothing. Reading an object restores it, and so does a writer that needs it. A long
//!   bake can therefore use an object that it has not reported yet.
//! * A deletion names the version that was listed in the trash. It fails after any restore.
//! * Between listing chunks and deleting them, a collection lists all manifests again and spares
//!   their chunks. A writer checks its chunks again after it has written a manifest (presence.rs).
//!   One of the two notices the other.

use std::fmt;
use std::fs;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use camino::Utf8Path;
use oast_types::digest::Digest;

use super::mark::MarkSet;
use super::{ArtifactStore, CHUNKS, MANIFESTS, Placement, StoreError, StoreObject, SweepStats};
use crate::backend::{BackendError, DELETE_BATCH, ObjectInfo, ObjectVersion, each_page};
use crate::parallel::map_on_threads;

/// How long objects stay in the trash. No bake takes longer between finding an object and reporting
/// it.
const QUARANTINE: Duration = Duration::from_secs(3 * 24 * 60 * 60);
/// Objects that wait in memory for their deletion: about 25 MiB. Each round lists the manifests.
const ROUND_OBJECTS: usize = 1 << 18;
/// Batches of deletions in flight.
const DELETE_THREADS: usize = 4;
/// Members forget the chunks that a collection moved only when it ends, and an account has its own
/// clock. A purge allows this much for both.
const PURGE_MARGIN: Duration = Duration::from_secs(10 * 60);

/// Ends a collection whose store has passed to another owner, of whose roots it knows nothing.
pub trait CollectionGuard: fmt::Debug + Send + Sync {
    /// Called before each page of moves and each batch of deletions. May block.
    ///
    /// # Errors
    /// The store is not known to be the caller's.
    fn confirm_owner(&self) -> Result<(), BackendError>;
}

/// Statistics from [`ArtifactStore::collect`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CollectionStats {
    /// Moved to the trash.
    pub moved: SweepStats,
    /// Permanently removed.
    pub removed: SweepStats,
    /// Number of files restored because they are needed again.
    pub restored: u64,
}

/// Statistics from [`ArtifactStore::purge`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PurgeStats {
    /// Permanently removed.
    pub removed: SweepStats,
    /// Left in the trash for running work.
    pub deferred: SweepStats,
}

/// What happens to an unmarked object.
enum GarbageFate {
    Stay,
    Trash(SystemTime),
    Delete,
}

/// An object that will be deleted unless it changes.
struct ExpiredObject {
    object: StoreObject,
    size: u64,
    version: ObjectVersion,
}

/// One pass over all manifests and chunks.
struct CollectionPass<'a> {
    placement: &'a Placement,
    guard: Option<&'a dyn CollectionGuard>,
    marked: MarkSet,
    /// What the remaining unmarked manifests refer to.
    spared: MarkSet,
    expired: Vec<ExpiredObject>,
    /// Ends moves, but not deletions, which may make the room that a move lacked.
    failed_move: Option<BackendError>,
    stats: CollectionStats,
}

impl Placement {
    fn collect(
        &self,
        guard: Option<&dyn CollectionGuard>,
        roots: impl Iterator<Item = Digest>,
        stored_since: SystemTime,
        mut fate: impl FnMut(&ObjectInfo) -> GarbageFate,
    ) -> Result<CollectionStats, StoreError> {
        if self.backend.is_mirror() {
            return Err(StoreError::Migrating);
        }
        let mut pass = CollectionPass {
            placement: self,
            guard,
            marked: MarkSet::default(),
            spared: MarkSet::default(),
            expired: Vec::new(),
            failed_move: None,
            stats: CollectionStats::default(),
        };
        self.mark(&mut pass.marked, roots, |_, info| {
            info.trashed.is_none() && info.modified >= stored_since
        })?;
        // Manifests go first, so that any manifest still visible has all its chunks.
        let passed = [MANIFESTS, CHUNKS].into_iter().try_for_each(|folder| {
            each_page(&*self.backend, &format!("{folder}/"), |page| {
                pass.visit(page, &mut fate)
            })?;
            pass.delete_expired()
        });
        let passed = pass.failed_move.map_or(passed, Err);
        // Also if nothing moved: an earlier collection may have died between its moves and here.
        let renewed = self.renew_epoch();
        passed.and(renewed)?;
        self.remove_stale_uploads()?;
        Ok(pass.stats)
    }
}

impl CollectionPass<'_> {
    fn confirm_owner(&self) -> Result<(), BackendError> {
        self.guard.map_or(Ok(()), CollectionGuard::confirm_owner)
    }

    fn visit(
        &mut self,
        page: Vec<ObjectInfo>,
        fate: &mut impl FnMut(&ObjectInfo) -> GarbageFate,
    ) -> Result<(), BackendError> {
        // Each object with the time of its move to the trash, or None to restore it.
        let mut moves = Vec::new();
        for info in page {
            let Some(object) = StoreObject::from_name(&info.name) else {
                continue;
            };
            if self.marked.has(object) {
                moves.extend(info.trashed.map(|_| (info, None)));
                continue;
            }
            match fate(&info) {
                GarbageFate::Stay => {}
                GarbageFate::Trash(at) => moves.push((info, Some(at))),
                GarbageFate::Delete => self.expired.push(ExpiredObject {
                    object,
                    size: info.size,
                    version: info.version,
                }),
            }
            if self.expired.len() >= ROUND_OBJECTS {
                self.delete_expired()?;
            }
        }
        if self.failed_move.is_none() && !moves.is_empty() {
            self.confirm_owner()?;
            self.failed_move = self.apply_moves(&moves).err();
        }
        Ok(())
    }

    fn apply_moves(
        &mut self,
        moves: &[(ObjectInfo, Option<SystemTime>)],
    ) -> Result<(), BackendError> {
        let backend = &self.placement.backend;
        let is_moved = map_on_threads(self.placement.threads(), moves, |(info, at)| {
            let moved = match at {
                Some(at) => backend.trash(&info.name, &info.version, *at),
                None => backend.touch(&info.name),
            };
            match moved {
                Err(err) if err.is_outdated() => Ok(false),
                moved => moved.map(|()| true),
            }
        })?;
        for ((info, at), _) in moves.iter().zip(is_moved).filter(|(_, is_moved)| *is_moved) {
            match at {
                Some(_) => self.stats.moved.add(info.size),
                None => self.stats.restored += 1,
            }
        }
        Ok(())
    }

    fn delete_expired(&mut self) -> Result<(), BackendError> {
        let (placement, mut expired) = (self.placement, std::mem::take(&mut self.expired));
        if let Some(StoreObject::Chunk(_)) = expired.first().map(|first| first.object) {
            // This precedes the listing, so a writer whose manifest is not listed will notice it.
            placement.renew_epoch()?;
            let is_unmarked = |blob, _: &ObjectInfo| !self.marked.has(StoreObject::Manifest(blob));
            placement.mark(&mut self.spared, std::iter::empty(), is_unmarked)?;
            expired.retain(|one| !self.spared.has(one.object));
        }
        let batches: Vec<&[ExpiredObject]> = expired.chunks(DELETE_BATCH).collect();
        let threads = placement.threads().min(DELETE_THREADS);
        let deleted = map_on_threads(threads, &batches, |batch| {
            self.confirm_owner()?;
            let versions = batch
                .iter()
                .map(|one| (one.object.name(), Some(one.version.clone())));
            placement.backend.delete(&versions.collect::<Vec<_>>())
        })?;
        for (one, _) in expired
            .iter()
            .zip(deleted.concat())
            .filter(|(_, deleted)| *deleted)
        {
            self.stats.removed.add(one.size);
        }
        Ok(())
    }
}

impl ArtifactStore {
    /// Makes the collections and purges of this handle and its later clones ask `guard`.
    #[must_use]
    pub fn with_collection_guard(mut self, guard: Arc<dyn CollectionGuard>) -> Self {
        self.collection_guard = Some(guard);
        self
    }

    /// Moves objects to the trash if they are unreachable from `roots` and were not stored within
    /// `unused`, and deletes old trash. Blocks while it reads every live list and manifest.
    ///
    /// `now` comes from the caller's clock. `roots` must contain every address that is still
    /// referenced.
    ///
    /// # Errors
    /// The store cannot be read or changed. The next call completes the remaining work.
    pub fn collect(
        &self,
        roots: impl Iterator<Item = Digest>,
        now: SystemTime,
        unused: Duration,
    ) -> Result<CollectionStats, StoreError> {
        let before = now.checked_sub(unused).unwrap_or(SystemTime::UNIX_EPOCH);
        let is_expired = |since| now.duration_since(since).is_ok_and(|age| age >= QUARANTINE);
        let guard = self.collection_guard.as_deref();
        self.placement()
            .collect(guard, roots, before, |info| match info.trashed {
                Some(since) if is_expired(since) => GarbageFate::Delete,
                None if info.modified < before => GarbageFate::Trash(now),
                _ => GarbageFate::Stay,
            })
    }

    /// Deletes the trash without waiting for its quarantine. Objects that are reachable from `roots`
    /// or were stored since `stored_since` are restored instead.
    ///
    /// `busy_since` is the start of the oldest running work. That work may have found objects which
    /// entered the trash later, so those stay.
    ///
    /// # Errors
    /// As for [`ArtifactStore::collect`].
    pub fn purge(
        &self,
        roots: impl Iterator<Item = Digest>,
        stored_since: SystemTime,
        busy_since: Option<SystemTime>,
    ) -> Result<PurgeStats, StoreError> {
        let (placement, mut deferred) = (self.placement(), SweepStats::default());
        let margin = if placement.is_folder() {
            Duration::ZERO
        } else {
            PURGE_MARGIN
        };
        let guard = self.collection_guard.as_deref();
        let purged = placement.collect(guard, roots, stored_since, |info| {
            if info.trashed.is_none() {
                return GarbageFate::Stay;
            }
            if busy_since.is_some_and(|since| info.modified + margin >= since) {
                deferred.add(info.size);
                return GarbageFate::Stay;
            }
            GarbageFate::Delete
        })?;
        Ok(PurgeStats {
            removed: purged.removed,
            deferred,
        })
    }
}

pub(super) fn count_swept_file(swept: &mut SweepStats, metadata: &fs::Metadata) {
    swept.add(metadata.len());
}

/// Calls `work` for every file in a directory whose name is a digest.
pub(super) fn each_file(
    folder: &Utf8Path,
    mut work: impl FnMut(&Utf8Path, Digest, &fs::Metadata) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    each_entry(folder, |name, path, metadata| match name.parse() {
        Ok(digest) => work(path, digest, metadata),
        Err(_) => Ok(()),
    })
}

pub(super) fn each_entry(
    folder: &Utf8Path,
    mut work: impl FnMut(&str, &Utf8Path, &fs::Metadata) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let list = |err| StoreError::io("list", folder, err);
    for entry in folder.read_dir_utf8().map_err(list)? {
        let entry = entry.map_err(list)?;
        // An entry that disappears concurrently was restored or replaced.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        match work(entry.file_name(), entry.path(), &metadata) {
            Err(StoreError::Io { err, .. }) if err.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
