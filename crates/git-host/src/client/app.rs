//! Signs in as a GitHub App: a signed JWT buys a token of the repository's installation.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD as BASE64, URL_SAFE_NO_PAD as BASE64_URL};
use oast_daemon::secret::Secret;
use oast_http::StatusCode;
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use serde_json::{Value, json};

use super::{GitHostClient, HostCall, HostLogin, HostReply};
use crate::error::GitHostError;
use crate::product::HostPermission;

/// A token lasts an hour. The second half is left for the fetch that got it last.
const TOKEN_REUSE: Duration = Duration::from_secs(30 * 60);
/// Seconds by which a JWT is backdated, because GitHub's clock may be behind.
const JWT_BACKDATED: u64 = 60;
/// Seconds until a JWT expires. GitHub accepts at most 600.
const JWT_LIFE: u64 = 480;

/// What a token is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TokenUse {
    /// The member's own calls: all permissions, for one repository.
    Api,
    /// Git on members and workers: only reading, also of submodules in the same installation.
    Fetch,
}

#[derive(Clone, Debug)]
pub(super) struct AppToken {
    value: Secret<String>,
    /// Monotonic time.
    reuse_until: Duration,
}

impl GitHostClient {
    /// A token with which Git reads the repository. It is valid for at least half an hour.
    ///
    /// # Errors
    /// The client is no App, or GitHub issues no token.
    pub async fn fetch_token(&self) -> Result<Secret<String>, GitHostError> {
        match self.cached_fetch_token() {
            Some(token) => Ok(token),
            None => self.new_token(TokenUse::Fetch).await,
        }
    }

    /// The result of [`GitHostClient::fetch_token`], if it needs no request.
    pub fn cached_fetch_token(&self) -> Option<Secret<String>> {
        self.cached_token(TokenUse::Fetch)
    }

    /// Discards the token for Git, which GitHub may have revoked.
    pub fn discard_fetch_token(&self) {
        self.state().tokens.remove(&self.token_key(TokenUse::Fetch));
    }

    fn token_key(&self, purpose: TokenUse) -> (String, String, TokenUse) {
        (self.account.clone(), self.project.path.clone(), purpose)
    }

    fn cached_token(&self, purpose: TokenUse) -> Option<Secret<String>> {
        let token = self.state().tokens.get(&self.token_key(purpose)).cloned()?;
        (self.connector.clock.monotonic() < token.reuse_until).then_some(token.value)
    }

    pub(super) async fn send_as_installation(
        &self,
        call: &HostCall,
    ) -> Result<HostReply, GitHostError> {
        if let Some(token) = self.cached_token(TokenUse::Api) {
            let reply = self.exchange(call, Some(&bearer_header(&token))).await?;
            // The token may be revoked, or older than a permission that the App has by now.
            if !matches!(reply.status.as_u16(), 401 | 403) {
                return Ok(reply);
            }
        }
        let token = self.new_token(TokenUse::Api).await?;
        self.exchange(call, Some(&bearer_header(&token))).await
    }

    /// Sends a request as the App itself.
    pub(crate) async fn call_as_app(&self, call: &HostCall) -> Result<Value, GitHostError> {
        self.send_as_app(call).await?.into_json()
    }

    pub(crate) async fn send_as_app(&self, call: &HostCall) -> Result<HostReply, GitHostError> {
        let HostLogin::App { id, key } = &self.login else {
            return Err(GitHostError::permission(
                "`host.app` is not set for the repository",
            ));
        };
        let jwt = sign_jwt(*id, key.expose(), self.connector.clock.wall().0 / 1000)?;
        let reply = self.exchange(call, Some(&bearer_header(&jwt))).await?;
        if reply.status == StatusCode::UNAUTHORIZED {
            let why = reply.explanation.as_deref().unwrap_or("no reason given");
            return Err(GitHostError::permission(format!(
                "GitHub rejected App {id} ({why}): check the App ID, its private key and the \
                 member's clock"
            )));
        }
        Ok(reply)
    }

    /// The App's installation on the repository, with its permissions and events.
    pub(crate) async fn installation(&self) -> Result<Value, GitHostError> {
        let repository = &self.project.path;
        let path = format!("/repos/{repository}/installation");
        let call = HostCall::get(HostPermission::Repository, path);
        let reply = self.send_as_app(&call).await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Err(GitHostError::permission(format!(
                "the GitHub App is not installed on {repository}: install it from its settings page"
            )));
        }
        reply.into_json()
    }

    async fn new_token(&self, purpose: TokenUse) -> Result<Secret<String>, GitHostError> {
        let now = self.connector.clock.monotonic();
        let installation = self.installation().await?["id"].as_u64();
        let path = format!(
            "/app/installations/{}/access_tokens",
            installation.unwrap_or_default()
        );
        let limits = match purpose {
            TokenUse::Api => json!({ "repositories": [self.project.path.rsplit('/').next()] }),
            TokenUse::Fetch => json!({ "permissions": { "contents": "read" } }),
        };
        let call = HostCall::post(HostPermission::Repository, path, limits);
        let reply = self.send_as_app(&call).await?;
        if reply.status == StatusCode::UNPROCESSABLE_ENTITY {
            let cause = reply.error();
            return Err(GitHostError::permission(format!(
                "{cause}; the App needs `Contents: read` on this repository"
            )));
        }
        let issued = reply.into_json()?;
        let value = issued["token"].as_str();
        let value = value
            .ok_or_else(|| GitHostError::retry("GitHub's response does not contain a token"))?;
        let token = AppToken {
            value: Secret::new(value.to_owned()),
            reuse_until: now + TOKEN_REUSE,
        };
        let mut state = self.state();
        state.tokens.retain(|_, token| token.reuse_until > now);
        state.tokens.insert(self.token_key(purpose), token.clone());
        Ok(token.value)
    }
}

fn bearer_header(token: &Secret<String>) -> Secret<String> {
    Secret::new(format!("Bearer {}", token.expose()))
}

/// Reads the PKCS #1 file that GitHub offers, or PKCS #8. Line breaks may be lost or escaped.
fn key_pair(pem: &str) -> Option<RsaKeyPair> {
    let body = pem.split("-----").nth(2)?.replace("\\n", "");
    let body = Secret::new(body.split_whitespace().collect::<String>());
    let der = Secret::new(BASE64.decode(body.expose()).ok()?);
    let pair = RsaKeyPair::from_der(der.expose());
    pair.or_else(|_| RsaKeyPair::from_pkcs8(der.expose())).ok()
}

/// `now` is in seconds since 1970.
fn sign_jwt(app: u32, pem: &str, now: u64) -> Result<Secret<String>, GitHostError> {
    let invalid = || {
        GitHostError::permission(
            "the secret in `host.app.privateKey` is not an RSA private key: set it to the .pem file from the App's settings page",
        )
    };
    let pair = key_pair(pem).ok_or_else(invalid)?;
    let claims = json!({
        "iat": now.saturating_sub(JWT_BACKDATED),
        "exp": now + JWT_LIFE,
        "iss": app.to_string(),
    });
    let header = BASE64_URL.encode(r#"{"alg":"RS256","typ":"JWT"}"#);
    let signed = format!("{header}.{}", BASE64_URL.encode(claims.to_string()));
    let mut signature = vec![0; pair.public().modulus_len()];
    let random = SystemRandom::new();
    pair.sign(
        &RSA_PKCS1_SHA256,
        &random,
        signed.as_bytes(),
        &mut signature,
    )
    .map_err(|_| invalid())?;
    let signature = BASE64_URL.encode(signature);
    Ok(Secret::new(format!("{signed}.{signature}")))
}
