//! Garbage-collects artifacts that have long been unused, on the leader. An operator can also
//! collect at once, through any member ([`collect_now`]).
//!
//! ```text
//! once a day:  ForgetLayers, until the cache holds only recently used layers
//!              every address in every record -> ArtifactStore::collect
//! ```
//!
//! Committing the command first also confirms leadership, so a deposed leader cannot start on stale
//! state. A collection that outlives its leader is harmless (docs/design/storage.md#collection).
//!
//! A finished run keeps its files for the same period after it ends, because they were
//! stored or touched while it ran.

use std::time::{Duration, SystemTime};

use oast_artifacts::{
    ArtifactStore, CollectionStats, Digest, PurgeStats, StoreError, find_addresses,
};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_ledger::retention::{oldest_store_user, unpublished_layers, unused_layers};
use oast_ledger::state::{Command, CommandRequest, FORGET_MAX, Ledger};
use oast_model::principal::Principal;
use oast_model::time::Timestamp;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::ledger_client::LedgerClient;
use crate::shared_folder::FolderFault;
use crate::status;

/// Interval between collections, each of which reads every list in the store.
const PAUSE: Duration = Duration::from_secs(24 * 60 * 60);
/// The initial delay, and the interval between leadership checks.
const LOOK: Duration = Duration::from_secs(60 * 60);
/// The age at which the files of dead writers are removed. No put takes longer.
const TORN: Duration = Duration::from_secs(24 * 60 * 60);

/// Removes unneeded artifacts from the store while this member is the leader.
#[derive(Debug)]
pub struct ArtifactCollector {
    farm: LedgerClient,
    store: ArtifactStore,
    tasks: TaskRegistry,
    clock: SharedClock,
    keep: Duration,
}

/// Why a collection was aborted.
#[derive(Debug, thiserror::Error)]
pub(super) enum CollectError {
    #[error("cannot evict layers from the cache: {0}")]
    Forget(String),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Folder(#[from] FolderFault),
}

impl ArtifactCollector {
    /// Creates a collector that keeps unneeded artifacts for `keep` after their last use.
    pub fn new(
        farm: LedgerClient,
        store: ArtifactStore,
        tasks: TaskRegistry,
        keep: Duration,
    ) -> ArtifactCollector {
        let clock = farm.clock().clone();
        ArtifactCollector {
            farm,
            store,
            tasks,
            clock,
            keep,
        }
    }

    /// Runs until shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut rest = LOOK;
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = self.clock.sleep(rest) => {}
            }
            rest = LOOK;
            // A migration would copy what is being removed.
            if self.farm.leading().is_none() || self.farm.view().is_store_migrating() {
                continue;
            }
            if let Some(obstacle) = self.farm.view().collection_obstacle() {
                warn!(obstacle, "The artifact store is not being collected.");
                continue;
            }
            rest = PAUSE;
            match self.collect().await {
                Ok(collected) if collected == CollectionStats::default() => {}
                Ok(CollectionStats {
                    moved,
                    removed,
                    restored,
                }) => info!(
                    moved_files = moved.files,
                    moved_bytes = moved.bytes,
                    removed_files = removed.files,
                    removed_bytes = removed.bytes,
                    restored,
                    "Garbage-collected unreferenced artifacts."
                ),
                Err(error) => warn!(
                    error = %error_chain(&error),
                    "Failed to garbage-collect artifacts; will retry."
                ),
            }
        }
    }

    /// Runs one collection.
    pub(super) async fn collect(&self) -> Result<CollectionStats, CollectError> {
        self.farm.store().recheck().await?;
        loop {
            let keys = unused_layers(&self.farm.view(), self.keep, self.clock.wall());
            let count = keys.len();
            let forgotten = self
                .farm
                .write_as_leader(Command::ForgetLayers { keys })
                .await;
            forgotten.map_err(|err| CollectError::Forget(err.to_string()))?;
            if count < FORGET_MAX {
                break;
            }
        }
        let (view, store, keep) = (self.farm.view(), self.store.clone(), self.keep);
        let now = system_time(self.clock.wall());
        let collecting = move || {
            store.sweep(now, TORN)?;
            store.collect(referenced_addresses(&view), now, keep)
        };
        let gate = self.farm.store();
        Ok(gate
            .run(&self.tasks, "collect-artifacts", collecting)
            .await??)
    }
}

