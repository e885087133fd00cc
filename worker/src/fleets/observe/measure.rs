//! Gates that are evaluated once per batch: metrics, comparisons and external services.
//!
//! ```text
//! GateQuery::measure, all gates concurrently --GateResult--> GateHistory::evaluate --> GateReading
//! ```
//!
//! Evaluation has no side effects. State between evaluations, such as how long a metric has been
//! healthy, is kept in [`GateHistory`], which is reset for each batch. Missing and non-numeric values
//! are Unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_daemon::clock::SharedClock;
use oast_daemon::secret::redact_urls;
use oast_http::{HttpClient, HttpOptions, HttpRequest};
use oast_model::fleet::{
    GateMeasurement, GateOutcome, GateProbe, GateReading, GateValues, ObservedFleet,
};
use oast_model::gates::{CanaryComparison, FLOOR, SampleCounts, compare};
use oast_model::pipeline::{CompareGate, Decimal, MetricGate, RolloutGate, WebhookGate};
use oast_model::resource::FleetSpec;
use serde_json::json;

use super::{ObserverOptions, PROBE_INTERVAL};
use crate::fleets::probe::{
    self, InstanceSelection, LogQueryService, MetricSample, PrometheusServer, QueryLanguage,
};

/// Interval between queries to a server that is shared with users.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Tests in a row that must fail a comparison that has passed. It is tested again and again, so the
/// false alarms of single tests would add up.
const RETESTS: u32 = 3;
/// Why a query with a placeholder is not sent.
const NO_ADDRESS: &str = "the instances have no address yet";

/// The context for evaluating a batch's gates.
pub(super) struct GateQuery<'a> {
    clock: &'a SharedClock,
    /// The default metrics server for gates.
    prometheus: Option<&'a PrometheusServer>,
    logs: Option<&'a Arc<dyn LogQueryService>>,
    /// The batch's instances, and those that run something else.
    new: InstanceSelection,
    old: InstanceSelection,
    body: serde_json::Value,
}

/// The result of querying a gate.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum GateResult {
    /// One metric.
    Metric(MetricSample),
    /// Errors and requests of the old side, then of the new one.
    Sides([MetricSample; 4]),
    /// No instance still runs the old version.
    Alone,
    /// A verdict that needs no further evaluation.
    Said(GateOutcome, String),
}

