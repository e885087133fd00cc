//! The steps of a batch that involve the services of a Windows instance.
//!
//! ```text
//! running -> Run Command: store the release, start the services -> the provider's check passes
//! ```

use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_guest_protocol::{GuestMode, GuestRelease};
use oast_model::fleet::DeployImage;
use oast_model::pipeline::AppSpec;

use super::{InstanceFailure, InstanceReplacement};
use crate::fleets::fleet::version_of;
use crate::fleets::provider::{InstanceObservation, ProviderHealth};
use crate::fleets::run_command::{RunCommandError, deliver_release, set_mode};
use crate::runner::AttemptError;
use crate::windows::app::runs_on_standby;

/// The pause before a script is repeated. Azure allows a VM four writes a minute.
const RETRY_PAUSE: Duration = Duration::from_secs(15);
/// The time for Azure to run a script, on top of the stop timeout.
const STOP_GRACE: Duration = Duration::from_secs(3 * 60);

fn windows_app(image: &DeployImage) -> Option<&AppSpec> {
    image.app.as_deref().filter(|app| app.is_for_windows())
}

impl InstanceReplacement<'_, '_> {
    /// The release to deliver, if the batch deploys a version with Windows services.
    pub(super) fn windows_release(&self) -> Option<GuestRelease> {
        self.work.batch.image.as_ref().and_then(windows_app)?;
        Some(GuestRelease {
            instance: self.name.to_string(),
            ..self.work.release.clone()?
        })
    }

    /// Delivers the release, and waits until the provider's check is healthy. Returns `None` if the
    /// instance holds another release.
    pub(super) async fn until_windows_services_run(
        &self,
        release: &GuestRelease,
    ) -> Result<Option<InstanceObservation>, InstanceFailure> {
        let (executor, limit) = (self.work.executor, self.work.batch.healthy_deadline);
        let (clock, provider) = (&executor.clock, &*executor.provider);
        let deadline = clock.monotonic() + limit;
        let left = || deadline.saturating_sub(clock.monotonic());
        let not_delivered = |why: &str| {
            let reason = format!(
                "instance {}: its release was not delivered: {why}",
                self.name
            );
            InstanceFailure::from(self.work.rejected(reason))
        };
        loop {
            let Some(machine) = self.until_running(left(), |_| true).await? else {
                return Err(self.not_healthy(None));
            };
            let permit = self.work.attempt.lease.permit().await;
            permit.map_err(AttemptError::from)?;
            self.log("deliver the release");
            let delivering = deliver_release(provider, &machine, release, self.wanted_mode());
            match with_timeout(&**clock, left(), delivering).await {
                Ok(Ok(())) => break,
                Ok(Err(RunCommandError::OtherRelease)) => return Ok(None),
                Ok(Err(RunCommandError::Failed(why))) => return Err(InstanceFailure::Because(why)),
                Ok(Err(error)) if error.is_transient() && left() > RETRY_PAUSE => {
                    self.log(&format!("will retry: {error}"));
                }
                Ok(Err(error)) => return Err(not_delivered(&error.to_string())),
                // An image whose agent does not run looks like this.
                Err(_) => {
                    let cause = "the Run Command with its release did not end".to_owned();
                    return Err(self.not_healthy(Some(cause)));
                }
            }
            clock.sleep(RETRY_PAUSE).await;
        }
        let is_healthy = |seen: &InstanceObservation| seen.health == ProviderHealth::Healthy;
        let healthy = self.until_running(left(), is_healthy).await?;
        healthy.map(Some).ok_or_else(|| self.not_healthy(None))
    }

    /// The `app` of a Windows instance. One of a version that the order does not name, such as a failed
    /// one, is taken to be like the fleet's other versions.
    pub(super) fn windows_app_of(&self, observation: &InstanceObservation) -> Option<&AppSpec> {
        let (batch, runs) = (self.work.batch, version_of(&observation.image));
        let images = || batch.image.iter().chain(&batch.good);
        match images().find(|image| Some(&image.version) == runs.as_ref()) {
            Some(image) => windows_app(image),
            None if self.daemon_of(observation).is_some() => None,
            None => images().find_map(windows_app),
        }
    }

    /// As [`Self::stop_services`].
    pub(super) async fn stop_windows_services(
        &self,
        observation: &InstanceObservation,
        app: &AppSpec,
        (mode, stays): (GuestMode, bool),
    ) -> Result<(), AttemptError> {
        let mut services = app.services.iter();
        if services.all(|(name, one)| mode == GuestMode::Standby && runs_on_standby(name, one)) {
            return Ok(());
        }
        self.work.attempt.lease.permit().await?;
        self.log(super::services::describe_mode_change(mode));
        let (executor, limit) = (self.work.executor, app.stop_timeout().duration());
        let stopping = set_mode(&*executor.provider, observation, mode);
        let why = match with_timeout(&*executor.clock, limit + STOP_GRACE, stopping).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(late) => late.to_string(),
        };
        if stays {
            return Err(self.work.rejected(format!("instance {}: {why}", self.name)));
        }
        self.log(&format!("its services were not stopped first: {why}"));
        Ok(())
    }
}
