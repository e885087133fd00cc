//! Long-running operations, as values that any process can poll.
//!
//! ```text
//! first response                                 what is polled
//!   Azure-AsyncOperation header                    its status  -> Succeeded -> the resource | the
//!                                                                 Location's response | nothing
//!   202 and Location                               202 ... 200 with the result | 204
//!   neither, but a pending provisioningState       the resource itself
//!   202 to a DELETE without any header             the resource, until it is absent
//!   a status that is unknown or has expired        the resource itself; an action is lost
//! ```
//!
//! The value is built from the first response and stored in the ledger before the first poll, so
//! that another process can resume if this one dies. It does no I/O and reads no clock: it provides
//! the next URL to poll ([`LongRunningOperation::next_url`]) and consumes the response
//! ([`LongRunningOperation::apply_response`]). The caller does the waiting (`client.rs`).
//!
//! Clients often mishandle these Azure behaviors. A failed operation is returned with status 200.
//! An operation superseded by a newer one fails with `OperationPreempted`. An operation can succeed
//! before its resource reflects that. Retry-After may be absent. Links can be kilobytes long, and
//! the token must be sent only to Resource Manager.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use url::Url;

use crate::call::{ArmCall, CallVerb};
use crate::cloud::CloudEndpoints;
use crate::problem::{AzureError, ErrorClass, ours, retry_after};
use crate::transport::HttpReply;

/// Maximum length of a link that is followed. Azure's links can be kilobytes long.
const LONGEST_LINK: usize = 32 << 10;
/// A new operation may briefly be unknown. This many consecutive polls may miss it.
const UNKNOWN_POLLS: u32 = 3;
/// A newly created resource may be missing or stale for this many polls.
const STALE_POLLS: u32 = 5;

/// An operation in progress.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongRunningOperation {
    /// The kind of call that started it.
    pub verb: CallVerb,
    /// Path and query for reading the resource.
    pub resource: String,
    /// The URL of its status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    /// The URL of its result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
    /// What to poll next.
    pub phase: PollPhase,
    /// Number of consecutive responses in which the operation was unknown or the resource stale.
    #[serde(default)]
    pub misses: u32,
    /// The delay requested by the first response. An operation restored from the ledger is polled
    /// immediately.
    #[serde(skip)]
    pub wait: Option<Duration>,
}

/// What to poll next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PollPhase {
    /// The operation's status.
    Status,
    /// The Location, which is also the result.
    Location,
    /// The resource, whose state shows whether the operation is done.
    Resource,
    /// The operation has succeeded, and the resource is its result.
    Result,
}

/// Links are signed, so only the part that identifies the operation is shown.
impl fmt::Debug for LongRunningOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let link = self.status.as_ref().or(self.result.as_ref());
        let name = link.map(|link| link.split('?').next().unwrap_or(link));
        f.debug_struct("LongRunningOperation")
            .field("verb", &self.verb)
            .field("resource", &self.resource)
            .field("link", &name)
            .field("phase", &self.phase)
            .finish_non_exhaustive()
    }
}

/// The outcome of a call's initial response.
#[derive(Clone, Debug, PartialEq)]
pub enum OperationStart {
    /// The call has completed.
    Done(Option<Value>),
    /// The call started an operation that is still running.
    Running(LongRunningOperation),
}

/// The outcome of a poll.
#[derive(Clone, Debug, PartialEq)]
pub enum PollProgress {
    /// Still running, with the delay that the response requests.
    Wait(Option<Duration>),
    /// The next request can be sent immediately.
    Ask,
    /// The operation has completed.
    Done(Option<Value>),
}

/// Why an operation produced no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    /// The initial call failed. [`AzureError::may_be_done`] indicates whether the operation may
    /// have started anyway.
    #[error("{problem}")]
    NotBegun {
        /// The underlying error.
        problem: AzureError,
    },
    /// The operation has failed.
    #[error("{problem}")]
    Failed {
        /// The underlying error.
        problem: AzureError,
    },
    /// The operation is presumably still running: polling failed or timed out. Polling can be
    /// resumed.
    #[error("{problem}")]
    Running {
        /// Why polling stopped.
        problem: AzureError,
    },
    /// The outcome is no longer available; check the resource instead.
    #[error("{problem}")]
    Lost {
        /// The underlying error.
        problem: AzureError,
    },
}

