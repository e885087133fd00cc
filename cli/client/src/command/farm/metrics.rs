//! `oast metrics`: prints the catalogue of Prometheus metrics offline.

use std::fmt::Write as _;

use clap::Subcommand;
use oast_daemon::exit::ProcessExit;
use oast_daemon::metrics::Metric;
use serde_json::{Value, json};

use crate::output::OutputArgs;

/// Describe the metrics that members and workers export
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: MetricsCommand,
}

#[derive(Debug, Subcommand)]
enum MetricsCommand {
    /// List every metric with its type, labels and meaning
    List {
        #[command(flatten)]
        output: OutputArgs,
    },
}

/// Prints the catalogue.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let MetricsCommand::List { output } = &args.verb;
    let metrics: Vec<Value> = Metric::ALL
        .iter()
        .map(|metric| {
            let spec = metric.spec();
            json!({
                "name": spec.name,
                "type": spec.kind.word(),
                "labels": spec.labels,
                "help": spec.help,
            })
        })
        .collect();
    output.list(&metrics, metric_name, "there are no metrics", |_| {
        format_catalogue()
    })?;
    Ok(ProcessExit::Ok)
}

fn metric_name(metric: &Value) -> &str {
    metric["name"].as_str().unwrap_or_default()
}

/// Prints each name with its labels, and its description below. A table would be too wide for a
/// terminal.
fn format_catalogue() -> String {
    let mut text = String::new();
    for spec in Metric::ALL.iter().map(|metric| metric.spec()) {
        let labels = match spec.labels {
            [] => String::new(),
            labels => format!("{{{}}}", labels.join(",")),
        };
        // Writing to a string does not fail.
        let _ = writeln!(text, "{}{labels}  {}", spec.name, spec.kind.word());
        let _ = writeln!(text, "    {}", spec.help);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_listed_with_its_labels_and_meaning() {
        let text = format_catalogue();
        assert!(
            text.contains("oast_runs_total{team,outcome}  counter\n    Finished runs by outcome")
        );
        assert_eq!(text.lines().count(), 2 * Metric::ALL.len());
    }

    #[test]
    fn the_example_for_prometheus_hides_no_label_of_a_metric() {
        let config = include_str!("../../../../../deploy/prometheus/prometheus.yml");
        let targets = config
            .lines()
            .filter_map(|line| line.split_once("labels: {"));
        let targets = targets.flat_map(|(_, labels)| labels.trim_end_matches('}').split(','));
        let targets: Vec<&str> = targets
            .filter_map(|label| Some(label.split_once(':')?.0.trim()))
            .collect();
        assert!(!targets.is_empty());
        let known = Metric::ALL.iter().flat_map(|metric| metric.spec().labels);
        for label in known {
            assert!(!targets.contains(label), "`{label}` would be hidden");
        }
    }
}
