//! The certificates of one process. They are loaded from a directory, used by every connection and
//! reloaded when the files change.
//!
//! ```text
//! ca.pem        the trusted CA: the farm's root, or both roots during a rotation
//! identity.pem  this process's key, certificate, and the issuer's certificate if one signed it
//! issuer.pem    members only: signs new certificates
//! people.pem    members only, optional: a separate key and certificate for the API port,
//!               such as one that browsers trust
//! ```
//!
//! A reload creates new TLS configurations with new session caches, so a session established with
//! an old certificate is never resumed under a new one. Open connections are unaffected.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::{GaugeFamily, Metric, MetricsRegistry};
use oast_platform::files::{FileStamp, file_stamp};
use oast_types::time::Timestamp;
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ServerConfig;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore};

use super::authority::{CertificateAuthority, IssueError};
use super::certificate::Certificate;
use super::key::{KeyError, PrivateKey};
use super::name::{CertificateName, CertificateRole};
use super::pem::{FileError, PemBundle};
use super::verify::{CallerVerifier, MemberVerifier, to_unix_time};

/// File of the roots.
pub const CA_FILE: &str = "ca.pem";
/// File of our own key and chain.
pub const IDENTITY_FILE: &str = "identity.pem";
/// File of a member's issuer.
pub const ISSUER_FILE: &str = "issuer.pem";
/// File with the key and chain for the API port.
pub const PEOPLE_FILE: &str = "people.pem";
/// How long before its end a root or an issuer is announced.
pub const AUTHORITY_NOTICE: Duration = Duration::from_secs(90 * 86_400);
/// The same for the API port's certificate. Those of a public CA last only 90 days.
pub const PEOPLE_NOTICE: Duration = Duration::from_secs(14 * 86_400);

const HTTP_2: &[u8] = b"h2";
const HTTP_1: &[u8] = b"http/1.1";

/// Where the certificates are stored and which identity they must have.
#[derive(Clone, Debug)]
pub struct IdentityOptions {
    /// The certificate directory.
    pub folder: PathBuf,
    /// The farm that the certificates must belong to, if known.
    pub farm: Option<String>,
    /// This process's role.
    pub role: CertificateRole,
    /// This process's name, if known.
    pub name: Option<String>,
    /// The clock for validity checks.
    pub clock: SharedClock,
    /// The registry for expiry and handshake metrics.
    pub metrics: MetricsRegistry,
}

/// The certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsIdentityError {
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// A required file is missing.
    #[error("{} is missing: {way_out}", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// How to create the file.
        way_out: &'static str,
    },
    /// A file's contents are unsuitable.
    #[error("{} {what}", path.display())]
    Unfit {
        /// The file.
        path: PathBuf,
        /// The reason.
        what: String,
    },
    /// A key is unusable.
    #[error("cannot use the key in {}", path.display())]
    Key {
        /// The file that holds the key.
        path: PathBuf,
        #[source]
        err: KeyError,
    },
    /// The issuer is unusable.
    #[error("cannot use the issuer in {}", path.display())]
    Issuer {
        /// The file that holds the issuer.
        path: PathBuf,
        #[source]
        err: IssueError,
    },
    /// rustls rejected the certificates.
    #[error("cannot set up TLS with the files in {}", folder.display())]
    Setup {
        /// The certificate directory.
        folder: PathBuf,
        #[source]
        err: rustls::Error,
    },
}

impl TlsIdentityError {
    /// Whether starting again fails the same way. A missing file may still be delivered.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        !matches!(
            self,
            TlsIdentityError::Missing { .. }
                | TlsIdentityError::File(FileError::Read { .. } | FileError::Write { .. })
        )
    }
}

/// The certificates currently in use.
pub struct LoadedCertificates {
    name: CertificateName,
    chain: Vec<Certificate>,
    roots: Vec<Certificate>,
    issuer: Option<CertificateAuthority>,
    people_certificate: Option<Certificate>,
    pub(crate) callers: Arc<CallerVerifier>,
    pub(crate) farm: Arc<ServerConfig>,
    pub(crate) people: Arc<ServerConfig>,
    pub(crate) calls: Arc<ClientConfig>,
    stamps: FileStamps,
}

