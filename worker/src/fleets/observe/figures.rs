//! Samples a watched fleet once a second: its load, the sums of its releases, and the evidence for
//! built-in `compare` gates. The state outlives the watches, which restart with every batch and resize.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use oast_daemon::clock::SharedClock;
use oast_model::fleet::{
    CpuLoad, FigureHistory, FigureIncreases, FleetLoad, FleetWatch, GateMeasurement, GateOutcome,
    GateProbe, GateReading, InstanceView, ObservedFleet, QueriedLoad, ReleaseFigures,
};
use oast_model::gates::{CanaryEvidence, judge_canary};
use oast_model::ids::RolloutId;
use oast_model::pipeline::RolloutGate;
use oast_model::resource::{FleetSpec, ScalePolicy, ScaleQuery};

use super::earlier::{earlier_instances, failure_of};
use super::measure::{GateHistory, GateResult};
use crate::fleets::fleet::named_instances;
use crate::fleets::probe::{InstanceSelection, MetricSample, PrometheusServer, QueryLanguage};
use crate::fleets::provider::FleetObservation;

/// The time between two samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two queries of `scale.prometheus`.
const QUERY_INTERVAL: Duration = Duration::from_secs(10);

/// The measurements of one fleet. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct FleetSampler {
    state: Arc<Mutex<SamplerState>>,
}

#[derive(Debug, Default)]
struct SamplerState {
    history: FigureHistory,
    /// The batch that `trials` belong to.
    batch: Option<(RolloutId, u32)>,
    /// By the index of their gate.
    trials: BTreeMap<u16, CanaryTrial>,
    /// The same for the instances of all earlier batches, and their first failure.
    earlier: BTreeMap<u16, CanaryEvidence>,
    earlier_failure: Option<GateReading>,
    /// What observations carry until `next_refresh`.
    published: (Option<CpuLoad>, Vec<ReleaseFigures>),
    next_refresh: Duration,
    /// The instances that the query asks about; `None` before the first sample.
    warm: Option<InstanceSelection>,
    queried: Option<(ScaleQuery, QueriedLoad)>,
    next_query: Duration,
    /// The state of the other measured gates, and their batch.
    gates: Option<((RolloutId, u32), GateHistory)>,
}

#[derive(Debug, Default)]
struct CanaryTrial {
    evidence: CanaryEvidence,
    result: Option<GateMeasurement>,
}

/// Whether a watch has anything to sample.
pub(super) fn is_needed(watch: &FleetWatch) -> bool {
    let mut gates = watch.probe.iter().flat_map(|probe| &probe.gates);
    !watch.daemons.is_empty()
        || watch.fleet.scale.is_some()
        || gates.any(|gate| matches!(gate, RolloutGate::Compare(gate) if gate.is_built_in))
}

/// Adds what the provider's load balancer has counted to the figures of each instance.
pub(super) fn add_balanced_requests(
    fleet: &FleetSpec,
    observation: &FleetObservation,
    view: &mut ObservedFleet,
) {
    for (name, instance) in named_instances(fleet, observation) {
        if instance.requests.is_some()
            && let Ok(place) = view.instances.binary_search_by(|one| one.name.cmp(&name))
            && let Some(report) = &mut view.instances[place].guest
            && let Some(figures) = &mut report.figures
        {
            figures.balanced.clone_from(&instance.requests);
        }
    }
}

impl FleetSampler {
    /// Takes a sample. Results that only differ in their numbers are renewed once per `pause`.
    /// Returns whether [`FleetSampler::add_to`] now adds something else.
    pub(super) fn sample(
        &self,
        now: Duration,
        pause: Duration,
        watch: &FleetWatch,
        view: &ObservedFleet,
    ) -> bool {
        let mut state = self.state();
        let scale = watch.fleet.scale.as_deref();
        let increases = state.history.record(now, view, scale);
        let is_due = now >= state.next_refresh;
        state.judge(now, is_due, watch.probe.as_ref(), (view, &increases));
        if let Some(scale) = scale.filter(|scale| scale.prometheus.is_some()) {
            state.warm = Some(warm_instances(&watch.fleet, scale, view, &state.history));
        }
        if !is_due {
            return false;
        }
        state.next_refresh = now + pause;
        let scale = scale.filter(|scale| scale.cpu.is_some());
        let cpu = scale.and_then(|scale| state.history.cpu_load(scale));
        let published = (cpu, state.history.releases());
        let is_changed = state.published != published;
        state.published = published;
        is_changed
    }

