//! The HTTP probe of boot tests, health checks and gates.
//!
//! ```text
//! connect -> [TLS] -> GET -> [redirects on the same host] -> status -> [text in the first MiB]
//! ```
//!
//! Each request opens a new connection through the caller, so it reaches the process that runs now,
//! and never a proxy or another machine. Timeouts and retries are left to the caller.

mod tls;

use std::collections::BTreeMap;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use http::header::LOCATION;
use oast_daemon::trace;
use serde::{Deserialize, Serialize};
use url::{Position, Url};

use crate::connection::{ByteStream, HttpConnection};
use crate::dial::HttpStream;
use crate::error::HttpError;
use crate::explanation::printable_line;
use crate::response::HttpResponse;

/// As an expected status, accepts every response but a server error. Providers store and send it in
/// place of a status code.
pub const STATUS_BELOW_500: u16 = 1;
/// The `Host` of a probe that names none.
const DEFAULT_HOST: &str = "localhost";
/// A longer page is truncated.
const PAGE_MAX: usize = 1 << 20;
/// Maximum number of redirects that one probe follows.
const REDIRECTS_MAX: usize = 10;
/// Shorter header values are not masked, because they match ordinary words.
const MASKED_MIN: usize = 6;

/// How a probe sends its request. The local cloud and Azure store this with a scale set.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeOptions {
    /// The `Host` header and the TLS server name; `None` for the probe's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Further headers. Their values never appear in messages.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Uses TLS, without verifying the certificate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub https: bool,
    /// Follows redirects that stay on the host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follow_redirects: bool,
}

impl fmt::Debug for ProbeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe())
    }
}

impl ProbeOptions {
    /// What a probe sends, such as `Host: shop.example.com; HTTPS; headers: Authorization`.
    #[must_use]
    pub fn describe(&self) -> String {
        self.describe_with(self.host())
    }

    /// Hides the header values in a text that the instance sent back.
    #[must_use]
    pub fn mask(&self, text: &str) -> String {
        // A page may echo a credential without its scheme, such as `Bearer`.
        let values = self.headers.values();
        let values = values.flat_map(|value| [Some(value.as_str()), value.rsplit(' ').next()]);
        let values = values.flatten().filter(|value| value.len() >= MASKED_MIN);
        values.fold(text.to_owned(), |text, value| text.replace(value, "***"))
    }

    fn host(&self) -> &str {
        self.host.as_deref().unwrap_or(DEFAULT_HOST)
    }

    fn describe_with(&self, host: &str) -> String {
        let mut parts = vec![format!("Host: {host}")];
        parts.extend(self.https.then(|| "HTTPS".to_owned()));
        if !self.headers.is_empty() {
            let names: Vec<&str> = self.headers.keys().map(String::as_str).collect();
            parts.push(format!("headers: {}", names.join(", ")));
        }
        parts.join("; ")
    }
}

/// A request to one instance, and the expected response.
#[derive(Clone, Copy, Debug)]
pub struct InstanceProbe<'a> {
    /// The port on the instance.
    pub port: u16,
    /// The request's path and query.
    pub path: &'a str,
    /// How the request is sent.
    pub options: &'a ProbeOptions,
    /// The `Host` to send if the options name none. `localhost` is then tried only if the service
    /// rejects it, so that a default site cannot answer in place of one with the machine's name.
    pub instance_name: Option<&'a str>,
    /// The `User-Agent`, unless the options have one.
    pub user_agent: &'a str,
    /// The expected status, or [`STATUS_BELOW_500`].
    pub status: u16,
    /// A text that the page must contain.
    pub contains: Option<&'a str>,
    /// Reads the page of a wrong status too, so that the caller can quote it.
    pub keeps_error_page: bool,
}

/// The response to a probe, expected or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResponse {
    /// Whether it is the expected response.
    pub passed: bool,
    /// The result and what was sent, such as `status 400 instead of 200 (Host: localhost)`.
    pub summary: String,
    /// The part of the page that was read.
    pub page: Bytes,
    status: u16,
}

/// Why a probe got no response.
#[derive(Debug, thiserror::Error)]
pub enum ProbeFailure {
    /// The caller could not connect.
    #[error("cannot connect to port {port}: {error}")]
    Connect { port: u16, error: io::Error },
    /// The handshake failed.
    #[error("TLS failed ({sent}): {error}")]
    Tls { sent: String, error: io::Error },
    /// The connection broke, or the response is not HTTP.
    #[error("no valid HTTP response ({sent}): {error}")]
    Exchange { sent: String, error: HttpError },
}

/// The target of one request of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RequestTarget {
    https: bool,
    port: u16,
    path: String,
}

