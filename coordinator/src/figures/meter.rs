//! Turns the running sums of one fleet's watcher into minutes, and holds them until they are stored.

use std::collections::{BTreeSet, VecDeque};

use oast_artifacts::FigureSegment;
use oast_guest_protocol::error_kind;
use oast_model::fleet::ReleaseFigures;
use oast_model::time::Timestamp;
use oast_proto::worker::v1::{FigureMinute, ReleaseMinute};
use prost::Message as _;

use super::{MINUTE_MS, MINUTES_PER_DAY};

/// What was counted during a longer silence belongs to no minute, and is left out.
const SILENCE_MAX_MS: u64 = 2 * MINUTE_MS;
/// After a longer silence, nobody knows what the fleet did meanwhile.
const GAP_MS: u64 = 30_000;
/// The minutes that wait for a store that fails.
const UNSTORED_MAX: usize = 60;
/// The kinds of errors that one release stores in a day.
const ERROR_KINDS_MAX: usize = 40;
/// The same for all releases of a fleet.
const FLEET_ERROR_KINDS_MAX: usize = 10 * ERROR_KINDS_MAX;

/// When a sample was taken, and for whom.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SampleContext<'a> {
    pub(crate) now: Timestamp,
    pub(crate) team: &'a str,
    /// The ledger's sequence number.
    pub(crate) seq: u64,
}

/// One fleet in one term.
#[derive(Debug, Default)]
pub(crate) struct FleetMeter {
    /// The latest sums, and their time.
    last: Option<(Vec<ReleaseFigures>, u64)>,
    /// The release that last had most instances.
    incumbent: String,
    /// Oldest first.
    unstored: VecDeque<FigureMinute>,
    /// A day, and its kinds of errors with their releases.
    error_kinds: (u64, BTreeSet<(String, u64)>),
    /// `None` before the first write and after a failed one.
    segment: Option<FigureSegment>,
}

/// Finished minutes of one day.
#[derive(Debug)]
pub(crate) struct FigureWrite {
    pub(crate) segment: FigureSegment,
    pub(crate) bytes: Vec<u8>,
    /// The minute and sequence number of each.
    keys: Vec<(u64, u64)>,
}

impl FleetMeter {
    pub(crate) fn sample(&mut self, cx: SampleContext<'_>, mut releases: Vec<ReleaseFigures>) {
        // The worker is older, or the provider is not responding.
        releases.retain(|sums| sums.measured_ms > 0);
        if releases.is_empty() {
            return;
        }
        let now_ms = cx.now.as_millis();
        let last = self.last.take();
        if (last.as_ref()).is_none_or(|(_, at_ms)| now_ms.abs_diff(*at_ms) > GAP_MS) {
            self.open_minute(now_ms / MINUTE_MS, cx).resumed_ms = now_ms;
        }
        let last = last.filter(|(_, at_ms)| now_ms.abs_diff(*at_ms) <= SILENCE_MAX_MS);
        for sums in &releases {
            let (before, covered_ms) = match &last {
                Some((all, at_ms)) => {
                    let before = all.iter().find(|one| one.release == sums.release);
                    (before, now_ms.saturating_sub(*at_ms))
                }
                None => (Some(sums), 0),
            };
            self.add(cx, before, sums, covered_ms);
        }
        let running = releases.iter().filter(|sums| sums.instances > 0);
        if let Some(largest) = running.max_by_key(|sums| sums.instances) {
            self.incumbent.clone_from(&largest.release);
        }
        self.last = Some((releases, now_ms));
    }

    fn add(
        &mut self,
        cx: SampleContext<'_>,
        before: Option<&ReleaseFigures>,
        sums: &ReleaseFigures,
        covered_ms: u64,
    ) {
        let was_running = before.is_some_and(|before| before.instances > 0);
        // Sums that have fallen are those of another watcher.
        let before = before.filter(|before| before.measured_ms <= sums.measured_ms);
        let mut more = increase(&before.cloned().unwrap_or_default(), sums);
        if sums.instances == 0 && more.measured_ms == 0 {
            return;
        }
        more.covered_ms = covered_ms;
        if !was_running && self.incumbent != sums.release {
            more.started_after.clone_from(&self.incumbent);
            more.started_at_ms = (cx.now.as_millis() % MINUTE_MS) as u32;
        }
        let minute = cx.now.as_millis() / MINUTE_MS;
        self.add_error_kinds(minute / MINUTES_PER_DAY, &sums.error_kinds, &mut more);
        if let Some(line) = sums
            .last_error
            .as_ref()
            .filter(|_| more.failed_requests > 0)
        {
            let known = &mut self.error_kinds.1;
            let key = (format!("quoted for {}", more.release), error_kind(line));
            if known.len() < FLEET_ERROR_KINDS_MAX && known.insert(key) {
                more.quoted_errors.push(line.clone());
            }
        }
        let open = self.open_minute(minute, cx);
        match open
            .releases
            .iter_mut()
            .find(|it| it.release == more.release)
        {
            Some(sums) => add_minute(sums, &more),
            None => open.releases.push(more),
        }
    }

