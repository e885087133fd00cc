//! Signing and verification keys: ed25519, in standard PEM formats.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use crate::hash::sha256_hex;

const PRIVATE: &str = "PRIVATE KEY";
const PUBLIC: &str = "PUBLIC KEY";
/// The DER prefix of a version 1 PKCS #8 key, before its 32 secret bytes. All OpenSSL versions
/// accept this form.
const PKCS8: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// The DER prefix of a public key, before its 32 bytes.
const SPKI: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];
const KEY_BYTES: usize = 32;

/// An error from parsing or generating a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SigningKeyError {
    /// The text has no PEM block with this label.
    #[error(
        "it has no `-----BEGIN {0}-----` block; generate one with `openssl genpkey -algorithm \
         ed25519`, and derive the public key with `openssl pkey -pubout`"
    )]
    NoPem(&'static str),
    /// The PEM block holds a different type of key.
    #[error("it is not an ed25519 key; only ed25519 keys are supported")]
    Other,
    /// The system's random number generator failed.
    #[error("the system's random number generator is unavailable")]
    Random,
}

/// A key that signs. Never printed.
pub struct SigningKey {
    pair: Ed25519KeyPair,
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SigningKey")
            .field(&self.public().id())
            .finish()
    }
}

impl SigningKey {
    /// A new key as PEM (PKCS #8), to be kept secret.
    ///
    /// # Errors
    /// [`SigningKeyError::Random`].
    pub fn generate() -> Result<String, SigningKeyError> {
        let mut der = [0; PKCS8.len() + KEY_BYTES];
        der[..PKCS8.len()].copy_from_slice(&PKCS8);
        let seed = &mut der[PKCS8.len()..];
        SystemRandom::new()
            .fill(seed)
            .map_err(|_| SigningKeyError::Random)?;
        Ok(encode_pem(PRIVATE, &der))
    }

    /// Reads a PKCS #8 PEM.
    ///
    /// # Errors
    /// [`SigningKeyError::NoPem`], [`SigningKeyError::Other`].
    pub fn read(text: &str) -> Result<SigningKey, SigningKeyError> {
        let der = decode_pem_block(text, PRIVATE)?;
        let pair =
            Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).map_err(|_| SigningKeyError::Other)?;
        Ok(SigningKey { pair })
    }

    /// The public key that verifies this key's signatures.
    pub fn public(&self) -> VerifyingKey {
        let mut bytes = [0; KEY_BYTES];
        bytes.copy_from_slice(self.pair.public_key().as_ref());
        VerifyingKey { bytes }
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.pair.sign(message).as_ref().to_vec()
    }
}

/// A public key that verifies signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifyingKey {
    bytes: [u8; KEY_BYTES],
}

impl VerifyingKey {
    /// Reads a `PUBLIC KEY` PEM.
    ///
    /// # Errors
    /// [`SigningKeyError::NoPem`], [`SigningKeyError::Other`].
    pub fn read(text: &str) -> Result<VerifyingKey, SigningKeyError> {
        let der = decode_pem_block(text, PUBLIC)?;
        let bytes = der
            .strip_prefix(&SPKI)
            .and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(|bytes| VerifyingKey { bytes })
            .ok_or(SigningKeyError::Other)
    }

    /// Reads every `PUBLIC KEY` block of a text, which must have at least one.
    ///
    /// # Errors
    /// [`SigningKeyError::NoPem`], [`SigningKeyError::Other`].
    pub fn read_all(text: &str) -> Result<Vec<VerifyingKey>, SigningKeyError> {
        let begin = format!("-----BEGIN {PUBLIC}-----");
        let blocks = text.match_indices(&begin);
        let keys = blocks.map(|(start, _)| VerifyingKey::read(&text[start..]));
        let keys = keys.collect::<Result<Vec<VerifyingKey>, SigningKeyError>>()?;
        match keys.is_empty() {
            true => Err(SigningKeyError::NoPem(PUBLIC)),
            false => Ok(keys),
        }
    }

    /// As PEM.
    pub fn to_pem(&self) -> String {
        encode_pem(PUBLIC, &self.der())
    }

    /// The key id: SHA-256 of the DER form, in hexadecimal.
    pub fn id(&self) -> String {
        sha256_hex(&self.der())
    }

    fn der(&self) -> Vec<u8> {
        [&SPKI[..], &self.bytes].concat()
    }

    pub(crate) fn accepts(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.bytes)
            .verify(message, signature)
            .is_ok()
    }
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    // Both kinds of key fit on one 64-character line.
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        STANDARD.encode(der)
    )
}

fn decode_pem_block(text: &str, label: &'static str) -> Result<Vec<u8>, SigningKeyError> {
    let missing = SigningKeyError::NoPem(label);
    let (_, rest) = text
        .split_once(&format!("-----BEGIN {label}-----"))
        .ok_or_else(|| missing.clone())?;
    let (body, _) = rest
        .split_once(&format!("-----END {label}-----"))
        .ok_or(missing)?;
    let body: String = body.split_whitespace().collect();
    STANDARD.decode(body).map_err(|_| SigningKeyError::Other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_round_trips_through_pem_and_verifies_its_signatures() {
        let key = SigningKey::read(&SigningKey::generate().unwrap()).unwrap();
        let public = VerifyingKey::read(&key.public().to_pem()).unwrap();
        let signature = key.sign(b"message");
        assert!(public.accepts(b"message", &signature));
        assert!(!public.accepts(b"massage", &signature));
        assert_eq!(signature, key.sign(b"message"), "signing is a function");
    }

    #[test]
    fn invalid_keys_are_refused_and_a_private_key_is_never_printed() {
        let text = SigningKey::generate().unwrap();
        assert_eq!(
            VerifyingKey::read(&text),
            Err(SigningKeyError::NoPem("PUBLIC KEY"))
        );
        assert_eq!(
            SigningKey::read(&encode_pem(PRIVATE, b"rsa")).unwrap_err(),
            SigningKeyError::Other
        );
        let secret: String = text.lines().nth(1).unwrap()[22..].to_owned();
        assert!(!format!("{:?}", SigningKey::read(&text).unwrap()).contains(&secret));
    }
}
