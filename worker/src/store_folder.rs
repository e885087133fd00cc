//! Leaves the members' folder for a cache, when the farm's store moves to an account.
//!
//! Every handle of the store switches at once. A put that has begun ends in the folder, and a
//! running log moves to the cache. The leader learns when the last of them has let go.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use camino::Utf8PathBuf;
use oast_artifacts::{ArtifactStore, RemoteStore, ReplacedBackend};
use oast_daemon::telemetry::error_chain;
use oast_proto::worker::v1::StoreUse;
use tracing::{error, warn};

/// The worker's use of `store_dir`, if it has one.
#[derive(Debug)]
pub struct StoreFolder {
    store: ArtifactStore,
    cache_folder: Utf8PathBuf,
    members: Arc<dyn RemoteStore>,
    left: Mutex<Option<ReplacedBackend>>,
}

impl StoreFolder {
    /// `store` may be a cache already.
    pub fn new(
        store: ArtifactStore,
        cache_folder: Utf8PathBuf,
        members: Arc<dyn RemoteStore>,
    ) -> StoreFolder {
        StoreFolder {
            store,
            cache_folder,
            members,
            left: Mutex::default(),
        }
    }

    fn left(&self) -> MutexGuard<'_, Option<ReplacedBackend>> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Goes through the members from now on. Touches only `data_dir`, since the folder may hang.
    pub(crate) fn leave(&self) {
        let mut left = self.left();
        if self.store.is_cache() {
            return;
        }
        let (folder, members) = (self.store.root().to_owned(), Arc::clone(&self.members));
        match self.store.become_cache(&self.cache_folder, members) {
            Ok(replaced) => {
                *left = Some(replaced);
                warn!(%folder, "The farm's store is in a storage account or is moving to one, so \
                    this worker now accesses it through the members. Once the store has moved, \
                    remove `store_dir` from the worker's configuration.");
            }
            // The next heartbeat's answer repeats the request.
            Err(err) => {
                error!(error = %error_chain(&err), "Failed to stop using `store_dir`.")
            }
        }
    }

    /// What the leader is told.
    pub(crate) fn store_use(&self) -> StoreUse {
        let left = self.left();
        let is_writing = left.as_ref().is_some_and(ReplacedBackend::is_in_use);
        match self.store.is_cache() && !is_writing {
            true => StoreUse::Members,
            false => StoreUse::Folder,
        }
    }
}
