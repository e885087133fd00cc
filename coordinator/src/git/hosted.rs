//! Hosted repositories in the ledger and the artifact store
//! (docs/design/storage.md#hosted-repositories).
//!
//! ```text
//! fetch   ledger view + cached packs --> workspace --> git upload-pack
//! push    Begin --> workspace --> git receive-pack --> new pack to the store --> Push --> report
//! ```
//!
//! Git never works on shared state. Each request gets a [`Workspace`] of its own, and only a
//! command changes a ref.

mod cache;
mod compact;
mod import;
mod lfs;
mod push;
mod upkeep;
mod workspace;
mod write;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, StoreError};
use oast_daemon::metrics::{Counter, Gauge, Metric, MetricsRegistry};
use oast_daemon::task::{JobLost, TaskRegistry};
use oast_ledger::state::{CommandRejection, HostedBlob};
use oast_model::digest::Digest;

pub use import::ImportStats;
pub(super) use workspace::Workspace;
pub(super) use write::OpenWrite;

use super::process::GitError;
use crate::cleanup_records::{CleanupRecordError, CleanupRecords};
use crate::ledger_client::{LedgerClient, LedgerReadError, WriteError};
use crate::shared_folder::FolderFault;
use crate::store_switch::SwitchGate;

/// The directory in `data_dir` for packs. It may be deleted at any time.
const CACHE_FOLDER: &str = "git-cache/packs";
/// The directory in `data_dir` for workspaces. It is outside the cache, because a push whose
/// workspace loses its refs looks like one that deletes them.
const WORK_FOLDER: &str = "git-work";
/// The directory in `data_dir` that takes the place of `git_dir` as the home of scans.
const HOME_FOLDER: &str = "git-home";

