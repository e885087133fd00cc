//! Extracts the status of gRPC calls. The HTTP status is always 200; the gRPC status is in the
//! trailers, or in the headers of a trailers-only response.

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::Response;
use http_body_util::BodyExt;

use oast_daemon::metrics::CounterFamily;

/// Header and trailer with the code.
const STATUS: &str = "grpc-status";
/// The names of the status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];
/// Clients can call arbitrary method names, so unknown ones must not become labels.
const UNIMPLEMENTED: &str = "UNIMPLEMENTED";

/// Wraps a response so that it is counted when its status is sent. A call that the client abandons
/// has no status.
pub(crate) fn with_call_counter(answer: Response, path: String, calls: CounterFamily) -> Response {
    if let Some(code) = status_code_name(answer.headers()) {
        count_call(&calls, &path, code);
        return answer;
    }
    answer.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(code) = frame.trailers_ref().and_then(status_code_name) {
                count_call(&calls, &path, code);
            }
            frame
        }))
    })
}

fn count_call(calls: &CounterFamily, path: &str, code: &'static str) {
    let method = match code {
        UNIMPLEMENTED => oast_daemon::metrics::OTHER,
        _ => path.trim_start_matches('/'),
    };
    calls.with(&[method, code]).inc();
}

fn status_code_name(headers: &HeaderMap) -> Option<&'static str> {
    let number = headers.get(STATUS)?.to_str().ok()?.parse::<usize>().ok()?;
    Some(CODES.get(number).copied().unwrap_or("UNKNOWN"))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderValue, Response as Answer};
    use http_body_util::{Full, StreamBody};
    use hyper::body::{Bytes, Frame};

    use super::*;
    use oast_daemon::metrics::{Metric, MetricsRegistry};

    fn status(number: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(
            axum::http::HeaderName::from_static(STATUS),
            HeaderValue::from_static(number),
        )])
    }

    #[tokio::test]
    async fn a_call_is_counted_by_the_status_of_its_head_or_its_trailers() {
        let metrics = MetricsRegistry::new();
        let calls = metrics.counters(Metric::GrpcRequests);
        let path = || "/oast.v1.Runs/GetRun".to_owned();

        let mut refused = Answer::new(Body::new(Full::new(Bytes::new())));
        *refused.headers_mut() = status("5");
        with_call_counter(refused, path(), calls.clone());

        let frames = [
            Frame::data(Bytes::from_static(b"x")),
            Frame::trailers(status("0")),
        ];
        let frames = frames.map(Ok::<_, std::convert::Infallible>);
        let body = Body::new(StreamBody::new(tokio_stream::iter(frames)));
        let answer = with_call_counter(Answer::new(body), path(), calls.clone());
        let calls_of = |code: &str| {
            let line = format!(
                "oast_grpc_requests_total{{code=\"{code}\",method=\"oast.v1.Runs/GetRun\"}} 1\n"
            );
            metrics.render().contains(&line)
        };
        assert!(calls_of("NOT_FOUND"));
        assert!(!calls_of("OK"), "it is still on its way");
        answer.into_body().collect().await.unwrap();
        assert!(calls_of("OK"));
    }

    #[test]
    fn unknown_methods_do_not_create_metric_series() {
        let metrics = MetricsRegistry::new();
        let mut answer = Answer::new(Body::empty());
        *answer.headers_mut() = status("12");
        let calls = metrics.counters(Metric::GrpcRequests);
        with_call_counter(answer, "/made.up/Name".to_owned(), calls);
        let text = metrics.render();
        assert!(!text.contains("made.up"), "{text}");
        assert!(text.contains("method=\"other\"} 1\n"), "{text}");
    }
}
