//! `oast run`: runs a pipeline on local files or a repository branch, and lists runs.
//!
//! A local run is validated before any upload: first the pipeline, then the Git tree. The upload
//! contains the current content of tracked files, plus new files that are not ignored.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use oast_daemon::config::process_env;
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::excerpt;
use oast_model::pipeline::{self, PIPELINE_PATH, Pipeline};
use oast_model::priority::Priority;
use oast_model::reason::released::manual_run_cause;
use oast_model::trace::TraceSpan;
use oast_model::units::TimeSpan;
use oast_proto::v1;

use super::watch::{follow_run, run_id, watch_run};
use super::{logs, progress, retry};
use crate::browser::show_page;
use crate::checkout::repository_path;
use crate::client::FarmClient;
use crate::command::block_on;
use crate::command::fleets::evidence::{self, WithEvidence};
use crate::command::resource::{self, KindArgument};
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    OutputArgs, format_count, format_duration_ms, format_elapsed, format_facts, format_phase,
    format_table, format_time_ago, format_took, inline_text, now_ms, or_dash, output_lines,
    print_note, short_commit, state_or_phase, strip_control_sequences,
};
pub use listing::{list_runs, run_note};
pub use lookup::{find_run, is_commit_id, resolve_revision};

mod inputs;
mod listing;
mod lookup;
mod reference;
mod tree;
mod upload;

/// Runs per page.
pub const PAGE: u32 = 50;

