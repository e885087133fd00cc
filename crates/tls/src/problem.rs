//! TLS connection failures, each with a short metric label and a message for users.
//!
//! The rejecting side knows and reports the full reason. The rejected side receives only an alert
//! code, and adds what it knows about its own certificate.

use oast_types::time::Timestamp;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::certificate::Certificate;
use super::name::{CertificateName, CertificateRole};

/// A problem with a presented certificate or with the handshake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateProblem {
    /// The certificate has expired.
    #[error(
        "{whose} expired at {at}, but the local time is {now}: renew it (`oast operator pki issue`, or rejoin the worker), or correct the clock"
    )]
    Expired {
        /// The certificate's owner.
        whose: String,
        /// The expiry time.
        at: Timestamp,
        /// The local time.
        now: Timestamp,
    },
    /// The certificate is not yet valid.
    #[error(
        "{whose} is not valid before {at}, but the local time is {now}: correct the clock of this machine or of the one that signed it"
    )]
    NotYet {
        /// The certificate's owner.
        whose: String,
        /// The start of its validity.
        at: Timestamp,
        /// The local time.
        now: Timestamp,
    },
    /// No trusted CA signed the certificate.
    #[error("{whose} is signed by `{signer}`, which is not in this farm's ca.pem: {way_out}")]
    Authority {
        /// The certificate's owner.
        whose: String,
        /// The issuer named in the certificate.
        signer: String,
        /// How to fix the problem.
        way_out: String,
    },
    /// The certificate belongs to another farm.
    #[error(
        "{whose} belongs to the farm `{theirs}`, but this farm is `{ours}`: use an address and a \
         certificate from the same farm"
    )]
    Farm {
        /// The certificate's owner.
        whose: String,
        /// Their farm.
        theirs: String,
        /// Our farm.
        ours: String,
    },
    /// The certificate does not cover the dialled host.
    #[error(
        "{whose} is not valid for the host {host}, only for {hosts}: connect with one of those \
         names, or reissue it with `--host {host}`"
    )]
    Host {
        /// The certificate's owner.
        whose: String,
        /// The dialled host.
        host: String,
        /// The hosts that the certificate covers.
        hosts: String,
    },
    /// The certificate's role is not allowed here.
    #[error("{whose} is not allowed here: {why}")]
    Role {
        /// The certificate's owner.
        whose: String,
        /// The rule.
        why: String,
    },
    /// The certificate is corrupt, or was created by other tools.
    #[error("{whose} cannot be used: {why}")]
    Certificate {
        /// The certificate's owner.
        whose: String,
        /// The reason.
        why: String,
    },
    /// The peer rejected our certificate.
    #[error("{0}")]
    Refused(String),
    /// The other end does not speak TLS.
    #[error("the peer does not speak TLS: {0}")]
    Plain(&'static str),
    /// The handshake timed out.
    #[error("the TLS handshake timed out")]
    Slow,
    /// The connection was interrupted.
    #[error("the connection was lost during the TLS handshake")]
    Broken,
    /// Any other failure, with the library's message.
    #[error("the TLS handshake failed: {0}")]
    Other(String),
}

impl CertificateProblem {
    /// Every label that [`CertificateProblem::label`] returns.
    pub const LABELS: [&'static str; 12] = [
        "expired",
        "not_yet_valid",
        "unknown_authority",
        "other_farm",
        "wrong_host",
        "wrong_role",
        "bad_certificate",
        "refused_by_peer",
        "no_tls",
        "timeout",
        "broken",
        "other",
    ];

