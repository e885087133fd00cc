//! Holds back the repairs that [`crate::state::RepairHistory`] has paused, and says until when.

use oast_model::fleet::InstanceState;
use oast_model::fleet::instances::instance_names;
use oast_model::names::InstanceName;

use super::plan::{PlannerDecision, PlannerInput, combine_decisions};
use crate::state::RepairStreak;

impl PlannerInput<'_> {
    /// Whether a repair of this instance may start now.
    pub(super) fn may_repair(&self, name: &InstanceName) -> bool {
        !self.in_repair.contains(name) && self.pause_of(name).is_none()
    }

    fn pause_of(&self, name: &InstanceName) -> Option<RepairStreak> {
        self.fleet.repair_history.pause_of(name, self.now)
    }

    fn needs_repair(&self, name: &InstanceName) -> bool {
        let is_declared = || instance_names(&self.fleet.spec).any(|own| own == *name);
        let Some(view) = self.seen.instance(name) else {
            return is_declared();
        };
        let is_amiss = || {
            (view.healthy && !view.in_rotation) || self.fleet.has_drifted(view) || !is_declared()
        };
        matches!(view.state, InstanceState::Stopped | InstanceState::Failed)
            || view.lacks_release()
            || (self.rollout.is_none() && is_amiss())
    }
}

/// Removes the paused repairs from a decision, and adds the next of them to a wait.
pub(super) fn pace_repairs(
    situation: &PlannerInput<'_>,
    decision: PlannerDecision,
) -> PlannerDecision {
    let history = &situation.fleet.repair_history;
    let of_fleet = history
        .fleet
        .filter(|streak| situation.now < streak.retry_at());
    match (decision, of_fleet) {
        (PlannerDecision::Start(_, Some(_)), Some(streak)) => {
            wait_for("the repair of its drift", streak)
        }
        (PlannerDecision::Begin(batch), Some(streak)) if batch.instances.is_empty() => {
            wait_for("the deletion of its scale sets", streak)
        }
        (PlannerDecision::Begin(mut batch), _) if batch.rollout.is_none() => {
            let wait = next_repair(situation, batch.instances.iter(), |_| true);
            batch
                .instances
                .retain(|name| situation.pause_of(name).is_none());
            batch
                .terms
                .replaces
                .retain(|name, _| situation.pause_of(name).is_none());
            wait.filter(|_| batch.instances.is_empty())
                .unwrap_or(PlannerDecision::Begin(batch))
        }
        (idle @ (PlannerDecision::Rest | PlannerDecision::Wait { .. }), _) => {
            let wait = next_repair(situation, history.instances.keys(), |name| {
                situation.needs_repair(name)
            });
            combine_decisions(idle, wait.unwrap_or(PlannerDecision::Rest))
        }
        (other, _) => other,
    }
}

/// The wait for the earliest paused repair among the instances that are due for one.
fn next_repair<'n>(
    situation: &PlannerInput<'_>,
    names: impl Iterator<Item = &'n InstanceName>,
    is_due: impl Fn(&InstanceName) -> bool,
) -> Option<PlannerDecision> {
    let paused = names.filter_map(|name| Some((name, situation.pause_of(name)?)));
    let mut paused: Vec<(&InstanceName, RepairStreak)> = paused.collect();
    paused.sort_by_key(|(_, streak)| streak.retry_at());
    let (name, streak) = paused.into_iter().find(|(name, _)| is_due(name))?;
    Some(wait_for(&format!("the repair of {name}"), streak))
}

fn wait_for(work: &str, streak: RepairStreak) -> PlannerDecision {
    let (next, at) = (streak.attempts.saturating_add(1), streak.retry_at());
    PlannerDecision::Wait {
        reason: format!("attempt {next} at {work} starts at {at}"),
        until: Some(at),
    }
}
