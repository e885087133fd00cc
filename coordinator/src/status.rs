//! The one place where a domain error becomes a gRPC status.
//!
//! Every status carries `google.rpc.ErrorInfo` with a stable reason, so clients need not parse
//! messages. Retryable errors include a retry delay. [`REASONS`] lists all reasons and docs/reference/api.md
//! explains them; a test keeps the two in sync.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use oast_artifacts::{BackendError, StoreError};
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{CommandRejection, ForeignPosition};
use oast_model::document::suggest;
use oast_model::principal::AccessDenied;
use oast_model::reason::EndReason;

use oast_replication::consensus::replica::ReplicaReadError;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

use crate::archive::ArchiveError;
use crate::ledger_client::{LedgerReadError, WriteError};
use crate::operations::save::SaveError;
use crate::secrets::SecretError;
use crate::shared_folder::{FolderFault, FolderState};

/// The error domain of these reasons.
pub const DOMAIN: &str = "oast.dev";
/// The retry delay after an overload or without a leader.
const RETRY: Duration = Duration::from_secs(1);
/// The retry delay after reaching a limit on what the farm retains or keeps open.
const RETRY_FULL: Duration = Duration::from_secs(60);

/// All reasons, with their gRPC codes.
pub const REASONS: [(&str, Code); 61] = [
    ("ADDRESS_TAKEN", Code::AlreadyExists),
    ("AMBIGUOUS", Code::InvalidArgument),
    ("ANOTHER_EPOCH", Code::OutOfRange),
    ("BOOTSTRAP", Code::PermissionDenied),
    ("BRANCH_NOT_SEEN", Code::FailedPrecondition),
    ("CHANGE_PENDING", Code::FailedPrecondition),
    ("CLUSTER_VERSION", Code::FailedPrecondition),
    ("COMPACTED", Code::OutOfRange),
    ("DEADLINE", Code::DeadlineExceeded),
    ("DENIED", Code::PermissionDenied),
    ("ELSEWHERE", Code::FailedPrecondition),
    ("EXHAUSTED", Code::ResourceExhausted),
    ("FORBIDDEN", Code::FailedPrecondition),
    ("FUTURE", Code::OutOfRange),
    ("HANDING_OVER", Code::Unavailable),
    ("INCOMPLETE", Code::Unavailable),
    ("INSTANCE_UNREACHABLE", Code::FailedPrecondition),
    ("INTERNAL", Code::Internal),
    ("INVALID", Code::InvalidArgument),
    ("ISSUER_OVER", Code::FailedPrecondition),
    ("KEYS", Code::FailedPrecondition),
    ("MEMBER_RETIRED", Code::FailedPrecondition),
    ("MOVED", Code::Aborted),
    ("NOT_ADMITTED", Code::Unauthenticated),
    ("NOT_ALIGNED", Code::FailedPrecondition),
    ("NOT_FOUND", Code::NotFound),
    ("NOT_INVITED", Code::FailedPrecondition),
    ("NOT_OBSERVED", Code::Unavailable),
    ("NOT_READY", Code::FailedPrecondition),
    ("NO_CERTIFICATE", Code::Unauthenticated),
    ("NO_DAEMON", Code::FailedPrecondition),
    ("NO_DOCUMENT", Code::FailedPrecondition),
    ("NO_ISSUER", Code::FailedPrecondition),
    ("NO_LEADER", Code::Unavailable),
    ("NO_QUORUM", Code::FailedPrecondition),
    ("NO_SHELL", Code::FailedPrecondition),
    ("NO_SIGN_IN", Code::FailedPrecondition),
    ("NO_SPACE", Code::ResourceExhausted),
    ("NO_TEAM", Code::PermissionDenied),
    ("NO_TLS", Code::FailedPrecondition),
    ("NO_WORKER", Code::Unavailable),
    ("OUTCOME_UNKNOWN", Code::Unknown),
    ("OVERLOADED", Code::ResourceExhausted),
    ("PASSED_OVER", Code::Aborted),
    ("PLAN", Code::Internal),
    ("POLICY", Code::PermissionDenied),
    ("PROVIDER", Code::Unavailable),
    ("REMOVED", Code::PermissionDenied),
    ("REQUEST_ID_REUSED", Code::FailedPrecondition),
    ("REVOKED", Code::FailedPrecondition),
    ("STALE", Code::Unavailable),
    ("STALE_TOKEN", Code::FailedPrecondition),
    ("STOPPING", Code::Unavailable),
    ("STORE_NOT_SHARED", Code::FailedPrecondition),
    ("STORE_UNAVAILABLE", Code::Unavailable),
    ("TOKEN_USED", Code::FailedPrecondition),
    ("TOO_LARGE", Code::InvalidArgument),
    ("UNAUTHENTICATED", Code::Unauthenticated),
    ("WRONG_PORT", Code::FailedPrecondition),
    ("WRONG_ROLE", Code::PermissionDenied),
    ("WRONG_STATE", Code::FailedPrecondition),
];

