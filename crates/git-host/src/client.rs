//! Signs and sends requests for one repository.

mod app;
mod connections;
mod reply;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use oast_daemon::clock::SharedClock;
use oast_daemon::secret::Secret;
use oast_http::{HttpError, HttpRequest, Method};
use ring::digest::{Context, SHA256};
use serde_json::Value;

use crate::error::{GitHostError, HostFailure};
use crate::product::{HostApi, HostPermission};
use crate::text::to_hex;
use app::{AppToken, TokenUse};
use connections::{HostConnections, refused_address};
pub(crate) use reply::HostReply;

/// The largest response. A page of GitHub's pull requests has about 2 MiB.
const RESPONSE_MAX: usize = 16 << 20;
/// Expanded commit ids that are remembered.
const EXPANSIONS_MAX: usize = 10_000;
/// The user names with which Git sends a Bitbucket token, which the API takes without a name.
const BITBUCKET_TOKEN_USERS: [&str; 2] = ["x-token-auth", "x-bitbucket-api-token-auth"];

/// A repository on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostProject {
    /// The kind of host.
    pub api: HostApi,
    /// The API's base URL without a final slash. On Azure DevOps it ends with the organization.
    pub base: String,
    /// `OWNER/NAME` as a URL spells it, with subgroups on GitLab. On Azure DevOps: `PROJECT/NAME`.
    pub path: String,
}

/// How a client signs in.
#[derive(Clone, Debug)]
pub enum HostLogin {
    /// Not at all, which is enough to read public repositories.
    Anonymous,
    /// With a token or `USER:PASSWORD`.
    Token(Secret<String>),
    /// As a GitHub App.
    App {
        /// The App ID.
        id: u32,
        /// The private key in PEM format.
        key: Secret<String>,
    },
}

/// What the clients of a connector remember together. Every key includes the login, so that no
/// client gains from another one's permissions.
#[derive(Debug, Default)]
struct SharedState {
    /// The monotonic time until which a login is over its rate limit.
    pauses: BTreeMap<String, Duration>,
    /// App tokens by login, repository and use.
    tokens: BTreeMap<(String, String, TokenUse), AppToken>,
    /// Full commit ids by login and request path.
    expansions: BTreeMap<(String, String), String>,
}

/// Makes clients that share connections, App tokens and rate-limit pauses. Cheap to clone.
#[derive(Clone, Debug)]
pub struct GitHostConnector {
    connections: HostConnections,
    clock: SharedClock,
    state: Arc<Mutex<SharedState>>,
}

impl GitHostConnector {
    /// A connector with the process's proxies and trust store.
    pub fn new(clock: SharedClock) -> GitHostConnector {
        GitHostConnector {
            connections: HostConnections::new(),
            clock,
            state: Arc::default(),
        }
    }

    /// The client of one repository.
    pub fn client(&self, project: HostProject, login: HostLogin) -> GitHostClient {
        let mut digest = Context::new(&SHA256);
        digest.update(project.base.as_bytes());
        match &login {
            HostLogin::Anonymous => {}
            HostLogin::Token(token) => {
                digest.update(b"\ntoken\n");
                digest.update(token.expose().as_bytes());
            }
            HostLogin::App { id, key } => {
                digest.update(format!("\napp {id}\n").as_bytes());
                digest.update(key.expose().as_bytes());
            }
        }
        GitHostClient {
            connector: self.clone(),
            account: to_hex(digest.finish().as_ref()),
            project,
            login,
        }
    }
}

/// The API of one repository.
#[derive(Clone, Debug)]
pub struct GitHostClient {
    connector: GitHostConnector,
    /// Identifies the server and login in the shared state.
    account: String,
    pub(crate) project: HostProject,
    pub(crate) login: HostLogin,
}

/// A request to the API.
#[derive(Debug)]
pub(crate) struct HostCall {
    pub(crate) method: Method,
    /// The path below the base URL, with its query.
    pub(crate) path: String,
    pub(crate) body: Option<Value>,
    pub(crate) needs: HostPermission,
}

impl HostCall {
    pub(crate) fn get(needs: HostPermission, path: String) -> HostCall {
        HostCall {
            method: Method::GET,
            path,
            body: None,
            needs,
        }
    }

    /// A request with a JSON object, whose null fields are left out.
    pub(crate) fn write(
        needs: HostPermission,
        method: Method,
        path: String,
        mut body: Value,
    ) -> HostCall {
        remove_nulls(&mut body);
        HostCall {
            method,
            path,
            body: Some(body),
            needs,
        }
    }

    pub(crate) fn post(needs: HostPermission, path: String, body: Value) -> HostCall {
        HostCall::write(needs, Method::POST, path, body)
    }
}

fn remove_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}

impl GitHostClient {
    /// The repository that this client is for.
    pub fn project(&self) -> &HostProject {
        &self.project
    }

    /// Whether it signs in as a GitHub App.
    pub fn is_app(&self) -> bool {
        matches!(self.login, HostLogin::App { .. })
    }

    fn state(&self) -> MutexGuard<'_, SharedState> {
        let state = self.connector.state.lock();
        state.unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request and returns the JSON of a successful response.
    pub(crate) async fn call(&self, call: &HostCall) -> Result<Value, GitHostError> {
        self.send(call).await?.into_json()
    }

