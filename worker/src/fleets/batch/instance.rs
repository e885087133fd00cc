//! Moves one instance of a batch from its observed state to the desired state.

mod crashes;
mod evidence;
mod services;
mod tail;
mod windows;

use std::sync::OnceLock;
use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_daemon::secret::Secret;
use oast_guest_protocol::GuestMode;
use oast_model::fleet::{GateOutcome, GateReading, VersionRef, http_gates};
use oast_model::names::InstanceName;
use oast_model::resource::ProviderKind;
use oast_model::task::{BatchAction, BatchInstance};

use super::{BatchContext, ChangeRefusal};
use crate::fleets::fleet::{InstanceLocation, cloud_set, is_other_content, set_spec, version_of};
use crate::fleets::probe::{self, ProbeSubject};
use crate::fleets::provider::{
    InstanceObservation, OperationTarget, ProviderHealth, ProvisioningPhase,
};
use crate::runner::AttemptError;

/// Maximum concurrent modifications before giving up.
const LOOKS_MAX: u32 = 20;
/// Extra time after the drain timeout before an instance is replaced despite open connections.
const DRAIN_GRACE: Duration = Duration::from_secs(2);
/// The longest drain that overlaps the start of a replacement, which takes about as long. A longer
/// one would leave the old machine to the next batch.
const OVERLAP_MAX: Duration = Duration::from_secs(60);
/// How long one attempt waits for a starting instance that is to stand by.
const START_MAX: Duration = Duration::from_secs(60);
/// Polling interval for a gate that has not passed.
const GATE_PAUSE: Duration = Duration::from_millis(50);
/// Consecutive bad responses that fail a gate. A single one may come from a service that is still
/// starting.
const SHUT_AFTER: u32 = 2;
/// Timeout for an undrained, healthy instance to enter rotation.
const ADMIT_MAX: Duration = Duration::from_secs(10);

/// The progress of one instance.
pub(super) struct InstanceReplacement<'w, 'a> {
    work: &'w BatchContext<'a>,
    name: &'w InstanceName,
    place: InstanceLocation,
    /// The version that it ran when this attempt first observed it.
    before: Option<VersionRef>,
    /// Set once the change is accepted: the previous etag, which identifies stale observations.
    acted_on: Option<Option<String>>,
    /// The replacement count of a machine that stays until its successor appears.
    superseded: Option<u32>,
    /// The first conflict, for the error if conflicts do not end.
    conflict: OnceLock<String>,
    /// The replacement count of a machine that runs the version with another release.
    outdated: Option<u32>,
    /// The replacement count of the machine whose log is stored. A refused change is repeated.
    stored_tail: Option<u32>,
}

/// Why an instance did not become healthy, in one sentence.
enum InstanceFailure {
    Because(String),
    Halt(AttemptError),
}

impl From<AttemptError> for InstanceFailure {
    fn from(halt: AttemptError) -> InstanceFailure {
        InstanceFailure::Halt(halt)
    }
}

impl<'w, 'a> InstanceReplacement<'w, 'a> {
    pub(super) fn new(
        work: &'w BatchContext<'a>,
        name: &'w InstanceName,
        place: InstanceLocation,
    ) -> Self {
        InstanceReplacement {
            work,
            name,
            place,
            before: None,
            acted_on: None,
            superseded: None,
            conflict: OnceLock::new(),
            outdated: None,
            stored_tail: None,
        }
    }

    pub(super) async fn run(mut self) -> Result<(BatchInstance, Vec<GateReading>), AttemptError> {
        self.before = self.latest().and_then(|seen| version_of(&seen.image));
        self.record_predecessor().await;
        let mut readings = Vec::new();
        let (good, note) = match self.converge(&mut readings).await {
            Ok(note) => (true, note),
            Err(InstanceFailure::Because(_)) if self.work.outage.borrow().is_some() => {
                return Err(self.work.provider_unavailable());
            }
            Err(InstanceFailure::Because(note)) => (false, note),
            Err(InstanceFailure::Halt(halt)) => return Err(halt),
        };
        self.log(&note);
        if !good {
            self.record_failure(&note).await;
        }
        let instance = BatchInstance {
            name: self.name.clone(),
            before: self.before,
            good,
            note,
        };
        Ok((instance, readings))
    }

