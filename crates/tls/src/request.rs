//! Certificate signing requests (PKCS#10), which prove possession of a key without revealing it.
//!
//! Only the public key is taken from a request. The identity comes from a join token or the
//! presented certificate, never from the request's own claims.

use rcgen::{CertificateParams, DistinguishedName, DnType};

use super::der::{self, DerReader, MalformedDer};
use super::key::{KeyError, PrivateKey, PublicKey};

/// Maximum size of a request. Ours are below 500 bytes.
pub const REQUEST_MAX: usize = 8 << 10;
/// ecdsa-with-SHA256
const ECDSA_SHA256: &[u8] = &[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];

/// A request cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// It is too long.
    #[error("a certificate request can be at most {REQUEST_MAX} bytes")]
    TooLong,
    /// It cannot be read.
    #[error(
        "the certificate request cannot be read: it must be PKCS#10 with an ECDSA P-256 or Ed25519 key"
    )]
    Malformed,
    /// The signature does not match the request's key.
    #[error("the certificate request is not signed by the key that it contains")]
    Signature,
}

impl From<MalformedDer> for RequestError {
    fn from(_: MalformedDer) -> RequestError {
        RequestError::Malformed
    }
}

/// Creates a signing request for `key`. `subject` is informational.
///
/// # Errors
/// [`KeyError`].
pub fn create_signing_request(key: &PrivateKey, subject: &str) -> Result<Vec<u8>, KeyError> {
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, subject);
    params.distinguished_name = name;
    let request = params.serialize_request(&key.signer()?);
    Ok(request.map_err(KeyError::Use)?.der().to_vec())
}

/// Verifies a request's signature and returns its key.
///
/// # Errors
/// [`RequestError`].
pub fn verify_signing_request(request: &[u8]) -> Result<PublicKey, RequestError> {
    if request.len() > REQUEST_MAX {
        return Err(RequestError::TooLong);
    }
    let mut body = DerReader::new(request)
        .inside(der::SEQUENCE)?
        .inside(der::SEQUENCE)?;
    body.value(der::INTEGER)?;
    body.value(der::SEQUENCE)?;
    let key = PublicKey::read(body.value_with_header(der::SEQUENCE)?)?;
    check_signature(request, &key).map(|()| key)
}

/// Whether `key` signed a certificate, which has the same envelope as a request.
pub(crate) fn is_signed_with(certificate: &[u8], key: &PublicKey) -> bool {
    check_signature(certificate, key).is_ok()
}

fn check_signature(envelope: &[u8], key: &PublicKey) -> Result<(), RequestError> {
    let mut outer = DerReader::new(envelope);
    let mut parts = outer.inside(der::SEQUENCE)?;
    outer.expect_end()?;
    let signed = parts.value_with_header(der::SEQUENCE)?;
    let algorithm = parts.value(der::SEQUENCE)?;
    let signature = parts.bits()?;
    parts.expect_end()?;
    let algorithms = crate::provider::crypto_provider().signature_verification_algorithms;
    let verifier = algorithms.all.iter().find(|algorithms| {
        algorithms.public_key_alg_id().as_ref() == key.algorithm_id()
            && algorithms.signature_alg_id().as_ref() == algorithm
            // Ed25519 uses the same algorithm identifier for signatures and keys.
            && (algorithm == ECDSA_SHA256 || algorithm == key.algorithm_id())
    });
    let verifier = verifier.ok_or(RequestError::Malformed)?;
    let checked = verifier.verify_signature(key.bits(), signed, signature);
    checked.map_err(|_| RequestError::Signature)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modified_or_truncated_certificate_request_is_refused() {
        let key = PrivateKey::generate().expect("a key");
        let request = create_signing_request(&key, "w1").expect("a request");
        let found = verify_signing_request(&request).expect("good");
        assert_eq!(found.info(), key.public().expect("the public half"));
        for place in 0..request.len() {
            let mut bad = request.clone();
            bad[place] ^= 1;
            assert!(verify_signing_request(&bad).is_err(), "byte {place}");
            assert!(
                verify_signing_request(&request[..place]).is_err(),
                "cut at {place}"
            );
        }
        assert_eq!(
            verify_signing_request(&vec![0; REQUEST_MAX + 1]),
            Err(RequestError::TooLong)
        );
    }
}