/// A hosted repository could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum HostedError {
    /// The store or `git_dir` is wrong, full or hangs.
    #[error(transparent)]
    Folder(#[from] FolderFault),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Git failed.
    #[error(transparent)]
    Git(#[from] GitError),
    /// The ledger has no quorum.
    #[error(transparent)]
    Read(#[from] LedgerReadError),
    /// The ledger has not accepted a change, or may not have.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The ledger would refuse a change, so nothing was stored for it.
    #[error(transparent)]
    Refused(#[from] CommandRejection),
    /// A thread panicked.
    #[error(transparent)]
    Lost(#[from] JobLost),
    /// The member is shutting down.
    #[error("this member is stopping; try again")]
    Stopped,
    /// A file in the member's data directory or `git_dir` failed.
    #[error("cannot use {}", path.display())]
    File {
        /// The file or its directory.
        path: PathBuf,
        #[source]
        err: io::Error,
    },
    /// The member's disk is too full for this repository.
    #[error(
        "this member's disk has no space for {0} more bytes of Git data: make more space \
         available in its `data_dir`"
    )]
    NoRoom(u64),
    /// The store lacks a pack, or it is damaged.
    #[error("the store has lost pack {blob} of this repository; see `oast operator store check`")]
    LostPack {
        /// The pack's address.
        blob: Digest,
        #[source]
        err: Box<StoreError>,
    },
    /// The store lacks a part of the LFS object with this SHA-256, or it is damaged.
    #[error(
        "the store has lost the LFS object {0}: run `git lfs push --all` in a clone that has it, \
         or run `oast operator backup repair`"
    )]
    LostLfsObject(String),
    /// The ledger keeps names as text.
    #[error("the name of ref {0:?} is not UTF-8: rename it")]
    RefName(String),
    /// One repository could not be imported.
    #[error("cannot import the hosted repository `{repository}`")]
    Import {
        /// Its key.
        repository: String,
        #[source]
        err: Box<HostedError>,
    },
    /// The cleanup records could not be imported.
    #[error("cannot import the Azure cleanup records")]
    Cleanup(#[from] CleanupRecordError),
}

fn file_error(path: impl AsRef<Path>) -> impl Fn(io::Error) -> HostedError {
    move |err| HostedError::File {
        path: path.as_ref().to_owned(),
        err,
    }
}

/// The dependencies of [`HostedRepositories`].
#[derive(Debug)]
pub struct HostedSetup {
    /// The ledger.
    pub farm: LedgerClient,
    /// The store.
    pub artifacts: ArtifactStore,
    /// Runs blocking work, and loads that outlive their requests.
    pub tasks: TaskRegistry,
    /// The bare repositories of a farm with a folder.
    pub git_dir: PathBuf,
    /// The member's own directory.
    pub data_dir: PathBuf,
    /// The member's `disk_reserve`.
    pub reserve: u64,
}

/// A member's access to hosted repositories. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HostedRepositories(Arc<HostedState>);

#[derive(Debug)]
struct HostedState {
    farm: LedgerClient,
    artifacts: ArtifactStore,
    tasks: TaskRegistry,
    git_dir: PathBuf,
    data_dir: PathBuf,
    home: PathBuf,
    reserve: u64,
    /// Holds the workspaces.
    work: Utf8PathBuf,
    cache: cache::PackCache,
    /// The blobs of the LFS objects that a read has missed.
    lost_lfs_objects: Mutex<BTreeSet<Digest>>,
    switch: SwitchGate,
    meters: HostedMeters,
}

#[derive(Debug)]
struct HostedMeters {
    accepted: Counter,
    refused: Counter,
    errored: Counter,
    missing: Counter,
    damaged: Counter,
    compacted: Counter,
    not_compacted: Counter,
    cache_bytes: Gauge,
    packs: Gauge,
}

impl HostedRepositories {
    /// Removes the workspaces of an earlier process, and touches nothing else. Blocks.
    pub fn new(setup: HostedSetup, metrics: &MetricsRegistry) -> HostedRepositories {
        // It comes from a TOML file.
        let folder = Utf8Path::new(&*setup.data_dir.to_string_lossy()).to_owned();
        let work = folder.join(WORK_FOLDER);
        if let Err(error) = oast_daemon::staging::remove_if_exists(&work) {
            tracing::warn!(path = %work, %error, "Failed to remove old Git workspaces.");
        }
        let pushes = metrics.counters(Metric::GitPushes);
        let loads = metrics.counters(Metric::GitPackLoads);
        let compactions = metrics.counters(Metric::GitCompactions);
        HostedRepositories(Arc::new(HostedState {
            switch: SwitchGate::new(setup.farm.clone()),
            farm: setup.farm,
            artifacts: setup.artifacts,
            tasks: setup.tasks,
            git_dir: setup.git_dir,
            home: setup.data_dir.join(HOME_FOLDER),
            data_dir: setup.data_dir,
            reserve: setup.reserve,
            work,
            cache: cache::PackCache::new(folder.join(CACHE_FOLDER)),
            lost_lfs_objects: Mutex::default(),
            meters: HostedMeters {
                accepted: pushes.with(&["accepted"]),
                refused: pushes.with(&["refused"]),
                errored: pushes.with(&["errored"]),
                missing: loads.with(&["missing"]),
                damaged: loads.with(&["damaged"]),
                compacted: compactions.with(&["done"]),
                not_compacted: compactions.with(&["errored"]),
                cache_bytes: metrics.gauge(Metric::GitCacheBytes),
                packs: metrics.gauge(Metric::GitPacksMax),
            },
        }))
    }

    /// The bare repositories of a farm that does not keep them in the ledger.
    pub(super) fn git_dir(&self) -> &Path {
        &self.0.git_dir
    }

    /// The home of git processes: `git_dir`, or the member's own directory if the store is in an
    /// account.
    pub fn folder(&self) -> &Path {
        match self.0.farm.view().store_account() {
            Some(_) => &self.0.home,
            None => &self.0.git_dir,
        }
    }

    /// Returns when no push, LFS upload or write of a cleanup record that began earlier still runs.
    pub async fn pushes_ended(&self) {
        self.0.switch.drained().await;
    }

    pub(super) fn farm(&self) -> &LedgerClient {
        &self.0.farm
    }

    pub(super) fn switch(&self) -> &SwitchGate {
        &self.0.switch
    }

    /// The cleanup records, which leave the folder together with the repositories.
    pub(crate) fn cleanup_records(&self) -> CleanupRecords<'_> {
        CleanupRecords {
            farm: &self.0.farm,
            artifacts: &self.0.artifacts,
            tasks: &self.0.tasks,
            switch: &self.0.switch,
        }
    }

    /// Bytes that Git data may still take on the member's disk. It stays a whole reserve away from
    /// the point at which the Raft log refuses writes.
    pub(super) fn room(&self) -> Result<u64, HostedError> {
        let disk = rustix::fs::statvfs(&self.0.data_dir);
        let disk = disk.map_err(|errno| file_error(&self.0.data_dir)(errno.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        Ok(free.saturating_sub(self.0.reserve.saturating_mul(2)))
    }

    pub(super) fn require_room(&self, bytes: u64) -> Result<(), HostedError> {
        match bytes <= self.room()? {
            true => Ok(()),
            false => Err(HostedError::NoRoom(bytes)),
        }
    }

    async fn with_store<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce(&ArtifactStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, HostedError> {
        let (gate, store) = (self.0.farm.store(), self.0.artifacts.clone());
        Ok(gate
            .run(&self.0.tasks, name, move || work(&store))
            .await??)
    }

    /// Stores a file durably. The caller must have an [`OpenWrite`].
    async fn put(&self, file: &Utf8Path) -> Result<HostedBlob, HostedError> {
        let file = file.to_owned();
        let putting = move |store: &ArtifactStore| store.put_sparse_file(&file);
        let stored = self.with_store("store-git-file", putting).await?;
        Ok(HostedBlob {
            blob: stored.blob,
            bytes: stored.len,
        })
    }
}
