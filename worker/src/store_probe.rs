//! Detects a `store_dir` that is not the members' folder, before the worker accepts any task.
//!
//! The worker writes a small blob and asks a member whether it sees it. Nothing refers to the
//! blob, so garbage collection removes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use oast_artifacts::ArtifactStore;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskRegistry;
use oast_proto::worker::v1::LookRequest;
use oast_proto::worker::v1::store_client::StoreClient;
use tokio::sync::Semaphore;
use tonic::transport::Channel;

use crate::credentials::authorized_request;

/// Checks the worker's store until a member has confirmed it once.
#[derive(Debug)]
pub struct StoreProbe {
    store: ArtifactStore,
    tasks: TaskRegistry,
    nonce: u64,
    confirmed: AtomicBool,
    /// One write at a time, so that a hanging store takes one thread and delays one session.
    writing: Arc<Semaphore>,
}

impl StoreProbe {
    /// A probe for `store`. A local cache of the members' store needs no check.
    pub fn new(store: ArtifactStore, tasks: TaskRegistry) -> StoreProbe {
        StoreProbe {
            confirmed: false.into(),
            store,
            tasks,
            nonce: random::number(),
            writing: Arc::new(Semaphore::new(1)),
        }
    }

    /// Describes the problem if the member does not see the blob. A full disk or a failed call
    /// proves nothing, and the next session checks again.
    pub(crate) async fn problem(
        &self,
        member: Channel,
        token: Option<&Secret<String>>,
    ) -> Option<String> {
        if self.confirmed.load(Ordering::Relaxed) || self.store.is_cache() {
            return None;
        }
        let (store, text) = (self.store.clone(), format!("store probe {}", self.nonce));
        let writing = Arc::clone(&self.writing).try_acquire_owned().ok()?;
        let write = move || {
            let _writing = writing;
            store.put_bytes(text.as_bytes())
        };
        let probe = self.tasks.blocking("probe-store", write).await.ok()?.ok()?;
        let blob = Bytes::copy_from_slice(probe.blob.as_bytes());
        let request = authorized_request(token, LookRequest { blob });
        let answer = StoreClient::new(member).look(request).await;
        let answer = answer.ok()?.into_inner();
        if answer.leave_folder {
            // The session begins by leaving the folder.
            return None;
        }
        let shared = answer.stored;
        self.confirmed.store(shared, Ordering::Relaxed);
        (!shared).then(|| {
            format!(
                "`store_dir` {} is not shared with the members: mount their store there, or remove \
                 `store_dir` from the worker's configuration to fetch through them",
                self.store.root()
            )
        })
    }
}

/// Checks that a `store_dir` still carries the farm's id, since a mount can change at any time. Blocks.
pub(crate) fn verify_id(store: &ArtifactStore, id: &str) -> Result<(), String> {
    if store.is_cache() {
        return Ok(());
    }
    let cause = match std::fs::read_to_string(store.root().join("store-id")) {
        Ok(found) if found.trim() == id => return Ok(()),
        // The worker has just left the folder.
        _ if store.is_cache() => return Ok(()),
        Ok(_) => "its `store-id` file contains a different ID".to_owned(),
        Err(err) => format!("its `store-id` file cannot be read ({err})"),
    };
    Err(format!(
        "the worker's `store_dir` {} is not the farm's store: {cause}; mount the members' store there",
        store.root()
    ))
}

#[cfg(test)]
mod tests {
    use camino::Utf8Path;

    use super::*;

    #[test]
    fn only_a_folder_with_the_farms_id_is_used() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap();
        let store = ArtifactStore::attach(root).unwrap();
        assert!(
            verify_id(&store, "a1")
                .unwrap_err()
                .contains("cannot be read")
        );
        std::fs::write(root.join("store-id"), "a1\n").unwrap();
        assert_eq!(verify_id(&store, "a1"), Ok(()));
        assert!(
            verify_id(&store, "b2")
                .unwrap_err()
                .contains("different ID")
        );
    }
}
