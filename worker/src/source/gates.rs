//! Detects gates that can never pass before the rollout starts: queries that the metrics server
//! rejects, metrics that it has never received, and labels that a placeholder cannot match.
//!
//! An application's first version introduces its metrics, so the ledger treats a missing metric as
//! an error only if the fleet already runs a version. An unreachable server may recover in time and
//! does not block the run.

mod selectors;

use oast_model::document::suggest::nearest_match;
use oast_model::pipeline::{INSTANCE_ADDRESSES, INSTANCE_NAMES, Pipeline, RolloutGate};
use oast_model::task::RolloutConcern;
use serde_json::Value;

use crate::fleets::probe::{self, ProbedPage, PrometheusServer};

/// PromQL keywords that are followed by a list of labels.
const WITH_LABELS: [&str; 6] = [
    "by",
    "without",
    "on",
    "ignoring",
    "group_left",
    "group_right",
];
/// Keywords that are not metric names, although no bracket follows them.
const WORDS: [&str; 22] = [
    "and",
    "or",
    "unless",
    "bool",
    "offset",
    "atan2",
    "inf",
    "nan",
    "sum",
    "min",
    "max",
    "avg",
    "group",
    "stddev",
    "stdvar",
    "count",
    "count_values",
    "bottomk",
    "topk",
    "quantile",
    "limitk",
    "limit_ratio",
];

/// Finds concerns about a pipeline's gates. `note` receives warnings, and a message for each
/// server that could not be queried.
pub(super) async fn find_concerns(
    usual: Option<&PrometheusServer>,
    pipeline: &Pipeline,
    mut note: impl FnMut(String),
) -> Vec<RolloutConcern> {
    let mut doubts = Vec::new();
    for rollout in &pipeline.rollout {
        for (place, gate) in (1..).zip(&rollout.gates) {
            // An error metric may not exist yet, but a near miss of another name is still a typo.
            let (url, queries) = match gate {
                RolloutGate::Prometheus(gate) => (&gate.url, vec![(&gate.query, true)]),
                RolloutGate::Compare(gate) => match gate.queries() {
                    Some((errors, requests)) => {
                        (&gate.url, vec![(requests, true), (errors, false)])
                    }
                    None => continue,
                },
                _ => continue,
            };
            let Some(server) = PrometheusServer::select(url.as_deref(), usual) else {
                continue;
            };
            for (query, needed) in queries {
                let warn = |warning: String| note(format!("warning: gate {place}: {warning}"));
                let checked = match check_query(&server, query, needed).await {
                    Ok(None) => selectors::check_selectors(&server, query, needed, warn).await,
                    problem => problem,
                };
                match checked {
                    Ok(None) => {}
                    Ok(Some(said)) => doubts.push(RolloutConcern {
                        fleet: rollout.fleet.clone(),
                        said: format!(
                            "gate {place} of fleet `{}` can never pass: {said}",
                            rollout.fleet
                        ),
                    }),
                    Err(why) => {
                        note(format!("gate {place} was not tested: {why}"));
                        break;
                    }
                }
            }
        }
    }
    doubts
}

/// The problem with a query, if any.
///
/// # Errors
/// A description of why the server could not check it.
async fn check_query(
    server: &PrometheusServer,
    query: &str,
    needed: bool,
) -> Result<Option<String>, String> {
    let url = &server.url;
    let any = query.replace(INSTANCE_ADDRESSES, ".*");
    let answer = query_prometheus(server, &any.replace(INSTANCE_NAMES, ".*")).await?;
    if let Some(error) = answer["error"].as_str() {
        let message = format!("{url} rejected `{query}`: {error}");
        // Any other error may be transient.
        return Ok((answer["errorType"] == "bad_data").then_some(message));
    }
    if !is_empty(&answer) {
        return Ok(None);
    }
    for name in metrics(query) {
        // A metric without a current value may still exist.
        let series = format!("count(last_over_time({name}[1d]))");
        if !is_empty(&query_prometheus(server, &series).await?) {
            continue;
        }
        let names = parse_json_body(server.get("/api/v1/label/__name__/values").await?);
        let names = names["data"].as_array().into_iter().flatten();
        return Ok(
            match nearest_match(&name, names.filter_map(Value::as_str)) {
                Some(near) => Some(format!(
                    "{url} has no metric `{name}`; did you mean `{near}`?"
                )),
                None => needed.then(|| format!("{url} has no metric `{name}`")),
            },
        );
    }
    Ok(None)
}