impl<'a> GateQuery<'a> {
    pub(super) fn of(
        fleet: &FleetSpec,
        probe: &GateProbe,
        observation: &ObservedFleet,
        options: &'a ObserverOptions,
    ) -> GateQuery<'a> {
        let select = |new: bool| {
            let side = observation
                .instances
                .iter()
                .filter(|observation| match new {
                    true => probe.instances.contains(&observation.name),
                    false => !probe.is_new(observation),
                });
            InstanceSelection::of(fleet, side)
        };
        GateQuery {
            clock: &options.clock,
            prometheus: options.prometheus.as_ref(),
            logs: options.logs.as_ref(),
            new: select(true),
            old: select(false),
            body: webhook_payload(fleet.name.as_str(), probe),
        }
    }

    /// Queries a gate. Returns `None` for gates that are not measured here.
    pub(super) async fn measure(
        &self,
        place: u16,
        gate: &RolloutGate,
    ) -> Option<(u16, GateResult)> {
        let answer = match gate {
            RolloutGate::Prometheus(gate) => {
                let metric = self.query(gate.url.as_ref(), &gate.query, &self.new);
                GateResult::Metric(metric.await)
            }
            RolloutGate::LogAnalytics(gate) => GateResult::Metric(match self.logs {
                Some(logs) => match self.new.expand(&gate.query, QueryLanguage::Kql) {
                    Some(query) => logs.value(gate.url.as_deref(), &query).await,
                    None => MetricSample::Nothing(NO_ADDRESS.to_owned()),
                },
                None => MetricSample::Nothing(
                    "this worker has no access to Log Analytics; configure [azure]".to_owned(),
                ),
            }),
            RolloutGate::Compare(gate) => self.sides(gate, gate.queries()?).await,
            RolloutGate::Webhook(gate) => self.webhook(gate).await,
            RolloutGate::Http(_)
            | RolloutGate::LogErrors(_)
            | RolloutGate::Approval(_)
            | RolloutGate::Window(_) => {
                return None;
            }
        };
        // These services are shared with users, so rounds with such a gate run less often.
        self.clock
            .sleep(QUERY_INTERVAL.saturating_sub(PROBE_INTERVAL))
            .await;
        Some((place, answer))
    }

    async fn query(
        &self,
        url: Option<&String>,
        query: &str,
        instances: &InstanceSelection,
    ) -> MetricSample {
        match PrometheusServer::select(url.map(String::as_str), self.prometheus) {
            None => MetricSample::Nothing(
                "no metrics server: set the gate's `url` or the worker's `prometheus`".to_owned(),
            ),
            Some(server) => match instances.expand(query, QueryLanguage::PromQl) {
                Some(query) => server.query(&query).await,
                None => MetricSample::Nothing(NO_ADDRESS.to_owned()),
            },
        }
    }

    async fn sides(
        &self,
        gate: &CompareGate,
        (errors, requests): (&String, &String),
    ) -> GateResult {
        if self.old.is_empty() {
            return GateResult::Alone;
        }
        let (old_errors, old, new_errors, new) = futures_util::future::join4(
            self.query(gate.url.as_ref(), errors, &self.old),
            self.query(gate.url.as_ref(), requests, &self.old),
            self.query(gate.url.as_ref(), errors, &self.new),
            self.query(gate.url.as_ref(), requests, &self.new),
        )
        .await;
        GateResult::Sides([old_errors, old, new_errors, new])
    }

    async fn webhook(&self, gate: &WebhookGate) -> GateResult {
        let client = HttpClient::new(HttpOptions {
            user_agent: probe::GATE_AGENT,
            ..HttpOptions::within(gate.timeout.duration())
        });
        let response = async {
            let request = HttpRequest::post(&gate.url, "application/json", self.body.to_string());
            client.send(&request?).await
        };
        // The body is not quoted: a pipeline chooses the URL, and no address policy applies to it.
        let (outcome, measured) = match response.await.map(|response| response.status.as_u16()) {
            Ok(status) => (outcome_of_status(status), format!("status {status}")),
            Err(err) => (GateOutcome::Unknown, err.to_string()),
        };
        GateResult::Said(
            outcome,
            format!("POST {}: {measured}", redact_urls(&gate.url)),
        )
    }
}

/// The payload sent to external gate services.
fn webhook_payload(fleet: &str, probe: &GateProbe) -> serde_json::Value {
    json!({
        "fleet": fleet,
        "rollout": probe.rollout.to_string(),
        "batch": probe.batch,
        "version": probe.version.as_ref().map(ToString::to_string),
        "instances": probe.instances,
    })
}

/// 202 means "not yet". A fault in the service itself does not count against the version.
fn outcome_of_status(status: u16) -> GateOutcome {
    match status {
        200 | 204 => GateOutcome::Open,
        401 | 404 | 408 | 429 => GateOutcome::Unknown,
        400..=499 => GateOutcome::Shut,
        _ => GateOutcome::Unknown,
    }
}

/// The state of a batch's measured gates.
#[derive(Debug)]
pub(super) struct GateHistory {
    began: Duration,
    /// Since when a metric has been within its limits, by gate.
    held: BTreeMap<u16, Duration>,
    /// The first counts of the old and new side, by gate.
    first: BTreeMap<u16, [SampleCounts; 2]>,
    /// The batch has passed its comparisons before.
    has_passed: bool,
    /// Failed tests in a row of each comparison.
    failures: BTreeMap<u16, u32>,
    /// Comparisons with a result. Only a failure is final.
    decided: BTreeMap<u16, GateMeasurement>,
}

impl GateHistory {
    /// Creates the history of a batch that started soaking at this monotonic time.
    pub(super) fn new(began: Duration) -> GateHistory {
        GateHistory {
            began,
            held: BTreeMap::new(),
            first: BTreeMap::new(),
            decided: BTreeMap::new(),
            has_passed: false,
            failures: BTreeMap::new(),
        }
    }

