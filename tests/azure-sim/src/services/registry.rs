//! Container Registry: one registry, whose address is the simulator's own.
//!
//! An Entra ID token buys a refresh token, which buys an access token for one repository. Without
//! the right to pull, the exchange succeeds and the pull is refused. Content is added with
//! [`Registry::add`], not by the push protocol.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::dice::Dice;
use crate::services::identity::{Identity, Principal};
use crate::time::Moment;
use crate::wire::http::{Content, Method, Reply, Request};

/// The audience of the Entra ID tokens that the exchange accepts.
pub const AUDIENCE: &str = "https://containerregistry.azure.net";
/// The action of the role AcrPull.
pub const PULL: &str = "Microsoft.ContainerRegistry/registries/pull/read";
/// The user name that goes with a refresh token.
const TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";
const REFRESH_LIFE_MS: u64 = 3 * 3_600_000;
const ACCESS_LIFE_MS: u64 = 75 * 60_000;
/// The read operations per minute of the Basic tier.
const READS_PER_MINUTE: u32 = 1000;

/// The registry's content and tokens.
#[derive(Debug, Default)]
pub struct Registry {
    /// By repository, and by tag or digest.
    content: BTreeMap<(String, String), Bytes>,
    refresh_tokens: BTreeMap<String, (Principal, Moment)>,
    /// The repository that each token opens, if any, and its expiry.
    access_tokens: BTreeMap<String, (Option<String>, Moment)>,
    /// The current minute and its reads.
    reads: (u64, u32),
}

impl Registry {
    /// Whether a path belongs to the registry.
    #[must_use]
    pub fn serves(path: &str) -> bool {
        path.starts_with("/v2/") || matches!(path, "/oauth2/exchange" | "/oauth2/token")
    }

    /// Adds a blob, or a manifest with its tag. Returns the digest.
    pub fn add(&mut self, repository: &str, tag: Option<&str>, bytes: &[u8]) -> String {
        let digest = digest_of(bytes);
        for name in tag.into_iter().chain([digest.as_str()]) {
            let key = (repository.to_owned(), name.to_owned());
            self.content.insert(key, Bytes::copy_from_slice(bytes));
        }
        digest
    }

    /// Handles a request.
    pub fn answer(
        &mut self,
        request: &Request,
        identity: &Identity,
        now: Moment,
        dice: &mut Dice,
    ) -> Reply {
        match (request.method, request.path.as_str()) {
            (Method::Post, "/oauth2/exchange") => self.exchange(request, identity, now, dice),
            (Method::Get, "/oauth2/token") => self.access_token(request, identity, now, dice),
            (Method::Get | Method::Head, _) => self.read(request, now),
            _ => error(405, "UNSUPPORTED", "The operation is unsupported."),
        }
    }

    fn exchange(
        &mut self,
        request: &Request,
        identity: &Identity,
        now: Moment,
        dice: &mut Dice,
    ) -> Reply {
        let body = String::from_utf8_lossy(&request.body);
        let form = Request::at(Method::Post, &format!("/?{body}"));
        if form.parameter("grant_type") != Some("access_token")
            || form.parameter("service") != Some(service(request))
        {
            return error(400, "REQUEST_BODY_INVALID", "Request body is invalid.");
        }
        let token = form.parameter("access_token");
        let Some(who) = token.and_then(|token| identity.holder(token, AUDIENCE, now)) else {
            return unauthorized();
        };
        let token = format!("acr-refresh-{}", dice.guid());
        let grant = (who, now.after(REFRESH_LIFE_MS));
        self.refresh_tokens.insert(token.clone(), grant);
        Reply::json(200, json!({ "refresh_token": token }))
    }

    fn access_token(
        &mut self,
        request: &Request,
        identity: &Identity,
        now: Moment,
        dice: &mut Dice,
    ) -> Reply {
        let grant = password(request).and_then(|token| self.refresh_tokens.get(&token));
        let Some((who, _)) = grant.filter(|(_, expires)| now < *expires) else {
            return unauthorized();
        };
        let scope = request.parameter("scope");
        let repository = scope
            .and_then(|scope| scope.strip_prefix("repository:")?.strip_suffix(":pull"))
            .filter(|_| identity.authorize(who, PULL, &request.path).is_ok());
        let token = format!("acr-access-{}", dice.guid());
        let grant = (repository.map(str::to_owned), now.after(ACCESS_LIFE_MS));
        self.access_tokens.insert(token.clone(), grant);
        Reply::json(200, json!({ "access_token": token }))
    }

    fn read(&mut self, request: &Request, now: Moment) -> Reply {
        let path = request.path.trim_start_matches("/v2/");
        let parts = path.rsplit_once("/manifests/");
        let (repository, name) = parts
            .or_else(|| path.rsplit_once("/blobs/"))
            .unwrap_or_default();
        let token = request.header("authorization");
        let grant = token.and_then(|token| self.access_tokens.get(token.strip_prefix("Bearer ")?));
        let is_allowed = grant
            .is_some_and(|(opens, expires)| opens.as_deref() == Some(repository) && now < *expires);
        if !is_allowed {
            let challenge = format!(
                "Bearer realm=\"{}/oauth2/token\",service=\"{}\",scope=\"repository:{repository}:pull\"",
                request.base.trim_end_matches('/'),
                service(request)
            );
            return unauthorized().with("www-authenticate", challenge);
        }
        let minute = now.seconds() / 60;
        let earlier = if self.reads.0 == minute {
            self.reads.1
        } else {
            0
        };
        self.reads = (minute, earlier + 1);
        if earlier >= READS_PER_MINUTE {
            let delay = 60 - now.seconds() % 60;
            let refusal = error(429, "TOOMANYREQUESTS", "Too many requests.");
            return refusal.with("retry-after", delay.to_string());
        }
        let Some(bytes) = self.content.get(&(repository.to_owned(), name.to_owned())) else {
            return match parts {
                Some(_) => error(404, "MANIFEST_UNKNOWN", "manifest unknown"),
                None => error(404, "BLOB_UNKNOWN", "blob unknown to registry"),
            };
        };
        let mut reply = Reply::empty(200).with("docker-content-digest", digest_of(bytes));
        if request.method == Method::Get {
            reply.content = Content::Bytes(bytes.clone());
        }
        reply
    }
}

/// The registry's login server.
fn service(request: &Request) -> &str {
    let host = request.base.rsplit("://").next().unwrap_or_default();
    host.trim_end_matches('/')
}

/// The refresh token in a request's basic authentication.
fn password(request: &Request) -> Option<String> {
    let encoded = request.header("authorization")?.strip_prefix("Basic ")?;
    let pair = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    Some(pair.strip_prefix(TOKEN_USER)?.strip_prefix(':')?.to_owned())
}

fn digest_of(bytes: &[u8]) -> String {
    let digits: Vec<String> = Sha256::digest(bytes)
        .iter()
        .map(|b| format!("{b:02x}"))
        .collect();
    format!("sha256:{}", digits.concat())
}

fn unauthorized() -> Reply {
    error(401, "UNAUTHORIZED", "authentication required")
}

fn error(status: u16, code: &str, message: &str) -> Reply {
    Reply::json(
        status,
        json!({ "errors": [{ "code": code, "message": message }] }),
    )
}
