//! Standard process metrics: build, uptime and resource use.
//!
//! Read from /proc at each scrape. A value that cannot be read is left out rather than guessed.

use std::fs;
use std::time::Duration;

use oast_types::time::Timestamp;

use super::{Metric, MetricsRegistry};
use crate::clock::SharedClock;
use crate::panic::{self, PanicScope};
use crate::task::TaskRegistry;

/// A process's role in the farm. The values are bounded, so it can be a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessRole {
    /// A member of the Raft group.
    Coordinator,
    /// Runs tasks.
    Worker,
    /// The local provider.
    LocalCloud,
}

impl ProcessRole {
    /// The label value, which is the name of the command that starts the process.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            ProcessRole::Coordinator => "coordinator",
            ProcessRole::Worker => "worker",
            ProcessRole::LocalCloud => "local-cloud",
        }
    }
}

/// Clock ticks per second in /proc/PID/stat, fixed at 100 by the kernel's userspace ABI.
const USER_HZ: f64 = 100.0;

impl MetricsRegistry {
    /// A daemon's registry, including the standard process metrics.
    #[must_use]
    pub fn for_process(
        role: ProcessRole,
        version: &str,
        clock: SharedClock,
        tasks: &TaskRegistry,
    ) -> MetricsRegistry {
        let metrics = MetricsRegistry::new();
        metrics
            .gauges(Metric::BuildInfo)
            .with(&[version, role.word()])
            .set(1);
        let born = StartTime {
            wall: clock.wall(),
            monotonic: clock.monotonic(),
        };
        metrics
            .gauge(Metric::ProcessStart)
            .set_f64(Duration::from_millis(born.wall.0).as_secs_f64());

        let panics = metrics.counters(Metric::Panics);
        // A series that starts at 1 shows no increase.
        for scope in PanicScope::NAMES {
            panics.with(&[scope]).add(0);
        }
        panic::COUNTER.get_or_init(|| Box::new(move |scope| panics.with(&[scope]).inc()));

        let uptime = metrics.gauge(Metric::ProcessUptime);
        let live = metrics.gauge(Metric::TasksLive);
        let cpu = metrics.counter(Metric::ProcessCpu);
        let memory = metrics.gauge(Metric::ProcessMemory);
        let fds = metrics.gauge(Metric::ProcessFds);
        #[cfg(target_os = "linux")]
        if let Some(max) = max_fds() {
            metrics.gauge(Metric::ProcessMaxFds).set(max);
        }
        let tasks = tasks.clone();
        metrics.on_scrape(move || {
            uptime.set_f64((clock.monotonic() - born.monotonic).as_secs_f64());
            live.set(tasks.live().len().try_into().unwrap_or(u64::MAX));
            if let Some(seconds) = cpu_seconds() {
                // The counter follows the kernel's own, which never decreases.
                cpu.0.inc_by((seconds - cpu.get()).max(0.0));
            }
            if let Some(bytes) = resident_bytes() {
                memory.set(bytes);
            }
            if let Some(count) = open_fds() {
                fds.set(count);
            }
        });
        metrics
    }
}

struct StartTime {
    wall: Timestamp,
    monotonic: Duration,
}

fn cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The second field, the command's name, may contain spaces and brackets, so start after it.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let user: f64 = fields.get(11)?.parse().ok()?;
    let system: f64 = fields.get(12)?.parse().ok()?;
    Some((user + system) / USER_HZ)
}

fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

fn open_fds() -> Option<u64> {
    // Subtract one for the directory that is open during the count.
    let count = fs::read_dir("/proc/self/fd").ok()?.count().checked_sub(1)?;
    u64::try_from(count).ok()
}

#[cfg(target_os = "linux")]
fn max_fds() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}
