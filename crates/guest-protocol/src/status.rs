//! What a daemon reports. Counters start at zero when the instance boots and never decrease.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::durations::GuestDurations;
use crate::release::{GuestMode, GuestReleaseId};

/// The state of an instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GuestStatus {
    /// The version of Oast that baked the image.
    pub daemon_version: String,
    /// Milliseconds since the instance booted, when the figures were read. Use it for rates.
    pub uptime_ms: u64,
    /// `None` until a release is installed.
    pub release: Option<GuestReleaseId>,
    pub mode: GuestMode,
    /// Somebody has used `exec`.
    pub modified: bool,
    /// A release is installed, the mode is not `Stopped`, every service that should run is active,
    /// and the check passes.
    pub healthy: bool,
    /// Why the instance is not healthy, in one line.
    pub problem: Option<String>,
    /// The services that the release selects.
    pub services: Vec<GuestService>,
    /// The number of processors.
    pub cpus: u32,
    /// The memory of the machine, or its limit.
    pub memory_total_bytes: u64,
    /// `None` without a metrics endpoint, and while it cannot be read.
    pub counters: Option<GuestCounters>,
    /// Why the metrics endpoint cannot be read.
    pub counters_problem: Option<String>,
    /// The latest error line that a service wrote in the last minute. Secrets are masked.
    pub last_error: Option<String>,
    /// An example of each kind of error that has begun in the last minute, or has gone on for another
    /// hour. Secrets are masked.
    pub error_kinds: Vec<String>,
    /// There were more kinds than that.
    pub lacks_error_kinds: bool,
    /// An example of each of the latest kinds that have come more than once, the last time within a
    /// minute. Secrets are masked.
    pub recurring_errors: Vec<String>,
}

/// The state and figures of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GuestService {
    pub name: String,
    pub unit: String,
    pub state: GuestServiceState,
    /// How often the service ended or failed to start without being told to stop. It grows at the
    /// exit, before the restart.
    pub restarts: u32,
    pub oom_kills: u32,
    /// How long ago a status first showed that number. `None` without a kill.
    pub oom_kill_age_ms: Option<u64>,
    /// CPU time of all its processes, across restarts.
    pub cpu_micros: u64,
    /// Memory in use now, without file cache.
    pub memory_bytes: u64,
    pub log_lines: u64,
    /// The log lines that report an error.
    pub error_lines: u64,
    /// The latest of the ends that `restarts` counts.
    pub last_exit: Option<GuestExit>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuestServiceState {
    #[default]
    Starting,
    Active,
    /// It has crashed and will be started again.
    Restarting,
    /// It has ended, and systemd will not start it again.
    Failed,
    Stopping,
    /// The mode keeps it stopped.
    Stopped,
}

/// An unexpected end of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GuestExit {
    /// Microseconds since 1970.
    pub at_micros: u64,
    /// `None` if the main process never ran.
    pub end: Option<ProcessEnd>,
    /// systemd's result, such as `exit-code`, `signal`, `oom-kill` or `timeout`.
    pub result: String,
    /// The line that most likely names the cause. Secrets are masked.
    pub cause: Option<String>,
    /// The service's last lines, oldest first. Secrets are masked.
    pub lines: Vec<String>,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProcessEnd {
    Code(i32),
    Signal(i32),
}

impl ProcessEnd {
    /// The exit code as a shell reports it: a signal is 128 plus its number.
    pub fn shell_code(self) -> i32 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => signal.saturating_add(128),
        }
    }
}

impl fmt::Display for ProcessEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => write!(f, "was killed by signal {signal}"),
        }
    }
}

/// Sums of the service's own counters. They continue across restarts of the service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestCounters {
    pub requests: u64,
    pub errors: u64,
    pub durations: GuestDurations,
}
