//! The HTTP transport trait and its pooled implementation.
//!
//! [`HttpTransport`] is implemented by [`ConnectionPool`] in production, and by a simulated cloud
//! without sockets in tests. A transport neither retries nor interprets responses. It only reports
//! whether a request without a response may have been executed ([`TransportError`]).
//!
//! The generated clients never see a socket or a secret (`sdk.rs`), because `azure_core` 0.21
//! writes the bearer token to its debug log, opens a connection for each call and retries POSTs.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::HeaderMap;
use oast_http::{HttpClient, HttpError, HttpOptions, ProxySettings, TrustStore};
pub use oast_http::{HttpRequest, TrustStoreError};

/// Maximum response size: a page of a long list, or a part of a blob.
const LARGEST_ANSWER: usize = 64 << 20;

/// An HTTP response.
#[derive(Clone)]
pub struct HttpReply {
    /// The status code.
    pub status: u16,
    /// All response headers.
    pub headers: HeaderMap,
    /// The complete body.
    pub body: Bytes,
}

/// Shows only the body's length, because it may contain a signed URL.
impl fmt::Debug for HttpReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpReply")
            .field("status", &self.status)
            .field("body", &self.body.len())
            .finish_non_exhaustive()
    }
}

impl HttpReply {
    /// A header's value, when it is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Whether the status is 2xx: the request was completed or accepted.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// A request got no response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The connection failed, so the request was not executed.
    #[error("cannot connect to {host}")]
    Unsent {
        /// The target host.
        host: String,
        /// The cause.
        #[source]
        error: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The connection closed before the response arrived. The request may have been executed.
    #[error("no response from {host}")]
    Unanswered {
        /// The target host.
        host: String,
        /// The cause.
        #[source]
        error: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The request timed out and may have been executed.
    #[error("no response from {host} within {limit:?}")]
    Late {
        /// The target host.
        host: String,
        /// The timeout that expired.
        limit: Duration,
    },
}

impl TransportError {
    /// Whether the request may have been executed.
    #[must_use]
    pub fn may_be_done(&self) -> bool {
        !matches!(self, TransportError::Unsent { .. })
    }
}

/// Sends HTTP requests.
#[async_trait]
pub trait HttpTransport: fmt::Debug + Send + Sync {
    /// Sends a request once. The caller enforces a timeout by dropping the future.
    ///
    /// # Errors
    /// There was no response.
    async fn ask(&self, request: &HttpRequest) -> Result<HttpReply, TransportError>;
}

/// A shared handle to a transport.
pub type SharedWire = Arc<dyn HttpTransport>;

/// The transport over real connections.
#[derive(Clone, Debug)]
pub struct ConnectionPool {
    client: HttpClient,
}

impl ConnectionPool {
    /// Uses the proxy variables. Trusts the host's CAs, the public ones and those in `authorities`
    /// (PEM, may be empty), such as the CA of a TLS-inspecting proxy or a simulator.
    ///
    /// # Errors
    /// The CA certificates cannot be parsed.
    pub fn new(authorities: &[u8]) -> Result<ConnectionPool, TrustStoreError> {
        ConnectionPool::with_proxies(authorities, ProxySettings::from_env())
    }

    /// Like [`ConnectionPool::new`], with other proxies.
    ///
    /// # Errors
    /// The CA certificates cannot be parsed.
    pub fn with_proxies(
        authorities: &[u8],
        proxies: ProxySettings,
    ) -> Result<ConnectionPool, TrustStoreError> {
        let trust = TrustStore::default().with_public_authorities();
        // cloud.rs has already checked which addresses may be used without TLS.
        let client = HttpClient::new(HttpOptions {
            proxies,
            trust: trust.with_authorities(authorities)?,
            // Each call has its own deadline.
            idle_timeout: None,
            ..HttpOptions::default()
        });
        Ok(ConnectionPool { client })
    }
}

#[async_trait]
impl HttpTransport for ConnectionPool {
    async fn ask(&self, request: &HttpRequest) -> Result<HttpReply, TransportError> {
        let failed = |error: HttpError| {
            let host = request.url.host_str().unwrap_or_default().to_owned();
            transport_error(host, error)
        };
        let mut response = self.client.send(request).await.map_err(failed)?;
        let body = response.bytes(LARGEST_ANSWER).await.map_err(failed)?;
        Ok(HttpReply {
            status: response.status.as_u16(),
            headers: response.headers,
            body,
        })
    }
}

fn transport_error(host: String, error: HttpError) -> TransportError {
    match error {
        HttpError::InvalidRequest { reason } | HttpError::Connect { reason, .. } => {
            TransportError::Unsent {
                host,
                error: reason.into(),
            }
        }
        HttpError::Broken { reason, .. } => TransportError::Unanswered {
            host,
            error: reason.into(),
        },
        HttpError::Timeout { limit, .. } => TransportError::Late { host, limit },
        HttpError::TooLarge { .. } | HttpError::Redirect { .. } | HttpError::Cancelled => {
            TransportError::Unanswered {
                host,
                error: error.into(),
            }
        }
    }
}
