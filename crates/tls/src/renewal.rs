//! Renews certificates after two thirds of their lifetime, and reloads files that an operator
//! replaces. Open connections are unaffected.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use oast_types::time::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::authority::{CertificateOrder, IssueError, LEAF_LIFE};
use super::certificate::Certificate;
use super::extension::is_resumable;
use super::identity::{LoadedCertificates, TlsIdentity, TlsIdentityError};
use super::key::{KeyError, PrivateKey};
use super::request::{self, RequestError};
use oast_daemon::metrics::{CounterFamily, Metric};
use oast_daemon::random;
use oast_daemon::telemetry::error_chain;

/// How often the files are polled for changes.
const LOOK: Duration = Duration::from_secs(5);
/// Initial backoff after a failed renewal. It doubles up to [`PAUSE_MAX`].
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum backoff.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Renewal failed.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// The key or the signing request could not be generated.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The member's issuer rejected our own signing request.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// This member has no issuer.
    #[error(
        "this member has no issuer.pem: run `oast operator pki issue member` to create a \
         certificate and an issuer"
    )]
    NoIssuer,
    /// Signing failed.
    #[error("cannot sign the certificate")]
    Issue(#[source] IssueError),
    /// No signer is reachable.
    #[error("cannot get the certificate signed by a member: {0}")]
    Asked(String),
    /// The returned certificate cannot be installed.
    #[error("cannot use the new certificate")]
    Install(#[source] TlsIdentityError),
}

/// A chain, the holder's own certificate first.
pub type SignedChain = Pin<Box<dyn Future<Output = Result<Vec<Certificate>, RenewError>> + Send>>;

/// Renews the current certificate.
pub trait CertificateRenewer: Send + Sync + 'static {
    /// Signs a request (PKCS#10) for the same identity. May wait for other processes.
    fn renew(&self, request: Vec<u8>) -> SignedChain;

    /// Gets a new certificate for the key of one that [ended with its issuer](is_resumable), if that
    /// takes another way than [`CertificateRenewer::renew`].
    fn resume(&self, _expired: &LoadedCertificates) -> Option<SignedChain> {
        None
    }

    /// When to renew a certificate. It is asked again every few seconds.
    fn due_at(&self, certificate: &Certificate, _now: Timestamp) -> Timestamp {
        certificate.renew_at()
    }
}

/// Renews a member's certificate with the member's own issuer.
#[derive(Clone, Debug)]
pub struct OwnIssuer {
    /// The identity to renew, which also holds the issuer.
    pub identity: TlsIdentity,
    /// Lifetime of the issued certificates.
    pub life: Duration,
}

impl OwnIssuer {
    /// Uses the default lifetime.
    #[must_use]
    pub fn new(identity: TlsIdentity) -> OwnIssuer {
        OwnIssuer {
            identity,
            life: LEAF_LIFE,
        }
    }

    /// Renews the certificate at once if it has expired.
    ///
    /// # Errors
    /// [`RenewError`].
    pub fn renew_if_expired(&self) -> Result<(), RenewError> {
        let current = self.identity.current();
        if self.identity.clock().wall() <= current.certificate().not_after() {
            return Ok(());
        }
        let key = PrivateKey::generate()?;
        let signed = self.sign(&request::create_signing_request(
            &key,
            current.name().name(),
        )?)?;
        self.identity
            .install(key, signed)
            .map_err(RenewError::Install)
    }

    fn sign(&self, request: &[u8]) -> Result<Vec<Certificate>, RenewError> {
        let current = self.identity.current();
        let issuer = current.issuer().ok_or(RenewError::NoIssuer)?;
        let order = CertificateOrder {
            name: current.name().clone(),
            hosts: current.certificate().hosts().to_vec(),
            key: request::verify_signing_request(request)?,
            now: self.identity.clock().wall(),
            life: self.life,
        };
        let signed = issuer.issue(&order).map_err(RenewError::Issue)?;
        Ok(vec![signed, issuer.certificate().clone()])
    }
}

impl CertificateRenewer for OwnIssuer {
    fn renew(&self, request: Vec<u8>) -> SignedChain {
        let signed = self.sign(&request);
        Box::pin(std::future::ready(signed))
    }

    /// A certificate that is not valid yet was signed while the clock was ahead, and locks the member
    /// out. A worker cannot use this rule, because another host's clock dates its certificates.
    fn due_at(&self, certificate: &Certificate, now: Timestamp) -> Timestamp {
        match now < certificate.not_before() {
            true => now,
            false => certificate.renew_at(),
        }
    }
}

/// Whether to renew now, and when to check again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RenewalPlan {
    renew: bool,
    look_again: Duration,
}

