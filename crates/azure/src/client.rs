//! The client: sends and retries calls, polls operations, and pages through lists.
//!
//! ```text
//! call -> check host -> token -> rate limiter -> one attempt, with its own request id
//!          ^                                      | first 401: discard the token
//!          '---- wait: Retry-After or backoff ----| throttled, or transient and safe to retry
//!                                                 '-> response | error
//! ```
//!
//! Every call has a deadline. A Retry-After beyond it is returned to the caller immediately. Every
//! attempt is reported to a [`CallMeter`], with the buckets that it used and the remaining counts from
//! Azure.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use http::{HeaderName, HeaderValue, Method};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::random;
use oast_daemon::retry::SharedJitter;
use oast_daemon::trace;
use serde_json::Value;
use url::Url;

use crate::call::ArmCall;
use crate::cloud::CloudEndpoints;
use crate::credential::{AzureCredential, FetchContext, TokenCache, TokenFetchError};
use crate::limits::{
    ChargedBucket, ThrottleHeaders, charged_buckets, operation_label, parse_throttle_headers,
};
use crate::operation::{
    LongRunningOperation, OperationError, OperationStart, PollProgress, parse_operation_start,
    trusted_link,
};
use crate::problem::{AzureError, ErrorClass, ours};
use crate::rate_limiter::RateLimiter;
use crate::retry::{RetryState, is_transient_class};
use crate::transport::{HttpReply, HttpRequest, SharedWire, TransportError};

/// Maximum number of pages in one list. A page has a hundred elements or more.
const MOST_PAGES: usize = 1000;
/// Extra polls, in seconds after an operation's expected end. Its bucket has a burst of 45.
const EXTRA_POLLS: [u64; 5] = [0, 1, 2, 4, 6];

pub(crate) const AGENT: &str = concat!("oast/", env!("CARGO_PKG_VERSION"));

/// How operations are polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PollingPolicy {
    /// The minimum delay, even if Azure requests a shorter one.
    pub least: Duration,
    /// The maximum delay when Azure requests none. The first delay is half of `least`, and each
    /// later one doubles. Disk copies finish in a second, and their operations request no delay.
    pub usual: Duration,
}

/// An operation's bucket refills fifteen tokens a minute: a poll every four seconds is sustainable.
impl Default for PollingPolicy {
    fn default() -> PollingPolicy {
        PollingPolicy {
            least: Duration::from_secs(4),
            usual: Duration::from_secs(10),
        }
    }
}

impl PollingPolicy {
    /// The delay before a poll. `unsaid` holds the next backoff delay, used if Azure requests none.
    fn pause(self, requested_delay: Option<Duration>, unsaid: &mut Duration) -> Duration {
        if let Some(requested_delay) = requested_delay {
            return requested_delay.max(self.least);
        }
        let pause = (*unsaid).min(self.usual);
        *unsaid = pause * 2;
        pause
    }
}

/// The delay before the next of the [`EXTRA_POLLS`], if one is left.
fn until_extra_poll(expected: Duration, now: Duration) -> Option<Duration> {
    let times = EXTRA_POLLS.map(|seconds| expected + Duration::from_secs(seconds));
    times.into_iter().find(|at| *at > now).map(|at| at - now)
}

/// The outcome of one attempt at a call.
#[derive(Debug)]
pub struct CallAttempt<'a> {
    /// The call's HTTP method.
    pub method: &'a Method,
    /// The call's path, without the query.
    pub path: &'a str,
    /// A low-cardinality name for the operation.
    pub operation: &'static str,
    /// The request id, which Azure support can look up.
    pub id: &'a str,
    /// The buckets that the attempt was charged to or throttled by.
    pub touched: &'a [ChargedBucket],
    /// The HTTP status; none if there was no response.
    pub status: Option<u16>,
    /// The error, if any.
    pub problem: Option<&'a AzureError>,
    /// The rate-limit headers of the response.
    pub account: ThrottleHeaders,
    /// How long it took.
    pub took: Duration,
}

