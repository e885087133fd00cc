//! A member's `[export]`: where the leader sends the farm's records.

use oast_daemon::config::{ConfigProblems, TimeSpan, Validate};
use serde::Deserialize;

/// The destinations of the farm's records.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ExportConfig {
    /// Logs ingestion endpoint of the data collection rule. Default: nothing is sent to Log
    /// Analytics.
    pub endpoint: Option<String>,
    /// Immutable id of the data collection rule (`dcr-...`). Set it together with `endpoint`.
    pub rule: Option<String>,
    /// Azure access: `credential`, `cloud` and `authorities`, as in a worker's `[azure]` table.
    /// Default: the machine's managed identity.
    pub azure: serde_json::Value,
    /// OTLP/HTTP trace collector, such as `http://127.0.0.1:4318`. Default: no traces are sent.
    pub traces: Option<String>,
    /// The name in every record. Default: the farm's name.
    pub farm: Option<String>,
    /// Time between two uploads. Default 5s; 100ms to 5m.
    pub flush_every: TimeSpan,
}

impl Default for ExportConfig {
    fn default() -> ExportConfig {
        ExportConfig {
            endpoint: None,
            rule: None,
            azure: serde_json::Value::Null,
            traces: None,
            farm: None,
            flush_every: TimeSpan::from_secs(5),
        }
    }
}

impl Validate for ExportConfig {
    fn validate(&self, problems: &mut ConfigProblems) {
        problems.require(
            self.endpoint.is_some() == self.rule.is_some(),
            "export.rule",
            "requires `export.endpoint`: set both or neither",
        );
        let is_http = |url: &str| url.starts_with("http://") || url.starts_with("https://");
        problems.require(
            self.traces.as_deref().is_none_or(is_http),
            "export.traces",
            "must be an HTTP or HTTPS URL",
        );
        problems.require(
            self.farm.as_deref() != Some(""),
            "export.farm",
            "must not be empty; omit it to use the farm's name",
        );
        problems.require(
            (100..=300_000).contains(&self.flush_every.as_millis()),
            "export.flush_every",
            "must be between 100ms and 5m",
        );
    }
}
