//! Every member's part: it gives its store the backend of the current phase, and confirms that.

use std::sync::Arc;
use std::time::Duration;

use oast_artifacts::{MirrorBackend, ReplacedBackend, StoreBackend, WriteCondition};
use oast_daemon::clock::with_timeout;
use oast_daemon::metrics::{GaugeFamily, Metric, MetricsRegistry};
use oast_daemon::task::TaskPolicy;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{
    Command, CommandRejection, CommandRequest, MigrationPhase, PlacementChange, StoreMigration,
    StorePlacement,
};
use oast_model::ids::Seq;
use oast_model::principal::Principal;
use tracing::{info, warn};

use super::{
    MigrationError, MigrationParts, RETRY, container, current_step, expected_label, wait_until,
};
use crate::ledger_client::WriteError;
use crate::store_place::MOVED_TO;

/// How long a member tries to write that file.
const MARK_WITHIN: Duration = Duration::from_secs(10);

pub(super) struct MigrationFollower {
    parts: MigrationParts,
    /// The step whose mirror the store has, if it has one.
    mirrored: Option<(Seq, MigrationPhase)>,
    /// Earlier backends, on which calls may still run.
    replaced: Vec<ReplacedBackend>,
}

impl MigrationFollower {
    pub(super) fn new(
        parts: MigrationParts,
        metrics: &MetricsRegistry,
    ) -> Result<MigrationFollower, MigrationError> {
        export_placement(&parts, metrics);
        let view = parts.farm.view();
        let mut follower = MigrationFollower {
            parts,
            mirrored: None,
            replaced: Vec::new(),
        };
        // Its confirmation from before a restart still counts, so no write may miss the mirror.
        if let Some(migration) = view.last_store_migration() {
            follower.install(migration)?;
        }
        Ok(follower)
    }

