//! The health check, and the scrapes of the service's metrics endpoint.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use oast_guest_protocol::cause::error_line;
use oast_guest_protocol::{
    GuestCheck, GuestCounters, GuestMetricsEndpoint, GuestRunOutcome, GuestTrafficCheck, ProcessEnd,
};

use crate::container_health::{self, FailureStreak};
use crate::counters;
use crate::instance::{BootTally, GuestInstance, InstanceState};
use crate::place::CommandPlace;
use crate::process::{self, CommandLimits};
use crate::system::{http, sys};

const FOREVER_MS: u64 = u32::MAX as u64;
const TCP_INTERVAL_MS: u64 = 2000;
/// A failing check is repeated at least this often, so that a new instance is healthy soon.
const TCP_RETRY_MS: u64 = 200;
const COMMAND_RETRY_MS: u64 = 1000;
/// Just after the services have started, the pause is this fraction of the time since then.
const RETRY_DIVISOR: u64 = 8;
const SHORTEST_RETRY_MS: u64 = 25;
const SHORTEST_INTERVAL_MS: u64 = 100;
const KEPT_OUTPUT: usize = 4096;
const SCRAPE_INTERVAL_MS: u64 = 900;
const SCRAPE_TIMEOUT_MS: u64 = 5000;
const MAX_PAGE: u64 = 1 << 20;
const MAX_SCRAPE: u64 = 64 << 20;

fn due_check(state: &InstanceState) -> Option<&GuestCheck> {
    state
        .active_check()
        .filter(|_| state.service_problem().is_none())
}

pub(crate) fn run_checks(instance: &GuestInstance) -> ! {
    let mut failures = FailureStreak::default();
    let mut first_try_ms = 0;
    loop {
        let state = instance.wait(FOREVER_MS, |state| due_check(state).is_some());
        let Some(check) = due_check(&state).cloned() else {
            continue;
        };
        let was_healthy = matches!(state.check, Some(Ok(())));
        let try_ms = sys::now_ms();
        if state.check.is_none() {
            first_try_ms = try_ms;
        }
        drop(state);
        let (result, interval_ms, retry_ms) = match &check {
            GuestCheck::Tcp { port } => (check_port(*port), TCP_INTERVAL_MS, TCP_RETRY_MS),
            GuestCheck::Command {
                argv,
                interval_ms,
                timeout_ms,
            } => {
                let place = CommandPlace::main(instance);
                let result =
                    check_command(instance, "the health command", argv, &place, *timeout_ms);
                (
                    result,
                    (*interval_ms).max(SHORTEST_INTERVAL_MS),
                    COMMAND_RETRY_MS,
                )
            }
            GuestCheck::Containers => check_containers(instance, was_healthy, &mut failures),
        };
        let now_ms = sys::now_ms();
        let retry_ms = retry_pause(now_ms - first_try_ms, now_ms - try_ms, retry_ms);
        let pause_ms = interval_ms.min(if result.is_ok() { FOREVER_MS } else { retry_ms });
        instance.update(|state| {
            let result = (due_check(state) == Some(&check)).then_some(result);
            // The message may differ each time, which is no reason to tell every watcher at once.
            let passed = |result: &Option<Result<(), String>>| result.as_ref().map(Result::is_ok);
            passed(&std::mem::replace(&mut state.check, result)) != passed(&state.check)
        });
        drop(instance.wait(pause_ms, |state| {
            state.check.is_none() || due_check(state) != Some(&check)
        }));
    }
}

/// The pause after a failed check that took `took_ms`. It is no shorter than that, because an
/// expensive command would otherwise take the processor from the service that it waits for.
fn retry_pause(waited_ms: u64, took_ms: u64, longest_ms: u64) -> u64 {
    let pause_ms = (waited_ms / RETRY_DIVISOR).max(took_ms);
    pause_ms.clamp(SHORTEST_RETRY_MS, longest_ms)
}