/// Observes every attempt, to correct a budget and record metrics.
pub trait CallMeter: fmt::Debug + Send + Sync {
    /// Records a finished attempt.
    fn attempted(&self, attempt: &CallAttempt<'_>);
}

/// A meter that records nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoMeter;

impl CallMeter for NoMeter {
    fn attempted(&self, _attempt: &CallAttempt<'_>) {}
}

/// The configuration and dependencies of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The Azure cloud to use.
    pub cloud: CloudEndpoints,
    /// The client's credentials.
    pub credential: AzureCredential,
    /// The HTTP transport.
    pub wire: SharedWire,
    /// The clock.
    pub clock: SharedClock,
    /// The source of random jitter.
    pub jitter: SharedJitter,
    /// How operations are polled.
    pub polling: PollingPolicy,
    /// Decides when a call may be sent.
    pub gate: Arc<dyn RateLimiter>,
    /// Observes every attempt.
    pub meter: Arc<dyn CallMeter>,
}

/// The Azure client. Clones share tokens and connections.
#[derive(Clone, Debug)]
pub struct AzureClient {
    inner: Arc<ClientInner>,
    first: bool,
}

#[derive(Debug)]
struct ClientInner {
    options: ClientOptions,
    tokens: TokenCache,
}

impl AzureClient {
    /// Creates a client without sending any request.
    #[must_use]
    pub fn new(options: ClientOptions) -> AzureClient {
        let means = FetchContext {
            wire: options.wire.clone(),
            clock: options.clock.clone(),
            jitter: options.jitter.clone(),
        };
        let tokens = TokenCache::new(options.credential.clone(), options.cloud.clone(), means);
        AzureClient {
            inner: Arc::new(ClientInner { options, tokens }),
            first: false,
        }
    }

    /// Returns a clone whose calls take priority when waiting for a rate limit.
    #[must_use]
    pub fn prioritized(&self) -> AzureClient {
        AzureClient {
            inner: self.inner.clone(),
            first: true,
        }
    }

    /// The cloud's endpoints.
    #[must_use]
    pub fn cloud(&self) -> &CloudEndpoints {
        &self.inner.options.cloud
    }

    /// The token cache, for services other than Resource Manager.
    #[must_use]
    pub fn tokens(&self) -> &TokenCache {
        &self.inner.tokens
    }

    /// Sends a call, retrying until it gets a response.
    ///
    /// # Errors
    /// The call was rejected or timed out. [`AzureError::may_be_done`] indicates whether it may
    /// have been executed anyway.
    pub async fn send(&self, call: &ArmCall, within: Duration) -> Result<HttpReply, AzureError> {
        let options = &self.inner.options;
        let (clock, cloud) = (&options.clock, &options.cloud);
        let address = trusted_link(&call.target, cloud)?;
        let address = Url::parse(&address).map_err(|error| {
            AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, error.to_string())
        })?;
        let mut patience = RetryState::begin(clock, &options.jitter, within);
        let mut renewed = false;
        let touched = charged_buckets(&call.method, &call.target);
        loop {
            let audience = &cloud.manager_audience;
            match options
                .gate
                .pass(&touched, self.first, patience.left())
                .await
            {
                Ok(Duration::ZERO) => {}
                Ok(wait) => clock.sleep(wait).await,
                Err(wait) => return Err(no_permit_error(wait)),
            }
            let bearer = self
                .inner
                .tokens
                .token(audience)
                .await
                .map_err(token_error)?;
            let mut request = build_request(call, &address)?;
            request.authorize(&format!("Bearer {}", bearer.expose()));
            let attempt = self.attempt(call, &request, &touched, patience.attempt());
            let problem = match attempt.await {
                Ok(reply) => return Ok(reply),
                Err(problem) => problem,
            };
            if problem.status == Some(401) && !renewed {
                renewed = true;
                self.inner.tokens.invalidate(audience, &bearer);
                continue;
            }
            let what = path_of(&call.target);
            patience.wait_for_retry(call.repeat, problem, what).await?;
        }
    }

