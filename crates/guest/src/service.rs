//! One service: its state, derived from systemd's, and its counters since the boot.

use oast_guest_protocol::app::ImageService;
use oast_guest_protocol::{GuestExit, GuestServiceState};
use serde::{Deserialize, Serialize};

use crate::system::cgroup::GroupCounters;
use crate::system::systemd::UnitFacts;

/// A service is active once it has run this long, so that an immediate exit is never healthy.
const SETTLE_MS: u64 = 250;
/// After a crash it must run this long, so that a crash loop is not healthy in between.
const RECOVERY_MS: u64 = 3000;

/// A service that the release selects.
#[derive(Clone, Debug, Default)]
pub(crate) struct SelectedService {
    pub(crate) name: String,
    /// The name that the journal uses.
    pub(crate) unit: String,
    pub(crate) description: ImageService,
    pub(crate) state: GuestServiceState,
    pub(crate) control_group: String,
    pub(crate) is_wanted: bool,
}

/// What is counted for a service. It survives a restart of the daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceTally {
    pub(crate) restarts: u32,
    pub(crate) last_exit: Option<GuestExit>,
    /// When the command starts again after `last_exit`, on the monotonic clock.
    pub(crate) restart_ms: Option<u64>,
    pub(crate) log_lines: u64,
    pub(crate) error_lines: u64,
    /// The exits that were attributed to a lack of memory.
    pub(crate) oom_exits: u64,
    /// The last reported number of kills, and since when on the monotonic clock.
    #[serde(default)]
    reported_kills: (u32, u64),
    /// The sum of all groups before `recent`.
    earlier: GroupCounters,
    /// The previous group and the current one. The last reading of the previous one can arrive
    /// after the first of the current one.
    recent: [GroupCounters; 2],
}

impl ServiceTally {
    pub(crate) fn observe(&mut self, reading: GroupCounters) {
        if let Some(recent_entry) = self.recent.iter_mut().find(|it| it.group == reading.group) {
            recent_entry.cpu_micros = recent_entry.cpu_micros.max(reading.cpu_micros);
            recent_entry.oom_kills = recent_entry.oom_kills.max(reading.oom_kills);
        } else {
            self.earlier = add_counters(self.earlier, self.recent[0]);
            self.recent = [self.recent[1], reading];
        }
    }

    pub(crate) fn cpu_micros(&self) -> u64 {
        self.total().cpu_micros
    }

    /// The kernel's count also includes processes other than the main one, where it exists.
    pub(crate) fn oom_kills(&self) -> u32 {
        let kills = self.total().oom_kills.unwrap_or(0).max(self.oom_exits);
        kills.try_into().unwrap_or(u32::MAX)
    }

    /// How long the service has had this number of kills.
    pub(crate) fn kill_age_ms(&mut self, kills: u32, now_ms: u64) -> Option<u64> {
        if kills > self.reported_kills.0 {
            self.reported_kills = (kills, now_ms);
        }
        (kills > 0).then(|| now_ms.saturating_sub(self.reported_kills.1))
    }

    fn total(&self) -> GroupCounters {
        self.recent.into_iter().fold(self.earlier, add_counters)
    }
}

fn add_counters(a: GroupCounters, b: GroupCounters) -> GroupCounters {
    GroupCounters {
        group: 0,
        cpu_micros: a.cpu_micros + b.cpu_micros,
        oom_kills: Some(a.oom_kills.unwrap_or(0) + b.oom_kills.unwrap_or(0)),
    }
}

/// Returns the state, and the time at which it changes if nothing else happens.
pub(crate) fn service_state(
    facts: &UnitFacts,
    is_wanted: bool,
    restart_ms: Option<u64>,
    now_ms: u64,
) -> (GuestServiceState, Option<u64>) {
    use GuestServiceState::{Active, Failed, Restarting, Starting, Stopped, Stopping};
    if facts.is_down() {
        return (if is_wanted { Failed } else { Stopped }, None);
    }
    let is_running = matches!(
        facts.active_state.as_str(),
        "active" | "reloading" | "refreshing"
    );
    let pending = restart_ms.map_or(Starting, |_| Restarting);
    if !is_wanted || facts.active_state == "deactivating" {
        (Stopping, None)
    } else if is_running {
        let settled_ms = match restart_ms {
            Some(restart_ms) => restart_ms.max(facts.active_since_ms) + RECOVERY_MS,
            None => facts.active_since_ms + SETTLE_MS,
        };
        if now_ms < settled_ms {
            (pending, Some(settled_ms))
        } else {
            (Active, None)
        }
    } else {
        (pending, None)
    }
}

