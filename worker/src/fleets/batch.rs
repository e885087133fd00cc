//! Executes one leased batch: replaces or restarts instances, and checks them before they receive
//! traffic.
//!
//! ```text
//! sets ensured, image prefetched
//!   each instance, in parallel:  observe -> [drain -> stop -> store the log -> reimage | create | restart]
//!                  -> deliver the release -> healthy -> probe gates directly -> undrain -> serving
//! ```
//!
//! The leader has already chosen the instances and the version. Observed state determines the
//! remaining work, and each change has an operation id derived from task and instance. A later
//! attempt therefore resumes without replacing anything twice. Every change first checks the lease
//! ([`Lease::permit`]), so the batch pauses without contact to the leader.
//!
//! A change that the provider rejects says nothing about the version, so it ends the attempt as an
//! infrastructure error with the provider's message.
//!
//! [`Lease::permit`]: crate::lease::Lease::permit

mod instance;
mod teardown;

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt, StreamExt};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use oast_guest_protocol::GuestRelease;
use oast_model::fleet::{DaemonVersion, DeployImage};
use oast_model::ids::{LeaseToken, TaskId};
use oast_model::names::InstanceName;
use oast_model::pipeline::{AppSpec, RolloutGate};
use oast_model::release::ReleaseSettings;
use oast_model::release::user_data::settings_document;
use oast_model::resource::{FleetSpec, ProviderKind};
use oast_model::task::{BatchAction, BatchOrder, BatchOutput, FailedInstances};
use tokio::sync::watch;
use tracing::debug;

use crate::fleets::fleet::{
    InstanceLocation, cloud_set, image_ref, instance_location, set_spec, team_tags,
    undeclared_instances,
};
use crate::fleets::guest::release::{for_fleet, release_message};
use crate::fleets::guest::{FleetDaemons, GuestClient};
use crate::fleets::ownership::remove_foreign_sets;
use crate::fleets::provider::{
    ErrorKind, FleetObservation, FleetProvider, ImageRef, ProviderError, SetSpec,
};
use crate::runner::{AttemptError, TaskAttempt};
use instance::InstanceReplacement;

/// Time one call may take before its outcome counts as unknown.
const CALL_MAX: Duration = Duration::from_secs(15);
/// The same on Azure, where a call queues for its share of the rate limits. One that is cut short
/// has used that share, and its repetition waits even longer.
const AZURE_CALL_MAX: Duration = Duration::from_secs(5 * 60);
/// Initial backoff after a transient error; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Maximum retries of a call after transient errors.
const RETRIES_MAX: u32 = 30;
/// Pause after a rejected repair. The leader starts repairs until one succeeds, and they must not use
/// up the provider's rate limits.
const REPAIR_PAUSE: Duration = Duration::from_secs(15);

/// How the operation ids of a task begin. Its attempts share them, so that a retry changes nothing
/// twice. After a restore it needs new ones: the provider would skip those that the lost farm has used,
/// although the instances have moved on since.
pub fn operation_prefix(task: TaskId, token: LeaseToken) -> String {
    match token.epoch() == task.seq.epoch() {
        true => task.to_string(),
        false => format!("{task}.{}", token.epoch()),
    }
}

/// A batch as it was assigned.
#[derive(Clone, Debug)]
pub struct AssignedBatch {
    /// The action and the affected instances.
    pub order: BatchOrder,
    /// Their fleet.
    pub fleet: FleetSpec,
    /// The version; none for a restart.
    pub image: Option<DeployImage>,
    /// The gates that an instance must pass to receive traffic.
    pub gates: Vec<RolloutGate>,
    /// Time to become healthy.
    pub healthy_deadline: Duration,
    /// The fleet's good version, which its sets use for new instances.
    pub good: Option<DeployImage>,
    /// The versions of the fleet that have a guest daemon.
    pub daemons: Vec<DaemonVersion>,
    /// The instances that belong to an earlier, failed batch.
    pub failed: Option<Box<FailedInstances>>,
    /// The release to deliver, if the version has an `app`.
    pub settings: Option<Box<ReleaseSettings>>,
}

