//! The CLI's API client, with authentication, deadlines and failover between members.
//!
//! A call tries each member in turn, backs off according to [`oast_daemon::retry`], and repeats
//! until its deadline. The final error lists each address with its failure.

mod renewal;

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt::{self, Write as _};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use oast_daemon::clock::{SharedClock, SystemClock};
use oast_daemon::retry::{RandomJitter, RetryPolicy, SharedJitter};
use oast_daemon::secret::Secret;
use oast_model::names::TeamName;
use oast_proto::fault::{self, RetryAdvice};
use oast_proto::v1::changes_client::ChangesClient;
use oast_proto::v1::diagnosis_client::DiagnosisClient;
use oast_proto::v1::fleets_client::FleetsClient;
use oast_proto::v1::images_client::ImagesClient;
use oast_proto::v1::insights_client::InsightsClient;
use oast_proto::v1::operator_client::OperatorClient;
use oast_proto::v1::resources_client::ResourcesClient;
use oast_proto::v1::runs_client::RunsClient;
use oast_proto::v1::sign_in_client::SignInClient;
use oast_proto::v1::worker_tokens_client::WorkerTokensClient;
use renewal::BearerHeader;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::connection::{ClientError, TlsTrust};
pub use renewal::TokenRenewer;

/// Deadline for one attempt of a non-streaming call.
pub const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// The retry policy for calls.
const RETRY: RetryPolicy = RetryPolicy {
    first: Duration::from_millis(100),
    most: Duration::from_secs(2),
    within: Duration::from_secs(15),
};
/// How long to retry while no member responds at all. A running farm still responds during a leader
/// election.
const SILENCE: Duration = Duration::from_secs(5);
/// Maximum size of a received message.
const MESSAGE_MAX: usize = 16 << 20;
/// Metadata key for the maximum staleness of a read: milliseconds or `any`.
const MAX_STALENESS: &str = "oast-max-staleness-ms";
/// The stable error reason when no member could be reached.
const NO_MEMBER: &str = "NO_MEMBER";
/// The error domain of that reason.
const DOMAIN: &str = "oast.dev";

/// Adds the token, the team, the deadline and the maximum staleness to each call.
#[derive(Clone)]
pub struct AuthInterceptor {
    token: BearerHeader,
    /// The header that names the team, and its value.
    team: Option<(&'static str, MetadataValue<Ascii>)>,
    stale: Option<MetadataValue<Ascii>>,
    deadline: Option<Duration>,
}

/// Omits the token.
impl fmt::Debug for AuthInterceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthInterceptor").finish_non_exhaustive()
    }
}

impl Interceptor for AuthInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = self.token.get() {
            request.metadata_mut().insert("authorization", value);
        }
        if let Some((header, team)) = &self.team {
            request.metadata_mut().insert(*header, team.clone());
        }
        if let Some(value) = &self.stale {
            request.metadata_mut().insert(MAX_STALENESS, value.clone());
        }
        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline);
        }
        Ok(request)
    }
}

type AuthorizedChannel = InterceptedService<Channel, AuthInterceptor>;

/// How stale a response may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StaleArgs {
    /// The member responds from its local state, however stale.
    Any,
    /// The member responds if its state is at most this old.
    For(Duration),
}

/// One member's services.
#[derive(Clone, Debug)]
pub struct MemberClient {
    place: usize,
    channel: Channel,
    bearer: AuthInterceptor,
}

macro_rules! services {
    ($($name:ident: $client:ident;)*) => {
        impl MemberClient {
            $(
                /// A client for the service of this name.
                pub fn $name(&self) -> $client<AuthorizedChannel> {
                    $client::with_interceptor(self.channel.clone(), self.bearer.clone())
                        .max_decoding_message_size(MESSAGE_MAX)
                }
            )*
        }
    };
}

services! {
    runs: RunsClient;
    images: ImagesClient;
    fleets: FleetsClient;
    diagnosis: DiagnosisClient;
    insights: InsightsClient;
    resources: ResourcesClient;
    operator: OperatorClient;
    changes: ChangesClient;
    worker_tokens: WorkerTokensClient;
    sign_in: SignInClient;
}

