//! Receives a delivery and finds the Repositories whose secret its sender knows.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, StatusCode};
use futures_util::StreamExt as _;
use oast_daemon::clock::with_timeout;
use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_git_host::{HostApi, app_delivery_repository, verify_webhook};
use oast_ledger::state::ScopedKind;
use oast_model::resource::RepositorySpec;

use super::{WebhookReply, WebhookRoute, WebhookState, busy_reply, webhook_reply};
use crate::git::shared_webhook::webhook_heirs;

/// Largest payload that GitHub sends.
const PAYLOAD_MAX: usize = 25 << 20;
/// Longest delivery id in bytes.
const DELIVERY_MAX: usize = 96;
/// Timeout for receiving a body. The sender is unauthenticated until the body is complete, and
/// there are few slots.
const SENT_WITHIN: Duration = Duration::from_secs(10);
/// How long a delivery waits for a slot. Hosts send several at once, and most do not retry.
const SLOT_WITHIN: Duration = Duration::from_secs(2);
/// The header with the App ID.
const APP_HEADER: &str = "x-github-hook-installation-target-id";

/// A delivery whose sender knows a webhook secret.
pub(super) struct AuthenticDelivery {
    pub(super) api: HostApi,
    pub(super) body: Bytes,
    repositories: Vec<RepositorySpec>,
}

impl AuthenticDelivery {
    /// The Repositories that it is about. This frees the body.
    pub(super) fn into_repositories(self) -> Vec<RepositorySpec> {
        self.repositories
    }
}

