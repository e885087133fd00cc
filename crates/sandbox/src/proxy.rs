//! The egress proxy (HTTP and CONNECT) that the worker runs for sandboxes with `network: proxy`.
//!
//! The listening socket was made inside the sandbox's network namespace (127.0.0.1:3128) and handed
//! over, so the sandbox reaches nothing but this proxy, and nothing else can reach it. A
//! destination is resolved once, every address is checked ([`policy`]), and only a checked address
//! is dialled, which defeats DNS rebinding. Requests of one client connection to one host share a
//! connection, because package managers fetch hundreds of small files. Behind a company's proxy,
//! permitted traffic goes through that proxy (`route.rs`).
//!
//! Programs that ignore proxy variables resolve [`names`] here, and the sandbox's process 1 passes
//! their connections to [`direct`]. Virtual machines use [`machine`] instead.
//!
//! The proxy does no caching, authentication or TLS inspection.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, TcpListener as StdListener};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use http::header::{CONNECTION, HOST, HeaderName, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use oast_daemon::clock::SharedClock;
use oast_daemon::task::{TaskHandle, TaskPolicy, TaskRegistry};
use oast_http::permit::OutboundTargets;
use oast_http::{HttpConnection, HttpDialError, ProxyServer, ProxySettings};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tracing::{debug, warn};

pub(crate) mod direct;
pub mod machine;
mod names;
mod permitted;
pub mod policy;
mod route;

use names::ResolvedNames;
use policy::{EgressPolicy, EgressRefusal, ProxyDestination};
use route::{DialError, UpstreamProxies};

/// Where the proxy listens inside the sandbox.
pub const PROXY_PORT: u16 = 3128;
/// Where it answers DNS queries.
pub(crate) const DNS_PORT: u16 = 53;
const HTTP_PORT: u16 = 80;
/// Connections of one sandbox at a time; more wait to be accepted.
const MAX_CONNECTIONS: usize = 128;
/// Maximum size of a request head; hyper rejects longer ones.
const MAX_HEAD_BYTES: usize = 64 * 1024;
/// Refusals retained for the step's log; the counter has no limit.
const KEPT_REFUSALS: usize = 32;

type ProxyBody = BoxBody<Bytes, hyper::Error>;

/// The variables that make programs use the proxy.
pub fn proxy_variables() -> [(String, String); 7] {
    let proxy = format!("http://127.0.0.1:{PROXY_PORT}");
    let inside = "localhost,127.0.0.1,::1";
    [
        ("http_proxy", proxy.as_str()),
        ("https_proxy", &proxy),
        ("ftp_proxy", &proxy),
        ("HTTP_PROXY", &proxy),
        ("HTTPS_PROXY", &proxy),
        ("no_proxy", inside),
        ("NO_PROXY", inside),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
}

/// The sockets in a sandbox that its proxy serves.
#[derive(Debug)]
pub struct EgressSockets {
    pub proxy: Option<StdListener>,
    pub names: std::net::UdpSocket,
    /// Where process 1 passes on the programs' direct connections.
    pub gates: OwnedFd,
}

/// Runs proxies for sandboxes under one policy.
#[derive(Debug, Clone)]
pub struct EgressProxy {
    policy: Arc<EgressPolicy>,
    permits: Option<Arc<OutboundTargets>>,
    upstream: Arc<UpstreamProxies>,
    tasks: TaskRegistry,
    clock: SharedClock,
}

/// One sandbox's proxy. Dropping it ends it.
#[derive(Debug)]
pub struct EgressHandle {
    shared: Arc<ProxyState>,
    tasks: Vec<TaskHandle>,
}

/// A destination that was not dialled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedDestination {
    pub destination: ProxyDestination,
    pub address: IpAddr,
    pub why: EgressRefusal,
}

/// Traffic counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProxyCounts {
    pub requests: u64,
    pub tunnels: u64,
    pub refused: u64,
    pub failed: u64,
}

#[derive(Debug)]
struct ProxyState {
    policy: Arc<EgressPolicy>,
    /// If present, nothing else is reachable.
    permits: Option<Arc<OutboundTargets>>,
    upstream: Arc<UpstreamProxies>,
    tasks: TaskRegistry,
    clock: SharedClock,
    names: ResolvedNames,
    requests: AtomicU64,
    tunnels: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
    refusals: Mutex<VecDeque<RefusedDestination>>,
}

