//! Converts a daemon's status to the model's report.
//!
//! An application can take over its instance, so every text and list is cut to a limit here.

use oast_guest_protocol::{
    GuestExit, GuestMode, GuestService, GuestServiceState, GuestStatus, ProcessEnd, cause,
    error_kind,
};
use oast_model::fleet::{
    ErrorExample, GuestReport, InstanceFigures, RequestCounts, RequestDurations, ServiceCondition,
    ServiceReport,
};
use oast_model::time::Timestamp;

/// The most services in a report.
const SERVICES_MAX: usize = 64;
/// The most examples of errors in a report.
const ERROR_KINDS_MAX: usize = 16;
/// The most characters of a name.
const NAME_MAX: usize = 64;
/// The most characters of a line.
const LINE_MAX: usize = 300;
/// systemd's result of a service that was killed for lack of memory.
const OOM_RESULT: &str = "oom-kill";
/// The shortest time over which the current CPU usage is computed.
const CPU_WINDOW_MS: u64 = 400;

/// Converts a status that arrived at `now`. `previous` is the last report of the same connection.
pub fn guest_report(
    status: &GuestStatus,
    previous: Option<&GuestReport>,
    now: Timestamp,
) -> GuestReport {
    let services = status.services.iter().take(SERVICES_MAX);
    let figures = status.release.as_ref().map(|_| instance_figures(status));
    let is_at_fault = !status.healthy && status.mode != GuestMode::Stopped;
    let problem = status.problem.as_deref().filter(|_| is_at_fault);
    GuestReport {
        unreachable: None,
        polled_at: None,
        revision: status.release.as_ref().map(|release| release.revision),
        standby: status.mode != GuestMode::Serving,
        modified: status.modified,
        problem: problem.map(one_line),
        services: services
            .map(|one| service_report(one, previous, now))
            .collect(),
        cpu_millicores: previous.and_then(|previous| cpu_now(previous, figures.as_ref()?)),
        figures,
    }
}

/// Cuts text from an instance to one printable line.
pub fn one_line(text: &str) -> String {
    printable_text(text, LINE_MAX)
}

fn printable_text(text: &str, limit: usize) -> String {
    let plain = |one: char| if one.is_control() { ' ' } else { one };
    text.trim().chars().take(limit).map(plain).collect()
}

fn service_report(
    now_seen: &GuestService,
    previous: Option<&GuestReport>,
    now: Timestamp,
) -> ServiceReport {
    let name = printable_text(&now_seen.name, NAME_MAX);
    let mut earlier = previous.into_iter().flat_map(|report| &report.services);
    let earlier = earlier.find(|earlier| earlier.name == name);
    let exit = now_seen.last_exit.as_ref();
    // An instance's clock may be wrong, so it dates only the exits before this connection.
    let restarted_at = match earlier {
        Some(earlier) if earlier.restarts == now_seen.restarts => earlier.restarted_at,
        Some(_) => Some(now),
        None => exit.map(|exit| Timestamp::from_millis(exit.at_micros / 1000).min(now)),
    };
    let oom_killed_at = match earlier {
        Some(earlier) if earlier.oom_kills == now_seen.oom_kills => earlier.oom_killed_at,
        Some(_) => Some(now),
        None => match now_seen.oom_kill_age_ms {
            Some(age_ms) => Some(Timestamp::from_millis(
                now.as_millis().saturating_sub(age_ms),
            )),
            // An older daemon dates only the kill of a main process.
            None => restarted_at.filter(|_| exit.is_some_and(|exit| exit.result == OOM_RESULT)),
        },
    };
    let line = exit.and_then(|exit| exit.cause.as_deref());
    ServiceReport {
        name,
        state: match now_seen.state {
            GuestServiceState::Starting => ServiceCondition::Starting,
            GuestServiceState::Active => ServiceCondition::Active,
            GuestServiceState::Restarting => ServiceCondition::Restarting,
            GuestServiceState::Failed => ServiceCondition::Failed,
            GuestServiceState::Stopping => ServiceCondition::Stopping,
            GuestServiceState::Stopped => ServiceCondition::Stopped,
        },
        restarts: now_seen.restarts,
        oom_kills: now_seen.oom_kills,
        last_exit: exit.map(describe_exit),
        last_error: line.map(one_line),
        restarted_at,
        oom_killed_at,
        undated_kills_seen_at: match earlier {
            Some(earlier) => earlier.undated_kills_seen_at,
            None => (now_seen.oom_kills > 0 && now_seen.oom_kill_age_ms.is_none()).then_some(now),
        },
    }
}

