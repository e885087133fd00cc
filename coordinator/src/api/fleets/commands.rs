//! The methods of `Fleets` for hooks, jobs and manual commands.

use oast_ledger::state::{
    Command, CommandExecution, CommandReply, CommandStart, ExecutionCause, FleetRecord, Ledger,
};
use oast_model::ids::{ExecutionId, RolloutId};
use oast_model::names::FleetName;
use oast_model::principal::AccessVerb;
use oast_model::task::{CommandEnd, CommandStage, InstanceCommand, Task};
use oast_model::time::Timestamp;
use oast_model::units::TimeSpan;
use oast_proto::v1;
use tonic::{Code, Status};

use super::service::find_fleet;
use crate::api::auth::ApiCaller;
use crate::api::runs::logs::LogSource;
use crate::api::runs::service::{
    parse_required_field, request_id, request_id_reused, validate_reason,
};
use crate::api::{FleetsApi, ResponseStream, convert, status};

impl FleetsApi {
    /// Starts a user's command on a fleet's good release.
    pub(super) async fn start_command(
        &self,
        caller: &ApiCaller,
        request: v1::RunCommandRequest,
    ) -> Result<v1::CommandExecution, Status> {
        let id = request_id(&request.request_id)?;
        let name: FleetName = parse_required_field("fleet", &request.fleet)?;
        let view = self.farm.read().await?;
        let fleet = find_fleet(&view, &name, caller)?;
        let name = fleet.spec.name.clone();
        let command = match (request.command.is_empty(), request.argv.as_slice()) {
            (false, []) => InstanceCommand::Named(request.command),
            (true, [word]) if has_command(&view, fleet, word) => {
                InstanceCommand::Named(word.clone())
            }
            (true, [_, ..]) => InstanceCommand::Argv(request.argv),
            _ => {
                return Err(status::invalid_field(
                    "command",
                    "specify either a command name or `argv`",
                ));
            }
        };
        let missing = fleet.good.as_ref().zip(command.name());
        let missing = missing.and_then(|(good, command)| view.command_of(good, command).err());
        let start = CommandStart::Manual {
            command,
            timeout: (request.timeout_ms > 0).then(|| TimeSpan::from_millis(request.timeout_ms)),
            reason: validate_reason(request.reason)?,
        };
        let fleet = name.clone();
        let write_result = self.write(caller, id, Command::StartCommand { fleet, start });
        // The ledger decides first, so that a missing role is reported as such.
        let write_result = write_result.await.map_err(|refusal| match missing {
            Some(problem) if refusal.message() == problem => {
                status::with_reason(Code::NotFound, "NOT_FOUND", problem)
            }
            _ => refusal,
        });
        let CommandReply::Task(task) = write_result?.answer else {
            return Err(request_id_reused());
        };
        self.read_execution(caller, &name, ExecutionId(task.seq))
            .await
    }

    /// Stops a command by deleting its instance.
    pub(super) async fn stop_command(
        &self,
        caller: &ApiCaller,
        request: v1::CancelCommandRequest,
    ) -> Result<v1::CommandExecution, Status> {
        let id = request_id(&request.request_id)?;
        let name: FleetName = parse_required_field("fleet", &request.fleet)?;
        let view = self.farm.read().await?;
        let name = find_fleet(&view, &name, caller)?.spec.name.clone();
        let execution = parse_required_field("execution", &request.execution)?;
        let command = Command::CancelCommand {
            fleet: name.clone(),
            execution,
            reason: validate_reason(request.reason)?,
        };
        self.write(caller, id, command).await?;
        self.read_execution(caller, &name, execution).await
    }

    async fn read_execution(
        &self,
        caller: &ApiCaller,
        fleet: &FleetName,
        id: ExecutionId,
    ) -> Result<v1::CommandExecution, Status> {
        let view = self.farm.read().await?;
        let fleet = find_fleet(&view, fleet, caller)?;
        let execution_record = fleet.commands.get(id);
        let execution_record =
            execution_record.ok_or_else(|| status::not_found("execution", id))?;
        Ok(execution_to_proto(&view, fleet, execution_record))
    }

    /// A fleet's jobs, and the executions that it remembers.
    pub(super) async fn commands_of(
        &self,
        caller: &ApiCaller,
        request: &v1::ListCommandsRequest,
    ) -> Result<v1::ListCommandsResponse, Status> {
        let name: FleetName = parse_required_field("fleet", &request.fleet)?;
        let view = self.read_ledger(caller).await?;
        let fleet = find_fleet(&view, &name, caller)?;
        let executions = fleet.commands.executions.iter().rev();
        Ok(v1::ListCommandsResponse {
            executions: executions
                .map(|one| execution_to_proto(&view, fleet, one))
                .collect(),
            jobs: jobs_to_proto(fleet, self.farm.clock().wall()),
        })
    }

