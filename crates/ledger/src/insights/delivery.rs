//! The four DORA metrics of a fleet: deployment frequency, lead time, change failure rate and time to
//! restore.

use std::time::Duration;

use oast_model::time::Timestamp;

use super::median_of;
use crate::status::RolloutOutcome;

/// What the figures need of a finished rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinishedRollout {
    /// How it ended.
    pub outcome: RolloutOutcome,
    /// Whether it succeeded with the release that the fleet already had.
    pub is_repair: bool,
    /// When it started.
    pub began: Timestamp,
    /// When it ended.
    pub ended: Timestamp,
    /// The start of the run that built its version. `None` if the rollout changed only settings, or
    /// if that run is no longer in the history.
    pub run_started: Option<Timestamp>,
}

/// The figures of one fleet over a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryFigures {
    /// Changes that reached the whole fleet. Rollbacks do not count.
    pub deployments: u32,
    /// Changes that were attempted.
    pub changes: u32,
    /// Changes that failed, or were rolled back during or after their rollout.
    pub failed_changes: u32,
    /// The median time from the start of a run until the whole fleet ran its version.
    pub lead_time: Option<Duration>,
    /// The median time from the start of a failed change's rollout until the fleet ran a good release
    /// again.
    pub time_to_restore: Option<Duration>,
}

impl DeliveryFigures {
    /// Computes the figures from a fleet's rollouts, oldest first.
    pub fn of(rollouts: &[FinishedRollout]) -> DeliveryFigures {
        let mut figures = DeliveryFigures::default();
        let (mut lead_times, mut restore_times) = (Vec::new(), Vec::new());
        // The start of the deployment that a rollback would undo, and that of an unresolved failure.
        let (mut deployed_at, mut failing_since) = (None, None);
        for rollout in rollouts {
            match rollout.outcome {
                // It changes nothing, but can end a failure.
                RolloutOutcome::Deployed if rollout.is_repair => {}
                RolloutOutcome::Deployed => {
                    figures.changes += 1;
                    figures.deployments += 1;
                    lead_times.extend(rollout.run_started.map(|at| rollout.ended.since(at)));
                    deployed_at = Some(rollout.began);
                }
                RolloutOutcome::RolledBack | RolloutOutcome::Failed => {
                    figures.changes += 1;
                    figures.failed_changes += 1;
                    failing_since = failing_since.or(Some(rollout.began));
                }
                // It only cleans up after a failed rollout, which is counted already.
                RolloutOutcome::Reverted if failing_since.is_some() => {}
                // A deployment from before the period is in neither count.
                RolloutOutcome::Reverted => {
                    failing_since = deployed_at.take();
                    figures.failed_changes += u32::from(failing_since.is_some());
                }
            }
            if rollout.outcome != RolloutOutcome::Failed {
                restore_times.extend(failing_since.take().map(|at| rollout.ended.since(at)));
            }
        }
        figures.lead_time = median_of(lead_times);
        figures.time_to_restore = median_of(restore_times);
        figures
    }
}

#[cfg(test)]
mod tests {
    use RolloutOutcome::{Deployed, Failed, Reverted, RolledBack};

    use super::*;

    /// Rollouts that start 100 ms apart, take 10 ms each, and follow their runs by 5 ms.
    fn figures_of(outcomes: &[RolloutOutcome]) -> DeliveryFigures {
        let rollouts = outcomes.iter().zip(1_u64..).map(|(outcome, number)| {
            let began = number * 100;
            FinishedRollout {
                outcome: *outcome,
                is_repair: false,
                began: Timestamp(began),
                ended: Timestamp(began + 10),
                run_started: Some(Timestamp(began - 5)),
            }
        });
        DeliveryFigures::of(&rollouts.collect::<Vec<_>>())
    }

    #[test]
    fn an_automatic_rollback_is_a_failed_change_that_lasts_for_its_rollout() {
        assert_eq!(
            figures_of(&[Deployed, RolledBack, Deployed]),
            DeliveryFigures {
                deployments: 2,
                changes: 3,
                failed_changes: 1,
                lead_time: Some(Duration::from_millis(15)),
                time_to_restore: Some(Duration::from_millis(10)),
            }
        );
    }

    #[test]
    fn a_manual_rollback_fails_the_deployment_that_it_undoes_once() {
        let figures = figures_of(&[Deployed, Deployed, Reverted, Reverted]);
        assert_eq!((figures.changes, figures.failed_changes), (2, 1));
        assert_eq!(figures.time_to_restore, Some(Duration::from_millis(110)));
        assert_eq!(figures_of(&[Reverted]), DeliveryFigures::default());
    }

    #[test]
    fn a_failed_rollout_lasts_until_the_fleet_is_good_again() {
        assert_eq!(figures_of(&[Failed]).time_to_restore, None);
        let figures = figures_of(&[Deployed, Failed, Failed, Reverted]);
        assert_eq!((figures.changes, figures.failed_changes), (3, 2));
        assert_eq!(figures.time_to_restore, Some(Duration::from_millis(210)));
    }
}