impl EgressProxy {
    /// A proxy that connects directly.
    pub fn new(policy: EgressPolicy, tasks: TaskRegistry, clock: SharedClock) -> Self {
        Self {
            policy: Arc::new(policy),
            permits: None,
            upstream: Arc::new(UpstreamProxies::new(ProxySettings::default(), false)),
            tasks,
            clock,
        }
    }

    /// Sends permitted traffic through the company's proxies. With `remote_dns`, they also get the
    /// names that this machine cannot resolve, unchecked.
    #[must_use]
    pub fn with_upstream(mut self, proxies: ProxySettings, remote_dns: bool) -> Self {
        self.upstream = Arc::new(UpstreamProxies::new(proxies, remote_dns));
        self
    }

    /// Refuses every destination that the operator does not permit.
    #[must_use]
    pub fn restricted_to(mut self, permits: Arc<OutboundTargets>) -> Self {
        self.permits = Some(permits);
        self
    }

    /// The same proxy with further exceptions from its policy.
    #[must_use]
    pub fn allowing(&self, destinations: Vec<ProxyDestination>) -> Self {
        let mut policy = EgressPolicy::clone(&self.policy);
        policy.allow.extend(destinations);
        Self {
            policy: Arc::new(policy),
            ..self.clone()
        }
    }

    /// Serves a listening socket.
    ///
    /// # Errors
    /// The descriptor cannot be used by this runtime.
    pub fn serve(&self, listener: StdListener) -> io::Result<EgressHandle> {
        let listener = super::netns::adopt_listener(listener)?;
        let shared = self.shared();
        let serving = shared.clone();
        let task = self.accept(listener, move |stream| {
            serving.clone().connection(stream, None)
        });
        let tasks = vec![task];
        Ok(EgressHandle { shared, tasks })
    }

    /// Serves the proxy and the names of one sandbox.
    ///
    /// # Errors
    /// A descriptor cannot be used by this runtime.
    pub fn serve_sandbox(&self, sockets: EgressSockets) -> io::Result<EgressHandle> {
        sockets.names.set_nonblocking(true)?;
        let names = UdpSocket::from_std(sockets.names)?;
        let mut handle = match sockets.proxy {
            Some(listener) => self.serve(listener)?,
            None => EgressHandle {
                shared: self.shared(),
                tasks: Vec::new(),
            },
        };
        let shared = handle.shared.clone();
        handle
            .tasks
            .push(shared.clone().serve_gates(sockets.gates)?);
        handle.tasks.push(self.serve_dns(names, move |name| {
            let shared = shared.clone();
            async move { shared.look_up(name).await }
        }));
        Ok(handle)
    }

    fn shared(&self) -> Arc<ProxyState> {
        Arc::new(ProxyState {
            policy: self.policy.clone(),
            permits: self.permits.clone(),
            upstream: self.upstream.clone(),
            tasks: self.tasks.clone(),
            clock: self.clock.clone(),
            names: ResolvedNames::default(),
            requests: AtomicU64::new(0),
            tunnels: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            refusals: Mutex::new(VecDeque::new()),
        })
    }

    /// Accepts and serves connections, a limited number at a time.
    fn accept<F>(
        &self,
        listener: TcpListener,
        serve: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> TaskHandle
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let tasks = self.tasks.clone();
        let accepting = async move {
            let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
            loop {
                let permit = room.clone().acquire_owned().await;
                let permit = permit.map_err(io::Error::other)?;
                // An error here comes from the listening socket, so retrying would not help.
                let (stream, _) = listener.accept().await?;
                let serving = serve(stream);
                tasks.spawn("egress connection", TaskPolicy::CONNECTION, async move {
                    let _permit = permit;
                    serving.await;
                });
            }
            #[expect(unreachable_code, reason = "gives the task its type")]
            Ok::<(), io::Error>(())
        };
        self.tasks
            .spawn("egress proxy", TaskPolicy::BACKGROUND, accepting)
    }
}

impl EgressHandle {
    pub fn counts(&self) -> ProxyCounts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ProxyCounts {
            requests: read(&self.shared.requests),
            tunnels: read(&self.shared.tunnels),
            refused: read(&self.shared.refused),
            failed: read(&self.shared.failed),
        }
    }

    /// The last refusals, oldest first.
    pub fn refusals(&self) -> Vec<RefusedDestination> {
        let refusals = self
            .shared
            .refusals
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        refusals.iter().cloned().collect()
    }
}