/// A client for the farm that uses whichever member responds.
#[derive(Clone)]
pub struct FarmClient {
    members: Arc<[MemberClient]>,
    addresses: Arc<[String]>,
    next: Arc<AtomicUsize>,
    clock: SharedClock,
    jitter: SharedJitter,
    renewer: Option<Arc<tokio::sync::Mutex<Box<dyn TokenRenewer>>>>,
}

/// Omits the token.
impl fmt::Debug for FarmClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FarmClient").finish_non_exhaustive()
    }
}

impl FarmClient {
    /// Creates a client with the default TLS trust. It connects on first use.
    pub fn new(
        addresses: &[String],
        token: Option<&Secret<String>>,
    ) -> Result<FarmClient, ClientError> {
        FarmClient::with_trust(addresses, token, &TlsTrust::default())
    }

    /// Creates a client that trusts the CAs in `reach`. It connects on first use.
    pub fn with_trust(
        addresses: &[String],
        token: Option<&Secret<String>>,
        reach: &TlsTrust,
    ) -> Result<FarmClient, ClientError> {
        if addresses.is_empty() {
            return Err(ClientError::NoAddress);
        }
        let header = BearerHeader::default();
        if let Some(token) = token {
            header.set(token.expose())?;
        }
        let bearer = AuthInterceptor {
            token: header,
            team: None,
            stale: None,
            deadline: None,
        };
        let members = addresses
            .iter()
            .enumerate()
            .map(|(place, address)| {
                Ok(MemberClient {
                    place,
                    channel: reach.channel(address)?,
                    bearer: bearer.clone(),
                })
            })
            .collect::<Result<Vec<_>, ClientError>>()?;
        Ok(FarmClient {
            members: members.into(),
            addresses: addresses.into(),
            next: Arc::default(),
            clock: SystemClock::shared(),
            jitter: Arc::new(RandomJitter),
            renewer: None,
        })
    }

    /// Makes bare names mean a team's objects: only those if `is_exclusive`, and otherwise those
    /// first.
    #[must_use]
    pub fn with_team(mut self, team: &TeamName, is_exclusive: bool) -> FarmClient {
        let header = match is_exclusive {
            true => "oast-team",
            false => "oast-default-team",
        };
        let value: MetadataValue<Ascii> = team.as_str().parse().expect("a name is a header value");
        let members = self.members.iter().cloned().map(|mut member| {
            member.bearer.team = Some((header, value.clone()));
            member
        });
        self.members = members.collect();
        self
    }

    /// Allows reads to be served by a member whose state is stale.
    #[must_use]
    pub fn with_staleness(mut self, stale: Option<StaleArgs>) -> FarmClient {
        let value = stale.map(|stale| match stale {
            StaleArgs::Any => MetadataValue::from_static("any"),
            StaleArgs::For(age) => u64::try_from(age.as_millis()).unwrap_or(u64::MAX).into(),
        });
        let members = self.members.iter().cloned().map(|mut member| {
            member.bearer.stale.clone_from(&value);
            member
        });
        self.members = members.collect();
        self
    }

    /// Addresses of the members.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The address of one member.
    pub fn address_of(&self, member: &MemberClient) -> &str {
        &self.addresses[member.place]
    }

    /// The member that calls currently go to.
    pub fn member(&self) -> &MemberClient {
        &self.members[self.next.load(Ordering::Relaxed) % self.members.len()]
    }

    /// Switches to the next member.
    pub fn fail_over(&self) {
        self.fail_over_from(self.member());
    }

    /// Switches away from `member`. If several streams break on the same member, the client
    /// switches only once.
    pub fn fail_over_from(&self, member: &MemberClient) {
        let turn = |next: usize| (next % self.members.len() == member.place).then_some(next + 1);
        // Another call may already have switched members.
        let _ = self
            .next
            .try_update(Ordering::Relaxed, Ordering::Relaxed, turn);
    }