/// Says in one line why a service that should run does not.
pub(crate) fn service_problem(service: &SelectedService, tally: &ServiceTally) -> Option<String> {
    let name = &service.name;
    let exit = tally
        .last_exit
        .as_ref()
        .filter(|_| tally.restart_ms.is_some());
    let what = match (service.state, exit) {
        _ if !service.is_wanted => return None,
        (GuestServiceState::Active, _) => return None,
        (_, Some(exit)) => describe_exit(exit),
        (GuestServiceState::Starting | GuestServiceState::Restarting, _) => "is starting".into(),
        (GuestServiceState::Stopping, _) => "is stopping".to_owned(),
        (GuestServiceState::Failed | GuestServiceState::Stopped, _) => "was stopped".to_owned(),
    };
    Some(format!("service {name} {what}"))
}

/// Completes a sentence that starts with a service's name.
pub(crate) fn describe_exit(exit: &GuestExit) -> String {
    let what = match (exit.result.as_str(), exit.end) {
        ("oom-kill", _) => "ran out of memory".to_owned(),
        ("timeout", _) => "timed out".to_owned(),
        (_, Some(end)) => end.to_string(),
        (_, None) => "failed to start".to_owned(),
    };
    match &exit.cause {
        Some(cause) => format!("{what}: {}", cause.lines().next().unwrap_or_default()),
        None => what,
    }
}

#[cfg(test)]
mod tests {
    use GuestServiceState::{Active, Failed, Restarting, Starting, Stopped, Stopping};

    use super::*;

    #[test]
    fn a_service_is_active_only_after_it_has_run_for_a_while() {
        for (active_state, has_job, is_wanted, restart_ms, now_ms, expected) in [
            ("inactive", true, true, None, 1000, (Starting, None)),
            ("active", false, true, None, 1100, (Starting, Some(1250))),
            ("active", false, true, None, 1250, (Active, None)),
            (
                "activating",
                false,
                true,
                Some(900),
                1000,
                (Restarting, None),
            ),
            // The launcher is still waiting out the delay.
            (
                "active",
                false,
                true,
                Some(9000),
                8000,
                (Restarting, Some(12_000)),
            ),
            ("active", false, true, Some(9000), 12_000, (Active, None)),
            ("failed", false, true, None, 1000, (Failed, None)),
            ("active", true, false, None, 5000, (Stopping, None)),
            ("failed", false, false, None, 5000, (Stopped, None)),
        ] {
            let facts = UnitFacts {
                active_state: active_state.to_owned(),
                has_job,
                active_since_ms: 1000,
                ..UnitFacts::default()
            };
            assert_eq!(
                service_state(&facts, is_wanted, restart_ms, now_ms),
                expected,
                "{facts:?}"
            );
        }
    }

    #[test]
    fn counters_continue_across_groups_even_if_a_last_reading_is_late() {
        let mut tally = ServiceTally::default();
        for (group, cpu_micros, kills) in [(7, 50, 0), (8, 5, 0), (7, 60, 1), (8, 9, 1), (9, 1, 0)]
        {
            tally.observe(GroupCounters {
                group,
                cpu_micros,
                oom_kills: Some(kills),
            });
        }
        tally.oom_exits = 1;
        assert_eq!((tally.cpu_micros(), tally.oom_kills()), (70, 2));
        let ages =
            [(0, 10), (2, 20), (2, 50), (3, 60)].map(|(kills, at)| tally.kill_age_ms(kills, at));
        assert_eq!(ages, [None, Some(0), Some(30), Some(0)]);
    }
}