    async fn converge(
        &mut self,
        readings: &mut Vec<GateReading>,
    ) -> Result<String, InstanceFailure> {
        let order = &self.work.batch.order;
        match order.action {
            BatchAction::Remove => return self.remove().await,
            BatchAction::Hold => {
                // An interrupted batch may have left it starting, and only a running machine can be drained.
                self.wait_until(START_MAX, |seen| {
                    seen.is_none_or(|seen| seen.phase != ProvisioningPhase::Creating)
                })
                .await;
                return self.stand_by().await;
            }
            BatchAction::Deploy(_) | BatchAction::Restart => {}
        }
        self.change().await?;
        let healthy = match self.will_have_daemon() || self.windows_release().is_some() {
            true => self.start_services().await?,
            false => self.until_healthy().await?,
        };
        self.log_rejection(&healthy);
        self.gates(&healthy, readings).await?;
        if order.held {
            return self.stand_by().await;
        }
        self.admit(&healthy).await?;
        Ok(match (&self.work.batch.image, &self.acted_on) {
            (Some(image), Some(_)) => format!("runs {} and is in service", image.version),
            (Some(image), None) => format!("already runs {} and is in service", image.version),
            (None, _) => "restarted and is in service".to_owned(),
        })
    }

    /// The newest observation.
    fn latest(&self) -> Option<InstanceObservation> {
        let observation = self.work.seen.borrow();
        let fleet = observation.as_ref()?;
        fleet.instance(&self.place.set, &self.place.id).cloned()
    }

    /// Waits until the latest observation satisfies `condition`. Returns `None` on timeout.
    async fn wait_until(
        &self,
        limit: Duration,
        condition: impl Fn(Option<&InstanceObservation>) -> bool,
    ) -> Option<Option<InstanceObservation>> {
        let mut observations = self.work.seen.clone();
        let InstanceLocation { set, id } = &self.place;
        let waiting = observations.wait_for(|fleet| {
            fleet
                .as_ref()
                .is_some_and(|fleet| condition(fleet.instance(set, id)))
        });
        match with_timeout(&*self.work.executor.clock, limit, waiting).await {
            // Copy it under the lock, because the state may change afterwards.
            Ok(Ok(fleet)) => Some(
                fleet
                    .as_ref()
                    .and_then(|fleet| fleet.instance(set, id).cloned()),
            ),
            _ => None,
        }
    }

    fn target(&self, verb: &str, if_match: Option<String>) -> OperationTarget {
        let fleet = &self.work.batch.fleet;
        let set = fleet
            .sets
            .iter()
            .find(|set| cloud_set(fleet, set) == self.place.set);
        OperationTarget {
            release_spec: set.map(|set| Box::new(set_spec(fleet, set, None))),
            operation_id: format!("{}.{}.{verb}", self.work.operation_prefix(), self.name),
            caller_token: self.work.attempt.lease.token.to_string(),
            set: self.place.set.clone(),
            id: self.place.id.clone(),
            if_match,
            held: !self.work.batch.gates.is_empty() || self.work.batch.order.held,
            given: self
                .work
                .attempt
                .secrets
                .0
                .get(self.name.as_str())
                .cloned()
                .map(Secret::new),
            settings: self.work.public_settings(),
            identity: self.work.identity.clone(),
        }
    }

    fn log(&self, text: &str) {
        self.work
            .attempt
            .log
            .engine(0, format!("{}: {text}", self.name));
    }

    /// Logs a rejection that does not stop the batch.
    fn log_rejection(&self, observation: &InstanceObservation) {
        if let Some(rejection) = &observation.rejection {
            self.log(rejection);
        }
    }

