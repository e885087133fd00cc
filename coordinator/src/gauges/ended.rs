//! Metrics for finished work, counted by the leader.
//!
//! Every member tails the history and counts new records while it is the leader. Work that finishes
//! during a leader change may be missed, but is never counted twice.

use std::collections::BTreeSet;
use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::{CounterFamily, HistogramFamily, Metric, MetricsRegistry};
use oast_daemon::task::TaskRegistry;
use oast_ledger::state::{PolicyUse, RolloutRecord, RunPhase, RunRecord};
use oast_ledger::status::{RolloutOutcome, ending_name};
use oast_model::names::{FleetName, TeamName};
use oast_model::task::EndStatus;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::archive::{self, FinishedRecord};
use crate::ledger_client::LedgerClient;

/// Polling interval for the end of the history.
const PAUSE: Duration = Duration::from_secs(1);
/// Bytes of history read in one step.
const STEP_BYTES: usize = 1 << 20;

/// The outcomes of a run.
const RUNS: [&str; 5] = ["succeeded", "failed", "errored", "cancelled", "skipped"];
/// The outcomes that are counted for each pipeline.
pub(super) const PIPELINE_OUTCOMES: [&str; 3] = ["succeeded", "failed", "errored"];
/// The outcomes of a rollout.
const ROLLOUTS: [&str; 3] = ["succeeded", "rolled_back", "failed"];

/// Fleets, each with its team.
type FleetLabels = BTreeSet<(TeamName, FleetName)>;

/// Handles to the outcome metrics.
#[derive(Clone, Debug)]
struct OutcomeMetrics {
    runs: CounterFamily,
    deliveries: HistogramFamily,
    rollouts: CounterFamily,
    rollout_seconds: HistogramFamily,
    overrides: CounterFamily,
    pipeline_runs: CounterFamily,
    fleet_rollouts: CounterFamily,
}

impl OutcomeMetrics {
    fn new(metrics: &MetricsRegistry) -> OutcomeMetrics {
        OutcomeMetrics {
            runs: metrics.counters(Metric::RunsTotal),
            deliveries: metrics.histograms(Metric::DeliverySeconds),
            rollouts: metrics.counters(Metric::RolloutsTotal),
            rollout_seconds: metrics.histograms(Metric::RolloutSeconds),
            overrides: metrics.counters(Metric::PolicyOverrides),
            pipeline_runs: metrics.counters(Metric::PipelineRuns),
            fleet_rollouts: metrics.counters(Metric::FleetRollouts),
        }
    }

    /// Exports a team's counters at zero. A series that starts at 1 shows no increase, so the first
    /// rollback would raise no alert.
    fn init_team(&self, team: &TeamName) {
        let _ = self.overrides.with(&[team.as_str()]);
        for outcome in RUNS {
            let _ = self.runs.with(&[team.as_str(), outcome]);
        }
        for outcome in ROLLOUTS {
            let _ = self.rollouts.with(&[team.as_str(), outcome]);
            let _ = self.rollout_seconds.with(&[outcome]);
        }
        let _ = self.deliveries.with(&[team.as_str()]);
    }

    /// Exports the counters of new fleets at zero, for the same reason, and drops those of deleted
    /// fleets.
    fn follow_fleets(&self, before: &FleetLabels, now: &FleetLabels) {
        for outcome in RolloutOutcome::ALL {
            for (team, fleet) in before.difference(now) {
                let labels = [team.as_str(), fleet.as_str(), outcome.as_str()];
                self.fleet_rollouts.remove(&labels);
            }
            for (team, fleet) in now.difference(before) {
                let labels = [team.as_str(), fleet.as_str(), outcome.as_str()];
                let _ = self.fleet_rollouts.with(&labels);
            }
        }
    }

    fn record_finished(&self, finished_record: &FinishedRecord) {
        match finished_record {
            FinishedRecord::Run(record) => self.run(record),
            FinishedRecord::Rollout(record) => self.rollout(record),
            FinishedRecord::Change(..) => {}
        }
    }

