//! The steps of a batch that involve an instance's guest daemon.
//!
//! ```text
//! running -> status -+- no release ------> deliver --+-> set the mode -> healthy, or crashing
//!                    +- this release ----------------'
//!                    '- another release -> replace the instance, and start again
//! ```
//!
//! Each step follows from the daemon's status, so a later attempt repeats none of them.

use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_guest_protocol::{GuestMode, GuestRefusalKind, GuestRelease, GuestRequest, GuestStatus};
use oast_model::fleet::{DaemonVersion, GuestReport};
use oast_model::resource::HealthProbe;

use super::crashes::{CrashCounter, CrashFinding};
use super::{InstanceFailure, InstanceReplacement};
use crate::fleets::fleet::version_of;
use crate::fleets::guest::GuestError;
use crate::fleets::guest::report::{guest_report, one_line};
use crate::fleets::guest::streams::is_same_machine;
use crate::fleets::provider::{InstanceObservation, ProviderHealth, ProvisioningPhase};
use crate::runner::AttemptError;

/// The shortest and longest pause between attempts to reach a daemon.
const RETRY_MIN: Duration = Duration::from_millis(25);
const RETRY_MAX: Duration = Duration::from_millis(400);
/// The pause is this fraction of the time waited so far, which limits what it adds to a boot.
const RETRY_DIVISOR: u32 = 20;
/// Refusals and wrong proofs before the attempt ends. The first may be due to a stale address.
const REFUSALS_MAX: u32 = 10;
/// How long services must be active if no port shows that they have finished starting.
const SETTLE: Duration = Duration::from_secs(1);
/// Attempts to stop an instance's services.
const STOP_TRIES: u32 = 3;
/// The time for stopping, on top of the stop timeout.
const STOP_GRACE: Duration = Duration::from_secs(15);
/// The interval of a status stream's heartbeats. Changes arrive at once.
const HEARTBEAT_MS: u64 = 5_000;

/// Why supervising one machine has ended without a healthy instance.
enum Interruption {
    /// The machine or the connection changed; look again.
    Retry(Option<GuestError>),
    /// The instance holds another release.
    OtherRelease,
    Failure(InstanceFailure),
}

impl From<GuestError> for Interruption {
    fn from(error: GuestError) -> Interruption {
        match error.refusal() {
            Some(GuestRefusalKind::OtherRelease) => Interruption::OtherRelease,
            Some(GuestRefusalKind::Invalid | GuestRefusalKind::Unsupported) => {
                Interruption::Failure(InstanceFailure::Because(one_line(&error.to_string())))
            }
            _ => Interruption::Retry(Some(error)),
        }
    }
}

/// What outlasts the connections of one wait.
#[derive(Default)]
struct WaitProgress {
    crashes: CrashCounter,
    /// The latest report, or why there is none.
    last: Option<Result<GuestReport, GuestError>>,
}

impl InstanceReplacement<'_, '_> {
    /// The daemon of the version that an instance runs, if the order knows of one.
    pub(super) fn daemon_of(&self, observation: &InstanceObservation) -> Option<&DaemonVersion> {
        let version = version_of(&observation.image)?;
        let mut daemons = self.work.batch.daemons.iter();
        daemons.find(|daemon| daemon.version == version)
    }

    /// Whether the instance has a daemon once this batch has changed it.
    pub(super) fn will_have_daemon(&self) -> bool {
        match self.work.image {
            Some(_) => self.work.identity.is_some(),
            None => (self.latest()).is_some_and(|seen| self.daemon_of(&seen).is_some()),
        }
    }

    /// Delivers the release, and waits until the services and the provider's check are healthy.
    pub(super) async fn start_services(&mut self) -> Result<InstanceObservation, InstanceFailure> {
        let Some(healthy) = self.until_services_run().await? else {
            self.log("it has a different release");
            self.replace_again().await?;
            let again = || format!("instance {} received a different release", self.name);
            let healthy = self.until_services_run().await?;
            return healthy.ok_or_else(|| AttemptError::errored(again()).into());
        };
        Ok(healthy)
    }