    /// Applies the ordered change, unless it is already applied.
    async fn change(&mut self) -> Result<(), InstanceFailure> {
        for _ in 0..LOOKS_MAX {
            let observation = self.latest();
            if self.is_changed(observation.as_ref()) {
                return Ok(());
            }
            match self.step(observation).await {
                Ok(()) => return Ok(()),
                Err(refused) => self.wait_after_refusal(refused).await?,
            }
        }
        Err(self.too_many_conflicts())
    }

    /// Replaces an instance that runs the version already, because it accepts only one release.
    async fn replace_again(&mut self) -> Result<(), InstanceFailure> {
        self.outdated = self.latest().map(|seen| seen.replaced);
        self.acted_on = None;
        self.change().await
    }

    /// After a rejection, waits for a newer observation or gives up.
    async fn wait_after_refusal(&self, refused: ChangeRefusal) -> Result<(), InstanceFailure> {
        match refused {
            ChangeRefusal::Look(reason) => {
                self.log(&format!("changed concurrently; checking again: {reason}"));
                self.conflict.get_or_init(|| reason);
                // The stream's next item is newer than the rejection, or else the call is repeated
                // and rejected again.
                self.work.executor.clock.sleep(GATE_PAUSE).await;
                Ok(())
            }
            ChangeRefusal::Never(reason) => Err(InstanceFailure::Because(reason)),
            ChangeRefusal::Halt(halt) => Err(InstanceFailure::Halt(halt)),
        }
    }

    fn too_many_conflicts(&self) -> InstanceFailure {
        let (name, cause) = (&self.name, self.conflict.get().map_or("", String::as_str));
        AttemptError::errored(format!("instance {name} keeps changing: {cause}")).into()
    }

    /// Explains a change that did not complete: with the provider's rejection if there is one.
    fn incomplete(&self, why: String) -> InstanceFailure {
        match self.latest().and_then(|seen| seen.rejection) {
            Some(rejection) => {
                let reason = format!("instance {}: {rejection}", self.name);
                self.work.rejected(reason).into()
            }
            None => InstanceFailure::Because(why),
        }
    }

    /// Takes the instance out of rotation and keeps it there, with no open connections.
    async fn stand_by(&mut self) -> Result<String, InstanceFailure> {
        for _ in 0..LOOKS_MAX {
            let Some(observation) = self.latest() else {
                return Err(InstanceFailure::Because("it no longer exists".to_owned()));
            };
            if observation.phase != ProvisioningPhase::Running {
                return Err(InstanceFailure::Because(format!(
                    "it stopped: {}",
                    observation.note
                )));
            }
            match self.drain(&observation).await {
                Ok(_) => {
                    self.stop_services(&observation, GuestMode::Standby, true)
                        .await?;
                    return Ok("is on standby".to_owned());
                }
                Err(refused) => self.wait_after_refusal(refused).await?,
            }
        }
        Err(self.too_many_conflicts())
    }

    /// Takes it out of rotation and deletes it.
    async fn remove(&mut self) -> Result<String, InstanceFailure> {
        for _ in 0..LOOKS_MAX {
            let Some(observation) = self.latest() else {
                return Ok("was deleted".to_owned());
            };
            if observation.phase != ProvisioningPhase::Deleting
                && let Err(refused) = self.delete(observation).await
            {
                self.wait_after_refusal(refused).await?;
                continue;
            }
            let limit = self.work.batch.healthy_deadline;
            if self
                .wait_until(limit, |observation| observation.is_none())
                .await
                .is_none()
            {
                let why = format!("it still exists after {} s", limit.as_secs_f32());
                return Err(self.incomplete(why));
            }
        }
        Err(self.too_many_conflicts())
    }

    async fn delete(&mut self, observation: InstanceObservation) -> Result<(), ChangeRefusal> {
        let etag = match observation.phase {
            ProvisioningPhase::Running => self.retire(&observation).await?,
            _ => observation.etag.clone(),
        };
        self.store_tail(&observation).await;
        self.log("delete");
        let target = self.target("delete", Some(etag));
        let provider = &self.work.executor.provider;
        self.work.call(|| provider.delete(&target)).await
    }

