//! One port for everything that a process serves: gRPC, pages and metrics, over HTTP/1.1 and
//! HTTP/2.
//!
//! `axum::serve` sets neither keepalive nor stream limits, so the accept loop is here:
//!
//! ```text
//! bind -> accept, bounded -> (TLS) -> hyper auto builder -> router (axum + tonic routes)
//!                              |                    |
//!                           shutdown            shutdown: GOAWAY, finish open requests,
//!                        stops accepting        drop them at the drain deadline
//! ```
//!
//! Without TLS, a non-loopback address is rejected ([`BindError::Exposed`]), because tokens would
//! be sent unencrypted. With TLS ([`BoundPort::bind_tls`]), each connection does its handshake in
//! its own task, so that a slow client blocks no others, and requests carry the peer's identity as
//! an extension of type [`CertificateName`]. A gRPC router is added with
//! `Routes::into_axum_router`. A service that is called thousands of times a second can bypass the
//! router with a [`FastRoute`].

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either};
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};
use tracing::{debug, info, warn};

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::config::{ConfigProblems, TimeSpan, Validate};
use oast_daemon::metrics::{
    Counter, CounterFamily, Gauge, HistogramFamily, Metric, MetricsRegistry,
};
use oast_daemon::panic::{PanicScope, contain_future};
use oast_daemon::task::{TaskHandle, TaskPolicy, TaskRegistry};
use oast_tls::{CertificateName, CertificateRole, PortAcceptor, PortPurpose, TlsIdentity};

mod grpc;
mod holder;

/// Delay after a failed accept, so that a full descriptor table does not cause a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Bytes that a worker may send on a connection before it hears back. The default of 1 MiB per
/// round trip throttles a distant worker, but stays for callers without a certificate.
const WORKER_WINDOW: u32 = 16 << 20;

/// Access to `/metrics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetricsAccess {
    /// No token is required.
    #[default]
    Open,
    /// A token with farm-wide read access is required.
    Token,
}

/// Connection limits and timeouts of one port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PortLimits {
    /// Maximum open connections; further ones wait in the kernel's backlog. Default 1024, at
    /// least 1.
    pub max_connections: u32,
    /// Maximum concurrent HTTP/2 streams per connection. Default 256, at least 1.
    pub max_streams: u32,
    /// Maximum size of a request's headers in bytes. Default 16384, at least 8192.
    pub max_header_bytes: u32,
    /// TLS handshake timeout. Default 10s.
    pub handshake_timeout: TimeSpan,
    /// Timeout for reading HTTP/1 request headers. Default 10s.
    pub header_timeout: TimeSpan,
    /// Time between HTTP/2 pings on a connection. Default 20s.
    pub keepalive_interval: TimeSpan,
    /// Time a ping may stay unanswered before the connection is dropped. Default 10s, shorter
    /// than `keepalive_interval`.
    pub keepalive_timeout: TimeSpan,
    /// Grace period for in-flight requests at shutdown. Default 5s.
    pub drain: TimeSpan,
}

impl Default for PortLimits {
    fn default() -> Self {
        PortLimits {
            max_connections: 1024,
            max_streams: 256,
            max_header_bytes: 16 * 1024,
            handshake_timeout: TimeSpan::from_secs(10),
            header_timeout: TimeSpan::from_secs(10),
            keepalive_interval: TimeSpan::from_secs(20),
            keepalive_timeout: TimeSpan::from_secs(10),
            drain: TimeSpan::from_secs(5),
        }
    }
}

/// The smallest header block hyper accepts as a limit.
const LEAST_HEADER_BYTES: u32 = 8192;

impl Validate for PortLimits {
    fn validate(&self, problems: &mut ConfigProblems) {
        problems.require(
            self.max_connections >= 1,
            "max_connections",
            "must be at least 1",
        );
        problems.require(self.max_streams >= 1, "max_streams", "must be at least 1");
        let least = format!("must be at least {LEAST_HEADER_BYTES}");
        problems.require(
            self.max_header_bytes >= LEAST_HEADER_BYTES,
            "max_header_bytes",
            least,
        );
        let relation = format!(
            "must be shorter than keepalive_interval ({})",
            self.keepalive_interval
        );
        let shorter = self.keepalive_timeout < self.keepalive_interval;
        problems.require(shorter, "keepalive_timeout", relation);
    }
}

