//! Interrupted soaks. A batch that nobody could judge for a while soaks again from the start.
//!
//! The interruption is replicated, so that a new leader does not count that time as healthy. Nobody can
//! record the start of a time without a leader, so the leader also confirms that it still watches.

use std::time::Duration;

use oast_model::ids::RolloutId;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{
    ApplyContext, BatchPhase, Command, CommandRejection, CommandReply, Ledger, Rollout,
    RolloutBatch,
};

/// How often the leader confirms a soak, or a fleet's time for `after`.
pub(crate) const CONFIRM_INTERVAL: Duration = Duration::from_secs(20);
/// A longer time without a confirmation does not count. This leaves room for an election.
pub(crate) const UNCONFIRMED_MAX: Duration = Duration::from_secs(60);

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
    /// The command that records whether its soak is interrupted, if its record says otherwise or is old.
    pub fn interruption_update(&self, ongoing: bool, now: Timestamp) -> Option<Command> {
        let last = self.batches.last()?;
        let is_soaking = matches!(last.phase, BatchPhase::Soaking { .. });
        let is_due = last.soak_start().is_none() != ongoing
            || self.unconfirmed_time(now) >= CONFIRM_INTERVAL;
        (is_soaking && is_due).then_some(Command::InterruptSoak {
            rollout: self.id,
            batch: u32::try_from(self.batches.len() - 1).ok()?,
            ongoing,
        })
    }

    /// For how long the leader has not confirmed its soak. Zero once all of it is confirmed.
    fn unconfirmed_time(&self, now: Timestamp) -> Duration {
        let confirmed = self
            .batches
            .last()
            .filter(|_| self.kind.is_some())
            .and_then(|batch| {
                let start = batch.soak_start()?;
                let end = start + batch.soak.unwrap_or(self.strategy.soak).duration();
                batch
                    .confirmed_at
                    .max(Some(start))
                    .filter(|time| *time < end)
            });
        now.since(confirmed.unwrap_or(now))
    }
}

/// Begins or ends the interruption of a soak, or confirms the soak.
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
    let is_known = batch.soak_start().is_none() == ongoing;
    let unconfirmed = ledger
        .rollouts
        .get(&id)
        .expect("its batch was found")
        .unconfirmed_time(cx.now);
    if is_known && unconfirmed < CONFIRM_INTERVAL {
        return Ok(CommandReply::Unchanged);
    }
    let rollout = ledger.rollouts.get_mut(&id).expect("its batch was found");
    if is_known && unconfirmed <= UNCONFIRMED_MAX {
        rollout.batches[index].confirmed_at = Some(cx.now);
        return Ok(CommandReply::Done);
    }
    rollout.batches[index].interruption = Some(match ongoing {
        true => SoakInterruption::Ongoing,
        false => SoakInterruption::Ended(cx.now),
    });
    rollout.changed = cx.seq;
    Ok(CommandReply::Done)
}
