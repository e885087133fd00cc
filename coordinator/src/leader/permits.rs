//! Cloud API rate-limit budgets shared by all workers, kept in the leader's memory.
//!
//! A new leader does not know how much its predecessor permitted, so it starts with empty buckets.
//! Workloads near a limit are slower in the first minutes of a term, but a failover never causes
//! throttling.

use std::time::Duration;

use oast_model::budget::CallBudget;

/// The budget of one term.
#[derive(Debug, Default)]
pub(super) struct TermBudget(Option<(u64, CallBudget)>);

impl TermBudget {
    /// The budget, reset for each term.
    pub(super) fn of_term(&mut self, term: u64, now: Duration) -> &mut CallBudget {
        if self.0.as_ref().is_none_or(|(known, _)| *known != term) {
            self.0 = None;
        }
        let new_budget = || (term, CallBudget::drained_at(duration_to_ms(now)));
        &mut self.0.get_or_insert_with(new_budget).1
    }
}

/// Converts to milliseconds, the unit of budgets.
pub(super) fn duration_to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
