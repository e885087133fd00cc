//! GitHub: pull requests, statuses, deployments and webhooks.

use oast_http::{Method, StatusCode};
use serde_json::{Value, json};

use super::{fetch_all_pages, is_same, list_pull_requests, text_at};
use crate::client::{GitHostClient, HostCall};
use crate::error::GitHostError;
use crate::product::HostPermission::{self, Deployments, Statuses, Webhooks};
use crate::report::{
    CommitState, CommitStatus, DeploymentReport, DeploymentState, OpenPullRequest, WebhookTarget,
};
use crate::text::{percent_encode, truncate_to_line};

/// Characters in the description of a status or deployment.
const DESCRIPTION_MAX: usize = 140;
/// Characters in a name.
pub(super) const NAME_MAX: usize = 255;
/// The events of a repository's webhook. `push` includes tags and deletions.
const EVENTS: [&str; 2] = ["push", "pull_request"];

/// The repository's path in the API. Gitea has the same.
pub(crate) fn repository_path(client: &GitHostClient) -> String {
    format!("/repos/{}", client.project.path)
}

/// Also serves Gitea.
pub(crate) async fn pull_requests(
    client: &GitHostClient,
) -> Result<Vec<OpenPullRequest>, GitHostError> {
    let path = format!("{}/pulls?state=open", repository_path(client));
    let listing = list_pull_requests(client, &path).await?;
    Ok(listing.iter().map(pull_request).collect())
}

fn pull_request(entry: &Value) -> OpenPullRequest {
    let number = entry["number"].as_u64().unwrap_or_default();
    let source = text_at(entry, "/head/ref");
    // Any reader can push a pull request to Gitea without a fork. It then has no branch.
    let has_branch = !source.starts_with("refs/");
    OpenPullRequest {
        number,
        title: text_at(entry, "/title").to_owned(),
        author: text_at(entry, "/user/login").to_owned(),
        head: text_at(entry, "/head/sha").to_owned(),
        source_branch: source.to_owned(),
        target_branch: text_at(entry, "/base/ref").to_owned(),
        fork: !(has_branch && is_same(entry, "/head/repo/id", "/base/repo/id")),
        draft: entry["draft"] == true,
        fetch_ref: format!("refs/pull/{number}/head"),
        fetch_url: None,
        link: text_at(entry, "/html_url").to_owned(),
    }
}

/// Also serves Gitea.
pub(crate) fn status_call(client: &GitHostClient, status: &CommitStatus) -> HostCall {
    let state = match status.state {
        CommitState::Pending | CommitState::Running => "pending",
        CommitState::Success | CommitState::Skipped => "success",
        CommitState::Failure => "failure",
        CommitState::Error | CommitState::Cancelled => "error",
    };
    let body = json!({
        "state": state,
        "context": truncate_to_line(&status.context, NAME_MAX),
        "description": truncate_to_line(&status.description, DESCRIPTION_MAX),
        "target_url": status.url,
    });
    let path = format!("{}/statuses/{}", repository_path(client), status.commit);
    HostCall::post(Statuses, path, body)
}

/// The request that creates a deployment.
pub(crate) fn deployment_call(client: &GitHostClient, report: &DeploymentReport) -> HostCall {
    let body = json!({
        "ref": report.commit,
        "environment": truncate_to_line(&report.environment, NAME_MAX),
        "description": truncate_to_line(&format!("Rollout {}", report.id), DESCRIPTION_MAX),
        "payload": { "rollout": report.id },
        // By default, GitHub merges the default branch into the ref and waits for all statuses.
        "auto_merge": false,
        "required_contexts": [],
    });
    let path = format!("{}/deployments", repository_path(client));
    HostCall::post(Deployments, path, body)
}

