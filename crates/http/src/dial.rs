//! Opens connections: TCP, a proxy's tunnel, and TLS.

use std::error::Error;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use http::header::{HOST, PROXY_AUTHORIZATION, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::Empty;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use oast_daemon::clock::{SystemClock, with_timeout};
use oast_daemon::telemetry::error_chain;
use rustls::pki_types::ServerName;
use tokio::io::AsyncWrite;
use tokio_rustls::TlsConnector;
use tower::Service;

use crate::connection::{ByteStream, HttpConnection};
use crate::egress::{EgressPolicy, EgressRefusal, ProxyDestination};
use crate::proxy::{ProxyServer, ProxySettings};
use crate::response::{HttpResponse, RequestLimits, secrets_of};
use crate::trust::TrustStore;

/// The default `User-Agent`.
pub(crate) const AGENT: &str = concat!("oast/", env!("CARGO_PKG_VERSION"));

/// A connection, with or without TLS and tunnels.
pub type HttpStream = Box<dyn ByteStream>;

/// Why a connection was not established.
#[derive(Debug, thiserror::Error)]
pub enum HttpDialError {
    #[error("{0}")]
    Tcp(String),
    #[error("TLS failed: {0}")]
    Tls(String),
    #[error("the proxy {proxy} is unavailable: {reason}")]
    ProxyUnavailable { proxy: String, reason: String },
    #[error("the proxy {proxy} requires valid credentials: check USER:PASSWORD@ in its URL")]
    ProxyCredentials { proxy: String },
    #[error("the proxy {proxy} responded with {response}")]
    ProxyRefusal { proxy: String, response: String },
    #[error("it is {0}, which is blocked by the operator's outbound connection rules")]
    Blocked(EgressRefusal),
}

/// Opens connections to servers and proxies.
#[derive(Clone)]
pub struct HttpDialer {
    tcp: HttpConnector,
    trust: Arc<TrustStore>,
    tls: Arc<OnceLock<TlsConnector>>,
    timeout: Duration,
}

impl fmt::Debug for HttpDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpDialer")
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl HttpDialer {
    /// `timeout` applies separately to TCP, to the tunnel and to TLS.
    #[must_use]
    pub fn new(trust: TrustStore, timeout: Duration) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeout));
        Self {
            tcp,
            trust: Arc::new(trust),
            tls: Arc::default(),
            timeout,
        }
    }

    /// Connects to a proxy, for requests with absolute URLs.
    ///
    /// # Errors
    /// The proxy is unreachable.
    pub async fn connect_to_proxy(&self, proxy: &ProxyServer) -> Result<HttpStream, HttpDialError> {
        let connecting = async {
            let stream = self.connect(&proxy.host, proxy.port).await?;
            match proxy.is_tls {
                true => self.start_tls(stream, &proxy.host).await,
                false => Ok(stream),
            }
        };
        connecting
            .await
            .map_err(|error| proxy_unavailable_error(proxy, &error))
    }

    /// Opens a tunnel through a proxy to `authority`, which is `HOST:PORT`.
    ///
    /// # Errors
    /// The proxy is unreachable or refuses.
    pub async fn tunnel(
        &self,
        proxy: &ProxyServer,
        authority: &str,
    ) -> Result<HttpStream, HttpDialError> {
        let stream = self.connect_to_proxy(proxy).await?;
        let opening = request_tunnel(stream, proxy, authority);
        let outcome = with_timeout(&SystemClock, self.timeout, opening).await;
        outcome.map_err(|error| proxy_unavailable_error(proxy, &error))?
    }

    /// Opens a TCP connection without a proxy.
    ///
    /// # Errors
    /// The server is unreachable.
    pub async fn connect(&self, host: &str, port: u16) -> Result<HttpStream, HttpDialError> {
        let host = host.trim_matches(['[', ']']).to_owned();
        let uri = format!("http://{}", ProxyDestination { host, port }).parse::<Uri>();
        let uri = uri.map_err(|error| HttpDialError::Tcp(error.to_string()))?;
        let stream = self.tcp.clone().call(uri).await;
        let stream = stream.map_err(|error| {
            HttpDialError::Tcp(error_chain(underlying_cause(&error)).to_string())
        })?;
        Ok(Box::new(stream.into_inner()))
    }

    /// Secures a connection, and verifies that it reaches `host`.
    ///
    /// # Errors
    /// The handshake fails.
    pub async fn start_tls(
        &self,
        stream: HttpStream,
        host: &str,
    ) -> Result<HttpStream, HttpDialError> {
        let failed = |error: &dyn fmt::Display| HttpDialError::Tls(error.to_string());
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.map_err(|error| failed(&error))?;
        let tls = self
            .tls
            .get_or_init(|| Arc::new(self.trust.client_config()).into());
        match with_timeout(&SystemClock, self.timeout, tls.connect(name, stream)).await {
            Ok(Ok(stream)) => Ok(Box::new(stream)),
            Ok(Err(error)) => Err(failed(&error)),
            Err(error) => Err(failed(&error)),
        }
    }
}