/// Run a pipeline on local files or a repository, or inspect runs
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_value_name = "COMMAND"
)]
pub struct Args {
    #[command(subcommand)]
    command: Option<RunCommand>,
    #[command(flatten)]
    start: SubmitArgs,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct SubmitArgs {
    /// Source directory
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Pipeline file in the directory or repository [default: oast.yaml, or the repository's
    /// setting]
    #[arg(short, long, value_name = "FILE", value_parser = repository_path)]
    file: Option<String>,
    /// Set an input; may be repeated
    #[arg(long = "var", alias = "input", value_name = "NAME=VALUE", value_parser = parse_variable)]
    vars: Vec<(String, String)>,
    /// Run the latest known commit of a registered repository instead of local files
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    repository: Option<String>,
    #[command(flatten)]
    reference: reference::RefArgs,
    /// Priority: interactive, normal or batch [default: the pipeline's priority]
    #[arg(long, value_name = "PRIORITY")]
    priority: Option<Priority>,
    /// Run every step without the cache; other runs do not reuse the results
    #[arg(long)]
    no_cache: bool,
    /// Print the run's ID and do not wait for it
    #[arg(long)]
    detach: bool,
    /// Stop following after this long, such as 10m; the run continues
    #[arg(long, value_name = "TIME")]
    timeout: Option<TimeSpan>,
}

#[derive(Debug, clap::Subcommand)]
enum RunCommand {
    /// List runs, newest first
    List(Box<RunListArgs>),
    /// Show a run: its tasks, steps and attempts
    Show {
        /// Run ID, commit or URL [default: the newest run]
        #[arg(value_name = "RUN")]
        id: Option<String>,
        /// Open the page in a browser
        #[arg(long)]
        web: bool,
    },
    /// Print the log of a run
    #[command(hide = true)]
    Logs(logs::Args),
    /// Follow a run until it ends
    #[command(hide = true)]
    Watch {
        /// Run ID, commit or URL [default: the newest run]
        #[arg(value_name = "RUN")]
        id: Option<String>,
        /// Exit with 1 if the run fails
        #[arg(long)]
        exit_status: bool,
        /// Follow for at most this long, such as 10m
        #[arg(long, value_name = "TIME")]
        timeout: Option<TimeSpan>,
    },
    /// Retry a finished run, reusing its completed steps
    #[command(hide = true)]
    Retry(retry::Args),
    /// Cancel a run
    #[command(hide = true)]
    Cancel {
        /// Run ID, such as r-42
        #[arg(value_name = "RUN")]
        id: String,
        /// Reason to record
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// Allow a pull request from a fork to run; each commit needs permission
    Permit {
        /// Run ID, such as r-42
        #[arg(value_name = "RUN")]
        id: String,
    },
}

/// Filters of `oast run list`.
#[derive(Debug, clap::Args)]
pub struct RunListArgs {
    /// Only active runs
    #[arg(long)]
    open: bool,
    /// Only runs of this pipeline
    #[arg(long, value_name = "NAME", default_value = "")]
    pipeline: String,
    /// Only runs of this repository
    #[arg(long, value_name = "NAME", default_value = "")]
    repository: String,
    /// Only runs of this branch, or of tag:NAME or pull:NUMBER
    #[arg(long, value_name = "NAME", default_value = "")]
    branch: String,
    /// Only runs of this commit (at least 7 hex digits)
    #[arg(long, value_name = "ID", default_value = "")]
    commit: String,
    /// Only runs in this phase, such as failed; may be repeated
    #[arg(long = "phase", alias = "status", value_name = "PHASE")]
    phases: Vec<String>,
    /// Only runs started since this time, such as 2h (ago) or 2026-11-23T06:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time_ms)]
    since: Option<u64>,
    /// Only runs started before this time, such as 2h (ago) or 2026-11-23T06:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time_ms)]
    until: Option<u64>,
    /// Maximum number of runs
    #[arg(long, value_name = "N", default_value_t = PAGE)]
    limit: u32,
    /// Open the page in a browser
    #[arg(long, conflicts_with_all = ["open", "pipeline", "repository", "branch", "commit", "phases", "since", "until", "limit"])]
    web: bool,
}

impl RunListArgs {
    /// Selects the newest runs, without filters.
    pub fn newest(limit: u32) -> RunListArgs {
        RunListArgs {
            open: false,
            pipeline: String::new(),
            repository: String::new(),
            branch: String::new(),
            commit: String::new(),
            phases: Vec::new(),
            since: None,
            until: None,
            limit,
            web: false,
        }
    }
}

/// Parses a relative or absolute time into Unix milliseconds.
pub fn parse_time_ms(text: &str) -> Result<u64, String> {
    if let Ok(span) = text.parse::<TimeSpan>() {
        let ms = u64::try_from(span.duration().as_millis()).unwrap_or(u64::MAX);
        return Ok(now_ms().saturating_sub(ms).max(1));
    }
    let point: jiff::Timestamp = text
        .parse()
        .map_err(|_| "use a duration such as 2h, or a time such as 2026-11-23T06:00:00Z")?;
    Ok(u64::try_from(point.as_millisecond()).unwrap_or(1).max(1))
}

/// Starts, lists, shows, follows or cancels runs.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    block_on(async {
        match &args.command {
            None => start_run(&args.start, connect, output).await,
            Some(RunCommand::List(filters)) if filters.web => show_page(connect, output, "/runs"),
            Some(RunCommand::List(filters)) => list_runs(connect, output, filters).await,
            Some(RunCommand::Show { id, web: false }) => {
                show_run(connect, output, id.as_deref()).await
            }
            Some(RunCommand::Show { id, web: true }) => {
                let client = connect.client()?;
                let id = find_run(&client, connect, id.as_deref()).await?;
                let run = fetch_run(&client, &id).await?;
                show_page(connect, output, &format!("/runs/{}", run.id))
            }
            Some(RunCommand::Logs(args)) => {
                logs::print_log(connect, output, args.id.as_deref(), &args.options).await
            }
            Some(RunCommand::Retry(args)) => retry::retry_run(args).await,
            Some(RunCommand::Watch {
                id,
                exit_status,
                timeout,
            }) => {
                let client = connect.client()?;
                let id = find_run(&client, connect, id.as_deref()).await?;
                let limit = timeout.map(TimeSpan::duration);
                let exit = watch_run(&client, &id, output, limit).await?;
                Ok(if exit == ProcessExit::Failed && !exit_status {
                    ProcessExit::Ok
                } else {
                    exit
                })
            }
            Some(RunCommand::Permit { id }) => {
                reference::permit_fork_run(connect, output, &run_id(id)?).await
            }
            Some(RunCommand::Cancel { id, reason }) => {
                cancel_run(connect, output, &run_id(id)?, reason).await
            }
        }
    })
}

