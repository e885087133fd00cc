//! Finds the objects that the ledger needs and the store lacks, and what depends on them.
//!
//! ```text
//! ledger --needs.rs--> artifacts --manifests, layer records, trees--> objects --list or read--> faults
//! ```
//!
//! An object in the trash counts as present, because a read restores it. A damaged one is
//! quarantined as by any other read, so that the next bake of its content stores it again.

mod needs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use oast_artifacts::{
    ArtifactStore, CHUNK_BYTES, ContentsError, StoreError, StoreObject, TreeError,
    for_each_parallel,
};
use oast_daemon::task;
use oast_model::artifact::ArtifactRef;
use tokio_util::sync::CancellationToken;

pub use needs::{StoreNeeds, StoreUser, needed_artifacts};

/// How closely objects are examined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckDepth {
    /// They must be in the store's listing, with a possible size.
    Presence,
    /// They must match their digests.
    Bytes,
}

/// What is wrong with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectFault {
    /// The store does not have it.
    Missing,
    /// It does not match its digest.
    Damaged,
}

/// Faulty objects.
pub type ObjectFaults = BTreeMap<StoreObject, ObjectFault>;

/// How far a check is.
#[derive(Debug, Default)]
pub struct CheckProgress {
    /// The needed objects that were found so far.
    pub objects: AtomicU64,
    /// How many of them were examined.
    pub checked: AtomicU64,
}

/// Why a check has no result.
#[derive(Debug, thiserror::Error)]
pub enum StoreCheckError {
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Its caller has left.
    #[error("the check was stopped")]
    Stopped,
}

/// The faulty objects of each user that has any. Blocks.
///
/// # Errors
/// The store cannot be read. That is never taken for a missing object.
pub fn find_faults(
    store: &ArtifactStore,
    needs: &StoreNeeds,
    depth: CheckDepth,
    progress: &CheckProgress,
) -> Result<BTreeMap<StoreUser, ObjectFaults>, StoreCheckError> {
    survey_store(store, needs, depth, progress).map(|(faults, _)| faults)
}

/// As [`find_faults`], and also returns the needed objects that have no fault.
pub(crate) fn survey_store(
    store: &ArtifactStore,
    needs: &StoreNeeds,
    depth: CheckDepth,
    progress: &CheckProgress,
) -> Result<(BTreeMap<StoreUser, ObjectFaults>, Vec<StoreObject>), StoreCheckError> {
    let check = StoreWalk {
        store,
        progress,
        stop: task::current_stop_token(),
        found: Mutex::default(),
    };
    let mut next: BTreeSet<ArtifactRef> = needs.values().flatten().copied().collect();
    while !next.is_empty() {
        let round: Vec<ArtifactRef> = next.into_iter().collect();
        for_each_parallel(&round, |artifact| check.expand(*artifact))?;
        let findings = check.found();
        let below = findings.artifacts.values().filter_map(|one| one.below);
        next = below
            .filter(|one| !findings.artifacts.contains_key(one))
            .collect();
    }
    check.examine(depth)?;
    let findings = check.found();
    let mut faults = BTreeMap::new();
    // Many users share a layer, and most artifacts are whole.
    let artifacts = findings.artifacts.iter();
    let of_artifact = artifacts.map(|(artifact, parts)| (*artifact, findings.faults_of(parts)));
    let of_artifact: BTreeMap<ArtifactRef, ObjectFaults> = of_artifact.collect();
    for (user, artifacts) in needs {
        let mut own = ObjectFaults::new();
        for top in artifacts {
            // A layer's address covers the one below, so the chain has no cycle.
            let chain = std::iter::successors(Some(*top), |one| findings.artifacts[one].below);
            own.extend(chain.flat_map(|artifact| &of_artifact[&artifact]));
        }
        if !own.is_empty() {
            faults.insert(user.clone(), own);
        }
    }
    let mut whole = findings.objects.clone();
    whole.retain(|object| !findings.faults.contains_key(object));
    Ok((faults, whole))
}

/// What one artifact consists of.
#[derive(Debug, Default)]
struct ArtifactParts {
    /// Its objects, by their numbers. Disks share most of theirs, and a number is short.
    objects: Vec<u32>,
    below: Option<ArtifactRef>,
}

#[derive(Debug, Default)]
struct WalkFindings {
    artifacts: BTreeMap<ArtifactRef, ArtifactParts>,
    numbers: BTreeMap<StoreObject, u32>,
    /// The objects, in the order of their numbers.
    objects: Vec<StoreObject>,
    /// The lengths of the chunks that manifests list, if they are below [`CHUNK_BYTES`].
    short_chunks: BTreeMap<StoreObject, usize>,
    /// For each object, whether it is a chunk of [`CHUNK_BYTES`].
    is_whole_chunk: Vec<bool>,
    faults: ObjectFaults,
}

impl WalkFindings {
    fn number(&mut self, object: StoreObject) -> u32 {
        *self.numbers.entry(object).or_insert_with(|| {
            self.objects.push(object);
            self.is_whole_chunk.push(false);
            u32::try_from(self.objects.len() - 1).expect("no store has four billion objects")
        })
    }

    fn note_length(&mut self, chunk: StoreObject, len: usize) {
        let number = self.number(chunk) as usize;
        match len == CHUNK_BYTES {
            true => self.is_whole_chunk[number] = true,
            false => self.short_chunks.extend([(chunk, len)]),
        }
    }

