//! The certificate authority and the members' issuers.
//!
//! ```text
//! authority (root, ten years; its key stays with the operator, offline)
//!   |- member certificate            oast://FARM/member/m1    from `oast operator pki issue`
//!   '- issuer of one member          oast://FARM/issuer/m1    the member holds its key
//!        |- that member's renewed certificates, and no other member's (verify.rs)
//!        '- workers' certificates
//! ```
//!
//! A certificate never outlives its issuer. docs/design/access.md#certificates explains why members
//! hold issuers, and the impact of a stolen one.

use std::net::IpAddr;
use std::time::Duration;

use oast_types::time::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, SanType, SerialNumber,
};

use super::certificate::Certificate;
use super::der::MalformedDer;
use super::key::{KeyError, KeySigner, PrivateKey, PublicKey};
use super::name::{BadName, CertificateName, CertificateRole};
use super::pem::PemBundle;
use oast_daemon::random;

/// Lifetime of a farm's root certificate.
pub const ROOT_LIFE: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Lifetime of a member's issuer. Nothing renews it, so it ends with its root.
pub const ISSUER_LIFE: Duration = ROOT_LIFE;
/// Lifetime of a member's or a worker's certificate.
pub const LEAF_LIFE: Duration = Duration::from_secs(30 * 86_400);
/// The root's own name.
const ROOT_NAME: &str = "root";
/// Certificates are backdated by this much, but at most a tenth of their lifetime, so that hosts
/// with slow clocks accept them immediately.
const BACKDATE_MAX: Duration = Duration::from_secs(300);
/// Maximum number of hosts in one certificate.
const HOSTS_MAX: usize = 64;