async fn start_run(
    start: &SubmitArgs,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let request = match &start.repository {
        Some(repository) => v1::SubmitRunRequest {
            team: connect.explicit_team().unwrap_or_default(),
            repository: repository.clone(),
            branch: start.reference.name(),
            path: start.file.clone().unwrap_or_default(),
            ..v1::SubmitRunRequest::default()
        },
        None => match prepare_local_run(start, connect).await? {
            Some(request) => request,
            None => return Ok(ProcessExit::Failed),
        },
    };
    let client = connect.client()?;
    let request = v1::SubmitRunRequest {
        request_id: random::request_id(),
        inputs: start.vars.iter().cloned().collect(),
        no_cache: start.no_cache,
        trace_parent: trace_parent(),
        priority: start
            .priority
            .map(|how| how.to_string())
            .unwrap_or_default(),
        ..request
    };
    let run = client
        .call(|member| {
            let request = request.clone();
            async move { member.runs().submit_run(request).await }
        })
        .await?;
    if start.detach {
        let id = run.id.clone();
        output.one(&id, &json::Run::from(run), || format!("{id}\n"))?;
        if output.is_text() {
            print_note(format!(
                "To follow it: oast watch {id}\nTo follow its log: oast logs -f {id}"
            ));
        }
        return Ok(ProcessExit::Ok);
    }
    print_run_url(connect, output, &run.id);
    let limit: Option<Duration> = start.timeout.map(TimeSpan::duration);
    follow_run(&client, &run.id, output, limit, true).await
}

/// Prints the address of a run's page.
pub fn print_run_url(connect: &ConnectArgs, output: OutputArgs, id: &str) {
    if let Some(url) = connect.first_url().filter(|_| output.is_text()) {
        print_note(format!("{url}/runs/{}", strip_control_sequences(id)));
    }
}

/// The commands that a user most likely needs after a run has ended.
pub fn next_steps(run: &v1::Run) -> Option<String> {
    let id = &run.id;
    // Its last rollout may be a successful one, on another fleet.
    let failed = run.fleets.iter().find(|fleet| fleet.result == "failed");
    if let ("failed" | "errored", Some(fleet)) = (run.phase.as_str(), failed) {
        return Some(match fleet.rollout.as_str() {
            "" => format!("oast fleet show {}", fleet.fleet),
            rollout => format!("oast rollout status {rollout}"),
        });
    }
    match (
        run.phase.as_str(),
        run.rollouts.last(),
        run.version.as_str(),
    ) {
        ("succeeded", Some(_), _) => Some("oast status".to_owned()),
        ("succeeded", None, "") => None,
        ("succeeded", None, version) => Some(format!("oast image show {version}")),
        ("failed" | "errored", Some(rollout), _) => Some(format!("oast rollout status {rollout}")),
        ("failed", None, _) => Some(format!("oast logs {id}")),
        ("errored", None, "") => Some(format!("oast retry {id}")),
        _ => None,
    }
}

/// The run's parent span, from the `TRACEPARENT` variable of a traced build.
fn trace_parent() -> String {
    let header = process_env("TRACEPARENT").unwrap_or_default();
    match header.parse::<TraceSpan>() {
        Ok(span) => span.to_string(),
        Err(_) if header.is_empty() => header,
        Err(problem) => {
            print_note(format!("warning: TRACEPARENT is ignored: {problem}"));
            String::new()
        }
    }
}

