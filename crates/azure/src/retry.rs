//! The retry policy for Resource Manager and blob requests.
//!
//! Transient failures (throttling, 5xx, no response) are retried until the deadline if the request
//! is idempotent or was certainly not executed. Delays use exponential backoff with jitter and are
//! at least Azure's Retry-After. A delay beyond the deadline is returned to the caller.
//!
//! GET, PUT, PATCH and DELETE are idempotent. If a POST cannot be retried safely,
//! [`crate::AzureError::may_be_done`] is set.

use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_daemon::retry::{RetryBackoff, RetryPolicy, SharedJitter};
use tracing::debug;

use crate::call::RetrySafety;
use crate::problem::{AzureError, ErrorClass};

/// Timeout for one attempt. Azure's own gateways time out after a minute or two.
const ONE_ATTEMPT: Duration = Duration::from_secs(90);
/// Backoff between attempts when Azure requests no delay. The caller sets the overall deadline.
const PAUSES: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(500),
    most: Duration::from_secs(20),
    within: Duration::MAX,
};

/// The retry state of one call.
#[derive(Debug)]
pub(crate) struct RetryState<'a> {
    clock: &'a SharedClock,
    jitter: &'a SharedJitter,
    tries: RetryBackoff,
    may_be_done: bool,
}

impl<'a> RetryState<'a> {
    /// Starts the deadline.
    pub fn begin(
        clock: &'a SharedClock,
        jitter: &'a SharedJitter,
        within: Duration,
    ) -> RetryState<'a> {
        let now = clock.monotonic();
        let mut tries = PAUSES.begin(now);
        tries.not_after(now.saturating_add(within));
        RetryState {
            clock,
            jitter,
            tries,
            may_be_done: false,
        }
    }

    /// The time remaining until the deadline.
    pub fn left(&self) -> Duration {
        self.tries.left(self.clock.monotonic())
    }

    /// The timeout for the next attempt.
    pub fn attempt(&self) -> Duration {
        ONE_ATTEMPT.min(self.left())
    }

    /// Waits for the next attempt.
    ///
    /// # Errors
    /// No further attempt is allowed, so the error is returned to the caller. An attempt without a
    /// response may have been executed, regardless of later responses.
    pub async fn wait_for_retry(
        &mut self,
        repeat: RetrySafety,
        mut problem: AzureError,
        what: &str,
    ) -> Result<(), AzureError> {
        self.may_be_done |= problem.may_be_done;
        problem.may_be_done = self.may_be_done;
        if !may_repeat(repeat, &problem) {
            return Err(problem);
        }
        let now = self.clock.monotonic();
        let requested_delay = problem.retry_after();
        let Some(pause) = self.tries.pause(now, requested_delay, &**self.jitter) else {
            return Err(problem);
        };
        debug!(what, %problem, ?pause, "Retrying a call.");
        self.clock.sleep(pause).await;
        Ok(())
    }
}

/// Whether this class of error is transient.
pub(crate) fn is_transient_class(class: ErrorClass) -> bool {
    matches!(class, ErrorClass::Throttled { .. } | ErrorClass::Transient)
}

/// Whether a request may be retried after this error.
fn may_repeat(repeat: RetrySafety, problem: &AzureError) -> bool {
    is_transient_class(problem.class) && (repeat == RetrySafety::Harmless || !problem.may_be_done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_post_that_may_have_been_carried_out_is_not_repeated() {
        let problem = |class, may_be_done| {
            let mut problem = AzureError::ours(class, "C", "m");
            problem.may_be_done = may_be_done;
            problem
        };
        let limit = ErrorClass::Throttled { retry_after: None };
        let once = |problem| may_repeat(RetrySafety::OnlyUndone, &problem);
        assert!(once(problem(limit, false)));
        assert!(once(problem(ErrorClass::Transient, false)));
        assert!(!once(problem(ErrorClass::Transient, true)));
        assert!(!once(problem(limit, true)));
        assert!(may_repeat(
            RetrySafety::Harmless,
            &problem(ErrorClass::Transient, true)
        ));
        for class in [
            ErrorClass::Conflict,
            ErrorClass::Denied,
            ErrorClass::Quota,
            ErrorClass::Permanent,
        ] {
            assert!(!may_repeat(RetrySafety::Harmless, &problem(class, false)));
        }
    }
}
