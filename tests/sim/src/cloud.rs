//! A cloud with the weaknesses of real ones: it ignores fencing tokens, accepts calls however late
//! they arrive, and relies only on etags and operation ids.
//!
//! The rules are those of the local cloud (`crates/local-cloud/src/record.rs`): a repeated operation id
//! changes nothing, a stale etag is rejected, and every accepted operation produces a new etag.
//! Accepted calls are recorded for the checkers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use oast_model::digest::Digest;
use oast_model::fleet::{SettingsRevision, VersionRef};
use oast_model::ids::{LeaseToken, TaskId};
use oast_model::names::{FleetName, InstanceName};
use oast_model::resource::{FleetSpec, InstanceProfile};

use crate::bugs::{Bug, planted};
use crate::plan::Guests;
use crate::queue::{MS, Micros};
use crate::rng::Rng;

/// Operation ids remembered per instance.
const OPERATIONS_MAX: usize = 64;
/// Time from a start to the first good health check.
const HEALTHY_AFTER: Micros = 120 * MS;

/// The same for a slow version.
const SLOW_START: Micros = 1_800 * MS;
/// Time from a start to a late failure, which is longer than a soak.
const FAILS_AFTER: Micros = 2_500 * MS;
/// The health path of [`Quality::Moved`].
pub const NEW_PATH: &str = "/new";

/// How an image behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quality {
    /// It serves.
    Good,
    /// It never becomes healthy.
    Sick,
    /// It is healthy, but its gate fails.
    Shut,
    /// It takes long to become healthy.
    Slow,
    /// It becomes unhealthy some time after each start.
    Leaky,
    /// Its gate fails some time after each start.
    Fading,
    /// It serves, and answers health checks at [`NEW_PATH`] instead of `/`.
    Moved,
}

impl Quality {
    /// Each quality with its name and its letter in a recipe.
    pub const ALL: [(Quality, &str, char); 7] = [
        (Quality::Good, "good", 'g'),
        (Quality::Sick, "sick", 's'),
        (Quality::Shut, "shut", 'c'),
        (Quality::Slow, "slow", 'w'),
        (Quality::Leaky, "leaky", 'l'),
        (Quality::Fading, "fading", 'f'),
        (Quality::Moved, "moved", 'm'),
    ];

    /// The disk of an image of this quality.
    pub fn disk(self) -> Digest {
        Digest::of(format!("{} disk", Quality::ALL[self as usize].1).as_bytes())
    }

    /// The quality of a disk.
    pub fn from_disk(disk: &Digest) -> Quality {
        Quality::ALL
            .map(|(quality, ..)| quality)
            .into_iter()
            .find(|quality| quality.disk() == *disk)
            .unwrap_or(Quality::Good)
    }
}

/// The value of a variable or secret with which no service starts.
pub const FATAL: &str = "fatal";

/// The settings that an instance has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Their revision.
    pub revision: SettingsRevision,
    /// The fleet's variables, with the values of secrets.
    pub env: BTreeMap<String, String>,
}

/// The operation that a call requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Create the instance.
    Create(VersionRef, Quality),
    /// Replace its root.
    Reimage(VersionRef, Quality),
    /// Reboot the instance.
    Restart,
    /// Stop accepting new connections.
    Drain,
    /// Accept connections again.
    Undrain,
    /// Delete the instance.
    Delete,
}

/// One call. The token is only recorded; the cloud ignores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The operation id, which makes retries idempotent.
    pub operation: String,
    /// The lease under which it was sent.
    pub token: LeaseToken,
    /// The task that it belongs to.
    pub task: TaskId,
    /// The fleet.
    pub fleet: FleetName,
    /// The instance.
    pub instance: InstanceName,
    /// The etag that the decision was based on.
    pub if_match: Option<u64>,
    /// The requested operation.
    pub verb: Verb,
}

/// Why a call changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The instance changed since the caller read it, or already exists.
    Conflict,
    /// The instance does not exist.
    NotFound,
    /// A transient failure; retry later.
    Transient,
}