    /// Whether the instance needs no further replacement, although one may still be in progress.
    fn is_changed(&self, observation: Option<&InstanceObservation>) -> bool {
        if self.acted_on.is_some() {
            return true;
        }
        let Some(observation) = observation else {
            return false;
        };
        let alive = matches!(
            observation.phase,
            ProvisioningPhase::Running | ProvisioningPhase::Creating
        );
        match &self.work.image {
            Some(image) => {
                let replaces = &self.work.batch.order.replaces;
                let is_due = replaces.get(self.name) == Some(&observation.replaced)
                    || self.outdated == Some(observation.replaced)
                    || self
                        .work
                        .batch
                        .image
                        .as_ref()
                        .is_some_and(|wanted| is_other_content(&observation.image, wanted));
                alive && observation.image.is_same_version(image) && !is_due
            }
            // Restart only stopped instances. A running one was already restarted, and restarting
            // it again would cost the availability that this batch is meant to restore.
            None => alive && self.work.batch.order.action == BatchAction::Restart,
        }
    }

    async fn step(
        &mut self,
        observation: Option<InstanceObservation>,
    ) -> Result<(), ChangeRefusal> {
        let provider = &self.work.executor.provider;
        let Some(observation) = observation else {
            let Some(image) = &self.work.image else {
                return Err(ChangeRefusal::Never("it does not exist".to_owned()));
            };
            self.log("create");
            let target = self.target("create", None);
            let new_instance = self.work.call(|| provider.create(&target, image)).await?;
            self.acted_on = Some(None);
            if target.held && !new_instance.draining {
                // Keep it out of rotation until its gates have been checked. Send the etag, so that
                // a call which arrives after a later attempt has admitted the instance cannot drain
                // it again.
                let target = self.target("hold", Some(new_instance.etag));
                self.work.call(|| provider.drain(&target)).await?;
                // Later checks must not mistake the earlier state for "in rotation".
                self.wait_until(ADMIT_MAX, |observation| {
                    observation.is_none_or(|observation| observation.draining)
                })
                .await;
            }
            return Ok(());
        };
        let etag = match observation.phase {
            ProvisioningPhase::Running if self.drains_meanwhile() => {
                let etag = self.start_drain(&observation).await?;
                self.stop_services(&observation, GuestMode::Standby, false)
                    .await?;
                etag
            }
            ProvisioningPhase::Running => self.retire(&observation).await?,
            _ => observation.etag.clone(),
        };
        let (if_match, replaced) = (Some(etag.clone()), observation.replaced);
        match (&self.work.batch.order.action, &self.work.image) {
            (BatchAction::Deploy(version), Some(image)) => {
                self.store_tail(&observation).await;
                self.log(&format!("replacing with {version}"));
                // The first operation of this task may have made the outdated machine.
                let verb = self.outdated.map(|count| format!("reimage-{count}"));
                let target = self.target(verb.as_deref().unwrap_or("reimage"), if_match);
                let now = self.work.call(|| provider.reimage(&target, image)).await?;
                self.superseded = (now.replaced != replaced).then_some(replaced);
                // A repeated operation changes nothing, and then any observation is fresh enough.
                self.acted_on = Some(Some(etag).filter(|etag| *etag != now.etag));
            }
            (BatchAction::Restart, _) => {
                self.log("restarting");
                let target = self.target("restart", if_match);
                let now = self.work.call(|| provider.restart(&target)).await?;
                self.acted_on = Some(Some(etag).filter(|etag| *etag != now.etag));
            }
            (BatchAction::Deploy(version), None) => {
                return Err(ChangeRefusal::Never(format!("{version} has no layers")));
            }
            // These actions replace nothing; see `converge`.
            (BatchAction::Hold | BatchAction::Remove, _) => {}
        }
        Ok(())
    }

