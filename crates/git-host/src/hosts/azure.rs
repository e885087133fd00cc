//! Azure DevOps: pull requests, statuses and service hooks.

use oast_http::Method;
use serde_json::{Value, json};

use super::{list_pull_requests, page_entries, text_at};
use crate::client::{GitHostClient, HostCall};
use crate::error::GitHostError;
use crate::product::HostPermission::{PullRequests, Repository, Statuses, Webhooks};
use crate::report::{CommitState, CommitStatus, OpenPullRequest, WebhookTarget};
use crate::text::{percent_encode, truncate_to_line};

/// Every request names the version of the API.
pub(crate) const VERSION: &str = "api-version=7.1";
/// Characters in each field of a status. Azure DevOps publishes no limit.
const FIELD_MAX: usize = 255;
/// Each event needs its own subscription. A pull request lists its new commit only after the trial
/// merge, which `merged` reports.
const EVENTS: [&str; 4] = [
    "git.push",
    "git.pullrequest.created",
    "git.pullrequest.updated",
    "git.pullrequest.merged",
];
const BRANCH_PREFIX: &str = "refs/heads/";

/// The project and the repository.
fn project_and_repository(client: &GitHostClient) -> (&str, &str) {
    let path = client.project.path.as_str();
    path.split_once('/').unwrap_or((path, path))
}

/// The repository's path in the API.
pub(crate) fn repository_path(client: &GitHostClient) -> String {
    let (project, name) = project_and_repository(client);
    format!("/{project}/_apis/git/repositories/{name}")
}

pub(crate) async fn pull_requests(
    client: &GitHostClient,
) -> Result<Vec<OpenPullRequest>, GitHostError> {
    let repository = repository_path(client);
    let path = format!("{repository}/pullrequests?{VERSION}&searchCriteria.status=active");
    let listing = list_pull_requests(client, &path).await?;
    Ok(listing.iter().map(|it| pull_request(client, it)).collect())
}

fn pull_request(client: &GitHostClient, entry: &Value) -> OpenPullRequest {
    let number = entry["pullRequestId"].as_u64().unwrap_or_default();
    let branch = |pointer: &str| {
        let reference = text_at(entry, pointer);
        let name = reference.strip_prefix(BRANCH_PREFIX);
        name.unwrap_or(reference).to_owned()
    };
    let source = text_at(entry, "/sourceRefName");
    let fork = !entry["forkSource"].is_null() || !source.starts_with(BRANCH_PREFIX);
    let (project, name) = project_and_repository(client);
    OpenPullRequest {
        number,
        title: text_at(entry, "/title").to_owned(),
        author: text_at(entry, "/createdBy/displayName").to_owned(),
        head: text_at(entry, "/lastMergeSourceCommit/commitId").to_owned(),
        source_branch: match entry["forkSource"]["name"].is_string() {
            true => branch("/forkSource/name"),
            false => branch("/sourceRefName"),
        },
        target_branch: branch("/targetRefName"),
        fork,
        draft: entry["isDraft"] == true,
        // A fork's branch is not in this repository, but its commit is a parent of the merge.
        fetch_ref: match fork {
            true => format!("refs/pull/{number}/merge"),
            false => source.to_owned(),
        },
        fetch_url: None,
        link: format!(
            "{}/{project}/_git/{name}/pullrequest/{number}",
            client.project.base
        ),
    }
}

fn status_body(status: &CommitStatus) -> Value {
    let state = match status.state {
        CommitState::Pending | CommitState::Running => "pending",
        CommitState::Success | CommitState::Skipped => "succeeded",
        CommitState::Failure => "failed",
        CommitState::Error | CommitState::Cancelled => "error",
    };
    // Branch policies show a context as `GENRE/NAME`, and split it at the last slash.
    let context = truncate_to_line(&status.context, FIELD_MAX);
    let (genre, name) = match context.rsplit_once('/') {
        Some((genre, name)) => (Some(genre), name),
        None => (None, context.as_str()),
    };
    json!({
        "state": state,
        "context": { "genre": genre, "name": name },
        "description": truncate_to_line(&status.description, FIELD_MAX),
        "targetUrl": status.url,
    })
}

pub(crate) fn status_call(client: &GitHostClient, status: &CommitStatus) -> HostCall {
    let (repository, commit) = (repository_path(client), &status.commit);
    let path = format!("{repository}/commits/{commit}/statuses?{VERSION}");
    HostCall::post(Statuses, path, status_body(status))
}

/// Posts to the commit, and to the pull request, which is where branch policies look.
pub(crate) async fn post_status(
    client: &GitHostClient,
    status: &CommitStatus,
) -> Result<u32, GitHostError> {
    let mut writes = 1;
    if let Some(number) = status.pull_request {
        let pull = format!("{}/pullRequests/{number}", repository_path(client));
        let call = HostCall::get(PullRequests, format!("{pull}/iterations?{VERSION}"));
        let iterations = page_entries(client, client.call(&call).await?)?;
        let of_commit = |it: &&Value| text_at(it, "/sourceRefCommit/commitId") == status.commit;
        let ids = iterations.iter().filter(of_commit);
        // Without the iteration, the result of an old commit would count for the newest one.
        let Some(iteration) = ids.filter_map(|it| it["id"].as_u64()).max() else {
            return Err(GitHostError::retry(format!(
                "cannot post statuses: pull request {number} has no iteration for commit {} yet",
                status.commit
            )));
        };
        let mut body = status_body(status);
        body["iterationId"] = iteration.into();
        let call = HostCall::post(Statuses, format!("{pull}/statuses?{VERSION}"), body);
        client.call(&call).await?;
        writes += 1;
    }
    client.call(&status_call(client, status)).await?;
    Ok(writes)
}

pub(crate) async fn register_webhook(
    client: &GitHostClient,
    target: &WebhookTarget,
) -> Result<(), GitHostError> {
    let call = HostCall::get(Repository, format!("{}?{VERSION}", repository_path(client)));
    let response = client.call(&call).await?;
    let (project, id) = (text_at(&response, "/project/id"), text_at(&response, "/id"));
    let subscriptions = "/_apis/hooks/subscriptions";
    let path = format!("{subscriptions}?{VERSION}&publisherId=tfs&consumerId=webHooks");
    let existing_hooks = page_entries(client, client.call(&HostCall::get(Webhooks, path)).await?)?;
    for event in EVENTS {
        let existing = existing_hooks.iter().find(|it| {
            text_at(it, "/eventType") == event
                && text_at(it, "/consumerInputs/url") == target.url
                && text_at(it, "/publisherInputs/repository") == id
        });
        let body = json!({
            "publisherId": "tfs",
            "eventType": event,
            "resourceVersion": "1.0",
            "consumerId": "webHooks",
            "consumerActionId": "httpRequest",
            "status": "enabled",
            "publisherInputs": { "projectId": project, "repository": id },
            "consumerInputs": {
                "url": target.url,
                "basicAuthUsername": "oast",
                "basicAuthPassword": target.secret.expose(),
            },
        });
        let call = match existing.map(|it| percent_encode(text_at(it, "/id"))) {
            Some(id) => {
                let path = format!("{subscriptions}/{id}?{VERSION}");
                HostCall::write(Webhooks, Method::PUT, path, body)
            }
            None => HostCall::post(Webhooks, format!("{subscriptions}?{VERSION}"), body),
        };
        client.call(&call).await?;
    }
    Ok(())
}
