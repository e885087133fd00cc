//! Filters for lists and watches.

use std::collections::BTreeSet;

use oast_ledger::state::{Rollout, RolloutPhase, Run, RunPhase};
use oast_model::names::{FleetName, TeamName};
use oast_model::task::{EndStatus, RunOrigin};
use oast_model::time::Timestamp;
use oast_proto::v1;
use serde::Serialize;
use tonic::Status;

use super::runs::service::optional_name;
use super::{convert, status};
use crate::archive::{IndexSelector, RolloutSummary, RunSummary};

/// Minimum number of digits in a commit filter.
const COMMIT_MIN: usize = 7;
/// Maximum length of a filter string.
const TEXT_MAX: usize = 255;

const RUN_PHASES: [RunPhase; 10] = [
    RunPhase::Source,
    RunPhase::Baking,
    RunPhase::Testing,
    RunPhase::Publishing,
    RunPhase::RollingOut,
    RunPhase::Ended(EndStatus::Succeeded),
    RunPhase::Ended(EndStatus::Failed),
    RunPhase::Ended(EndStatus::Errored),
    RunPhase::Ended(EndStatus::Cancelled),
    RunPhase::Ended(EndStatus::Skipped),
];

const ROLLOUT_PHASES: [RolloutPhase; 8] = [
    RolloutPhase::Planned,
    RolloutPhase::Canary,
    RolloutPhase::Rolling,
    RolloutPhase::Paused,
    RolloutPhase::RollingBack,
    RolloutPhase::Succeeded,
    RolloutPhase::RolledBack,
    RolloutPhase::Failed,
];

const ENDED_ROLLOUT_PHASES: [RolloutPhase; 3] = [
    RolloutPhase::Succeeded,
    RolloutPhase::RolledBack,
    RolloutPhase::Failed,
];

/// Selects runs.
#[derive(Clone, Debug, Serialize)]
pub(super) struct RunFilter {
    pub(super) team: Option<TeamName>,
    pub(super) open: bool,
    pipeline: String,
    repository: String,
    branch: String,
    commit: String,
    phases: BTreeSet<String>,
    pub(super) since: Option<Timestamp>,
    pub(super) until: Option<Timestamp>,
}

impl RunFilter {
    pub(super) fn read(request: &v1::ListRunsRequest) -> Result<RunFilter, Status> {
        let hex = request.commit.bytes().all(|b| b.is_ascii_hexdigit());
        let short = !request.commit.is_empty() && request.commit.len() < COMMIT_MIN;
        if !hex || short {
            let message = format!("a commit ID must have at least {COMMIT_MIN} hex digits");
            return Err(status::invalid_field("commit", message));
        }
        let known_phases = RUN_PHASES.map(convert::run_phase);
        Ok(RunFilter {
            team: optional_name("team", &request.team)?,
            open: request.open,
            pipeline: validate_filter_text("pipeline", &request.pipeline)?,
            repository: validate_filter_text("repository", &request.repository)?,
            branch: validate_filter_text("branch", &request.branch)?,
            commit: validate_filter_text("commit", &request.commit.to_ascii_lowercase())?,
            phases: validate_phases(&request.phases, &known_phases)?,
            since: optional_timestamp(request.since_ms),
            until: optional_timestamp(request.until_ms),
        })
    }

    /// Whether the filter can match a finished run.
    pub(super) fn may_have_ended(&self) -> bool {
        let is_ended = |phase: &RunPhase| matches!(phase, RunPhase::Ended(_));
        let is_match = |phase: &RunPhase| self.phases.contains(convert::run_phase(*phase));
        !self.open
            && (self.phases.is_empty() || RUN_PHASES.iter().filter(|p| is_ended(p)).any(is_match))
    }

    /// The most selective index for this filter.
    pub(super) fn index_selector(&self) -> IndexSelector {
        let rare = RUN_PHASES.iter().find(|phase| {
            let one = self.phases.len() == 1 && self.phases.contains(convert::run_phase(**phase));
            one && **phase != RunPhase::Ended(EndStatus::Succeeded)
        });
        if !self.commit.is_empty() {
            IndexSelector::Commit(self.commit.clone())
        } else if let Some(RunPhase::Ended(ending)) = rare {
            IndexSelector::Phase(format!("{ending:?}"))
        } else if !self.branch.is_empty() {
            IndexSelector::Branch(self.branch.clone())
        } else if !self.pipeline.is_empty() {
            IndexSelector::Pipeline(self.pipeline.clone())
        } else if !self.repository.is_empty() {
            IndexSelector::Repository(self.repository.clone())
        } else if let Some(team) = &self.team {
            IndexSelector::Team(team.to_string())
        } else {
            IndexSelector::All
        }
    }

    pub(super) fn wants_run(&self, run: &Run) -> bool {
        let branch = match &run.origin {
            RunOrigin::Git { branch, .. } => branch.as_str(),
            RunOrigin::Upload { .. } => "",
        };
        let pipeline = run.pipeline.as_ref();
        self.wants(&FilterFacts {
            team: &run.team,
            pipeline: pipeline.map_or("", |pipeline| pipeline.name.as_ref()),
            repository: run.repository.as_ref().map_or("", |name| name.as_str()),
            branch,
            commit: run.origin.commit().unwrap_or_default(),
            phase: run.phase(),
            began: run.started_at,
        })
    }

