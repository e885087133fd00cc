//! Error responses in the form that git displays.

use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oast_daemon::telemetry::error_chain;
use tracing::warn;

use crate::git::hosted::HostedError;
use crate::shared_folder::{FolderFault, FolderState};

pub(super) fn refusal_response(status: StatusCode, text: impl Into<String>) -> Response {
    let mut response = (status, text.into() + "\n").into_response();
    if status == StatusCode::UNAUTHORIZED {
        let realm = HeaderValue::from_static("Basic realm=\"oast\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, realm);
    }
    response
}

pub(super) fn refuse_for_folder(fault: FolderFault) -> Response {
    let status = match fault.state {
        FolderState::Full => StatusCode::INSUFFICIENT_STORAGE,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    refusal_response(status, fault.message)
}

pub(in crate::git) fn status_of(error: &HostedError) -> StatusCode {
    match error {
        HostedError::NoRoom(_) => StatusCode::INSUFFICIENT_STORAGE,
        HostedError::Refused(_) => StatusCode::UNPROCESSABLE_ENTITY,
        HostedError::LostLfsObject(_) => StatusCode::GONE,
        HostedError::LostPack { .. } | HostedError::Git(_) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

pub(super) fn refuse_for(error: HostedError) -> Response {
    let text = error_chain(&error).to_string();
    warn!(error = %text, "Failed to serve a hosted repository.");
    refusal_response(status_of(&error), text)
}
