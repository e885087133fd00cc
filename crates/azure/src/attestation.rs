//! Verifies attested documents, with which a VM's metadata service vouches for the VM's identity.
//!
//! A document comes from a peer that is not trusted yet. It encloses only its signer's certificate,
//! so intermediates are downloaded from the addresses in that certificate, but only from listed
//! hosts. Revocation is not checked (docs/design/instances.md#identity-on-azure).

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_http::printable_line;
use oast_model::time::Timestamp;
use oast_tls::{Certificate, FileError, PemBundle, SignedMessage, SignedMessageError};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use tokio::sync::Mutex;
use url::Url;

use crate::cloud::CloudSettings;
use crate::transport::{HttpRequest, SharedWire};

/// The hosts on which Microsoft and DigiCert publish the intermediates of Azure's certificates.
const ISSUER_HOSTS: [&str; 4] = [
    "www.microsoft.com",
    "caissuers.microsoft.com",
    "cacerts.digicert.com",
    "cacerts.digicert.cn",
];
/// Intermediates in one chain. Azure's chains have up to two, one of them a cross-signed root.
const CHAIN_MAX: usize = 4;
/// Downloaded certificates that are kept.
const DOWNLOADS_MAX: usize = 32;
/// The timeout of a download.
const DOWNLOAD: Duration = Duration::from_secs(10);
/// How long a failed download is not repeated, and how long a successful one is not.
const RETRY_AFTER: Duration = Duration::from_secs(10);
const REFRESH_AFTER: Duration = Duration::from_secs(24 * 3600);
/// The tolerated difference between Azure's clock and the worker's.
const SKEW: Duration = Duration::from_secs(5 * 60);
/// A document's times look like `11/30/20 21:19:19 -0000`.
const TIME_FORMAT: &str = "%m/%d/%y %H:%M:%S %z";

/// `azure.attestation` of a worker's configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AttestationSettings {
    /// A PEM file with the only trusted roots. Default: the public roots that Oast was built with.
    pub roots: Option<PathBuf>,
    /// A PEM file with intermediates, for workers that cannot download them.
    pub intermediates: Option<PathBuf>,
    /// The signer must have this host name or one below it. Default: that of `cloud.name`.
    pub signer: Option<String>,
    /// The hosts from which intermediates are downloaded, as `HOST` or `HOST:PORT`. Default:
    /// Microsoft's and DigiCert's, or none if `roots` is set.
    pub issuer_hosts: Option<Vec<String>>,
}

/// What a document has to say.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedMachine<'a> {
    /// The `vmId` that Resource Manager reports.
    pub vm_id: &'a str,
    /// The subscription in which it reports that VM.
    pub subscription: &'a str,
    /// The nonce that ties the document to the connection.
    pub nonce: &'a str,
}

