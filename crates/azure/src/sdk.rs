//! Captures the generated client's requests instead of sending them.
//!
//! `azure_mgmt_compute` 0.21 provides paths, versions and bodies, but its sending, retries, polling
//! and logging are unsuitable. It is therefore given a transport that only captures the request,
//! and a credential without a token. The result is an [`ArmCall`], and `client.rs` does the rest.
//! Nothing in this path waits, so building a call needs no runtime.

use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use azure_core::auth::{AccessToken, TokenCredential};
use azure_core::headers::Headers;
use azure_core::{Body, HttpClient, Request, Response, RetryOptions, StatusCode, TransportOptions};
use azure_mgmt_compute::package_2024_07_01::Client;
use azure_storage::{CloudLocation, StorageCredentials};
use azure_storage_blobs::prelude::{BlobClient, ClientBuilder};
use bytes::Bytes;
use futures_util::FutureExt as _;
use http::Method;
use http::header::{CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;
use url::Url;

use crate::call::ArmCall;
use crate::problem::{AzureError, ErrorClass, ours};
use crate::transport::HttpRequest;

/// The protocol version that the generated blob client uses.
pub(crate) const BLOB_VERSION: &str = "2022-11-02";
/// Any address will do: only path and query are kept.
const NOWHERE: &str = "http://localhost";

/// Captures the first request.
#[derive(Debug, Default)]
struct RequestCapture(Mutex<Option<Request>>);

#[async_trait]
impl HttpClient for RequestCapture {
    async fn execute_request(&self, request: &Request) -> azure_core::Result<Response> {
        let mut captured_request = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        captured_request.get_or_insert_with(|| request.clone());
        let nothing = Box::pin(futures_util::stream::empty());
        Ok(Response::new(StatusCode::Ok, Headers::new(), nothing))
    }
}

/// A placeholder without a token. The real token is added when the request is sent.
#[derive(Debug)]
struct NoCredential;

#[async_trait]
impl TokenCredential for NoCredential {
    async fn get_token(&self, _scopes: &[&str]) -> azure_core::Result<AccessToken> {
        // A dummy expiry time, which is never read.
        let ever = azure_core::date::parse_rfc3339("2000-01-01T00:00:00Z")?;
        Ok(AccessToken::new("none", ever))
    }

    async fn clear_cache(&self) -> azure_core::Result<()> {
        Ok(())
    }
}

/// The models write `"timeCreated": null` and other read-only properties into every body. They
/// cannot express an intentional null anyway.
fn without_nulls(body: &Bytes) -> Bytes {
    fn strip(value: &mut Value) {
        match value {
            Value::Object(members) => {
                members.retain(|_, value| !value.is_null());
                members.values_mut().for_each(strip);
            }
            Value::Array(elements) => elements.iter_mut().for_each(strip),
            _ => {}
        }
    }
    match serde_json::from_slice::<Value>(body) {
        Ok(mut value) => {
            strip(&mut value);
            value.to_string().into()
        }
        // No body.
        Err(_) => body.clone(),
    }
}

/// Captures the request that the generated blob client makes in `ask`. That client knows neither
/// the blob's URL nor its signature. Both are added when the request is sent, so they stay out of
/// its debug log.
pub(crate) fn capture_blob_request<Asked: Future>(
    ask: impl FnOnce(BlobClient) -> Asked,
) -> Result<Request, AzureError> {
    let capture = Arc::new(RequestCapture::default());
    let location = CloudLocation::Custom {
        account: "none".to_owned(),
        uri: NOWHERE.to_owned(),
    };
    let client = ClientBuilder::with_location(location, StorageCredentials::anonymous())
        .retry(RetryOptions::none())
        .transport(TransportOptions::new(capture.clone()))
        .blob_client("c", "b");
    let _ = ask(client).now_or_never();
    let captured_request = capture
        .0
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take();
    captured_request.ok_or_else(|| {
        let why = "the generated blob client made no request";
        AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, why)
    })
}

/// Redirects a request from the generated blob client to its real URL.
pub(crate) fn to_http_request(url: Url, sdk_request: &Request) -> Result<HttpRequest, AzureError> {
    let bad = |why: &str| AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, why);
    let method = Method::from_bytes(sdk_request.method().as_ref().as_bytes());
    let method = method.map_err(|_| bad("the generated client's method is invalid"))?;
    let mut headers = HeaderMap::new();
    for (name, value) in sdk_request.headers().iter() {
        let name = HeaderName::from_bytes(name.as_str().as_bytes());
        let value = HeaderValue::from_str(value.as_str());
        let (Ok(name), Ok(value)) = (name, value) else {
            return Err(bad("the generated client set an invalid header"));
        };
        headers.insert(name, value);
    }
    // The transport sets this from the body.
    headers.remove(CONTENT_LENGTH);
    let mut request = HttpRequest::new(method, url);
    request.headers = headers;
    match sdk_request.body() {
        Body::Bytes(bytes) => request.body = bytes.clone(),
        Body::SeekableStream(_) => return Err(bad("streamed bodies are not supported")),
    }
    Ok(request)
}

/// Captures the call that the generated client makes in `ask`, ignoring the result of `ask`.
pub(crate) fn capture_call<Asked: Future>(
    ask: impl FnOnce(Client) -> Asked,
) -> Result<ArmCall, AzureError> {
    let refused = |why: String| AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, why);
    let capture = Arc::new(RequestCapture::default());
    let client = Client::builder(Arc::new(NoCredential))
        .endpoint(Url::parse(NOWHERE).expect("a constant"))
        .scopes(&["none"])
        .retry(RetryOptions::none())
        .transport(TransportOptions::new(capture.clone()))
        .build()
        .map_err(|error| refused(error.to_string()))?;
    // Neither the credential nor the transport waits for anything.
    let _ = ask(client).now_or_never();
    let captured_request = capture
        .0
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take();
    let request = captured_request
        .ok_or_else(|| refused("the generated client made no request".to_owned()))?;
    let method = Method::from_bytes(request.method().as_ref().as_bytes())
        .map_err(|error| refused(error.to_string()))?;
    let mut call = ArmCall::new(method, request.path_and_query());
    for name in ["if-match", "if-none-match"] {
        let header = azure_core::headers::HeaderName::from_static(name);
        if let Some(value) = request.headers().get_optional_string(&header) {
            call.conditions.push((name, value));
        }
    }
    match request.body() {
        Body::Bytes(bytes) => call.body = without_nulls(bytes),
        Body::SeekableStream(_) => return Err(refused("a body that is a stream".to_owned())),
    }
    Ok(call)
}
