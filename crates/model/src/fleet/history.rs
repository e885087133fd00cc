//! Follows the cumulative figures of a fleet's instances, and derives increases, sums per release and
//! CPU load from them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::errors::{CurrentErrors, KnownErrors};
use super::{
    BalancedRequests, CpuLoad, InstanceFigures, InstanceView, ObservedFleet, ReleaseFigures,
    ReleaseRef, RequestCounts, SettingsRevision,
};
use crate::names::InstanceName;
use crate::resource::ScalePolicy;

/// An instance without a new sample for this long is not measured.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The number of samples kept per CPU window.
const CPU_SAMPLES: u64 = 16;
/// A release without instances keeps its sums this long, so that a scrape still finds its crash.
const RELEASE_MEMORY: Duration = Duration::from_secs(10 * 60);
/// The period of [`ReleaseFigures::recent_requests`].
const RECENT: Duration = Duration::from_secs(60);
/// The most releases that a fleet reports. It bounds the labels of metrics.
const RELEASES_MAX: usize = 4;

/// The figures of each reporting instance, with counters reduced to their increase since the previous
/// call of [`FigureHistory::record`]. `uptime_ms` is the time that the increase covers.
pub type FigureIncreases = BTreeMap<InstanceName, InstanceFigures>;

/// One boot of one instance.
#[derive(Debug)]
struct InstanceTrack {
    release: ReleaseRef,
    replaced: u32,
    /// Its request counters are the last that could be read.
    last: InstanceFigures,
    /// The uptime at which its services started; zero if that was before the watch began.
    started_ms: u64,
    advanced_at: Duration,
    /// Uptime and CPU time, since it began to serve and over little more than the window.
    cpu: VecDeque<(u64, u64)>,
}

/// The instances of one release together.
#[derive(Debug, Default)]
struct ReleaseTrack {
    sums: ReleaseFigures,
    /// When it last had an instance.
    seen_at: Duration,
    /// The requests of each sample within [`RECENT`].
    recent: VecDeque<(Duration, RequestCounts)>,
    errors: CurrentErrors,
}

/// The figures of one fleet over time.
#[derive(Debug, Default)]
pub struct FigureHistory {
    /// The time of the first call.
    began: Option<Duration>,
    instances: BTreeMap<InstanceName, InstanceTrack>,
    releases: BTreeMap<ReleaseRef, ReleaseTrack>,
    /// The instances in the latest increases.
    reporting: BTreeSet<InstanceName>,
    known_errors: KnownErrors,
}

impl FigureHistory {
    /// Records an observation at a monotonic time.
    pub fn record(
        &mut self,
        now: Duration,
        observation: &ObservedFleet,
        scale: Option<&ScalePolicy>,
    ) -> FigureIncreases {
        let watched = now.saturating_sub(*self.began.get_or_insert(now));
        let mut previous_instances = std::mem::take(&mut self.instances);
        let mut increases = FigureIncreases::new();
        for track in self.releases.values_mut() {
            let sums = &mut track.sums;
            (sums.instances, sums.memory_bytes, sums.last_error) = (0, 0, None);
            (sums.largest_memory_bytes, sums.lacks_error_kinds) = (0, false);
            track.errors.expire(now);
            track
                .recent
                .retain(|(at, _)| now.saturating_sub(*at) < RECENT);
        }
        for view in &observation.instances {
            let before = previous_instances.remove(&view.name);
            let Some((release, figures)) = current_figures(view) else {
                // The counters go on when the daemon is reached again.
                self.instances
                    .extend(before.map(|track| (view.name.clone(), track)));
                continue;
            };
            let is_same_boot = |track: &InstanceTrack| {
                (&track.release, track.replaced) == (&release, view.replaced)
                    && track.last.uptime_ms <= figures.uptime_ms
            };
            let mut track = before.filter(is_same_boot).unwrap_or_else(|| {
                // What happened before the watch began was counted by an earlier one.
                let is_new = Duration::from_millis(figures.uptime_ms) <= watched;
                let (last, started_ms) = match is_new {
                    true => (InstanceFigures::default(), figures.uptime_ms),
                    false => (figures.clone(), 0),
                };
                InstanceTrack {
                    release,
                    replaced: view.replaced,
                    last,
                    started_ms,
                    advanced_at: now,
                    cpu: VecDeque::new(),
                }
            });
            let increase = track.advance(now, figures);
            track.sample_cpu(view, scale);
            if now.saturating_sub(track.advanced_at) < SILENCE_MAX {
                self.add_to_release(now, &track, &increase);
                increases.insert(view.name.clone(), increase);
            }
            self.instances.insert(view.name.clone(), track);
        }
        self.forget_releases(now);
        self.reporting = increases.keys().cloned().collect();
        increases
    }

