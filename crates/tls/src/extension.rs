//! Lets a farm outlast the end of its members' issuers.
//!
//! ```text
//! the root signs an issuer's name and key again -> the member installs that and renews its certificate
//!                                               -> workers that ended with the issuer resume
//! ```
//!
//! No private key travels. The root's signature is the only authority that a member asks for, and a
//! resumed certificate is of use only to the holder of the old one's key.

use std::time::Duration;

use oast_types::time::Timestamp;

use super::authority::{CertificateAuthority, IssueError};
use super::certificate::Certificate;
use super::identity::{ISSUER_FILE, TlsIdentity, TlsIdentityError, chain_to_der};
use super::key::PublicKey;
use super::name::{CertificateName, CertificateRole};
use super::request::is_signed_with;
use super::verify::to_unix_time;

/// How long after its end a worker's certificate can be resumed.
const RESUMABLE_FOR: Duration = Duration::from_secs(90 * 86_400);

/// An issuer's new certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ExtensionError {
    /// It is not what this member needs.
    #[error("{0}")]
    Refused(&'static str),
    /// It cannot be stored.
    #[error("cannot store the issuer's new certificate")]
    Install(#[from] TlsIdentityError),
}

fn has_signed(signer: &Certificate, certificate: &Certificate) -> bool {
    let key = PublicKey::read(signer.public_key());
    certificate.names_as_issuer(signer)
        && key.is_ok_and(|key| is_signed_with(certificate.der(), &key))
}

/// Whether a chain's first certificate has ended only because its issuer did, and not long ago.
#[must_use]
pub fn is_resumable(chain: &[Certificate], now: Timestamp) -> bool {
    let [own, issuer] = chain else {
        return false;
    };
    let end = own.not_after();
    end == issuer.not_after() && end < now && now <= end + RESUMABLE_FOR
}

impl CertificateAuthority {
    /// Signs the name and key of one of this root's issuers again, until the root ends.
    ///
    /// # Errors
    /// This root did not sign `issuer`, or has ended.
    pub fn extend(&self, issuer: &Certificate, now: Timestamp) -> Result<Certificate, IssueError> {
        let name = issuer
            .name()
            .filter(|name| name.role() == CertificateRole::Issuer);
        let name = name.filter(|_| has_signed(self.certificate(), issuer));
        let name = name.ok_or(IssueError::NoAuthority(
            "its issuer was signed by another CA; check --dir",
        ))?;
        let key = PublicKey::read(issuer.public_key()).map_err(IssueError::ReadBack)?;
        // The old start stays, so that the member can sign at once, whatever its clock says.
        let (_, until) = self.validity_period(now, super::ISSUER_LIFE)?;
        self.sign_issuer(&name, &key, (issuer.not_before(), until))
    }
}

impl TlsIdentity {
    /// Replaces the certificate of this member's issuer with one that ends later. Returns false if
    /// the present one lasts as long.
    ///
    /// # Errors
    /// [`ExtensionError`].
    pub fn extend_issuer(&self, certificate: Certificate) -> Result<bool, ExtensionError> {
        let current = self.current();
        let issuer = current.issuer();
        let issuer = issuer.ok_or(ExtensionError::Refused("this member has no issuer"))?;
        if !current
            .roots()
            .iter()
            .any(|root| has_signed(root, &certificate))
        {
            return Err(ExtensionError::Refused(
                "this farm's CA did not sign the certificate",
            ));
        }
        if certificate.not_after() <= issuer.certificate().not_after() {
            return Ok(false);
        }
        let extended = issuer
            .bundle()
            .key
            .map(|key| CertificateAuthority::open(certificate, key));
        let extended = extended
            .and_then(Result::ok)
            .filter(|new| new.name() == issuer.name());
        let extended = extended.ok_or(ExtensionError::Refused(
            "the certificate is another issuer's",
        ))?;
        let stored = extended.bundle().replace(&self.folder().join(ISSUER_FILE));
        stored.map_err(TlsIdentityError::from)?;
        self.reload()?;
        Ok(true)
    }

    /// The name and key of a worker of this farm whose certificate [`is_resumable`].
    #[must_use]
    pub fn resumable_worker(&self, chain: &[Certificate]) -> Option<(CertificateName, PublicKey)> {
        let own = chain
            .first()
            .filter(|_| is_resumable(chain, self.clock().wall()))?;
        let at_its_end = to_unix_time(own.not_after());
        let name = self
            .current()
            .callers
            .admit(&chain_to_der(chain), at_its_end)
            .ok()?;
        let key = PublicKey::read(own.public_key()).ok()?;
        (name.role() == CertificateRole::Worker && has_signed(&chain[1], own))
            .then_some((name, key))
    }
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::{Clock, SystemClock};
    use oast_daemon::metrics::MetricsRegistry;

    use super::*;
    use crate::{
        CertificateFiles, CertificateLifetime, CertificateOrder, DialError, IdentityOptions,
        MemberDialer, PortAcceptor, PortPurpose, PrivateKey, ROOT_LIFE,
    };

    const DAY: Duration = Duration::from_secs(86_400);

    fn days_ago(days: u32) -> Timestamp {
        SystemClock.wall() - DAY * days
    }

    fn new_root() -> CertificateAuthority {
        CertificateAuthority::create_root("acme", days_ago(1_000), ROOT_LIFE).unwrap()
    }

    /// A member whose issuer of two years ended this many days ago.
    fn member(root: &CertificateAuthority, ended: u32) -> (tempfile::TempDir, TlsIdentity) {
        let folder = tempfile::tempdir().unwrap();
        let lives = CertificateLifetime {
            issuer: DAY * 730,
            ..CertificateLifetime::defaults(days_ago(730 + ended))
        };
        let files = CertificateFiles::member(root, "m1", &["127.0.0.1".to_owned()], lives);
        files.unwrap().create(folder.path()).unwrap();
        let options = IdentityOptions {
            folder: folder.path().to_owned(),
            farm: None,
            role: CertificateRole::Member,
            name: None,
            clock: SystemClock::shared(),
            metrics: MetricsRegistry::new(),
        };
        (folder, TlsIdentity::open(options).unwrap())
    }

    fn chain(member: &TlsIdentity, role: CertificateRole, age: u32) -> Vec<Certificate> {
        let (current, key) = (member.current(), PrivateKey::generate().unwrap());
        let order = CertificateOrder {
            name: CertificateName::new("acme", role, "m1").unwrap(),
            hosts: Vec::new(),
            key: PublicKey::read(&key.public().unwrap()).unwrap(),
            now: days_ago(age),
            life: DAY * 30,
        };
        let issuer = current.issuer().unwrap();
        vec![issuer.issue(&order).unwrap(), issuer.certificate().clone()]
    }

    #[test]
    fn a_member_takes_only_a_later_end_for_its_own_issuer_from_its_own_root() {
        let (root, foreign, now) = (new_root(), new_root(), days_ago(0));
        let (_folder, identity) = member(&root, 1);
        let issuer_of = |of: &TlsIdentity| of.current().issuer().unwrap().certificate().clone();
        let old = issuer_of(&identity);
        assert!(foreign.extend(&old, now).is_err());
        assert!(root.extend(identity.current().certificate(), now).is_err());
        for signer in [&root, &foreign] {
            let other_key = signer.delegate("m1", now, ROOT_LIFE).unwrap();
            assert!(
                identity
                    .extend_issuer(other_key.certificate().clone())
                    .is_err()
            );
        }
        let key = PublicKey::read(old.public_key()).unwrap();
        let forged = foreign.sign_issuer(&old.name().unwrap(), &key, (now, now + DAY));
        assert!(identity.extend_issuer(forged.unwrap()).is_err());

        assert!(
            identity
                .extend_issuer(root.extend(&old, now).unwrap())
                .unwrap()
        );
        assert!(!identity.extend_issuer(old).unwrap());
        assert_eq!(
            issuer_of(&identity).not_after(),
            root.certificate().not_after()
        );
    }

    #[tokio::test]
    async fn only_the_dialer_for_renewals_reaches_an_expired_member() {
        let root = new_root();
        let (_folder, identity) = member(&root, 1);
        let acceptor = PortAcceptor::new(identity, PortPurpose::People, DAY);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let connects = async |dialer: Result<MemberDialer, DialError>| {
            let serve = async {
                let (stream, peer) = listener.accept().await.unwrap();
                acceptor.accept(stream, peer).await
            };
            let dialer = dialer.unwrap();
            tokio::join!(dialer.dial(&address), serve).0.is_ok()
        };
        let (own, clock) = (root.certificate(), SystemClock::shared);
        assert!(connects(MemberDialer::for_renewal(own, clock())).await);
        assert!(!connects(MemberDialer::for_renewal(new_root().certificate(), clock())).await);
        assert!(!connects(MemberDialer::trusting(std::slice::from_ref(own), clock())).await);
    }

    #[test]
    fn only_a_worker_that_lately_ended_with_its_issuer_may_resume() {
        use CertificateRole::{Member, Worker};
        let root = new_root();
        let (_folder, identity) = member(&root, 5);
        let resumes = |chain: Vec<Certificate>| identity.resumable_worker(&chain).is_some();
        assert!(resumes(chain(&identity, Worker, 10)));
        assert!(!resumes(chain(&identity, Worker, 40)), "it ended by itself");
        assert!(!resumes(chain(&identity, Member, 10)));
        assert!(
            !resumes(chain(&member(&root, 91).1, Worker, 95)),
            "too long ago"
        );
        assert!(!resumes(chain(&member(&new_root(), 5).1, Worker, 10)));
    }
}
