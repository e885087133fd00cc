//! The test host as Azure DevOps, GitLab and Bitbucket Cloud.
//!
//! | Rules | Source |
//! | --- | --- |
//! | Azure DevOps: fields and values | REST API 7.1: "Statuses", "Pull Request Statuses", "Subscriptions" |
//! | GitLab: fields and values | docs.gitlab.com/api/commits and `/api/project_webhooks` |
//! | GitLab: no transition to the same state | jenkinsci/gitlab-plugin#885, ovh/cds#4042 |
//! | GitLab: a fork's commit needs `ref` | python-gitlab/python-gitlab#198 |
//! | Bitbucket: a key of 40 characters | buildbot/buildbot#7049 |
//! | Bitbucket: lengths of name and URL | jenkinsci/bitbucket-branch-source-plugin#928 |
//! | Bitbucket: a host name with a dot | nishio-dens/bitbucket-pullrequest-builder-plugin#174 |
//! | Bitbucket: requests per hour | "API request limits" in Atlassian's manual |
//!
//! The other lengths, and GitLab's requests per minute, are cautious assumptions.

use serde_json::{Value, json};

use super::shape::Shape::{self, Flag, Line, Link, List, Map, Number, OneOf, Text};
use super::state::{HostState, RecordedHook, RecordedStatus, TOKEN, text, texts};
use super::wire::{TestReply, TestRequest};
use crate::product::HostPermission::{PullRequests, Repository, Statuses, Webhooks};
use crate::report::OpenPullRequest;

const AZURE_PROJECT: &str = "11111111-0000-4000-8000-000000000001";
const AZURE_REPOSITORY: &str = "22222222-0000-4000-8000-000000000002";
const AZURE_STATUS: Shape = Map(&[
    ("state", OneOf(&["pending", "succeeded", "failed", "error"])),
    (
        "context",
        Map(&[("genre?", Line(255)), ("name", Text(255))]),
    ),
    ("description?", Line(4000)),
    ("targetUrl?", Link(2000)),
    ("iterationId?", Number),
]);
const AZURE_EVENTS: [&str; 4] = [
    "git.push",
    "git.pullrequest.created",
    "git.pullrequest.updated",
    "git.pullrequest.merged",
];
const AZURE_HOOK: Shape = Map(&[
    ("publisherId", OneOf(&["tfs"])),
    ("eventType", OneOf(&AZURE_EVENTS)),
    ("resourceVersion?", OneOf(&["1.0"])),
    ("consumerId", OneOf(&["webHooks"])),
    ("consumerActionId", OneOf(&["httpRequest"])),
    ("status?", OneOf(&["enabled"])),
    (
        "publisherInputs",
        Map(&[
            ("projectId", OneOf(&[AZURE_PROJECT])),
            ("repository", OneOf(&[AZURE_REPOSITORY])),
        ]),
    ),
    (
        "consumerInputs",
        Map(&[
            ("url", Link(2000)),
            ("basicAuthUsername", Text(255)),
            ("basicAuthPassword", Text(255)),
        ]),
    ),
]);
const GITLAB_STATUS: Shape = Map(&[
    (
        "state",
        OneOf(&["pending", "running", "success", "failed", "canceled"]),
    ),
    ("name?", Line(255)),
    ("description?", Line(255)),
    ("target_url?", Link(255)),
    ("ref?", Text(1020)),
]);
const GITLAB_HOOK: Shape = Map(&[
    ("url", Link(2000)),
    ("token", Line(1000)),
    ("push_events?", Flag),
    ("tag_push_events?", Flag),
    ("merge_requests_events?", Flag),
    ("enable_ssl_verification?", Flag),
]);
const BITBUCKET_STATUS: Shape = Map(&[
    ("key", Text(40)),
    (
        "state",
        OneOf(&["INPROGRESS", "SUCCESSFUL", "FAILED", "STOPPED"]),
    ),
    ("name?", Line(255)),
    ("description?", Line(255)),
    ("url", Link(450)),
    ("refname?", Text(4096)),
]);
const BITBUCKET_EVENTS: [&str; 5] = [
    "repo:push",
    "pullrequest:created",
    "pullrequest:updated",
    "pullrequest:fulfilled",
    "pullrequest:rejected",
];
const BITBUCKET_HOOK: Shape = Map(&[
    ("description", Line(255)),
    ("url", Link(2000)),
    ("secret", Line(128)),
    ("active", Flag),
    ("events", List(&OneOf(&BITBUCKET_EVENTS), 30)),
]);

