//! The pooled client: timeouts, redirects and `Retry-After`.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, HOST, LOCATION, PROXY_AUTHORIZATION, USER_AGENT,
};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::Full;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::telemetry::error_chain;
use tracing::info;
use url::Position;

use crate::dial::{AGENT, HttpDialError, HttpDialer, PoolConnector, underlying_cause};
use crate::egress::EgressPolicy;
use crate::error::HttpError;
use crate::proxy::{ProxyServer, ProxySettings};
use crate::request::{HttpRequest, basic_authorization};
use crate::response::{HttpResponse, RequestLimits, secrets_of};
use crate::retry_after::{DeferredDelays, retry_after};
use crate::trust::TrustStore;

/// Maximum redirects of one request.
const REDIRECTS_MAX: u32 = 10;
/// Maximum idle connections per host.
const IDLE_CONNECTIONS: usize = 32;
/// How long an idle connection is kept. Azure's front ends close theirs after two to four minutes.
const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(90);
/// The budget of a client that can leave longer waits to its caller.
const DEFERRING_BUDGET: Duration = Duration::from_secs(5);
/// The shortest wait for `Retry-After`, so that a delay of zero cannot cause a busy loop.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// The settings of a client.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Default: the proxy variables, either of which serves both schemes.
    pub proxies: ProxySettings,
    /// Default: the host's.
    pub trust: TrustStore,
    /// The default for requests without one: `oast/VERSION`.
    pub user_agent: &'static str,
    /// Limits each step of connecting. Default 10 s.
    pub connect_timeout: Duration,
    /// Limits the wait for the response and for each piece of its body. Default 60 s.
    pub idle_timeout: Option<Duration>,
    /// Limits a request with its redirects and the response's body. Default none.
    pub total_timeout: Option<Duration>,
    /// Whether to follow redirects, without credentials. Default false.
    pub follow_redirects: bool,
    /// How long one request waits in total for 429 and 503 responses with `Retry-After`. Default
    /// zero, which returns them to the caller.
    pub retry_after_budget: Duration,
    /// Limits that budget to a few seconds, and receives the delays beyond it. Default none.
    pub deferred_delays: Option<DeferredDelays>,
    /// The addresses that requests may reach, for URLs that a team chooses. Default: all.
    pub egress: Option<EgressPolicy>,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self {
            proxies: ProxySettings::from_env().for_both_schemes(),
            trust: TrustStore::default(),
            user_agent: AGENT,
            connect_timeout: Duration::from_secs(10),
            idle_timeout: Some(Duration::from_secs(60)),
            total_timeout: None,
            follow_redirects: false,
            retry_after_budget: Duration::ZERO,
            deferred_delays: None,
            egress: None,
        }
    }
}

impl HttpOptions {
    /// The defaults, with one time limit for the whole request.
    #[must_use]
    pub fn within(limit: Duration) -> Self {
        Self {
            connect_timeout: limit,
            idle_timeout: None,
            total_timeout: Some(limit),
            ..Self::default()
        }
    }
}

type Pool = Client<PoolConnector, Full<Bytes>>;

/// An HTTP client with a connection pool. Clones share the pool.
#[derive(Clone, Debug)]
pub struct HttpClient {
    options: Arc<HttpOptions>,
    pool: Pool,
    /// A pool is keyed by origin alone, so requests that bypass the proxy need their own.
    direct_pool: Pool,
    /// Set while a rate limit outlasts the budget, so that a thousand files do not each wait.
    is_over_budget: Arc<AtomicBool>,
}

impl HttpClient {
    /// Creates a client. It opens no connection and reads no file yet.
    #[must_use]
    pub fn new(options: HttpOptions) -> Self {
        let dialer = HttpDialer::new(options.trust.clone(), options.connect_timeout);
        let pool = |proxies: ProxySettings| {
            Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_max_idle_per_host(IDLE_CONNECTIONS)
                .pool_idle_timeout(IDLE_CONNECTION_TIMEOUT)
                .build(PoolConnector {
                    dialer: dialer.clone(),
                    proxies: Arc::new(proxies),
                    egress: options.egress.clone().map(Arc::new),
                })
        };
        Self {
            pool: pool(options.proxies.clone()),
            direct_pool: pool(ProxySettings::default()),
            options: Arc::new(options),
            is_over_budget: Arc::default(),
        }
    }

