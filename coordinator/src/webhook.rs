//! `POST /webhook/HOST/[TEAM/]REPOSITORY` and `POST /webhook/github-app`: receives the events of Git
//! hosts.
//!
//! A delivery is authenticated before it is parsed, and then only triggers a scan of the remote.
//! Late, repeated and reordered deliveries therefore change nothing, and any delivery makes up for
//! lost ones.
//!
//! The response follows once the farm has recorded the scan or its failure, after which the poller
//! retries. Only a scan that outlasts the host's patience continues after the response.

mod authenticate;
mod fallback;
mod rerun;
mod scan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures_util::future::join_all;
use oast_daemon::clock::with_timeout;
use oast_daemon::metrics::{CounterFamily, Metric};
use oast_daemon::trace;
use oast_git_host::{HostApi, WebhookMeaning, host_api, read_webhook};
use oast_ledger::state::CommandRejection;
use oast_model::ids::RunId;
use oast_model::names::RepositoryName;
use oast_model::resource::{GitHostKind, RepositorySpec};
use oast_model::trace::TraceSpan;
use scan::FullScans;
use tokio::sync::Semaphore;

use crate::api::WebhookApi;
use crate::git::path::{APP_WEBHOOK, RepositoryPath, webhook_prefix};
use crate::ledger_client::WriteError;

/// Maximum deliveries that are being received, which bounds the memory that unauthenticated clients
/// can use.
const AT_ONCE: usize = 4;
/// Maximum authenticated deliveries in progress. Each may run a Git process.
const ACCEPTED_MAX: usize = 64;
/// GitHub and Bitbucket give up after 10 s and would not show a later response.
const ANSWER_WITHIN: Duration = Duration::from_secs(8);
/// The part of the response time that the farm may use to record a scan.
const DECIDE_WITHIN: Duration = Duration::from_secs(7);

#[derive(Clone)]
struct WebhookState {
    api: WebhookApi,
    deliveries: CounterFamily,
    /// The slots of [`AT_ONCE`].
    receiving: Arc<Semaphore>,
    /// The slots of [`ACCEPTED_MAX`].
    accepted: Arc<Semaphore>,
    full_scans: Arc<FullScans>,
}

/// The addressee of a delivery.
enum WebhookRoute {
    /// The Repository with this name in a URL.
    Repository(HostApi, String),
    /// The Repositories of a GitHub App.
    App,
}

/// When a delivery must be dealt with, and as part of which trace.
#[derive(Clone, Copy)]
struct DeliveryTiming {
    /// Monotonic time.
    decided_by: Duration,
    trace: Option<TraceSpan>,
}

/// A response: a status code and one line of text.
type WebhookReply = (StatusCode, String);

/// The endpoints.
pub fn routes(api: WebhookApi) -> Router {
    let deliveries = api.metrics.counters(Metric::WebhooksTotal);
    // Export the counters at zero, so that the first delivery shows as an increase.
    for result in ["accepted", "refused", "busy"] {
        let _ = deliveries.with(&[result]);
    }
    let hook = WebhookState {
        api,
        deliveries,
        receiving: Arc::new(Semaphore::new(AT_ONCE)),
        accepted: Arc::new(Semaphore::new(ACCEPTED_MAX)),
        full_scans: Arc::default(),
    };
    let of_app = |State(hook): State<WebhookState>, headers: HeaderMap, body: Body| {
        hook.respond(WebhookRoute::App, headers, body)
    };
    let mut router = Router::new().route(APP_WEBHOOK, post(of_app));
    for kind in GitHostKind::ALL {
        let handler = move |State(hook): State<WebhookState>,
                            Path(path): Path<RepositoryPath>,
                            headers: HeaderMap,
                            body: Body| {
            let route = WebhookRoute::Repository(host_api(kind), path.into_text());
            hook.respond(route, headers, body)
        };
        for route in RepositoryPath::routes(&format!("{}/{{repository}}", webhook_prefix(kind))) {
            router = router.route(&route, post(handler));
        }
    }
    router.with_state(hook)
}

