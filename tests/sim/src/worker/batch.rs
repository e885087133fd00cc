//! One leased batch, executed step by step as in `worker/src/fleets/batch.rs` and `batch/instance.rs`:
//! observe, drain, replace, wait until healthy, check the gates, and return to rotation.
//!
//! Observations determine the remaining work. Every change carries the etag that it was based on,
//! and an operation id derived from task, instance and verb. Nothing here blocks: a poll returns
//! what the instance needs next.

use oast_model::fleet::{GateOutcome, GateReading, VersionRef};
use oast_model::ids::{LeaseToken, TaskId};
use oast_model::names::{FleetName, InstanceName};
use oast_model::task::{BatchAction, BatchInstance, BatchOrder, BatchOutput};

use crate::bugs::{Bug, planted};
use crate::cloud::{Call, Delivery, Quality, Refusal, Seen, Verb};
use crate::queue::{MS, Micros, SECOND};

/// Maximum concurrent modifications before giving up.
const LOOKS_MAX: u32 = 20;
/// Maximum transient errors before giving up.
const RETRIES_MAX: u32 = 30;
/// Extra time after the drain timeout before an instance is replaced despite open connections.
const DRAIN_MAX: Micros = 3 * SECOND;
/// Timeout for returning to rotation.
const ADMIT_MAX: Micros = 10 * SECOND;
/// Pause after a refusal.
const PAUSE: Micros = 50 * MS;
/// Consecutive bad responses that fail a gate.
const SHUT_AFTER: u32 = 2;

#[derive(Clone, Debug)]
enum Stage {
    /// Decide based on the latest observation, not before the given time.
    Change {
        looks: u32,
        after: Micros,
    },
    /// A call is in flight; holds the step that follows its response.
    Calling {
        next: Next,
        tries: u32,
    },
    WaitDrained {
        until: Micros,
        etag: u64,
    },
    WaitHealthy {
        until: Micros,
    },
    Gates {
        until: Micros,
        shut: u32,
    },
    Admit {
        until: Micros,
        looks: u32,
    },
    Done {
        good: bool,
    },
    /// An infrastructure error, ours or the cloud's.
    Errored(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Drained { looks: u32 },
    Replaced { etag: Option<u64>, looks: u32 },
    Held,
    Undrained { looks: u32 },
}

/// What one instance of the batch needs now.
#[derive(Clone, Debug)]
pub enum Want {
    /// Nothing; keep waiting.
    Nothing,
    /// This call, if the lease permits it.
    Call(Call),
}

/// The progress of one instance.
#[derive(Debug)]
struct Replacement {
    name: InstanceName,
    stage: Stage,
    before: Option<VersionRef>,
    looked: bool,
    /// Set once our change was accepted: the previous etag, which identifies stale observations.
    acted_on: Option<Option<u64>>,
    /// The etag of the observation that found it healthy, which is the state that returns to
    /// rotation.
    judged: Option<u64>,
    undrained: bool,
    note: String,
    readings: Vec<GateReading>,
    /// The call that is in flight or waiting for a permit.
    call: Option<Call>,
}

/// A batch being carried out.
#[derive(Debug)]
pub struct BatchJob {
    task: TaskId,
    token: LeaseToken,
    order: BatchOrder,
    image: Option<(VersionRef, Quality)>,
    /// What instances receive before they can become healthy.
    pub release: Option<Delivery>,
    gates: u16,
    healthy_deadline: Micros,
    instances: Vec<Replacement>,
}

impl BatchJob {
    /// Creates a batch that starts now.
    pub fn new(
        task: TaskId,
        token: LeaseToken,
        order: BatchOrder,
        image: Option<(VersionRef, Quality)>,
        gates: u16,
        healthy_deadline: Micros,
    ) -> BatchJob {
        let instances = order
            .instances
            .iter()
            .map(|name| Replacement {
                name: name.clone(),
                stage: Stage::Change { looks: 0, after: 0 },
                before: None,
                looked: false,
                acted_on: None,
                judged: None,
                undrained: false,
                note: String::new(),
                readings: Vec::new(),
                call: None,
            })
            .collect();
        BatchJob {
            task,
            token,
            order,
            image,
            release: None,
            gates,
            healthy_deadline,
            instances,
        }
    }

    /// The fleet it changes.
    pub fn fleet(&self) -> &FleetName {
        &self.order.fleet
    }

