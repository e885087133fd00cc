//! Authorizes, sends and retries the requests to a container.
//!
//! ```text
//! credential -> one attempt -> response
//!      ^            | first rejection of the credential: fetch or read it again
//!      '--- wait ---| throttled, until the deadline
//!                   | no response or a server's error, a few times
//! ```

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::HeaderValue;
use http::header::USER_AGENT;
use oast_daemon::clock::with_timeout;
use oast_daemon::retry::RetryPolicy;
use oast_daemon::secret::Secret;
use tracing::debug;
use zeroize::Zeroizing;

use crate::blob::BlobAccess;
use crate::client::{AGENT, AzureClient, REQUEST_ID, random_guid, token_error};
use crate::problem::{AzureError, ErrorClass, ours};
use crate::transport::{HttpReply, HttpRequest, TransportError};

/// The pauses between attempts, and the deadline of a request without a large body.
const RETRIES: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(100),
    most: Duration::from_secs(2),
    within: Duration::from_secs(30),
};
/// Timeout for one attempt.
const ONE_ATTEMPT: Duration = Duration::from_secs(10);
/// Both limits grow by a second for each such part of the body.
const BYTES_PER_SECOND: usize = 1 << 20;
/// Failed attempts that end a request, so that a dead account is reported within seconds.
const FAILURES_MAX: u32 = 7;

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// It was executed.
    Done,
    /// The container has no such blob.
    Absent,
    /// The blob is not as the request requires.
    Condition,
    /// The account asks for fewer requests.
    Throttled,
    /// There was no response, or an error of the service.
    Unreachable,
    /// The credential is missing, rejected or insufficient.
    Denied,
    /// The account takes no more data.
    Full,
    /// Anything else, such as a missing container.
    Failed,
}

impl RequestOutcome {
    /// Classifies an error of a container.
    #[must_use]
    pub fn of(problem: &AzureError) -> RequestOutcome {
        match (problem.status, problem.class) {
            (Some(404), _) if problem.has_code("BlobNotFound") => RequestOutcome::Absent,
            (Some(412 | 416), _) => RequestOutcome::Condition,
            (Some(409), _) if problem.has_code("BlobAlreadyExists") => RequestOutcome::Condition,
            (Some(507), _) | (_, ErrorClass::Quota) => RequestOutcome::Full,
            (_, ErrorClass::Throttled { .. }) => RequestOutcome::Throttled,
            (_, ErrorClass::Transient) => RequestOutcome::Unreachable,
            (_, ErrorClass::Denied) => RequestOutcome::Denied,
            _ => RequestOutcome::Failed,
        }
    }

    /// The name in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RequestOutcome::Done => "ok",
            RequestOutcome::Absent => "absent",
            RequestOutcome::Condition => "condition",
            RequestOutcome::Throttled => "throttled",
            RequestOutcome::Unreachable => "unreachable",
            RequestOutcome::Denied => "denied",
            RequestOutcome::Full => "full",
            RequestOutcome::Failed => "failed",
        }
    }
}

/// Observes every attempt.
pub trait ContainerMeter: fmt::Debug + Send + Sync {
    /// Records a finished attempt.
    fn attempted(&self, operation: &'static str, outcome: RequestOutcome, took: Duration);
}

/// What proves the right to use a container.
#[derive(Debug)]
pub enum ContainerAuthorization {
    /// Tokens of this client's credential.
    Token(AzureClient),
    /// The shared access signature in this file.
    SasFile(PathBuf),
}

/// Sends the requests of one container.
#[derive(Debug)]
pub struct ContainerSender {
    access: BlobAccess,
    authorization: ContainerAuthorization,
    meter: Arc<dyn ContainerMeter>,
    /// The signature as it was last read.
    signature: Mutex<Option<Arc<Secret<String>>>>,
}

impl ContainerSender {
    /// Reads no credential yet.
    #[must_use]
    pub fn new(
        access: BlobAccess,
        authorization: ContainerAuthorization,
        meter: Arc<dyn ContainerMeter>,
    ) -> ContainerSender {
        ContainerSender {
            access,
            authorization,
            meter,
            signature: Mutex::default(),
        }
    }