    fn add_to_release(
        &mut self,
        now: Duration,
        instance: &InstanceTrack,
        increase: &InstanceFigures,
    ) {
        let counts_itself = instance.last.requests.is_some_and(|own| own.total > 0);
        let track = self.releases.entry(instance.release.clone()).or_default();
        track.seen_at = now;
        let sums = &mut track.sums;
        // An instance's own processes can falsify its figures, so no sum may overflow.
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        sums.instances += 1;
        add(&mut sums.memory_bytes, increase.memory_bytes);
        sums.largest_memory_bytes = sums.largest_memory_bytes.max(increase.memory_bytes);
        add(&mut sums.measured_ms, increase.uptime_ms);
        add(&mut sums.cpu_ms, increase.cpu_ms);
        add(&mut sums.restarts, increase.restarts);
        add(&mut sums.oom_kills, increase.oom_kills);
        add(&mut sums.error_lines, increase.error_lines);
        if sums.last_error.is_none() {
            sums.last_error.clone_from(&increase.last_error);
        }
        sums.lacks_error_kinds |= increase.lacks_error_kinds;
        for example in &increase.error_kinds {
            sums.lacks_error_kinds |= !track.errors.record(now, example, &mut self.known_errors);
        }
        let balanced = increase.balanced.as_deref();
        let durations = increase.durations.as_deref();
        if let Some(durations) = durations.or_else(|| balanced.map(|it| &it.durations)) {
            sums.durations.add(durations);
        }
        let balanced = balanced.filter(|_| !counts_itself).map(|it| RequestCounts {
            total: it.durations.count,
            errors: it.errors,
        });
        if let Some(counts) = balanced.or(increase.requests) {
            sums.requests.get_or_insert_default().add(counts);
            match track.recent.back_mut() {
                Some((at, sample)) if *at == now => sample.add(counts),
                _ => track.recent.push_back((now, counts)),
            }
        }
    }

    fn forget_releases(&mut self, now: Duration) {
        self.releases
            .retain(|_, track| now.saturating_sub(track.seen_at) < RELEASE_MEMORY);
        while self.releases.len() > RELEASES_MAX {
            let releases = self.releases.iter();
            let least = releases.min_by_key(|(_, track)| (track.seen_at, track.sums.instances));
            let least = least.map(|(release, _)| release.clone());
            self.releases.remove(&least.expect("it is not empty"));
        }
    }

    /// The sums of the releases that run or recently ran.
    pub fn releases(&self) -> Vec<ReleaseFigures> {
        let with_release = |(release, track): (&ReleaseRef, &ReleaseTrack)| {
            let mut recent = RequestCounts::default();
            track.recent.iter().for_each(|(_, one)| recent.add(*one));
            ReleaseFigures {
                release: release.to_string(),
                recent_requests: track.sums.requests.map(|_| recent),
                error_kinds: track.errors.lines(),
                last_error: track.sums.last_error.clone().map(|latest| {
                    track
                        .errors
                        .likely_cause(&self.known_errors)
                        .unwrap_or(latest)
                }),
                ..track.sums.clone()
            }
        };
        self.releases.iter().map(with_release).collect()
    }

    /// Whether an instance's services are known to have started within the warm-up.
    pub fn is_warming_up(&self, instance: &InstanceName, scale: &ScalePolicy) -> bool {
        let track = self.instances.get(instance);
        track.is_some_and(|track| !track.is_warm(scale))
    }