/// Validates and uploads the local files. Returns None, after printing diagnostics, if the pipeline
/// is invalid.
async fn prepare_local_run(
    start: &SubmitArgs,
    connect: &ConnectArgs,
) -> anyhow::Result<Option<v1::SubmitRunRequest>> {
    let file = start.file.as_deref().unwrap_or(PIPELINE_PATH);
    let Some(pipeline) = read_valid_pipeline(&start.dir.join(file))? else {
        return Ok(None);
    };
    let own = pipeline.team.to_string();
    if let Some(explicit_team) = connect.explicit_team()
        && !is_same_team(connect, &explicit_team, &own).await?
    {
        let message = format!("the pipeline belongs to team `{own}`, not to `{explicit_team}`");
        return Err(CliError::usage(message)
            .hint(format!(
                "omit --team and unset OAST_TEAM, or change `team:` in {file}"
            ))
            .into());
    }
    check_inputs_declared(&pipeline, &start.vars)?;
    // Check that a farm is configured before spending time on reading the tree.
    let client = connect.client()?;
    let mut tree = tree::collect_working_tree(&start.dir)?;
    if !tree.files.iter().any(|known| known.path == file) {
        if file.split('/').any(|part| matches!(part, "" | "." | "..")) {
            let message = format!("{file} is not a path within the uploaded directory");
            return Err(CliError::failed(message)
                .hint("use a path relative to that directory, without `.` or `..`")
                .into());
        }
        let message = format!("{file} is ignored by Git, so it would not be uploaded");
        return Err(CliError::failed(message)
            .hint("remove it from .gitignore")
            .into());
    }
    if tree.changed > 0 {
        let since = match tree.commit.as_str() {
            "" => String::new(),
            commit => format!(" since commit {}", short_commit(commit)),
        };
        let changes = format_count(tree.changed, "uncommitted change");
        print_note(format!("Uploading {changes}{since}."));
    }
    inputs::check_pipeline_inputs(&pipeline, &start.vars, &mut tree, &start.dir)?;
    let stored = upload::upload_tree(&client, &tree, &own).await?;
    Ok(Some(v1::SubmitRunRequest {
        team: own,
        tree: stored.tree,
        dirty: tree.changed > 0,
        commit: tree.commit,
        path: file.to_owned(),
        ..v1::SubmitRunRequest::default()
    }))
}

/// Whether two names mean the same team. A renamed team keeps its former names.
async fn is_same_team(connect: &ConnectArgs, one: &str, other: &str) -> anyhow::Result<bool> {
    if one == other {
        return Ok(true);
    }
    let teams = resource::fetch_resources(&connect.client()?, Some(KindArgument::Team)).await?;
    Ok(resource::current_team(&teams, one) == resource::current_team(&teams, other))
}

fn read_valid_pipeline(path: &Path) -> anyhow::Result<Option<Pipeline>> {
    let file = path.strip_prefix(".").unwrap_or(path).display().to_string();
    let text = match crate::validate::read_limited_text(path) {
        Ok(text) => text,
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => {
            return Err(
                CliError::failed(format!("the pipeline file {file} does not exist"))
                    .hint("create one with `oast init`, or choose another with --file or --dir")
                    .into(),
            );
        }
        Err(err) => return Err(err).with_context(|| format!("cannot read {file}")),
    };
    let parse_result = pipeline::parse_pipeline(&file, &text);
    crate::validate::print_problems(&file, &text, parse_result.problems)?;
    Ok(parse_result.value)
}

fn check_inputs_declared(pipeline: &Pipeline, vars: &[(String, String)]) -> anyhow::Result<()> {
    for (name, _) in vars {
        if !pipeline.inputs.contains_key(name.as_str()) {
            let declared_inputs: Vec<&str> = pipeline.inputs.keys().map(AsRef::as_ref).collect();
            let hint = match declared_inputs.as_slice() {
                [] => "the pipeline declares no inputs".to_owned(),
                declared_inputs => format!("the pipeline declares {}", declared_inputs.join(", ")),
            };
            return Err(
                CliError::usage(format!("--var {name}: there is no such input"))
                    .hint(hint)
                    .into(),
            );
        }
    }
    Ok(())
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    if name.is_empty() {
        return Err("the name is missing: use NAME=VALUE".to_owned());
    }
    if pipeline::rules::looks_secret(name) {
        return Err(format!(
            "`{name}` looks like a secret, but input values are not hidden; store it with `oast \
             secret set {name}`"
        ));
    }
    Ok((name.to_owned(), value.to_owned()))
}

/// Longest text in the last column of a list.
const ABOUT_MAX: usize = 60;

fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    if line.chars().count() <= ABOUT_MAX {
        return line.to_owned();
    }
    let cut: String = line.chars().take(ABOUT_MAX).collect();
    format!("{cut}...")
}

/// Shows a run.
pub async fn show_run(
    connect: &ConnectArgs,
    output: OutputArgs,
    argument: Option<&str>,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let id = find_run(&client, connect, argument).await?;
    let run = fetch_run(&client, &id).await?;
    let evidence_items = match run.phase.as_str() {
        "succeeded" => Vec::new(),
        _ => evidence::of_rollouts(&client, &run.rollouts).await,
    };
    let text = evidence::evidence_excerpt(&evidence_items) + &format_run_details(&run);
    let json_output = WithEvidence::new(json::RunWithInputs::from(run), evidence_items);
    output.one(&id, &json_output, || text)?;
    Ok(ProcessExit::Ok)
}

/// Fetches a run.
pub async fn fetch_run(client: &FarmClient, id: &str) -> Result<v1::Run, tonic::Status> {
    client
        .call(|member| {
            let run = id.to_owned();
            async move { member.runs().get_run(v1::GetRunRequest { run }).await }
        })
        .await
}

/// Cancels a run.
pub async fn cancel_run(
    connect: &ConnectArgs,
    output: OutputArgs,
    id: &str,
    reason: &str,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let before = fetch_run(&client, id).await?;
    if before.ended {
        let message = format!("run {id} has already ended: {}", before.phase);
        return Err(CliError::failed(message)
            .hint(format!("run `oast run show {id}` to see the result"))
            .into());
    }
    let request = v1::CancelRunRequest {
        request_id: random::request_id(),
        run: id.to_owned(),
        reason: reason.to_owned(),
    };
    let run = client
        .call(|member| {
            let request = request.clone();
            async move { member.runs().cancel_run(request).await }
        })
        .await?;
    let text = format!("run {id} is {}\n", run.phase.replace('_', " "));
    output.one(id, &json::Run::from(run), || text)?;
    Ok(ProcessExit::Ok)
}

/// Exit code 0 if the run succeeded or was skipped.
pub fn exit_of(run: &v1::Run) -> ProcessExit {
    match run.phase.as_str() {
        "succeeded" | "skipped" => ProcessExit::Ok,
        _ => ProcessExit::Failed,
    }
}

/// Summarizes a finished run in a few lines.
pub fn format_run_summary(run: &v1::Run) -> String {
    let facts = format_facts(&[
        ("Run", run.id.clone()),
        ("Result", run.phase.replace('_', " ")),
        ("Reason", run.reason.clone()),
        ("Version", run.version.clone()),
        ("Rollouts", run.rollouts.join(", ")),
        ("Took", format_elapsed(run.started_at_ms, run.ended_at_ms)),
    ]);
    facts + &fleet_results(run)
}

/// A table of the run's fleets, unless it would only repeat the run's own result.
fn fleet_results(run: &v1::Run) -> String {
    let is_news = |fleet: &v1::RunFleet| !fleet.reason.is_empty() && fleet.reason != run.reason;
    if run.fleets.len() < 2 && !run.fleets.iter().any(is_news) {
        return String::new();
    }
    let rows = run.fleets.iter().map(|fleet| {
        [
            fleet.fleet.clone(),
            fleet.result.replace('_', " "),
            or_dash(&fleet.rollout),
            fleet.reason.clone(),
        ]
    });
    let table = format_table(["FLEET", "RESULT", "ROLLOUT", "NOTE"], rows);
    format!("\n{table}")
}

/// The inputs that a run was started with, by name.
fn format_inputs(run: &v1::Run) -> String {
    let inputs = run.inputs.iter();
    let mut inputs: Vec<String> = inputs
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    inputs.sort_unstable();
    inputs.join(", ")
}