    /// The same for a batch that has passed.
    pub(super) fn after_passing(began: Duration) -> GateHistory {
        GateHistory {
            has_passed: true,
            ..GateHistory::new(began)
        }
    }

    pub(super) fn evaluate(
        &mut self,
        place: u16,
        gate: &RolloutGate,
        answer: GateResult,
        now: Duration,
    ) -> GateReading {
        let result = match (gate, answer) {
            (
                RolloutGate::Prometheus(gate) | RolloutGate::LogAnalytics(gate),
                GateResult::Metric(metric),
            ) => self.metric(place, gate, metric, now),
            (RolloutGate::Compare(gate), GateResult::Sides(sides)) => {
                self.compare(place, gate, sides)
            }
            (_, GateResult::Alone) => GateMeasurement::new(
                GateOutcome::Open,
                "no instances are still running the previous version",
            ),
            (_, GateResult::Said(outcome, measured)) => GateMeasurement::new(outcome, measured),
            (_, GateResult::Metric(_) | GateResult::Sides(_)) => {
                GateMeasurement::new(GateOutcome::Unknown, "it was not checked")
            }
        };
        result.into_reading(place)
    }

    /// A metric gate passes only after the metric has been healthy for the configured time. It is
    /// unknown while the value may still reflect the time before the batch.
    fn metric(
        &mut self,
        place: u16,
        gate: &MetricGate,
        metric: MetricSample,
        now: Duration,
    ) -> GateMeasurement {
        let nothing = match metric {
            MetricSample::Value(value) => {
                let (good, words) = probe::compare_with_limits(gate, value);
                let (outcome, words) = self.hold(place, gate, good, words, now);
                return GateValues::Query { value }.judged(outcome, words);
            }
            MetricSample::Empty => "the query returned no value".to_owned(),
            MetricSample::Nothing(why) => why,
        };
        self.held.remove(&place);
        GateMeasurement::new(GateOutcome::Unknown, nothing)
    }

    fn hold(
        &mut self,
        place: u16,
        gate: &MetricGate,
        good: bool,
        words: String,
        now: Duration,
    ) -> (GateOutcome, String) {
        if now < self.began + gate.lag.duration() {
            let words = format!("{words}, which may be {} old", gate.lag);
            return (GateOutcome::Unknown, words);
        }
        if !good {
            self.held.remove(&place);
            return (GateOutcome::Shut, words);
        }
        let since = *self.held.entry(place).or_insert(now);
        let good_duration = now.saturating_sub(since);
        if good_duration < gate.hold.duration() {
            let words = format!(
                "{words}, passing for {} s of the required {}",
                good_duration.as_secs(),
                gate.hold
            );
            return (GateOutcome::Unknown, words);
        }
        (GateOutcome::Open, words)
    }

    fn compare(
        &mut self,
        place: u16,
        gate: &CompareGate,
        [old_errors, old, new_errors, new]: [MetricSample; 4],
    ) -> GateMeasurement {
        let decided = self.decided.get(&place).cloned();
        if let Some(decided) = decided
            .as_ref()
            .filter(|result| result.outcome == GateOutcome::Shut)
        {
            return decided.clone();
        }
        let sides = sample_counts(old_errors, old)
            .and_then(|old| Ok([old, sample_counts(new_errors, new)?]));
        let now = match sides {
            Ok(now) => now,
            Err(why) => return GateMeasurement::new(GateOutcome::Unknown, why),
        };
        let first = self.first.entry(place).or_insert(now);
        for (first, now) in first.iter_mut().zip(now) {
            // The counter was reset, so its whole value is new.
            if now.requests < first.requests || now.errors < first.errors {
                *first = SampleCounts::default();
            }
        }
        let since = |side: usize| SampleCounts {
            errors: now[side].errors - first[side].errors,
            requests: now[side].requests - first[side].requests,
        };
        let (old, new) = (since(0), since(1));
        let floor = gate.floor.as_ref().map_or(FLOOR, Decimal::value);
        let words = format!(
            "{} of {} requests failed, compared with {} of {} on the previous version",
            new.errors, new.requests, old.errors, old.requests
        );
        let values = GateValues::Requests {
            new: (new.errors, new.requests),
            old: (old.errors, old.requests),
        };
        let outcome = match compare(old, new, floor) {
            CanaryComparison::Unknown(known) => {
                let part = (known * 100.0).floor();
                let words = format!("{words}: collected {part}% of the data needed for a result");
                return decided.unwrap_or_else(|| values.judged(GateOutcome::Unknown, words));
            }
            CanaryComparison::Same => GateOutcome::Open,
            CanaryComparison::Worse => GateOutcome::Shut,
        };
        *first = now;
        let failures = self.failures.entry(place).or_default();
        *failures = if outcome == GateOutcome::Shut {
            *failures + 1
        } else {
            0
        };
        let is_retest = (self.has_passed || decided.is_some()) && (1..RETESTS).contains(failures);
        let result = match is_retest {
            true => values.judged(GateOutcome::Unknown, format!("{words}: testing again")),
            false => values.judged(outcome, words),
        };
        self.decided.insert(place, result.clone());
        result
    }
}

