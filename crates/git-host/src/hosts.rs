//! Each host's requests, and the paging and field access that they share.

pub(crate) mod azure;
pub(crate) mod bitbucket;
pub(crate) mod checks;
pub(crate) mod gitea;
pub(crate) mod github;
pub(crate) mod gitlab;

use serde_json::Value;

use crate::client::{GitHostClient, HostCall};
use crate::error::GitHostError;
use crate::product::{HostApi, HostPermission};

/// Entries on a page. It is the most that Bitbucket and Gitea allow for pull requests.
const PAGE_SIZE: usize = 50;
/// The longest list, in pages.
const PAGES_MAX: usize = 100;

/// The text at a JSON pointer, or an empty one.
fn text_at<'v>(value: &'v Value, pointer: &str) -> &'v str {
    let text = value.pointer(pointer).and_then(Value::as_str);
    text.unwrap_or_default()
}

/// Whether both pointers lead to a value, and to the same one.
fn is_same(value: &Value, one: &str, other: &str) -> bool {
    let one = value.pointer(one).filter(|found| !found.is_null());
    one.is_some() && one == value.pointer(other)
}

/// The entries of a list response.
fn page_entries(client: &GitHostClient, mut page: Value) -> Result<Vec<Value>, GitHostError> {
    let mut fields = ["value", "values", "check_runs"].into_iter();
    let list = match fields.find(|field| page[*field].is_array()) {
        Some(field) => page[field].take(),
        None => page,
    };
    match list {
        Value::Array(entries) => Ok(entries),
        _ => Err(GitHostError::retry(format!(
            "the response is not a list from {}'s API; check `host.kind` and `host.api`",
            client.project.api.title()
        ))),
    }
}

/// Reads all pages of a list. It builds each URL itself, so that the token stays on its server.
async fn fetch_all_pages(
    client: &GitHostClient,
    needs: HostPermission,
    path: &str,
) -> Result<Vec<Value>, GitHostError> {
    let separator = if path.contains('?') { '&' } else { '?' };
    let mut all = Vec::new();
    for page in 1..=PAGES_MAX {
        let paging = match client.project.api {
            HostApi::Github | HostApi::Gitlab => format!("per_page={PAGE_SIZE}&page={page}"),
            HostApi::Gitea => format!("limit={PAGE_SIZE}&page={page}"),
            HostApi::Bitbucket => format!("pagelen={PAGE_SIZE}&page={page}"),
            HostApi::AzureDevops => format!("$top={PAGE_SIZE}&$skip={}", all.len()),
        };
        let call = HostCall::get(needs, format!("{path}{separator}{paging}"));
        let reply = client.send(&call).await?;
        let has_next = reply.has_next_page();
        let entries = page_entries(client, reply.into_json()?)?;
        // Azure DevOps does not say whether there is more.
        let is_full = client.project.api == HostApi::AzureDevops && entries.len() >= PAGE_SIZE;
        all.extend(entries);
        if !has_next && !is_full {
            return Ok(all);
        }
    }
    Err(GitHostError::permanent(format!(
        "cannot {}: the list has more than {} entries",
        needs.action(),
        PAGES_MAX * PAGE_SIZE
    )))
}

/// Reads the open pull requests. One that closes meanwhile moves another to a page that was
/// already read, so a list of several pages is read twice. Later entries are newer.
async fn list_pull_requests(
    client: &GitHostClient,
    path: &str,
) -> Result<Vec<Value>, GitHostError> {
    let mut all = fetch_all_pages(client, HostPermission::PullRequests, path).await?;
    if all.len() >= PAGE_SIZE {
        all.extend(fetch_all_pages(client, HostPermission::PullRequests, path).await?);
    }
    Ok(all)
}