/// A call that changed something.
#[derive(Clone, Debug)]
pub struct Effect {
    /// When it was accepted.
    pub at: Micros,
    /// The call.
    pub call: Call,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Creating { until: Micros },
    Stopped,
}

#[derive(Clone, Debug)]
struct Instance {
    etag: u64,
    version: VersionRef,
    quality: Quality,
    /// The fleet as the batch that made it described it.
    spec: Option<Rc<FleetSpec>>,
    /// Accepted once, and lost only with the root.
    release: Option<Delivery>,
    phase: Phase,
    /// Its service has stopped answering, until its next boot.
    is_hung: bool,
    /// Draining, and when the last connection ends.
    draining: Option<Micros>,
    replaced: u32,
    operations: VecDeque<String>,
}

/// What decides an instance's health, apart from itself.
#[derive(Clone, Copy, Debug)]
struct Surroundings {
    guests: Guests,
    is_cured: bool,
    has_database: bool,
}

/// An observation of one instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Its name.
    pub name: InstanceName,
    /// Changes with each accepted operation.
    pub etag: u64,
    /// The version that it runs or is moving to.
    pub version: VersionRef,
    /// Being created or replaced.
    pub creating: bool,
    /// Started.
    pub running: bool,
    /// Its health check passes.
    pub healthy: bool,
    /// Its gate passes when queried directly.
    pub gate_open: bool,
    /// Gets no new connections.
    pub draining: bool,
    /// Draining and without connections.
    pub drained: bool,
    /// Reimages since creation.
    pub replaced: u32,
    /// The revision of the release that it has accepted.
    pub revision: Option<SettingsRevision>,
    /// Its version has begun to fail by itself.
    pub is_worn: bool,
}

impl Seen {
    /// Whether it receives traffic.
    pub fn serves(&self) -> bool {
        self.running && self.healthy && !self.draining
    }
}

/// See [`Cloud::content`].
pub type Content = (VersionRef, String, InstanceProfile);

/// The cloud.
#[derive(Debug)]
pub struct Cloud {
    instances: BTreeMap<(FleetName, InstanceName), Instance>,
    /// The number of instances ever created, which keeps etags unique across instances.
    made: u64,
    /// Operation ids of deleted instances, so that a late retry re-creates nothing.
    buried: BTreeSet<String>,
    effects: Vec<Effect>,
    rng: Rng,
    guests: Guests,
    /// The fleet in the order of each lease.
    specs: BTreeMap<LeaseToken, Rc<FleetSpec>>,
    /// No version fails late any more, so that fleets can converge.
    pub is_cured: bool,
    /// The fleet whose instances all fail their checks.
    pub without_database: Option<FleetName>,
}

/// The name under which the cloud keeps a fleet's instances.
fn cloud_name(fleet: &FleetName) -> FleetName {
    match planted(Bug::TeamlessFleets) {
        true => fleet.bare(),
        false => fleet.clone(),
    }
}

impl Cloud {
    /// An empty cloud.
    pub fn new(rng: Rng, guests: Guests) -> Cloud {
        Cloud {
            instances: BTreeMap::new(),
            made: 0,
            specs: BTreeMap::new(),
            is_cured: false,
            without_database: None,
            buried: BTreeSet::new(),
            effects: Vec::new(),
            rng,
            guests,
        }
    }

    /// Whether instances report their revision.
    pub fn reports_revisions(&self) -> bool {
        self.guests == Guests::Reporting
    }

    /// Offers a release to a running instance of this version. Returns the release that it has
    /// afterwards, which is another one if it had accepted one before.
    pub fn deliver(
        &mut self,
        (fleet, name): (&FleetName, &InstanceName),
        version: &VersionRef,
        release: &Delivery,
        now: Micros,
    ) -> Option<&Delivery> {
        let instance = self.instances.get_mut(&(cloud_name(fleet), name.clone()))?;
        let is_up = matches!(instance.phase, Phase::Creating { until } if until <= now);
        if !is_up || instance.version != *version {
            return None;
        }
        Some(instance.release.get_or_insert_with(|| release.clone()))
    }

