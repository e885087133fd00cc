//! What an instance's guest daemon reports, and its effect on the instance's health.

use serde::{Deserialize, Serialize};

use super::{InstanceFigures, InstanceState, InstanceView, ObservedFleet, VersionRef};
use crate::time::Timestamp;
use crate::units::TimeSpan;

/// A version whose instances have a guest daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonVersion {
    /// The version.
    pub version: VersionRef,
    /// The longest stop timeout of its services.
    pub stop_timeout: TimeSpan,
}

/// The state of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceCondition {
    /// It is being started.
    Starting,
    /// It runs.
    Active,
    /// It has exited, and is started again after a pause.
    Restarting,
    /// It has exited, and is not started again.
    Failed,
    /// It was asked to stop.
    Stopping,
    /// It does not run.
    #[default]
    Stopped,
}

impl ServiceCondition {
    /// Its name in messages and in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            ServiceCondition::Starting => "starting",
            ServiceCondition::Active => "active",
            ServiceCondition::Restarting => "restarting",
            ServiceCondition::Failed => "failed",
            ServiceCondition::Stopping => "stopping",
            ServiceCondition::Stopped => "stopped",
        }
    }

    /// Whether the service is down because it exited.
    pub const fn has_crashed(self) -> bool {
        matches!(
            self,
            ServiceCondition::Restarting | ServiceCondition::Failed
        )
    }
}

/// One selected service of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceReport {
    /// Its name in `app.services`.
    pub name: String,
    /// Its state.
    pub state: ServiceCondition,
    /// How often it has exited in this boot without being asked to.
    pub restarts: u32,
    /// How often it was killed for lack of memory.
    pub oom_kills: u32,
    /// How it last exited, such as "exit code 1".
    pub last_exit: Option<String>,
    /// The application's own last error line, with secrets masked.
    pub last_error: Option<String>,
    /// When it last exited, by the worker's clock.
    pub restarted_at: Option<Timestamp>,
    /// When one of its processes was last killed for lack of memory, by the same clock.
    pub oom_killed_at: Option<Timestamp>,
    /// When the watcher first saw kills that an older daemon cannot date.
    pub undated_kills_seen_at: Option<Timestamp>,
}

impl ServiceReport {
    /// Whether it last exited with code 0, as a worker does that renews itself now and then.
    pub fn has_exited_cleanly(&self) -> bool {
        self.last_exit.as_deref() == Some("exit code 0")
    }

    /// The last exit and error line, as the end of a sentence about the service.
    pub fn cause(&self) -> String {
        let exit = self.last_exit.as_ref().map(|exit| format!(" ({exit})"));
        let line = self.last_error.as_ref().map(|line| format!(": {line}"));
        exit.into_iter().chain(line).collect()
    }
}

/// The kills for lack of memory that a provider has counted in an instance's current boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryKills {
    /// Their number.
    pub count: u32,
    /// The time of the last one.
    pub last_at: Timestamp,
}

/// The status of an instance whose image has the guest daemon, or Windows services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestReport {
    /// Why there is no current status. The other fields are then the last known ones, or empty.
    pub unreachable: Option<String>,
    /// When the worker last asked, by its clock. A daemon reports by itself, and has no such time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub polled_at: Option<Timestamp>,
    /// The settings revision of its release. See [`GuestReport::lacks_release`] for `None`.
    pub revision: Option<u64>,
    /// The farm has stopped some or all services, because the instance is drained or stands by.
    pub standby: bool,
    /// Somebody has run `oast fleet exec` in it.
    pub modified: bool,
    /// Why the daemon considers it unhealthy, such as a failing `health.command`.
    pub problem: Option<String>,
    /// The services that its release selects.
    pub services: Vec<ServiceReport>,
    /// Its resource usage and counters, once the services have started.
    pub figures: Option<InstanceFigures>,
    /// The CPU that its services used between the last two samples, in thousandths of a core.
    pub cpu_millicores: Option<u32>,
}

impl GuestReport {
    /// Whether the instance is known to have no release. An unreachable one may have any.
    pub fn lacks_release(&self) -> bool {
        self.unreachable.is_none() && self.revision.is_none()
    }

    /// Attributes the kills that the daemon has missed to the first service, as newer daemons do.
    pub fn with_kills(mut self, kills: Option<MemoryKills>) -> GuestReport {
        let counted = self.services.iter().map(|service| service.oom_kills);
        let counted = counted.fold(0, u32::saturating_add);
        if let Some(kills) = kills.filter(|kills| kills.count > counted)
            && let Some(first) = self.services.first_mut()
        {
            first.oom_kills += kills.count - counted;
            first.oom_killed_at = first.oom_killed_at.max(Some(kills.last_at));
            if let Some(figures) = &mut self.figures {
                figures.oom_kills = kills.count.into();
            }
        }
        self
    }

