//! `oast apply`: creates or updates fleets, repositories and teams from files and directories,
//! after showing the diff.
//!
//! Files are validated locally, then the farm computes the diff. The update is conditional on the
//! revisions shown, so it never overwrites a concurrent change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::resource::{Resource, ResourceKind, file};
use oast_proto::v1;
use serde::Serialize;

use super::block_on;
use super::teams::team::members;
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    DECLINED, OutputArgs, ask_yes_no, confirm_action, format_count, print_note,
    strip_control_sequences,
};

mod directory;
mod examination;
mod files;
mod prune;
mod trial;
mod wait;

use prune::PruneScope;

/// Create or update fleets, repositories and teams from files
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Resource file, directory of resource files, or `-` for standard input; may be repeated
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Hold changed fleet settings until the next version, instead of rolling them out
    #[arg(long)]
    hold: bool,
    /// Wait until the fleets run these settings, and fail if one does not
    #[arg(long, conflicts_with_all = ["hold", "dry_run"])]
    wait: bool,
    /// Also delete resources that the files do not declare; requires --team or --all-teams
    #[arg(long)]
    prune: bool,
    /// Prune in every team, and delete the teams that the files do not name
    #[arg(long, requires = "prune")]
    all_teams: bool,
    /// Revoke the team tokens held or created by removed members
    #[arg(long)]
    revoke_tokens: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Shows the diff, asks for confirmation and applies it.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let scope = prune_scope(args)?;
    let Some(mut desired_resources) = files::read_resources(&args.files, args.prune)? else {
        return Ok(ProcessExit::Failed);
    };
    // Each kind can refer to the kinds before it.
    desired_resources.sort_by_key(|resource| match resource.kind() {
        ResourceKind::Team => 0,
        ResourceKind::Repository => 1,
        ResourceKind::Fleet => 2,
    });
    block_on(confirm_and_apply(args, &desired_resources, scope.as_ref()))
}

/// Only the command line sets the scope. A default team must not decide what is deleted.
fn prune_scope(args: &Args) -> Result<Option<PruneScope>, CliError> {
    let team = args.connect.explicit_team();
    let team = team.filter(|_| args.connect.has_team_flag());
    match (args.prune, team, args.all_teams) {
        (false, ..) => Ok(None),
        (true, Some(team), false) => Ok(Some(PruneScope::Team(team))),
        (true, None, true) => Ok(Some(PruneScope::AllTeams)),
        (true, ..) => Err(CliError::usage("--prune requires exactly one scope")
            .hint("add either --team TEAM or --all-teams; --dry-run shows what would be deleted")),
    }
}

async fn confirm_and_apply(
    args: &Args,
    desired_resources: &[Resource],
    scope: Option<&PruneScope>,
) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let mut previews = Vec::new();
    for resource in desired_resources {
        previews.push(request_apply(&client, resource, None, args.hold).await?);
    }
    check_former_names(&client, desired_resources, &previews).await?;
    let mut undeclared = match scope {
        Some(scope) => prune::plan_deletions(&client, scope, desired_resources, &previews).await?,
        None => Vec::new(),
    };
    let differs = |answer: &v1::ApplyResourceResponse| answer.created || !answer.changes.is_empty();
    let open = previews.iter().filter(|answer| differs(answer)).count();
    for answer in &previews {
        print_note(render_diff(answer).trim_end());
        if let Some(plan) = &answer.plan {
            print_note(strip_control_sequences(plan.text.trim_end()));
        }
        for text in &answer.settings_notes {
            print_note(strip_control_sequences(text));
        }
        for departing in &answer.departing {
            members::show_tokens(&answer.name, &departing.user, &departing.tokens);
            if args.revoke_tokens {
                print_note("Applying this change will revoke these tokens.");
            } else {
                members::show_way_to_revoke(&answer.name, &departing.user);
            }
        }
    }
    for resource in &undeclared {
        print_note(prune::deletion_line(resource));
    }
    let is_settled = open == 0 && undeclared.is_empty();
    if is_settled {
        print_note("Nothing to change.");
        examination::print_fleet_warnings(&client, &previews).await;
        return wait_and_print_results(args, &client, previews, undeclared).await;
    }
    let mut would_fail = false;
    if args.dry_run || args.prune {
        let mut changed: Vec<&Resource> = Vec::new();
        for (resource, answer) in desired_resources.iter().zip(&previews) {
            if differs(answer) {
                changed.push(resource);
            }
        }
        let refusals =
            match trial::predict_refusals(&client, &changed, &undeclared, args.hold).await {
                Ok(refusals) => refusals,
                Err(status) => vec![format!("cannot preview the changes: {}", status.message())],
            };
        // Without --prune, scripts rely on the exit code of released versions.
        would_fail = args.dry_run && args.prune && !refusals.is_empty();
        let severity = if would_fail { "error" } else { "warning" };
        for refusal in &refusals {
            print_note(format!("{severity}: {}", strip_control_sequences(refusal)));
        }
    }
    if args.dry_run {
        let exit = wait_and_print_results(args, &client, previews, undeclared).await?;
        return Ok(if would_fail {
            ProcessExit::Failed
        } else {
            exit
        });
    }
    let question = match (format_count(open, "change"), undeclared.len()) {
        (changes, 0) => format!("Apply {changes}?"),
        (changes, pruned) => format!(
            "Apply {changes} and delete {}?",
            format_count(pruned, "resource")
        ),
    };
    if !confirm_action(&question, args.yes)? {
        return Ok(DECLINED);
    }
    let mut responses = Vec::new();
    for (resource, answer) in desired_resources.iter().zip(previews) {
        if !differs(&answer) {
            responses.push(answer);
            continue;
        }
        let revision = i64::try_from(answer.revision).unwrap_or(i64::MAX);
        match request_apply(&client, resource, Some(revision), args.hold).await {
            Ok(mut now) => {
                now.created = answer.created;
                now.departing = answer.departing;
                print_note(format!(
                    "{} {} is at revision {}.",
                    now.kind, now.name, now.revision
                ));
                for text in &now.notes {
                    print_note(text);
                }
                if !now.rollout.is_empty() && !args.wait {
                    let id = &now.rollout;
                    print_note(format!(
                        "Rollout {id} will bring the new settings. To follow it: oast watch {id}"
                    ));
                }
                responses.push(now);
            }
            Err(err) => {
                for before in responses.iter().filter(|before| differs(before)) {
                    print_note(format!(
                        "{} {} was applied before the error.",
                        before.kind, before.name
                    ));
                }
                return Err(err);
            }
        }
    }
    let pruned = prune::delete_undeclared(&client, &mut undeclared).await?;
    examination::print_fleet_warnings(&client, &responses).await;
    revoke_departing(args, &client, &responses).await?;
    let exit = wait_and_print_results(args, &client, responses, undeclared).await?;
    Ok(if exit == ProcessExit::Ok {
        pruned
    } else {
        exit
    })
}

