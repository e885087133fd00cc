//! Collects the figures of a batch and of the old release in slices of time. Its size grows with the
//! logarithm of the soak, and not with the fleet.

use std::time::Duration;

use super::{PERIODS_IN_DOUBT, period_of};
use crate::fleet::{FigureIncreases, InstanceFigures, InstanceView, ObservedFleet};
use crate::names::InstanceName;
use crate::pipeline::CompareGate;

/// A slice covers this part of the period at least.
const SLICES_PER_PERIOD: u32 = 48;
/// A slice covers this part of the elapsed time at least.
const SLICES_PER_ELAPSED: u32 = 128;
/// A longer pause between two calls does not count as observed time.
const STEP_MAX: Duration = Duration::from_secs(10);
/// One in this many instances of a batch may be silent, so that one daemon does not stop thousands.
const SILENT_ONE_IN: usize = 20;

/// Errors, which come in bursts: a stack trace has many lines, and an outage fails many requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ErrorTally {
    pub(super) sum: u64,
    /// Samples with an error.
    pub(super) bursts: u64,
    /// The most errors in one sample.
    pub(super) largest: u64,
}

impl ErrorTally {
    fn of(count: u64) -> ErrorTally {
        ErrorTally {
            sum: count,
            bursts: count.min(1),
            largest: count,
        }
    }

    fn add(&mut self, other: ErrorTally) {
        self.sum = self.sum.saturating_add(other.sum);
        self.bursts += other.bursts;
        self.largest = self.largest.max(other.largest);
    }
}

/// The sums over the instances of one side.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SideCounts {
    /// Time of all its instances together.
    pub(super) observed_ms: u64,
    pub(super) cpu_ms: u64,
    pub(super) restarts: u64,
    pub(super) oom_kills: u64,
    pub(super) lines: ErrorTally,
    pub(super) has_requests: bool,
    pub(super) requests: u64,
    pub(super) failures: ErrorTally,
    /// The highest memory of any instance.
    pub(super) memory_highest: u64,
}

impl SideCounts {
    fn of(increase: &InstanceFigures) -> SideCounts {
        let requests = increase.requests.unwrap_or_default();
        SideCounts {
            observed_ms: increase.uptime_ms,
            cpu_ms: increase.cpu_ms,
            restarts: increase.restarts,
            oom_kills: increase.oom_kills,
            lines: ErrorTally::of(increase.error_lines),
            has_requests: increase.requests.is_some(),
            requests: requests.total,
            failures: ErrorTally::of(requests.errors),
            memory_highest: increase.memory_bytes,
        }
    }

    fn add(&mut self, other: &SideCounts) {
        self.observed_ms = self.observed_ms.saturating_add(other.observed_ms);
        self.cpu_ms = self.cpu_ms.saturating_add(other.cpu_ms);
        self.restarts = self.restarts.saturating_add(other.restarts);
        self.oom_kills = self.oom_kills.saturating_add(other.oom_kills);
        self.lines.add(other.lines);
        self.has_requests |= other.has_requests;
        self.requests = self.requests.saturating_add(other.requests);
        self.failures.add(other.failures);
        self.memory_highest = self.memory_highest.max(other.memory_highest);
    }

    /// The average CPU usage of an instance.
    pub(super) fn millicores(&self) -> Option<f64> {
        (self.observed_ms > 0).then(|| self.cpu_ms as f64 * 1000.0 / self.observed_ms as f64)
    }
}

#[derive(Debug)]
struct TimeSlice {
    start: Duration,
    /// The batch, then the old release.
    sides: [SideCounts; 2],
    /// The lowest average memory of the batch's instances.
    memory: Option<u64>,
}

/// What was measured during one batch's soak.
#[derive(Debug, Default)]
pub struct CanaryEvidence {
    /// The time for which the batch has reported.
    pub(super) elapsed: Duration,
    /// Why the batch or the old release is not measured now.
    pub(super) silence: Option<String>,
    /// Why its requests are not counted now.
    pub(super) scrape_error: Option<String>,
    /// Its endpoints answer, even if they have no counter yet.
    pub(super) is_scraped: bool,
    /// The number of reporting instances on each side.
    pub(super) sizes: [usize; 2],
    /// The average memory of the batch's instances, and their limit.
    pub(super) memory_now: u64,
    pub(super) memory_limit: u64,
    last_call: Option<Duration>,
    slices: Vec<TimeSlice>,
    /// Earlier kills have been judged already.
    has_passed: bool,
}

impl CanaryEvidence {
    /// For instances that have passed the gate before.
    pub fn after_passing() -> CanaryEvidence {
        CanaryEvidence {
            has_passed: true,
            ..CanaryEvidence::default()
        }
    }