/// Tries IPv4 and then IPv6, because `localhost` means either to a service.
fn on_loopback<T>(port: u16, attempt: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    let at = |address: IpAddr| attempt(SocketAddr::new(address, port));
    at(Ipv4Addr::LOCALHOST.into()).or_else(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => at(Ipv6Addr::LOCALHOST.into()).map_err(|_| error),
        _ => Err(error),
    })
}

fn check_port(port: u16) -> Result<(), String> {
    let connect = |address| TcpStream::connect_timeout(&address, Duration::from_secs(2));
    let connected = on_loopback(port, connect).map(drop);
    connected.map_err(|error| format!("port {port} is not accepting connections: {}", error.kind()))
}

/// `address` is where the load balancer reaches this instance, because a service may listen only there.
pub(crate) fn passes_traffic_check(check: &GuestTrafficCheck, address: IpAddr) -> bool {
    let address = SocketAddr::new(address.to_canonical(), check.port);
    if check.path.is_empty() {
        let timeout = Duration::from_millis(check.timeout_ms);
        return TcpStream::connect_timeout(&address, timeout).is_ok();
    }
    let headers = check.headers.iter();
    let headers: Vec<(&str, &str)> = headers.map(|(name, value)| (&**name, &**value)).collect();
    let status =
        http::send(address, &check.path, &headers, check.timeout_ms).and_then(|mut response| {
            let status = http::read_status(&mut response)?;
            // A connection that is closed early would be an error in the service's log.
            let _ = io::copy(&mut response.take(MAX_PAGE), &mut io::sink());
            Ok(status)
        });
    status.is_ok_and(|status| check.status.map_or(status < 500, |wanted| status == wanted))
}

/// Returns the result, and the pauses after a success and after a failure.
fn check_containers(
    instance: &GuestInstance,
    was_healthy: bool,
    failures: &mut FailureStreak,
) -> (Result<(), String>, u64, u64) {
    let checks = container_health::due_checks(instance);
    let Some(interval_ms) = checks.values().map(|check| check.interval_ms).min() else {
        let ports = instance.installed().map(|it| it.ports.clone());
        let result = ports.into_iter().flatten().try_for_each(check_port);
        return (result, TCP_INTERVAL_MS, TCP_RETRY_MS);
    };
    let failure = checks.into_iter().find_map(|(name, check)| {
        let subject = format!("the HEALTHCHECK of `{name}`");
        let place = CommandPlace::Container(name);
        let result = check_command(instance, &subject, &check.argv, &place, check.timeout_ms);
        Some((result.err()?, check.retries))
    });
    let result = match failure {
        Some((problem, retries)) if !failures.tolerates(was_healthy, retries) => Err(problem),
        Some(_) => Ok(()),
        None => {
            failures.end();
            Ok(())
        }
    };
    (
        result,
        interval_ms.max(SHORTEST_INTERVAL_MS),
        COMMAND_RETRY_MS,
    )
}

fn check_command(
    instance: &GuestInstance,
    subject: &str,
    argv: &[String],
    place: &CommandPlace,
    timeout_ms: u64,
) -> Result<(), String> {
    let limits = CommandLimits {
        timeout_ms,
        grace_ms: 0,
        is_cancelled: &|| false,
    };
    let mut output = Vec::new();
    let outcome = process::run_command(instance, argv, place, &limits, &mut |bytes| {
        output.extend_from_slice(bytes);
        output.drain(..output.len().saturating_sub(KEPT_OUTPUT));
    });
    let what = match outcome {
        GuestRunOutcome::Ended(ProcessEnd::Code(0)) => return Ok(()),
        outcome => process::describe_outcome(&outcome),
    };
    let output = String::from_utf8_lossy(&output);
    Err(match error_line(&output) {
        Some(line) => format!("{subject} {what}: {line:.300}"),
        None => format!("{subject} {what}"),
    })
}

