//! Verifies a disk and its SBOMs against a signed envelope.

use crate::dsse::{DsseEnvelope, EnvelopeError};
use crate::hash::sha256_hex;
use crate::key::VerifyingKey;
use crate::provenance::{self, ProvenanceStatement, StatementError};

/// The inputs to verification.
#[derive(Clone, Copy, Debug)]
pub struct ImageEvidence<'a> {
    /// The envelope, as JSON.
    pub envelope: &'a [u8],
    /// The key that must have signed it.
    pub key: &'a VerifyingKey,
    /// The caller's blake3 hash of the raw disk; none if there is no disk to verify.
    pub disk: Option<&'a str>,
    /// SBOMs, each with its subject name.
    pub bills: &'a [(&'static str, &'a [u8])],
}

/// The result of a successful verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedClaims {
    /// The signed statement.
    pub statement: ProvenanceStatement,
    /// One sentence per verified claim, in order.
    pub proved: Vec<String>,
}

/// Why verification failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The envelope or its signature is invalid.
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    /// The signed statement is invalid.
    #[error(transparent)]
    Statement(#[from] StatementError),
    /// The statement does not list this subject.
    #[error("the statement does not mention {0}: it describes a different artifact")]
    NoSubject(&'static str),
    /// A subject's digest differs from the signed one.
    #[error(
        "{name} is not what was signed: its {algorithm} is {found}, but the signed value is \
         {signed}"
    )]
    Differs {
        /// The subject's name.
        name: &'static str,
        /// The hash algorithm.
        algorithm: &'static str,
        /// The actual digest.
        found: String,
        /// The signed digest.
        signed: String,
    },
}

/// Verifies the evidence, returning the first failed check as the error.
///
/// # Errors
/// [`VerifyError`].
pub fn verify(evidence: ImageEvidence<'_>) -> Result<VerifiedClaims, VerifyError> {
    let payload = DsseEnvelope::read(evidence.envelope)?.open(evidence.key)?;
    let statement = ProvenanceStatement::read(&payload)?;
    let builder = &statement.predicate.run_details.builder.id;
    let key = evidence.key.id();
    let mut proved = vec![format!("{builder} signed the provenance with key {key}")];
    let same = |name, algorithm, actual_digest: &str| match statement.digest(name, algorithm) {
        None => Err(VerifyError::NoSubject(name)),
        Some(signed) if signed == actual_digest => Ok(()),
        Some(signed) => Err(VerifyError::Differs {
            name,
            algorithm,
            found: actual_digest.to_owned(),
            signed: signed.to_owned(),
        }),
    };
    if let Some(disk) = evidence.disk {
        same(provenance::DISK, "blake3", disk)?;
        proved.push(format!(
            "the disk is the one that was signed: blake3 {disk}"
        ));
    }
    for (name, bytes) in evidence.bills {
        let actual_digest = sha256_hex(bytes);
        same(name, "sha256", &actual_digest)?;
        proved.push(format!(
            "{name} is the one that was signed: sha256 {actual_digest}"
        ));
    }
    Ok(VerifiedClaims { statement, proved })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::dsse::sign_statement;
    use crate::key::SigningKey;
    use crate::provenance::{BuildMetadata, BuilderIdentity, ResourceDescriptor, RunDetails};

    fn statement() -> ProvenanceStatement {
        let subject = vec![
            ResourceDescriptor::new(provenance::DISK, "blake3", "aa"),
            ResourceDescriptor::new(provenance::SPDX, "sha256", sha256_hex(b"bill")),
        ];
        let builder = BuilderIdentity {
            id: "oast://acme".to_owned(),
            version: BTreeMap::new(),
        };
        let details = RunDetails {
            builder,
            metadata: BuildMetadata::default(),
        };
        ProvenanceStatement::new(
            subject,
            BTreeMap::new(),
            BTreeMap::new(),
            Vec::new(),
            details,
        )
    }

    #[test]
    fn verification_covers_each_artifact_and_detects_each_change() {
        let key = SigningKey::read(&SigningKey::generate().unwrap()).unwrap();
        let envelope = sign_statement(&key, &statement().to_json()).to_json();
        let good = ImageEvidence {
            envelope: &envelope,
            key: &key.public(),
            disk: Some("aa"),
            bills: &[(provenance::SPDX, b"bill")],
        };
        let proof = verify(good).unwrap();
        assert_eq!(proof.statement, statement());
        assert_eq!(proof.proved.len(), 3);

        let disk = verify(ImageEvidence {
            disk: Some("ab"),
            ..good
        });
        assert!(matches!(
            disk,
            Err(VerifyError::Differs {
                name: "disk.raw",
                ..
            })
        ));
        let bill = verify(ImageEvidence {
            bills: &[(provenance::SPDX, b"hill")],
            ..good
        });
        assert!(matches!(
            bill,
            Err(VerifyError::Differs {
                name: "sbom.spdx.json",
                ..
            })
        ));
        let none = verify(ImageEvidence {
            bills: &[(provenance::CYCLONEDX, b"bill")],
            ..good
        });
        assert_eq!(none, Err(VerifyError::NoSubject("sbom.cdx.json")));
        let other = SigningKey::read(&SigningKey::generate().unwrap()).unwrap();
        let other = verify(ImageEvidence {
            key: &other.public(),
            ..good
        });
        assert!(matches!(other, Err(VerifyError::Envelope(_))));
    }

    #[test]
    fn a_statement_of_another_kind_proves_nothing() {
        let key = SigningKey::read(&SigningKey::generate().unwrap()).unwrap();
        let text = String::from_utf8(statement().to_json()).unwrap();
        let text = text.replace("slsa.dev/provenance/v1", "slsa.dev/verification_summary/v1");
        let envelope = sign_statement(&key, text.as_bytes()).to_json();
        let evidence = ImageEvidence {
            envelope: &envelope,
            key: &key.public(),
            disk: None,
            bills: &[],
        };
        assert!(matches!(
            verify(evidence),
            Err(VerifyError::Statement(StatementError::Kind(_)))
        ));
    }
}
