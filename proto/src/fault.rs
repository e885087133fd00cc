//! Classifies a gRPC status: its stable reason, and whether a retry may help.
//!
//! Members add `google.rpc.ErrorInfo` to every status that they create, so a status without it
//! comes from the transport. All clients and members use this module, so they classify errors in
//! the same way.

use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// How to retry a failed call that is safe to repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAdvice {
    /// Try another member. Holds the delay after which this member may be retried.
    Elsewhere(Option<Duration>),
    /// The whole farm is overloaded, so another member would not respond sooner.
    Later(Duration),
    /// The error is final.
    Never,
}

/// The stable reason, if a member gave one.
pub fn stable_reason(status: &Status) -> Option<String> {
    status.get_details_error_info().map(|info| info.reason)
}

/// A fact that a member added to the reason.
pub fn error_fact(status: &Status, name: &str) -> Option<String> {
    status.get_details_error_info()?.metadata.remove(name)
}

/// The retry delay that the member requested.
pub fn retry_after(status: &Status) -> Option<Duration> {
    status.get_details_retry_info()?.retry_delay
}

/// Classifies a failed call for retry.
pub fn retry_advice(status: &Status) -> RetryAdvice {
    let after = retry_after(status);
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {
            RetryAdvice::Elsewhere(after)
        }
        Code::ResourceExhausted => after.map_or(RetryAdvice::Never, RetryAdvice::Later),
        // The connection broke during the call.
        Code::Unknown | Code::Internal if stable_reason(status).is_none() => {
            RetryAdvice::Elsewhere(after)
        }
        _ => RetryAdvice::Never,
    }
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn retry_advice_distinguishes_member_errors_from_transport_errors() {
        let details = |after: Option<u64>| {
            let mut details = ErrorDetails::with_error_info("WHY", "oast.dev", []);
            details.set_retry_info(after.map(Duration::from_secs));
            details
        };
        let said = |code, after| Status::with_error_details(code, "no", details(after));
        let second = Duration::from_secs(1);
        let rows = [
            (
                said(Code::Unavailable, Some(1)),
                RetryAdvice::Elsewhere(Some(second)),
            ),
            (Status::unavailable("refused"), RetryAdvice::Elsewhere(None)),
            (
                Status::deadline_exceeded("late"),
                RetryAdvice::Elsewhere(None),
            ),
            (
                said(Code::ResourceExhausted, Some(1)),
                RetryAdvice::Later(second),
            ),
            (said(Code::ResourceExhausted, None), RetryAdvice::Never),
            (
                Status::unknown("transport error"),
                RetryAdvice::Elsewhere(None),
            ),
            (said(Code::Unknown, None), RetryAdvice::Never),
            (Status::internal("h2"), RetryAdvice::Elsewhere(None)),
            (said(Code::Internal, None), RetryAdvice::Never),
            (said(Code::InvalidArgument, None), RetryAdvice::Never),
            (Status::unauthenticated("who"), RetryAdvice::Never),
        ];
        for (status, wanted) in rows {
            assert_eq!(retry_advice(&status), wanted, "{status:?}");
        }
    }
}