    /// Notes what the instances get that are made under a lease.
    pub fn prepare(&mut self, token: LeaseToken, spec: &FleetSpec) {
        let spec = Rc::new(spec.clone());
        for ((fleet, _), instance) in &mut self.instances {
            if planted(Bug::SharedCheck) && *fleet == spec.name {
                instance.spec = Some(spec.clone());
            }
        }
        self.specs.insert(token, spec);
    }

    /// What an instance runs, apart from secrets: its version, its `LEVEL` and its profile.
    pub fn content(&self, fleet: &FleetName, name: &InstanceName) -> Option<Content> {
        let instance = self.instances.get(&(cloud_name(fleet), name.clone()))?;
        let level = instance.release.as_ref()?.env.get("LEVEL")?;
        Some((
            instance.version.clone(),
            level.clone(),
            instance.spec.as_ref()?.profile(),
        ))
    }

    /// The accepted calls, in order.
    pub fn effects(&self) -> &[Effect] {
        &self.effects
    }

    fn surroundings(&self, fleet: &FleetName) -> Surroundings {
        Surroundings {
            guests: self.guests,
            is_cured: self.is_cured,
            has_database: self.without_database.as_ref() != Some(fleet),
        }
    }

    fn view(around: Surroundings, name: &InstanceName, instance: &Instance, now: Micros) -> Seen {
        let running_since = match instance.phase {
            Phase::Creating { until } if until <= now => Some(until),
            _ => None,
        };
        let can_start = match &instance.release {
            Some(release) => !release.env.values().any(|value| value.ends_with(FATAL)),
            None => around.guests == Guests::Absent,
        };
        let quality = instance.quality;
        let start = if quality == Quality::Slow {
            SLOW_START
        } else {
            HEALTHY_AFTER
        };
        let is_late =
            !around.is_cured && running_since.is_some_and(|since| since + FAILS_AFTER <= now);
        let check = instance
            .spec
            .as_ref()
            .and_then(|spec| spec.health.http.as_ref());
        let unknown_path = if quality == Quality::Moved {
            "/"
        } else {
            NEW_PATH
        };
        let is_broken = quality == Quality::Sick || (quality == Quality::Leaky && is_late);
        let is_shut = quality == Quality::Shut || (quality == Quality::Fading && is_late);
        let up = can_start
            && !is_broken
            && !instance.is_hung
            && around.has_database
            && running_since.is_some_and(|since| since + start <= now);
        Seen {
            name: name.clone(),
            etag: instance.etag,
            version: instance.version.clone(),
            creating: matches!(instance.phase, Phase::Creating { until } if until > now),
            running: running_since.is_some(),
            healthy: up && check.is_none_or(|check| check.path != unknown_path),
            gate_open: up && !is_shut,
            is_worn: is_late && matches!(quality, Quality::Leaky | Quality::Fading),
            draining: instance.draining.is_some(),
            drained: instance.draining.is_some_and(|until| until <= now),
            replaced: instance.replaced,
            revision: instance.release.as_ref().map(|release| release.revision),
        }
    }

    /// A fleet's instances as they are now.
    pub fn observe(&self, fleet: &FleetName, now: Micros) -> Vec<Seen> {
        self.instances
            .iter()
            .filter(|((of, _), _)| *of == cloud_name(fleet))
            .map(|((_, name), instance)| Cloud::view(self.surroundings(fleet), name, instance, now))
            .collect()
    }

    /// One instance as it is now.
    pub fn instance(&self, fleet: &FleetName, name: &InstanceName, now: Micros) -> Option<Seen> {
        let instance = self.instances.get(&(cloud_name(fleet), name.clone()))?;
        Some(Cloud::view(self.surroundings(fleet), name, instance, now))
    }

