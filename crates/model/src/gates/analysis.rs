//! Decides the gate `compare: {}` from what the guest daemons measure.
//!
//! ```text
//! 0          for/4                     for                             3 x for
//! |-- warm-up --|-- clearly worse fails --|-- passes, unless in doubt --|-- doubt passes --> soak ends
//! ```
//!
//! Crashes count from the start. Every other signal must persist before it fails a batch, because a
//! new instance differs from old ones for harmless reasons: it compiles, fills caches and opens
//! connections. See docs/design/rollouts.md#canary-analysis.

mod evidence;
mod signals;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::fleet::{GateMeasurement, GateOutcome, GateValues, ReleaseValues};
use crate::pipeline::{CompareGate, ComparedSignal, Decimal};
pub use evidence::CanaryEvidence;
use evidence::SideCounts;
use signals::{SignalVerdict, Thresholds};

/// The default of `for`.
const PERIOD: Duration = Duration::from_secs(60);
/// The default of `maxRatio`.
const MAX_RATIO: f64 = 2.0;
/// A doubt extends the observation to this many periods.
const PERIODS_IN_DOUBT: u32 = 3;

/// The least time for which a batch is measured.
pub fn period_of(gate: &CompareGate) -> Duration {
    gate.period.map_or(PERIOD, |period| period.duration())
}

fn ratio_of(gate: &CompareGate) -> f64 {
    gate.max_ratio.as_ref().map_or(MAX_RATIO, Decimal::value)
}

/// The cores that pass at equal load; `None` if the gate ignores CPU.
pub(super) fn cpu_limit(gate: &CompareGate, old_cores: f64) -> Option<f64> {
    let is_judged = !gate.ignore.contains(&ComparedSignal::Cpu);
    is_judged.then(|| ratio_of(gate) * old_cores + signals::CPU_MARGIN / 1000.0)
}

/// The constant memory that passes, in MiB; `None` if the gate ignores memory.
pub(super) fn memory_limit(gate: &CompareGate, old_mib: f64) -> Option<f64> {
    let is_judged = !gate.ignore.contains(&ComparedSignal::Memory);
    is_judged.then(|| ratio_of(gate) * old_mib + signals::MEMORY_MARGIN / signals::MIB)
}

/// The percentage of failed requests that passes, without the allowance for chance; `None` if the
/// gate ignores requests.
pub(super) fn failure_limit(gate: &CompareGate, old_percent: f64) -> Option<f64> {
    let is_judged = !gate.ignore.contains(&ComparedSignal::Requests);
    let floor = gate.floor.as_ref().map_or(super::FLOOR, Decimal::value);
    is_judged.then(|| (ratio_of(gate) * old_percent).max(100.0 * floor))
}

/// Judges a batch against the old release, and describes what was measured. A failure is final.
pub fn judge_canary(gate: &CompareGate, evidence: &CanaryEvidence) -> GateMeasurement {
    let period = period_of(gate);
    let limits = Thresholds {
        period,
        ratio: ratio_of(gate),
        floor: gate.floor.as_ref().map_or(super::FLOOR, Decimal::value),
        is_overdue: evidence.elapsed >= period * PERIODS_IN_DOUBT,
    };
    let is_judged = |signal: ComparedSignal| !gate.ignore.contains(&signal);
    let others = [
        (
            ComparedSignal::Requests,
            signals::judge_requests(evidence, &limits),
        ),
        (
            ComparedSignal::Logs,
            signals::error_lines(evidence, &limits),
        ),
        (
            ComparedSignal::Memory,
            signals::judge_memory(evidence, &limits),
        ),
        (ComparedSignal::Cpu, signals::judge_cpu(evidence, &limits)),
    ];
    let others = others.into_iter().filter(|(signal, _)| is_judged(*signal));
    let mut verdicts = vec![signals::judge_crashes(evidence, &limits)];
    verdicts.extend(others.map(|(_, verdict)| verdict));
    let worse = verdicts.iter().find_map(SignalVerdict::worse);
    let doubt = verdicts.iter().find_map(SignalVerdict::doubt);
    let scrape_error = evidence.scrape_error.as_ref();
    let scrape_error = scrape_error.filter(|_| is_judged(ComparedSignal::Requests));
    // Most libraries create a counter at the first request, which a quiet service may never get.
    let is_quiet =
        evidence.is_scraped && evidence.since(Duration::ZERO)[1].requests < signals::REQUESTS_MIN;
    let (note, scrape_error) = match scrape_error {
        Some(error) if is_quiet => (format!("; {error}"), None),
        error => (String::new(), error),
    };
    let (outcome, summary) = match (worse, evidence.silence.as_ref().or(scrape_error), doubt) {
        (Some(worse), ..) => (GateOutcome::Shut, worse.to_owned()),
        (None, Some(missing), _) => (GateOutcome::Unknown, missing.clone()),
        _ if evidence.elapsed < period => (
            GateOutcome::Unknown,
            format!("measuring for {}s", period.as_secs()),
        ),
        (None, None, Some(doubt)) => (GateOutcome::Unknown, format!("still measuring: {doubt}")),
        (None, None, None) if evidence.has_baseline(period) => (
            GateOutcome::Open,
            "no worse than the old release".to_owned(),
        ),
        (None, None, None) => (
            GateOutcome::Open,
            "no crashes, and no old release to compare with".to_owned(),
        ),
    };
    let (figures, values) = describe_evidence(evidence, period);
    values.judged(outcome, format!("{summary}{figures}{note}"))
}

/// The figures of both sides: crashes over the whole time, the rest after the warm-up.
fn describe_evidence(evidence: &CanaryEvidence, period: Duration) -> (String, GateValues) {
    let [all_new, all_old] = evidence.since(Duration::ZERO);
    let is_warm = evidence.elapsed > period / 2;
    let [new, old] = match is_warm {
        true => evidence.after_warmup(period),
        false => [all_new, all_old],
    };
    let side = |name: &str, size: usize, counts: &SideCounts, all: &SideCounts, memory: u64| {
        let cores = counts.millicores()? / 1000.0;
        let requests = match counts.has_requests {
            true => format!(
                ", {} of {} requests failed",
                counts.failures.sum, counts.requests
            ),
            false => String::new(),
        };
        let words = format!(
            "; {name}: {} restarts, {} OOM kills, {cores:.2} cores, {} MiB, {} error lines{requests}",
            all.restarts,
            all.oom_kills,
            memory >> 20,
            counts.lines.sum
        );
        let values = ReleaseValues {
            instances: size as f64,
            crashes: all.restarts as f64 + all.oom_kills as f64,
            error_lines: counts.lines.sum as f64,
            cores,
            memory_mib: (memory >> 20) as f64,
            requests: counts
                .has_requests
                .then_some((counts.failures.sum as f64, counts.requests as f64)),
        };
        Some((words, values))
    };
    let (size, seconds) = (evidence.sizes, evidence.elapsed.as_secs());
    let [new_noun, old_noun] = size.map(|count| if count == 1 { "instance" } else { "instances" });
    let warm_up = if is_warm { ", without warm-up" } else { "" };
    let new_name = format!("{} new {new_noun} in {seconds}s{warm_up}", size[0]);
    let (new_words, new) = side(&new_name, size[0], &new, &all_new, evidence.memory_now).unzip();
    let old_name = format!("{} old {old_noun}", size[1]);
    let (old_words, old) = side(&old_name, size[1], &old, &all_old, old.memory_highest).unzip();
    let values = new.map_or(GateValues::Nothing, |new| GateValues::Releases { new, old });
    (new_words.into_iter().chain(old_words).collect(), values)
}