    /// The CPU usage of the instances that were sampled for a whole window.
    pub fn cpu_load(&self, scale: &ScalePolicy) -> Option<CpuLoad> {
        let mut load = CpuLoad::default();
        let tracks = self.reporting.iter().map(|name| &self.instances[name]);
        for usage in tracks.filter_map(|track| track.cpu_usage(scale)) {
            load.instances += 1;
            load.thousandths += usage;
        }
        (load.instances > 0).then_some(load)
    }
}

fn current_figures(view: &InstanceView) -> Option<(ReleaseRef, &InstanceFigures)> {
    let guest = view.guest.as_ref();
    let guest = guest.filter(|guest| guest.unreachable.is_none())?;
    let release = ReleaseRef {
        version: view.version.clone()?,
        revision: SettingsRevision(guest.revision?),
    };
    Some((release, guest.figures.as_ref()?))
}

impl InstanceTrack {
    fn advance(&mut self, now: Duration, figures: &InstanceFigures) -> InstanceFigures {
        let last = std::mem::replace(&mut self.last, figures.clone());
        self.last.requests = figures.requests.or(last.requests);
        if figures.uptime_ms > last.uptime_ms {
            self.advanced_at = now;
        }
        let requests = figures.requests.map(|counts| match last.requests {
            Some(before) if before.total <= counts.total => RequestCounts {
                total: counts.total - before.total,
                errors: counts.errors.saturating_sub(before.errors),
            },
            // The service has restarted.
            Some(_) => counts,
            // A first reading may cover a long time, unless the boot has only begun.
            None if last.uptime_ms == 0 => counts,
            None => RequestCounts::default(),
        });
        // A service's durations begin with its counters, and the daemon carries them across restarts.
        let has_baseline = last.requests.is_some() || last.uptime_ms == 0;
        let durations = figures.durations.as_deref().or(last.durations.as_deref());
        self.last.durations = durations.copied().map(Box::new);
        let before = last.durations.as_deref().copied().unwrap_or_default();
        let durations = durations.filter(|_| has_baseline);
        InstanceFigures {
            durations: durations.map(|now| Box::new(now.since(&before))),
            balanced: self.advance_balanced(last.balanced.as_deref()),
            uptime_ms: figures.uptime_ms.saturating_sub(last.uptime_ms),
            cpu_ms: figures.cpu_ms.saturating_sub(last.cpu_ms),
            restarts: figures.restarts.saturating_sub(last.restarts),
            oom_kills: figures.oom_kills.saturating_sub(last.oom_kills),
            error_lines: figures.error_lines.saturating_sub(last.error_lines),
            requests,
            ..figures.clone()
        }
    }

    /// The first reading includes earlier boots, and a later one may be older than the last.
    fn advance_balanced(
        &mut self,
        last: Option<&BalancedRequests>,
    ) -> Option<Box<BalancedRequests>> {
        let readings = last.into_iter().chain(self.last.balanced.as_deref());
        let newest = *readings.max_by_key(|it| it.durations.count)?;
        self.last.balanced = Some(Box::new(newest));
        let before = last.unwrap_or(&newest);
        // A service that does not speak plain HTTP has no figures of requests.
        (newest.durations.count > 0).then(|| {
            Box::new(BalancedRequests {
                errors: newest.errors.saturating_sub(before.errors),
                durations: newest.durations.since(&before.durations),
            })
        })
    }

    fn is_warm(&self, scale: &ScalePolicy) -> bool {
        self.last.uptime_ms.saturating_sub(self.started_ms) >= scale.warmup.as_millis()
    }

    /// An instance that has served stays measured while it is unhealthy, because overload may be why.
    fn sample_cpu(&mut self, view: &InstanceView, scale: Option<&ScalePolicy>) {
        let is_measured = view.available() || (!view.healthy && !self.cpu.is_empty());
        let uptime = self.last.uptime_ms;
        let Some(scale) = scale.filter(|scale| is_measured && self.is_warm(scale)) else {
            return self.cpu.clear();
        };
        let window = scale.window.as_millis();
        let age = |sample: &(u64, u64)| uptime.saturating_sub(sample.0);
        if self
            .cpu
            .back()
            .is_none_or(|last| age(last) > window / CPU_SAMPLES)
        {
            self.cpu.push_back((uptime, self.last.cpu_ms));
        }
        while self.cpu.get(1).is_some_and(|next| age(next) >= window) {
            self.cpu.pop_front();
        }
    }

