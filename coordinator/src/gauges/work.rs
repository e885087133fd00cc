//! Metrics for current work: queues, active runs and rollouts, and fleet state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_daemon::metrics::{Gauge, GaugeFamily, Metric, MetricsRegistry};
use oast_ledger::state::{Ledger, UsageState};
use oast_ledger::status::{self, InstanceCondition};
use oast_model::fleet::ObservedFleet;
use oast_model::names::FleetName;
use oast_model::priority::PriorityBand;
use oast_model::task::TaskPhase;
use oast_model::time::Timestamp;

use crate::leader::LeaderService;
use crate::leader::live_state::LeaderSight;
use crate::ledger_client::LedgerClient;

/// Labelled gauges. Series that are no longer reported are set to 0.
struct GaugeSeries {
    gauges: GaugeFamily,
    shown: Mutex<BTreeMap<Vec<String>, Gauge>>,
}

impl GaugeSeries {
    fn new(metrics: &MetricsRegistry, metric: Metric) -> GaugeSeries {
        GaugeSeries {
            gauges: metrics.gauges(metric),
            shown: Mutex::default(),
        }
    }

    fn set_all<const N: usize>(&self, values: &BTreeMap<[&str; N], f64>) {
        let mut current_series = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        for gauge in current_series.values() {
            gauge.set(0);
        }
        for (labels, value) in values {
            let names = labels.iter().map(|label| (*label).to_owned()).collect();
            let gauge = current_series
                .entry(names)
                .or_insert_with(|| self.gauges.with(labels));
            gauge.set_f64(*value);
        }
    }
}

/// Registers the metrics. Each scrape reads the active rollouts, the fleets, the versions and the
/// queue heads. Only a farm with a gallery also reads the kind of each task.
pub(super) fn register_gauges(
    metrics: &MetricsRegistry,
    farm: LedgerClient,
    leader: Arc<LeaderService>,
) {
    let workers = metrics.gauges(Metric::Workers).with(&["connected"]);
    let open = metrics.gauge(Metric::RunsOpen);
    let oldest = metrics.gauge(Metric::RunsOldest);
    let queue = GaugeSeries::new(metrics, Metric::QueueDepth);
    let waits = GaugeSeries::new(metrics, Metric::QueueOldestWait);
    let rollouts = GaugeSeries::new(metrics, Metric::RolloutsOpen);
    let instances = GaugeSeries::new(metrics, Metric::FleetInstances);
    let agents = GaugeSeries::new(metrics, Metric::FleetLogAgents);
    let ages = GaugeSeries::new(metrics, Metric::FleetImageAge);
    let failing = GaugeSeries::new(metrics, Metric::RepositoriesFailing);
    let versions = GaugeSeries::new(metrics, Metric::ImageVersions);
    let scans = GaugeSeries::new(metrics, Metric::ImageScans);
    let removals = GaugeSeries::new(metrics, Metric::GalleryRemovals);
    let shared = GaugeSeries::new(metrics, Metric::SharedImageFleets);
    metrics.on_scrape(move || {
        workers.set(leader.connected() as u64);
        let view = farm.view();
        let now = farm.clock().wall();
        let leads = farm.leading().is_some();
        let empty = Ledger::default();
        let ledger: &Ledger = if leads { &view } else { &empty };
        open.set(ledger.runs().len() as u64);
        let age = oldest_run_start(ledger).map(|start| now.since(start));
        oldest.set_f64(age.unwrap_or_default().as_secs_f64());
        let lanes = queue_stats_by_band(ledger, now);
        queue.set_all(&lanes.iter().map(|(band, (n, _))| ([*band], *n)).collect());
        let seconds = |wait: &Duration| wait.as_secs_f64();
        waits.set_all(&lanes.iter().map(|(b, (_, w))| ([*b], seconds(w))).collect());
        failing.set_all(&failing_repositories(ledger));
        versions.set_all(&image_versions(ledger));
        scans.set_all(&image_scans(ledger));
        removals.set_all(&gallery_removals(ledger));
        shared.set_all(&shared_image_fleets(ledger));
        rollouts.set_all(&count_rollouts_by_phase(ledger));
        instances.set_all(&count_instances_by_state(ledger, |fleet| {
            leader.observation(fleet)
        }));
        agents.set_all(&log_agents(ledger, &leader));
        ages.set_all(&image_ages(ledger, now));
    });
}

