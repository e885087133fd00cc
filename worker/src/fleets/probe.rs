//! The probes of gates and health checks, and the queries of metric gates.
//!
//! Instances are asked with [`InstanceProbe`], as in boot tests. Retries are left to the caller.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use oast_daemon::clock::{Clock, with_timeout};
use oast_model::fleet::{GateOutcome, GateReading};
use oast_model::gates::LogCounts;
use oast_model::names::InstanceName;
use oast_model::pipeline::{HttpCheck, MetricGate};
use oast_model::resource::FleetSpec;
use tokio::net::TcpStream;

use crate::fleets::fleet::probe_options;

pub use oast_http::{InstanceProbe, ProbeOptions, ProbeResponse};
pub(crate) use placeholders::{InstanceSelection, QueryLanguage};
pub use prometheus::PrometheusServer;

mod placeholders;
mod prometheus;

/// Maximum size of a metrics server's response.
const BODY_MAX: usize = 1 << 20;
/// The `User-Agent` of the probes that a worker sends.
pub const GATE_AGENT: &str = "oast-gate";

/// A metrics server's HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbedPage {
    /// Its status.
    pub status: u16,
    /// Its body, at most [`BODY_MAX`] bytes.
    pub body: Bytes,
}

/// Runs a probe against an instance's direct address.
///
/// # Errors
/// Why there is no response.
pub async fn run_at(
    clock: &dyn Clock,
    probe: &InstanceProbe<'_>,
    address: SocketAddr,
    limit: Duration,
) -> Result<ProbeResponse, String> {
    let running = probe.run_on_own_port(|| TcpStream::connect(address));
    match with_timeout(clock, limit, running).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(failure)) => Err(format!("{address}: {failure}")),
        Err(_) => Err(format!(
            "no response from {address} within {limit:?} ({})",
            probe.describe()
        )),
    }
}

/// The instance that a gate is evaluated for.
#[derive(Clone, Debug)]
pub struct ProbeSubject<'a> {
    /// Its name.
    pub name: InstanceName,
    /// Its direct address, which bypasses the load balancer and leads to the served port.
    pub direct: Option<SocketAddr>,
    /// Its fleet.
    pub fleet: &'a FleetSpec,
}

/// Evaluates an HTTP gate.
pub async fn http_gate(
    clock: &dyn Clock,
    gate: u16,
    check: &HttpCheck,
    subject: &ProbeSubject<'_>,
) -> GateReading {
    let (outcome, measured) = evaluate_http(clock, check, subject).await;
    GateReading {
        values: None,
        gate,
        instance: Some(subject.name.clone()),
        outcome,
        measured: format!("{} GET {}: {measured}", subject.name, check.path),
    }
}

async fn evaluate_http(
    clock: &dyn Clock,
    check: &HttpCheck,
    subject: &ProbeSubject<'_>,
) -> (GateOutcome, String) {
    let Some(direct) = subject.direct else {
        return (GateOutcome::Unknown, "it has no address yet".to_owned());
    };
    let Some(served) = subject.fleet.instance_port() else {
        return (
            GateOutcome::Unknown,
            "its fleet does not serve a port".to_owned(),
        );
    };
    if let Some(port) = check.port.filter(|port| *port != served) {
        let why = format!(
            "port {port} of an instance cannot be reached; only the served port {served} \
                is reachable"
        );
        return (GateOutcome::Unknown, why);
    }
    let options = match &subject.fleet.health.http {
        Some(health) => probe_options(&check.options.or(&health.options)),
        None => probe_options(&check.options),
    };
    let probe = InstanceProbe {
        port: served,
        path: &check.path,
        options: &options,
        instance_name: Some(subject.name.as_str()),
        user_agent: GATE_AGENT,
        status: check.status,
        contains: check.contains.as_deref(),
        keeps_error_page: false,
    };
    match run_at(clock, &probe, direct, check.timeout.duration()).await {
        Err(why) => (GateOutcome::Unknown, why),
        Ok(response) if response.passed => (GateOutcome::Open, response.summary),
        Ok(response) => (GateOutcome::Shut, response.summary),
    }
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq)]
pub enum MetricSample {
    /// One value.
    Value(f64),
    /// The query has no value at all: nothing was counted under that name.
    Empty,
    /// No value, several values, or no response.
    Nothing(String),
}

