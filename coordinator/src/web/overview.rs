//! `/`: incidents, the deployment board, and the builds in progress.

use std::time::Duration;

use futures_util::future::try_join_all;
use maud::{Html, html};
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets;
use oast_proto::v1::runs_server::Runs;
use tonic::Status;

use super::fleets::board::{self, BoardData};
use super::fleets::{attention, fleet};
use super::list::ListQuery;
use super::page::PageContent;
use super::rollouts::rollout;
use super::runs::{run, run_list};
use super::teams::visitor::PageVisitor;
use super::words;
use crate::api::ApiService;

/// Number of active runs shown with their steps.
const OPEN: u32 = 12;
/// Number of active rollouts whose incidents get their buttons.
const ROLLOUTS: u32 = 200;
/// How long the page waits for the distances between fleets. The others appear at its next refresh.
const DISTANCE_PATIENCE: Duration = Duration::from_millis(25);
/// The phases of a run before its rollouts, which the board shows.
const BUILDING: [&str; 4] = ["source", "baking", "testing", "publishing"];

pub(super) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let rollouts = v1::ListRolloutsRequest {
        phases: rollout::OPEN.map(str::to_owned).to_vec(),
        page_size: ROLLOUTS,
        ..v1::ListRolloutsRequest::default()
    };
    let board = v1::GetBoardRequest::default();
    // Each call waits for the leader, so they wait together.
    let ((open, has_more), rollouts, pipelines, fleets, board) = tokio::try_join!(
        building_runs(api, visitor),
        api.fleets.list_rollouts(visitor.api_request(rollouts)),
        api.runs
            .list_pipelines(visitor.api_request(v1::ListPipelinesRequest::default())),
        fleet::load_visible_fleets(api, visitor),
        api.fleets.board(&visitor.caller, &board, DISTANCE_PATIENCE),
    )?;
    let rollouts = rollouts.into_inner().rollouts;
    let pipelines = pipelines.into_inner().pipelines;
    let attention = attention::load_section(api, visitor, &fleets, &rollouts, &pipelines).await?;
    let data = BoardData {
        board: &board,
        fleets: &fleets,
        pipelines: &pipelines,
        list,
    };
    let board = board::board_section(visitor, data).await;
    Ok(PageContent::new("Board", "/")
        .with_still("heading", html! { h1 { "Deployment board" } })
        .with("attention", attention)
        .with("board", board)
        .with("now", builds_section(&open, has_more)))
}

/// The newest runs that are being built, with their tasks, and whether there are more.
async fn building_runs(
    api: &ApiService,
    visitor: &PageVisitor,
) -> Result<(Vec<v1::Run>, bool), Status> {
    let request = v1::ListRunsRequest {
        open: true,
        phases: BUILDING.map(str::to_owned).to_vec(),
        page_size: OPEN,
        ..v1::ListRunsRequest::default()
    };
    let (_, response) = api.runs.list_runs_locally(&visitor.caller, request).await?;
    let mut calls = Vec::new();
    for run in response.runs {
        calls.push(
            api.runs
                .get_run(visitor.api_request(v1::GetRunRequest { run: run.id })),
        );
    }
    let open = try_join_all(calls).await?.into_iter();
    let open = open.map(tonic::Response::into_inner).collect();
    Ok((open, !response.next_page_token.is_empty()))
}

fn builds_section(open: &[v1::Run], has_more: bool) -> Html {
    html! {
        h2 { "Builds" @if !open.is_empty() { " " span.count { (open.len()) @if has_more { "+" } } } }
        @if open.is_empty() {
            p.empty { "No build is running. Push a commit, or use " code { "oast run" } "." }
        } @else {
            ul.open { @for run in open { li { (open_run(run)) } } }
        }
        @if has_more { p { a href="/runs" { "All runs" } } }
    }
}

fn open_run(run: &v1::Run) -> Html {
    html! {
        (run_list::run_status_label(run))
        div.what {
            a.row href={ "/runs/" (run.id) } { (run_list::run_title(run)) }
            p.quiet { (run.pipeline) " " (words::source_label(&run.commit, &run.branch, run.dirty)) }
        }
        p.doing { (words::render_message(&run::current_activity(run))) }
        (words::elapsed_time(run.started_at_ms, 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_says_why_it_waits() {
        let run = v1::Run {
            tasks: vec![v1::Task {
                kind: "bake".into(),
                phase: "waiting".into(),
                waiting: "no worker is connected".into(),
                ..v1::Task::default()
            }],
            ..v1::Run::default()
        };
        let text = builds_section(&[run], false).into_string();
        assert!(text.contains("no worker is connected"), "{text}");
        assert!(
            builds_section(&[], false)
                .into_string()
                .contains("No build")
        );
    }
}