    /// Retries a call until a member responds. Only for idempotent calls: reads, and writes with a
    /// request id.
    pub async fn call<T, F, Fut>(&self, call: F) -> Result<T, Status>
    where
        F: FnMut(MemberClient) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        self.renew_if_due().await;
        self.call_with_retries(call, false)
            .await
            .map(|(answer, _)| answer)
    }

    /// Opens a stream and returns it with the member that serves it. The deadline applies only to
    /// opening the stream.
    pub async fn open<T, F, Fut>(&self, call: F) -> Result<(T, MemberClient), Status>
    where
        F: FnMut(MemberClient) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        self.renew_if_due().await;
        self.call_with_retries(call, true).await
    }

    async fn call_with_retries<T, F, Fut>(
        &self,
        mut call: F,
        streams: bool,
    ) -> Result<(T, MemberClient), Status>
    where
        F: FnMut(MemberClient) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let began = self.clock.monotonic();
        let mut retries = RETRY.begin(began);
        let mut failures = MemberFailures::default();
        let mut hint: Option<Duration> = None;
        let mut attempts = 0;
        loop {
            let limit = CALL_DEADLINE.min(retries.left(self.clock.monotonic()));
            let mut member = self.member().clone();
            member.bearer.deadline = (!streams).then_some(limit);
            let answer = call(member.clone());
            let answer = oast_daemon::clock::with_timeout(&*self.clock, limit, answer).await;
            let status = match answer {
                Ok(Ok(response)) => return Ok((response.into_inner(), member)),
                Ok(Err(status)) => status,
                Err(late) => Status::deadline_exceeded(late.to_string()),
            };
            let advice = fault::retry_advice(&status);
            if advice == RetryAdvice::Never {
                return Err(status);
            }
            failures.record(member.place, status);
            match advice {
                RetryAdvice::Never => {}
                RetryAdvice::Later(after) => hint = Some(after),
                RetryAdvice::Elsewhere(after) => {
                    self.fail_over_from(&member);
                    hint = hint.max(after);
                    attempts += 1;
                    if attempts % self.members.len() != 0 {
                        continue;
                    }
                }
            }
            let now = self.clock.monotonic();
            let silent = failures.all_unreachable(self.members.len()) && now - began >= SILENCE;
            match retries.pause(now, hint.take(), &*self.jitter) {
                Some(pause) if !silent => self.clock.sleep(pause).await,
                _ => return Err(failures.into_status(&self.addresses)),
            }
        }
    }
}

/// The last error from each member.
#[derive(Debug, Default)]
struct MemberFailures {
    by_place: BTreeMap<usize, Status>,
}

impl MemberFailures {
    fn record(&mut self, place: usize, status: Status) {
        self.by_place.insert(place, status);
    }

    /// Whether every member was tried and none responded.
    fn all_unreachable(&self, members: usize) -> bool {
        let silent = |status: &Status| fault::stable_reason(status).is_none();
        self.by_place.len() == members && self.by_place.values().all(silent)
    }

    /// Combines the failures into one status that lists each address with its cause. An error
    /// returned by a member takes precedence.
    fn into_status(self, addresses: &[String]) -> Status {
        let member_status = self
            .by_place
            .values()
            .find(|status| fault::stable_reason(status).is_some())
            .cloned();
        let mut message = match &member_status {
            Some(member_status) => member_status.message().to_owned(),
            None => "no member of the farm responded".to_owned(),
        };
        for (place, status) in &self.by_place {
            let address = addresses.get(*place).map_or("", String::as_str);
            // Writing to a String cannot fail.
            let _ = write!(message, "\n  {address}: {}", failure_cause(status));
        }
        match member_status {
            Some(member_status) => {
                let details = member_status.details().to_vec().into();
                Status::with_details(member_status.code(), message, details)
            }
            None => {
                let details = ErrorDetails::with_error_info(NO_MEMBER, DOMAIN, []);
                Status::with_error_details(Code::Unavailable, message, details)
            }
        }
    }
}

/// Why a call to a member failed. Uses the innermost error, because tonic's own message gives no
/// cause.
pub fn failure_cause(status: &Status) -> String {
    if fault::stable_reason(status).is_some() {
        return status.message().to_owned();
    }
    if let Some(refused) = oast_tls::find_tls_refusal(status) {
        return refused.problem.to_string();
    }
    let mut deepest = None;
    let mut source = status.source();
    while let Some(err) = source {
        deepest = Some(err);
        source = err.source();
    }
    deepest.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Whether the member did not respond, or indicated that another member may succeed.
pub fn is_retryable(status: &Status) -> bool {
    fault::retry_advice(status) != RetryAdvice::Never
}

#[cfg(test)]
mod tests;
