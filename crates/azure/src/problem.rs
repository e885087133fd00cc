//! Classifies Azure errors. Other code matches on the [`ErrorClass`], never on message text.
//!
//! ```text
//! status >= 400 ---.                    429, ServerBusy          Throttled: wait as instructed
//! failed operation +-> code, message -> quota, by message        Quota: a limit must be raised
//! no response -----'   target, details  SKU, allocation          Capacity: change size/zone/region
//!                                       401, 403, locks, policy  Denied: a role or rule is missing
//!                                       404 with an error code   NotFound
//!                                       412, busy, preempted     Conflict: reread, then decide
//!                                       5xx, 408, no response    Transient: retry later
//!                                       anything else            Permanent: the request is invalid
//! ```
//!
//! Azure has four error formats: `{"error": {...}}`, the same without the envelope (Compute's
//! throttling), Entra ID's `error`/`error_description`, and XML or a header (blobs). A failed
//! operation contains the inner part of the first. Quota errors have no code of their own: they are
//! an `OperationNotAllowed` that is recognized by its message, as in Azure's own clients.
//!
//! A 409 is a Conflict only if its code or message says that the resource is busy. Azure also uses
//! that status for requests that it will never accept, such as a disk smaller than its image.
//!
//! A 404 without an error code may come from a proxy or a wrong address, so it does not prove
//! absence. It is Permanent, because the reaper trusts `NotFound`.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use http::HeaderMap;
use oast_daemon::secret::redact_urls;
use serde_json::Value;

use crate::transport::{HttpReply, TransportError};

mod codes;

/// Longest message that is kept, in characters.
const LONGEST_MESSAGE: usize = 4096;
/// Maximum nesting depth of details that are parsed.
const DEEPEST: usize = 4;

/// The kind of an error, which determines how to handle it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// Too many calls. Nothing was done.
    Throttled {
        /// The delay that Azure requests.
        retry_after: Option<Duration>,
    },
    /// The same request may succeed later.
    Transient,
    /// Azure confirms that the resource does not exist.
    NotFound,
    /// A failed precondition, or a resource that is busy with another change. Nothing was done.
    Conflict,
    /// A subscription quota must be raised.
    Quota,
    /// Azure currently has no capacity for this VM size in this location.
    Capacity,
    /// The caller lacks permission.
    Denied,
    /// The request is invalid, and a retry cannot succeed.
    Permanent,
}

impl ErrorClass {
    /// The name used in metrics and records.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ErrorClass::Throttled { .. } => "throttled",
            ErrorClass::Transient => "transient",
            ErrorClass::NotFound => "not-found",
            ErrorClass::Conflict => "conflict",
            ErrorClass::Quota => "quota",
            ErrorClass::Capacity => "capacity",
            ErrorClass::Denied => "denied",
            ErrorClass::Permanent => "permanent",
        }
    }
}

/// A nested error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorDetail {
    /// The machine-readable code.
    pub code: String,
    /// The human-readable message.
    pub message: String,
    /// The subject of the error, such as an instance's id or a limit's name.
    pub target: Option<String>,
}

/// An error from a call or an operation. It dereferences to [`ErrorReport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AzureError(Box<ErrorReport>);

impl Deref for AzureError {
    type Target = ErrorReport;

    fn deref(&self) -> &ErrorReport {
        &self.0
    }
}

impl DerefMut for AzureError {
    fn deref_mut(&mut self) -> &mut ErrorReport {
        &mut self.0
    }
}

/// An error as Azure reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorReport {
    /// How to handle the error.
    pub class: ErrorClass,
    /// The HTTP status; absent if an operation failed or there was no response.
    pub status: Option<u16>,
    /// Azure's code, or one of [`ours`] if Azure provided none.
    pub code: String,
    /// Azure's message.
    pub message: String,
    /// The subject of the error.
    pub target: Option<String>,
    /// Nested errors, outermost first.
    pub details: Vec<ErrorDetail>,
    /// The request id, which Azure support needs.
    pub request_id: Option<String>,
    /// The request may have been executed despite the error.
    pub may_be_done: bool,
}