    /// Names of its instances, in order.
    pub fn names(&self) -> impl Iterator<Item = &InstanceName> {
        self.instances.iter().map(|instance| &instance.name)
    }

    /// The version and settings to deliver to the instance at `place`, while it is waited for.
    pub fn delivery(&self, place: usize) -> Option<(&VersionRef, &Delivery)> {
        let is_awaited = matches!(self.instances[place].stage, Stage::WaitHealthy { .. });
        let (version, _) = self.image.as_ref().filter(|_| is_awaited)?;
        Some((version, self.release.as_ref()?))
    }

    /// Gives the batch up because of the instance at `place`.
    pub fn give_up(&mut self, place: usize, why: &str) {
        self.instances[place].stage = Stage::Errored(why.to_owned());
    }

    /// What the instance at `place` needs, given what was last seen of it.
    pub fn poll(&mut self, place: usize, seen: Option<&Seen>, now: Micros) -> Want {
        let wanted = self.image.clone();
        let instance = &mut self.instances[place];
        if !instance.looked {
            instance.looked = true;
            instance.before = seen.map(|seen| seen.version.clone());
        }
        match instance.stage.clone() {
            Stage::Calling { .. } | Stage::Done { .. } | Stage::Errored(_) => Want::Nothing,
            Stage::Change { looks, after } => {
                if now < after {
                    return Want::Nothing;
                }
                if looks >= LOOKS_MAX {
                    instance.stage = Stage::Errored("it does not hold still".to_owned());
                    return Want::Nothing;
                }
                let restart = self.order.action == BatchAction::Restart;
                let replaces = self.order.replaces.get(&instance.name).copied();
                if instance.is_changed(seen, wanted.as_ref(), restart, replaces) {
                    instance.stage = Stage::WaitHealthy {
                        until: now + self.healthy_deadline,
                    };
                    return Want::Nothing;
                }
                self.change(place, seen, looks, now)
            }
            Stage::WaitDrained { until, etag } => {
                let over = seen.is_none_or(|seen| !seen.running || seen.draining && seen.drained);
                match over || now >= until {
                    true => self.replace(place, Some(etag), 0),
                    false => Want::Nothing,
                }
            }
            Stage::WaitHealthy { until } if self.order.action == BatchAction::Remove => {
                match seen {
                    None => instance.end(true, "is deleted"),
                    Some(_) if now >= until => instance.end(false, "it is still there"),
                    Some(_) => {}
                }
                Want::Nothing
            }
            Stage::WaitHealthy { until } => {
                instance.until_healthy(seen, now, until, self.gates, self.healthy_deadline);
                Want::Nothing
            }
            Stage::Gates { until, shut } => {
                instance.check_gates(seen, now, until, shut, self.gates);
                Want::Nothing
            }
            Stage::Admit { until, looks } => self.admit(place, seen, now, until, looks),
        }
    }

    fn call(&mut self, place: usize, verb: Verb, if_match: Option<u64>, next: Next) -> Want {
        let name = match &verb {
            Verb::Create(..) => "create",
            Verb::Reimage(..) => "reimage",
            Verb::Restart => "restart",
            Verb::Drain if next == Next::Held => "hold",
            Verb::Drain => "drain",
            Verb::Undrain => "undrain",
            Verb::Delete => "delete",
        };
        let instance = &mut self.instances[place];
        let prefix = oast_worker::fleets::batch::operation_prefix(self.task, self.token);
        let operation = match planted(Bug::OperationPerAttempt) {
            true => format!("{}.{}.{}.{name}", self.task, self.token, instance.name),
            false => format!("{prefix}.{}.{name}", instance.name),
        };
        let call = Call {
            operation,
            token: self.token,
            task: self.task,
            fleet: self.order.fleet.clone(),
            instance: instance.name.clone(),
            if_match: if_match.filter(|_| !planted(Bug::NoEtags)),
            verb,
        };
        instance.stage = Stage::Calling { next, tries: 0 };
        instance.call = Some(call.clone());
        Want::Call(call)
    }

