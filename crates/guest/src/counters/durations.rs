//! Sums a service's histogram or summary of request durations, and moves it into the farm's buckets.

use std::collections::BTreeMap;

use oast_guest_protocol::{DURATION_BOUNDS_MICROS, GuestDurations};

/// Endings of the names under which common libraries time requests, the most exact first.
const NAMES: [&str; 5] = [
    "http_request_duration_highr_seconds",
    "http_server_requests_seconds",
    "http_server_request_duration_seconds",
    "http_request_duration_seconds",
    "request_duration_seconds",
];
/// A metric with more bounds counts as a summary.
const BOUNDS_MAX: usize = 512;

/// The samples of the best metric so far.
#[derive(Default)]
pub(super) struct DurationSums {
    metric: Option<(usize, String)>,
    count: f64,
    seconds: f64,
    /// By their bound in microseconds.
    within: BTreeMap<u64, f64>,
}

/// Splits a sample's name into the rank and name of its metric, and its suffix.
pub(super) fn duration_metric(name: &str) -> Option<(usize, &str, &str)> {
    let (metric, suffix) = name.rsplit_once('_')?;
    let rank = NAMES.iter().position(|it| metric.ends_with(it))?;
    Some((rank, metric, suffix))
}

impl DurationSums {
    pub(super) fn add(&mut self, name: &str, bound: Option<&str>, value: f64) {
        let Some((rank, metric, suffix)) = duration_metric(name) else {
            return;
        };
        match &self.metric {
            Some((_, chosen)) if chosen == metric => {}
            Some((best, _)) if *best <= rank => return,
            _ => {
                *self = Self::default();
                self.metric = Some((rank, metric.to_owned()));
            }
        }
        let bound = bound.and_then(|text| text.parse::<f64>().ok());
        match (suffix, bound.filter(|seconds| *seconds >= 0.0)) {
            ("count", _) => self.count += value,
            ("sum", _) => self.seconds += value,
            ("bucket", Some(seconds)) if self.within.len() <= BOUNDS_MAX => {
                let micros = (seconds * 1e6).round() as u64;
                *self.within.entry(micros).or_default() += value;
            }
            _ => {}
        }
    }

    pub(super) fn into_durations(self) -> GuestDurations {
        let has_buckets = (2..=BOUNDS_MAX).contains(&self.within.len());
        let within = |bound: u64| match has_buckets {
            true => self.count_within(bound) as u64,
            false => 0,
        };
        GuestDurations {
            count: self.count as u64,
            total_micros: (self.seconds * 1e6) as u64,
            within: DURATION_BOUNDS_MICROS.map(within),
        }
    }

    /// As Prometheus does, this spreads a bucket's requests evenly. Those beyond the last finite bound
    /// count for the next one.
    fn count_within(&self, bound: u64) -> f64 {
        let below = self.within.range(..bound).next_back();
        let (low, before) = below.map_or((0, 0.0), |(low, count)| (*low, *count));
        match self.within.range(bound..).next() {
            Some((&u64::MAX, all)) => *all,
            Some((high, count)) => {
                before + (count - before) * (bound - low) as f64 / (high - low) as f64
            }
            None => before,
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_guest_protocol::GuestMetricsEndpoint;

    use super::super::sum_counters;
    use super::*;

    fn durations(text: &str) -> GuestDurations {
        let endpoint = GuestMetricsEndpoint {
            path: "/metrics".to_owned(),
            ..GuestMetricsEndpoint::default()
        };
        let counters = sum_counters(&endpoint, text.as_bytes()).unwrap();
        counters.unwrap().durations
    }

    #[test]
    fn a_histogram_with_other_bounds_is_spread_over_the_farms() {
        let found = durations(
            r#"http_client_request_duration_seconds_count 9000
db_request_duration_seconds_count 7000
http_request_duration_seconds_bucket{path="/metrics",le="0.1"} 500
http_request_duration_seconds_bucket{path="/a",le="0.1"} 60
http_request_duration_seconds_bucket{path="/b",le="0.1"} 40
http_request_duration_seconds_bucket{path="/b",le="NaN"} 40
http_request_duration_seconds_bucket{path="/a",le="0.4"} 120
http_request_duration_seconds_bucket{path="/a",le="+Inf"} 130
http_request_duration_seconds_sum{path="/a"} 17.5
http_request_duration_seconds_sum{path="/b"} NaN
http_request_duration_seconds_count{path="/a"} 130
"#,
        );
        assert_eq!((found.count, found.total_micros), (130, 17_500_000));
        assert_eq!(found.within[..7], [1, 1, 2, 3, 5, 7, 10]);
        assert_eq!(found.within[11..17], [75, 100, 103, 110, 116, 130]);
    }

    #[test]
    fn a_summary_and_a_metric_with_100_000_bounds_give_only_a_mean() {
        let summary = "http_server_requests_seconds_count 4\nhttp_server_requests_seconds_sum 2\n";
        let series = |le: u32| format!("http_server_requests_seconds_bucket{{le=\"{le}\"}} 4\n");
        let endless: String = (0..100_000).map(series).collect();
        for text in [summary.to_owned(), endless + summary] {
            let expected = GuestDurations {
                count: 4,
                total_micros: 2_000_000,
                ..GuestDurations::default()
            };
            assert_eq!(durations(&text), expected);
        }
    }
}