/// Runs log queries. A cloud's own service implements it.
#[tonic::async_trait]
pub trait LogQueryService: std::fmt::Debug + Send + Sync + 'static {
    /// Queries a workspace, or the default one, for one value.
    async fn value(&self, workspace: Option<&str>, query: &str) -> MetricSample;

    /// Runs a query whose rows are a resource ID and its [`LogCounts`], field by field.
    ///
    /// # Errors
    /// Why there is no complete result.
    async fn counts(
        &self,
        workspace: Option<&str>,
        query: &str,
    ) -> Result<BTreeMap<String, LogCounts>, String>;

    /// Runs any query.
    ///
    /// # Errors
    /// Why there is no complete result.
    async fn rows(
        &self,
        workspace: Option<&str>,
        query: &str,
    ) -> Result<Vec<Vec<serde_json::Value>>, String>;
}

/// Percent-encodes text for use in a URL.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    use std::fmt::Write;
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            // Writing to a String cannot fail.
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

fn value_of(page: &ProbedPage) -> MetricSample {
    let nothing = |reason: &str| MetricSample::Nothing(format!("status {}: {reason}", page.status));
    let Ok(answer) = serde_json::from_slice::<serde_json::Value>(&page.body) else {
        return nothing("the response is not JSON");
    };
    let data = &answer["data"];
    let sample = match (data["resultType"].as_str(), &data["result"]) {
        (Some("scalar"), sample) => sample,
        (Some("vector"), samples) => match samples.as_array().map(Vec::as_slice) {
            Some([one]) => &one["value"],
            Some([]) => return MetricSample::Empty,
            Some(several) => {
                return nothing(&format!(
                    "the query returned {} values instead of one",
                    several.len()
                ));
            }
            None => return nothing("the response has no values"),
        },
        _ => {
            return nothing(
                answer["error"]
                    .as_str()
                    .unwrap_or("the result is neither a scalar nor a vector"),
            );
        }
    };
    match sample[1].as_str().and_then(|text| text.parse::<f64>().ok()) {
        Some(value) if !value.is_nan() => MetricSample::Value(value),
        _ => nothing("the value is not a number"),
    }
}

/// Whether a value is within a gate's limits, with a description.
pub fn compare_with_limits(gate: &MetricGate, value: f64) -> (bool, String) {
    let too_low = gate.min.as_ref().is_some_and(|min| value < min.value());
    let too_high = gate.max.as_ref().is_some_and(|max| value > max.value());
    let limits = [("min", &gate.min), ("max", &gate.max)]
        .iter()
        .filter_map(|(word, limit)| Some(format!("{word} {}", limit.as_ref()?.as_str())))
        .collect::<Vec<_>>()
        .join(", ");
    (
        !too_low && !too_high,
        format!("{} = {value} ({limits})", gate.query),
    )
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::SystemClock;
    use oast_http::testing::ScriptedServer;
    use oast_model::pipeline::RequestOptions;
    use oast_model::units::TimeSpan;

    use super::*;

    #[tokio::test]
    async fn a_gate_sends_the_host_of_the_fleets_health_check_unless_it_has_its_own() {
        let server = ScriptedServer::start(&[("200 OK", ""), ("400 No", "")]);
        let mut fleet = crate::fleets::fleet::tests::fleet(server.address, 80);
        fleet.health.http.as_mut().unwrap().options.host = Some("shop.test".to_owned());
        let subject = ProbeSubject {
            name: "web-0".parse().unwrap(),
            direct: Some(server.address),
            fleet: &fleet,
        };
        let mut check = HttpCheck {
            port: None,
            path: "/".to_owned(),
            status: 200,
            contains: None,
            timeout: TimeSpan::from_secs(60),
            options: RequestOptions::default(),
        };
        let inherited = http_gate(&SystemClock, 0, &check, &subject).await;
        assert_eq!(inherited.outcome, GateOutcome::Open);
        check.options.host = Some("admin.test".to_owned());
        let own = http_gate(&SystemClock, 0, &check, &subject).await;
        assert_eq!(own.outcome, GateOutcome::Shut);
        assert_eq!(
            own.measured,
            "web-0 GET /: status 400 instead of 200 (Host: admin.test)"
        );
        let requests = server.requests();
        assert!(
            requests[0].contains("host: shop.test") && requests[1].contains("host: admin.test")
        );
    }
}
