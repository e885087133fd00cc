//! The last part of every boot test: no unit has failed, whether or not a check names it.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_daemon::clock::{Clock, with_timeout};
use oast_model::pipeline::rules::glob_matches;
use oast_model::pipeline::{BootIn, BootTest, OsFamily};

use super::{CheckTarget, last_log_lines};
use crate::runner::{AttemptError, TaskAttempt};

/// Prints `systemd` and the system's state, then a line for each unit that has failed or waits to
/// be restarted. Prints nothing on a machine without systemd.
const LIST_UNITS: &str = "[ ! -d /run/systemd/system ] || { echo systemd; systemctl is-system-running; systemctl list-units --all --plain --full --no-legend --no-pager --state=failed,auto-restart; }";
/// Units are watched at least this long, because one that exits at once still counts as started.
const WATCH_MIN: Duration = Duration::from_secs(1);
/// How long to wait for the boot to finish and for restarting units to recover.
const WATCH_MAX: Duration = Duration::from_secs(30);
/// A unit in a restart loop is active part of the time, so it has recovered only after this long.
const RECOVERY: Duration = Duration::from_secs(5);
/// Delay between two listings.
const PAUSE: Duration = Duration::from_millis(500);
/// Time limit of one command. A Run Command on Azure can take minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// A machine that fails this many listings is not asked again.
const ERRORS_MAX: u32 = 3;
/// The number of units whose logs are shown.
const SHOWN_UNITS_MAX: usize = 3;
/// Units that need a network, which only a test like Azure's VMs has.
const NEED_NETWORK: [&str; 3] = ["networking.service", "ifup@*", "*-wait-online*"];
/// Units that need a cloud, which a local test does not have.
const NEED_CLOUD: [&str; 6] = [
    "cloud-*.service",
    "walinuxagent*",
    "waagent*",
    "hv-*",
    "sshd-keygen*",
    "ssh.service",
];
/// Units that need devices or a kernel of their own, which a test in namespaces does not have.
const NEED_KERNEL: [&str; 14] = [
    "systemd-*",
    "*.mount",
    "*.automount",
    "*.swap",
    "*getty*",
    "modprobe@*",
    "grub-*",
    "apparmor.service",
    "auditd.service",
    "chrony*",
    "kdump*",
    "multipathd.*",
    "console-setup.service",
    "keyboard-setup.service",
];

/// What decides which units may fail.
#[derive(Clone, Copy, Debug)]
pub struct AllowedFailures<'t> {
    /// The test, with its place and `allowFailedUnits`.
    pub test: &'t BootTest,
    /// Whether its machine has a network like Azure's.
    pub has_network: bool,
}

/// The output of [`LIST_UNITS`].
#[derive(Debug, Default, PartialEq, Eq)]
struct UnitListing {
    has_systemd: bool,
    is_booting: bool,
    failed: Vec<String>,
    restarting: Vec<String>,
}

impl UnitListing {
    /// Reads a listing, without the units that may fail.
    fn parse(output: &str, allowed: AllowedFailures<'_>) -> UnitListing {
        let mut listing = UnitListing::default();
        for line in output.lines() {
            match line.split_whitespace().collect::<Vec<&str>>()[..] {
                // Early in the boot, systemctl prints only that it cannot connect.
                ["systemd"] => (listing.has_systemd, listing.is_booting) = (true, true),
                ["running" | "degraded" | "maintenance"] => listing.is_booting = false,
                [unit, ..] if may_fail(unit, allowed) => {}
                [unit, _, "failed", ..] => listing.failed.push(unit.to_owned()),
                [unit, _, _, "auto-restart", ..] => listing.restarting.push(unit.to_owned()),
                _ => {}
            }
        }
        listing
    }
}

