//! Finds out whether objects belong to a set of artifacts.
//!
//! A request names only the objects, and any member may receive it. The member lists the contents of
//! the artifacts that the worker may read until it has found them all. Artifacts are immutable, so
//! these lists are cached and never become stale.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::{
    ArtifactContents, ArtifactStore, ContentsError, StoreError, StoreObject, TreeError,
};
use oast_daemon::telemetry::error_chain;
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
    ///
    /// # Errors
    /// The store failed to list an artifact, which may hold the remaining objects.
    pub(super) fn outside(
        &self,
        mut artifacts: Vec<ArtifactRef>,
        mut objects: Vec<StoreObject>,
        now: Duration,
    ) -> Result<Vec<StoreObject>, StoreError> {
        self.trim(now);
        // A worker reads an artifact's manifest first, which tells which list to load.
        let is_named =
            |artifact: &ArtifactRef| objects.contains(&StoreObject::Manifest(artifact.address()));
        artifacts.sort_by_key(|artifact| !is_named(artifact));
        remove_found(&artifacts, &mut objects, |one| self.cached(one, now));
        let mut failure = None;
        remove_found(&artifacts, &mut objects, |one| {
            // Each further request to a failing store could take as long again.
            if failure.is_some() {
                return None;
            }
            self.load(one, now).unwrap_or_else(|err| {
                failure = Some(err);
                None
            })
        });
        failure.map_or(Ok(objects), Err)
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

    fn load(
        &self,
        artifact: ArtifactRef,
        now: Duration,
    ) -> Result<Option<Arc<ArtifactContents>>, StoreError> {
        if let Some(contents) = self.cached(artifact, now) {
            return Ok(Some(contents));
        }
        let contents = match self.store.contents(artifact) {
            Ok(contents) => Arc::new(contents),
            Err(
                ContentsError::Store(err @ StoreError::Backend(_))
                | ContentsError::Tree(TreeError::Store(err @ StoreError::Backend(_))),
            ) => return Err(err),
            // The ledger may still list a layer that has left the store.
            Err(error) => {
                debug!(?artifact, error = %error_chain(&error), "Failed to list an artifact's objects.");
                return Ok(None);
            }
        };
        let entry = (Arc::clone(&contents), now);
        self.lists().by_artifact.insert(artifact, entry);
        Ok(Some(contents))
    }
}

/// Removes the objects that are in the artifacts or in the layers below them.
fn remove_found(
    artifacts: &[ArtifactRef],
    objects: &mut Vec<StoreObject>,
    mut list: impl FnMut(ArtifactRef) -> Option<Arc<ArtifactContents>>,
) {
    let mut visited = BTreeSet::new();
    for top in artifacts {
        let mut next = Some(*top);
        while let Some(artifact) = next
            && !objects.is_empty()
            && visited.insert(artifact)
            && let Some(contents) = list(artifact)
        {
            objects.retain(|object| !contents.contains(*object));
            next = contents.below;
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_artifacts::{BackendErrorKind, Digest, LocalSpace, MemoryBackend};

    use super::*;

    #[test]
    fn a_failing_account_is_an_error_and_a_lost_artifact_is_empty() {
        let (folder, account) = (
            tempfile::tempdir().unwrap(),
            Arc::new(MemoryBackend::default()),
        );
        let local = LocalSpace::new(folder.path().to_str().unwrap());
        let store = ArtifactStore::on_backend(account.clone(), &local).unwrap();
        let own = ArtifactRef::Blob(store.put_bytes(b"own").unwrap().blob);
        let lost = ArtifactRef::Blob(Digest::of(b"lost"));
        let (cache, chunk) = (
            ContentsCache::new(store),
            StoreObject::Chunk(Digest::of(b"own")),
        );
        let outside = |artifacts| cache.outside(artifacts, vec![chunk], Duration::ZERO);
        account.fail_with(Some(BackendErrorKind::Unreachable));
        assert!(outside(vec![own]).unwrap_err().is_unreachable());
        account.fail_with(None);
        assert_eq!(outside(vec![lost]).unwrap(), [chunk]);
        assert!(outside(vec![lost, own]).unwrap().is_empty());
    }
}
