//! Generates a member's or worker's certificate files from the root CA.

use std::path::Path;
use std::time::Duration;

use oast_types::time::Timestamp;

use super::authority::{
    CertificateAuthority, CertificateOrder, ISSUER_LIFE, IssueError, LEAF_LIFE,
};
use super::certificate::Certificate;
use super::identity::{CA_FILE, IDENTITY_FILE, ISSUER_FILE};
use super::key::{PrivateKey, PublicKey};
use super::name::{CertificateName, CertificateRole};
use super::pem::{FileError, PemBundle, create_key_directory};

/// Certificate lifetimes and their start time.
#[derive(Clone, Copy, Debug)]
pub struct CertificateLifetime {
    /// The current time.
    pub now: Timestamp,
    /// Lifetime of the leaf certificate.
    pub leaf: Duration,
    /// Lifetime of a member's issuer.
    pub issuer: Duration,
}

impl CertificateLifetime {
    /// The default lifetimes.
    #[must_use]
    pub fn defaults(now: Timestamp) -> CertificateLifetime {
        CertificateLifetime {
            now,
            leaf: LEAF_LIFE,
            issuer: ISSUER_LIFE,
        }
    }
}

/// The files of one process.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    ca: PemBundle,
    identity: PemBundle,
    issuer: Option<PemBundle>,
}

impl CertificateFiles {
    /// Generates the files for a member that serves `hosts`.
    ///
    /// # Errors
    /// [`IssueError`].
    pub fn member(
        root: &CertificateAuthority,
        name: &str,
        hosts: &[String],
        lives: CertificateLifetime,
    ) -> Result<CertificateFiles, IssueError> {
        let issuer = root.delegate(name, lives.now, lives.issuer)?;
        let (key, signed) =
            issue_with_new_key(&issuer, CertificateRole::Member, name, hosts, lives)?;
        Ok(CertificateFiles {
            ca: root_bundle(root.certificate()),
            identity: PemBundle {
                chain: vec![signed, issuer.certificate().clone()],
                key: Some(key),
            },
            issuer: Some(issuer.bundle()),
        })
    }

    /// Generates the files for a worker without a join token, for a caller that holds the root and
    /// provisions both sides.
    ///
    /// # Errors
    /// [`IssueError`].
    pub fn worker(
        root: &CertificateAuthority,
        name: &str,
        lives: CertificateLifetime,
    ) -> Result<CertificateFiles, IssueError> {
        let (key, signed) = issue_with_new_key(root, CertificateRole::Worker, name, &[], lives)?;
        Ok(CertificateFiles {
            ca: root_bundle(root.certificate()),
            identity: PemBundle {
                chain: vec![signed],
                key: Some(key),
            },
            issuer: None,
        })
    }

    /// Builds the files for a process whose certificate was issued by a member.
    #[must_use]
    pub fn joined(
        roots: Vec<Certificate>,
        key: PrivateKey,
        chain: Vec<Certificate>,
    ) -> CertificateFiles {
        CertificateFiles {
            ca: PemBundle {
                chain: roots,
                key: None,
            },
            identity: PemBundle {
                chain,
                key: Some(key),
            },
            issuer: None,
        }
    }

    /// The leaf certificate.
    #[must_use]
    pub fn certificate(&self) -> Option<&Certificate> {
        self.identity.chain.first()
    }

    fn parts(&self) -> impl Iterator<Item = (&'static str, &PemBundle)> {
        [(CA_FILE, &self.ca), (IDENTITY_FILE, &self.identity)]
            .into_iter()
            .chain(self.issuer.as_ref().map(|issuer| (ISSUER_FILE, issuer)))
    }

    /// Writes the files into a directory that contains none of them.
    ///
    /// # Errors
    /// [`FileError::Exists`] before anything is written, or a write error.
    pub fn create(&self, into: &Path) -> Result<(), FileError> {
        create_key_directory(into)?;
        for (file, _) in self.parts() {
            let path = into.join(file);
            if path.exists() {
                return Err(FileError::Exists { path });
            }
        }
        self.parts()
            .try_for_each(|(file, bundle)| bundle.create(&into.join(file)))
    }

    /// Replaces any existing files. The identity is written last, so a concurrent reader finds the
    /// old certificate with a CA that still trusts it.
    ///
    /// # Errors
    /// A write error.
    pub fn replace(&self, into: &Path) -> Result<(), FileError> {
        create_key_directory(into)?;
        let mut parts: Vec<_> = self.parts().collect();
        parts.sort_by_key(|(file, _)| *file == IDENTITY_FILE);
        parts
            .into_iter()
            .try_for_each(|(file, bundle)| bundle.replace(&into.join(file)))
    }
}

fn root_bundle(root: &Certificate) -> PemBundle {
    PemBundle {
        chain: vec![root.clone()],
        key: None,
    }
}

fn issue_with_new_key(
    authority: &CertificateAuthority,
    role: CertificateRole,
    name: &str,
    hosts: &[String],
    lives: CertificateLifetime,
) -> Result<(PrivateKey, Certificate), IssueError> {
    let key = PrivateKey::generate()?;
    let order = CertificateOrder {
        name: CertificateName::new(authority.name().farm(), role, name)?,
        hosts: hosts.to_vec(),
        key: PublicKey::read(&key.public()?).map_err(IssueError::ReadBack)?,
        now: lives.now,
        life: lives.leaf,
    };
    let signed = authority.issue(&order)?;
    Ok((key, signed))
}