    fn may_have_size(&self, object: StoreObject, size: u64) -> bool {
        let number = self.numbers.get(&object);
        let is_whole = number.is_some_and(|number| self.is_whole_chunk[*number as usize]);
        let short = self.short_chunks.get(&object).copied();
        object.may_have_size(size, is_whole.then_some(CHUNK_BYTES).or(short))
    }

    /// A damaged object is missing once it is quarantined, so damage takes precedence.
    fn note(&mut self, object: StoreObject, fault: ObjectFault) {
        if fault == ObjectFault::Damaged || !self.faults.contains_key(&object) {
            self.faults.insert(object, fault);
        }
    }

    fn faults_of(&self, parts: &ArtifactParts) -> ObjectFaults {
        let numbers = parts.objects.iter();
        let objects = numbers.map(|number| self.objects[*number as usize]);
        let faulty = objects.filter_map(|object| Some((object, *self.faults.get(&object)?)));
        faulty.collect()
    }
}

struct StoreWalk<'a> {
    store: &'a ArtifactStore,
    progress: &'a CheckProgress,
    stop: CancellationToken,
    found: Mutex<WalkFindings>,
}

impl StoreWalk<'_> {
    fn found(&self) -> std::sync::MutexGuard<'_, WalkFindings> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn require_caller(&self) -> Result<(), StoreCheckError> {
        match self.stop.is_cancelled() {
            true => Err(StoreCheckError::Stopped),
            false => Ok(()),
        }
    }

    fn expand(&self, artifact: ArtifactRef) -> Result<(), StoreCheckError> {
        self.require_caller()?;
        let mut parts = ArtifactParts::default();
        let mut lengths = Vec::new();
        let note = |chunk, len| lengths.push((StoreObject::Chunk(chunk), len));
        match self.store.contents_with_lengths(artifact, note) {
            Ok(contents) => {
                let mut findings = self.found();
                for (chunk, len) in lengths {
                    findings.note_length(chunk, len);
                }
                let objects = contents.objects().iter();
                parts.objects = objects.map(|object| findings.number(*object)).collect();
                parts.below = contents.below;
            }
            // Without that object, the others cannot be known.
            Err(ContentsError::Store(err) | ContentsError::Tree(TreeError::Store(err))) => {
                let ((object, fault), mut findings) = (classify_store_error(err)?, self.found());
                findings.note(object, fault);
                parts.objects = vec![findings.number(object)];
            }
            // Its bytes are intact but list nothing, as in the layers of an Azure VM.
            Err(_) => parts.below = Some(ArtifactRef::Blob(artifact.address())),
        }
        let mut findings = self.found();
        findings.artifacts.insert(artifact, parts);
        let object_count = findings.objects.len() as u64;
        self.progress.objects.store(object_count, Ordering::Relaxed);
        Ok(())
    }

    /// Asks the backend itself, because the member's cache would hide a fault.
    fn examine(&self, depth: CheckDepth) -> Result<(), StoreCheckError> {
        let mut left: BTreeSet<StoreObject> = self.found().objects.iter().copied().collect();
        let (backend, checked) = (self.store.backend(), &self.progress.checked);
        if depth == CheckDepth::Presence {
            for prefix in ["manifests/", "chunks/"] {
                let list_result = backend.list(prefix, &mut |page| {
                    let findings = self.found();
                    // An object with an impossible size stays, and is read.
                    let names = page.iter().map(|one| {
                        let object = StoreObject::from_name(&one.name);
                        object.filter(|object| findings.may_have_size(*object, one.size))
                    });
                    let needed = names.flatten().filter(|object| left.remove(object));
                    checked.fetch_add(needed.count() as u64, Ordering::Relaxed);
                    match self.stop.is_cancelled() {
                        true => ControlFlow::Break(()),
                        false => ControlFlow::Continue(()),
                    }
                });
                list_result.map_err(StoreError::from)?;
            }
        }
        // A listing can overlook what moves meanwhile, so only a read proves that one is missing.
        for_each_parallel(&Vec::from_iter(left), |&object| {
            self.require_caller()?;
            let fault = match backend.get(&object.name()).map_err(StoreError::from)? {
                None => Some(ObjectFault::Missing),
                Some((_, bytes)) => object.verify(&bytes).err().map(|_| ObjectFault::Damaged),
            };
            if let Some(fault) = fault {
                self.found().note(object, fault);
                // The read fails, and makes the next writer store the object again.
                drop(self.store.verify_object(object));
            }
            checked.fetch_add(1, Ordering::Relaxed);
            Ok(())
        })
    }
}

/// The object and its fault, unless the error is about the store as a whole.
fn classify_store_error(err: StoreError) -> Result<(StoreObject, ObjectFault), StoreError> {
    let (what, digest, fault) = match err {
        StoreError::Missing { what, digest, .. } => (what, digest, ObjectFault::Missing),
        StoreError::Corrupt { what, digest, .. } => (what, digest, ObjectFault::Damaged),
        err => return Err(err),
    };
    let chunk = StoreObject::Chunk(digest);
    match what == chunk.kind() {
        true => Ok((chunk, fault)),
        false => Ok((StoreObject::Manifest(digest), fault)),
    }
}
