//! Jobs: executions that a fleet's schedules start on its good release.
//!
//! A job is due once a time of its schedule lies after [`JobState::since`]. Starting it moves that
//! mark to the present, so one execution stands in for any number of missed ones.

use oast_model::names::FleetName;
use oast_model::pipeline::{APP_COMMAND_TIMEOUT, cron};
use oast_model::reason::ReasonCode;
use oast_model::task::{CommandEnd, InstanceCommand};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::execution::{self, CommandExecution, ExecutionCause, TEMPORARY_INSTANCES_MAX};
use crate::state::rollouts::rollout_control::revocation_reason;
use crate::state::{ApplyContext, CommandRejection, FleetRecord, Ledger};

/// The schedule of one command. Several entries of `jobs` can name it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobState {
    /// Each cron expression with its time zone.
    pub crons: Vec<(String, String)>,
    /// When it was last started, or when its schedule was declared.
    pub since: Timestamp,
}

impl JobState {
    /// The time from which the job is due.
    pub fn next_due(&self) -> Option<Timestamp> {
        let times = self.crons.iter().filter_map(|(text, zone)| {
            let schedule: cron::CronSchedule = text.parse().ok()?;
            schedule.next_after(self.since, &cron::find_time_zone(zone)?)
        });
        times.min()
    }
}

impl FleetRecord {
    /// Follows a new declaration. A new or changed schedule has missed nothing.
    pub(crate) fn adopt_jobs(&mut self, now: Timestamp) {
        let earlier = std::mem::take(&mut self.commands.jobs);
        for job in &self.spec.jobs {
            let state = self.commands.jobs.entry(job.command.clone());
            let state = state.or_insert_with(|| JobState {
                crons: Vec::new(),
                since: now,
            });
            state.crons.push((job.cron.clone(), job.timezone.clone()));
        }
        for (command, before) in earlier {
            if let Some(state) = self.commands.jobs.get_mut(&command)
                && state.crons == before.crons
            {
                state.since = before.since;
            }
        }
    }

    /// The last execution that tells whether a job works, with its end. A manual one counts only if
    /// it succeeded, so that a user can show that a fix works.
    pub fn job_result(&self, command: &str) -> Option<(&CommandExecution, &CommandEnd)> {
        let all = self.commands.executions.iter().rev();
        let mut own = all.filter(|one| one.command.name() == Some(command));
        own.find_map(|one| match one.end()? {
            CommandEnd::Cancelled { .. } => None,
            end @ CommandEnd::Succeeded => Some((one, end)),
            end => (one.cause == ExecutionCause::Job).then_some((one, end)),
        })
    }

    /// Why a job that is due has to wait.
    pub fn job_obstacle(&self, command: &str) -> Option<String> {
        if self.deleting {
            return Some("the fleet is being deleted".to_owned());
        }
        if let Some(obstacle) = self.restore_obstacle() {
            return Some(obstacle.to_string());
        }
        if let Some(obstacle) = self.commands.lost_obstacle() {
            return Some(obstacle);
        }
        if self.good.is_none() {
            return Some("the fleet has no stable release yet".to_owned());
        }
        if let Some(other) = self.commands.overlapping(command) {
            return Some(format!("{} has not ended", other.id));
        }
        (self.commands.open().count() >= TEMPORARY_INSTANCES_MAX)
            .then(|| format!("the fleet has {TEMPORARY_INSTANCES_MAX} temporary instances"))
    }
}

/// Starts a job. One that cannot run on the good release is recorded as not started.
pub(super) fn start_job(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &FleetName,
    command: &str,
    since: Timestamp,
    now: Timestamp,
) -> Result<(), CommandRejection> {
    let fleet = ledger.fleets.get(name).expect("the caller found the fleet");
    let state = fleet.commands.jobs.get(command);
    let is_due = state.is_some_and(|state| state.since == since && since < now);
    let obstacle = match is_due {
        true => fleet.job_obstacle(command),
        false => Some("it is not due".to_owned()),
    };
    if let Some(obstacle) = obstacle {
        return Err(CommandRejection::WrongState(format!(
            "job `{command}` of fleet `{name}` cannot start: {obstacle}"
        )));
    }
    let release = fleet
        .good_release()
        .expect("a missing release is reported as an obstacle");
    let command_spec = ledger.command_of(&release.version, command);
    let timeout = command_spec
        .as_ref()
        .map_or(APP_COMMAND_TIMEOUT, |one| one.timeout);
    let problem = command_spec
        .err()
        .map(ReasonCode::rejected)
        .or_else(|| revocation_reason(ledger, &release.version));
    let named_command = InstanceCommand::Named(command.to_owned());
    let requested =
        execution::new_execution(cx, named_command, ExecutionCause::Job, release, timeout);
    let fleet = ledger.fleets.get_mut(name).expect("found above");
    let state = fleet.commands.jobs.get_mut(command).expect("found above");
    state.since = now;
    execution::begin_execution(ledger, cx, name, requested, problem);
    Ok(())
}