/// Refuses a resource that the files declare under two names of its team.
async fn check_former_names(
    client: &FarmClient,
    desired_resources: &[Resource],
    previews: &[v1::ApplyResourceResponse],
) -> anyhow::Result<()> {
    // New resources of different teams can be offered the same key, so the key alone does not tell.
    let mut teams: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for (resource, answer) in desired_resources.iter().zip(previews) {
        let key = (answer.kind.as_str(), answer.name.as_str());
        teams
            .entry(key)
            .or_default()
            .insert(resource.team().as_str());
    }
    teams.retain(|_, written| written.len() > 1);
    if teams.is_empty() {
        return Ok(());
    }
    let stored = super::resource::fetch_resources(client, None).await?;
    for ((kind, name), written) in teams {
        let mut team_by_name: BTreeMap<&str, &str> = BTreeMap::new();
        for team in written {
            let current = super::resource::current_team(&stored, team);
            if let Some(other) = team_by_name.insert(current, team) {
                let message = format!(
                    "{kind} `{name}` is declared twice: `{other}` and `{team}` are names of the \
                     same team"
                );
                let hint =
                    format!("remove one declaration, and set `team: {current}` in the other");
                return Err(CliError::failed(strip_control_sequences(&message))
                    .hint(strip_control_sequences(&hint))
                    .into());
            }
        }
    }
    Ok(())
}

/// Offers to revoke the tokens of removed members. It comes last, because the caller's own token may
/// be one of them.
async fn revoke_departing(
    args: &Args,
    client: &FarmClient,
    applied: &[v1::ApplyResourceResponse],
) -> anyhow::Result<()> {
    for answer in applied {
        for v1::DepartingUser { user, tokens } in &answer.departing {
            let team = &answer.name;
            let question = members::revoke_question(tokens);
            let question =
                strip_control_sequences(&format!("{user} has left team {team}. {question}"));
            if args.revoke_tokens || (!args.yes && ask_yes_no(&question)? == Some(true)) {
                members::revoke_user_tokens(client, team, user).await?;
            }
        }
    }
    Ok(())
}

/// Waits if that was asked for, also when nothing has changed, and prints the results.
async fn wait_and_print_results(
    args: &Args,
    client: &FarmClient,
    answers: Vec<v1::ApplyResourceResponse>,
    pruned: Vec<json::Resource>,
) -> anyhow::Result<ProcessExit> {
    let exit = match args.wait {
        true => wait::for_settings(client, &answers).await?,
        false => ProcessExit::Ok,
    };
    print_results(args.output, answers, pruned)?;
    Ok(exit)
}

/// One resource in machine-readable output.
#[derive(Serialize)]
struct ApplyOutput {
    #[serde(flatten)]
    answer: json::ApplyResourceResponse,
    pruned: bool,
}