impl fmt::Display for AzureError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Azure")?;
        if let Some(status) = self.status {
            write!(f, " ({status})")?;
        }
        write!(f, ": {}: {}", self.code, self.message)?;
        for detail in &self.details {
            write!(f, "; {}: {}", detail.code, detail.message)?;
        }
        if let Some(target) = &self.target {
            write!(f, " [about {target}]")?;
        }
        match &self.request_id {
            Some(id) => write!(f, " [request {id}]"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for AzureError {}

/// Client-side error codes, for conditions that Azure has no code for.
pub mod ours {
    /// There was no response.
    pub const NO_ANSWER: &str = "NoAnswer";
    /// The response has no error code.
    pub const NO_CODE: &str = "NoCode";
    /// The response does not have the expected format.
    pub const UNREADABLE: &str = "UnreadableAnswer";
    /// A link to another host, which must not receive the token.
    pub const FOREIGN_LINK: &str = "ForeignLink";
    /// An operation that cannot, or can no longer, be polled.
    pub const OPERATION_LOST: &str = "OperationLost";
    /// The caller's deadline expired.
    pub const OUT_OF_TIME: &str = "OutOfTime";
    /// No token could be fetched.
    pub const NO_TOKEN: &str = "NoToken";
    /// The farm's own calls have exhausted the rate limits.
    pub const RATE_LIMITED: &str = "RateLimited";
    /// The request could not be built.
    pub const BAD_REQUEST: &str = "BadRequest";
}

impl AzureError {
    /// Creates a client-side error.
    #[must_use]
    pub fn ours(class: ErrorClass, code: &str, message: impl Into<String>) -> AzureError {
        AzureError(Box::new(ErrorReport {
            class,
            status: None,
            code: code.to_owned(),
            message: sanitize_message(&message.into()),
            target: None,
            details: Vec::new(),
            request_id: None,
            may_be_done: false,
        }))
    }

    /// Creates an error from a failure response.
    #[must_use]
    pub fn from_response(reply: &HttpReply) -> AzureError {
        let raw_error = RawError::read(reply);
        let retry_after = retry_after(&reply.headers);
        let mut problem = raw_error.classify(Some(reply.status), retry_after);
        problem.request_id = request_id(&reply.headers);
        // After a gateway timeout or failure, the request's outcome is unknown.
        problem.may_be_done = matches!(reply.status, 408 | 500 | 502 | 504);
        problem
    }

    /// Creates an error from a failed operation's `error`, which may be absent.
    #[must_use]
    pub fn of_operation(error: Option<&Value>, status: &str, headers: &HeaderMap) -> AzureError {
        let mut raw_error = error.map(RawError::of_json).unwrap_or_default();
        if raw_error.code.is_empty() {
            raw_error.code = format!("Operation{status}");
        }
        if raw_error.message.is_empty() {
            raw_error.message = format!("the operation ended with status {status} and no details");
        }
        let mut problem = raw_error.classify(None, None);
        problem.request_id = request_id(headers);
        problem
    }

    /// Creates an error for a request that got no response.
    #[must_use]
    pub fn from_transport_error(broken: &TransportError) -> AzureError {
        let mut message = broken.to_string();
        let mut cause = std::error::Error::source(broken);
        while let Some(error) = cause {
            message.push_str(": ");
            message.push_str(&error.to_string());
            cause = error.source();
        }
        let mut problem = AzureError::ours(ErrorClass::Transient, ours::NO_ANSWER, message);
        problem.may_be_done = broken.may_be_done();
        problem
    }

    /// The retry delay that Azure requested, if any.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        match self.class {
            ErrorClass::Throttled { retry_after } => retry_after,
            _ => None,
        }
    }

    /// Whether an `If-Match` or `If-None-Match` condition failed. No other error shows that an
    /// earlier attempt may have made the change.
    #[must_use]
    pub fn is_precondition_failure(&self) -> bool {
        self.status == Some(412)
    }

    /// Whether the error or one of its details has this code.
    #[must_use]
    pub fn has_code(&self, code: &str) -> bool {
        let inside = |detail: &ErrorDetail| detail.code.eq_ignore_ascii_case(code);
        self.code.eq_ignore_ascii_case(code) || self.details.iter().any(inside)
    }
}

/// A parsed error that has not been classified yet.
#[derive(Debug, Default)]
struct RawError {
    code: String,
    message: String,
    target: Option<String>,
    details: Vec<ErrorDetail>,
}

impl RawError {
    fn read(reply: &HttpReply) -> RawError {
        let mut raw_error = match serde_json::from_slice::<Value>(&reply.body) {
            Ok(body) => RawError::of_json(&body),
            Err(_) => RawError::of_xml(&String::from_utf8_lossy(&reply.body)),
        };
        if let Some(code) = reply.header("x-ms-error-code") {
            code.clone_into(&mut raw_error.code);
        }
        if raw_error.message.is_empty() {
            let body = String::from_utf8_lossy(&reply.body);
            raw_error.message = match body.trim().is_empty() {
                true => format!("received a {} response without a body", reply.status),
                false => body.trim().to_owned(),
            };
        }
        raw_error
    }

