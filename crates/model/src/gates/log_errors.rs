//! Decides the `logErrors` gate from the errors and heartbeats that each VM sent.
//!
//! Errors are counted per minute with a heartbeat, so sides of different sizes are comparable. A VM
//! without heartbeats has not logged zero errors: nothing is known about it. See
//! docs/design/azure.md#instance-logs.

use crate::fleet::{GateMeasurement, GateOutcome, GateValues};
use crate::pipeline::{Decimal, LogErrorsGate};

/// The default of `maxRatio`.
const MAX_RATIO: f64 = 2.0;
/// The default of `floor`.
const FLOOR: f64 = 0.1;
/// Standard deviations by which a count may exceed the allowed one by chance.
const DEVIATIONS: f64 = 3.0;
/// An agent sends a heartbeat per minute. After this long without one, it has stopped.
const SILENT_SECONDS_MAX: u64 = 180;
/// One in this many instances of a batch may be silent, so that one agent does not stop thousands.
const SILENT_ONE_IN: usize = 20;

/// What one VM sent in the compared period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogCounts {
    /// Minutes with a heartbeat.
    pub minutes: u64,
    /// Error rows.
    pub errors: u64,
    /// Time from its last heartbeat to the end of the period.
    pub silent_seconds: u64,
}

/// The instances of one version by name, each with its counts if it sent anything.
pub type LogSide<'a> = [(&'a str, Option<LogCounts>)];

/// The sums of one side.
#[derive(Debug, Default)]
struct SideTotals<'a> {
    minutes: u64,
    errors: u64,
    silent: Vec<&'a str>,
}

impl<'a> SideTotals<'a> {
    fn of(side: &LogSide<'a>, minutes_needed: u64) -> SideTotals<'a> {
        let mut totals = SideTotals::default();
        for (name, counts) in side {
            let counts = counts.unwrap_or_default();
            totals.minutes = totals.minutes.saturating_add(counts.minutes);
            totals.errors = totals.errors.saturating_add(counts.errors);
            if counts.minutes < minutes_needed || counts.silent_seconds > SILENT_SECONDS_MAX {
                totals.silent.push(*name);
            }
        }
        totals
    }

    fn describe_silence(&self, all: usize, version: &str) -> String {
        let (silent, first) = (self.silent.len(), self.silent.first().unwrap_or(&""));
        format!(
            "{silent} of {all} instances on the {version} version are missing heartbeats, \
             including {first}"
        )
    }
}

/// Compares a batch with the old version, and describes the measurement. `old` is empty if the
/// fleet ran no other version; the batch then only has to send heartbeats.
pub fn compare_log_errors(
    gate: &LogErrorsGate,
    new: &LogSide<'_>,
    old: &LogSide<'_>,
) -> GateMeasurement {
    let minutes_needed = (gate.period.duration().as_secs() / 60).max(1);
    let batch = SideTotals::of(new, minutes_needed);
    if new.is_empty() {
        return GateMeasurement::new(GateOutcome::Unknown, "the batch has no instances");
    }
    if batch.silent.len() > new.len() / SILENT_ONE_IN {
        let silence = batch.describe_silence(new.len(), "new");
        return GateMeasurement::new(
            GateOutcome::Unknown,
            format!("{silence}; each must send heartbeats for {}", gate.period),
        );
    }
    let counted = format!(
        "{} errors in {} instance minutes",
        batch.errors, batch.minutes
    );
    let values = |old: Option<(f64, f64)>, limit: Option<f64>| {
        let new = (batch.errors as f64, batch.minutes as f64);
        GateValues::LogErrors { new, old, limit }
    };
    if old.is_empty() {
        return values(None, None).judged(
            GateOutcome::Open,
            format!("{counted}; no earlier version is recorded"),
        );
    }
    let before = SideTotals::of(old, 1);
    if before.silent.len() > old.len() / 2 {
        return GateMeasurement::new(
            GateOutcome::Unknown,
            before.describe_silence(old.len(), "old"),
        );
    }
    // One error is added, because a short period without any does not prove a rate of zero.
    let old_rate = (before.errors as f64 + 1.0) / before.minutes as f64;
    let ratio = gate.max_ratio.as_ref().map_or(MAX_RATIO, Decimal::value);
    let floor = gate.floor.as_ref().map_or(FLOOR, Decimal::value);
    let expected = (ratio * old_rate).max(floor) * batch.minutes as f64;
    let limit = (expected + DEVIATIONS * expected.sqrt()).floor();
    let outcome = match batch.errors as f64 > limit {
        true => GateOutcome::Shut,
        false => GateOutcome::Open,
    };
    let (errors, minutes) = (before.errors, before.minutes);
    let measured =
        format!("{counted} (at most {limit} pass); the old version had {errors} in {minutes}");
    values(Some((errors as f64, minutes as f64)), Some(limit)).judged(outcome, measured)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::{self, RolloutGate};

    type Side = Vec<(&'static str, Option<LogCounts>)>;

    fn parse(keys: &str) -> Option<LogErrorsGate> {
        let text = format!(
            "{{ apiVersion: oast/v1, name: web, team: shop, bake: {{ from: debian-12 }},
              publish: {{ image: web, channel: stable }},
              rollout: [{{ fleet: web, gates: [{{ logErrors: {{ {keys} }} }}] }}] }}"
        );
        let read = pipeline::parse_pipeline("oast.yaml", &text).value?;
        assert_eq!(read.since(), 4);
        match &read.rollout[0].gates[0] {
            RolloutGate::LogErrors(gate) => Some(gate.clone()),
            _ => None,
        }
    }

