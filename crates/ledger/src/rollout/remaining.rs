//! Forecasts the batches that an active rollout has yet to start.

use oast_model::fleet::ObservedFleet;

use super::selection::{BatchSelector, NextBatch, PlannedAction, SelectionInput};
use crate::state::{BatchKind, BatchPhase, FleetRecord, Rollout, RolloutPhase};

/// Maximum batches that are forecast. Pages ask many times a second.
const BATCHES_MAX: usize = 50;

/// What lies ahead of a rollout if every batch passes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemainingWork {
    /// The kind and size of each batch after the open one.
    pub batches: Vec<(BatchKind, usize)>,
    /// Whether further batches follow these.
    pub is_partial: bool,
    /// The instances that neither have the release nor are getting it.
    pub instances: usize,
}

/// `None` if the rollout has ended, or if the fleet's instances are unknown.
pub fn remaining_work(
    fleet: &FleetRecord,
    rollout: &Rollout,
    observation: &ObservedFleet,
) -> Option<RemainingWork> {
    if rollout.ended_at.is_some() || observation.error.is_some() {
        return None;
    }
    let is_rollback = rollout.phase == RolloutPhase::RollingBack;
    let target_release = rollout.wanted_release()?;
    let input = SelectionInput {
        fleet: &fleet.spec,
        strategy: &rollout.strategy,
        seen: observation,
        releases: &fleet.releases,
        wanted: &target_release,
        rollout: Some(rollout),
        in_repair: &[],
        haste: is_rollback || rollout.skips_waits(),
        serves: rollout.from.is_some() || rollout.follows_restore,
    };
    let Some(mut selector) = BatchSelector::of(&input) else {
        return Some(RemainingWork::default());
    };
    if let Some(open) = rollout.open_batch() {
        selector.assume_finished(&open.instances, open.phase == BatchPhase::Running);
    }
    let mut work = RemainingWork {
        instances: selector.outdated(),
        ..RemainingWork::default()
    };
    while let NextBatch::Batch(choice) = selector.next() {
        if work.batches.len() == BATCHES_MAX {
            work.is_partial = true;
            break;
        }
        let is_first = rollout.batches.is_empty() && work.batches.is_empty();
        let kind = match choice.act {
            _ if is_rollback => BatchKind::Rollback,
            _ if input.haste => BatchKind::Rolling,
            PlannedAction::Hold => BatchKind::Switch,
            _ if choice.canary || is_first => BatchKind::Canary,
            _ => BatchKind::Rolling,
        };
        work.batches.push((kind, selector.names(&choice).len()));
        selector.assume_passed(&choice);
    }
    Some(work)
}