    pub(super) async fn run(mut self) {
        let farm = self.parts.farm.clone();
        loop {
            let migration = farm.view().last_store_migration().cloned();
            let step = migration.as_ref().map(|one| (one.id, one.phase));
            let following = async {
                while let Some(migration) = &migration
                    && let Err(error) = self.follow(migration).await
                {
                    warn!(error = %error_chain(&error), "Failed to apply the current phase of the \
                        store migration; will retry.");
                    farm.clock().sleep(RETRY).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = wait_until(&farm, || current_step(&farm) != step) => {}
                () = following => {}
            }
        }
    }

    async fn follow(&mut self, migration: &StoreMigration) -> Result<(), MigrationError> {
        self.install(migration)?;
        let farm = self.parts.farm.clone();
        let (phase, member) = (migration.phase, farm.handle().member());
        let is_abandoned = matches!(phase, MigrationPhase::Cancelled | MigrationPhase::Failed);
        if is_abandoned || migration.confirmed.contains(&member) {
            return Ok(());
        }
        if phase == MigrationPhase::Checking
            && let Err(error) = self.check(migration).await
        {
            let problem = format!("member {member}: {}", error_chain(&error));
            warn!(problem, "The store cannot be migrated.");
            let migration = migration.id;
            return self
                .propose(PlacementChange::Fail { migration, problem })
                .await;
        }
        if phase == MigrationPhase::Switching {
            self.parts.repositories.pushes_ended().await;
        }
        if phase == MigrationPhase::Done {
            self.mark_folder(&migration.url).await;
            wait_until(&farm, || farm.store().account().is_some()).await;
        }
        let replaced = &mut self.replaced;
        let is_drained = || {
            replaced.retain(ReplacedBackend::is_in_use);
            replaced.is_empty()
        };
        wait_until(&farm, is_drained).await;
        let confirmation = PlacementChange::Confirm {
            migration: migration.id,
            phase,
            member,
        };
        self.propose(confirmation).await?;
        info!(phase = phase.name(), url = %migration.url, "This member confirmed a store \
            migration phase.");
        Ok(())
    }

    /// Gives the store the backend of the migration's phase.
    fn install(&mut self, migration: &StoreMigration) -> Result<(), MigrationError> {
        let (parts, phase) = (&self.parts, migration.phase);
        let is_mirrored = matches!(phase, MigrationPhase::Copying | MigrationPhase::Switching);
        let desired_mirror = is_mirrored.then_some((migration.id, phase));
        if desired_mirror == self.mirrored {
            return Ok(());
        }
        let folder = Arc::clone(&parts.folder);
        let account = || parts.farm.accounts().open(&migration.url);
        let backend: Arc<dyn StoreBackend> = match phase {
            MigrationPhase::Copying => Arc::new(MirrorBackend::new(folder, account()?)),
            MigrationPhase::Switching => Arc::new(MirrorBackend::new(account()?, folder)),
            // The store's monitor does the same, but may have done it before the mirror came.
            MigrationPhase::Done => account()?,
            MigrationPhase::Checking | MigrationPhase::Cancelled | MigrationPhase::Failed => folder,
        };
        let replaced = parts.artifacts.replace_backend(backend, &parts.local)?;
        self.replaced.push(replaced);
        self.mirrored = desired_mirror;
        Ok(())
    }

    async fn check(&self, migration: &StoreMigration) -> Result<(), MigrationError> {
        let MigrationParts { farm, tasks, .. } = &self.parts;
        farm.store().check().await?;
        farm.git_folder().check().await?;
        let account = farm.accounts().open(&migration.url)?;
        let ((id, cluster), member) = (expected_label(farm), farm.handle().member());
        let claiming = move || container::claim_container(&*account, &id, &cluster, member);
        tasks.blocking("claim-container", claiming).await?
    }

    /// Leaves the account's URL in the folder, if that is still the farm's.
    async fn mark_folder(&self, url: &str) {
        let MigrationParts { farm, tasks, .. } = &self.parts;
        let (folder, line) = (Arc::clone(&self.parts.folder), format!("{url}\n"));
        let identity = farm.view().farm().store.clone();
        let id = identity.map(|identity| identity.artifacts);
        let marking = move || {
            let stored_id = folder.get("store-id")?;
            match stored_id.zip(id) {
                Some(((_, stored_id), id)) if stored_id.trim_ascii() == id.as_bytes() => {
                    folder.put(MOVED_TO, line.into(), WriteCondition::Always)
                }
                _ => Ok(()),
            }
        };
        // The folder may hang, and neither the confirmation nor a shutdown must wait for that.
        match tasks.thread("mark-moved-store", TaskPolicy::BACKGROUND, marking) {
            Ok(thread) => drop(with_timeout(&**farm.clock(), MARK_WITHIN, thread.join()).await),
            Err(error) => warn!(%error, "Failed to mark the folder as moved."),
        }
    }

    async fn propose(&self, change: PlacementChange) -> Result<(), MigrationError> {
        let request = CommandRequest {
            principal: Principal::farm(),
            request_id: None,
            command: Command::PlaceStore(change),
        };
        match self.parts.farm.write(&request).await {
            // The phase has ended, as this member's view is about to show.
            Ok(_) | Err(WriteError::Rejected(CommandRejection::WrongState(_))) => Ok(()),
            Err(err) => Err(err.into()),
        }
    }
}

fn export_placement(parts: &MigrationParts, metrics: &MetricsRegistry) {
    let (farm, gauges): (_, GaugeFamily) =
        (parts.farm.clone(), metrics.gauges(Metric::StorePlacement));
    metrics.on_scrape(move || {
        let (view, member) = (farm.view(), farm.handle().member());
        let last = view.last_store_migration();
        let has_left = last.is_none_or(|done| done.confirmed.contains(&member));
        let current = match view.store_placement() {
            StorePlacement::Folder => "folder",
            StorePlacement::Migrating(open) => open.phase.name(),
            StorePlacement::Account(_) if has_left => "account",
            StorePlacement::Account(_) => MigrationPhase::Switching.name(),
        };
        let open = MigrationPhase::OPEN.map(MigrationPhase::name);
        for state in open.into_iter().chain(["folder", "account"]) {
            gauges.with(&[state]).set(u64::from(state == current));
        }
    });
}
