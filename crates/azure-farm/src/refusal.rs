//! Maps Azure errors to provider errors.

use std::time::Duration;

use oast_azure::{AzureError, ErrorClass, OperationError};
use oast_worker::fleets::provider::{ErrorKind, ProviderError};
use oast_worker::runner::AttemptError;

/// The retry delay when Azure throttles without specifying one.
const THROTTLED: Duration = Duration::from_secs(15);

/// The retry delay while Azure has another operation in progress.
pub(crate) const BUSY: Duration = Duration::from_secs(3);

/// Only a failed precondition becomes [`ErrorKind::Conflict`], and only an exhausted quota
/// [`ErrorKind::Quota`]: callers act on both.
pub(crate) fn provider_error(doing: impl Into<String>, problem: &AzureError) -> ProviderError {
    let kind = match problem.class {
        ErrorClass::Throttled { retry_after } => ErrorKind::Throttled {
            retry_after: retry_after.unwrap_or(THROTTLED),
        },
        ErrorClass::Transient => ErrorKind::Transient,
        ErrorClass::NotFound => ErrorKind::NotFound,
        ErrorClass::Conflict if problem.is_precondition_failure() => {
            ErrorKind::Conflict { current: None }
        }
        // Network operations end within a second or two.
        ErrorClass::Conflict if problem.has_code("AnotherOperationInProgress") => {
            ErrorKind::Transient
        }
        ErrorClass::Conflict => ErrorKind::Throttled { retry_after: BUSY },
        ErrorClass::Quota => ErrorKind::Quota,
        ErrorClass::Denied => ErrorKind::Denied,
        ErrorClass::Capacity | ErrorClass::Permanent => ErrorKind::Permanent,
    };
    ProviderError {
        kind,
        doing: doing.into(),
        reason: message_with_fix(problem),
    }
}

/// Maps an Azure error in a long task to an infrastructure error. The whole task is retried and
/// resumes where it stopped, so every error except an invalid request counts as the farm's fault.
pub(crate) fn attempt_error(doing: &str, problem: &AzureError) -> AttemptError {
    match problem.class {
        ErrorClass::Transient | ErrorClass::Throttled { .. } => {
            AttemptError::unavailable(failure_text(doing, problem))
        }
        _ => AttemptError::errored(failure_text(doing, problem)),
    }
}

/// An operation that Azure has accepted is no sign of an outage, and may be costly to repeat.
pub(crate) fn operation_attempt_error(doing: &str, error: &OperationError) -> AttemptError {
    match error {
        OperationError::NotBegun { problem } => attempt_error(doing, problem),
        _ => AttemptError::errored(failure_text(doing, error.problem())),
    }
}

fn failure_text(doing: &str, problem: &AzureError) -> String {
    format!("cannot {doing}: {}", message_with_fix(problem))
}

/// Azure's message, followed by the fix if one is known.
fn message_with_fix(problem: &AzureError) -> String {
    let message = problem.to_string();
    match settings_hint(problem) {
        "" => message,
        hint => format!("{}{hint}", message.trim_end_matches('.')),
    }
}

/// The key to change, for rejections that a skipped preflight check would have found.
fn settings_hint(problem: &AzureError) -> &'static str {
    match problem.code.as_str() {
        "RequestDisallowedByPolicy" if problem.message.to_lowercase().contains(" tag") => {
            "; set required tags in `bake.azure.tags` or the fleet's `azure.tags`"
        }
        "RequestDisallowedByPolicy" => {
            "; change the setting that the policy forbids, such as a size, a region or the tags, or ask for an exemption"
        }
        "AuthorizationFailed" | "LinkedAuthorizationFailed" => {
            "; assign the worker role from the current template at that scope"
        }
        "VMMarketplaceInvalidInput" => "; set `bake.azure.plan` to the plan of the base image",
        "ResourcePurchaseValidationFailed" => "; run `az vm image terms accept`",
        _ if problem.message.contains("cannot boot")
            || problem.message.contains("CPU Architecture") =>
        {
            "; change `bake.machine.sizes`, the fleet's `azure.size` or the worker's `azure.sizes`"
        }
        _ if problem.message.contains("TrustedLaunch") => "; check `bake.azure.securityType`",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_waits_for_azure_only_while_it_accepts_no_calls() {
        let waits = |error: OperationError| {
            matches!(
                operation_attempt_error("publish", &error),
                AttemptError::Unavailable { .. }
            )
        };
        for (class, is_outage) in [
            (ErrorClass::Transient, true),
            (ErrorClass::Throttled { retry_after: None }, true),
            (ErrorClass::Denied, false),
            (ErrorClass::Quota, false),
        ] {
            let problem = AzureError::ours(class, "Code", "text");
            assert!(!waits(OperationError::Failed {
                problem: problem.clone()
            }));
            assert_eq!(waits(OperationError::NotBegun { problem }), is_outage);
        }
    }
}