    async fn attempt(
        &self,
        call: &ArmCall,
        request: &HttpRequest,
        touched: &[ChargedBucket],
        limit: Duration,
    ) -> Result<HttpReply, AzureError> {
        let ClientOptions {
            clock, wire, meter, ..
        } = &self.inner.options;
        let began = clock.monotonic();
        let response = with_timeout(&**clock, limit, wire.ask(request)).await;
        let outcome = match response {
            Ok(Ok(reply)) if reply.succeeded() => Ok(reply),
            Ok(Ok(reply)) => Err((AzureError::from_response(&reply), Some(reply))),
            Ok(Err(broken)) => Err((AzureError::from_transport_error(&broken), None)),
            Err(late) => {
                let host = request.url.host_str().unwrap_or_default().to_owned();
                let limit = late.limit;
                Err((
                    AzureError::from_transport_error(&TransportError::Late { host, limit }),
                    None,
                ))
            }
        };
        let last_reply = match &outcome {
            Ok(reply) => Some(reply),
            Err((_, reply)) => reply.as_ref(),
        };
        let id = request.headers.get(REQUEST_ID);
        meter.attempted(&CallAttempt {
            method: &call.method,
            path: path_of(&call.target),
            operation: operation_label(&call.method, &call.target),
            id: id.and_then(|id| id.to_str().ok()).unwrap_or_default(),
            touched,
            status: last_reply.map(|reply| reply.status),
            problem: outcome.as_ref().err().map(|(problem, _)| problem),
            account: last_reply
                .map(|reply| parse_throttle_headers(&reply.headers))
                .unwrap_or_default(),
            took: clock.monotonic().saturating_sub(began),
        });
        outcome.map_err(|(problem, _)| problem)
    }

    /// Sends a call and parses the JSON response.
    ///
    /// # Errors
    /// As for [`AzureClient::send`], or the response is not JSON.
    pub async fn read(&self, call: &ArmCall, within: Duration) -> Result<Value, AzureError> {
        let reply = self.send(call, within).await?;
        serde_json::from_slice(&reply.body).map_err(|error| {
            let why = format!("the response is not JSON: {error}");
            AzureError::ours(ErrorClass::Transient, ours::UNREADABLE, why)
        })
    }

    /// Sends a call and returns the operation that it started. Record a running operation in the
    /// ledger before polling it.
    ///
    /// # Errors
    /// As for [`AzureClient::send`], or the response reports a failure, or the operation cannot be
    /// polled.
    pub async fn begin(
        &self,
        call: &ArmCall,
        within: Duration,
    ) -> Result<OperationStart, AzureError> {
        let reply = self.send(call, within).await?;
        parse_operation_start(call, &reply, self.cloud())
    }

    /// Polls an operation to completion. After a timeout it keeps running, and any process can
    /// resume polling.
    ///
    /// # Errors
    /// The operation failed, is still running, or has an unknown outcome.
    pub async fn follow(
        &self,
        operation: &mut LongRunningOperation,
        within: Duration,
    ) -> Result<Option<Value>, OperationError> {
        self.follow_until_done(operation, None, within).await
    }

    /// `expected` is the clock's time at which the operation usually ends.
    async fn follow_until_done(
        &self,
        operation: &mut LongRunningOperation,
        expected: Option<Duration>,
        within: Duration,
    ) -> Result<Option<Value>, OperationError> {
        let options = &self.inner.options;
        let clock = &options.clock;
        let end = clock.monotonic().saturating_add(within);
        let mut wait = Some(operation.wait.take());
        let mut unsaid = options.polling.least / 2;
        loop {
            if let Some(requested_delay) = wait {
                let usual = options.polling.pause(requested_delay, &mut unsaid);
                let extra = expected.and_then(|at| until_extra_poll(at, clock.monotonic()));
                let pause = extra.map_or(usual, |extra| extra.min(usual));
                if clock.monotonic().saturating_add(pause) >= end {
                    let problem = timeout_error(operation, within);
                    return Err(OperationError::Running { problem });
                }
                clock.sleep(pause).await;
            }
            let left = end.saturating_sub(clock.monotonic());
            let poll = ArmCall::new(Method::GET, operation.next_url());
            let answer = self.send(&poll, left).await;
            let answer = match &answer {
                Ok(reply) => Ok(reply),
                // The poll failed, not the operation. It was already retried until the deadline.
                Err(problem)
                    if is_transient_class(problem.class) || problem.class == ErrorClass::Denied =>
                {
                    let problem = problem.clone();
                    return Err(OperationError::Running { problem });
                }
                Err(problem) => Err(problem.clone()),
            };
            wait = match operation.apply_response(answer, self.cloud())? {
                PollProgress::Done(result) => return Ok(result),
                PollProgress::Ask => None,
                PollProgress::Wait(requested_delay) => Some(requested_delay),
            };
        }
    }