impl OperationError {
    /// The underlying error.
    #[must_use]
    pub fn problem(&self) -> &AzureError {
        match self {
            OperationError::NotBegun { problem }
            | OperationError::Failed { problem }
            | OperationError::Running { problem }
            | OperationError::Lost { problem } => problem,
        }
    }
}

/// Determines from a call's response whether it completed or started an operation.
///
/// # Errors
/// The response reports an immediate failure, or the operation cannot be polled.
pub fn parse_operation_start(
    call: &ArmCall,
    reply: &HttpReply,
    cloud: &CloudEndpoints,
) -> Result<OperationStart, AzureError> {
    let verb = call.verb();
    let link = |name: &str| match reply.header(name) {
        Some(link) => trusted_link(link, cloud).map(Some),
        None => Ok(None),
    };
    let (status, result) = (link("azure-asyncoperation")?, link("location")?);
    let body = parse_json_body(reply)?;
    let running = |phase| {
        Ok(OperationStart::Running(LongRunningOperation {
            verb,
            resource: target_of(&call.target, verb),
            status: status.clone(),
            result: result.clone(),
            phase,
            misses: 0,
            wait: retry_after(&reply.headers),
        }))
    };
    if verb == CallVerb::Read {
        return Ok(OperationStart::Done(body));
    }
    if status.is_some() {
        return running(PollPhase::Status);
    }
    // With status 200 or 201, Location is only the resource's address.
    if reply.status == 202 && result.is_some() {
        return running(PollPhase::Location);
    }
    match (verb, reply.status) {
        (CallVerb::Delete | CallVerb::Write, 202) => running(PollPhase::Resource),
        (CallVerb::Act, 202) => Err(lost_operation_error(
            "the response to an action has no operation to poll",
        )),
        (CallVerb::Write, _) => match resource_state(body.as_ref()) {
            ProvisioningState::Running => running(PollPhase::Resource),
            ProvisioningState::Ended(how) => Err(failed_state_error(how, body.as_ref())),
            ProvisioningState::Done => Ok(OperationStart::Done(body)),
        },
        _ => Ok(OperationStart::Done(body)),
    }
}

impl LongRunningOperation {
    /// The link or Resource Manager path to poll next.
    #[must_use]
    pub fn next_url(&self) -> &str {
        let link = match self.phase {
            PollPhase::Status => self.status.as_ref(),
            PollPhase::Location => self.result.as_ref(),
            PollPhase::Resource | PollPhase::Result => None,
        };
        link.unwrap_or(&self.resource)
    }

    /// Consumes the response to a poll.
    ///
    /// # Errors
    /// The operation failed or its outcome is no longer available. The caller handles polling
    /// errors (throttling, no response).
    pub fn apply_response(
        &mut self,
        answer: Result<&HttpReply, AzureError>,
        cloud: &CloudEndpoints,
    ) -> Result<PollProgress, OperationError> {
        let progress = match (self.phase, answer) {
            (PollPhase::Status, Ok(reply)) => self.apply_status(reply, cloud),
            (PollPhase::Location, Ok(reply)) => self.apply_location(reply, cloud),
            (PollPhase::Resource | PollPhase::Result, Ok(reply)) => self.apply_resource(reply),
            (PollPhase::Status, Err(problem)) if problem.class == ErrorClass::NotFound => {
                self.handle_unknown()
            }
            // The error belongs to the operation: the Location responds as the original call would
            // have.
            (PollPhase::Location, Err(problem)) if problem.class == ErrorClass::NotFound => {
                match self.verb {
                    CallVerb::Act => self.handle_unknown(),
                    _ => Ok(self.enter_phase(PollPhase::Resource)),
                }
            }
            (_, Err(problem)) if problem.class == ErrorClass::NotFound => {
                self.handle_absent(problem)
            }
            (_, Err(problem)) => Err(problem),
        };
        progress.map_err(|problem| match &*problem.code {
            ours::OPERATION_LOST => OperationError::Lost { problem },
            // An unparsable response may succeed on the next poll.
            ours::UNREADABLE => OperationError::Running { problem },
            _ => OperationError::Failed { problem },
        })
    }