    /// The first service that should run and does not.
    pub fn inactive_service(&self) -> Option<&ServiceReport> {
        self.services.iter().find(|service| match service.state {
            ServiceCondition::Active => false,
            ServiceCondition::Stopping | ServiceCondition::Stopped => !self.standby,
            _ => true,
        })
    }

    /// Whether the farm has stopped all services, so that no port check can pass.
    pub fn is_paused(&self) -> bool {
        let is_off = |service: &ServiceReport| {
            matches!(
                service.state,
                ServiceCondition::Stopping | ServiceCondition::Stopped
            )
        };
        self.standby && self.services.iter().all(is_off)
    }

    /// Why the instance is not healthy according to this report.
    pub fn fault(&self) -> Option<String> {
        if self.lacks_release() {
            let why = self.problem.as_ref().map(|why| format!(": {why}"));
            return Some(format!("it has no release{}", why.unwrap_or_default()));
        }
        let service = self.inactive_service().map(|service| {
            let state = service.state.as_str();
            format!("service {} is {state}{}", service.name, service.cause())
        });
        service.or_else(|| self.problem.clone())
    }

    /// Whether both are equal apart from their figures.
    pub fn has_same_state(&self, other: &GuestReport) -> bool {
        let GuestReport {
            unreachable,
            polled_at,
            revision,
            standby,
            modified,
            problem,
            services,
            figures: _,
            cpu_millicores: _,
        } = self;
        (unreachable, revision, standby) == (&other.unreachable, &other.revision, &other.standby)
            && (modified, problem, services) == (&other.modified, &other.problem, &other.services)
            && *polled_at == other.polled_at
    }
}

impl InstanceView {
    /// Adds the daemon's report to the provider's view. Without a current status, the provider's
    /// health check decides alone: a network fault must not make a fleet look broken.
    pub fn merge_guest(&mut self, report: GuestReport) {
        if report.unreachable.is_none() {
            self.in_rotation &= !report.standby;
            if report.is_paused() {
                // It is resumed, not replaced.
                (self.state, self.healthy) = (InstanceState::Running, true);
                "its services are stopped".clone_into(&mut self.note);
            } else {
                // A failing `health.command` counts through the provider's check and its thresholds.
                self.healthy &= !report.lacks_release() && report.inactive_service().is_none();
                if let Some(fault) = report.fault().filter(|_| !self.healthy) {
                    self.note = fault;
                }
            }
        }
        self.guest = Some(report);
    }

    /// Whether its daemon runs and has no release, so that its services cannot start.
    pub fn lacks_release(&self) -> bool {
        self.guest.as_ref().is_some_and(GuestReport::lacks_release)
    }
}

impl ObservedFleet {
    /// Whether both are equal apart from the instances' figures, which the planner does not read.
    pub fn differs_only_in_figures(&self, other: &ObservedFleet) -> bool {
        let without_figures = |observation: &ObservedFleet| {
            let mut observation = observation.clone();
            let reports = observation
                .instances
                .iter_mut()
                .flat_map(|view| &mut view.guest);
            reports.for_each(|report| (report.figures, report.cpu_millicores) = (None, None));
            // The autoscaler reads these on a timer of its own.
            (observation.load, observation.releases) = Default::default();
            observation
        };
        let has_reports = self.instances.iter().any(|view| view.guest.is_some());
        has_reports && without_figures(self) == without_figures(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_providers_count_adds_only_the_kills_that_the_daemon_has_missed() {
        let service = |oom_kills: u32| ServiceReport {
            oom_kills,
            ..ServiceReport::default()
        };
        let report = GuestReport {
            services: vec![service(0), service(1)],
            figures: Some(InstanceFigures::default()),
            ..GuestReport::default()
        };
        let last_at = Timestamp::from_millis(7);
        let with = |count: u32| (report.clone()).with_kills(Some(MemoryKills { count, last_at }));
        assert_eq!(with(1), report);
        let more = with(3);
        let first = &more.services[0];
        assert_eq!((first.oom_kills, first.oom_killed_at), (2, Some(last_at)));
        assert_eq!(more.services[1], service(1));
        assert_eq!(more.figures.unwrap().oom_kills, 3);
    }
}
