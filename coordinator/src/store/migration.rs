//! Moves the store of a running farm from its folder to an account
//! (docs/design/storage.md#migration).
//!
//! ```text
//! phase       every member (follower.rs)                 the leader (driver.rs)
//! Checking    claims the container, writes to it         waits for the members
//! Copying     reads the folder, writes to both           copies, verifies, imports repositories
//! Switching   reads the account, writes to both          imports repositories again
//! Done        uses the account alone
//! ```
//!
//! The ledger holds the phase, so a migration outlives its client, its leader and any restart.

mod container;
mod copy;
mod driver;
mod follower;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_artifacts::{ArtifactStore, LocalSpace, StoreBackend, StoreError};
use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_daemon::task::{JobLost, TaskPolicy, TaskRegistry};
use oast_ledger::state::{Ledger, MigrationPhase, StoreMigration};
use oast_model::ids::Seq;

use crate::git::{HostedError, HostedRepositories};
use crate::leader::live_state::LeaderSight;
use crate::ledger_client::{LedgerClient, WriteError};
use crate::operations::version;
use crate::shared_folder::FolderFault;
use crate::store_place::AccountOpenError;

/// How often the ledger is looked at.
const LOOK: Duration = Duration::from_millis(100);
/// The pause after a failed step.
const RETRY: Duration = Duration::from_secs(2);

