//! Checks on a machine that runs an image: pages, ports, commands, units and files.
//!
//! ```text
//! checks --in order--> retried until each passes --> closed-port checks last --> passed
//!                          |  still failing once settled, or timed out
//!                          '--> UnmetCheck: the check and its last output
//! ```
//!
//! The checks do not depend on how the machine was created, so they work in namespaces, in a local
//! VM and in a cloud VM. A [`CheckTarget`] provides connections and command execution.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use oast_daemon::clock::{Clock, with_timeout};
use oast_http::InstanceProbe;
use oast_local_cloud::backend::Dial;
use oast_local_cloud::examine::of_loopback_port;
use oast_model::pipeline::{HttpCheck, ImageCheck, OsFamily};
use tokio::net::TcpStream;

use crate::fleets::fleet::probe_options;
use crate::fleets::probe;
use crate::windows::checks;

mod app;
mod failed_units;
mod units;
mod windows;

pub use app::start_app;
pub use failed_units::{AllowedFailures, require_no_failed_units};

/// Minimum delay between tries of one check.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum delay between tries. The backoff keeps checks from slowing down a machine that boots
/// slowly.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Once boot has finished, in-guest checks and pages with a wrong response get this long to pass.
/// Waiting for the test's full timeout would reveal nothing more.
const SETTLED: Duration = Duration::from_secs(15);
/// Interval between service health checks while a check waits.
const HEALTH: Duration = Duration::from_secs(2);
/// Once boot has finished, how long to wait for a check while one of the image's own services is
/// unhealthy.
const AILING: Duration = Duration::from_secs(60);
/// The prefix of the message for a permanently failed unit.
const FAILED: &str = "failed: ";
/// Maximum length of the page text in a message.
const PAGE_MAX: usize = 200;
/// A port that does not accept a connection within this time counts as closed.
const CONNECT: Duration = Duration::from_secs(5);
/// Maximum length of the command output in a message, taken from its end.
const SAID_MAX: usize = 400;
/// Prints the system's state, or nothing on a machine without systemd.
const SYSTEM_STATE: &str = "[ ! -d /run/systemd/system ] || systemctl is-system-running";
/// The same, once boot has finished or a moment has passed. The wait is short because an abandoned
/// command delays later ones in a VM. Its result is ignored, because an old systemd has no `--wait`.
const AWAITED_SYSTEM_STATE: &str = "[ ! -d /run/systemd/system ] || { timeout 2 systemctl is-system-running --wait >/dev/null 2>&1; systemctl is-system-running; }";

/// The result of a command in a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestOutput {
    /// Its exit status.
    pub status: i32,
    /// What it printed on both streams, or the end of it.
    pub output: String,
}

/// A way to run commands as root in a machine.
pub trait GuestShell: fmt::Debug + Send + Sync + 'static {
    /// Runs `command` with `/bin/sh`, or with PowerShell on Windows. An error means that the machine
    /// is not reachable (yet), not that the command failed. Dropping the future abandons the command.
    fn run<'a>(&'a self, command: &'a str) -> BoxFuture<'a, Result<GuestOutput, String>>;

    /// The machine's system. A worker can boot only Linux itself.
    fn os(&self) -> OsFamily {
        OsFamily::Linux
    }
}

/// A machine that is checked.
#[derive(Clone, Debug)]
pub struct CheckTarget {
    /// Connects to its ports.
    pub dial: Arc<dyn Dial>,
    /// Runs commands in it.
    pub shell: Arc<dyn GuestShell>,
}

/// A check that a machine did not pass.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{check}: {said} (after {} s)", after.as_secs())]
pub struct UnmetCheck {
    /// The check's name.
    pub check: String,
    /// The last observed result.
    pub said: String,
    /// Time since the first attempt.
    pub after: Duration,
}

/// The result of one try of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CheckResult {
    Good(String),
    /// The check may still pass.
    NotYet(String),
    /// The response is wrong, which can change only while services are still starting.
    Amiss(String),
    /// The check has failed permanently.
    Wrong(String),
}

/// A check's user-facing name.
pub fn check_display_name(check: &ImageCheck) -> String {
    match check {
        ImageCheck::Http(http) => format!("http :{}{}", http.port.unwrap_or(80), http.path),
        ImageCheck::Tcp { port } => format!("tcp :{port}"),
        ImageCheck::Closed { port } => format!("closed :{port}"),
        ImageCheck::Command(command) => {
            let first = command.lines().next().unwrap_or_default();
            format!("command `{first}`")
        }
        ImageCheck::SystemdUnit(unit) => format!("unit {unit}"),
        ImageCheck::File { path, .. } => format!("file {path}"),
    }
}