impl InstanceProbe<'_> {
    /// Runs the probe. `connect` opens a connection to a port of the instance.
    ///
    /// # Errors
    /// See [`ProbeFailure`].
    pub async fn run<S, F>(
        &self,
        connect: impl Fn(u16) -> F + Sync,
    ) -> Result<ProbeResponse, ProbeFailure>
    where
        S: ByteStream,
        F: Future<Output = io::Result<S>> + Send,
    {
        let first = self.run_as(self.first_host(), &connect).await;
        let has_fallback = self.options.host.is_none() && self.instance_name.is_some();
        if !has_fallback || !may_reject_host(&first) {
            return first;
        }
        match (first, self.run_as(DEFAULT_HOST, &connect).await) {
            (_, Ok(second)) if second.passed => Ok(second),
            (Ok(mut first), Ok(second)) => {
                first.summary = format!("{}, then {}", first.summary, second.summary);
                Ok(first)
            }
            (first, _) => first,
        }
    }

    /// What the first request sends, as [`ProbeOptions::describe`] writes it.
    #[must_use]
    pub fn describe(&self) -> String {
        self.options.describe_with(self.first_host())
    }

    fn first_host(&self) -> &str {
        let host_name = self.options.host.as_deref().or(self.instance_name);
        host_name.unwrap_or(DEFAULT_HOST)
    }

    /// Runs the probe on an instance of which only the probed port can be reached.
    ///
    /// # Errors
    /// See [`ProbeFailure`].
    pub async fn run_on_own_port<S, F>(
        &self,
        connect: impl Fn() -> F + Sync,
    ) -> Result<ProbeResponse, ProbeFailure>
    where
        S: ByteStream,
        F: Future<Output = io::Result<S>> + Send,
    {
        let own = self.port;
        let connect = |port: u16| {
            let connecting = (port == own).then(&connect);
            async move {
                match connecting {
                    Some(connecting) => connecting.await,
                    None => Err(io::Error::other(format!(
                        "a redirect points to that port, but only the served port {own} can be \
                         reached"
                    ))),
                }
            }
        };
        self.run(connect).await
    }

    async fn run_as<S, F>(
        &self,
        host: &str,
        connect: &(impl Fn(u16) -> F + Sync),
    ) -> Result<ProbeResponse, ProbeFailure>
    where
        S: ByteStream,
        F: Future<Output = io::Result<S>> + Send,
    {
        let mut target = RequestTarget {
            https: self.options.https,
            port: self.port,
            path: self.path.to_owned(),
        };
        let mut followed = 0;
        loop {
            let port = target.port;
            let stream = connect(port).await;
            let stream = stream.map_err(|error| ProbeFailure::Connect { port, error })?;
            let response = self.send(Box::new(stream), host, &target).await?;
            let next = redirect_location(&response)
                .filter(|_| self.options.follow_redirects && followed < REDIRECTS_MAX)
                .filter(|_| response.status.as_u16() != self.status)
                .and_then(|location| target.redirected(host, location));
            match next {
                Some(next) => (target, followed) = (next, followed + 1),
                None => return self.evaluate(response, host, &target, followed).await,
            }
        }
    }

    async fn send(
        &self,
        mut stream: HttpStream,
        host: &str,
        target: &RequestTarget,
    ) -> Result<HttpResponse, ProbeFailure> {
        if target.https {
            stream = tls::start_tls(stream, host).await.map_err(|error| {
                let sent = self.options.describe_with(host);
                ProbeFailure::Tls { sent, error }
            })?;
        }
        let span = trace::current_span().map(|span| span.to_string());
        let mut headers = Vec::new();
        for (name, value) in &self.options.headers {
            headers.push((name.as_str(), value.as_str()));
        }
        let defaults = [
            ("user-agent", Some(self.user_agent)),
            (trace::HEADER, span.as_deref()),
        ];
        for (name, value) in defaults {
            let mut own = self.options.headers.keys();
            if let Some(value) = value.filter(|_| !own.any(|own| own.eq_ignore_ascii_case(name))) {
                headers.push((name, value));
            }
        }
        let response = HttpConnection::get_once(stream, host, &target.path, &headers).await;
        response.map_err(|error| self.broken(host, error))
    }

    async fn evaluate(
        &self,
        mut response: HttpResponse,
        host: &str,
        target: &RequestTarget,
        followed: usize,
    ) -> Result<ProbeResponse, ProbeFailure> {
        let status = response.status.as_u16();
        let mut page = BytesMut::new();
        let is_lenient = self.status == STATUS_BELOW_500;
        let is_expected = status == self.status || (is_lenient && status < 500);
        let problem = if !is_expected {
            if self.keeps_error_page {
                // The status is the result, even if its page is incomplete.
                let _ = read_page(&mut response, None, &mut page).await;
            }
            let redirect = self.explain_redirect(&response, followed);
            match is_lenient {
                true => " instead of one below 500".to_owned(),
                false => format!(" instead of {}{redirect}", self.status),
            }
        } else if let Some(text) = self.contains {
            let has_text = match read_page(&mut response, Some(text), &mut page).await {
                // Many servers end a page by closing the connection without TLS's close_notify.
                Err(HttpError::Broken {
                    io_error: Some(io::ErrorKind::UnexpectedEof),
                    ..
                }) if target.https => false,
                has_text => has_text.map_err(|error| self.broken(host, error))?,
            };
            match (has_text, page.len() >= PAGE_MAX) {
                (true, _) => String::new(),
                (false, true) => format!(" without the text {text:?} in its first MiB"),
                (false, false) => format!(" without the text {text:?}"),
            }
        } else {
            String::new()
        };
        let mut sent = self.options.describe_with(host);
        if followed > 0 {
            sent = format!("{sent}; redirected to {}", self.quote(&target.path));
        }
        Ok(ProbeResponse {
            passed: problem.is_empty(),
            summary: format!("status {status}{problem} ({sent})"),
            page: page.freeze(),
            status,
        })
    }

    /// Says where a redirect leads and why it was not followed; empty for other responses.
    fn explain_redirect(&self, response: &HttpResponse, followed: usize) -> String {
        let Some(location) = redirect_location(response) else {
            return String::new();
        };
        let why = match self.options.follow_redirects {
            false => "set `host` or `followRedirects`".to_owned(),
            true if followed == REDIRECTS_MAX => format!("the limit is {REDIRECTS_MAX} redirects"),
            true => "it points to another host; to check that host, set `host`".to_owned(),
        };
        format!(", a redirect to {}; {why}", self.quote(location))
    }

    /// A URL from the instance, without its query, which may hold a session's secrets.
    fn quote(&self, url: &str) -> String {
        let url = url.split(['?', '#']).next().unwrap_or_default();
        printable_line(&self.options.mask(url))
    }

    fn broken(&self, host: &str, error: HttpError) -> ProbeFailure {
        let sent = self.options.describe_with(host);
        ProbeFailure::Exchange { sent, error }
    }
}

