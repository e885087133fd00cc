//! Detects failed services on a tested machine, so that checks stop waiting and can show the
//! service's last log lines.

use std::time::Duration;

use oast_daemon::clock::{Clock, with_timeout};
use oast_model::pipeline::OsFamily;

use super::{CheckTarget, last_log_lines};

/// A service that systemd has restarted this often will not recover.
const RESTARTS: u32 = 3;
/// Timeout for listing all units.
pub(super) const LOOK: Duration = Duration::from_secs(10);
/// Maximum services whose last log lines are reported.
const TOLD: usize = 3;
/// Lists every service with its state, one block each. Prints nothing on a machine without systemd.
const ASK: &str = "[ ! -d /run/systemd/system ] || systemctl show --property=Id,ActiveState,NRestarts,FragmentPath '*.service'";
/// The directory of units that the image added itself, rather than through a package.
const OWN: &str = "/etc/systemd/system/";

/// A service that failed permanently or keeps restarting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FailingUnit {
    pub(super) name: String,
    /// The unit is the image's own, not a package's.
    pub(super) own: bool,
    restarts: u32,
}

impl FailingUnit {
    /// Whether a pipeline's name refers to this unit; `app` is short for `app.service`.
    pub(super) fn is_named(&self, name: &str) -> bool {
        self.name == name || self.name.strip_suffix(".service") == Some(name)
    }
}

/// Lists unhealthy services, the image's own first. In an emulated VM, an abandoned command keeps
/// running and delays later ones, so repeated callers need a generous timeout.
pub(super) async fn failing_units(
    clock: &dyn Clock,
    machine: &CheckTarget,
    patience: Duration,
) -> Vec<FailingUnit> {
    if machine.shell.os() == OsFamily::Windows {
        return Vec::new();
    }
    match with_timeout(clock, patience, machine.shell.run(ASK)).await {
        Ok(Ok(ran)) => parse_units(&ran.output),
        // The machine may still be starting; the check itself reports what is wrong.
        _ => Vec::new(),
    }
}

fn parse_units(output: &str) -> Vec<FailingUnit> {
    let mut failing_units: Vec<FailingUnit> = output
        .split("\n\n")
        .filter_map(parse_failing_unit)
        .collect();
    failing_units.sort_by_key(|unit| !unit.own);
    failing_units
}

fn parse_failing_unit(block: &str) -> Option<FailingUnit> {
    let value = |key: &str| {
        let mut lines = block.lines().filter_map(|line| line.split_once('='));
        lines.find_map(|(name, value)| (name == key).then_some(value))
    };
    let restarts = value("NRestarts").and_then(|text| text.parse().ok());
    let restarts = restarts.unwrap_or(0);
    let ails = value("ActiveState") == Some("failed") || restarts >= RESTARTS;
    Some(FailingUnit {
        name: value("Id").filter(|_| ails)?.to_owned(),
        own: value("FragmentPath").is_some_and(|path| path.starts_with(OWN)),
        restarts,
    })
}

/// The units' last log lines, joined into one line.
pub(super) async fn log_summary(
    clock: &dyn Clock,
    machine: &CheckTarget,
    ailing: &[FailingUnit],
) -> String {
    let mut parts = Vec::new();
    for unit in ailing.iter().take(TOLD) {
        let words = with_timeout(clock, LOOK, last_log_lines(machine, &unit.name)).await;
        let how = match unit.restarts {
            0 => "failed".to_owned(),
            times => format!("exited and was restarted {times} times"),
        };
        let words = words.unwrap_or_else(|late| late.to_string());
        parts.push(format!("{} {how}: {words}", unit.name));
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_and_crash_looping_units_are_listed_with_the_images_own_first() {
        let unit = |name: &str, state: &str, restarts: u32, folder: &str| {
            format!(
                "Id={name}\nActiveState={state}\nNRestarts={restarts}\nFragmentPath={folder}{name}"
            )
        };
        let output = [
            unit("nginx.service", "failed", 0, "/usr/lib/systemd/system/"),
            unit("ssh.service", "active", 1, "/usr/lib/systemd/system/"),
            unit("app.service", "activating", 7, OWN),
        ];
        let found = parse_units(&format!("{}\n", output.join("\n\n")));
        let names = found.iter().map(|unit| (unit.name.as_str(), unit.own));
        assert_eq!(
            names.collect::<Vec<_>>(),
            [("app.service", true), ("nginx.service", false)]
        );
        assert_eq!(parse_units(""), []);
    }
}
