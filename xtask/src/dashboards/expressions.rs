//! Checks that expressions and rules use only existing metrics and labels.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};

use crate::problem::TidyProblem;

/// The list that the catalogue's golden test keeps.
const CATALOGUE: &str = "crates/daemon/testdata/metrics.txt";
/// Alerts and recorded series, relative to the root.
const RULES: [&str; 2] = [
    "deploy/prometheus/oast.rules.yml",
    "deploy/prometheus/oast.alerts.yml",
];
/// Where each alert has a page.
const RUNBOOKS: &str = "docs/runbooks";
/// Labels that Prometheus itself adds, and those of recorded series.
const COMMON: [&str; 3] = ["instance", "job", "le"];
/// The series suffixes of a scraped histogram.
const PARTS: [&str; 3] = ["_bucket", "_sum", "_count"];

/// Names and labels of every metric.
#[derive(Debug)]
pub struct MetricCatalogue {
    labels: BTreeMap<String, BTreeSet<String>>,
}

impl MetricCatalogue {
    /// Reads the golden list.
    pub fn read(root: &Path) -> Result<MetricCatalogue> {
        let path = root.join(CATALOGUE);
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let mut labels = BTreeMap::new();
        for line in text.lines() {
            let mut words = line.split(" | ");
            let (Some(name), Some(kind), Some(label_names)) =
                (words.next(), words.next(), words.next())
            else {
                continue;
            };
            let label_names: BTreeSet<String> = label_names
                .split(',')
                .filter(|label| !label.is_empty())
                .map(ToOwned::to_owned)
                .collect();
            if kind == "histogram" {
                for part in PARTS {
                    labels.insert(format!("{name}{part}"), label_names.clone());
                }
            } else {
                labels.insert(name.to_owned(), label_names);
            }
        }
        Ok(MetricCatalogue { labels })
    }

    /// Lists the unknown metrics and labels in an expression.
    pub fn check(&self, expr: &str) -> Vec<String> {
        let mut wrong = Vec::new();
        let mut known_labels: BTreeSet<&str> = COMMON.into_iter().collect();
        for (name, selector) in metrics_with_selectors(expr) {
            let Some(labels) = self.labels.get(name) else {
                wrong.push(format!("no process shows the metric {name}"));
                continue;
            };
            known_labels.extend(labels.iter().map(String::as_str));
            for label in selector_labels(selector) {
                if !labels.contains(label) && !COMMON.contains(&label) {
                    wrong.push(format!("{name} has no label {label}"));
                }
            }
        }
        for label in grouping_labels(expr) {
            if !known_labels.contains(label) {
                wrong.push(format!("no metric here has the label {label}"));
            }
        }
        wrong
    }
}

/// The names of our metrics in an expression, each with its selector. Recorded series have a colon
/// in their names and are not metrics.
fn metrics_with_selectors(expr: &str) -> Vec<(&str, &str)> {
    let of_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let mut metric_names = Vec::new();
    let mut rest = expr;
    while let Some(at) = rest.find(|c: char| c.is_ascii_alphabetic() || c == '_' || c == '"') {
        rest = &rest[at..];
        if let Some(text) = rest.strip_prefix('"') {
            // A value, not a name.
            rest = text.split_once('"').map_or("", |(_, after)| after);
            continue;
        }
        let end = rest.find(|c| !of_name(c)).unwrap_or(rest.len());
        let (name, after) = rest.split_at(end);
        rest = after;
        let ours = name.starts_with("oast_") || name.starts_with("process_");
        if ours && !name.contains(':') {
            let selector = after.strip_prefix('{').and_then(|s| s.split_once('}'));
            metric_names.push((name, selector.map_or("", |(inside, _)| inside)));
        }
    }
    metric_names
}

/// Labels named in a selector.
fn selector_labels(selector: &str) -> impl Iterator<Item = &str> {
    let operator = |c: char| c == '=' || c == '!';
    selector
        .split(',')
        .filter_map(move |part| part.split(operator).next())
        .map(str::trim)
        .filter(|label| !label.is_empty())
}

/// Labels named in `by (...)` and `on (...)`.
fn grouping_labels(expr: &str) -> Vec<&str> {
    let lists = ["by (", "on ("].into_iter().flat_map(|word| {
        let inside = expr.split(word).skip(1);
        inside.filter_map(|after| after.split_once(')').map(|(list, _)| list))
    });
    let labels = lists.flat_map(|list| list.split(','));
    labels.map(str::trim).filter(|l| !l.is_empty()).collect()
}

/// Finds problems in the rules: unknown metrics, and alerts without a runbook.
pub fn check_rules(root: &Path, catalogue: &MetricCatalogue) -> Result<Vec<TidyProblem>> {
    let mut problems = Vec::new();
    for file in RULES {
        let text = std::fs::read_to_string(root.join(file))
            .with_context(|| format!("cannot read {file}"))?;
        let mut alert = "";
        for (number, line) in text.lines().enumerate() {
            let place = || format!("{file}:{}", number + 1);
            let line = line.trim().trim_start_matches("- ");
            if let Some(name) = line.strip_prefix("alert: ") {
                alert = name;
            }
            if let Some(page) = line.strip_prefix("runbook: ") {
                let text = std::fs::read_to_string(root.join(page)).unwrap_or_default();
                if !page.starts_with(RUNBOOKS) || !text.contains(alert) {
                    let what = format!("{page} is no page that speaks of {alert}");
                    problems.push(TidyProblem::new(place(), what));
                }
            }
            if line.starts_with('#') || line.contains(": \"") || line.starts_with("summary:") {
                continue;
            }
            let wrong = catalogue.check(line).into_iter();
            problems.extend(wrong.map(|what| TidyProblem::new(place(), what)));
        }
        let count = |word: &str| text.matches(word).count();
        if count("alert: ") != count("runbook: ") {
            problems.push(TidyProblem::new(file, "every alert names its runbook"));
        }
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalogue() -> MetricCatalogue {
        let labels = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        MetricCatalogue {
            labels: BTreeMap::from([
                ("oast_runs_total".to_owned(), labels(&["team", "outcome"])),
                ("oast_wait_seconds_bucket".to_owned(), labels(&[])),
            ]),
        }
    }

    #[test]
    fn unknown_names_and_labels_are_found_and_known_ones_are_not() {
        let catalogue = catalogue();
        let good = [
            "sum by (outcome) (rate(oast_runs_total{team=~\"$team\"}[$__rate_interval]))",
            "histogram_quantile(0.99, sum by (le, instance) (rate(oast_wait_seconds_bucket[5m])))",
            "oast:runs:ratio_rate5m > 0.1",
            "sum(oast_runs_total{outcome=\"oast_nothing\"})",
        ];
        for expr in good {
            assert_eq!(catalogue.check(expr), Vec::<String>::new(), "{expr}");
        }
        let bad = [
            (
                "oast_run_total",
                "no process shows the metric oast_run_total",
            ),
            (
                "oast_runs_total{teem=\"a\"}",
                "oast_runs_total has no label teem",
            ),
            (
                "sum by (region) (oast_runs_total)",
                "no metric here has the label region",
            ),
        ];
        for (expr, why) in bad {
            assert_eq!(catalogue.check(expr), [why], "{expr}");
        }
    }
}
