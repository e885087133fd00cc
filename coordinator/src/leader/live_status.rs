//! Supplies the functions of [`oast_ledger::status`] with the time and the leader's observations.
//! The API and the metrics both read statuses through it.

use oast_ledger::rollout::{RolloutWait, WaitContext, evaluate_window_gates};
use oast_ledger::state::{FleetRecord, Ledger, Rollout, Run};
use oast_ledger::status::{self, FleetStatus, StatusSummary};
use oast_model::fleet::ObservedFleet;
use oast_model::names::FleetName;
use oast_model::time::Timestamp;

use crate::leader::live_state::LeaderSight;

/// The inputs of every status.
#[derive(Clone, Copy)]
pub(crate) struct StatusReader<'a> {
    pub(crate) ledger: &'a Ledger,
    /// Empty except on the leader.
    pub(crate) live_state: &'a dyn LeaderSight,
    /// Wall-clock time, because deployment windows use it.
    pub(crate) now: Timestamp,
}

impl StatusReader<'_> {
    /// The fleet's observation. If no worker can observe it, the leader's explanation is its error.
    fn observation(&self, fleet: &FleetName) -> Option<ObservedFleet> {
        self.live_state.observation(fleet).or_else(|| {
            Some(ObservedFleet {
                error: Some(self.live_state.note(fleet)?),
                ..ObservedFleet::default()
            })
        })
    }

    /// What an open rollout is waiting for.
    pub(crate) fn wait(&self, rollout: &Rollout) -> Option<RolloutWait> {
        if self
            .ledger
            .fleets()
            .get(&rollout.fleet)
            .is_some_and(|fleet| fleet.awaits_decision())
        {
            return Some(RolloutWait::Restored);
        }
        let observation = self.observation(&rollout.fleet);
        let around = WaitContext {
            frozen: self.ledger.frozen(&rollout.fleet),
            windows: &evaluate_window_gates(&rollout.gates, self.now),
            seen: observation.as_ref(),
            now: self.now,
        };
        RolloutWait::of(rollout, &around).or_else(|| {
            let seen = around
                .seen
                .filter(|_| rollout.is_on_trial() && rollout.open_batch().is_none())?;
            self.ledger
                .judgment_of(rollout, seen)?
                .objection()
                .map(RolloutWait::Gate)
        })
    }

    pub(crate) fn rollout(&self, rollout: &Rollout) -> StatusSummary {
        status::of_open_rollout(self.ledger, rollout, self.wait(rollout).as_ref())
    }

    pub(crate) fn run(&self, run: &Run) -> StatusSummary {
        // A queued request is held up by whatever holds up the rollout before it.
        let rollout_targets = run.pipeline.iter().flat_map(|pipeline| &pipeline.rollout);
        let before = rollout_targets.filter_map(|rollout_targets| {
            let fleet = self.ledger.fleets().get(&rollout_targets.fleet)?;
            let is_queued = fleet.requested.as_ref()?.run == Some(run.id);
            fleet.active.filter(|_| is_queued)
        });
        let ids = run.rollouts.iter().copied().chain(before);
        let open = ids.filter_map(|id| self.ledger.rollouts().get(&id));
        let rollouts: Vec<_> = open.map(|open| (open, self.rollout(open))).collect();
        status::of_run(run, &rollouts)
    }

    /// The caller passes the observation, so that the counts match the instances that it lists.
    pub(crate) fn fleet(
        &self,
        fleet: &FleetRecord,
        observation: Option<&ObservedFleet>,
    ) -> FleetStatus {
        let active = fleet.active.and_then(|id| self.ledger.rollouts().get(&id));
        let active = active.map(|rollout| (rollout, self.rollout(rollout)));
        let mut status = status::of_fleet(self.ledger, fleet, observation, active, self.now);
        if let Some(reason) = self.live_state.failed_decision(&fleet.spec.name) {
            status.degrade(reason);
        }
        status
    }
}