    /// Whether the old machine drains while its replacement boots from a fast copy. The provider
    /// keeps it until it has drained, unless the replacement needs its disks.
    fn drains_meanwhile(&self) -> bool {
        let batch = self.work.batch;
        let is_fast = batch.image.as_ref().is_some_and(|one| one.route.is_some());
        let azure = batch.fleet.azure.iter();
        let mut disks = azure.flat_map(|azure| &azure.options.data_disks);
        is_fast
            && batch.fleet.drain.timeout.duration() <= OVERLAP_MAX
            && !disks.any(|disk| disk.is_persistent())
    }

    /// Takes the instance out of rotation. Returns the etag for the next change.
    async fn start_drain(
        &self,
        observation: &InstanceObservation,
    ) -> Result<String, ChangeRefusal> {
        let target = self.target("drain", Some(observation.etag.clone()));
        let provider = &self.work.executor.provider;
        if !observation.draining {
            self.log("drain");
            let now = self.work.call(|| provider.drain(&target)).await?;
            self.log_rejection(&now);
            return Ok(now.etag);
        }
        if self.work.call(|| provider.resume_drain(&target)).await? {
            // The provider counts the timeout from the earlier call.
            self.log("drain again: an earlier attempt did not reach the load balancer");
            let timeout = self.work.batch.fleet.drain.timeout.duration();
            self.work.executor.clock.sleep(timeout).await;
        }
        Ok(observation.etag.clone())
    }

    /// Also waits until its connections have ended.
    async fn drain(&self, observation: &InstanceObservation) -> Result<String, ChangeRefusal> {
        let etag = self.start_drain(observation).await?;
        let limit = self.work.batch.fleet.drain.timeout.duration() + DRAIN_GRACE;
        let drained = self.wait_until(limit, |observation| {
            // Gone, crashed or changed concurrently: the next call will find out.
            observation.is_none_or(|observation| {
                observation.phase != ProvisioningPhase::Running
                    || observation.drained && observation.draining
            })
        });
        if drained.await.is_none() {
            if let Some(observation) = self.latest() {
                self.log_rejection(&observation);
            }
            self.log("connections are still open after the drain timeout; closing them");
        }
        Ok(etag)
    }

    /// Drains the instance and stops its services, before it is replaced or deleted.
    async fn retire(&self, observation: &InstanceObservation) -> Result<String, ChangeRefusal> {
        let etag = self.drain(observation).await?;
        self.stop_services(observation, GuestMode::Stopped, false)
            .await?;
        Ok(etag)
    }

    async fn until_healthy(&self) -> Result<InstanceObservation, InstanceFailure> {
        let is_healthy =
            |observation: &InstanceObservation| observation.health == ProviderHealth::Healthy;
        let limit = self.work.batch.healthy_deadline;
        let healthy = self.until_running(limit, is_healthy).await?;
        healthy.ok_or_else(|| self.not_healthy(None))
    }

    /// Waits until the changed instance runs and is `ready`. Returns `None` on timeout.
    async fn until_running(
        &self,
        limit: Duration,
        ready: impl Fn(&InstanceObservation) -> bool,
    ) -> Result<Option<InstanceObservation>, InstanceFailure> {
        let old = self.acted_on.clone().flatten();
        let young = |observation: &InstanceObservation| {
            Some(&observation.etag) != old.as_ref()
                && ![self.superseded, self.outdated].contains(&Some(observation.replaced))
        };
        let settled = self.wait_until(limit, |observation| match observation {
            Some(observation) if !young(observation) => false,
            Some(observation) => match observation.phase {
                ProvisioningPhase::Running => ready(observation),
                ProvisioningPhase::Stopped | ProvisioningPhase::Failed => true,
                ProvisioningPhase::Creating => observation.rejection.is_some(),
                ProvisioningPhase::Deleting => false,
            },
            None => false,
        });
        match settled.await.flatten() {
            Some(observation) if observation.phase != ProvisioningPhase::Running => {
                Err(self.incomplete(format!("it stopped: {}", observation.note)))
            }
            running => Ok(running),
        }
    }

