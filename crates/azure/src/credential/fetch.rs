//! Requests tokens from the metadata service or Entra ID.

use std::path::Path;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::retry::{RetryPolicy, SharedJitter};
use oast_daemon::secret::Secret;
use serde::Deserialize;
use serde_json::Value;
use tracing::debug;
use zeroize::Zeroizing;

use super::{AzureCredential, EntraToken, UserAssignedIdentity};
use crate::cloud::CloudEndpoints;
use crate::problem::{AzureError, ErrorClass};
use crate::transport::{HttpReply, HttpRequest, SharedWire, TransportError};

/// Timeout for one request to either service.
const ONE_ASK: Duration = Duration::from_secs(10);

/// The retry policy. The metadata service is not available right after boot, and is shared by all
/// processes on the machine.
const TRIES: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(500),
    most: Duration::from_secs(10),
    within: Duration::from_secs(60),
};

/// The lifetime assumed for a token that appears expired because of clock skew. It is renewed soon.
const SHORTEST_LIFE: Duration = Duration::from_secs(60);

/// Why a token could not be fetched.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TokenFetchError {
    /// A file cannot be read.
    #[error("cannot read {what} from {path}: {why}")]
    File {
        /// What the file should contain.
        what: &'static str,
        /// The file's path.
        path: String,
        /// The cause.
        why: String,
    },
    /// The service rejected the request.
    #[error("{service} did not issue a token for {audience}: {problem}. {hint}")]
    Refused {
        /// The service that was called.
        service: &'static str,
        /// The requested audience.
        audience: String,
        /// The service's error.
        problem: AzureError,
        /// A suggested fix.
        hint: &'static str,
    },
    /// The service is unreachable or malfunctioning.
    #[error("cannot request a token from {service}: {problem}. {hint}")]
    Unreachable {
        /// The service that was called.
        service: &'static str,
        /// The last error.
        problem: AzureError,
        /// What the user should check.
        hint: &'static str,
    },
}

impl TokenFetchError {
    /// Whether a later retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, TokenFetchError::Unreachable { .. })
    }
}

/// The dependencies of token requests.
#[derive(Clone, Debug)]
pub struct FetchContext {
    /// The HTTP transport.
    pub wire: SharedWire,
    /// The clock.
    pub clock: SharedClock,
    /// The source of random jitter.
    pub jitter: SharedJitter,
}

struct TokenService {
    name: &'static str,
    refused: &'static str,
    unreachable: &'static str,
}

const METADATA: TokenService = TokenService {
    name: "the metadata service",
    refused: "Assign a managed identity to the VM, or specify one that is already assigned",
    unreachable: "Managed identities work only on Azure VMs; elsewhere use workload-identity or client-secret",
};

const DIRECTORY: TokenService = TokenService {
    name: "Microsoft Entra ID",
    refused: "Check tenant, client_id and the application's secret or federated credential",
    unreachable: "Check the cloud's authority and this machine's outbound network access",
};

/// Retries until a token is issued or the caller's timeout, at most a minute, expires.
///
/// # Errors
/// No token was issued. The error suggests a fix.
pub async fn fetch_token(
    credential: &AzureCredential,
    cloud: &CloudEndpoints,
    audience: &str,
    means: &FetchContext,
    patience: Duration,
) -> Result<EntraToken, TokenFetchError> {
    let (service, request) = match credential {
        AzureCredential::ManagedIdentity { identity } => (
            METADATA,
            managed_identity_request(cloud, identity.as_ref(), audience),
        ),
        AzureCredential::WorkloadIdentity {
            tenant,
            client_id,
            token_file,
        } => {
            let assertion = read_secret_file("the federated token", token_file).await?;
            let proof = [
                (
                    "client_assertion_type",
                    "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
                ),
                ("client_assertion", assertion.as_str()),
            ];
            (
                DIRECTORY,
                client_credentials_request(cloud, tenant, client_id, audience, &proof),
            )
        }
        AzureCredential::ClientSecret {
            tenant,
            client_id,
            secret_file,
        } => {
            let client_secret = read_secret_file("the client secret", secret_file).await?;
            let proof = [("client_secret", client_secret.as_str())];
            (
                DIRECTORY,
                client_credentials_request(cloud, tenant, client_id, audience, &proof),
            )
        }
    };
    let reply = request_token(&service, &request, audience, means, patience).await?;
    parse_token_response(&reply, means).ok_or_else(|| TokenFetchError::Unreachable {
        service: service.name,
        problem: AzureError::ours(
            ErrorClass::Permanent,
            crate::problem::ours::UNREADABLE,
            "the response has no access_token",
        ),
        hint: service.unreachable,
    })
}

