//! A run's log over HTTP: as text, or as JSON that the page's script shows and follows.
//!
//! ```text
//! GET /runs/<id>/log                  plain text of everything written so far
//! GET /runs/<id>/log?lines            one JSON object per message, streamed until the run ends
//! GET /runs/<id>/log?lines&after=P    the same, resuming at the last object's positions `P`
//! ```
//!
//! `/rollouts/<id>/log` has the log of a rollout's hooks, and `/commands/<id>/log` that of one
//! execution.

use std::collections::VecDeque;
use std::convert::Infallible;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use oast_model::ids::{ExecutionId, RolloutId};
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets;
use oast_proto::v1::runs_server::Runs;
use serde::{Deserialize, Serialize};
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};

use super::ansi;
use crate::api::{ApiService, ResponseStream};
use crate::web::page::error_page;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// Lines of the log in the page itself, for readers without the script.
const LINES: usize = 200;
/// Maximum lines read for that excerpt, so that a page does not wait for a long log.
const LINES_READ: usize = 5000;

#[derive(Deserialize)]
pub(crate) struct LogQuery {
    lines: Option<String>,
    #[serde(default)]
    after: String,
}

/// A message for the script: lines as `[time, task, step, stream, text]`, and the position to
/// resume from.
#[derive(Serialize)]
struct LogMessage<'l> {
    after: String,
    lines: Vec<(u64, &'l str, i32, &'l str, String)>,
}

