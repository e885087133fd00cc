//! `rollout[].gates`: the conditions that must pass before the next batch starts.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{
    HttpCheck, HttpGateKeys, REQUEST_DURATION, SOAK_MAX, is_default, read_cron, read_timezone,
};
use crate::format::*;
use crate::units::TimeSpan;

/// The placeholder in a query for the addresses of the measured instances.
pub const INSTANCE_ADDRESSES: &str = "$instances";
/// The placeholder in a query for their names.
pub const INSTANCE_NAMES: &str = "$instanceNames";

/// A condition that must pass before the next batch starts. Set exactly one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "snake_case")]
#[keys(
    what = "a gate",
    schema = "Gate",
    extend = key_count(1, 1),
    hint("promql metric", "use `prometheus` instead, with a value such as \
        `{ query: \"...\", max: 0.01, for: 2m }`"),
    hint("kql", "use `logAnalytics` instead, with a value such as `{ query: \"...\", max: 0 }`"),
    hint("approve manual", "use `approval: {}` instead"),
)]
pub enum RolloutGate {
    /// Requires the expected HTTP response from every replaced instance.
    #[key(HttpGateKeys::FORMAT)]
    Http(HttpCheck),
    /// Requires a Prometheus query to stay within limits. A missing or non-numeric result never
    /// passes.
    #[key(PrometheusKeys::FORMAT)]
    Prometheus(MetricGate),
    /// Requires a Log Analytics query to stay within limits. A missing or non-numeric result never
    /// passes.
    #[key(LogAnalyticsKeys::FORMAT)]
    #[since(Feature::ExtendedGates)]
    LogAnalytics(MetricGate),
    /// Compares the batch with the old release by crashes, errors, CPU and memory. With `errors`
    /// and `requests`, it compares these Prometheus counters instead.
    #[since(Feature::ExtendedGates)]
    Compare(CompareGate),
    /// Posts the fleet, version and instances as JSON to your service. Status 200 or 204 passes. 4xx
    /// fails, except 401, 404, 408 and 429, which mean not yet, like 202 and all others.
    #[since(Feature::ExtendedGates)]
    Webhook(WebhookGate),
    /// Waits once, before or after the first batch, for `oast rollout approve`.
    #[since(Feature::ExtendedGates)]
    Approval(ApprovalGate),
    /// Starts batches only during a time window. A batch that has started is completed.
    #[since(Feature::ExtendedGates)]
    Window(WindowGate),
    /// Compares the errors that the new and the old version log, in Log Analytics. Instances
    /// without heartbeats leave it unknown. Only for fleets on Azure.
    #[since(Feature::InstanceLogs)]
    LogErrors(LogErrorsGate),
}

impl RolloutGate {
    /// Returns the kind of gate, as files name it.
    pub const fn as_str(&self) -> &'static str {
        self.key()
    }
}

/// A query whose result must stay within limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(check = check_limits(min, max, map.what))]
pub struct MetricGate {
    /// The Prometheus URL or the Log Analytics workspace ID. `None` uses the worker's.
    #[serde(default)]
    #[key(skip)]
    pub url: Option<String>,
    /// Query that returns one value: PromQL for Prometheus, KQL for Log Analytics. `$instances`
    /// expands to a regular expression that matches the addresses of the batch's instances with
    /// any port, and `$instanceNames` to one that matches their names.
    #[key(TextRule::Query)]
    #[since(Feature::ProbeOptions, unless = has_no_names)]
    pub query: String,
    /// Lowest value that passes.
    #[serde(default)]
    #[key(DECIMAL)]
    pub min: Option<Decimal>,
    /// Highest value that passes.
    #[serde(default)]
    #[key(DECIMAL)]
    pub max: Option<Decimal>,
    /// Time that the value must stay within the limits. Default: a single sample.
    #[serde(default)]
    #[key(
        DurationIn("the duration for which a gate must pass", NO_TIME, SOAK_MAX),
        name = "for",
        default
    )]
    pub hold: TimeSpan,
    /// Ingestion delay of the data. Results count only once this time has passed since the batch.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(DurationIn("the age of the newest value", NO_TIME, SOAK_MAX), default)]
    #[since(Feature::ExtendedGates)]
    pub lag: TimeSpan,
}

/// Earlier workers would send `$instanceNames` as it is.
fn has_no_names(query: &str) -> bool {
    !query.contains(INSTANCE_NAMES)
}

