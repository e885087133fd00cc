//! Checks that `$instances` and `$instanceNames` can match the label that they are compared with.

use std::net::{IpAddr, SocketAddr};

use oast_model::pipeline::{INSTANCE_ADDRESSES, INSTANCE_NAMES};
use serde_json::Value;

use super::query_prometheus;
use crate::fleets::probe::{PrometheusServer, QueryLanguage};

/// A matcher such as `up{instance=~"$instances"}`.
#[derive(Debug, PartialEq, Eq)]
struct InstanceSelector<'q> {
    metric: &'q str,
    label: &'q str,
    placeholder: &'static str,
    is_pattern: bool,
}

/// Returns why the query can never have a value. `warn` receives the problems of a query that has
/// a value anyway.
///
/// # Errors
/// Why the server could not be asked.
pub(super) async fn check_selectors(
    server: &PrometheusServer,
    query: &str,
    needs_value: bool,
    mut warn: impl FnMut(String),
) -> Result<Option<String>, String> {
    // With `or vector(0)` or `absent()`, the gate passes without having measured anything.
    let mut words = query.split(|c: char| !c.is_ascii_alphanumeric());
    let has_default = words.any(|word| matches!(word, "or" | "absent" | "unless"));
    for selector in instance_selectors(query) {
        let InstanceSelector { metric, label, .. } = selector;
        if !selector.is_pattern {
            warn(format!(
                "`{label}=` matches only if the batch has a single instance; use `{label}=~`"
            ));
        }
        let values = format!("count by ({label}) (last_over_time({metric}[1d]))");
        let answer = query_prometheus(server, &values).await?;
        let series = answer["data"]["result"].as_array();
        match selector.mismatch(series.map_or(&[], Vec::as_slice)) {
            Some(problem) if needs_value && !has_default => return Ok(Some(problem)),
            Some(problem) => warn(format!("it measures nothing: {problem}")),
            None => {}
        }
    }
    Ok(None)
}

impl InstanceSelector<'_> {
    /// Why the placeholder matches none of the metric's series. A metric without series may still
    /// get some.
    fn mismatch(&self, series: &[Value]) -> Option<String> {
        let InstanceSelector {
            metric,
            label,
            placeholder,
            ..
        } = *self;
        let values = series
            .iter()
            .filter_map(|one| one["metric"][label].as_str());
        let values: Vec<&str> = values.collect();
        let Some(example) = values.first() else {
            return series
                .first()
                .map(|_| format!("`{metric}` has no label `{label}`"));
        };
        let wants_address = placeholder == INSTANCE_ADDRESSES;
        if values
            .iter()
            .any(|value| is_address(value) == wants_address)
        {
            return None;
        }
        let other = match wants_address {
            true => INSTANCE_NAMES,
            false => INSTANCE_ADDRESSES,
        };
        Some(format!(
            "`{placeholder}` matches no `{label}` value of `{metric}` (example value: \
             {example:?}); try `{other}`"
        ))
    }
}

fn is_address(value: &str) -> bool {
    value.parse::<SocketAddr>().is_ok() || value.parse::<IpAddr>().is_ok()
}

/// The positive matchers whose whole value is a placeholder.
fn instance_selectors(query: &str) -> Vec<InstanceSelector<'_>> {
    let mut selectors = Vec::new();
    for placeholder in [INSTANCE_ADDRESSES, INSTANCE_NAMES] {
        for (at, _) in query.match_indices(placeholder) {
            selectors.extend(selector_at(query, at, placeholder));
        }
    }
    selectors
}

fn selector_at<'q>(
    query: &'q str,
    at: usize,
    placeholder: &'static str,
) -> Option<InstanceSelector<'q>> {
    const QUOTES: [char; 3] = ['"', '\'', '`'];
    query[at + placeholder.len()..].strip_prefix(QUOTES)?;
    let operator = query[..at].strip_suffix(QUOTES)?.trim_end();
    let label = operator.trim_end_matches('~').strip_suffix('=')?;
    let (metric, _) = label.rsplit_once('{')?;
    Some(InstanceSelector {
        metric: last_name(metric)?,
        label: last_name(label)?,
        placeholder,
        is_pattern: QueryLanguage::PromQl.is_pattern(&query[..at]),
    })
}

/// The name at the end of a text.
fn last_name(text: &str) -> Option<&str> {
    let mut words = text
        .trim_end()
        .rsplit(|c: char| !c.is_ascii_alphanumeric() && !"_:".contains(c));
    words.next().filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use oast_http::testing::ScriptedServer;
    use serde_json::json;

    use super::*;

    /// Checks a query against a metric with these label sets. Returns the problem and the warnings.
    async fn checked(query: &str, labels: &[Value]) -> (Option<String>, Vec<String>) {
        let series: Vec<Value> = labels.iter().map(|one| json!({ "metric": one })).collect();
        let body = json!({ "data": { "result": series } }).to_string();
        let scripted = ScriptedServer::start(&[("200 OK", &body)]);
        let server = PrometheusServer::select(Some(&scripted.url("")), None).unwrap();
        let mut warnings = Vec::new();
        let problem = check_selectors(&server, query, true, |text| warnings.push(text)).await;
        (problem.unwrap(), warnings)
    }

    #[tokio::test]
    async fn a_label_that_the_placeholder_cannot_match_is_found_before_the_rollout() {
        let query = r#"max(load{job="node", instance=~"$instances"})"#;
        let exporter = [json!({ "instance": "10.0.0.4:9100" })];
        assert_eq!(checked(query, &exporter).await, (None, Vec::new()));
        assert_eq!(checked(query, &[]).await, (None, Vec::new()));

        let named = [json!({ "instance": "web-0:9100" })];
        let (problem, _) = checked(query, &named).await;
        assert!(problem.unwrap().contains("try `$instanceNames`"));
        let (problem, _) = checked(query, &[json!({})]).await;
        assert_eq!(problem.unwrap(), "`load` has no label `instance`");

        let (problem, warnings) = checked(&format!("{query} or vector(0)"), &named).await;
        assert!(problem.is_none() && warnings[0].starts_with("it measures nothing"));
        let (problem, warnings) = checked("load{instance='$instanceNames'}", &named).await;
        assert!(problem.is_none() && warnings[0].contains("use `instance=~`"));
    }

    #[test]
    fn negated_and_partial_matchers_are_not_checked() {
        for query in [
            r#"up{instance!~"$instances"}"#,
            r#"up{instance!="$instances"}"#,
            r#"up{url=~"http://$instances/"}"#,
            r#"{instance=~"$instances"}"#,
        ] {
            assert_eq!(instance_selectors(query), [], "{query}");
        }
    }
}
