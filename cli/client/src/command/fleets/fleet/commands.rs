//! `oast fleet run`, `commands` and `cancel`: commands in a temporary instance of a fleet's release.

use std::fmt::Write as _;
use std::io::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::time::Timestamp;
use oast_model::units::TimeSpan;
use oast_proto::v1;

use crate::client::FarmClient;
use crate::command::runs::follow::{FollowEnd, FollowEvent, StreamFollower};
use crate::command::runs::progress::sanitized_log_text;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, OutputFormat, confirm_action, format_elapsed, format_table,
    format_time_ago, print_note, strip_control_sequences,
};

/// Arguments of `oast fleet run`.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "oast fleet run [OPTIONS] <FLEET> <COMMAND>\n       oast fleet run [OPTIONS] <FLEET> -- <PROGRAM>..."
)]
pub struct RunCommandArgs {
    /// Fleet name
    fleet: String,
    /// Name of a command in the pipeline's `app.commands`
    #[arg(required_unless_present = "argv")]
    command: Option<String>,
    /// Program and arguments to run instead of COMMAND (team administrators only)
    #[arg(last = true, value_name = "PROGRAM")]
    argv: Vec<String>,
    /// Stop the command after this long [default: its own timeout, or 10m]
    #[arg(long, value_name = "TIME")]
    time_limit: Option<TimeSpan>,
    /// Reason to record in the audit log
    #[arg(long, default_value = "")]
    reason: String,
    /// Do not wait for completion
    #[arg(long)]
    detach: bool,
}

/// Arguments of `oast fleet commands`.
#[derive(Debug, clap::Args)]
pub struct ListCommandsArgs {
    /// Fleet name
    fleet: String,
    /// Print the log of this execution, such as cmd-42, and follow it until it ends
    #[arg(value_name = "EXECUTION")]
    execution: Option<String>,
}

/// Arguments of `oast fleet cancel`.
#[derive(Debug, clap::Args)]
pub struct CancelCommandArgs {
    /// Fleet name
    fleet: String,
    /// The execution, such as cmd-42
    #[arg(value_name = "EXECUTION")]
    execution: String,
    /// Reason to record
    #[arg(long, default_value = "")]
    reason: String,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
}

/// Starts a command and follows it.
pub async fn run_fleet_command(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &RunCommandArgs,
) -> anyhow::Result<ProcessExit> {
    if args.command.is_some() && !args.argv.is_empty() {
        let hint = "omit the command name, and put the program and its arguments after `--`";
        let error = CliError::usage("commands defined in `app.commands` do not accept arguments");
        return Err(error.hint(hint).into());
    }
    let client = connect.client()?;
    let request = v1::RunCommandRequest {
        request_id: random::request_id(),
        fleet: args.fleet.clone(),
        command: args.command.clone().unwrap_or_default(),
        argv: args.argv.clone(),
        // Zero would select the default.
        timeout_ms: args.time_limit.map_or(0, |limit| limit.as_millis().max(1)),
        reason: args.reason.clone(),
    };
    let started = client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().run_command(request).await }
        })
        .await?;
    let id = started.id.clone();
    if args.detach {
        output.one(&id, &json::CommandExecution::from(started), || {
            format!("{id}\n")
        })?;
        return Ok(ProcessExit::Ok);
    }
    print_note(format!(
        "{id}: {} on {} of fleet {}",
        strip_control_sequences(&started.command),
        started.release,
        started.fleet
    ));
    follow_execution(&client, output, &args.fleet, &id).await
}

/// Lists a fleet's jobs and executions, or follows one execution.
pub async fn list_commands(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &ListCommandsArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    if let Some(id) = &args.execution {
        find_execution(&client, &args.fleet, id).await?;
        return follow_execution(&client, output, &args.fleet, id).await;
    }
    let response = json::ListCommandsResponse::from(fetch_commands(&client, &args.fleet).await?);
    if output.format == OutputFormat::Name {
        for execution in &response.executions {
            output.one(&execution.id, execution, String::new)?;
        }
    } else {
        output.one(&args.fleet, &response, || {
            format_command_overview(&response)
        })?;
    }
    Ok(ProcessExit::Ok)
}

/// Stops an execution after a confirmation.
pub async fn confirm_and_cancel(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &CancelCommandArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let (fleet, id) = (&args.fleet, &args.execution);
    let mut execution = find_execution(&client, fleet, id).await?;
    if !execution.ended {
        let question = format!(
            "Stop {id} ({}) by deleting its instance? Its work may be left incomplete.",
            strip_control_sequences(&execution.command)
        );
        if !confirm_action(&question, args.yes)? {
            return Ok(DECLINED);
        }
        execution = stop_execution(&client, fleet, id, &args.reason).await?;
    }
    let text = format!("{}\n", execution_outcome(&execution));
    output.one(id, &json::CommandExecution::from(execution), || text)?;
    Ok(ProcessExit::Ok)
}

/// Stops an execution. One that has ended stays as it is.
pub async fn stop_execution(
    client: &FarmClient,
    fleet: &str,
    id: &str,
    reason: &str,
) -> Result<v1::CommandExecution, tonic::Status> {
    let request = v1::CancelCommandRequest {
        request_id: random::request_id(),
        fleet: fleet.to_owned(),
        execution: id.to_owned(),
        reason: reason.to_owned(),
    };
    client
        .call(|member| {
            let request = request.clone();
            async move { member.fleets().cancel_command(request).await }
        })
        .await
}

