//! The test host as GitHub, and as Gitea, whose API follows it.
//!
//! Fields and values come from GitHub's OpenAPI description, and the limits on requests from "Rate
//! limits for the REST API". The suite `gitea` repeats Gitea's cases against the real server.

use serde_json::{Value, json};

use super::app::{self, HOOK_CONFIG};
use super::shape::Shape::{self, Any, Commit, Flag, Line, Link, List, Map, Number, OneOf, Text};
use super::state::{HostState, RecordedHook, RecordedStatus, TOKEN, text, texts};
use super::wire::{TestReply, TestRequest};
use crate::product::{HostApi, HostPermission};
use crate::report::OpenPullRequest;

/// Requests that create content: per minute, and per hour.
const CONTENT_LIMITS: [(usize, u64); 2] = [(80, 60), (500, 3600)];
const STATUS: Shape = Map(&[
    ("state", OneOf(&["error", "failure", "pending", "success"])),
    ("context?", Line(255)),
    ("description?", Line(140)),
    ("target_url?", Link(2000)),
]);
const ANNOTATION: Shape = Map(&[
    ("path", Text(4096)),
    ("start_line", Number),
    ("end_line", Number),
    ("annotation_level", OneOf(&["notice", "warning", "failure"])),
    ("message", Text(65_536)),
    ("title?", Line(255)),
]);
const CHECK: Shape = Map(&[
    ("name", Line(255)),
    ("head_sha?", Commit),
    ("external_id?", Line(255)),
    ("details_url?", Link(2000)),
    ("status?", OneOf(&["queued", "in_progress", "completed"])),
    (
        "conclusion?",
        OneOf(&["cancelled", "failure", "neutral", "skipped", "success"]),
    ),
    (
        "output?",
        Map(&[
            ("title", Text(1024)),
            ("summary", Text(65_535)),
            ("text?", Text(65_535)),
            ("annotations?", List(&ANNOTATION, 50)),
        ]),
    ),
]);
const DEPLOYMENT: Shape = Map(&[
    ("ref", Commit),
    ("environment?", Line(255)),
    ("description?", Line(140)),
    ("payload?", Any),
    ("auto_merge", Flag),
    ("required_contexts", List(&Any, 0)),
]);
const DEPLOYMENT_STATES: [&str; 7] = [
    "error",
    "failure",
    "inactive",
    "in_progress",
    "queued",
    "pending",
    "success",
];
const DEPLOYMENT_STATUS: Shape = Map(&[
    ("state", OneOf(&DEPLOYMENT_STATES)),
    ("description?", Line(140)),
    ("log_url?", Link(2000)),
]);
const HOOK: Shape = Map(&[
    ("type?", OneOf(&["gitea"])),
    ("active", Flag),
    (
        "events",
        List(&OneOf(&["push", "create", "delete", "pull_request"]), 20),
    ),
    ("config", HOOK_CONFIG),
]);

