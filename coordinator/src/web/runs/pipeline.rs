//! `/pipelines` and `/pipelines/<team>/<name>`: branches, durations over time and cache misses.

mod chart;
pub(crate) mod start;

use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::insights_server::Insights;
use oast_proto::v1::runs_server::Runs;
use serde::Deserialize;
use tonic::Status;

use super::run_list;
use crate::api::ApiService;
use crate::web::list::{ListQuery, TABLE_ROWS};
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Selects a branch of a pipeline. The default is its first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct BranchQuery {
    branch: String,
    uploads: bool,
}

pub(crate) async fn load_all(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let request = visitor.api_request(v1::ListPipelinesRequest::default());
    let pipelines = api
        .runs
        .list_pipelines(request)
        .await?
        .into_inner()
        .pipelines;
    let tables = pipeline_tables(&pipelines, list);
    Ok(PageContent::new("Pipelines", "/pipelines").with("pipelines", tables))
}

/// `name` is `TEAM/NAME`.
pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
    query: &BranchQuery,
) -> Result<PageContent, Status> {
    let request = visitor.api_request(v1::GetPipelineHistoryRequest {
        pipeline: name.to_owned(),
        branch: query.branch.clone(),
        uploads: query.uploads,
        ..v1::GetPipelineHistoryRequest::default()
    });
    let history = api
        .insights
        .get_pipeline_history(request)
        .await?
        .into_inner();
    let pipeline = history.pipeline.clone().unwrap_or_default();
    let heading = html! {
        p.crumb { a href="/pipelines" { "Pipelines" } " / " (pipeline.team) " / " (pipeline.name) }
        div.title { h1 { (pipeline.name) } div.acts { (start::start_run_button(visitor, &pipeline, &history)) } }
    };
    // The heading is never resent, so that an update does not close or reset its form.
    Ok(PageContent::new(&pipeline.name, "/pipelines")
        .with_still("about", heading)
        .with("branches", branch_tabs(&pipeline, &history.branch))
        .with("durations", durations_section(&history))
        .with("steps", step_table(&history.steps))
        .with("history", run_table(&pipeline, &history)))
}

fn pipeline_tables(pipelines: &[v1::Pipeline], list: &ListQuery) -> Html {
    let page = list.select(pipelines, TABLE_ROWS, |pipeline| {
        format!("{} {}", pipeline.team, pipeline.name)
    });
    html! {
        div.title { h1 { "Pipelines" } a.count href="/delivery" { "Delivery metrics" } }
        (page.controls("Pipeline or team"))
        @if pipelines.is_empty() {
            p.empty { "No pipeline has a result yet. " code { "oast init" } " creates your first pipeline file." }
        }
        @for team in page.items.chunk_by(|one, other| one.team == other.team) {
            table.rows {
                caption { (team[0].team) }
                thead.unseen { tr { th { "Pipeline" } th { "Branches" } } }
                tbody { @for pipeline in team { tr {
                    th scope="row" { a.row href=(pipeline_url(pipeline)) { (pipeline.name) } }
                    td.branch-list { ul { @for branch in &pipeline.branches { li {
                        a href=(branch_url(pipeline, &branch.branch)) { (branch_label(&branch.branch)) }
                        @if let Some(status) = &branch.status { " " (words::status_label(status)) }
                    } } } }
                } "\n" } }
            }
        }
        (page.footer())
    }
}

fn pipeline_url(pipeline: &v1::Pipeline) -> String {
    format!("/pipelines/{}/{}", pipeline.team, pipeline.name)
}

fn branch_url(pipeline: &v1::Pipeline, branch: &str) -> String {
    let parameter = match branch {
        "" => ("uploads", "true"),
        branch => ("branch", branch),
    };
    words::url_with_query(&pipeline_url(pipeline), &[parameter])
}

fn branch_label(branch: &str) -> &str {
    if branch.is_empty() { "Uploads" } else { branch }
}

fn branch_tabs(pipeline: &v1::Pipeline, selected: &str) -> Html {
    let is_listed = pipeline.branches.iter().any(|one| one.branch == selected);
    html! {
        ul.branch-tabs aria-label="Branches" {
            @for branch in &pipeline.branches { li {
                a href=(branch_url(pipeline, &branch.branch)) aria-current=[(branch.branch == selected).then_some("true")] {
                    (branch_label(&branch.branch))
                    @if let Some(status) = &branch.status { " " (words::status_label(status)) }
                }
            } }
            // A deleted branch keeps its history.
            @if !is_listed { li { a href=(branch_url(pipeline, selected)) aria-current="true" { (branch_label(selected)) } } }
        }
    }
}

