//! Protects `/metrics` for `metrics = "token"`. A worker knows no tokens, so it asks the leader.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::secret::Secret;
use oast_model::digest::Digest;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::workers_client::WorkersClient;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::credentials::authorized_request;

/// Timeout for the leader's response.
const ANSWER: Duration = Duration::from_secs(2);

/// Checks the tokens of scrapers.
#[derive(Debug)]
pub(crate) struct MetricsGuard {
    channel: watch::Receiver<Option<Channel>>,
    token: Option<Secret<String>>,
    clock: SharedClock,
    /// The hash of the token that was allowed last.
    last_allowed: Mutex<Option<Digest>>,
}

impl MetricsGuard {
    /// `channel` holds the connection to the leader while there is one.
    pub(crate) fn new(
        channel: watch::Receiver<Option<Channel>>,
        token: Option<Secret<String>>,
        clock: SharedClock,
    ) -> MetricsGuard {
        MetricsGuard {
            channel,
            token,
            clock,
            last_allowed: Mutex::default(),
        }
    }

    /// Guards `/metrics` in these routes. The health checks stay open.
    pub(crate) fn protect(self, routes: Router) -> Router {
        routes.layer(from_fn_with_state(Arc::new(self), authorize_scrape))
    }

    /// The leader's verdict; None if it gives none.
    async fn ask_leader(&self, hash: Digest) -> Option<bool> {
        let channel = self.channel.borrow().clone()?;
        let request = wire::CheckMetricsTokenRequest {
            hash: hash.to_string(),
        };
        let mut leader = WorkersClient::new(channel);
        let call = leader.check_metrics_token(authorized_request(self.token.as_ref(), request));
        let response = with_timeout(&*self.clock, ANSWER, call).await.ok()?.ok()?;
        Some(response.into_inner().allowed)
    }

    /// Without a verdict, the token that was allowed last still is, because metrics matter most
    /// during an outage.
    fn decide(&self, hash: Digest, verdict: Option<bool>) -> StatusCode {
        let mut last = self
            .last_allowed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match verdict {
            Some(true) => {
                *last = Some(hash);
                StatusCode::OK
            }
            Some(false) => {
                *last = last.filter(|last| *last != hash);
                StatusCode::UNAUTHORIZED
            }
            None if *last == Some(hash) => StatusCode::OK,
            None => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

async fn authorize_scrape(
    State(guard): State<Arc<MetricsGuard>>,
    request: Request,
    next: Next,
) -> Response {
    if request.uri().path() != "/metrics" {
        return next.run(request).await;
    }
    let header = request.headers().get(AUTHORIZATION);
    let token = header.and_then(|header| header.to_str().ok()?.strip_prefix("Bearer "));
    let hash = token.map(|token| Digest::of(token.as_bytes()));
    let status = match hash {
        Some(hash) => guard.decide(hash, guard.ask_leader(hash).await),
        None => StatusCode::UNAUTHORIZED,
    };
    match status {
        StatusCode::OK => next.run(request).await,
        StatusCode::UNAUTHORIZED => {
            let why = "/metrics needs a token that can read the whole farm, because `metrics = \
                 \"token\"` is set\n";
            (status, [(WWW_AUTHENTICATE, "Bearer")], why).into_response()
        }
        _ => {
            let why = "the token cannot be checked: this worker is not connected to a leader \
                running version 0.2.0 or later\n";
            (status, why).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::routing::get;
    use hyper::service::Service as _;
    use hyper_util::service::TowerToHyperService;
    use oast_daemon::clock::SystemClock;

    use super::*;

    fn disconnected() -> MetricsGuard {
        MetricsGuard::new(watch::channel(None).1, None, SystemClock::shared())
    }

    #[test]
    fn an_outage_admits_only_the_token_that_the_leader_allowed_last() {
        let (guard, scraper, other) = (disconnected(), Digest::of(b"a"), Digest::of(b"b"));
        assert_eq!(guard.decide(scraper, Some(true)), StatusCode::OK);
        assert_eq!(guard.decide(other, Some(false)), StatusCode::UNAUTHORIZED);
        assert_eq!(guard.decide(scraper, None), StatusCode::OK);
        assert_eq!(guard.decide(other, None), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(guard.decide(scraper, Some(false)), StatusCode::UNAUTHORIZED);
        assert_eq!(guard.decide(scraper, None), StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test]
    async fn metrics_need_a_checked_token_and_health_needs_none() {
        let routes = Router::new()
            .route("/metrics", get(async || "series"))
            .route("/healthz", get(async || "ok"));
        let service = TowerToHyperService::new(disconnected().protect(routes));
        for (path, header, expected) in [
            ("/healthz", "", StatusCode::OK),
            ("/metrics", "", StatusCode::UNAUTHORIZED),
            ("/metrics", "Bearer x", StatusCode::SERVICE_UNAVAILABLE),
        ] {
            let request = http::Request::get(path).header(AUTHORIZATION, header);
            let response = service.call(request.body(Body::empty()).unwrap()).await;
            assert_eq!(response.unwrap().status(), expected, "{path} {header}");
        }
    }
}