    /// In thousandths of the instance's CPU.
    fn cpu_usage(&self, scale: &ScalePolicy) -> Option<u64> {
        let (since, used_before) = *self.cpu.front()?;
        let span = self.last.uptime_ms.saturating_sub(since);
        if span < scale.window.as_millis() {
            return None;
        }
        let used = self.last.cpu_ms.saturating_sub(used_before);
        let available = span.saturating_mul(u64::from(self.last.millicores));
        Some(
            used.saturating_mul(1_000_000)
                .checked_div(available)?
                .min(1_000),
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fleet::GuestReport;

    /// Two instances with ten requests a second each. One fails all of them from second 100 to 110.
    fn fleet_at(second: u64) -> ObservedFleet {
        let instance = |(name, errors): (&str, u64)| {
            let view = json!({
                "name": name, "version": { "image": "web", "number": 1 },
                "state": "running", "healthy": true, "in_rotation": true, "replaced": 0, "note": "",
            });
            let figures = InstanceFigures {
                uptime_ms: (900 + second) * 1_000,
                requests: Some(RequestCounts {
                    total: 9_000 + second * 10,
                    errors: 500 + errors,
                }),
                last_error: (errors > 0 && second < 170).then(|| "no database".to_owned()),
                ..InstanceFigures::default()
            };
            InstanceView {
                guest: Some(GuestReport {
                    revision: Some(0),
                    figures: Some(figures),
                    ..GuestReport::default()
                }),
                ..serde_json::from_value(view).unwrap()
            }
        };
        let failed = (second.clamp(100, 110) - 100) * 10;
        ObservedFleet {
            instances: [("a-0", 0), ("a-1", failed)].map(instance).into(),
            ..ObservedFleet::default()
        }
    }

    #[test]
    fn the_balancer_counts_for_a_service_without_counters_and_gates_see_none_of_it() {
        for (has_counters, expected) in [(false, (60, 6)), (true, (60, 0))] {
            let mut history = FigureHistory::default();
            for (second, total) in [(0, 7_000), (1, 7_020), (2, 7_010), (3, 7_030)] {
                let mut seen = fleet_at(second);
                for view in &mut seen.instances {
                    let figures = view.guest.as_mut().unwrap().figures.as_mut().unwrap();
                    figures.requests = figures.requests.filter(|_| has_counters);
                    let balanced = figures.balanced.get_or_insert_default();
                    (balanced.durations.count, balanced.errors) = (total, total / 10);
                }
                let increases = history.record(Duration::from_secs(second), &seen, None);
                assert!(
                    increases
                        .values()
                        .all(|it| it.requests.is_some() == has_counters)
                );
            }
            let release = history.releases().remove(0);
            let RequestCounts { total, errors } = release.recent_requests.unwrap();
            assert_eq!((total, errors), expected);
            assert_eq!((release.durations.count, release.measured_ms), (60, 6_000));
        }
    }

    #[test]
    fn a_release_reports_the_requests_and_the_error_line_of_the_last_minute() {
        let mut history = FigureHistory::default();
        let sample = |second: u64| {
            history.record(Duration::from_secs(second), &fleet_at(second), None);
            let release = history.releases().remove(0);
            let RequestCounts { total, errors } = release.recent_requests.unwrap();
            (total, errors, release.last_error.is_some())
        };
        let samples: Vec<(u64, u64, bool)> = (0..=170).map(sample).collect();
        assert_eq!(samples[0], (0, 0, false), "earlier errors are not recent");
        assert_eq!(samples[100], (1_200, 0, false));
        assert_eq!(samples[110], (1_200, 100, true));
        assert_eq!(samples[165], (1_200, 50, true));
        assert_eq!(samples[170], (1_200, 0, false));
    }
}
