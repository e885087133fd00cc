//! The leader's part: it does the work of each phase, and then begins the next.

use std::sync::Arc;

use oast_artifacts::StoreBackend;
use oast_daemon::task;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{Command, MigrationPhase, PlacementChange, StoreMigration};
use tracing::{info, warn};

use super::copy::{self, CopyPass, StoreCopier};
use super::{
    MigrationError, MigrationFigures, MigrationParts, MigrationProgress, ObjectTally, RETRY,
    container, current_step, expected_label, migration_blockers, wait_until,
};
use crate::leader::live_state::LeaderSight;
use crate::operations::version;

pub(super) struct MigrationDriver {
    pub(super) parts: MigrationParts,
    pub(super) leader: Arc<dyn LeaderSight>,
    pub(super) progress: MigrationProgress,
}

impl MigrationDriver {
    pub(super) async fn run(self) {
        let farm = &self.parts.farm;
        loop {
            let is_due = || farm.leading().is_some() && farm.view().is_store_migrating();
            wait_until(farm, is_due).await;
            let (term, step) = (farm.leading(), current_step(farm));
            let is_over = || farm.leading() != term || current_step(farm) != step;
            let working = async {
                while let Err(error) = self.complete_phase().await {
                    let problem = error_chain(&error).to_string();
                    warn!(problem, "A step of the store migration failed; will retry.");
                    self.progress.lock().problem = problem;
                    farm.clock().sleep(RETRY).await;
                }
            };
            tokio::select! {
                biased;
                () = wait_until(farm, is_over) => {}
                // When this is dropped, its threads stop after their current object.
                () = task::run_holding((), working) => {}
            }
        }
    }

    /// The open migration, in its newest state.
    fn open(&self) -> Result<StoreMigration, MigrationError> {
        let last = self.parts.farm.view().last_store_migration().cloned();
        let open = last.filter(|last| last.phase.is_open());
        open.ok_or(MigrationError::Stopped)
    }

    async fn complete_phase(&self) -> Result<(), MigrationError> {
        let (farm, migration) = (&self.parts.farm, self.open()?);
        if self.progress.lock().migration != migration.id {
            *self.progress.lock() = MigrationFigures {
                migration: migration.id,
                ..MigrationFigures::default()
            };
        }
        // A member that joins meanwhile may write before it mirrors, so the work is then repeated.
        let members = version::members(farm).into_keys().collect::<Vec<u64>>();
        wait_until(farm, || self.is_confirmed()).await;
        match migration.phase {
            MigrationPhase::Checking => self.parts.repositories.check_import().await?,
            MigrationPhase::Copying => self.copy(&migration).await?,
            MigrationPhase::Switching => {
                self.parts.repositories.import().await?;
            }
            _ => {}
        }
        if !version::members(farm).keys().eq(&members) {
            return Ok(());
        }
        self.require_container(farm.accounts().open(&migration.url)?)
            .await?;
        let advance = PlacementChange::Advance {
            migration: migration.id,
            from: migration.phase,
            members,
        };
        let write_result = farm.write_as_leader(Command::PlaceStore(advance)).await?;
        self.progress.lock().problem.clear();
        info!(
            phase = migration.phase.name(),
            "The store migration has completed a phase."
        );
        // Only spares the next turn a stale view, whose proposal the ledger would refuse.
        let _ = farm.wait_for_applied(write_result.seq).await;
        Ok(())
    }

    /// A restore may have taken the container, or it may have been emptied, since it was claimed.
    async fn require_container(
        &self,
        account: Arc<dyn StoreBackend>,
    ) -> Result<(), MigrationError> {
        let (id, cluster) = expected_label(&self.parts.farm);
        let checking = move || container::require_own(&*account, &id, &cluster);
        self.parts
            .tasks
            .blocking("check-container", checking)
            .await?
    }

    fn is_confirmed(&self) -> bool {
        let mut members = version::members(&self.parts.farm).into_keys();
        let open = self.open();
        open.is_ok_and(|open| members.all(|member| open.confirmed.contains(&member)))
    }

    fn is_unobstructed(&self) -> bool {
        let (farm, view) = (&self.parts.farm, self.parts.farm.view());
        let last = view.last_store_migration();
        last.is_some_and(|last| migration_blockers(farm, &*self.leader, &view, last).is_empty())
    }

    /// Returns when the account has everything that the folder has, and only members write to it.
    async fn copy(&self, migration: &StoreMigration) -> Result<(), MigrationError> {
        let farm = &self.parts.farm;
        let copier = StoreCopier {
            folder: Arc::clone(&self.parts.folder),
            account: farm.accounts().open(&migration.url)?,
            progress: self.progress.clone(),
            stop: task::current_stop_token(),
        };
        let mut verified = ObjectTally::default();
        for (objects, bytes) in migration.verified.values() {
            verified.add(*objects, *bytes);
        }
        let mut left = copy::prefixes_to_copy();
        left.retain(|section| !migration.verified.contains_key(section));
        let mut total = verified;
        for section in &left {
            let counted = self.in_folder(&copier, section, StoreCopier::count).await?;
            total.add(counted.objects, counted.bytes);
        }
        {
            let mut figures = self.progress.lock();
            (figures.total, figures.verified) = (total, verified);
        }
        for section in left {
            let pass = |copier: &StoreCopier, section: &str| copier.copy(section, CopyPass::Full);
            let ObjectTally { objects, bytes } = self.in_folder(&copier, &section, pass).await?;
            let verify = PlacementChange::Verify {
                migration: migration.id,
                section,
                objects,
                bytes,
            };
            farm.write_as_leader(Command::PlaceStore(verify)).await?;
            self.progress.lock().problem.clear();
        }
        loop {
            wait_until(farm, || self.is_unobstructed()).await;
            self.progress.lock().damaged = 0;
            for section in copy::prefixes_to_copy() {
                let pass = |copier: &StoreCopier, name: &str| copier.copy(name, CopyPass::Rest);
                self.in_folder(&copier, &section, pass).await?;
            }
            // Last, so that little is left for the switch, during which pushes wait.
            self.parts.repositories.import().await?;
            if self.is_unobstructed() {
                return Ok(());
            }
        }
    }

    /// Runs blocking work on one section, and succeeds only if the folder was the farm's throughout.
    async fn in_folder(
        &self,
        copier: &StoreCopier,
        section: &str,
        work: fn(&StoreCopier, &str) -> Result<ObjectTally, MigrationError>,
    ) -> Result<ObjectTally, MigrationError> {
        self.require_container(Arc::clone(&copier.account)).await?;
        let (gate, tasks) = (self.parts.farm.store(), &self.parts.tasks);
        let (copier, section) = (copier.clone(), section.to_owned());
        let working = gate.run(tasks, "copy-store", move || work(&copier, &section));
        let tally = working.await??;
        // A mount that has vanished looks like an empty folder.
        gate.check().await?;
        Ok(tally)
    }
}