/// The address cannot be listened on.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Others could reach it, and there is no TLS to protect the tokens they would send.
    #[error(
        "refusing to listen on {address}: without TLS, only loopback addresses are allowed; use \
         127.0.0.1:{port} or [::1]:{port}, or enable TLS with `oast operator pki init` and a \
         [tls] table in the configuration",
        port = address.port()
    )]
    Exposed {
        /// As configured.
        address: SocketAddr,
    },
    /// The port is in use.
    #[error(
        "port {port} on {ip} is in use by {holder}; stop it or choose another port",
        port = address.port(),
        ip = address.ip()
    )]
    InUse {
        /// As configured.
        address: SocketAddr,
        /// The process, where it can be seen.
        holder: String,
    },
    /// The kernel refused for another reason.
    #[error("cannot listen on {address}")]
    Refused {
        /// As configured.
        address: SocketAddr,
        #[source]
        err: io::Error,
    },
}

/// The address of the client, as a request extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAddress(pub SocketAddr);

/// A port that is ours but not yet answered.
#[derive(Debug)]
pub struct BoundPort {
    listener: StdListener,
    address: SocketAddr,
    tls: Option<(TlsIdentity, PortPurpose)>,
}

impl BoundPort {
    /// Binds a loopback address. Port 0 lets the kernel choose.
    ///
    /// # Errors
    /// See [`BindError`]; an occupied port names its holder where /proc shows it.
    pub fn bind(address: SocketAddr) -> Result<BoundPort, BindError> {
        if !address.ip().is_loopback() {
            return Err(BindError::Exposed { address });
        }
        BoundPort::bind_with(address, None)
    }

    /// Binds any address without TLS. Only for read-only endpoints without secrets, such as
    /// metrics.
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn bind_open(address: SocketAddr) -> Result<BoundPort, BindError> {
        BoundPort::bind_with(address, None)
    }

    /// Binds any address and requires TLS on it.
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn bind_tls(
        address: SocketAddr,
        identity: TlsIdentity,
        purpose: PortPurpose,
    ) -> Result<BoundPort, BindError> {
        BoundPort::bind_with(address, Some((identity, purpose)))
    }

    fn bind_with(
        address: SocketAddr,
        tls: Option<(TlsIdentity, PortPurpose)>,
    ) -> Result<BoundPort, BindError> {
        let refused = |err: io::Error| match err.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse {
                address,
                holder: holder::describe_listener(address.port()),
            },
            _ => BindError::Refused { address, err },
        };
        let listener = StdListener::bind(address).map_err(refused)?;
        listener.set_nonblocking(true).map_err(refused)?;
        let address = listener.local_addr().map_err(refused)?;
        Ok(BoundPort {
            listener,
            address,
            tls,
        })
    }

    /// The address with the port the kernel chose.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves `router` until shutdown, then drains.
    ///
    /// # Errors
    /// When the runtime cannot take over the socket.
    pub fn serve(self, router: Router, with: &ServeContext) -> io::Result<TaskHandle> {
        self.serve_with_fast_route(router, None, with)
    }

    /// Like [`BoundPort::serve`], with a fast path that bypasses the router.
    ///
    /// # Errors
    /// As for [`BoundPort::serve`].
    pub fn serve_with_fast_route(
        self,
        router: Router,
        shortcut: Option<FastRoute>,
        with: &ServeContext,
    ) -> io::Result<TaskHandle> {
        let listener = TcpListener::from_std(self.listener)?;
        let tls = self.tls.map(|(identity, purpose)| {
            PortAcceptor::new(identity, purpose, with.limits.handshake_timeout.duration())
        });
        info!(address = %self.address, tls = tls.is_some(), "Listening.");
        let accept = AcceptLoop {
            listener,
            tls,
            router: TowerToHyperService::new(router),
            shortcut,
            limits: with.limits,
            clock: with.clock.clone(),
            tasks: with.tasks.clone(),
            counts: Arc::new(PortCounts::new(&with.metrics)),
        };
        Ok(with
            .tasks
            .spawn("accept", TaskPolicy::SERVICE, accept.run()))
    }
}