/// Decides whether renewal is due. `retry_at` is the end of the backoff after a failure.
fn plan_renewal(now: Timestamp, renew_at: Timestamp, retry_at: Option<Timestamp>) -> RenewalPlan {
    // A backoff that ends later than the longest one began before the clock was set back.
    let retry_at = retry_at.filter(|end| *end <= now + PAUSE_MAX);
    let due = renew_at.max(retry_at.unwrap_or(Timestamp::EPOCH));
    if now >= due {
        return RenewalPlan {
            renew: true,
            look_again: Duration::ZERO,
        };
    }
    RenewalPlan {
        renew: false,
        look_again: due.since(now).min(LOOK),
    }
}

/// Renews and reloads `identity` until shutdown. Errors do not stop it.
pub async fn keep_renewed(
    identity: TlsIdentity,
    renewer: impl CertificateRenewer,
    shutdown: CancellationToken,
) {
    let clock = identity.clock().clone();
    let renewals = identity.metrics().counters(Metric::TlsRenewals);
    let mut pause = PAUSE;
    let mut retry_at = None;
    let mut last_message = String::new();
    loop {
        if identity.changed() {
            reload_identity(&identity, &mut last_message);
        }
        let current = identity.current();
        let now = clock.wall();
        let planned = plan_renewal(now, renewer.due_at(current.certificate(), now), retry_at);
        let mut wait = planned.look_again;
        if planned.renew {
            let renewed = tokio::select! {
                renewed = renew_certificate(&identity, &renewer) => renewed,
                // A certificate that a member signs in the meantime is useless without the key.
                () = shutdown.cancelled() => return,
            };
            match renewed {
                Ok(()) => {
                    count_renewal(&renewals, "renewed");
                    (pause, retry_at) = (PAUSE, None);
                    let until = identity.current().certificate().not_after();
                    info!(%until, "Renewed the certificate.");
                }
                Err(err) => {
                    count_renewal(&renewals, "failed");
                    let until = current.certificate().not_after();
                    warn!(%until, error = %error_chain(&err), "Failed to renew the certificate; will retry.");
                    // Add jitter, so that workers do not retry at the same moment.
                    let share = u32::try_from(random::number() % 1000).expect("below 1000");
                    retry_at = Some(clock.wall() + pause / 2 + pause * share / 2000);
                    pause = (pause * 2).min(PAUSE_MAX);
                    wait = Duration::ZERO;
                }
            }
        }
        if !wait.is_zero() {
            tokio::select! {
                () = clock.sleep(wait) => {}
                () = shutdown.cancelled() => return,
            }
        } else if shutdown.is_cancelled() {
            return;
        }
    }
}

fn reload_identity(identity: &TlsIdentity, last_message: &mut String) {
    match identity.reload() {
        Ok(()) => {
            last_message.clear();
            let current = identity.current();
            let until = current.certificate().not_after();
            info!(name = %current.name(), %until, "The certificate files have changed; now using \
                the new ones.");
        }
        Err(err) => {
            // Files that are replaced one at a time may be briefly inconsistent.
            let text = error_chain(&err).to_string();
            if *last_message != text {
                error!(error = %text, "The certificate files have changed and cannot be used; \
                    continuing with the old ones.");
                *last_message = text;
            }
        }
    }
}

async fn renew_certificate(
    identity: &TlsIdentity,
    renewer: &impl CertificateRenewer,
) -> Result<(), RenewError> {
    let current = identity.current();
    if is_resumable(current.chain(), identity.clock().wall())
        && let Some(resumed) = renewer.resume(&current)
    {
        let key = identity.read_key().map_err(RenewError::Install)?;
        return identity
            .install(key, resumed.await?)
            .map_err(RenewError::Install);
    }
    // Use a new key each time, so that a leaked key is useless after renewal.
    let key = PrivateKey::generate()?;
    let request = request::create_signing_request(&key, current.name().name())?;
    let signed = renewer.renew(request).await?;
    identity.install(key, signed).map_err(RenewError::Install)
}

fn count_renewal(renewals: &CounterFamily, outcome: &str) {
    renewals.with(&[outcome]).inc();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_waits_for_its_due_time_and_polls_the_files_meanwhile() {
        let at = |seconds: u64| Timestamp::from_millis(seconds * 1_000);
        let wait = |seconds| RenewalPlan {
            renew: false,
            look_again: Duration::from_secs(seconds),
        };
        let renew = RenewalPlan {
            renew: true,
            look_again: Duration::ZERO,
        };
        assert_eq!(plan_renewal(at(0), at(100), None), wait(5));
        assert_eq!(plan_renewal(at(97), at(100), None), wait(3));
        assert_eq!(plan_renewal(at(100), at(100), None), renew);
        assert_eq!(plan_renewal(at(5_000), at(100), None), renew);
        // After a failure not before the pause is over.
        assert_eq!(plan_renewal(at(101), at(100), Some(at(103))), wait(2));
        assert_eq!(plan_renewal(at(103), at(100), Some(at(103))), renew);
        assert_eq!(plan_renewal(at(103), at(100), Some(at(90_000))), renew);
    }
}