pub(crate) async fn serve_log(
    State(api): State<ApiService>,
    Extension(visitor): Extension<PageVisitor>,
    Path(id): Path<String>,
    Query(query): Query<LogQuery>,
) -> Response {
    let lines = query.lines.is_some();
    let Some(after) = read_positions(&query.after) else {
        let wrong = Status::new(Code::InvalidArgument, "`after` is not a valid log position");
        return error_page(&api, &visitor, &wrong);
    };
    let stream = match open_log_stream(&api, &visitor, id, lines, after).await {
        Ok(stream) => stream,
        Err(status) => return error_page(&api, &visitor, &status),
    };
    let mut at = LogPositions::default();
    // A mid-stream failure ends the response, and the script reconnects.
    let text = stream
        .map_while(Result::ok)
        .map(move |found| Ok::<_, Infallible>(render_log_chunk(&found, lines, &mut at)));
    let kind = if lines {
        "application/x-ndjson"
    } else {
        "text/plain; charset=utf-8"
    };
    let about = [(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-store")];
    (about, Body::from_stream(text)).into_response()
}

/// The folder of the pages of a run, rollout or execution.
fn section_of(id: &str) -> &'static str {
    match (id.parse::<RolloutId>(), id.parse::<ExecutionId>()) {
        (Ok(_), _) => "rollouts",
        (_, Ok(_)) => "commands",
        _ => "runs",
    }
}

/// The path of the log of a run, rollout or execution.
pub(crate) fn log_path(id: &str) -> String {
    format!("/{}/{id}/log", section_of(id))
}

async fn open_log_stream(
    api: &ApiService,
    visitor: &PageVisitor,
    id: String,
    follow: bool,
    after: Vec<v1::LogPosition>,
) -> Result<ResponseStream<v1::LogLines>, Status> {
    let lines = if section_of(&id) == "runs" {
        let request = v1::TailLogsRequest {
            run: id,
            task: String::new(),
            follow,
            after,
        };
        api.runs.tail_logs(visitor.api_request(request)).await?
    } else {
        let request = v1::TailCommandLogRequest {
            of: id,
            follow,
            after,
        };
        api.fleets
            .tail_command_log(visitor.api_request(request))
            .await?
    };
    Ok(lines.into_inner())
}

/// The read position in each of the run's logs.
#[derive(Default)]
struct LogPositions(Vec<v1::LogPosition>);

impl LogPositions {
    fn advance(&mut self, new: &[v1::LogPosition]) {
        for position in new {
            let same = |old: &&mut v1::LogPosition| {
                old.task == position.task && old.token == position.token
            };
            match self.0.iter_mut().find(same) {
                Some(old) => old.offset = position.offset,
                None => self.0.push(position.clone()),
            }
        }
    }

    fn text(&self) -> String {
        let parts = self.0.iter();
        let parts = parts.map(|at| format!("{}~{}~{}", at.task, at.token, at.offset));
        parts.collect::<Vec<_>>().join("_")
    }
}

fn read_positions(text: &str) -> Option<Vec<v1::LogPosition>> {
    let parts = text.split('_').filter(|part| !part.is_empty());
    parts
        .map(|part| {
            let mut words = part.split('~');
            let position = v1::LogPosition {
                task: words.next()?.to_owned(),
                token: words.next()?.parse().ok()?,
                offset: words.next()?.parse().ok()?,
            };
            words.next().is_none().then_some(position)
        })
        .collect()
}

fn render_log_chunk(log_lines: &v1::LogLines, lines: bool, at: &mut LogPositions) -> Bytes {
    if !lines {
        let mut out = String::new();
        for line in &log_lines.lines {
            out.push_str(&words::format_time_of_day(line.at_ms));
            out.push(' ');
            out.push_str(&ansi::strip_colours(&line.text));
            out.push('\n');
        }
        return out.into();
    }
    at.advance(&log_lines.positions);
    let lines = log_lines.lines.iter().map(|line| {
        let text = String::from_utf8_lossy(&line.text).into_owned();
        let (task, stream) = (line.task.as_str(), line.stream.as_str());
        (line.at_ms, task, line.step, stream, text)
    });
    let message = LogMessage {
        after: at.text(),
        lines: lines.collect(),
    };
    let mut out = serde_json::to_vec(&message).expect("numbers and texts");
    out.push(b'\n');
    out.into()
}

/// The last lines of the log, or of the part that was read if the log is long, and whether it is
/// long.
type LogExcerpt = Result<(VecDeque<v1::LogLine>, bool), Status>;

pub(crate) async fn last_lines(api: &ApiService, visitor: &PageVisitor, id: &str) -> LogExcerpt {
    let mut stream = open_log_stream(api, visitor, id.to_owned(), false, Vec::new()).await?;
    let (mut last, mut read) = (VecDeque::new(), 0);
    while let Some(log_lines) = stream.next().await {
        for line in log_lines?.lines {
            if last.len() == LINES {
                last.pop_front();
            }
            last.push_back(line);
            read += 1;
        }
        if read >= LINES_READ {
            return Ok((last, true));
        }
    }
    Ok((last, false))
}

/// The log section of a page. It works without the script, which takes it over if available.
pub(crate) fn log_section(id: &str, lines: &LogExcerpt) -> Html {
    html! {
        div.tools {
            h2 { "Log" }
            div.scripted hidden {
                label.search { span.unseen { "Search the log" }
                    input id="find" type="search" placeholder="Search" autocomplete="off" spellcheck="false"; }
                output id="found" for="find" {}
                button id="before" title="previous match (N)" aria-label="Previous match" { "↑" }
                button id="next" title="next match (n)" aria-label="Next match" { "↓" }
                label { input id="follow" type="checkbox" checked; " follow" }
            }
            a href=(log_path(id)) { "as text" }
        }
        div id="lines" tabindex="0" role="region" aria-label="Log" data-log={ (log_path(id)) "?lines" } {
            @match lines {
                Ok((lines, _)) if lines.is_empty() => { p.empty { "No log lines yet." } }
                Ok((lines, more)) => {
                    @for line in lines { (render_log_line(line)) }
                    @if *more { p.empty { "The log continues: view it as text." } }
                }
                Err(status) => { p.problem { (status.message()) } }
            }
        }
    }
}

/// Renders one line in the same way as the script.
fn render_log_line(line: &v1::LogLine) -> Html {
    html! { p.(line.stream) { i { (words::format_time_of_day(line.at_ms)) } span { (ansi::render_coloured_line(&line.text)) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_positions_round_trip_through_their_text_form() {
        let position = |task: &str, offset| v1::LogPosition {
            task: task.into(),
            token: 7,
            offset,
        };
        let mut at = LogPositions::default();
        at.advance(&[position("t-1", 5), position("t-2", 6)]);
        at.advance(&[position("t-1", 9)]);
        assert_eq!(at.text(), "t-1~7~9_t-2~7~6");
        assert_eq!(read_positions(&at.text()), Some(at.0));
        assert_eq!(read_positions(""), Some(vec![]));
        for wrong in ["t-1", "t-1~x~1", "t-1~1~1~1"] {
            assert_eq!(read_positions(wrong), None, "{wrong}");
        }
    }
}