impl RequestTarget {
    /// The target of a redirect; `None` if it leaves the host.
    fn redirected(&self, host: &str, location: &str) -> Option<RequestTarget> {
        let scheme = if self.https { "https" } else { "http" };
        let from = Url::parse(&format!("{scheme}://{host}{}", self.path)).ok()?;
        let to = from.join(location).ok()?;
        if to.host() != from.host() || !matches!(to.scheme(), "http" | "https") {
            return None;
        }
        // A service writes its public port, which the load balancer maps to the probed one.
        let port = match to.origin() == from.origin() {
            true => self.port,
            false => to.port_or_known_default()?,
        };
        Some(RequestTarget {
            https: to.scheme() == "https",
            port,
            path: to[Position::BeforePath..Position::AfterQuery].to_owned(),
        })
    }
}

/// Whether another `Host` could change the result. A server error is never asked again, because a
/// second request would hide one that occurs only sometimes.
fn may_reject_host(result: &Result<ProbeResponse, ProbeFailure>) -> bool {
    match result {
        Ok(response) => !response.passed && response.status < 500,
        // Servers such as nginx close the connection for an unknown host.
        Err(ProbeFailure::Exchange { error, .. }) => {
            matches!(error, HttpError::Broken { io_error: None, .. })
        }
        Err(ProbeFailure::Connect { .. } | ProbeFailure::Tls { .. }) => false,
    }
}

fn redirect_location(response: &HttpResponse) -> Option<&str> {
    let location = response.headers.get(LOCATION)?.to_str().ok()?;
    response.status.is_redirection().then_some(location)
}

/// Reads a page until it has `text`, ends or reaches [`PAGE_MAX`]. Returns whether it has the text.
async fn read_page(
    response: &mut HttpResponse,
    text: Option<&str>,
    page: &mut BytesMut,
) -> Result<bool, HttpError> {
    if text == Some("") {
        return Ok(true);
    }
    while page.len() < PAGE_MAX
        && let Some(chunk) = response.chunk().await?
    {
        let searched = page.len();
        page.extend_from_slice(&chunk[..chunk.len().min(PAGE_MAX - searched)]);
        if let Some(text) = text {
            let new = &page[searched.saturating_sub(text.len())..];
            if new.windows(text.len()).any(|part| part == text.as_bytes()) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests;