    /// Sends a request and returns when the response's head has arrived. Dropping the future
    /// cancels the request.
    ///
    /// # Errors
    /// There is no response. An error status is not an error.
    pub async fn send(&self, request: &HttpRequest) -> Result<HttpResponse, HttpError> {
        let limits = RequestLimits {
            idle: self.options.idle_timeout,
            total: self.options.total_timeout,
            started: SystemClock.monotonic(),
        };
        let mut budget = self.options.retry_after_budget;
        if self.options.deferred_delays.is_some() {
            budget = budget.min(DEFERRING_BUDGET);
        }
        loop {
            let response = self.follow_redirects(request, limits).await?;
            let is_throttled = matches!(response.status.as_u16(), 429 | 503);
            let Some(delay) = retry_after(&response.headers).filter(|_| is_throttled) else {
                self.is_over_budget.store(false, Ordering::Relaxed);
                return Ok(response);
            };
            let delay = delay.max(RETRY_DELAY_MIN);
            if delay > budget
                || limits.remaining().is_some_and(|left| delay >= left)
                || self.is_over_budget.load(Ordering::Relaxed)
            {
                self.is_over_budget.store(true, Ordering::Relaxed);
                if let Some(deferred) = &self.options.deferred_delays {
                    deferred.record(delay);
                }
                return Ok(response);
            }
            drop(response);
            budget -= delay;
            info!(
                host = request.host(),
                ?delay,
                "The server requested a delay; waiting."
            );
            SystemClock.sleep(delay).await;
        }
    }

    async fn follow_redirects(
        &self,
        first: &HttpRequest,
        limits: RequestLimits,
    ) -> Result<HttpResponse, HttpError> {
        let mut request = Cow::Borrowed(first);
        for _ in 0..=REDIRECTS_MAX {
            let mut response = self.send_once(&request, limits).await?;
            let is_redirect = matches!(response.status.as_u16(), 300..=303 | 307 | 308);
            match response.headers.get(LOCATION) {
                Some(location) if is_redirect && self.options.follow_redirects => {
                    request = Cow::Owned(request.redirect(response.status, location.as_bytes())?);
                }
                _ => {
                    let is_foreign = request.url.origin() != first.url.origin();
                    response.foreign_url = is_foreign.then(|| request.url.clone());
                    return Ok(response);
                }
            }
        }
        Err(HttpError::Redirect {
            host: request.host().to_owned(),
            reason: "too many redirects",
        })
    }

    async fn send_once(
        &self,
        request: &HttpRequest,
        limits: RequestLimits,
    ) -> Result<HttpResponse, HttpError> {
        let proxy = self.forwarding_proxy(request);
        let message = self.encode(request, proxy)?;
        let secrets = secrets_of(message.headers());
        let pool = if request.bypass_proxy {
            &self.direct_pool
        } else {
            &self.pool
        };
        let host = request.host();
        let response = limits.wait(host, pool.request(message)).await?;
        let response = response.map_err(|error| match error.is_connect() {
            true => HttpError::Connect {
                host: host.to_owned(),
                reason: error_chain(underlying_cause(&error)).to_string(),
            },
            false => HttpError::broken(host, underlying_cause(&error)),
        })?;
        if let Some(proxy) = proxy
            && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        {
            let proxy = proxy.to_string();
            return Err(HttpError::Connect {
                host: host.to_owned(),
                reason: HttpDialError::ProxyCredentials { proxy }.to_string(),
            });
        }
        Ok(HttpResponse::new(response, host, limits, secrets))
    }

    /// The proxy that reads this request. A tunnel's proxy does not, and the server behind it must
    /// not see the proxy's credentials.
    fn forwarding_proxy(&self, request: &HttpRequest) -> Option<&ProxyServer> {
        if request.bypass_proxy || request.url.scheme() != "http" {
            return None;
        }
        let (host, port) = (
            request.url.host_str()?,
            request.url.port_or_known_default()?,
        );
        self.options.proxies.select(false, host, port, &[])
    }

    fn encode(
        &self,
        request: &HttpRequest,
        proxy: Option<&ProxyServer>,
    ) -> Result<http::Request<Full<Bytes>>, HttpError> {
        let invalid = |reason: String| HttpError::InvalidRequest { reason };
        let (url, scheme) = (&request.url, request.url.scheme());
        if !matches!(scheme, "http" | "https") {
            return Err(invalid(
                "the URL must start with http:// or https://".to_owned(),
            ));
        }
        let mut message = http::Request::builder()
            .method(request.method.clone())
            .uri(format!(
                "{scheme}://{}",
                &url[Position::BeforeHost..Position::AfterQuery]
            ))
            .body(Full::new(request.body.clone()))
            .map_err(|error| invalid(error.to_string()))?;
        let headers = message.headers_mut();
        headers.clone_from(&request.headers);
        headers.remove(HOST);
        let agent = HeaderValue::from_static(self.options.user_agent);
        headers.entry(USER_AGENT).or_insert(agent);
        headers
            .entry(ACCEPT)
            .or_insert(const { HeaderValue::from_static("*/*") });
        if let Some(credentials) = basic_authorization(url) {
            headers.entry(AUTHORIZATION).or_insert(credentials);
        }
        if let Some(credentials) = proxy.and_then(ProxyServer::authorization) {
            headers.insert(PROXY_AUTHORIZATION, credentials.clone());
        }
        // Azure responds with 411 to a write without Content-Length, even if the body is empty.
        if matches!(request.method, Method::PUT | Method::POST | Method::PATCH) {
            headers.insert(CONTENT_LENGTH, request.body.len().into());
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests;