/// When the oldest open run began. A fork's run begins with its permission, because the wait for that
/// says nothing about the farm.
pub(crate) fn oldest_run_start(ledger: &Ledger) -> Option<Timestamp> {
    let runs = || ledger.runs().iter().map(|(_, run)| run);
    let first = runs().find(|run| !run.origin.is_fork());
    let forks = runs().take_while(|run| run.origin.is_fork());
    let permitted = forks.filter_map(|run| ledger.tasks().get(run.tasks.first()?));
    let starts = permitted.map(|task| task.created_at);
    starts.chain(first.map(|run| run.started_at)).min()
}

/// The number of waiting tasks in each band, and how long the first has waited. There are few lanes
/// even when there are many tasks.
fn queue_stats_by_band(ledger: &Ledger, now: Timestamp) -> BTreeMap<&'static str, (f64, Duration)> {
    let index = ledger.index();
    let waited = |task| match ledger.tasks().get(&task)?.phase {
        TaskPhase::Ready { not_before } => Some(now.since(not_before)),
        _ => None,
    };
    let of = |band: PriorityBand| {
        let mut tasks = 0.0;
        let mut longest = Duration::ZERO;
        for (_, turns) in index.lanes(band) {
            tasks += count_to_f64(turns.len());
            let first = turns.get_min().and_then(|turn| waited(turn.task));
            longest = longest.max(first.unwrap_or_default());
        }
        (band.as_str(), (tasks, longest))
    };
    PriorityBand::ALL.into_iter().map(of).collect()
}

/// Counts each team's repositories whose last poll had a problem.
fn failing_repositories(ledger: &Ledger) -> BTreeMap<[&str; 1], f64> {
    let mut counts: BTreeMap<[&str; 1], f64> = BTreeMap::new();
    for (_, record) in ledger.repositories().iter() {
        let count = counts.entry([record.spec.team.as_str()]).or_default();
        *count += f64::from(u8::from(record.poll_error.is_some()));
    }
    counts
}

fn image_versions(ledger: &Ledger) -> BTreeMap<[&str; 1], f64> {
    let mut counts: BTreeMap<[&str; 1], f64> = BTreeMap::new();
    for (_, version) in ledger.versions().iter() {
        *counts.entry([version.team.as_str()]).or_default() += 1.0;
    }
    counts
}

/// Counts the fleets that use each shared image, by the worst state of the versions that they use.
fn shared_image_fleets(ledger: &Ledger) -> BTreeMap<[&str; 2], f64> {
    let mut counts: BTreeMap<[&str; 2], f64> = BTreeMap::new();
    let images = ledger.images().iter();
    for (name, image) in images.filter(|(_, image)| !image.audience.is_empty()) {
        counts.extend(UsageState::ALL.map(|state| ([name.as_str(), state.as_str()], 0.0)));
        for (_, fleet) in ledger.fleets().iter() {
            let good = fleet.known_good().into_iter();
            let states = good.flat_map(|good| ledger.image_usage(image, fleet, good).into_values());
            if let Some(worst) = states.max() {
                *counts.entry([name.as_str(), worst.as_str()]).or_default() += 1.0;
            }
        }
    }
    counts
}

/// Counts each team's scanned versions that are in use, by their latest result.
fn image_scans(ledger: &Ledger) -> BTreeMap<[&str; 2], f64> {
    let mut counts: BTreeMap<[&str; 2], f64> = BTreeMap::new();
    for version in ledger.versions_in_use() {
        if let Some(status) = version.scan_status() {
            let labels = [version.team.as_str(), status.as_str()];
            *counts.entry(labels).or_default() += 1.0;
        }
    }
    counts
}

/// Counts each team's deleted versions that are still in a gallery.
fn gallery_removals(ledger: &Ledger) -> BTreeMap<[&str; 2], f64> {
    let mut counts: BTreeMap<[&str; 2], f64> = BTreeMap::new();
    if !ledger.farm().has_gallery {
        return counts;
    }
    for pending in ledger.pending_removals() {
        let state = pending.error().map_or("pending", |_| "failing");
        *counts
            .entry([pending.task.team.as_str(), state])
            .or_default() += 1.0;
    }
    counts
}

fn count_rollouts_by_phase(ledger: &Ledger) -> BTreeMap<[&'static str; 1], f64> {
    let mut phases = BTreeMap::new();
    for (_, rollout) in ledger.rollouts().iter() {
        let phase = status::rollout_phase_name(status::shown_phase(rollout));
        *phases.entry([phase]).or_default() += 1.0;
    }
    phases
}

