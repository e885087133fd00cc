//! `oast watch` and `oast cancel`, for both runs and rollouts.

use std::time::Duration;

use anyhow::bail;
use oast_daemon::exit::ProcessExit;
use oast_model::units::TimeSpan;
use oast_proto::v1;

use super::follow::{FollowEnd, FollowEvent, StreamFollower};
use super::progress::{ProgressPrinter, print_end_of_run};
use super::run;
use crate::browser::id_in_url;
use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::farm::changes;
use crate::command::rollouts::rollout;
use crate::command::subject::{CommandSubject, find_run_of_version};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, print_note, strip_control_sequences};

/// Follow a run or a rollout until it ends
#[derive(Debug, clap::Args)]
pub struct WatchArgs {
    /// A run, commit, version, rollout, or fleet for its newest rollout [default: the newest run]
    #[arg(value_name = "RUN|FLEET", conflicts_with = "all")]
    id: Option<String>,
    /// Follow all changes to runs, rollouts and fleets until Ctrl-C
    #[arg(long)]
    all: bool,
    /// Resume after this position from an earlier watch or list [default: now]
    #[arg(
        long,
        alias = "from",
        value_name = "SEQ",
        requires = "all",
        default_value_t = 0,
        hide_default_value = true
    )]
    after: u64,
    /// Only these kinds: run, rollout, fleet; may be repeated
    #[arg(long = "kind", value_name = "KIND", requires = "all")]
    kinds: Vec<String>,
    /// Only runs of this pipeline and their rollouts
    #[arg(long, value_name = "NAME", requires = "all", default_value = "")]
    pipeline: String,
    /// Only this fleet and its rollouts
    #[arg(long, value_name = "NAME", requires = "all", default_value = "")]
    fleet: String,
    /// Exit with 1 if the run or rollout fails
    #[arg(long)]
    exit_status: bool,
    /// Follow for at most this long, such as 10m
    #[arg(long, value_name = "TIME")]
    timeout: Option<TimeSpan>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Cancel a run, or abort and roll back a rollout
