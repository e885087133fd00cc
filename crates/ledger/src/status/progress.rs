//! The status of rollouts and runs.

use oast_model::reason::{EndReason, ReasonCode};
use oast_model::task::EndStatus;
use serde::{Deserialize, Serialize};

use super::{StatusLevel, StatusSummary};
use crate::rollout::RolloutWait;
use crate::state::{Ledger, MoveKind, Rollout, RolloutPhase, Run, RunPhase};

/// The released name of a rollout's phase.
pub const fn rollout_phase_name(phase: RolloutPhase) -> &'static str {
    match phase {
        RolloutPhase::Planned => "planned",
        RolloutPhase::Canary => "canary",
        RolloutPhase::Rolling => "rolling",
        RolloutPhase::Paused => "paused",
        RolloutPhase::RollingBack => "rolling_back",
        RolloutPhase::Succeeded => "succeeded",
        RolloutPhase::RolledBack => "rolled_back",
        RolloutPhase::Failed => "failed",
    }
}

/// The released name of a run's phase.
pub const fn run_phase_name(phase: RunPhase) -> &'static str {
    match phase {
        RunPhase::Source => "source",
        RunPhase::Baking => "baking",
        RunPhase::Testing => "testing",
        RunPhase::Publishing => "publishing",
        RunPhase::RollingOut => "rolling_out",
        RunPhase::Ended(ending) => ending_name(ending),
    }
}

/// The released name of the outcome of a run or task.
pub const fn ending_name(ending: EndStatus) -> &'static str {
    match ending {
        EndStatus::Succeeded => "succeeded",
        EndStatus::Failed => "failed",
        EndStatus::Errored => "errored",
        EndStatus::Cancelled => "cancelled",
        EndStatus::Skipped => "skipped",
    }
}

/// A rollout's phase for users: a pause by a user matters more than the stored phase.
pub fn shown_phase(rollout: &Rollout) -> RolloutPhase {
    let is_advancing = rollout.ended_at.is_none() && rollout.phase != RolloutPhase::RollingBack;
    match is_advancing && rollout.paused_by().is_some() {
        true => RolloutPhase::Paused,
        false => rollout.phase,
    }
}

/// The status of a rollout in this phase that waits for nothing.
pub(super) fn of_rollout_phase(phase: RolloutPhase, reason: String) -> StatusSummary {
    let level = match phase {
        RolloutPhase::Planned | RolloutPhase::Canary | RolloutPhase::Rolling => StatusLevel::Active,
        RolloutPhase::Paused | RolloutPhase::RollingBack => StatusLevel::Warning,
        RolloutPhase::Succeeded => StatusLevel::Ok,
        RolloutPhase::RolledBack | RolloutPhase::Failed => StatusLevel::Critical,
    };
    StatusSummary::new(rollout_phase_name(phase), level, reason)
}

/// Like [`of_rollout`], but an aborted rollout with no version to return to is not rolling back.
pub fn of_open_rollout(
    ledger: &Ledger,
    rollout: &Rollout,
    wait: Option<&RolloutWait>,
) -> StatusSummary {
    let is_aborted = rollout.phase == RolloutPhase::RollingBack;
    match wait {
        Some(hook @ RolloutWait::Hook(_)) if is_aborted && !ledger.can_return(rollout) => {
            StatusSummary::new(
                "waiting",
                StatusLevel::Warning,
                format!("{hook}; it will then end as failed"),
            )
        }
        _ => of_rollout(rollout, wait),
    }
}

/// The status of a rollout, given what it waits for.
pub fn of_rollout(rollout: &Rollout, wait: Option<&RolloutWait>) -> StatusSummary {
    // A soaking batch is making progress.
    let Some(wait) = wait.filter(|wait| !matches!(wait, RolloutWait::Soak(_))) else {
        let reason = rollout.reason.clone().unwrap_or_default().to_string();
        return match rollout.was_corrected() {
            true => of_ending(EndStatus::Cancelled, reason),
            false => of_rollout_phase(shown_phase(rollout), reason),
        };
    };
    if let RolloutWait::Hook(_) = wait {
        return of_rollout_phase(shown_phase(rollout), wait.to_string());
    }
    let (state, level) = match wait {
        RolloutWait::Failure(_) | RolloutWait::Held(_) => ("paused", StatusLevel::Warning),
        RolloutWait::Approval { .. } => ("awaiting_approval", StatusLevel::Warning),
        RolloutWait::Provider(_) => ("stalled", StatusLevel::Warning),
        RolloutWait::Misconfigured(_) | RolloutWait::Restored => ("waiting", StatusLevel::Warning),
        RolloutWait::Frozen(_) => ("frozen", StatusLevel::Notice),
        _ => ("waiting", StatusLevel::Notice),
    };
    StatusSummary::new(state, level, wait.to_string())
}

