//! Keeps the rejections that no caller is waiting for, so that they reach the batch.
//!
//! Fleets start operations without polling them, and continue some changes in the background.
//!
//! - A failed operation shows as a resource that has not changed, so its call is repeated. Before
//!   that, the first operation is polled once. Operations that succeed cost no poll.
//! - A rejected background change is part of its instance's observation, and is not repeated for
//!   [`PAUSE`]. The next operation on the instance changes its etag, which ends both.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use http::Method;
use oast_azure::operation::PollProgress;
use oast_azure::{
    ArmCall, ArmName, AzureError, ErrorClass, LongRunningOperation, OperationError, OperationStart,
};
use oast_daemon::telemetry::error_chain;
use oast_worker::fleets::provider::ErrorKind;
use tracing::warn;

use super::options::lock_ignoring_poison;
use super::{CALL, ProviderInner, ProviderResult};

/// How long a rejected background change is not repeated.
const PAUSE: Duration = Duration::from_secs(5 * 60);
/// A temporary error that lasts this long counts as a rejection.
const PERSISTENT: Duration = Duration::from_secs(3 * 60);
/// How long a started operation is remembered.
const REMEMBERED: Duration = Duration::from_secs(60 * 60);
/// How often a call is repeated after Azure ended its operation with an internal error.
const REPEATS_MAX: u32 = 2;
/// The prefixes of the error codes that are caused by a VM's image.
const IMAGE_FAULTS: [&str; 4] = [
    "osprovisioning",
    "vmagent",
    "vmextension",
    "vmstarttimedout",
];

/// This worker's started operations and failed background changes.
#[derive(Debug, Default)]
pub(super) struct RejectionLog {
    /// By path.
    started: Mutex<BTreeMap<String, StartedCall>>,
    /// By set and instance etag.
    failed: Mutex<BTreeMap<(String, String), FailedChange>>,
}

#[derive(Clone, Debug)]
struct StartedCall {
    at: Duration,
    body: blake3::Hash,
    operation: LongRunningOperation,
    repeats: u32,
}

#[derive(Debug)]
struct FailedChange {
    first: Duration,
    last: Duration,
    reason: String,
    is_rejection: bool,
}

fn call_key(call: &ArmCall) -> String {
    call.target.split('?').next().unwrap_or_default().to_owned()
}

/// Whether an error code says that the image failed, and not Azure or the request.
pub(super) fn is_image_fault(code: &str) -> bool {
    let code = code.to_ascii_lowercase();
    IMAGE_FAULTS.iter().any(|start| code.starts_with(start))
}

impl ProviderInner {
    /// Starts an operation without waiting for it.
    ///
    /// # Errors
    /// Azure rejects the call, or has failed the operation that the same call started before.
    pub(super) async fn begin(&self, call: &ArmCall) -> Result<OperationStart, AzureError> {
        let (key, body) = (call_key(call), blake3::hash(&call.body));
        let earlier = lock_ignoring_poison(&self.rejections.started)
            .get(&key)
            .cloned();
        let mut repeats = 0;
        if let Some(earlier) = earlier.filter(|earlier| earlier.body == body)
            && let Some(problem) = self.failure_of(call).await
        {
            if problem.class != ErrorClass::Transient || earlier.repeats >= REPEATS_MAX {
                return Err(into_final(problem));
            }
            warn!(resource = call.target, error = %error_chain(&problem), "An Azure operation failed; retrying.");
            repeats = earlier.repeats + 1;
        }
        let begin_result = self.azure.begin(call, CALL).await?;
        if let OperationStart::Running(operation) = &begin_result {
            let at = self.clock.monotonic();
            let mut started = lock_ignoring_poison(&self.rejections.started);
            started.retain(|_, call| at.saturating_sub(call.at) < REMEMBERED);
            let call = StartedCall {
                at,
                body,
                operation: operation.clone(),
                repeats,
            };
            started.insert(key, call);
        }
        Ok(begin_result)
    }

    /// Why the last operation that this worker started at the call's path has failed.
    /// Each failure is returned once. Being superseded by another operation is no failure.
    pub(super) async fn failure_of(&self, call: &ArmCall) -> Option<AzureError> {
        let key = call_key(call);
        let earlier = lock_ignoring_poison(&self.rejections.started)
            .get(&key)
            .cloned();
        let mut operation = earlier?.operation;
        let poll = ArmCall::new(Method::GET, operation.next_url());
        let reply = self.azure.send(&poll, CALL).await.ok()?;
        let progress = operation.apply_response(Ok(&reply), self.azure.cloud());
        if !matches!(progress, Ok(PollProgress::Wait(_))) {
            lock_ignoring_poison(&self.rejections.started).remove(&key);
        }
        match progress {
            Err(OperationError::Failed { problem }) if problem.class != ErrorClass::Conflict => {
                Some(problem)
            }
            _ => None,
        }
    }

    /// Why the background change of the instance with this etag was rejected.
    pub(super) fn rejection(&self, set: &ArmName, etag: &str) -> Option<String> {
        let (now, failed) = (
            self.clock.monotonic(),
            lock_ignoring_poison(&self.rejections.failed),
        );
        let change = failed.get(&(set.to_string(), etag.to_owned()))?;
        let stands = change.is_rejection && now.saturating_sub(change.last) < PAUSE;
        stands.then(|| change.reason.clone())
    }

    /// Records the outcome of a background change of the instance with this etag.
    pub(super) fn record_outcome(&self, set: &ArmName, etag: &str, outcome: &ProviderResult<()>) {
        let (now, key) = (self.clock.monotonic(), (set.to_string(), etag.to_owned()));
        let mut failed = lock_ignoring_poison(&self.rejections.failed);
        let earlier = failed.remove(&key);
        let Err(error) = outcome else {
            return;
        };
        // The observation was stale, so the next one decides again.
        if matches!(error.kind, ErrorKind::Conflict { .. }) {
            return;
        }
        warn!(%set, instance = etag, error = %error_chain(error),
            "Failed to update an instance; will retry.");
        let is_recent = |change: &FailedChange| now.saturating_sub(change.last) < PAUSE;
        failed.retain(|_, change| is_recent(change));
        let first = earlier.filter(is_recent).map_or(now, |change| change.first);
        let is_temporary = matches!(
            error.kind,
            ErrorKind::Transient | ErrorKind::Throttled { .. }
        );
        let change = FailedChange {
            first,
            last: now,
            reason: error.to_string(),
            is_rejection: !is_temporary || now.saturating_sub(first) >= PERSISTENT,
        };
        failed.insert(key, change);
    }
}

/// Makes the error of a failed operation one that callers neither retry nor take for absence.
pub(super) fn into_final(mut problem: AzureError) -> AzureError {
    if problem.class != ErrorClass::Denied {
        problem.class = ErrorClass::Permanent;
    }
    problem
}
