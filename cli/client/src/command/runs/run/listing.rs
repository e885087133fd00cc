//! Lists runs as a table.

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::{RunListArgs, first_line};
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    ColumnRules, OutputArgs, OutputFormat, format_elapsed, format_table, format_time_ago, or_dash,
    print_note, short_commit, table_with,
};

/// Lists runs.
pub async fn list_runs(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &RunListArgs,
) -> anyhow::Result<ProcessExit> {
    let (open, limit) = (args.open, args.limit);
    let client = connect.client()?;
    let mut runs: Vec<json::Run> = Vec::new();
    let mut token = String::new();
    loop {
        let left = limit.saturating_sub(u32::try_from(runs.len()).unwrap_or(u32::MAX));
        let request = v1::ListRunsRequest {
            team: connect.explicit_team().unwrap_or_default(),
            page_size: left,
            page_token: token,
            open,
            pipeline: args.pipeline.clone(),
            repository: args.repository.clone(),
            branch: args.branch.clone(),
            commit: args.commit.clone(),
            phases: args.phases.clone(),
            since_ms: args.since.unwrap_or(0),
            until_ms: args.until.unwrap_or(0),
        };
        let page = client
            .call(|member| {
                let request = request.clone();
                async move { member.runs().list_runs(request).await }
            })
            .await?;
        for warning in &page.warnings {
            print_note(format!("warning: {warning}"));
        }
        runs.extend(page.runs.into_iter().map(json::Run::from));
        token = page.next_page_token;
        if token.is_empty() || runs.len() >= limit as usize {
            break;
        }
    }
    let filtered = [&args.pipeline, &args.repository, &args.branch, &args.commit]
        .iter()
        .any(|text| !text.is_empty())
        || !args.phases.is_empty()
        || args.since.or(args.until).is_some();
    let empty = if filtered {
        "No runs match."
    } else if open {
        "There are no active runs."
    } else {
        "There are no runs yet. Start one with `oast run`."
    };
    output.list(
        &runs,
        |run| &run.id,
        empty,
        |runs| {
            if output.format == OutputFormat::Wide {
                return wide_run_table(runs);
            }
            run_table(runs)
        },
    )?;
    if !token.is_empty() && output.is_text() {
        print_note("There are older runs. Use --limit N to show more.");
    }
    Ok(ProcessExit::Ok)
}

/// Renders runs with the columns that fit the terminal.
fn run_table(runs: &[json::Run]) -> String {
    let rules = ColumnRules {
        optional: &["AUTHOR", "TOOK", "VERSION", "NOTE", "COMMIT"],
        truncated: &["BRANCH", "SUBJECT", "AUTHOR", "NOTE"],
    };
    let headings = [
        "RUN", "STATUS", "PIPELINE", "BRANCH", "COMMIT", "SUBJECT", "AUTHOR", "VERSION", "STARTED",
        "TOOK", "NOTE",
    ];
    let rows = runs.iter().map(|run| {
        [
            run.id.clone(),
            json::state(run.status.as_ref(), &run.phase),
            or_dash(&run.pipeline),
            or_dash(&run.branch),
            or_dash(&marked_commit(short_commit(&run.commit), run.dirty, "+")),
            or_dash(&first_line(&run.subject)),
            or_dash(author_name(&run.author)),
            or_dash(&run.version),
            format_time_ago(run.started_at_ms),
            format_elapsed(run.started_at_ms, run.ended_at_ms),
            first_line(run_note(run)),
        ]
    });
    table_with(rules, headings, rows)
}

/// What a run is waiting for, or why it did not succeed.
pub fn run_note(run: &json::Run) -> &str {
    match (run.waiting.as_str(), run.phase.as_str()) {
        ("", "succeeded") if run.reason_code != "only_published" => "",
        ("", _) => &run.reason,
        (waiting, _) => waiting,
    }
}

/// The name in `Name <address>`.
fn author_name(author: &str) -> &str {
    author.split_once(" <").map_or(author, |(name, _)| name)
}

/// A commit, with a mark if the run has changes beyond it. Empty for a run without a commit.
pub(super) fn marked_commit(commit: &str, is_dirty: bool, mark: &str) -> String {
    match is_dirty && !commit.is_empty() {
        true => format!("{commit}{mark}"),
        false => commit.to_owned(),
    }
}

/// Renders every column without truncation.
fn wide_run_table(runs: &[json::Run]) -> String {
    let rows = runs.iter().map(|run| {
        let reason = match run.waiting.as_str() {
            "" => run.reason.as_str(),
            waiting => waiting,
        };
        [
            run.id.clone(),
            json::state(run.status.as_ref(), &run.phase),
            run.team.clone(),
            run.pipeline.clone(),
            run.repository.clone(),
            run.branch.clone(),
            marked_commit(short_commit(&run.commit), run.dirty, "+"),
            run.version.clone(),
            run.priority.clone(),
            run.started_by.clone(),
            format_time_ago(run.started_at_ms),
            format_elapsed(run.started_at_ms, run.ended_at_ms),
            run.subject.clone(),
            reason.to_owned(),
        ]
    });
    let heads = [
        "RUN",
        "STATUS",
        "TEAM",
        "PIPELINE",
        "REPOSITORY",
        "BRANCH",
        "COMMIT",
        "VERSION",
        "PRIORITY",
        "BY",
        "STARTED",
        "TOOK",
        "SUBJECT",
        "REASON",
    ];
    format_table(heads, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wide_list_has_the_whole_reason_for_a_wait() {
        let waiting = format!("no worker is in {}westeurope", "northeurope, ".repeat(10));
        let run = json::Run::from(v1::Run {
            waiting: waiting.clone(),
            ..v1::Run::default()
        });
        assert!(wide_run_table(&[run]).contains(&waiting));
    }

    #[test]
    fn a_run_keeps_its_subject_and_only_a_failure_adds_its_reason() {
        let row = |phase: &str| {
            run_table(&[json::Run::from(v1::Run {
                phase: phase.into(),
                subject: "Fix the cart".into(),
                author: "Ann <ann@example.com>".into(),
                reason: "the reason".into(),
                ..v1::Run::default()
            })])
        };
        assert!(row("succeeded").contains("Fix the cart  Ann  "));
        assert!(!row("succeeded").contains("the reason"));
        assert!(row("failed").contains("the reason"));
    }

    #[test]
    fn only_a_commit_is_marked_as_changed() {
        assert_eq!(marked_commit("1a2b", true, "+"), "1a2b+");
        assert_eq!(marked_commit("1a2b", false, "+"), "1a2b");
        assert_eq!(marked_commit("", true, "+"), "");
    }
}
