//! Requests and replies.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::bytes::WireBytes;
use crate::proof::InstanceProof;
use crate::release::{GuestCheck, GuestMode, GuestProbes, GuestRelease};
use crate::status::{GuestStatus, ProcessEnd};
use crate::ticket::GuestRight;

/// The first frame of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerHello {
    /// The result of [`crate::GuestTicket::sign`].
    pub ticket: String,
    /// Asks for a proof. A worker may omit it only if it has checked a proof from the same
    /// [`crate::tls::peer_key`] for this instance. That saves a request to Azure's metadata
    /// service, which allows five per second.
    pub commitment: Option<WireBytes>,
}

/// What a worker asks for. Any request can be answered with [`GuestReply::Refused`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum GuestRequest {
    /// Stores the release and starts its services in `mode`. Replies with one `Status`, without
    /// waiting for the services. Repeating it changes nothing, not even the mode. A release with
    /// another ID is refused.
    Install {
        release: Box<GuestRelease>,
        mode: GuestMode,
    },
    /// Replies with one `Status` once the services that must stop have stopped, each within its
    /// stop timeout. Until then it sends `Waiting` every five seconds. The change continues if the
    /// connection ends.
    SetMode { mode: GuestMode },
    /// Replies with one `Status`.
    Status,
    /// Sends a `Status` at once, whenever more than figures change, and at least every
    /// `interval_ms` (at least 500).
    Watch {
        interval_ms: u64,
        /// Replaces the check and the metrics endpoint of the installed release, so that a change
        /// of either needs no rollout.
        #[serde(default)]
        probes: Option<GuestProbes>,
    },
    /// Sends `Lines`, oldest first, and then `End`. A query that follows sends `CaughtUp` instead
    /// and continues with new lines, and with `Waiting` after five seconds without one. No line is
    /// dropped: a slow reader only falls behind.
    Logs(GuestLogQuery),
    /// Sends `Output` and then `Exited`, and reads [`GuestExecInput`] frames meanwhile. It sends
    /// `Waiting` after five seconds of silence. The command is killed if the connection ends.
    Exec(GuestExec),
    /// Sends `Started`, `Output` and then `Finished`, and `Waiting` after five seconds of silence.
    /// The command continues if the connection ends.
    Run(GuestRun),
}

impl GuestRequest {
    /// The right that the ticket must contain.
    pub fn right(&self) -> GuestRight {
        match self {
            Self::Install { .. } | Self::SetMode { .. } => GuestRight::Release,
            // A check can run any command.
            Self::Watch {
                probes:
                    Some(GuestProbes {
                        check: Some(GuestCheck::Command { .. }),
                        ..
                    }),
                ..
            } => GuestRight::Exec,
            Self::Status | Self::Watch { .. } => GuestRight::Status,
            Self::Logs(_) => GuestRight::Logs,
            Self::Exec(_) => GuestRight::Exec,
            Self::Run(_) => GuestRight::Run,
        }
    }
}

/// What a daemon sends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum GuestReply {
    /// The ticket is accepted.
    Hello {
        protocol: u32,
        random: WireBytes,
    },
    Proof(InstanceProof),
    /// The last frame of a connection that failed.
    Refused(GuestRefusal),
    /// Shows that the connection is alive.
    Waiting,
    Status(Box<GuestStatus>),
    Lines(Vec<GuestLogLine>),
    CaughtUp,
    End,
    /// The operation exists. `attached` is set if an earlier request started it.
    Started {
        attached: bool,
    },
    /// Secrets are masked. A terminal and an operation have only `Stdout`.
    Output {
        stream: GuestStream,
        data: WireBytes,
    },
    Exited(ProcessEnd),
    Finished(GuestRunOutcome),
}

/// Why a daemon did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestRefusal {
    pub kind: GuestRefusalKind,
    /// For users. It contains no secret.
    pub message: String,
}

impl fmt::Display for GuestRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for GuestRefusal {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuestRefusalKind {
    /// The ticket is invalid or lacks the right.
    Denied,
    /// The request cannot work, such as one for an unknown service. Repeating it does not help.
    Invalid,
    /// The instance has another release.
    OtherRelease,
    /// The instance has no release yet.
    NoRelease,
    /// `attach_only` was set, and this instance never started the operation.
    UnknownOperation,
    /// The daemon is too old for the request.
    Unsupported,
    /// A temporary failure. Try again.
    #[serde(other)]
    Unavailable,
}

/// Selects lines of the journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GuestLogQuery {
    /// Names of services or of any systemd units. If empty, the application's services.
    pub units: Vec<String>,
    /// Microseconds since 1970, inclusive.
    pub since_micros: Option<u64>,
    pub until_micros: Option<u64>,
    /// Starts with the last so many of the existing lines that match.
    pub last: Option<u32>,
    /// Continues after the line with this cursor. It overrides `since_micros` and `last`.
    pub after: Option<String>,
    pub follow: bool,
}

/// One line of the journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GuestLogLine {
    /// Microseconds since 1970.
    pub at_micros: u64,
    /// The service's name, or the unit's if it is not one of the application's.
    pub unit: String,
    /// Secrets are masked, and long lines are cut. It may contain control characters.
    pub text: String,
    /// The line reports an error.
    pub error: bool,
    /// systemd wrote the line about the unit.
    pub system: bool,
    /// For [`GuestLogQuery::after`]. Only the last line of a frame has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// An interactive command. It gets the settings and marks the instance as modified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestExec {
    /// If empty, a shell.
    pub argv: Vec<String>,
    /// The application's user if `None`.
    pub user: Option<String>,
    /// Input follows. Without this and without a terminal, the command reads an empty input.
    pub stdin: bool,
    pub terminal: Option<GuestTerminal>,
    /// Runs it where this service runs, instead of where the main service does.
    pub service: Option<String>,
    /// Runs it outside any container.
    pub host: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestTerminal {
    /// `TERM`; `xterm` if empty.
    pub term: String,
    pub rows: u16,
    pub columns: u16,
}

/// What a worker sends while an interactive command runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuestExecInput {
    Stdin(WireBytes),
    CloseStdin,
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Sends the signal with this number to the command's process group.
    Signal(i32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuestStream {
    Stdout,
    Stderr,
}

/// Starts a hook or a job, or attaches to it. The instance must have a release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GuestRun {
    /// The command starts at most once for this ID, even across reboots. Any text.
    pub operation: String,
    pub command: GuestCommand,
    /// After this time the command gets SIGTERM, and SIGKILL ten seconds later.
    pub timeout_ms: u64,
    /// Never starts the command.
    #[serde(default)]
    pub attach_only: bool,
    /// Stops the command as a timeout does, or prevents its start.
    #[serde(default)]
    pub cancel: bool,
    /// The number of bytes of output to skip, because an earlier connection received them.
    #[serde(default)]
    pub offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuestCommand {
    /// One of the image's `app.commands`.
    Named(String),
    /// See [`crate::app::shell_argv`] for a command line.
    Argv(Vec<String>),
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuestRunOutcome {
    Ended(ProcessEnd),
    TimedOut,
    Cancelled,
    /// The command could not be started, for this reason.
    NotStarted(String),
    /// The instance or its daemon restarted while the command ran.
    Unknown,
}
