//! Decides which instance is asked when, and keeps the answers. All times are monotonic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oast_model::fleet::{FleetWatch, GuestReport};
use oast_model::ids::RolloutId;
use oast_model::names::InstanceName;
use oast_model::time::Timestamp;

use crate::fleets::fleet::{named_instances, version_of};
use crate::fleets::guest::report::one_line;
use crate::fleets::guest::streams::is_same_machine;
use crate::fleets::provider::{
    FleetObservation, InstanceObservation, ProviderHealth, ProvisioningPhase,
};

/// The time between an instance's answer and its next poll.
const INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The same in a soak, after a fault, and after a poll without an answer.
const SHORT_INTERVAL: Duration = Duration::from_secs(60);
/// The time between a fleet's polls, except those at the end of a soak.
const PACE: Duration = Duration::from_secs(3);
/// The most polls of a fleet at a time.
const POLLS_MAX: usize = 32;
/// The leader dates a soak's end by its own clock, which may be ahead.
const CLOCK_MARGIN: Duration = Duration::from_secs(2);

/// One question to an instance.
#[derive(Debug)]
pub(super) struct ServicePoll {
    pub(super) name: InstanceName,
    pub(super) instance: InstanceObservation,
    began: Duration,
}

#[derive(Debug)]
struct PolledInstance {
    instance: InstanceObservation,
    report: Option<GuestReport>,
    /// When its last poll began.
    began: Option<Duration>,
    /// When that poll ended, or else when it was first observed. `None` during a poll.
    idle_since: Option<Duration>,
}

#[derive(Debug)]
struct WatchedSoak {
    batch: (RolloutId, u32),
    end: Duration,
    instances: BTreeSet<InstanceName>,
}

#[derive(Debug, Default)]
pub(super) struct PollSchedule {
    instances: BTreeMap<InstanceName, PolledInstance>,
    soak: Option<WatchedSoak>,
    /// The earliest time of the next poll that takes its turn.
    next_turn: Duration,
}

fn is_well(report: &GuestReport) -> bool {
    report.unreachable.is_none() && report.fault().is_none()
}

impl PollSchedule {
    /// Keeps the instances that serve or soak. A report ends with its machine, and when the machine is
    /// drained or admitted, because other services run then.
    pub(super) fn follow(
        &mut self,
        watch: &FleetWatch,
        observation: &FleetObservation,
        now: Duration,
    ) {
        let (mut old, old_soak) = (std::mem::take(&mut self.instances), self.soak.take());
        if watch.polled_versions.is_empty() {
            return;
        }
        self.soak = watch.probe.as_ref().and_then(|probe| {
            let (batch, soak) = ((probe.rollout, probe.batch), probe.soak?.duration());
            let same = old_soak.filter(|soak| soak.batch == batch);
            same.or_else(|| {
                Some(WatchedSoak {
                    batch,
                    end: now + soak + CLOCK_MARGIN,
                    instances: probe.instances.iter().cloned().collect(),
                })
            })
        });
        for (name, instance) in named_instances(&watch.fleet, observation) {
            let version = version_of(&instance.image);
            let is_polled = instance.phase == ProvisioningPhase::Running
                && version.is_some_and(|version| watch.polled_versions.contains(&version))
                && (!instance.draining || self.soak_end_of(&name).is_some());
            if !is_polled {
                continue;
            }
            let known = old.remove(&name).filter(|known| {
                is_same_machine(&known.instance, instance)
                    && known.instance.draining == instance.draining
            });
            let mut polled = known.unwrap_or_else(|| PolledInstance {
                instance: instance.clone(),
                report: None,
                began: None,
                idle_since: Some(now),
            });
            polled.instance.health = instance.health;
            self.instances.insert(name, polled);
        }
    }

    fn soak_end_of(&self, name: &InstanceName) -> Option<Duration> {
        let soak = self.soak.as_ref()?;
        soak.instances.contains(name).then_some(soak.end)
    }

    /// An instance that soaks always has a report, so that its batch waits for an answer.
    pub(super) fn report_of(&self, name: &InstanceName) -> Option<GuestReport> {
        let unasked = || GuestReport {
            unreachable: Some("it has not answered yet".to_owned()),
            polled_at: Some(Timestamp::EPOCH),
            ..GuestReport::default()
        };
        let report = self.instances.get(name)?.report.clone();
        report.or_else(|| self.soak_end_of(name).map(|_| unasked()))
    }

    /// When an instance's turn is due, and the end of a soak that waits for its answer.
    fn due_times(
        &self,
        name: &InstanceName,
        polled: &PolledInstance,
    ) -> Option<(Duration, Option<Duration>)> {
        // One that fails the provider's check may have no release yet, and is unhealthy anyway.
        let is_healthy = polled.instance.health == ProviderHealth::Healthy;
        let idle_since = polled.idle_since.filter(|_| is_healthy)?;
        let end = self.soak_end_of(name);
        let interval = match end.is_none() && polled.report.as_ref().is_some_and(is_well) {
            true => INTERVAL,
            false => SHORT_INTERVAL,
        };
        let end = end.filter(|end| polled.began.is_none_or(|began| began < *end));
        Some((idle_since + interval, end))
    }

    /// Marks the polls to start now, and says when to look again unless a poll ends first.
    pub(super) fn take_due(&mut self, now: Duration) -> (Vec<ServicePoll>, Option<Duration>) {
        let (mut polls, all) = (Vec::new(), self.instances.values());
        let busy = all.filter(|polled| polled.idle_since.is_none()).count();
        while busy + polls.len() < POLLS_MAX {
            let candidates = self.instances.iter().filter_map(|(name, polled)| {
                let (turn, end) = self.due_times(name, polled)?;
                let paced = turn.max(self.next_turn);
                let is_turn = end.is_none_or(|end| end > paced.max(now));
                let at = end.filter(|_| !is_turn).unwrap_or(paced);
                // An instance with a fault does not wait for a round of a large fleet.
                let is_routine = polled.report.as_ref().is_none_or(is_well);
                Some((at.max(now), is_turn, is_routine, turn, name))
            });
            let Some((at, is_turn, _, _, name)) = candidates.min() else {
                break;
            };
            if at > now {
                return (polls, Some(at));
            }
            let name = name.clone();
            if is_turn {
                self.next_turn = now + PACE;
            }
            if let Some(polled) = self.instances.get_mut(&name) {
                (polled.began, polled.idle_since) = (Some(now), None);
                polls.push(ServicePoll {
                    name,
                    instance: polled.instance.clone(),
                    began: now,
                });
            }
        }
        (polls, None)
    }

    /// Stores a poll's result, unless its instance has changed meanwhile.
    pub(super) fn record(
        &mut self,
        poll: &ServicePoll,
        result: Result<GuestReport, String>,
        now: Duration,
    ) {
        let polled = self.instances.get_mut(&poll.name);
        let Some(polled) = polled.filter(|polled| polled.began == Some(poll.began)) else {
            return;
        };
        let last = polled.report.take().unwrap_or_default();
        polled.idle_since = Some(now);
        polled.report = Some(match result {
            Ok(mut report) => {
                report.standby = polled.instance.draining;
                // An exit keeps its time, however long the next answer takes.
                for (service, earlier) in report.services.iter_mut().zip(&last.services) {
                    if (&service.name, service.restarts) == (&earlier.name, earlier.restarts) {
                        service.restarted_at = earlier.restarted_at;
                    }
                }
                report
            }
            Err(why) => GuestReport {
                unreachable: Some(one_line(&why)),
                ..last
            },
        });
    }
}

#[cfg(test)]
mod tests;
