//! Finds out whether objects belong to a set of artifacts.
//!
//! A request names only the objects, and any member may receive it. The member lists the contents of
//! the artifacts that the worker may read until it has found them all. Artifacts are immutable, so
//! these lists are cached and never become stale.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::{ArtifactContents, ArtifactStore, StoreObject};
use oast_daemon::telemetry::chain;
use oast_model::artifact::ArtifactRef;
use tracing::debug;

/// A list takes 33 bytes for each MiB of its artifact, and is dropped when unused for this long.
const UNUSED_MAX: Duration = Duration::from_secs(10 * 60);

/// The contents of recently checked artifacts. Clones share them.
#[derive(Clone, Debug)]
pub(super) struct ContentsCache {
    store: ArtifactStore,
    lists: Arc<Mutex<ContentLists>>,
}

#[derive(Debug, Default)]
struct ContentLists {
    /// Each list with the time of its last use.
    by_artifact: BTreeMap<ArtifactRef, (Arc<ArtifactContents>, Duration)>,
    trimmed_at: Duration,
}

impl ContentsCache {
    pub(super) fn new(store: ArtifactStore) -> ContentsCache {
        ContentsCache {
            store,
            lists: Arc::default(),
        }
    }

    /// The objects that belong to none of the artifacts. `now` is monotonic. Blocks.
    pub(super) fn outside(
        &self,
        mut artifacts: Vec<ArtifactRef>,
        mut objects: Vec<StoreObject>,
        now: Duration,
    ) -> Vec<StoreObject> {
        self.trim(now);
        // A worker reads an artifact's manifest first, which tells which list to load.
        let is_named =
            |artifact: &ArtifactRef| objects.contains(&StoreObject::Manifest(artifact.address()));
        artifacts.sort_by_key(|artifact| !is_named(artifact));
        remove_found(&artifacts, &mut objects, |one| self.cached(one, now));
        remove_found(&artifacts, &mut objects, |one| self.load(one, now));
        objects
    }

    fn lists(&self) -> MutexGuard<'_, ContentLists> {
        self.lists.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn trim(&self, now: Duration) {
        let mut lists = self.lists();
        if now >= lists.trimmed_at + UNUSED_MAX {
            lists.trimmed_at = now;
            let all = &mut lists.by_artifact;
            all.retain(|_, (_, used_at)| now < *used_at + UNUSED_MAX);
        }
    }

    fn cached(&self, artifact: ArtifactRef, now: Duration) -> Option<Arc<ArtifactContents>> {
        let mut lists = self.lists();
        let (contents, used_at) = lists.by_artifact.get_mut(&artifact)?;
        *used_at = now;
        Some(Arc::clone(contents))
    }

    fn load(&self, artifact: ArtifactRef, now: Duration) -> Option<Arc<ArtifactContents>> {
        if let Some(contents) = self.cached(artifact, now) {
            return Some(contents);
        }
        // The ledger may still list a layer that has left the store.
        let contents = self.store.contents(artifact).inspect_err(|error| {
            debug!(?artifact, error = %chain(error), "Cannot list an artifact's objects.");
        });
        let contents = Arc::new(contents.ok()?);
        let entry = (Arc::clone(&contents), now);
        self.lists().by_artifact.insert(artifact, entry);
        Some(contents)
    }
}

/// Removes the objects that are in the artifacts or in the layers below them.
fn remove_found(
    artifacts: &[ArtifactRef],
    objects: &mut Vec<StoreObject>,
    list: impl Fn(ArtifactRef) -> Option<Arc<ArtifactContents>>,
) {
    let mut seen = BTreeSet::new();
    for top in artifacts {
        let mut next = Some(*top);
        while let Some(artifact) = next
            && !objects.is_empty()
            && seen.insert(artifact)
            && let Some(contents) = list(artifact)
        {
            objects.retain(|object| !contents.contains(*object));
            next = contents.below;
        }
    }
}