    /// Returns `None` if the instance holds another release.
    async fn until_services_run(&self) -> Result<Option<InstanceObservation>, InstanceFailure> {
        if let Some(release) = self.windows_release() {
            return self.until_windows_services_run(&release).await;
        }
        let (clock, limit) = (&self.work.executor.clock, self.work.batch.healthy_deadline);
        let deadline = clock.monotonic() + limit;
        let left = || deadline.saturating_sub(clock.monotonic());
        let mut progress = WaitProgress::default();
        let mut refusals = 0;
        while !left().is_zero() {
            let is_reachable = |observation: &InstanceObservation| observation.daemon.is_some();
            let Some(observation) = self.until_running(left(), is_reachable).await? else {
                break;
            };
            let supervising = self.supervise(&observation, &mut progress);
            let Ok(result) = with_timeout(&**clock, left(), supervising).await else {
                break;
            };
            match result {
                Ok(healthy) => return Ok(Some(healthy)),
                Err(Interruption::OtherRelease) => return Ok(None),
                Err(Interruption::Failure(failure)) => return Err(failure),
                Err(Interruption::Retry(None)) => {}
                Err(Interruption::Retry(Some(error))) => {
                    refusals += u32::from(!error.is_transient());
                    if refusals >= REFUSALS_MAX {
                        return Err(self.daemon_error(&error).into());
                    }
                    progress.last = Some(Err(error));
                }
            }
            let waited = limit.saturating_sub(left());
            let pause = (waited / RETRY_DIVISOR).max(RETRY_MIN * (1 << refusals));
            clock.sleep(pause.min(RETRY_MAX)).await;
        }
        Err(match progress.last {
            // An image that does not boot looks like this.
            Some(Err(error @ GuestError::Unreachable(_))) => {
                self.not_healthy(Some(error.to_string()))
            }
            Some(Err(error)) => self.daemon_error(&error).into(),
            Some(Ok(report)) => self.not_healthy(report.fault()),
            None => self.not_healthy(None),
        })
    }

    /// An infrastructure error, which does not count against the version.
    fn daemon_error(&self, error: &GuestError) -> AttemptError {
        let why = one_line(&error.to_string());
        self.work.rejected(format!("instance {}: {why}", self.name))
    }

    /// Follows one machine until it is healthy.
    async fn supervise(
        &self,
        machine: &InstanceObservation,
        progress: &mut WaitProgress,
    ) -> Result<InstanceObservation, Interruption> {
        let (daemons, clock) = (&self.work.daemons, &self.work.executor.clock);
        let status = daemons.ask(machine, &GuestRequest::Status).await?;
        progress.crashes.counts_all |= status.release.is_none();
        self.bring_to_release(machine, &status).await?;
        let watch = GuestRequest::Watch {
            interval_ms: HEARTBEAT_MS,
            probes: None,
        };
        let mut stream = daemons.open(machine, &watch).await?;
        let mut observations = self.work.seen.clone();
        let mut healthy_at: Option<Duration> = None;
        let mut is_paused = false;
        loop {
            let is_same = |observation: &InstanceObservation| {
                observation.phase == ProvisioningPhase::Running
                    && is_same_machine(observation, machine)
            };
            let Some(observation) = self.latest().filter(is_same) else {
                return Err(Interruption::Retry(None));
            };
            let is_settled = healthy_at.is_some_and(|at| clock.monotonic() >= at);
            if is_settled && (is_paused || observation.health == ProviderHealth::Healthy) {
                return Ok(observation);
            }
            let is_settling = healthy_at.is_some() && !is_settled;
            let status = tokio::select! {
                // Biased: a crash must not lose against a health check that passes.
                biased;
                status = stream.next_status() => status?,
                Ok(()) = observations.changed() => continue,
                () = clock.sleep_until(healthy_at.unwrap_or_default()), if is_settling => continue,
            };
            let report = guest_report(&status, None, clock.wall());
            match progress.crashes.observe(&report) {
                Some(CrashFinding::Hopeless(reason)) => {
                    return Err(Interruption::Failure(InstanceFailure::Because(reason)));
                }
                Some(CrashFinding::Exited(what)) => {
                    self.log(&what);
                    healthy_at = None;
                }
                None => {}
            }
            if status.release.is_none() || status.mode != self.wanted_mode() {
                return Err(Interruption::Retry(None));
            }
            let fleet = &self.work.batch.fleet;
            let wait = match fleet.probe() {
                HealthProbe::Daemon if !fleet.health.of_containers => SETTLE,
                HealthProbe::Daemon | HealthProbe::Http(_) | HealthProbe::Tcp(_) => Duration::ZERO,
            };
            let settles_at = healthy_at.unwrap_or_else(|| clock.monotonic() + wait);
            healthy_at = status.healthy.then_some(settles_at);
            is_paused = report.is_paused();
            progress.last = Some(Ok(report));
        }
    }

