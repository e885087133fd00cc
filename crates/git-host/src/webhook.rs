//! Authenticates and reads webhook deliveries.
//!
//! Every host can delay, repeat, reorder and lose deliveries, so their content is only a hint at
//! what to look at.

mod verify;

use std::borrow::Cow;

use oast_http::HeaderMap;
use serde_json::Value;

use crate::product::HostApi;
use crate::text::is_commit_id;
pub use verify::{app_webhook_secret, verify_webhook};

const BRANCH_PREFIX: &str = "refs/heads/";
/// GitHub's default content type, which Gitea has too.
const FORM: &str = "application/x-www-form-urlencoded";
/// The form field that holds the JSON.
const FORM_FIELD: &str = "payload";
/// The starts of the events that the farm's own statuses cause.
const ECHOES: [&str; 6] = [
    "status",
    "check_",
    "deployment",
    "repo:commit_status",
    "Pipeline Hook",
    "Job Hook",
];

/// What a delivery asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebhookMeaning {
    /// The host tests the webhook.
    Ping,
    /// GitHub or Gitea reports one branch with its commits.
    Push(BranchPush),
    /// Something else happened, which may have changed any ref or pull request.
    Change {
        /// The branches that the delivery names.
        branches: Vec<String>,
    },
    /// A user pressed a re-run button on GitHub.
    Rerun {
        /// The full commit id.
        commit: String,
        /// The check's external id. None for all checks of the commit.
        run: Option<String>,
    },
    /// The host reports a status, check or deployment.
    Echo,
}

/// A branch moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchPush {
    /// The branch's name.
    pub branch: String,
    /// None if the branch is new.
    pub before: Option<String>,
    /// None if the branch was deleted.
    pub commit: Option<String>,
}

fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

/// The JSON of a delivery: the body, or a field of its form.
fn json_payload<'b>(headers: &HeaderMap, body: &'b [u8]) -> Result<Cow<'b, [u8]>, String> {
    let kind = header_text(headers, "content-type").unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default();
    if !kind.trim().eq_ignore_ascii_case(FORM) {
        return Ok(Cow::Borrowed(body));
    }
    let mut fields = form_urlencoded::parse(body);
    let field = fields.find(|(name, _)| name == FORM_FIELD);
    let (_, json) = field.ok_or("the form has no `payload` field")?;
    Ok(Cow::Owned(json.into_owned().into_bytes()))
}

/// The `OWNER/NAME` that an authenticated delivery to a GitHub App is about.
pub fn app_delivery_repository(headers: &HeaderMap, body: &[u8]) -> Option<String> {
    let event: Value = serde_json::from_slice(&json_payload(headers, body).ok()?).ok()?;
    Some(event["repository"]["full_name"].as_str()?.to_owned())
}

/// Reads a delivery that [`verify_webhook`] has accepted.
///
/// # Errors
/// The delivery does not have the host's format.
pub fn read_webhook(
    api: HostApi,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<WebhookMeaning, String> {
    let json = json_payload(headers, body)?;
    let parsed = serde_json::from_slice::<Value>(&json);
    let name = match api {
        HostApi::Github => header_text(headers, "x-github-event"),
        HostApi::Gitea => {
            header_text(headers, "x-gitea-event").or_else(|| header_text(headers, "x-github-event"))
        }
        HostApi::Gitlab => header_text(headers, "x-gitlab-event"),
        HostApi::Bitbucket => header_text(headers, "x-event-key"),
        HostApi::AzureDevops => None,
    };
    let name = name.unwrap_or_default();
    if matches!(name, "ping" | "diagnostics:ping") {
        return Ok(WebhookMeaning::Ping);
    }
    if name == "push" {
        let push = parsed.map_err(|error| error.to_string());
        let push = push.and_then(|event| read_push(&event));
        return push.map_err(|why| format!("this is not a push event: {why}"));
    }
    // Bitbucket cuts large bodies, and the event is still a reason to look.
    let event = parsed.unwrap_or_default();
    if api == HostApi::Github
        && let Some(rerun) = read_rerun(name, &event)
    {
        return Ok(rerun);
    }
    if ECHOES.iter().any(|echo| name.starts_with(echo)) {
        return Ok(WebhookMeaning::Echo);
    }
    let mut branches: Vec<String> = named_branches(api, &event).map(str::to_owned).collect();
    branches.sort_unstable();
    branches.dedup();
    Ok(WebhookMeaning::Change { branches })
}

fn read_push(event: &Value) -> Result<WebhookMeaning, String> {
    let reference = event["ref"].as_str().ok_or("`ref` is not a string")?;
    let after = event["after"].as_str().ok_or("`after` is not a string")?;
    let Some(branch) = reference.strip_prefix(BRANCH_PREFIX) else {
        let branches = Vec::new();
        return Ok(WebhookMeaning::Change { branches });
    };
    if !is_commit_id(after) {
        return Err("`after` is not a commit ID".to_owned());
    }
    // An id of zeros stands for a branch that does not exist.
    let exists = |id: &&str| is_commit_id(id) && id.bytes().any(|digit| digit != b'0');
    let commit = Some(after).filter(|id| exists(id) && event["deleted"] != true);
    Ok(WebhookMeaning::Push(BranchPush {
        branch: branch.to_owned(),
        before: event["before"].as_str().filter(exists).map(str::to_owned),
        commit: commit.map(str::to_owned),
    }))
}

fn read_rerun(name: &str, event: &Value) -> Option<WebhookMeaning> {
    if !matches!(name, "check_run" | "check_suite") || event["action"] != "rerequested" {
        return None;
    }
    let check = &event[name];
    let run = match name {
        "check_run" => Some(check["external_id"].as_str()?.to_owned()),
        _ => None,
    };
    let commit = check["head_sha"].as_str().filter(|id| is_commit_id(id))?;
    let commit = commit.to_owned();
    Some(WebhookMeaning::Rerun { commit, run })
}

fn named_branches(api: HostApi, event: &Value) -> impl Iterator<Item = &str> {
    fn of_ref(name: &Value) -> Option<&str> {
        name.as_str()?.strip_prefix(BRANCH_PREFIX)
    }
    fn each(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }
    let names: Vec<Option<&str>> = match api {
        // The events `create` and `delete` have the name with or without its prefix.
        HostApi::Github | HostApi::Gitea if event["ref_type"] == "branch" => {
            vec![of_ref(&event["ref"]).or_else(|| event["ref"].as_str())]
        }
        HostApi::Github | HostApi::Gitea => Vec::new(),
        HostApi::Gitlab => vec![of_ref(&event["ref"])],
        HostApi::AzureDevops => each(&event["resource"]["refUpdates"])
            .map(|update| of_ref(&update["name"]))
            .collect(),
        HostApi::Bitbucket => each(&event["push"]["changes"])
            .flat_map(|change| [&change["old"], &change["new"]])
            .filter(|side| side["type"] == "branch")
            .map(|side| side["name"].as_str())
            .collect(),
    };
    names.into_iter().flatten()
}
