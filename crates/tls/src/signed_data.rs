//! Verifies signed messages in the PKCS #7 format (RFC 5652) that carry their content, such as
//! Azure's attested documents.

use std::time::Duration;

use oast_types::time::Timestamp;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore, SignatureScheme};
use sha2::{Digest as _, Sha256, Sha384, Sha512};

use super::certificate::Certificate;
use super::der::{self, DerReader, MalformedDer};

/// 1.2.840.113549.1.7.2
const SIGNED_DATA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07, 0x02];
/// 1.2.840.113549.1.9.4
const MESSAGE_DIGEST: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x04];
/// 2.16.840.1.101.3.4.2, followed by the number of a SHA-2 function.
const SHA2: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02];

/// Why a signed message is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignedMessageError {
    #[error("it is not a PKCS #7 message with embedded content and one signer")]
    Malformed,
    #[error("it does not include its signer's certificate")]
    NoSigner,
    #[error("its signature is invalid or does not use SHA-2")]
    Signature,
    /// More intermediate certificates may help.
    #[error("its signer's certificate does not chain to a trusted root")]
    UnknownIssuer,
    #[error("its signer's certificate is not valid: {0}")]
    Chain(String),
}

impl From<MalformedDer> for SignedMessageError {
    fn from(_: MalformedDer) -> SignedMessageError {
        SignedMessageError::Malformed
    }
}

/// A message whose signature matches its signer's certificate. That certificate is untrusted until
/// [`SignedMessage::verify_chain`] succeeds.
#[derive(Clone, Debug)]
pub struct SignedMessage {
    /// What was signed.
    pub content: Vec<u8>,
    /// The signer's certificate.
    pub signer: Certificate,
    /// All certificates that came with the message.
    pub enclosed: Vec<Certificate>,
}

impl SignedMessage {
    /// Parses a DER message and checks its signature.
    ///
    /// # Errors
    /// See [`SignedMessageError`].
    pub fn read(bytes: &[u8]) -> Result<SignedMessage, SignedMessageError> {
        let mut outer = DerReader::new(bytes);
        let mut envelope = outer.inside(der::SEQUENCE)?;
        outer.expect_end()?;
        if envelope.value(der::OID)? != SIGNED_DATA {
            return Err(SignedMessageError::Malformed);
        }
        let mut body = envelope
            .inside(der::explicit_tag(0))?
            .inside(der::SEQUENCE)?;
        body.value(der::INTEGER)?;
        body.value(der::SET)?;
        let mut wrapped = body.inside(der::SEQUENCE)?;
        wrapped.value(der::OID)?;
        let content = wrapped.inside(der::explicit_tag(0))?.value(der::OCTETS)?;

        let mut enclosed = Vec::new();
        if body.tag() == Some(der::explicit_tag(0)) {
            let mut list = body.inside(der::explicit_tag(0))?;
            while !list.is_empty() {
                let certificate = list.value_with_header(der::SEQUENCE)?;
                enclosed.push(Certificate::read(&CertificateDer::from(certificate))?);
            }
        }
        // Revocation lists.
        if body.tag() == Some(der::explicit_tag(1)) {
            body.any()?;
        }
        let mut signers = body.inside(der::SET)?;
        let mut info = signers.inside(der::SEQUENCE)?;
        signers.expect_end()?;

        info.value(der::INTEGER)?;
        let mut name = info.inside(der::SEQUENCE)?;
        let issuer = name.value_with_header(der::SEQUENCE)?;
        let serial = name.value(der::INTEGER)?;
        let signer = enclosed.iter().find(|one| one.is_issued_as(issuer, serial));
        let signer = signer.ok_or(SignedMessageError::NoSigner)?.clone();
        check_signature(info, content, &signer)?;
        Ok(SignedMessage {
            content: content.to_vec(),
            signer,
            enclosed,
        })
    }

    /// Checks that the signer has a server certificate that is valid at `now` and leads to a root.
    ///
    /// # Errors
    /// [`SignedMessageError::UnknownIssuer`] or [`SignedMessageError::Chain`].
    pub fn verify_chain(
        &self,
        roots: &RootCertStore,
        intermediates: &[Certificate],
        now: Timestamp,
    ) -> Result<(), SignedMessageError> {
        let candidates = self.enclosed.iter().chain(intermediates);
        let candidates: Vec<CertificateDer<'static>> = candidates
            .filter(|one| one.is_authority())
            .map(|one| one.der().clone())
            .collect();
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now.as_millis()));
        let algorithms = crate::provider::crypto_provider()
            .signature_verification_algorithms
            .all;
        let verified = ParsedCertificate::try_from(self.signer.der()).and_then(|signer| {
            verify_server_cert_signed_by_trust_anchor(&signer, roots, &candidates, now, algorithms)
        });
        verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                SignedMessageError::UnknownIssuer
            }
            rustls::Error::InvalidCertificate(problem) => {
                SignedMessageError::Chain(problem.to_string())
            }
            other => SignedMessageError::Chain(other.to_string()),
        })
    }
}