/// Prints machine-readable output. The text output has already been printed.
fn print_results(
    output: OutputArgs,
    answers: Vec<v1::ApplyResourceResponse>,
    pruned: Vec<json::Resource>,
) -> anyhow::Result<()> {
    if output.is_text() {
        return Ok(());
    }
    let pruned = pruned
        .into_iter()
        .map(|resource| v1::ApplyResourceResponse {
            kind: resource.kind,
            name: resource.name,
            revision: resource.revision,
            ..v1::ApplyResourceResponse::default()
        });
    let applied = answers.into_iter().map(|answer| (answer, false));
    let results = applied.chain(pruned.map(|answer| (answer, true)));
    let results = results.map(|(answer, pruned)| ApplyOutput {
        answer: answer.into(),
        pruned,
    });
    let results: Vec<ApplyOutput> = results.collect();
    output.list(
        &results,
        |result| &result.answer.name,
        "",
        |_| String::new(),
    )?;
    Ok(())
}

/// Requests the diff, or applies the change if a revision is given.
async fn request_apply(
    client: &FarmClient,
    resource: &Resource,
    revision: Option<i64>,
    hold: bool,
) -> anyhow::Result<v1::ApplyResourceResponse> {
    let request = v1::ApplyResourceRequest {
        request_id: random::request_id(),
        document: file::to_yaml(resource),
        validate_only: revision.is_none(),
        expected_revision: revision.unwrap_or(-1),
        hold,
    };
    let answer = client
        .call(|member| {
            let request = request.clone();
            async move { member.resources().apply_resource(request).await }
        })
        .await;
    answer.map_err(|status| {
        let label = format!("{} `{}`", resource.kind().as_str(), resource.name());
        match status.code() {
            // The resource passed local validation, so the farm has different rules.
            tonic::Code::InvalidArgument => CliError::failed(format!(
                "the farm rejected {label}: {}",
                strip_control_sequences(status.message())
            ))
            .hint(
                "the farm may be running an older version; compare `oast version` with `oast \
                whoami`",
            )
            .into(),
            tonic::Code::Aborted => CliError::failed(format!("{label} was modified concurrently"))
                .hint("run the command again to compare against its current state")
                .into(),
            _ => anyhow::Error::new(status).context(label),
        }
    })
}

/// Renders a diff: `+` added, `-` removed, `~` changed.
fn render_diff(answer: &v1::ApplyResourceResponse) -> String {
    let label = strip_control_sequences(&format!("{} {}", answer.kind, answer.name));
    let mut text = match (answer.created, answer.changes.is_empty()) {
        (true, _) => format!("\u{1b}[32m+ {label}\u{1b}[0m (new)\n"),
        (false, true) => format!("  {label} (unchanged)\n"),
        (false, false) => format!("\u{1b}[33m~ {label}\u{1b}[0m\n"),
    };
    let width = answer
        .changes
        .iter()
        .map(|change| change.path.chars().count())
        .max()
        .unwrap_or(0);
    for change in &answer.changes {
        let path = strip_control_sequences(&change.path);
        let pad = " ".repeat(width.saturating_sub(path.chars().count()));
        let (before, after) = (
            quote_if_invisible(&change.before),
            quote_if_invisible(&change.after),
        );
        let line = match (before.is_empty(), after.is_empty()) {
            (true, _) => format!("\u{1b}[32m  + {path}\u{1b}[0m{pad}  {after}\n"),
            (false, true) => format!("\u{1b}[31m  - {path}\u{1b}[0m{pad}  {before}\n"),
            (false, false) => format!("\u{1b}[33m  ~ {path}\u{1b}[0m{pad}  {before} -> {after}\n"),
        };
        text.push_str(&line);
    }
    text
}

/// A value on one line. It is quoted and escaped if a part of it would be invisible.
fn quote_if_invisible(value: &str) -> String {
    match value.trim() == value
        && !value.contains(['\n', '\t'])
        && strip_control_sequences(value) == value
    {
        true => value.to_owned(),
        false => format!("{value:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_are_shown_field_by_field() {
        let change = |path: &str, before: &str, after: &str| v1::FieldChange {
            path: path.into(),
            before: before.into(),
            after: after.into(),
        };
        let answer = v1::ApplyResourceResponse {
            kind: "Fleet".into(),
            name: "web".into(),
            changes: vec![
                change("count", "6", "8"),
                change("drain.timeout", "", "5s"),
                change("health.http", "/", ""),
            ],
            ..Default::default()
        };
        assert_eq!(
            strip_control_sequences(&render_diff(&answer)),
            "~ Fleet web\n  ~ count          6 -> 8\n  + drain.timeout  5s\n  - health.http    /\n"
        );
    }

    #[test]
    fn values_with_invisible_parts_are_quoted() {
        for (value, shown) in [
            ("", ""),
            ("a \"b\" ü", "a \"b\" ü"),
            ("l1\nl2 ü", r#""l1\nl2 ü""#),
            ("end ", r#""end ""#),
            ("a\tb", r#""a\tb""#),
            ("\u{1b}[2Jx", r#""\u{1b}[2Jx""#),
        ] {
            assert_eq!(quote_if_invisible(value), shown);
        }
    }
}