    fn add_error_kinds(&mut self, day: u64, lines: &[String], to: &mut ReleaseMinute) {
        if self.error_kinds.0 != day {
            self.error_kinds = (day, BTreeSet::new());
        }
        let known = &mut self.error_kinds.1;
        for line in lines {
            let key = (to.release.clone(), error_kind(line));
            if known.contains(&key) {
                continue;
            }
            let own = known.iter().filter(|(release, _)| *release == to.release);
            if own.count() >= ERROR_KINDS_MAX || known.len() >= FLEET_ERROR_KINDS_MAX {
                to.lacks_error_kinds = true;
                return;
            }
            known.insert(key);
            to.error_kinds.push(line.clone());
        }
    }

    fn open_minute(&mut self, minute: u64, cx: SampleContext<'_>) -> &mut FigureMinute {
        let is_open = |it: &FigureMinute| it.minute == minute && it.team == cx.team;
        if !self.unstored.back().is_some_and(is_open) {
            if self.unstored.len() >= UNSTORED_MAX {
                self.unstored.pop_front();
            }
            self.unstored.push_back(FigureMinute {
                minute,
                team: cx.team.to_owned(),
                seq: cx.seq,
                ..FigureMinute::default()
            });
        }
        self.unstored.back_mut().expect("it was just added")
    }

    pub(crate) fn unstored(&self) -> Vec<FigureMinute> {
        self.unstored.iter().cloned().collect()
    }

    pub(crate) fn is_stored(&self) -> bool {
        self.unstored.is_empty()
    }

    /// The next write of the minutes other than that of `open`. `writer` names a new segment.
    pub(crate) fn next_write(&self, open: Option<Timestamp>, writer: u64) -> Option<FigureWrite> {
        let open = open.map(|now| now.as_millis() / MINUTE_MS);
        let day = self.unstored.front()?.minute / MINUTES_PER_DAY;
        let is_due =
            |it: &&FigureMinute| Some(it.minute) != open && it.minute / MINUTES_PER_DAY == day;
        let due: Vec<&FigureMinute> = self.unstored.iter().take_while(is_due).collect();
        let new = FigureSegment {
            day,
            writer,
            length: 0,
        };
        (!due.is_empty()).then(|| FigureWrite {
            segment: self.segment.filter(|it| it.day == day).unwrap_or(new),
            bytes: (due
                .iter()
                .flat_map(|it| it.encode_length_delimited_to_vec()))
            .collect(),
            keys: due.iter().map(|it| (it.minute, it.seq)).collect(),
        })
    }

    /// Forgets what was stored. A failed write is repeated in a new segment.
    pub(crate) fn record_write(&mut self, stored: Option<&FigureWrite>) {
        self.segment = stored.map(|write| write.segment);
        let keys = stored.map_or(&[][..], |write| &write.keys);
        self.unstored
            .retain(|it| !keys.contains(&(it.minute, it.seq)));
    }
}

fn increase(before: &ReleaseFigures, now: &ReleaseFigures) -> ReleaseMinute {
    let (requests, earlier) = (now.requests, before.requests.unwrap_or_default());
    let durations = now.durations.since(&before.durations);
    let has_buckets = durations.p95_micros().is_some();
    let below = [0].into_iter().chain(durations.within);
    let buckets = durations.within.into_iter().zip(below);
    let buckets = buckets.map(|(within, below)| within.saturating_sub(below));
    ReleaseMinute {
        release: now.release.clone(),
        instances: now.instances,
        memory_bytes: now.largest_memory_bytes,
        measured_ms: now.measured_ms.saturating_sub(before.measured_ms),
        cpu_ms: now.cpu_ms.saturating_sub(before.cpu_ms),
        restarts: now.restarts.saturating_sub(before.restarts),
        oom_kills: now.oom_kills.saturating_sub(before.oom_kills),
        error_lines: now.error_lines.saturating_sub(before.error_lines),
        requests: requests.map(|it| it.total.saturating_sub(earlier.total)),
        failed_requests: requests.map_or(0, |it| it.errors.saturating_sub(earlier.errors)),
        timed_requests: durations.count,
        total_micros: durations.total_micros,
        buckets: buckets.filter(|_| has_buckets).collect(),
        lacks_error_kinds: now.lacks_error_kinds,
        ..ReleaseMinute::default()
    }
}