    /// Adds the increases at a monotonic time. `is_old` selects the instances of other releases, of
    /// which those that serve are the baseline.
    pub fn add(
        &mut self,
        gate: &CompareGate,
        now: Duration,
        (observation, increases): (&ObservedFleet, &FigureIncreases),
        batch: &[InstanceName],
        is_old: impl Fn(&InstanceView) -> bool,
    ) {
        let new: Vec<&InstanceFigures> =
            batch.iter().filter_map(|one| increases.get(one)).collect();
        let old = observation.instances.iter();
        let serving: Vec<&InstanceView> = old
            .filter(|view| view.available() && is_old(view))
            .collect();
        let old: Vec<&InstanceFigures> = serving
            .iter()
            .filter_map(|view| increases.get(&view.name))
            .collect();
        self.sizes = [new.len(), old.len()];
        self.note_gaps(observation, increases, batch);
        // A release without a daemon can never be measured, and must not hold up its successor.
        if old.is_empty() && serving.iter().any(|view| view.guest.is_some()) {
            self.silence
                .get_or_insert_with(|| "no instance of the old release reports figures".to_owned());
        }
        self.is_scraped = new.iter().all(|one| one.requests.is_some());
        let start = self.elapsed;
        let step = now.saturating_sub(self.last_call.replace(now).unwrap_or(now));
        if self.silence.is_none() {
            self.elapsed += step.min(STEP_MAX);
        }
        let is_first = self.slices.is_empty();
        let width = (period_of(gate) / SLICES_PER_PERIOD).max(start / SLICES_PER_ELAPSED);
        if self
            .slices
            .last()
            .is_none_or(|last| start >= last.start + width)
        {
            self.slices.push(TimeSlice {
                start,
                sides: Default::default(),
                memory: None,
            });
        }
        let slice = self.slices.last_mut().expect("one was added if needed");
        for (side, increases) in slice.sides.iter_mut().zip([&new, &old]) {
            // The first increases belong to the time before the soak.
            for increase in increases.iter().filter(|_| !is_first) {
                side.add(&SideCounts::of(increase));
            }
        }
        if is_first && !self.has_passed {
            // A killed child process does not restart its service, so nothing else has noticed it.
            let views = observation
                .instances
                .iter()
                .filter(|one| batch.contains(&one.name));
            let figures = views.filter_map(|view| view.guest.as_ref()?.figures.as_ref());
            slice.sides[0].oom_kills = figures
                .map(|one| one.oom_kills)
                .fold(0, u64::saturating_add);
        }
        let memory = new.iter().map(|one| one.memory_bytes);
        let memory = memory.fold(0, u64::saturating_add);
        if let Some(average) = memory.checked_div(new.len() as u64) {
            slice.memory = Some(slice.memory.unwrap_or(average).min(average));
            self.memory_now = average;
            self.memory_limit = new[0].memory_limit_bytes;
        }
    }

    fn note_gaps(
        &mut self,
        observation: &ObservedFleet,
        increases: &FigureIncreases,
        batch: &[InstanceName],
    ) {
        let tolerated = batch.len() / SILENT_ONE_IN;
        let mut silent = batch.iter().filter(|name| !increases.contains_key(*name));
        self.silence = silent.nth(tolerated).map(|name| {
            let why = match observation.instance(name).map(|view| view.guest.as_ref()) {
                Some(None) => "its image has no `app` services, or it is not running",
                Some(Some(guest)) => guest
                    .unreachable
                    .as_deref()
                    .unwrap_or("no samples have arrived"),
                None => "it does not exist",
            };
            format!("instance {name} cannot be measured: {why}")
        });
        let mut unread = batch.iter().filter_map(|name| {
            // A standby instance may have stopped the service that has the endpoint.
            let error = increases.get(name)?.scrape_error.as_ref()?;
            observation
                .instance(name)?
                .in_rotation
                .then_some((name, error))
        });
        self.scrape_error = unread.nth(tolerated).map(|(name, error)| {
            format!("cannot read the metrics endpoint of instance {name}: {error}")
        });
    }

    fn slices_in(&self, from: Duration, to: Duration) -> impl Iterator<Item = &TimeSlice> {
        let slices = self.slices.iter();
        slices.filter(move |slice| (from..to).contains(&slice.start))
    }

    /// The sums of the batch and of the old release in a span of the elapsed time.
    pub(super) fn between(&self, from: Duration, to: Duration) -> [SideCounts; 2] {
        let mut sums = [SideCounts::default(); 2];
        for slice in self.slices_in(from, to) {
            sums[0].add(&slice.sides[0]);
            sums[1].add(&slice.sides[1]);
        }
        sums
    }

    pub(super) fn since(&self, from: Duration) -> [SideCounts; 2] {
        self.between(from, Duration::MAX)
    }

    pub(super) fn after_warmup(&self, period: Duration) -> [SideCounts; 2] {
        self.since(period / 4)
    }

    /// The sums of the last period or the last two slices, once the time for doubts is over. A late
    /// fault would take long to show in the sums of the whole time.
    pub(super) fn recent(&self, period: Duration) -> Option<[SideCounts; 2]> {
        let span = period.max(self.elapsed / SLICES_PER_ELAPSED * 2);
        (self.elapsed > period * PERIODS_IN_DOUBT).then(|| self.since(self.elapsed - span))
    }

    /// Whether old instances were measured for half the time after the warm-up.
    pub(super) fn has_baseline(&self, period: Duration) -> bool {
        let observed = Duration::from_millis(self.after_warmup(period)[1].observed_ms);
        !observed.is_zero() && observed >= self.elapsed.saturating_sub(period / 4) / 2
    }

    /// The batch's lowest memory in each quarter of the time after the warm-up. The lowest value hides
    /// garbage that is collected later.
    pub(super) fn memory_levels(&self, period: Duration) -> Option<[f64; 4]> {
        let quarter = self.elapsed.checked_sub(period / 4)? / 4;
        let level = |index: u32| {
            let from = period / 4 + quarter * index;
            let slices = self.slices_in(from, from + quarter);
            Some(slices.filter_map(|slice| slice.memory).min()? as f64)
        };
        Some([level(0)?, level(1)?, level(2)?, level(3)?])
    }
}