    /// Adds the load and the releases' sums to an observation.
    pub(super) fn add_to(&self, watch: &FleetWatch, view: &mut ObservedFleet) {
        if !is_needed(watch) {
            return;
        }
        let state = self.state();
        let scale = watch.fleet.scale.as_ref();
        let query = scale.and_then(|scale| scale.prometheus.as_ref());
        let queried = state.queried.as_ref();
        let queried = queried.filter(|(asked, _)| Some(asked) == query);
        view.load = FleetLoad {
            cpu: state.published.0,
            query: queried.map(|(_, result)| result.clone()),
        };
        view.releases.clone_from(&state.published.1);
    }

    /// The latest readings of the batch's built-in `compare` gates.
    pub(super) fn readings(&self, probe: &GateProbe) -> Vec<GateReading> {
        let state = self.state();
        if state.batch != Some((probe.rollout, probe.batch)) || probe.gates.is_empty() {
            return Vec::new();
        }
        let reading =
            |(gate, trial): (&u16, &CanaryTrial)| Some(trial.result.clone()?.into_reading(*gate));
        state.trials.iter().filter_map(reading).collect()
    }

    /// Keeps what the gates have measured if a new watch is about the same batch.
    pub(super) fn follow_probe(&self, probe: Option<&GateProbe>, now: Duration) {
        let batch = probe
            .filter(|probe| !probe.gates.is_empty())
            .map(|probe| (probe.rollout, probe.batch));
        let gates = &mut self.state().gates;
        if gates.as_ref().map(|(batch, _)| *batch) != batch {
            *gates = batch.map(|batch| (batch, GateHistory::new(now)));
        }
    }

    /// Drops what a panic may have left half changed.
    pub(super) fn forget_gates(&self) {
        self.state().gates = None;
    }

    /// Turns the answer of a query or webhook into a reading.
    pub(super) fn evaluate(
        &self,
        probe: &GateProbe,
        place: u16,
        answer: GateResult,
        now: Duration,
    ) -> GateReading {
        let (batch, gates) = ((probe.rollout, probe.batch), &mut self.state().gates);
        gates.take_if(|(other, _)| *other != batch);
        let (_, history) = gates.get_or_insert_with(|| (batch, GateHistory::new(now)));
        history.evaluate(place, &probe.gates[usize::from(place)], answer, now)
    }

    /// The built-in `compare` gate that the earlier batches fail.
    pub(super) fn earlier_failure(&self, probe: &GateProbe) -> Option<GateReading> {
        let state = self.state();
        state
            .earlier_failure
            .clone()
            .filter(|_| state.batch == Some((probe.rollout, probe.batch)))
    }

