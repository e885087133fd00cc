//! Bitbucket Cloud: pull requests, build statuses and webhooks.

use oast_http::Method;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use url::Url;

use super::{fetch_all_pages, is_same, list_pull_requests, text_at};
use crate::client::{GitHostClient, HostCall};
use crate::error::{GitHostError, HostFailure};
use crate::product::HostPermission::{PullRequests, Statuses, Webhooks};
use crate::report::{CommitState, CommitStatus, OpenPullRequest, WebhookTarget};
use crate::text::{is_commit_id, percent_encode, to_hex, truncate_to_line};

/// Characters in a status's key.
const KEY_MAX: usize = 40;
/// Characters in its other fields.
const FIELD_MAX: usize = 255;
/// The events of the webhook.
const EVENTS: [&str; 5] = [
    "repo:push",
    "pullrequest:created",
    "pullrequest:updated",
    "pullrequest:fulfilled",
    "pullrequest:rejected",
];

/// The repository's path in the API.
pub(crate) fn repository_path(client: &GitHostClient) -> String {
    format!("/repositories/{}", client.project.path)
}

/// The address of pages and clone URLs.
fn site_url(client: &GitHostClient) -> String {
    let base = client.project.base.trim_end_matches("/2.0");
    base.replacen("://api.", "://", 1)
}

pub(crate) async fn pull_requests(
    client: &GitHostClient,
) -> Result<Vec<OpenPullRequest>, GitHostError> {
    let path = format!("{}/pullrequests?state=OPEN", repository_path(client));
    let mut all = Vec::new();
    for listed in list_pull_requests(client, &path).await? {
        all.extend(pull_request(client, &listed).await?);
    }
    Ok(all)
}

/// `None` if it comes from a fork that is deleted or that the token cannot read.
async fn pull_request(
    client: &GitHostClient,
    entry: &Value,
) -> Result<Option<OpenPullRequest>, GitHostError> {
    let name = "/source/repository/full_name";
    let fork = !is_same(entry, name, "/destination/repository/full_name");
    let Some((workspace, slug)) = text_at(entry, name).split_once('/') else {
        return Ok(None);
    };
    let source = format!("{}/{}", percent_encode(workspace), percent_encode(slug));
    // Lists have only the first 12 digits.
    let mut head = text_at(entry, "/source/commit/hash").to_owned();
    if !head.is_empty() && !is_commit_id(&head) {
        let commit = percent_encode(&head);
        let path = format!("/repositories/{source}/commit/{commit}?fields=hash");
        let call = HostCall::get(PullRequests, path);
        head = match client.expand_commit(&call).await {
            Ok(full) => full,
            Err(error) if error.kind == HostFailure::Permanent => return Ok(None),
            Err(error) if fork && error.kind == HostFailure::Permission => return Ok(None),
            Err(error) => return Err(error),
        };
    }
    let branch = text_at(entry, "/source/branch/name");
    Ok(Some(OpenPullRequest {
        number: entry["id"].as_u64().unwrap_or_default(),
        title: text_at(entry, "/title").to_owned(),
        author: text_at(entry, "/author/display_name").to_owned(),
        head,
        source_branch: branch.to_owned(),
        target_branch: text_at(entry, "/destination/branch/name").to_owned(),
        fork,
        draft: entry["draft"] == true,
        fetch_ref: format!("refs/heads/{branch}"),
        fetch_url: fork.then(|| format!("{}/{source}.git", site_url(client))),
        link: text_at(entry, "/links/html/href").to_owned(),
    }))
}

pub(crate) fn status_call(client: &GitHostClient, status: &CommitStatus) -> HostCall {
    let state = match status.state {
        CommitState::Pending | CommitState::Running => "INPROGRESS",
        CommitState::Success | CommitState::Skipped => "SUCCESSFUL",
        CommitState::Failure | CommitState::Error => "FAILED",
        CommitState::Cancelled => "STOPPED",
    };
    let context = &status.context;
    // Cutting a long name could give two pipelines the same key.
    let key = match context.len() <= KEY_MAX {
        true => context.clone(),
        false => to_hex(&digest(&SHA256, context.as_bytes()).as_ref()[..KEY_MAX / 2]),
    };
    // Bitbucket requires a URL whose host has a dot.
    let has_dot = |url: &String| {
        Url::parse(url).is_ok_and(|url| url.host_str().is_some_and(|host| host.contains('.')))
    };
    let (name, commit) = (&client.project.path, &status.commit);
    let url = status.url.clone().filter(has_dot);
    let url = url.unwrap_or_else(|| format!("{}/{name}/commits/{commit}", site_url(client)));
    let body = json!({
        "key": key,
        "state": state,
        "name": truncate_to_line(context, FIELD_MAX),
        "description": truncate_to_line(&status.description, FIELD_MAX),
        "url": url,
        "refname": status.branch,
    });
    let path = format!("{}/commit/{commit}/statuses/build", repository_path(client));
    HostCall::post(Statuses, path, body)
}

pub(crate) async fn register_webhook(
    client: &GitHostClient,
    target: &WebhookTarget,
) -> Result<(), GitHostError> {
    let hooks = format!("{}/hooks", repository_path(client));
    let mut existing_hooks = fetch_all_pages(client, Webhooks, &hooks).await?.into_iter();
    let existing = existing_hooks.find(|hook| text_at(hook, "/url") == target.url);
    let body = json!({
        "description": "Oast",
        "url": target.url,
        "secret": target.secret.expose(),
        "active": true,
        "events": EVENTS,
    });
    let call = match existing.map(|hook| percent_encode(text_at(&hook, "/uuid"))) {
        Some(id) => HostCall::write(Webhooks, Method::PUT, format!("{hooks}/{id}"), body),
        None => HostCall::post(Webhooks, hooks, body),
    };
    client.call(&call).await.map(drop)
}
