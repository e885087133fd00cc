//! `oast pipeline history`: the durations and cache misses of a branch's recent runs.

use std::fmt::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::browser::{path_with_query, show_page};
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    self, OutputArgs, format_duration_ms, format_table, or_dash, prefixed_line, short_commit,
    strip_control_sequences,
};

/// The arguments of `oast pipeline history`.
#[derive(Debug, clap::Args)]
pub struct HistoryArgs {
    /// Pipeline name
    #[arg(value_name = "PIPELINE")]
    name: String,
    /// Branch to show [default: the default branch]
    #[arg(long, value_name = "BRANCH")]
    branch: Option<String>,
    /// Show the runs of uploaded files instead of a branch
    #[arg(long, conflicts_with = "branch")]
    uploads: bool,
    /// Maximum number of runs
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=100))]
    limit: u32,
    /// Open the page in a browser
    #[arg(long, conflicts_with = "limit")]
    web: bool,
}

/// Runs `oast pipeline history`.
pub async fn run(
    connect: &ConnectArgs,
    output: OutputArgs,
    args: &HistoryArgs,
) -> anyhow::Result<ProcessExit> {
    let request = v1::GetPipelineHistoryRequest {
        pipeline: args.name.clone(),
        team: connect.explicit_team().unwrap_or_default(),
        branch: args.branch.clone().unwrap_or_default(),
        uploads: args.uploads,
        limit: args.limit,
    };
    let history = connect
        .client()?
        .call(|member| {
            let request = request.clone();
            async move { member.insights().get_pipeline_history(request).await }
        })
        .await?;
    if args.web {
        return show_page(connect, output, &page_path(&history, args.uploads));
    }
    let value = json::PipelineHistory::from(history.clone());
    output.one(&args.name, &value, || render_history(&history))?;
    Ok(ProcessExit::Ok)
}

fn page_path(history: &v1::PipelineHistory, uploads: bool) -> String {
    let pipeline = history.pipeline.clone().unwrap_or_default();
    let path = format!("/pipelines/{}/{}", pipeline.team, pipeline.name);
    match uploads {
        true => format!("{path}?uploads=true"),
        false => path_with_query(&path, &[("branch", &history.branch)]),
    }
}

fn render_history(history: &v1::PipelineHistory) -> String {
    let source = match history.branch.as_str() {
        "" => "uploaded files".to_owned(),
        branch => format!("branch {}", strip_control_sequences(branch)),
    };
    let runs = history.runs.iter();
    let runs: Vec<(&v1::TimedRun, &v1::Run)> = runs
        .filter_map(|timed| Some((timed, timed.run.as_ref()?)))
        .collect();
    if runs.is_empty() {
        return format!("No run of {source} has finished.\n");
    }
    let mut text = format!("Runs of {source}, excluding rollouts and approvals:\n");
    let rows = runs.iter().map(|(timed, run)| {
        let steps = timed.cached_steps + timed.executed_steps;
        [
            run.id.clone(),
            or_dash(short_commit(&run.commit)),
            output::state_or_phase(run.status.as_ref(), &run.phase).replace('_', " "),
            format_duration_ms(timed.total_ms()),
            format_duration_ms(timed.queue_ms),
            format_duration_ms(timed.steps_ms),
            format_duration_ms(timed.disk_ms),
            format_duration_ms(timed.test_ms),
            format!("{}/{steps}", timed.cached_steps),
        ]
    });
    let heads = [
        "RUN", "COMMIT", "STATUS", "TOTAL", "QUEUE", "STEPS", "DISK", "TEST", "CACHED",
    ];
    text.push_str(&format_table(heads, rows));
    if runs.iter().any(|(timed, _)| !timed.misses.is_empty()) {
        text.push_str("\nCache misses:\n");
    }
    for (timed, run) in &runs {
        for miss in &timed.misses {
            let (step, reason) = (
                strip_control_sequences(&miss.step),
                strip_control_sequences(&miss.reason),
            );
            let prefix = format!("  {}  ", strip_control_sequences(&run.id));
            text.push_str(&prefixed_line(&prefix, &format!("{step}: {reason}")));
        }
    }
    if !history.slowdowns.is_empty() {
        text.push('\n');
    }
    for slowdown in &history.slowdowns {
        let _ = writeln!(
            text,
            "{}",
            strip_control_sequences(&describe_slowdown(slowdown))
        );
    }
    text
}

fn describe_slowdown(slowdown: &v1::Slowdown) -> String {
    let place = match slowdown.commit.as_str() {
        "" => slowdown.run.clone(),
        commit => format!("{} ({})", short_commit(commit), slowdown.run),
    };
    let (before, after) = (
        format_duration_ms(slowdown.before_ms),
        format_duration_ms(slowdown.after_ms),
    );
    let subject = slowdown.subject();
    format!("{subject} grew from {before} to {after} at {place}.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_ends_with_cache_misses_and_slowdowns() {
        let history = v1::PipelineHistory {
            branch: "main".into(),
            runs: vec![v1::TimedRun {
                run: Some(v1::Run {
                    id: "r-7".into(),
                    ..v1::Run::default()
                }),
                misses: vec![v1::CacheMiss {
                    step: "make\u{1b}[31m".into(),
                    reason: "file a changed since r-5".into(),
                }],
                ..v1::TimedRun::default()
            }],
            slowdowns: vec![v1::Slowdown {
                name: "test".into(),
                run: "r-7".into(),
                before_ms: 1000,
                after_ms: 9000,
                ..v1::Slowdown::default()
            }],
            ..v1::PipelineHistory::default()
        };
        let text = render_history(&history);
        let end = "\nCache misses:\n  r-7  make: file a changed since r-5\n\n\
                   The test stage grew from 1.0s to 9.0s at r-7.\n";
        assert!(text.ends_with(end), "{text}");
    }
}
