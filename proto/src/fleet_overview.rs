//! The words and numbers of a fleet's overview, which its page and `oast status` share.

use crate::release::release_name;
use crate::v1;

/// The columns of [`v1::ReleaseReview::cells`].
pub const REVIEW_COLUMNS: [&str; 6] =
    ["Requests", "Failed", "Latency", "CPU", "Memory", "Restarts"];

/// A sample can be a second old, which distorts a rate over a shorter time.
const RATE_TIME_MIN_MS: u64 = 20_000;

/// A failure, a recovery, a failed job or a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineEntry {
    /// When it began.
    pub at_ms: u64,
    /// That of an event, or a rollout's phase.
    pub state: String,
    /// What happened.
    pub text: String,
    /// The application's own line; may be empty.
    pub error_line: String,
    /// Empty for an event.
    pub rollout: String,
}

impl v1::Fleet {
    /// Its events and these rollouts, newest first.
    pub fn timeline(&self, rollouts: &[v1::Rollout]) -> Vec<TimelineEntry> {
        let events = self.events.iter().map(|event| TimelineEntry {
            at_ms: event.at_ms,
            state: event.state.clone(),
            text: event.reason.clone(),
            error_line: event.error_line.clone(),
            rollout: String::new(),
        });
        let rollouts = rollouts.iter().map(|rollout| TimelineEntry {
            at_ms: rollout.began_at_ms,
            state: rollout.phase.clone(),
            text: describe_rollout(rollout),
            error_line: String::new(),
            rollout: rollout.id.clone(),
        });
        let mut entries: Vec<TimelineEntry> = events.chain(rollouts).collect();
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.at_ms));
        entries
    }

    /// Since when it has its status, if that is known. It is healthy only for as long as it was watched.
    pub fn status_since_ms(&self, overview: &v1::FleetOverview) -> Option<u64> {
        let state = self.status.as_ref()?.state.as_str();
        let newest = self.events.iter().find(|event| event.state != "job_failed");
        if let Some(event) = newest.filter(|event| event.state != "recovered") {
            return (event.state == state).then_some(event.at_ms);
        }
        let watched = overview.watched_since_ms;
        let changed = newest.map_or(0, |it| it.at_ms).max(overview.deployed_at_ms);
        (state == "healthy" && watched > 0).then_some(changed.max(watched))
    }
}

fn describe_rollout(rollout: &v1::Rollout) -> String {
    let from = release_name(&rollout.from, rollout.from_revision);
    let to = release_name(&rollout.to, rollout.to_revision);
    let change = match rollout.restarts.len() {
        0 if from.is_empty() || from == to => format!("rollout of {to}"),
        0 => format!("{from} to {to}"),
        _ if from != to => format!("restart, {from} to {to}"),
        _ => format!("restart on {to}"),
    };
    // The reason of a rollback names a version, which may not be what it changed.
    let requested = rollout.rollback_details.split_once(" by ");
    let reason = requested.map_or_else(
        || rollout.reason.clone(),
        |(_, by)| format!("rollback by {by}"),
    );
    let details = rollout.settings.iter().chain([&reason]);
    let parts = [&change]
        .into_iter()
        .chain(details)
        .filter(|it| !it.is_empty());
    Vec::from_iter(parts.map(String::as_str)).join("; ")
}

impl v1::ReleasePeriod {
    /// Requests per second.
    pub fn request_rate(&self) -> Option<f64> {
        let requests = self
            .requests
            .filter(|_| self.covered_ms >= RATE_TIME_MIN_MS)?;
        Some(requests as f64 * 1000.0 / self.covered_ms as f64)
    }

    /// The share of failed requests.
    pub fn failed_percent(&self) -> Option<f64> {
        let requests = self.requests?.max(self.failed_requests);
        (requests > 0).then(|| self.failed_requests as f64 * 100.0 / requests as f64)
    }

    /// The 95th percentile or the mean, in milliseconds.
    pub fn latency_ms(&self, is_p95: bool) -> Option<f64> {
        Some(if is_p95 { self.p95_us } else { self.mean_us }? as f64 / 1000.0)
    }

    /// The mean of an instance, in percent of one core.
    pub fn cpu_percent(&self) -> Option<f64> {
        Some(self.cpu_millicores? as f64 / 10.0)
    }

    /// The most that an instance had, in MiB.
    pub fn memory_mib(&self) -> Option<f64> {
        (self.memory_bytes > 0).then(|| self.memory_bytes as f64 / f64::from(1 << 20))
    }
}

/// A chart's name and unit, and how to read its value from a point.
pub type FigureChart = (
    &'static str,
    &'static str,
    fn(&v1::ReleasePeriod) -> Option<f64>,
);