/// Waits up to `limit` until the machine passes every check. `on_progress` receives one line per passed
/// check.
///
/// # Errors
/// The first check that did not pass.
pub async fn wait_for_checks(
    clock: &dyn Clock,
    machine: &CheckTarget,
    checks: &[ImageCheck],
    limit: Duration,
    mut on_progress: impl FnMut(String),
) -> Result<(), UnmetCheck> {
    let began = clock.monotonic();
    let since = || clock.monotonic().saturating_sub(began);
    let is_closed = |check: &&ImageCheck| matches!(check, ImageCheck::Closed { .. });
    let (closed, open): (Vec<&ImageCheck>, Vec<&ImageCheck>) = checks.iter().partition(is_closed);
    let unit_names: Vec<&str> = checks.iter().filter_map(checked_unit).collect();
    let mut settled = None;
    let mut health = None;
    for check in open.into_iter().chain(closed) {
        // A port that opens late is closed at first.
        if is_closed(&check) && settled.is_none() {
            let has_booted = wait_for_boot(clock, machine, limit.saturating_sub(since())).await;
            settled = has_booted.then(since);
        }
        let mut last = "no response".to_owned();
        loop {
            let left = limit.saturating_sub(since());
            let attempt_start = since();
            let Ok(look) = with_timeout(clock, left, try_check(clock, machine, check)).await else {
                return Err(unmet_check_report(clock, machine, check, last, since()).await);
            };
            // Send few extra queries to a machine that responds slowly.
            let took = since().saturating_sub(attempt_start);
            let due = *health.get_or_insert_with(|| since() + HEALTH.max(10 * took));
            let settles;
            match look {
                CheckResult::Good(said) => {
                    let seconds = since().as_secs_f64();
                    on_progress(format!(
                        "{}: {said} after {seconds:.1} s",
                        check_display_name(check)
                    ));
                    break;
                }
                CheckResult::Wrong(said) => {
                    return Err(unmet_check_report(clock, machine, check, said, since()).await);
                }
                CheckResult::NotYet(said) => {
                    last = said;
                    settles = is_in_guest(check);
                }
                CheckResult::Amiss(said) => {
                    last = said;
                    settles = true;
                }
            }
            // An attempt that returns immediately never hits its own timeout.
            if since() >= limit {
                return Err(unmet_check_report(clock, machine, check, last, since()).await);
            }
            if since() >= due {
                let attempt_start = since();
                let left = limit.saturating_sub(attempt_start);
                let ailing = units::failing_units(clock, machine, left).await;
                if ailing
                    .iter()
                    .any(|ill| unit_names.iter().any(|unit| ill.is_named(unit)))
                {
                    return Err(unmet_check_report(clock, machine, check, last, since()).await);
                }
                if ailing.iter().any(|ill| ill.own) {
                    if settled.is_none() && has_settled(clock, machine, left).await {
                        settled = Some(since());
                    }
                    if settled.is_some_and(|at| since() >= at + AILING) {
                        return Err(unmet_check_report(clock, machine, check, last, since()).await);
                    }
                }
                // Slow checks are repeated less often.
                health = Some(since() + HEALTH.max(10 * since().saturating_sub(attempt_start)));
            }
            if settles {
                if settled.is_none() && has_settled(clock, machine, left).await {
                    settled = Some(since());
                }
                if settled.is_some_and(|at| since() >= at + SETTLED) {
                    return Err(unmet_check_report(clock, machine, check, last, since()).await);
                }
            }
            // In proportion to the wait so far, so that a quick start is noticed quickly.
            let pause = (since() / 6).clamp(PAUSE, PAUSE_MAX);
            clock.sleep(pause.min(left)).await;
        }
    }
    Ok(())
}

/// A warning for each checked port that only the machine itself can reach.
pub fn loopback_warnings(
    machine: &CheckTarget,
    checks: &[ImageCheck],
) -> impl Iterator<Item = String> {
    let ports = checks.iter().filter_map(|check| match check {
        ImageCheck::Http(http) => http.port,
        ImageCheck::Tcp { port } => Some(*port),
        _ => None,
    });
    let hidden = BTreeSet::from_iter(ports)
        .into_iter()
        .filter(|port| machine.dial.is_loopback_only(*port));
    hidden.map(|port| format!("warning: {}", of_loopback_port(port)))
}

