//! Deletes the scale sets of a deleted fleet, with their instances and their address.

use std::time::Duration;

use oast_model::task::BatchOutput;

use super::{BatchContext, ChangeRefusal, RETRY_MIN};
use crate::fleets::ownership::remove_foreign_sets;
use crate::runner::AttemptError;

/// Longest interval between two queries for sets that are being deleted.
const POLL_MAX: Duration = Duration::from_secs(10);
/// Time after which the attempt ends. The next one repeats the deletion.
const DELETE_MAX: Duration = Duration::from_secs(15 * 60);

impl BatchContext<'_> {
    /// Deletes every set that the provider has for the fleet, including those that its declaration no
    /// longer names, and waits until they are gone.
    pub(super) async fn tear_down(&self) -> Result<BatchOutput, AttemptError> {
        let (provider, clock) = (&self.executor.provider, &self.executor.clock);
        for set in self.remaining_sets().await? {
            self.attempt
                .log
                .engine(0, format!("deleting scale set {set}"));
            let operation = format!("{}.{set}.delete", self.operation_prefix());
            let deleted = self.call(|| provider.delete_set(&operation, &set)).await;
            deleted.map_err(attempt_error)?;
        }
        let (deadline, mut pause) = (clock.monotonic() + DELETE_MAX, RETRY_MIN);
        while let Some(set) = self.remaining_sets().await?.pop() {
            if clock.monotonic() >= deadline {
                return Err(AttemptError::errored(format!(
                    "scale set {set} still exists"
                )));
            }
            clock.sleep(pause).await;
            pause = (pause * 2).min(POLL_MAX);
        }
        Ok(BatchOutput {
            instances: Vec::new(),
            readings: Vec::new(),
        })
    }

    async fn remaining_sets(&self) -> Result<Vec<String>, AttemptError> {
        let fleet = self.batch.fleet.name.as_str();
        let observation = self.call(|| self.executor.provider.observe(fleet)).await;
        let mut observation = observation.map_err(attempt_error)?;
        remove_foreign_sets(&mut observation, &self.attempt.cache_owner);
        Ok(observation.sets.into_iter().map(|set| set.name).collect())
    }
}

/// Every refusal counts as an error, so that the ledger backs off before the next attempt.
fn attempt_error(refusal: ChangeRefusal) -> AttemptError {
    match refusal {
        ChangeRefusal::Look(reason) | ChangeRefusal::Never(reason) => AttemptError::errored(reason),
        ChangeRefusal::Halt(halt) => halt,
    }
}
