//! `oast status`: a commit's runs, where it is deployed, and what is waiting for the user.
//!
//! The farm knows the commit of each version. The local repository knows how that commit relates to
//! the user's, so this also works for a commit that was never pushed or never had a run of its own.

mod deployments;
mod fleet;
mod git;
mod waiting;

use std::fmt::Write as _;
use std::path::Path;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use serde::Serialize;
use tonic::Code;

use self::deployments::FleetDeployment;
use self::git::LocalCommit;
use self::waiting::{OutstandingApproval, PendingAction};
use super::block_on;
use super::fleets::fleet::{NO_RESTORED_FLEETS, fetch_fleet, may_lack_fleets};
use super::images::image::fetch_version_summary;
use super::rollouts::rollout::show_rollout;
use super::runs::run::{fetch_run, is_commit_id, run_note, show_run};
use super::runs::watch::run_id;
use super::subject::{CommandSubject, fetch_fleet_list, find_run_of_version};
use crate::browser::{path_with_query, show_page};
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    ColumnRules, OutputArgs, format_facts, format_time_ago, inline_text, or_dash, prefixed_line,
    print_note, short_commit, strip_control_sequences, table_with,
};

/// Maximum number of a commit's runs that are shown.
const RUNS_MAX: u32 = 10;
/// A missing commit with so many digits is reported as that, even without a farm to ask for a fleet.
const HASH_MIN: usize = 7;

/// Why [`find_repository_fleets`] has found none.
pub const NO_REPOSITORY_FLEET: &str = "no fleet runs a commit of this repository";

/// Show where this commit is deployed, or how a fleet is doing
#[derive(Debug, clap::Args)]
#[command(after_help = "Outside a Git repository, this command shows all fleets.")]
pub struct Args {
    /// Commit, branch or tag of the local repository, or else a fleet, run, version or rollout
    /// [default: HEAD]
    #[arg(value_name = "COMMIT|FLEET")]
    commit: Option<String>,
    /// Open the board in a browser, the search results for COMMIT, or the page of FLEET
    #[arg(long)]
    web: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The result of `oast status`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusReport {
    /// Absent outside a repository.
    commit: Option<LocalCommit>,
    runs: Vec<json::Run>,
    deployments: Vec<FleetDeployment>,
    waiting: Vec<PendingAction>,
    waiting_for_others: Vec<OutstandingApproval>,
    /// Whether fleets may run that the farm does not have.
    #[serde(skip)]
    may_lack_fleets: bool,
}

/// Runs `oast status`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let directory = Path::new(".");
    let commit = git::read_commit(directory, args.commit.as_deref());
    if let (Some(revision), None) = (&args.commit, &commit) {
        return show_subject(args, revision);
    }
    if args.web {
        let path = match commit.filter(|_| args.commit.is_some()) {
            Some(commit) => path_with_query("/search", &[("q", &commit.id)]),
            None => "/".to_owned(),
        };
        return show_page(&args.connect, args.output, &path);
    }
    block_on(async {
        let client = args.connect.client()?;
        let team = args.connect.explicit_team().unwrap_or_default();
        let runs = match &commit {
            Some(commit) => list_commit_runs(&client, &team, &commit.id).await?,
            None => Vec::new(),
        };
        let listed = fetch_fleet_list(&client, &args.connect).await?;
        let fleets = &listed.fleets;
        if let Some(both) = fleets
            .iter()
            .find(|it| Some(&it.name) == args.commit.as_ref())
        {
            print_note(format!(
                "(this is the commit `{0}`; for the fleet, run `oast status {1}/{0}`)",
                both.name, both.team
            ));
        }
        let versions = deployments::fetch_versions(&client, fleets).await?;
        let (waiting, waiting_for_others) =
            waiting::find_pending_actions(&client, &team, &listed).await?;
        let mut deployments = match &commit {
            Some(commit) => deployments::related_to(fleets, &versions, &runs, |other| {
                git::measure_distance(directory, &commit.id, other)
            }),
            None => deployments::of_all_fleets(fleets, &versions),
        };
        deployments::add_rollbacks(&client, fleets, &mut deployments).await?;
        let report = StatusReport {
            deployments,
            waiting,
            waiting_for_others,
            may_lack_fleets: may_lack_fleets(&listed),
            runs: runs.into_iter().map(json::Run::from).collect(),
            commit: commit.clone(),
        };
        let name = commit.as_ref().map_or("", |commit| commit.id.as_str());
        args.output.one(name, &report, || render_report(&report))?;
        Ok(ProcessExit::Ok)
    })
}

/// The fleets that `oast status` shows in this directory.
pub async fn find_repository_fleets(
    client: &FarmClient,
    connect: &ConnectArgs,
) -> Result<Vec<v1::Fleet>, tonic::Status> {
    let (directory, team) = (Path::new("."), connect.explicit_team().unwrap_or_default());
    let mut fleets = fetch_fleet_list(client, connect).await?.fleets;
    if let Some(commit) = git::read_commit(directory, None) {
        let runs = list_commit_runs(client, &team, &commit.id).await?;
        let versions = deployments::fetch_versions(client, &fleets).await?;
        let related = deployments::related_to(&fleets, &versions, &runs, |other| {
            git::measure_distance(directory, &commit.id, other)
        });
        fleets.retain(|fleet| related.iter().any(|it| it.fleet == fleet.name));
    }
    Ok(fleets)
}