/// Scrapes after each reading of the status, so that the service has no work while nobody watches.
pub(crate) fn run_scrapes(instance: &GuestInstance) -> ! {
    loop {
        let mut state = instance.wait(FOREVER_MS, |it| it.is_scrape_due && it.installed.is_some());
        state.is_scrape_due = false;
        let Some(endpoint) = state.probes.metrics.clone() else {
            continue;
        };
        drop(state);
        let result = scrape_counters(&endpoint).map_err(|error| {
            let GuestMetricsEndpoint { port, path, .. } = &endpoint;
            format!("failed to read the metrics from port {port} at {path}: {error}")
        });
        instance.update(|state| {
            if state.probes.metrics.as_ref() == Some(&endpoint) {
                if let Ok(Some(values)) = &result {
                    accumulate_counters(&mut state.tally, *values);
                }
                state.scrape = Some(result.map(|values| values.is_some()));
            }
            false
        });
        sys::sleep_ms(SCRAPE_INTERVAL_MS);
    }
}

fn scrape_counters(endpoint: &GuestMetricsEndpoint) -> io::Result<Option<GuestCounters>> {
    let host = endpoint.host.as_deref().unwrap_or("localhost");
    let headers = [("Host", host), ("Accept", "text/plain;version=0.0.4")];
    let get = |address| http::get(address, &endpoint.path, &headers, SCRAPE_TIMEOUT_MS);
    let text = on_loopback(endpoint.port, get)?.take(MAX_SCRAPE);
    counters::sum_counters(endpoint, text)
}

/// Adds what the service has counted since the last scrape.
fn accumulate_counters(tally: &mut BootTally, values: GuestCounters) {
    let restarts = tally
        .services
        .values()
        .map(|it| it.restarts)
        .fold(0, u32::saturating_add);
    let (last, last_restarts) = tally.scraped;
    let has_fallen = values.requests < last.requests || values.errors < last.errors;
    let base = match (has_fallen, restarts != last_restarts) {
        _ if std::mem::take(&mut tally.is_source_new) => values,
        (false, _) => last,
        (true, true) => GuestCounters::default(),
        // Another process of the same service has answered, or one of them was replaced. Counting
        // its values in full each time would inflate both sums.
        (true, false) if values.requests >= last.requests / 2 => return,
        (true, false) => values,
    };
    let sums = &mut tally.counters;
    sums.requests = sums
        .requests
        .saturating_add(values.requests - base.requests);
    sums.errors = sums.errors.saturating_add(values.errors - base.errors);
    sums.durations
        .add_increase(&base.durations, &values.durations);
    tally.scraped = (values, restarts);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_check_is_repeated_soon_only_while_it_is_cheap_and_the_services_are_new() {
        let tries = [(5, 5), (800, 5), (800, 300), (60_000, 5), (5000, 5000)];
        let pauses = tries.map(|(waited_ms, took_ms)| retry_pause(waited_ms, took_ms, 1000));
        assert_eq!(pauses, [25, 100, 300, 1000, 1000]);
    }

    fn counters(requests: u64, errors: u64) -> GuestCounters {
        let mut counters = GuestCounters {
            requests,
            errors,
            ..GuestCounters::default()
        };
        counters.durations.count = requests;
        counters
    }

    #[test]
    fn counters_continue_across_a_restart_and_ignore_a_lagging_process() {
        let mut tally = BootTally::default();
        let scrapes = [(0, 100, 1), (0, 90, 0), (0, 120, 3), (1, 10, 1), (1, 15, 1)];
        let sums = scrapes.map(|(restarts, requests, errors)| {
            tally.services.entry("web".to_owned()).or_default().restarts = restarts;
            accumulate_counters(&mut tally, counters(requests, errors));
            assert_eq!(tally.counters.durations.count, tally.counters.requests);
            (tally.counters.requests, tally.counters.errors)
        });
        assert_eq!(sums, [(100, 1), (100, 1), (120, 3), (130, 4), (135, 4)]);
        tally.is_source_new = true;
        for requests in [900, 905] {
            accumulate_counters(&mut tally, counters(requests, 9));
        }
        assert_eq!((tally.counters.requests, tally.counters.errors), (140, 4));
    }
}
