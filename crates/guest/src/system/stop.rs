//! Stops a service's processes from the top, so that a server can wind down its own children.
//!
//! A process gets the signal once its parent has ended. A shell or npm ends at once, and the server
//! behind it is next.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;

use crate::system::cgroup::{UnitGroup, own_group};
use crate::system::machine::GuestMachine;
use crate::system::sys;

/// How soon the end of a process is noticed.
pub(crate) const STOP_POLL_MS: u64 = 20;

/// The processes that have been signalled. Many servers take a second signal as an order to abort.
#[derive(Debug, Default)]
pub(crate) struct StopSignals(BTreeSet<u32>);

impl StopSignals {
    pub(crate) fn send_once(&mut self, process: u32, signal: i32) {
        if self.0.insert(process) {
            sys::signal_process(process, signal);
        }
    }
}

/// `oast-guest stop`, which systemd runs in a generated unit. Returns when no other process is left
/// there. systemd enforces the timeout.
pub(crate) fn stop_service(machine: &GuestMachine, service: &str) -> io::Result<()> {
    let unit = machine
        .app()?
        .services
        .get(service)
        .map(|it| it.unit_name(service));
    let name = own_group(machine).filter(|name| name.rsplit('/').next() == unit.as_deref());
    let group = name
        .as_deref()
        .and_then(|name| UnitGroup::open(machine, name));
    let group = group.ok_or_else(|| io::Error::other(format!("not in the unit of `{service}`")))?;
    let main: Option<u32> = sys::env_var("MAINPID").and_then(|text| text.parse().ok());
    let mut signals = StopSignals::default();
    loop {
        let mut parents = parents_of(group.processes());
        parents.remove(&std::process::id());
        if parents.is_empty() {
            return Ok(());
        }
        for process in next_to_stop(&parents, main) {
            signals.send_once(process, libc::SIGTERM);
        }
        sys::sleep_ms(STOP_POLL_MS);
    }
}

/// The children of this process, with the orphans that it has adopted.
pub(crate) fn own_children() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut parents = parents_of(entries.filter_map(|it| it.file_name().to_str()?.parse().ok()));
    parents.retain(|_, parent| *parent == std::process::id());
    parents.into_keys().collect()
}

fn next_to_stop(parents: &BTreeMap<u32, u32>, main: Option<u32>) -> Vec<u32> {
    if let Some(main) = main.filter(|main| parents.contains_key(main)) {
        return vec![main];
    }
    let orphans = parents
        .iter()
        .filter(|(_, parent)| !parents.contains_key(parent));
    orphans.map(|(process, _)| *process).collect()
}

fn parents_of(processes: impl IntoIterator<Item = u32>) -> BTreeMap<u32, u32> {
    let with_parent = |process: u32| {
        let stat = fs::read(format!("/proc/{process}/stat")).ok()?;
        // The program's name comes first, in parentheses, and may hold any byte.
        let fields = std::str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        Some((process, fields.split_whitespace().nth(1)?.parse().ok()?))
    };
    processes.into_iter().filter_map(with_parent).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_process_is_first_and_no_child_comes_before_its_parent_has_ended() {
        let (shell, server, task, daemon) = (10, 11, 12, 20);
        let mut parents =
            BTreeMap::from([(shell, 1), (server, shell), (task, server), (daemon, 1)]);
        assert_eq!(next_to_stop(&parents, Some(shell)), [shell]);
        parents.remove(&shell);
        assert_eq!(next_to_stop(&parents, Some(shell)), [server, daemon]);
    }
}
