//! Prints a run's log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::io::Write;

use oast_daemon::exit::ProcessExit;
use oast_model::time::Timestamp;
use oast_proto::v1;

use super::follow::{FollowEnd, FollowEvent, StreamFollower};
use super::progress::{sanitized_log_text, task_label};
use super::run;
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{OutputArgs, OutputFormat, print_note};

/// Print the log of a run
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Run ID, commit or URL [default: the newest run]
    #[arg(value_name = "RUN")]
    pub(super) id: Option<String>,
    #[command(flatten)]
    pub(super) options: RunLogOptions,
}

/// The options of a run's log.
#[derive(Debug, clap::Args)]
pub struct RunLogOptions {
    /// Print new lines until the run ends, or until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Only this bake step: a title, part of a title, or number from `oast run show`
    #[arg(long, value_name = "STEP")]
    pub step: Option<String>,
    /// Print only this many lines from the end
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<usize>,
    /// Show a timestamp on each line
    #[arg(long)]
    timestamps: bool,
}

/// Prints the log of the named run, or else of the newest.
pub async fn print_log(
    connect: &ConnectArgs,
    output: OutputArgs,
    argument: Option<&str>,
    args: &RunLogOptions,
) -> anyhow::Result<ProcessExit> {
    if output.format == OutputFormat::Name {
        return Err(CliError::usage("logs cannot be printed with -o name")
            .hint("use -o text or -o jsonl")
            .into());
    }
    let client = connect.client()?;
    let id = run::find_run(&client, connect, argument).await?;
    let run = run::fetch_run(&client, &id).await?;
    let step = args.step.as_deref();
    let step = step
        .map(|step| super::step::resolve_step_number(&run, step))
        .transpose()?;
    let mut printer = LogPrinter {
        args,
        output,
        step: step.and_then(|step| i32::try_from(step).ok()),
        tasks: BTreeMap::new(),
        bakes: BTreeSet::new(),
        any: false,
    };
    printer.record_tasks(&run);
    let mut after = Vec::new();
    if let Some(most) = args.tail {
        let (lines, positions) = match last_lines(&client, &id, &printer, most).await? {
            Some(found) => found,
            None => return Ok(ProcessExit::Interrupted),
        };
        after = positions;
        printer.print(&lines)?;
    }
    if args.tail.is_none() || args.follow {
        let mut follower = StreamFollower::new(&client);
        follower.logs(&id, args.follow, after);
        if args.follow {
            follower.run(&id);
        }
        let follow_end = follower
            .until_end(None, |event, _| {
                match event {
                    FollowEvent::Run(run) => printer.record_tasks(&run),
                    FollowEvent::Lines(lines) => printer.print(&lines.lines)?,
                    FollowEvent::Resumed => print_note("(reconnecting to another member)"),
                    FollowEvent::Rollout(_)
                    | FollowEvent::Fleet(_)
                    | FollowEvent::FleetLines(_)
                    | FollowEvent::Evidence(_)
                    | FollowEvent::Silence => {}
                }
                Ok(())
            })
            .await?;
        if follow_end == FollowEnd::Interrupted {
            return Ok(ProcessExit::Interrupted);
        }
    }
    if !printer.any {
        print_note("No log lines match yet.");
    }
    Ok(ProcessExit::Ok)
}

/// Returns the last lines and the position to continue from, or nothing after Ctrl-C. The farm
/// sends a log from its start, so the client finds the end.
async fn last_lines(
    client: &FarmClient,
    id: &str,
    printer: &LogPrinter<'_>,
    most: usize,
) -> anyhow::Result<Option<(VecDeque<v1::LogLine>, Vec<v1::LogPosition>)>> {
    let mut tail = VecDeque::new();
    let mut positions = BTreeMap::new();
    let mut follower = StreamFollower::new(client);
    follower.logs(id, false, Vec::new());
    let follow_end = follower
        .until_end(None, |event, _| {
            if let FollowEvent::Lines(lines) = event {
                for line in lines
                    .lines
                    .into_iter()
                    .filter(|line| printer.is_selected(line))
                {
                    tail.push_back(line);
                    if tail.len() > most {
                        tail.pop_front();
                    }
                }
                for position in lines.positions {
                    positions.insert((position.task.clone(), position.token), position);
                }
            }
            Ok(())
        })
        .await?;
    let positions = positions.into_values().collect();
    Ok((follow_end == FollowEnd::Itself).then_some((tail, positions)))
}

struct LogPrinter<'a> {
    args: &'a RunLogOptions,
    output: OutputArgs,
    /// Number of the only step that is wanted.
    step: Option<i32>,
    /// Names of tasks by id.
    tasks: BTreeMap<String, String>,
    /// Ids of the tasks whose steps `--step` counts.
    bakes: BTreeSet<String>,
    any: bool,
}

impl LogPrinter<'_> {
    fn is_selected(&self, line: &v1::LogLine) -> bool {
        let Some(step) = self.step else {
            return true;
        };
        line.step == step && self.bakes.contains(&line.task)
    }

    fn record_tasks(&mut self, run: &v1::Run) {
        let bakes = run.tasks.iter().filter(|task| task.kind == "bake");
        self.bakes.extend(bakes.map(|task| task.id.clone()));
        self.tasks.extend(
            run.tasks
                .iter()
                .map(|task| (task.id.clone(), task_label(task))),
        );
    }

    fn print<'l>(
        &mut self,
        lines: impl IntoIterator<Item = &'l v1::LogLine>,
    ) -> anyhow::Result<()> {
        let mut out = anstream::stdout().lock();
        for line in lines {
            if !self.is_selected(line) {
                continue;
            }
            self.any = true;
            if self.output.is_text() {
                writeln!(out, "{}", self.text(line))?;
            } else {
                writeln!(
                    out,
                    "{}",
                    serde_json::to_string(&json::LogLine::from(line))?
                )?;
            }
        }
        Ok(out.flush()?)
    }

    fn text(&self, line: &v1::LogLine) -> String {
        let mut out = String::new();
        if self.args.timestamps {
            let _ = write!(out, "{} ", Timestamp::from_millis(line.at_ms));
        }
        // Prefix the line with its source, unless a single step was selected.
        if self.step.is_none() {
            let task = self.tasks.get(&line.task).map_or("rollout", String::as_str);
            let step = if line.step < 0 {
                String::new()
            } else {
                format!("[{}]", line.step)
            };
            let _ = write!(out, "\u{1b}[2m{task}{step} |\u{1b}[0m ");
        }
        out.push_str(&sanitized_log_text(line));
        out.push_str("\u{1b}[0m");
        out
    }
}
