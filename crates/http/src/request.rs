//! A request, and what becomes of it at a redirect.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, COOKIE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use oast_daemon::secret::redact_urls;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::error::HttpError;

/// Headers that never follow a redirect.
const CREDENTIALS: [HeaderName; 2] = [AUTHORIZATION, COOKIE];

/// An HTTP request.
#[derive(Clone)]
pub struct HttpRequest {
    /// The HTTP method.
    pub method: Method,
    /// The target. Its user information is sent as basic authentication.
    pub url: Url,
    /// All headers except `Host`.
    pub headers: HeaderMap,
    /// May be empty.
    pub body: Bytes,
    /// Connects directly, whatever the client's proxy. Metadata services require it.
    pub bypass_proxy: bool,
}

/// Omits secrets: redacts the URL, and shows only the headers' names and the body's length.
impl fmt::Debug for HttpRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.headers.keys().map(HeaderName::as_str).collect();
        f.debug_struct("HttpRequest")
            .field("method", &self.method)
            .field("url", &redact_urls(self.url.as_str()))
            .field("headers", &names)
            .field("body", &self.body.len())
            .field("bypass_proxy", &self.bypass_proxy)
            .finish()
    }
}

impl HttpRequest {
    /// A request without headers and body.
    #[must_use]
    pub fn new(method: Method, url: Url) -> Self {
        Self {
            method,
            url,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            bypass_proxy: false,
        }
    }

    /// A GET request.
    ///
    /// # Errors
    /// The URL is invalid.
    pub fn get(url: &str) -> Result<Self, HttpError> {
        let url = Url::parse(url).map_err(|error| HttpError::InvalidRequest {
            reason: format!("the URL cannot be parsed: {error}"),
        })?;
        Ok(Self::new(Method::GET, url))
    }

    /// A POST request with a body.
    ///
    /// # Errors
    /// The URL or the content type is invalid.
    pub fn post(url: &str, content_type: &str, body: impl Into<Bytes>) -> Result<Self, HttpError> {
        let request = Self {
            method: Method::POST,
            body: body.into(),
            ..Self::get(url)?
        };
        request.header(CONTENT_TYPE.as_str(), content_type)
    }

    /// Sets a header.
    ///
    /// # Errors
    /// The name or the value is invalid.
    pub fn header(self, name: &str, value: &str) -> Result<Self, HttpError> {
        self.with_header(name, value, CREDENTIALS.iter().any(|header| header == name))
    }

    /// Sets a header that is masked in explanations and is not sent to another origin.
    ///
    /// # Errors
    /// The name or the value is invalid.
    pub fn secret_header(self, name: &str, value: &str) -> Result<Self, HttpError> {
        self.with_header(name, value, true)
    }

    fn with_header(mut self, name: &str, value: &str, is_secret: bool) -> Result<Self, HttpError> {
        let (Ok(key), Ok(mut value)) = (
            HeaderName::try_from(name),
            HeaderValue::try_from(value.as_bytes()),
        ) else {
            return Err(HttpError::InvalidRequest {
                reason: format!("the header {name:?} contains an invalid character"),
            });
        };
        value.set_sensitive(is_secret);
        self.headers.insert(key, value);
        Ok(self)
    }

    /// Sets the Authorization header, marked as sensitive so that it is never printed.
    pub fn authorize(&mut self, credentials: &str) {
        if let Ok(mut value) = HeaderValue::from_bytes(credentials.as_bytes()) {
            value.set_sensitive(true);
            self.headers.insert(AUTHORIZATION, value);
        }
    }

    /// The host and, unless it is the scheme's default, the port.
    pub(crate) fn host(&self) -> &str {
        &self.url[url::Position::BeforeHost..url::Position::AfterPort]
    }

    /// The request that follows a redirect to `location`.
    pub(crate) fn redirect(&self, status: StatusCode, location: &[u8]) -> Result<Self, HttpError> {
        let error = |reason: &'static str| HttpError::Redirect {
            host: self.host().to_owned(),
            reason,
        };
        let url = self.url.join(&String::from_utf8_lossy(location)).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| error("its target is not an HTTP or HTTPS URL"))?;
        let is_read = matches!(self.method, Method::GET | Method::HEAD);
        // A body may hold credentials, such as a client secret.
        if !is_read && matches!(status.as_u16(), 307 | 308) {
            return Err(error("it would require resending the request body"));
        }
        let is_same_origin = url.origin() == self.url.origin();
        let method = if is_read {
            self.method.clone()
        } else {
            Method::GET
        };
        let mut next = Self::new(method, url);
        next.bypass_proxy = self.bypass_proxy;
        for (name, value) in &self.headers {
            let is_dropped = CREDENTIALS.contains(name)
                || [CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE].contains(name)
                || (value.is_sensitive() && !is_same_origin);
            if !is_dropped {
                next.headers.append(name, value.clone());
            }
        }
        Ok(next)
    }
}

/// The basic authentication for a URL's user information, if it has any.
pub(crate) fn basic_authorization(url: &Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let pair: Vec<u8> = percent_decode_str(&pair).collect();
    let mut value = HeaderValue::try_from(format!("Basic {}", BASE64.encode(pair))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_has_no_token_signature_or_body() {
        let url = "https://md-1.blob.core.windows.net/c/abcd?sv=1&sig=AAAA%2F";
        let mut request = HttpRequest::post(url, "text/plain", "CCCC").unwrap();
        request.authorize("Bearer BBBB");
        let request = request.header("Cookie", "DDDD").unwrap();
        let text = format!("{request:?} {:?}", request.headers);
        for secret in ["AAAA", "BBBB", "CCCC", "DDDD"] {
            assert!(!text.contains(secret), "{text}");
        }
        assert!(text.contains("md-1.blob"), "{text}");
    }
}
