//! Finds what is wrong with a running fleet. Statuses, incidents and the time for `after` all use this.

use std::num::NonZeroU32;
use std::time::Duration;

use oast_model::fleet::{
    InstanceState, InstanceView, ObservedFleet, ReleaseFigures, ServiceReport, is_boot_mode,
};
use oast_model::time::Timestamp;

use crate::state::{BatchPhase, FaultReport, FleetFault, FleetRecord, Rollout};

/// How long a service counts as failing after its second exit or any further one, and after a kill
/// for lack of memory.
const EXIT_MEMORY: Duration = Duration::from_secs(10 * 60);
/// A release fails if one of so many requests of the last minute did.
const ONE_FAILURE_IN: u64 = 20;
/// Fewer failed requests prove nothing.
const FAILURES_MIN: u64 = 5;
/// For so long after an instance's start, a service may exit because its database is not up yet, and
/// the last scrape may be from before it listened.
const STARTING_MS: u64 = 60_000;

/// A fleet as a provider that answers shows it.
#[derive(Clone, Copy, Debug)]
pub struct ExaminedFleet<'a> {
    /// The fleet.
    pub fleet: &'a FleetRecord,
    /// Its open rollout.
    pub rollout: Option<&'a Rollout>,
    /// The observation.
    pub seen: &'a ObservedFleet,
    /// The time.
    pub now: Timestamp,
}

/// What the daemons of the serving instances do not tell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingFigures {
    /// Which instances, and why.
    pub reason: String,
    /// It concerns all of them.
    pub is_total: bool,
    /// It concerns only instances that have just started.
    pub is_expected: bool,
}

/// Whether a service has exited more than once, and lately.
pub(super) fn keeps_exiting(service: &ServiceReport, since: Timestamp, now: Timestamp) -> bool {
    service.restarts > 1 && is_recent(service.restarted_at, since, now)
}

pub(super) fn ran_out_of_memory(service: &ServiceReport, since: Timestamp, now: Timestamp) -> bool {
    is_recent(service.oom_killed_at, since, now)
}

fn is_recent(time: Option<Timestamp>, since: Timestamp, now: Timestamp) -> bool {
    time.is_some_and(|time| time >= since && now.since(time) < EXIT_MEMORY)
}

/// The fault of a release that still has instances and fails too many requests.
pub(super) fn failed_requests(figures: &ReleaseFigures) -> Option<FaultReport> {
    let counts = figures.recent_requests.filter(|_| figures.instances > 0)?;
    let (failed, total) = (counts.errors, counts.total.max(counts.errors));
    let is_failing = failed >= FAILURES_MIN && failed.saturating_mul(ONE_FAILURE_IN) >= total;
    is_failing.then(|| FaultReport {
        fault: FleetFault::Requests {
            release: figures.release.clone(),
            failed,
            total,
        },
        line: figures.last_error.clone(),
    })
}

impl<'a> ExaminedFleet<'a> {
    /// The instances that get requests.
    pub fn serving(&self) -> impl Iterator<Item = &'a InstanceView> + use<'a> {
        let all = self.seen.instances.iter().chain(&self.seen.undeclared);
        all.filter(|one| one.available())
    }

    /// The number of instances that serve, or that a batch is replacing.
    pub fn accounted_for(&self) -> usize {
        let batch = self.rollout.and_then(Rollout::open_batch);
        let batch = batch.filter(|batch| batch.phase == BatchPhase::Running);
        match self.serving().count() {
            0 if !self.may_stop_serving() => 0,
            serving => serving + batch.map_or(0, |batch| batch.instances.len()),
        }
    }

    /// Whether the rollout's strategy lets it take all instances out of service.
    fn may_stop_serving(&self) -> bool {
        let sized = self.rollout.zip(NonZeroU32::new(self.fleet.total()));
        sized.is_some_and(|(it, total)| {
            !it.strategy.blue_green && it.strategy.max_unavailable.of(total) >= total.get()
        })
    }

    /// Every known fault. Before its first rollout has succeeded, a fleet is not expected to work.
    pub fn faults(&self) -> Vec<FaultReport> {
        if self.fleet.good.is_none() {
            return Vec::new();
        }
        let outage = self.seen.findings.iter().find(|it| it.is_outage);
        let outage = outage.map(|it| FleetFault::Unreachable(it.problem.clone()).into());
        let requests = self.seen.releases.iter().filter_map(failed_requests);
        let faults = self.shortage().into_iter().chain(outage);
        faults.chain(requests).chain(self.crash()).collect()
    }

