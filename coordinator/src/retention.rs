//! Prunes finished work and audit records according to the retention policy. Active only on the
//! leader.
//!
//! ```text
//! every PAUSE: read a page of history -> oast_ledger::retention -> PruneHistory -> next page
//! ```
//!
//! Sweeps run back to back, from the oldest record to the newest. Each reads at most
//! [`PIECE_BYTES`] per [`PAUSE`], so a long history takes longer without adding load. Progress is
//! not persisted: a new leader restarts the sweep.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use oast_artifacts::{ArtifactStore, LogSegmentError};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_ledger::retention::{AuditCandidate, HistoryCandidate, RetentionSweep, old_audits};
use oast_ledger::state::{AUDIT, Command, ROLLOUT, RUN, RolloutRecord, RunRecord};
use oast_model::audit::AuditRecord;
use oast_model::codec::{self, DecodeError, Packed as _};
use oast_model::ids::{RunId, TaskId};
use oast_model::resource::RetentionPolicy;
use oast_model::time::Timestamp;
use oast_replication::store::state::{HistoryReader, StateError, is_tombstone};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::figures::first_kept_day;
use crate::ledger_client::{FarmView, LedgerClient};
use crate::state_machine::ArchivedRecord;

/// How long the evidence and log tails of instances, and the logs of repairs, are kept.
const EVIDENCE_MS: u64 = 30 * 24 * 60 * 60 * 1000;
pub mod artifacts;

/// Delay between two pieces of a sweep.
const PAUSE: Duration = Duration::from_secs(5);
/// Time between the end of a sweep and the next one.
const REST: Duration = Duration::from_secs(600);
/// On an account, logs are listed only after every this many sweeps, because each listing is a
/// request that an idle farm would pay for.
const SWEEPS_PER_LISTING: u64 = 6;
/// Bytes of history read per piece.
const PIECE_BYTES: usize = 4 << 20;

/// Enforces the retention policies on the history while this member is the leader.
#[derive(Debug)]
pub struct HistoryPruner {
    farm: LedgerClient,
    store: ArtifactStore,
    tasks: TaskRegistry,
    clock: SharedClock,
    policy: RetentionPolicy,
    audit_days: Option<u32>,
}

/// The progress of a sweep.
struct SweepPosition {
    term: u64,
    sweep: RetentionSweep,
    next: u64,
    /// The tasks of the rollouts without a run that the sweep has met. Their logs stay.
    manual_tasks: BTreeSet<TaskId>,
}

/// A piece of the history cannot be used.
#[derive(Debug, thiserror::Error)]
enum PieceError {
    #[error("cannot read the history")]
    State(#[source] StateError),
    #[error("cannot read record {number} of the history")]
    Record {
        number: u64,
        #[source]
        err: DecodeError,
    },
    #[error("cannot read the history: the task ended unexpectedly")]
    Lost,
}

impl HistoryPruner {
    /// Creates a pruner with the farm's policy, which teams may override. The audit log is kept for
    /// the given number of days, or forever.
    pub fn new(
        farm: LedgerClient,
        store: ArtifactStore,
        tasks: TaskRegistry,
        policy: RetentionPolicy,
        audit_days: Option<u32>,
    ) -> HistoryPruner {
        let clock = farm.clock().clone();
        HistoryPruner {
            farm,
            store,
            tasks,
            clock,
            policy,
            audit_days,
        }
    }