/// `info` is the rest of a SignerInfo, from its digest algorithm on.
fn check_signature(
    mut info: DerReader<'_>,
    content: &[u8],
    signer: &Certificate,
) -> Result<(), SignedMessageError> {
    use SignatureScheme as Scheme;
    let function = info.inside(der::SEQUENCE)?.value(der::OID)?;
    let (digest, schemes) = match function.strip_prefix(SHA2) {
        Some([1]) => (
            Sha256::digest(content).to_vec(),
            [Scheme::RSA_PKCS1_SHA256, Scheme::ECDSA_NISTP256_SHA256],
        ),
        Some([2]) => (
            Sha384::digest(content).to_vec(),
            [Scheme::RSA_PKCS1_SHA384, Scheme::ECDSA_NISTP384_SHA384],
        ),
        Some([3]) => (
            Sha512::digest(content).to_vec(),
            [Scheme::RSA_PKCS1_SHA512, Scheme::ECDSA_NISTP521_SHA512],
        ),
        _ => return Err(SignedMessageError::Signature),
    };
    let mut signed = content.to_vec();
    if info.tag() == Some(der::explicit_tag(0)) {
        // The signature covers the attributes, tagged as a set, and one of them covers the content.
        signed = info.value_with_header(der::explicit_tag(0))?.to_vec();
        signed[0] = der::SET;
        if digest_attribute(&signed)? != digest.as_slice() {
            return Err(SignedMessageError::Signature);
        }
    }
    info.value(der::SEQUENCE)?;
    let signature = info.value(der::OCTETS)?;

    let mut key = DerReader::new(signer.public_key()).inside(der::SEQUENCE)?;
    let key_kind = key.value(der::SEQUENCE)?;
    let key = key.bits()?;
    let known_algorithms = crate::provider::crypto_provider()
        .signature_verification_algorithms
        .mapping;
    let is_valid = known_algorithms
        .iter()
        .filter(|(scheme, _)| schemes.contains(scheme))
        .flat_map(|(_, algorithms)| algorithms.iter())
        .filter(|algorithm| *algorithm.public_key_alg_id() == *key_kind)
        .any(|algorithm| algorithm.verify_signature(key, &signed, signature).is_ok());
    is_valid.then_some(()).ok_or(SignedMessageError::Signature)
}

fn digest_attribute(attributes: &[u8]) -> Result<&[u8], MalformedDer> {
    let mut all = DerReader::new(attributes).inside(der::SET)?;
    loop {
        let mut attribute = all.inside(der::SEQUENCE)?;
        if attribute.value(der::OID)? == MESSAGE_DIGEST {
            return attribute.inside(der::SET)?.value(der::OCTETS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PemBundle;

    // OpenSSL made these, with RSA keys as Azure has them. See testdata/signed/README.md.
    const PLAIN: &[u8] = include_bytes!("../testdata/signed/plain.p7");
    const WITH_ATTRIBUTES: &[u8] = include_bytes!("../testdata/signed/attributes.p7");
    const CHAIN: &[u8] = include_bytes!("../testdata/signed/chain.pem");
    const CONTENT: &[u8] = b"signed text";

    #[test]
    fn a_message_is_read_with_and_without_signed_attributes() {
        for bytes in [PLAIN, WITH_ATTRIBUTES] {
            let message = SignedMessage::read(bytes).unwrap();
            assert_eq!(message.content, CONTENT);
            assert_eq!(message.signer.hosts(), ["signer.example"]);
            let url = "http://ca.example/intermediate.crt";
            assert_eq!(message.signer.issuer_urls(), [url]);
        }
    }

    #[test]
    fn changed_content_or_signature_and_cut_messages_are_refused() {
        for bytes in [PLAIN, WITH_ATTRIBUTES] {
            let content = bytes.windows(CONTENT.len()).position(|at| at == CONTENT);
            for at in [content.unwrap(), bytes.len() - 1] {
                let mut changed = bytes.to_vec();
                changed[at] ^= 1;
                let refused = SignedMessage::read(&changed).unwrap_err();
                assert_eq!(refused, SignedMessageError::Signature);
            }
            for length in 0..bytes.len() {
                assert!(SignedMessage::read(&bytes[..length]).is_err(), "{length}");
            }
        }
    }

    #[test]
    fn the_signer_needs_its_intermediate_a_trusted_root_and_the_right_time() {
        let message = SignedMessage::read(PLAIN).unwrap();
        let chain = PemBundle::parse(CHAIN).unwrap().chain;
        let mut roots = RootCertStore::empty();
        roots.add(chain[1].der().clone()).unwrap();
        let now = message.signer.not_before() + Duration::from_secs(60);
        assert_eq!(message.verify_chain(&roots, &chain[..1], now), Ok(()));

        let unknown = Err(SignedMessageError::UnknownIssuer);
        assert_eq!(message.verify_chain(&roots, &[], now), unknown);
        let no_roots = RootCertStore::empty();
        assert!(message.verify_chain(&no_roots, &chain, now).is_err());
        let late = message.signer.not_after() + Duration::from_secs(1);
        let expired = message.verify_chain(&roots, &chain, late).unwrap_err();
        assert!(expired.to_string().contains("expired"), "{expired}");
    }
}