/// Refuses a collection that must not begin.
pub async fn check_collection(farm: &LedgerClient) -> Result<(), Status> {
    if let Some(obstacle) = farm.read().await?.collection_obstacle() {
        let message = format!("nothing is collected, because {obstacle}");
        return Err(status::with_reason(
            Code::FailedPrecondition,
            "WRONG_STATE",
            message,
        ));
    }
    if farm.read().await?.is_store_migrating() {
        let message = "the store is migrating: wait for it to finish, or run `oast operator store \
            migrate --cancel`";
        return Err(status::with_reason(
            Code::FailedPrecondition,
            "WRONG_STATE",
            message,
        ));
    }
    Ok(farm.store().recheck().await?)
}

/// Deletes unreferenced artifacts and unpublished layers that are older than `keep`, without the
/// days in the trash. [`check_collection`] must have passed.
pub async fn collect_now(
    farm: &LedgerClient,
    store: &ArtifactStore,
    tasks: &TaskRegistry,
    keep: Duration,
) -> Result<PurgeStats, Status> {
    loop {
        let view = farm.read().await?;
        let keys = unpublished_layers(&view, keep, farm.clock().wall());
        if keys.is_empty() {
            break;
        }
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: Command::ForgetLayers { keys },
        };
        farm.write(&request).await?;
    }
    let mut total = PurgeStats::default();
    loop {
        let (purged, no_space) = trash_and_purge(farm, store, tasks, keep).await?;
        total.removed.files += purged.removed.files;
        total.removed.bytes += purged.removed.bytes;
        total.deferred = purged.deferred;
        match no_space {
            // On a full disk even the trash cannot grow, but each purge makes room for more.
            Some(_) if purged.removed.files > 0 => {}
            Some(err) if total == PurgeStats::default() => {
                return Err(status::internal_error(&err));
            }
            _ => return Ok(total),
        }
    }
}

/// One round of [`collect_now`]. Also returns the error if the trash ran out of space.
async fn trash_and_purge(
    farm: &LedgerClient,
    store: &ArtifactStore,
    tasks: &TaskRegistry,
    keep: Duration,
) -> Result<(PurgeStats, Option<StoreError>), Status> {
    let now = system_time(farm.clock().wall());
    let since = now.checked_sub(keep).unwrap_or(SystemTime::UNIX_EPOCH);
    let (view, folder) = (farm.read().await?, store.clone());
    let trashing = move || {
        folder.sweep(now, TORN)?;
        folder.collect(referenced_addresses(&view), now, keep)
    };
    let trashed = farm
        .store()
        .run(tasks, "collect-artifacts", trashing)
        .await?;
    let (expired, no_space) = match trashed {
        Ok(collected) => (collected.removed, None),
        Err(err @ StoreError::NoSpace { .. }) => (CollectionStats::default().removed, Some(err)),
        Err(err) => return Err(status::internal_error(&err)),
    };
    // Another cluster may have taken the store over meanwhile.
    farm.store().recheck().await?;
    // Tasks may have reported trashed objects meanwhile, so read the ledger again.
    let (view, folder) = (farm.read().await?, store.clone());
    let busy_since = oldest_store_user(&view).map(system_time);
    let purging = move || folder.purge(referenced_addresses(&view), since, busy_since);
    let purged = farm.store().run(tasks, "purge-artifacts", purging).await?;
    let mut purged = purged.map_err(|err| status::internal_error(&err))?;
    purged.removed.files += expired.files;
    purged.removed.bytes += expired.bytes;
    Ok((purged, no_space))
}

/// Every address in every record.
pub(crate) fn referenced_addresses(ledger: &Ledger) -> impl Iterator<Item = Digest> {
    let records = ledger.records();
    records.flat_map(|(_, record)| find_addresses(&record).collect::<Vec<Digest>>())
}

fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(time.as_millis())
}
