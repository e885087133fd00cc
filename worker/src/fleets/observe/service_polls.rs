//! Asks Windows instances for the state of their services, which no daemon reports.
//!
//! Each question is a Run Command, and costs two of the four writes a minute that Azure allows a VM.
//! Instances therefore take turns, except at the end of a soak, which waits for their answers.

mod schedule;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oast_daemon::clock::with_timeout;
use oast_daemon::task::TaskPolicy;
use oast_model::fleet::{FleetWatch, ObservedFleet};
use tokio::sync::Notify;
use tracing::debug;

use self::schedule::{PollSchedule, ServicePoll};
use super::ObserverOptions;
use crate::fleets::provider::{FleetObservation, FleetProvider};
use crate::fleets::run_command::read_status;

/// The polls of one fleet. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct ServicePolls {
    schedule: Arc<Mutex<PollSchedule>>,
    answered: Arc<Notify>,
}

impl ServicePolls {
    fn schedule(&self) -> MutexGuard<'_, PollSchedule> {
        self.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the instances to ask from an observation.
    pub(super) fn follow(
        &self,
        watch: &FleetWatch,
        observation: &FleetObservation,
        options: &ObserverOptions,
    ) {
        let now = options.clock.monotonic();
        self.schedule().follow(watch, observation, now);
    }

    /// Adds the latest reports to a provider's view.
    pub(super) fn merge(&self, view: &mut ObservedFleet) {
        let schedule = self.schedule();
        for instance in &mut view.instances {
            if let Some(report) = schedule.report_of(&instance.name) {
                instance.merge_guest(report);
            }
        }
    }

    /// Starts polls as they become due, and completes when one has ended. Cancel-safe.
    pub(super) async fn next_answer(
        &self,
        provider: &Arc<dyn FleetProvider>,
        options: &ObserverOptions,
    ) {
        loop {
            let now = options.clock.monotonic();
            let (due, next) = self.schedule().take_due(now);
            for poll in due {
                // It outlives the watch, so that it deletes its Run Command.
                let asking = self.clone().ask(poll, provider.clone(), options.clone());
                (options.tasks).spawn("poll-services", TaskPolicy::BACKGROUND, asking);
            }
            let answered = self.answered.notified();
            let Some(next) = next else {
                return answered.await;
            };
            let pause = next.saturating_sub(now);
            if with_timeout(&*options.clock, pause, answered).await.is_ok() {
                return;
            }
        }
    }

    async fn ask(
        self,
        poll: ServicePoll,
        provider: Arc<dyn FleetProvider>,
        options: ObserverOptions,
    ) {
        let result = read_status(&*provider, &poll.instance, &*options.clock).await;
        if let Err(error) = &result {
            debug!(instance = %poll.name, %error, "An instance's services are unknown; retrying.");
        }
        let result = result.map_err(|error| error.to_string());
        let now = options.clock.monotonic();
        self.schedule().record(&poll, result, now);
        self.answered.notify_one();
    }
}
