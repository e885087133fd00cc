//! The figures in a gate's reading.
//!
//! The ledger stores a reading as a sentence, and workers of earlier versions send nothing else. The
//! figures are therefore read from that sentence. Each producer of one has a test that its sentence
//! yields a chart, and the tests here keep the sentences that ledgers already hold.

use super::analysis::{cpu_limit, failure_limit, memory_limit};
use crate::pipeline::{CompareGate, Decimal, RolloutGate};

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

/// The figures in a reading's sentence; empty if it has none.
pub fn gate_figures(gate: &RolloutGate, measured: &str) -> Vec<GateFigure> {
    let figure = match gate {
        RolloutGate::Compare(gate) if gate.is_built_in => return compared_figures(gate, measured),
        RolloutGate::Compare(_) => queried_failures(measured),
        RolloutGate::LogErrors(_) => logged_errors(measured),
        RolloutGate::Prometheus(gate) | RolloutGate::LogAnalytics(gate) => {
            let value = measured.strip_prefix(gate.query.as_str());
            let value = value.and_then(|rest| numbers_in(rest).first().copied());
            value.map(|new| GateFigure {
                name: "Query result",
                new,
                min: gate.min.as_ref().map(Decimal::value),
                max: gate.max.as_ref().map(Decimal::value),
                ..GateFigure::default()
            })
        }
        RolloutGate::Http(_)
        | RolloutGate::Webhook(_)
        | RolloutGate::Approval(_)
        | RolloutGate::Window(_) => None,
    };
    figure.into_iter().collect()
}

fn numbers_in(text: &str) -> Vec<f64> {
    let words = text.split([' ', ',', ':', ';', '(', ')']);
    let numbers = words.filter_map(|word| word.parse::<f64>().ok());
    numbers.filter(|number| number.is_finite()).collect()
}

fn percent_of(part: f64, whole: f64) -> f64 {
    100.0 * part / whole.max(1.0)
}

/// `3 of 90 requests failed, 1 of 80 on ...`
fn queried_failures(measured: &str) -> Option<GateFigure> {
    let starts_with_count = measured.starts_with(|letter: char| letter.is_ascii_digit());
    match numbers_in(measured)[..] {
        [failed, all, old_failed, old_all, ..] if starts_with_count => Some(GateFigure {
            name: "Failed requests",
            unit: "%",
            old: Some(percent_of(old_failed, old_all)),
            new: percent_of(failed, all),
            ..GateFigure::default()
        }),
        _ => None,
    }
}

/// `9 errors in 5 instance minutes (at most 12 pass); the old version had 4 in 15`
fn logged_errors(measured: &str) -> Option<GateFigure> {
    measured
        .split(' ')
        .nth(1)
        .filter(|word| *word == "errors")?;
    let (errors, minutes, max, old) = match numbers_in(measured)[..] {
        [errors, minutes] => (errors, minutes, None, None),
        [errors, minutes, max, old_errors, old_minutes] => {
            let old = old_errors / old_minutes.max(1.0);
            (errors, minutes, Some(max), Some(old))
        }
        _ => return None,
    };
    let minutes = minutes.max(1.0);
    Some(GateFigure {
        name: "Errors per instance per minute",
        old,
        new: errors / minutes,
        max: max.map(|max| max / minutes),
        ..GateFigure::default()
    })
}

/// One side of the built-in comparison.
struct ComparedSide {
    /// Per instance, as are the error lines.
    crashes: f64,
    cores: f64,
    memory_mib: f64,
    error_lines: f64,
    failed_percent: Option<f64>,
}

impl ComparedSide {
    /// `2 old instances: 0 restarts, 0 OOM kills, 0.10 cores, 100 MiB, 0 error lines, 1 of 9 requests failed`
    fn parse(text: &str) -> Option<ComparedSide> {
        let (name, figures) = text.split_once(": ")?;
        let instances = name.split(' ').next()?.parse::<f64>().ok()?.max(1.0);
        let numbers = numbers_in(figures);
        let [
            restarts,
            oom_kills,
            cores,
            memory_mib,
            lines,
            ref requests @ ..,
        ] = numbers[..]
        else {
            return None;
        };
        Some(ComparedSide {
            crashes: (restarts + oom_kills) / instances,
            cores,
            memory_mib,
            error_lines: lines / instances,
            failed_percent: match requests {
                [failed, all] => Some(percent_of(*failed, *all)),
                _ => None,
            },
        })
    }
}

fn compared_figures(gate: &CompareGate, measured: &str) -> Vec<GateFigure> {
    let side = |word: &str| {
        // The summary comes first, and can also have `new` or `old` as its second word.
        let parts = measured.split("; ");
        let mut parts = parts.filter(|part| part.split(' ').nth(1) == Some(word));
        parts.find_map(ComparedSide::parse)
    };
    let (Some(new), old) = (side("new"), side("old")) else {
        return Vec::new();
    };
    let old = old.as_ref();
    let figure =
        |name: &'static str, unit: &'static str, value: fn(&ComparedSide) -> f64| GateFigure {
            name,
            unit,
            old: old.map(value),
            new: value(&new),
            ..GateFigure::default()
        };
    let mut figures = vec![
        figure("Crashes per instance", "", |side| side.crashes),
        figure("Error lines per instance", "", |side| side.error_lines),
        GateFigure {
            max: old.and_then(|old| cpu_limit(gate, old.cores)),
            ..figure("CPU", "cores", |side| side.cores)
        },
        GateFigure {
            max: old.and_then(|old| memory_limit(gate, old.memory_mib)),
            ..figure("Memory", "MiB", |side| side.memory_mib)
        },
    ];
    if let Some(failed) = new.failed_percent {
        let old = old.and_then(|old| old.failed_percent);
        figures.push(GateFigure {
            name: "Failed requests",
            unit: "%",
            old,
            new: failed,
            min: None,
            max: old.and_then(|old| failure_limit(gate, old)),
        });
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    // These sentences are stored. When a producer is reworded, add its sentence and keep these.

    #[test]
    fn stored_counts_of_requests_and_errors_have_figures() {
        let values = |figure: GateFigure| (figure.old, figure.new, figure.max);
        for requests in [
            "2 of 50 requests failed, 1 of 100 on the version before",
            // Stored text.
            "2 of 50 requests failed, 1 of 100 on the version before: 40 % of what a judgement needs",
        ] {
            let figure = queried_failures(requests).map(values);
            assert_eq!(figure, Some((Some(1.0), 4.0, None)), "{requests}");
        }
        let errors =
            "10 errors in 5 instance minutes (at most 15 pass); the old version had 5 in 5";
        let figure = logged_errors(errors).map(values);
        assert_eq!(figure, Some((Some(1.0), 2.0, Some(3.0))));
    }

    #[test]
    fn a_stored_comparison_has_figures_whatever_its_summary_says() {
        let sides = "1 new instance in 60s: 0 restarts, 0 OOM kills, 0.10 cores, 400 MiB, 0 error lines; \
                     2 old instances: 0 restarts, 0 OOM kills, 0.10 cores, 100 MiB, 0 error lines";
        for summary in ["no worse than the old release", "the new release: too big"] {
            let figures = compared_figures(&CompareGate::default(), &format!("{summary}; {sides}"));
            let memory = figures.iter().find(|figure| figure.name == "Memory");
            let memory = memory.map(|figure| (figure.old, figure.new));
            assert_eq!(memory, Some((Some(100.0), 400.0)), "{summary}");
        }
    }
}
