//! Rate-limit permits for Azure calls. Each call reserves its limits first, and Azure's responses
//! correct the farm's budget.
//!
//! Azure can still throttle a permitted call if another client shares the limits or they are lower
//! than documented, and it does not say which. The call's narrowest limit is then blocked for the
//! time that Azure requests, because blocking a wider one would stall the farm for one VM. For a
//! while, half of each limit's refill is left to other clients.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use oast_azure::limits::{BucketOwner, ChargedBucket};
use oast_azure::{CallAttempt, CallMeter, ErrorClass, RateLimiter};
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_model::budget::{CallerRank, LimitFeedback, PermitDecision, RateLimit};
use oast_worker::permits::CallPermits;

use crate::meter::CallMetrics;

/// How long a limit is blocked if Azure gives no retry delay.
const CLOSED: Duration = Duration::from_secs(10);

/// Acquires permits from the farm's budget, and reports Azure's rate-limit feedback to it.
#[derive(Debug)]
pub struct PermitClient {
    calls: Arc<dyn CallPermits>,
    /// The multiplier for the published limits.
    factor: u32,
    clock: SharedClock,
    counted: CallMetrics,
}

impl PermitClient {
    /// The limits are `factor` times the published ones. Calls are counted in `metrics`.
    #[must_use]
    pub fn new(
        calls: Arc<dyn CallPermits>,
        factor: NonZeroU32,
        clock: SharedClock,
        metrics: &MetricsRegistry,
    ) -> PermitClient {
        PermitClient {
            calls,
            factor: factor.get(),
            clock,
            counted: CallMetrics::new(metrics),
        }
    }

    fn limit(&self, touched: &ChargedBucket) -> RateLimit {
        RateLimit {
            bucket: format!("{}@{}", touched.limit.name, touched.of),
            per_minute: touched.limit.per_minute.saturating_mul(self.factor),
            burst: touched.limit.burst.saturating_mul(self.factor),
        }
    }
}

#[async_trait]
impl RateLimiter for PermitClient {
    async fn pass(
        &self,
        touched: &[ChargedBucket],
        first: bool,
        within: Duration,
    ) -> Result<Duration, Duration> {
        let limits: Vec<RateLimit> = touched.iter().map(|one| self.limit(one)).collect();
        let end = self.clock.monotonic().saturating_add(within);
        let mut rank = if first {
            CallerRank::First
        } else {
            CallerRank::New
        };
        loop {
            let left = end.saturating_sub(self.clock.monotonic());
            match self.calls.ask(&limits, rank, left).await? {
                PermitDecision::Send(wait) => return Ok(Duration::from_millis(wait)),
                PermitDecision::Again(wait) => self.clock.sleep(Duration::from_millis(wait)).await,
            }
            rank = CallerRank::Called;
        }
    }
}

impl CallMeter for PermitClient {
    fn attempted(&self, attempt: &CallAttempt<'_>) {
        self.counted.attempted(attempt);
        for said in &attempt.account.remaining {
            let touched_limits = attempt.touched.iter();
            if let Some(touched) = touched_limits.rev().find(|one| one.limit.name == said.name) {
                self.calls.hear(LimitFeedback {
                    limit: self.limit(touched),
                    left: Some(u32::try_from(said.left).unwrap_or(u32::MAX)),
                    closed_ms: 0,
                    crowded: false,
                });
            }
        }
        let class = attempt.problem.map(|problem| problem.class);
        let Some(ErrorClass::Throttled { retry_after }) = class else {
            return;
        };
        let closed = retry_after.unwrap_or(CLOSED);
        let refused = attempt.touched.iter().rev();
        // Throttling usually comes from Compute's limits, and rarely from Resource Manager's.
        let narrow = refused
            .filter(|one| one.limit.owner != BucketOwner::Principal || attempt.touched.len() == 1);
        for (place, touched) in narrow.enumerate() {
            let closed = if place == 0 { closed } else { Duration::ZERO };
            self.calls.hear(LimitFeedback {
                limit: self.limit(touched),
                left: None,
                closed_ms: u64::try_from(closed.as_millis()).unwrap_or(u64::MAX),
                crowded: true,
            });
        }
    }
}
