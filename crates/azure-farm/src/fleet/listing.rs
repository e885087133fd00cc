//! Lists resources without losing any between two pages.
//!
//! Azure does not promise that the pages of a list show one moment. A deletion can move an entry to a
//! page that was read already, and its VM would count as lost. A creation can repeat an entry.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use http::Method;
use oast_azure::{ArmCall, AzureClient, AzureError, ErrorClass};
use serde_json::Value;

/// Timeout for one listing, including retries.
pub(super) const LIST: Duration = Duration::from_secs(60);

/// The IDs of a listing's resources, except those that are being deleted.
#[derive(Clone, Debug, Default)]
pub(super) struct ListedIds(BTreeSet<String>);

fn id_of(body: &Value) -> String {
    body["id"].as_str().unwrap_or_default().to_owned()
}

/// Lists resources. If that takes several pages, it reads each one of `before` that they lack.
pub(super) async fn list_completely(
    azure: &AzureClient,
    call: &ArmCall,
    before: Option<&ListedIds>,
) -> Result<(Vec<Value>, ListedIds), AzureError> {
    let pages = azure.list_pages(call, LIST).await?;
    let before = before.filter(|_| pages.len() > 1);
    let mut found = BTreeSet::new();
    let all = pages.into_iter().flatten();
    let mut bodies: Vec<Value> = all
        .filter(|body| found.insert(id_of(body).to_ascii_lowercase()))
        .collect();
    let missing = before.into_iter().flat_map(|before| &before.0);
    let missing = missing.filter(|id| !found.contains(&id.to_ascii_lowercase()));
    let reads: Vec<_> = missing.map(|id| read_one(azure, call, id)).collect();
    bodies.extend(try_join_all(reads).await?.into_iter().flatten());
    let stays = |body: &&Value| body["properties"]["provisioningState"] != "Deleting";
    let ids = ListedIds(bodies.iter().filter(stays).map(id_of).collect());
    Ok((bodies, ids))
}

/// Reads a resource in the form that `list` gives it.
async fn read_one(
    azure: &AzureClient,
    list: &ArmCall,
    id: &str,
) -> Result<Option<Value>, AzureError> {
    let (_, query) = list.target.split_once('?').unwrap_or_default();
    let is_filter = |part: &&str| {
        part.split('=')
            .next()
            .is_some_and(|key| key.ends_with("filter"))
    };
    let query: Vec<&str> = query.split('&').filter(|part| !is_filter(part)).collect();
    let call = ArmCall::new(Method::GET, format!("{id}?{}", query.join("&")));
    match azure.read(&call, LIST).await {
        Err(problem) if problem.class == ErrorClass::NotFound => Ok(None),
        result => result.map(Some),
    }
}