    /// The reason as a metric's label.
    #[must_use]
    pub const fn label(&self) -> &'static str {
        match self {
            CertificateProblem::Expired { .. } => "expired",
            CertificateProblem::NotYet { .. } => "not_yet_valid",
            CertificateProblem::Authority { .. } => "unknown_authority",
            CertificateProblem::Farm { .. } => "other_farm",
            CertificateProblem::Host { .. } => "wrong_host",
            CertificateProblem::Role { .. } => "wrong_role",
            CertificateProblem::Certificate { .. } => "bad_certificate",
            CertificateProblem::Refused(_) => "refused_by_peer",
            CertificateProblem::Plain(_) => "no_tls",
            CertificateProblem::Slow => "timeout",
            CertificateProblem::Broken => "broken",
            CertificateProblem::Other(_) => "other",
        }
    }

    /// Whether this is a trust failure, which a retry cannot fix.
    #[must_use]
    pub const fn is_distrust(&self) -> bool {
        matches!(
            self,
            CertificateProblem::Expired { .. }
                | CertificateProblem::NotYet { .. }
                | CertificateProblem::Authority { .. }
                | CertificateProblem::Farm { .. }
                | CertificateProblem::Host { .. }
                | CertificateProblem::Role { .. }
                | CertificateProblem::Certificate { .. }
                | CertificateProblem::Refused(_)
        )
    }

    /// Converts a rustls error about the peer's certificate.
    pub(crate) fn of_certificate(
        error: &Error,
        certificate: Option<&Certificate>,
        called: Option<&str>,
        ours: Option<&CertificateName>,
        now: Timestamp,
    ) -> CertificateProblem {
        let whose = describe_owner(certificate);
        let Error::InvalidCertificate(error) = error else {
            return CertificateProblem::Certificate {
                whose,
                why: error.to_string(),
            };
        };
        let Some(certificate) = certificate else {
            return CertificateProblem::Certificate {
                whose,
                why: error.to_string(),
            };
        };
        match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                CertificateProblem::Expired {
                    whose,
                    at: certificate.not_after(),
                    now,
                }
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                CertificateProblem::NotYet {
                    whose,
                    at: certificate.not_before(),
                    now,
                }
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                match (certificate.name(), ours) {
                    // The certificate's claims are unverified, but they explain the rejection.
                    (Some(theirs), Some(ours)) if theirs.farm() != ours.farm() => {
                        CertificateProblem::Farm {
                            whose,
                            theirs: theirs.farm().to_owned(),
                            ours: ours.farm().to_owned(),
                        }
                    }
                    (theirs, ours) => CertificateProblem::Authority {
                        whose,
                        signer: certificate.issuer_name().to_owned(),
                        way_out: unknown_authority_hint(theirs.as_ref(), ours),
                    },
                }
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                CertificateProblem::Host {
                    whose,
                    host: called.unwrap_or("that was called").to_owned(),
                    hosts: match certificate.hosts() {
                        [] => "none".to_owned(),
                        hosts => hosts.join(", "),
                    },
                }
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                CertificateProblem::Role {
                    whose,
                    why: "it was issued for another purpose".to_owned(),
                }
            }
            other => CertificateProblem::Certificate {
                whose,
                why: other.to_string(),
            },
        }
    }

    /// Converts a connection error. `own` is the certificate that we presented, if any.
    pub(crate) fn of_error(
        error: &std::io::Error,
        own: Option<&Certificate>,
    ) -> CertificateProblem {
        let inner = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<Error>());
        match inner {
            Some(Error::AlertReceived(alert)) => {
                CertificateProblem::Refused(explain_alert(*alert, own))
            }
            Some(Error::InvalidMessage(
                InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
            )) => CertificateProblem::Plain(
                "check that the address is correct and that TLS is configured there",
            ),
            Some(other) => CertificateProblem::Other(other.to_string()),
            None => match error.kind() {
                std::io::ErrorKind::TimedOut => CertificateProblem::Slow,
                _ => CertificateProblem::Broken,
            },
        }
    }
}

