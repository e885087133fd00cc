//! `/runs`: every run, newest first, by team, pipeline, branch and phase.

use maud::{Html, html};
use oast_model::reason::released;
use oast_proto::v1;
use oast_proto::v1::runs_server::Runs;
use serde::Deserialize;
use tonic::Status;

use crate::api::ApiService;
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Runs on the page.
const RUNS: u32 = 50;
/// The phases offered in the filter.
const PHASES: [&str; 6] = [
    "baking",
    "rolling_out",
    "succeeded",
    "failed",
    "errored",
    "cancelled",
];

/// The list's filters from the URL. An empty field matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct RunQuery {
    team: String,
    pipeline: String,
    branch: String,
    phase: String,
    after: String,
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    query: &RunQuery,
) -> Result<PageContent, Status> {
    let request = v1::ListRunsRequest {
        team: query.team.clone(),
        pipeline: query.pipeline.clone(),
        branch: query.branch.clone(),
        phases: list_of_nonempty(&query.phase),
        page_size: RUNS,
        page_token: query.after.clone(),
        ..v1::ListRunsRequest::default()
    };
    let response = api
        .runs
        .list_runs(visitor.api_request(request))
        .await?
        .into_inner();
    Ok(run_list_page(query, &response))
}

/// A one-element list with the text, or an empty list if the text is empty.
pub(crate) fn list_of_nonempty(text: &str) -> Vec<String> {
    Some(text.to_owned())
        .filter(|text| !text.is_empty())
        .into_iter()
        .collect()
}

fn run_list_page(query: &RunQuery, response: &v1::ListRunsResponse) -> PageContent {
    let filters = html! {
        h1 { "Runs" }
        form.filters role="search" {
            (filter_text_field("Team", &query.team))
            (filter_text_field("Pipeline", &query.pipeline))
            (filter_text_field("Branch", &query.branch))
            (filter_select("Phase", &query.phase, &PHASES))
            button { "Show" }
        }
    };
    let list = html! {
        @for warning in &response.warnings { p.empty { "Warning: " (warning) "." } }
        @if response.runs.is_empty() {
            p.empty { "No matching runs. Push to a repository, or run " code { "oast run" } "." }
        } @else { (run_table(&response.runs)) }
        @if !response.next_page_token.is_empty() {
            p.pages { a rel="next" href=(next_page_url(query, &response.next_page_token)) { "Older runs →" } }
        }
    };
    PageContent::new("Runs", "/runs")
        .with_still("filters", filters)
        .with("runs", list)
}

/// A text field of a filter form. Its parameter is the label in lower case.
pub(crate) fn filter_text_field(label: &str, value: &str) -> Html {
    html! { label { span { (label) } input name=(label.to_ascii_lowercase()) value=(value) autocomplete="off" spellcheck="false"; } }
}

/// A phase selector of a filter form. Its parameter is the label in lower case.
pub(crate) fn filter_select(label: &str, value: &str, of: &[&str]) -> Html {
    html! {
        label { span { (label) }
            select name=(label.to_ascii_lowercase()) {
                option value="" { "any" }
                @for one in of { option value=(one) selected[*one == value] { (words::phase_text(one)) } }
            }
        }
    }
}

fn next_page_url(query: &RunQuery, token: &str) -> String {
    let mut address = format!("/runs?after={token}");
    for (name, value) in [
        ("team", &query.team),
        ("pipeline", &query.pipeline),
        ("branch", &query.branch),
        ("phase", &query.phase),
    ] {
        if !value.is_empty() {
            address.push('&');
            address.push_str(name);
            address.push('=');
            append_percent_encoded(value, &mut address);
        }
    }
    address
}

/// Percent-encodes a query value.
fn append_percent_encoded(value: &str, out: &mut String) {
    use std::fmt::Write as _;
    for byte in value.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => out.push(byte.into()),
            _ => {
                let _ = write!(out, "%{byte:02X}");
            }
        }
    }
}

fn run_table(runs: &[v1::Run]) -> Html {
    html! {
        table.rows {
            thead { tr {
                th { "State" } th { "Run" } th { "Pipeline" } th { "Source" } th { "Image" }
                th { "Started" } th.number { "Duration" }
            } }
            tbody { @for run in runs { tr {
                td { (run_status_label(run)) }
                td.wide {
                    a.row href={ "/runs/" (run.id) } { (run_title(run)) }
                    @if !run.waiting.is_empty() { p.reason { (words::render_message(&run.waiting)) } }
                    @if !run.reason.is_empty() && run.phase != "succeeded" { p.reason { (words::render_message(&run.reason)) } }
                }
                td { @if run.pipeline.is_empty() { (run.repository) } @else { (run.pipeline) } " " span.quiet { (run.team) } }
                td { (words::source_label(&run.commit, &run.branch, run.dirty)) }
                td { (words::version_link(&run.version)) }
                td { (words::past_time(run.started_at_ms)) }
                td.number data-label="Duration" { (words::elapsed_time(run.started_at_ms, run.ended_at_ms)) }
            } } }
        }
    }
}

/// A run's status.
pub(crate) fn run_status_label(run: &v1::Run) -> Html {
    run.status
        .as_ref()
        .map_or_else(|| words::phase_label(&run.phase), words::status_label)
}

/// Whether the stored cause only repeats who started the run.
pub(super) fn is_manual(run: &v1::Run) -> bool {
    run.cause == released::manual_run_cause(&run.started_by)
}

/// Why a run started.
pub(crate) fn run_cause(run: &v1::Run) -> &str {
    if is_manual(run) {
        "started manually"
    } else {
        &run.cause
    }
}

/// The subject of the commit, or what is known so far.
pub(crate) fn run_title(run: &v1::Run) -> String {
    match (run.subject.as_str(), run.repository.as_str()) {
        ("", "") => format!("{}, {}", run.id, run_cause(run)),
        ("", repository) => format!("{repository}, {}", run_cause(run)),
        (subject, _) => subject.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manual_run_without_a_commit_is_titled_by_its_id() {
        let run = v1::Run {
            id: "r-9".into(),
            cause: "asked by admin".into(),
            started_by: "admin".into(),
            ..v1::Run::default()
        };
        assert_eq!(run_title(&run), "r-9, started manually");
    }

    #[test]
    fn the_next_page_has_the_same_filter() {
        let asked = RunQuery {
            team: "pay".into(),
            branch: "a/b&c".into(),
            ..RunQuery::default()
        };
        assert_eq!(
            next_page_url(&asked, "T"),
            "/runs?after=T&team=pay&branch=a%2Fb%26c"
        );
    }
}
