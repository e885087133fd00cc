//! How long requests took, in fixed buckets that can be added across instances and minutes.

use serde::{Deserialize, Serialize};

/// The upper bound of each bucket, in microseconds.
pub const DURATION_BOUNDS_MICROS: [u64; 26] = [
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

/// A histogram of requests' durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GuestDurations {
    pub count: u64,
    pub total_micros: u64,
    /// The requests that took at most each of [`DURATION_BOUNDS_MICROS`]. All zero if the service
    /// reports only a count and a sum.
    pub within: [u64; DURATION_BOUNDS_MICROS.len()],
}

impl GuestDurations {
    /// Counts one request.
    pub fn record(&mut self, micros: u64) {
        self.count += 1;
        self.total_micros = self.total_micros.saturating_add(micros);
        for (count, bound) in self.within.iter_mut().zip(DURATION_BOUNDS_MICROS) {
            *count += u64::from(micros <= bound);
        }
    }

    /// Adds what another histogram has gained.
    pub fn add_increase(&mut self, before: &Self, now: &Self) {
        let add = |sum: &mut u64, before: u64, now: u64| {
            *sum = sum.saturating_add(now.saturating_sub(before));
        };
        add(&mut self.count, before.count, now.count);
        add(
            &mut self.total_micros,
            before.total_micros,
            now.total_micros,
        );
        for (place, sum) in self.within.iter_mut().enumerate() {
            add(sum, before.within[place], now.within[place]);
        }
    }
}