/// Whether a version was built from a commit of this directory's repository. Outside one, all were.
pub async fn is_from_repository(client: &FarmClient, version: &str) -> Result<bool, tonic::Status> {
    let directory = Path::new(".");
    let Some(own) = git::read_commit(directory, None) else {
        return Ok(true);
    };
    let commit = fetch_version_summary(client, version).await?.commit;
    Ok(git::measure_distance(directory, &own.id, &commit).is_some())
}

/// Shows what an argument names that is no commit of the local repository.
fn show_subject(args: &Args, text: &str) -> anyhow::Result<ProcessExit> {
    let (connect, output) = (&args.connect, args.output);
    let show_found_run = async |id: &str| match args.web {
        true => show_page(connect, output, &format!("/runs/{id}")),
        false => show_run(connect, output, Some(id)).await,
    };
    match CommandSubject::read(text) {
        CommandSubject::Fleet(name) => show_named_fleet(args, &name),
        CommandSubject::Run(text) => match run_id(&text) {
            Ok(id) if !is_commit_id(&text) => block_on(show_found_run(&id)),
            _ => show_named_fleet(args, &text),
        },
        CommandSubject::Version(name) => block_on(async {
            show_found_run(&find_run_of_version(&connect.client()?, &name).await?).await
        }),
        CommandSubject::Rollout(id) if args.web => {
            show_page(connect, output, &format!("/rollouts/{id}"))
        }
        CommandSubject::Rollout(id) => block_on(show_rollout(connect, output, &id)),
    }
}

/// Shows the fleet with a name that is no commit's.
fn show_named_fleet(args: &Args, name: &str) -> anyhow::Result<ProcessExit> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-/".contains(c);
    let is_hash = name.len() >= HASH_MIN && name.chars().all(|c| c.is_ascii_hexdigit());
    let is_name = name.starts_with(|c: char| c.is_ascii_lowercase()) && name.chars().all(is_plain);
    let page = block_on(async {
        let found = async {
            let client = args.connect.client()?;
            let found = fetch_fleet(&client, name).await?;
            anyhow::Ok((client, found))
        };
        let is_absent = |error: &anyhow::Error| {
            let code = error.downcast_ref().map(tonic::Status::code);
            is_hash || matches!(code, Some(Code::NotFound | Code::InvalidArgument))
        };
        let (client, found) = match is_name {
            true => found.await.map_err(|error| match is_absent(&error) {
                true => unknown_name(name),
                false => error,
            })?,
            false => return Err(unknown_name(name)),
        };
        if args.web {
            return Ok(Some(format!("/fleets/{}", found.name)));
        }
        fleet::show_fleet_status(&client, args.output, found).await?;
        Ok(None)
    })?;
    page.map_or(Ok(ProcessExit::Ok), |path| {
        show_page(&args.connect, args.output, &path)
    })
}

fn unknown_name(name: &str) -> anyhow::Error {
    let name = strip_control_sequences(name);
    let message = format!("there is no commit `{name}` in this directory, and no such fleet");
    let hint = "run `git fetch` in a clone of the repository, or `oast fleet list`";
    CliError::new(ProcessExit::NotFound, message)
        .hint(hint)
        .into()
}

async fn list_commit_runs(
    client: &FarmClient,
    team: &str,
    commit: &str,
) -> Result<Vec<v1::Run>, tonic::Status> {
    let page = client.call(|member| {
        let request = v1::ListRunsRequest {
            team: team.to_owned(),
            commit: commit.to_owned(),
            page_size: RUNS_MAX,
            ..v1::ListRunsRequest::default()
        };
        async move { member.runs().list_runs(request).await }
    });
    let mut runs = page.await?.runs;
    for run in runs.iter_mut().filter(|run| !run.ended) {
        run.warnings = fetch_run(client, &run.id).await?.warnings;
    }
    Ok(runs)
}