    fn apply_status(
        &mut self,
        reply: &HttpReply,
        cloud: &CloudEndpoints,
    ) -> Result<PollProgress, AzureError> {
        let body = parse_json_body(reply)?.unwrap_or(Value::Null);
        let state_text = string_at(&body, &["status"])
            .or_else(|| string_at(&body, &["properties", "provisioningState"]));
        self.misses = 0;
        let Some(state_text) = state_text else {
            // A 202 without a body, as a Location would return.
            return match reply.status {
                202 => Ok(PollProgress::Wait(retry_after(&reply.headers))),
                _ => Err(unreadable_error("the operation's response has no status")),
            };
        };
        match parse_provisioning_state(&state_text) {
            ProvisioningState::Running => {
                if let Some(link) = reply.header("azure-asyncoperation") {
                    self.status = Some(trusted_link(link, cloud)?);
                }
                Ok(PollProgress::Wait(retry_after(&reply.headers)))
            }
            ProvisioningState::Ended(how) => {
                let error = body.get("error").filter(|error| error.is_object());
                Err(AzureError::of_operation(error, how, &reply.headers))
            }
            ProvisioningState::Done => match self.verb {
                CallVerb::Write => Ok(self.enter_phase(PollPhase::Result)),
                CallVerb::Act if self.result.is_some() => Ok(self.enter_phase(PollPhase::Location)),
                CallVerb::Act => {
                    let output = body.get("properties").and_then(|p| p.get("output"));
                    Ok(PollProgress::Done(output.cloned()))
                }
                CallVerb::Delete | CallVerb::Read => Ok(PollProgress::Done(None)),
            },
        }
    }

    fn apply_location(
        &mut self,
        reply: &HttpReply,
        cloud: &CloudEndpoints,
    ) -> Result<PollProgress, AzureError> {
        self.misses = 0;
        if reply.status == 202 {
            if let Some(link) = reply.header("location") {
                self.result = Some(trusted_link(link, cloud)?);
            }
            return Ok(PollProgress::Wait(retry_after(&reply.headers)));
        }
        let body = parse_json_body(reply)?;
        match (self.verb, resource_state(body.as_ref())) {
            (CallVerb::Write, ProvisioningState::Running) => {
                Ok(PollProgress::Wait(retry_after(&reply.headers)))
            }
            (CallVerb::Write, ProvisioningState::Ended(how)) => {
                Err(failed_state_error(how, body.as_ref()))
            }
            (CallVerb::Write, ProvisioningState::Done) if body.is_none() => {
                Ok(self.enter_phase(PollPhase::Result))
            }
            (CallVerb::Delete, _) => Ok(PollProgress::Done(None)),
            _ => Ok(PollProgress::Done(body)),
        }
    }

    /// Interprets the resource's state, which may be stale.
    fn apply_resource(&mut self, reply: &HttpReply) -> Result<PollProgress, AzureError> {
        let body = parse_json_body(reply)?;
        let wait = || Ok(PollProgress::Wait(retry_after(&reply.headers)));
        match (self.verb, resource_state(body.as_ref())) {
            // The resource still exists. For a delete without an operation, only its state shows a
            // failure.
            (CallVerb::Delete, ProvisioningState::Ended(how)) => {
                Err(failed_state_error(how, body.as_ref()))
            }
            (CallVerb::Delete, _) => wait(),
            (_, ProvisioningState::Done) => Ok(PollProgress::Done(body)),
            // The operation has succeeded, so the resource will reflect that eventually.
            (_, _) if self.phase == PollPhase::Result => match self.count_miss(STALE_POLLS) {
                true => Ok(PollProgress::Done(body)),
                false => wait(),
            },
            (_, ProvisioningState::Running) => wait(),
            (_, ProvisioningState::Ended(how)) => Err(failed_state_error(how, body.as_ref())),
        }
    }

    /// Handles an unknown operation, which has either just started or ended long ago.
    fn handle_unknown(&mut self) -> Result<PollProgress, AzureError> {
        if !self.count_miss(UNKNOWN_POLLS) {
            return Ok(PollProgress::Wait(None));
        }
        match self.verb {
            CallVerb::Act | CallVerb::Read => Err(lost_operation_error(
                "the operation no longer exists; check the resource to see the outcome",
            )),
            CallVerb::Write | CallVerb::Delete => Ok(self.enter_phase(PollPhase::Resource)),
        }
    }