    /// Yields after each answer to `scale.prometheus`. Ends at once if the fleet has no such query.
    pub(super) fn queries(
        &self,
        fleet: &FleetSpec,
        default_server: Option<&PrometheusServer>,
        clock: SharedClock,
    ) -> BoxStream<'static, ()> {
        let scale = fleet.scale.as_deref();
        let scale_query = scale.and_then(|scale| Some((scale.prometheus.clone()?, scale.window)));
        let Some((query, window)) = scale_query else {
            return stream::empty().boxed();
        };
        let server = PrometheusServer::select(query.url.as_deref(), default_server);
        let interval = window.duration().min(QUERY_INTERVAL);
        let next = move |sampler: FleetSampler| {
            let (query, server, clock) = (query.clone(), server.clone(), clock.clone());
            async move {
                let due = sampler.state().next_query;
                clock.sleep_until(due).await;
                let warm = sampler.state().warm.clone();
                let (result, pause) = match warm {
                    Some(warm) => (Some(query_load(server, &query, &warm).await), interval),
                    None => (None, SAMPLE_INTERVAL),
                };
                sampler.record_answer(
                    result.map(|result| (query, result)),
                    clock.monotonic() + pause,
                );
                Some(((), sampler))
            }
        };
        stream::unfold(self.clone(), next).boxed()
    }

    fn record_answer(&self, answer: Option<(ScaleQuery, QueriedLoad)>, next_query: Duration) {
        let mut state = self.state();
        (state.queried, state.next_query) = (answer, next_query);
    }

    fn state(&self) -> MutexGuard<'_, SamplerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SamplerState {
    fn judge(
        &mut self,
        now: Duration,
        is_due: bool,
        probe: Option<&GateProbe>,
        sample: (&ObservedFleet, &FigureIncreases),
    ) {
        // A failed batch has no gates, so a resumed one starts afresh.
        let probe = probe.filter(|probe| !probe.gates.is_empty());
        let batch = probe.map(|probe| (probe.rollout, probe.batch));
        if std::mem::replace(&mut self.batch, batch) != batch {
            self.trials.clear();
            self.earlier.clear();
            self.earlier_failure = None;
        }
        let Some(probe) = probe else { return };
        for (gate, place) in probe.gates.iter().zip(0_u16..) {
            let gate = match gate {
                RolloutGate::Compare(gate) if gate.is_built_in => gate,
                _ => continue,
            };
            let trial = self.trials.entry(place).or_default();
            let before = trial.result.as_ref().map(|result| result.outcome);
            if before == Some(GateOutcome::Shut) {
                continue;
            }
            let is_old = |view: &InstanceView| !probe.is_new(view);
            (trial.evidence).add(gate, now, sample, &probe.instances, is_old);
            let earlier = earlier_instances(probe, sample.0);
            if self.earlier_failure.is_none() && !earlier.is_empty() {
                let evidence = self
                    .earlier
                    .entry(place)
                    .or_insert_with(CanaryEvidence::after_passing);
                evidence.add(gate, now, sample, &earlier, is_old);
                self.earlier_failure =
                    failure_of(judge_canary(gate, evidence).into_reading(place), &earlier);
            }
            let result = judge_canary(gate, &trial.evidence);
            if is_due || before != Some(result.outcome) {
                trial.result = Some(result);
            }
        }
    }
}

/// The serving instances, except those that are known to have just started.
fn warm_instances(
    fleet: &FleetSpec,
    scale: &ScalePolicy,
    view: &ObservedFleet,
    history: &FigureHistory,
) -> InstanceSelection {
    let is_warm =
        |view: &&InstanceView| view.available() && !history.is_warming_up(&view.name, scale);
    InstanceSelection::of(fleet, view.instances.iter().filter(is_warm))
}

