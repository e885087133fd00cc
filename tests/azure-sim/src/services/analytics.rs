//! Log Analytics queries. Queries are not evaluated: each returns, in the service's format, the
//! table that the control API registered for a substring of it.

use serde_json::{Value, json};

use crate::wire::http::{Method, Reply, Request};
use crate::wire::json;
use crate::wire::problem::Problem;

/// The path prefix.
pub const PREFIX: &str = "/v1/workspaces/";

/// Canned results for queries.
#[derive(Debug, Default)]
pub struct Answers(Vec<(String, Value, bool)>);

impl Answers {
    /// Adds a result: `{"contains": part of the query, "rows": [[...]]}`. The last match wins.
    /// With `"partial": true`, the response says that the result is incomplete.
    pub fn add(&mut self, answer: &Value) {
        let contains = json::text(answer, "contains").unwrap_or_default();
        let rows = answer.get("rows").cloned().unwrap_or_else(|| json!([]));
        self.0
            .push((contains.to_owned(), rows, answer["partial"] == true));
    }

    /// Answers a query.
    ///
    /// # Errors
    /// No result is registered for the query.
    pub fn answer(&self, request: &Request) -> Result<Reply, Problem> {
        if request.method != Method::Post || !request.path.ends_with("/query") {
            return Err(Problem::no_method(request.method.name()));
        }
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let query = json::text(&body, "query").unwrap_or_default();
        let mut known = self.0.iter().rev();
        let Some((_, rows, partial)) = known.find(|(contains, ..)| query.contains(contains)) else {
            let message = "The request had some invalid properties";
            return Err(Problem::new(400, "BadArgumentError", message));
        };
        let first = rows.get(0).and_then(Value::as_array);
        let columns: Vec<Value> = first
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(place, value)| {
                let kind = if value.is_number() { "real" } else { "string" };
                json!({"name": format!("Column{place}"), "type": kind})
            })
            .collect();
        let table = json!({"name": "PrimaryResult", "columns": columns, "rows": rows});
        let mut body = json!({"tables": [table]});
        if *partial {
            body["error"] = json!({"code": "PartialError", "message": "The result was truncated."});
        }
        Ok(Reply::json(200, body))
    }
}
