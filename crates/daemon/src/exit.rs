//! Exit codes of every `oast` process, in one place so that scripts may rely on them.
//!
//! `oast help exit-codes` and the manual print [`TABLE`]. The meaning of a code never changes.

use std::process::ExitCode;

/// A process's exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProcessExit {
    /// Success.
    Ok,
    /// The operation failed: a failed run, an aborted rollout, an invalid file.
    Failed,
    /// Only `plan` and `diff` with `--detailed-exitcode`: there are changes.
    Changes,
    /// No server could be reached, or the cluster has no quorum, after retries.
    Unreachable,
    /// Not authenticated, or not permitted.
    Denied,
    /// The named object does not exist.
    NotFound,
    /// The command line is invalid. This differs from clap's default of 2, which means "changes"
    /// here.
    Usage,
    /// A daemon stopped, and restarting it cannot help until an operator has fixed the cause.
    Halted,
    /// `--timeout` expired; the work continues.
    TimedOut,
    /// Interrupted by the user.
    Interrupted,
    /// Only `fleet exec`: the exit code of the command that it ran.
    Remote(u8),
}

/// Every code with its meaning, in order.
pub const TABLE: [(ProcessExit, &str); 10] = [
    (ProcessExit::Ok, "success"),
    (
        ProcessExit::Failed,
        "failure, such as a failed run, a rolled-back rollout or an invalid file",
    ),
    (
        ProcessExit::Changes,
        "changes are present (only for plan and diff with --detailed-exitcode)",
    ),
    (
        ProcessExit::Unreachable,
        "server unreachable or no quorum, after retries",
    ),
    (ProcessExit::Denied, "not authenticated or not permitted"),
    (ProcessExit::NotFound, "not found"),
    (ProcessExit::Usage, "invalid command-line usage"),
    (
        ProcessExit::Halted,
        "a daemon's configuration or data is unusable; fix it before restarting",
    ),
    (
        ProcessExit::TimedOut,
        "--timeout expired; the work continues",
    ),
    (ProcessExit::Interrupted, "interrupted"),
];

impl ProcessExit {
    /// The numeric exit code.
    #[must_use]
    pub const fn code(self) -> i32 {
        match self {
            ProcessExit::Ok => 0,
            ProcessExit::Failed => 1,
            ProcessExit::Changes => 2,
            ProcessExit::Unreachable => 3,
            ProcessExit::Denied => 4,
            ProcessExit::NotFound => 5,
            ProcessExit::Usage => 64,
            ProcessExit::Halted => 78,
            ProcessExit::TimedOut => 124,
            ProcessExit::Interrupted => 130,
            ProcessExit::Remote(code) => code as i32,
        }
    }
}

impl From<ProcessExit> for ExitCode {
    fn from(exit: ProcessExit) -> ExitCode {
        ExitCode::from(u8::try_from(exit.code()).expect("every code in the table is below 256"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_the_documented_ones() {
        let codes: Vec<i32> = TABLE.iter().map(|(exit, _)| exit.code()).collect();
        assert_eq!(codes, [0, 1, 2, 3, 4, 5, 64, 78, 124, 130]);
    }
}
