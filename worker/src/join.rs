//! `oast worker --join`: from a one-time token to a certificate.
//!
//! ```text
//! key and request id, kept in joining.pem -> pinned TLS to a member -> Join{token, request}
//!     -> ca.pem, identity.pem -> joining.pem is removed
//! ```
//!
//! The private key never leaves this machine. The key and request id are persisted before the first
//! call. After a crash or a lost response, the worker repeats the request and gets the same
//! certificate, even though the token is spent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::secret::Secret;
use oast_model::digest::Digest;
use oast_model::time::Timestamp;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::certificates_client::CertificatesClient;
use oast_tls::{
    CA_FILE, Certificate, CertificateFiles, CertificateName, CertificateProblem, CertificateRole,
    DialError, FileError, IDENTITY_FILE, KeyError, MemberAddress, MemberDialer, PemBundle,
    PrivateKey, create_key_directory, request,
};
use tonic::Code;

use crate::renew::{MemberUnreachable, connect_to_member, parse_certificates};

/// Holds the key of a join that has no response yet.
const JOINING_FILE: &str = "joining.pem";
/// Timeout for one member's response.
const ANSWER: Duration = Duration::from_secs(15);
/// Total time for trying members.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(500);

/// The parameters of a join.
#[derive(Debug)]
pub struct JoinOptions {
    /// The one-time token.
    pub token: Secret<String>,
    /// Pin of the farm's authority.
    pub ca_hash: String,
    /// Internal addresses of some members.
    pub coordinators: Vec<MemberAddress>,
    /// The worker's name.
    pub worker: String,
    /// The directory for the certificate and key.
    pub folder: PathBuf,
}

/// The worker did not join.
#[derive(Debug, thiserror::Error)]
pub enum WorkerJoinError {
    /// A file error.
    #[error(transparent)]
    File(#[from] FileError),
    /// The pin is invalid.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// A key error.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The member's certificate is not trusted.
    #[error("{address} cannot be trusted: {problem}")]
    Distrust {
        /// The member's address.
        address: MemberAddress,
        /// The certificate's problem.
        problem: CertificateProblem,
    },
    /// The farm rejected the join.
    #[error("{address} refused the request: {reason}")]
    Refused {
        /// The member's address.
        address: MemberAddress,
        /// The farm's reason.
        reason: String,
    },
    /// No member responded.
    #[error("no member responded within {PATIENCE:?}: {last}")]
    Silent {
        /// The last attempt and its error.
        last: String,
    },
    /// The folder holds a valid certificate of another farm or worker.
    #[error(
        "{} already contains the certificate of {holder}: to join again, remove that directory; \
         otherwise check --ca-hash and --name",
        folder.display()
    )]
    Occupied {
        /// The certificate folder.
        folder: PathBuf,
        /// The owner of the certificate.
        holder: String,
    },
    /// The returned certificate is not the one that we requested.
    #[error("{address} sent a certificate that does not match the request: {why}")]
    Wrong {
        /// The member's address.
        address: MemberAddress,
        /// What is wrong with it.
        why: String,
    },
}

/// One member's reply.
enum JoinReply {
    Joined(CertificateFiles),
    /// Retry on another member, or on this one later.
    Later(String),
}

impl JoinOptions {
    /// Whether this directory already has a certificate that has not expired at `now`, so no join
    /// is needed.
    ///
    /// # Errors
    /// The file exists but cannot be read.
    pub fn is_done(folder: &Path, now: Timestamp) -> Result<bool, FileError> {
        let path = folder.join(IDENTITY_FILE);
        if !path.exists() || !folder.join(CA_FILE).exists() {
            return Ok(false);
        }
        let bundle = PemBundle::read(&path)?;
        let over = |own: &Certificate| now > own.not_after();
        Ok(bundle.chain.first().is_some_and(|own| !over(own)))
    }

    /// Checks that the certificate in `folder` belongs to this worker of the pinned farm.
    ///
    /// # Errors
    /// [`WorkerJoinError::Occupied`], or the files cannot be read.
    pub fn check_owner(folder: &Path, ca_hash: &str, worker: &str) -> Result<(), WorkerJoinError> {
        let roots = PemBundle::read(&folder.join(CA_FILE))?.chain;
        let chain = PemBundle::read(&folder.join(IDENTITY_FILE))?.chain;
        let holder = match chain.first().and_then(Certificate::name) {
            _ if !roots.iter().any(|root| root.pin() == ca_hash) => {
                format!("another farm, whose CA is not {ca_hash}")
            }
            Some(name) if name.role() == CertificateRole::Worker && name.name() == worker => {
                return Ok(());
            }
            Some(name) => name.short(),
            None => "an unknown owner".to_owned(),
        };
        Err(WorkerJoinError::Occupied {
            folder: folder.to_owned(),
            holder,
        })
    }

    /// Joins the farm and writes the resulting certificate files.
    ///
    /// # Errors
    /// [`WorkerJoinError`].
    pub async fn run(&self, clock: &SharedClock) -> Result<(), WorkerJoinError> {
        let dialer = MemberDialer::pinned(&self.ca_hash, clock.clone())?;
        let key = self.key()?;
        let request = wire::JoinRequest {
            token: self.token.expose().clone(),
            worker: self.worker.clone(),
            request_id: request_id(&key)?,
            request: request::create_signing_request(&key, &self.worker)?.into(),
        };
        let end = clock.monotonic() + PATIENCE;
        let mut last = "no address was given".to_owned();
        loop {
            for address in &self.coordinators {
                let response = with_timeout(
                    &**clock,
                    ANSWER,
                    self.request_join(*address, &dialer, &request, &key),
                )
                .await;
                match response {
                    Ok(Ok(JoinReply::Joined(files))) => {
                        // An expired certificate may already exist.
                        files.replace(&self.folder)?;
                        // Its key is in identity.pem now.
                        let _ = std::fs::remove_file(self.folder.join(JOINING_FILE));
                        return Ok(());
                    }
                    Ok(Ok(JoinReply::Later(why))) => last = format!("{address}: {why}"),
                    Ok(Err(err)) => return Err(err),
                    Err(late) => last = format!("{address}: {late}"),
                }
            }
            if clock.monotonic() >= end {
                return Err(WorkerJoinError::Silent { last });
            }
            clock.sleep(PAUSE).await;
        }
    }