fn found(body: &Value) -> Result<TestReply, TestReply> {
    Ok(TestReply::json(200, body))
}

/// Stores a status from the fields with its name and link.
fn record(state: &mut HostState, commit: &str, body: &Value, [name, url]: [&str; 2]) -> TestReply {
    state.statuses.push(RecordedStatus {
        commit: commit.to_owned(),
        context: text(&body[name]),
        state: text(&body["state"]),
        description: text(&body["description"]),
        url: body[url].as_str().map(str::to_owned),
        pull_request: body["pullRequest"].as_u64(),
    });
    TestReply::json(201, body)
}

pub(super) fn azure(state: &mut HostState, request: &TestRequest) -> Result<TestReply, TestReply> {
    if request.password().as_deref() != Some(TOKEN) {
        return Err(TestReply::error(203, "Sign in"));
    }
    if request.parameter("api-version").as_deref() != Some("7.1") {
        return Err(state.violation(400, request, "there is no api-version"));
    }
    let segments = request.segments();
    let rest = match &segments[..] {
        ["_apis", "hooks", "subscriptions", id @ ..] => {
            return azure_hooks(state, request, id.first().copied());
        }
        ["acme", "_apis", "git", "repositories", "web", rest @ ..] => rest,
        _ => return Err(TestReply::error(404, "Not Found")),
    };
    let pull = rest.get(1).and_then(|number| number.parse::<u64>().ok());
    let pull = state.pulls.iter().find(|it| Some(it.number) == pull);
    let head = pull.map(|pull| (pull.number, pull.head.clone()));
    let (commit, pull_request) = match (request.method.as_str(), rest, head) {
        ("GET", [], _) => {
            state.require(Repository)?;
            return found(&json!({ "id": AZURE_REPOSITORY, "project": { "id": AZURE_PROJECT } }));
        }
        ("GET", ["pullrequests"], _) => {
            state.require(PullRequests)?;
            let all = state.pulls.iter().map(azure_pull_request).collect();
            let (page, _) = state.page(request, ("$top", 1000), all)?;
            return found(&json!({ "count": page.len(), "value": page }));
        }
        ("GET", ["pullRequests", _, "iterations"], Some((_, head))) => {
            let of = |id: u32, at: &str| json!({ "id": id, "sourceRefCommit": { "commitId": at } });
            return found(&json!({ "value": [of(1, &"e".repeat(40)), of(2, &head)] }));
        }
        ("GET", ["pullRequests", _, "iterations"], None) => return found(&json!({ "value": [] })),
        ("POST", ["commits", commit, "statuses"], _) => ((*commit).to_owned(), None),
        ("POST", ["pullRequests", _, "statuses"], Some((number, head))) => (head, Some(number)),
        _ => return Err(state.violation(404, request, "there is no such operation")),
    };
    state.require(Statuses)?;
    let mut body = state.body(request, AZURE_STATUS)?;
    if body["iterationId"].as_u64() != pull_request.map(|_| 2) {
        return Err(state.violation(400, request, "the iteration is not the commit's"));
    }
    state.find_commit(request, &commit)?;
    let (genre, name) = (&body["context"]["genre"], &body["context"]["name"]);
    let context = format!("{}/{}", text(genre), text(name));
    body["context"] = context.trim_start_matches('/').into();
    body["pullRequest"] = json!(pull_request);
    Ok(record(state, &commit, &body, ["context", "targetUrl"]))
}