impl Drop for EgressHandle {
    fn drop(&mut self) {
        self.tasks.iter().for_each(TaskHandle::cancel);
    }
}

/// An outgoing connection for the plain HTTP requests to one destination.
struct ForwardConnection {
    destination: ProxyDestination,
    connection: HttpConnection<Incoming>,
    /// The company's proxy, if the connection ends there.
    proxy: Option<ProxyServer>,
}

/// The connection that the last request of a client connection went to.
type LastConnection = Arc<tokio::sync::Mutex<Option<ForwardConnection>>>;

impl ProxyState {
    /// Serves one client. `origin` is the destination of a client that is not proxy-aware.
    async fn connection(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        origin: Option<ProxyDestination>,
    ) {
        let last = LastConnection::default();
        let service = service_fn(|request| {
            let (shared, last, origin) = (self.clone(), last.clone(), origin.clone());
            async move { Ok::<_, Infallible>(shared.handle_request(request, origin, &last).await) }
        });
        let served = hyper::server::conn::http1::Builder::new()
            .max_buf_size(MAX_HEAD_BYTES)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .await;
        if let Err(error) = served {
            debug!(%error, "a sandbox's proxy connection ended early");
        }
    }

    async fn handle_request(
        self: Arc<Self>,
        request: Request<Incoming>,
        origin: Option<ProxyDestination>,
        last: &LastConnection,
    ) -> Response<ProxyBody> {
        let answer = if request.method() == Method::CONNECT && origin.is_none() {
            self.clone().tunnel(request).await
        } else {
            self.forward(request, origin, last).await
        };
        answer.unwrap_or_else(|(status, text)| {
            if status != StatusCode::FORBIDDEN {
                self.failed.fetch_add(1, Ordering::Relaxed);
            }
            let mut response = Response::new(text_body(format!("oast: {text}\n")));
            *response.status_mut() = status;
            response
        })
    }

    async fn tunnel(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<ProxyBody>, (StatusCode, String)> {
        let destination = parse_destination(request.uri(), None)?;
        let mut remote = self
            .dial(&destination)
            .await
            .map_err(DialError::into_response)?;
        self.tunnels.fetch_add(1, Ordering::Relaxed);
        let tasks = self.tasks.clone();
        // Ends with the sandbox: its side of the connection closes when its namespace goes.
        tasks.spawn("egress tunnel", TaskPolicy::CONNECTION, async move {
            let upgraded = match hyper::upgrade::on(request).await {
                Ok(upgraded) => upgraded,
                Err(error) => return debug!(%error, "a tunnel was not established"),
            };
            let mut local = TokioIo::new(upgraded);
            if let Err(error) = tokio::io::copy_bidirectional(&mut local, &mut remote).await {
                debug!(%error, "a tunnel ended early");
            }
        });
        Ok(Response::new(text_body(String::new())))
    }

    async fn forward(
        &self,
        mut request: Request<Incoming>,
        origin: Option<ProxyDestination>,
        last: &LastConnection,
    ) -> Result<Response<ProxyBody>, (StatusCode, String)> {
        let destination = match origin {
            Some(origin) => origin,
            None if request.uri().scheme_str() == Some("http") => {
                parse_destination(request.uri(), Some(80))?
            }
            None => {
                let text = "this proxy supports only http:// URLs and CONNECT requests".to_owned();
                return Err((StatusCode::BAD_REQUEST, text));
            }
        };
        self.requests.fetch_add(1, Ordering::Relaxed);
        let mut slot = last.lock().await;
        // Some company proxies close after every response without saying so, which would break the
        // next request if it is sent before the close arrives.
        let mut reusable = slot
            .take()
            .filter(|last| last.destination == destination && last.proxy.is_none());
        if let Some(last) = &mut reusable
            && !last.connection.is_reusable().await
        {
            reusable = None;
        }
        let mut next = match reusable {
            Some(last) => last,
            None => self.open(&destination).await?,
        };
        rewrite_for_next_hop(&mut request, &destination, next.proxy.as_ref())?;
        let response = next.connection.send(request).await.map_err(|error| {
            (
                StatusCode::BAD_GATEWAY,
                format!("{destination} closed the connection: {error}"),
            )
        })?;
        if let Some(proxy) = &next.proxy
            && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        {
            let proxy = proxy.to_string();
            let error = HttpDialError::ProxyCredentials { proxy };
            return Err(DialError::Upstream(destination, error).into_response());
        }
        *slot = Some(next);
        let (mut parts, body) = response.into_parts();
        strip_hop_by_hop(&mut parts.headers);
        Ok(Response::from_parts(parts, body.boxed()))
    }

    async fn open(
        &self,
        destination: &ProxyDestination,
    ) -> Result<ForwardConnection, (StatusCode, String)> {
        let (stream, proxy) = self
            .dial_http(destination)
            .await
            .map_err(DialError::into_response)?;
        let connection = HttpConnection::open(stream).await.map_err(|error| {
            (
                StatusCode::BAD_GATEWAY,
                format!("{destination} does not speak HTTP: {error}"),
            )
        })?;
        Ok(ForwardConnection {
            destination: destination.clone(),
            connection,
            proxy,
        })
    }

    fn record_refusal(&self, refused: RefusedDestination) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        // A service may try again for months.
        if !refusals.contains(&refused) {
            warn!(destination = %refused.destination, address = %refused.address, why = %refused.why,
                "A step or instance is not allowed to connect to that address.");
        }
        if refusals.len() == KEPT_REFUSALS {
            refusals.pop_front();
        }
        refusals.push_back(refused);
    }
}

