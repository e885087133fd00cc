//! The orders and results of a command that runs in a temporary instance: a hook, a job, or
//! `oast fleet run`.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::fleet::DeployImage;
use crate::ids::{ExecutionId, TaskId};
use crate::reason::EndReason;
use crate::release::ReleaseSettings;
use crate::resource::FleetSpec;
use crate::units::TimeSpan;

/// What an execution runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InstanceCommand {
    /// An entry of the version's `app.commands`.
    Named(String),
    /// A program with its arguments.
    Argv(Vec<String>),
}

impl InstanceCommand {
    /// The name, if it is an entry of `app.commands`.
    pub fn name(&self) -> Option<&str> {
        match self {
            InstanceCommand::Named(name) => Some(name),
            InstanceCommand::Argv(_) => None,
        }
    }
}

/// Stored text: the audit log has this form.
impl fmt::Display for InstanceCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let argv = match self {
            InstanceCommand::Named(name) => return f.write_str(name),
            InstanceCommand::Argv(argv) => argv,
        };
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./=:,@%+".contains(c);
        let quote = |word: &String| match !word.is_empty() && word.chars().all(is_plain) {
            true => word.clone(),
            false => format!("'{}'", word.replace('\'', r"'\''")),
        };
        f.write_str(&argv.iter().map(quote).collect::<Vec<_>>().join(" "))
    }
}

/// One of an execution's three tasks.
///
/// Only the first creates an instance, and only the second starts the command. No retry can
/// therefore start it in another instance, and the instance itself starts it at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandStage {
    /// Creates the instance and delivers the release.
    Prepare,
    /// Starts the command or attaches to it, and waits for its end.
    Execute,
    /// Deletes the instance.
    Remove,
}

impl CommandStage {
    /// The id of this stage's task.
    pub const fn task(self, execution: ExecutionId) -> TaskId {
        TaskId {
            seq: execution.0,
            ordinal: self as u16,
        }
    }
}

/// A task of an execution, as the ledger records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandTask {
    /// The execution.
    pub execution: ExecutionId,
    /// The part of it that this task does.
    pub stage: CommandStage,
    /// What the execution runs.
    pub command: InstanceCommand,
}

impl CommandTask {
    pub(super) fn title(&self) -> String {
        let command = &self.command;
        match self.stage {
            CommandStage::Prepare => format!("instance for {command}"),
            CommandStage::Execute => command.to_string(),
            CommandStage::Remove => format!("delete the instance of {command}"),
        }
    }
}

/// A task of an execution, with everything that its worker needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandOrder {
    /// The execution, its stage and its command.
    pub task: CommandTask,
    /// The fleet as declared.
    pub fleet: FleetSpec,
    /// The version. Only for [`CommandStage::Prepare`], and only while the version exists.
    pub image: Option<DeployImage>,
    /// The release without services. It is present together with `image`.
    pub settings: Option<ReleaseSettings>,
    /// How long the command may run.
    pub timeout: TimeSpan,
    /// How long the instance may take to start, or to answer again.
    pub patience: TimeSpan,
    /// The instance runs Windows, and so has no guest daemon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_windows: bool,
}

/// How an execution ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandEnd {
    /// The command exited with code 0.
    Succeeded,
    /// The command ended in another way.
    Failed {
        /// How it ended.
        exit: FailedExit,
        /// Its last error line, with secrets masked; may be empty.
        line: String,
    },
    /// The command certainly did not start, for this reason.
    NotStarted(EndReason),
    /// The command may have run, wholly or in part. Holds the reason why that is not known.
    Unknown(EndReason),
    /// A user, or the end of its rollout or fleet, stopped it.
    Cancelled {
        /// Who or what stopped it, such as `cancelled by ann`.
        reason: EndReason,
        /// The command may have started.
        has_started: bool,
    },
}

/// How a failed command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailedExit {
    /// It exited with this code.
    Code(i32),
    /// This signal ended it.
    Signal(i32),
    /// It was stopped after this time.
    Timeout(TimeSpan),
}

impl CommandEnd {
    /// The outcome's name in the API and in metrics.
    pub const fn as_str(&self) -> &'static str {
        match self {
            CommandEnd::Succeeded => "succeeded",
            CommandEnd::Failed { .. } => "failed",
            CommandEnd::NotStarted(_) => "errored",
            CommandEnd::Unknown(_) => "unknown",
            CommandEnd::Cancelled { .. } => "cancelled",
        }
    }

    /// The command's own exit code, if it exited.
    pub const fn exit_code(&self) -> Option<i32> {
        match self {
            CommandEnd::Succeeded => Some(0),
            CommandEnd::Failed {
                exit: FailedExit::Code(code),
                ..
            } => Some(*code),
            _ => None,
        }
    }

    /// Whether the command may have had an effect.
    pub const fn may_have_run(&self) -> bool {
        match self {
            CommandEnd::NotStarted(_) => false,
            CommandEnd::Cancelled { has_started, .. } => *has_started,
            CommandEnd::Succeeded | CommandEnd::Failed { .. } | CommandEnd::Unknown(_) => true,
        }
    }

    /// Whether the command may keep running until its instance is deleted.
    pub const fn may_still_run(&self) -> bool {
        self.may_have_run() && matches!(self, CommandEnd::Unknown(_) | CommandEnd::Cancelled { .. })
    }
}

/// The rest of a sentence about the command. Stored text, unless it quotes a code: replicas of all
/// versions must produce the same bytes.
impl fmt::Display for CommandEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = |reason: &EndReason| match reason {
            EndReason::Text(text) => text.clone(),
            EndReason::Code(code) => code.to_string(),
        };
        match self {
            CommandEnd::Succeeded => f.write_str("succeeded"),
            CommandEnd::Failed { exit, line } => {
                match exit {
                    FailedExit::Code(code) => write!(f, "exited with code {code}")?,
                    FailedExit::Signal(signal) => write!(f, "was killed by signal {signal}")?,
                    FailedExit::Timeout(limit) => write!(f, "timed out after {limit}")?,
                }
                match line.as_str() {
                    "" => Ok(()),
                    line => write!(f, ": {line}"),
                }
            }
            CommandEnd::NotStarted(reason)
            | CommandEnd::Cancelled {
                reason,
                has_started: false,
            } => write!(f, "did not start: {}", quote(reason)),
            CommandEnd::Unknown(reason) => {
                write!(f, "ended with outcome unknown: {}", quote(reason))
            }
            CommandEnd::Cancelled { reason, .. } => write!(f, "was stopped: {}", quote(reason)),
        }
    }
}

/// The folder of the artifact store with the log of an execution that belongs to no run.
pub fn command_log_folder(execution: ExecutionId) -> String {
    execution.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_started_was_stopped() {
        let cancelled = |has_started: bool| {
            let reason = "cancelled by ann".into();
            CommandEnd::Cancelled {
                reason,
                has_started,
            }
        };
        assert_eq!(cancelled(true).to_string(), "was stopped: cancelled by ann");
        assert_eq!(
            cancelled(false).to_string(),
            "did not start: cancelled by ann"
        );
    }
}