fn check_limits(
    reader: &mut DocumentReader,
    node: &YamlNode,
    min: &Option<Decimal>,
    max: &Option<Decimal>,
    what: &str,
) {
    match (min, max) {
        (None, None) => reader.error(
            DiagnosticCode::MissingKey,
            node.place,
            format!("{what} requires `min` or `max`"),
        ),
        (Some(min), Some(max)) if min.value() > max.value() => {
            let message = format!(
                "`min` ({}) is greater than `max` ({})",
                min.as_str(),
                max.as_str()
            );
            reader.error(DiagnosticCode::Contradiction, node.place, message);
        }
        _ => {}
    }
}

/// A metric gate that queries Prometheus.
#[derive(FileKeys)]
#[keys(what = "a prometheus gate", schema = "MetricGate", stores = MetricGate, wraps = gate)]
struct PrometheusKeys {
    /// URL of the Prometheus server. Default: the worker's `prometheus` setting.
    #[key(TextRule::Web)]
    url: Option<String>,
    #[key(flatten)]
    gate: MetricGate,
}

/// A metric gate that queries Log Analytics.
#[derive(FileKeys)]
#[keys(
    what = "a logAnalytics gate",
    schema = "LogAnalyticsGate",
    stores = MetricGate,
    wraps = gate,
)]
struct LogAnalyticsKeys {
    /// ID of the workspace. Default: the worker's `azure.workspace` setting.
    #[key(FixedText(read_workspace), name = "workspace")]
    url: Option<String>,
    #[key(flatten)]
    gate: MetricGate,
}

fn read_workspace(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a workspace ID")?;
    let parts: Vec<usize> = text.split('-').map(str::len).collect();
    if parts == [8, 4, 4, 4, 12] && text.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-') {
        return Some(text.to_owned());
    }
    let hint = "get it with `az monitor log-analytics workspace show --query customerId`";
    let message = "a workspace must be specified by its ID (32 hexadecimal digits)";
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

/// A comparison of the errors that a batch and the instances on the previous version log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a logErrors gate",
    schema = "LogErrorsGate",
    nullable,
    hint("query", "for a custom query, use the `logAnalytics` gate")
)]
pub struct LogErrorsGate {
    /// ID of the workspace. Default: the worker's `azure.workspace` setting.
    #[serde(default)]
    #[key(FixedText(read_workspace))]
    #[since(Feature::InstanceLogs)]
    pub workspace: Option<String>,
    /// Time for which each instance of the batch must have sent heartbeats.
    #[key(
        DurationIn("the log comparison period", TimeSpan::from_secs(60), SOAK_MAX),
        name = "for",
        default = TimeSpan::from_secs(5 * 60)
    )]
    #[since(Feature::InstanceLogs)]
    pub period: TimeSpan,
    /// Ingestion delay of the logs. Newer rows are not counted.
    #[key(
        DurationIn("the ingestion delay", NO_TIME, SOAK_MAX),
        default = TimeSpan::from_secs(3 * 60)
    )]
    #[since(Feature::InstanceLogs)]
    pub lag: TimeSpan,
    /// Highest multiple of the old version's error rate that passes. Default: `2`.
    #[serde(default)]
    #[key(DECIMAL, read = read_ratio)]
    #[since(Feature::InstanceLogs)]
    pub max_ratio: Option<Decimal>,
    /// Errors per instance and minute that always pass. Default: `0.1`.
    #[serde(default)]
    #[key(DECIMAL, read = read_floor)]
    #[since(Feature::InstanceLogs)]
    pub floor: Option<Decimal>,
}

fn read_ratio(reader: &mut DocumentReader, node: &YamlNode) -> Option<Decimal> {
    read_at_least(reader, node, "maxRatio", 1.0)
}

fn read_floor(reader: &mut DocumentReader, node: &YamlNode) -> Option<Decimal> {
    read_at_least(reader, node, "floor", 0.0)
}

fn read_at_least(
    reader: &mut DocumentReader,
    node: &YamlNode,
    key: &str,
    least: f64,
) -> Option<Decimal> {
    let number = read_decimal(reader, node)?;
    if number.value() < least {
        let message = format!("`{key}` must be at least {least}, found {}", number.0);
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
    }
    Some(number)
}