type FileStamps = [Option<FileStamp>; 4];

impl fmt::Debug for LoadedCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoadedCertificates")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A certificate that nothing renews, and that ends soon or has ended.
#[derive(Debug)]
pub struct NearEnd {
    /// Which one, and when.
    pub problem: String,
    /// What to do.
    pub fix: &'static str,
}

impl LoadedCertificates {
    /// The certificates that an operator must replace soon.
    #[must_use]
    pub fn near_ends(&self, now: Timestamp) -> Vec<NearEnd> {
        const RUNBOOK: &str = "see docs/runbooks/certificate-ends.md";
        const RENEW: &str = "run `oast operator pki renew` next to the `pki` folder";
        let root = self.roots.iter().map(Certificate::not_after).max();
        let issuer = self
            .issuer
            .as_ref()
            .map(|own| own.certificate().not_after());
        let people = self.people_certificate.as_ref().map(Certificate::not_after);
        let ends = [
            ("root certificate", root, AUTHORITY_NOTICE, RUNBOOK),
            // One that ends with the root cannot be extended.
            (
                "issuer",
                issuer.filter(|_| issuer != root),
                AUTHORITY_NOTICE,
                RENEW,
            ),
            ("API certificate", people, PEOPLE_NOTICE, RUNBOOK),
        ];
        let near = ends.into_iter().filter_map(|(name, end, notice, fix)| {
            let end = end.filter(|end| *end <= now + notice)?;
            let verb = if end <= now { "ended" } else { "ends" };
            let problem = format!("the {name} {verb} at {end}");
            Some(NearEnd { problem, fix })
        });
        near.collect()
    }

    /// Our certificate, and its issuer's if one signed it.
    #[must_use]
    pub fn chain(&self) -> &[Certificate] {
        &self.chain
    }

    /// This process's identity.
    #[must_use]
    pub fn name(&self) -> &CertificateName {
        &self.name
    }

    /// Our certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.chain[0]
    }

    /// The trusted roots.
    #[must_use]
    pub fn roots(&self) -> &[Certificate] {
        &self.roots
    }

    /// The issuer that signs certificates. Only members have one.
    #[must_use]
    pub fn issuer(&self) -> Option<&CertificateAuthority> {
        self.issuer.as_ref()
    }
}

/// The certificates of this process. Clones share state.
#[derive(Clone)]
pub struct TlsIdentity {
    inner: Arc<IdentityInner>,
}

struct IdentityInner {
    options: IdentityOptions,
    current: ArcSwap<LoadedCertificates>,
    expiry: GaugeFamily,
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsIdentity")
            .field("name", self.current().name())
            .finish_non_exhaustive()
    }
}

impl TlsIdentity {
    /// Loads the certificate directory.
    ///
    /// # Errors
    /// [`TlsIdentityError`], each naming the file and what to do. An expired certificate is not an
    /// error: it may still be renewed.
    pub fn open(options: IdentityOptions) -> Result<TlsIdentity, TlsIdentityError> {
        let loaded = load_certificates(&options)?;
        let expiry = options.metrics.gauges(Metric::TlsCertificateExpiry);
        let identity = TlsIdentity {
            inner: Arc::new(IdentityInner {
                current: ArcSwap::from_pointee(loaded),
                options,
                expiry,
            }),
        };
        identity.update_gauges();
        Ok(identity)
    }

    /// The certificates currently in use.
    #[must_use]
    pub fn current(&self) -> Arc<LoadedCertificates> {
        self.inner.current.load_full()
    }

    /// The clock for validity checks and timers.
    #[must_use]
    pub fn clock(&self) -> &SharedClock {
        &self.inner.options.clock
    }

    /// The registry for handshake metrics.
    #[must_use]
    pub fn metrics(&self) -> &MetricsRegistry {
        &self.inner.options.metrics
    }