    /// Sends a call and polls its operation to completion, for callers that do not need to record
    /// the operation.
    ///
    /// # Errors
    /// As [`AzureClient::begin`] and [`AzureClient::follow`].
    pub async fn run(
        &self,
        call: &ArmCall,
        within: Duration,
    ) -> Result<Option<Value>, OperationError> {
        self.run_expecting(call, None, within).await
    }

    /// [`AzureClient::run`], with a few extra polls once the operation has taken its `usual` time.
    ///
    /// # Errors
    /// As [`AzureClient::run`].
    pub async fn run_expecting(
        &self,
        call: &ArmCall,
        usual: Option<Duration>,
        within: Duration,
    ) -> Result<Option<Value>, OperationError> {
        let clock = &self.inner.options.clock;
        let end = clock.monotonic().saturating_add(within);
        let begin_result = self.begin(call, within).await;
        match begin_result.map_err(|problem| OperationError::NotBegun { problem })? {
            OperationStart::Done(result) => Ok(result),
            OperationStart::Running(mut operation) => {
                let left = end.saturating_sub(clock.monotonic());
                let expected = usual.map(|usual| clock.monotonic() + usual);
                self.follow_until_done(&mut operation, expected, left).await
            }
        }
    }

    /// [`AzureClient::run`] for a conditional write that usually ends long before its Retry-After.
    /// After the shortest polling interval it reads the resource once, which also saves the read of
    /// the result. If that does not show the write as done, it follows the operation.
    ///
    /// # Errors
    /// As [`AzureClient::run`].
    pub async fn run_short(
        &self,
        call: &ArmCall,
        within: Duration,
    ) -> Result<Option<Value>, OperationError> {
        let clock = &self.inner.options.clock;
        let end = clock.monotonic().saturating_add(within);
        let left = || end.saturating_sub(clock.monotonic());
        let begin_result = self.begin(call, within).await;
        let mut operation =
            match begin_result.map_err(|problem| OperationError::NotBegun { problem })? {
                OperationStart::Done(result) => return Ok(result),
                OperationStart::Running(operation) => operation,
            };
        let pause = self.inner.options.polling.least;
        let mut conditions = call.conditions.iter();
        if let Some((_, before)) = conditions.find(|(name, _)| *name == "if-match")
            && operation.wait.is_some_and(|wait| wait > pause)
        {
            clock.sleep(pause).await;
            let read = ArmCall::new(Method::GET, &*operation.resource);
            // A stale read has the old ETag.
            if let Ok(body) = self.read(&read, left()).await
                && body["etag"].as_str().is_some_and(|etag| etag != before)
                && body["properties"]["provisioningState"] == "Succeeded"
            {
                return Ok(Some(body));
            }
            operation.wait = operation.wait.map(|wait| wait.saturating_sub(pause));
        }
        self.follow(&mut operation, left()).await
    }

    /// Reads all pages of a list.
    ///
    /// # Errors
    /// As for [`AzureClient::read`], or a next link points to another host or to a page that was
    /// already read.
    pub async fn list(&self, call: &ArmCall, within: Duration) -> Result<Vec<Value>, AzureError> {
        let pages = self.list_pages(call, within).await?;
        Ok(pages.into_iter().flatten().collect())
    }