    /// Sends a request that may be repeated. An error has `may_be_done` if any attempt may have been
    /// executed.
    pub(super) async fn send(
        &self,
        operation: &'static str,
        request: HttpRequest,
    ) -> Result<HttpReply, AzureError> {
        let clock = &self.access.clock;
        let transfer = Duration::from_secs((request.body.len() / BYTES_PER_SECOND) as u64);
        let policy = RetryPolicy {
            within: RETRIES.within + transfer,
            ..RETRIES
        };
        let mut tries = policy.begin(clock.monotonic());
        let (mut failures, mut is_renewed, mut may_be_done) = (0, false, false);
        loop {
            let began = clock.monotonic();
            let limit = (ONE_ATTEMPT + transfer).min(tries.left(began));
            let attempt = self.attempt(request.clone(), limit).await;
            let outcome = attempt.as_ref().err();
            let outcome = outcome.map_or(RequestOutcome::Done, RequestOutcome::of);
            let now = clock.monotonic();
            self.meter
                .attempted(operation, outcome, now.saturating_sub(began));
            let mut problem = match attempt {
                Ok(reply) => return Ok(reply),
                Err(problem) => problem,
            };
            may_be_done |= problem.may_be_done;
            problem.may_be_done = may_be_done;
            if is_credential_rejected(&problem) && !std::mem::replace(&mut is_renewed, true) {
                continue;
            }
            failures += u32::from(outcome == RequestOutcome::Unreachable);
            let may_pass = matches!(
                outcome,
                RequestOutcome::Throttled | RequestOutcome::Unreachable
            );
            if !may_pass || failures >= FAILURES_MAX {
                return Err(problem);
            }
            let Some(pause) = tries.pause(now, problem.retry_after(), &*self.access.jitter) else {
                return Err(problem);
            };
            debug!(operation, %problem, ?pause, "Retrying a request to the storage account.");
            clock.sleep(pause).await;
        }
    }

    async fn attempt(
        &self,
        mut request: HttpRequest,
        limit: Duration,
    ) -> Result<HttpReply, AzureError> {
        let clock = &*self.access.clock;
        let end = clock.monotonic() + limit;
        let credential = with_timeout(clock, limit, self.authorize(&mut request)).await;
        let credential = credential.map_err(|_| {
            let why =
                format!("no token was issued within {limit:?}; check `store_azure.credential`");
            AzureError::ours(ErrorClass::Transient, ours::NO_TOKEN, why)
        })??;
        if let Ok(id) = HeaderValue::from_str(&random_guid()) {
            request.headers.insert(REQUEST_ID, id);
        }
        let agent = HeaderValue::from_static(AGENT);
        request.headers.insert(USER_AGENT, agent);
        let left = end.saturating_sub(clock.monotonic());
        let problem = match with_timeout(clock, left, self.access.wire.ask(&request)).await {
            Ok(Ok(reply)) if reply.succeeded() => return Ok(reply),
            Ok(Ok(reply)) => AzureError::from_response(&reply),
            Ok(Err(broken)) => AzureError::from_transport_error(&broken),
            Err(_) => AzureError::from_transport_error(&TransportError::Late {
                host: request.url.host_str().unwrap_or_default().to_owned(),
                limit,
            }),
        };
        if is_credential_rejected(&problem) {
            self.discard(&credential);
        }
        Err(problem)
    }

    /// Adds the credential to a request, and returns it.
    async fn authorize(
        &self,
        request: &mut HttpRequest,
    ) -> Result<Arc<Secret<String>>, AzureError> {
        match &self.authorization {
            ContainerAuthorization::Token(azure) => {
                let token = azure.tokens().token(&azure.cloud().storage_audience).await;
                let token = token.map_err(token_error)?;
                request.authorize(&format!("Bearer {}", token.expose()));
                Ok(token)
            }
            ContainerAuthorization::SasFile(path) => {
                let cached_signature = self.lock_signature().clone();
                let signature = match cached_signature {
                    Some(signature) => signature,
                    None => {
                        let read = Arc::new(read_signature(path).await?);
                        *self.lock_signature() = Some(read.clone());
                        read
                    }
                };
                let query = match request.url.query() {
                    Some(query) => format!("{query}&{}", signature.expose()),
                    None => signature.expose().clone(),
                };
                request.url.set_query(Some(&query));
                Ok(signature)
            }
        }
    }

    fn discard(&self, credential: &Secret<String>) {
        match &self.authorization {
            ContainerAuthorization::Token(azure) => {
                let audience = &azure.cloud().storage_audience;
                azure.tokens().invalidate(audience, credential);
            }
            ContainerAuthorization::SasFile(_) => *self.lock_signature() = None,
        }
    }

    fn lock_signature(&self) -> MutexGuard<'_, Option<Arc<Secret<String>>>> {
        let signature = self.signature.lock();
        signature.unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a newer token or signature may help.
fn is_credential_rejected(problem: &AzureError) -> bool {
    matches!(problem.status, Some(401 | 403))
}

async fn read_signature(path: &Path) -> Result<Secret<String>, AzureError> {
    let unusable = |why: &str| {
        let why = format!("use `store_azure.sas_file` {}: {why}", path.display());
        AzureError::ours(ErrorClass::Denied, ours::NO_TOKEN, why)
    };
    let text = tokio::fs::read_to_string(path).await;
    let text = Zeroizing::new(text.map_err(|error| unusable(&error.to_string()))?);
    let query = text.trim().trim_start_matches('?');
    let is_signed = query.split('&').any(|pair| pair.starts_with("sig="));
    match is_signed && !query.contains("://") {
        true => Ok(Secret::new(query.to_owned())),
        false => Err(unusable(
            "it must contain only the query string, such as sv=...&sig=...",
        )),
    }
}