    /// Runs until shutdown.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut at: Option<SweepPosition> = None;
        let (mut rest, mut sweeps) = (PAUSE, 0_u64);
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = self.clock.sleep(rest) => {}
            }
            let view = self.farm.view();
            // Without the store, the logs of pruned runs would stay forever.
            let is_able = !view.farm().name.is_empty()
                && !view.awaits_decision()
                && !self.farm.store().report().state.is_unfit();
            let Some(term) = self.farm.leading().filter(|_| is_able) else {
                at = None;
                rest = PAUSE;
                continue;
            };
            let mut now = at.take().filter(|at| at.term == term);
            let here = now.get_or_insert_with(|| SweepPosition {
                term,
                sweep: RetentionSweep::begin(&view, &self.policy),
                next: 1,
                manual_tasks: BTreeSet::new(),
            });
            rest = match self.prune_piece(&view, here).await {
                Ok(true) => PAUSE,
                Ok(false) => {
                    let is_folder = self.store.backend().folder().is_some();
                    let is_due = |turn: u64| is_folder || sweeps % SWEEPS_PER_LISTING == turn;
                    let now_ms = self.clock.wall().as_millis();
                    let before = now_ms.saturating_sub(EVIDENCE_MS);
                    // All listings in one minute would exceed an idle farm's requests.
                    if is_due(1) {
                        let first_day = first_kept_day(self.clock.wall());
                        self.prune_store("log tails or figures", move |store| {
                            let figures = store.prune_figures(first_day);
                            store.prune_tails(before).and(figures)
                        })
                        .await;
                    }
                    if is_due(0) {
                        self.prune_store("evidence", move |store| store.prune_evidence(before))
                            .await;
                        self.remove_command_logs().await;
                        let mut kept = std::mem::take(&mut here.manual_tasks);
                        kept.extend(view.tasks().iter().map(|(id, _)| *id));
                        self.remove_repair_logs(kept).await;
                    }
                    sweeps += 1;
                    now = None;
                    REST
                }
                Err(error) => {
                    warn!(
                        error = &error as &dyn std::error::Error,
                        "Failed to clean up the history; will retry."
                    );
                    now = None;
                    REST
                }
            };
            at = now;
        }
    }

    /// Prunes one piece. Returns false at the end of the history.
    async fn prune_piece(
        &self,
        view: &FarmView,
        at: &mut SweepPosition,
    ) -> Result<bool, PieceError> {
        let history = self.farm.handle().history();
        let first = at.next;
        let read = self
            .tasks
            .blocking("read-history", move || read_history_page(&*history, first))
            .await;
        let (candidates, next) = read.map_err(|_| PieceError::Lost)??;
        if next == first {
            return Ok(false);
        }
        at.manual_tasks.extend(&candidates.manual_tasks);
        self.trim_audit(&candidates.noted).await;
        let mut left = &candidates.ended[..];
        while !left.is_empty() {
            let now = self.clock.wall();
            let (pruned, examined_count) = at.sweep.select_expired(view, &self.policy, left, now);
            left = &left[examined_count..];
            if pruned.is_empty() {
                continue;
            }
            let count = pruned.len();
            let runs = pruned.iter().filter(|record| record.kind == RUN);
            let runs: Vec<RunId> = runs.map(|record| RunId(record.id)).collect();
            let command = Command::PruneHistory { records: pruned };
            match self.farm.write_as_leader(command).await {
                Ok(_) => {
                    info!(count, "Finished work was pruned.");
                    self.remove_logs(runs).await;
                }
                // The state or the leader changed. The next sweep finds whatever was missed.
                Err(error) => {
                    warn!(%error, "Failed to prune finished work; will retry in the next sweep.")
                }
            }
        }
        at.next = next;
        Ok(true)
    }
}

impl HistoryPruner {
    async fn trim_audit(&self, audit_candidates: &[AuditCandidate]) {
        let Some(days) = self.audit_days else { return };
        // Each command advances the start of the audit log.
        while let Some(command) =
            old_audits(&self.farm.view(), days, audit_candidates, self.clock.wall())
        {
            if let Err(error) = self.farm.write_as_leader(command).await {
                warn!(%error, "Failed to remove old audit records; will retry in the next sweep.");
                return;
            }
        }
    }