/// Carries out batches on a provider.
#[derive(Clone, Debug)]
pub struct BatchExecutor {
    /// The cloud.
    pub provider: Arc<dyn FleetProvider>,
    /// Reaches the daemons in instances.
    pub guests: GuestClient,
    /// For deadlines.
    pub clock: SharedClock,
}

/// Why a change was not applied.
#[derive(Debug)]
enum ChangeRefusal {
    /// The cloud's state changed or its response was lost; observe it again.
    Look(String),
    /// The order is invalid.
    Never(String),
    /// The provider rejected the change, or the lease has ended.
    Halt(AttemptError),
}

impl From<AttemptError> for ChangeRefusal {
    fn from(halt: AttemptError) -> ChangeRefusal {
        ChangeRefusal::Halt(halt)
    }
}

/// State shared by the futures of one batch.
struct BatchContext<'a> {
    executor: &'a BatchExecutor,
    attempt: &'a TaskAttempt,
    batch: &'a AssignedBatch,
    image: Option<ImageRef>,
    daemons: FleetDaemons,
    /// What the instances receive, if the image has services or commands.
    release: Option<GuestRelease>,
    /// The identity document of new instances, if the image has a daemon.
    identity: Option<String>,
    seen: watch::Receiver<Option<FleetObservation>>,
    /// The error of the last provider query, which makes earlier observations stale.
    outage: watch::Receiver<Option<String>>,
    /// The instances that did not come up.
    serial_logs: AtomicU32,
}

impl BatchExecutor {
    /// Executes the batch. Dropping the future stops it between or during changes. Each change is
    /// then either applied or not, and the next attempt observes which.
    pub async fn run(
        &self,
        attempt: &TaskAttempt,
        batch: &AssignedBatch,
    ) -> Result<BatchOutput, AttemptError> {
        let (tell, observations) = watch::channel(None);
        let (tell_outage, outage) = watch::channel(None);
        let (provider, token) = (self.provider.clone(), attempt.lease.token);
        let work = BatchContext {
            daemons: self.guests.for_lease(provider, &batch.fleet.name, token),
            release: None,
            identity: None,
            executor: self,
            attempt,
            batch,
            image: batch.image.as_ref().map(image_ref),
            seen: observations,
            outage,
            serial_logs: AtomicU32::new(0),
        };
        tokio::select! {
            output = work.run() => output,
            never = self.track_observations(batch, tell, tell_outage) => match never {},
        }
    }

    /// Keeps the latest observation up to date.
    async fn track_observations(
        &self,
        batch: &AssignedBatch,
        tell: watch::Sender<Option<FleetObservation>>,
        outage: watch::Sender<Option<String>>,
    ) -> std::convert::Infallible {
        let fleet = batch.fleet.name.as_str();
        loop {
            let mut stream = self.provider.watch(fleet);
            while let Some(item) = stream.next().await {
                outage.send_replace(item.as_ref().err().map(ToString::to_string));
                match item {
                    Ok(now) => drop(tell.send_replace(Some(now))),
                    Err(err) => {
                        debug!(fleet, error = %error_chain(&err), "The provider is not responding; retrying.");
                    }
                }
            }
            self.clock.sleep(RETRY_MIN).await;
        }
    }
}

