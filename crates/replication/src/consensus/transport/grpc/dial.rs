//! Opens connections to other members.

use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::links::LinkOptions;

/// An address is not a valid endpoint.
#[derive(Debug, thiserror::Error)]
#[error("cannot reach a member at {address}: expected host:port")]
pub struct AddressError {
    /// As configured.
    address: String,
    /// Cause.
    #[source]
    source: tonic::transport::Error,
}

/// Adds this member's credentials to every call.
#[derive(Clone)]
pub(super) struct PeerCredentials(Option<AsciiMetadataValue>);

impl Interceptor for PeerCredentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// A channel that connects on first use and reconnects automatically.
pub(super) type PeerChannel = InterceptedService<Channel, PeerCredentials>;

/// A connection to the member at `address`, `host:port`. Must be called inside the runtime.
///
/// # Errors
/// [`AddressError`].
pub(super) fn dial_member(
    address: &str,
    options: &LinkOptions,
) -> Result<PeerChannel, AddressError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|source| AddressError {
            address: address.to_owned(),
            source,
        })?;
    let channel = endpoint
        .connect_timeout(options.connect_timeout)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(options.keep_alive)
        .keep_alive_timeout(options.keep_alive)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(options.dialer.connector());
    Ok(InterceptedService::new(
        channel,
        PeerCredentials(options.authorization.clone()),
    ))
}
