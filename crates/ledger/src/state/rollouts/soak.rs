//! Interrupted soaks. A batch that nobody could judge for a while soaks again from the start.
//!
//! The interruption is replicated, so that a new leader does not count that time as healthy.

use oast_model::ids::RolloutId;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{
    ApplyContext, BatchPhase, Command, CommandRejection, CommandReply, Ledger, Rollout,
    RolloutBatch,
};

/// The latest interruption of a batch's soak.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SoakInterruption {
    /// Nobody judges the batch.
    Ongoing,
    /// The soak started again at this time.
    Ended(Timestamp),
}

impl RolloutBatch {
    /// The time from which its soak counts. `None` if it does not soak, or is interrupted.
    pub fn soak_start(&self) -> Option<Timestamp> {
        let BatchPhase::Soaking { since } = self.phase else {
            return None;
        };
        match self.interruption {
            None => Some(since),
            Some(SoakInterruption::Ongoing) => None,
            Some(SoakInterruption::Ended(end)) => Some(since.max(end)),
        }
    }
}

impl Rollout {
    /// The command that records whether its soak is interrupted, if its record says otherwise.
    pub fn interruption_update(&self, ongoing: bool) -> Option<Command> {
        let last = self.batches.last()?;
        let is_soaking = matches!(last.phase, BatchPhase::Soaking { .. });
        (is_soaking && last.soak_start().is_none() != ongoing).then_some(Command::InterruptSoak {
            rollout: self.id,
            batch: u32::try_from(self.batches.len() - 1).ok()?,
            ongoing,
        })
    }
}

/// Begins or ends the interruption of a soak.
pub(crate) fn record_interruption(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    id: RolloutId,
    place: u32,
    ongoing: bool,
) -> Result<CommandReply, CommandRejection> {
    let index = usize::try_from(place).unwrap_or(usize::MAX);
    let batch = (ledger.rollouts.get(&id))
        .and_then(|rollout| rollout.batches.get(index))
        .filter(|batch| matches!(batch.phase, BatchPhase::Soaking { .. }))
        .ok_or_else(|| {
            CommandRejection::WrongState(format!("batch {place} of rollout {id} is not soaking"))
        })?;
    if batch.soak_start().is_none() == ongoing {
        return Ok(CommandReply::Unchanged);
    }
    let rollout = ledger.rollouts.get_mut(&id).expect("its batch was found");
    rollout.batches[index].interruption = Some(match ongoing {
        true => SoakInterruption::Ongoing,
        false => SoakInterruption::Ended(cx.now),
    });
    rollout.changed = cx.seq;
    Ok(CommandReply::Done)
}
