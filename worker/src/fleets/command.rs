//! Executes one task of a hook, a job or `oast fleet run`.
//!
//! ```text
//! prepare:  a set of its own -> one instance -> the release, without services
//! execute:  start the command or attach to it -> copy its output -> its exit
//! remove:   delete the set
//! ```
//!
//! The ledger orders the three tasks. Every attempt of each is safe: `execute` neither creates an
//! instance nor delivers a release, and a daemon starts an operation at most once. A daemon without
//! a release has lost its memory, and refuses to start anything. On Windows, scripts keep the
//! same rules.

mod execute;
mod instance;
mod output;
mod set;
#[cfg(test)]
mod tests;
mod windows;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use oast_model::task::{CommandEnd, CommandOrder, CommandStage};

use crate::fleets::guest::{FleetDaemons, GuestClient};
use crate::fleets::provider::{ErrorKind, FleetObservation, FleetProvider, ProviderError};
use crate::runner::{AttemptError, TaskAttempt};

/// Time one call may take before it is repeated.
const CALL_MAX: Duration = Duration::from_secs(30);
/// The first pause between tries; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The instance's id in its set.
const INSTANCE: &str = "0";

/// Carries out the tasks of executions on a provider.
#[derive(Clone, Debug)]
pub struct CommandExecutor {
    /// The cloud.
    pub provider: Arc<dyn FleetProvider>,
    /// Reaches the daemons in instances.
    pub guests: GuestClient,
    /// For deadlines.
    pub clock: SharedClock,
}

/// The state of one attempt.
struct CommandContext<'a> {
    provider: &'a dyn FleetProvider,
    clock: &'a SharedClock,
    attempt: &'a TaskAttempt,
    order: &'a CommandOrder,
    daemons: FleetDaemons,
    /// The cloud's name of the execution's set.
    set: String,
}

impl CommandExecutor {
    /// Does the order's stage. Only [`CommandStage::Execute`] returns the command's end. Dropping
    /// the future leaves the instance and its command as they are.
    pub async fn run(
        &self,
        attempt: &TaskAttempt,
        order: &CommandOrder,
    ) -> Result<Option<CommandEnd>, AttemptError> {
        let (provider, token) = (self.provider.clone(), attempt.lease.token);
        let work = CommandContext {
            provider: &*self.provider,
            clock: &self.clock,
            attempt,
            order,
            daemons: self.guests.for_lease(provider, &order.fleet.name, token),
            set: set::command_set_name(attempt.farm.as_deref(), order),
        };
        match order.task.stage {
            CommandStage::Prepare => work.prepare().await.map(|()| None),
            CommandStage::Execute => work.execute().await.map(Some),
            CommandStage::Remove => work.remove().await.map(|()| None),
        }
    }
}

impl CommandContext<'_> {
    fn log(&self, text: impl AsRef<str>) {
        self.attempt.log.engine(0, text);
    }

    /// An operation id for this attempt. Each acts on what it observes, and may have to repeat what
    /// an earlier one did.
    fn operation(&self, verb: &str) -> String {
        format!("{}.{}.{verb}", self.attempt.task, self.attempt.lease.token)
    }

    async fn observe(&self) -> Result<FleetObservation, AttemptError> {
        let fleet = self.order.fleet.name.as_str();
        self.call(|| self.provider.observe(fleet)).await
    }

    /// Calls the provider under a lease permit, and retries for as long as the order allows.
    async fn call<'f, T>(
        &self,
        call: impl Fn() -> BoxFuture<'f, Result<T, ProviderError>>,
    ) -> Result<T, AttemptError> {
        let deadline = self.clock.monotonic() + self.order.patience.duration();
        let (mut pause, mut logged) = (PAUSE_MIN, String::new());
        loop {
            let left = self.attempt.lease.permit().await?;
            let (kind, reason) = match with_timeout(&**self.clock, left.min(CALL_MAX), call()).await
            {
                Ok(Ok(done)) => return Ok(done),
                Ok(Err(error)) => (error.kind.clone(), error_chain(&error).to_string()),
                Err(late) => (ErrorKind::Transient, late.to_string()),
            };
            let wait = match kind {
                _ if self.clock.monotonic() >= deadline => None,
                ErrorKind::Throttled { retry_after } => Some(retry_after),
                ErrorKind::Transient => Some(pause),
                _ => None,
            };
            let Some(wait) = wait else {
                return Err(AttemptError::errored(reason));
            };
            if reason != logged {
                self.log(format!("will retry: {reason}"));
                logged = reason;
            }
            self.clock.sleep(wait).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}