    /// The key from an earlier attempt, or a new one. It is on disk before the first request.
    fn key(&self) -> Result<PrivateKey, WorkerJoinError> {
        create_key_directory(&self.folder)?;
        let path = self.folder.join(JOINING_FILE);
        if path.exists() {
            let bundle = PemBundle::read(&path)?;
            if let Some(key) = bundle.key {
                return Ok(key);
            }
        }
        let key = PrivateKey::generate()?;
        let bundle = PemBundle {
            chain: Vec::new(),
            key: Some(key.clone()),
        };
        bundle.replace(&path)?;
        Ok(key)
    }

    async fn request_join(
        &self,
        address: MemberAddress,
        dialer: &MemberDialer,
        request: &wire::JoinRequest,
        key: &PrivateKey,
    ) -> Result<JoinReply, WorkerJoinError> {
        let channel = match connect_to_member(address, dialer).await {
            Ok(channel) => channel,
            Err(MemberUnreachable::Distrust(problem)) => {
                return Err(WorkerJoinError::Distrust { address, problem });
            }
            Err(MemberUnreachable::Other(why)) => return Ok(JoinReply::Later(why)),
        };
        let answer = match CertificatesClient::new(channel).join(request.clone()).await {
            Ok(answer) => answer.into_inner(),
            Err(status) => {
                let reason = status.message().to_owned();
                return match status.code() {
                    Code::Unauthenticated
                    | Code::PermissionDenied
                    | Code::InvalidArgument
                    | Code::FailedPrecondition
                    | Code::Unimplemented => Err(WorkerJoinError::Refused { address, reason }),
                    _ => Ok(JoinReply::Later(reason)),
                };
            }
        };
        let wrong = |why: String| WorkerJoinError::Wrong { address, why };
        let chain = parse_certificates(&answer.chain).map_err(wrong)?;
        let roots = parse_certificates(&answer.authorities).map_err(wrong)?;
        self.check(&chain, &roots, key).map_err(wrong)?;
        Ok(JoinReply::Joined(CertificateFiles::joined(
            roots,
            key.clone(),
            chain,
        )))
    }

    /// Checks that the certificate is the one that we requested. The pin was already checked on
    /// connecting.
    fn check(
        &self,
        chain: &[Certificate],
        roots: &[Certificate],
        key: &PrivateKey,
    ) -> Result<(), String> {
        let Some(own) = chain.first() else {
            return Err("it is empty".to_owned());
        };
        if key.public().ok().as_deref() != Some(own.public_key()) {
            return Err("it is for a different key".to_owned());
        }
        let name = own.name();
        let ours = |name: &CertificateName| {
            name.role() == CertificateRole::Worker && name.name() == self.worker
        };
        if !name.as_ref().is_some_and(ours) {
            return Err("it is for a different name".to_owned());
        }
        if !roots.iter().any(|root| root.pin() == self.ca_hash) {
            return Err(format!("no CA with the pin {} was included", self.ca_hash));
        }
        Ok(())
    }
}

/// Derived from the key, so that a retry with the same key is the same request.
fn request_id(key: &PrivateKey) -> Result<String, KeyError> {
    Ok(format!("join-{}", Digest::of(&key.public()?)))
}

#[cfg(test)]
mod tests {
    use oast_tls::{CertificateAuthority, CertificateLifetime, LEAF_LIFE, ROOT_LIFE};

    use super::*;

    #[test]
    fn a_worker_joins_again_only_if_its_certificate_has_expired() {
        let folder = tempfile::tempdir().expect("a folder");
        let now = Timestamp::from_millis(1_800_000_000_000);
        let done = |at| JoinOptions::is_done(folder.path(), at);
        assert!(!done(now).expect("empty"));
        let root = CertificateAuthority::create_root("acme", now, ROOT_LIFE).expect("a root");
        let files = CertificateFiles::worker(&root, "w1", CertificateLifetime::defaults(now))
            .expect("signed");
        files.create(folder.path()).expect("files");
        assert!(done(now + LEAF_LIFE / 2).expect("readable"));
        assert!(!done(now + LEAF_LIFE * 2).expect("readable"));
        std::fs::write(folder.path().join(IDENTITY_FILE), "rubbish").expect("written");
        assert!(done(now).is_err(), "somebody has to look at it");
    }

    #[test]
    fn a_second_try_is_the_same_request() {
        let folder = tempfile::tempdir().expect("a folder");
        let join = JoinOptions {
            token: Secret::new("t".to_owned()),
            ca_hash: String::new(),
            coordinators: Vec::new(),
            worker: "w1".to_owned(),
            folder: folder.path().join("tls"),
        };
        let first = join.key().expect("a key");
        let second = join.key().expect("the same");
        assert_eq!(
            request_id(&first).expect("an id"),
            request_id(&second).expect("an id")
        );
    }
}
