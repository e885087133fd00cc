//! The TLS client: a connector for tonic, hyper and raw streams.
//!
//! In TLS 1.3 the client finishes the handshake before the server has verified the client
//! certificate, so a rejection arrives with the first read. [`DialedStream`] converts it to the
//! same kind of error as a handshake failure, so that the reason is not lost as "connection reset".
//! HTTP/2 keeps only the text of an I/O error, so the dialer also records the rejection
//! ([`MemberDialer::refusal`]).
//!
//! There is no built-in timeout; the caller sets one (an endpoint's `connect_timeout`).

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use axum::http::Uri;
use hyper_util::rt::TokioIo;
use oast_daemon::clock::SharedClock;
use rustls::ClientConfig;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::certificate::{Certificate, PIN_PREFIX};
use super::identity::{RustlsClock, TlsIdentity, root_store};
use super::pem::FileError;
use super::problem::CertificateProblem;
use super::verify::{ExternalTrust, ExternalVerifier, capture_problem};

/// A connection failed, or was rejected after the handshake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{address}: {problem}")]
pub struct ConnectionRefusal {
    /// The dialled address.
    pub address: String,
    /// The reason.
    pub problem: CertificateProblem,
}

/// The trust roots cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The CA file cannot be read.
    #[error("cannot read the trusted CA certificates")]
    Roots(#[from] FileError),
    /// No CA is configured.
    #[error(
        "no certificate authority is configured: pass the farm's CA with `--ca FILE`, or save it \
         with `oast context set NAME --addr ADDRESS --ca FILE`"
    )]
    NoRoots,
    /// The pin is malformed.
    #[error(
        "`{0}` is not a valid CA pin: expected `sha256:` and 64 hex digits, as printed by `oast \
         operator worker-token create`"
    )]
    Pin(String),
    /// rustls rejected the configuration.
    #[error("cannot set up TLS")]
    Setup(#[source] rustls::Error),
}

/// Opens outgoing connections. Cheap to clone; clones share TLS session resumption.
#[derive(Clone)]
pub struct MemberDialer {
    how: DialMode,
    refused: RefusalSlot,
}

/// The last refusal that came after a handshake.
type RefusalSlot = Arc<Mutex<Option<ConnectionRefusal>>>;

#[derive(Clone)]
enum DialMode {
    /// Plaintext.
    Plain,
    /// Connects as a member or worker of a farm, with the current certificate.
    Farm(TlsIdentity),
    /// Connects without a client certificate.
    Stranger(Arc<ClientConfig>),
}

impl fmt::Debug for MemberDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.how {
            DialMode::Plain => "Dialer(plain)",
            DialMode::Farm(_) => "Dialer(farm)",
            DialMode::Stranger(_) => "Dialer(stranger)",
        })
    }
}

impl MemberDialer {
    fn new(how: DialMode) -> MemberDialer {
        MemberDialer {
            how,
            refused: RefusalSlot::default(),
        }
    }

    /// A plaintext dialer, for use within one host.
    #[must_use]
    pub fn plain() -> MemberDialer {
        MemberDialer::new(DialMode::Plain)
    }

    /// A dialer that presents our certificate and accepts only members of our farm.
    #[must_use]
    pub fn farm(identity: TlsIdentity) -> MemberDialer {
        MemberDialer::new(DialMode::Farm(identity))
    }

    /// A dialer without a client certificate that trusts `roots`.
    ///
    /// # Errors
    /// [`DialError`].
    pub fn trusting(roots: &[Certificate], clock: SharedClock) -> Result<MemberDialer, DialError> {
        MemberDialer::with_roots(roots, ExternalTrust::Roots, clock)
    }

    /// A dialer for renewing a member whose certificate may have expired. It trusts `root`, and the
    /// host's CAs for a member with a certificate of its own. Send no secret through it.
    ///
    /// # Errors
    /// [`DialError`].
    pub fn for_renewal(root: &Certificate, clock: SharedClock) -> Result<MemberDialer, DialError> {
        let mut roots = system_roots().unwrap_or_default();
        roots.push(root.clone());
        MemberDialer::with_roots(&roots, ExternalTrust::RootsDespiteExpiry, clock)
    }

