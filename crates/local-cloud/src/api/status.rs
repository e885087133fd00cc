//! The one place where the cloud's errors become gRPC codes.

use oast_daemon::telemetry::error_chain;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::cloud::CloudError;
use crate::runtime::BootError;

/// The FAILED_PRECONDITION trailer that carries the current etag. If it is absent, a precondition
/// other than `if_match` failed.
pub const ETAG_TRAILER: &str = "oast-current-etag";

/// Converts an error to a status whose message contains the whole error chain.
pub(super) fn error_to_status(err: CloudError) -> Status {
    let text = error_chain(&err).to_string();
    match err {
        CloudError::NotFound(_) | CloudError::Gone(_) => Status::not_found(text),
        CloudError::Exists(_) => Status::already_exists(text),
        CloudError::Etag { current, .. } => {
            let mut trailers = MetadataMap::new();
            if let Ok(value) = current.to_string().parse() {
                trailers.insert(ETAG_TRAILER, value);
            }
            Status::with_metadata(Code::FailedPrecondition, text, trailers)
        }
        CloudError::Invalid(_) => Status::invalid_argument(text),
        CloudError::Quota(_) => Status::resource_exhausted(text),
        CloudError::Deleting(_) | CloudError::Listen(_) | CloudError::Conflict(_) => {
            Status::failed_precondition(text)
        }
        CloudError::Boot(BootError::Refused(_)) => Status::failed_precondition(text),
        CloudError::Boot(BootError::Layers { .. } | BootError::System { .. })
        | CloudError::Store(_) => Status::internal(text),
        CloudError::Stopping => Status::unavailable(text),
    }
}
