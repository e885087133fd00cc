//! The TCP load balancer of one listen address: one scale set, or several of one fleet.
//!
//! It forwards bytes, whatever their protocol. A connection goes to the healthy, non-draining
//! instance with the fewest connections (round robin on ties) and stays there until it ends.
//! Requests are never repeated. If the chosen instance refuses, another one is dialled, which is
//! safe because no client data has been forwarded yet. Without a healthy instance the connection is
//! reset immediately, so that the client fails after one round trip instead of a timeout.
//!
//! ```text
//! accept -> choose -> dial --refused--> mark unhealthy, choose another
//!                       |--timeout--> choose another, or the same again
//!                       '--open--> copy both ways -> both sides closed
//!                                       '--drain timeout--> close as soon as it is idle
//! ```
//!
//! A draining instance gets no new connections. Existing ones continue, idle or not, until they end
//! or the drain timeout expires. Each is then closed at its first idle moment in which the instance
//! sent the last bytes (so no response seems outstanding), and after [`CUT_MAX`] at the latest. The
//! trade-off: a client that keeps a connection past the timeout may send a request just as it
//! closes. To avoid that, its [HTTP responses](keep_alive) announce the end.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use oast_daemon::clock::{Clock, SharedClock, with_timeout};
use oast_daemon::task::{TaskPolicy, TaskRegistry};

use super::backend::{ConnectionGuard, PoolBackend};
use keep_alive::HttpTurns;
use requests::RequestMeter;

mod keep_alive;
mod requests;

/// The timeout for connecting to a local instance.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a client's connection is offered to instances that are slow to accept it.
const DIAL_ROUNDS: usize = 15;
/// A connection may be cut after being idle this long, if the instance sent the last bytes.
const QUIET: Duration = Duration::from_millis(100);
/// The shorter idle time for a busy connection that had no such pause within [`GENTLE`].
const QUIET_BUSY: Duration = Duration::from_millis(10);
/// How long to wait for the longer idle time.
const GENTLE: Duration = Duration::from_millis(500);
/// The total grace period of a connection after the drain timeout.
const CUT_MAX: Duration = Duration::from_secs(5);
/// The polling interval for a connection that is to be cut.
const LOOK: Duration = Duration::from_millis(2);
/// Bytes moved at a time, per direction and connection.
const BUFFER: usize = 16 << 10;
/// Maximum open connections. Further ones are reset.
pub const CONNECTIONS_MAX: usize = 8192;
/// The delay after a failed accept (out of descriptors), which prevents a busy loop.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The balancer's counters since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BalancerCounts {
    /// Connections accepted.
    pub accepted: u64,
    /// Reset at once: no healthy instance, or too many connections.
    pub refused: u64,
    /// Dialled again because an instance refused.
    pub redialled: u64,
    /// Closed by force after the drain time-out.
    pub cut: u64,
    /// Ended by an error on the instance's side.
    pub broken: u64,
}

impl BalancerCounts {
    /// The increase since `before`. A restarted balancer counts from zero.
    #[must_use]
    pub fn since(&self, before: &BalancerCounts) -> BalancerCounts {
        let more = |now: u64, before: u64| if now >= before { now - before } else { now };
        BalancerCounts {
            accepted: more(self.accepted, before.accepted),
            refused: more(self.refused, before.refused),
            redialled: more(self.redialled, before.redialled),
            cut: more(self.cut, before.cut),
            broken: more(self.broken, before.broken),
        }
    }
}

#[derive(Debug, Default)]
struct BalancerCounters {
    accepted: AtomicU64,
    refused: AtomicU64,
    redialled: AtomicU64,
    cut: AtomicU64,
    broken: AtomicU64,
}

/// The backends of one set and their connection counters.
#[derive(Debug)]
pub struct BackendPool {
    clock: SharedClock,
    backends: RwLock<Vec<Arc<PoolBackend>>>,
    turn: AtomicUsize,
    open: AtomicUsize,
    counters: BalancerCounters,
}