    fn with_roots(
        roots: &[Certificate],
        trust: fn(Arc<WebPkiServerVerifier>) -> ExternalTrust,
        clock: SharedClock,
    ) -> Result<MemberDialer, DialError> {
        if roots.is_empty() {
            return Err(DialError::NoRoots);
        }
        let store = root_store(roots).map_err(DialError::Setup)?;
        let provider = Arc::new(crate::provider::crypto_provider());
        let inner = WebPkiServerVerifier::builder_with_provider(store.into(), provider).build();
        let inner =
            inner.map_err(|err| DialError::Setup(rustls::Error::General(err.to_string())))?;
        MemberDialer::without_client_certificate(trust(inner), clock)
    }

    /// A dialer without a client certificate that trusts the host's CA bundle.
    ///
    /// # Errors
    /// [`DialError`]. If the host has no CA bundle, the message explains how to supply a CA.
    pub fn system(clock: SharedClock) -> Result<MemberDialer, DialError> {
        MemberDialer::trusting(&system_roots()?, clock)
    }

    /// A dialer without a client certificate that accepts a server whose root matches this pin.
    /// Used for a worker's first contact.
    ///
    /// # Errors
    /// [`DialError::Pin`].
    pub fn pinned(pin: &str, clock: SharedClock) -> Result<MemberDialer, DialError> {
        let hex = pin.strip_prefix(PIN_PREFIX).unwrap_or_default();
        let good = hex.len() == 64 && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if !good {
            return Err(DialError::Pin(pin.to_owned()));
        }
        MemberDialer::without_client_certificate(ExternalTrust::Pin(pin.to_owned()), clock)
    }

    fn without_client_certificate(
        trust: ExternalTrust,
        clock: SharedClock,
    ) -> Result<MemberDialer, DialError> {
        let provider = Arc::new(crate::provider::crypto_provider());
        let strangers = ExternalVerifier {
            trust,
            provider: provider.clone(),
        };
        let mut config = ClientConfig::builder_with_details(provider, Arc::new(RustlsClock(clock)))
            .with_safe_default_protocol_versions()
            .map_err(DialError::Setup)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(strangers))
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(MemberDialer::new(DialMode::Stranger(Arc::new(config))))
    }

    /// Whether traffic is unencrypted.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        matches!(self.how, DialMode::Plain)
    }

    /// Why the peer closed one of this dialer's connections after the handshake. Each rejection is
    /// returned once.
    #[must_use]
    pub fn refusal(&self) -> Option<ConnectionRefusal> {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        refused.take()
    }

    /// Connects to `address` (host:port).
    ///
    /// # Errors
    /// An I/O error whose inner error is [`ConnectionRefusal`] when TLS is the reason.
    pub async fn dial(&self, address: &str) -> io::Result<DialedStream> {
        let (config, own) = match &self.how {
            DialMode::Plain => return Ok(DialedStream::Plain(connect_tcp(address).await?)),
            DialMode::Farm(identity) => {
                let current = identity.current();
                let own = current.certificate();
                let now = identity.clock().wall();
                // No peer accepts an expired certificate, and a resumed session would be closed
                // without explanation.
                if now > own.not_after() {
                    let at = own.not_after();
                    let whose = super::problem::describe_owner(Some(own));
                    return Err(refusal_error(
                        address,
                        CertificateProblem::Expired { whose, at, now },
                    ));
                }
                (current.calls.clone(), Some(own.clone()))
            }
            DialMode::Stranger(config) => (config.clone(), None),
        };
        let tcp = connect_tcp(address).await?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned())
            .map_err(|err| io::Error::new(io::ErrorKind::InvalidInput, err))?;
        let (shaken, note) = capture_problem(TlsConnector::from(config).connect(name, tcp)).await;
        match shaken {
            Ok(stream) => Ok(DialedStream::Tls(Box::new(TlsConnection {
                stream,
                address: address.to_owned(),
                own,
                refused: self.refused.clone(),
            }))),
            Err(error) => {
                let problem =
                    note.unwrap_or_else(|| CertificateProblem::of_error(&error, own.as_ref()));
                Err(refusal_error(address, problem))
            }
        }
    }

    /// For tonic's `connect_with_connector`: the address is taken from the URI.
    #[must_use]
    pub fn connector(&self) -> DialConnector {
        DialConnector(self.clone())
    }
}

async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

fn refusal_error(address: &str, problem: CertificateProblem) -> io::Error {
    let refused = ConnectionRefusal {
        address: address.to_owned(),
        problem,
    };
    io::Error::new(io::ErrorKind::ConnectionRefused, refused)
}