async fn query_prometheus(server: &PrometheusServer, query: &str) -> Result<Value, String> {
    let path = format!("/api/v1/query?query={}", probe::percent_encode(query));
    server.get(&path).await.map(parse_json_body)
}

fn parse_json_body(page: ProbedPage) -> Value {
    serde_json::from_slice(&page.body).unwrap_or_default()
}

/// Whether a response has an empty result. Any other kind of response does not count as empty.
fn is_empty(answer: &Value) -> bool {
    let result = answer["data"]["result"].as_array();
    result.is_some_and(Vec::is_empty)
}

/// The metrics that a query names, in order and without duplicates. Selectors on `__name__` are
/// ignored.
fn metrics(query: &str) -> Vec<String> {
    let mut metric_names: Vec<String> = Vec::new();
    let mut rest = query.trim_start();
    while let Some(first) = rest.chars().next() {
        rest = match first {
            '"' | '\'' | '`' => after_text(rest, first),
            '{' => after_bracket(rest, '}'),
            '[' => after_bracket(rest, ']'),
            // Skip address placeholders, numbers and durations.
            '$' | '0'..='9' | '.' => rest[1..]
                .trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "._".contains(c)),
            'a'..='z' | 'A'..='Z' | '_' | ':' => {
                let is_name = |c: char| c.is_ascii_alphanumeric() || "_:".contains(c);
                let (name, behind) =
                    rest.split_at(rest.find(|c| !is_name(c)).unwrap_or(rest.len()));
                let behind = behind.trim_start();
                let word = name.to_ascii_lowercase();
                let called = behind.starts_with('(');
                if called && WITH_LABELS.contains(&word.as_str()) {
                    after_bracket(behind, ')')
                } else {
                    let means = [&WITH_LABELS[..], &WORDS]
                        .iter()
                        .any(|all| all.contains(&word.as_str()));
                    if !called && !means && !metric_names.iter().any(|f| f == name) {
                        metric_names.push(name.to_owned());
                    }
                    behind
                }
            }
            other => &rest[other.len_utf8()..],
        }
        .trim_start();
    }
    metric_names
}

/// The text after a quoted string.
fn after_text(text: &str, quote: char) -> &str {
    let mut escaped = false;
    let end = text.char_indices().skip(1).find(|(_, c)| {
        let ends = *c == quote && !escaped;
        escaped = *c == '\\' && !escaped && quote != '`';
        ends
    });
    end.map_or("", |(at, _)| &text[at + 1..])
}

/// The text after a bracketed group, ignoring brackets inside strings.
fn after_bracket(text: &str, close: char) -> &str {
    let mut rest = &text[1..];
    while let Some(first) = rest.chars().next() {
        rest = match first {
            '"' | '\'' | '`' => after_text(rest, first),
            _ if first == close => return &rest[1..],
            other => &rest[other.len_utf8()..],
        };
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_are_extracted_without_functions_labels_and_keywords() {
        let query = r#"sum by (instance) (rate(http_errors_total{instance=~"$instances", path!="}"}[5m] offset 1h))
            / on(job) group_left sum(http_requests_total) > bool 0.01 or job:late:rate5m unless up == 1 and http_errors_total"#;
        assert_eq!(
            metrics(query),
            [
                "http_errors_total",
                "http_requests_total",
                "job:late:rate5m",
                "up"
            ]
        );
        assert_eq!(metrics(r#"{__name__="x"}"#), Vec::<String>::new());
        assert_eq!(
            metrics("\"a\\\"b\" + \u{fc} vector(1e3)"),
            Vec::<String>::new()
        );
    }
}