    /// The certificate directory.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.inner.options.folder
    }

    /// Whether any file has changed since it was loaded.
    #[must_use]
    pub fn changed(&self) -> bool {
        identity_file_stamps(&self.inner.options.folder) != self.current().stamps
    }

    /// Reloads the directory. On error, the current certificates stay in use.
    ///
    /// # Errors
    /// As [`TlsIdentity::open`].
    pub fn reload(&self) -> Result<(), TlsIdentityError> {
        let loaded = load_certificates(&self.inner.options)?;
        self.inner.current.store(Arc::new(loaded));
        self.update_gauges();
        Ok(())
    }

    /// Replaces the certificate, first on disk and then in memory.
    ///
    /// # Errors
    /// As [`TlsIdentity::open`]. The old certificate then stays in use.
    pub fn install(
        &self,
        key: PrivateKey,
        chain: Vec<Certificate>,
    ) -> Result<(), TlsIdentityError> {
        let path = self.folder().join(IDENTITY_FILE);
        self.check_next(&path, &key, &chain)?;
        let bundle = PemBundle {
            chain,
            key: Some(key),
        };
        bundle.replace(&path)?;
        self.reload()
    }

    /// The key of our certificate, from its file.
    pub(crate) fn read_key(&self) -> Result<PrivateKey, TlsIdentityError> {
        read_pair(&self.folder().join(IDENTITY_FILE)).map(|(key, _)| key)
    }

    /// Validates a new key and chain before they replace the working ones.
    fn check_next(
        &self,
        path: &Path,
        key: &PrivateKey,
        chain: &[Certificate],
    ) -> Result<(), TlsIdentityError> {
        let unfit = |what: &str| TlsIdentityError::Unfit {
            path: path.to_owned(),
            what: what.to_owned(),
        };
        let public = key.public().map_err(|err| TlsIdentityError::Key {
            path: path.to_owned(),
            err,
        })?;
        let current = self.current();
        match chain.first() {
            Some(first) if first.public_key() == public => {
                if first.name().as_ref() != Some(current.name()) {
                    return Err(unfit(
                        "was not updated: the new certificate is for a different name",
                    ));
                }
            }
            _ => {
                return Err(unfit(
                    "was not updated: the new certificate does not match the private key",
                ));
            }
        }
        verify_own_chain(path, &current.callers, chain, self.clock())
    }

    /// Updates the expiry gauges.
    fn update_gauges(&self) {
        let current = self.current();
        let seconds = |at: Timestamp| at.as_millis() / 1_000;
        let set = |kind: &str, certificate: Option<&Certificate>| {
            if let Some(certificate) = certificate {
                let gauge = self.inner.expiry.with(&[kind]);
                gauge.set(seconds(certificate.not_after()));
            }
        };
        set("identity", current.chain.first());
        set(
            "issuer",
            current
                .issuer
                .as_ref()
                .map(CertificateAuthority::certificate),
        );
        let first_to_go = current.roots.iter().min_by_key(|root| root.not_after());
        set("authority", first_to_go);
        set("people", current.people_certificate.as_ref());
    }
}

fn identity_file_stamps(folder: &Path) -> FileStamps {
    [CA_FILE, IDENTITY_FILE, ISSUER_FILE, PEOPLE_FILE].map(|file| file_stamp(&folder.join(file)))
}

/// Builds a [`RootCertStore`] from CA certificates.
pub(crate) fn root_store<'a>(
    roots: impl IntoIterator<Item = &'a Certificate>,
) -> Result<RootCertStore, rustls::Error> {
    let mut store = RootCertStore::empty();
    for root in roots {
        store.add(root.der().clone())?;
    }
    Ok(store)
}

