//! Sends blob requests like Resource Manager requests, but authorized by the SAS URL.

use std::time::Duration;

use http::HeaderValue;
use http::header::USER_AGENT;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::retry::SharedJitter;

use crate::call::RetrySafety;
use crate::client::{AGENT, REQUEST_ID, random_guid};
use crate::problem::AzureError;
use crate::retry::RetryState;
use crate::transport::{HttpReply, HttpRequest, SharedWire, TransportError};

/// The dependencies of blob requests.
#[derive(Clone, Debug)]
pub struct BlobAccess {
    /// The HTTP transport.
    pub wire: SharedWire,
    /// The clock.
    pub clock: SharedClock,
    /// The source of random jitter.
    pub jitter: SharedJitter,
}

impl BlobAccess {
    /// Sends a request, retrying until it gets a response. All blob requests here are idempotent:
    /// they either read, or write the same bytes to the same offset.
    ///
    /// # Errors
    /// The request was rejected or timed out.
    pub async fn send(
        &self,
        request: &HttpRequest,
        within: Duration,
    ) -> Result<HttpReply, AzureError> {
        let mut patience = RetryState::begin(&self.clock, &self.jitter, within);
        loop {
            let mut request = request.clone();
            if let Ok(id) = HeaderValue::from_str(&random_guid()) {
                request.headers.insert(REQUEST_ID, id);
            }
            let agent = HeaderValue::from_static(AGENT);
            request.headers.insert(USER_AGENT, agent);
            let response = self.wire.ask(&request);
            let problem = match with_timeout(&*self.clock, patience.attempt(), response).await {
                Ok(Ok(reply)) if reply.succeeded() => return Ok(reply),
                Ok(Ok(reply)) => AzureError::from_response(&reply),
                Ok(Err(broken)) => AzureError::from_transport_error(&broken),
                Err(late) => AzureError::from_transport_error(&TransportError::Late {
                    host: request.url.host_str().unwrap_or_default().to_owned(),
                    limit: late.limit,
                }),
            };
            let what = request.url.path();
            patience
                .wait_for_retry(RetrySafety::Harmless, problem, what)
                .await?;
        }
    }
}