/// Finds the TLS failure in an error's source chain, if there is one.
#[must_use]
pub fn find_tls_refusal<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e ConnectionRefusal> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(refused) = error.downcast_ref::<ConnectionRefusal>() {
            return Some(refused);
        }
        // `io::Error::source` skips the inner error and returns that error's source.
        let inner = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
            .map(|inner| inner as &(dyn std::error::Error + 'static));
        if let Some(refused) = inner.and_then(|inner| inner.downcast_ref::<ConnectionRefusal>()) {
            return Some(refused);
        }
        next = inner
            .and_then(std::error::Error::source)
            .or_else(|| error.source());
    }
    None
}

/// A [`MemberDialer`] as a service from URI to stream.
#[derive(Clone, Debug)]
pub struct DialConnector(MemberDialer);

impl tower::Service<Uri> for DialConnector {
    type Response = TokioIo<DialedStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<DialedStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let dialer = self.0.clone();
        Box::pin(async move {
            let Some(address) = uri.authority() else {
                let what = format!("`{uri}` has no host");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            };
            dialer.dial(address.as_str()).await.map(TokioIo::new)
        })
    }
}

/// An established connection.
#[derive(Debug)]
pub enum DialedStream {
    /// Plaintext.
    Plain(TcpStream),
    /// TLS.
    Tls(Box<TlsConnection>),
}

/// A TLS connection whose errors explain why the peer rejected it.
#[derive(Debug)]
pub struct TlsConnection {
    stream: TlsStream<TcpStream>,
    address: String,
    own: Option<Certificate>,
    refused: RefusalSlot,
}

impl TlsConnection {
    /// An alert after the handshake means that the peer rejected our certificate.
    fn explain(&self, error: io::Error) -> io::Error {
        let alert = error.get_ref().is_some_and(|inner| {
            matches!(
                inner.downcast_ref::<rustls::Error>(),
                Some(rustls::Error::AlertReceived(_))
            )
        });
        if !alert {
            return error;
        }
        let refused = ConnectionRefusal {
            address: self.address.clone(),
            problem: CertificateProblem::of_error(&error, self.own.as_ref()),
        };
        let mut slot = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        *slot = Some(refused.clone());
        io::Error::new(io::ErrorKind::ConnectionRefused, refused)
    }
}

impl AsyncRead for DialedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            DialedStream::Plain(tcp) => Pin::new(tcp).poll_read(cx, buf),
            DialedStream::Tls(tls) => {
                let read = ready!(Pin::new(&mut tls.stream).poll_read(cx, buf));
                Poll::Ready(read.map_err(|error| tls.explain(error)))
            }
        }
    }
}

impl AsyncWrite for DialedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            DialedStream::Plain(tcp) => Pin::new(tcp).poll_write(cx, buf),
            DialedStream::Tls(tls) => {
                let bytes_written = ready!(Pin::new(&mut tls.stream).poll_write(cx, buf));
                Poll::Ready(bytes_written.map_err(|error| tls.explain(error)))
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            DialedStream::Plain(tcp) => Pin::new(tcp).poll_flush(cx),
            DialedStream::Tls(tls) => Pin::new(&mut tls.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            DialedStream::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            DialedStream::Tls(tls) => Pin::new(&mut tls.stream).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            DialedStream::Plain(tcp) => Pin::new(tcp).poll_write_vectored(cx, bufs),
            DialedStream::Tls(tls) => {
                let bytes_written = ready!(Pin::new(&mut tls.stream).poll_write_vectored(cx, bufs));
                Poll::Ready(bytes_written.map_err(|error| tls.explain(error)))
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            DialedStream::Plain(tcp) => tcp.is_write_vectored(),
            DialedStream::Tls(tls) => tls.stream.is_write_vectored(),
        }
    }
}

/// The public CA bundle on Debian and its derivatives.
#[cfg(target_os = "linux")]
fn system_roots() -> Result<Vec<Certificate>, FileError> {
    let path = std::path::Path::new("/etc/ssl/certs/ca-certificates.crt");
    match path.exists() {
        true => Ok(super::pem::PemBundle::read(path)?.chain),
        false => Ok(Vec::new()),
    }
}

/// The CAs of the keychain or the certificate store. An obsolete one must not disable the others.
#[cfg(not(target_os = "linux"))]
fn system_roots() -> Result<Vec<Certificate>, FileError> {
    let found = rustls_native_certs::load_native_certs().certs;
    let roots = found.iter().filter_map(|der| Certificate::read(der).ok());
    Ok(roots.filter(|root| root_store([root]).is_ok()).collect())
}
