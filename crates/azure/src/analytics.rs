//! Queries of Log Analytics.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use serde_json::{Value, json};

use crate::blob::BlobAccess;
use crate::call::ArmName;
use crate::client::AzureClient;
use crate::problem::{AzureError, ErrorClass, ours};
use crate::service;
use crate::transport::HttpRequest;

/// Queries Log Analytics workspaces.
#[derive(Clone, Debug)]
pub struct AnalyticsClient {
    azure: AzureClient,
    storage: BlobAccess,
}

impl AnalyticsClient {
    /// Uses a client and its transport for services other than Resource Manager.
    #[must_use]
    pub fn new(azure: AzureClient, storage: BlobAccess) -> AnalyticsClient {
        AnalyticsClient { azure, storage }
    }

    /// The rows of a query's first table, each with a value for each column.
    ///
    /// # Errors
    /// The query is invalid or timed out.
    pub async fn rows(
        &self,
        workspace: &ArmName,
        query: &str,
        within: Duration,
    ) -> Result<Vec<Vec<Value>>, AzureError> {
        let cloud = self.azure.cloud();
        let path = format!("/v1/workspaces/{workspace}/query");
        let url = cloud.analytics.join(&path).map_err(|error| {
            AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, error.to_string())
        })?;
        let mut request = HttpRequest::new(Method::POST, url);
        request.body = json!({ "query": query }).to_string().into();
        let json = HeaderValue::from_static("application/json");
        request.headers.insert(CONTENT_TYPE, json);
        let audience = &cloud.analytics_audience;
        let reply =
            service::send_authorized(&self.azure, &self.storage, audience, request, within).await?;
        let answer: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
        // A result that was cut short arrives with status 200, and must not pass for a whole one.
        if answer["error"]["code"] == "PartialError" {
            let why = format!("the query result is incomplete: {}", answer["error"]);
            return Err(AzureError::ours(
                ErrorClass::Transient,
                ours::UNREADABLE,
                why,
            ));
        }
        let rows = answer.pointer("/tables/0/rows").and_then(Value::as_array);
        let rows = rows.ok_or_else(|| {
            let why = "the query response has no table";
            AzureError::ours(ErrorClass::Permanent, ours::UNREADABLE, why)
        })?;
        let row = |row: &Value| row.as_array().cloned().unwrap_or_default();
        Ok(rows.iter().map(row).collect())
    }
}
