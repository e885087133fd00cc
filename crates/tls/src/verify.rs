//! Verifies peers on internal connections.
//!
//! webpki checks the chain, validity, purpose and host; [`check_identity`] checks the farm
//! identity. Both run inside the rustls handshake, whose errors carry only a code, so the message
//! is passed through a task-local (see [`capture_problem`]).

use std::cell::RefCell;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use oast_types::time::Timestamp;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::certificate::Certificate;
use super::name::{CertificateName, CertificateRole};
use super::problem::{CertificateProblem, check_identity};

tokio::task_local! {
    static NOTE: RefCell<Option<CertificateProblem>>;
}

/// Runs a handshake and returns its result, with any problem that a verifier of this module
/// recorded.
pub(crate) async fn capture_problem<T>(
    handshake: impl Future<Output = T>,
) -> (T, Option<CertificateProblem>) {
    NOTE.scope(RefCell::new(None), async {
        let result = handshake.await;
        (result, NOTE.with(RefCell::take))
    })
    .await
}

fn record_problem(problem: CertificateProblem) {
    // Outside `capture_problem`, the message is discarded.
    let _ = NOTE.try_with(|note| note.replace(Some(problem)));
}

/// Converts a timestamp to webpki's time type.
pub(crate) fn to_unix_time(at: Timestamp) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(at.as_millis()))
}

fn to_timestamp(now: UnixTime) -> Timestamp {
    Timestamp::from_millis(now.as_secs().saturating_mul(1_000))
}

/// Checks the peer's identity after webpki has verified the chain.
fn check_peer_identity(
    checked: Result<(), Error>,
    end: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    called: Option<&str>,
    ours: &CertificateName,
    now: UnixTime,
) -> Result<CertificateName, Error> {
    let certificate = Certificate::read(end).ok();
    if let Err(error) = checked {
        let problem = CertificateProblem::of_certificate(
            &error,
            certificate.as_ref(),
            called,
            Some(ours),
            to_timestamp(now),
        );
        record_problem(problem);
        return Err(match error {
            // The root has the same name but another key. Report an unknown CA to the peer instead
            // of an encryption error.
            Error::InvalidCertificate(CertificateError::BadSignature) => {
                CertificateError::UnknownIssuer.into()
            }
            error => error,
        });
    }
    let signers: Vec<Certificate> = intermediates
        .iter()
        .filter_map(|der| Certificate::read(der).ok())
        .collect();
    let verdict = match &certificate {
        // An intermediate that cannot be parsed might be the signer.
        Some(certificate) if signers.len() == intermediates.len() => {
            check_identity(certificate, &signers, ours)
        }
        _ => Err(CertificateProblem::Certificate {
            whose: super::problem::describe_owner(certificate.as_ref()),
            why: "its chain contains a certificate that cannot be read".to_owned(),
        }),
    };
    verdict.map_err(|problem| {
        record_problem(problem);
        Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
    })
}

/// The methods that both verifier traits share. They delegate signature checks to webpki.
macro_rules! signatures_by_inner {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner.verify_tls12_signature(message, cert, dss)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner.verify_tls13_signature(message, cert, dss)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.inner.supported_verify_schemes()
        }
    };
}

/// The client-side verifier: the server must be a member of our farm and match the dialled host.
#[derive(Debug)]
pub(crate) struct MemberVerifier {
    pub(crate) inner: Arc<WebPkiServerVerifier>,
    pub(crate) ours: CertificateName,
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let checked = self.inner.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        );
        let called = server_name.to_str();
        let name = check_peer_identity(
            checked.map(drop),
            end_entity,
            intermediates,
            Some(&called),
            &self.ours,
            now,
        )?;
        if name.role() != CertificateRole::Member {
            record_problem(CertificateProblem::Role {
                whose: format!("the certificate of {name}"),
                why: "only a member can act as a server".to_owned(),
            });
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures_by_inner!();
}

/// Verifies client certificates of this farm's members and workers. A client without one is
/// admitted as anonymous, because a joining worker has none yet. The router limits what anonymous
/// clients may call.
#[derive(Debug)]
pub(crate) struct CallerVerifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    pub(crate) ours: CertificateName,
}