pub(super) fn respond(
    state: &mut HostState,
    request: &TestRequest,
) -> Result<TestReply, TestReply> {
    let is_github = state.kind == HostApi::Github;
    if is_github && request.header("user-agent").is_empty() {
        return Err(state.violation(403, request, "there is no User-Agent"));
    }
    let (method, segments) = (request.method.as_str(), request.segments());
    if is_github && matches!(segments[..], ["app", ..] | [.., "installation"]) {
        return app::respond(state, request);
    }
    let token = request.header("authorization").strip_prefix("token ");
    let token = token.or_else(|| request.bearer()).unwrap_or_default();
    let is_read_only = state.app_token(token).map(|token| token.is_read_only);
    if token != TOKEN && is_read_only.is_none() {
        return Err(TestReply::error(401, "Bad credentials"));
    }
    let ["repos", "acme", "web", rest @ ..] = &segments[..] else {
        return Err(TestReply::error(404, "Not Found"));
    };
    let needs = match rest {
        ["pulls", ..] => HostPermission::PullRequests,
        ["statuses", ..] => HostPermission::Statuses,
        ["check-runs", ..] | [.., "check-runs"] => HostPermission::Checks,
        ["deployments", ..] => HostPermission::Deployments,
        ["hooks", ..] => HostPermission::Webhooks,
        _ => HostPermission::Repository,
    };
    if !(is_github && rest.is_empty()) {
        state.require(needs)?;
    }
    if is_read_only == Some(true) || (needs == HostPermission::Checks && is_read_only.is_none()) {
        return Err(state.violation(403, request, "this kind of token may not do this"));
    }
    if is_github && method != "GET" {
        state.count(request, &CONTENT_LIMITS)?;
    }
    match (method, rest) {
        ("GET", []) => Ok(TestReply::json(200, &json!({ "id": 1 }))),
        ("GET", ["commits"]) => state.linked_page(request, Vec::new()),
        ("GET", ["pulls"]) => {
            let all = state.pulls.iter().map(pull_request).collect();
            state.linked_page(request, all)
        }
        ("POST", ["statuses", commit]) => {
            let body = state.body(request, STATUS)?;
            state.find_commit(request, commit)?;
            state.statuses.push(RecordedStatus {
                commit: (*commit).to_owned(),
                context: text(&body["context"]),
                state: text(&body["state"]),
                description: text(&body["description"]),
                url: body["target_url"].as_str().map(str::to_owned),
                pull_request: None,
            });
            Ok(TestReply::json(201, &body))
        }
        ("GET", ["commits", commit, "statuses"]) => match state.find_commit(request, commit) {
            Ok(()) => Ok(TestReply::json(200, &json!([]))),
            Err(_) => Err(TestReply::error(404, "not found")),
        },
        (_, ["hooks", id @ ..]) => hooks(state, request, id.first().copied()),
        ("GET", ["commits", commit, "check-runs"]) => Ok(list_checks(state, request, commit)),
        ("POST", ["check-runs"]) => store_check(state, request, None),
        ("PATCH", ["check-runs", id]) => store_check(state, request, Some(id)),
        (_, ["deployments", rest @ ..]) if is_github => deployments(state, request, rest),
        _ => Err(state.violation(404, request, "there is no such operation")),
    }
}

fn pull_request(pull: &OpenPullRequest) -> Value {
    let source = if pull.fork { 2 } else { 1 };
    json!({
        "number": pull.number,
        "title": pull.title,
        "draft": pull.draft,
        "user": { "login": pull.author },
        "html_url": format!("https://host.invalid/acme/web/pull/{}", pull.number),
        "head": { "ref": pull.source_branch, "sha": pull.head, "repo": { "id": source } },
        "base": { "ref": pull.target_branch, "repo": { "id": 1 } },
    })
}

fn hooks(
    state: &mut HostState,
    request: &TestRequest,
    id: Option<&str>,
) -> Result<TestReply, TestReply> {
    match (request.method.as_str(), id) {
        ("GET", None) => {
            let listed = |it: &RecordedHook| json!({ "id": it.id, "config": { "url": it.url } });
            let all = state.hooks.iter().map(listed).collect();
            state.linked_page(request, all)
        }
        ("DELETE", Some(id)) => {
            state.hooks.retain(|hook| hook.id.to_string() != id);
            Ok(TestReply::json(204, &Value::Null))
        }
        ("POST", None) | ("PATCH", Some(_)) => {
            let body = state.body(request, HOOK)?;
            let url = text(&body["config"]["url"]);
            let is_github = state.kind == HostApi::Github;
            if body["active"] != true || body["type"].is_null() != is_github {
                return Err(state.violation(422, request, "`active` or `type` is wrong"));
            }
            if is_github && id.is_none() && state.hooks.iter().any(|hook| hook.url == url) {
                return Err(state.violation(422, request, "the hook already exists"));
            }
            // "Creating webhooks" in GitHub's manual allows 20 for each event of a repository.
            if is_github && id.is_none() && state.hooks.len() >= 20 {
                return Err(state.violation(422, request, "an event can have at most 20 hooks"));
            }
            let hook = RecordedHook {
                id: 0,
                url,
                secret: text(&body["config"]["secret"]),
                events: texts(&body["events"]),
            };
            state.store_hook(id, hook)
        }
        _ => Err(state.violation(404, request, "there is no such operation")),
    }
}