    /// The same, with each page apart.
    ///
    /// # Errors
    /// As for [`AzureClient::list`].
    pub async fn list_pages(
        &self,
        call: &ArmCall,
        within: Duration,
    ) -> Result<Vec<Vec<Value>>, AzureError> {
        let clock = &self.inner.options.clock;
        let end = clock.monotonic().saturating_add(within);
        let mut visited_pages = Vec::new();
        let mut items = Vec::new();
        let mut page = call.clone();
        loop {
            let left = end.saturating_sub(clock.monotonic());
            let mut body = self.read(&page, left).await?;
            match body.get_mut("value").map(Value::take) {
                Some(Value::Array(elements)) => items.push(elements),
                _ => return Err(unreadable_error("the list has no `value` array")),
            }
            let next = match body.get("nextLink").and_then(Value::as_str) {
                None | Some("") => return Ok(items),
                Some(link) => trusted_link(link, self.cloud())?,
            };
            visited_pages.push(std::mem::replace(&mut page.target, next));
            if visited_pages.len() >= MOST_PAGES || visited_pages.contains(&page.target) {
                return Err(unreadable_error("the list has too many pages"));
            }
        }
    }
}

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-ms-client-request-id");

/// Builds the request for one attempt, with a new request id.
fn build_request(call: &ArmCall, address: &Url) -> Result<HttpRequest, AzureError> {
    let bad = |error: http::header::InvalidHeaderValue| {
        AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, error.to_string())
    };
    let mut request = HttpRequest::new(call.method.clone(), address.clone());
    request.body = call.body.clone();
    let headers = &mut request.headers;
    headers.insert(
        REQUEST_ID,
        HeaderValue::from_str(&random_guid()).map_err(bad)?,
    );
    headers.insert(USER_AGENT, HeaderValue::from_static(AGENT));
    headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
    if let Some(span) = trace::current_span() {
        let span = HeaderValue::from_str(&span.to_string()).map_err(bad)?;
        headers.insert(trace::HEADER, span);
    }
    if !call.body.is_empty() {
        let json = HeaderValue::from_static("application/json");
        headers.insert(CONTENT_TYPE, json);
    }
    for (name, value) in &call.conditions {
        let name = HeaderName::from_static(name);
        headers.insert(name, HeaderValue::from_str(value).map_err(bad)?);
    }
    Ok(request)
}

/// A random GUID, the format that Azure requires for request ids.
pub(crate) fn random_guid() -> String {
    let [a, b] = [random::number(), random::number()];
    // Version 4, variant 1.
    let a = a & !0xf000 | 0x4000;
    let b = b & !(0b11 << 62) | 0b10 << 62;
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        a >> 32,
        a >> 16 & 0xffff,
        a & 0xffff,
        b >> 48,
        b & 0xffff_ffff_ffff
    )
}

/// The error for a call whose deadline comes before the farm's rate-limit budget refills.
fn no_permit_error(wait: Duration) -> AzureError {
    let class = ErrorClass::Throttled {
        retry_after: Some(wait),
    };
    let why = format!(
        "the farm's own calls have exhausted an Azure rate limit: this call would have to wait {} \
         s",
        wait.as_secs()
    );
    AzureError::ours(class, ours::RATE_LIMITED, why)
}

pub(crate) fn token_error(error: TokenFetchError) -> AzureError {
    let class = match error.is_transient() {
        true => ErrorClass::Transient,
        false => ErrorClass::Denied,
    };
    AzureError::ours(class, ours::NO_TOKEN, error.to_string())
}

fn timeout_error(operation: &LongRunningOperation, within: Duration) -> AzureError {
    let why = format!("{operation:?} did not finish within {within:?}; it may still be running");
    let mut problem = AzureError::ours(ErrorClass::Transient, ours::OUT_OF_TIME, why);
    problem.may_be_done = true;
    problem
}

fn unreadable_error(why: &str) -> AzureError {
    AzureError::ours(ErrorClass::Transient, ours::UNREADABLE, why)
}

fn path_of(target: &str) -> &str {
    target.split('?').next().unwrap_or(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_are_guids_and_differ() {
        let (one, other) = (random_guid(), random_guid());
        assert_ne!(one, other);
        let parts: Vec<usize> = one.split('-').map(str::len).collect();
        assert_eq!(parts, [8, 4, 4, 4, 12]);
        assert_eq!(&one[14..15], "4", "{one}");
        assert!("89ab".contains(&one[19..20]), "{one}");
    }
}
