//! The one rule for trying again: each pause is twice the one before, up to a limit.

use std::time::Duration;

/// The pauses between the attempts of one kind of work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetrySchedule {
    /// The pause after the first attempt.
    pub first: Duration,
    /// The longest pause.
    pub longest: Duration,
}

impl RetrySchedule {
    /// The pause after this many attempts in a row.
    pub(crate) fn pause_after(self, attempts: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempts.saturating_sub(1));
        self.first.saturating_mul(factor).min(self.longest)
    }
}
