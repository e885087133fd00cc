//! A run's result on each of its fleets.

use oast_model::ids::RolloutId;
use oast_model::names::FleetName;
use oast_model::reason::{EndReason, FleetOutcome};

use super::{Run, RunStage, StageKind, StageState};

/// How far a run has come on one fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FleetProgress<'a> {
    /// The fleet.
    pub fleet: &'a FleetName,
    /// Its place in the order, from 1. Parallel fleets share one.
    pub turn: u32,
    /// The result so far.
    pub outcome: FleetOutcome,
    /// The rollout, once it has started.
    pub rollout: Option<RolloutId>,
    /// Why it failed or was skipped, or a remark on its rollout.
    pub reason: Option<&'a EndReason>,
}

impl Run {
    /// The run's fleets, in order. Empty below cluster version 4, which counts them only.
    pub fn fleets(&self) -> Vec<FleetProgress<'_>> {
        let mut fleets = Vec::new();
        let (mut turn, mut group): (u32, &[usize]) = (0, &[]);
        for stage in self.stages.iter().filter(|_| self.stores_stages) {
            let StageKind::Rollout(fleet) = &stage.kind else {
                continue;
            };
            turn += u32::from(stage.after != group);
            group = &stage.after;
            fleets.push(FleetProgress {
                fleet,
                turn,
                outcome: self.outcome_of(stage),
                rollout: stage.rollout,
                reason: stage.reason.as_ref(),
            });
        }
        fleets
    }

    fn outcome_of(&self, stage: &RunStage) -> FleetOutcome {
        match stage.state {
            StageState::Succeeded(_) => FleetOutcome::Succeeded,
            StageState::Failed => FleetOutcome::Failed,
            StageState::Skipped => FleetOutcome::Skipped,
            StageState::Pending | StageState::Running(_) if self.ended() => FleetOutcome::Skipped,
            StageState::Pending => FleetOutcome::Pending,
            StageState::Running(_) if stage.rollout.is_none() => FleetOutcome::Waiting,
            StageState::Running(_) => FleetOutcome::RollingOut,
        }
    }

    /// Whether the stage of this fleet has started and not ended.
    pub(crate) fn is_rolling_out_to(&self, fleet: &FleetName) -> bool {
        let is_open = |progress: &FleetProgress<'_>| {
            let outcome = progress.outcome;
            matches!(outcome, FleetOutcome::Waiting | FleetOutcome::RollingOut)
        };
        let fleets = self.fleets();
        fleets.iter().any(|one| one.fleet == fleet && is_open(one))
    }

    /// The stage of a fleet, if stages are stored.
    pub(crate) fn stage_of(&mut self, fleet: &FleetName) -> Option<&mut RunStage> {
        let is_stored = self.stores_stages;
        let mut stages = self.stages.iter_mut().filter(|_| is_stored);
        stages.find(|stage| matches!(&stage.kind, StageKind::Rollout(own) if own == fleet))
    }
}