fn describe_exit(exit: &GuestExit) -> String {
    match exit.end {
        _ if exit.result == OOM_RESULT => "out of memory".to_owned(),
        Some(ProcessEnd::Code(code)) => format!("exit code {code}"),
        Some(ProcessEnd::Signal(signal)) => format!("signal {signal}"),
        None => format!("not started: {}", printable_text(&exit.result, NAME_MAX)),
    }
}

fn instance_figures(status: &GuestStatus) -> InstanceFigures {
    let sum = |figure: fn(&GuestService) -> u64| {
        let all = status.services.iter().map(figure);
        all.fold(0, u64::saturating_add)
    };
    let durations = status.counters.map(|counters| counters.durations);
    // An older daemon picks no examples.
    let picked = status.error_kinds.iter().take(ERROR_KINDS_MAX);
    let recurring = status.recurring_errors.iter().take(ERROR_KINDS_MAX);
    let others = picked.chain(&status.last_error);
    let examples = (recurring.map(|line| (one_line(line), true)))
        .chain(others.map(|line| (one_line(line), false)))
        .map(|(line, is_recurring)| ErrorExample {
            is_recurring,
            kind: error_kind(&line),
            is_echo: cause::is_echo(&line),
            line,
        });
    InstanceFigures {
        uptime_ms: status.uptime_ms,
        cpu_ms: sum(|one| one.cpu_micros) / 1000,
        millicores: status.cpus.saturating_mul(1000),
        memory_bytes: sum(|one| one.memory_bytes),
        memory_limit_bytes: status.memory_total_bytes,
        restarts: sum(|one| one.restarts.into()),
        oom_kills: sum(|one| one.oom_kills.into()),
        error_lines: sum(|one| one.error_lines),
        requests: status.counters.map(|counters| RequestCounts {
            total: counters.requests,
            errors: counters.errors,
        }),
        scrape_error: status.counters_problem.as_deref().map(one_line),
        last_error: status.last_error.as_deref().map(one_line),
        error_kinds: examples.collect(),
        lacks_error_kinds: status.lacks_error_kinds,
        durations: durations.filter(|it| it.count > 0).map(|it| {
            Box::new(RequestDurations {
                count: it.count,
                total_micros: it.total_micros,
                within: it.within,
            })
        }),
        balanced: None,
    }
}

fn cpu_now(previous: &GuestReport, now: &InstanceFigures) -> Option<u32> {
    let before = previous.figures.as_ref()?;
    let passed = now.uptime_ms.checked_sub(before.uptime_ms)?;
    if passed < CPU_WINDOW_MS {
        return previous.cpu_millicores;
    }
    let used = now.cpu_ms.checked_sub(before.cpu_ms)?;
    u32::try_from(used.saturating_mul(1000) / passed).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_connection_dates_the_kill_of_a_child() {
        let service = GuestService {
            oom_kills: 1,
            oom_kill_age_ms: Some(20_000),
            ..GuestService::default()
        };
        let report = service_report(&service, None, Timestamp::from_millis(90_000));
        assert_eq!(report.oom_killed_at, Some(Timestamp::from_millis(70_000)));
        assert_eq!(report.undated_kills_seen_at, None);
        let of_older_daemon = GuestService {
            oom_kill_age_ms: None,
            ..service
        };
        let report = service_report(&of_older_daemon, None, Timestamp::EPOCH);
        assert_eq!(report.undated_kills_seen_at, Some(Timestamp::EPOCH));
    }

    #[test]
    fn daemons_and_the_farm_have_the_same_buckets() {
        assert_eq!(
            oast_guest_protocol::DURATION_BOUNDS_MICROS,
            RequestDurations::BOUNDS_MICROS
        );
    }
}