    async fn prune_store(
        &self,
        what: &str,
        prune: impl FnOnce(&ArtifactStore) -> Result<(), LogSegmentError> + Send + 'static,
    ) {
        let store = self.store.clone();
        let pruning = move || prune(&store);
        let pruned = self
            .farm
            .store()
            .run(&self.tasks, "prune-evidence", pruning);
        let error = match pruned.await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error_chain(&error).to_string(),
            Err(error) => error.to_string(),
        };
        warn!(
            error,
            what, "Failed to remove old records of instances; will retry in the next sweep."
        );
    }

    /// Removes the logs of executions that their fleets have forgotten.
    async fn remove_command_logs(&self) {
        let (store, view) = (self.store.clone(), self.farm.view());
        let removing = move || {
            let mut folders = view.obsolete_command_logs(store.log_folders()?).into_iter();
            folders.try_for_each(|folder| store.remove_logs(&folder))
        };
        let gate = self.farm.store();
        match gate.run(&self.tasks, "remove-logs", removing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(error = %error_chain(&error), "Failed to remove logs."),
            Err(error) => warn!(%error, "Logs were not removed."),
        }
    }

    /// Removes the old logs of batches without a run, except those of the `kept` tasks.
    async fn remove_repair_logs(&self, kept: BTreeSet<TaskId>) {
        let store = self.store.clone();
        let before = self.clock.wall().as_millis().saturating_sub(EVIDENCE_MS);
        let before = SystemTime::UNIX_EPOCH + Duration::from_millis(before);
        let is_kept = move |task: &str| task.parse().ok().is_none_or(|id| kept.contains(&id));
        let removing = move || store.prune_runless_logs(before, is_kept);
        let gate = self.farm.store();
        match gate.run(&self.tasks, "remove-logs", removing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(error = %error_chain(&error), "Failed to remove logs."),
            Err(error) => warn!(%error, "Logs were not removed."),
        }
    }

    /// Removes the logs of pruned runs.
    async fn remove_logs(&self, runs: Vec<RunId>) {
        let store = self.store.clone();
        let removing = move || {
            for run in runs {
                if let Err(error) = store.remove_logs(&run.to_string()) {
                    warn!(%run, error = %error_chain(&error), "Logs were not removed.");
                }
            }
        };
        let removed = self.farm.store().run(&self.tasks, "remove-logs", removing);
        if let Err(error) = removed.await {
            warn!(%error, "Logs were not removed.");
        }
    }
}

/// The contents of a section of the history.
#[derive(Debug, Default)]
struct HistoryPage {
    ended: Vec<HistoryCandidate>,
    noted: Vec<AuditCandidate>,
    manual_tasks: Vec<TaskId>,
}

/// Reads the history from `first` on, and returns the next record number.
fn read_history_page(
    history: &dyn HistoryReader,
    first: u64,
) -> Result<(HistoryPage, u64), PieceError> {
    let records = history
        .read(first, PIECE_BYTES)
        .map_err(PieceError::State)?;
    let mut piece = HistoryPage::default();
    let mut number = first;
    for record in records {
        if !is_tombstone(&record) {
            let described = piece.describe(number, &record);
            described.map_err(|err| PieceError::Record { number, err })?;
        }
        number += 1;
    }
    Ok((piece, number))
}

impl HistoryPage {
    fn describe(&mut self, number: u64, record: &[u8]) -> Result<(), DecodeError> {
        let archived = ArchivedRecord::unpack(record)?;
        let (team, at) = match archived.kind {
            RUN => {
                let RunRecord { run, .. } = RunRecord::unpack(&archived.bytes)?;
                (run.team, run.ended_at)
            }
            ROLLOUT => {
                let RolloutRecord { rollout, tasks } = RolloutRecord::unpack(&archived.bytes)?;
                if rollout.run.is_none() {
                    self.manual_tasks.extend(tasks.iter().map(|task| task.id));
                }
                (rollout.team, rollout.ended_at)
            }
            AUDIT => {
                let record: AuditRecord = codec::decode(&archived.bytes)?;
                self.noted.push(AuditCandidate {
                    number,
                    id: record.number,
                    at: record.at,
                    signs: !record.seal.is_empty(),
                });
                return Ok(());
            }
            // A record kind from a newer version, which prunes it.
            _ => return Ok(()),
        };
        self.ended.push(HistoryCandidate {
            number,
            kind: archived.kind,
            id: archived.id,
            team,
            // All finished work has an end time.
            at: at.unwrap_or(Timestamp::FAR_FUTURE),
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests;