fn sample_counts(errors: MetricSample, requests: MetricSample) -> Result<SampleCounts, String> {
    let requests = match requests {
        MetricSample::Value(requests) => requests,
        MetricSample::Empty => return Err("there are no requests yet".to_owned()),
        MetricSample::Nothing(why) => return Err(why),
    };
    let errors = match errors {
        MetricSample::Value(errors) => errors,
        // Nothing was counted as an error yet.
        MetricSample::Empty => 0.0,
        MetricSample::Nothing(why) => return Err(why),
    };
    Ok(SampleCounts { errors, requests })
}

#[cfg(test)]
mod tests {
    use oast_model::ids::{RolloutId, Seq};

    use super::*;

    fn second(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn below(max: &str, hold: u64, lag: u64) -> RolloutGate {
        let span = oast_model::units::TimeSpan::from_secs;
        RolloutGate::Prometheus(MetricGate {
            url: None,
            query: "errors".to_owned(),
            min: None,
            max: Some(max.parse().unwrap()),
            hold: span(hold),
            lag: span(lag),
        })
    }

    #[test]
    fn the_webhook_payload_names_the_fleet_version_and_instances() {
        let probe = GateProbe {
            soak: None,
            rollout: RolloutId(Seq::from_u64(9)),
            batch: 1,
            instances: vec!["a-0".parse().unwrap()],
            gates: Vec::new(),
            version: Some("web:3".parse().unwrap()),
            revision: Default::default(),
            updated: Vec::new(),
            earlier: Vec::new(),
        };
        let told = webhook_payload("web-prod", &probe);
        let said = ["fleet", "version"].map(|key| told[key].as_str());
        assert_eq!(said, [Some("web-prod"), Some("web:3")]);
        assert_eq!(told["instances"], json!(["a-0"]));
    }

    #[test]
    fn readings_of_queries_have_their_figures_for_a_chart() {
        let figure_of = |gate: &RolloutGate, reading: GateReading| {
            let figures = oast_model::gates::gate_figures(gate, &reading);
            (figures[0].old, figures[0].new, figures[0].max)
        };
        let mut history = GateHistory::new(second(0));
        let metric = below("0.5", 10, 0);
        let value = GateResult::Metric(MetricSample::Value(0.25));
        let reading = history.evaluate(0, &metric, value, second(1));
        assert_eq!(figure_of(&metric, reading), (None, 0.25, Some(0.5)));

        let compare = RolloutGate::Compare(CompareGate {
            is_built_in: false,
            ..CompareGate::default()
        });
        let sides = |counts: [f64; 4]| GateResult::Sides(counts.map(MetricSample::Value));
        history.evaluate(1, &compare, sides([0.0; 4]), second(1));
        let reading = history.evaluate(1, &compare, sides([1.0, 100.0, 2.0, 50.0]), second(2));
        assert_eq!(figure_of(&compare, reading), (Some(1.0), 4.0, None));
    }

    #[test]
    fn only_a_services_own_refusal_fails_its_gate() {
        for (statuses, outcome) in [
            (&[200_u16, 204][..], GateOutcome::Open),
            (&[400, 403, 409, 422][..], GateOutcome::Shut),
            (&[202, 401, 404, 408, 429, 503][..], GateOutcome::Unknown),
        ] {
            for status in statuses {
                assert_eq!(outcome_of_status(*status), outcome, "{status}");
            }
        }
    }

    #[test]
    fn a_metric_that_lags_five_minutes_never_passes_a_bad_batch() {
        let gate = below("0.01", 30, 300);
        let mut memory = GateHistory::new(second(1_000));
        let mut outcomes = Vec::new();
        for at in 1_000..1_700 {
            // For five minutes the server still speaks of the version before.
            let value = if at < 1_300 { 0.0 } else { 0.2 };
            let answer = GateResult::Metric(MetricSample::Value(value));
            outcomes.push(memory.evaluate(0, &gate, answer, second(at)).outcome);
        }
        assert!(!outcomes.contains(&GateOutcome::Open));
        assert_eq!(outcomes[300], GateOutcome::Shut);
    }

    #[test]
    fn a_missing_metric_value_is_unknown_and_resets_the_passing_period() {
        let gate = below("1", 10, 0);
        let mut memory = GateHistory::new(second(0));
        let mut ask = |metric, at| {
            let answer = GateResult::Metric(metric);
            memory.evaluate(0, &gate, answer, second(at)).outcome
        };
        assert_eq!(ask(MetricSample::Value(0.5), 0), GateOutcome::Unknown);
        assert_eq!(ask(MetricSample::Value(0.5), 10), GateOutcome::Open);
        assert_eq!(ask(MetricSample::Empty, 11), GateOutcome::Unknown);
        assert_eq!(ask(MetricSample::Value(0.5), 12), GateOutcome::Unknown);
        assert_eq!(ask(MetricSample::Value(0.5), 22), GateOutcome::Open);
    }

    #[test]
    fn a_comparison_counts_from_the_first_sample_and_its_verdict_is_final() {
        let gate = RolloutGate::Compare(CompareGate {
            errors: Some("e".to_owned()),
            requests: Some("r".to_owned()),
            ..CompareGate::default()
        });
        let mut memory = GateHistory::new(second(0));
        let mut ask = |counts: [f64; 4]| {
            let answer = GateResult::Sides(counts.map(MetricSample::Value));
            memory.evaluate(0, &gate, answer, second(0))
        };
        // What the old side had counted before is not compared.
        let first = ask([9_000.0, 10_000.0, 0.0, 0.0]);
        assert_eq!(first.outcome, GateOutcome::Unknown);
        let early = ask([9_001.0, 10_100.0, 1.0, 100.0]);
        assert_eq!(early.outcome, GateOutcome::Unknown, "{early:?}");
        let bad = ask([9_100.0, 20_000.0, 2_000.0, 10_000.0]);
        assert_eq!(bad.outcome, GateOutcome::Shut, "{bad:?}");
        assert_eq!(ask([9_100.0, 90_000.0, 2_000.0, 90_000.0]), bad);
    }

    #[test]
    fn a_comparison_that_has_passed_fails_after_three_bad_tests_in_a_row() {
        use GateOutcome::{Open, Shut, Unknown};
        let gate = RolloutGate::Compare(CompareGate::default());
        let (mut memory, mut requests, mut errors) = (GateHistory::new(second(0)), 0.0, 0.0);
        let outcomes = [0.0, 0.01, 0.5, 0.01, 0.5, 0.5, 0.5].map(|share: f64| {
            requests += 100_000.0;
            errors += 100_000.0 * share;
            let counts = [requests / 100.0, requests, errors, requests].map(MetricSample::Value);
            memory
                .evaluate(0, &gate, GateResult::Sides(counts), second(0))
                .outcome
        });
        assert_eq!(
            outcomes,
            [Unknown, Open, Unknown, Open, Unknown, Unknown, Shut]
        );
    }
}