/// The cause of an error whose own message only names the library's layer.
pub(crate) fn underlying_cause<'e>(error: &'e (dyn Error + 'static)) -> &'e (dyn Error + 'static) {
    error.source().unwrap_or(error)
}

fn proxy_unavailable_error(proxy: &ProxyServer, error: &(dyn Error + 'static)) -> HttpDialError {
    HttpDialError::ProxyUnavailable {
        proxy: proxy.to_string(),
        reason: error_chain(error).to_string(),
    }
}

async fn request_tunnel(
    stream: HttpStream,
    proxy: &ProxyServer,
    authority: &str,
) -> Result<HttpStream, HttpDialError> {
    let broken = |error: hyper::Error| proxy_unavailable_error(proxy, &error);
    let mut request = Request::connect(authority)
        .header(HOST, authority)
        .header(USER_AGENT, AGENT);
    if let Some(credentials) = proxy.authorization() {
        request = request.header(PROXY_AUTHORIZATION, credentials);
    }
    let request = request.body(Empty::new());
    let request = request.map_err(|error| proxy_unavailable_error(proxy, &error))?;
    let secrets = secrets_of(request.headers());
    let mut connection: HttpConnection = HttpConnection::open(stream).await.map_err(broken)?;
    let response = connection.send(request).await.map_err(broken)?;
    if response.status().is_success() {
        let tunnel = hyper::upgrade::on(response).await.map_err(broken)?;
        return Ok(Box::new(TokioIo::new(tunnel)));
    }
    let proxy = proxy.to_string();
    // Some proxies answer wrong credentials with 401. In a tunnel, only the proxy can have sent it.
    if let StatusCode::PROXY_AUTHENTICATION_REQUIRED | StatusCode::UNAUTHORIZED = response.status()
    {
        return Err(HttpDialError::ProxyCredentials { proxy });
    }
    let mut response = HttpResponse::new(response, &proxy, RequestLimits::default(), secrets);
    let response = response.describe().await;
    Err(HttpDialError::ProxyRefusal { proxy, response })
}

/// Opens the connections of one pool.
#[derive(Clone, Debug)]
pub(crate) struct PoolConnector {
    pub(crate) dialer: HttpDialer,
    pub(crate) proxies: Arc<ProxySettings>,
    pub(crate) egress: Option<Arc<EgressPolicy>>,
}

impl PoolConnector {
    async fn open(self, uri: Uri) -> Result<PooledStream, HttpDialError> {
        let is_tls = uri.scheme_str() == Some("https");
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let proxy = self.proxies.select(is_tls, host, port, &[]);
        let checked = self.checked_addresses(host, port).await?;
        let mut stream = match proxy {
            None => self.connect_directly(host, port, checked).await?,
            Some(proxy) if is_tls => self.dialer.tunnel(proxy, &format!("{host}:{port}")).await?,
            // Plain HTTP is forwarded, because most proxies tunnel only to port 443.
            Some(proxy) => self.dialer.connect_to_proxy(proxy).await?,
        };
        if is_tls {
            stream = self.dialer.start_tls(stream, host).await?;
        }
        Ok(PooledStream {
            stream: TokioIo::new(stream),
            is_forwarded: proxy.is_some() && !is_tls,
        })
    }

    /// The host's addresses, if the policy applies to it. A name that only a company's proxy can
    /// resolve has none.
    async fn checked_addresses(
        &self,
        host: &str,
        port: u16,
    ) -> Result<Option<Vec<IpAddr>>, HttpDialError> {
        let host = host.trim_matches(['[', ']']).to_owned();
        let destination = ProxyDestination { host, port };
        let Some(policy) = self.egress.as_ref().filter(|it| !it.allows(&destination)) else {
            return Ok(None);
        };
        let lookup = tokio::net::lookup_host((destination.host.as_str(), port)).await;
        let addresses: Vec<IpAddr> = lookup.into_iter().flatten().map(|it| it.ip()).collect();
        match addresses
            .iter()
            .find_map(|address| policy.refuses(*address))
        {
            Some(refusal) => Err(HttpDialError::Blocked(refusal)),
            None => Ok(Some(addresses)),
        }
    }

    /// Dials only checked addresses, because a second lookup could give another answer.
    async fn connect_directly(
        &self,
        host: &str,
        port: u16,
        checked: Option<Vec<IpAddr>>,
    ) -> Result<HttpStream, HttpDialError> {
        let Some(addresses) = checked else {
            return self.dialer.connect(host, port).await;
        };
        let mut failure =
            HttpDialError::Tcp("the host name did not resolve to any address".to_owned());
        for address in addresses {
            match self.dialer.connect(&address.to_string(), port).await {
                Ok(stream) => return Ok(stream),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

impl Service<Uri> for PoolConnector {
    type Response = PooledStream;
    type Error = HttpDialError;
    type Future = Pin<Box<dyn Future<Output = Result<PooledStream, HttpDialError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), HttpDialError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().open(uri))
    }
}

/// A connection in the form that hyper's pool requires.
pub(crate) struct PooledStream {
    stream: TokioIo<HttpStream>,
    /// Whether requests need absolute URLs.
    is_forwarded: bool,
}

impl Connection for PooledStream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl hyper::rt::Read for PooledStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        match hyper::rt::Read::poll_read(Pin::new(&mut self.stream), cx, buffer) {
            // Many servers close without TLS's close_notify. hyper still detects a truncated body
            // by its length or chunks.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            other => other,
        }
    }
}

impl hyper::rt::Write for PooledStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(self.stream.inner_mut()).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.inner_mut()).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream.inner_mut()).poll_shutdown(cx)
    }
}
