//! What each release of a fleet consumes and counts, and the state of autoscaling, as metrics.
//!
//! A fleet reports a bounded number of releases, and a release's series are removed with it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use oast_daemon::metrics::{CounterFamily, Metric, MetricsRegistry};
use oast_ledger::autoscale::ScalingOutlook;
use oast_model::fleet::ReleaseFigures;
use oast_model::resource::FleetSpec;

use super::status::{LabelledValues, ObjectGauges};
use crate::leader::LeaderService;
use crate::leader::live_state::LeaderSight;
use crate::ledger_client::LedgerClient;

const GAUGES: [Metric; 6] = [
    Metric::ReleaseInstances,
    Metric::ReleaseMemory,
    Metric::FleetMinInstances,
    Metric::FleetMaxInstances,
    Metric::FleetDemand,
    Metric::FleetDemandKnown,
];

/// Each with the number of its values that make one unit.
const COUNTERS: [(Metric, f64); 6] = [
    (Metric::ReleaseCpu, 1000.0),
    (Metric::ReleaseRestarts, 1.0),
    (Metric::ReleaseOomKills, 1.0),
    (Metric::ReleaseErrorLines, 1.0),
    (Metric::ReleaseRequests, 1.0),
    (Metric::ReleaseRequestErrors, 1.0),
];

type SeriesByMetric = BTreeMap<Metric, LabelledValues>;

/// Counters that repeat totals which a worker keeps.
struct MirroredCounters {
    counters: CounterFamily,
    per_unit: f64,
    shown: Mutex<LabelledValues>,
}

impl MirroredCounters {
    /// A total that has fallen, because another worker took over, is a reset of its counter.
    fn replace(&self, values: LabelledValues) {
        fn borrowed(labels: &[String]) -> Vec<&str> {
            labels.iter().map(String::as_str).collect()
        }
        let mut current_series = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        current_series.retain(|labels, before| {
            let goes_on = values.get(labels).is_some_and(|now| *now >= *before);
            if !goes_on {
                self.counters.remove(&borrowed(labels));
            }
            goes_on
        });
        for (labels, value) in &values {
            let more = value - current_series.get(labels).unwrap_or(&0);
            let counter = self.counters.with(&borrowed(labels));
            counter.add_f64(more as f64 / self.per_unit);
        }
        *current_series = values;
    }
}

/// Returns the function that shows exactly the given series.
fn series_exporter(metrics: &MetricsRegistry) -> impl Fn(SeriesByMetric) + Send + Sync + use<> {
    let gauges = GAUGES.map(|metric| (metric, ObjectGauges::new(metrics, metric)));
    let counters = COUNTERS.map(|(metric, per_unit)| {
        let counters = MirroredCounters {
            counters: metrics.counters(metric),
            per_unit,
            shown: Mutex::default(),
        };
        (metric, counters)
    });
    move |mut series: SeriesByMetric| {
        for (metric, gauges) in &gauges {
            gauges.replace(series.remove(metric).unwrap_or_default());
        }
        for (metric, counters) in &counters {
            counters.replace(series.remove(metric).unwrap_or_default());
        }
    }
}

/// Registers the metrics. Only the leader has series.
pub(super) fn register_gauges(
    metrics: &MetricsRegistry,
    farm: LedgerClient,
    leader: Arc<LeaderService>,
) {
    let export = series_exporter(metrics);
    metrics.on_scrape(move || {
        let view = farm.view();
        let leads = farm.leading().is_some();
        let mut series = SeriesByMetric::new();
        for (name, fleet) in view.fleets().iter().filter(|_| leads) {
            let releases = leader.release_figures(name);
            add_fleet(&mut series, &fleet.spec, &releases, leader.scaling(name));
        }
        export(series);
    });
}

fn add_fleet(
    series: &mut SeriesByMetric,
    fleet: &FleetSpec,
    releases: &[ReleaseFigures],
    outlook: Option<ScalingOutlook>,
) {
    let mut add = |metric: Metric, release: Option<&str>, value: Option<u64>| {
        let labels = [fleet.team.as_str(), fleet.name.as_str()].into_iter();
        let labels = labels.chain(release).map(str::to_owned).collect();
        if let Some(value) = value {
            series.entry(metric).or_default().insert(labels, value);
        }
    };
    for sums in releases {
        let requests = sums.requests;
        for (metric, value) in [
            (Metric::ReleaseInstances, Some(u64::from(sums.instances))),
            (Metric::ReleaseMemory, Some(sums.memory_bytes)),
            (Metric::ReleaseCpu, Some(sums.cpu_ms)),
            (Metric::ReleaseRestarts, Some(sums.restarts)),
            (Metric::ReleaseOomKills, Some(sums.oom_kills)),
            (Metric::ReleaseErrorLines, Some(sums.error_lines)),
            (Metric::ReleaseRequests, requests.map(|one| one.total)),
            (Metric::ReleaseRequestErrors, requests.map(|one| one.errors)),
        ] {
            add(metric, Some(sums.release.as_str()), value);
        }
    }
    if let Some(ScalingOutlook { demand, .. }) = outlook {
        let (least, most) = fleet.size_bounds();
        for (metric, value) in [
            (Metric::FleetMinInstances, Some(least)),
            (Metric::FleetMaxInstances, Some(most)),
            (Metric::FleetDemand, demand),
            (Metric::FleetDemandKnown, Some(u32::from(demand.is_some()))),
        ] {
            add(metric, None, value.map(u64::from));
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_model::resource::{self, Resource};

    use super::*;
    use crate::api::tests::FLEET;

    #[test]
    fn a_release_is_exported_until_its_worker_forgets_it() {
        let parsed = resource::parse_resources("farm.yaml", FLEET).value;
        let Some(Resource::Fleet(fleet)) = parsed.and_then(|mut all| all.pop()) else {
            panic!("no fleet");
        };
        let metrics = MetricsRegistry::new();
        let export = series_exporter(&metrics);
        let cpu_series = |release: &str, cpu_ms: u64| -> Vec<String> {
            let sums = ReleaseFigures {
                release: release.to_owned(),
                cpu_ms,
                ..ReleaseFigures::default()
            };
            let mut series = SeriesByMetric::new();
            add_fleet(
                &mut series,
                &fleet,
                &[sums],
                Some(ScalingOutlook::default()),
            );
            export(series);
            let text = metrics.render();
            let lines = text.lines();
            let found = lines.filter(|line| line.starts_with("oast_release_cpu_seconds_total{"));
            let found = found.filter_map(|line| line.split_once("release="));
            found.map(|(_, rest)| rest.to_owned()).collect()
        };
        for (release, cpu_ms, seconds) in [
            ("web:1", 1_500, "1.5"),
            ("web:1", 4_000, "4"),
            ("web:1", 250, "0.25"),
            ("web:1+2", 0, "0"),
        ] {
            let expected = format!("\"{release}\",team=\"payments\"}} {seconds}");
            assert_eq!(cpu_series(release, cpu_ms), [expected]);
        }
        let text = metrics.render();
        assert!(text.contains("oast_fleet_demand_known{"), "{text}");
        assert!(!text.contains("oast_fleet_demand_instances{"), "{text}");
    }
}