    fn side(instances: usize, minutes: u64, errors: u64) -> Side {
        let counts = LogCounts {
            minutes,
            errors,
            silent_seconds: 30,
        };
        vec![("web-0", Some(counts)); instances]
    }

    fn outcome(keys: &str, new: &LogSide<'_>, old: &LogSide<'_>) -> GateOutcome {
        compare_log_errors(&parse(keys).expect("a gate"), new, old).outcome
    }

    #[test]
    fn rates_are_compared_whatever_the_sizes_of_the_sides() {
        for (new, old) in [(1, 1), (1, 5_000), (5_000, 1), (2_000, 3_000)] {
            let before = side(old, 5, 20);
            assert_eq!(outcome("", &side(new, 5, 25), &before), GateOutcome::Open);
            assert_eq!(outcome("", &side(new, 5, 90), &before), GateOutcome::Shut);
            let lenient = outcome("maxRatio: 5", &side(new, 5, 90), &before);
            assert_eq!(lenient, GateOutcome::Open);
        }
    }

    #[test]
    fn a_reading_has_the_rates_of_both_versions_for_a_chart() {
        let gate = parse("").expect("a gate");
        let reading = compare_log_errors(&gate, &side(1, 5, 25), &side(3, 5, 20)).into_reading(0);
        let figures = crate::gates::gate_figures(&RolloutGate::LogErrors(gate), &reading);
        assert_eq!((figures[0].old, figures[0].new), (Some(4.0), 5.0));
        assert!(figures[0].max > Some(8.0), "{reading:?}");
    }

    #[test]
    fn a_quiet_old_version_does_not_make_a_single_error_fail() {
        let quiet = side(500, 5, 0);
        assert_eq!(outcome("", &side(1, 5, 2), &quiet), GateOutcome::Open);
        assert_eq!(outcome("", &side(1, 5, 3), &quiet), GateOutcome::Shut);
        assert_eq!(
            outcome("floor: 0", &side(1, 5, 1), &quiet),
            GateOutcome::Shut
        );
    }

    #[test]
    fn missing_heartbeats_on_either_side_are_unknown() {
        let fine = side(3, 5, 0);
        let stopped = LogCounts {
            minutes: 30,
            errors: 0,
            silent_seconds: 600,
        };
        for silent in [
            vec![("web-7", None)],
            vec![("web-7", Some(stopped))],
            side(1, 0, 9),
        ] {
            assert_eq!(outcome("", &silent, &fine), GateOutcome::Unknown);
            assert_eq!(outcome("", &fine, &silent), GateOutcome::Unknown);
            assert_eq!(outcome("", &silent, &[]), GateOutcome::Unknown);
        }
        assert_eq!(outcome("", &side(1, 4, 0), &fine), GateOutcome::Unknown);
        assert_eq!(outcome("for: 4m", &side(1, 4, 0), &fine), GateOutcome::Open);
        assert_eq!(outcome("", &[], &fine), GateOutcome::Unknown);
        assert_eq!(outcome("", &fine, &[]), GateOutcome::Open);
    }

    #[test]
    fn one_instance_in_twenty_may_be_silent() {
        for (reporting, expected) in [(18, GateOutcome::Unknown), (19, GateOutcome::Open)] {
            let batch = [side(reporting, 5, 0), vec![("web-7", None)]].concat();
            assert_eq!(outcome("", &batch, &side(3, 5, 0)), expected);
        }
    }

    #[test]
    fn limits_that_make_no_sense_are_refused() {
        for keys in ["maxRatio: 0.5", "floor: -1", "for: 10s", "query: Syslog"] {
            assert_eq!(parse(keys), None, "{keys}");
        }
    }

    #[test]
    fn a_local_fleet_cannot_have_the_gate() {
        let text = "{ apiVersion: oast/v1, kind: Fleet, name: web, spec: { team: shop,
            provider: local, sets: [{ name: a, count: 1 }], listen: '127.0.0.1:8080',
            serve: { port: 80 }, health: { http: { port: 80 } },
            channel: { image: web, channel: stable }, rollout: { gates: [{ logErrors: {} }] } } }";
        let checked = crate::resource::parse_resources("fleet.yaml", text);
        assert!(checked.value.is_none());
        assert!(format!("{:?}", checked.problems).contains("local instances send nothing"));
    }
}