    /// What would hide a fault of the services.
    pub fn missing_figures(&self) -> Option<MissingFigures> {
        let gap = |view: &'a InstanceView| {
            let report = view.guest.as_ref()?;
            let figures = report.figures.as_ref();
            // Most libraries create their counters at the first request, so an answer suffices.
            let unread = figures.filter(|figures| figures.requests.is_none());
            let unread = unread.and_then(|figures| figures.scrape_error.as_ref());
            let why = report.unreachable.as_ref().or(unread)?;
            (!self.is_in_batch(view)).then_some((&view.name, why))
        };
        let Some((name, why)) = self.serving().find_map(gap) else {
            let is_uncounted =
                |it: &ReleaseFigures| it.requests.is_some() && it.recent_requests.is_none();
            let is_outdated = self.seen.releases.iter().any(is_uncounted);
            return is_outdated.then(|| MissingFigures {
                reason: "its worker does not report failed requests: upgrade it".to_owned(),
                is_total: false,
                is_expected: false,
            });
        };
        let count = self.serving().filter_map(gap).count();
        let others = match count {
            1 => String::new(),
            count => format!(" and {} more", count - 1),
        };
        let is_starting = |view: &InstanceView| {
            let report = view.guest.as_ref().filter(|it| it.unreachable.is_none());
            let figures = report.and_then(|report| report.figures.as_ref());
            figures.is_some_and(|figures| figures.uptime_ms < STARTING_MS)
        };
        Some(MissingFigures {
            reason: format!("no figures from {name}{others}: {why}"),
            is_total: count == self.serving().count(),
            is_expected: (self.serving()).all(|view| gap(view).is_none() || is_starting(view)),
        })
    }

    /// Why a release that has failed requests cannot be said to work again. The failures also end when
    /// its visitors leave.
    pub fn unproven_recovery(&self) -> Option<String> {
        let report = self.fleet.incidents.events.last()?.report.as_ref()?;
        let FleetFault::Requests {
            release,
            failed,
            total,
        } = &report.fault
        else {
            return None;
        };
        let figures = self
            .seen
            .releases
            .iter()
            .find(|it| it.release == *release)?;
        let counts = figures.recent_requests.filter(|_| figures.instances > 0)?;
        let is_unproven = counts.errors.saturating_mul(ONE_FAILURE_IN) >= counts.total;
        (is_unproven && failed_requests(figures).is_none()).then(|| {
            format!("{release} has had too few requests since it failed {failed} of {total}")
        })
    }

    fn is_in_batch(&self, view: &InstanceView) -> bool {
        let batch = self.rollout.and_then(Rollout::open_batch);
        batch.is_some_and(|batch| batch.instances.contains(&view.name))
    }

    fn shortage(&self) -> Option<FaultReport> {
        let total = self.fleet.total();
        if self.accounted_for() >= total as usize {
            return None;
        }
        let serving = u32::try_from(self.serving().count()).unwrap_or(total);
        let absent = || {
            let all = self.seen.instances.iter();
            all.filter(|view| !view.available() && !self.is_in_batch(view))
        };
        let of_exit = absent().find_map(|view| {
            let service = view.guest.as_ref()?.inactive_service()?;
            service.last_error.clone()
        });
        let of_check = || {
            let view = absent().find(|view| !view.note.is_empty() && !is_boot_mode(&view.note))?;
            Some(format!("instance {}: {}", view.name, view.note))
        };
        let of_start = || {
            let view = absent().find(|view| view.state == InstanceState::Creating)?;
            Some(format!("instance {} is starting", view.name))
        };
        let line = of_exit.or_else(|| self.logged_error());
        Some(FaultReport {
            fault: FleetFault::OutOfService { serving, total },
            line: line.or_else(of_check).or_else(of_start),
        })
    }

    fn logged_error(&self) -> Option<String> {
        let mut releases = self.seen.releases.iter();
        releases.find_map(|release| release.last_error.clone())
    }

    /// The first service that crashes, except where the open rollout judges that itself.
    fn crash(&self) -> Option<FaultReport> {
        let on_trial = self.rollout.filter(|rollout| !rollout.is_repeat());
        let on_trial = on_trial.map(Rollout::new_release);
        self.seen.instances.iter().find_map(|view| {
            let mut services = view.guest.iter().flat_map(|report| &report.services);
            let report = services.find_map(|service| self.crash_of(view, service))?;
            let is_new = on_trial
                .as_ref()
                .is_some_and(|it| self.fleet.runs(view, it));
            (!is_new && !self.is_in_batch(view)).then_some(report)
        })
    }

    /// An instance whose service does not come up at all is out of service instead.
    fn last_exited_at_start(&self, view: &InstanceView, report: &ServiceReport) -> bool {
        let figures = view.guest.as_ref().and_then(|it| it.figures.as_ref());
        figures
            .zip(report.restarted_at)
            .is_some_and(|(figures, at)| {
                let uptime = Duration::from_millis(figures.uptime_ms);
                uptime.saturating_sub(self.now.since(at)) < Duration::from_millis(STARTING_MS)
            })
    }

    /// If the open incident is about a kill that the watcher cannot date, it may have been just now.
    fn has_recorded_kill(&self, view: &InstanceView, report: &ServiceReport) -> bool {
        let recorded = self.fleet.incidents.fault();
        matches!(recorded, Some(FleetFault::OutOfMemory { instance, .. }) if *instance == view.name)
            && is_recent(report.undated_kills_seen_at, Timestamp::EPOCH, self.now)
    }

    fn crash_of(&self, view: &InstanceView, report: &ServiceReport) -> Option<FaultReport> {
        let is_killed = ran_out_of_memory(report, Timestamp::EPOCH, self.now)
            || self.has_recorded_kill(view, report);
        let is_crashing = keeps_exiting(report, Timestamp::EPOCH, self.now)
            && !report.has_exited_cleanly()
            && !self.last_exited_at_start(view, report);
        if !is_killed && !is_crashing {
            return None;
        }
        let (instance, service) = (view.name.clone(), report.name.clone());
        // A process that is killed has no last words.
        Some(match is_killed {
            true => FaultReport {
                fault: FleetFault::OutOfMemory { instance, service },
                line: None,
            },
            false => FaultReport {
                fault: FleetFault::Exits {
                    instance,
                    service,
                    count: report.restarts,
                    last_exit: report.last_exit.clone().unwrap_or_default(),
                },
                line: report.last_error.clone(),
            },
        })
    }
}