impl v1::FleetOverview {
    /// The charts of its points.
    pub fn charts(&self) -> [FigureChart; 6] {
        let latency: FigureChart = match all_have_p95(&self.points) {
            true => ("Latency, p95", "ms", |it| it.latency_ms(true)),
            false => ("Latency, mean", "ms", |it| it.latency_ms(false)),
        };
        [
            ("Requests", "/s", v1::ReleasePeriod::request_rate),
            ("Failed requests", "%", v1::ReleasePeriod::failed_percent),
            latency,
            ("CPU per instance", "%", v1::ReleasePeriod::cpu_percent),
            (
                "Memory, largest instance",
                "MiB",
                v1::ReleasePeriod::memory_mib,
            ),
            // A kill that ends a service is also a restart.
            ("Restarts and OOM kills", "", |it| {
                Some(it.restarts.max(it.oom_kills) as f64)
            }),
        ]
    }
}

/// Whether all of these that have a latency also have its percentile, so that one measure fits all.
fn all_have_p95<'a>(periods: impl IntoIterator<Item = &'a v1::ReleasePeriod>) -> bool {
    let mut all = periods.into_iter();
    all.all(|it| it.p95_us.is_some() || it.mean_us.is_none())
}

impl v1::ReleaseReview {
    /// For each of [`REVIEW_COLUMNS`], its figure and the previous release's. An unknown one is `None`.
    pub fn cells(&self) -> [[Option<String>; 2]; 6] {
        let is_p95 = all_have_p95(self.figures.iter().chain(&self.previous));
        let texts = |period: Option<&v1::ReleasePeriod>| {
            let Some(it) = period else {
                return [const { None }; 6];
            };
            let latency_unit = if is_p95 { "ms p95" } else { "ms mean" };
            let with = |value: Option<f64>, unit: &str| Some(format_quantity(value?, unit));
            [
                with(it.request_rate(), "/s"),
                with(it.failed_percent(), "%"),
                with(it.latency_ms(is_p95), latency_unit),
                with(it.cpu_percent(), "%"),
                with(it.memory_mib(), "MiB"),
                Some(match it.oom_kills {
                    0 => it.restarts.to_string(),
                    kills => format!("{}, {kills} OOM", it.restarts),
                }),
            ]
        };
        let (own, before) = (texts(self.figures.as_ref()), texts(self.previous.as_ref()));
        std::array::from_fn(|place| [own[place].clone(), before[place].clone()])
    }
}

/// A value with three significant digits, or with all digits before its decimal point.
pub fn format_quantity(value: f64, unit: &str) -> String {
    let scales = [100.0, 10.0, 1.0, 0.1, 0.01, 0.001, 0.0001];
    let decimals = scales.iter().take_while(|one| value.abs() < **one).count();
    let text = format!("{value:.decimals$}");
    let number = match decimals {
        0 => text.as_str(),
        _ => text.trim_end_matches('0').trim_end_matches('.'),
    };
    let space = if unit.starts_with('/') { "" } else { " " };
    format!("{number}{space}{unit}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_have_three_significant_digits() {
        let values = [0.0, 0.001_234, 0.5, 12.34, 1200.4, -2.0];
        assert_eq!(
            values.map(|value| format_quantity(value, "")),
            ["0", "0.00123", "0.5", "12.3", "1200", "-2"]
        );
        assert_eq!(format_quantity(100.0, "MiB"), "100 MiB");
    }

    #[test]
    fn a_status_has_a_time_only_if_the_newest_event_agrees() {
        let since = |state: &str, events: &[(&str, u64)]| {
            let event = |(state, at_ms): &(&str, u64)| v1::FleetEvent {
                state: (*state).to_owned(),
                at_ms: *at_ms,
                ..v1::FleetEvent::default()
            };
            let mut fleet = v1::Fleet::default();
            fleet.events.extend(events.iter().map(event));
            fleet.status.get_or_insert_default().state = state.to_owned();
            fleet.status_since_ms(&v1::FleetOverview {
                deployed_at_ms: 2,
                watched_since_ms: 5,
                ..v1::FleetOverview::default()
            })
        };
        assert_eq!(since("down", &[("job_failed", 9), ("down", 7)]), Some(7));
        assert_eq!(since("healthy", &[("recovered", 8)]), Some(8));
        assert_eq!(since("healthy", &[]), Some(5));
        assert_eq!(since("healthy", &[("down", 7)]), None);
        assert_eq!(since("down", &[("recovered", 8)]), None);
    }

    #[test]
    fn a_percentile_is_never_compared_with_a_mean() {
        let period = |p95_us: Option<u64>| v1::ReleasePeriod {
            mean_us: Some(2_000),
            p95_us,
            ..v1::ReleasePeriod::default()
        };
        let review = v1::ReleaseReview {
            figures: Some(period(Some(9_000))),
            previous: Some(period(None)),
            ..v1::ReleaseReview::default()
        };
        let [requests, _, latency, ..] = review.cells();
        assert_eq!(requests, [None, None]);
        assert_eq!(latency.map(Option::unwrap), ["2 ms mean"; 2]);
    }
}
