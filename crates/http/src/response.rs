//! A response whose body is still to be read.

use std::fmt;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use oast_daemon::clock::{Clock as _, SystemClock, with_timeout};
use oast_daemon::secret::Secret;

use crate::error::HttpError;
use crate::explanation::explain_without;

/// How much of an error's body is searched for an explanation.
const ERROR_BODY_MAX: usize = 16 << 10;
/// How long an error waits for its explanation.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(3);
/// Shorter header values are not masked in explanations, because they match ordinary words.
const SECRET_MIN: usize = 4;

/// The time limits of one request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestLimits {
    /// Limits each wait.
    pub(crate) idle: Option<Duration>,
    /// Limits all waits together, from `started`.
    pub(crate) total: Option<Duration>,
    /// Monotonic time.
    pub(crate) started: Duration,
}

impl RequestLimits {
    /// The rest of the total time, if it is limited.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let elapsed = SystemClock.monotonic().saturating_sub(self.started);
        self.total.map(|total| total.saturating_sub(elapsed))
    }

    /// Waits for `work` until the earlier of the two limits.
    pub(crate) async fn wait<T>(
        &self,
        host: &str,
        work: impl Future<Output = T>,
    ) -> Result<T, HttpError> {
        let idle = self.idle.map(|idle| (idle, idle));
        let total = self.remaining().zip(self.total);
        let Some((left, limit)) = idle.into_iter().chain(total).min() else {
            return Ok(work.await);
        };
        let expired = || HttpError::Timeout {
            host: host.to_owned(),
            limit,
        };
        // `timeout` prefers a ready result, so an endless body would never expire.
        if left.is_zero() {
            return Err(expired());
        }
        with_timeout(&SystemClock, left, work)
            .await
            .map_err(|_| expired())
    }
}

/// An HTTP response with any status.
pub struct HttpResponse {
    /// The status code.
    pub status: StatusCode,
    /// All headers.
    pub headers: HeaderMap,
    body: Incoming,
    host: String,
    limits: RequestLimits,
    /// The credentials that the request carried.
    secrets: Vec<Secret<String>>,
    /// The URL that answered, if a redirect led to another origin.
    pub(crate) foreign_url: Option<url::Url>,
}

/// Omits the headers, which may hold cookies and signed URLs.
impl fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpResponse")
            .field("host", &self.host)
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

/// The sensitive values among `headers`, without their scheme such as `Bearer`.
pub(crate) fn secrets_of(headers: &HeaderMap) -> Vec<Secret<String>> {
    let values = headers.values().filter(|value| value.is_sensitive());
    let secrets = values.filter_map(|value| value.to_str().ok()?.rsplit(' ').next());
    let secrets = secrets.filter(|secret| secret.len() >= SECRET_MIN);
    secrets
        .map(|secret| Secret::new(secret.to_owned()))
        .collect()
}

impl HttpResponse {
    pub(crate) fn new(
        response: http::Response<Incoming>,
        host: &str,
        limits: RequestLimits,
        secrets: Vec<Secret<String>>,
    ) -> Self {
        let (head, body) = response.into_parts();
        Self {
            status: head.status,
            headers: head.headers,
            body,
            host: host.to_owned(),
            limits,
            secrets,
            foreign_url: None,
        }
    }

    /// The next piece of the body, or `None` at its end.
    pub(crate) async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        while let Some(frame) = self.limits.wait(&self.host, self.body.frame()).await? {
            let frame = frame.map_err(|error| HttpError::broken(&self.host, &error))?;
            if let Ok(data) = frame.into_data()
                && !data.is_empty()
            {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// The body exceeds `limit` bytes, or does not arrive completely.
    pub async fn bytes(&mut self, limit: usize) -> Result<Bytes, HttpError> {
        let mut body = BytesMut::new();
        while let Some(chunk) = self.chunk().await? {
            if body.len() + chunk.len() > limit {
                let host = self.host.clone();
                return Err(HttpError::TooLarge { host, limit });
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body.freeze())
    }

    /// Reads the server's [explanation](crate::explain) of an error status.
    ///
    /// There is none after a redirect to another origin. Otherwise a server could make us quote a
    /// service that only we can reach.
    pub async fn explanation(&mut self) -> Option<String> {
        if self.foreign_url.is_some() {
            return None;
        }
        let mut body = Vec::new();
        let reading = async {
            while body.len() < ERROR_BODY_MAX
                && let Ok(Some(chunk)) = self.chunk().await
            {
                body.extend_from_slice(&chunk);
            }
        };
        // A partial body may still explain something.
        let _ = with_timeout(&SystemClock, ERROR_BODY_TIMEOUT, reading).await;
        body.truncate(ERROR_BODY_MAX);
        let secrets: Vec<&str> = self
            .secrets
            .iter()
            .map(|secret| secret.expose().as_str())
            .collect();
        explain_without(self.status, &body, &secrets)
    }

    /// The status with its explanation, such as `403 Forbidden: The quota is used up.`
    pub async fn describe(&mut self) -> String {
        match self.explanation().await {
            Some(explanation) => format!("{}: {explanation}", self.status),
            None => self.status.to_string(),
        }
    }
}