/// Renders all details of a run as text.
fn format_run_details(run: &v1::Run) -> String {
    let commit = listing::marked_commit(&run.commit, run.dirty, " with changes");
    let source = match (run.repository.as_str(), run.branch.as_str()) {
        ("", _) => String::new(),
        (repository, "") => repository.to_owned(),
        (repository, branch) => format!("{repository} ({branch})"),
    };
    // The cause of a manual run only repeats who started it.
    let cause = match run.cause == manual_run_cause(&run.started_by) {
        true => "started manually",
        false => run.cause.as_str(),
    };
    let mut text = format_facts(&[
        ("Run", run.id.clone()),
        (
            "Status",
            state_or_phase(run.status.as_ref(), &run.phase).replace('_', " "),
        ),
        ("Waiting", run.waiting.clone()),
        ("Reason", run.reason.clone()),
        ("Team", run.team.clone()),
        ("Pipeline", run.pipeline.clone()),
        ("Repository", source),
        ("Pull request", reference::describe_pull_request(run)),
        ("Commit", commit),
        ("Subject", run.subject.clone()),
        ("Author", run.author.clone()),
        ("Cause", cause.to_owned()),
        ("Inputs", format_inputs(run)),
        ("Priority", run.priority.clone()),
        (
            "Started",
            format!(
                "{} by {}",
                format_time_ago(run.started_at_ms),
                run.started_by
            ),
        ),
        ("Took", format_took(run.started_at_ms, run.ended_at_ms)),
        ("Version", run.version.clone()),
        ("Rollouts", run.rollouts.join(", ")),
    ]);
    for line in &run.details {
        let _ = writeln!(text, "  {}", output_lines(line).replace('\n', "\n  "));
    }
    for warning in &run.warnings {
        let _ = writeln!(text, "warning: {}", strip_control_sequences(warning));
    }
    text.push_str(&fleet_results(run));
    for task in &run.tasks {
        let _ = write!(
            text,
            "\n{}  {}",
            format_phase(&task.phase),
            progress::task_label(task)
        );
        if let Some(attempt) = task.attempts.last() {
            let _ = write!(text, " on {}", strip_control_sequences(&attempt.worker));
        }
        let elapsed = format_elapsed(task.created_at_ms, task.ended_at_ms);
        if task.phase != "waiting" && !elapsed.is_empty() {
            let _ = write!(text, " ({elapsed})");
        }
        text.push('\n');
        // A step's failure reason is printed below the step.
        let has_step_reason = task.steps.iter().any(|step| !step.reason.is_empty());
        for (label, why) in [("waiting", &task.waiting), ("reason", &task.reason)] {
            let is_told = has_step_reason && label == "reason";
            if !why.is_empty() && !is_told {
                let _ = writeln!(text, "  {label}: {}", inline_text(why));
            }
        }
        // A single attempt is the normal case and is already shown.
        if task.attempts.len() > 1 {
            for attempt in &task.attempts {
                let ended = if attempt.ended.is_empty() {
                    "running"
                } else {
                    attempt.ended.as_str()
                };
                let _ = writeln!(
                    text,
                    "  attempt {} on {}: {}",
                    attempt.token,
                    strip_control_sequences(&attempt.worker),
                    inline_text(ended)
                );
            }
        }
        for (place, step) in task.steps.iter().enumerate() {
            let ended = !matches!(step.phase.as_str(), "pending" | "running");
            let (word, note) = match (step.phase.as_str(), step.cached) {
                ("pending", _) if task.ended_at_ms > 0 => ("not run", String::new()),
                ("done", _) if step.is_setting => ("done", String::new()),
                ("done", true) => ("done", "(cached)".to_owned()),
                (phase, _) if ended => (phase, format!("({})", format_duration_ms(step.took_ms))),
                (phase, _) => (phase, String::new()),
            };
            let line = format!(
                "  {place:>2} {}  {} {note}",
                format_phase(word),
                inline_text(&step.title)
            );
            text.push_str(line.trim_end());
            if !step.place.is_empty() {
                let _ = write!(text, " [{}]", strip_control_sequences(&step.place));
            }
            text.push('\n');
            if !step.reason.is_empty() {
                let error = excerpt::error_line(&run.details).map(str::trim);
                for line in
                    std::iter::once(inline_text(&step.reason)).chain(error.map(output_lines))
                {
                    let _ = writeln!(text, "       {line}");
                }
            }
        }
    }
    text
}

#[cfg(test)]
mod tests;
