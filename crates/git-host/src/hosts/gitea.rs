//! Gitea, where it differs from GitHub.

use oast_http::{Method, StatusCode};
use serde_json::json;

use super::github::{self, repository_path};
use super::{fetch_all_pages, text_at};
use crate::client::{GitHostClient, HostCall};
use crate::error::{GitHostError, HostFailure};
use crate::product::HostPermission::{Repository, Statuses, Webhooks};
use crate::report::{CommitStatus, OpenPullRequest, WebhookTarget};

pub(crate) async fn pull_requests(
    client: &GitHostClient,
) -> Result<Vec<OpenPullRequest>, GitHostError> {
    match github::pull_requests(client).await {
        // A repository without commits has no list of pull requests.
        Err(error) if error.kind == HostFailure::Permission => {
            let call = HostCall::get(Repository, repository_path(client));
            match client.call(&call).await {
                Ok(found) if found["has_pull_requests"] == false || found["mirror"] == true => {
                    Err(GitHostError::permission(
                        "cannot list pull requests: they are turned off in this repository, or it \
                         is a mirror; turn them on in Gitea, or apply the Repository without \
                         `pullRequests` (`oast resource show repository NAME` prints it) and leave \
                         out --pull-requests",
                    ))
                }
                Ok(found) if found["empty"] == true => Ok(Vec::new()),
                // Gitea notices a first push late, which may have been between the two requests.
                Ok(_) => github::pull_requests(client).await,
                Err(_) => Err(error),
            }
        }
        listed => listed,
    }
}

pub(crate) async fn post_status(
    client: &GitHostClient,
    status: &CommitStatus,
) -> Result<u32, GitHostError> {
    let reply = client.send(&github::status_call(client, status)).await?;
    // Gitea reports an unknown commit as an internal error, which would be retried in vain.
    if reply.status == StatusCode::INTERNAL_SERVER_ERROR {
        let commit = &status.commit;
        let path = format!(
            "{}/commits/{commit}/statuses?limit=1",
            repository_path(client)
        );
        let response = client.send(&HostCall::get(Statuses, path)).await?;
        if response.status == StatusCode::NOT_FOUND {
            let message = format!("cannot post statuses: Gitea does not have commit {commit}");
            return Err(GitHostError::permanent(message));
        }
    }
    reply.into_json().map(|_| 1)
}

/// Replaces the webhook, because an update does not change its secret.
pub(crate) async fn register_webhook(
    client: &GitHostClient,
    target: &WebhookTarget,
) -> Result<(), GitHostError> {
    let hooks = format!("{}/hooks", repository_path(client));
    let mut earlier = fetch_all_pages(client, Webhooks, &hooks).await?;
    earlier.retain(|hook| text_at(hook, "/config/url") == target.url);
    let body = json!({
        "type": "gitea",
        "active": true,
        "events": ["push", "create", "delete", "pull_request"],
        "config": { "url": target.url, "secret": target.secret.expose(), "content_type": "json" },
    });
    let create = HostCall::post(Webhooks, hooks.clone(), body);
    client.call(&create).await?;
    for hook in earlier {
        let id = hook["id"].as_u64().unwrap_or_default();
        let delete = HostCall {
            method: Method::DELETE,
            ..HostCall::get(Webhooks, format!("{hooks}/{id}"))
        };
        client.call(&delete).await?;
    }
    Ok(())
}