/// The status of a run that ended this way.
pub(super) fn of_ending(ending: EndStatus, reason: String) -> StatusSummary {
    let level = match ending {
        EndStatus::Succeeded => StatusLevel::Ok,
        EndStatus::Failed | EndStatus::Errored => StatusLevel::Critical,
        EndStatus::Cancelled | EndStatus::Skipped => StatusLevel::Inactive,
    };
    StatusSummary::new(ending_name(ending), level, reason)
}

/// The status of a run. While one of its open `rollouts` is not advancing, the run has the status
/// of that rollout.
pub fn of_run(run: &Run, rollouts: &[(&Rollout, StatusSummary)]) -> StatusSummary {
    if let Some(ending) = run.ending {
        let reason = run.reason.as_ref().map(ToString::to_string);
        return of_ending(ending, reason.unwrap_or_default());
    }
    if run.awaits_permission() {
        let reason = "a team member must permit this commit from a fork";
        return StatusSummary::new("awaiting_permission", StatusLevel::Notice, reason);
    }
    let held_up = rollouts
        .iter()
        .filter(|(_, status)| status.level > StatusLevel::Active)
        .map(|(rollout, status)| {
            let reason = format!("{}: {}", rollout.fleet, status.reason);
            StatusSummary::new(status.state, status.level, reason)
        });
    StatusSummary::most_severe(held_up.collect())
        .unwrap_or_else(|| StatusSummary::new(run_phase_name(run.phase()), StatusLevel::Active, ""))
}

/// What a finished rollout means for delivery metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutOutcome {
    /// It deployed a change.
    Deployed,
    /// It was undone before it completed.
    RolledBack,
    /// It undid a completed deployment.
    Reverted,
    /// It left instances in the wrong state.
    Failed,
}

impl RolloutOutcome {
    /// Every outcome.
    pub const ALL: [RolloutOutcome; 4] = [
        RolloutOutcome::Deployed,
        RolloutOutcome::RolledBack,
        RolloutOutcome::Reverted,
        RolloutOutcome::Failed,
    ];

    /// The outcome of a rollout; None while it is open, and for a successful restart. A manual move to
    /// an older version that ran well on the fleet is a rollback, even if it was not started as one.
    pub fn of(rollout: &Rollout) -> Option<RolloutOutcome> {
        let to = &rollout.to;
        let from = rollout.from.as_ref();
        let is_older = from.is_some_and(|from| from.image == to.image && from.number > to.number);
        let is_rollback = rollout.rollback
            || rollout.kind == Some(MoveKind::Return)
            || (rollout.back && is_older);
        let is_superseded = matches!(
            rollout.reason.as_ref().and_then(EndReason::code).as_deref(),
            Some(ReasonCode::RollbackRequested { .. })
        );
        match rollout.phase {
            RolloutPhase::Succeeded if !rollout.restarts.is_empty() => None,
            _ if rollout.was_corrected() => None,
            // A rollback to another version ended it and took over its instances.
            RolloutPhase::Failed if is_superseded && rollout.debt.is_empty() && from.is_some() => {
                Some(RolloutOutcome::RolledBack)
            }
            RolloutPhase::Succeeded if is_rollback => Some(RolloutOutcome::Reverted),
            RolloutPhase::Succeeded => Some(RolloutOutcome::Deployed),
            RolloutPhase::RolledBack => Some(RolloutOutcome::RolledBack),
            RolloutPhase::Failed => Some(RolloutOutcome::Failed),
            _ => None,
        }
    }

    /// The name in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            RolloutOutcome::Deployed => "deployed",
            RolloutOutcome::RolledBack => "rolled_back",
            RolloutOutcome::Reverted => "reverted",
            RolloutOutcome::Failed => "failed",
        }
    }
}
