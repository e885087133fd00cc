//! Exports finished runs as OpenTelemetry spans.
//!
//! ```text
//! run -> task -> step
//!     -> rollout -> batch
//! ```
//!
//! Spans are built from the farm's records, so they exist even if the worker died. Their ids are
//! derived from their names, so a repeated export gives the same spans. The protocol is OTLP/HTTP
//! with JSON, which every collector accepts.

use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Method};
use oast_daemon::clock::SharedClock;
use oast_daemon::secret::redact_urls;
use oast_http::{HttpClient, HttpOptions, HttpRequest, ProxySettings, retry_after};
use oast_proto::v1;
use oast_types::time::Timestamp;
use oast_types::trace::TraceSpan;
use serde_json::{Value, json};
use tracing::{info, warn};
use url::Url;

use crate::export::{ActivityEncoder, ExportBody, ExportDestination, FarmActivity, SendOutcome};
use crate::spool::{LogSpool, SpoolError, gzip_body};

/// The OTLP trace path, relative to the configured address.
const PATH: &str = "v1/traces";
/// The name of its requests.
const STREAM: &str = "spans";
/// Timeout for sending one request body.
const SEND: Duration = Duration::from_secs(120);
/// Delay after a body was not accepted.
const PAUSE: Duration = Duration::from_secs(10);
/// The longest `Retry-After` that is honored.
const PAUSE_MAX: Duration = Duration::from_secs(600);
const UNSET: u8 = 0;
const OK: u8 = 1;
const ERROR: u8 = 2;

/// The data of one span.
struct SpanData<'a> {
    span: TraceSpan,
    parent: Option<TraceSpan>,
    name: String,
    began_ms: u64,
    ended_ms: u64,
    phase: &'a str,
    reason: &'a str,
    about: Vec<(&'static str, &'a str)>,
}

impl SpanData<'_> {
    fn json(&self) -> Value {
        let nanos = |ms: u64| (u128::from(ms) * 1_000_000).to_string();
        let code = match self.phase {
            "succeeded" | "passed" | "done" => OK,
            "failed" | "errored" | "rolled_back" => ERROR,
            _ => UNSET,
        };
        let mut about = self.about.clone();
        about.push(("oast.phase", self.phase));
        let mut span = json!({
            "traceId": self.span.trace_id(),
            "spanId": self.span.id(),
            "name": self.name,
            // Span kind "internal": not a remote call.
            "kind": 1,
            "startTimeUnixNano": nanos(self.began_ms),
            "endTimeUnixNano": nanos(self.ended_ms.max(self.began_ms)),
            "attributes": attributes_json(&about),
            "status": {"code": code, "message": self.reason},
        });
        if let Some(parent) = self.parent {
            span["parentSpanId"] = json!(parent.id());
        }
        span
    }
}

fn attributes_json(about: &[(&str, &str)]) -> Value {
    let present_fields = about.iter().filter(|(_, value)| !value.is_empty());
    present_fields
        .map(|(key, value)| json!({"key": key, "value": {"stringValue": value}}))
        .collect()
}