    /// Executes a call.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn execute(&mut self, call: &Call, now: Micros) -> Result<Seen, Refusal> {
        let key = (cloud_name(&call.fleet), call.instance.clone());
        let around = self.surroundings(&call.fleet);
        let boot = now + self.rng.range(50, 400) * MS;
        let drained = now + self.rng.range(10, 600) * MS;
        let Some(instance) = self.instances.get_mut(&key) else {
            let Verb::Create(version, quality) = &call.verb else {
                return Err(Refusal::NotFound);
            };
            if self.buried.contains(&call.operation) {
                return Err(Refusal::Conflict);
            }
            self.made += 1;
            let instance = Instance {
                etag: self.made << 32 | 1,
                version: version.clone(),
                quality: *quality,
                release: None,
                spec: self.specs.get(&call.token).cloned(),
                phase: Phase::Creating { until: boot },
                is_hung: false,
                draining: None,
                replaced: 0,
                operations: VecDeque::from([call.operation.clone()]),
            };
            let seen = Cloud::view(around, &call.instance, &instance, now);
            self.instances.insert(key, instance);
            self.record_effect(call, now);
            return Ok(seen);
        };
        if instance.operations.contains(&call.operation) {
            return Ok(Cloud::view(around, &call.instance, instance, now));
        }
        if matches!(call.verb, Verb::Create(..))
            || call.if_match.is_some_and(|etag| etag != instance.etag)
        {
            return Err(Refusal::Conflict);
        }
        match &call.verb {
            Verb::Reimage(version, quality) => {
                instance.version = version.clone();
                instance.quality = *quality;
                instance.spec = self.specs.get(&call.token).cloned();
                instance.release = None;
                instance.replaced += 1;
                instance.phase = Phase::Creating { until: boot };
            }
            Verb::Restart => instance.phase = Phase::Creating { until: boot },
            Verb::Drain => instance.draining = Some(drained),
            Verb::Undrain => instance.draining = None,
            Verb::Create(..) | Verb::Delete => {}
        }
        instance.is_hung &= !matches!(call.verb, Verb::Reimage(..) | Verb::Restart);
        instance.etag += 1;
        if instance.operations.len() == OPERATIONS_MAX {
            instance.operations.pop_front();
        }
        instance.operations.push_back(call.operation.clone());
        let seen = Cloud::view(around, &call.instance, instance, now);
        if call.verb == Verb::Delete
            && let Some(gone) = self.instances.remove(&key)
        {
            self.buried.extend(gone.operations);
        }
        self.record_effect(call, now);
        Ok(seen)
    }

    fn record_effect(&mut self, call: &Call, now: Micros) {
        self.effects.push(Effect {
            at: now,
            call: call.clone(),
        });
    }

    /// Crashes a random running instance in one of these fleets. Returns `None` if there is none.
    pub fn crash_one(
        &mut self,
        now: Micros,
        of: impl Fn(&FleetName) -> bool,
    ) -> Option<(FleetName, InstanceName)> {
        let key = self.pick_running(now, of)?;
        self.instances.get_mut(&key)?.phase = Phase::Stopped;
        Some(key)
    }

    /// Makes a random running instance in one of these fleets unhealthy until its next boot.
    pub fn hang_one(
        &mut self,
        now: Micros,
        of: impl Fn(&FleetName) -> bool,
    ) -> Option<(FleetName, InstanceName)> {
        let key = self.pick_running(now, of)?;
        self.instances.get_mut(&key)?.is_hung = true;
        Some(key)
    }

    fn pick_running(
        &mut self,
        now: Micros,
        of: impl Fn(&FleetName) -> bool,
    ) -> Option<(FleetName, InstanceName)> {
        let running: Vec<_> = self
            .instances
            .iter()
            .filter(|((fleet, name), instance)| {
                of(fleet) && Cloud::view(self.surroundings(fleet), name, instance, now).running
            })
            .map(|(key, _)| key.clone())
            .collect();
        (!running.is_empty()).then(|| self.rng.pick(&running).clone())
    }
}
