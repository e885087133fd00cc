//! Logs Ingestion: accepts rows for the streams of data collection rules, and enforces the
//! service's limits.
//!
//! The control API declares a rule with the columns of its streams, as a template does in the real
//! Azure. Unknown columns are dropped silently, as in Azure, but are counted here. A body is
//! accepted completely or not at all.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;

use flate2::read::GzDecoder;
use serde_json::{Value, json};

use crate::time::Moment;
use crate::wire::http::{Method, Reply, Request};
use crate::wire::json;
use crate::wire::problem::Problem;

/// The path prefix.
pub const PREFIX: &str = "/dataCollectionRules/";
/// 1 MB, for the compressed and for the uncompressed body.
const LARGEST: u64 = 1_000_000;
/// The rate limit per rule.
const CALLS_A_MINUTE: u64 = 12_000;
/// An older `TimeGenerated` is replaced by the time of arrival (`log-standard-columns.md` in
/// MicrosoftDocs/azure-monitor-docs).
const OLDEST_MS: u64 = 2 * 24 * 3600 * 1000;
/// Rows that the control API can show.
const REMEMBERED: usize = 100_000;

/// Data collection rules and the rows that they received.
#[derive(Debug, Default)]
pub struct Rules {
    /// Columns by rule and stream.
    streams: BTreeMap<(String, String), BTreeSet<String>>,
    rows: Vec<(String, Value)>,
    taken: u64,
    strangers: BTreeSet<String>,
    window: (u64, u64),
}

impl Rules {
    /// Declares a rule: `{"id": "dcr-1", "streams": {"Custom-T": ["TimeGenerated", …]}}`.
    ///
    /// # Errors
    /// The declaration is malformed.
    pub fn declare(&mut self, rule: &Value) -> Result<(), String> {
        let id = json::text(rule, "id").ok_or("id")?;
        let streams = rule.get("streams").and_then(Value::as_object);
        for (stream, columns) in streams.ok_or("streams")? {
            let columns = columns.as_array().ok_or("a list of columns")?.iter();
            let columns = columns.filter_map(Value::as_str).map(str::to_owned);
            let key = (id.to_owned(), stream.clone());
            self.streams.insert(key, columns.collect());
        }
        Ok(())
    }

    /// The accepted rows, for the control API.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let row = |(stream, row): &(String, Value)| json!({"stream": stream, "row": row});
        let rows: Vec<Value> = self.rows.iter().map(row).collect();
        json!({"taken": self.taken, "rows": rows, "unknownColumns": self.strangers})
    }

    /// Handles an ingestion request.
    ///
    /// # Errors
    /// The request is rejected.
    pub fn answer(&mut self, request: &Request, now: Moment) -> Result<Reply, Problem> {
        if request.method != Method::Post {
            return Err(Problem::no_method(request.method.name()));
        }
        let rest = &request.path[PREFIX.len()..];
        let (rule, stream) = rest.split_once("/streams/").unwrap_or((rest, ""));
        let key = (rule.to_owned(), stream.to_owned());
        let Some(columns) = self.streams.get(&key) else {
            if self.streams.keys().any(|(known, _)| known == rule) {
                let message = format!(
                    "The stream {stream} was not configured in the data collection rule with immutable Id {rule}."
                );
                return Err(Problem::new(400, "InvalidStream", message));
            }
            let message =
                format!("Data collection rule '{rule}' with stream '{stream}' was not found.");
            return Err(Problem::new(404, "NotFound", message));
        };
        let minute = now.0 / 60_000;
        if self.window.0 != minute {
            self.window = (minute, 0);
        }
        self.window.1 += 1;
        if self.window.1 > CALLS_A_MINUTE {
            let problem = Problem::new(
                429,
                "TooManyRequests",
                "The rule's requests per minute are used up.",
            );
            return Err(problem.with("retry-after", (60 - now.0 / 1000 % 60).to_string()));
        }
        let rows = rows(request)?;
        let oldest = Moment(now.0.saturating_sub(OLDEST_MS)).short();
        for mut row in rows {
            // Times in UTC sort as text.
            if json::text(&row, "TimeGenerated").is_some_and(|time| *time < *oldest) {
                row["TimeGenerated"] = json!(now.short());
            }
            let members = row.as_object().into_iter().flat_map(serde_json::Map::keys);
            let unknown = members.filter(|name| !columns.contains(*name));
            self.strangers.extend(unknown.cloned());
            self.taken += 1;
            if self.rows.len() < REMEMBERED {
                self.rows.push((stream.to_owned(), row));
            }
        }
        Ok(Reply::empty(204))
    }
}

fn rows(request: &Request) -> Result<Vec<Value>, Problem> {
    let too_large = || {
        let message = "The request exceeds the maximum size of 1 MB.";
        Problem::new(413, "ContentLengthLimitExceeded", message)
    };
    let mut text = Vec::new();
    let packed = request.header("content-encoding") == Some("gzip");
    let read = match packed {
        true => GzDecoder::new(&request.body[..])
            .take(LARGEST + 1)
            .read_to_end(&mut text),
        false => (&request.body[..]).take(LARGEST + 1).read_to_end(&mut text),
    };
    if read.is_err() {
        return Err(Problem::new(
            400,
            "InvalidContentEncoding",
            "The body is not gzip.",
        ));
    }
    if text.len() as u64 > LARGEST || request.body.len() as u64 > LARGEST {
        return Err(too_large());
    }
    match serde_json::from_slice(&text) {
        Ok(Value::Array(rows)) if rows.iter().all(Value::is_object) => Ok(rows),
        _ => Err(Problem::new(
            400,
            "InvalidRequestContent",
            "The body is not a JSON array of objects.",
        )),
    }
}
