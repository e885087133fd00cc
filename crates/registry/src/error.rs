//! Why an image cannot be pulled.

use std::io;

use camino::Utf8PathBuf;
use oast_http::{BlockingHttpResponse, HttpError, StatusCode, printable_line};

/// A failed pull. Messages contain no credentials, and text from a registry is safe to print.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The repository, tag or digest does not exist.
    #[error("it was not found in the registry ({response})")]
    NotFound {
        /// The registry's status and explanation.
        response: String,
    },
    /// The registry refused the login, or wants one. Some also hide missing repositories this way.
    #[error("the registry denied access ({response})")]
    Denied {
        /// The registry's status and explanation.
        response: String,
    },
    /// The rate limit lasted longer than the client waits.
    #[error("the registry's rate limit was reached ({response})")]
    RateLimited {
        /// The registry's status and explanation.
        response: String,
    },
    /// Any other error status.
    #[error("the registry responded with {response}")]
    Status {
        /// The status code.
        status: u16,
        /// The registry's status and explanation.
        response: String,
    },
    /// Content does not match its digest.
    #[error("the registry sent content with the digest {found} instead of {expected}")]
    WrongDigest {
        /// The digest that was requested.
        expected: String,
        /// The digest of what arrived.
        found: String,
    },
    /// The image is not built for the requested platform.
    #[error("it is available for {found}, but not for linux/{wanted}")]
    Platform {
        /// The image's platforms.
        found: String,
        /// The requested architecture.
        wanted: String,
    },
    /// A document is malformed, or describes something that is not a container image.
    #[error("{reason}")]
    Invalid {
        /// What is wrong.
        reason: String,
    },
    /// A request has no complete response.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// A blob's transfer ended early.
    #[error("the download of {digest} was interrupted: {reason}")]
    Interrupted {
        /// The blob.
        digest: String,
        /// What happened.
        reason: String,
    },
    /// An I/O error in the blob cache.
    #[error("cannot use {path}")]
    Cache {
        /// The affected path.
        path: Utf8PathBuf,
        #[source]
        err: io::Error,
    },
}

impl RegistryError {
    /// Whether the same request may succeed a moment later.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Status { status, .. } => *status >= 500 || *status == 408,
            Self::Http(err) => matches!(
                err,
                HttpError::Connect { .. } | HttpError::Broken { .. } | HttpError::Timeout { .. }
            ),
            Self::Interrupted { .. } => true,
            _ => false,
        }
    }

    /// `reason` may quote the registry.
    pub(crate) fn invalid(reason: impl AsRef<str>) -> Self {
        let reason = printable_line(reason.as_ref());
        Self::Invalid { reason }
    }

    /// The error for a response with an unexpected status.
    pub(crate) fn of_response(response: BlockingHttpResponse) -> Self {
        let status = response.status();
        let response = response.describe();
        match status {
            StatusCode::NOT_FOUND => Self::NotFound { response },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Self::Denied { response },
            StatusCode::TOO_MANY_REQUESTS => Self::RateLimited { response },
            _ => Self::Status {
                status: status.as_u16(),
                response,
            },
        }
    }
}
