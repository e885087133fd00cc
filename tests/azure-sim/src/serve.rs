//! The HTTP/1.1 server, in plaintext or with TLS, in front of one world behind one lock.
//!
//! This is the only place where real time enters. The lock is held for one request at a time and
//! never across an await, so the world sees requests in a single order.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Instant, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket};
use tokio_rustls::TlsAcceptor;

use crate::metadata::{CALLER, WALL_CLOCK};
use crate::resources::running_machines;
use crate::services::attestation::pem;
use crate::state::RunningMachine;
use crate::wire::http::{Answer, Content, Method, Reply, Request};
use crate::world::{Settings, World};

/// Maximum request body size, several times that of a page write with its headers.
const LARGEST_BODY: usize = 16 << 20;
/// Maximum request head size. Operation URLs are kilobytes long.
const LARGEST_HEAD: usize = 256 << 10;

/// A world with the process's clock.
#[derive(Debug)]
pub struct Sim {
    world: Mutex<World>,
    began: Instant,
}

impl Sim {
    /// A new, empty cloud.
    #[must_use]
    pub fn new(settings: Settings) -> Arc<Sim> {
        Arc::new(Sim {
            world: Mutex::new(World::new(settings)),
            began: Instant::now(),
        })
    }

    /// Locks the world, to inspect or modify it.
    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Real time since the process started, as [`World::handle`] expects it.
    pub fn now(&self) -> std::time::Duration {
        self.began.elapsed()
    }

    /// The machines that run now.
    pub fn running_machines(&self) -> Vec<RunningMachine> {
        let mut world = self.world();
        let now = world.clock.now(self.now());
        world.advance(now);
        running_machines(&world)
    }

    fn page(&self, at: std::net::Ipv4Addr) -> Option<(u16, String)> {
        let mut world = self.world();
        let now = world.clock.now(self.now());
        world.advance(now);
        crate::resources::page(&world, at)
    }

    fn handle(&self, request: &Request) -> Answer {
        // Read the time after taking the lock, so that it never decreases between requests.
        let mut world = self.world();
        world.handle(self.now(), request)
    }
}

/// A private certificate authority and the server certificate that it issued.
#[derive(Clone)]
pub struct Tls {
    config: Arc<ServerConfig>,
    /// The CA certificate that clients must trust, in PEM.
    pub authority_pem: String,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

impl Tls {
    /// Generates the CA and a certificate for `localhost` and `127.0.0.1`.
    ///
    /// # Errors
    /// Key generation failed.
    pub fn new() -> io::Result<Tls> {
        let made = || -> Result<_, rcgen::Error> {
            let mut authority = CertificateParams::default();
            authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            authority
                .distinguished_name
                .push(DnType::CommonName, "azure-sim authority");
            let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
            let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
            let key = KeyPair::generate()?;
            let own = CertificateParams::new(names)?.signed_by(&key, &authority)?;
            Ok((pem(authority.der()), own, key))
        };
        let (authority_pem, own, key) = made().map_err(io::Error::other)?;
        let key = PrivateKeyDer::try_from(key.serialize_der()).map_err(io::Error::other)?;
        #[expect(
            deprecated,
            reason = "ring has no post-quantum algorithms; see rustls in Cargo.toml"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_no_client_auth()
            .with_single_cert(vec![own.der().clone()], key)
            .map_err(io::Error::other)?;
        Ok(Tls {
            config: Arc::new(config),
            authority_pem,
        })
    }

    /// Writes the CA certificate that clients must trust.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_authority(&self, folder: &Path) -> io::Result<PathBuf> {
        let path = folder.join("azure-sim-ca.pem");
        std::fs::write(&path, &self.authority_pem)?;
        Ok(path)
    }
}

/// Serves one port until the runtime ends; returns the address at once.
///
/// # Errors
/// The address cannot be bound.
pub async fn serve(sim: Arc<Sim>, address: SocketAddr, tls: Option<Tls>) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(address).await?;
    let bound = listener.local_addr()?;
    spawn(async move {
        loop {
            // If accepting fails, the client must retry.
            let Ok((stream, _)) = listener.accept().await else {
                continue;
            };
            // Do not delay small responses.
            let _ = stream.set_nodelay(true);
            let sim = sim.clone();
            match tls.clone() {
                None => spawn(connection(sim, stream, "http", None)),
                Some(tls) => spawn(async move {
                    if let Ok(stream) = TlsAcceptor::from(tls.config).accept(stream).await {
                        connection(sim, stream, "https", None).await;
                    }
                }),
            }
        }
    });
    Ok(bound)
}