    fn run(&self, RunRecord { run, .. }: &RunRecord) {
        let RunPhase::Ended(ending) = run.phase() else {
            return;
        };
        let outcome = ending_name(ending);
        // A run whose pipeline file is invalid is listed under its repository, which usually has the
        // pipeline's name.
        let pipeline = run.pipeline.as_ref().map(|pipeline| pipeline.name.as_str());
        let pipeline = pipeline.or_else(|| run.repository.as_ref().map(|name| name.as_str()));
        if let Some(pipeline) = pipeline.filter(|_| PIPELINE_OUTCOMES.contains(&outcome)) {
            self.pipeline_runs
                .with(&[run.team.as_str(), pipeline, outcome])
                .inc();
        }
        self.runs.with(&[run.team.as_str(), outcome]).inc();
        if ending == EndStatus::Succeeded
            && !run.rollouts.is_empty()
            && let Some(at) = run.ended_at
        {
            let took = at.since(run.started_at);
            self.deliveries.with(&[run.team.as_str()]).observe(took);
        }
    }

    fn rollout(&self, RolloutRecord { rollout, .. }: &RolloutRecord) {
        let Some(outcome) = RolloutOutcome::of(rollout) else {
            return;
        };
        let labels = [
            rollout.team.as_str(),
            rollout.fleet.as_str(),
            outcome.as_str(),
        ];
        // A repair succeeds, but deploys no change.
        if outcome != RolloutOutcome::Deployed || !rollout.is_repeat() {
            self.fleet_rollouts.with(&labels).inc();
        }
        let outcome = match outcome {
            RolloutOutcome::Deployed => "succeeded",
            RolloutOutcome::RolledBack | RolloutOutcome::Reverted => "rolled_back",
            RolloutOutcome::Failed => "failed",
        };
        self.rollouts.with(&[rollout.team.as_str(), outcome]).inc();
        if matches!(rollout.policy, PolicyUse::Overridden(_)) {
            self.overrides.with(&[rollout.team.as_str()]).inc();
        }
        if let Some(at) = rollout.ended_at {
            let took = at.since(rollout.began_at);
            self.rollout_seconds.with(&[outcome]).observe(took);
        }
    }
}

/// Counts until shutdown.
pub fn count_ended_work(
    metrics: &MetricsRegistry,
    farm: LedgerClient,
    tasks: TaskRegistry,
    shutdown: CancellationToken,
) -> impl Future<Output = ()> + Send + 'static {
    let meters = OutcomeMetrics::new(metrics);
    let mut last_counted = farm.handle().view().history.last;
    async move {
        let clock: SharedClock = farm.clock().clone();
        let (mut known_teams, mut known_fleets) = (BTreeSet::new(), BTreeSet::new());
        loop {
            for (team, _) in farm.view().teams().iter() {
                if known_teams.insert(team.clone()) {
                    meters.init_team(team);
                }
            }
            let fleets: FleetLabels = farm
                .view()
                .fleets()
                .iter()
                .map(|(name, fleet)| (fleet.spec.team.clone(), name.clone()))
                .collect();
            meters.follow_fleets(&known_fleets, &fleets);
            known_fleets = fleets;
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = clock.sleep(PAUSE) => {}
            }
            let last = farm.handle().view().history.last;
            if farm.leading().is_none() || last < last_counted {
                last_counted = last;
                continue;
            }
            let (history, meters) = (farm.handle().history(), meters.clone());
            let read = tasks.blocking("count-ended", move || {
                let mut next = last_counted + 1;
                while next <= last {
                    let records = history.read(next, STEP_BYTES)?;
                    if records.is_empty() {
                        break;
                    }
                    next += records.len() as u64;
                    for ended in records
                        .iter()
                        .filter_map(|r| archive::decode_finished(r).ok().flatten())
                    {
                        meters.record_finished(&ended);
                    }
                }
                Ok::<u64, oast_replication::store::state::StateError>(next - 1)
            });
            match read.await {
                Ok(Ok(read)) => last_counted = read,
                Ok(Err(error)) => warn!(%error, "Failed to count finished work."),
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests;