fn may_fail(unit: &str, AllowedFailures { test, has_network }: AllowedFailures<'_>) -> bool {
    let matches = |patterns: &[&str]| patterns.iter().any(|glob| glob_matches(glob, unit));
    let is_listed = |name: &String| name == unit || unit.strip_suffix(".service") == Some(name);
    test.allow_failed_units.iter().any(is_listed)
        || (!has_network && matches(&NEED_NETWORK))
        || (test.place != BootIn::Azure && matches(&NEED_CLOUD))
        || (test.place == BootIn::Namespaces && matches(&NEED_KERNEL))
}

/// Fails if a unit has failed or keeps restarting. For an image that is not strict, it warns in the
/// log of `step` instead.
pub async fn require_no_failed_units(
    clock: &dyn Clock,
    machine: &CheckTarget,
    allowed: AllowedFailures<'_>,
    attempt: &TaskAttempt,
    step: u16,
) -> Result<(), AttemptError> {
    if machine.shell.os() == OsFamily::Windows {
        return super::windows::require_running_services(clock, machine, allowed.test).await;
    }
    let warn = |text: String| attempt.log.engine(step, format!("warning: {text}"));
    let units = match find_failed_units(clock, machine, allowed).await {
        Ok(units) if units.is_empty() => return Ok(()),
        Ok(units) => units,
        Err(problem) => {
            warn(format!("failed units could not be listed: {problem}"));
            return Ok(());
        }
    };
    let mut details = Vec::new();
    for unit in units.iter().take(SHOWN_UNITS_MAX) {
        let lines = with_timeout(clock, COMMAND_TIMEOUT, last_log_lines(machine, unit)).await;
        details.push(format!(
            "{unit}: {}",
            lines.unwrap_or_else(|late| late.to_string())
        ));
    }
    let reason = format!(
        "{} failed in the boot test; if this is expected, list it in `allowFailedUnits`",
        units.join(", ")
    );
    if attempt.is_strict {
        for line in &details {
            attempt.log.engine(step, line.clone());
        }
        return Err(AttemptError::Failed { reason, details });
    }
    warn(reason);
    details.into_iter().for_each(warn);
    Ok(())
}

