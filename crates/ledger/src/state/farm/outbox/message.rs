//! The facts of a message. They get their words at delivery, so rewording changes no stored state.

use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, RunId};
use oast_model::names::{FleetName, RepositoryName, TeamName};
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::release::{ReleaseRef, SettingChange};
use oast_model::resource::NotificationEvent;
use oast_model::task::{CommandEnd, EndStatus};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::version::is_default;
use crate::state::{FaultReport, ReleaseChange, StageKind};

/// Lines of a failure's details that a message keeps.
const DETAILS_MAX: usize = 60;
/// Characters of one such line, or of a reason.
const LINE_MAX: usize = 500;

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutboxMessage {
    /// A status or check.
    Run(Box<ReportedRun>),
    /// A deployment.
    Rollout(Box<ReportedRollout>),
    /// A notification.
    Notice(Box<TeamNotice>),
}

impl OutboxMessage {
    /// Whether a later message of the same work will replace it.
    pub fn is_in_progress(&self) -> bool {
        match self {
            OutboxMessage::Run(run) => !matches!(run.state, ReportedState::Ended(_)),
            OutboxMessage::Rollout(rollout) => !rollout.standing.has_ended(),
            OutboxMessage::Notice(_) => false,
        }
    }
}

/// How far a run has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportedState {
    /// A fork's commit waits for a team member's permission.
    AwaitingPermission,
    /// Its stage is in progress.
    Running,
    /// The rollout of its stage waits for approval.
    AwaitingApproval,
    /// The rollout of its stage is paused.
    Paused,
    /// It has ended. A run that lost an input image counts as failed, and one whose version a newer
    /// one superseded as cancelled.
    Ended(EndStatus),
}

/// A run as its commit shows it. It holds only what the repository's readers may see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedRun {
    /// The run.
    pub run: RunId,
    /// How far it has come.
    pub state: ReportedState,
    /// Its current stage, or the one that did not succeed.
    pub stage: StageKind,
    /// The branch, tag or source branch of a pull request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
    /// The number of its pull request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_request: Option<u64>,
    /// The version of a run that succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<VersionRef>,
    /// The title of the step that failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// Why it did not succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<EndReason>,
    /// The diagnostics or log lines of its failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
}

/// How far a rollout has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutStanding {
    /// It replaces instances, or is about to.
    Rolling,
    /// It waits for approval.
    AwaitingApproval,
    /// A failure or a user has paused it.
    Paused,
    /// It restores the previous version.
    RollingBack,
    /// The fleet runs the version.
    Succeeded,
    /// The fleet runs what it ran before.
    RolledBack,
    /// It ended without either.
    Failed,
}

impl RolloutStanding {
    /// Whether the rollout has ended.
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::RolledBack | Self::Failed)
    }
}

/// A rollout as a deployment shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedRollout {
    /// The rollout.
    pub rollout: RolloutId,
    /// Its fleet.
    pub fleet: FleetName,
    /// Its target.
    pub version: VersionRef,
    /// The commit of that version.
    pub commit: String,
    /// How far it has come.
    pub standing: RolloutStanding,
}

/// An event for a team's rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeamNotice {
    /// What happened.
    pub event: NotificationEvent,
    /// The team.
    pub team: TeamName,
    /// The fleet that it happened to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fleet: Option<FleetName>,
    /// The repository that it happened to, or that the version came from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<RepositoryName>,
    /// The default branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<String>,
    /// The version that was rolled out, undone or revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<VersionRef>,
    /// The version that a rollback restored. A rollout that failed has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<VersionRef>,
    /// The commit of the run or version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// The first line of that commit's message, while its run is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// That commit's author, while its run is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// The run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<RunId>,
    /// The rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutId>,
    /// The user who paused, rolled back or revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Why it happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<EndReason>,
    /// The diagnostics or log lines of a failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
    /// The condition ended before the notification was delivered.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_resolved: bool,
    /// The first keys that a rollout changes. Values stay in the farm. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<SettingChange>,
    /// The failure or recovery of a fleet. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incident: Option<Box<IncidentNotice>>,
    /// A job, and how it ended. Since cluster version 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<(String, CommandEnd)>,
}

/// The facts of a fleet's failure or recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncidentNotice {
    /// What is wrong; `None` for a recovery.
    pub report: Option<FaultReport>,
    /// When the incident began.
    pub began_at: Timestamp,
    /// When the fleet entered its present state.
    pub at: Timestamp,
    /// The last change before a failure.
    pub change: Option<ReleaseChange>,
    /// The number of commits that the change is known to have added.
    pub commits: u32,
    /// The release to which a rollback would return, if that undoes the change.
    pub way_back: Option<ReleaseRef>,
    /// Further fleets that are in the same state.
    pub others: Vec<FleetName>,
    /// What is wrong with the first of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_reports: Vec<FaultReport>,
}

impl TeamNotice {
    /// A notice without any details.
    pub const fn new(event: NotificationEvent, team: TeamName) -> TeamNotice {
        TeamNotice {
            event,
            team,
            fleet: None,
            repository: None,
            branch: None,
            version: None,
            restored: None,
            commit: None,
            subject: None,
            author: None,
            run: None,
            rollout: None,
            by: None,
            reason: None,
            details: Vec::new(),
            is_resolved: false,
            settings: Vec::new(),
            incident: None,
            job: None,
        }
    }
}

/// A text within the limit of one line.
pub(super) fn truncate_to_line(text: &str) -> String {
    text.chars().take(LINE_MAX).collect()
}

/// A text as a reason, unless it is empty.
pub(super) fn text_reason(text: &str) -> Option<EndReason> {
    (!text.is_empty()).then(|| EndReason::Text(truncate_to_line(text)))
}

/// A reason within the limit of one line.
pub(super) fn bounded_reason(reason: Option<&EndReason>) -> Option<EndReason> {
    match reason? {
        EndReason::Text(text) => text_reason(text),
        code @ EndReason::Code(ReasonCode::FleetsIncomplete { .. }) => Some(code.clone()),
        code @ EndReason::Code(_) => Some(code.truncated(LINE_MAX)),
    }
}

/// The first details. Workers have already selected the lines around the error.
pub(super) fn bounded_details(details: &[String]) -> Vec<String> {
    let lines = details.iter().take(DETAILS_MAX);
    lines.map(|line| truncate_to_line(line)).collect()
}
