//! Requests tickets from the leader, and renews them.

use std::sync::Arc;
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::secret::Secret;
use oast_guest_protocol::GuestPublicKey;
use oast_model::ids::LeaseToken;
use oast_model::names::FleetName;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::workers_client::WorkersClient;
use tokio::sync::{Mutex, watch};
use tonic::transport::Channel;

use super::GuestError;
use crate::credentials::authorized_request;

/// The limit for the leader's answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// A ticket is renewed after this fraction of its life. The rest allows for an instance's clock.
const RENEW_AFTER_PARTS: u32 = 3;
/// The pause after a failed request, which thousands of connections would otherwise repeat.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// What a worker asks the leader for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TicketRequest {
    /// The fleet.
    pub fleet: FleetName,
    /// The lease on it; `None` for its watcher.
    pub lease: Option<LeaseToken>,
    /// The worker's TLS key.
    pub holder: GuestPublicKey,
}

/// The leader's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedTicket {
    /// The signed ticket.
    pub ticket: String,
    /// How long it is valid.
    pub valid_for: Duration,
    /// The identity document of the fleet's instances.
    pub identity: String,
}

/// Issues tickets.
#[tonic::async_trait]
pub trait TicketSource: std::fmt::Debug + Send + Sync + 'static {
    /// Returns a ticket, or why there is none.
    async fn issue(&self, request: &TicketRequest) -> Result<IssuedTicket, String>;
}

/// Requests tickets over the session's connection.
#[derive(Debug)]
pub struct LeaderTickets {
    channel: watch::Receiver<Option<Channel>>,
    token: Option<Secret<String>>,
    worker: String,
    clock: SharedClock,
}

impl LeaderTickets {
    /// `channel` holds the connection to the leader while there is one.
    pub fn new(
        channel: watch::Receiver<Option<Channel>>,
        token: Option<Secret<String>>,
        worker: String,
        clock: SharedClock,
    ) -> LeaderTickets {
        LeaderTickets {
            channel,
            token,
            worker,
            clock,
        }
    }
}

#[tonic::async_trait]
impl TicketSource for LeaderTickets {
    async fn issue(&self, request: &TicketRequest) -> Result<IssuedTicket, String> {
        let open = self.channel.borrow().clone();
        let mut leader = WorkersClient::new(open.ok_or("it has no session with the leader")?);
        let wire_request = wire::IssueTicketRequest {
            fleet: request.fleet.to_string(),
            worker: self.worker.clone(),
            token: request.lease.map_or(0, LeaseToken::as_u64),
            public_key: request.holder.to_string(),
        };
        let call = leader.issue_ticket(authorized_request(self.token.as_ref(), wire_request));
        match with_timeout(&*self.clock, ANSWER_MAX, call).await {
            Ok(Ok(answer)) => {
                let answer = answer.into_inner();
                Ok(IssuedTicket {
                    ticket: answer.ticket,
                    valid_for: Duration::from_millis(answer.valid_ms),
                    identity: answer.identity,
                })
            }
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("the leader is not responding".to_owned()),
        }
    }
}

/// The ticket for one fleet and role.
#[derive(Debug)]
pub(super) struct TicketCache {
    source: Arc<dyn TicketSource>,
    request: TicketRequest,
    clock: SharedClock,
    /// Held during a request, so that concurrent callers share its answer.
    state: Mutex<CacheState>,
}

#[derive(Debug)]
struct CacheState {
    /// The ticket and its expiry.
    held: Option<(IssuedTicket, Duration)>,
    problem: String,
    ask_at: Duration,
}

impl TicketCache {
    pub(super) fn new(
        source: Arc<dyn TicketSource>,
        request: TicketRequest,
        clock: SharedClock,
    ) -> TicketCache {
        let state = CacheState {
            held: None,
            problem: "its ticket has expired".to_owned(),
            ask_at: Duration::ZERO,
        };
        TicketCache {
            source,
            request,
            clock,
            state: Mutex::new(state),
        }
    }

    /// A valid ticket. One that cannot be renewed is used until it expires.
    pub(super) async fn current(&self) -> Result<IssuedTicket, GuestError> {
        let mut state = self.state.lock().await;
        let asked_at = self.clock.monotonic();
        if asked_at >= state.ask_at {
            match self.source.issue(&self.request).await {
                Ok(issued) => {
                    state.ask_at = asked_at + issued.valid_for / RENEW_AFTER_PARTS;
                    let expiry = asked_at + issued.valid_for;
                    state.held = Some((issued, expiry));
                }
                Err(problem) => {
                    state.ask_at = self.clock.monotonic() + RETRY_PAUSE;
                    state.problem = problem;
                }
            }
        }
        match &state.held {
            Some((issued, expiry)) if self.clock.monotonic() < *expiry => Ok(issued.clone()),
            _ => Err(GuestError::NoTicket(state.problem.clone())),
        }
    }
}
