//! The table that maps Azure error codes to classes.
//!
//! The codes come from recorded traffic, Azure's documentation and the issue trackers of its
//! clients. Messages are inspected only where a code is ambiguous.

use std::time::Duration;

use super::ErrorClass;

/// One code with its message.
#[derive(Clone, Copy, Debug)]
pub(super) struct ErrorText<'w> {
    pub code: &'w str,
    pub message: &'w str,
}

/// Codes for a lack of VM capacity. They are also matched in nested errors.
const CAPACITY: &[&str] = &[
    "AllocationFailed",
    "ZonalAllocationFailed",
    "OverconstrainedAllocationRequest",
    "OverconstrainedZonalAllocationRequest",
    "SkuNotAvailable",
    "AllocationTimeout",
    "InsufficientCapacity",
];

/// Quota errors that have their own code. Most are recognized by their message instead.
const QUOTA: &[&str] = &["QuotaExceeded", "ResourceQuotaExceeded"];

/// Codes for denied access, regardless of the HTTP status.
const DENIED: &[&str] = &[
    "AuthenticationFailed",
    "AuthorizationFailed",
    "AuthorizationPermissionMismatch",
    "DisallowedOperation",
    "ExpiredAuthenticationToken",
    "InvalidAuthenticationToken",
    "InvalidAuthenticationTokenAudience",
    "InvalidAuthenticationTokenTenant",
    "LinkedAuthorizationFailed",
    "ReadOnlyDisabledSubscription",
    "RequestDisallowedByAzure",
    "RequestDisallowedByPolicy",
    "ScopeLocked",
    // From Entra ID.
    "access_denied",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
];

/// Codes for throttling, regardless of the HTTP status.
const THROTTLED: &[&str] = &[
    "OperationGroupThrottled",
    "ServerBusy",
    "SubscriptionRequestsThrottled",
    "TooManyRequests",
];

/// Codes for concurrent changes.
const CONFLICT: &[&str] = &[
    "AnotherOperationInProgress",
    "BlobAlreadyExists",
    "CanceledAndSupersededDueToAnotherOperation",
    "ConditionNotMet",
    "LeaseIdMissing",
    "OperationPreempted",
    "PreconditionFailed",
];

/// Codes that Azure uses both for a busy resource and for a request that it will never accept.
const AMBIGUOUS: &[&str] = &["Conflict", "OperationNotAllowed"];

/// Parts of the messages with which an ambiguous code means a busy resource.
const BUSY_PHRASES: &[&str] = &[
    "being provisioned",
    "concurrent request",
    "in progress",
    "is not running",
    "marked for deletion",
];

/// Codes for transient errors.
const TRANSIENT: &[&str] = &[
    "GatewayTimeout",
    "InternalError",
    "InternalExecutionError",
    "InternalOperationError",
    "InternalServerError",
    "NetworkingInternalOperationError",
    "OperationTimedOut",
    "ReferencedResourceNotProvisioned",
    "RetryableError",
    "RetryableErrorDueToAnotherOperation",
    "ServerTimeout",
    "ServiceUnavailable",
    // From Entra ID.
    "temporarily_unavailable",
];

/// 404 codes that do not prove the resource absent: the address or the whole subscription is wrong.
const WRONG_ADDRESS: &[&str] = &[
    "InvalidResourceNamespace",
    "InvalidResourceType",
    "InvalidSubscriptionId",
    "MissingSubscription",
    "NoRegisteredProviderFound",
    "SubscriptionNotFound",
];

/// Classifies an error. The first of `words` is the outermost error.
pub(super) fn classify_error(
    status: Option<u16>,
    retry_after: Option<Duration>,
    words: &[ErrorText<'_>],
) -> ErrorClass {
    let any = |table: &[&str]| words.iter().any(|word| contains_code(table, word.code));
    let outer = |table: &[&str]| {
        words
            .first()
            .is_some_and(|word| contains_code(table, word.code))
    };
    // Check capacity and quota first, because they are nested inside conflicts and failed
    // operations.
    if any(CAPACITY) {
        return ErrorClass::Capacity;
    }
    if any(QUOTA) || words.iter().any(|word| is_quota(word.message)) {
        return ErrorClass::Quota;
    }
    if any(DENIED) || matches!(status, Some(401 | 403)) {
        return ErrorClass::Denied;
    }
    // This includes a 429 that is not throttling: a referenced resource is not ready.
    if any(TRANSIENT) {
        return ErrorClass::Transient;
    }
    if any(THROTTLED) || status == Some(429) {
        return ErrorClass::Throttled { retry_after };
    }
    if any(CONFLICT) || words.iter().any(is_busy) {
        return ErrorClass::Conflict;
    }
    match status {
        Some(404) if outer(WRONG_ADDRESS) || words.iter().all(|word| word.code.is_empty()) => {
            ErrorClass::Permanent
        }
        Some(404) => ErrorClass::NotFound,
        Some(412) => ErrorClass::Conflict,
        // A 503 with a retry delay is equivalent to throttling.
        Some(503) if retry_after.is_some() => ErrorClass::Throttled { retry_after },
        Some(408 | 500..) => ErrorClass::Transient,
        Some(_) => ErrorClass::Permanent,
        // A failed operation of which only the code is known.
        None if words.iter().any(|word| word.code.ends_with("NotFound")) => ErrorClass::NotFound,
        None => ErrorClass::Permanent,
    }
}

fn contains_code(table: &[&str], code: &str) -> bool {
    table.iter().any(|known| known.eq_ignore_ascii_case(code))
}

fn is_busy(error: &ErrorText<'_>) -> bool {
    let message = error.message.to_ascii_lowercase();
    contains_code(AMBIGUOUS, error.code)
        && BUSY_PHRASES.iter().any(|phrase| message.contains(phrase))
}

/// "… exceeding approved standardDSv5 Family Cores quota …", "… exceeds quota limit …".
fn is_quota(message: &str) -> bool {
    let message = message.to_ascii_lowercase();
    message.contains("quota") && message.contains("exceed")
}
