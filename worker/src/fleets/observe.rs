//! Observes fleets for the leader, which plans from these observations.
//!
//! One task per fleet watches the provider and evaluates the policy's gates during a rollout.
//! Each change replaces the fleet's latest observation, and the session sends only the latest, so a
//! slow connection skips states instead of queueing them.
//!
//! An observation is attributed to a batch only if the provider query started after the leader
//! requested a probe of that batch.

mod earlier;
mod examination;
mod figures;
mod log_errors;
mod measure;
mod service_polls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::panic::{PanicScope, contain_future};
use oast_daemon::task::{TaskHandle, TaskPolicy, TaskRegistry};
use oast_daemon::telemetry::error_chain;
use oast_model::codec::Packed as _;
use oast_model::fleet::{
    FleetFinding, FleetWatch, GateMeasurement, GateOutcome, GateProbe, GateReading, ObservedFleet,
};
use oast_model::pipeline::RolloutGate;
use oast_proto::worker::v1 as wire;
use tokio::sync::Notify;
use tracing::{debug, error};

use self::earlier::{EarlierGates, ask_instances};
use crate::fleets::fleet;
use crate::fleets::guest::GuestClient;
use crate::fleets::guest::streams::StatusStreams;
use crate::fleets::ownership::remove_foreign_sets;
use crate::fleets::probe::{LogQueryService, PrometheusServer};
use crate::fleets::provider::sets::instance_checks;
use crate::fleets::provider::{
    FleetObservation, FleetProvider, ProviderSet, missing_provider_message,
};
use crate::gate_counter::GateCounter;
use examination::Examiner;
use figures::{FleetSampler, SAMPLE_INTERVAL};
use log_errors::LogErrorGates;
use measure::GateQuery;
use service_polls::ServicePolls;

/// Interval between gate evaluations of a soaking batch.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// After this time, rounds are [`SLOW_PROBE_INTERVAL`] apart. A rollout can wait for days.
const FAST_PROBES_FOR: Duration = Duration::from_secs(60);
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause per instance after an observation that a daemon's status caused. An observation lists
/// every instance, so this bounds the bytes per second that the leader receives.
const STATUS_PAUSE: Duration = Duration::from_micros(500);
/// The shortest interval between observations that differ only in their figures.
const FIGURES_INTERVAL: Duration = Duration::from_secs(2);
/// The same per instance, for large fleets.
const FIGURES_PAUSE: Duration = Duration::from_millis(5);

/// The pause before a watch or a round of gates is repeated after a panic.
const PANIC_PAUSE: Duration = Duration::from_secs(10);

/// An observer's dependencies.
#[derive(Clone, Debug)]
pub struct ObserverOptions {
    /// The clouds that this worker reaches.
    pub providers: ProviderSet,
    /// Reaches the daemons in instances.
    pub guests: GuestClient,
    /// For delays.
    pub clock: SharedClock,
    /// Where tasks are registered.
    pub tasks: TaskRegistry,
    /// Metrics.
    pub metrics: MetricsRegistry,
    /// The default metrics server for gates.
    pub prometheus: Option<PrometheusServer>,
    /// The service from which gates read logs.
    pub logs: Option<Arc<dyn LogQueryService>>,
}

/// Watches fleets. Clones are the same observer.
#[derive(Clone, Debug)]
pub struct FleetObserver {
    inner: Arc<ObserverInner>,
}