/// Builds the report for a failed check, with the last log lines of unhealthy services.
async fn unmet_check_report(
    clock: &dyn Clock,
    machine: &CheckTarget,
    check: &ImageCheck,
    message: String,
    after: Duration,
) -> UnmetCheck {
    let mut ailing = units::failing_units(clock, machine, units::LOOK).await;
    if message.starts_with(FAILED) {
        // The check's own message already has this unit's log lines.
        ailing.retain(|ill| !checked_unit(check).is_some_and(|unit| ill.is_named(unit)));
    }
    let why = units::log_summary(clock, machine, &ailing).await;
    UnmetCheck {
        check: check_display_name(check),
        said: match why.as_str() {
            "" => message,
            why => format!("{message}; {why}"),
        },
        after,
    }
}

/// The service that a check names.
fn checked_unit(check: &ImageCheck) -> Option<&str> {
    match check {
        ImageCheck::SystemdUnit(unit) => Some(unit),
        _ => None,
    }
}

/// Whether a check depends only on files or processes inside the machine. A server may open its
/// port long after it starts.
fn is_in_guest(check: &ImageCheck) -> bool {
    matches!(
        check,
        ImageCheck::Command(_) | ImageCheck::SystemdUnit(_) | ImageCheck::File { .. }
    )
}

/// Whether boot has finished. This is always true for Linux without systemd. Windows starts some
/// services minutes later, so its checks get their whole time.
async fn has_settled(clock: &dyn Clock, machine: &CheckTarget, left: Duration) -> bool {
    match machine.shell.os() {
        OsFamily::Linux => reports_finished_boot(clock, machine, SYSTEM_STATE, left).await,
        OsFamily::Windows => false,
    }
}

/// Returns whether boot has finished within `limit`.
async fn wait_for_boot(clock: &dyn Clock, machine: &CheckTarget, limit: Duration) -> bool {
    // Azure has waited until Windows finished its set-up.
    if machine.shell.os() == OsFamily::Windows {
        return true;
    }
    let end = clock.monotonic() + limit;
    let left = || end.saturating_sub(clock.monotonic());
    while !left().is_zero() {
        if reports_finished_boot(clock, machine, AWAITED_SYSTEM_STATE, left()).await {
            return true;
        }
        clock.sleep(PAUSE).await;
    }
    false
}

async fn reports_finished_boot(
    clock: &dyn Clock,
    machine: &CheckTarget,
    command: &str,
    left: Duration,
) -> bool {
    match with_timeout(clock, left, machine.shell.run(command)).await {
        Ok(Ok(ran)) => matches!(
            ran.output.trim(),
            "" | "running" | "degraded" | "maintenance"
        ),
        _ => false,
    }
}

async fn try_check(clock: &dyn Clock, machine: &CheckTarget, check: &ImageCheck) -> CheckResult {
    let run = async |linux: String, windows: String| match machine.shell.os() {
        OsFamily::Linux => machine.shell.run(&linux).await,
        OsFamily::Windows => machine.shell.run(&windows).await,
    };
    match check {
        ImageCheck::Http(http) => check_http_page(clock, machine, http).await,
        ImageCheck::Tcp { port } => match connect_to_port(clock, machine, *port).await {
            Ok(_) => CheckResult::Good("open".to_owned()),
            Err(said) => CheckResult::NotYet(said),
        },
        ImageCheck::Closed { port } => match connect_to_port(clock, machine, *port).await {
            Ok(_) => CheckResult::Wrong("the port is open".to_owned()),
            Err(_) => CheckResult::Good("closed".to_owned()),
        },
        ImageCheck::Command(command) => {
            match run(command.clone(), checks::command_script(command)).await {
                Ok(GuestOutput { status: 0, .. }) => CheckResult::Good("exit code 0".to_owned()),
                Ok(ran) => CheckResult::NotYet(describe_exit(&ran)),
                Err(said) => CheckResult::NotYet(said),
            }
        }
        ImageCheck::SystemdUnit(unit) => {
            let command = format!("systemctl is-active -- {}", shell_quote(unit));
            match run(command, checks::service_script(unit)).await {
                Ok(GuestOutput { status: 0, .. }) => CheckResult::Good("active".to_owned()),
                Ok(ran) if ran.output.trim() == "failed" => {
                    CheckResult::Wrong(format!("{FAILED}{}", last_log_lines(machine, unit).await))
                }
                Ok(ran) => CheckResult::NotYet(ran.output.trim().to_owned()),
                Err(said) => CheckResult::NotYet(said),
            }
        }
        ImageCheck::File { path, contains } => {
            let contains = contains.as_deref();
            let command = file_check_command(path, contains);
            match run(command, checks::file_script(path, contains)).await {
                Ok(GuestOutput { status: 0, .. }) => CheckResult::Good("there".to_owned()),
                Ok(ran) => CheckResult::NotYet(ran.output.trim().to_owned()),
                Err(said) => CheckResult::NotYet(said),
            }
        }
    }
}