async fn query_load(
    server: Option<PrometheusServer>,
    query: &ScaleQuery,
    warm: &InstanceSelection,
) -> QueriedLoad {
    let unknown = |why: &str| QueriedLoad::Unknown(why.to_owned());
    let Some(server) = server else {
        return unknown(
            "no metrics server: set `scale.prometheus.url`, or the worker's `prometheus`",
        );
    };
    let Some(text) = warm.expand(&query.query, QueryLanguage::PromQl) else {
        return unknown("the query refers to instances, but none has warmed up yet");
    };
    match server.query(&text).await {
        MetricSample::Value(value) => {
            // Six digits after the point keep the fleet's history readable.
            let text = ((value * 1e6).round() / 1e6).to_string();
            let parsed = text.parse().map(QueriedLoad::Value);
            parsed.unwrap_or_else(|_| unknown(&format!("the query returned {value}")))
        }
        MetricSample::Empty => unknown("the query returned no value"),
        MetricSample::Nothing(why) => QueriedLoad::Unknown(why),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use oast_model::fleet::{GuestReport, InstanceFigures, SettingsRevision};
    use oast_model::ids::Seq;
    use oast_model::pipeline::CompareGate;
    use serde_json::json;

    use super::*;

    fn watch() -> FleetWatch {
        let mut fleet = crate::fleets::fleet::tests::fleet("127.0.0.1:1".parse().unwrap(), 80);
        let scale = json!({
            "cpu": 50, "prometheus": { "query": "sum(q{n=~'$instanceNames'})", "per_instance": "5" },
            "scale_in_after": "10m", "warmup": "10s", "window": "5s",
        });
        fleet.scale = serde_json::from_value(scale).unwrap();
        let mut watch: FleetWatch = serde_json::from_value(json!({ "fleet": fleet })).unwrap();
        watch.probe = Some(GateProbe {
            soak: None,
            rollout: RolloutId(Seq::from_u64(9)),
            batch: 0,
            instances: vec!["web-0".parse().unwrap()],
            gates: vec![RolloutGate::Compare(CompareGate {
                is_built_in: true,
                ..CompareGate::default()
            })],
            version: Some("web:1".parse().unwrap()),
            revision: SettingsRevision(2),
            updated: Vec::new(),
            earlier: Vec::new(),
        });
        watch
    }

    /// One version in two revisions. The canary has just started, and logs errors until `end`.
    fn view(second: u64, end: u64) -> ObservedFleet {
        let instance = |(number, revision, age, lines): (u8, u64, u64, u64)| {
            let view = json!({
                "name": format!("web-{number}"), "version": { "image": "web", "number": 1 },
                "state": "running", "healthy": true, "in_rotation": true, "replaced": 0, "note": "",
            });
            let figures = InstanceFigures {
                uptime_ms: (age + second) * 1_000,
                cpu_ms: second * 400,
                millicores: 1_000,
                error_lines: lines,
                ..InstanceFigures::default()
            };
            InstanceView {
                guest: Some(GuestReport {
                    revision: Some(revision),
                    figures: Some(figures),
                    ..GuestReport::default()
                }),
                ..serde_json::from_value(view).unwrap()
            }
        };
        let instances = [(0, 2, 1, second.min(end)), (1, 1, 900, 0)];
        ObservedFleet {
            instances: instances.map(instance).into(),
            ..ObservedFleet::default()
        }
    }

    #[test]
    fn a_release_that_differs_only_in_settings_is_compared_and_its_failure_stands() {
        let (mut watch, sampler) = (watch(), FleetSampler::default());
        let sample = |watch: &FleetWatch, second: u64| {
            let now = Duration::from_secs(second);
            sampler.sample(now, SAMPLE_INTERVAL, watch, &view(second, 30));
            sampler.readings(watch.probe.as_ref().unwrap()).remove(0)
        };
        let readings: Vec<GateReading> = (0..100).map(|second| sample(&watch, second)).collect();
        assert_eq!(readings[10].outcome, GateOutcome::Unknown);
        assert_eq!(readings[30].outcome, GateOutcome::Shut);
        assert_eq!(readings[99], readings[30]);
        let mut seen = ObservedFleet::default();
        sampler.add_to(&watch, &mut seen);
        assert_eq!(seen.load.cpu.map(|cpu| cpu.thousandths), Some(800));
        let lines = seen.releases.iter().map(|one| one.error_lines);
        assert_eq!(lines.collect::<Vec<_>>(), [0, 30]);
        watch.probe.as_mut().unwrap().batch = 1;
        assert_eq!(sample(&watch, 100).outcome, GateOutcome::Unknown);
    }

    #[tokio::test]
    async fn the_query_leaves_starting_instances_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = PrometheusServer {
            url: format!("http://{}", listener.local_addr().unwrap()),
            credentials_file: None,
        };
        let serve = move || {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let body = r#"{"data":{"resultType":"scalar","result":[0,"12.5"]}}"#;
            let length = body.len();
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}"
            )
            .unwrap();
            head.concat()
        };
        let thread = std::thread::Builder::new().name("prometheus".to_owned());
        let request = thread.spawn(serve).unwrap();
        let fleet = watch().fleet;
        let scale = fleet.scale.as_deref().unwrap();
        let query = scale.prometheus.as_ref().unwrap();
        let (seen, mut history) = (view(3, 0), FigureHistory::default());
        history.record(Duration::ZERO, &seen, Some(scale));
        let warm = warm_instances(&fleet, scale, &seen, &history);
        let value = QueriedLoad::Value("12.5".parse().unwrap());
        assert_eq!(query_load(Some(server), query, &warm).await, value);
        let request = request.join().unwrap();
        assert!(
            request.contains("web-1") && !request.contains("web-0"),
            "{request}"
        );
        assert!(matches!(
            query_load(None, query, &warm).await,
            QueriedLoad::Unknown(_)
        ));
    }
}