impl BatchContext<'_> {
    async fn run(mut self) -> Result<BatchOutput, AttemptError> {
        if self.batch.order.is_teardown() {
            return self.tear_down().await;
        }
        self.prepare_release().await?;
        self.ensure_sets().await?;
        if let Some(image) = &self.image {
            self.attempt
                .log
                .engine(0, format!("prefetching {}:{}", image.name, image.version));
            let provider = &self.executor.provider;
            // This changes no shared state, so it needs no permit.
            if let Err(err) = provider.prefetch(image).await {
                return Err(match err.kind {
                    ErrorKind::Permanent | ErrorKind::NotFound => {
                        AttemptError::failed(error_chain(&err).to_string())
                    }
                    _ => AttemptError::error(&err),
                });
            }
        }
        let mut doing = Vec::new();
        for name in &self.batch.order.instances {
            let Some(place) = instance_location(&self.batch.fleet, name)
                .or_else(|| self.undeclared_location(name))
            else {
                // The leader decides what that means for the rollout.
                self.attempt
                    .log
                    .engine(0, format!("{name}: its set was removed from the fleet"));
                continue;
            };
            doing.push(InstanceReplacement::new(&self, name, place).run().boxed());
        }
        let results = join_all(doing).await;
        if let Some(tails) = &self.attempt.tails {
            tails.close().await;
        }
        let mut output = BatchOutput {
            instances: Vec::new(),
            readings: Vec::new(),
        };
        for result in results {
            let (instance, readings) = result?;
            output.instances.push(instance);
            output.readings.extend(readings);
        }
        let has_failed = output.instances.iter().any(|instance| !instance.good);
        if has_failed && self.release.is_some() && self.batch.order.batch.is_none() {
            // A daemon that refuses a release, or a service that crashes, fails within a second.
            self.executor.clock.sleep(REPAIR_PAUSE).await;
        }
        Ok(output)
    }

    /// The location of an instance that is to stand by because its set is no longer declared.
    fn undeclared_location(&self, name: &InstanceName) -> Option<InstanceLocation> {
        let seen = self.seen.borrow();
        let seen = seen
            .as_ref()
            .filter(|_| self.batch.order.action == BatchAction::Hold)?;
        let (_, found) = undeclared_instances(&self.batch.fleet, seen)
            .into_iter()
            .find(|(other, _)| other == name)?;
        Some(InstanceLocation {
            set: found.set.clone(),
            id: found.id.clone(),
        })
    }

    /// Gathers what instances with services need, before any of them is drained.
    async fn prepare_release(&mut self) -> Result<(), AttemptError> {
        let app = self
            .batch
            .image
            .as_ref()
            .and_then(|image| image.app.as_deref());
        if !app.is_some_and(AppSpec::has_processes) {
            return Ok(());
        }
        let Some(settings) = &self.batch.settings else {
            return Err(self.rejected("the batch has no release".to_owned()));
        };
        let release = release_message(settings, &self.attempt.secrets.0);
        let release = release.map_err(|missing| self.rejected(missing))?;
        self.release = Some(for_fleet(release, &self.batch.fleet));
        let mut tries = 0;
        while self.identity.is_none() && app.is_some_and(AppSpec::has_daemon) {
            self.attempt.lease.permit().await?;
            match self.daemons.identity().await {
                Ok(identity) => self.identity = Some(identity),
                Err(error) if tries >= RETRIES_MAX => return Err(self.rejected(error.to_string())),
                Err(_) => self.executor.clock.sleep(RETRY_MAX / 2).await,
            }
            tries += 1;
        }
        Ok(())
    }

    /// The release as an Azure instance without services reads it from its user data.
    fn public_settings(&self) -> Option<String> {
        let release = self.batch.settings.as_deref();
        let release = release.filter(|_| self.release.is_none())?;
        Some(settings_document(
            release,
            self.batch.fleet.azure.as_deref()?,
        ))
    }

    fn operation_prefix(&self) -> String {
        operation_prefix(self.attempt.task, self.attempt.lease.token)
    }

    /// An infrastructure error, which does not count against the version.
    fn provider_unavailable(&self) -> AttemptError {
        let fleet = &self.batch.fleet.name;
        let cause = self.outage.borrow().clone();
        let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
        AttemptError::errored(format!(
            "the provider of fleet {fleet} is not responding{cause}"
        ))
    }

    /// Logs a rejection by the provider, and returns it as an infrastructure error.
    fn rejected(&self, reason: String) -> AttemptError {
        self.attempt.log.engine(0, &reason);
        AttemptError::errored(reason)
    }

    async fn ensure_sets(&self) -> Result<(), AttemptError> {
        let fleet = &self.batch.fleet;
        let mut observations = self.seen.clone();
        let deadline = self.batch.healthy_deadline;
        let observed = with_timeout(
            &*self.executor.clock,
            deadline,
            observations.wait_for(Option::is_some),
        );
        let mut observed = match observed.await {
            Ok(Ok(observations)) => observations.clone().unwrap_or_default(),
            _ => return Err(self.provider_unavailable()),
        };
        if let Some(finding) = remove_foreign_sets(&mut observed, &self.attempt.cache_owner) {
            return Err(self.rejected(finding.to_string()));
        }
        // A set is checked against the permanent copy, and never refers to a temporary one.
        let first = self.batch.image.clone().map(|image| {
            image_ref(&DeployImage {
                route: None,
                ..image
            })
        });
        for set in &fleet.sets {
            let name = cloud_set(fleet, set);
            let observed_set = observed
                .sets
                .iter()
                .find(|observed_set| observed_set.name == name);
            // Never use this batch's version, which is not validated yet.
            let model = self.batch.good.as_ref().map(image_ref);
            let model =
                model.or_else(|| observed_set.and_then(|observed_set| observed_set.model.clone()));
            let spec = SetSpec {
                first: first.clone(),
                tags: team_tags(&self.attempt.cache_owner),
                ..set_spec(fleet, set, model)
            };
            let operation = format!("{}.{name}.ensure", self.operation_prefix());
            let ensured = self
                .call(|| self.executor.provider.ensure_set(&operation, &spec))
                .await;
            match ensured {
                Ok(set) => {
                    if let Some(problem) = set.problem {
                        return Err(AttemptError::failed(format!("set {name}: {problem}")));
                    }
                }
                Err(ChangeRefusal::Look(reason)) => return Err(AttemptError::errored(reason)),
                Err(ChangeRefusal::Never(reason)) => return Err(AttemptError::failed(reason)),
                Err(ChangeRefusal::Halt(halt)) => return Err(halt),
            }
        }
        Ok(())
    }

    /// Makes a change under a lease permit, retrying transient errors.
    async fn call<'f, T>(
        &self,
        call: impl Fn() -> BoxFuture<'f, Result<T, ProviderError>>,
    ) -> Result<T, ChangeRefusal> {
        let (clock, lease) = (&self.executor.clock, &self.attempt.lease);
        let limit = match self.batch.fleet.provider {
            ProviderKind::Local => CALL_MAX,
            ProviderKind::Azure => AZURE_CALL_MAX,
        };
        let mut wait = RETRY_MIN;
        let (mut tries, mut logged) = (0, String::new());
        loop {
            lease.permit().await.map_err(AttemptError::from)?;
            let error = match with_timeout(&**clock, limit, lease.while_permitted(call())).await {
                Ok(Some(Ok(done))) => return Ok(done),
                Ok(Some(Err(error))) => error,
                Ok(None) => {
                    let reason = "the leader stopped answering during the call";
                    return Err(ChangeRefusal::Look(reason.to_owned()));
                }
                Err(late) => return Err(ChangeRefusal::Look(late.to_string())),
            };
            let reason = error_chain(&error).to_string();
            tries += 1;
            let pause = match error.kind {
                ErrorKind::Conflict { .. } | ErrorKind::NotFound => {
                    return Err(ChangeRefusal::Look(reason));
                }
                ErrorKind::Quota | ErrorKind::Denied | ErrorKind::Permanent => {
                    let error = self.rejected(reason);
                    if self.batch.order.batch.is_none() && !self.batch.order.is_teardown() {
                        clock.sleep(REPAIR_PAUSE).await;
                    }
                    return Err(error.into());
                }
                _ if tries > RETRIES_MAX => return Err(self.rejected(reason).into()),
                ErrorKind::Throttled { retry_after } => retry_after,
                ErrorKind::Transient => wait,
            };
            if reason != logged {
                self.attempt.log.engine(0, format!("will retry: {reason}"));
                logged = reason;
            }
            clock.sleep(pause).await;
            wait = (wait * 2).min(RETRY_MAX);
        }
    }
}

#[cfg(test)]
mod tests;