/// A comparison of a batch with the instances of the previous release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "a comparison", schema = "CompareGate", nullable, check = check_comparison)]
pub struct CompareGate {
    /// URL of the Prometheus server for the queries. Default: the worker's `prometheus` setting.
    #[serde(default)]
    #[key(TextRule::Web)]
    pub url: Option<String>,
    /// PromQL counter of failed requests, such as `sum(requests_total{code=~"5..",
    /// instance=~"$instances"})`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Query, read = read_compared_query, required_if = map.has("requests"))]
    #[since(Feature::ProbeOptions, unless = names_no_instances)]
    pub errors: Option<String>,
    /// PromQL counter of all requests, such as `sum(requests_total{instance=~"$instances"})`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Query, read = read_compared_query, required_if = map.has("errors"))]
    #[since(Feature::ProbeOptions, unless = names_no_instances)]
    pub requests: Option<String>,
    /// Error rate below which differences are ignored. Default: `0.001`.
    #[serde(default)]
    #[key(DECIMAL, read = read_error_rate)]
    pub floor: Option<Decimal>,
    /// It has no queries, so the guest daemons measure.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(skip, read = lacks_queries)]
    #[since(Feature::ReleaseAnalysis)]
    pub is_built_in: bool,
    /// Least time for which each batch is measured; a doubt triples it. Not with queries.
    /// Default: `1m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(
        DurationIn("the release comparison period", TimeSpan::from_secs(5), SOAK_MAX),
        name = "for"
    )]
    #[since(Feature::ReleaseAnalysis)]
    pub period: Option<TimeSpan>,
    /// Highest multiple of the old release's figures that passes. Not with queries. Default: `2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(DECIMAL, read = read_ratio)]
    #[since(Feature::ReleaseAnalysis)]
    pub max_ratio: Option<Decimal>,
    /// Signals that are shown but not judged. Not with queries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[since(Feature::ReleaseAnalysis)]
    pub ignore: Vec<ComparedSignal>,
}

/// A signal that a comparison can ignore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a signal")]
pub enum ComparedSignal {
    /// CPU usage.
    #[since(Feature::ReleaseAnalysis)]
    Cpu,
    /// Memory usage and its growth.
    #[since(Feature::ReleaseAnalysis)]
    Memory,
    /// Error lines.
    #[since(Feature::ReleaseAnalysis)]
    Logs,
    /// Failed requests.
    #[since(Feature::ReleaseAnalysis)]
    Requests,
}

impl CompareGate {
    /// The queries for errors and for requests, unless the guest daemons measure.
    pub fn queries(&self) -> Option<(&String, &String)> {
        self.errors.as_ref().zip(self.requests.as_ref())
    }
}

fn names_no_instances(query: &Option<String>) -> bool {
    query.as_deref().is_none_or(has_no_names)
}

fn lacks_queries(_: &mut DocumentReader, node: &YamlNode) -> Option<bool> {
    Some(node.get("errors").is_none() && node.get("requests").is_none())
}

fn check_comparison(reader: &mut DocumentReader, node: &YamlNode, gate: &CompareGate) {
    let (keys, problem): (&[&str], &str) = match gate.is_built_in {
        true => (&["url"], "requires the `errors` and `requests` queries"),
        false => (&["for", "maxRatio", "ignore"], "does not apply to queries"),
    };
    for key in keys.iter().filter(|key| node.get(key).is_some()) {
        let (message, hint) = (format!("`{key}` {problem}"), format!("remove `{key}`"));
        reader.error_hint(
            DiagnosticCode::Contradiction,
            node.place_of(key),
            message,
            hint,
        );
    }
}