/// A status with a reason, which must be one of [`REASONS`].
pub fn with_reason(code: Code, reason: &str, message: impl Into<String>) -> Status {
    error_with_metadata(code, reason, message, [])
}

/// Like [`with_reason`], with machine-readable metadata.
pub fn error_with_metadata<const N: usize>(
    code: Code,
    reason: &str,
    message: impl Into<String>,
    facts: [(&str, String); N],
) -> Status {
    debug_assert!(
        REASONS.contains(&(reason, code)),
        "{reason} ({code:?}) belongs in REASONS and docs/reference/api.md"
    );
    let facts: HashMap<String, String> = facts
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect();
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, facts);
    let again = match (code, reason) {
        (_, "EXHAUSTED") => Some(RETRY_FULL),
        // An operator must free disk space first.
        (_, "NO_SPACE") => None,
        (Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded, _) => Some(RETRY),
        _ => None,
    };
    // Retry info without a delay would mean "retry immediately".
    if again.is_some() {
        details.set_retry_info(again);
    }
    Status::with_error_details(code, message, details)
}

/// Adds the request id to a status.
pub fn with_request_info(status: Status, request_id: &str, member: u64) -> Status {
    let mut details = status.get_error_details();
    details.set_request_info(request_id, format!("member {member}"));
    Status::with_error_details(status.code(), status.message(), details)
}

/// A field of the request is invalid.
pub fn invalid_field(field: &str, message: impl Into<String>) -> Status {
    let message = message.into();
    let violations = vec![FieldViolation::new(field, message.clone())];
    invalid_fields(message, violations)
}

/// Several fields of the request are invalid.
pub fn invalid_fields(message: impl Into<String>, violations: Vec<FieldViolation>) -> Status {
    let mut details = ErrorDetails::with_error_info("INVALID", DOMAIN, HashMap::new());
    details.set_bad_request(violations);
    Status::with_error_details(Code::InvalidArgument, message, details)
}

/// The named object does not exist or is not visible to the caller.
pub fn not_found(kind: &str, name: impl std::fmt::Display) -> Status {
    let message = format!("there is no {kind} `{name}`");
    missing_object(kind, message)
}

fn missing_object(kind: &str, message: String) -> Status {
    error_with_metadata(
        Code::NotFound,
        "NOT_FOUND",
        message,
        [("kind", kind.to_owned())],
    )
}

/// A failed precondition whose metadata has the code of its cause.
pub fn coded_refusal(reason: &str, cause: &EndReason) -> Status {
    let facts = [("code", cause.code_name().to_owned())];
    error_with_metadata(Code::FailedPrecondition, reason, cause.to_string(), facts)
}

/// Like [`not_found`], but suggests the closest name that the caller may see.
pub fn not_found_near<N: AsRef<str>>(
    kind: &str,
    name: &str,
    known_names: impl IntoIterator<Item = N>,
) -> Status {
    let known_names: Vec<N> = known_names.into_iter().collect();
    match suggest::nearest_match(name, known_names.iter().map(AsRef::as_ref)) {
        Some(near) => {
            let message = format!("there is no {kind} `{name}`, did you mean `{near}`?");
            missing_object(kind, message)
        }
        None => not_found(kind, name),
    }
}

/// A name selects several objects.
pub fn ambiguous_name(message: String) -> Status {
    with_reason(Code::InvalidArgument, "AMBIGUOUS", message)
}

/// The token is missing or unknown.
pub fn unauthenticated(message: impl Into<String>) -> Status {
    with_reason(Code::Unauthenticated, "UNAUTHENTICATED", message)
}

/// The principal may not do this.
pub fn access_denied(denied: &AccessDenied) -> Status {
    with_reason(Code::PermissionDenied, "DENIED", denied.to_string())
}

/// No leader is known.
pub fn no_leader() -> Status {
    let message = "there is no leader at the moment: try again";
    with_reason(Code::Unavailable, "NO_LEADER", message)
}

