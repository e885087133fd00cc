//! The figures of a unit's control group.
//!
//! | Layout | CPU | Memory |
//! | --- | --- | --- |
//! | v2 | `cpu.stat` | `memory.stat` |
//! | hybrid, v1 | `unified/.../cpu.stat` or `cpuacct.usage` | `memory/.../memory.stat` |
//! | without controllers, as in a sandbox on a hybrid host | `cpu.stat`, or `/proc` | `/proc` |

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use oast_guest_protocol::layout;
use serde::{Deserialize, Serialize};

use crate::system::machine::{GuestMachine, keyed_number};
use crate::system::sys;

/// The length of a clock tick in `/proc`, which is the same on every architecture that Oast supports.
const TICK_MICROS: u64 = 10_000;

/// Counters of one group. systemd may create a new group for each start of a unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupCounters {
    /// Tells a group from an earlier one of the same name.
    pub(crate) group: u64,
    pub(crate) cpu_micros: u64,
    /// `None` without a memory controller.
    pub(crate) oom_kills: Option<u64>,
}

pub(crate) struct UnitGroup<'a> {
    machine: &'a GuestMachine,
    /// As systemd's `ControlGroup`, without the leading slash.
    name: &'a str,
    /// In the hierarchy in which systemd keeps track of processes.
    directory: PathBuf,
}

impl<'a> UnitGroup<'a> {
    /// Returns `None` if the group does not exist.
    pub(crate) fn open(machine: &'a GuestMachine, name: &'a str) -> Option<Self> {
        let name = Some(name.trim_start_matches('/')).filter(|name| !name.is_empty())?;
        let root = machine.path("/sys/fs/cgroup");
        let directories = ["", "unified", "systemd"].map(|it| root.join(it).join(name));
        let directory = directories.into_iter().find(|it| it.is_dir())?;
        Some(Self {
            machine,
            name,
            directory,
        })
    }

    pub(crate) fn counters(&self) -> Option<GroupCounters> {
        let cpu_micros = self.unified("cpu.stat", "usage_usec").or_else(|| {
            let nanos: u64 = self
                .legacy("cpuacct", "cpuacct.usage")?
                .trim()
                .parse()
                .ok()?;
            Some(nanos / 1000)
        });
        let oom_kills = self
            .unified("memory.events", "oom_kill")
            .or_else(|| keyed_number(&self.legacy("memory", "memory.oom_control")?, "oom_kill"));
        Some(GroupCounters {
            cpu_micros: cpu_micros.unwrap_or_else(|| self.sum(process_cpu, "stat")),
            oom_kills,
            // Read last: if the group has vanished meanwhile, so have the counters.
            group: fs::metadata(&self.directory).ok()?.ino(),
        })
    }

    /// Memory that the kernel cannot reclaim without swap.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let sum = |stat: String, own, shared| {
            Some(keyed_number(&stat, own)? + keyed_number(&stat, shared).unwrap_or(0))
        };
        let unified = fs::read_to_string(self.directory.join("memory.stat")).ok();
        unified
            .and_then(|stat| sum(stat, "anon", "shmem"))
            .or_else(|| {
                sum(
                    self.legacy("memory", "memory.stat")?,
                    "total_rss",
                    "total_shmem",
                )
            })
            .unwrap_or_else(|| self.sum(process_memory, "statm"))
    }

    /// The processes of the group and of the groups below it.
    pub(crate) fn processes(&self) -> Vec<u32> {
        let mut pids = Vec::new();
        collect_processes(&self.directory, &mut pids);
        pids
    }

    fn unified(&self, file: &str, key: &str) -> Option<u64> {
        keyed_number(&fs::read_to_string(self.directory.join(file)).ok()?, key)
    }

    fn legacy(&self, controller: &str, file: &str) -> Option<String> {
        let name = self.name;
        self.machine
            .read(&format!("/sys/fs/cgroup/{controller}/{name}/{file}"))
    }

    fn sum(&self, parse: fn(&str) -> Option<u64>, file: &str) -> u64 {
        let figure = |pid| parse(&self.machine.read(&format!("/proc/{pid}/{file}"))?);
        self.processes().into_iter().filter_map(figure).sum()
    }
}

fn collect_processes(directory: &Path, pids: &mut Vec<u32>) {
    let list = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    pids.extend(list.lines().filter_map(|line| line.parse::<u32>().ok()));
    // Listing a group is slow. One without subgroups has only its own two links.
    if fs::metadata(directory).is_ok_and(|it| it.nlink() == 2) {
        return;
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_processes(&entry.path(), pids);
        }
    }
}

/// The time of a process and of the children that it has waited for.
fn process_cpu(stat: &str) -> Option<u64> {
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    let ticks: Option<u64> = fields.map(|field| field.parse::<u64>().ok()).sum();
    Some(ticks? * TICK_MICROS)
}