    /// Sends a request. An error status is no error, unless it reports a rate limit.
    pub(crate) async fn send(&self, call: &HostCall) -> Result<HostReply, GitHostError> {
        let authorization = match &self.login {
            HostLogin::Anonymous => None,
            HostLogin::Token(token) => Some(authorization_header(self.project.api, token.expose())),
            HostLogin::App { .. } => return self.send_as_installation(call).await,
        };
        self.exchange(call, authorization.as_ref()).await
    }

    async fn exchange(
        &self,
        call: &HostCall,
        authorization: Option<&Secret<String>>,
    ) -> Result<HostReply, GitHostError> {
        let now = self.connector.clock.monotonic();
        let paused = self.state().pauses.get(&self.account).copied();
        if let Some(until) = paused.filter(|until| *until > now) {
            return Err(self.rate_limit_error(until - now));
        }
        let request = self.request(call, authorization);
        let request = request.map_err(|error| self.transport_error(&error))?;
        let http = self.connector.connections.client_for(&request.url);
        let response = http.send(&request).await;
        let mut response = response.map_err(|error| self.transport_error(&error))?;
        let (body, explanation) = match response.status.is_success() {
            true => {
                let body = response.bytes(RESPONSE_MAX).await;
                let body = body.map_err(|error| self.transport_error(&error))?;
                (serde_json::from_slice(&body).ok(), None)
            }
            false => (None, response.explanation().await),
        };
        let reply = HostReply {
            api: self.project.api,
            needs: call.needs,
            has_login: authorization.is_some(),
            status: response.status,
            headers: response.headers,
            body,
            explanation,
        };
        let clock = &self.connector.clock;
        if let Some(pause) = reply.pause(Duration::from_millis(clock.wall().0)) {
            let (now, mut state) = (clock.monotonic(), self.state());
            state.pauses.retain(|_, until| *until > now);
            state.pauses.insert(self.account.clone(), now + pause);
            if !reply.status.is_success() {
                return Err(self.rate_limit_error(pause));
            }
        }
        Ok(reply)
    }

    fn request(
        &self,
        call: &HostCall,
        authorization: Option<&Secret<String>>,
    ) -> Result<HttpRequest, HttpError> {
        let url = format!("{}{}", self.project.base, call.path);
        let mut request = match &call.body {
            Some(body) => HttpRequest::post(&url, "application/json", body.to_string())?,
            None => HttpRequest::get(&url)?,
        };
        request.method = call.method.clone();
        if let Some(value) = authorization {
            request = request.secret_header("authorization", value.expose())?;
        }
        match self.project.api {
            HostApi::Github => request
                .header("accept", "application/vnd.github+json")?
                .header("x-github-api-version", "2022-11-28"),
            // Without the second header, a rejected token gets a sign-in page.
            HostApi::AzureDevops => request
                .header("accept", "application/json")?
                .header("x-tfs-fedauthredirect", "Suppress"),
            _ => request.header("accept", "application/json"),
        }
    }

    fn rate_limit_error(&self, delay: Duration) -> GitHostError {
        let message = format!("{}'s rate limit has been reached", self.project.api.title());
        GitHostError::new(HostFailure::Retry { after: Some(delay) }, message)
    }

    fn transport_error(&self, error: &HttpError) -> GitHostError {
        let title = self.project.api.title();
        match error {
            HttpError::InvalidRequest { .. } => GitHostError::permission(format!(
                "cannot call {title}: {error}; check `host.api`, and that the secret contains a \
                 token on a single line"
            )),
            _ => refused_address(error)
                .unwrap_or_else(|| GitHostError::retry(format!("cannot call {title}: {error}"))),
        }
    }

    /// Reads the `hash` of a commit, which never changes, only once.
    pub(crate) async fn expand_commit(&self, call: &HostCall) -> Result<String, GitHostError> {
        let key = (self.account.clone(), call.path.clone());
        let cached_commit = self.state().expansions.get(&key).cloned();
        if let Some(cached_commit) = cached_commit {
            return Ok(cached_commit);
        }
        let commit = self.call(call).await?;
        let hash = commit["hash"].as_str().unwrap_or_default().to_owned();
        let mut state = self.state();
        if state.expansions.len() >= EXPANSIONS_MAX {
            state.expansions.clear();
        }
        state.expansions.insert(key, hash.clone());
        Ok(hash)
    }
}

/// The `Authorization` header for a token or `USER:PASSWORD`.
fn authorization_header(api: HostApi, login: &str) -> Secret<String> {
    let login = login.trim();
    let (user, token) = login.split_once(':').unwrap_or(("", login));
    let basic = || format!("Basic {}", BASE64.encode(format!("{user}:{token}")));
    let has_user = !user.is_empty() && !BITBUCKET_TOKEN_USERS.contains(&user);
    Secret::new(match api {
        HostApi::AzureDevops => basic(),
        HostApi::Bitbucket | HostApi::Gitea if has_user => basic(),
        HostApi::Gitea => format!("token {token}"),
        _ => format!("Bearer {token}"),
    })
}