fn azure_pull_request(pull: &OpenPullRequest) -> Value {
    let source = format!("refs/heads/{}", pull.source_branch);
    let mut listed = json!({
        "pullRequestId": pull.number,
        "title": pull.title,
        "isDraft": pull.draft,
        "createdBy": { "displayName": pull.author },
        "sourceRefName": source,
        "targetRefName": format!("refs/heads/{}", pull.target_branch),
        "lastMergeSourceCommit": { "commitId": pull.head },
    });
    if pull.fork {
        listed["sourceRefName"] = format!("refs/pull/{}/source", pull.number).into();
        listed["forkSource"] = json!({ "name": source });
    }
    listed
}

fn azure_hooks(
    state: &mut HostState,
    request: &TestRequest,
    id: Option<&str>,
) -> Result<TestReply, TestReply> {
    state.require(Webhooks)?;
    match (request.method.as_str(), id) {
        ("GET", None) => {
            let listed = state.hooks.iter().map(|hook| {
                json!({
                    "id": hook.id.to_string(),
                    "eventType": hook.events[0],
                    "publisherInputs": { "repository": AZURE_REPOSITORY },
                    "consumerInputs": { "url": hook.url },
                })
            });
            found(&json!({ "value": listed.collect::<Value>() }))
        }
        ("POST", None) | ("PUT", Some(_)) => {
            let body = state.body(request, AZURE_HOOK)?;
            let hook = RecordedHook {
                id: 0,
                url: text(&body["consumerInputs"]["url"]),
                secret: text(&body["consumerInputs"]["basicAuthPassword"]),
                events: vec![text(&body["eventType"])],
            };
            state.store_hook(id, hook)
        }
        _ => Err(state.violation(404, request, "there is no such operation")),
    }
}

pub(super) fn gitlab(state: &mut HostState, request: &TestRequest) -> Result<TestReply, TestReply> {
    if request.bearer() != Some(TOKEN) {
        return Err(TestReply::error(401, "401 Unauthorized"));
    }
    state.count(request, &[(2000, 60)])?;
    let segments = request.segments();
    let ["projects", "acme%2Fweb", rest @ ..] = &segments[..] else {
        return Err(TestReply::error(404, "404 Project Not Found"));
    };
    match (request.method.as_str(), rest) {
        ("GET", []) => state.require(Repository).and(found(&json!({ "id": 1 }))),
        ("GET", ["merge_requests"]) if request.parameter("state").as_deref() == Some("opened") => {
            state.require(PullRequests)?;
            let all = state.pulls.iter().map(merge_request).collect();
            state.linked_page(request, all)
        }
        ("POST", ["statuses", commit]) => {
            state.require(Statuses)?;
            let body = state.body(request, GITLAB_STATUS)?;
            state.find_commit(request, commit)?;
            let is_fork = state.pulls.iter().any(|it| it.fork && it.head == *commit);
            if is_fork && body["ref"].is_null() {
                return Err(state.violation(404, request, "no branch has the commit"));
            }
            let mut earlier = state.statuses.iter();
            let last = earlier.rfind(|it| it.commit == *commit && body["name"] == *it.context);
            let from = last.map_or("", |status| status.state.as_str());
            let to = body["state"].as_str().unwrap_or_default();
            if matches!(
                (from, to),
                ("pending", "pending") | ("running", "pending" | "running")
            ) {
                return Err(TestReply::error(400, "Cannot transition status"));
            }
            Ok(record(state, commit, &body, ["name", "target_url"]))
        }
        ("GET", ["hooks"]) => {
            state.require(Webhooks)?;
            let listed = |hook: &RecordedHook| json!({ "id": hook.id, "url": hook.url });
            let all = state.hooks.iter().map(listed).collect();
            state.linked_page(request, all)
        }
        ("POST", ["hooks"]) | ("PUT", ["hooks", _]) => {
            state.require(Webhooks)?;
            let body = state.body(request, GITLAB_HOOK)?;
            let events = [
                ("push_events", "Push Hook"),
                ("tag_push_events", "Tag Push Hook"),
                ("merge_requests_events", "Merge Request Hook"),
            ];
            let events = events.into_iter().filter(|(flag, _)| body[*flag] == true);
            let hook = RecordedHook {
                id: 0,
                url: text(&body["url"]),
                secret: text(&body["token"]),
                events: events.map(|(_, name)| name.to_owned()).collect(),
            };
            state.store_hook(rest.get(1).copied(), hook)
        }
        _ => Err(state.violation(404, request, "there is no such operation")),
    }
}

