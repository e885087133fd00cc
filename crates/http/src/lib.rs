//! The HTTP client for every outbound request that is not gRPC.
//!
//! ```text
//! BlockingHttpClient -> HttpClient -> ProxySettings: direct, or through which proxy?
//!                       (redirects,   HttpDialer:    TCP, CONNECT, TLS with a TrustStore
//!                        Retry-After, timeouts)
//! InstanceProbe      -> HttpConnection: requests over one stream that the caller opened
//! ```
//!
//! Errors never contain credentials, and text from a server is bounded and safe for terminals. The
//! client does not retry failures, because only the caller knows whether that is safe. See
//! `docs/design/integrations.md#one-http-client`.

mod blocking;
mod cidr;
mod client;
mod connection;
mod dial;
mod egress;
mod error;
mod explanation;
mod no_proxy;
pub mod permit;
mod probe;
mod proxy;
mod request;
mod response;
mod retry_after;
pub mod testing;
mod trust;

pub use blocking::{BlockingHttpClient, BlockingHttpResponse};
pub use cidr::{BadBlock, CidrBlock};
pub use client::{HttpClient, HttpOptions};
pub use connection::{ByteStream, HttpConnection};
pub use dial::{HttpDialError, HttpDialer, HttpStream};
pub use egress::{BadDestination, EgressPolicy, EgressRefusal, ProxyDestination};
pub use error::HttpError;
pub use explanation::{explain_response, printable_line};
pub use http::{HeaderMap, Method, StatusCode, header};
pub use probe::{InstanceProbe, ProbeFailure, ProbeOptions, ProbeResponse, STATUS_BELOW_500};
pub use proxy::{InvalidProxy, PROXY_VARIABLES, ProxyServer, ProxySettings};
pub use request::HttpRequest;
pub use response::HttpResponse;
pub use retry_after::{DeferredDelays, retry_after};
pub use trust::{TrustStore, TrustStoreError};