    /// Parses `{"error": {...}}`, its inner object alone, or Entra ID's two strings.
    fn of_json(body: &Value) -> RawError {
        let inner = match field_ignoring_case(body, "error") {
            Some(inner @ Value::Object(_)) => inner,
            // Entra ID: the code is a string, and the description contains a number.
            Some(Value::String(code)) => {
                return RawError {
                    code: code.clone(),
                    message: string_field(body, "error_description").unwrap_or_default(),
                    ..RawError::default()
                };
            }
            _ => body,
        };
        let mut details = Vec::new();
        collect_error_details(inner, &mut details, 0);
        RawError {
            code: string_field(inner, "code").unwrap_or_default(),
            message: string_field(inner, "message").unwrap_or_default(),
            target: string_field(inner, "target"),
            details,
        }
    }

    /// Blobs: `<Error><Code>…</Code><Message>…</Message></Error>`.
    fn of_xml(body: &str) -> RawError {
        let between = |name: &str| {
            let from = body.split_once(&format!("<{name}>"))?.1;
            Some(from.split_once(&format!("</{name}>"))?.0.to_owned())
        };
        RawError {
            code: between("Code").unwrap_or_default(),
            message: between("Message").unwrap_or_default(),
            ..RawError::default()
        }
    }

    fn classify(self, status: Option<u16>, retry_after: Option<Duration>) -> AzureError {
        let inside = self.details.iter().map(|detail| codes::ErrorText {
            code: &detail.code,
            message: &detail.message,
        });
        let outside = codes::ErrorText {
            code: &self.code,
            message: &self.message,
        };
        let words: Vec<codes::ErrorText<'_>> = std::iter::once(outside).chain(inside).collect();
        let class = codes::classify_error(status, retry_after, &words);
        let code = match self.code.is_empty() {
            true => ours::NO_CODE.to_owned(),
            false => self.code,
        };
        AzureError(Box::new(ErrorReport {
            class,
            status,
            code,
            message: sanitize_message(&self.message),
            target: self.target,
            details: self.details,
            request_id: None,
            may_be_done: false,
        }))
    }
}

/// Collects details and inner errors, outermost first.
fn collect_error_details(error: &Value, into: &mut Vec<ErrorDetail>, depth: usize) {
    if depth == DEEPEST {
        return;
    }
    let details = field_ignoring_case(error, "details").and_then(Value::as_array);
    let inner = field_ignoring_case(error, "innererror").filter(|inner| inner.is_object());
    for detail in details.into_iter().flatten().chain(inner) {
        if let Some(code) = string_field(detail, "code") {
            into.push(ErrorDetail {
                code,
                message: sanitize_message(&string_field(detail, "message").unwrap_or_default()),
                target: string_field(detail, "target"),
            });
        }
        collect_error_details(detail, into, depth + 1);
    }
}

/// Looks up an object's field, ignoring case.
fn field_ignoring_case<'v>(value: &'v Value, name: &str) -> Option<&'v Value> {
    let members = value.as_object()?;
    let entry = members
        .iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(name));
    entry.map(|(_, value)| value).filter(|v| !v.is_null())
}

fn string_field(value: &Value, name: &str) -> Option<String> {
    Some(field_ignoring_case(value, name)?.as_str()?.to_owned())
}

/// Truncates a message and redacts the signatures in its links.
fn sanitize_message(message: &str) -> String {
    let message = redact_urls(message);
    match message.char_indices().nth(LONGEST_MESSAGE) {
        Some((at, _)) => format!("{}...", &message[..at]),
        None => message.into_owned(),
    }
}

/// Azure's id for the request.
#[must_use]
pub fn request_id(headers: &HeaderMap) -> Option<String> {
    let value = headers.get("x-ms-request-id")?;
    Some(value.to_str().ok()?.to_owned())
}

/// The retry delay that a response requests, given in milliseconds, in seconds or as a date.
#[must_use]
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let value = |name: &str| headers.get(name)?.to_str().ok().map(str::trim);
    for name in ["retry-after-ms", "x-ms-retry-after-ms"] {
        if let Some(ms) = value(name).and_then(|ms| ms.parse().ok()) {
            return Some(Duration::from_millis(ms));
        }
    }
    oast_http::retry_after(headers)
}

#[cfg(test)]
mod tests;
