//! The status of each fleet, rollout and pipeline as metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_daemon::metrics::{GaugeFamily, Metric, MetricsRegistry};
use oast_ledger::status::{PipelineStatus, StatusSummary};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::ended::PIPELINE_OUTCOMES;
use crate::archive::ArchiveHandle;
use crate::leader::LeaderService;
use crate::leader::live_status::StatusReader;
use crate::ledger_client::LedgerClient;

/// How often the status of pipelines is read. It needs the history, which a scrape must not wait for.
const PIPELINE_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) type LabelledValues = BTreeMap<Vec<String>, u64>;

/// Gauges whose series are removed with their objects, so that each object has one.
pub(crate) struct ObjectGauges {
    gauges: GaugeFamily,
    shown: Mutex<LabelledValues>,
}

impl ObjectGauges {
    pub(crate) fn new(metrics: &MetricsRegistry, metric: Metric) -> ObjectGauges {
        ObjectGauges {
            gauges: metrics.gauges(metric),
            shown: Mutex::default(),
        }
    }

    pub(crate) fn replace(&self, values: LabelledValues) {
        fn borrowed(labels: &[String]) -> Vec<&str> {
            labels.iter().map(String::as_str).collect()
        }
        let mut current_series = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        for labels in current_series
            .keys()
            .filter(|labels| !values.contains_key(*labels))
        {
            self.gauges.remove(&borrowed(labels));
        }
        for (labels, value) in &values {
            if current_series.get(labels) != Some(value) {
                self.gauges.with(&borrowed(labels)).set(*value);
            }
        }
        *current_series = values;
    }
}

fn status_series(team: &str, name: &str, status: &StatusSummary) -> (Vec<String>, u64) {
    let labels = [team, name, status.state, status.level.as_str()];
    (labels.map(str::to_owned).to_vec(), 1)
}

/// Registers the gauges of fleets and rollouts.
pub(super) fn register_gauges(
    metrics: &MetricsRegistry,
    farm: LedgerClient,
    leader: Arc<LeaderService>,
) {
    let gauges = [
        Metric::FleetStatus,
        Metric::RolloutStatus,
        Metric::FleetServing,
        Metric::FleetDesired,
        Metric::FleetSettingsRevision,
        Metric::FleetOutdatedSecrets,
    ];
    let gauges = gauges.map(|metric| ObjectGauges::new(metrics, metric));
    metrics.on_scrape(move || {
        let view = farm.view();
        let reader = StatusReader {
            ledger: &view,
            live_state: &*leader,
            now: farm.clock().wall(),
        };
        let values = farm.leading().map(|_| fleet_series(reader));
        for (gauges, values) in gauges.iter().zip(values.unwrap_or_default()) {
            gauges.replace(values);
        }
    });
}

/// The series of the gauges in [`register_gauges`], in their order.
fn fleet_series(reader: StatusReader<'_>) -> [LabelledValues; 6] {
    let [
        mut fleets,
        mut rollouts,
        mut serving,
        mut desired,
        mut revisions,
        mut outdated,
    ] = <[LabelledValues; 6]>::default();
    for (name, fleet) in reader.ledger.fleets().iter() {
        let status = reader.fleet(fleet, reader.live_state.observation(name).as_ref());
        let (team, name) = (fleet.spec.team.as_str(), name.as_str());
        fleets.extend([status_series(team, name, &status.summary)]);
        let active = status.rollout.as_ref().filter(|_| fleet.active.is_some());
        rollouts.extend(active.map(|rollout| status_series(team, name, rollout)));
        let labels = vec![team.to_owned(), name.to_owned()];
        if status.instances.is_some() {
            serving.insert(labels.clone(), u64::from(status.serving()));
        }
        // After a restore, the settings of its instances are unknown.
        if fleet.restore.is_none() {
            revisions.insert(labels.clone(), fleet.releases.good.0);
            outdated.insert(
                labels.clone(),
                reader.ledger.outdated_secrets(fleet).len() as u64,
            );
        }
        desired.insert(labels, u64::from(fleet.total()));
    }
    [fleets, rollouts, serving, desired, revisions, outdated]
}

/// Exports the status of each pipeline's default branch while this member leads, until shutdown.
pub fn export_pipelines(
    metrics: &MetricsRegistry,
    farm: LedgerClient,
    leader: Arc<LeaderService>,
    archive: ArchiveHandle,
    shutdown: CancellationToken,
) -> impl Future<Output = ()> + Send + 'static {
    let gauges = ObjectGauges::new(metrics, Metric::PipelineStatus);
    let runs = metrics.counters(Metric::PipelineRuns);
    async move {
        let mut seen_pipelines = BTreeSet::new();
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = farm.clock().sleep(PIPELINE_INTERVAL) => {}
            }
            if farm.leading().is_none() {
                gauges.replace(LabelledValues::new());
                continue;
            }
            let (view, now) = (farm.view(), farm.clock().wall());
            let leader = leader.clone();
            let reading = archive.read("pipeline-status", move |archive| {
                let reader = StatusReader {
                    ledger: &view,
                    live_state: &*leader,
                    now,
                };
                archive.pipelines(&view, |_| true, |run| reader.run(run))
            });
            let pipelines = match reading.await {
                Ok(pipelines) => pipelines,
                Err(error) => {
                    warn!(%error, "Failed to read the status of pipelines.");
                    continue;
                }
            };
            for PipelineStatus { team, name, .. } in &pipelines {
                // A series that starts at 1 shows no increase.
                if seen_pipelines.insert((team.clone(), name.clone())) {
                    for outcome in PIPELINE_OUTCOMES {
                        let _ = runs.with(&[team.as_str(), name, outcome]);
                    }
                }
            }
            gauges.replace(default_branch_series(&pipelines));
        }
    }
}

fn default_branch_series(pipelines: &[PipelineStatus]) -> LabelledValues {
    let series = |pipeline: &PipelineStatus| {
        let branch = pipeline
            .branches
            .first()
            .filter(|branch| branch.is_default)?;
        Some(status_series(
            pipeline.team.as_str(),
            &pipeline.name,
            &branch.summary,
        ))
    };
    pipelines.iter().filter_map(series).collect()
}

#[cfg(test)]
mod tests {
    use oast_ledger::status::StatusLevel;

    use super::*;

    #[test]
    fn an_object_has_one_series_however_often_its_state_changes() {
        let metrics = MetricsRegistry::new();
        let gauges = ObjectGauges::new(&metrics, Metric::FleetStatus);
        let status = StatusSummary {
            state: "revoked",
            level: StatusLevel::Critical,
            reason: String::new(),
        };
        for number in 0..=oast_daemon::metrics::MAX_SERIES {
            gauges.replace([status_series("pay", &format!("web-{number}"), &status)].into());
        }
        let text = metrics.render();
        let series: Vec<&str> = text
            .lines()
            .filter(|line| line.starts_with("oast_"))
            .collect();
        assert_eq!(
            series,
            [
                "oast_fleet_status{fleet=\"web-1000\",level=\"critical\",state=\"revoked\",team=\"pay\"} 1"
            ]
        );
    }
}
