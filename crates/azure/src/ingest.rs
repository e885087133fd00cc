//! The Logs Ingestion API, which writes records to Log Analytics tables.
//!
//! A body is a JSON array, compressed by the caller, for one stream of a data collection rule.
//! Sending it twice duplicates its records, so the sender gives each an id. Azure accepts bodies of
//! at most [`LARGEST_BODY`] bytes before compression, and truncates strings longer than
//! [`LONGEST_TEXT`].

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Method};
use url::Url;

use crate::blob::BlobAccess;
use crate::call::ArmName;
use crate::client::AzureClient;
use crate::cloud::{CloudConfigError, parse_endpoint_url};
use crate::problem::{AzureError, ErrorClass, ours};
use crate::service;
use crate::transport::HttpRequest;

/// 1 MB, "both compressed and uncompressed".
pub const LARGEST_BODY: usize = 1_000_000;
/// Maximum length of a string in a record.
pub const LONGEST_TEXT: usize = 64 << 10;

const VERSION: &str = "api-version=2023-01-01";

/// A data collection rule that accepts records.
#[derive(Clone, Debug)]
pub struct IngestionRule {
    azure: AzureClient,
    /// Retries until it gets a response. Like blob pages, records may be sent twice.
    storage: BlobAccess,
    endpoint: Url,
    rule: ArmName,
}

/// Why a rule cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IngestionError {
    /// The endpoint is invalid.
    #[error(transparent)]
    Endpoint(#[from] CloudConfigError),
    /// The immutable id is invalid.
    #[error("the rule's immutable ID must look like dcr-0123456789abcdef0123456789abcdef: {0}")]
    Rule(AzureError),
}

impl IngestionRule {
    /// Creates a rule from its logs ingestion endpoint and immutable id.
    ///
    /// # Errors
    /// The endpoint or the id is invalid.
    pub fn new(
        azure: AzureClient,
        storage: BlobAccess,
        endpoint: &str,
        rule: &str,
    ) -> Result<IngestionRule, IngestionError> {
        Ok(IngestionRule {
            azure,
            storage,
            endpoint: parse_endpoint_url("endpoint", endpoint.trim_end_matches('/'))?,
            rule: ArmName::new(rule).map_err(IngestionError::Rule)?,
        })
    }

    /// Sends a compressed body (gzip) to a stream, such as `Custom-OastEvents`.
    ///
    /// # Errors
    /// The request was rejected or timed out. Some records may have been ingested.
    pub async fn send(
        &self,
        stream: &ArmName,
        body: Bytes,
        within: Duration,
    ) -> Result<(), AzureError> {
        let path = format!(
            "/dataCollectionRules/{}/streams/{stream}?{VERSION}",
            self.rule
        );
        let url = self.endpoint.join(&path).map_err(|error| {
            AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, error.to_string())
        })?;
        let mut request = HttpRequest::new(Method::POST, url);
        request.body = body;
        let headers = &mut request.headers;
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        let audience = &self.azure.cloud().monitor_audience;
        service::send_authorized(&self.azure, &self.storage, audience, request, within).await?;
        Ok(())
    }
}