impl CallerVerifier {
    pub(crate) fn new(
        roots: Arc<rustls::RootCertStore>,
        provider: Arc<rustls::crypto::CryptoProvider>,
        ours: CertificateName,
    ) -> Result<CallerVerifier, rustls::server::VerifierBuilderError> {
        let inner = WebPkiClientVerifier::builder_with_provider(roots, provider)
            .allow_unauthenticated()
            .build()?;
        Ok(CallerVerifier { inner, ours })
    }

    /// Verifies the chain again and returns the peer's identity.
    pub(crate) fn admit(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<CertificateName, Error> {
        let Some((end, intermediates)) = chain.split_first() else {
            return Err(Error::NoCertificatesPresented);
        };
        let checked = self.inner.verify_client_cert(end, intermediates, now);
        check_peer_identity(checked.map(drop), end, intermediates, None, &self.ours, now)
    }
}

impl ClientCertVerifier for CallerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no hints, so that a client presents a foreign certificate and the rejection can name
        // it.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let checked = self
            .inner
            .verify_client_cert(end_entity, intermediates, now);
        check_peer_identity(
            checked.map(drop),
            end_entity,
            intermediates,
            None,
            &self.ours,
            now,
        )?;
        Ok(ClientCertVerified::assertion())
    }

    signatures_by_inner!();
}

/// The verifier for clients without the farm's CA file: users with their own roots, and joining
/// workers with a pinned root.
#[derive(Debug)]
pub(crate) struct ExternalVerifier {
    pub(crate) trust: ExternalTrust,
    pub(crate) provider: Arc<rustls::crypto::CryptoProvider>,
}

/// The trust roots of an external client.
#[derive(Debug)]
pub(crate) enum ExternalTrust {
    /// These roots.
    Roots(Arc<WebPkiServerVerifier>),
    /// These roots, even if the server's certificate has expired.
    RootsDespiteExpiry(Arc<WebPkiServerVerifier>),
    /// One of the presented roots, identified by its key hash.
    Pin(String),
}

impl ExternalVerifier {
    fn check(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        match &self.trust {
            ExternalTrust::Roots(inner) => inner
                .verify_server_cert(end, intermediates, server_name, &[], now)
                .map(drop),
            ExternalTrust::RootsDespiteExpiry(inner) => {
                let last = Certificate::read(end).map(|end| to_unix_time(end.not_after()));
                let at = last.map_or(now, |last| last.min(now));
                let verified = inner.verify_server_cert(end, intermediates, server_name, &[], at);
                verified.map(drop)
            }
            ExternalTrust::Pin(pin) => {
                let mut roots = rustls::RootCertStore::empty();
                for der in intermediates {
                    let read = Certificate::read(der);
                    if read.is_ok_and(|read| read.is_root() && read.pin() == *pin) {
                        roots.add(der.clone().into_owned())?;
                    }
                }
                if roots.is_empty() {
                    return Err(CertificateError::UnknownIssuer.into());
                }
                let inner = WebPkiServerVerifier::builder_with_provider(
                    roots.into(),
                    self.provider.clone(),
                );
                let inner = inner
                    .build()
                    .map_err(|err| Error::General(err.to_string()))?;
                inner
                    .verify_server_cert(end, intermediates, server_name, &[], now)
                    .map(drop)
            }
        }
    }
}

impl ServerCertVerifier for ExternalVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let checked = self.check(end_entity, intermediates, server_name, now);
        if let Err(error) = checked {
            let certificate = Certificate::read(end_entity).ok();
            let called = server_name.to_str();
            let problem = match (&self.trust, &error) {
                (
                    ExternalTrust::Pin(pin),
                    Error::InvalidCertificate(CertificateError::UnknownIssuer),
                ) => CertificateProblem::Authority {
                    whose: super::problem::describe_owner(certificate.as_ref()),
                    signer: certificate
                        .as_ref()
                        .map_or("?", Certificate::issuer_name)
                        .to_owned(),
                    way_out: format!(
                        "no root CA with the pin {pin} was presented; compare it with `oast \
                         operator pki show ca.pem` on a member, and check that the address uses the \
                         internal port"
                    ),
                },
                _ => CertificateProblem::of_certificate(
                    &error,
                    certificate.as_ref(),
                    Some(&called),
                    None,
                    to_timestamp(now),
                ),
            };
            record_problem(problem);
            return Err(error);
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