/// The resident memory of a process that no file backs.
fn process_memory(statm: &str) -> Option<u64> {
    let mut pages = statm.split(' ').skip(1).map(|it| it.parse::<u64>().ok());
    Some(pages.next()??.saturating_sub(pages.next()??) * sys::page_size())
}

/// The control group of this process, as systemd names it.
pub(crate) fn own_group(machine: &GuestMachine) -> Option<String> {
    let groups = machine.read("/proc/self/cgroup")?;
    // In a sandbox, the host's hierarchies are listed too, but the unit is in only one of them.
    groups.lines().find_map(|line| {
        let (_, name) = line
            .split_once(":name=systemd:")
            .or_else(|| line.split_once("::"))?;
        // A unit that delegates runs its hooks in a subgroup.
        let name = name.trim_end_matches("/.control");
        name.ends_with(".service").then(|| name.to_owned())
    })
}

/// How often the kernel has killed a process for lack of memory, anywhere on the machine.
pub(crate) fn machine_oom_kills(machine: &GuestMachine) -> u64 {
    let counters = machine.read("/proc/vmstat").unwrap_or_default();
    keyed_number(&counters, "oom_kill").unwrap_or(0)
}

/// The kills within a sandbox whose units have no memory controller; otherwise 0.
pub(crate) fn sandbox_oom_kills(machine: &GuestMachine) -> u32 {
    let counters = fs::read_to_string(machine.provided(layout::OOM_FILE)).unwrap_or_default();
    let kills = keyed_number(&counters, "oom_kill").unwrap_or(0);
    kills.try_into().unwrap_or(u32::MAX)
}

/// The machine's memory, or the limit of the sandbox.
pub(crate) fn memory_total(machine: &GuestMachine) -> u64 {
    let information = machine.read("/proc/meminfo").unwrap_or_default();
    let total = keyed_number(&information, "MemTotal:").unwrap_or(0) * 1024;
    let limits = [
        machine.path("/sys/fs/cgroup/memory.max"),
        machine.provided("memory"),
    ];
    let limit = |path| fs::read_to_string(path).ok()?.trim().parse().ok();
    limits.into_iter().filter_map(limit).fold(total, u64::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(files: &[(&str, &str)]) -> (u64, u64, Option<u64>) {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path.replace('@', "sys/fs/cgroup"));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let machine = GuestMachine::at(root.path());
        let group = UnitGroup::open(&machine, "/s/web").unwrap();
        let counters = group.counters().unwrap();
        (
            counters.cpu_micros,
            group.memory_bytes(),
            counters.oom_kills,
        )
    }

    #[test]
    fn the_own_group_is_found_in_whichever_hierarchy_systemd_uses() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("proc/self")).unwrap();
        for groups in [
            "0::/system.slice/a.service/.control\n",
            "4:memory:/host.service\n1:name=systemd:/\n0::/system.slice/a.service\n",
            "1:name=systemd:/system.slice/a.service\n0::/\n",
        ] {
            fs::write(root.path().join("proc/self/cgroup"), groups).unwrap();
            let group = own_group(&GuestMachine::at(root.path()));
            assert_eq!(group.unwrap(), "/system.slice/a.service");
        }
    }

    #[test]
    fn figures_are_read_in_every_layout_and_exclude_the_file_cache() {
        let unified = [
            ("@/s/web/cpu.stat", "usage_usec 70\nuser_usec 50\n"),
            ("@/s/web/memory.stat", "anon 900\nfile 5000\nshmem 20\n"),
            ("@/s/web/memory.events", "oom 4\noom_kill 3\n"),
        ];
        assert_eq!(figures(&unified), (70, 920, Some(3)));
        let mut legacy = [
            ("@/unified/s/web/cpu.stat", "usage_usec 70\n"),
            ("@/cpuacct/s/web/cpuacct.usage", "81000\n"),
            (
                "@/memory/s/web/memory.stat",
                "total_cache 5000\ntotal_rss 900\n",
            ),
            (
                "@/memory/s/web/memory.oom_control",
                "oom_kill_disable 0\noom_kill 2\n",
            ),
        ];
        assert_eq!(figures(&legacy), (70, 900, Some(2)));
        legacy[0] = ("@/systemd/s/web/cgroup.procs", "");
        assert_eq!(figures(&legacy), (81, 900, Some(2)));
        let without_controllers = [
            ("@/s/web/cgroup.procs", "5\n"),
            ("@/s/web/pool/cgroup.procs", "6\n7\n"),
            (
                "proc/5/stat",
                "5 (a) b) S 1 5 5 0 -1 0 0 0 0 0 1 2 3 4 20 0",
            ),
            ("proc/5/statm", "900 30 20 1 0 5 0"),
            ("proc/6/statm", "900 8 5 1 0 5 0"),
        ];
        let expected = (100_000, 13 * sys::page_size(), None);
        assert_eq!(figures(&without_controllers), expected);
    }
}