fn durations_section(history: &v1::PipelineHistory) -> Html {
    let builds = history.runs.iter().filter(|run| run.built).count();
    html! {
        h2 { "Duration" }
        @if history.runs.is_empty() { p.empty { "No run has finished yet." } } @else {
            @for slowdown in &history.slowdowns {
                p.slowdown {
                    (slowdown.subject()) " grew from " b { (words::format_duration_ms(slowdown.before_ms)) } " to "
                    b { (words::format_duration_ms(slowdown.after_ms)) } " at "
                    a href={ "/runs/" (slowdown.run) } {
                        @if slowdown.commit.is_empty() { (slowdown.run) } @else { code { (words::short_hash(&slowdown.commit)) } }
                    } "."
                }
            }
            @if history.slowdowns.is_empty() && builds > 1 {
                p.quiet { "No step or stage has become noticeably slower in the last " (builds) " successful builds." }
            }
            (chart::stacked_bars(&history.runs))
        }
    }
}

fn step_table(steps: &[v1::StepStatistics]) -> Html {
    html! {
        @if !steps.is_empty() {
            h2 { "Steps" }
            table.rows {
                thead { tr {
                    th { "Step" } th.number { "Last execution" } th.number { "Median" } th.number { "Cache hits" }
                } }
                tbody { @for step in steps { tr {
                    td.wide { (step.title) }
                    td.number data-label="Last" { (words::span_or_dash(step.latest_ms)) }
                    td.number data-label="Median" { (words::span_or_dash(step.median_ms)) }
                    td.number data-label="Cache hits" { (step.cached) " of " (step.cached + step.executed) }
                } } }
            }
        }
    }
}

fn run_table(pipeline: &v1::Pipeline, history: &v1::PipelineHistory) -> Html {
    let filter = [
        ("team", pipeline.team.as_str()),
        ("pipeline", pipeline.name.as_str()),
        ("branch", history.branch.as_str()),
    ];
    html! {
        div.title { h2 { "Runs" } a.count href=(words::url_with_query("/runs", &filter)) { "All runs" } }
        @if !history.runs.is_empty() {
            table.rows {
                thead { tr {
                    th { "State" } th { "Run and cache misses" } th { "Commit" } th { "Started" }
                    th.number { "Cached steps" } th.number { "Build time" }
                } }
                tbody { @for timed in &history.runs { @if let Some(run) = &timed.run { (run_row(timed, run)) "\n" } } }
            }
        }
    }
}

fn run_row(timed: &v1::TimedRun, run: &v1::Run) -> Html {
    html! {
        tr {
            td { (run_list::run_status_label(run)) }
            td.wide {
                a.row href={ "/runs/" (run.id) } { (run_list::run_title(run)) }
                p.reason { (chart::describe_stages(timed)) }
                @for miss in &timed.misses {
                    p.reason { "Cache miss at " b { (miss.step) } ": " (words::render_message(&miss.reason)) }
                }
            }
            td { (words::source_label(&run.commit, "", run.dirty)) }
            td { (words::past_time(run.started_at_ms)) }
            td.number data-label="Cached steps" { (timed.cached_steps) " of " (timed.cached_steps + timed.executed_steps) }
            td.number data-label="Build time" { (words::format_duration_ms(timed.total_ms())) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slowdown_names_its_step_and_links_to_its_commit() {
        let history = v1::PipelineHistory {
            runs: vec![v1::TimedRun::default()],
            slowdowns: vec![v1::Slowdown {
                name: "make <all>".into(),
                is_step: true,
                run: "r-7".into(),
                commit: "0965269b0965269b".into(),
                before_ms: 1000,
                after_ms: 9000,
            }],
            ..v1::PipelineHistory::default()
        };
        let text = durations_section(&history).into_string();
        let sentence = "make &lt;all&gt;&quot; grew from <b>1.0 s</b> to <b>9.0 s</b> at \
                        <a href=\"/runs/r-7\"><code>0965269b</code></a>.";
        assert!(text.contains(sentence), "{text}");
    }

    #[test]
    fn tabs_link_to_branches_and_uploads_and_mark_the_selected_one() {
        let branches = ["a/b&c", ""].map(|name| v1::PipelineBranch {
            branch: name.into(),
            ..v1::PipelineBranch::default()
        });
        let pipeline = v1::Pipeline {
            team: "pay".into(),
            name: "web".into(),
            branches: branches.into(),
            ..v1::Pipeline::default()
        };
        let text = branch_tabs(&pipeline, "").into_string();
        for link in [
            "<a href=\"/pipelines/pay/web?branch=a%2Fb%26c\">a/b&amp;c</a>",
            "<a href=\"/pipelines/pay/web?uploads=true\" aria-current=\"true\">Uploads</a>",
        ] {
            assert!(text.contains(link), "{link} in {text}");
        }
    }
}
