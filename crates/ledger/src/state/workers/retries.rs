//! Decides whether a task gets another attempt, and when.

use std::time::Duration;

use oast_model::feature::Feature;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::task::{
    ATTEMPTS_MAX, AttemptRecord, ERRORED_ATTEMPTS_MAX, RunOrigin, Task, TaskOwner,
};
use oast_model::time::Timestamp;

use crate::backoff::RetrySchedule;
use crate::state::Ledger;

const AFTER_ERRORS: RetrySchedule = RetrySchedule {
    first: Duration::from_millis(500),
    longest: Duration::from_secs(4),
};
/// It fills [`OUTAGE_BUDGET`] with fewer attempts than [`ATTEMPTS_MAX`].
const DURING_OUTAGES: RetrySchedule = RetrySchedule {
    first: Duration::from_secs(2),
    longest: Duration::from_secs(2 * 60),
};
/// How long a task waits for a Git host, a registry or a package mirror.
const OUTAGE_BUDGET: Duration = Duration::from_secs(60 * 60);
/// The same for an upload. Its user waits for the result, and can submit it again.
const UPLOAD_OUTAGE_BUDGET: Duration = Duration::from_secs(30);
/// The longest delay that a service can request. Even an upload waits until its delays add up to this.
const RATE_LIMIT_BUDGET: Duration = Duration::from_secs(5 * 60);

/// When an attempt found an outside service unavailable.
fn outage_at(attempt: &AttemptRecord) -> Option<Timestamp> {
    match attempt.ended {
        Some((at, EndReason::Code(ReasonCode::ServiceUnavailable { .. }))) => Some(at),
        _ => None,
    }
}

fn requested_delay(attempt: &AttemptRecord) -> Option<Duration> {
    attempt
        .retry_after
        .filter(|delay| *delay <= RATE_LIMIT_BUDGET)
}

impl Ledger {
    /// Whether an unavailable outside service makes the task wait, rather than counting as an error.
    pub(super) fn waits_out_outages(&self, task: &Task) -> bool {
        self.has(Feature::RetryBackoff) && self.outage_budget(task).is_some()
    }

    /// How long a task waits for an outside service; `None` if an outage is like any other error.
    fn outage_budget(&self, task: &Task) -> Option<Duration> {
        let TaskOwner::Run(run) = task.owner else {
            return None;
        };
        Some(match self.runs.get(&run)?.origin {
            RunOrigin::Git { .. } => OUTAGE_BUDGET,
            RunOrigin::Upload { .. } => UPLOAD_OUTAGE_BUDGET,
        })
    }

    /// The pause before the next attempt of a task whose last one has ended; `None` to give up.
    pub(super) fn pause_before_retry(&self, task: &Task, now: Timestamp) -> Option<Duration> {
        let last = task
            .attempts
            .last()
            .filter(|_| task.attempts.len() < ATTEMPTS_MAX)?;
        let count = |attempts: usize| u32::try_from(attempts).unwrap_or(u32::MAX);
        let outages: Vec<Timestamp> = task.attempts.iter().filter_map(outage_at).collect();
        if let Some(began_at) = outages.first().filter(|_| outage_at(last).is_some()) {
            let pause = DURING_OUTAGES.pause_after(count(outages.len()));
            let is_in_time = now.since(*began_at) < self.outage_budget(task)?;
            let Some(delay) = requested_delay(last) else {
                return is_in_time.then_some(pause);
            };
            let total: Duration = task.attempts.iter().filter_map(requested_delay).sum();
            return (is_in_time || total <= RATE_LIMIT_BUDGET).then_some(pause.max(delay));
        }
        let errored = task.attempts.iter().filter(|attempt| attempt.errored);
        let errors = errored.count() - outages.len();
        match last.errored {
            _ if errors >= ERRORED_ATTEMPTS_MAX => None,
            true if self.is_repeated_repair(task) => None,
            true => Some(AFTER_ERRORS.pause_after(count(errors))),
            false => Some(Duration::ZERO),
        }
    }
}
