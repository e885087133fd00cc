//! Logs in to an Azure Container Registry with the client's identity.
//!
//! The registry exchanges an Entra ID token for a refresh token, which then serves as the password
//! of the ordinary token login. The Entra ID token is valid only for container registries.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use oast_daemon::secret::Secret;
use serde::Deserialize;
use url::{Url, form_urlencoded};

use crate::blob::BlobAccess;
use crate::client::{AzureClient, token_error};
use crate::cloud::parse_endpoint_url;
use crate::problem::{AzureError, ErrorClass, ours};
use crate::transport::HttpRequest;

/// The user name that goes with a refresh token.
pub const TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";
/// What tokens for registries are for, in every cloud.
const AUDIENCE: &str = "https://containerregistry.azure.net";
/// Timeout for the exchange, including retries.
const WITHIN: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct ExchangeResponse {
    refresh_token: String,
}

/// The password of [`TOKEN_USER`] at the registry `origin`. Repeating the call is harmless.
///
/// # Errors
/// The address is not safe to send a token to, or the request was rejected or timed out.
pub async fn refresh_token(
    azure: &AzureClient,
    storage: &BlobAccess,
    origin: &Url,
) -> Result<Secret<String>, AzureError> {
    let mut url = parse_endpoint_url("registry", origin.as_str()).map_err(|error| {
        AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, error.to_string())
    })?;
    url.set_path("/oauth2/exchange");
    let mut request = HttpRequest::new(Method::POST, url);
    let form = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers.insert(CONTENT_TYPE, form);
    let (tokens, mut is_renewed) = (azure.tokens(), false);
    let reply = loop {
        let bearer = tokens.token(AUDIENCE).await.map_err(token_error)?;
        request.body = exchange_form(origin.authority(), bearer.expose()).into();
        match storage.send(&request, WITHIN).await {
            Err(problem) if problem.status == Some(401) && !is_renewed => {
                is_renewed = true;
                tokens.invalidate(AUDIENCE, &bearer);
            }
            outcome => break outcome?,
        }
    };
    // A parser's error could quote the token.
    match serde_json::from_slice::<ExchangeResponse>(&reply.body) {
        Ok(response) => Ok(Secret::new(response.refresh_token)),
        Err(_) => Err(AzureError::ours(
            ErrorClass::Permanent,
            ours::UNREADABLE,
            "the response has no refresh token; is this an Azure Container Registry?",
        )),
    }
}

fn exchange_form(service: &str, token: &str) -> String {
    form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", "access_token")
        .append_pair("service", service)
        .append_pair("access_token", token)
        .finish()
}
