//! Webhook deliveries in each host's documented shape.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use oast_http::HeaderMap;
use ring::hmac::{HMAC_SHA256, Key, sign};
use serde_json::{Value, json};

use super::app;
use crate::product::HostApi;
use crate::text::to_hex;

/// Something that a host reports.
#[derive(Clone, Copy, Debug)]
pub enum TestHostEvent<'a> {
    /// A ref moved. An id of zeros stands for a ref that does not exist.
    Push {
        /// The full name, such as `refs/heads/main`.
        reference: &'a str,
        /// Its earlier commit.
        before: &'a str,
        /// Its new commit.
        after: &'a str,
    },
    /// A pull request with this number changed.
    PullRequest(u64),
    /// A user pressed a re-run button on GitHub.
    Rerun {
        /// The checked commit.
        commit: &'a str,
        /// The check's external id, or none for all checks.
        run: Option<&'a str>,
    },
}

impl TestHostEvent<'_> {
    pub(super) fn name_on(&self, kind: HostApi) -> &'static str {
        match (*self, kind) {
            (Self::Rerun { run: Some(_), .. }, _) => "check_run",
            (Self::Rerun { run: None, .. }, _) => "check_suite",
            (Self::Push { after, .. }, HostApi::Gitea) if is_zero(after) => "delete",
            (Self::Push { .. }, HostApi::Github | HostApi::Gitea) => "push",
            (Self::Push { .. }, HostApi::AzureDevops) => "git.push",
            (Self::Push { .. }, HostApi::Bitbucket) => "repo:push",
            (Self::Push { reference, .. }, _) if reference.starts_with("refs/tags/") => {
                "Tag Push Hook"
            }
            (Self::Push { .. }, HostApi::Gitlab) => "Push Hook",
            (Self::PullRequest(_), HostApi::Github | HostApi::Gitea) => "pull_request",
            (Self::PullRequest(_), HostApi::AzureDevops) => "git.pullrequest.updated",
            (Self::PullRequest(_), HostApi::Bitbucket) => "pullrequest:updated",
            (Self::PullRequest(_), HostApi::Gitlab) => "Merge Request Hook",
        }
    }

    fn payload(&self, kind: HostApi) -> Value {
        let event = self.name_on(kind);
        match *self {
            Self::Push {
                reference,
                before,
                after,
            } => {
                let (sort, name) = match reference.strip_prefix("refs/tags/") {
                    Some(tag) => ("tag", tag),
                    None => ("branch", reference.trim_start_matches("refs/heads/")),
                };
                let side = |id: &str| {
                    let side = json!({ "type": sort, "name": name, "target": { "hash": id } });
                    (!is_zero(id)).then_some(side)
                };
                let update =
                    json!({ "name": reference, "oldObjectId": before, "newObjectId": after });
                match event {
                    "delete" => json!({ "ref": name, "ref_type": sort }),
                    "git.push" => json!({ "resource": { "refUpdates": [update] } }),
                    "repo:push" => {
                        json!({ "push": { "changes": [{ "old": side(before), "new": side(after) }] } })
                    }
                    _ => json!({ "ref": reference, "before": before, "after": after }),
                }
            }
            Self::PullRequest(number) => match kind {
                HostApi::AzureDevops => json!({ "resource": { "pullRequestId": number } }),
                HostApi::Gitlab => json!({ "object_attributes": { "iid": number } }),
                HostApi::Bitbucket => json!({ "pullrequest": { "id": number } }),
                _ => json!({ "action": "synchronize", "number": number }),
            },
            Self::Rerun { commit, run } => {
                let mut payload = json!({ "action": "rerequested" });
                payload[event] = json!({ "head_sha": commit, "external_id": run });
                payload
            }
        }
    }
}

fn is_zero(id: &str) -> bool {
    id.bytes().all(|digit| digit == b'0')
}

/// A delivery that has not been sent.
#[derive(Clone, Debug)]
pub struct TestDelivery {
    /// The webhook's URL.
    pub url: String,
    /// The headers, with names in lower case.
    pub headers: Vec<(&'static str, String)>,
    /// The JSON.
    pub body: String,
}

impl TestDelivery {
    /// The delivery of an event to a webhook with this URL and secret.
    pub fn new(kind: HostApi, event: &TestHostEvent<'_>, url: &str, secret: &str) -> TestDelivery {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        let id = format!("delivery-{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let name = event.name_on(kind).to_owned();
        let mut payload = event.payload(kind);
        match kind {
            HostApi::AzureDevops => payload["eventType"] = name.as_str().into(),
            HostApi::Gitlab => payload["project"] = json!({ "path_with_namespace": "acme/web" }),
            _ => payload["repository"] = json!({ "full_name": "acme/web" }),
        }
        let body = payload.to_string();
        let digits =
            to_hex(sign(&Key::new(HMAC_SHA256, secret.as_bytes()), body.as_bytes()).as_ref());
        let signature = format!("sha256={digits}");
        let mut headers = match kind {
            HostApi::Github => vec![
                ("x-github-event", name),
                ("x-github-delivery", id),
                ("x-github-hook-installation-target-id", app::ID.to_string()),
                ("x-hub-signature-256", signature),
            ],
            HostApi::Gitea => vec![
                ("x-gitea-event", name),
                ("x-gitea-delivery", id),
                ("x-gitea-signature", digits),
            ],
            HostApi::Gitlab => vec![
                ("x-gitlab-event", name),
                ("idempotency-key", id),
                ("x-gitlab-token", secret.to_owned()),
            ],
            HostApi::Bitbucket => vec![
                ("x-event-key", name),
                ("x-request-uuid", id),
                ("x-hub-signature", signature),
            ],
            HostApi::AzureDevops => {
                let pair = BASE64.encode(format!("oast:{secret}"));
                vec![("authorization", format!("Basic {pair}"))]
            }
        };
        headers.push(("content-type", "application/json".to_owned()));
        let url = url.to_owned();
        TestDelivery { url, headers, body }
    }

    /// The headers as a server gets them.
    ///
    /// # Panics
    /// A value is invalid.
    pub fn header_map(&self) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in &self.headers {
            map.insert(*name, value.parse().expect("a valid header"));
        }
        map
    }

    /// Sends it without TLS, and blocks until the response has come. Returns its status and body.
    ///
    /// # Panics
    /// There is no response.
    pub fn send(&self) -> (u16, String) {
        let target = self.url.strip_prefix("http://").expect("an HTTP URL");
        let (address, path) = target.split_once('/').expect("a path");
        let mut lines = vec![
            format!("POST /{path} HTTP/1.1"),
            format!("host: {address}"),
            format!("content-length: {}", self.body.len()),
            "connection: close".to_owned(),
        ];
        let headers = self.headers.iter();
        lines.extend(headers.map(|(name, value)| format!("{name}: {value}")));
        lines.extend([String::new(), self.body.clone()]);
        let mut stream = TcpStream::connect(address).expect("the farm listens");
        let request = lines.join("\r\n");
        stream.write_all(request.as_bytes()).expect("it is sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        (head[9..12].parse().expect("a status"), body.to_owned())
    }
}