impl BackendPool {
    /// A pool without backends.
    #[must_use]
    pub fn new(clock: SharedClock) -> BackendPool {
        BackendPool {
            clock,
            backends: RwLock::default(),
            turn: AtomicUsize::new(0),
            open: AtomicUsize::new(0),
            counters: BalancerCounters::default(),
        }
    }

    /// Adds a backend.
    pub fn add(&self, backend: Arc<PoolBackend>) {
        self.backends
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .push(backend);
    }

    /// Removes a backend. Its connections stay open.
    pub fn remove(&self, backend: &Arc<PoolBackend>) {
        let mut backends = self
            .backends
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        backends.retain(|b| !Arc::ptr_eq(b, backend));
    }

    /// The current counter values.
    #[must_use]
    pub fn counts(&self) -> BalancerCounts {
        let get = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let c = &self.counters;
        BalancerCounts {
            accepted: get(&c.accepted),
            refused: get(&c.refused),
            redialled: get(&c.redialled),
            cut: get(&c.cut),
            broken: get(&c.broken),
        }
    }

    /// Chooses the backend with the fewest connections and counts the new one there, leaving out
    /// those already `tried`.
    fn choose(&self, tried: &[Arc<PoolBackend>]) -> Option<ConnectionGuard> {
        let backends = self.backends.read().unwrap_or_else(PoisonError::into_inner);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        loop {
            // Only these take turns. Otherwise one would get those of every drained backend before it.
            let eligible = backends
                .iter()
                .filter(|b| b.takes_connections() && !tried.iter().any(|t| Arc::ptr_eq(t, b)));
            let first = turn.checked_rem(eligible.clone().count())?;
            let best = eligible
                .clone()
                .skip(first)
                .chain(eligible.take(first))
                .min_by_key(|b| b.active())?;
            let entered = best.enter();
            // A drain may have started in the meantime and seen no connections.
            if !best.is_draining() {
                return Some(entered);
            }
        }
    }

    async fn connect(&self) -> Option<(TcpStream, ConnectionGuard)> {
        // A round ends at once if no instance is healthy.
        for _ in 0..DIAL_ROUNDS {
            if let Some(connection) = self.dial_each().await {
                return Some(connection);
            }
        }
        None
    }

    async fn dial_each(&self) -> Option<(TcpStream, ConnectionGuard)> {
        let mut tried = Vec::new();
        while let Some(entered) = self.choose(&tried) {
            let answer = with_timeout(&*self.clock, DIAL_TIMEOUT, entered.backend.connect()).await;
            match answer {
                Ok(Ok(stream)) => return Some((stream, entered)),
                Ok(Err(err)) => {
                    tracing::debug!(instance = %entered.backend.id, %err, "Instance refused a connection; trying another.");
                    entered.backend.record_refusal();
                }
                // A burst can fill a healthy server's backlog, so the health check decides.
                Err(_) => {
                    tracing::debug!(instance = %entered.backend.id, "Instance did not accept a connection in time; trying another.");
                }
            }
            self.counters.redialled.fetch_add(1, Ordering::Relaxed);
            tried.push(Arc::clone(&entered.backend));
        }
        None
    }

