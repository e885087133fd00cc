//! Creates and deletes the instance of an execution.

use std::time::Duration;

use futures_util::StreamExt;
use oast_daemon::clock::with_timeout;
use oast_guest_protocol::{GuestMode, GuestRelease, GuestRequest};
use oast_model::fleet::DeployImage;

use super::{CommandContext, INSTANCE, PAUSE_MAX, PAUSE_MIN, set};
use crate::fleets::fleet::image_ref;
use crate::fleets::guest::release::release_message;
use crate::fleets::provider::{InstanceObservation, OperationTarget, ProvisioningPhase};
use crate::fleets::run_command::deliver_release;
use crate::runner::AttemptError;
use crate::runner::serial_log::copy_serial_log;

/// The time between two tries to reach a daemon that is starting.
const DAEMON_PAUSE: Duration = Duration::from_millis(50);
/// Time after which an attempt to delete a set ends. The next one repeats the deletion.
const DELETE_MAX: Duration = Duration::from_secs(15 * 60);

pub(super) fn is_down(instance: &InstanceObservation) -> bool {
    !matches!(
        instance.phase,
        ProvisioningPhase::Creating | ProvisioningPhase::Running
    )
}

impl CommandContext<'_> {
    /// Ends once the instance exists and has stored the release.
    pub(super) async fn prepare(&self) -> Result<(), AttemptError> {
        let (Some(image), Some(settings)) = (&self.order.image, &self.order.settings) else {
            return Err(AttemptError::failed(
                "it was cancelled, or its release no longer exists",
            ));
        };
        let release = release_message(settings, &self.attempt.secrets.0);
        let release = release.map_err(AttemptError::errored)?;
        self.log(format!(
            "starting a temporary instance of {} for `{}` (set {})",
            settings.release, self.order.task.command, self.set
        ));
        let stale = self.create(image).await?;
        self.deliver(&release, stale).await
    }

    /// Starts the instance unless an earlier attempt has. Returns the etag of one that it replaces.
    async fn create(&self, image: &DeployImage) -> Result<Option<String>, AttemptError> {
        let spec = set::command_set_spec(&self.set, self.order, image, &self.attempt.cache_owner);
        let spec = spec.ok_or_else(|| AttemptError::failed("the fleet has no scale set"))?;
        let image = image_ref(image);
        let prefetched = self.provider.prefetch(&image).await;
        prefetched.map_err(|err| AttemptError::error(&err))?;
        let identity = match self.order.is_windows {
            true => None,
            false => Some(self.identity().await?),
        };
        let operation = self.operation("ensure");
        let set = self.call(|| self.provider.ensure_set(&operation, &spec));
        let set = set.await?;
        if let Some(problem) = set.problem {
            return Err(AttemptError::failed(format!("set {}: {problem}", self.set)));
        }
        let existing_instance = set.instances.iter().find(|one| one.id == INSTANCE);
        let target = OperationTarget {
            operation_id: self.operation("create"),
            caller_token: self.attempt.lease.token.to_string(),
            set: self.set.clone(),
            id: INSTANCE.to_owned(),
            if_match: existing_instance.map(|existing_instance| existing_instance.etag.clone()),
            held: false,
            given: None,
            identity,
            settings: None,
            release_spec: None,
        };
        match existing_instance {
            None => drop(self.call(|| self.provider.create(&target, &image)).await?),
            Some(existing_instance)
                if is_down(existing_instance) || existing_instance.rejection.is_some() =>
            {
                self.call(|| self.provider.reimage(&target, &image)).await?;
            }
            Some(_) => return Ok(None),
        }
        Ok(target.if_match)
    }

    /// The identity document. A new leader needs a moment before it issues tickets.
    async fn identity(&self) -> Result<String, AttemptError> {
        let mut pause = PAUSE_MIN;
        loop {
            self.attempt.lease.permit().await?;
            match self.daemons.identity().await {
                Ok(identity) => return Ok(identity),
                Err(error) if pause > PAUSE_MAX => return Err(AttemptError::error(&error)),
                Err(_) => self.clock.sleep(pause).await,
            }
            pause *= 2;
        }
    }

    /// Waits for the instance and sends it the release. Observations with the etag `stale` are older
    /// than this attempt's change.
    async fn deliver(
        &self,
        release: &GuestRelease,
        stale: Option<String>,
    ) -> Result<(), AttemptError> {
        let (fleet, patience) = (self.order.fleet.name.as_str(), self.order.patience);
        let deadline = self.clock.monotonic() + patience.duration();
        let mut observations = self.provider.watch(fleet);
        let (mut observation, mut obstacle) = (None, "the provider does not list it".to_owned());
        while self.clock.monotonic() < deadline {
            match with_timeout(&**self.clock, DAEMON_PAUSE, observations.next()).await {
                Ok(Some(Ok(now))) => observation = now.instance(&self.set, INSTANCE).cloned(),
                Ok(Some(Err(error))) => obstacle = error.to_string(),
                Ok(None) => {
                    self.clock.sleep(DAEMON_PAUSE).await;
                    observations = self.provider.watch(fleet);
                }
                Err(_) => {}
            }
            let Some(instance) = observation
                .as_ref()
                .filter(|one| Some(&one.etag) != stale.as_ref())
            else {
                continue;
            };
            let is_running = instance.phase == ProvisioningPhase::Running;
            let rejection = instance.rejection.as_ref().filter(|_| !is_running);
            if is_down(instance) || rejection.is_some() {
                let why = rejection.unwrap_or(&instance.note);
                if rejection.is_none() {
                    self.log_serial_console(instance).await;
                }
                return Err(AttemptError::errored(format!(
                    "its instance stopped: {why}"
                )));
            }
            if instance.daemon.is_none() {
                "it is still being created".clone_into(&mut obstacle);
                continue;
            }
            self.attempt.lease.permit().await?;
            let left = deadline.saturating_sub(self.clock.monotonic());
            match self.install(instance, release, left).await? {
                Some(why) => obstacle = why,
                None => return Ok(()),
            }
        }
        if let Some(instance) = &observation {
            self.log_serial_console(instance).await;
        }
        Err(AttemptError::failed(format!(
            "its instance was not ready within {patience}: {obstacle}"
        )))
    }

    /// Tries once to deliver the release. Returns the obstacle if another try may succeed.
    async fn install(
        &self,
        instance: &InstanceObservation,
        release: &GuestRelease,
        limit: Duration,
    ) -> Result<Option<String>, AttemptError> {
        let mode = GuestMode::Serving;
        if self.order.is_windows {
            let release = GuestRelease {
                instance: self.set.clone(),
                ..release.clone()
            };
            let delivering = deliver_release(self.provider, instance, &release, mode);
            return match with_timeout(&**self.clock, limit, delivering).await {
                Ok(Ok(())) => Ok(None),
                Ok(Err(error)) if error.is_transient() => {
                    self.clock.sleep(super::windows::RETRY_PAUSE).await;
                    Ok(Some(error.to_string()))
                }
                Ok(Err(error)) => Err(AttemptError::error(&error)),
                Err(_) => Ok(Some(
                    "the Run Command with its release did not end".to_owned(),
                )),
            };
        }
        let release = Box::new(release.clone());
        let request = GuestRequest::Install { release, mode };
        match self.daemons.ask(instance, &request).await {
            Ok(_) => Ok(None),
            Err(error) if error.is_transient() => Ok(Some(error.to_string())),
            Err(error) => Err(AttemptError::error(&error)),
        }
    }

    async fn log_serial_console(&self, instance: &InstanceObservation) {
        let reading = self.provider.serial_log(instance);
        copy_serial_log(&self.attempt.log, &**self.clock, "", reading).await;
    }

    /// Deletes the set, and waits until the provider no longer lists it.
    pub(super) async fn remove(&self) -> Result<(), AttemptError> {
        let operation = self.operation("delete");
        self.call(|| self.provider.delete_set(&operation, &self.set))
            .await?;
        let (deadline, mut pause) = (self.clock.monotonic() + DELETE_MAX, PAUSE_MIN);
        loop {
            let observation = self.observe().await?;
            if observation.sets.iter().all(|set| set.name != self.set) {
                return Ok(());
            }
            if self.clock.monotonic() >= deadline {
                let reason = format!("scale set {} still exists", self.set);
                return Err(AttemptError::errored(reason));
            }
            self.clock.sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX * 2);
        }
    }
}
