//! Ed25519 keys: of the farm's instance authority, of a worker and of a daemon.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use crate::bytes::random_bytes;

/// A public key. Its text form is base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct GuestPublicKey(pub [u8; 32]);

impl GuestPublicKey {
    /// Returns `None` unless there are exactly 32 bytes.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub(crate) fn signed(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, self.0)
            .verify(message, signature)
            .is_ok()
    }
}

impl fmt::Display for GuestPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

impl FromStr for GuestPublicKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = STANDARD.decode(text).ok();
        bytes
            .and_then(|bytes| Self::from_slice(&bytes))
            .ok_or("a public key must be 32 bytes, encoded in base64")
    }
}

impl TryFrom<String> for GuestPublicKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<GuestPublicKey> for String {
    fn from(key: GuestPublicKey) -> Self {
        key.to_string()
    }
}

/// A private key with its public key.
#[derive(Clone)]
pub struct GuestKeyPair {
    seed: [u8; 32],
    public: GuestPublicKey,
}

impl GuestKeyPair {
    /// Creates a random key.
    pub fn generate() -> Self {
        Self::from_seed(random_bytes())
    }

    /// Returns the key that `seed` determines. The seed is the secret.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let public = GuestPublicKey::from_slice(key_pair_from_seed(&seed).public_key().as_ref());
        Self {
            seed,
            public: public.expect("an Ed25519 public key has 32 bytes"),
        }
    }

    pub fn public(&self) -> GuestPublicKey {
        self.public
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        key_pair_from_seed(&self.seed)
            .sign(message)
            .as_ref()
            .to_vec()
    }

    /// The private key as a PKCS #8 document (RFC 8410, section 7).
    pub(crate) fn pkcs8(&self) -> Vec<u8> {
        const HEADER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
        [HEADER, &self.seed].concat()
    }
}

impl fmt::Debug for GuestKeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GuestKeyPair({})", self.public)
    }
}

fn key_pair_from_seed(seed: &[u8; 32]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed")
}