async fn connect_to_port(
    clock: &dyn Clock,
    machine: &CheckTarget,
    port: u16,
) -> Result<TcpStream, String> {
    match with_timeout(clock, CONNECT, machine.dial.dial(port)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(err)) => Err(err.to_string()),
        Err(_) => Err(format!("no response within {} s", CONNECT.as_secs())),
    }
}

async fn check_http_page(
    clock: &dyn Clock,
    machine: &CheckTarget,
    http: &HttpCheck,
) -> CheckResult {
    let options = probe_options(&http.options);
    let probe = InstanceProbe {
        port: http.port.unwrap_or(80),
        path: &http.path,
        options: &options,
        instance_name: None,
        user_agent: probe::GATE_AGENT,
        status: http.status,
        contains: http.contains.as_deref(),
        keeps_error_page: true,
    };
    let asking = probe.run(|port| machine.dial.dial(port));
    match with_timeout(clock, http.timeout.duration(), asking).await {
        Err(_) => {
            let sent = options.describe();
            CheckResult::NotYet(format!("no response within {} ({sent})", http.timeout))
        }
        Ok(Err(failure)) => CheckResult::NotYet(failure.to_string()),
        Ok(Ok(response)) if response.passed => CheckResult::Good(response.summary),
        Ok(Ok(response)) => {
            let page = options.mask(&String::from_utf8_lossy(&response.page));
            CheckResult::Amiss(match page_text_excerpt(page.as_bytes()) {
                text if text.is_empty() => response.summary,
                text => format!("{}: {text}", response.summary),
            })
        }
    }
}

/// The beginning of a page's text, without its tags.
fn page_text_excerpt(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let mut text = String::new();
    for (place, part) in body.split('<').enumerate() {
        let part = match part.split_once('>') {
            Some((_, after)) if place > 0 => after,
            _ => part,
        };
        for word in part.split_whitespace() {
            if text.chars().count() + word.chars().count() >= PAGE_MAX {
                return text;
            }
            text.push_str(if text.is_empty() { "" } else { " " });
            text.push_str(word);
        }
    }
    text
}

/// The last log lines of a failed unit.
async fn last_log_lines(machine: &CheckTarget, unit: &str) -> String {
    let unit = shell_quote(unit);
    let command = format!(
        "systemctl show --property=Result,ExecMainStatus -- {unit}; journalctl --quiet --no-pager --output=cat --lines=5 _SYSTEMD_UNIT={unit}"
    );
    match machine.shell.run(&command).await {
        Ok(ran) => output_tail(&ran.output),
        Err(said) => said,
    }
}

fn file_check_command(path: &str, contains: Option<&str>) -> String {
    let path = shell_quote(path);
    let there = format!("[ -e {path} ] || {{ echo 'does not exist'; exit 1; }}");
    match contains {
        None => there,
        // A quoted pattern matches literally, even across several lines.
        Some(text) => format!(
            "{there}; case \"$(cat {path})\" in *{}*) ;; \
             *) echo 'does not contain the expected text'; exit 1;; esac",
            shell_quote(text)
        ),
    }
}

/// Quotes arbitrary text as one shell word.
pub(crate) fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn describe_exit(ran: &GuestOutput) -> String {
    match output_tail(&ran.output) {
        said if said.is_empty() => format!("exit code {}", ran.status),
        said => format!("exit code {}: {said}", ran.status),
    }
}

/// The end of an output, on one line.
fn output_tail(output: &str) -> String {
    let lines: Vec<&str> = output
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    let text = lines.join(" | ");
    let from = text.ceil_char_boundary(text.len().saturating_sub(SAID_MAX));
    text[from..].to_owned()
}

#[cfg(test)]
mod tests;