fn load_certificates(options: &IdentityOptions) -> Result<LoadedCertificates, TlsIdentityError> {
    let folder = &options.folder;
    // Take the stamps first, so that the next check detects a change made during the load.
    let stamps = identity_file_stamps(folder);
    let roots = read_roots(&folder.join(CA_FILE), options.role)?;
    let path = folder.join(IDENTITY_FILE);
    if stamps[1].is_none() {
        return Err(TlsIdentityError::Missing {
            path,
            way_out: missing_file_hint(options.role),
        });
    }
    let (key, chain) = read_pair(&path)?;
    let name = check_name(&path, &chain[0], options)?;
    let issuer_path = folder.join(ISSUER_FILE);
    let issuer = match stamps[2] {
        None => None,
        Some(_) => Some(read_issuer(&issuer_path, &name)?),
    };
    let people_path = folder.join(PEOPLE_FILE);
    let people = match stamps[3] {
        None => None,
        Some(_) => Some(read_pair(&people_path)?),
    };
    let setup = |err: rustls::Error| TlsIdentityError::Setup {
        folder: folder.clone(),
        err,
    };
    let general = |err: &dyn std::error::Error| setup(rustls::Error::General(err.to_string()));
    let provider = Arc::new(crate::provider::crypto_provider());
    let store = Arc::new(root_store(&roots).map_err(setup)?);
    let callers = CallerVerifier::new(store.clone(), provider.clone(), name.clone());
    let callers = Arc::new(callers.map_err(|err| general(&err))?);
    let members = WebPkiServerVerifier::builder_with_provider(store, provider.clone()).build();
    let members = MemberVerifier {
        inner: members.map_err(|err| general(&err))?,
        ours: name.clone(),
    };
    let clock = options.clock.clone();
    verify_own_chain(&path, &callers, &chain, &clock)?;

    // Servers also present the root, because a joining worker knows only its key hash.
    let mut presented_chain = chain_to_der(&chain);
    presented_chain.extend(signing_root(&chain, &roots).map(|root| root.der().clone()));
    let mut farm = server_config_builder(&provider, &clock, true)
        .map_err(setup)?
        .with_client_cert_verifier(callers.clone())
        .with_single_cert(presented_chain.clone(), key.for_tls())
        .map_err(setup)?;
    farm.alpn_protocols = vec![HTTP_2.to_vec()];
    farm.ticketer = ring::Ticketer::new().map_err(setup)?;
    let people_certificate = people.as_ref().map(|(_, chain)| chain[0].clone());
    let (people_chain, people_key) = match &people {
        Some((key, chain)) => (chain_to_der(chain), key.for_tls()),
        None => (presented_chain, key.for_tls()),
    };
    let mut people = server_config_builder(&provider, &clock, false)
        .map_err(setup)?
        .with_no_client_auth()
        .with_single_cert(people_chain, people_key)
        .map_err(setup)?;
    people.alpn_protocols = vec![HTTP_2.to_vec(), HTTP_1.to_vec()];
    people.ticketer = ring::Ticketer::new().map_err(setup)?;
    let mut calls = ClientConfig::builder_with_details(provider, Arc::new(RustlsClock(clock)))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(setup)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(members))
        .with_client_auth_cert(chain_to_der(&chain), key.for_tls())
        .map_err(setup)?;
    calls.alpn_protocols = vec![HTTP_2.to_vec()];
    Ok(LoadedCertificates {
        name,
        chain,
        roots,
        issuer,
        people_certificate,
        callers,
        farm: Arc::new(farm),
        people: Arc::new(people),
        calls: Arc::new(calls),
        stamps,
    })
}

fn server_config_builder(
    provider: &Arc<CryptoProvider>,
    clock: &SharedClock,
    newest_only: bool,
) -> Result<rustls::ConfigBuilder<ServerConfig, rustls::WantsVerifier>, rustls::Error> {
    let watch = Arc::new(RustlsClock(clock.clone()));
    let builder = ServerConfig::builder_with_details(provider.clone(), watch);
    if newest_only {
        builder.with_protocol_versions(&[&rustls::version::TLS13])
    } else {
        builder.with_safe_default_protocol_versions()
    }
}

fn missing_file_hint(role: CertificateRole) -> &'static str {
    match role {
        CertificateRole::Worker => {
            "run `oast worker --join TOKEN` with a token from `oast operator worker-token create`"
        }
        _ => {
            "run `oast operator pki issue member NAME --host HOST` on the machine that has the \
             farm's CA"
        }
    }
}

fn read_roots(path: &Path, role: CertificateRole) -> Result<Vec<Certificate>, TlsIdentityError> {
    if file_stamp(path).is_none() {
        return Err(TlsIdentityError::Missing {
            path: path.to_owned(),
            way_out: missing_file_hint(role),
        });
    }
    let bundle = PemBundle::read(path)?;
    let unfit = |what: &str| TlsIdentityError::Unfit {
        path: path.to_owned(),
        what: what.to_owned(),
    };
    if bundle.key.is_some() {
        return Err(unfit(
            "contains a private key: put only the CA certificate here, and leave its key with the operator",
        ));
    }
    if !bundle.chain.iter().all(Certificate::is_authority) {
        return Err(unfit("contains a certificate that is not a CA certificate"));
    }
    Ok(bundle.chain)
}

