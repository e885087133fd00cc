//! Measures the gates of a rollout's earlier batches, which must stay open until it ends.
//!
//! A limit was written for one batch, and a sum over several could exceed it. The batches therefore
//! take turns at the queries, which also keeps the load on their servers constant.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use oast_model::fleet::{GateOutcome, GateProbe, GateReading, InstanceView, ObservedFleet};
use oast_model::names::InstanceName;
use oast_model::pipeline::RolloutGate;
use oast_model::resource::FleetSpec;

use super::ObserverOptions;
use super::log_errors::LogErrorGates;
use super::measure::{GateHistory, GateQuery};
use crate::fleets::probe::{self, ProbeSubject};

/// The time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The most instances that are asked at once.
const REQUESTS_MAX: usize = 256;

/// The state between rounds.
#[derive(Debug)]
pub(super) struct EarlierGates {
    began: Duration,
    next: Duration,
    turn: usize,
    /// By the batch's place in [`GateProbe::earlier`].
    histories: BTreeMap<usize, GateHistory>,
    log_errors: LogErrorGates,
    /// See [`ObservedFleet::earlier_readings`].
    pub(super) readings: Vec<GateReading>,
}

/// The instances of earlier batches that still serve the release, the oldest batch first.
pub(super) fn earlier_instances(probe: &GateProbe, view: &ObservedFleet) -> Vec<InstanceName> {
    let serving = view
        .instances
        .iter()
        .filter(|one| one.available() && probe.is_new(one));
    let serving: BTreeSet<&InstanceName> = serving.map(|one| &one.name).collect();
    probe
        .earlier
        .iter()
        .flatten()
        .filter(|name| serving.contains(name))
        .cloned()
        .collect()
}

/// The reading with one of its instances, if it fails.
pub(super) fn failure_of(reading: GateReading, instances: &[InstanceName]) -> Option<GateReading> {
    let instance = Some(instances.first()?.clone());
    (reading.outcome == GateOutcome::Shut).then_some(GateReading {
        instance,
        ..reading
    })
}

/// Whether a query's result depends on the batch. The latest batch's reading covers the others.
fn is_query_of_batch(gate: &RolloutGate) -> bool {
    match gate {
        RolloutGate::Prometheus(gate) | RolloutGate::LogAnalytics(gate) => {
            gate.query.contains("$instance")
        }
        RolloutGate::Compare(gate) => !gate.is_built_in,
        _ => false,
    }
}

impl EarlierGates {
    pub(super) fn new(began: Duration) -> EarlierGates {
        EarlierGates {
            began,
            next: began,
            turn: 0,
            histories: BTreeMap::new(),
            log_errors: LogErrorGates::new(began),
            readings: Vec::new(),
        }
    }

    /// Renews the readings if that is due.
    pub(super) async fn measure(
        &mut self,
        fleet: &FleetSpec,
        probe: &GateProbe,
        view: &ObservedFleet,
        options: &ObserverOptions,
    ) {
        let now = options.clock.monotonic();
        if now < self.next || probe.earlier.is_empty() {
            return;
        }
        self.next = now + ROUND_INTERVAL;
        let mut probe = GateProbe {
            instances: earlier_instances(probe, view),
            ..probe.clone()
        };
        self.readings = ask_instances(fleet, &probe, view, options).await;
        self.readings
            .retain(|reading| reading.outcome != GateOutcome::Open);
        let logged = self
            .log_errors
            .read(
                fleet.name.as_str(),
                &probe,
                view,
                options.logs.as_deref(),
                now,
            )
            .await;
        self.readings.extend(
            logged
                .into_iter()
                .filter_map(|one| failure_of(one, &probe.instances)),
        );

        let turn = self.turn % probe.earlier.len();
        self.turn += 1;
        probe
            .instances
            .retain(|name| probe.earlier[turn].contains(name));
        if probe.instances.len() < probe.earlier[turn].len() {
            return;
        }
        let query = GateQuery::of(fleet, &probe, view, options);
        let mut asking = Vec::new();
        for (gate, place) in probe.gates.iter().zip(0_u16..) {
            if is_query_of_batch(gate) {
                asking.push(query.measure(place, gate));
            }
        }
        let history = self
            .histories
            .entry(turn)
            .or_insert_with(|| GateHistory::after_passing(self.began));
        for (place, answer) in join_all(asking).await.into_iter().flatten() {
            let reading = history.evaluate(place, &probe.gates[usize::from(place)], answer, now);
            self.readings.extend(failure_of(reading, &probe.instances));
        }
    }
}

/// Asks each of the probe's instances every HTTP gate.
pub(super) async fn ask_instances(
    fleet: &FleetSpec,
    probe: &GateProbe,
    view: &ObservedFleet,
    options: &ObserverOptions,
) -> Vec<GateReading> {
    let views: BTreeMap<&InstanceName, &InstanceView> =
        view.instances.iter().map(|one| (&one.name, one)).collect();
    let subject = |name: &InstanceName| ProbeSubject {
        name: name.clone(),
        direct: views.get(name).and_then(|one| one.direct),
        fleet,
    };
    let subjects: Vec<ProbeSubject<'_>> = probe.instances.iter().map(subject).collect();
    let mut readings = Vec::new();
    for group in subjects.chunks(REQUESTS_MAX) {
        let asking = FuturesUnordered::new();
        for (gate, check) in probe.http_gates() {
            for subject in group {
                asking.push(probe::http_gate(&*options.clock, gate, check, subject));
            }
        }
        readings.extend(asking.collect::<Vec<GateReading>>().await);
    }
    readings.sort_by(|a, b| (a.gate, &a.instance).cmp(&(b.gate, &b.instance)));
    readings
}
