//! The client for the guest daemons of instances.
//!
//! ```text
//! ticket (leader) -> connect (provider) -> TLS -> show the ticket -> check the proof (provider) -> request
//! ```
//!
//! [`FleetDaemons::open`] performs all of these steps, so no caller can send to an instance, or read
//! from one, that has not proved who it is. See docs/design/instances.md#tickets.

mod call;
pub mod release;
pub mod report;
pub(crate) mod streams;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod tickets;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::metrics::{CounterFamily, GaugeFamily, Metric, MetricsRegistry};
use oast_guest_protocol::{
    GuestKeyPair, GuestPublicKey, GuestRefusal, GuestRefusalKind, GuestReply, GuestRequest,
    GuestStatus, ProofChallenge, WorkerHello, tls,
};
use oast_model::ids::LeaseToken;
use oast_model::names::FleetName;
use tokio_rustls::TlsConnector;

use crate::fleets::provider::{DaemonEndpoint, ErrorKind, FleetProvider, InstanceObservation};
pub use call::{GuestCall, GuestCallReader, GuestCallWriter};
use tickets::TicketCache;
pub use tickets::{IssuedTicket, LeaderTickets, TicketRequest, TicketSource};

/// The limit for connecting and for the TLS handshake.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// The limit for the proof, which the daemon may have to fetch from its cloud.
const PROOF_MAX: Duration = Duration::from_secs(30);
/// The number of instances whose proven keys are remembered.
const PROVEN_MAX: usize = 50_000;

/// Why a daemon did not answer a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GuestError {
    /// The leader issued no ticket.
    #[error("the worker has no access ticket for the fleet: {0}")]
    NoTicket(String),
    /// The connection could not be opened, or broke.
    #[error("its guest daemon is not responding: {0}")]
    Unreachable(String),
    /// The other end is not the instance that the provider names.
    #[error("the machine at the instance's address did not prove its identity: {0}")]
    Unproven(String),
    /// The daemon refused the ticket or the request.
    #[error("its guest daemon refused the request: {0}")]
    Refused(GuestRefusal),
    /// The daemon sent something that this worker does not understand.
    #[error("its guest daemon sent an unexpected message: {0}")]
    Protocol(String),
}

impl GuestError {
    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, GuestError::NoTicket(_) | GuestError::Unreachable(_))
            || self.refusal() == Some(GuestRefusalKind::Unavailable)
    }

    /// The kind of the daemon's refusal, if it is one.
    pub fn refusal(&self) -> Option<GuestRefusalKind> {
        match self {
            GuestError::Refused(refusal) => Some(refusal.kind),
            _ => None,
        }
    }

    fn label(&self) -> &'static str {
        match self {
            GuestError::NoTicket(_) => "no_ticket",
            GuestError::Unreachable(_) | GuestError::Protocol(_) => "unreachable",
            GuestError::Unproven(_) => "unproven",
            GuestError::Refused(_) => "refused",
        }
    }
}

/// A worker's key and what it knows about instances. Clones are the same client.
#[derive(Clone)]
pub struct GuestClient {
    inner: Arc<ClientState>,
}

struct ClientState {
    public_key: GuestPublicKey,
    connector: TlsConnector,
    tickets: Arc<dyn TicketSource>,
    clock: SharedClock,
    /// By set and id. A daemon keeps its key while it runs, and Azure limits the rate of proofs.
    proven: Mutex<BTreeMap<(String, String), ProvenKey>>,
    connections: CounterFamily,
    streams: GaugeFamily,
}

/// The TLS key of a daemon that has proved to run on this machine.
#[derive(PartialEq, Eq)]
struct ProvenKey {
    key: GuestPublicKey,
    endpoint: Option<DaemonEndpoint>,
    replaced: u32,
}

impl std::fmt::Debug for GuestClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GuestClient({})", self.inner.public_key)
    }
}

impl GuestClient {
    /// Creates a client with a new key, which never leaves the process.
    pub fn new(
        tickets: Arc<dyn TicketSource>,
        clock: SharedClock,
        metrics: &MetricsRegistry,
    ) -> GuestClient {
        let key = GuestKeyPair::generate();
        let connections = metrics.counters(Metric::GuestConnections);
        for result in ["ok", "no_ticket", "unreachable", "unproven", "refused"] {
            connections.with(&[result]).add(0);
        }
        let streams = metrics.gauges(Metric::GuestStreams);
        for state in [streams::CONNECTED, streams::DISCONNECTED] {
            streams.with(&[state]).set(0);
        }
        let state = ClientState {
            public_key: key.public(),
            connector: TlsConnector::from(tls::client_config(&key)),
            tickets,
            clock,
            proven: Mutex::default(),
            connections,
            streams,
        };
        GuestClient {
            inner: Arc::new(state),
        }
    }

    /// A client without a leader, for running batches of images without a daemon outside a worker.
    pub fn standalone(clock: SharedClock) -> GuestClient {
        let channel = tokio::sync::watch::channel(None).1;
        let tickets = LeaderTickets::new(channel, None, String::new(), clock.clone());
        GuestClient::new(Arc::new(tickets), clock, &MetricsRegistry::new())
    }

    /// The daemons of a fleet, with the rights of a lease on it.
    pub fn for_lease(
        &self,
        provider: Arc<dyn FleetProvider>,
        fleet: &FleetName,
        token: LeaseToken,
    ) -> FleetDaemons {
        self.daemons(provider, fleet, Some(token))
    }