pub(crate) async fn post_deployment(
    client: &GitHostClient,
    report: &DeploymentReport,
) -> Result<u32, GitHostError> {
    let deployments = format!("{}/deployments", repository_path(client));
    let environment = percent_encode(&truncate_to_line(&report.environment, NAME_MAX));
    let path = format!(
        "{deployments}?sha={}&environment={environment}",
        report.commit
    );
    let mut existing_deployments = fetch_all_pages(client, Deployments, &path)
        .await?
        .into_iter();
    let (deployment, writes) =
        match existing_deployments.find(|it| text_at(it, "/payload/rollout") == report.id) {
            Some(existing) => (existing, 1),
            None => (client.call(&deployment_call(client, report)).await?, 2),
        };
    let state = match report.state {
        DeploymentState::Queued => "queued",
        DeploymentState::Pending => "pending",
        DeploymentState::InProgress => "in_progress",
        DeploymentState::Success => "success",
        DeploymentState::Failure => "failure",
        DeploymentState::Error => "error",
        DeploymentState::Inactive => "inactive",
    };
    let body = json!({
        "state": state,
        "description": truncate_to_line(&report.description, DESCRIPTION_MAX),
        "log_url": report.url,
    });
    let id = deployment["id"].as_u64().unwrap_or_default();
    let call = HostCall::post(Deployments, format!("{deployments}/{id}/statuses"), body);
    client.call(&call).await.map(|_| writes)
}

fn hook_config(target: &WebhookTarget) -> Value {
    json!({
        "url": target.url,
        "secret": target.secret.expose(),
        "content_type": "json",
        "insecure_ssl": "0",
    })
}

pub(crate) async fn register_webhook(
    client: &GitHostClient,
    target: &WebhookTarget,
) -> Result<(), GitHostError> {
    let hooks = format!("{}/hooks", repository_path(client));
    let mut existing_hooks = fetch_all_pages(client, Webhooks, &hooks).await?.into_iter();
    let existing = existing_hooks.find(|hook| text_at(hook, "/config/url") == target.url);
    let body = json!({ "active": true, "events": EVENTS, "config": hook_config(target) });
    let call = match existing.and_then(|hook| hook["id"].as_u64()) {
        Some(id) => HostCall::write(Webhooks, Method::PATCH, format!("{hooks}/{id}"), body),
        None => HostCall::post(Webhooks, hooks, body),
    };
    client.call(&call).await.map(drop)
}

/// Sets the App's one webhook, unless another service uses it.
pub(crate) async fn register_app_webhook(
    client: &GitHostClient,
    target: &WebhookTarget,
) -> Result<(), GitHostError> {
    let path = "/app/hook/config";
    let fix = format!(
        "on the App's settings page, activate the webhook with the URL {}",
        target.url
    );
    let current = HostCall::get(Webhooks, path.to_owned());
    let current = client.send_as_app(&current).await?;
    if current.status == StatusCode::NOT_FOUND {
        let message = format!("the GitHub App has no webhook: {fix}");
        return Err(GitHostError::permission(message));
    }
    let current = current.into_json()?;
    let url = text_at(&current, "/url");
    if !url.is_empty() && url != target.url {
        let message = format!("the GitHub App's webhook has a different URL: {fix}");
        return Err(GitHostError::permission(message));
    }
    let body = hook_config(target);
    let call = HostCall::write(Webhooks, Method::PATCH, path.to_owned(), body);
    client.call_as_app(&call).await?;
    let installation = client.installation().await?;
    let subscribed = installation["events"].as_array();
    let has = |event: &&str| subscribed.is_some_and(|all| all.iter().any(|it| it == *event));
    let missing: Vec<&str> = EVENTS.into_iter().filter(|event| !has(event)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(GitHostError::permission(format!(
        "the GitHub App is not subscribed to the events `{}`: select them on its settings page",
        missing.join("`, `")
    )))
}

/// Checks a permission in the App's installation.
pub(crate) async fn check_app_permission(
    client: &GitHostClient,
    permission: HostPermission,
) -> Result<(), GitHostError> {
    let (key, label, level) = match permission {
        HostPermission::Repository => ("contents", "Contents", "read"),
        HostPermission::PullRequests => ("pull_requests", "Pull requests", "read"),
        Statuses => ("statuses", "Commit statuses", "write"),
        HostPermission::Checks => ("checks", "Checks", "write"),
        Deployments => ("deployments", "Deployments", "write"),
        Webhooks => return Ok(()),
    };
    let installation = client.installation().await?;
    let granted = &installation["permissions"][key];
    if granted == level || granted == "write" {
        return Ok(());
    }
    Err(GitHostError::permission(format!(
        "cannot {}: the GitHub App needs `{label}: {level}`; add the permission, and approve it \
         for the installation",
        permission.action()
    )))
}
