//! One rule for each signal of a canary.

use std::time::Duration;

use super::PERIODS_IN_DOUBT;
use super::evidence::{CanaryEvidence, ErrorTally, SideCounts};

/// Standard deviations by which a count may exceed the allowed one by chance.
const DEVIATIONS: f64 = 3.0;
/// The same for the recent counts, which get many chances during a long wait.
const RECENT_DEVIATIONS: f64 = 6.0;
/// Errors in fewer samples than this are no pattern.
const BURSTS_MIN: u64 = 4;
/// Fewer requests than this say nothing about how the traffic is split.
pub(super) const REQUESTS_MIN: u64 = 20;
/// Additional CPU usage that always passes, in thousandths of a core.
pub(super) const CPU_MARGIN: f64 = 200.0;
/// CPU usage that has fallen below this part of its earlier value is still settling.
const CPU_SETTLING: f64 = 0.8;
pub(super) const MIB: f64 = 1024.0 * 1024.0;
/// Growth that is worth a longer look.
const GROWTH_NOTICED: f64 = MIB;
/// Growth that can be a leak.
const LEAK_MIN: f64 = 8.0 * MIB;
/// A cache fills up to the level of the old release. Growth beyond this multiple of it is a leak.
const LEAK_RATIO: f64 = 1.25;
/// Additional constant memory that always passes.
pub(super) const MEMORY_MARGIN: f64 = 128.0 * MIB;
/// Without a baseline, growth fails if it reaches the memory limit within this many periods.
const PERIODS_TO_LIMIT: f64 = 10.0;

/// The gate's settings.
pub(super) struct Thresholds {
    pub(super) period: Duration,
    pub(super) ratio: f64,
    /// The share of failed requests that always passes.
    pub(super) floor: f64,
    /// The time for doubts has run out.
    pub(super) is_overdue: bool,
}

/// What one signal says.
pub(super) enum SignalVerdict {
    Fine,
    /// More time may show that the batch is worse.
    Doubt(&'static str),
    Worse(&'static str),
}

impl SignalVerdict {
    pub(super) fn worse(&self) -> Option<&'static str> {
        match self {
            SignalVerdict::Worse(why) => Some(why),
            _ => None,
        }
    }

    pub(super) fn doubt(&self) -> Option<&'static str> {
        match self {
            SignalVerdict::Doubt(why) => Some(why),
            _ => None,
        }
    }
}

/// The batch's instance time as a multiple of the old release's.
fn time_share(new: &SideCounts, old: &SideCounts) -> f64 {
    new.observed_ms as f64 / old.observed_ms.max(1) as f64
}

/// The same, or its share of the requests if that is higher: connections are not spread evenly.
fn work_share(new: &SideCounts, old: &SideCounts) -> f64 {
    match old.requests >= REQUESTS_MIN {
        true => time_share(new, old).max(new.requests as f64 / old.requests as f64),
        false => time_share(new, old),
    }
}

/// One crash fails, unless the old release crashes about as often.
pub(super) fn judge_crashes(evidence: &CanaryEvidence, limits: &Thresholds) -> SignalVerdict {
    let [new, old] = evidence.since(Duration::ZERO);
    let is_worse = |ours: u64, theirs: u64| {
        let expected = limits.ratio * theirs as f64 * time_share(&new, &old);
        ours as f64 > expected + DEVIATIONS * expected.sqrt()
    };
    if is_worse(new.oom_kills, old.oom_kills) {
        SignalVerdict::Worse("the new release runs out of memory")
    } else if is_worse(new.restarts, old.restarts) {
        SignalVerdict::Worse("the new release crashes")
    } else {
        SignalVerdict::Fine
    }
}

pub(super) fn judge_requests(evidence: &CanaryEvidence, limits: &Thresholds) -> SignalVerdict {
    judge_both_spans(evidence, limits, |[new, old], deviations| {
        let floor = limits.floor * new.requests as f64;
        if !old.has_requests && new.failures.bursts >= BURSTS_MIN && new.failures.sum as f64 > floor
        {
            return SignalVerdict::Doubt(
                "requests fail, and those of the old release are not counted",
            );
        }
        if old.requests == 0 {
            return SignalVerdict::Fine;
        }
        let allowed = (new.requests as f64 / old.requests as f64, floor, deviations);
        let why = "more requests fail than on the old release";
        judge_excess_errors([new.failures, old.failures], allowed, limits, why)
    })
}

pub(super) fn error_lines(evidence: &CanaryEvidence, limits: &Thresholds) -> SignalVerdict {
    judge_both_spans(evidence, limits, |[new, old], deviations| {
        let allowed = (work_share(&new, &old), 0.0, deviations);
        let why = "more errors are logged than on the old release";
        judge_excess_errors([new.lines, old.lines], allowed, limits, why)
    })
}

