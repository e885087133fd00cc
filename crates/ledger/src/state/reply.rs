//! What applying a command returns: its reply, or why it was rejected.

use oast_model::admission::PolicyObjection;
use oast_model::fleet::VersionRef;
use oast_model::ids::{LeaseToken, RolloutId, RunId, TaskId};
use oast_model::names::scoped::describe_choices;
use oast_model::principal::AccessDenied;
use oast_model::reason::{EndReason, ReasonCode, released};
use oast_model::release::SettingsProblem;
use serde::{Deserialize, Serialize};

/// The result of an accepted command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommandReply {
    /// The command was applied.
    Done,
    /// The command changed nothing.
    Unchanged,
    /// The resource's new revision.
    Revision(u64),
    /// The run that was started, or that the same request started before.
    Run(RunId),
    /// The lease that was granted.
    Lease(LeaseToken),
    /// The rollout that was started, unless it is queued behind the active one.
    Rollout(Option<RolloutId>),
    /// The task that was created.
    Task(TaskId),
    /// A channel's new target.
    Moved {
        /// The version.
        version: VersionRef,
        /// One line per following fleet, with the effect on it.
        fleets: Vec<String>,
    },
    /// The effects of a revocation.
    Revoked {
        /// Number of newly revoked layers.
        layers: u32,
        /// Versions that contain a revoked layer.
        versions: Vec<VersionRef>,
        /// Active runs that restart below the revoked layers, or that ended because their image
        /// contains one.
        runs: Vec<RunId>,
    },
}

/// Why a command was rejected. This is a normal result, and nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum CommandRejection {
    /// The principal may not do this.
    #[error(transparent)]
    Denied(AccessDenied),
    /// The named object does not exist.
    #[error("there is no {kind} `{name}`")]
    NotFound {
        /// The object's kind.
        kind: String,
        /// Its name.
        name: String,
    },
    /// The lease has ended; the task is unassigned or held under a higher token.
    #[error("lease {token} has ended")]
    StaleToken {
        /// The lease.
        token: LeaseToken,
    },
    /// The object's state does not allow this.
    #[error("{0}")]
    WrongState(String),
    /// The resource changed after the diff was shown.
    #[error(
        "{name} has revision {actual} now, but the change was made against {expected}: review it and try again"
    )]
    Moved {
        /// The resource's name.
        name: String,
        /// Revision that was shown.
        expected: u64,
        /// The current revision.
        actual: u64,
    },
    /// A rule of the farm forbids it.
    #[error("{0}")]
    Forbidden(String),
    /// A limit is reached.
    #[error("{0}")]
    Exhausted(String),
    /// The request id was already used for a different request. Since cluster version 3,
    /// because members exchange this value.
    #[error("request id `{0}` was used for a different request: send a new ID")]
    Reused(String),
    /// A name without a team does not select one object. Since cluster version 4.
    #[error("{}", describe_choices(kind, name, choices))]
    Ambiguous {
        /// The object's kind.
        kind: String,
        /// The name as it was written.
        name: String,
        /// The keys of the caller's objects of that name.
        choices: Vec<String>,
    },
    /// A fleet's rollout policy does not admit the version. Since cluster version 4.
    #[error("{0}")]
    Policy(Box<PolicyObjection>),
    /// A fleet's settings do not fit the version. Since cluster version 4.
    #[error("{0}")]
    Settings(Box<SettingsProblem>),
    /// A rule forbids it, and a run can store that or a client act on it. Since cluster version 5.
    #[error("{0}")]
    Refused(Box<ReasonCode>),
}

impl CommandRejection {
    /// The text that `apply` stores for the refusal of a version or rollout.
    pub(super) fn stable_text(&self) -> String {
        match self {
            CommandRejection::Refused(code) => EndReason::from((**code).clone()).stable_text(),
            CommandRejection::Settings(problem) => released::settings_sentence(problem),
            other => other.to_string(),
        }
    }
}

impl From<ReasonCode> for CommandRejection {
    fn from(code: ReasonCode) -> CommandRejection {
        CommandRejection::Refused(Box::new(code))
    }
}

impl From<CommandRejection> for EndReason {
    fn from(rejection: CommandRejection) -> EndReason {
        EndReason::Code(match rejection {
            CommandRejection::Policy(objection) => ReasonCode::ExcludedByPolicy { objection },
            CommandRejection::Settings(problem) => ReasonCode::UnfitSettings { problem },
            CommandRejection::Refused(code) => *code,
            other => ReasonCode::Rejected {
                message: other.stable_text(),
            },
        })
    }
}