/// Counts each team's instances by state. Unobserved instances do not count as healthy.
fn count_instances_by_state(
    ledger: &Ledger,
    observation: impl Fn(&FleetName) -> Option<ObservedFleet>,
) -> BTreeMap<[&str; 2], f64> {
    let mut states: BTreeMap<[&str; 2], f64> = BTreeMap::new();
    for (name, fleet) in ledger.fleets().iter() {
        let team = fleet.spec.team.as_str();
        // The time has no effect on the counts.
        let seen = observation(name);
        match status::of_fleet(ledger, fleet, seen.as_ref(), None, Timestamp::EPOCH).instances {
            Some(counts) => {
                for (condition, count) in counts {
                    let state = match condition {
                        InstanceCondition::Serving => "available",
                        // A fleet has no instances before its first rollout.
                        InstanceCondition::Missing if fleet.good.is_none() => continue,
                        other => other.as_str(),
                    };
                    *states.entry([team, state]).or_default() += f64::from(count);
                }
            }
            None if fleet.total() > 0 => {
                *states.entry([team, "unknown"]).or_default() += f64::from(fleet.total());
            }
            None => {}
        }
    }
    states
}

/// Counts each team's log agents by state.
fn log_agents<'l>(ledger: &'l Ledger, leader: &LeaderService) -> BTreeMap<[&'l str; 2], f64> {
    let mut counts: BTreeMap<[&str; 2], f64> = BTreeMap::new();
    for (name, fleet) in ledger.fleets().iter() {
        let Some(observation) = fleet
            .spec
            .log_options()
            .and_then(|_| leader.observation(name))
        else {
            continue;
        };
        for agent in observation
            .instances
            .iter()
            .filter_map(|one| one.logs.agent.as_ref())
        {
            *counts
                .entry([fleet.spec.team.as_str(), agent.as_str()])
                .or_default() += 1.0;
        }
    }
    counts
}

/// The age of the oldest version that a team's fleets should run.
fn image_ages(ledger: &Ledger, now: Timestamp) -> BTreeMap<[&str; 1], f64> {
    let mut ages: BTreeMap<[&str; 1], f64> = BTreeMap::new();
    for (_, fleet) in ledger.fleets().iter() {
        let target = fleet.target.as_ref();
        let version = target.and_then(|target| ledger.versions().get(&target.version));
        let Some(version) = version else { continue };
        let age = now.since(version.published_at).as_secs_f64();
        let oldest = ages.entry([fleet.spec.team.as_str()]).or_default();
        *oldest = oldest.max(age);
    }
    ages
}

#[expect(
    clippy::cast_precision_loss,
    reason = "far fewer than 2^53 tasks fit into a ledger"
)]
fn count_to_f64(tasks: usize) -> f64 {
    tasks as f64
}

#[cfg(test)]
mod tests {
    use oast_ledger::state::{Command, CommandRequest};
    use oast_model::principal::Principal;
    use oast_model::resource;

    use super::*;
    use crate::api::tests::{FLEET, TEAM};

    #[test]
    fn unobserved_instances_are_counted_as_unknown() {
        let mut ledger = Ledger::new();
        let init = Command::InitFarm {
            name: "test".into(),
            admin: "a".into(),
            worker: "w".into(),
        };
        let declared = [TEAM, FLEET].map(|text| resource::parse_resources("farm.yaml", text).value);
        let declared = declared.into_iter().flatten().flatten();
        let apply = |resource| Command::ApplyResource {
            resource: Box::new(resource),
            expected: None,
        };
        for command in std::iter::once(init).chain(declared.map(apply)) {
            let request = CommandRequest {
                principal: Principal::farm(),
                request_id: None,
                command,
            };
            let applied = ledger.apply(Timestamp::from_millis(1), request);
            applied.result.expect("the farm may");
        }
        let silent = ObservedFleet {
            error: Some("connection refused".into()),
            ..ObservedFleet::default()
        };
        for seen in [None, Some(silent)] {
            let states = count_instances_by_state(&ledger, |_| seen.clone());
            assert_eq!(states, BTreeMap::from([(["payments", "unknown"], 3.0)]));
        }
        let empty = count_instances_by_state(&ledger, |_| Some(ObservedFleet::default()));
        assert!(empty.is_empty());
    }

    #[test]
    fn a_series_that_disappears_is_reported_as_zero() {
        let metrics = MetricsRegistry::new();
        let series = GaugeSeries::new(&metrics, Metric::RolloutsOpen);
        series.set_all(&BTreeMap::from([(["canary"], 2.0), (["paused"], 1.0)]));
        series.set_all(&BTreeMap::from([(["canary"], 1.0)]));
        let text = metrics.render();
        assert!(
            text.contains("oast_rollouts_open{phase=\"canary\"} 1\n"),
            "{text}"
        );
        assert!(
            text.contains("oast_rollouts_open{phase=\"paused\"} 0\n"),
            "{text}"
        );
    }
}