    async fn serve(&self, client: TcpStream) {
        // Small responses must not wait for an acknowledgement.
        let _ = client.set_nodelay(true);
        let Some((server, entered)) = self.connect().await else {
            self.counters.refused.fetch_add(1, Ordering::Relaxed);
            reset_on_close(&client);
            return;
        };
        let _ = server.set_nodelay(true);
        entered.count();
        let backend = Some(&*entered.backend);
        match relay_both_ways(client, server, backend, &entered.cut, &*self.clock).await {
            RelayEnd::Closed | RelayEnd::ClientGone => {}
            RelayEnd::Cut => {
                self.counters.cut.fetch_add(1, Ordering::Relaxed);
            }
            RelayEnd::ServerBroke => {
                self.counters.broken.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Binds the set's listen address.
///
/// # Errors
/// The address is in use or not available to us. The message explains which, and how to fix it.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, BalancerBindError> {
    TcpListener::bind(address)
        .await
        .map_err(|err| BalancerBindError { address, err })
}

/// The balancer's address could not be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {}", bind_error_hint(err))]
pub struct BalancerBindError {
    /// The requested address.
    pub address: SocketAddr,
    #[source]
    err: io::Error,
}

impl BalancerBindError {
    /// The likely cause and its fix.
    pub(crate) fn hint(&self) -> &'static str {
        bind_error_hint(&self.err)
    }
}

fn bind_error_hint(err: &io::Error) -> &'static str {
    match err.kind() {
        io::ErrorKind::AddrInUse => {
            "another program is using that address; stop it or give the set another `listen` \
             address"
        }
        io::ErrorKind::PermissionDenied => {
            "ports below 1024 require privileges; give the set a higher port"
        }
        io::ErrorKind::AddrNotAvailable => "this machine has no such address",
        _ => "the operating system refused the request",
    }
}

/// Accepts connections until `stop`, then closes the open ones.
pub async fn accept_connections(
    listener: TcpListener,
    pool: Arc<BackendPool>,
    tasks: TaskRegistry,
    stop: CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            // Stop first: a flood of connections must not keep the balancer alive.
            biased;
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let client = match accepted {
            Ok((client, _)) => client,
            Err(err) => {
                tracing::warn!(%err, "Load balancer cannot accept connections; pausing.");
                pool.clock.sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        pool.counters.accepted.fetch_add(1, Ordering::Relaxed);
        if pool.open.load(Ordering::Relaxed) >= CONNECTIONS_MAX {
            pool.counters.refused.fetch_add(1, Ordering::Relaxed);
            reset_on_close(&client);
            continue;
        }
        let (pool, stop) = (Arc::clone(&pool), stop.clone());
        tasks.spawn("balanced connection", TaskPolicy::CONNECTION, async move {
            // The guard also decrements the count if the task is dropped.
            let _open = OpenConnection::new(&pool);
            tokio::select! {
                () = stop.cancelled() => {}
                () = pool.serve(client) => {}
            }
        });
    }
}

struct OpenConnection<'a>(&'a BackendPool);

impl<'a> OpenConnection<'a> {
    fn new(pool: &'a BackendPool) -> OpenConnection<'a> {
        pool.open.fetch_add(1, Ordering::Relaxed);
        OpenConnection(pool)
    }
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Accepts on an instance's direct address and connects to exactly that instance: to `port`, or
/// to the one that it serves.
pub async fn run_direct(
    listener: TcpListener,
    port: Option<u16>,
    backend: Arc<PoolBackend>,
    clock: SharedClock,
    tasks: TaskRegistry,
    stop: CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((client, _)) = accepted else {
            clock.sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (backend, clock, stop) = (Arc::clone(&backend), clock.clone(), stop.clone());
        tasks.spawn("direct connection", TaskPolicy::CONNECTION, async move {
            // Ignore health and draining, because this address exists to inspect an instance.
            let Ok(Ok(server)) =
                with_timeout(&*clock, DIAL_TIMEOUT, backend.connect_to(port)).await
            else {
                reset_on_close(&client);
                return;
            };
            let _ = (client.set_nodelay(true), server.set_nodelay(true));
            let never = CancellationToken::new();
            tokio::select! {
                () = stop.cancelled() => {}
                _ = relay_both_ways(client, server, None, &never, &*clock) => {}
            }
        });
    }
}

/// Makes closing `stream` send a reset, so that the client does not mistake it for an empty
/// response.
pub(crate) fn reset_on_close(stream: &TcpStream) {
    let _ = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO));
}

enum RelayEnd {
    Closed,
    ClientGone,
    ServerBroke,
    Cut,
}

/// Relays bytes in both directions until both sides have closed or the connection is cut. `backend` is
/// absent for a direct connection, which is neither drained nor counted.
async fn relay_both_ways(
    mut client: TcpStream,
    mut server: TcpStream,
    backend: Option<&PoolBackend>,
    cut: &CancellationToken,
    clock: &dyn Clock,
) -> RelayEnd {
    let (moved, turns) = (RelayActivity::default(), HttpTurns::default());
    let meter = RequestMeter::new(backend);
    let outcome = {
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let up = async {
            relay_one_way(&mut from_client, &mut to_server, |bytes| {
                meter.on_client_bytes(bytes, clock.monotonic());
                bytes.first()?;
                moved.record_transfer(true);
                turns.on_client_bytes(bytes);
                None
            })
            .await
            .map_err(|side| match side {
                RelaySide::Read => RelayEnd::ClientGone,
                RelaySide::Write => RelayEnd::ServerBroke,
            })
        };
        let down = async {
            relay_one_way(&mut from_server, &mut to_client, |bytes| {
                meter.on_server_bytes(bytes, clock.monotonic());
                bytes.first()?;
                moved.record_transfer(false);
                turns.on_server_bytes(bytes, backend.is_some_and(PoolBackend::is_draining))
            })
            .await
            .map_err(|side| match side {
                RelaySide::Read => RelayEnd::ServerBroke,
                RelaySide::Write => RelayEnd::ClientGone,
            })
        };
        let both = async { tokio::try_join!(up, down) };
        tokio::select! {
            // Check completion first, so that a connection that just ended is not counted as cut.
            biased;
            outcome = both => match outcome {
                Ok(_) => RelayEnd::Closed,
                Err(outcome) => outcome,
            },
            () = quiet_after(cut, &moved, clock) => RelayEnd::Cut,
        }
    };
    if matches!(outcome, RelayEnd::ServerBroke) {
        meter.on_server_bytes(&[], clock.monotonic());
        // The response may be truncated, and an orderly close would hide that from the client.
        reset_on_close(&client);
    }
    outcome
}

enum RelaySide {
    Read,
    Write,
}

/// `inspect` sees each piece, and may return another to send. It sees the end as an empty piece.
async fn relay_one_way(
    from: &mut (impl AsyncReadExt + Unpin),
    to: &mut (impl AsyncWriteExt + Unpin),
    inspect: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Result<(), RelaySide> {
    let mut buffer = vec![0; BUFFER];
    loop {
        let n = from.read(&mut buffer).await.map_err(|_| RelaySide::Read)?;
        let replacement = inspect(&buffer[..n]);
        if n == 0 {
            // Forward the half-close, because the other direction may still deliver a response.
            return to.shutdown().await.map_err(|_| RelaySide::Write);
        }
        to.write_all(replacement.as_deref().unwrap_or(&buffer[..n]))
            .await
            .map_err(|_| RelaySide::Write)?;
    }
}

/// Tracks a relay's transfers and which side sent the last bytes.
#[derive(Debug, Default)]
struct RelayActivity {
    moves: AtomicU64,
    client_spoke_last: AtomicBool,
}

impl RelayActivity {
    fn record_transfer(&self, by_client: bool) {
        self.client_spoke_last.store(by_client, Ordering::Relaxed);
        self.moves.fetch_add(1, Ordering::Relaxed);
    }
}

/// Completes at the first idle moment after `cut`.
async fn quiet_after(cut: &CancellationToken, activity: &RelayActivity, clock: &dyn Clock) {
    cut.cancelled().await;
    let began = clock.monotonic();
    let (mut moves, mut since) = (activity.moves.load(Ordering::Relaxed), began);
    while clock.monotonic() - began < CUT_MAX {
        clock.sleep(LOOK).await;
        let now = activity.moves.load(Ordering::Relaxed);
        if now != moves {
            (moves, since) = (now, clock.monotonic());
            continue;
        }
        let enough = if clock.monotonic() - began < GENTLE {
            QUIET
        } else {
            QUIET_BUSY
        };
        let owed = activity.client_spoke_last.load(Ordering::Relaxed);
        if !owed && clock.monotonic() - since >= enough {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