#[derive(Debug, clap::Args)]
pub struct CancelArgs {
    /// A run (r-42) or a rollout (ro-42)
    id: String,
    /// Reason to record
    #[arg(long, default_value = "")]
    reason: String,
    /// Also stop a rollout's running hook, instead of waiting for it
    #[arg(long)]
    force: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast watch`.
pub fn run_watch(args: &WatchArgs) -> anyhow::Result<ProcessExit> {
    block_on(async {
        let client = args.connect.client()?;
        if args.all {
            let filter = v1::WatchFilter {
                team: args.connect.explicit_team().unwrap_or_default(),
                kinds: args.kinds.clone(),
                pipeline: args.pipeline.clone(),
                fleet: args.fleet.clone(),
                ..v1::WatchFilter::default()
            };
            let limit = args.timeout.map(TimeSpan::duration);
            return changes::follow_changes(&client, filter, args.after, args.output, limit).await;
        }
        let (output, timeout) = (args.output, args.timeout.map(TimeSpan::duration));
        let watch = async |run: Option<&str>| {
            let id = run::find_run(&client, &args.connect, run).await?;
            watch_run(&client, &id, output, timeout).await
        };
        let exit = match args.id.as_deref().map(CommandSubject::read) {
            None => watch(None).await?,
            Some(CommandSubject::Run(text)) => watch(Some(&text)).await?,
            Some(CommandSubject::Version(name)) => {
                watch(Some(&find_run_of_version(&client, &name).await?)).await?
            }
            Some(CommandSubject::Rollout(id)) => {
                follow_rollout(&client, &id, output, timeout).await?
            }
            Some(CommandSubject::Fleet(name)) => {
                rollout::watch_rollout(&client, &name, output, timeout).await?
            }
        };
        Ok(if exit == ProcessExit::Failed && !args.exit_status {
            ProcessExit::Ok
        } else {
            exit
        })
    })
}

/// Runs `oast cancel`.
pub fn run_cancel(args: &CancelArgs) -> anyhow::Result<ProcessExit> {
    match WatchId::read(&args.id)? {
        WatchId::Run(id) => block_on(run::cancel_run(
            &args.connect,
            args.output,
            &id,
            &args.reason,
        )),
        WatchId::Rollout(id) => block_on(rollout::abort_rollout(
            &args.connect,
            args.output,
            &id,
            &args.reason,
            args.yes,
            args.force,
        )),
    }
}

/// What an id names.
#[derive(Debug, PartialEq, Eq)]
pub enum WatchId {
    /// r-42
    Run(String),
    /// ro-42
    Rollout(String),
}

impl WatchId {
    /// Parses an id by its prefix. A bare number is a run.
    pub fn read(text: &str) -> anyhow::Result<WatchId> {
        let id = id_in_url(text, "rollouts");
        if id.parse::<oast_model::ids::RolloutId>().is_ok() {
            return Ok(WatchId::Rollout(id.to_owned()));
        }
        run_id(text).map(WatchId::Run).map_err(|_| {
            CliError::usage(format!(
                "`{text}` is neither a run (r-42) nor a rollout (ro-42)"
            ))
            .hint("find the ID with `oast run list` or `oast rollout list`")
            .into()
        })
    }
}

/// Parses a run ID or the URL of its page; `42` means `r-42`.
pub fn run_id(text: &str) -> anyhow::Result<String> {
    let text = id_in_url(text, "runs");
    let id = if text.starts_with(|c: char| c.is_ascii_digit()) {
        format!("r-{text}")
    } else {
        text.to_owned()
    };
    match id.parse::<oast_model::ids::RunId>() {
        Ok(id) => Ok(id.to_string()),
        Err(_) => Err(CliError::usage(format!(
            "`{text}` is not a valid run ID (expected an ID such as r-42)"
        ))
        .hint("run `oast run list` to see the runs")
        .into()),
    }
}

/// Like [`follow_run`], for an existing run. For a finished run it prints the outcome, not the log.
pub async fn watch_run(
    client: &FarmClient,
    id: &str,
    output: OutputArgs,
    timeout: Option<Duration>,
) -> anyhow::Result<ProcessExit> {
    let open = !run::fetch_run(client, id).await?.ended;
    follow_run(client, id, output, timeout, open).await
}

/// Prints a run's progress and its outcome.
pub async fn follow_run(
    client: &FarmClient,
    id: &str,
    output: OutputArgs,
    timeout: Option<Duration>,
    logs: bool,
) -> anyhow::Result<ProcessExit> {
    let mut follower = StreamFollower::new(client);
    follower.run(id);
    if logs && output.is_text() {
        follower.logs(id, true, Vec::new());
    }
    let mut story = if output.is_text() {
        ProgressPrinter::new()
    } else {
        ProgressPrinter::without_logs()
    };
    let mut last: Option<v1::Run> = None;
    let each = output.format == crate::output::OutputFormat::Jsonl;
    let follow_end = follower
        .until_end(timeout, |event, follower| {
            match event {
                FollowEvent::Run(run) => {
                    // Follow the run's rollouts, which are in progress before the run itself ends.
                    for rollout in run.rollouts.iter().filter(|_| !run.ended) {
                        follower.rollout(rollout);
                    }
                    // A rollout that ended before it could be followed.
                    if !each && run.ended && run.phase != "succeeded" {
                        follower.evidence(run.rollouts.clone());
                    }
                    if each {
                        output.one(&run.id, &json::Run::from(run.clone()), String::new)?;
                    } else {
                        story.run(&run);
                    }
                    last = Some(run);
                }
                FollowEvent::Rollout(rollout) if !each => {
                    story.rollout(&rollout);
                    if story.expects_evidence(&rollout) {
                        follower.evidence(vec![rollout.id]);
                    }
                }
                FollowEvent::Evidence(found) => story.evidence(found),
                FollowEvent::Lines(lines) => story.lines(&lines.lines),
                FollowEvent::Resumed => story.resumed(),
                FollowEvent::Silence => {
                    let phase = last.as_ref().map_or("", |run| run.phase.as_str());
                    print_note(format!("  (still {phase})"));
                }
                FollowEvent::Rollout(_) | FollowEvent::Fleet(_) | FollowEvent::FleetLines(_) => {}
            }
            Ok(())
        })
        .await?;
    if let Some(exit) = report_detached(follow_end, "run", id) {
        return Ok(exit);
    }
    let Some(run) = last.filter(|run| run.ended) else {
        bail!("the farm closed the event stream for run {id} before the run ended");
    };
    let exit = run::exit_of(&run);
    let next_steps = run::next_steps(&run).filter(|_| output.is_text());
    if !each {
        // This waits until now, because log lines can arrive after the run has ended.
        print_end_of_run(&run, !output.is_text());
        let text = run::format_run_summary(&run);
        output.one(id, &json::Run::from(run), || text)?;
    }
    if let Some(command) = next_steps {
        print_note(format!("\nNext: {}", strip_control_sequences(&command)));
    }
    Ok(exit)
}

/// Prints a rollout's progress and its outcome.
pub async fn follow_rollout(
    client: &FarmClient,
    id: &str,
    output: OutputArgs,
    timeout: Option<Duration>,
) -> anyhow::Result<ProcessExit> {
    let each = output.format == crate::output::OutputFormat::Jsonl;
    let (exit, final_rollout) = await_rollout(client, id, each.then_some(output), timeout).await?;
    if let Some(rollout) = final_rollout.filter(|_| !each) {
        let text = rollout::format_rollout_details(&rollout);
        output.one(id, &json::Rollout::from(rollout), || text)?;
    }
    Ok(exit)
}

/// Waits for a rollout, and returns it unless the wait ended first. Its progress goes to standard
/// error, or each of its states to `states`.
pub async fn await_rollout(
    client: &FarmClient,
    id: &str,
    states: Option<OutputArgs>,
    timeout: Option<Duration>,
) -> anyhow::Result<(ProcessExit, Option<v1::Rollout>)> {
    let mut follower = StreamFollower::new(client);
    follower.rollout(id);
    let mut story = ProgressPrinter::new();
    let mut last: Option<v1::Rollout> = None;
    let follow_end = follower
        .until_end(timeout, |event, follower| {
            match event {
                FollowEvent::Rollout(rollout) => {
                    let has_log = !rollout.hooks.is_empty() && !rollout.ended;
                    if last.is_none() && has_log && states.is_none() {
                        follower.command_log(id);
                    }
                    if let Some(output) = states {
                        output.one(
                            &rollout.id,
                            &json::Rollout::from(rollout.clone()),
                            String::new,
                        )?;
                    } else {
                        story.rollout(&rollout);
                        if story.expects_evidence(&rollout) {
                            follower.evidence(vec![rollout.id.clone()]);
                        }
                    }
                    last = Some(rollout);
                }
                FollowEvent::Evidence(found) => story.evidence(found),
                FollowEvent::Resumed => story.resumed(),
                FollowEvent::Silence => print_note("  (still in progress)"),
                FollowEvent::Lines(lines) => story.lines(&lines.lines),
                FollowEvent::Run(_) | FollowEvent::Fleet(_) | FollowEvent::FleetLines(_) => {}
            }
            Ok(())
        })
        .await?;
    if let Some(exit) = report_detached(follow_end, "rollout", id) {
        return Ok((exit, None));
    }
    let Some(rollout) = last.filter(|rollout| rollout.ended) else {
        bail!("the farm closed the event stream for rollout {id} before the rollout ended");
    };
    Ok((rollout::exit_of(&rollout), Some(rollout)))
}

/// If following stopped early, prints how to resume it and returns the exit code.
fn report_detached(follow_end: FollowEnd, noun: &str, id: &str) -> Option<ProcessExit> {
    let exit = match follow_end {
        FollowEnd::Itself => return None,
        FollowEnd::Interrupted => ProcessExit::Interrupted,
        FollowEnd::TimedOut => ProcessExit::TimedOut,
    };
    print_note(format!(
        "\nThe {noun} {id} is still in progress.\n  To follow it: oast watch {id}\n  To stop it:   oast cancel {id}"
    ));
    Some(exit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_and_rollout_ids_are_distinguished_by_their_prefix() {
        assert_eq!(
            WatchId::read("ro-4").expect("a rollout"),
            WatchId::Rollout("ro-4".into())
        );
        assert_eq!(
            WatchId::read("r-4").expect("a run"),
            WatchId::Run("r-4".into())
        );
        assert_eq!(
            WatchId::read("4").expect("a run"),
            WatchId::Run("r-4".into())
        );
        assert!(WatchId::read("web").is_err());
    }
}
