//! Units, through `systemctl`, whose interface is the same in every supported distribution.

use std::io;

use crate::system::machine::{GuestMachine, capture_output};

const PROPERTIES: &str =
    "Id,LoadState,ActiveState,SubState,Job,ControlGroup,ActiveEnterTimestampMonotonic";

/// What systemd says about a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnitFacts {
    /// The unit's main name, which differs from the requested one for an alias.
    pub(crate) id: String,
    pub(crate) load_state: String,
    pub(crate) active_state: String,
    pub(crate) sub_state: String,
    /// A start or stop is queued or running.
    pub(crate) has_job: bool,
    pub(crate) control_group: String,
    pub(crate) active_since_ms: u64,
}

impl UnitFacts {
    /// It has no processes, and none are about to start.
    pub(crate) fn is_down(&self) -> bool {
        matches!(self.active_state.as_str(), "inactive" | "failed") && !self.has_job
    }
}

/// Returns the facts of each unit, in order.
pub(crate) fn query_unit_facts(
    machine: &GuestMachine,
    units: &[&str],
) -> io::Result<Vec<UnitFacts>> {
    if units.is_empty() {
        return Ok(Vec::new());
    }
    let mut command = machine.program("systemctl");
    let text = capture_output(
        command
            .args(["show", "--property", PROPERTIES, "--"])
            .args(units),
    )?;
    let facts: Vec<UnitFacts> = text.trim().split("\n\n").map(parse_unit_facts).collect();
    if facts.len() != units.len() {
        return Err(io::Error::other(
            "systemctl did not report the state of every unit",
        ));
    }
    Ok(facts)
}

fn parse_unit_facts(block: &str) -> UnitFacts {
    let mut facts = UnitFacts::default();
    for (key, value) in block.lines().filter_map(|line| line.split_once('=')) {
        match key {
            "Id" => value.clone_into(&mut facts.id),
            "LoadState" => value.clone_into(&mut facts.load_state),
            "ActiveState" => value.clone_into(&mut facts.active_state),
            "SubState" => value.clone_into(&mut facts.sub_state),
            "Job" => facts.has_job = !matches!(value, "" | "0"),
            "ControlGroup" => value.clone_into(&mut facts.control_group),
            "ActiveEnterTimestampMonotonic" => {
                facts.active_since_ms = value.parse().unwrap_or(0) / 1000;
            }
            _ => {}
        }
    }
    facts
}

/// Queues the start or stop of a unit.
pub(crate) fn set_running(machine: &GuestMachine, unit: &str, running: bool) -> io::Result<()> {
    let verb = if running { "start" } else { "stop" };
    capture_output(
        machine
            .program("systemctl")
            .args([verb, "--no-block", "--", unit]),
    )
    .map(drop)
}

/// Whether somebody has asked for the unit to stop or restart, as a shutdown also does.
pub(crate) fn is_told_to_stop(machine: &GuestMachine, unit: &str) -> bool {
    let mut command = machine.program("systemctl");
    let jobs = capture_output(command.args(["list-jobs", "--no-legend", "--full", "--", unit]));
    let is_stop = |word: &str| matches!(word, "stop" | "restart" | "try-restart");
    jobs.is_ok_and(|jobs| jobs.split_whitespace().any(is_stop))
}
