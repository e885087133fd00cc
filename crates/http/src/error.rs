//! Why a request has no complete response.

use std::error::Error;
use std::io;
use std::time::Duration;

use oast_daemon::telemetry::error_chain;

/// A failed request. The message is complete and contains no credentials.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The URL or a header is invalid. Nothing was sent.
    #[error("invalid request: {reason}")]
    InvalidRequest { reason: String },
    /// The connection, the proxy's tunnel or TLS failed. Nothing was sent.
    #[error("cannot connect to {host}: {reason}")]
    Connect { host: String, reason: String },
    /// The connection broke. The server may have executed the request.
    #[error("the connection to {host} was interrupted: {reason}")]
    Broken {
        host: String,
        reason: String,
        /// `None` if the socket worked, but the response is incomplete or not HTTP.
        io_error: Option<io::ErrorKind>,
    },
    /// A timeout expired. The server may have executed the request.
    #[error("no response from {host} within {limit:?}")]
    Timeout { host: String, limit: Duration },
    /// The body exceeds the caller's limit.
    #[error("the response from {host} is larger than {limit} bytes")]
    TooLarge { host: String, limit: usize },
    /// A redirect cannot be followed.
    #[error("cannot follow the redirect from {host}: {reason}")]
    Redirect { host: String, reason: &'static str },
    /// The caller's cancellation token fired.
    #[error("the request was cancelled")]
    Cancelled,
}

impl HttpError {
    pub(crate) fn broken(host: &str, error: &(dyn Error + 'static)) -> Self {
        let mut causes = std::iter::successors(Some(error), |&error| error.source());
        Self::Broken {
            host: host.to_owned(),
            reason: error_chain(error).to_string(),
            io_error: causes.find_map(|cause| cause.downcast_ref().map(io::Error::kind)),
        }
    }
}