    /// The daemons of a fleet, with the rights of its watcher.
    pub fn for_watch(&self, provider: Arc<dyn FleetProvider>, fleet: &FleetName) -> FleetDaemons {
        self.daemons(provider, fleet, None)
    }

    fn daemons(
        &self,
        provider: Arc<dyn FleetProvider>,
        fleet: &FleetName,
        lease: Option<LeaseToken>,
    ) -> FleetDaemons {
        let request = TicketRequest {
            fleet: fleet.clone(),
            lease,
            holder: self.inner.public_key,
        };
        let (source, clock) = (self.inner.tickets.clone(), self.inner.clock.clone());
        FleetDaemons {
            client: self.clone(),
            provider,
            ticket: Arc::new(TicketCache::new(source, request, clock)),
        }
    }

    fn proven(&self) -> MutexGuard<'_, BTreeMap<(String, String), ProvenKey>> {
        let proven = self.inner.proven.lock();
        proven.unwrap_or_else(PoisonError::into_inner)
    }
}

/// The daemons of one fleet. A ticket is requested at the first use, and renewed. Clones share it.
#[derive(Clone, Debug)]
pub struct FleetDaemons {
    client: GuestClient,
    provider: Arc<dyn FleetProvider>,
    ticket: Arc<TicketCache>,
}

impl FleetDaemons {
    /// The public identity document for the fleet's new instances.
    pub async fn identity(&self) -> Result<String, GuestError> {
        Ok(self.ticket.current().await?.identity)
    }

    /// Sends a request to an instance that has proved its identity.
    pub async fn open(
        &self,
        instance: &InstanceObservation,
        request: &GuestRequest,
    ) -> Result<GuestCall, GuestError> {
        let opened = self.authenticate(instance).await;
        let result = opened.as_ref().map_or_else(GuestError::label, |_| "ok");
        self.client.inner.connections.with(&[result]).inc();
        let mut call = opened?;
        call.send(request).await?;
        Ok(call)
    }

    /// Sends a request whose only reply is a status: `Install`, `SetMode` or `Status`.
    pub async fn ask(
        &self,
        instance: &InstanceObservation,
        request: &GuestRequest,
    ) -> Result<GuestStatus, GuestError> {
        self.open(instance, request).await?.next_status().await
    }

    fn clock(&self) -> &SharedClock {
        &self.client.inner.clock
    }

    async fn authenticate(&self, instance: &InstanceObservation) -> Result<GuestCall, GuestError> {
        let ticket = self.ticket.current().await?.ticket;
        let (mut call, key, session) =
            within(self.clock(), CONNECT_MAX, self.connect(instance)).await?;
        let place = (instance.set.clone(), instance.id.clone());
        let proven_key = ProvenKey {
            key,
            endpoint: instance.daemon.clone(),
            replaced: instance.replaced,
        };
        let is_proven = self.client.proven().get(&place) == Some(&proven_key);
        let challenge = (!is_proven).then(ProofChallenge::generate);
        let commitment = challenge.as_ref().map(ProofChallenge::commitment);
        let greeting = async {
            call.send(&WorkerHello { ticket, commitment }).await?;
            let GuestReply::Hello { random, .. } = call.expect().await? else {
                return Err(GuestError::Protocol("no greeting".to_owned()));
            };
            let Some(challenge) = challenge else {
                return Ok(());
            };
            let (reveal, binding) = challenge.reveal(&session, &random);
            call.send(&reveal).await?;
            let GuestReply::Proof(proof) = call.expect().await? else {
                return Err(GuestError::Unproven("it sent no proof".to_owned()));
            };
            let checked = self.provider.check_proof(instance, &binding, &proof).await;
            checked.map_err(|error| match error.kind {
                ErrorKind::Denied | ErrorKind::Permanent => GuestError::Unproven(error.reason),
                _ => GuestError::Unreachable(error.to_string()),
            })
        };
        within(self.clock(), PROOF_MAX, greeting).await?;
        let mut proven = self.client.proven();
        if proven.len() >= PROVEN_MAX {
            proven.clear();
        }
        proven.insert(place, proven_key);
        Ok(call)
    }

    /// Returns a TLS connection with the other end's key and the session's secret.
    async fn connect(
        &self,
        instance: &InstanceObservation,
    ) -> Result<(GuestCall, GuestPublicKey, [u8; 32]), GuestError> {
        let stream = self.provider.connect_daemon(instance).await;
        let stream = stream.map_err(|error| GuestError::Unreachable(error.to_string()))?;
        let connector = &self.client.inner.connector;
        let stream = connector.connect(tls::server_name(), stream).await;
        let stream = stream.map_err(|error| GuestError::Unreachable(error.to_string()))?;
        let connection = stream.get_ref().1;
        let (Some(key), Ok(session)) = (tls::peer_key(connection), tls::session_secret(connection))
        else {
            return Err(GuestError::Unproven("it presented no key".to_owned()));
        };
        Ok((GuestCall::new(stream, self.clock().clone()), key, session))
    }
}

async fn within<T>(
    clock: &SharedClock,
    limit: Duration,
    work: impl Future<Output = Result<T, GuestError>>,
) -> Result<T, GuestError> {
    let late = |_| GuestError::Unreachable(format!("no response within {} s", limit.as_secs()));
    with_timeout(&**clock, limit, work).await.map_err(late)?
}