    /// Streams the log of an execution, or of a rollout's hooks.
    pub(super) async fn tail_command(
        &self,
        caller: &ApiCaller,
        request: v1::TailCommandLogRequest,
    ) -> Result<ResponseStream<v1::LogLines>, Status> {
        let source = match request.of.parse::<RolloutId>() {
            Ok(id) => {
                self.rollout_record(id, caller).await?;
                LogSource::Hooks(id)
            }
            Err(_) => {
                self.execution_log(caller, parse_required_field("of", &request.of)?)
                    .await?
            }
        };
        self.logs
            .tail(caller, source, &request.after, request.follow)
    }

    async fn execution_log(
        &self,
        caller: &ApiCaller,
        id: ExecutionId,
    ) -> Result<LogSource, Status> {
        let view = self.farm.read().await?;
        let mut fleets = view.fleets().iter().map(|(_, fleet)| fleet);
        let fleet_execution = fleets.find_map(|fleet| Some((fleet, fleet.commands.get(id)?)));
        let fleet_execution =
            fleet_execution.filter(|(fleet, _)| caller.finds("execution", id, &fleet.spec.team));
        let (fleet, execution) =
            fleet_execution.ok_or_else(|| status::not_found("execution", id))?;
        if execution.command.name().is_none() {
            // An administrator's own program may print anything that the release can reach.
            caller.may(AccessVerb::Manage, Some(&fleet.spec.team))?;
        }
        Ok(LogSource::Execution(fleet.spec.name.clone(), id))
    }
}

fn has_command(view: &Ledger, fleet: &FleetRecord, name: &str) -> bool {
    let good = fleet.good.as_ref();
    good.is_some_and(|good| view.command_of(good, name).is_ok())
}

fn jobs_to_proto(fleet: &FleetRecord, now: Timestamp) -> Vec<v1::ScheduledJob> {
    let jobs = fleet.commands.jobs.iter().map(|(command, state)| {
        let next = state.next_due();
        let is_due = next.is_some_and(|next| next <= now);
        let crons = state.crons.iter();
        v1::ScheduledJob {
            command: command.clone(),
            schedules: crons.map(|(cron, zone)| format!("{cron} {zone}")).collect(),
            next_at_ms: next.map_or(0, Timestamp::as_millis),
            waiting: (fleet.job_obstacle(command))
                .filter(|_| is_due)
                .unwrap_or_default(),
        }
    });
    jobs.collect()
}

fn execution_to_proto(
    view: &Ledger,
    fleet: &FleetRecord,
    one: &CommandExecution,
) -> v1::CommandExecution {
    let (rollout, requested_by) = match &one.cause {
        ExecutionCause::Hook { rollout, .. } => (rollout.to_string(), String::new()),
        ExecutionCause::Job => Default::default(),
        ExecutionCause::Manual(user) => (String::new(), user.clone()),
    };
    let task = one.task().and_then(|id| view.tasks().get(&id));
    v1::CommandExecution {
        id: one.id.to_string(),
        fleet: fleet.spec.name.to_string(),
        command: one.command.to_string(),
        cause: one.cause.as_str().to_owned(),
        rollout,
        requested_by,
        release: one.release.to_string(),
        state: one.state().to_owned(),
        ended: one.ended.is_some(),
        reason: one.end().map(convert::command_failure).unwrap_or_default(),
        exit_code: one.end().and_then(CommandEnd::exit_code),
        created_at_ms: one.created_at.as_millis(),
        ended_at_ms: one.ended.as_ref().map_or(0, |(at, _)| at.as_millis()),
        has_instance: one.stage.is_some(),
        note: task
            .map(|task| execution_delay_note(one, task))
            .unwrap_or_default(),
    }
}

/// What delays an execution's open task.
fn execution_delay_note(execution: &CommandExecution, task: &Task) -> String {
    let errored = task.attempts.iter().rev().find(|attempt| attempt.errored);
    let error = errored.and_then(|attempt| attempt.ended.as_ref());
    match (execution.stage, error) {
        (Some(CommandStage::Remove), Some((_, why))) => {
            format!("its instance has not been deleted yet: {why}")
        }
        (Some(CommandStage::Remove), None) => "its instance is being deleted".to_owned(),
        (_, Some((_, why))) => format!("an attempt ended with an error: {why}"),
        (_, None) if task.token().is_none() => "waiting for a worker".to_owned(),
        (_, None) => String::new(),
    }
}