fn list_checks(state: &HostState, request: &TestRequest, commit: &str) -> TestReply {
    let name = request.parameter("check_name");
    let wants_all = request.parameter("filter").as_deref() == Some("all");
    let mut listed: Vec<&Value> = Vec::new();
    for check in state.checks.iter().rev() {
        let is_named = name.as_deref().is_none_or(|name| check["name"] == name);
        let is_latest = listed.iter().all(|later| later["name"] != check["name"]);
        if check["head_sha"] == commit && is_named && (wants_all || is_latest) {
            listed.push(check);
        }
    }
    let body = json!({ "total_count": listed.len(), "check_runs": listed });
    TestReply::json(200, &body)
}

fn store_check(
    state: &mut HostState,
    request: &TestRequest,
    id: Option<&str>,
) -> Result<TestReply, TestReply> {
    let mut check = state.body(request, CHECK)?;
    let is_complete = check["status"] == "completed";
    if is_complete == check["conclusion"].is_null() || id.is_none() == check["head_sha"].is_null() {
        return Err(state.violation(422, request, "`conclusion` or `head_sha` is wrong"));
    }
    let id = id.map_or(state.checks.len() + 1, |id| id.parse().unwrap_or(0));
    let mut annotations = Vec::new();
    if check["head_sha"].is_null() {
        let Some(earlier) = state.checks.get(id.wrapping_sub(1)).cloned() else {
            return Err(state.violation(404, request, "there is no such check"));
        };
        if earlier["status"] == "completed" && !is_complete {
            return Err(state.violation(422, request, "a completed check stays completed"));
        }
        check["head_sha"] = earlier["head_sha"].clone();
        let kept = earlier["output"]["annotations"].as_array();
        annotations.extend(kept.into_iter().flatten().cloned());
    } else {
        state.find_commit(request, &text(&check["head_sha"]))?;
        state.checks.push(Value::Null);
    }
    let added = check["output"]["annotations"].as_array();
    annotations.extend(added.into_iter().flatten().cloned());
    check["id"] = id.into();
    check["output"]["annotations_count"] = annotations.len().into();
    check["output"]["annotations"] = annotations.into();
    state.checks[id - 1] = check.clone();
    Ok(TestReply::json(200, &check))
}

fn deployments(
    state: &mut HostState,
    request: &TestRequest,
    rest: &[&str],
) -> Result<TestReply, TestReply> {
    match (request.method.as_str(), rest) {
        ("GET", []) => {
            let mut all = state.deployments.clone();
            for (parameter, field) in [("sha", "ref"), ("environment", "environment")] {
                let wanted = request.parameter(parameter);
                all.retain(|it| wanted.as_deref().is_none_or(|wanted| it[field] == wanted));
            }
            state.linked_page(request, all)
        }
        ("POST", []) => {
            let mut deployment = state.body(request, DEPLOYMENT)?;
            if deployment["auto_merge"] == true {
                return Err(state.violation(409, request, "this merges the default branch"));
            }
            state.find_commit(request, &text(&deployment["ref"]))?;
            deployment["id"] = (state.deployments.len() + 1).into();
            deployment["statuses"] = json!([]);
            state.deployments.push(deployment.clone());
            Ok(TestReply::json(201, &deployment))
        }
        ("POST", [id, "statuses"]) => {
            let status = state.body(request, DEPLOYMENT_STATUS)?;
            let index = id.parse::<usize>().unwrap_or(0).wrapping_sub(1);
            let deployment = state.deployments.get_mut(index);
            let statuses = deployment.and_then(|it| it["statuses"].as_array_mut());
            let statuses = statuses.ok_or_else(|| TestReply::error(404, "Not Found"))?;
            statuses.push(status.clone());
            Ok(TestReply::json(201, &status))
        }
        _ => Err(state.violation(404, request, "there is no such operation")),
    }
}
