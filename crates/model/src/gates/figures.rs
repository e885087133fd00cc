//! The figures of a gate's chart.

use super::analysis::{cpu_limit, failure_limit, memory_limit};
use crate::fleet::{GateReading, GateValues, ReleaseValues};
use crate::pipeline::{CompareGate, Decimal, RolloutGate};
use crate::reason::released::decode_reading;

/// One measured quantity.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GateFigure {
    /// What was measured.
    pub name: &'static str,
    /// Such as `MiB`; empty for a count.
    pub unit: &'static str,
    /// The old release's value, if the gate measures it.
    pub old: Option<f64>,
    /// The new release's value.
    pub new: f64,
    /// The lowest value that passes.
    pub min: Option<f64>,
    /// The highest value that passes.
    pub max: Option<f64>,
}

/// The figures of a reading; empty if it has none.
pub fn gate_figures(gate: &RolloutGate, reading: &GateReading) -> Vec<GateFigure> {
    let values = reading.values.as_deref().cloned();
    let values = values.or_else(|| decode_reading(gate, &reading.measured));
    let figure = match (gate, values) {
        (RolloutGate::Compare(gate), Some(GateValues::Releases { new, old })) => {
            return compared_figures(gate, &new, old.as_ref());
        }
        (_, Some(GateValues::Requests { new, old })) => failed_requests(new, Some(old)),
        (_, Some(GateValues::LogErrors { new, old, limit })) => GateFigure {
            name: "Errors per instance per minute",
            old: old.map(rate_of),
            new: rate_of(new),
            max: limit.map(|limit| rate_of((limit, new.1))),
            ..GateFigure::default()
        },
        (
            RolloutGate::Prometheus(gate) | RolloutGate::LogAnalytics(gate),
            Some(GateValues::Query { value }),
        ) => GateFigure {
            name: "Query result",
            new: value,
            min: gate.min.as_ref().map(Decimal::value),
            max: gate.max.as_ref().map(Decimal::value),
            ..GateFigure::default()
        },
        _ => return Vec::new(),
    };
    Vec::from_iter(figure.new.is_finite().then_some(figure))
}

fn rate_of((count, base): (f64, f64)) -> f64 {
    count / base.max(1.0)
}

fn failed_requests(new: (f64, f64), old: Option<(f64, f64)>) -> GateFigure {
    let percent = |(failed, all): (f64, f64)| rate_of((100.0 * failed, all));
    GateFigure {
        name: "Failed requests",
        unit: "%",
        old: old.map(percent),
        new: percent(new),
        ..GateFigure::default()
    }
}

fn compared_figures(
    gate: &CompareGate,
    new: &ReleaseValues,
    old: Option<&ReleaseValues>,
) -> Vec<GateFigure> {
    let figure =
        |name: &'static str, unit: &'static str, value: fn(&ReleaseValues) -> f64| GateFigure {
            name,
            unit,
            old: old.map(value),
            new: value(new),
            ..GateFigure::default()
        };
    let mut figures = vec![
        figure("Crashes per instance", "", |side| {
            rate_of((side.crashes, side.instances))
        }),
        figure("Error lines per instance", "", |side| {
            rate_of((side.error_lines, side.instances))
        }),
        GateFigure {
            max: old.and_then(|old| cpu_limit(gate, old.cores)),
            ..figure("CPU", "cores", |side| side.cores)
        },
        GateFigure {
            max: old.and_then(|old| memory_limit(gate, old.memory_mib)),
            ..figure("Memory", "MiB", |side| side.memory_mib)
        },
    ];
    if let Some(requests) = new.requests {
        let figure = failed_requests(requests, old.and_then(|old| old.requests));
        let max = figure.old.and_then(|old| failure_limit(gate, old));
        figures.push(GateFigure { max, ..figure });
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::{GateMeasurement, GateOutcome};
    use crate::pipeline::parse_pipeline;

    fn stored_figures(gate: &str, measured: &str) -> Vec<GateFigure> {
        let text = format!("{{ apiVersion: oast/v1, name: web, team: shop, bake: {{ from: debian-12 }},
              publish: {{ image: web, channel: stable }}, rollout: [{{ fleet: web, gates: [{{ {gate} }}] }}] }}");
        let pipeline = parse_pipeline("oast.yaml", &text).value.expect(gate);
        let mut reading = GateMeasurement::new(GateOutcome::Open, measured).into_reading(0);
        reading.values = None;
        gate_figures(&pipeline.rollout[0].gates[0], &reading)
    }

    #[test]
    fn stored_counts_of_requests_and_errors_have_figures() {
        let values = |figure: GateFigure| (figure.old, figure.new, figure.max);
        let queried = "compare: { errors: 'e{instance=~\"$instances\"}', requests: 'r{instance=~\"$instances\"}' }";
        for requests in [
            "2 of 50 requests failed, compared with 1 of 100 on the previous version",
            "2 of 50 requests failed, 1 of 100 on the version before",
            // Stored text.
            "2 of 50 requests failed, 1 of 100 on the version before: 40 % of what a judgement needs",
        ] {
            let figure = stored_figures(queried, requests).pop().map(values);
            assert_eq!(figure, Some((Some(1.0), 4.0, None)), "{requests}");
        }
        let errors =
            "10 errors in 5 instance minutes (at most 15 pass); the old version had 5 in 5";
        let figure = stored_figures("logErrors: {}", errors).pop().map(values);
        assert_eq!(figure, Some((Some(1.0), 2.0, Some(3.0))));
        let metric = stored_figures("prometheus: { query: up5, max: 2 }", "up5 = 1.5 (max 2)");
        assert_eq!(values(metric[0]), (None, 1.5, Some(2.0)));
    }

    #[test]
    fn a_stored_comparison_has_figures_whatever_its_summary_says() {
        let sides = "1 new instance in 60s: 0 restarts, 0 OOM kills, 0.10 cores, 400 MiB, 0 error lines; \
                     2 old instances: 0 restarts, 0 OOM kills, 0.10 cores, 100 MiB, 0 error lines";
        for summary in ["no worse than the old release", "the new release: too big"] {
            let figures = stored_figures("compare: {}", &format!("{summary}; {sides}"));
            let memory = figures.iter().find(|figure| figure.name == "Memory");
            let memory = memory.map(|figure| (figure.old, figure.new));
            assert_eq!(memory, Some((Some(100.0), 400.0)), "{summary}");
        }
    }
}