/// Rewrites a client's request for the next hop: the destination, or the company's `proxy`.
fn rewrite_for_next_hop(
    request: &mut Request<Incoming>,
    destination: &ProxyDestination,
    proxy: Option<&ProxyServer>,
) -> Result<(), (StatusCode, String)> {
    // The response to TRACE repeats the request, which would show the proxy's credentials.
    if proxy.is_some() && [Method::TRACE, Method::CONNECT].contains(request.method()) {
        let text = format!(
            "{} is not forwarded to the corporate proxy",
            request.method()
        );
        return Err((StatusCode::METHOD_NOT_ALLOWED, text));
    }
    strip_hop_by_hop(request.headers_mut());
    if let Some(Ok(host)) = request.uri().authority().map(|a| a.as_str().parse()) {
        request.headers_mut().insert(HOST, host);
    }
    if let Some(credentials) = proxy.and_then(ProxyServer::authorization) {
        request
            .headers_mut()
            .insert(PROXY_AUTHORIZATION, credentials.clone());
    }
    let path = request
        .uri()
        .path_and_query()
        .map_or("/", |path| path.as_str());
    let target = match proxy {
        None => path.to_owned(),
        // Only the checked destination may name the host, so the path must not extend it.
        Some(_) => {
            let authority = destination.to_string();
            let authority = authority.strip_suffix(":80").unwrap_or(&authority);
            format!(
                "http://{authority}/{}",
                path.strip_prefix('/').unwrap_or(path)
            )
        }
    };
    *request.uri_mut() = target.parse::<Uri>().map_err(|_bad| {
        (
            StatusCode::BAD_REQUEST,
            "the request path is invalid".to_owned(),
        )
    })?;
    Ok(())
}

fn parse_destination(
    uri: &Uri,
    default: Option<u16>,
) -> Result<ProxyDestination, (StatusCode, String)> {
    let bad = || {
        (
            StatusCode::BAD_REQUEST,
            format!("{uri} must have a host and a port"),
        )
    };
    let authority = uri.authority().ok_or_else(bad)?;
    let host = authority.host();
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    let port = authority.port_u16().or(default).ok_or_else(bad)?;
    if host.is_empty() {
        return Err(bad());
    }
    Ok(ProxyDestination {
        host: host.to_owned(),
        port,
    })
}

/// Removes hop-by-hop headers, including those named in `Connection`.
fn strip_hop_by_hop(headers: &mut http::HeaderMap) {
    let connection_headers: Vec<HeaderName> = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    let always = [
        CONNECTION,
        PROXY_AUTHENTICATE,
        PROXY_AUTHORIZATION,
        TE,
        HeaderName::from_static("proxy-connection"),
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("upgrade"),
    ];
    for name in connection_headers.into_iter().chain(always) {
        headers.remove(name);
    }
}

fn text_body(text: String) -> ProxyBody {
    Full::new(Bytes::from(text))
        .map_err(|never| match never {})
        .boxed()
}

#[cfg(test)]
mod tests;