/// Builds the collector request for a finished run and its rollouts. None if the run has no trace
/// context because it comes from an older member.
fn collector_request(farm: &str, run: &v1::Run, rollouts: &[v1::Rollout]) -> Option<Value> {
    let whole: TraceSpan = run.trace.parse().ok()?;
    let mut spans = vec![SpanData {
        span: whole,
        parent: run.trace_parent.parse().ok(),
        name: format!("run {}", run.pipeline),
        began_ms: run.started_at_ms,
        ended_ms: run.ended_at_ms,
        phase: &run.phase,
        reason: &run.reason,
        about: vec![
            ("oast.run", &run.id),
            ("oast.team", &run.team),
            ("oast.version", &run.version),
            ("oast.actor", &run.started_by),
            ("vcs.ref.head.name", &run.branch),
            ("vcs.ref.head.revision", &run.commit),
        ],
    }];
    for task in &run.tasks {
        let own = whole.child(&task.id);
        let worker = task.attempts.last().map(|last| last.worker.as_str());
        spans.push(SpanData {
            span: own,
            parent: Some(whole),
            name: task.kind.clone(),
            began_ms: task.created_at_ms,
            ended_ms: task.ended_at_ms,
            phase: &task.phase,
            reason: &task.reason,
            about: vec![
                ("oast.task", &task.id),
                ("oast.worker", worker.unwrap_or_default()),
            ],
        });
        // Steps without a start time are laid out consecutively within the attempt that ran them.
        for attempt in &task.attempts {
            let mut at = attempt.granted_at_ms;
            let steps = task.steps.iter().zip(0..);
            for (step, place) in steps.filter(|(step, _)| step.token == attempt.token) {
                if step.since_ms > 0 {
                    at = step.since_ms;
                }
                spans.push(SpanData {
                    span: own.child(&format!("{place}")),
                    parent: Some(own),
                    name: step.title.clone(),
                    began_ms: at,
                    ended_ms: at + step.took_ms,
                    phase: &step.phase,
                    reason: &step.reason,
                    about: Vec::new(),
                });
                at += step.took_ms;
            }
        }
    }
    for rollout in rollouts {
        let own = whole.child(&rollout.id);
        spans.push(SpanData {
            span: own,
            parent: Some(whole),
            name: format!("rollout {}", rollout.fleet),
            began_ms: rollout.began_at_ms,
            ended_ms: rollout.ended_at_ms,
            phase: &rollout.phase,
            reason: &rollout.reason,
            about: vec![
                ("oast.rollout", &rollout.id),
                ("oast.fleet", &rollout.fleet),
            ],
        });
        // A batch ends when the next one starts.
        let ends = rollout.batches.iter().skip(1).map(|next| next.began_at_ms);
        let ends = ends.chain([rollout.ended_at_ms]);
        for ((batch, ended_ms), place) in rollout.batches.iter().zip(ends).zip(0..) {
            spans.push(SpanData {
                span: own.child(&format!("{place}")),
                parent: Some(own),
                name: format!("{} of {} instances", batch.kind, batch.instances.len()),
                began_ms: batch.began_at_ms,
                ended_ms,
                phase: &batch.phase,
                reason: &batch.reason,
                about: vec![("oast.version", &batch.version)],
            });
        }
    }
    let spans: Vec<Value> = spans.iter().map(SpanData::json).collect();
    Some(json!({"resourceSpans": [{
        "resource": {"attributes": attributes_json(&[("service.name", "oast"), ("oast.farm", farm)])},
        "scopeSpans": [{"scope": {"name": "oast", "version": env!("CARGO_PKG_VERSION")}, "spans": spans}],
    }]}))
}

/// Why traces cannot be exported.
#[derive(Debug, thiserror::Error)]
pub enum TraceExportError {
    /// The collector's address is invalid.
    #[error("cannot parse `traces` as a URL")]
    Address(#[from] url::ParseError),
    /// The spool cannot be opened.
    #[error("cannot buffer trace records")]
    Spool(#[from] SpoolError),
}

/// The compressed request for a finished run and its rollouts.
fn compressed_request(farm: &str, run: &v1::Run, rollouts: &[v1::Rollout]) -> Option<Bytes> {
    gzip_body(
        collector_request(farm, run, rollouts)?
            .to_string()
            .as_bytes(),
    )
}

/// An OpenTelemetry collector.
#[derive(Debug)]
pub struct TraceCollector {
    client: HttpClient,
    address: Url,
}

impl TraceCollector {
    /// Sends to the collector at `address`.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn new(address: &str) -> Result<TraceCollector, TraceExportError> {
        Ok(TraceCollector {
            address: Url::parse(&format!("{}/{PATH}", address.trim_end_matches('/')))?,
            client: HttpClient::new(HttpOptions {
                proxies: ProxySettings::from_env().for_https_only(),
                idle_timeout: None,
                total_timeout: Some(SEND),
                ..HttpOptions::default()
            }),
        })
    }

    async fn post(&self, body: Bytes) -> SendOutcome {
        let mut request = HttpRequest::new(Method::POST, self.address.clone());
        request.body = body;
        let headers = &mut request.headers;
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        let mut response = match self.client.send(&request).await {
            Ok(response) => response,
            Err(error) => return SendOutcome::Unavailable(error.to_string(), Duration::ZERO),
        };
        let delay = retry_after(&response.headers).unwrap_or_default();
        // Reading the body also frees the connection for the next request.
        let reason = response.describe().await;
        match response.status.as_u16() {
            200..300 => SendOutcome::Accepted,
            400 | 413 | 422 => SendOutcome::Rejected(reason),
            status @ 400..500 if ![408, 429].contains(&status) => {
                SendOutcome::Misconfigured(reason)
            }
            _ => SendOutcome::Unavailable(reason, delay.min(PAUSE_MAX)),
        }
    }
}

impl ExportDestination for TraceCollector {
    fn encoder(&self, farm: &str) -> Box<dyn ActivityEncoder> {
        let farm = farm.to_owned();
        Box::new(SpanEncoder { farm })
    }