fn merge_request(pull: &OpenPullRequest) -> Value {
    let source = if pull.fork { 2 } else { 1 };
    json!({
        "iid": pull.number,
        "title": pull.title,
        "draft": pull.draft,
        "author": { "username": pull.author },
        "sha": pull.head,
        "source_branch": pull.source_branch,
        "target_branch": pull.target_branch,
        "source_project_id": source,
        "target_project_id": 1,
        "web_url": format!("https://host.invalid/acme/web/-/merge_requests/{}", pull.number),
    })
}

pub(super) fn bitbucket(
    state: &mut HostState,
    request: &TestRequest,
) -> Result<TestReply, TestReply> {
    if request.bearer() != Some(TOKEN) && request.password().as_deref() != Some(TOKEN) {
        return Err(TestReply::error(401, "Unauthorized"));
    }
    state.count(request, &[(1000, 3600)])?;
    let segments = request.segments();
    let rest = match &segments[..] {
        ["repositories", owner, "web", "commit", start] => {
            let mut pulls = state.pulls.iter();
            let pull = pulls.find(|it| it.head.starts_with(start) && it.fork == (*owner == "fork"));
            let pull = pull.ok_or_else(|| TestReply::error(404, "Commit not found"))?;
            return found(&json!({ "hash": pull.head }));
        }
        ["repositories", "acme", "web", rest @ ..] => rest,
        _ => return Err(TestReply::error(404, "Not Found")),
    };
    let all: Vec<Value> = match (request.method.as_str(), rest) {
        ("GET", []) => return state.require(Repository).and(found(&json!({}))),
        ("GET", ["pullrequests"]) => {
            state.require(PullRequests)?;
            state.pulls.iter().map(bitbucket_pull_request).collect()
        }
        ("GET", ["hooks"]) => {
            state.require(Webhooks)?;
            let hooks = state.hooks.iter();
            let listed = hooks.map(|it| json!({ "uuid": format!("{{{}}}", it.id), "url": it.url }));
            listed.collect()
        }
        ("POST", ["commit", commit, "statuses", "build"]) => {
            state.require(Statuses)?;
            let body = state.body(request, BITBUCKET_STATUS)?;
            let url = text(&body["url"]);
            if !url.split('/').nth(2).is_some_and(|host| host.contains('.')) {
                return Err(state.violation(400, request, "the URL's host has no dot"));
            }
            state.find_commit(request, commit)?;
            return Ok(record(state, commit, &body, ["name", "url"]));
        }
        ("POST", ["hooks"]) | ("PUT", ["hooks", _]) => {
            state.require(Webhooks)?;
            let body = state.body(request, BITBUCKET_HOOK)?;
            let hook = RecordedHook {
                id: 0,
                url: text(&body["url"]),
                secret: text(&body["secret"]),
                events: texts(&body["events"]),
            };
            let id = rest
                .get(1)
                .map(|id| id.replace("%7B", "").replace("%7D", ""));
            return state.store_hook(id.as_deref(), hook);
        }
        _ => return Err(state.violation(404, request, "there is no such operation")),
    };
    let (page, has_more) = state.page(request, ("pagelen", 50), all)?;
    found(&json!({ "values": page, "next": has_more.then_some("http://next.invalid") }))
}

fn bitbucket_pull_request(pull: &OpenPullRequest) -> Value {
    let source = if pull.fork { "fork/web" } else { "acme/web" };
    let link = format!(
        "https://host.invalid/acme/web/pull-requests/{}",
        pull.number
    );
    json!({
        "id": pull.number,
        "title": pull.title,
        "draft": pull.draft,
        "author": { "display_name": pull.author },
        "links": { "html": { "href": link } },
        "source": {
            "branch": { "name": pull.source_branch },
            "commit": { "hash": pull.head.get(..12) },
            "repository": { "full_name": source },
        },
        "destination": {
            "branch": { "name": pull.target_branch },
            "repository": { "full_name": "acme/web" },
        },
    })
}
