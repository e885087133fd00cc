//! Sends a notification to the address of a rule.

use std::sync::Arc;
use std::time::Duration;

use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_http::{HttpClient, HttpError, HttpOptions, HttpRequest, HttpResponse, retry_after};
use oast_ledger::delivery::NoticeText;
use oast_ledger::state::{DeliveryFailure, TeamNotice};
use oast_model::names::{SecretName, TeamName};
use oast_model::resource::{NotificationMedium, NotificationRule};
use oast_model::time::Timestamp;

use super::mail::Mailer;
use super::{AttemptFailure, payloads};
use crate::config::NotificationsConfig;
use crate::secrets::SecretStore;

/// The longest request.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// The wait after a 429 without `Retry-After`.
const THROTTLED_WAIT: Duration = Duration::from_secs(5);
/// The longest error code of Slack.
const CODE_BYTES_MAX: usize = 64;

/// A notification for one rule.
pub(crate) struct OutgoingNotice<'a> {
    /// The same for every attempt.
    pub id: String,
    /// When the event happened.
    pub at: Timestamp,
    pub team: &'a TeamName,
    pub rule: &'a NotificationRule,
    pub text: NoticeText,
    /// `None` for a sample.
    pub notice: Option<&'a TeamNotice>,
}

/// The member's way to chat services, webhooks and the mail server. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Notifier {
    base_url: Arc<str>,
    http: HttpClient,
    mailer: Option<Arc<Mailer>>,
}

impl Notifier {
    /// Creates a notifier whose links start with `base_url`. The configuration must be valid.
    pub fn new(config: &NotificationsConfig, base_url: &str) -> Notifier {
        let options = HttpOptions {
            egress: Some(config.egress()),
            ..HttpOptions::within(REQUEST_LIMIT)
        };
        Notifier {
            base_url: base_url.into(),
            http: HttpClient::new(options),
            mailer: config.mail.clone().map(Mailer::new).map(Arc::new),
        }
    }

    /// The address at which users reach the farm, without a final slash.
    pub fn base_url(&self) -> &str {
        &self.base_url
    }

    /// Makes one attempt.
    pub(crate) async fn send(
        &self,
        secrets: &SecretStore,
        outgoing: &OutgoingNotice<'_>,
        now: Timestamp,
    ) -> Result<(), AttemptFailure> {
        let read = |name: &SecretName| read_secret(secrets, outgoing.team, name);
        let target = outgoing.rule.target();
        let (medium, name) =
            target.ok_or_else(|| misconfigured_failure("the rule has no address"))?;
        let key = outgoing.rule.signing_key.as_ref();
        let key = key.map(|key| read(&key.secret)).transpose()?;
        self.send_to(medium, &read(name)?, key.as_ref(), outgoing, now)
            .await
    }

    pub(super) async fn send_to(
        &self,
        medium: NotificationMedium,
        address: &Secret<String>,
        key: Option<&Secret<String>>,
        outgoing: &OutgoingNotice<'_>,
        now: Timestamp,
    ) -> Result<(), AttemptFailure> {
        let link = format!("{}{}", self.base_url, outgoing.text.path);
        let body = match medium {
            NotificationMedium::Slack => payloads::slack_payload(&outgoing.text, &link),
            NotificationMedium::Teams => payloads::teams_payload(&outgoing.text, &link),
            NotificationMedium::Webhook => payloads::webhook_payload(outgoing, &link),
            NotificationMedium::Email => {
                let mailer = self.mailer.as_ref().ok_or_else(|| {
                    misconfigured_failure("the farm has no mail server: an operator must set `[notifications.mail]` on every member")
                })?;
                return mailer.send(address.expose(), outgoing, &link).await;
            }
        };
        let body = body.to_string();
        let signed = key.map(|key| payloads::signed_headers(key, &outgoing.id, now, &body));
        let mut request = HttpRequest::post(address.expose(), "application/json", body);
        for (name, value) in signed.into_iter().flatten() {
            request = request.and_then(|request| request.header(name, &value));
        }
        let request = request.map_err(|error| classify_send_error(&error))?;
        let response = self.http.send(&request).await;
        classify_response(
            response.map_err(|error| classify_send_error(&error))?,
            medium,
        )
        .await
    }
}

pub(super) fn misconfigured_failure(message: impl Into<String>) -> AttemptFailure {
    (DeliveryFailure::Misconfigured, message.into())
}

fn read_secret(
    secrets: &SecretStore,
    team: &TeamName,
    name: &SecretName,
) -> Result<Secret<String>, AttemptFailure> {
    let value = secrets.get(team, name);
    let value = value.map_err(|error| misconfigured_failure(error_chain(&error).to_string()))?;
    let value = value.ok_or_else(|| {
        misconfigured_failure(format!(
            "secret `{name}` has no value: set it with `oast secret set {name} --team {team}`"
        ))
    })?;
    let text = std::str::from_utf8(value.expose());
    let text = text
        .map_err(|_| misconfigured_failure(format!("secret `{name}` is not valid UTF-8 text")))?;
    Ok(Secret::new(text.trim().to_owned()))
}

fn classify_send_error(error: &HttpError) -> AttemptFailure {
    match error {
        // The reason might quote the secret.
        HttpError::InvalidRequest { .. } => misconfigured_failure(
            "the rule's secret must contain one URL that starts with https:// or http://",
        ),
        _ => (DeliveryFailure::Unavailable, error.to_string()),
    }
}

/// Classifies a response. Its body is not quoted, because a team could otherwise read services that
/// only the members reach. Slack's error codes are the exception.
async fn classify_response(
    mut response: HttpResponse,
    medium: NotificationMedium,
) -> Result<(), AttemptFailure> {
    let status = response.status;
    if status.is_success() {
        return Ok(());
    }
    let mut message = format!("the receiver responded with {status}");
    if medium == NotificationMedium::Slack
        && let Ok(body) = response.bytes(CODE_BYTES_MAX).await
        && body.contains(&b'_')
        && body.iter().all(|it| it.is_ascii_lowercase() || *it == b'_')
    {
        message = format!("{message} ({})", String::from_utf8_lossy(&body));
    }
    let throttled = |wait: Duration| {
        DeliveryFailure::Throttled(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX))
    };
    let failure = match (status.as_u16(), retry_after(&response.headers)) {
        (429 | 503, Some(wait)) => throttled(wait),
        (429, None) => throttled(THROTTLED_WAIT),
        (408 | 500..=599, _) => DeliveryFailure::Unavailable,
        (400 | 413 | 422, _) => DeliveryFailure::Rejected,
        _ => {
            message.push_str(": check the URL in the rule's secret");
            DeliveryFailure::Misconfigured
        }
    };
    Err((failure, message))
}