    pub(super) fn wants_summary(&self, run: &RunSummary) -> bool {
        self.wants(&FilterFacts {
            team: &run.team,
            pipeline: &run.pipeline,
            repository: &run.repository,
            branch: &run.branch,
            commit: &run.commit,
            phase: run.phase(),
            began: run.began,
        })
    }

    fn wants(&self, run: &FilterFacts<'_>) -> bool {
        let same = |filter_text: &str, is: &str| filter_text.is_empty() || filter_text == is;
        self.team.as_ref().is_none_or(|team| team == run.team)
            && same(&self.pipeline, run.pipeline)
            && same(&self.repository, run.repository)
            && same(&self.branch, run.branch)
            && run.commit.starts_with(&self.commit)
            && (self.phases.is_empty() || self.phases.contains(convert::run_phase(run.phase)))
            && self.since.is_none_or(|since| run.began >= since)
            && self.until.is_none_or(|until| run.began < until)
    }
}

struct FilterFacts<'a> {
    team: &'a TeamName,
    pipeline: &'a str,
    repository: &'a str,
    branch: &'a str,
    commit: &'a str,
    phase: RunPhase,
    began: Timestamp,
}

/// Selects rollouts.
#[derive(Clone, Debug, Serialize)]
pub(super) struct RolloutFilter {
    pub(super) team: Option<TeamName>,
    fleet: Option<FleetName>,
    phases: BTreeSet<String>,
    pub(super) since: Option<Timestamp>,
    pub(super) until: Option<Timestamp>,
}

impl RolloutFilter {
    pub(super) fn read(request: &v1::ListRolloutsRequest) -> Result<RolloutFilter, Status> {
        let known_phases = ROLLOUT_PHASES.map(convert::rollout_phase);
        Ok(RolloutFilter {
            team: optional_name("team", &request.team)?,
            fleet: optional_name("fleet", &request.fleet)?,
            phases: validate_phases(&request.phases, &known_phases)?,
            since: optional_timestamp(request.since_ms),
            until: optional_timestamp(request.until_ms),
        })
    }

    /// Whether the filter can match a finished rollout.
    pub(super) fn may_have_ended(&self) -> bool {
        let is_match = |phase: &RolloutPhase| self.phases.contains(convert::rollout_phase(*phase));
        self.phases.is_empty() || ENDED_ROLLOUT_PHASES.iter().any(is_match)
    }

    pub(super) fn index_selector(&self) -> IndexSelector {
        let rare = ENDED_ROLLOUT_PHASES.iter().find(|phase| {
            let one =
                self.phases.len() == 1 && self.phases.contains(convert::rollout_phase(**phase));
            one && **phase != RolloutPhase::Succeeded
        });
        if let Some(fleet) = &self.fleet {
            IndexSelector::Fleet(fleet.to_string())
        } else if let Some(phase) = rare {
            IndexSelector::Phase(format!("{phase:?}"))
        } else if let Some(team) = &self.team {
            IndexSelector::Team(team.to_string())
        } else {
            IndexSelector::All
        }
    }

    pub(super) fn wants_rollout(&self, rollout: &Rollout) -> bool {
        self.wants(
            &rollout.team,
            &rollout.fleet,
            rollout.phase,
            rollout.began_at,
        )
    }

    pub(super) fn wants_summary(&self, rollout: &RolloutSummary) -> bool {
        self.wants(&rollout.team, &rollout.fleet, rollout.phase, rollout.began)
    }

    fn wants(
        &self,
        team: &TeamName,
        fleet: &FleetName,
        phase: RolloutPhase,
        began: Timestamp,
    ) -> bool {
        self.team.as_ref().is_none_or(|wanted| wanted == team)
            && self.fleet.as_ref().is_none_or(|wanted| wanted == fleet)
            && (self.phases.is_empty() || self.phases.contains(convert::rollout_phase(phase)))
            && self.since.is_none_or(|since| began >= since)
            && self.until.is_none_or(|until| began < until)
    }
}

fn optional_timestamp(ms: u64) -> Option<Timestamp> {
    (ms > 0).then(|| Timestamp::from_millis(ms))
}

/// Validates a filter string.
pub(super) fn validate_filter_text(field: &str, text: &str) -> Result<String, Status> {
    if text.len() > TEXT_MAX {
        let message = format!("a filter can be at most {TEXT_MAX} bytes long");
        return Err(status::invalid_field(field, message));
    }
    Ok(text.to_owned())
}

fn validate_phases(
    phase_names: &[String],
    known_phases: &[&str],
) -> Result<BTreeSet<String>, Status> {
    if let Some(wrong) = phase_names
        .iter()
        .find(|phase| !known_phases.contains(&phase.as_str()))
    {
        let message = format!("`{wrong}` is not one of {}", known_phases.join(", "));
        return Err(status::invalid_field("phases", message));
    }
    Ok(phase_names.iter().cloned().collect())
}
