//! The planner's decisions about a rollout's hooks.

use super::plan::PlannerInput;
use crate::state::{HookStart, HookTime, Rollout, RolloutPhase};

/// What a rollout does about its hooks of one time.
pub(super) enum HookStep {
    /// Propose this.
    Start(HookStart),
    /// Wait for an execution, for this reason.
    Wait(String),
    /// Wait for the full replica, for this reason.
    Replica(String),
}

/// Describes the hook that keeps every batch waiting. It may belong to a superseded rollout.
pub(super) fn running_hook(situation: &PlannerInput<'_>) -> Option<String> {
    let hook = situation.fleet.commands.running_hook()?;
    Some(format!("waiting for hook `{}` ({})", hook.command, hook.id))
}

/// The next step for the hooks of this time; `None` if they are done.
pub(super) fn next_step(
    situation: &PlannerInput<'_>,
    rollout: &Rollout,
    time: HookTime,
) -> Option<HookStep> {
    if rollout.phase == RolloutPhase::RollingBack {
        return None;
    }
    let (index, hook) = rollout.hooks.next(time)?;
    if let Some(obstacle) = situation.fleet.commands.lost_obstacle() {
        return Some(HookStep::Wait(obstacle));
    }
    if let Some(other) = situation.fleet.hook_obstacle(&hook.command) {
        return Some(HookStep::Wait(format!(
            "hook `{}` is waiting for `{}` ({}) to stop",
            hook.command, other.command, other.id
        )));
    }
    if let Some(replica) = rollout.missing_replica() {
        let obstacles = replica.for_batch(&situation.fleet.spec, 1);
        if obstacles.fast_route().is_none() {
            let reason = replica.reason().unwrap_or_else(|| obstacles.reason());
            return Some(HookStep::Replica(reason));
        }
    }
    Some(HookStep::Start(HookStart {
        rollout: rollout.id,
        index,
        windows: situation.windows.to_vec(),
    }))
}