    fn change(&mut self, place: usize, seen: Option<&Seen>, looks: u32, now: Micros) -> Want {
        if self.order.action == BatchAction::Remove && seen.is_none() {
            self.instances[place].end(true, "is deleted");
            return Want::Nothing;
        }
        if self.order.action == BatchAction::Hold && seen.is_some_and(|seen| seen.creating) {
            return Want::Nothing;
        }
        if self.order.action == BatchAction::Hold && seen.is_some_and(|seen| !seen.running) {
            return self.fail_instance(place, "it stopped");
        }
        let Some(seen) = seen else {
            let Some((version, quality)) = self.image.clone() else {
                return self.fail_instance(place, "it does not exist");
            };
            let next = Next::Replaced { etag: None, looks };
            return self.call(place, Verb::Create(version, quality), None, next);
        };
        if seen.running {
            if seen.draining {
                self.instances[place].stage = Stage::WaitDrained {
                    until: now + DRAIN_MAX,
                    etag: seen.etag,
                };
                return Want::Nothing;
            }
            let next = Next::Drained { looks };
            return self.call(place, Verb::Drain, Some(seen.etag), next);
        }
        self.replace(place, Some(seen.etag), looks)
    }

    fn replace(&mut self, place: usize, etag: Option<u64>, looks: u32) -> Want {
        let verb = match (&self.order.action, self.image.clone()) {
            (BatchAction::Deploy(_), Some((version, quality))) => Verb::Reimage(version, quality),
            (BatchAction::Deploy(_), None) => {
                return self.fail_instance(place, "it came without its layers");
            }
            (BatchAction::Restart, _) => Verb::Restart,
            (BatchAction::Remove, _) => Verb::Delete,
            (BatchAction::Hold, _) => {
                self.instances[place].end(true, "is on standby");
                return Want::Nothing;
            }
        };
        self.call(place, verb, etag, Next::Replaced { etag, looks })
    }

    fn admit(
        &mut self,
        place: usize,
        seen: Option<&Seen>,
        now: Micros,
        until: Micros,
        looks: u32,
    ) -> Want {
        let undrained = self.instances[place].undrained;
        let Some(seen) = seen else {
            return self.fail_instance(place, "it is gone");
        };
        if self.order.held {
            if seen.draining {
                self.instances[place].end(true, "is on standby");
                return Want::Nothing;
            }
            return self.call(place, Verb::Drain, Some(seen.etag), Next::Held);
        }
        if seen.serves() {
            self.instances[place].end(true, "serves");
            return Want::Nothing;
        }
        if now >= until {
            return self.fail_instance(place, "it does not get into rotation");
        }
        if looks >= LOOKS_MAX {
            self.instances[place].stage = Stage::Errored("it does not hold still".to_owned());
            return Want::Nothing;
        }
        if seen.draining && !undrained {
            if self.instances[place].judged != Some(seen.etag) {
                let why = "it was changed after it was judged".to_owned();
                self.instances[place].stage = Stage::Errored(why);
                return Want::Nothing;
            }
            let next = Next::Undrained { looks };
            return self.call(place, Verb::Undrain, Some(seen.etag), next);
        }
        Want::Nothing
    }

    fn fail_instance(&mut self, place: usize, why: &str) -> Want {
        self.instances[place].end(false, why);
        Want::Nothing
    }

    /// The pending call of the instance at `place`.
    pub fn pending_call(&self, place: usize) -> Option<&Call> {
        self.instances[place].call.as_ref()
    }

    /// Handles a call's response; `None` means that it timed out. Returns when to call again.
    pub fn on_response(
        &mut self,
        place: usize,
        answer: Option<Result<Seen, Refusal>>,
        now: Micros,
    ) -> Option<Micros> {
        let has_gates = self.gates > 0 || self.order.held;
        let deadline = self.healthy_deadline;
        let instance = &mut self.instances[place];
        let Stage::Calling { next, tries } = instance.stage.clone() else {
            return None;
        };
        if answer == Some(Err(Refusal::Transient)) {
            if tries >= RETRIES_MAX {
                instance.call = None;
                instance.stage = Stage::Errored("the cloud does not answer".to_owned());
                return None;
            }
            let tries = tries + 1;
            instance.stage = Stage::Calling { next, tries };
            return Some(now + ((20 * MS) << tries.min(6)).min(SECOND));
        }
        let call = instance.call.take();
        let seen = answer.and_then(Result::ok);
        instance.stage = match (next, seen) {
            (Next::Drained { .. }, Some(seen)) => Stage::WaitDrained {
                until: now + DRAIN_MAX,
                etag: seen.etag,
            },
            (Next::Replaced { etag, .. }, Some(seen)) => {
                instance.acted_on = Some(etag.filter(|etag| *etag != seen.etag));
                let created = matches!(call.map(|call| call.verb), Some(Verb::Create(..)));
                if created && has_gates {
                    // Kept out of rotation until its gates have been read.
                    let etag = Some(seen.etag);
                    self.call(place, Verb::Drain, etag, Next::Held);
                    return Some(now);
                }
                Stage::WaitHealthy {
                    until: now + deadline,
                }
            }
            (Next::Held, _) => Stage::WaitHealthy {
                until: now + deadline,
            },
            (Next::Undrained { looks }, seen) => {
                instance.undrained |= seen.is_some();
                Stage::Admit {
                    until: now + ADMIT_MAX,
                    looks: looks + 1,
                }
            }
            (Next::Drained { looks } | Next::Replaced { looks, .. }, None) => Stage::Change {
                looks: looks + 1,
                after: now + PAUSE,
            },
        };
        None
    }

