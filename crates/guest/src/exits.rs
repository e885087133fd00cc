//! `oast-guest exited`, which systemd runs whenever a service has ended.
//!
//! It leaves a record in memory and wakes the daemon. So a crash is seen at once without polling,
//! and is not lost while the daemon restarts.

use std::fs;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use oast_guest_protocol::ProcessEnd;
use oast_guest_protocol::app::signal_number;
use serde::{Deserialize, Serialize};

use crate::launch::RestartDelay;
use crate::system::cgroup::{self, GroupCounters, UnitGroup};
use crate::system::machine::{GuestMachine, make_directory, replace_file};
use crate::system::{sys, systemd};

const DIRECTORY: &str = "exits";
/// While the daemon is down, no more records than this are kept.
const MAX_RECORDS: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) service: String,
    /// The service was told to stop.
    pub(crate) expected: bool,
    pub(crate) at_micros: u64,
    /// The command does not start again before this time on the monotonic clock.
    pub(crate) restart_ms: u64,
    pub(crate) result: String,
    pub(crate) end: Option<ProcessEnd>,
    /// Selects the lines of this start in the journal.
    pub(crate) invocation: String,
    /// The last reading, before systemd removes the group.
    pub(crate) counters: Option<GroupCounters>,
}

pub(crate) fn record_service_exit(machine: &GuestMachine, service: &str) -> io::Result<()> {
    let variable = |name| sys::env_var(name).unwrap_or_default();
    let group = cgroup::own_group(machine).unwrap_or_default();
    let unit = group.rsplit('/').next().unwrap_or_default();
    let expected =
        !machine.enabled_marker(service).exists() || systemd::is_told_to_stop(machine, unit);
    let mut restart_ms = sys::now_ms();
    let is_generated = |app: oast_guest_protocol::app::ImageApp| {
        app.services
            .get(service)
            .is_some_and(|it| it.unit.is_none())
    };
    if !expected && machine.app().is_ok_and(is_generated) {
        let delay = RestartDelay::read(machine, service).after_exit(restart_ms);
        delay.write(machine, service)?;
        restart_ms = delay.until_ms;
    }
    let record = ExitRecord {
        service: service.to_owned(),
        expected,
        at_micros: sys::wall_micros(),
        restart_ms,
        result: variable("SERVICE_RESULT"),
        end: process_end(&variable("EXIT_CODE"), &variable("EXIT_STATUS")),
        invocation: variable("INVOCATION_ID"),
        counters: UnitGroup::open(machine, &group).and_then(|group| group.counters()),
    };
    store_record(machine, &record)
}

/// Stores a record, and wakes the daemon if it runs.
pub(crate) fn store_record(machine: &GuestMachine, record: &ExitRecord) -> io::Result<()> {
    make_directory(&machine.run(DIRECTORY), 0o700)?;
    if record_paths(machine).len() < MAX_RECORDS {
        let name = format!("{:020}-{}", record.at_micros, record.service);
        let path = machine.run(DIRECTORY).join(name);
        replace_file(&path, &serde_json::to_vec(record)?, 0o600)?;
    }
    let _ = UnixStream::connect(machine.control_socket());
    Ok(())
}

/// Removes and returns the records, oldest first.
pub(crate) fn take_records(machine: &GuestMachine) -> Vec<ExitRecord> {
    let read = |path: PathBuf| {
        let json = fs::read(&path).ok()?;
        fs::remove_file(&path).ok()?;
        serde_json::from_slice(&json).ok()
    };
    record_paths(machine).into_iter().filter_map(read).collect()
}

fn record_paths(machine: &GuestMachine) -> Vec<PathBuf> {
    let entries = fs::read_dir(machine.run(DIRECTORY)).into_iter().flatten();
    let complete = entries
        .flatten()
        .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let mut paths: Vec<PathBuf> = complete.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn process_end(code: &str, status: &str) -> Option<ProcessEnd> {
    match code {
        "exited" => status.parse().ok().map(ProcessEnd::Code),
        "killed" | "dumped" => signal_number(status).map(ProcessEnd::Signal),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemds_description_of_an_exit_is_understood() {
        for (code, status, end) in [
            ("exited", "3", Some(ProcessEnd::Code(3))),
            ("killed", "KILL", Some(ProcessEnd::Signal(libc::SIGKILL))),
            ("dumped", "SEGV", Some(ProcessEnd::Signal(libc::SIGSEGV))),
            ("killed", "SYS", Some(ProcessEnd::Signal(libc::SIGSYS))),
            ("", "", None),
        ] {
            assert_eq!(process_end(code, status), end);
        }
    }
}
