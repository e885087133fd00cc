//! One instance as the balancer and the health check see it: a dialer and counters.
//!
//! The instance's driver attaches a [`Dial`] when a boot has started and detaches it before the
//! boot is stopped. The health check and refused connections update the health, and the control API
//! sets draining. The balancer only reads. All state is lock-free or behind a short lock, because
//! each new connection examines every backend of its set.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use futures_util::future::BoxFuture;
use oast_guest_protocol::GuestCounters;
use oast_sandbox::netns::NamespaceDialer;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// A way to open TCP connections to one running instance.
pub trait Dial: fmt::Debug + Send + Sync + 'static {
    /// Connects to `port` of the instance.
    fn dial(&self, port: u16) -> BoxFuture<'_, io::Result<TcpStream>>;

    /// Whether `port` is known to be open only to the instance itself.
    fn is_loopback_only(&self, _port: u16) -> bool {
        false
    }
}

/// A machine with an address of its own.
impl Dial for IpAddr {
    fn dial(&self, port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        Box::pin(TcpStream::connect((*self, port)))
    }
}

/// The health check's verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BackendHealth {
    /// No verdict since the last start.
    Initializing = 0,
    /// Gets new connections unless it is draining.
    Healthy = 1,
    /// Gets no new connections.
    Unhealthy = 2,
}

/// A backend of the balancer.
pub struct PoolBackend {
    /// The instance's id.
    pub id: String,
    target: RwLock<Option<BackendTarget>>,
    health: AtomicU8,
    draining: AtomicBool,
    active: watch::Sender<u32>,
    accepted: AtomicU64,
    requests: Mutex<GuestCounters>,
    failed_dials: AtomicU32,
    /// Notified when a connection was refused or the target changed, so that the health check
    /// probes immediately.
    pub(super) suspect: Notify,
    cut: RwLock<CancellationToken>,
}

#[derive(Clone)]
struct BackendTarget {
    dial: Arc<dyn Dial>,
    port: u16,
    /// The boot number, used to ignore a late verdict about an earlier boot.
    boot: u64,
}

impl fmt::Debug for PoolBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolBackend")
            .field("id", &self.id)
            .field("health", &self.health())
            .field("draining", &self.is_draining())
            .field("active", &self.active())
            .finish_non_exhaustive()
    }
}

impl PoolBackend {
    /// Creates a backend without a target.
    #[must_use]
    pub fn new(id: &str, draining: bool) -> Arc<PoolBackend> {
        Arc::new(PoolBackend {
            id: id.to_owned(),
            target: RwLock::new(None),
            health: AtomicU8::new(BackendHealth::Initializing as u8),
            draining: AtomicBool::new(draining),
            active: watch::Sender::new(0),
            accepted: AtomicU64::new(0),
            requests: Mutex::default(),
            failed_dials: AtomicU32::new(0),
            suspect: Notify::new(),
            cut: RwLock::new(CancellationToken::new()),
        })
    }

    /// Attaches a started boot. It receives connections once it is healthy.
    pub fn attach(&self, dial: Arc<dyn Dial>, port: u16, boot: u64) {
        let mut target = self.target.write().unwrap_or_else(PoisonError::into_inner);
        *target = Some(BackendTarget { dial, port, boot });
        self.health
            .store(BackendHealth::Initializing as u8, Ordering::Release);
        drop(target);
        self.suspect.notify_one();
    }

    /// The served port, if no other machine could connect to it.
    pub fn loopback_port(&self) -> Option<u16> {
        let target = self
            .target
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()?;
        target
            .dial
            .is_loopback_only(target.port)
            .then_some(target.port)
    }

    /// Detaches a boot that is about to stop, so that no new connections are opened.
    pub fn detach(&self) {
        let mut target = self.target.write().unwrap_or_else(PoisonError::into_inner);
        *target = None;
        self.health
            .store(BackendHealth::Initializing as u8, Ordering::Release);
        drop(target);
        self.suspect.notify_one();
    }

    /// The number of the attached boot.
    #[must_use]
    pub fn boot(&self) -> Option<u64> {
        self.target
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .map(|t| t.boot)
    }

    /// The port that [`PoolBackend::connect`] reaches; 0 while no boot is running.
    pub(super) fn port(&self) -> u16 {
        let target = self.target.read().unwrap_or_else(PoisonError::into_inner);
        target.as_ref().map_or(0, |target| target.port)
    }

