//! GitLab: merge requests, statuses and webhooks.

use oast_http::{Method, StatusCode};
use serde_json::{Value, json};

use super::{fetch_all_pages, is_same, list_pull_requests, text_at};
use crate::client::{GitHostClient, HostCall};
use crate::error::GitHostError;
use crate::product::HostPermission::{Statuses, Webhooks};
use crate::report::{CommitState, CommitStatus, OpenPullRequest, WebhookTarget};
use crate::text::{percent_encode, truncate_to_line};

/// Characters in each field of a status.
const FIELD_MAX: usize = 255;

/// The project's path in the API.
pub(crate) fn project_path(client: &GitHostClient) -> String {
    format!("/projects/{}", percent_encode(&client.project.path))
}

fn head_ref(number: u64) -> String {
    format!("refs/merge-requests/{number}/head")
}

pub(crate) async fn pull_requests(
    client: &GitHostClient,
) -> Result<Vec<OpenPullRequest>, GitHostError> {
    let path = format!("{}/merge_requests?state=opened", project_path(client));
    let listing = list_pull_requests(client, &path).await?;
    Ok(listing.iter().map(pull_request).collect())
}

fn pull_request(entry: &Value) -> OpenPullRequest {
    let number = entry["iid"].as_u64().unwrap_or_default();
    OpenPullRequest {
        number,
        title: text_at(entry, "/title").to_owned(),
        author: text_at(entry, "/author/username").to_owned(),
        head: text_at(entry, "/sha").to_owned(),
        source_branch: text_at(entry, "/source_branch").to_owned(),
        target_branch: text_at(entry, "/target_branch").to_owned(),
        fork: !is_same(entry, "/source_project_id", "/target_project_id"),
        draft: entry["draft"] == true,
        fetch_ref: head_ref(number),
        fetch_url: None,
        link: text_at(entry, "/web_url").to_owned(),
    }
}

pub(crate) fn status_call(client: &GitHostClient, status: &CommitStatus) -> HostCall {
    let state = match status.state {
        CommitState::Pending => "pending",
        CommitState::Running => "running",
        // GitLab's `skipped` blocks a merge that needs a successful pipeline.
        CommitState::Success | CommitState::Skipped => "success",
        CommitState::Failure | CommitState::Error => "failed",
        CommitState::Cancelled => "canceled",
    };
    // Without a ref, GitLab rejects a commit that is on none of the project's branches.
    let reference = status.branch.clone();
    let reference = reference.or_else(|| status.pull_request.map(head_ref));
    let fits = |text: &String| text.chars().count() <= FIELD_MAX;
    let body = json!({
        "state": state,
        "name": truncate_to_line(&status.context, FIELD_MAX),
        "description": truncate_to_line(&status.description, FIELD_MAX),
        "target_url": status.url.clone().filter(fits),
        "ref": reference.filter(fits),
    });
    let path = format!("{}/statuses/{}", project_path(client), status.commit);
    HostCall::post(Statuses, path, body)
}

pub(crate) async fn post_status(
    client: &GitHostClient,
    status: &CommitStatus,
) -> Result<u32, GitHostError> {
    let reply = client.send(&status_call(client, status)).await?;
    // The status is already pending or running, and GitLab does not let its description change.
    let is_open = matches!(status.state, CommitState::Pending | CommitState::Running);
    if is_open && reply.status == StatusCode::BAD_REQUEST && reply.mentions("cannot transition") {
        return Ok(1);
    }
    reply.into_json().map(|_| 1)
}

pub(crate) async fn register_webhook(
    client: &GitHostClient,
    target: &WebhookTarget,
) -> Result<(), GitHostError> {
    let hooks = format!("{}/hooks", project_path(client));
    let mut existing_hooks = fetch_all_pages(client, Webhooks, &hooks).await?.into_iter();
    let existing = existing_hooks.find(|hook| text_at(hook, "/url") == target.url);
    let body = json!({
        "url": target.url,
        "token": target.secret.expose(),
        "push_events": true,
        "tag_push_events": true,
        "merge_requests_events": true,
        "enable_ssl_verification": true,
    });
    let call = match existing.and_then(|hook| hook["id"].as_u64()) {
        Some(id) => HostCall::write(Webhooks, Method::PUT, format!("{hooks}/{id}"), body),
        None => HostCall::post(Webhooks, hooks, body),
    };
    let reply = client.send(&call).await?;
    if reply.mentions("invalid url") {
        return Err(GitHostError::permanent(format!(
            "{}; GitLab must be able to resolve the farm's name, and a private address requires \
             the GitLab setting `Allow requests to the local network from webhooks and \
             integrations`",
            reply.error()
        )));
    }
    reply.into_json().map(drop)
}