    /// The batch's result, once every instance has finished.
    pub fn output(&self) -> Option<Result<BatchOutput, String>> {
        let mut output = BatchOutput {
            instances: Vec::new(),
            readings: Vec::new(),
        };
        for instance in &self.instances {
            match &instance.stage {
                Stage::Done { good } => output.instances.push(BatchInstance {
                    name: instance.name.clone(),
                    before: instance.before.clone(),
                    good: *good,
                    note: instance.note.clone(),
                }),
                Stage::Errored(why) => return Some(Err(why.clone())),
                _ => return None,
            }
            output.readings.extend(instance.readings.iter().cloned());
        }
        Some(Ok(output))
    }
}

impl Replacement {
    fn end(&mut self, good: bool, note: &str) {
        note.clone_into(&mut self.note);
        self.stage = Stage::Done { good };
    }

    /// Whether the instance needs no further replacement, although one may still be in progress.
    fn is_changed(
        &self,
        seen: Option<&Seen>,
        wanted: Option<&(VersionRef, Quality)>,
        restart: bool,
        replaces: Option<u32>,
    ) -> bool {
        if self.acted_on.is_some() {
            return true;
        }
        let Some(seen) = seen else {
            return false;
        };
        let alive = seen.running || seen.creating;
        match wanted {
            Some((version, _)) => {
                alive && seen.version == *version && replaces != Some(seen.replaced)
            }
            // A running instance shows that it was started, as its operation ids do; either is
            // sufficient.
            None => alive && restart && !planted(Bug::OperationPerAttempt),
        }
    }

    fn until_healthy(
        &mut self,
        seen: Option<&Seen>,
        now: Micros,
        until: Micros,
        gates: u16,
        deadline: Micros,
    ) {
        let old = self.acted_on.flatten();
        if let Some(seen) = seen
            && Some(seen.etag) != old
            && !seen.creating
        {
            if seen.running && seen.healthy {
                self.judged = Some(seen.etag);
                self.stage = match gates {
                    0 => Stage::Admit {
                        until: now + ADMIT_MAX,
                        looks: 0,
                    },
                    _ => Stage::Gates {
                        until: now + deadline,
                        shut: 0,
                    },
                };
                return;
            }
            if !seen.running {
                self.end(false, "it stopped");
                return;
            }
        }
        if now >= until {
            self.end(false, "not healthy in time");
        }
    }

    fn check_gates(
        &mut self,
        seen: Option<&Seen>,
        now: Micros,
        until: Micros,
        shut: u32,
        gates: u16,
    ) {
        let outcome = match seen {
            Some(seen) if seen.running && seen.gate_open => GateOutcome::Open,
            Some(seen) if seen.running => GateOutcome::Shut,
            _ => GateOutcome::Unknown,
        };
        let shut = match outcome {
            GateOutcome::Shut => shut + 1,
            _ => 0,
        };
        if outcome != GateOutcome::Open && shut < SHUT_AFTER && now < until {
            self.stage = Stage::Gates { until, shut };
            return;
        }
        self.readings = (0..gates)
            .map(|gate| GateReading {
                values: None,
                gate,
                instance: Some(self.name.clone()),
                outcome,
                measured: "asked".to_owned(),
            })
            .collect();
        match outcome {
            GateOutcome::Open => {
                self.stage = Stage::Admit {
                    until: now + ADMIT_MAX,
                    looks: 0,
                };
            }
            _ => self.end(false, "a gate is not open"),
        }
    }
}