impl WebhookState {
    async fn respond(self, route: WebhookRoute, headers: HeaderMap, body: Body) -> Response {
        let answer = self.deliver(&route, &headers, body).await;
        let result = match &answer {
            Ok(_) => "accepted",
            Err((code, _)) if code.is_server_error() => "busy",
            Err(_) => "refused",
        };
        self.deliveries.with(&[result]).inc();
        match answer {
            Ok(answer) | Err(answer) => answer.into_response(),
        }
    }

    async fn deliver(
        &self,
        route: &WebhookRoute,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<WebhookReply, WebhookReply> {
        let clock = self.api.farm.clock();
        let began = clock.monotonic();
        let delivery = self.authenticate(route, headers, body).await?;
        let meaning = read_webhook(delivery.api, headers, &delivery.body);
        let meaning = meaning.map_err(|why| webhook_reply(StatusCode::BAD_REQUEST, why))?;
        let repositories = delivery.into_repositories();
        let _slot = self.accepted.try_acquire().map_err(|_| busy_reply())?;
        // No host sends one, but a forwarding proxy may.
        let trace = headers.get(trace::HEADER);
        let trace = trace.and_then(|value| value.to_str().ok()?.parse().ok());
        let timing = DeliveryTiming {
            decided_by: began + DECIDE_WITHIN,
            trace,
        };
        let is_github = matches!(route, WebhookRoute::Repository(HostApi::Github, _));
        let acting = async {
            match &meaning {
                WebhookMeaning::Echo => Ok(started_nothing("this event does not start runs")),
                WebhookMeaning::Rerun { commit, run } => {
                    self.rerun(&repositories, commit, run.as_deref()).await
                }
                _ => {
                    let remotes = one_per_remote(&repositories).into_iter();
                    let scans = remotes.map(|it| self.scan(it, &meaning, is_github, timing));
                    let replies = join_all(scans).await.into_iter();
                    let reply = replies.reduce(Result::and);
                    reply.unwrap_or_else(|| Ok(started_nothing("no Repository has this URL")))
                }
            }
        };
        let left = (began + ANSWER_WITHIN).saturating_sub(clock.monotonic());
        let reply = with_timeout(&**clock, left, acting)
            .await
            .unwrap_or_else(|_| {
                let why = "the farm did not record the delivery in time: redeliver it";
                Err(webhook_reply(StatusCode::SERVICE_UNAVAILABLE, why))
            });
        match meaning {
            WebhookMeaning::Ping => Ok(webhook_reply(StatusCode::OK, "pong")),
            _ => reply,
        }
    }
}

/// A scan updates all of a team's Repositories with the same remote and API.
fn one_per_remote(all: &[RepositorySpec]) -> Vec<&RepositorySpec> {
    let mut first: Vec<&RepositorySpec> = Vec::new();
    for spec in all {
        if !first.iter().any(|other| other.has_same_remote(spec)) {
            first.push(spec);
        }
    }
    first
}

/// Names a started run, preferably one of the delivery's own repository.
fn run_started_reply(name: &RepositoryName, runs: &[(RepositoryName, RunId)]) -> WebhookReply {
    let own = runs.iter().rfind(|(of, _)| of == name);
    match own.or_else(|| runs.last()) {
        Some((_, run)) => webhook_reply(StatusCode::ACCEPTED, format!("run {run}")),
        None => started_nothing("nothing new"),
    }
}

/// Hosts disable a webhook that keeps failing, so an event without effect is a success.
fn started_nothing(why: impl Into<String>) -> WebhookReply {
    webhook_reply(StatusCode::ACCEPTED, why)
}

fn busy_reply() -> WebhookReply {
    let why = "too many deliveries at once: redeliver this one later";
    webhook_reply(StatusCode::SERVICE_UNAVAILABLE, why)
}

/// The write failed or has an unknown outcome.
fn write_error_reply(error: WriteError) -> WebhookReply {
    match error {
        WriteError::Rejected(CommandRejection::NotFound { .. }) => {
            let why = "the repository was deleted in the meantime";
            webhook_reply(StatusCode::NOT_FOUND, why)
        }
        error => webhook_reply(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

fn webhook_reply(code: StatusCode, why: impl Into<String>) -> WebhookReply {
    let mut line = why.into();
    line.push('\n');
    (code, line)
}
