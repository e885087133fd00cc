//! A chart for each of a rollout's gates, of the old release against the new one.

use oast_model::fleet::{GateOutcome, GateReading, ObservedFleet};
use oast_model::gates::{GateFigure, gate_figures};
use oast_model::pipeline::RolloutGate;

use super::plan::saw_last_batch;
use crate::state::{BatchKind, Rollout};

/// The latest result of one gate.
#[derive(Clone, Debug, PartialEq)]
pub struct GateChart {
    /// The gate's index in the rollout.
    pub gate: u16,
    /// Its key, such as `http`.
    pub kind: &'static str,
    /// The worst outcome of its readings.
    pub outcome: GateOutcome,
    /// The reading with that outcome; empty before the first.
    pub measured: String,
    /// Empty if the gate has no figures yet.
    pub figures: Vec<GateFigure>,
}

/// A chart for each gate that measures instances, from the newest batch that has readings.
pub fn gate_charts(rollout: &Rollout, observation: Option<&ObservedFleet>) -> Vec<GateChart> {
    let is_judged =
        rollout.is_on_trial() || (rollout.ended_at.is_none() && rollout.open_batch().is_some());
    let live = observation.filter(|observation| is_judged && saw_last_batch(observation, rollout));
    let stored = rollout.batches.iter().rev();
    let stored = stored.filter(|batch| batch.kind != BatchKind::Rollback);
    let live = live.map(|observation| &observation.readings).into_iter();
    let newest_first = live.chain(stored.map(|batch| &batch.readings));
    let gates = rollout.gates.iter().zip(0..);
    let measured = gates
        .filter(|(gate, _)| !matches!(gate, RolloutGate::Approval(_) | RolloutGate::Window(_)));
    let charts = measured.map(|(gate, place): (&RolloutGate, u16)| {
        let mut own = newest_first.clone().map(|readings| {
            let own = readings.iter().filter(|reading| reading.gate == place);
            own.collect::<Vec<&GateReading>>()
        });
        let readings = own.find(|own| !own.is_empty()).unwrap_or_default();
        chart_of(place, gate, &readings)
    });
    charts.collect()
}

fn chart_of(place: u16, gate: &RolloutGate, readings: &[&GateReading]) -> GateChart {
    let worst = readings.iter().max_by_key(|reading| reading.outcome);
    let measured = worst.map_or("", |reading| reading.measured.as_str());
    let figures = match gate {
        RolloutGate::Http(_) if !readings.is_empty() => {
            let passed = readings
                .iter()
                .filter(|one| one.outcome == GateOutcome::Open);
            vec![GateFigure {
                name: "Passing instances",
                new: passed.count() as f64,
                min: Some(readings.len() as f64),
                ..GateFigure::default()
            }]
        }
        _ => worst.map_or_else(Vec::new, |reading| gate_figures(gate, reading)),
    };
    GateChart {
        gate: place,
        kind: gate.as_str(),
        outcome: worst.map_or(GateOutcome::Unknown, |reading| reading.outcome),
        measured: measured.to_owned(),
        figures,
    }
}