/// An internal failure. The message is meant for the operator as well as the caller. A failure
/// that a full disk caused is `NO_SPACE`, and one of the storage account is `STORE_UNAVAILABLE`.
pub fn internal_error(err: &(dyn std::error::Error + 'static)) -> Status {
    let message = error_chain(err).to_string();
    tracing::error!(error = message, "A call failed.");
    if std::iter::successors(Some(err), |err| err.source()).any(is_no_space) {
        return with_reason(Code::ResourceExhausted, "NO_SPACE", message);
    }
    if std::iter::successors(Some(err), |err| err.source()).any(|err| err.is::<BackendError>()) {
        return with_reason(Code::Unavailable, "STORE_UNAVAILABLE", message);
    }
    with_reason(Code::Internal, "INTERNAL", message)
}

fn is_no_space(err: &(dyn std::error::Error + 'static)) -> bool {
    let kind = err.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(
        kind,
        Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    ) || matches!(
        err.downcast_ref::<StoreError>(),
        Some(StoreError::NoSpace { .. })
    )
}

/// A watch tried to resume from a position that this farm never had.
pub fn foreign_position(err: &ForeignPosition) -> Status {
    let reason = match err {
        ForeignPosition::AnotherEpoch { .. } => "ANOTHER_EPOCH",
        ForeignPosition::NotYet { .. } => "FUTURE",
    };
    with_reason(Code::OutOfRange, reason, err.to_string())
}

/// The transport rejects oversized messages without a reason or a suitable code.
pub fn too_long(headers: &http::HeaderMap) -> Option<Status> {
    let status = Status::from_header_map(headers)?;
    // The farm's own `OUT_OF_RANGE` has details and concerns watch positions.
    let ours = status.code() != Code::OutOfRange || !status.details().is_empty();
    (!ours).then(|| {
        let message = format!(
            "a message to a member can have at most 4 MiB: {}",
            status.message()
        );
        with_reason(Code::InvalidArgument, "TOO_LARGE", message)
    })
}

/// Converts a rejection by the ledger.
pub fn from_rejection(rejected: &CommandRejection) -> Status {
    let (code, reason) = match rejected {
        CommandRejection::Denied(_) => (Code::PermissionDenied, "DENIED"),
        CommandRejection::NotFound { kind, name } => return not_found(kind, name),
        CommandRejection::StaleToken { .. } => (Code::FailedPrecondition, "STALE_TOKEN"),
        CommandRejection::WrongState(_) => (Code::FailedPrecondition, "WRONG_STATE"),
        CommandRejection::Moved { .. } => (Code::Aborted, "MOVED"),
        // Below cluster version 5, a code arrives as its sentence.
        CommandRejection::Forbidden(text) => {
            return coded_refusal("FORBIDDEN", &text.as_str().into());
        }
        CommandRejection::Refused(_) | CommandRejection::Settings(_) => {
            return coded_refusal("FORBIDDEN", &rejected.clone().into());
        }
        CommandRejection::Policy(_) => (Code::PermissionDenied, "POLICY"),
        CommandRejection::Exhausted(_) => (Code::ResourceExhausted, "EXHAUSTED"),
        CommandRejection::Reused(_) => (Code::FailedPrecondition, "REQUEST_ID_REUSED"),
        // With one choice, the name as written means nothing.
        CommandRejection::Ambiguous { kind, choices, .. } if choices.len() == 1 => {
            return missing_object(kind, rejected.to_string());
        }
        CommandRejection::Ambiguous { .. } => return ambiguous_name(rejected.to_string()),
    };
    with_reason(code, reason, rejected.to_string())
}

impl From<WriteError> for Status {
    fn from(err: WriteError) -> Status {
        let message = err.to_string();
        match err {
            WriteError::Rejected(refusal) => from_rejection(&refusal),
            WriteError::NoLeader { .. } => with_reason(Code::Unavailable, "NO_LEADER", message),
            WriteError::Late { .. } => with_reason(Code::DeadlineExceeded, "DEADLINE", message),
            WriteError::Unknown => with_reason(Code::Unknown, "OUTCOME_UNKNOWN", message),
            WriteError::Overloaded => with_reason(Code::ResourceExhausted, "OVERLOADED", message),
            WriteError::NoSpace => with_reason(Code::ResourceExhausted, "NO_SPACE", message),
            WriteError::TooLarge(_) => with_reason(Code::InvalidArgument, "TOO_LARGE", message),
            WriteError::TooNew(_) => {
                with_reason(Code::FailedPrecondition, "CLUSTER_VERSION", message)
            }
        }
    }
}

fn read_status(err: ReplicaReadError) -> Status {
    let (code, reason) = match err {
        ReplicaReadError::Unavailable => (Code::Unavailable, "NO_LEADER"),
        ReplicaReadError::Overloaded => (Code::ResourceExhausted, "OVERLOADED"),
        ReplicaReadError::Stopped => (Code::Unavailable, "STOPPING"),
    };
    with_reason(code, reason, err.to_string())
}

impl From<LedgerReadError> for Status {
    fn from(err: LedgerReadError) -> Status {
        match err {
            LedgerReadError::Read(err) => read_status(err),
            LedgerReadError::Stale { age, .. } => {
                let ms = age.map_or_else(String::new, |age| age.as_millis().to_string());
                let facts = [("staleness_ms", ms)];
                error_with_metadata(Code::Unavailable, "STALE", err.to_string(), facts)
            }
        }
    }
}

impl From<FolderFault> for Status {
    fn from(fault: FolderFault) -> Status {
        match fault.state {
            FolderState::Full => with_reason(Code::ResourceExhausted, "NO_SPACE", fault.message),
            // Another member may have the folder.
            _ => with_reason(Code::Unavailable, "STORE_UNAVAILABLE", fault.message),
        }
    }
}

impl From<SaveError> for Status {
    fn from(err: SaveError) -> Status {
        match err {
            SaveError::Empty => {
                with_reason(Code::FailedPrecondition, "WRONG_STATE", err.to_string())
            }
            SaveError::Incomplete { .. } => {
                with_reason(Code::Unavailable, "INCOMPLETE", err.to_string())
            }
            err => internal_error(&err),
        }
    }
}

impl From<ArchiveError> for Status {
    fn from(err: ArchiveError) -> Status {
        internal_error(&err)
    }
}

impl From<SecretError> for Status {
    fn from(err: SecretError) -> Status {
        match err {
            SecretError::Size(_) | SecretError::NotSetting => {
                invalid_field("value", err.to_string())
            }
            SecretError::Ledger(err) => err.into(),
            SecretError::Unavailable(fault) => fault.into(),
            SecretError::NoEncryptionKey(_)
            | SecretError::NoSigningKey
            | SecretError::Folder { .. } => {
                with_reason(Code::FailedPrecondition, "KEYS", err.to_string())
            }
            err => internal_error(&err),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_error_reasons_and_codes_match_the_implementation() {
        let page = include_str!("../../docs/reference/api.md");
        let rows = page.lines().filter_map(|line| {
            let mut cells = line.strip_prefix("| `")?.split('|').map(str::trim);
            let (reason, code) = (cells.next()?.trim_matches('`'), cells.next()?);
            Some((reason.to_owned(), code.to_owned()))
        });
        let mut known = Vec::new();
        for (reason, code) in REASONS {
            known.push((reason.to_owned(), format!("{code:?}")));
        }
        assert_eq!(rows.collect::<Vec<_>>(), known);
    }

    #[test]
    fn a_full_disk_in_the_error_chain_maps_to_resource_exhausted() {
        let caused_by = |kind: io::ErrorKind| {
            let (action, path, err) = ("write", "a".into(), kind.into());
            internal_error(&StoreError::Io { action, path, err }).code()
        };
        assert_eq!(
            caused_by(io::ErrorKind::StorageFull),
            Code::ResourceExhausted
        );
        assert_eq!(
            caused_by(io::ErrorKind::QuotaExceeded),
            Code::ResourceExhausted
        );
        assert_eq!(caused_by(io::ErrorKind::BrokenPipe), Code::Internal);
    }

    #[test]
    fn only_retryable_errors_carry_retry_info() {
        for (reason, code) in REASONS {
            let status = with_reason(code, reason, "x");
            let codes = [
                Code::Unavailable,
                Code::ResourceExhausted,
                Code::DeadlineExceeded,
            ];
            let again = codes.contains(&code) && reason != "NO_SPACE";
            let told = status.get_error_details();
            let delay = told.retry_info().map(|info| info.retry_delay.is_some());
            assert_eq!(delay, again.then_some(true), "{reason}");
            let about = with_request_info(status, "req-1", 1).get_error_details();
            assert_eq!(about.retry_info().is_some(), again, "{reason}");
        }
    }

    #[test]
    fn adding_request_info_keeps_the_other_error_details() {
        let status = with_request_info(no_leader(), "req-1", 2);
        let details = status.get_error_details();
        assert_eq!(
            details.error_info().map(|info| info.reason.as_str()),
            Some("NO_LEADER")
        );
        assert_eq!(
            details.retry_info().and_then(|info| info.retry_delay),
            Some(RETRY)
        );
        let request = details.request_info().expect("it names the request");
        assert_eq!(
            (request.request_id.as_str(), request.serving_data.as_str()),
            ("req-1", "member 2")
        );
    }

    #[test]
    fn a_failure_of_the_account_is_unavailable_also_inside_another_error() {
        use oast_artifacts::{BackendErrorKind, TreeError};
        let code = |kind| {
            let err = BackendError::new(kind, "read", "manifests/a", "a test");
            internal_error(&TreeError::Store(err.into())).code()
        };
        assert_eq!(code(BackendErrorKind::Unreachable), Code::Unavailable);
        assert_eq!(code(BackendErrorKind::Denied), Code::Unavailable);
    }
}
