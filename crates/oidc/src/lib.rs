//! The parts of an OpenID Connect sign-in that the client needs: a CI job's token, and the way back
//! from a browser. Members verify tokens with `oast_identity`, which also reads the ledger.

pub mod claims;
pub mod job;
pub mod loopback;

/// A failed authentication.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The provider does not respond correctly. Existing tokens keep working.
    #[error("the sign-in provider {issuer} is not responding: {why}")]
    Unreachable {
        /// The provider's issuer URL.
        issuer: String,
        /// The cause.
        why: String,
    },
    /// The token or its subject is rejected.
    #[error("{0}")]
    Refused(String),
    /// The user has not completed the sign-in yet.
    #[error("the sign-in has not been confirmed yet")]
    Pending {
        /// The provider asks for a longer polling interval.
        slow_down: bool,
    },
    /// No such provider is configured.
    #[error("{0}")]
    NotConfigured(&'static str),
}
