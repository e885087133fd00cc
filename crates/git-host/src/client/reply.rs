//! Classifies a host's response.

use std::time::Duration;

use oast_http::{HeaderMap, StatusCode, retry_after};
use serde_json::Value;

use crate::error::{GitHostError, HostFailure};
use crate::product::{HostApi, HostPermission};

/// The pause after a rate limit that names no time. GitHub asks for a minute.
const PAUSE_DEFAULT: Duration = Duration::from_secs(60);
/// The shortest pause, so that a wrong clock cannot cause a busy loop.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause. No host's limit has a longer window.
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);

/// A response that has been read.
#[derive(Debug)]
pub(crate) struct HostReply {
    pub(super) api: HostApi,
    pub(super) needs: HostPermission,
    pub(super) has_login: bool,
    pub(crate) status: StatusCode,
    pub(super) headers: HeaderMap,
    /// The JSON of a successful response.
    pub(super) body: Option<Value>,
    /// The host's explanation of an error status.
    pub(super) explanation: Option<String>,
}

impl HostReply {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Whether the host's explanation has these words, which are in lower case.
    pub(crate) fn mentions(&self, words: &str) -> bool {
        let explanation = self.explanation.as_deref().unwrap_or_default();
        explanation.to_ascii_lowercase().contains(words)
    }

    /// Whether a list continues on another page.
    pub(crate) fn has_next_page(&self) -> bool {
        let link = self.header("link").unwrap_or_default();
        let next = self.body.as_ref().map(|body| &body["next"]);
        link.contains("rel=\"next\"") || next.is_some_and(Value::is_string)
    }

    /// How long the login must send nothing. `now` is the time since 1970.
    pub(super) fn pause(&self, now: Duration) -> Option<Duration> {
        let requested_delay = retry_after(&self.headers);
        let is_used_up = self.header("x-ratelimit-remaining") == Some("0");
        let is_limited = match self.status.as_u16() {
            429 => true,
            403 => requested_delay.is_some() || is_used_up || self.mentions("rate limit"),
            // Azure DevOps asks for a pause before it starts to reject requests.
            200..=299 => requested_delay.is_some(),
            _ => false,
        };
        let reset = self.header("x-ratelimit-reset").filter(|_| is_used_up);
        let reset = reset.or_else(|| self.header("ratelimit-reset"));
        let reset = reset.and_then(|seconds| seconds.parse().ok());
        let reset = reset.map(|at| Duration::from_secs(at).saturating_sub(now));
        let pause = requested_delay.or(reset).unwrap_or(PAUSE_DEFAULT);
        is_limited.then(|| pause.clamp(PAUSE_MIN, PAUSE_MAX))
    }

    /// The JSON of a successful response, or the error.
    pub(crate) fn into_json(self) -> Result<Value, GitHostError> {
        // Azure DevOps sends its sign-in page with 203.
        if !self.status.is_success() || self.status == StatusCode::NON_AUTHORITATIVE_INFORMATION {
            return Err(self.error());
        }
        match self.body {
            Some(body) => Ok(body),
            None if self.status == StatusCode::NO_CONTENT => Ok(Value::Null),
            None => Err(GitHostError::retry(format!(
                "cannot {}: the response is not from {}'s API; check `host.kind` and `host.api`",
                self.needs.action(),
                self.api.title()
            ))),
        }
    }

    /// The failure that the status stands for.
    pub(crate) fn error(&self) -> GitHostError {
        let permission = self.needs.name_on(self.api);
        let is_azure = self.api == HostApi::AzureDevops;
        let denied = |fix: String| (HostFailure::Permission, format!("; {fix}"));
        let (kind, fix) = match self.status.as_u16() {
            401 | 403 | 404 if !self.has_login => {
                denied(format!("set `host.token` to a token with {permission}"))
            }
            // Azure DevOps also responds like this to a token without the scope.
            203 | 302 | 401 if is_azure => denied(format!(
                "the token is invalid or has expired, or it lacks {permission}"
            )),
            401 => denied("the token is invalid or has expired: update its secret".to_owned()),
            403 => denied(format!("the token needs {permission}")),
            404 if self.is_about_commit() => (HostFailure::Permanent, String::new()),
            404 => denied(format!(
                "the repository's address is wrong, or the token needs {permission}"
            )),
            300..=399 => denied("the repository has moved: correct `url` or `host.api`".to_owned()),
            408 | 409 | 425 | 500..=599 => {
                let after = retry_after(&self.headers).map(|after| after.min(PAUSE_MAX));
                (HostFailure::Retry { after }, String::new())
            }
            _ => (HostFailure::Permanent, String::new()),
        };
        let explanation = self.explanation.as_deref();
        let explanation = explanation.map_or_else(String::new, |text| format!(" ({text})"));
        let (action, title, status) = (self.needs.action(), self.api.title(), self.status);
        let message = format!("cannot {action}: {title} responded with {status}{explanation}{fix}");
        GitHostError::new(kind, message)
    }

    /// Whether the host has the repository but not the commit, as after a force push.
    fn is_about_commit(&self) -> bool {
        let phrases = ["commit not found", "changeset not found", "tf401029"];
        phrases.iter().any(|words| self.mentions(words))
    }
}
