//! Long-running operations and how they are polled.
//!
//! ```text
//! PUT/PATCH 201/200  Azure-AsyncOperation                   Running -> Succeeded
//! disk PUT/PATCH 202 Azure-AsyncOperation and Location              -> Failed (error kept)
//! POST/DELETE 202    Azure-AsyncOperation and Location              -> Canceled
//! ```
//!
//! The operation's own URL returns 200 with a status, even if the operation failed. The Location
//! URL returns 202 until the operation finishes, and then the result, or the error and its status.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::kind::Family;
use crate::state::Work;
use crate::store::Key;
use crate::time::Moment;
use crate::wire::http::{Reply, Request};
use crate::wire::problem::Problem;

/// An operation that has ended can be read for a day.
pub const KEPT_MS: u64 = 24 * 3600 * 1000;

/// The polling interval that the service suggests, in seconds.
pub const POLL_SECONDS: u64 = 10;

/// The kind of request that started an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// PUT or PATCH: the result is the resource.
    Write,
    /// DELETE: no result.
    Delete,
    /// POST: the result is the output, if any.
    Act,
}

/// An operation's status.
#[derive(Clone, Debug)]
pub enum Status {
    /// In progress.
    Running,
    /// Succeeded, with its output.
    Succeeded(Option<Value>),
    /// Failed.
    Failed(Problem),
    /// Stopped on request.
    Canceled,
}

/// One operation.
#[derive(Clone, Debug)]
pub struct Operation {
    /// A GUID.
    pub id: String,
    /// Determines the URL at which it is polled.
    pub family: Family,
    /// The subscription that it belongs to.
    pub subscription: String,
    /// Where it runs.
    pub location: String,
    /// The API version of the request that started it.
    pub version: String,
    /// The resource that it operates on.
    pub key: Key,
    /// The work applied when it completes.
    pub work: Work,
    /// The kind of request that started it.
    pub verb: Verb,
    /// Start time.
    pub began: Moment,
    /// End time.
    pub ended: Option<Moment>,
    /// Current status.
    pub status: Status,
    /// The error that it will fail with, decided at its start.
    pub doom: Option<Problem>,
}

impl Operation {
    /// Whether it is still in progress.
    #[must_use]
    pub fn running(&self) -> bool {
        matches!(self.status, Status::Running)
    }

    /// The URLs of the operation and of its result.
    #[must_use]
    pub fn urls(&self, base: &str, padding: usize) -> (String, String) {
        let provider = match self.family {
            Family::Network => "Microsoft.Network",
            _ => "Microsoft.Compute",
        };
        let mut url = format!(
            "{base}/subscriptions/{}/providers/{provider}/locations/{}/{}/{}?p={}",
            self.subscription,
            self.location,
            self.family.segment(),
            self.id,
            self.id
        );
        let version = format!("&api-version={}", self.version);
        if padding > 0 {
            // Azure signs its URLs with certificates, which makes them kilobytes long.
            url.extend(["&t=", &self.began.seconds().to_string(), "&c="]);
            url.extend(std::iter::repeat_n('M', padding));
        }
        let monitor = format!("{url}&monitor=true{version}");
        url.push_str(&version);
        (url, monitor)
    }

    /// The operation resource.
    #[must_use]
    pub fn body(&self) -> Value {
        let mut body = json!({"startTime": self.began.rfc3339()});
        if let Some(ended) = self.ended {
            body["endTime"] = json!(ended.rfc3339());
        }
        body["status"] = json!(match &self.status {
            Status::Running => "InProgress",
            Status::Succeeded(_) => "Succeeded",
            Status::Failed(_) => "Failed",
            Status::Canceled => "Canceled",
        });
        match &self.status {
            Status::Succeeded(Some(output)) => body["properties"] = json!({"output": output}),
            Status::Failed(problem) => body["error"] = problem.inner(),
            _ => {}
        }
        body["name"] = json!(self.id);
        body
    }
}

/// All operations.
#[derive(Debug, Default)]
pub struct Operations {
    known: BTreeMap<String, Operation>,
}

impl Operations {
    /// Adds an operation.
    pub fn insert(&mut self, operation: Operation) {
        self.known.insert(operation.id.clone(), operation);
    }

    /// The operation with this id, unless it ended too long ago.
    #[must_use]
    pub fn get(&self, id: &str, now: Moment) -> Option<&Operation> {
        let known = self.known.get(&id.to_ascii_lowercase())?;
        let fresh = |ended: Moment| now.since(ended) < KEPT_MS;
        known.ended.is_none_or(fresh).then_some(known)
    }

    /// Mutable access to an operation, to complete it.
    pub fn get_mut(&mut self, id: &str) -> Option<&mut Operation> {
        self.known.get_mut(id)
    }

    /// The error of the last failed operation on a resource.
    #[must_use]
    pub fn last_failure(&self, key: &str) -> Option<&Problem> {
        let own = self.known.values().filter(|operation| operation.key == key);
        let failures = own.filter_map(|operation| match &operation.status {
            Status::Failed(problem) => Some((operation.ended, problem)),
            _ => None,
        });
        Some(failures.max_by_key(|(ended, _)| *ended)?.1)
    }

    /// The operations in progress.
    pub fn running(&self) -> impl Iterator<Item = &Operation> {
        self.known.values().filter(|operation| operation.running())
    }

    /// Handles a poll of either URL.
    ///
    /// # Errors
    /// The operation is unknown or has expired, or the result of a failed operation was requested.
    pub fn poll(
        &self,
        request: &Request,
        id: &str,
        now: Moment,
        resource: impl FnOnce(&Operation) -> Option<Value>,
    ) -> Result<Reply, Problem> {
        let operation = self.get(id, now).ok_or_else(Problem::no_entity)?;
        if request.parameter("monitor") != Some("true") {
            return Ok(Reply::json(200, operation.body()));
        }
        match &operation.status {
            Status::Running => Ok(Reply::empty(202)),
            Status::Failed(problem) => Err(problem.clone()),
            Status::Canceled => Err(Problem::new(409, "Canceled", "Operation was canceled.")),
            Status::Succeeded(Some(output)) => Ok(Reply::json(200, output.clone())),
            Status::Succeeded(None) => Ok(match operation.verb {
                Verb::Delete => Reply::empty(204),
                Verb::Act => Reply::empty(200),
                Verb::Write => resource(operation)
                    .map_or_else(|| Reply::empty(204), |body| Reply::json(200, body)),
            }),
        }
    }
}