fn read_compared_query(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let query = reader.ruled(node, TextRule::Query)?;
    if !query.contains(INSTANCE_ADDRESSES) && has_no_names(&query) {
        let message = "the query does not distinguish between old and new instances";
        let hint = "use `instance=~\"$instances\"`: it expands to the addresses of the old or the new instances";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
    Some(query)
}

fn read_error_rate(reader: &mut DocumentReader, node: &YamlNode) -> Option<Decimal> {
    let rate = read_decimal(reader, node)?;
    if !(rate.value() > 0.0 && rate.value() < 1.0) {
        let message = format!("an error rate must be between 0 and 1, found {}", rate.0);
        let hint = "0.001 means 1 in 1000";
        reader.error_hint(DiagnosticCode::OutOfRange, node.place, message, hint);
    }
    Some(rate)
}

/// An external service that decides whether a batch passes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "a webhook gate", schema = "WebhookGate")]
pub struct WebhookGate {
    /// URL that receives the request.
    #[key(TextRule::Web)]
    pub url: String,
    /// Maximum time to wait for the response.
    #[key(REQUEST_DURATION, default = TimeSpan::from_secs(10))]
    pub timeout: TimeSpan,
}

/// A manual approval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "an approval", schema = "ApprovalGate", nullable)]
pub struct ApprovalGate {
    /// Number of different people who must approve.
    #[key(NumberIn("the number of approvers", 1, 10), default = 1)]
    pub people: u32,
    /// Whether the person who requested the rollout or made the change can approve it.
    ///
    /// The field stores the negation: `true` excludes that person. It needs cluster version 3.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[key(NEGATED, name = "allowRequester", default = true)]
    #[since(Feature::ApprovalByOthers)]
    pub by_others: bool,
    /// Whether the rollout waits `before` or `after` its first batch.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(default, omit)]
    #[since(Feature::EarlyApprovals)]
    pub when: ApprovalTime,
}

/// When a rollout waits for an approval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "the time of an approval")]
pub enum ApprovalTime {
    /// After the first batch has passed. Every version treats an approval this way.
    #[default]
    #[since(Feature::ExtendedGates)]
    After,
    /// Before any instance changes.
    #[since(Feature::EarlyApprovals)]
    Before,
}

const NEGATED: CustomFormat<bool> = CustomFormat {
    read: |reader, node| Some(!reader.boolean(node)?),
    print: |value| JsonValue::Bool(!value),
    schema: |definitions| BoolFormat.schema(definitions),
};

/// A recurring time window in which batches can start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a window",
    schema = "WindowGate",
    hint(
        "days from to",
        "use `{ opens: \"0 9 * * mon-fri\", for: 7h, timezone: Europe/Berlin }`"
    )
)]
pub struct WindowGate {
    /// Cron expression for the start of the window, such as `0 9 * * mon-fri`.
    #[key(FixedText(read_cron))]
    pub opens: String,
    /// Length of the window.
    #[key(
        DurationIn("the length of a window", TimeSpan::from_secs(60), SOAK_MAX),
        name = "for"
    )]
    pub length: TimeSpan,
    /// IANA time zone of `opens`.
    #[key(FixedText(read_timezone), default = "UTC".to_owned())]
    pub timezone: String,
}

/// A decimal number, stored as text because floats lack total equality and portable printing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Decimal(String);

crate::feature::uses_no_features!(Decimal);

impl Decimal {
    /// Returns the nearest float.
    pub fn value(&self) -> f64 {
        self.0
            .parse()
            .expect("a Decimal is checked when it is made")
    }

    /// Returns the number as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The error for a text that is not a decimal number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a decimal number: {0:?}")]
pub struct NotDecimal(pub String);

impl FromStr for Decimal {
    type Err = NotDecimal;

    fn from_str(text: &str) -> Result<Self, NotDecimal> {
        match text.parse::<f64>() {
            Ok(value)
                if value.is_finite()
                    && text
                        .starts_with(['-', '0', '1', '2', '3', '4', '5', '6', '7', '8', '9']) =>
            {
                Ok(Self(text.to_owned()))
            }
            _ => Err(NotDecimal(text.to_owned())),
        }
    }
}

impl TryFrom<String> for Decimal {
    type Error = NotDecimal;
    fn try_from(text: String) -> Result<Self, NotDecimal> {
        text.parse()
    }
}

impl From<Decimal> for String {
    fn from(decimal: Decimal) -> String {
        decimal.0
    }
}

pub(crate) const DECIMAL: CustomFormat<Decimal> = CustomFormat {
    read: read_decimal,
    print: |decimal| decimal.value().into(),
    schema: |_| json!({ "type": "number", "format": "double" }),
};

pub(crate) fn read_decimal(reader: &mut DocumentReader, node: &YamlNode) -> Option<Decimal> {
    let text = reader.fixed(node, "a limit")?;
    match text.parse() {
        Ok(decimal) => Some(decimal),
        Err(_) => {
            let message = format!(
                "`{}` is not a decimal number; use a value such as 0.01",
                shorten_for_message(text)
            );
            reader.error(DiagnosticCode::WrongType, node.place, message);
            None
        }
    }
}