/// Adds a later period of the same release. An instance can report any number, so sums saturate.
pub(super) fn add_minute(sums: &mut ReleaseMinute, more: &ReleaseMinute) {
    sums.instances = sums.instances.max(more.instances);
    sums.memory_bytes = sums.memory_bytes.max(more.memory_bytes);
    if let Some(requests) = more.requests {
        sums.requests = Some(sums.requests.unwrap_or(0).saturating_add(requests));
    }
    sums.buckets
        .resize(sums.buckets.len().max(more.buckets.len()), 0);
    let counters = [
        (&mut sums.covered_ms, &more.covered_ms),
        (&mut sums.measured_ms, &more.measured_ms),
        (&mut sums.cpu_ms, &more.cpu_ms),
        (&mut sums.restarts, &more.restarts),
        (&mut sums.oom_kills, &more.oom_kills),
        (&mut sums.error_lines, &more.error_lines),
        (&mut sums.failed_requests, &more.failed_requests),
        (&mut sums.timed_requests, &more.timed_requests),
        (&mut sums.total_micros, &more.total_micros),
    ];
    let buckets = sums.buckets.iter_mut().zip(&more.buckets);
    for (sum, more) in counters.into_iter().chain(buckets) {
        *sum = sum.saturating_add(*more);
    }
    if sums.started_after.is_empty() {
        sums.started_after.clone_from(&more.started_after);
        sums.started_at_ms = more.started_at_ms;
    }
    sums.error_kinds.extend_from_slice(&more.error_kinds);
    sums.quoted_errors.extend_from_slice(&more.quoted_errors);
    sums.lacks_error_kinds |= more.lacks_error_kinds;
}

#[cfg(test)]
pub(crate) mod tests {
    use oast_model::fleet::{RequestCounts, RequestDurations};

    use super::*;

    /// Two instances that have served 100 requests a second, of 40 ms each, for so many seconds.
    pub(crate) fn sums(release: &str, seconds: u64, failing_percent: u64) -> ReleaseFigures {
        let total = seconds * 100;
        ReleaseFigures {
            release: release.to_owned(),
            instances: 2,
            largest_memory_bytes: 64 << 20,
            measured_ms: seconds * 2_000,
            cpu_ms: seconds * 500,
            requests: Some(RequestCounts {
                total,
                errors: seconds * failing_percent,
            }),
            durations: RequestDurations {
                count: total,
                total_micros: total * 40_000,
                within: RequestDurations::BOUNDS_MICROS.map(|it| total * u64::from(it >= 40_000)),
            },
            ..ReleaseFigures::default()
        }
    }

    pub(crate) fn at(second: u64) -> SampleContext<'static> {
        SampleContext {
            now: Timestamp::from_millis(second * 1_000),
            team: "payments",
            seq: 1_000_000 + second,
        }
    }

    fn requests(meter: &FleetMeter) -> Vec<(u64, u64)> {
        let all = meter.unstored().into_iter();
        all.map(|it| (it.minute, it.releases[0].requests.unwrap()))
            .collect()
    }

    #[test]
    fn each_request_counts_once_across_a_new_watcher_and_none_from_before_or_a_silence() {
        let mut meter = FleetMeter::default();
        for (second, counted) in [
            (50, 900),
            (55, 905),
            (60, 910),
            (65, 3),
            (70, 8),
            (400, 338),
        ] {
            meter.sample(at(second), vec![sums("web:1", counted, 0)]);
            meter.sample(at(second + 1), Vec::new());
        }
        assert_eq!(requests(&meter), [(0, 500), (1, 1_300), (6, 0)]);
        let resumed = meter.unstored().into_iter().map(|it| it.resumed_ms);
        assert!(resumed.eq([50_000, 0, 400_000]));
    }

    #[test]
    fn a_failed_write_is_repeated_elsewhere_and_the_open_minute_waits() {
        let mut meter = FleetMeter::default();
        let day = MINUTES_PER_DAY * 60;
        for second in [day - 65, day - 5, day + 5] {
            meter.sample(at(second), vec![sums("web:1", second, 0)]);
        }
        let now = Some(at(day + 5).now);
        let first = meter.next_write(now, 1).unwrap();
        meter.record_write(None);
        let second = meter.next_write(now, 2).unwrap();
        assert_eq!((second.segment.writer, &second.bytes), (2, &first.bytes));
        meter.record_write(Some(&second));
        assert!(meter.next_write(now, 3).is_none());
        let last = meter.next_write(None, 3).unwrap().segment;
        assert_eq!((last.day, last.writer), (1, 3));
    }

    #[test]
    fn a_week_of_two_large_releases_with_endless_errors_takes_less_than_5_mib() {
        let (mut meter, mut bytes) = (FleetMeter::default(), 0);
        for minute in 1..=7 * MINUTES_PER_DAY {
            let release = |number: u8| {
                let name = format!("{}:{number}000+12", "x".repeat(63));
                let letter = |digit: u8| char::from(digit - b'0' + b'k');
                let word: String = minute.to_string().bytes().map(letter).collect();
                ReleaseFigures {
                    error_kinds: vec![format!("{word:.<300}")],
                    ..sums(&name, minute * 60_000, 50)
                }
            };
            meter.sample(at(minute * 60), vec![release(1), release(2)]);
            let write = meter.next_write(None, 1).unwrap();
            bytes += write.bytes.len();
            meter.record_write(Some(&write));
        }
        assert!(bytes < 5 << 20, "{bytes}");
    }
}