/// Answers every request whose path begins so, without the router and its layers.
#[derive(Clone)]
pub struct FastRoute {
    prefix: &'static str,
    answer: Arc<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl std::fmt::Debug for FastRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FastRoute")
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

impl FastRoute {
    /// `answer` must do whatever the router's layers would have done.
    pub fn new(
        prefix: &'static str,
        answer: impl Fn(Request<Incoming>) -> BoxFuture<'static, Response> + Send + Sync + 'static,
    ) -> FastRoute {
        FastRoute {
            prefix,
            answer: Arc::new(answer),
        }
    }
}

/// What the caller of a handler that panicked is told.
const PANIC_MESSAGE: &str = "a bug in Oast ended this request; the server's log has the details";

/// What a port needs from its process.
#[derive(Clone, Debug)]
pub struct ServeContext {
    /// Bounds.
    pub limits: PortLimits,
    /// For pauses and the drain deadline.
    pub clock: SharedClock,
    /// Connections are registered here, and its root token means shutdown.
    pub tasks: TaskRegistry,
    /// Where connections and requests are counted.
    pub metrics: MetricsRegistry,
}

#[derive(Debug)]
struct PortCounts {
    connections: Gauge,
    accept_errors: Counter,
    requests: CounterFamily,
    calls: CounterFamily,
    seconds: HistogramFamily,
}

impl PortCounts {
    fn new(metrics: &MetricsRegistry) -> PortCounts {
        PortCounts {
            connections: metrics.gauge(Metric::HttpConnections),
            accept_errors: metrics.counter(Metric::HttpAcceptErrors),
            requests: metrics.counters(Metric::HttpRequests),
            calls: metrics.counters(Metric::GrpcRequests),
            seconds: metrics.histograms(Metric::HttpRequestSeconds),
        }
    }
}

struct AcceptLoop {
    listener: TcpListener,
    tls: Option<PortAcceptor>,
    router: TowerToHyperService<Router>,
    shortcut: Option<FastRoute>,
    limits: PortLimits,
    clock: SharedClock,
    tasks: TaskRegistry,
    counts: Arc<PortCounts>,
}

impl AcceptLoop {
    async fn run(self) {
        let shutdown = self.tasks.cancelled();
        let slots = Arc::new(Semaphore::new(
            usize::try_from(self.limits.max_connections).unwrap_or(usize::MAX),
        ));
        loop {
            let next = async {
                // Acquire a slot first, so that excess connections stay in the kernel's backlog.
                let slot = slots
                    .clone()
                    .acquire_owned()
                    .await
                    .expect("the semaphore is never closed");
                (slot, self.listener.accept().await)
            };
            let (slot, accepted) = tokio::select! {
                // Biased, so that a flood of connections cannot hold up the shutdown.
                biased;
                () = shutdown.cancelled() => return,
                next = next => next,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(err) => {
                    // Out of descriptors, or the client disconnected early. Both are transient.
                    self.counts.accept_errors.inc();
                    warn!(error = %err, "Failed to accept a connection.");
                    self.clock.sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let connection = ServedConnection {
                service: CountedRouter {
                    router: self.router.clone(),
                    shortcut: self.shortcut.clone(),
                    peer: PeerAddress(peer),
                    who: None,
                    clock: self.clock.clone(),
                    counts: self.counts.clone(),
                },
                limits: self.limits,
                shutdown: shutdown.clone(),
            };
            let tls = self.tls.clone();
            let _handle = self
                .tasks
                .spawn("connection", TaskPolicy::REQUEST, async move {
                    let _slot = slot;
                    connection.open(stream, tls.as_ref()).await;
                });
        }
    }
}

struct ServedConnection {
    service: CountedRouter,
    limits: PortLimits,
    shutdown: CancellationToken,
}

impl ServedConnection {
    async fn open(mut self, stream: TcpStream, tls: Option<&PortAcceptor>) {
        if let Err(err) = stream.set_nodelay(true) {
            debug!(error = %err, "Failed to set TCP_NODELAY on a connection.");
        }
        let Some(tls) = tls else {
            return self.run(stream).await;
        };
        let peer = self.service.peer.0;
        let accepted = tokio::select! {
            accepted = tls.accept(stream, peer) => accepted,
            // There is no request yet, so there is nothing to drain.
            () = self.shutdown.cancelled() => None,
        };
        if let Some(accepted) = accepted {
            self.service.who = accepted.who;
            self.run(accepted.stream).await;
        }
    }

    async fn run(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let ServedConnection {
            service,
            limits,
            shutdown,
        } = self;
        let clock = service.clock.clone();
        let _open = ConnectionGuard::count(&service.counts.connections);
        let mut builder = connection_builder(&limits);
        let role = service.who.as_ref().map(CertificateName::role);
        if role == Some(CertificateRole::Worker) {
            builder
                .http2()
                .initial_stream_window_size(WORKER_WINDOW)
                .initial_connection_window_size(WORKER_WINDOW);
        }
        let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
        let result = tokio::select! {
            result = serving.as_mut() => result,
            () = shutdown.cancelled() => {
                // Send GOAWAY and `connection: close`, and let open streams finish.
                serving.as_mut().graceful_shutdown();
                match with_timeout(&*clock, limits.drain.duration(), serving.as_mut()).await {
                    Ok(result) => result,
                    Err(_) => Ok(()),
                }
            }
        };
        if let Err(error) = result {
            // Clients routinely disconnect mid-request.
            debug!(error = %error, "A connection ended with an error.");
        }
    }
}

/// Counts a connection as open until it leaves scope, however that happens.
struct ConnectionGuard(Gauge);

impl ConnectionGuard {
    fn count(gauge: &Gauge) -> ConnectionGuard {
        gauge.inc();
        ConnectionGuard(gauge.clone())
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

fn connection_builder(limits: &PortLimits) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout.duration())
        .max_buf_size(usize::try_from(limits.max_header_bytes).unwrap_or(usize::MAX));
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(limits.keepalive_interval.duration())
        .keep_alive_timeout(limits.keepalive_timeout.duration())
        .max_concurrent_streams(limits.max_streams)
        .max_header_list_size(limits.max_header_bytes);
    builder
}

/// The router with the peer's address in each request, counted and timed.
#[derive(Clone, Debug)]
struct CountedRouter {
    router: TowerToHyperService<Router>,
    shortcut: Option<FastRoute>,
    peer: PeerAddress,
    /// The identity in the client certificate.
    who: Option<CertificateName>,
    clock: SharedClock,
    counts: Arc<PortCounts>,
}

impl Service<Request<Incoming>> for CountedRouter {
    type Response = Response;
    type Error = std::convert::Infallible;
    type Future =
        std::pin::Pin<Box<dyn Future<Output = Result<Response, std::convert::Infallible>> + Send>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        request.extensions_mut().insert(self.peer);
        if let Some(who) = &self.who {
            request.extensions_mut().insert(who.clone());
        }
        let grpc = request.headers().get(CONTENT_TYPE);
        let grpc = grpc.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        let kind = if grpc { "grpc" } else { "page" };

        let (clock, counts) = (self.clock.clone(), self.counts.clone());
        let started_at = clock.monotonic();
        let path = request.uri().path().to_owned();
        let short = self.shortcut.as_ref();
        let answer = match short.filter(|short| path.starts_with(short.prefix)) {
            Some(short) => Either::Left((short.answer)(request).map(Ok)),
            None => Either::Right(self.router.call(request)),
        };
        Box::pin(async move {
            let scope = if grpc {
                PanicScope::Request
            } else {
                PanicScope::Page
            };
            let answer = contain_future(scope, &path, pin!(answer)).await;
            let answer = answer.unwrap_or_else(|_| Ok(panic_response(grpc)))?;
            let class = match answer.status().as_u16() {
                100..200 => "1xx",
                200..300 => "2xx",
                300..400 => "3xx",
                400..500 => "4xx",
                _ => "5xx",
            };
            counts.requests.with(&[kind, class]).inc();
            counts
                .seconds
                .with(&[kind])
                .observe(clock.monotonic().saturating_sub(started_at));
            Ok(match grpc {
                true => grpc::with_call_counter(answer, path, counts.calls.clone()),
                false => answer,
            })
        })
    }
}

/// The status of a call that panicked. Without a reason, clients would take it for a broken connection.
pub fn panic_status() -> Status {
    let details = ErrorDetails::with_error_info("INTERNAL", "oast.dev", []);
    Status::with_error_details(Code::Internal, PANIC_MESSAGE, details)
}

/// The answer of a handler that panicked. The panic's message could quote another team's data.
fn panic_response(is_grpc: bool) -> Response {
    match is_grpc {
        true => panic_status().into_http(),
        false => (StatusCode::INTERNAL_SERVER_ERROR, PANIC_MESSAGE).into_response(),
    }
}

#[cfg(test)]
mod tests;