/// Serves the metadata service of one VM or scale set instance until the future is dropped. Its
/// attested documents have the real time.
pub async fn metadata_of(sim: Arc<Sim>, machine: String, listener: TcpListener) {
    loop {
        // If accepting fails, the client must retry.
        if let Ok((stream, _)) = listener.accept().await {
            spawn(connection(
                sim.clone(),
                stream,
                "http",
                Some(machine.clone()),
            ));
        }
    }
}

/// The network prefix for VMs that serve requests. All its addresses are local to this host.
pub const NETWORK: [u8; 2] = [127, 32];

/// Serves requests for every running VM, at its private address on one port, and returns the port.
/// The world's `network` must be [`NETWORK`].
///
/// # Errors
/// The port cannot be bound.
pub async fn machines(sim: Arc<Sim>, port: u16) -> io::Result<u16> {
    // Every VM has its own address, so the socket is bound to the loopback device instead of one address.
    let socket = TcpSocket::new_v4()?;
    socket.bind_device(Some(b"lo"))?;
    socket.bind(SocketAddr::from(([0, 0, 0, 0], port)))?;
    let listener = socket.listen(1024)?;
    let bound = listener.local_addr()?.port();
    spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                continue;
            };
            let Ok(SocketAddr::V4(at)) = stream.local_addr() else {
                continue;
            };
            let sim = sim.clone();
            let service = service_fn(move |_: hyper::Request<Incoming>| {
                // Advance time here too, because a VM may have started since the last call.
                let found = sim.page(*at.ip());
                async move {
                    let (status, text) = found.ok_or(CutOff)?;
                    let mut response = Response::new(Full::new(Bytes::from(text)));
                    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::OK);
                    Ok::<_, CutOff>(response)
                }
            });
            spawn(async move {
                let _ = http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .await;
            });
        }
    });
    Ok(bound)
}

fn spawn(work: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(work);
}

/// `caller` is the VM that all requests come from.
async fn connection<S>(sim: Arc<Sim>, stream: S, scheme: &'static str, caller: Option<String>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service =
        service_fn(move |request| handle_request(sim.clone(), scheme, caller.clone(), request));
    // Connection errors are for the client to handle.
    let _ = http1::Builder::new()
        .max_buf_size(LARGEST_HEAD)
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

/// The connection is closed deliberately.
#[derive(Debug)]
pub(crate) struct CutOff;

impl std::fmt::Display for CutOff {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the connection is cut by a fault")
    }
}

impl std::error::Error for CutOff {}

async fn handle_request(
    sim: Arc<Sim>,
    scheme: &str,
    caller: Option<String>,
    request: hyper::Request<Incoming>,
) -> Result<Response<Full<Bytes>>, CutOff> {
    let (head, body) = request.into_parts();
    let Some(method) = Method::parse(head.method.as_str()) else {
        return Ok(plain(StatusCode::METHOD_NOT_ALLOWED));
    };
    let Ok(body) = Limited::new(body, LARGEST_BODY).collect().await else {
        return Ok(plain(StatusCode::PAYLOAD_TOO_LARGE));
    };
    let uri = head
        .uri
        .path_and_query()
        .map_or("/", |target| target.as_str());
    let mut request = Request::at(method, uri);
    request.body = body.to_bytes();
    for (name, value) in &head.headers {
        let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        request.headers.push((name.as_str().to_owned(), value));
    }
    if let Some(caller) = caller {
        let wall = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let own = [(CALLER, caller), (WALL_CLOCK, wall.to_string())];
        let own = own.map(|(name, value)| (name.to_owned(), value));
        request.headers = own.into_iter().chain(request.headers).collect();
    }
    let host = request.header("host").unwrap_or("localhost").to_owned();
    request.base = format!("{scheme}://{host}");
    match sim.handle(&request) {
        Answer::Reply(reply) => Ok(response(reply)),
        Answer::Cut => Err(CutOff),
    }
}

fn plain(status: StatusCode) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = status;
    response
}

pub(crate) fn response(reply: Reply) -> Response<Full<Bytes>> {
    let (kind, body) = match reply.content {
        Content::Empty => (None, Bytes::new()),
        Content::Json(value) => (
            Some("application/json; charset=utf-8"),
            Bytes::from(value.to_string()),
        ),
        Content::Text(kind, text) => (Some(kind), Bytes::from(text)),
        Content::Bytes(bytes) => (Some("application/octet-stream"), bytes),
    };
    let mut response = Response::builder().status(reply.status);
    for (name, value) in reply.headers {
        response = response.header(name, value);
    }
    if let Some(kind) = kind {
        response = response.header("content-type", kind);
    }
    let infallible: Result<_, Infallible> = response
        .body(Full::new(body))
        .or_else(|_| Ok(plain(StatusCode::INTERNAL_SERVER_ERROR)));
    let Ok(response) = infallible;
    response
}