    pub(super) fn wanted_mode(&self) -> GuestMode {
        match self.work.batch.order.held {
            true => GuestMode::Standby,
            false => GuestMode::Serving,
        }
    }

    /// Gives the instance its release and its mode, unless it has them.
    async fn bring_to_release(
        &self,
        machine: &InstanceObservation,
        status: &GuestStatus,
    ) -> Result<(), Interruption> {
        let mode = self.wanted_mode();
        let (what, request) = match (&status.release, &self.work.release) {
            (None, None) => {
                let reason =
                    "it has no release; one will be delivered when the instance is repaired"
                        .to_owned();
                return Err(Interruption::Failure(InstanceFailure::Because(reason)));
            }
            (None, Some(release)) => {
                let release = Box::new(GuestRelease {
                    instance: self.name.to_string(),
                    ..release.clone()
                });
                (
                    "deliver the release",
                    GuestRequest::Install { release, mode },
                )
            }
            (Some(held), Some(GuestRelease { id, .. }))
                if (&held.version, held.revision) != (&id.version, id.revision) =>
            {
                return Err(Interruption::OtherRelease);
            }
            (Some(_), _) if status.mode == mode => return Ok(()),
            (Some(_), _) => (describe_mode_change(mode), GuestRequest::SetMode { mode }),
        };
        let permit = self.work.attempt.lease.permit().await;
        permit.map_err(|ended| Interruption::Failure(AttemptError::from(ended).into()))?;
        self.log(what);
        self.work.daemons.ask(machine, &request).await?;
        Ok(())
    }

    /// Stops the services of a drained instance that `mode` does not run, and waits for that. It fails
    /// only for an instance that stays, because a broken one must remain replaceable.
    pub(super) async fn stop_services(
        &self,
        observation: &InstanceObservation,
        mode: GuestMode,
        stays: bool,
    ) -> Result<(), AttemptError> {
        if let Some(app) = self.windows_app_of(observation) {
            let stopping = self.stop_windows_services(observation, app, (mode, stays));
            return stopping.await;
        }
        let (batch, clock) = (self.work.batch, &self.work.executor.clock);
        let known_daemon = self.daemon_of(observation);
        // A drifted instance may run a version with a daemon that the order does not name.
        let stop_timeouts = batch.daemons.iter().map(|daemon| daemon.stop_timeout);
        let stop_timeout = known_daemon.map(|daemon| daemon.stop_timeout);
        let Some(stop_timeout) = stop_timeout.or_else(|| stop_timeouts.max()) else {
            return Ok(());
        };
        if known_daemon.is_some() {
            self.log(describe_mode_change(mode));
        }
        let (request, limit) = (
            GuestRequest::SetMode { mode },
            stop_timeout.duration() + STOP_GRACE,
        );
        let mut tries = 0;
        let error = loop {
            self.work.attempt.lease.permit().await?;
            let error = match with_timeout(
                &**clock,
                limit,
                self.work.daemons.ask(observation, &request),
            )
            .await
            {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => error,
                Err(late) => break GuestError::Unreachable(late.to_string()),
            };
            if known_daemon.is_none() || error.refusal() == Some(GuestRefusalKind::NoRelease) {
                return Ok(());
            }
            tries += 1;
            if tries >= STOP_TRIES || !error.is_transient() {
                break error;
            }
            clock.sleep(RETRY_MAX).await;
        };
        if stays {
            return Err(self.daemon_error(&error));
        }
        let why = one_line(&error.to_string());
        self.log(&format!("its services were not stopped first: {why}"));
        Ok(())
    }
}

pub(super) fn describe_mode_change(mode: GuestMode) -> &'static str {
    match mode {
        GuestMode::Serving => "resume the services",
        GuestMode::Standby => "stop the services that serve no port",
        GuestMode::Stopped => "stop the services",
    }
}
