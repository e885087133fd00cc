//! The server side of a TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::HandshakeKind;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tracing::{debug, warn};

use super::certificate::Certificate;
use super::identity::TlsIdentity;
use super::name::CertificateName;
use super::problem::CertificateProblem;
use super::verify::{capture_problem, to_unix_time};
use oast_daemon::clock::with_timeout;
use oast_daemon::metrics::{CounterFamily, Metric};

/// The first byte of a TLS connection: a handshake record.
const HANDSHAKE: u8 = 0x16;
/// Minimum time between two warnings for the same reason. Every failure is still counted.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// The response to plain HTTP on a TLS port.
const SAY_HTTPS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\ncontent-length: 45\r\n\r\nthis port speaks TLS only: use https:// URLs\n";

/// The kind of clients that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortPurpose {
    /// Members and workers, which authenticate with certificates.
    Farm,
    /// Users and their tools, which authenticate with tokens.
    People,
}

/// Performs the TLS handshakes of one port.
#[derive(Clone, Debug)]
pub struct PortAcceptor {
    identity: TlsIdentity,
    purpose: PortPurpose,
    patience: Duration,
    done: CounterFamily,
    failed: CounterFamily,
    warned: Arc<Mutex<[Option<Duration>; CertificateProblem::LABELS.len()]>>,
}

/// A connection whose handshake succeeded.
#[derive(Debug)]
pub struct AcceptedConnection {
    /// The TLS stream.
    pub stream: TlsStream<TcpStream>,
    /// The peer's identity, if it presented a certificate.
    pub who: Option<CertificateName>,
}

impl PortAcceptor {
    /// Creates an acceptor for a port with this `purpose`. `patience` is the handshake timeout.
    #[must_use]
    pub fn new(identity: TlsIdentity, purpose: PortPurpose, patience: Duration) -> PortAcceptor {
        let metrics = identity.metrics().clone();
        PortAcceptor {
            identity,
            purpose,
            patience,
            done: metrics.counters(Metric::TlsHandshakes),
            failed: metrics.counters(Metric::TlsHandshakeFailures),
            warned: Arc::default(),
        }
    }

    /// Performs the handshake. A failure is counted and logged here, once.
    pub async fn accept(&self, stream: TcpStream, peer: SocketAddr) -> Option<AcceptedConnection> {
        let clock = self.identity.clock().clone();
        let shaken = with_timeout(&*clock, self.patience, self.handshake(stream)).await;
        let problem = match shaken.unwrap_or(Err(CertificateProblem::Slow)) {
            Ok(accepted) => return Some(accepted),
            Err(problem) => problem,
        };
        self.failed.with(&[problem.label()]).inc();
        if self.may_warn(&problem) {
            warn!(%peer, reason = problem.label(), "Rejected a connection: {problem}.");
        } else {
            debug!(%peer, reason = problem.label(), "Rejected a connection: {problem}.");
        }
        None
    }

    async fn handshake(
        &self,
        mut stream: TcpStream,
    ) -> Result<AcceptedConnection, CertificateProblem> {
        let mut first = [0];
        match stream.peek(&mut first).await {
            Ok(0) | Err(_) => return Err(CertificateProblem::Broken),
            Ok(_) if first[0] != HANDSHAKE => {
                // Best effort: the client may have disconnected.
                let _ = stream.write_all(SAY_HTTPS).await;
                let _ = stream.shutdown().await;
                return Err(CertificateProblem::Plain(
                    "it must connect to this port with TLS (https://)",
                ));
            }
            Ok(_) => {}
        }
        let current = self.identity.current();
        let config = match self.purpose {
            PortPurpose::Farm => current.farm.clone(),
            PortPurpose::People => current.people.clone(),
        };
        let acceptor = TlsAcceptor::from(config);
        let (shaken, note) = capture_problem(async {
            let stream = acceptor.accept(stream).await?;
            let (_, connection) = stream.get_ref();
            let resumed = connection.handshake_kind() == Some(HandshakeKind::Resumed);
            let who = match connection.peer_certificates() {
                // A resumed session reuses the original verification, but the certificate may have
                // expired since.
                Some(chain) if resumed => {
                    let now = to_unix_time(self.identity.clock().wall());
                    let admitted = current.callers.admit(chain, now);
                    Some(admitted.map_err(|err| io::Error::new(io::ErrorKind::InvalidData, err))?)
                }
                Some([end, ..]) => Certificate::read(end).ok().and_then(|end| end.name()),
                _ => None,
            };
            Ok::<_, io::Error>((AcceptedConnection { stream, who }, resumed))
        })
        .await;
        match shaken {
            Ok((accepted, resumed)) => {
                let kind = if resumed { "resumed" } else { "full" };
                self.done.with(&[kind]).inc();
                Ok(accepted)
            }
            Err(error) => Err(note.unwrap_or_else(|| {
                CertificateProblem::of_error(&error, Some(current.certificate()))
            })),
        }
    }

    /// Unauthenticated clients must not be able to fill the log.
    fn may_warn(&self, problem: &CertificateProblem) -> bool {
        let place = CertificateProblem::LABELS
            .iter()
            .position(|label| *label == problem.label());
        let now = self.identity.clock().monotonic();
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(last) = place.and_then(|place| warned.get_mut(place)) else {
            return true;
        };
        let due = last.is_none_or(|last| now.saturating_sub(last) >= WARN_INTERVAL);
        if due {
            *last = Some(now);
        }
        due
    }
}
