//! How long requests took, in fixed buckets that can be added across instances and minutes.

use serde::{Deserialize, Serialize};

const BUCKETS: usize = 26;

/// A histogram of requests' durations. An instance can report any numbers, so all sums saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestDurations {
    /// The requests that were timed.
    pub count: u64,
    /// The sum of their durations.
    pub total_micros: u64,
    /// Those that took at most each bound. All zero if the service reports only a count and a sum.
    pub within: [u64; BUCKETS],
}

impl RequestDurations {
    /// The upper bound of each bucket. Stored figures depend on them.
    pub const BOUNDS_MICROS: [u64; BUCKETS] = [
        1_000,
        1_500,
        2_500,
        3_500,
        5_000,
        7_500,
        10_000,
        15_000,
        25_000,
        35_000,
        50_000,
        75_000,
        100_000,
        150_000,
        250_000,
        350_000,
        500_000,
        750_000,
        1_000_000,
        1_500_000,
        2_500_000,
        3_500_000,
        5_000_000,
        7_500_000,
        10_000_000,
        u64::MAX,
    ];

    /// Adds other requests.
    pub fn add(&mut self, more: &RequestDurations) {
        *self = self.combine(more, u64::saturating_add);
    }

    /// What it has gained.
    pub fn since(&self, before: &RequestDurations) -> RequestDurations {
        self.combine(before, u64::saturating_sub)
    }

    fn combine(&self, other: &RequestDurations, with: fn(u64, u64) -> u64) -> RequestDurations {
        RequestDurations {
            count: with(self.count, other.count),
            total_micros: with(self.total_micros, other.total_micros),
            within: std::array::from_fn(|place| with(self.within[place], other.within[place])),
        }
    }

    /// The mean.
    pub fn mean_micros(&self) -> Option<u64> {
        self.total_micros.checked_div(self.count)
    }

    /// The 95th percentile, interpolated within its bucket, and at most the last finite bound.
    pub fn p95_micros(&self) -> Option<u64> {
        let all = Some(self.within[BUCKETS - 1]).filter(|all| *all > 0)?;
        let rank = all as f64 * 0.95;
        let (mut low, mut before) = (0, 0.0);
        for (high, count) in Self::BOUNDS_MICROS.into_iter().zip(self.within) {
            let count = count as f64;
            if count >= rank && high != u64::MAX {
                let share = (rank - before) / (count - before);
                return Some(low + ((high - low) as f64 * share).round() as u64);
            }
            (low, before) = (high, count);
        }
        Some(Self::BOUNDS_MICROS[BUCKETS - 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// So many requests that each took this long.
    fn requests(count: u64, micros: u64) -> RequestDurations {
        RequestDurations {
            count,
            total_micros: count * micros,
            within: RequestDurations::BOUNDS_MICROS.map(|it| count * u64::from(micros <= it)),
        }
    }

    #[test]
    fn the_percentile_lies_in_the_bucket_of_the_slow_requests() {
        let mut all = requests(90, 2_000);
        all.add(&requests(10, 402_000));
        assert_eq!(all.mean_micros(), Some(42_000));
        assert_eq!(all.p95_micros(), Some(425_000));
        assert_eq!(all.since(&requests(10, 402_000)), requests(90, 2_000));
        assert_eq!(requests(1, 60_000_000).p95_micros(), Some(10_000_000));
        let none = RequestDurations::default();
        assert_eq!((none.mean_micros(), none.p95_micros()), (None, None));
    }
}