/// Why a document proves nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttestationError {
    #[error("the attested document was rejected: {0}")]
    Message(SignedMessageError),
    #[error("the attested document cannot be read")]
    Unreadable,
    #[error(
        "the attested document is not signed by {0}; check the worker's `azure.cloud.name` and \
         `azure.attestation.signer`"
    )]
    Signer(String),
    #[error("the attested document was issued for another connection")]
    Nonce,
    #[error("the attested document is valid only from {from} to {until}; check the worker's clock")]
    Time { from: Timestamp, until: Timestamp },
    #[error("the attested document's {field} is {found}, but Azure reports {expected}")]
    OtherMachine {
        field: &'static str,
        found: String,
        expected: String,
    },
    #[error(
        "the attested document's certificates do not chain from `{0}` to a trusted root; check \
         `roots`, `intermediates` and `issuer_hosts` in the worker's `azure.attestation`"
    )]
    Untrusted(String),
    /// The only error that says nothing about the peer.
    #[error(
        "the intermediate certificate {url} cannot be downloaded ({reason}); allow the worker to \
         reach it, or add it to the file specified in `azure.attestation.intermediates`"
    )]
    Download { url: String, reason: String },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AttestedFacts {
    nonce: String,
    vm_id: String,
    subscription_id: String,
    time_stamp: Validity,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Validity {
    created_on: String,
    expires_on: String,
}

#[derive(Debug)]
struct IssuerDownload {
    url: Url,
    repeat_at: Duration,
    result: Result<Certificate, String>,
}

/// Checks the attested documents of one Azure cloud.
#[derive(Debug)]
pub struct AttestationVerifier {
    roots: RootCertStore,
    intermediates: Vec<Certificate>,
    signer: String,
    issuer_hosts: Vec<String>,
    wire: SharedWire,
    clock: SharedClock,
    /// Oldest first. Locked during a download, so that a thousand instances cause only one.
    downloads: Mutex<Vec<IssuerDownload>>,
}

impl AttestationVerifier {
    /// Reads the configured certificates.
    ///
    /// # Errors
    /// A file cannot be read or has no certificate.
    pub fn new(
        settings: &AttestationSettings,
        cloud: &CloudSettings,
        wire: SharedWire,
        clock: SharedClock,
    ) -> Result<AttestationVerifier, FileError> {
        let read = |path: Option<&Path>| -> Result<Vec<Certificate>, FileError> {
            let bundle = path.map(PemBundle::read).transpose()?;
            Ok(bundle.unwrap_or_default().chain)
        };
        // Not the host's store: a company's or a proxy's CA must not be able to speak for Azure.
        let mut roots = RootCertStore::empty();
        let own = read(settings.roots.as_deref())?;
        roots.add_parsable_certificates(own.iter().map(|one| one.der().clone()));
        let mut issuer_hosts = Vec::new();
        if settings.roots.is_none() {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
            issuer_hosts.extend(ISSUER_HOSTS.map(str::to_owned));
        }
        let signer = settings.signer.as_deref();
        Ok(AttestationVerifier {
            roots,
            intermediates: read(settings.intermediates.as_deref())?,
            signer: signer.unwrap_or_else(|| cloud.signer()).to_lowercase(),
            issuer_hosts: settings.issuer_hosts.clone().unwrap_or(issuer_hosts),
            wire,
            clock,
            downloads: Mutex::default(),
        })
    }

    /// Checks `signature`, the field of that name in the metadata service's response.
    ///
    /// # Errors
    /// See [`AttestationError`].
    pub async fn verify(
        &self,
        signature: &str,
        expected: ExpectedMachine<'_>,
    ) -> Result<(), AttestationError> {
        let (message, facts) = self.read(signature)?;
        facts.check_machine(expected)?;
        facts.check_freshness(expected.nonce, self.clock.wall())?;
        // The chain comes last, because only a document that is right otherwise deserves a download.
        self.check_chain(&message).await
    }

    /// Like [`Self::verify`], but accepts any VM. It tests the settings, and identifies nobody.
    ///
    /// # Errors
    /// See [`AttestationError`].
    pub async fn verify_any_machine(
        &self,
        signature: &str,
        nonce: &str,
    ) -> Result<(), AttestationError> {
        let (message, facts) = self.read(signature)?;
        facts.check_freshness(nonce, self.clock.wall())?;
        self.check_chain(&message).await
    }

    /// Checks the signature and the signer's name.
    fn read(&self, signature: &str) -> Result<(SignedMessage, AttestedFacts), AttestationError> {
        let bytes = STANDARD.decode(signature);
        let bytes = bytes.map_err(|_| AttestationError::Unreadable)?;
        let message = SignedMessage::read(&bytes).map_err(AttestationError::Message)?;
        let names = message.signer.hosts();
        if !names.iter().any(|name| is_within(name, &self.signer)) {
            return Err(AttestationError::Signer(self.signer.clone()));
        }
        let facts = serde_json::from_slice(&message.content);
        Ok((message, facts.map_err(|_| AttestationError::Unreadable)?))
    }

    async fn check_chain(&self, message: &SignedMessage) -> Result<(), AttestationError> {
        let mut intermediates = self.intermediates.clone();
        let mut last = message.signer.clone();
        for _ in 0..=CHAIN_MAX {
            match message.verify_chain(&self.roots, &intermediates, self.clock.wall()) {
                Err(SignedMessageError::UnknownIssuer) if !last.is_root() => {}
                Err(SignedMessageError::UnknownIssuer) => break,
                verified => return verified.map_err(AttestationError::Message),
            }
            let mut present = message.enclosed.iter().chain(&self.intermediates);
            last = match present.find(|one| last.names_as_issuer(one)) {
                Some(issuer) => issuer.clone(),
                None => match self.issuer_url(&last) {
                    Some(url) => self.download(url).await?,
                    None => break,
                },
            };
            intermediates.push(last.clone());
        }
        Err(AttestationError::Untrusted(printable_line(
            last.issuer_name(),
        )))
    }

    /// The first address of a certificate's issuer that is on a listed host.
    fn issuer_url(&self, certificate: &Certificate) -> Option<Url> {
        let urls = certificate.issuer_urls().iter();
        urls.filter_map(|url| Url::parse(url).ok()).find(|url| {
            let is_listed = |host: &String| host.eq_ignore_ascii_case(url.authority());
            matches!(url.scheme(), "http" | "https") && self.issuer_hosts.iter().any(is_listed)
        })
    }

    async fn download(&self, url: Url) -> Result<Certificate, AttestationError> {
        let mut downloads = self.downloads.lock().await;
        let earlier = downloads.iter().position(|one| one.url == url);
        let entry = match earlier.map(|at| downloads.remove(at)) {
            Some(entry) if entry.repeat_at > self.clock.monotonic() => entry,
            earlier => {
                let result = self.fetch(&url).await;
                let pause = match result {
                    Ok(_) => REFRESH_AFTER,
                    Err(_) => RETRY_AFTER,
                };
                IssuerDownload {
                    url,
                    repeat_at: self.clock.monotonic() + pause,
                    // An outage of the host does not make a certificate worse.
                    result: match (result, earlier.map(|entry| entry.result)) {
                        (Err(_), Some(Ok(kept))) => Ok(kept),
                        (result, _) => result,
                    },
                }
            }
        };
        let url = entry.url.to_string();
        let result = entry.result.clone();
        downloads.push(entry);
        if downloads.len() > DOWNLOADS_MAX {
            downloads.remove(0);
        }
        result.map_err(|reason| AttestationError::Download { url, reason })
    }

    async fn fetch(&self, url: &Url) -> Result<Certificate, String> {
        let request = HttpRequest::new(http::Method::GET, url.clone());
        let reply = with_timeout(&*self.clock, DOWNLOAD, self.wire.ask(&request)).await;
        let reply = reply.map_err(|_| format!("no response within {DOWNLOAD:?}"))?;
        let reply = reply.map_err(|error| error.to_string())?;
        if !reply.succeeded() {
            return Err(format!("status {}", reply.status));
        }
        Certificate::read(&CertificateDer::from(&reply.body[..]))
            .map_err(|_| "the response is not a certificate".to_owned())
    }
}

/// Whether a host name is `domain` or below it.
fn is_within(name: &str, domain: &str) -> bool {
    let name = name.to_lowercase();
    let rest = name.strip_suffix(domain);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

impl AttestedFacts {
    fn check_machine(&self, expected: ExpectedMachine<'_>) -> Result<(), AttestationError> {
        for (field, found, wanted) in [
            ("subscription", &self.subscription_id, expected.subscription),
            ("vmId", &self.vm_id, expected.vm_id),
        ] {
            if found.is_empty() || !found.eq_ignore_ascii_case(wanted) {
                return Err(AttestationError::OtherMachine {
                    field,
                    found: printable_line(found),
                    expected: wanted.to_owned(),
                });
            }
        }
        Ok(())
    }

    fn check_freshness(&self, nonce: &str, now: Timestamp) -> Result<(), AttestationError> {
        if self.nonce != nonce {
            return Err(AttestationError::Nonce);
        }
        let from = read_time(&self.time_stamp.created_on)?;
        let until = read_time(&self.time_stamp.expires_on)?;
        if now + SKEW < from || now > until + SKEW {
            return Err(AttestationError::Time { from, until });
        }
        Ok(())
    }
}

fn read_time(text: &str) -> Result<Timestamp, AttestationError> {
    let time = jiff::Timestamp::strptime(TIME_FORMAT, text).ok();
    let millis = time.and_then(|time| u64::try_from(time.as_millisecond()).ok());
    millis
        .map(Timestamp::from_millis)
        .ok_or(AttestationError::Unreadable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signer_is_the_domain_or_below_it() {
        let accepted = |name: &str| is_within(name, "metadata.azure.com");
        assert!(accepted("metadata.azure.com") && accepted("EastUS.metadata.azure.com"));
        for name in ["xmetadata.azure.com", "metadata.azure.com.example", ""] {
            assert!(!accepted(name), "{name}");
        }
    }

    #[test]
    fn times_have_the_month_first() {
        let time = read_time("02/03/26 04:05:06 -0000");
        assert_eq!(time, Ok(Timestamp::from_millis(1_770_091_506_000)));
        assert_eq!(read_time("soon"), Err(AttestationError::Unreadable));
    }
}