/// Retries transient failures. Token requests have no side effects, so they are always safe to
/// retry.
async fn request_token(
    service: &TokenService,
    request: &HttpRequest,
    audience: &str,
    means: &FetchContext,
    patience: Duration,
) -> Result<HttpReply, TokenFetchError> {
    let now = means.clock.monotonic();
    let mut tries = TRIES.begin(now);
    tries.not_after(now + patience);
    loop {
        let response = with_timeout(&*means.clock, ONE_ASK, means.wire.ask(request)).await;
        let broken = match response {
            Ok(Ok(reply)) if reply.succeeded() => return Ok(reply),
            Ok(Ok(reply)) => Err(reply),
            Ok(Err(broken)) => Ok(broken),
            Err(late) => Ok(TransportError::Late {
                host: request.url.host_str().unwrap_or_default().to_owned(),
                limit: late.limit,
            }),
        };
        let (problem, again) = match broken {
            Ok(broken) => (AzureError::from_transport_error(&broken), true),
            Err(reply) => {
                let problem = AzureError::from_response(&reply);
                // The metadata service returns 404 and 410 while it is being updated.
                let passing = matches!(reply.status, 404 | 408 | 410 | 429 | 500..);
                (problem, passing)
            }
        };
        if !again {
            return Err(TokenFetchError::Refused {
                service: service.name,
                audience: audience.to_owned(),
                problem,
                hint: service.refused,
            });
        }
        let now = means.clock.monotonic();
        let Some(pause) = tries.pause(now, problem.retry_after(), &*means.jitter) else {
            return Err(TokenFetchError::Unreachable {
                service: service.name,
                problem,
                hint: service.unreachable,
            });
        };
        debug!(service = service.name, %problem, ?pause, "No token yet; will retry.");
        means.clock.sleep(pause).await;
    }
}

fn managed_identity_request(
    cloud: &CloudEndpoints,
    identity: Option<&UserAssignedIdentity>,
    audience: &str,
) -> HttpRequest {
    let mut url = cloud.metadata.clone();
    url.set_path("/metadata/identity/oauth2/token");
    {
        let mut query = url.query_pairs_mut();
        query.append_pair("api-version", "2018-02-01");
        query.append_pair("resource", &format!("{audience}/"));
        match identity {
            Some(UserAssignedIdentity::ClientId(id)) => drop(query.append_pair("client_id", id)),
            Some(UserAssignedIdentity::ObjectId(id)) => drop(query.append_pair("object_id", id)),
            Some(UserAssignedIdentity::ResourceId(id)) => drop(query.append_pair("msi_res_id", id)),
            None => {}
        }
    }
    let mut request = HttpRequest::new(Method::GET, url);
    let yes = HeaderValue::from_static("true");
    request.headers.insert("metadata", yes);
    request.bypass_proxy = true;
    request
}

fn client_credentials_request(
    cloud: &CloudEndpoints,
    tenant: &str,
    client_id: &str,
    audience: &str,
    proof: &[(&str, &str)],
) -> HttpRequest {
    let mut url = cloud.authority.clone();
    // Add each part as one segment, so that a slash in the tenant cannot change the path.
    if let Ok(mut path) = url.path_segments_mut() {
        path.clear().extend([tenant, "oauth2", "v2.0", "token"]);
    }
    let form = url::form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", "client_credentials")
        .append_pair("client_id", client_id)
        .append_pair("scope", &format!("{audience}/.default"))
        .extend_pairs(proof)
        .finish();
    let mut request = HttpRequest::new(Method::POST, url);
    let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers.insert(CONTENT_TYPE, kind);
    request.body = form.into();
    request
}

/// Reads a secret from a file, trimming whitespace.
async fn read_secret_file(
    what: &'static str,
    path: &Path,
) -> Result<Zeroizing<String>, TokenFetchError> {
    let failed = |why: String| TokenFetchError::File {
        what,
        path: path.display().to_string(),
        why,
    };
    let bytes = tokio::fs::read(path).await;
    let bytes = Zeroizing::new(bytes.map_err(|error| failed(error.to_string()))?);
    let text = std::str::from_utf8(&bytes).map_err(|_| failed("it is not text".to_owned()))?;
    match text.trim() {
        "" => Err(failed("it is empty".to_owned())),
        text => Ok(Zeroizing::new(text.to_owned())),
    }
}

/// The fields that are used. The metadata service sends numbers as strings, and Entra ID sends them
/// as numbers.
#[derive(Deserialize)]
struct TokenResponse {
    access_token: Secret<String>,
    #[serde(default)]
    expires_in: Value,
    #[serde(default)]
    expires_on: Value,
}

fn parse_token_response(reply: &HttpReply, means: &FetchContext) -> Option<EntraToken> {
    let response: TokenResponse = serde_json::from_slice(&reply.body).ok()?;
    if response.access_token.expose().is_empty() {
        return None;
    }
    let stated = lenient_u64(&response.expires_in).map(Duration::from_secs);
    // `expires_in` counts from when the token was issued, and the metadata service returns cached
    // tokens. The expiry date is therefore authoritative, as far as the local clock is accurate.
    let dated = lenient_u64(&response.expires_on).map(|at| {
        let now = means.clock.wall().0 / 1000;
        Duration::from_secs(at.saturating_sub(now)).max(SHORTEST_LIFE)
    });
    let life = match (stated, dated) {
        (Some(stated), Some(dated)) => stated.min(dated),
        (Some(life), None) | (None, Some(life)) => life,
        (None, None) => SHORTEST_LIFE,
    };
    Some(EntraToken {
        bearer: response.access_token,
        life,
    })
}

fn lenient_u64(value: &Value) -> Option<u64> {
    match value {
        Value::String(text) => text.parse().ok(),
        value => value.as_u64(),
    }
}
