//! The retry policy shared by all callers in the farm.
//!
//! It uses exponential backoff with full jitter, so callers that failed together do not retry
//! together. A server's `RetryInfo` sets the minimum delay. A delay that would reach the deadline
//! is skipped, so the caller gets the real error instead of a timeout.
//!
//! The caller decides whether a call is safe to retry.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The source of random delays. It is injected so that tests and simulations are reproducible.
pub trait JitterSource: fmt::Debug + Send + Sync + 'static {
    /// A duration from zero up to `bound`.
    fn up_to(&self, bound: Duration) -> Duration;
}

/// A shared handle to a jitter source.
pub type SharedJitter = Arc<dyn JitterSource>;

/// The kernel's randomness.
#[derive(Clone, Copy, Debug, Default)]
pub struct RandomJitter;

impl JitterSource for RandomJitter {
    fn up_to(&self, bound: Duration) -> Duration {
        random_fraction_of(bound, crate::random::number())
    }
}

/// Deterministic jitter: the same seed gives the same delays.
#[derive(Debug)]
pub struct SeededJitter(AtomicU64);

impl SeededJitter {
    /// Creates a source from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> SeededJitter {
        SeededJitter(AtomicU64::new(seed))
    }
}

impl JitterSource for SeededJitter {
    fn up_to(&self, bound: Duration) -> Duration {
        // SplitMix64.
        let state = self
            .0
            .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)
            .wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        random_fraction_of(bound, mixed ^ (mixed >> 31))
    }
}

/// Number of steps into which a bound is divided.
const STEPS: u32 = 4096;

fn random_fraction_of(bound: Duration, random: u64) -> Duration {
    let step = u32::try_from(random % u64::from(STEPS + 1)).unwrap_or(STEPS);
    // Divide first, so that a bound of years does not overflow. Precision below 4 microseconds does
    // not matter.
    (bound / STEPS).saturating_mul(step)
}

/// The duration and frequency of retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Upper bound of the first delay.
    pub first: Duration,
    /// Upper bound of any delay.
    pub most: Duration,
    /// The total time for all attempts.
    pub within: Duration,
}

impl RetryPolicy {
    /// Starts the deadline at `now`, a monotonic time.
    #[must_use]
    pub fn begin(self, now: Duration) -> RetryBackoff {
        RetryBackoff {
            bound: self.first,
            end: now.saturating_add(self.within),
            policy: self,
        }
    }
}

/// One caller's backoff state.
#[derive(Clone, Copy, Debug)]
pub struct RetryBackoff {
    policy: RetryPolicy,
    bound: Duration,
    end: Duration,
}

impl RetryBackoff {
    /// Time until the caller gives up.
    #[must_use]
    pub fn left(&self, now: Duration) -> Duration {
        self.end.saturating_sub(now)
    }

    /// Moves the deadline to `end`, if that is earlier.
    pub fn not_after(&mut self, end: Duration) {
        self.end = self.end.min(end);
    }

    /// Resets the backoff after some progress, so that the next delays are short again.
    pub fn reset(&mut self) {
        self.bound = self.policy.first;
    }

    /// The delay before the next attempt; none if it would reach the deadline. `requested_delay` is the
    /// delay that the server requested.
    pub fn pause(
        &mut self,
        now: Duration,
        requested_delay: Option<Duration>,
        jitter: &dyn JitterSource,
    ) -> Option<Duration> {
        let drawn = jitter.up_to(self.bound);
        self.bound = (self.bound * 2).min(self.policy.most);
        let pause = requested_delay.unwrap_or_default().saturating_add(drawn);
        (pause < self.left(now)).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: RetryPolicy = RetryPolicy {
        first: Duration::from_millis(50),
        most: Duration::from_millis(400),
        within: Duration::from_secs(10),
    };

    #[test]
    fn backoff_is_jittered_below_a_doubling_bound_and_deterministic_per_seed() {
        let draw = |seed| {
            let (jitter, mut tries) = (SeededJitter::new(seed), POLICY.begin(Duration::ZERO));
            let pause = |_| tries.pause(Duration::ZERO, None, &jitter).expect("in time");
            (0..8).map(pause).collect::<Vec<_>>()
        };
        let first = draw(7);
        assert_eq!(first, draw(7));
        assert_ne!(first, draw(8));
        for (pause, bound) in first.iter().zip([50, 100, 200, 400, 400, 400, 400, 400]) {
            assert!(*pause <= Duration::from_millis(bound), "{first:?}");
        }
        // Full jitter uses the whole span, the lower half too.
        let jitter = SeededJitter::new(1);
        let low = (0..1000).filter(|_| jitter.up_to(POLICY.most) < POLICY.most / 2);
        assert!((400..600).contains(&low.count()));
    }

    #[test]
    fn retry_after_is_the_minimum_pause_and_the_deadline_ends_retries() {
        let jitter = SeededJitter::new(3);
        let mut tries = POLICY.begin(Duration::from_secs(5));
        let wish = Duration::from_secs(2);
        let pause = tries.pause(Duration::from_secs(6), Some(wish), &jitter);
        assert!(pause.expect("in time") >= wish);
        assert_eq!(
            tries.pause(Duration::from_secs(14), Some(wish), &jitter),
            None
        );
        assert_eq!(tries.left(Duration::from_secs(20)), Duration::ZERO);
        tries.not_after(Duration::from_secs(7));
        assert_eq!(tries.left(Duration::from_secs(6)), Duration::from_secs(1));
    }

    #[test]
    fn a_huge_bound_neither_overflows_nor_shrinks_to_nothing() {
        let jitter = SeededJitter::new(3);
        assert!(jitter.up_to(Duration::MAX) > Duration::from_secs(1));
    }
}