/// Watches the units until one has failed or all are stable.
async fn find_failed_units(
    clock: &dyn Clock,
    machine: &CheckTarget,
    allowed: AllowedFailures<'_>,
) -> Result<Vec<String>, String> {
    let start = clock.monotonic();
    let mut errors = 0;
    // When each unit was last seen waiting for a restart.
    let mut restarts: BTreeMap<String, Duration> = BTreeMap::new();
    loop {
        let watched = clock.monotonic().saturating_sub(start);
        let list_result = with_timeout(clock, COMMAND_TIMEOUT, machine.shell.run(LIST_UNITS)).await;
        match list_result.map_err(|late| late.to_string())? {
            Ok(ran) => {
                let listing = UnitListing::parse(&ran.output, allowed);
                if !listing.has_systemd || !listing.failed.is_empty() {
                    return Ok(listing.failed);
                }
                restarts.extend(listing.restarting.into_iter().map(|unit| (unit, watched)));
                restarts.retain(|_, seen| watched < *seen + RECOVERY);
                let is_stable = !listing.is_booting && restarts.is_empty();
                if watched >= WATCH_MAX || (is_stable && watched >= WATCH_MIN) {
                    return Ok(restarts.into_keys().collect());
                }
            }
            Err(problem) => {
                errors += 1;
                if errors >= ERRORS_MAX {
                    return Err(problem);
                }
            }
        }
        let next = clock.monotonic() + PAUSE;
        let next = match watched < WATCH_MIN {
            true => next.min(start + WATCH_MIN),
            false => next,
        };
        clock.sleep_until(next).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::sync::{Arc, Mutex};

    use futures_util::future::BoxFuture;
    use oast_daemon::clock::ManualClock;
    use oast_model::units::TimeSpan;

    use super::*;
    use crate::check::{GuestOutput, GuestShell};

    const LISTING: &str = "systemd
degraded
queue.service loaded failed failed Queue worker
nginx.service loaded failed failed A web server
app.service loaded activating auto-restart The application
cloud-init.service loaded failed failed Initial cloud-init job
sys-kernel-config.mount loaded failed failed Kernel Configuration File System
";

    fn boot_test(place: BootIn, allowed: &[&str]) -> BootTest {
        BootTest {
            place,
            secure_boot: false,
            timeout: TimeSpan::from_secs(60),
            checks: Vec::new(),
            allow_failed_units: allowed.iter().map(|&unit| unit.to_owned()).collect(),
            setup: Default::default(),
        }
    }

    fn offline(test: &BootTest) -> AllowedFailures<'_> {
        let has_network = false;
        AllowedFailures { test, has_network }
    }

    /// A healthy machine that takes 200 ms for each listing.
    #[derive(Debug, Default)]
    struct SlowListings {
        clock: ManualClock,
        asked_at_ms: Mutex<Vec<u128>>,
    }

    impl GuestShell for SlowListings {
        fn run<'a>(&'a self, _command: &'a str) -> BoxFuture<'a, Result<GuestOutput, String>> {
            let now = self.clock.monotonic();
            self.asked_at_ms.lock().unwrap().push(now.as_millis());
            self.clock.advance(Duration::from_millis(200));
            let output = "systemd\nrunning\n".to_owned();
            Box::pin(async move { Ok(GuestOutput { status: 0, output }) })
        }
    }

    #[tokio::test]
    async fn the_last_listing_of_a_healthy_machine_begins_when_the_second_is_over() {
        let shell = Arc::new(SlowListings::default());
        let machine = CheckTarget {
            dial: Arc::new(IpAddr::from(Ipv4Addr::LOCALHOST)),
            shell: shell.clone(),
        };
        let (clock, test) = (&shell.clock, boot_test(BootIn::Namespaces, &[]));
        let mut watch = std::pin::pin!(find_failed_units(clock, &machine, offline(&test)));
        while futures_util::FutureExt::now_or_never(&mut watch).is_none() {
            assert!(clock.advance_to_next());
        }
        assert_eq!(*shell.asked_at_ms.lock().unwrap(), [0, 700, 1000]);
    }

    #[test]
    fn every_failed_unit_counts_unless_the_place_of_the_test_cannot_run_it() {
        let failed = |place| UnitListing::parse(LISTING, offline(&boot_test(place, &[]))).failed;
        assert_eq!(
            failed(BootIn::Namespaces),
            ["queue.service", "nginx.service"]
        );
        assert_eq!(failed(BootIn::Vm)[2..], ["sys-kernel-config.mount"]);
        assert_eq!(failed(BootIn::Azure).len(), 4);
    }

    #[test]
    fn a_network_unit_may_fail_only_without_a_network() {
        let listing = "systemd\nsystemd-networkd-wait-online.service loaded failed failed Wait\n";
        let test = &boot_test(BootIn::Vm, &[]);
        for has_network in [false, true] {
            let listing = UnitListing::parse(listing, AllowedFailures { test, has_network });
            assert_eq!(listing.failed.len(), usize::from(has_network));
        }
    }

    #[test]
    fn allowed_units_are_ignored_and_restarting_ones_are_kept_apart() {
        let test = boot_test(BootIn::Namespaces, &["queue", "nginx.service"]);
        let expected = UnitListing {
            has_systemd: true,
            restarting: vec!["app.service".to_owned()],
            ..UnitListing::default()
        };
        assert_eq!(UnitListing::parse(LISTING, offline(&test)), expected);
        assert_eq!(
            UnitListing::parse("", offline(&test)),
            UnitListing::default()
        );
        for early in ["systemd\nstarting\n", "systemd\nFailed to connect to bus\n"] {
            assert!(
                UnitListing::parse(early, offline(&test)).is_booting,
                "{early}"
            );
        }
    }
}
