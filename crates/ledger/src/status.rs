//! The status of fleets, rollouts, runs and pipelines.
//!
//! Each has one function here. The API sends its result, pages and the CLI display it, and metrics
//! export it, so that no view derives a status of its own. A status is never stored.
//!
//! See `docs/design/ledger.md#status`.

mod fleet;
mod pipeline;
mod progress;

pub use fleet::{FleetStatus, InstanceCondition, of_fleet};
pub use pipeline::{BranchStatus, FinishedRun, LatestResults, PipelineStatus, of_pipelines};
pub use progress::{
    RolloutOutcome, ending_name, of_open_rollout, of_rollout, of_run, rollout_phase_name,
    run_phase_name, shown_phase,
};

/// How much a status matters, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StatusLevel {
    /// Everything is as it should be.
    Ok,
    /// Nothing is happening, and there is no result.
    Inactive,
    /// Work is in progress.
    Active,
    /// Something is held back or was undone, but needs no decision.
    Notice,
    /// A user must decide or investigate.
    Warning,
    /// Something has failed or is unsafe.
    Critical,
}

impl StatusLevel {
    /// The name in the API and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            StatusLevel::Ok => "ok",
            StatusLevel::Inactive => "inactive",
            StatusLevel::Active => "active",
            StatusLevel::Notice => "notice",
            StatusLevel::Warning => "warning",
            StatusLevel::Critical => "critical",
        }
    }
}

/// The status of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusSummary {
    /// A stable name, such as `awaiting_approval`.
    pub state: &'static str,
    /// How much it matters.
    pub level: StatusLevel,
    /// An explanation for users; may be empty.
    pub reason: String,
}

impl StatusSummary {
    fn new(state: &'static str, level: StatusLevel, reason: impl Into<String>) -> StatusSummary {
        StatusSummary {
            state,
            level,
            reason: reason.into(),
        }
    }

    /// The first of the most severe conditions, with the reasons of all. None if there are none.
    fn most_severe(mut conditions: Vec<StatusSummary>) -> Option<StatusSummary> {
        conditions.sort_by_key(|condition| std::cmp::Reverse(condition.level));
        let first = conditions.first()?;
        let reasons = conditions.iter().map(|condition| condition.reason.as_str());
        let reasons: Vec<&str> = reasons.filter(|reason| !reason.is_empty()).collect();
        Some(StatusSummary::new(
            first.state,
            first.level,
            reasons.join("; "),
        ))
    }
}