    fn send<'a>(
        &'a self,
        body: &'a ExportBody,
    ) -> Pin<Box<dyn Future<Output = SendOutcome> + Send + 'a>> {
        Box::pin(self.post(body.bytes.clone()))
    }
}

/// Makes one request for each run.
struct SpanEncoder {
    farm: String,
}

impl ActivityEncoder for SpanEncoder {
    fn add(&mut self, activity: FarmActivity<'_>, _: Timestamp) -> Vec<ExportBody> {
        let FarmActivity::Trace(run, rollouts) = activity else {
            return Vec::new();
        };
        let stream = STREAM;
        Vec::from_iter(
            compressed_request(&self.farm, run, rollouts).map(|bytes| ExportBody { stream, bytes }),
        )
    }

    fn flush(&mut self) -> Vec<ExportBody> {
        Vec::new()
    }
}

/// Spools the spans of finished runs, and sends them to a collector.
#[derive(Debug)]
pub struct TraceExporter {
    spool: LogSpool,
    collector: TraceCollector,
    clock: SharedClock,
}

impl TraceExporter {
    /// Opens a spool of at most `capacity` bytes in `directory`, for the collector at `address`.
    ///
    /// # Errors
    /// See [`TraceExportError`].
    pub fn open(
        address: &str,
        directory: &Path,
        capacity: u64,
        clock: SharedClock,
    ) -> Result<Self, TraceExportError> {
        Ok(Self {
            collector: TraceCollector::new(address)?,
            spool: LogSpool::open(directory, capacity)?,
            clock,
        })
    }