/// A certificate cannot be issued.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// A name is invalid.
    #[error(transparent)]
    Name(#[from] BadName),
    /// A key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A host name is not valid in a certificate.
    #[error("`{0}` is neither a host name nor an IP address")]
    Host(String),
    /// There are too many hosts.
    #[error("a certificate can list at most {HOSTS_MAX} hosts")]
    Hosts,
    /// It is not a CA, or not one that Oast created.
    #[error("{0}")]
    NoAuthority(&'static str),
    /// The CA's certificate has expired or is not yet valid.
    #[error("the CA `{authority}` is only valid from {from} to {until}: {way_out}")]
    Over {
        /// Its subject.
        authority: String,
        /// The start of its validity.
        from: Timestamp,
        /// The end of its validity.
        until: Timestamp,
        /// The suggested fix.
        way_out: &'static str,
    },
    /// The signing library returned an error.
    #[error("cannot sign a certificate")]
    Sign(#[source] rcgen::Error),
    /// The signed certificate cannot be parsed.
    #[error("cannot read the certificate that was just signed")]
    ReadBack(#[source] MalformedDer),
}

/// A request for a certificate.
#[derive(Clone, Debug)]
pub struct CertificateOrder {
    /// The subject's identity.
    pub name: CertificateName,
    /// The hosts that it serves on; empty for a pure client.
    pub hosts: Vec<String>,
    /// The subject's public key.
    pub key: PublicKey,
    /// The current time, when the validity starts.
    pub now: Timestamp,
    /// The certificate's lifetime.
    pub life: Duration,
}

/// A root or a member's issuer, with its key.
#[derive(Clone, Debug)]
pub struct CertificateAuthority {
    certificate: Certificate,
    name: CertificateName,
    key: PrivateKey,
}

impl CertificateAuthority {
    /// Creates a farm's root of trust.
    ///
    /// # Errors
    /// [`IssueError`].
    pub fn create_root(
        farm: &str,
        now: Timestamp,
        life: Duration,
    ) -> Result<CertificateAuthority, IssueError> {
        let name = CertificateName::new(farm, CertificateRole::Authority, ROOT_NAME)?;
        let key = PrivateKey::generate()?;
        let mut params = certificate_params(&name, now, now + life)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let signed_certificate = params
            .self_signed(&key.signer()?)
            .map_err(IssueError::Sign)?;
        let certificate =
            Certificate::read(signed_certificate.der()).map_err(IssueError::ReadBack)?;
        CertificateAuthority::open(certificate, key)
    }

    /// Loads an authority from its PEM bundle.
    ///
    /// # Errors
    /// [`IssueError::NoAuthority`] if it was not created by `oast operator pki`.
    pub fn from_bundle(bundle: &PemBundle) -> Result<CertificateAuthority, IssueError> {
        match (bundle.chain.first(), &bundle.key) {
            (Some(certificate), Some(key)) => {
                CertificateAuthority::open(certificate.clone(), key.clone())
            }
            _ => Err(IssueError::NoAuthority(
                "a CA file must contain its key and its certificate",
            )),
        }
    }

    /// An authority with its key.
    ///
    /// # Errors
    /// [`IssueError::NoAuthority`] if it was not created by `oast operator pki`, or if the key does
    /// not match.
    pub fn open(
        certificate: Certificate,
        key: PrivateKey,
    ) -> Result<CertificateAuthority, IssueError> {
        let ours = IssueError::NoAuthority(
            "this is not a farm's certificate authority: create one with `oast operator pki init`",
        );
        let Some(name) = certificate.name() else {
            return Err(ours);
        };
        let signs = matches!(
            name.role(),
            CertificateRole::Authority | CertificateRole::Issuer
        );
        // Issued certificates name their issuer with the subject as it is generated here, so it
        // must match.
        if !signs || !certificate.is_authority() || certificate.subject_name() != common_name(&name)
        {
            return Err(ours);
        }
        if key.public()? != certificate.public_key() {
            return Err(IssueError::NoAuthority(
                "the private key does not match the CA certificate",
            ));
        }
        Ok(CertificateAuthority {
            certificate,
            name,
            key,
        })
    }

    /// Its certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Its farm identity.
    #[must_use]
    pub fn name(&self) -> &CertificateName {
        &self.name
    }

    /// The certificate and key, to be written to a file that only its owner can read.
    #[must_use]
    pub fn bundle(&self) -> PemBundle {
        PemBundle {
            chain: vec![self.certificate.clone()],
            key: Some(self.key.clone()),
        }
    }

    /// Signs a certificate for a member or a worker. It expires no later than this authority.
    ///
    /// # Errors
    /// [`IssueError`].
    pub fn issue(&self, order: &CertificateOrder) -> Result<Certificate, IssueError> {
        if order.hosts.len() > HOSTS_MAX {
            return Err(IssueError::Hosts);
        }
        let (from, until) = self.validity_period(order.now, order.life)?;
        let mut params = certificate_params(&order.name, from, until)?;
        for host in &order.hosts {
            params.subject_alt_names.push(host_name(host)?);
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match order.name.role() {
            // Members call each other.
            CertificateRole::Member => vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ],
            _ => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        self.sign(&params, &order.key)
    }

    /// Creates the issuer that one member holds.
    ///
    /// # Errors
    /// [`IssueError`].
    pub fn delegate(
        &self,
        member: &str,
        now: Timestamp,
        life: Duration,
    ) -> Result<CertificateAuthority, IssueError> {
        let name = CertificateName::new(self.name.farm(), CertificateRole::Issuer, member)?;
        let key = PrivateKey::generate()?;
        let public = PublicKey::read(&key.public()?).map_err(IssueError::ReadBack)?;
        let certificate = self.sign_issuer(&name, &public, self.validity_period(now, life)?)?;
        CertificateAuthority::open(certificate, key)
    }

    pub(crate) fn sign_issuer(
        &self,
        name: &CertificateName,
        key: &PublicKey,
        (from, until): (Timestamp, Timestamp),
    ) -> Result<Certificate, IssueError> {
        let mut params = certificate_params(name, from, until)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        self.sign(&params, key)
    }

    /// The validity period of a certificate that is signed now.
    pub(crate) fn validity_period(
        &self,
        now: Timestamp,
        life: Duration,
    ) -> Result<(Timestamp, Timestamp), IssueError> {
        let (first, last) = (self.certificate.not_before(), self.certificate.not_after());
        if now < first || now >= last {
            return Err(IssueError::Over {
                authority: self.certificate.subject_name().to_owned(),
                from: first,
                until: last,
                way_out: if now < first {
                    "check this machine's clock"
                } else if self.name.role() == CertificateRole::Issuer {
                    "renew it with `oast operator pki renew`"
                } else {
                    "rotate it, as docs/runbooks/certificate-ends.md describes"
                },
            });
        }
        let from = now - BACKDATE_MAX.min(life / 10);
        Ok((from.max(first), (now + life).min(last)))
    }

    fn sign(&self, params: &CertificateParams, key: &PublicKey) -> Result<Certificate, IssueError> {
        let own = certificate_params(
            &self.name,
            self.certificate.not_before(),
            self.certificate.not_after(),
        )?;
        let issuer: Issuer<'_, KeySigner> = Issuer::new(own, self.key.signer()?);
        let certificate = params.signed_by(key, &issuer).map_err(IssueError::Sign)?;
        Certificate::read(certificate.der()).map_err(IssueError::ReadBack)
    }
}

/// The common name, which other tools display and which is used to build chains.
fn common_name(name: &CertificateName) -> String {
    format!("oast {} {} {}", name.farm(), name.role(), name.name())
}

fn certificate_params(
    name: &CertificateName,
    from: Timestamp,
    until: Timestamp,
) -> Result<CertificateParams, IssueError> {
    let mut params = CertificateParams::default();
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, common_name(name));
    params.distinguished_name = distinguished;
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    // Certificates store only whole seconds, so round outwards.
    params.not_before = epoch + Duration::from_secs(from.as_millis() / 1000);
    params.not_after = epoch + Duration::from_secs(until.as_millis().div_ceil(1000));
    params.serial_number = Some(random_serial_number());
    let uri = name.to_string();
    let uri = uri.clone().try_into().map_err(|_| IssueError::Host(uri))?;
    params.subject_alt_names = vec![SanType::URI(uri)];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// 127 random bits, positive.
fn random_serial_number() -> SerialNumber {
    let mut bytes: [u8; 16] = random::bytes();
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

fn host_name(host: &str) -> Result<SanType, IssueError> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let bad = || IssueError::Host(host.to_owned());
    let label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    if host.len() > 253 || !host.split('.').all(label) {
        return Err(bad());
    }
    Ok(SanType::DnsName(
        host.to_owned().try_into().map_err(|_| bad())?,
    ))
}