impl WebhookState {
    pub(super) async fn authenticate(
        &self,
        route: &WebhookRoute,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<AuthenticDelivery, WebhookReply> {
        let clock = self.api.farm.clock();
        let slot = with_timeout(&**clock, SLOT_WITHIN, self.receiving.acquire()).await;
        let slot = slot.ok().and_then(Result::ok).ok_or_else(busy_reply)?;
        let mut api = match route {
            WebhookRoute::Repository(api, _) => *api,
            WebhookRoute::App => HostApi::Github,
        };
        if api == HostApi::Github {
            check_github_headers(headers)?;
            // Gitea sends GitHub's headers too, so its webhooks can have GitHub's URL.
            if headers.contains_key("x-gitea-event") {
                api = HostApi::Gitea;
            }
        }
        let slow = |_| {
            webhook_reply(
                StatusCode::REQUEST_TIMEOUT,
                "timed out receiving the delivery",
            )
        };
        let large = || {
            webhook_reply(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the delivery is larger than 25 MiB",
            )
        };
        let candidates = self.candidates(route, headers);
        if candidates.is_empty() {
            // Respond as late as for an existing repository, but without holding a slot.
            drop(slot);
            let read = with_timeout(&**clock, SENT_WITHIN, discard_body(body)).await;
            read.map_err(slow)?.ok_or_else(large)?;
            return Err(unauthenticated_reply(&match route {
                WebhookRoute::Repository(_, name) => {
                    format!("there is no repository `{name}`: create it with `oast apply -f`")
                }
                WebhookRoute::App => "no repository has this GitHub App in `host.app`".to_owned(),
            }));
        }
        let body = with_timeout(&**clock, SENT_WITHIN, to_bytes(body, PAYLOAD_MAX)).await;
        let body = body.map_err(slow)?.map_err(|_| large())?;
        // An App's Repositories mostly share their secret, which is checked only once.
        let mut verdicts: BTreeMap<String, Result<(), String>> = BTreeMap::new();
        let (mut repositories, mut refusal) = (Vec::new(), String::new());
        for repository in candidates {
            let secret = repository.webhook_secret.as_ref();
            let secret = secret.map_or("", |named| named.secret.as_str());
            let place = format!("{}/{secret}", repository.team);
            let verdict = match verdicts.get(&place) {
                Some(known) => known.clone(),
                None => {
                    let key = self.key(&repository).await?;
                    key.and_then(|key| verify_webhook(api, headers, &body, key.expose()))
                }
            };
            match &verdict {
                Ok(()) => repositories.push(repository),
                Err(why) => refusal = format!("repository `{}`: {why}", repository.name),
            }
            verdicts.insert(place, verdict);
        }
        if repositories.is_empty() {
            return Err(unauthenticated_reply(&refusal));
        }
        if matches!(route, WebhookRoute::App) {
            let path = app_delivery_repository(headers, &body).unwrap_or_default();
            repositories.retain(|repository| {
                let address = repository.git_host();
                address.is_some_and(|address| address.path.eq_ignore_ascii_case(&path))
            });
        }
        Ok(AuthenticDelivery {
            api,
            body,
            repositories,
        })
    }

    /// The Repositories that a delivery claims to be for.
    fn candidates(&self, route: &WebhookRoute, headers: &HeaderMap) -> Vec<RepositorySpec> {
        let view = self.api.farm.view();
        if let WebhookRoute::Repository(_, name) = route {
            let key = view.key_in_url(ScopedKind::Repository, name);
            let record = view.repositories().get(key.as_str());
            return record.map_or_else(|| webhook_heirs(&view, name), |it| vec![it.spec.clone()]);
        }
        let claimed = headers.get(APP_HEADER);
        let claimed: Option<u32> = claimed.and_then(|value| value.to_str().ok()?.parse().ok());
        let has_app = |spec: &&RepositorySpec| {
            let app = spec.github_app();
            app.is_some_and(|app| claimed.is_none_or(|id| id == app.id))
        };
        let all = view.repositories().iter().map(|(_, record)| &record.spec);
        all.filter(has_app).cloned().collect()
    }

    /// A Repository's webhook secret, or why it has none.
    async fn key(
        &self,
        repository: &RepositorySpec,
    ) -> Result<Result<Secret<Vec<u8>>, String>, WebhookReply> {
        let Some(reference) = repository.webhook_secret.clone() else {
            return Ok(Err("it has no `webhookSecret`".to_owned()));
        };
        let (secrets, team) = (self.api.secrets.clone(), repository.team.clone());
        let secret = reference.secret.clone();
        let reading = move || secrets.get(&team, &secret);
        let failed = |why: String| {
            tracing::error!(error = why, "Failed to read a webhook's secret.");
            let why = "the webhook's secret cannot be read on this member: see the member's log";
            webhook_reply(StatusCode::SERVICE_UNAVAILABLE, why)
        };
        match self.api.tasks.blocking("read-secret", reading).await {
            Ok(Ok(value)) => Ok(value.ok_or_else(|| {
                format!(
                    "secret `{}` of team `{}` has no value: run `oast secret set`",
                    reference.secret, repository.team
                )
            })),
            Ok(Err(err)) => Err(failed(error_chain(&err).to_string())),
            Err(lost) => Err(failed(error_chain(&lost).to_string())),
        }
    }
}

/// Turns away what is obviously not from GitHub, before its body is read.
fn check_github_headers(headers: &HeaderMap) -> Result<(), WebhookReply> {
    let text = |name: &str| {
        let value = headers.get(name).and_then(|value| value.to_str().ok());
        value.ok_or_else(|| {
            let why = format!("the {name} header is missing");
            webhook_reply(StatusCode::BAD_REQUEST, why)
        })
    };
    text("x-github-event")?;
    let delivery = text("x-github-delivery")?;
    if delivery.len() > DELIVERY_MAX || !delivery.bytes().all(|byte| byte.is_ascii_graphic()) {
        let why = "invalid X-GitHub-Delivery header";
        return Err(webhook_reply(StatusCode::BAD_REQUEST, why));
    }
    match text("x-hub-signature-256") {
        Ok(_) => Ok(()),
        Err(_) => Err(unauthenticated_reply(
            "the x-hub-signature-256 header is missing: set the webhook's secret on the Git host",
        )),
    }
}

/// Reads a body to its end without keeping it. None when it is too large.
async fn discard_body(body: Body) -> Option<()> {
    let (mut chunks, mut left) = (body.into_data_stream(), PAYLOAD_MAX);
    while let Some(chunk) = chunks.next().await {
        left = left.checked_sub(chunk.ok()?.len())?;
    }
    Some(())
}

/// The response hides which repositories exist from unauthenticated callers. The reason is only
/// logged.
fn unauthenticated_reply(why: &str) -> WebhookReply {
    tracing::info!(why, "A webhook was rejected.");
    let why = "no repository with this name has a `webhookSecret` that authenticates the delivery; \
         see the member's log for details";
    webhook_reply(StatusCode::UNAUTHORIZED, why)
}