/// Applies a rule to the recent sums, and to those since the warm-up, each with its deviations.
fn judge_both_spans(
    evidence: &CanaryEvidence,
    limits: &Thresholds,
    rule: impl Fn([SideCounts; 2], f64) -> SignalVerdict,
) -> SignalVerdict {
    if !evidence.has_baseline(limits.period) {
        return SignalVerdict::Fine;
    }
    match evidence
        .recent(limits.period)
        .map(|sums| rule(sums, RECENT_DEVIATIONS))
    {
        Some(worse @ SignalVerdict::Worse(_)) => worse,
        _ => rule(evidence.after_warmup(limits.period), DEVIATIONS),
    }
}

/// Compares errors as a Poisson process of bursts, ignoring the batch's largest.
fn judge_excess_errors(
    [new, old]: [ErrorTally; 2],
    (share, floor, deviations): (f64, f64, f64),
    limits: &Thresholds,
    why: &'static str,
) -> SignalVerdict {
    if new.bursts < 2 {
        return SignalVerdict::Fine;
    }
    let count = (new.sum - new.largest) as f64;
    let burst = (count + old.sum as f64) / (new.bursts - 1 + old.bursts) as f64;
    // One burst is added, because a short time without any does not prove a rate of zero.
    let expected = (limits.ratio * (old.sum as f64 + burst) * share).max(floor);
    if new.bursts >= BURSTS_MIN && count > expected + deviations * (expected * burst).sqrt() {
        SignalVerdict::Worse(why)
    } else if count > expected / limits.ratio && new.sum as f64 > expected && !limits.is_overdue {
        SignalVerdict::Doubt(why)
    } else {
        SignalVerdict::Fine
    }
}

/// High usage fails once it has lasted for the extended time and has stopped falling.
pub(super) fn judge_cpu(evidence: &CanaryEvidence, limits: &Thresholds) -> SignalVerdict {
    let half = limits.period / 2;
    let high_usage = |halves_ago: u32| {
        let to = evidence.elapsed.checked_sub(half * halves_ago)?;
        let [new, old] = evidence.between(to.saturating_sub(half), to);
        let (ours, theirs) = (new.millicores()?, old.millicores()?);
        let traffic = work_share(&new, &old) / time_share(&new, &old);
        (ours > limits.ratio * theirs * traffic + CPU_MARGIN).then_some(ours)
    };
    let why = "the new release uses more CPU";
    match [0, 1, 2].map(high_usage) {
        [None, ..] => SignalVerdict::Fine,
        [Some(now), Some(_), Some(before)] if limits.is_overdue && now >= CPU_SETTLING * before => {
            SignalVerdict::Worse(why)
        }
        _ => SignalVerdict::Doubt(why),
    }
}

/// A leak grows steadily past the old release's level. A cache slows down, or stays below it.
pub(super) fn judge_memory(evidence: &CanaryEvidence, limits: &Thresholds) -> SignalVerdict {
    let period = limits.period;
    if evidence.elapsed < period {
        return SignalVerdict::Fine;
    }
    let Some([first, second, third, level]) = evidence.memory_levels(period) else {
        return match limits.is_overdue {
            true => SignalVerdict::Fine,
            false => SignalVerdict::Doubt("too few samples"),
        };
    };
    let growth = level - first;
    let step = growth / 3.0;
    let is_steady =
        (second - first).min(third - second) >= step / 4.0 && level - third >= step / 2.0;
    let is_leaking = is_steady && growth >= LEAK_MIN;
    let is_growing = growth >= GROWTH_NOTICED && level - second >= growth / 3.0;
    let per_period =
        step * period.as_secs_f64() / ((evidence.elapsed - period / 4) / 4).as_secs_f64();
    let leaks = "the new release's memory usage keeps growing";
    if !evidence.has_baseline(period) {
        let limit = evidence.memory_limit as f64;
        let runs_out = limit > 0.0 && level + PERIODS_TO_LIMIT * per_period >= limit;
        return match limits.is_overdue {
            true if runs_out && is_leaking => SignalVerdict::Worse(leaks),
            false if runs_out && is_growing => SignalVerdict::Doubt(leaks),
            _ => SignalVerdict::Fine,
        };
    }
    let old = evidence.after_warmup(period)[1].memory_highest as f64;
    let is_large = level > limits.ratio * old + MEMORY_MARGIN;
    let larger = "the new release uses more memory";
    let may_leak =
        is_growing && level + f64::from(PERIODS_IN_DOUBT) * per_period > LEAK_RATIO * old;
    match limits.is_overdue {
        _ if is_leaking && level > limits.ratio.max(LEAK_RATIO) * old => {
            SignalVerdict::Worse(leaks)
        }
        true if is_leaking && level > LEAK_RATIO * old => SignalVerdict::Worse(leaks),
        true if is_large => SignalVerdict::Worse(larger),
        false if may_leak => SignalVerdict::Doubt(leaks),
        false if is_large => SignalVerdict::Doubt(larger),
        _ => SignalVerdict::Fine,
    }
}