fn unknown_authority_hint(
    theirs: Option<&CertificateName>,
    ours: Option<&CertificateName>,
) -> String {
    match (theirs, ours) {
        (None, None) => {
            "pass the farm's CA with `--ca FILE`, or save it with `oast context set NAME --addr ADDRESS --ca FILE`"
        }
        (Some(_), None) => {
            "this is a farm's private CA; save it in the context with `oast context set NAME \
             --addr ADDRESS --ca FILE` (FILE is a member's ca.pem)"
        }
        (_, Some(_)) => {
            "issue the certificate with this farm's CA, or add the other CA to ca.pem on every member and worker"
        }
    }
    .to_owned()
}

/// Describes a certificate by its owner, for messages.
pub(crate) fn describe_owner(certificate: Option<&Certificate>) -> String {
    match certificate.map(|certificate| (certificate.name(), certificate.subject_name())) {
        None => "a certificate that cannot be read".to_owned(),
        Some((Some(name), _)) => format!("the certificate of {name}"),
        Some((None, "")) => "a certificate without a name".to_owned(),
        Some((None, subject)) => format!("the certificate of `{subject}`"),
    }
}

/// Explains an alert from the peer.
fn explain_alert(alert: AlertDescription, own: Option<&Certificate>) -> String {
    let description = match own {
        Some(own) => format!(
            "{} (signed by `{}`, valid from {} to {})",
            describe_owner(Some(own)),
            own.issuer_name(),
            own.not_before(),
            own.not_after()
        ),
        None => "this process, which presented no certificate".to_owned(),
    };
    match alert {
        AlertDescription::CertificateExpired => format!(
            "the peer reports that the certificate has expired or is not yet valid; it rejected \
             {description}: renew it, or check the clocks on both machines"
        ),
        AlertDescription::UnknownCA => format!(
            "the peer does not trust the certificate's issuer; it rejected {description}: both \
             sides must belong to the same farm, and the peer's ca.pem must contain this CA"
        ),
        AlertDescription::AccessDenied => format!(
            "the peer does not accept this certificate; it rejected {description}: see the peer's \
             log (the certificate may be for another farm or the wrong role)"
        ),
        AlertDescription::CertificateRequired => format!(
            "the peer requires a certificate; it rejected {description}: join the worker (`oast worker --join`), or issue one (`oast operator pki issue member`)"
        ),
        other => {
            format!("the peer rejected {description}: {other:?}; see the peer's log for details")
        }
    }
}

/// Checks that the certificate's identity is allowed on a connection with `ours`.
///
/// `signers` are the intermediates sent with it. A member's certificate is accepted only if the
/// root or that member's own issuer signed it, so that one member's issuer cannot create another
/// member.
pub(crate) fn check_identity(
    certificate: &Certificate,
    signers: &[Certificate],
    ours: &CertificateName,
) -> Result<CertificateName, CertificateProblem> {
    let whose = describe_owner(Some(certificate));
    let Some(name) = certificate.name() else {
        return Err(CertificateProblem::Certificate {
            whose,
            why: "it has no oast:// name, so it has no farm identity".to_owned(),
        });
    };
    if name.farm() != ours.farm() {
        return Err(CertificateProblem::Farm {
            whose,
            theirs: name.farm().to_owned(),
            ours: ours.farm().to_owned(),
        });
    }
    if !name.role().can_authenticate() {
        return Err(CertificateProblem::Role {
            whose,
            why: "a CA certificate can only be used for signing, not as an identity".to_owned(),
        });
    }
    if name.role() == CertificateRole::Member {
        let foreign = signers
            .iter()
            .filter(|signer| certificate.names_as_issuer(signer) && !signer.is_root())
            .any(|signer| {
                let own =
                    CertificateName::new(name.farm(), CertificateRole::Issuer, name.name()).ok();
                signer.name() != own
            });
        if foreign {
            return Err(CertificateProblem::Role {
                whose,
                why: format!(
                    "it was signed by `{}`, but a member's certificate must be signed by the root or by the member's own issuer",
                    certificate.issuer_name()
                ),
            });
        }
    }
    Ok(name)
}