    /// Opens a connection to the attached boot.
    ///
    /// # Errors
    /// No boot is attached (reported as a refused connection), or the instance did not accept the
    /// connection.
    pub async fn connect(&self) -> io::Result<TcpStream> {
        self.connect_to(None).await
    }

    /// Like [`PoolBackend::connect`], but to this port if one is given.
    pub(super) async fn connect_to(&self, port: Option<u16>) -> io::Result<TcpStream> {
        let target = self
            .target
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let Some(target) = target else {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionRefused,
                "the instance is not running",
            ));
        };
        target.dial.dial(port.unwrap_or(target.port)).await
    }

    /// The current verdict.
    #[must_use]
    pub fn health(&self) -> BackendHealth {
        match self.health.load(Ordering::Acquire) {
            1 => BackendHealth::Healthy,
            2 => BackendHealth::Unhealthy,
            _ => BackendHealth::Initializing,
        }
    }

    /// Sets the verdict for `boot`. Returns false if another boot has been attached since.
    pub(super) fn set_health(&self, boot: u64, health: BackendHealth) -> bool {
        // Under the lock, so that `attach` cannot slip in between the test and the store.
        let target = self.target.read().unwrap_or_else(PoisonError::into_inner);
        if target.as_ref().map(|t| t.boot) != Some(boot) {
            return false;
        }
        self.health.store(health as u8, Ordering::Release);
        true
    }

    /// Records a refused connection. The backend gets no more until the health check finds it
    /// healthy again.
    pub(super) fn record_refusal(&self) {
        self.failed_dials.fetch_add(1, Ordering::Relaxed);
        // Healthy => Unhealthy. Initializing is unchanged, because refusals are expected during
        // startup.
        let _ = self.health.compare_exchange(
            BackendHealth::Healthy as u8,
            BackendHealth::Unhealthy as u8,
            Ordering::AcqRel,
            Ordering::Relaxed,
        );
        self.suspect.notify_one();
    }

    /// Starts or ends draining.
    pub fn set_draining(&self, draining: bool) {
        if !draining {
            *self.cut.write().unwrap_or_else(PoisonError::into_inner) = CancellationToken::new();
        }
        self.draining.store(draining, Ordering::Release);
    }

    /// Whether it is draining.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Whether the backend may receive a new connection.
    #[must_use]
    pub fn takes_connections(&self) -> bool {
        !self.is_draining() && self.health() == BackendHealth::Healthy
    }

    /// The number of open connections through the balancer.
    #[must_use]
    pub fn active(&self) -> u32 {
        *self.active.borrow()
    }

    /// Connections through the balancer since the process started.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// The HTTP requests through the balancer since the process started.
    pub(super) fn requests(&self) -> MutexGuard<'_, GuestCounters> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Completes when no connection is left.
    pub async fn idle(&self) {
        let mut active = self.active.subscribe();
        // The sender lives in `self`, so the wait cannot fail.
        let _ = active.wait_for(|n| *n == 0).await;
    }

    /// Closes each remaining connection as soon as it is idle.
    pub fn cut(&self) {
        self.cut
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .cancel();
    }

    /// Counts a connection for as long as the guard lives.
    ///
    /// The count is incremented *before* the balancer rechecks draining, so a drain that sees 0
    /// cannot be followed by a connection that was assigned earlier.
    pub(super) fn enter(self: &Arc<PoolBackend>) -> ConnectionGuard {
        self.active.send_modify(|n| *n += 1);
        let cut = self
            .cut
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        ConnectionGuard {
            backend: Arc::clone(self),
            cut,
        }
    }
}

/// One counted connection.
#[derive(Debug)]
pub(super) struct ConnectionGuard {
    pub(super) backend: Arc<PoolBackend>,
    pub(super) cut: CancellationToken,
}

impl ConnectionGuard {
    pub(super) fn count(&self) {
        self.backend.accepted.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.backend.active.send_modify(|n| *n -= 1);
    }
}

/// Dials 127.0.0.1 inside an instance's network.
impl Dial for NamespaceDialer {
    fn is_loopback_only(&self, port: u16) -> bool {
        NamespaceDialer::is_loopback_only(self, port)
    }

    fn dial(&self, port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        Box::pin(self.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))))
    }
}

/// Dials a fixed address and ignores the port. Used for servers that run outside the cloud.
#[derive(Debug)]
pub struct AddressDial(pub SocketAddr);

impl Dial for AddressDial {
    fn dial(&self, _port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        Box::pin(TcpStream::connect(self.0))
    }
}