async fn fetch_commands(
    client: &FarmClient,
    fleet: &str,
) -> Result<v1::ListCommandsResponse, tonic::Status> {
    client
        .call(|member| {
            let fleet = fleet.to_owned();
            let request = v1::ListCommandsRequest { fleet };
            async move { member.fleets().list_commands(request).await }
        })
        .await
}

async fn find_execution(
    client: &FarmClient,
    fleet: &str,
    id: &str,
) -> anyhow::Result<v1::CommandExecution> {
    let mut executions = fetch_commands(client, fleet).await?.executions.into_iter();
    executions.find(|one| one.id == id).ok_or_else(|| {
        let message = format!("fleet `{fleet}` has no execution `{id}`");
        CliError::new(ProcessExit::NotFound, message)
            .hint(format!(
                "run `oast fleet commands {fleet}` to list recent executions"
            ))
            .into()
    })
}

/// Prints an execution's log until it ends. Only the command's own lines go to standard output.
async fn follow_execution(
    client: &FarmClient,
    output: OutputArgs,
    fleet: &str,
    id: &str,
) -> anyhow::Result<ProcessExit> {
    let mut follower = StreamFollower::new(client);
    follower.command_log(id);
    let follow_end = follower
        .until_end(None, |event, _| {
            match event {
                FollowEvent::Lines(found) => {
                    for line in &found.lines {
                        match line.stream == "out" && output.is_text() {
                            true => writeln!(anstream::stdout(), "{}", sanitized_log_text(line))?,
                            false => print_note(sanitized_log_text(line)),
                        }
                    }
                }
                FollowEvent::Silence => print_note(format!(
                    "(no output for a minute; check its state with `oast fleet commands {fleet}`)"
                )),
                _ => {}
            }
            Ok(())
        })
        .await?;
    if follow_end != FollowEnd::Itself {
        print_note(format!(
            "\n{id} is still running.\n  To follow it: oast fleet commands {fleet} {id}\n  To stop it:   oast fleet cancel {fleet} {id}"
        ));
        return Ok(ProcessExit::Interrupted);
    }
    let execution = find_execution(client, fleet, id).await?;
    print_note(execution_outcome(&execution));
    let exit = match execution.state.as_str() {
        "succeeded" => ProcessExit::Ok,
        _ => ProcessExit::Failed,
    };
    output.one(id, &json::CommandExecution::from(execution), String::new)?;
    Ok(exit)
}

fn execution_outcome(execution: &v1::CommandExecution) -> String {
    match execution.reason.as_str() {
        "" => format!("{} {}", execution.id, execution.state),
        reason => format!("{} {}", execution.id, strip_control_sequences(reason)),
    }
}

fn format_command_overview(response: &json::ListCommandsResponse) -> String {
    let mut text = String::new();
    for job in &response.jobs {
        let next = match (job.waiting.as_str(), job.next_at_ms) {
            ("", 0) => "has no upcoming runs".to_owned(),
            ("", at) => format!("runs next at {}", Timestamp::from_millis(at)),
            (waiting, _) => format!("is due, but {waiting}"),
        };
        let line = format!("Job {} ({}) {next}", job.command, job.schedules.join(", "));
        let _ = writeln!(text, "{}", strip_control_sequences(&line));
    }
    if response.executions.is_empty() {
        return text + "No commands have run yet.\n";
    }
    let rows = response.executions.iter().map(|one| {
        let cause = [&one.cause, &one.rollout, &one.requested_by];
        let notes = [&one.reason, &one.note];
        let joined = |parts: &[&String], between: &str| {
            let parts = parts.iter().map(|part| part.as_str());
            let parts: Vec<&str> = parts.filter(|part| !part.is_empty()).collect();
            parts.join(between)
        };
        [
            one.id.clone(),
            one.command.clone(),
            one.state.clone(),
            one.release.clone(),
            joined(&cause, " "),
            format_time_ago(one.created_at_ms),
            format_elapsed(one.created_at_ms, one.ended_at_ms),
            joined(&notes, "; "),
        ]
    });
    let heading = [
        "EXECUTION",
        "COMMAND",
        "STATE",
        "RELEASE",
        "CAUSE",
        "STARTED",
        "TOOK",
        "NOTE",
    ];
    text + &format_table(heading, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overview_shows_why_a_job_waits_and_how_executions_ended() {
        let found = v1::ListCommandsResponse {
            jobs: vec![v1::ScheduledJob {
                command: "prune".into(),
                schedules: vec!["0 3 * * * UTC".into()],
                next_at_ms: 1,
                waiting: "cmd-9 has not ended".into(),
            }],
            executions: vec![v1::CommandExecution {
                id: "cmd-7".into(),
                cause: "before".into(),
                rollout: "ro-6".into(),
                reason: "exited with code 3".into(),
                note: "its instance is being deleted".into(),
                ..v1::CommandExecution::default()
            }],
        };
        let text = format_command_overview(&found.into());
        for part in [
            "Job prune (0 3 * * * UTC) is due, but cmd-9 has not ended\n",
            "before ro-6",
            "exited with code 3; its instance is being deleted",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
