//! GitHub checks, which only Apps can post.

use oast_http::Method;
use serde_json::{Value, json};

use super::github::{NAME_MAX, repository_path};
use super::{fetch_all_pages, text_at};
use crate::client::{GitHostClient, HostCall, HostLogin};
use crate::error::GitHostError;
use crate::product::HostPermission::Checks;
use crate::report::{CheckAnnotation, CheckReport, CommitState};
use crate::text::{code_block, first_lines, percent_encode, truncate_to_line};

/// Bytes in a check's summary, its text or an annotation's message.
const TEXT_MAX: usize = 65_535;
/// Annotations in one request.
const ANNOTATIONS_MAX: usize = 50;

/// Lists the App's checks of a commit.
async fn own_checks(
    client: &GitHostClient,
    commit: &str,
    query: &str,
) -> Result<Vec<Value>, GitHostError> {
    let HostLogin::App { id, .. } = &client.login else {
        let message = "cannot post checks: a GitHub App is required; set `host.app`";
        return Err(GitHostError::permanent(message));
    };
    let repository = repository_path(client);
    let path = format!("{repository}/commits/{commit}/check-runs?app_id={id}&{query}");
    fetch_all_pages(client, Checks, &path).await
}

/// The external ids of a commit's latest checks.
pub(crate) async fn checked_runs(
    client: &GitHostClient,
    commit: &str,
) -> Result<Vec<String>, GitHostError> {
    let checks = own_checks(client, commit, "filter=latest").await?;
    let ids = checks.iter().map(|check| text_at(check, "/external_id"));
    Ok(ids.map(str::to_owned).collect())
}

pub(crate) async fn post_check_run(
    client: &GitHostClient,
    report: &CheckReport,
) -> Result<u32, GitHostError> {
    let status = &report.status;
    let name = truncate_to_line(&status.context, NAME_MAX);
    let query = format!("filter=all&check_name={}", percent_encode(&name));
    let existing_checks = own_checks(client, &status.commit, &query).await?;
    let existing = existing_checks
        .iter()
        .max_by_key(|check| check["id"].as_u64());
    let (progress, conclusion) = match status.state {
        CommitState::Pending => ("queued", None),
        CommitState::Running => ("in_progress", None),
        CommitState::Success => ("completed", Some("success")),
        CommitState::Failure | CommitState::Error => ("completed", Some("failure")),
        CommitState::Cancelled => ("completed", Some("cancelled")),
        CommitState::Skipped => ("completed", Some("skipped")),
    };
    // GitHub shows the newest check of a name. An open one is taken over, even from another run, or
    // it would stay open. A completed one cannot be reopened, so a new one replaces it.
    let existing = existing.filter(|check| {
        let is_own = text_at(check, "/external_id") == report.external_id;
        check["status"] != "completed" || (is_own && conclusion.is_some())
    });
    // GitHub appends annotations, so a repeated request must not have them.
    let is_annotated = existing
        .and_then(|check| check["output"]["annotations_count"].as_u64())
        .is_some_and(|count| count > 0);
    let annotations = report.annotations.iter().take(ANNOTATIONS_MAX);
    let annotations: Vec<Value> = annotations.map(annotation_json).collect();
    let title = match truncate_to_line(&status.description, NAME_MAX) {
        empty if empty.is_empty() => name.clone(),
        title => title,
    };
    let mut body = json!({
        "name": name,
        "external_id": report.external_id,
        "details_url": status.url,
        "status": progress,
        "conclusion": conclusion,
        "output": {
            "title": title,
            "summary": code_block(&report.summary, TEXT_MAX),
            "text": report.log.as_deref().map(|log| code_block(log, TEXT_MAX)),
            "annotations": (!is_annotated && !annotations.is_empty()).then_some(annotations),
        },
    });
    let path = format!("{}/check-runs", repository_path(client));
    let call = match existing.and_then(|check| check["id"].as_u64()) {
        Some(id) => HostCall::write(Checks, Method::PATCH, format!("{path}/{id}"), body),
        None => {
            body["head_sha"] = status.commit.as_str().into();
            HostCall::post(Checks, path, body)
        }
    };
    client.call(&call).await.map(|_| 1)
}

fn annotation_json(annotation: &CheckAnnotation) -> Value {
    let number = annotation.line.max(1);
    let message = match annotation.message.trim() {
        "" => annotation.title.as_str(),
        message => message,
    };
    json!({
        "path": annotation.path,
        "start_line": number,
        "end_line": number,
        "annotation_level": "failure",
        "title": truncate_to_line(&annotation.title, NAME_MAX),
        "message": first_lines(message, TEXT_MAX),
    })
}
