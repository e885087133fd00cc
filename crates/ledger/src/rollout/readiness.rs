//! Keeps a rollout from beginning on a fleet that its cloud would reject or leave unreachable.
//!
//! The worker that observes a fleet examines it from time to time. A finding can therefore be out
//! of date, and a rollout waits for the next examination before it gives up.

use oast_model::fleet::ObservedFleet;
use oast_model::reason::ReasonCode;
use oast_model::time::Timestamp;
use oast_model::units::TimeSpan;

use super::PlannerDecision;
use crate::state::{MoveKind, Rollout, RolloutPhase};

/// How long a new rollout waits for the first examination, or for a finding to clear.
const EXAMINATION_WAIT: TimeSpan = TimeSpan::from_secs(30);

/// The findings that stop a rollout, each with its fix. None if there are none.
pub fn describe_obstacles(observation: &ObservedFleet) -> Option<String> {
    let blocking = observation.findings.iter().filter(|finding| finding.blocks);
    let texts: Vec<String> = blocking.map(ToString::to_string).collect();
    (!texts.is_empty()).then(|| texts.join("; "))
}

/// Whether the findings bear on a rollout now. Rollbacks and restarts always begin.
fn is_subject(rollout: &Rollout) -> bool {
    let is_new = rollout.phase == RolloutPhase::Planned && rollout.batches.is_empty();
    is_new
        && !(rollout.skips_waits() || rollout.rollback || rollout.move_kind() == MoveKind::Return)
}

/// The findings that keep a rollout from beginning.
pub(super) fn obstacles_of(rollout: &Rollout, observation: &ObservedFleet) -> Option<String> {
    describe_obstacles(observation).filter(|_| is_subject(rollout))
}

/// What to do instead of a rollout's first batch.
pub(super) fn hold_back(
    rollout: &Rollout,
    observation: &ObservedFleet,
    now: Timestamp,
) -> Option<PlannerDecision> {
    if !is_subject(rollout) {
        return None;
    }
    let until = rollout.began_at + EXAMINATION_WAIT.duration();
    let wait = |reason: String| PlannerDecision::Wait {
        reason,
        until: Some(until),
    };
    match describe_obstacles(observation) {
        Some(reason) if now < until => Some(wait(format!("checking again: {reason}"))),
        Some(reason) => Some(PlannerDecision::GiveUp {
            rollout: rollout.id,
            reason: ReasonCode::FleetNotReady {
                message: format!("no instance was changed, because {reason}"),
            },
            errored: true,
        }),
        None if observation.examining && now < until => Some(wait(
            "checking the fleet's network, quota and permissions".to_owned(),
        )),
        None => None,
    }
}