/// Why a step of a migration failed.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// The URL or the credentials cannot be used.
    #[error(transparent)]
    Open(#[from] AccountOpenError),
    /// The folder or the account failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The folder is not the farm's, or hangs.
    #[error(transparent)]
    Folder(#[from] FolderFault),
    /// The ledger did not take the step.
    #[error(transparent)]
    Ledger(#[from] WriteError),
    /// The hosted repositories could not be imported.
    #[error("cannot import the hosted repositories")]
    Repositories(#[from] HostedError),
    /// A thread panicked.
    #[error(transparent)]
    Lost(#[from] JobLost),
    /// The container holds something else.
    #[error("the container {url} {cause}: migrate to an empty container")]
    Occupied {
        /// The container.
        url: String,
        /// What it holds.
        cause: String,
    },
    /// The account returned other bytes than were written.
    #[error("the copy of {0} differs from the original, even after it was rewritten")]
    Differs(String),
    /// The phase ended, or this member is no longer the leader.
    #[error("the copy was stopped")]
    Stopped,
}

impl From<oast_artifacts::BackendError> for MigrationError {
    fn from(err: oast_artifacts::BackendError) -> MigrationError {
        MigrationError::Store(err.into())
    }
}

/// A number of objects, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectTally {
    /// The number.
    pub objects: u64,
    /// The size.
    pub bytes: u64,
}

impl ObjectTally {
    fn add(&mut self, objects: u64, bytes: u64) {
        self.objects += objects;
        self.bytes += bytes;
    }
}

/// What the leader has done for one migration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MigrationFigures {
    /// The migration.
    pub migration: Seq,
    /// What the folder held when it was counted.
    pub total: ObjectTally,
    /// What is copied and verified.
    pub verified: ObjectTally,
    /// The number of objects that were left out, because they are damaged in the folder.
    pub damaged: u64,
    /// Why the last attempt failed, until a later one makes progress.
    pub problem: String,
}

/// The leader's figures. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct MigrationProgress(Arc<Mutex<MigrationFigures>>);

impl MigrationProgress {
    /// The figures of a migration. A new leader has none until it has counted.
    pub fn of(&self, migration: Seq) -> MigrationFigures {
        let figures = Some(self.lock().clone());
        let figures = figures.filter(|figures| figures.migration == migration);
        figures.unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, MigrationFigures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a member needs for its part in a migration.
#[derive(Clone)]
pub(crate) struct MigrationParts {
    pub farm: LedgerClient,
    pub tasks: TaskRegistry,
    /// The member's store, whose backend is replaced.
    pub artifacts: ArtifactStore,
    /// The configured `store_dir`.
    pub folder: Arc<dyn StoreBackend>,
    pub local: LocalSpace,
    pub repositories: HostedRepositories,
}

/// Starts the member's part. If a migration is open, the store follows it when this returns.
pub(crate) fn start_member_task(
    parts: &MigrationParts,
    metrics: &MetricsRegistry,
) -> Result<(), MigrationError> {
    let follower = follower::MigrationFollower::new(parts.clone(), metrics)?;
    let tasks = &parts.tasks;
    tasks.spawn("follow-migration", TaskPolicy::WATCHER, follower.run());
    Ok(())
}

/// Starts the leader's part.
pub(crate) fn start_leader_task(
    parts: MigrationParts,
    leader: Arc<dyn LeaderSight>,
    metrics: &MetricsRegistry,
) -> MigrationProgress {
    let (progress, tasks) = (MigrationProgress::default(), parts.tasks.clone());
    let remaining = metrics.gauge(Metric::StoreMigrationRemainingBytes);
    let (farm, shared_progress) = (parts.farm.clone(), progress.clone());
    metrics.on_scrape(move || {
        let is_active = farm.leading().is_some() && farm.view().is_store_migrating();
        let figures = shared_progress.lock();
        let left = figures.total.bytes.saturating_sub(figures.verified.bytes);
        remaining.set(if is_active { left } else { 0 });
    });
    let driver = driver::MigrationDriver {
        parts,
        leader,
        progress: progress.clone(),
    };
    tasks.spawn("drive-migration", TaskPolicy::WATCHER, driver.run());
    progress
}

/// Everything that holds up a migration, each with its fix. Complete only on the leader.
pub(crate) fn migration_blockers(
    farm: &LedgerClient,
    leader: &dyn LeaderSight,
    view: &Ledger,
    migration: &StoreMigration,
) -> Vec<String> {
    let phase = migration.phase;
    if matches!(phase, MigrationPhase::Cancelled | MigrationPhase::Failed) {
        return Vec::new();
    }
    let (own, responsive_members) = (
        farm.handle().member(),
        farm.status().borrow().answered.clone(),
    );
    let mut obstacles = Vec::new();
    for member in version::members(farm).into_keys() {
        let is_confirmed = migration.confirmed.contains(&member);
        let is_silent = member != own && !responsive_members.contains(&member);
        // Pushes wait during the switch, so it must not begin while a member is down.
        if is_silent && (!is_confirmed || phase == MigrationPhase::Copying) {
            obstacles.push(format!(
                "member {member}, which is not responding: start it, or remove it from the cluster"
            ));
        } else if !is_confirmed {
            obstacles.push(format!(
                "member {member} to confirm the phase: if this takes too long, check its log"
            ));
        }
    }
    if matches!(phase, MigrationPhase::Checking | MigrationPhase::Copying) {
        let workers = leader.folder_workers().into_iter();
        obstacles.extend(workers.map(|(worker, why)| format!("worker {worker}: {why}")));
        if view.keyring().private_key.is_none() {
            obstacles
                .push("the import of the signing key from the folder: run `oast doctor`".into());
        }
        obstacles.extend(view.secrets_in_files().map(|(team, name, _)| {
            format!("secret {team}/{name}, which is only in the folder: set or delete it")
        }));
    }
    obstacles
}

/// The id that the container must carry, and the cluster that must own it.
fn expected_label(farm: &LedgerClient) -> (String, String) {
    let identity = farm.view().farm().store.clone();
    let identity = identity.expect("a migration begins only with one");
    (identity.artifacts, farm.handle().cluster().to_owned())
}

/// The newest migration and its phase.
fn current_step(farm: &LedgerClient) -> Option<(Seq, MigrationPhase)> {
    let view = farm.view();
    view.last_store_migration().map(|one| (one.id, one.phase))
}

/// Returns once `is_met` holds.
async fn wait_until(farm: &LedgerClient, mut is_met: impl FnMut() -> bool) {
    while !is_met() {
        farm.clock().sleep(LOOK).await;
    }
}