    /// The failure at the health deadline, with the daemon's explanation or else the provider's.
    fn not_healthy(&self, cause: Option<String>) -> InstanceFailure {
        let cause = cause.or_else(|| self.latest().map(|seen| seen.note));
        let cause = cause.filter(|cause| !cause.is_empty());
        InstanceFailure::Because(format!(
            "not healthy within {} s{}",
            self.work.batch.healthy_deadline.as_secs_f32(),
            cause.map(|cause| format!(": {cause}")).unwrap_or_default()
        ))
    }

    /// Runs every HTTP gate directly against the instance. A failed gate leaves it drained.
    async fn gates(
        &self,
        healthy: &InstanceObservation,
        readings: &mut Vec<GateReading>,
    ) -> Result<(), InstanceFailure> {
        let clock = &self.work.executor.clock;
        let until = clock.monotonic() + self.work.batch.healthy_deadline;
        let subject = ProbeSubject {
            name: self.name.clone(),
            direct: healthy.direct,
            fleet: &self.work.batch.fleet,
        };
        for (place, check) in http_gates(&self.work.batch.gates) {
            let mut shut = 0;
            let reading = loop {
                let reading = probe::http_gate(&**clock, place, check, &subject).await;
                shut = match reading.outcome {
                    GateOutcome::Open => break reading,
                    GateOutcome::Shut => shut + 1,
                    GateOutcome::Unknown => 0,
                };
                if shut >= SHUT_AFTER || clock.monotonic() >= until {
                    break reading;
                }
                clock.sleep(GATE_PAUSE).await;
            };
            let bad = (reading.outcome != GateOutcome::Open)
                .then(|| format!("gate {} did not pass: {}", place + 1, reading.measured));
            readings.push(reading);
            if let Some(bad) = bad {
                return Err(InstanceFailure::Because(bad));
            }
        }
        Ok(())
    }

    /// Puts the instance into rotation and waits for it. The call uses the etag that the gates
    /// checked: after an abort that this worker has not heard of, another may have replaced the
    /// instance with an unchecked one.
    async fn admit(
        &mut self,
        judged_observation: &InstanceObservation,
    ) -> Result<(), InstanceFailure> {
        let provider = &self.work.executor.provider;
        let batch = &self.work.batch;
        let limit = match batch.fleet.provider {
            ProviderKind::Local => ADMIT_MAX,
            // Joining a pool is a long-running operation there.
            ProviderKind::Azure => batch.healthy_deadline.max(ADMIT_MAX),
        };
        let mut undrained = false;
        for _ in 0..LOOKS_MAX {
            let settled = self.wait_until(limit, |observation| {
                observation.is_none_or(|observation| {
                    let is_refused = observation.rejection.is_some()
                        && observation.etag != judged_observation.etag;
                    observation.is_serving() || observation.draining && (!undrained || is_refused)
                })
            });
            let observation = match settled.await {
                Some(Some(observation)) => observation,
                Some(None) => {
                    return Err(InstanceFailure::Because("it no longer exists".to_owned()));
                }
                None => {
                    let note = self
                        .latest()
                        .map(|observation| observation.note)
                        .unwrap_or_default();
                    return Err(self.incomplete(format!("it did not enter rotation: {note}")));
                }
            };
            if observation.is_serving() {
                return Ok(());
            }
            if undrained {
                return Err(self.incomplete("it did not enter rotation".to_owned()));
            }
            if observation.etag != judged_observation.etag {
                let why = format!(
                    "instance {} was changed after its health was checked",
                    self.name
                );
                return Err(AttemptError::errored(why).into());
            }
            let target = self.target("undrain", Some(observation.etag));
            match self.work.call(|| provider.undrain(&target)).await {
                Ok(_) => undrained = true,
                Err(refused) => self.wait_after_refusal(refused).await?,
            }
        }
        Err(self.too_many_conflicts())
    }
}
