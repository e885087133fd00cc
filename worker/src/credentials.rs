//! Adds the worker's access token to requests for members.

use oast_daemon::secret::Secret;
use tonic::metadata::MetadataValue;
use tracing::error;

/// Adds the bearer token to a request, if there is one.
pub(crate) fn authorized_request<T>(token: Option<&Secret<String>>, body: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(body);
    let Some(token) = token else {
        return request;
    };
    let text = format!("Bearer {}", token.expose());
    match MetadataValue::try_from(text) {
        Ok(mut value) => {
            value.set_sensitive(true);
            request.metadata_mut().insert("authorization", value);
        }
        // The member will refuse the call and name the missing token.
        Err(_) => error!("The access token contains characters that are invalid in a header."),
    }
    request
}
