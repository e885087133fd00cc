//! `oast apply`: creates or updates fleets, repositories and teams from files, after showing the
//! diff.
//!
//! Files are validated locally, then the farm computes the diff. The update is conditional on the
//! revisions shown, so it never overwrites a concurrent change.

use std::path::PathBuf;

use anyhow::Context;
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::resource::{Resource, ResourceKind, file};
use oast_proto::v1;

use super::block_on;
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{DECLINED, OutputArgs, confirm, count, note, plain};

mod wait;

/// Create or update fleets, repositories and teams from a file
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Resource file, or `-` for standard input; may be repeated
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Keep changed settings of fleets for their next version, instead of rolling them out
    #[arg(long)]
    hold: bool,
    /// Wait until the fleets run these settings, and fail if one does not
    #[arg(long, conflicts_with_all = ["hold", "dry_run"])]
    wait: bool,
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
    let Some(mut wanted) = read(&args.files)? else {
        return Ok(ProcessExit::Failed);
    };
    // Each kind can refer to the kinds before it.
    wanted.sort_by_key(|resource| match resource.kind() {
        ResourceKind::Team => 0,
        ResourceKind::Repository => 1,
        ResourceKind::Fleet => 2,
    });
    block_on(apply(args, &wanted))
}

fn read(files: &[PathBuf]) -> anyhow::Result<Option<Vec<Resource>>> {
    let mut all = Some(Vec::new());
    for path in files {
        let name = if path.as_os_str() == "-" {
            "<stdin>".to_owned()
        } else {
            path.display().to_string()
        };
        let text = crate::validate::read(path).with_context(|| format!("read {name}"))?;
        let found = oast_model::resource::parse(&name, &text);
        crate::validate::print_problems(&name, &text, found.problems)?;
        all = all.zip(found.value).map(|(mut all, mut found)| {
            all.append(&mut found);
            all
        });
    }
    Ok(all)
}

async fn apply(args: &Args, wanted: &[Resource]) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let mut shown = Vec::new();
    for resource in wanted {
        shown.push(request_apply(&client, resource, None, args.hold).await?);
    }
    let differs = |answer: &v1::ApplyResourceResponse| answer.created || !answer.changes.is_empty();
    let open = shown.iter().filter(|answer| differs(answer)).count();
    for answer in &shown {
        note(render_diff(answer).trim_end());
        if let Some(plan) = &answer.plan {
            note(plain(plan.text.trim_end()));
        }
        for text in &answer.settings_notes {
            note(plain(text));
        }
    }
    if args.dry_run || open == 0 {
        if open == 0 {
            note("Nothing to change.");
        }
        return finish(args, &client, shown).await;
    }
    if !confirm(&format!("Apply {}?", count(open, "change")), args.yes)? {
        return Ok(DECLINED);
    }
    let mut done = Vec::new();
    for (resource, answer) in wanted.iter().zip(shown) {
        if !differs(&answer) {
            done.push(answer);
            continue;
        }
        let revision = i64::try_from(answer.revision).unwrap_or(i64::MAX);
        match request_apply(&client, resource, Some(revision), args.hold).await {
            Ok(mut now) => {
                now.created = answer.created;
                note(format!(
                    "{} {} is at revision {}.",
                    now.kind, now.name, now.revision
                ));
                for text in &now.notes {
                    note(text);
                }
                if !now.rollout.is_empty() && !args.wait {
                    let id = &now.rollout;
                    note(format!(
                        "Rollout {id} brings its settings. Follow it: oast watch {id}"
                    ));
                }
                done.push(now);
            }
            Err(err) => {
                for before in done.iter().filter(|before| differs(before)) {
                    note(format!(
                        "{} {} was applied before the error.",
                        before.kind, before.name
                    ));
                }
                return Err(err);
            }
        }
    }
    finish(args, &client, done).await
}

/// Waits if that was asked for, also when nothing has changed, and prints the results.
async fn finish(
    args: &Args,
    client: &FarmClient,
    answers: Vec<v1::ApplyResourceResponse>,
) -> anyhow::Result<ProcessExit> {
    let exit = match args.wait {
        true => wait::for_settings(client, &answers).await?,
        false => ProcessExit::Ok,
    };
    print_results(args.output, answers)?;
    Ok(exit)
}

/// Prints machine-readable output. The text output has already been printed.
fn print_results(
    output: OutputArgs,
    answers: Vec<v1::ApplyResourceResponse>,
) -> anyhow::Result<()> {
    if !output.is_text() {
        let answers: Vec<_> = answers
            .into_iter()
            .map(json::ApplyResourceResponse::from)
            .collect();
        output.list(&answers, |answer| &answer.name, "", |_| String::new())?;
    }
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
        let named = format!("{} `{}`", resource.kind().as_str(), resource.name());
        match status.code() {
            // The resource passed local validation, so the farm has different rules.
            tonic::Code::InvalidArgument => CliError::failed(format!(
                "the farm does not take {named}: {}",
                plain(status.message())
            ))
            .hint("is the farm of an older version? `oast version`, `oast whoami`")
            .into(),
            tonic::Code::Aborted => CliError::failed(format!("{named} was modified concurrently"))
                .hint("the same command again shows the difference to what it is now")
                .into(),
            _ => anyhow::Error::new(status).context(named),
        }
    })
}

/// Renders a diff: `+` added, `-` removed, `~` changed.
fn render_diff(answer: &v1::ApplyResourceResponse) -> String {
    let named = plain(&format!("{} {}", answer.kind, answer.name));
    let mut text = match (answer.created, answer.changes.is_empty()) {
        (true, _) => format!("\u{1b}[32m+ {named}\u{1b}[0m (new)\n"),
        (false, true) => format!("  {named} (unchanged)\n"),
        (false, false) => format!("\u{1b}[33m~ {named}\u{1b}[0m\n"),
    };
    let width = answer
        .changes
        .iter()
        .map(|change| change.path.chars().count())
        .max()
        .unwrap_or(0);
    for change in &answer.changes {
        let path = plain(&change.path);
        let pad = " ".repeat(width.saturating_sub(path.chars().count()));
        let (before, after) = (visible(&change.before), visible(&change.after));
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
fn visible(value: &str) -> String {
    match value.trim() == value && !value.contains('\n') && plain(value) == value {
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
            plain(&render_diff(&answer)),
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
            assert_eq!(visible(value), shown);
        }
    }
}