    /// Spools the spans of a finished run and its rollouts. They are on disk on return.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub async fn record(
        &self,
        farm: &str,
        run: &v1::Run,
        rollouts: &[v1::Rollout],
    ) -> Result<(), SpoolError> {
        match compressed_request(farm, run, rollouts) {
            Some(body) => self.spool.put(STREAM, body).await,
            None => Ok(()),
        }
    }

    /// Sends forever.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub async fn run(&self) -> Result<std::convert::Infallible, SpoolError> {
        let address = redact_urls(self.collector.address.as_str());
        loop {
            let waiting = self.spool.oldest().await?;
            match self.collector.post(waiting.body.clone()).await {
                SendOutcome::Accepted => self.spool.remove(&waiting).await?,
                SendOutcome::Rejected(reason) | SendOutcome::Misconfigured(reason) => {
                    warn!(reason, %address, "The collector rejected spans; setting them aside.");
                    self.spool.set_aside(&waiting).await?;
                }
                SendOutcome::Unavailable(reason, delay) => {
                    info!(reason, %address, "The collector is unavailable; spans stay buffered.");
                    self.clock.sleep(delay.max(PAUSE)).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use oast_daemon::clock::{Clock as _, ManualClock, SystemClock};
    use oast_http::testing::ScriptedServer;

    use super::*;

    #[tokio::test]
    async fn spans_stay_spooled_for_the_delay_that_the_collector_requests() {
        let collector =
            ScriptedServer::start(&[("429 Slow\r\nRetry-After: 90", ""), ("200 OK", "")]);
        let (directory, clock) = (
            tempfile::tempdir().unwrap(),
            Arc::new(ManualClock::default()),
        );
        let exporter = TraceExporter::open(
            &collector.url("/"),
            directory.path(),
            1 << 20,
            clock.clone(),
        )
        .unwrap();
        let run = v1::Run {
            trace: "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned(),
            ..v1::Run::default()
        };
        exporter.record("prod", &run, &[]).await.unwrap();
        let started = clock.monotonic();
        let delivered = async {
            while exporter.spool.bytes() > 0 {
                clock.advance_to_next();
                SystemClock.sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            ended = exporter.run() => panic!("{ended:?}"),
            () = delivered => {}
        }
        assert_eq!(clock.monotonic() - started, Duration::from_secs(90));
        assert!(collector.requests()[1].starts_with("post /v1/traces "));
    }

    #[tokio::test]
    async fn only_invalid_spans_are_given_up() {
        let server = ScriptedServer::start(&[("400 Bad", ""), ("401 Who", ""), ("404 Where", "")]);
        let collector = TraceCollector::new(&server.url("/")).unwrap();
        let outcome = collector.post(Bytes::new()).await;
        assert!(matches!(outcome, SendOutcome::Rejected(_)), "{outcome:?}");
        for _ in 0..2 {
            let outcome = collector.post(Bytes::new()).await;
            assert!(
                matches!(outcome, SendOutcome::Misconfigured(_)),
                "{outcome:?}"
            );
        }
    }

    #[test]
    fn a_run_is_a_tree_of_spans_under_whoever_started_it() {
        let given = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let own = given.parse::<TraceSpan>().expect("a span").child("r-4");
        let step = |token| v1::Step {
            title: "run: make".to_owned(),
            phase: "done".to_owned(),
            took_ms: 7,
            token,
            ..v1::Step::default()
        };
        let attempt = v1::Attempt {
            token: 5,
            granted_at_ms: 1_000,
            ..v1::Attempt::default()
        };
        let task = v1::Task {
            id: "t-4-0".to_owned(),
            kind: "bake".to_owned(),
            phase: "succeeded".to_owned(),
            // The first was taken from the cache: nobody did it.
            steps: vec![step(0), step(5), step(5)],
            attempts: vec![attempt],
            ..v1::Task::default()
        };
        let run = v1::Run {
            id: "r-4".to_owned(),
            phase: "failed".to_owned(),
            trace: own.to_string(),
            trace_parent: given.to_owned(),
            tasks: vec![task],
            ..v1::Run::default()
        };
        let batch = v1::Batch {
            kind: "canary".to_owned(),
            ..v1::Batch::default()
        };
        let rollout = v1::Rollout {
            id: "ro-9".to_owned(),
            batches: vec![batch.clone(), batch],
            ..v1::Rollout::default()
        };
        let told = collector_request("prod", &run, &[rollout]).expect("told");
        let spans = told["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array();
        let spans = spans.expect("spans");
        let column = |name: &str| -> Vec<&str> {
            let texts = spans.iter().map(|span| span[name].as_str());
            texts.map(Option::unwrap_or_default).collect()
        };
        let (ids, parents) = (column("spanId"), column("parentSpanId"));
        assert_eq!(spans.len(), 7);
        assert_eq!(parents[0], "b7ad6b7169203331");
        let above = |child: usize| ids.iter().position(|id| *id == parents[child]);
        let tree: Vec<_> = (1..7).map(above).collect();
        assert_eq!(tree, [0, 1, 1, 0, 4, 4].map(Some));
        assert_eq!(spans[3]["startTimeUnixNano"], "1007000000");
        assert_eq!(spans[0]["status"]["code"], ERROR);
        let traces = column("traceId");
        assert!(
            traces
                .iter()
                .all(|id| *id == "0af7651916cd43dd8448eb211c80319c")
        );
    }
}