#[derive(Debug)]
struct ObserverInner {
    options: ObserverOptions,
    gates: GateCounter,
    state: Mutex<ObserverState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct ObserverState {
    fleets: BTreeMap<String, WatchedFleet>,
    /// Fleets whose newest observation was not sent yet.
    unsent: BTreeSet<String>,
    newest: BTreeMap<String, ObservedFleet>,
    /// They outlive the watches, which restart with every batch.
    examiners: BTreeMap<String, Examiner>,
    /// So do the daemons' status streams.
    streams: BTreeMap<String, StatusStreams>,
    /// And the measurements.
    samplers: BTreeMap<String, FleetSampler>,
    /// And the answers of Windows instances.
    polls: BTreeMap<String, ServicePolls>,
}

#[derive(Debug)]
struct WatchedFleet {
    spec: FleetWatch,
    task: TaskHandle,
}

impl FleetObserver {
    /// Creates an observer with no watches.
    pub fn new(options: ObserverOptions) -> FleetObserver {
        let gates = GateCounter::new(&options.metrics);
        FleetObserver {
            inner: Arc::new(ObserverInner {
                options,
                gates,
                state: Mutex::default(),
                changed: Notify::new(),
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, ObserverState> {
        // Nothing under this lock panics.
        self.inner
            .state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Watches exactly these fleets from now on.
    pub fn watch(&self, fleets: Vec<wire::ObserveFleet>) {
        let mut desired_specs = BTreeMap::new();
        for asked in fleets {
            match FleetWatch::unpack(&asked.spec) {
                Ok(spec) => drop(desired_specs.insert(asked.fleet, spec)),
                Err(err) => {
                    error!(fleet = asked.fleet, error = %error_chain(&err), "Failed to decode a watched fleet; this worker is older than the leader.");
                }
            }
        }
        let mut state = self.state();
        let ObserverState {
            fleets, streams, ..
        } = &mut *state;
        streams.retain(|name, _| {
            let specs = fleets.get(name).zip(desired_specs.get(name));
            specs.is_some_and(|(old, new)| {
                let (old, new) = (&old.spec.fleet, &new.fleet);
                (old.provider, &old.team) == (new.provider, &new.team)
            })
        });
        state.fleets.retain(|name, watched| {
            let same = desired_specs.get(name) == Some(&watched.spec);
            if !same {
                watched.task.cancel();
            }
            same
        });
        let ObserverState {
            fleets,
            unsent,
            newest,
            examiners,
            samplers,
            polls,
            ..
        } = &mut *state;
        polls.retain(|name, _| desired_specs.contains_key(name));
        samplers.retain(|name, _| desired_specs.contains_key(name));
        examiners.retain(|name, examiner| {
            desired_specs
                .get(name)
                .is_some_and(|spec| examiner.is_for(&spec.fleet))
        });
        newest.retain(|name, _| desired_specs.contains_key(name));
        unsent.retain(|name| desired_specs.contains_key(name));
        for (name, spec) in desired_specs {
            let examiner = examiners
                .entry(name.clone())
                .or_insert_with(|| Examiner::new(&spec.fleet));
            let sampler = samplers.entry(name.clone()).or_default();
            let polls = polls.entry(name.clone()).or_default().clone();
            fleets.entry(name.clone()).or_insert_with(|| WatchedFleet {
                task: self.start(name, spec.clone(), examiner.clone(), sampler.clone(), polls),
                spec,
            });
        }
    }

    fn start(
        &self,
        name: String,
        spec: FleetWatch,
        examiner: Examiner,
        mut sampler: FleetSampler,
        polls: ServicePolls,
    ) -> TaskHandle {
        let observer = self.clone();
        let tasks = self.inner.options.tasks.clone();
        tasks.spawn("observe-fleet", TaskPolicy::BACKGROUND, async move {
            let (clock, subject) = (
                observer.inner.options.clock.clone(),
                format!("fleet {name}"),
            );
            loop {
                let began = clock.monotonic();
                let watcher = FleetWatcher {
                    observer: observer.clone(),
                    name: name.clone(),
                    spec: spec.clone(),
                    examiner: examiner.clone(),
                    sampler,
                    streams: None,
                    polls: polls.clone(),
                    log_errors: LogErrorGates::new(began),
                    earlier: EarlierGates::new(began),
                    name_conflict: None,
                };
                let watching = Box::pin(watcher.run());
                let Err(panic) = contain_future(PanicScope::Watch, &subject, watching).await else {
                    return;
                };
                let failure = ObservedFleet {
                    error: Some(panic.to_string()),
                    ..ObservedFleet::default()
                };
                observer.publish(&name, &spec, failure);
                // Its measurements may be half changed.
                sampler = FleetSampler::default();
                observer.state().samplers.remove(&name);
                clock.sleep(PANIC_PAUSE).await;
            }
        })
    }

    /// The clouds that this worker reaches.
    pub(crate) fn providers(&self) -> &ProviderSet {
        &self.inner.options.providers
    }

    /// The service that runs log queries.
    pub(crate) fn log_service(&self) -> Option<&dyn LogQueryService> {
        self.inner.options.logs.as_deref()
    }

    /// A fleet's watch, and what the resource IDs of its VMs start with.
    pub(crate) fn watch_of(&self, fleet: &str) -> Option<(FleetWatch, String)> {
        let state = self.state();
        let prefix = log_errors::group_prefix(state.newest.get(fleet)?);
        Some((state.fleets.get(fleet)?.spec.clone(), prefix))
    }

    /// The status streams of a watched fleet, for logs and commands. They last while it is held.
    pub(crate) fn streams_of(&self, fleet: &str) -> Option<StatusStreams> {
        self.state().streams.get(fleet).cloned()
    }

    /// The status streams of a fleet, which are created at their first use.
    fn streams(&self, spec: &FleetWatch, provider: &Arc<dyn FleetProvider>) -> StatusStreams {
        let (options, name) = (&self.inner.options, &spec.fleet.name);
        let create = || {
            let daemons = options.guests.for_watch(provider.clone(), name);
            StatusStreams::new(daemons, options.tasks.clone())
        };
        let mut state = self.state();
        // A watch that was just cancelled must leave nothing behind.
        match state.fleets.contains_key(name.as_str()) {
            true => (state.streams.entry(name.to_string()).or_insert_with(create)).clone(),
            false => create(),
        }
    }

    /// Stops all watches when the session ends, until the next leader requests them.
    pub fn pause(&self) {
        let mut state = self.state();
        for watched in state.fleets.values() {
            watched.task.cancel();
        }
        *state = ObserverState::default();
    }

    /// Called when a session starts.
    pub fn resume(&self) {
        self.inner.changed.notify_one();
    }

    /// Completes when there may be something to send. Spurious wake-ups are possible.
    pub async fn changed(&self) {
        self.inner.changed.notified().await;
    }

    /// The newest observation of each fleet that was not sent yet.
    pub fn take(&self) -> Vec<wire::Observation> {
        let mut state = self.state();
        let ObserverState { unsent, newest, .. } = &mut *state;
        std::mem::take(unsent)
            .into_iter()
            .filter_map(|fleet| {
                let body = newest.get(&fleet)?.pack().into();
                Some(wire::Observation { fleet, body })
            })
            .collect()
    }

    /// Records an observation, unless it equals the previous one.
    pub(super) fn publish(&self, fleet: &str, watch: &FleetWatch, observation: ObservedFleet) {
        let mut state = self.state();
        // Ignore results from a watch task that has been replaced or stopped.
        let current = state.fleets.get(fleet).is_some_and(|w| w.spec == *watch);
        if !current || state.newest.get(fleet) == Some(&observation) {
            return;
        }
        state.newest.insert(fleet.to_owned(), observation);
        state.unsent.insert(fleet.to_owned());
        drop(state);
        self.inner.changed.notify_one();
    }
}

/// The time between observations that differ only in their figures.
fn figures_interval(streams: &StatusStreams) -> Duration {
    FIGURES_INTERVAL.max(FIGURES_PAUSE * streams.count())
}

/// One fleet being watched.
struct FleetWatcher {
    observer: FleetObserver,
    name: String,
    spec: FleetWatch,
    examiner: Examiner,
    sampler: FleetSampler,
    /// Present once the provider is known.
    streams: Option<StatusStreams>,
    polls: ServicePolls,
    /// The measurements for the current batch.
    log_errors: LogErrorGates,
    earlier: EarlierGates,
    /// Present while another team has sets under the fleet's name.
    name_conflict: Option<FleetFinding>,
}

impl FleetWatcher {
    async fn run(mut self) {
        let which = self.spec.fleet.provider;
        let Some(provider) = self
            .observer
            .inner
            .options
            .providers
            .by_kind(which)
            .cloned()
        else {
            self.publish(ObservedFleet {
                error: Some(missing_provider_message(which)),
                ..ObservedFleet::default()
            });
            return;
        };
        let fleet_name = self.spec.fleet.name.to_string();
        if let Some(farm) = &self.spec.farm {
            provider.identify(farm);
        }
        provider.assign_checks(instance_checks(&self.spec.fleet, &self.spec.checks));
        self.sampler.follow_probe(
            self.spec.probe.as_ref(),
            self.observer.inner.options.clock.monotonic(),
        );
        let streams = self.observer.streams(&self.spec, &provider);
        self.streams = Some(streams.clone());
        let mut stream = provider.watch(&fleet_name);
        let clock = self.observer.inner.options.clock.clone();
        // The watch's first item is requested after this point, so it is newer than the probe.
        let mut observation: Option<FleetObservation> = None;
        let mut responds = false;
        let mut readings = Vec::new();
        let mut next_round = clock.monotonic();
        let slow_from = next_round + FAST_PROBES_FOR;
        let mut examinations = self.examiner.run(provider.clone(), clock.clone()).fuse();
        let (mut next_status, mut next_figures) = (next_round, next_round);
        let prometheus = self.observer.inner.options.prometheus.as_ref();
        let queries = (self.sampler).queries(&self.spec.fleet, prometheus, clock.clone());
        let mut queries = queries.fuse();
        let (samples, mut next_sample) = (figures::is_needed(&self.spec), next_round);
        loop {
            let probing = self.spec.probe.is_some() && responds;
            let follows = responds && streams.count() > 0;
            tokio::select! {
                // Biased: publish a change before starting the next round of probes.
                biased;
                Some(()) = examinations.next() => {
                    if let Some(now) = observation.as_ref().filter(|_| responds) {
                        self.publish_readings(now, &readings);
                    }
                }
                Some(()) = queries.next() => {
                    if let Some(now) = observation.as_ref().filter(|_| responds) {
                        self.publish_readings(now, &readings);
                    }
                }
                item = stream.next() => match item {
                    Some(Ok(mut now)) => {
                        let owner = self.spec.owner.as_deref();
                        self.name_conflict = owner.and_then(|owner| remove_foreign_sets(&mut now, owner));
                        fleet::disown_other_content(&mut now, &self.spec.contents);
                        streams.follow(&self.spec, &now);
                        self.polls.follow(&self.spec, &now, &self.observer.inner.options);
                        if observation.is_none() {
                            streams.catch_up().await;
                        }
                        self.publish_readings(&now, &readings);
                        (observation, responds) = (Some(now), true);
                    }
                    Some(Err(err)) => {
                        responds = false;
                        debug!(fleet = self.name, error = %error_chain(&err), "The provider is not responding; retrying.");
                        self.publish(ObservedFleet {
                            error: Some(error_chain(&err).to_string()),
                            ..ObservedFleet::default()
                        });
                    }
                    None => {
                        stream = provider.watch(&fleet_name);
                        clock.sleep(PROBE_INTERVAL).await;
                    }
                },
                () = async {
                    clock.sleep_until(next_status).await;
                    streams.changed().await;
                }, if follows => {
                    if let Some(now) = &observation {
                        self.publish_readings(now, &readings);
                    }
                    next_status = clock.monotonic() + STATUS_PAUSE * streams.count();
                }
                () = self.polls.next_answer(&provider, &self.observer.inner.options), if responds => {
                    if let Some(now) = &observation {
                        self.publish_readings(now, &readings);
                    }
                }
                () = clock.sleep_until(next_sample), if samples && responds => {
                    let time = clock.monotonic();
                    next_sample = time + SAMPLE_INTERVAL;
                    if let Some(now) = &observation {
                        let pause = figures_interval(&streams);
                        let mut view = self.view(now);
                        figures::add_balanced_requests(&self.spec.fleet, now, &mut view);
                        let is_changed = self.sampler.sample(time, pause, &self.spec, &view);
                        // Otherwise the next figures carry it.
                        if is_changed && !follows {
                            self.publish_readings(now, &readings);
                        }
                    }
                }
                () = clock.sleep_until(next_figures), if follows => {
                    if let Some(now) = &observation {
                        streams.throttle_figures(&mut self.view(now), true);
                        self.publish_readings(now, &readings);
                    }
                    next_figures = clock.monotonic() + figures_interval(&streams);
                }
                () = clock.sleep_until(next_round), if probing => {
                    let mut pause = PROBE_INTERVAL;
                    if let (Some(now), Some(probe)) = (observation.clone(), self.spec.probe.clone()) {
                        // The watch is paused meanwhile. The gates' timeouts bound a round.
                        (readings, pause) = self.contained_round(&probe, &now).await;
                        self.publish_readings(&now, &readings);
                    }
                    if next_round >= slow_from {
                        pause = pause.max(SLOW_PROBE_INTERVAL);
                    }
                    next_round = clock.monotonic() + pause;
                }
            }
        }
    }

    /// The provider's observation with the instances' latest reports.
    fn view(&self, observation: &FleetObservation) -> ObservedFleet {
        let mut view = fleet::to_observed_fleet(&self.spec.fleet, observation);
        if let Some(streams) = &self.streams {
            streams.merge(&mut view);
        }
        self.polls.merge(&mut view);
        view
    }

    fn publish_readings(&self, observation: &FleetObservation, readings: &[GateReading]) {
        let mut view = self.view(observation);
        if let Some(streams) = &self.streams {
            streams.throttle_figures(&mut view, false);
        }
        self.sampler.add_to(&self.spec, &mut view);
        let probe = self.spec.probe.as_ref();
        let findings = self.examiner.findings();
        let conflict = self.name_conflict.iter().cloned();
        let mut earlier_readings = self.earlier.readings.clone();
        earlier_readings.extend(probe.and_then(|probe| self.sampler.earlier_failure(probe)));
        self.publish(ObservedFleet {
            examining: findings.is_none(),
            examined: Some(self.examiner.key),
            findings: conflict.chain(findings.unwrap_or_default()).collect(),
            readings: readings.to_vec(),
            earlier_readings,
            probed: probe.map(|probe| (probe.rollout, probe.batch)),
            look: self.spec.look,
            ..view
        });
    }

    fn publish(&self, observation: ObservedFleet) {
        self.observer.publish(&self.name, &self.spec, observation);
    }

    /// A round's readings, and the pause until the next. After a panic, no gate has a result.
    async fn contained_round(
        &mut self,
        probe: &GateProbe,
        observation: &FleetObservation,
    ) -> (Vec<GateReading>, Duration) {
        let subject = format!("rollout {} of fleet {}", probe.rollout, self.name);
        let round = Box::pin(self.round(probe, observation));
        let panic = match contain_future(PanicScope::Gate, &subject, round).await {
            Ok(readings) => return (readings, PROBE_INTERVAL),
            Err(panic) => panic,
        };
        let now = self.observer.inner.options.clock.monotonic();
        self.sampler.forget_gates();
        self.log_errors = LogErrorGates::new(now);
        self.earlier = EarlierGates::new(now);
        let unknown = GateMeasurement::new(GateOutcome::Unknown, panic.to_string());
        let gates = probe.gates.iter().zip(0_u16..);
        let measured = gates
            .filter(|(gate, _)| !matches!(gate, RolloutGate::Approval(_) | RolloutGate::Window(_)));
        let readings = measured.map(|(_, place)| unknown.clone().into_reading(place));
        (readings.collect(), PANIC_PAUSE)
    }

    /// Evaluates all gates once, concurrently.
    async fn round(
        &mut self,
        probe: &GateProbe,
        observation: &FleetObservation,
    ) -> Vec<GateReading> {
        let view = self.view(observation);
        let options = &self.observer.inner.options;
        let pages = ask_instances(&self.spec.fleet, probe, &view, options);
        let earlier = self
            .earlier
            .measure(&self.spec.fleet, probe, &view, options);
        let question = GateQuery::of(&self.spec.fleet, probe, &view, options);
        let measured = probe.gates.iter().zip(0_u16..);
        let measured = measured.map(|(gate, place)| question.measure(place, gate));
        let logged = self.log_errors.read(
            self.spec.fleet.name.as_str(),
            probe,
            &view,
            options.logs.as_deref(),
            options.clock.monotonic(),
        );
        let (mut readings, measured, logged, ()) =
            futures_util::future::join4(pages, join_all(measured), logged, earlier).await;
        readings.extend(logged);
        let now = options.clock.monotonic();
        for (place, answer) in measured.into_iter().flatten() {
            readings.push(self.sampler.evaluate(probe, place, answer, now));
        }
        // A built-in comparison is unknown for most of a healthy soak, which must raise no alert.
        let compared = self.sampler.readings(probe).into_iter();
        let (pending, decided): (Vec<_>, Vec<_>) =
            compared.partition(|reading| reading.outcome == GateOutcome::Unknown);
        readings.extend(decided);
        self.observer.inner.gates.count(&readings);
        readings.extend(pending);
        readings.sort_by(|a, b| (a.gate, &a.instance).cmp(&(b.gate, &b.instance)));
        readings
    }
}