fn render_report(report: &StatusReport) -> String {
    let mut sections = Vec::new();
    if let Some(commit) = &report.commit {
        sections.push(render_commit(commit));
        sections.push(match report.runs.as_slice() {
            [] if report.may_lack_fleets => {
                "The restored state has no run of this commit.\n".to_owned()
            }
            [] => explain_missing_run(&deployments::versions_with_commit(&report.deployments)),
            runs => render_runs(runs),
        });
    }
    sections.push(match (report.deployments.as_slice(), &report.commit) {
        ([], Some(_)) if report.may_lack_fleets => {
            "The restored state has no fleet with a commit of this repository.\n".to_owned()
        }
        ([], None) if report.may_lack_fleets => format!("{NO_RESTORED_FLEETS}\n"),
        ([], Some(_)) => "No fleet runs a commit of this repository.\n".to_owned(),
        ([], None) => "There are no fleets. Create one with `oast apply -f FILE`.\n".to_owned(),
        (all, commit) => deployments::render_deployments(all, commit.is_some()),
    });
    let mut waiting = match report.waiting.is_empty() {
        true => "Nothing is waiting for you.\n".to_owned(),
        false => "Waiting for you:\n".to_owned(),
    };
    for action in &report.waiting {
        let (reason, command) = (
            inline_text(&action.reason),
            strip_control_sequences(&action.command),
        );
        // Writing to a String cannot fail.
        let _ = writeln!(waiting, "  {reason}");
        if !action.review.is_empty() {
            let _ = writeln!(waiting, "    {}", strip_control_sequences(&action.review));
        }
        let _ = writeln!(waiting, "    {command}");
    }
    // "Nothing is waiting" would sound as if a fleet with a warning were fine.
    if !report.waiting.is_empty() || !report.deployments.iter().any(FleetDeployment::has_warnings) {
        sections.push(waiting);
    }
    if !report.waiting_for_others.is_empty() {
        sections.push(render_outstanding_approvals(&report.waiting_for_others));
    }
    sections.join("\n")
}

/// `versions` are the deployed versions that contain the commit.
fn explain_missing_run(versions: &[&str]) -> String {
    match versions {
        [] => "This commit has no run. Only the last commit of a push to a watched branch or\n\
            pull request starts one. If you have not pushed it, push it or use `oast run`.\n"
            .to_owned(),
        _ => format!(
            "This commit has no run of its own, but it is part of {}.\n",
            strip_control_sequences(&versions.join(", "))
        ),
    }
}

fn render_outstanding_approvals(approvals: &[OutstandingApproval]) -> String {
    let mut text = "Another user must approve:\n".to_owned();
    for approval in approvals {
        for (indent, line) in [("  ", &approval.reason), ("    ", &approval.refusal)] {
            text.push_str(prefixed_line(indent, &strip_control_sequences(line)).trim_end());
            text.push('\n');
        }
    }
    text
}

fn render_commit(commit: &LocalCommit) -> String {
    let changes = match commit.dirty {
        true => "uncommitted changes",
        false => "",
    };
    format_facts(&[
        (
            "Commit",
            format!("{} {}", short_commit(&commit.id), commit.subject),
        ),
        ("Branch", commit.branch.clone()),
        ("Local", changes.to_owned()),
    ])
}

fn render_runs(runs: &[json::Run]) -> String {
    let rules = ColumnRules {
        optional: &["VERSION"],
        truncated: &[],
    };
    let rows = runs.iter().map(|run| {
        [
            run.id.clone(),
            json::state(run.status.as_ref(), &run.phase),
            or_dash(&run.pipeline),
            or_dash(&run.version),
            format_time_ago(run.started_at_ms),
            run_note(run).to_owned(),
        ]
    });
    let headings = ["RUN", "STATUS", "PIPELINE", "VERSION", "STARTED", "NOTE"];
    let mut text = table_with(rules, headings, rows);
    for warning in runs.iter().flat_map(|run| &run.warnings) {
        let _ = writeln!(text, "warning: {}", strip_control_sequences(warning));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_without_a_run_says_how_to_start_one_and_what_is_waiting() {
        let report = StatusReport {
            commit: Some(LocalCommit {
                id: "0965269b1c0000".into(),
                subject: "Fix the \u{1b}[2Jcart".into(),
                branch: "main".into(),
                dirty: true,
            }),
            runs: Vec::new(),
            deployments: Vec::new(),
            waiting: vec![PendingAction {
                id: "ro-7".into(),
                reason: "web:2 on web-prod: awaiting approval".into(),
                review: "oast rollout status web-prod".into(),
                command: "oast rollout approve web-prod".into(),
            }],
            waiting_for_others: vec![OutstandingApproval {
                id: "ro-8".into(),
                reason: "api:3 on api-prod: awaiting approval".into(),
                refusal: "you have already approved it".into(),
            }],
            may_lack_fleets: false,
        };
        let expected = "\
Commit  0965269b1c Fix the \\u{1b}[2Jcart
Branch  main
Local   uncommitted changes

This commit has no run. Only the last commit of a push to a watched branch or
pull request starts one. If you have not pushed it, push it or use `oast run`.

No fleet runs a commit of this repository.

Waiting for you:
  web:2 on web-prod: awaiting approval
    oast rollout status web-prod
    oast rollout approve web-prod

Another user must approve:
  api:3 on api-prod: awaiting approval
    you have already approved it
";
        assert_eq!(render_report(&report), expected);
    }

    #[test]
    fn a_deployed_commit_without_a_run_names_its_version() {
        assert_eq!(
            explain_missing_run(&["shop:3"]),
            "This commit has no run of its own, but it is part of shop:3.\n"
        );
    }
}
