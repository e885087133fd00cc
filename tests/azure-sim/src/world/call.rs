//! A request about a resource, and the headers with which its caller polls the operation.

use super::World;
use crate::kind::{Family, Kind};
use crate::operations::{POLL_SECONDS, Verb};
use crate::store::Key;
use crate::wire::http::{Reply, Request, Target};
use crate::wire::problem::Problem;

/// One request about a resource, a collection or an action.
#[derive(Clone, Debug)]
pub struct Call<'r> {
    /// The original request.
    pub request: &'r Request,
    /// Its parsed path.
    pub target: Target,
    /// The type of the resource or of the collection's elements.
    pub kind: Kind,
    /// The key of the resource, or of an action's target.
    pub key: Key,
    /// The `api-version`.
    pub version: String,
}

impl Call<'_> {
    /// The last part of the path when it is an action or a collection, in lower case.
    #[must_use]
    pub fn action(&self) -> String {
        if is_upgrade(&self.target) {
            return self.target.name().to_ascii_lowercase();
        }
        if !self.target.is_open() {
            return String::new();
        }
        let last = self.target.types.last().map_or("", String::as_str);
        last.to_ascii_lowercase()
    }

    /// The body as JSON; an empty body is null.
    ///
    /// # Errors
    /// It is not JSON.
    pub fn body(&self) -> Result<serde_json::Value, Problem> {
        if self.request.body.is_empty() {
            return Ok(serde_json::Value::Null);
        }
        serde_json::from_slice(&self.request.body).map_err(|error| {
            Problem::new(
                400,
                "InvalidRequestContent",
                format!(
                    "The request content was invalid and could not be deserialized: '{error}'."
                ),
            )
        })
    }
}

impl World {
    pub(crate) fn urls(&self, request: &Request, id: &str) -> (String, String) {
        let padding = self.settings.url_padding;
        self.operations
            .get(id, self.now)
            .map(|operation| operation.urls(&request.base, padding))
            .unwrap_or_default()
    }

    /// Adds the polling URLs of a started operation to the response.
    #[must_use]
    pub fn with_polling_headers(&mut self, call: &Call<'_>, id: &str, mut reply: Reply) -> Reply {
        let (url, monitor) = self.urls(call.request, id);
        let verb = self.operations.get(id, self.now).map(|o| o.verb);
        reply = reply.with("azure-asyncoperation", url);
        if reply.status == 202 || verb != Some(Verb::Write) {
            reply = reply.with("location", monitor);
        }
        if call.kind == Kind::Set {
            reply = reply.with("azure-asyncnotification", "Enabled");
        }
        match self.poll_after(id) {
            Some(seconds) => reply.with("retry-after", seconds),
            None => reply,
        }
    }

    /// The Retry-After for polling an operation. Disk operations have none (azure-powershell#4331
    /// shows their headers).
    pub(crate) fn poll_after(&mut self, id: &str) -> Option<String> {
        let known = self.operations.get(id, self.now);
        let speaks = known.is_none_or(|operation| operation.family != Family::Disk);
        speaks.then(|| self.retry_after(POLL_SECONDS)).flatten()
    }
}

/// Whether the path is `…/rollingUpgrades/latest` or `…/cancel`, which look like resources but are
/// parts of their set.
pub(crate) fn is_upgrade(target: &Target) -> bool {
    target.route() == "virtualmachinescalesets/rollingupgrades"
        && ["latest", "cancel"]
            .iter()
            .any(|name| target.name().eq_ignore_ascii_case(name))
}
