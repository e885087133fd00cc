//! Generates and holds private keys without exposing them.

use std::fmt;

use rcgen::{KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::der::{self, DerReader, MalformedDer};
use oast_daemon::secret::Secret;

/// A private key as PKCS#8. Wiped when dropped; never printed.
#[derive(Clone)]
pub struct PrivateKey(Secret<Vec<u8>>);

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

/// A key cannot be generated or used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The host provided no randomness, or key generation failed.
    #[error("cannot generate a key")]
    Make(#[source] rcgen::Error),
    /// The bytes are not a supported key.
    #[error(
        "cannot use the private key: it must be ECDSA P-256, P-384 or Ed25519 in PKCS#8 format \
         (`BEGIN PRIVATE KEY`)"
    )]
    Use(#[source] rcgen::Error),
}

impl PrivateKey {
    /// Generates an ECDSA P-256 key, which is small, fast and supported by every browser.
    ///
    /// # Errors
    /// [`KeyError::Make`].
    pub fn generate() -> Result<PrivateKey, KeyError> {
        let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(KeyError::Make)?;
        Ok(PrivateKey(Secret::new(pair.serialize_der())))
    }

    /// A key from a file.
    #[must_use]
    pub fn from_pkcs8(bytes: Vec<u8>) -> PrivateKey {
        PrivateKey(Secret::new(bytes))
    }

    /// The bytes, for the one place that writes them to a file.
    pub(crate) fn pkcs8(&self) -> &Secret<Vec<u8>> {
        &self.0
    }

    /// The key in the form that rustls takes.
    pub(crate) fn for_tls(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.0.expose().clone()))
    }

    /// The key in the form that signs certificates.
    ///
    /// # Errors
    /// [`KeyError::Use`].
    pub(crate) fn signer(&self) -> Result<KeySigner, KeyError> {
        let der = PrivatePkcs8KeyDer::from(self.0.expose().as_slice());
        KeyPair::try_from(&der)
            .map(KeySigner)
            .map_err(KeyError::Use)
    }

    /// The public key.
    ///
    /// # Errors
    /// [`KeyError::Use`].
    pub fn public(&self) -> Result<Vec<u8>, KeyError> {
        Ok(self.signer()?.0.subject_public_key_info())
    }
}

/// A signing key. It lives for one signature, so that the library's copy does not linger in memory.
pub(crate) struct KeySigner(pub(crate) KeyPair);

impl fmt::Debug for KeySigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer")
    }
}

impl PublicKeyData for KeySigner {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        PublicKeyData::algorithm(&self.0)
    }
}

impl SigningKey for KeySigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.0.sign(message)
    }
}

/// A public key, of a kind that the farm signs for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    info: Vec<u8>,
    bits: Vec<u8>,
    kind: KeyKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyKind {
    EcdsaP256,
    Ed25519,
}

/// id-ecPublicKey with the curve prime256v1.
const ECDSA_P256: &[u8] = &[
    0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d,
    0x03, 0x01, 0x07,
];
/// id-Ed25519
const ED25519: &[u8] = &[0x06, 0x03, 0x2b, 0x65, 0x70];

impl PublicKey {
    /// Reads a SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// [`MalformedDer`] if the input is malformed, or the key is neither ECDSA P-256 nor Ed25519.
    pub fn read(info: &[u8]) -> Result<PublicKey, MalformedDer> {
        let mut outer = DerReader::new(info);
        let mut parts = outer.inside(der::SEQUENCE)?;
        outer.expect_end()?;
        let kind = match parts.value(der::SEQUENCE)? {
            ECDSA_P256 => KeyKind::EcdsaP256,
            ED25519 => KeyKind::Ed25519,
            _ => return Err(MalformedDer),
        };
        let bits = parts.bits()?.to_vec();
        parts.expect_end()?;
        Ok(PublicKey {
            info: info.to_vec(),
            bits,
            kind,
        })
    }

    /// As a SubjectPublicKeyInfo.
    #[must_use]
    pub fn info(&self) -> &[u8] {
        &self.info
    }

    /// The algorithm identifier without its DER header.
    pub(crate) fn algorithm_id(&self) -> &'static [u8] {
        match self.kind {
            KeyKind::EcdsaP256 => ECDSA_P256,
            KeyKind::Ed25519 => ED25519,
        }
    }

    /// The raw key bytes.
    pub(crate) fn bits(&self) -> &[u8] {
        &self.bits
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.bits
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self.kind {
            KeyKind::EcdsaP256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            KeyKind::Ed25519 => &rcgen::PKCS_ED25519,
        }
    }
}

/// Text that holds a key, wiped when dropped.
pub(crate) type SecretText = Zeroizing<String>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_made_kept_and_never_printed() {
        let key = PrivateKey::generate().expect("a key");
        let public = key.public().expect("its public half");
        let again = PrivateKey::from_pkcs8(key.pkcs8().expose().clone());
        assert_eq!(again.public().expect("the same"), public);
        assert_eq!(
            format!("{key:?} {:?}", key.signer().expect("a signer")),
            "Key Signer"
        );
        let read = PublicKey::read(&public).expect("a public key");
        assert_eq!(read.info(), public);
        assert_ne!(
            PrivateKey::generate()
                .expect("a key")
                .public()
                .expect("another"),
            public
        );
        assert!(PrivateKey::from_pkcs8(vec![1, 2, 3]).public().is_err());
    }
}