fn read_pair(path: &Path) -> Result<(PrivateKey, Vec<Certificate>), TlsIdentityError> {
    let unfit = |what: &str| TlsIdentityError::Unfit {
        path: path.to_owned(),
        what: what.to_owned(),
    };
    let bundle = PemBundle::read(path)?;
    let (Some(key), Some(first)) = (bundle.key, bundle.chain.first()) else {
        return Err(unfit("must contain a private key and its certificate"));
    };
    let public = key.public().map_err(|err| TlsIdentityError::Key {
        path: path.to_owned(),
        err,
    })?;
    if public != first.public_key() {
        return Err(unfit(
            "contains a private key that does not match its first certificate",
        ));
    }
    Ok((key, bundle.chain))
}

fn check_name(
    path: &Path,
    certificate: &Certificate,
    options: &IdentityOptions,
) -> Result<CertificateName, TlsIdentityError> {
    let unfit = |what: String| TlsIdentityError::Unfit {
        path: path.to_owned(),
        what,
    };
    let Some(name) = certificate.name() else {
        return Err(unfit(
            "has no farm identity: inspect it with `oast operator pki show`".to_owned(),
        ));
    };
    if name.role() != options.role {
        return Err(unfit(format!(
            "belongs to a {}, but this process is a {}",
            name.role(),
            options.role
        )));
    }
    if let Some(farm) = &options.farm
        && farm != name.farm()
    {
        return Err(unfit(format!(
            "belongs to the farm `{}`, but this process is configured for `{farm}`",
            name.farm()
        )));
    }
    if let Some(expected_name) = &options.name
        && expected_name != name.name()
    {
        return Err(unfit(format!(
            "belongs to {}, but this process is configured as `{expected_name}`",
            name.short()
        )));
    }
    Ok(name)
}

fn read_issuer(
    path: &Path,
    member: &CertificateName,
) -> Result<CertificateAuthority, TlsIdentityError> {
    let bundle = PemBundle::read(path)?;
    let issuer =
        CertificateAuthority::from_bundle(&bundle).map_err(|err| TlsIdentityError::Issuer {
            path: path.to_owned(),
            err,
        })?;
    let own = CertificateName::new(member.farm(), CertificateRole::Issuer, member.name()).ok();
    if own.as_ref() != Some(issuer.name()) {
        return Err(TlsIdentityError::Unfit {
            path: path.to_owned(),
            what: format!(
                "is {}, but this member is {member}: each member must use its own issuer",
                issuer.name()
            ),
        });
    }
    Ok(issuer)
}

/// Our own certificate must pass our own verification, except that it may have expired.
fn verify_own_chain(
    path: &Path,
    callers: &CallerVerifier,
    chain: &[Certificate],
    clock: &SharedClock,
) -> Result<(), TlsIdentityError> {
    use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let now = to_unix_time(clock.wall());
    match callers.admit(&chain_to_der(chain), now) {
        Ok(_)
        | Err(rustls::Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
        )) => Ok(()),
        Err(err) => Err(TlsIdentityError::Unfit {
            path: path.to_owned(),
            what: format!(
                "would be rejected by the farm ({err}): it must be signed by the CA in {CA_FILE}, or by the member's own issuer"
            ),
        }),
    }
}

fn signing_root<'a>(chain: &[Certificate], roots: &'a [Certificate]) -> Option<&'a Certificate> {
    let top = chain.last()?;
    roots.iter().find(|root| top.names_as_issuer(root))
}

pub(crate) fn chain_to_der(chain: &[Certificate]) -> Vec<CertificateDer<'static>> {
    chain
        .iter()
        .map(|certificate| certificate.der().clone())
        .collect()
}

/// The injected clock for rustls.
#[derive(Debug)]
pub(crate) struct RustlsClock(pub(crate) SharedClock);

impl TimeProvider for RustlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(to_unix_time(self.0.wall()))
    }
}
