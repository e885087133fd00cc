//! Messages between the three processes of a sandbox (see [`super`] for their roles).

use serde::{Deserialize, Serialize};

use super::findings::WatchReport;
use super::mounts::StagedMounts;
use super::spec::SandboxSpec;
use crate::isolate::{IdMap, SyscallError};

/// The monitor's initial request, passed as a memory file with [`ToMonitor::Begin`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LaunchRequest {
    pub spec: SandboxSpec,
    pub idmap: IdMap,
}

/// The initial request for a monitor that runs a command in another monitor's sandbox.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    /// Process 1 of the sandbox, as the launcher sees it.
    pub init_pid: i32,
    /// Program and arguments; the program with its path.
    pub command: Vec<String>,
    pub env: Vec<(String, String)>,
}

/// Launcher to monitor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToMonitor {
    /// Carries a [`LaunchRequest`].
    Begin,
    /// Carries an [`ExecRequest`].
    Visit,
    /// Sends a signal to process 1 inside; our init passes it on to the command.
    Signal(i32),
    Kill,
}

/// Monitor to launcher.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromMonitor {
    /// The command runs. Carries the network namespace, then the proxy's sockets if there are
    /// any, then the other end of the command's terminal if it has one.
    Started {
        init_pid: i32,
        terminal: bool,
    },
    Failed(SyscallError),
    /// Sent before the exit status.
    Watched(WatchReport),
    Ended(SandboxExit),
}

/// Monitor to the process inside.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToInside {
    /// The id map is written and the sources are staged.
    Go { stage: StagedMounts },
}

/// The process inside to its monitor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromInside {
    /// Carries the network namespace, then the proxy's sockets if there are any.
    Network,
    /// The other end of the console of an image's init, or of a command's terminal.
    Console,
    /// Carries the listener that monitors the command's system calls, from the command's process to
    /// our init.
    Watch,
    /// Our init has started the command.
    Started,
    Failed(SyscallError),
    /// Sent before the exit status.
    Watched(WatchReport),
    Ended(SandboxExit),
}

/// How the command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxExit {
    Code(i32),
    Signal(i32),
    /// Its processes exceeded the memory limit.
    Memory,
}

impl SandboxExit {
    pub const fn success(self) -> bool {
        matches!(self, Self::Code(0))
    }

    /// The exit code that a shell would report.
    pub const fn code(self) -> i32 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => 128 + signal,
            Self::Memory => 128 + libc::SIGKILL,
        }
    }
}

impl From<rustix::process::WaitStatus> for SandboxExit {
    fn from(status: rustix::process::WaitStatus) -> Self {
        match status.terminating_signal() {
            Some(signal) => Self::Signal(signal),
            None => Self::Code(status.exit_status().unwrap_or_default()),
        }
    }
}

impl std::fmt::Display for SandboxExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "killed by signal {signal}"),
            Self::Memory => f.write_str("killed: it used more memory than a step is allowed"),
        }
    }
}