    /// Handles a missing resource.
    fn handle_absent(&mut self, problem: AzureError) -> Result<PollProgress, AzureError> {
        if self.verb == CallVerb::Delete {
            return Ok(PollProgress::Done(None));
        }
        match self.count_miss(STALE_POLLS) {
            true => Err(problem),
            false => Ok(PollProgress::Wait(None)),
        }
    }

    fn enter_phase(&mut self, phase: PollPhase) -> PollProgress {
        self.phase = phase;
        self.misses = 0;
        PollProgress::Ask
    }

    /// Counts a miss. Returns true once there are more than `most`.
    fn count_miss(&mut self, most: u32) -> bool {
        self.misses += 1;
        self.misses > most
    }
}

/// The meaning of a provisioning state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProvisioningState {
    Running,
    Done,
    Ended(&'static str),
}

fn parse_provisioning_state(state_text: &str) -> ProvisioningState {
    match state_text.to_ascii_lowercase().as_str() {
        "succeeded" => ProvisioningState::Done,
        "failed" => ProvisioningState::Ended("Failed"),
        "canceled" | "cancelled" => ProvisioningState::Ended("Canceled"),
        _ => ProvisioningState::Running,
    }
}

/// A resource's state. One without a provisioningState is done.
fn resource_state(body: Option<&Value>) -> ProvisioningState {
    let state_text = body.and_then(|body| string_at(body, &["properties", "provisioningState"]));
    state_text.map_or(ProvisioningState::Done, |state_text| {
        parse_provisioning_state(&state_text)
    })
}

fn string_at(value: &Value, path: &[&str]) -> Option<String> {
    let field = path.iter().try_fold(value, |value, name| value.get(name))?;
    Some(field.as_str()?.to_owned())
}

fn parse_json_body(reply: &HttpReply) -> Result<Option<Value>, AzureError> {
    if reply.body.iter().all(u8::is_ascii_whitespace) {
        return Ok(None);
    }
    let read = serde_json::from_slice(&reply.body);
    read.map(Some)
        .map_err(|error| unreadable_error(&format!("the response is not JSON: {error}")))
}

/// Checks that a link is safe to send the token to.
pub(crate) fn trusted_link(link: &str, cloud: &CloudEndpoints) -> Result<String, AzureError> {
    let refuse = |why: String| AzureError::ours(ErrorClass::Permanent, ours::FOREIGN_LINK, why);
    if link.len() > LONGEST_LINK {
        return Err(refuse(format!(
            "the link is too long ({} bytes)",
            link.len()
        )));
    }
    // Some services return only a path.
    let url = cloud.manager.join(link);
    let url = url.map_err(|error| refuse(format!("the link is invalid: {error}")))?;
    match cloud.is_manager(&url) {
        true => Ok(Url::into(url)),
        false => Err(refuse(format!(
            "refusing to send the token to {}, which is not the Resource Manager's host {}",
            url.host_str().unwrap_or("nowhere"),
            cloud.manager.host_str().unwrap_or_default(),
        ))),
    }
}

/// The target for reading the resource. For an action, that is the path before the action's name.
fn target_of(target: &str, verb: CallVerb) -> String {
    if verb != CallVerb::Act {
        return target.to_owned();
    }
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let subject = path.rsplit_once('/').map_or(path, |(subject, _)| subject);
    format!("{subject}?{query}")
}

fn failed_state_error(how: &'static str, body: Option<&Value>) -> AzureError {
    let mut problem = AzureError::of_operation(None, how, &http::HeaderMap::new());
    let name = body.and_then(|body| string_at(body, &["id"]));
    problem.message = format!("the resource ended in the state {how}");
    problem.target = name;
    problem
}

fn lost_operation_error(why: &str) -> AzureError {
    let mut problem = AzureError::ours(ErrorClass::Permanent, ours::OPERATION_LOST, why);
    problem.may_be_done = true;
    problem
}

fn unreadable_error(why: &str) -> AzureError {
    AzureError::ours(ErrorClass::Transient, ours::UNREADABLE, why)
}

#[cfg(test)]
mod tests;
