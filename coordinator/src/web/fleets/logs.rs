//! `/fleets/<name>?logs=TEXT`: the newest lines of all instances, replaced ones too.
//!
//! Reading them takes a call to every instance. So they are a page of their own, which is not kept
//! live, and which the script copies into the page of a small fleet.

use std::time::Duration;

use futures_util::StreamExt as _;
use maud::{Html, html};
use oast_daemon::clock::with_timeout;
use oast_proto::v1;
use oast_proto::v1::diagnosis_server::Diagnosis as _;
use oast_proto::v1::fleets_server::Fleets as _;
use tonic::Status;

use super::diagnosis;
use crate::api::ApiService;
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Log lines on a page.
pub(super) const LINES: u32 = 200;
/// How long the page waits for them.
const PATIENCE: Duration = Duration::from_secs(20);
/// The page of a larger fleet only links to its lines.
const EMBEDDED_MAX: u32 = 60;

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    name: &str,
    search: &str,
    whole: bool,
) -> Result<PageContent, Status> {
    let page = PageContent::new(format!("Logs of {name}"), "/fleets");
    if !whole {
        return Ok(page);
    }
    let request = v1::GetFleetRequest {
        fleet: name.to_owned(),
    };
    let fleet = api.fleets.get_fleet(visitor.api_request(request)).await?;
    let fleet = fleet.into_inner().name;
    let request = v1::TailFleetLogsRequest {
        fleet: fleet.clone(),
        search: search.to_owned(),
        tail: Some(LINES),
        ..v1::TailFleetLogsRequest::default()
    };
    let (log, problem) = read_lines(api, visitor, request, PATIENCE).await;
    let about = html! {
        p.crumb { a href="/fleets" { "Fleets" } " / " a href={ "/fleets/" (fleet) } { (fleet) } " / Logs" }
        div.title { h1 { "Logs" } (search_form(&fleet, search)) }
    };
    let lines = html! {
        @if !log.lines.is_empty() { (diagnosis::log_line_block(&log.lines, true)) }
        @for notice in &log.notices { p.quiet { (words::render_message(&notice.text)) } }
        @if let Some(problem) = &problem { p.empty { (words::render_message(problem)) } }
        @else if log.lines.is_empty() { p.empty { "No log lines match." } }
        @else {
            p.quiet { "At most the newest " (LINES) " lines, with times in UTC. " code { "oast fleet logs " (fleet) " -f" } " follows them." }
        }
    };
    Ok(page.with_still("about", about).with_still("found", lines))
}

/// The part of a fleet's page that leads to its lines.
pub(super) fn logs_section(fleet: &v1::Fleet) -> Html {
    html! {
        div.title { h2 { "Logs" } (search_form(&fleet.name, "")) }
        p { a href={ "/fleets/" (fleet.name) "?logs=" } data-embed[fleet.total <= EMBEDDED_MAX] { "Show the newest lines" } }
    }
}

fn search_form(fleet: &str, search: &str) -> Html {
    html! {
        form.filters action={ "/fleets/" (fleet) } {
            input type="search" name="logs" value=(search) aria-label="Search the logs" placeholder="Text" maxlength="200";
            button { "Search" }
        }
    }
}

/// The lines that could be read, and why the others could not.
pub(super) async fn read_lines(
    api: &ApiService,
    visitor: &PageVisitor,
    request: v1::TailFleetLogsRequest,
    patience: Duration,
) -> (v1::FleetLogLines, Option<String>) {
    let mut log = v1::FleetLogLines::default();
    let reading = async {
        let parts = api.diagnosis.tail_fleet_logs(visitor.api_request(request));
        let mut parts = parts.await?.into_inner();
        while let Some(part) = parts.next().await.transpose()? {
            log.lines.extend(part.lines);
            log.notices.extend(part.notices);
        }
        Ok::<(), Status>(())
    };
    let problem = match with_timeout(&**api.farm.clock(), patience, reading).await {
        Ok(outcome) => outcome.err().map(|status| status.message().to_owned()),
        Err(_) => Some("the guest daemon or the store is not responding".to_owned()),
    };
    (log, problem)
}
