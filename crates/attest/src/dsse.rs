//! The signed envelope (DSSE 1.0): a payload with signatures over its type and bytes.
//!
//! Signatures cover the raw bytes, never a parsed form, so readers cannot disagree about what is
//! signed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::key::{SigningKey, VerifyingKey};

/// Type of an in-toto statement's payload.
pub const IN_TOTO: &str = "application/vnd.in-toto+json";

/// A payload with its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DsseEnvelope {
    payload_type: String,
    payload: String,
    signatures: Vec<DsseSignature>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DsseSignature {
    #[serde(default)]
    keyid: String,
    sig: String,
}

/// Why an envelope failed verification.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// The input is not a well-formed envelope.
    #[error("it is not a signed envelope (DSSE): {0}")]
    Form(String),
    /// The payload has an unexpected type.
    #[error("the envelope contains `{0}`, not {IN_TOTO}")]
    Type(String),
    /// No signature is from a known key.
    #[error(
        "none of its signatures was made with the key {key}; the envelope refers to {named}. \
         Either the \
         envelope was modified, or this is the wrong key"
    )]
    Signature {
        /// The key that was tried.
        key: String,
        /// The key ids that the envelope lists, unverified.
        named: String,
    },
}

/// The exact bytes that are signed.
fn pre_authentication(kind: &str, payload: &[u8]) -> Vec<u8> {
    let mut bytes = format!("DSSEv1 {} {kind} {} ", kind.len(), payload.len()).into_bytes();
    bytes.extend_from_slice(payload);
    bytes
}

/// Signs a statement.
pub fn sign_statement(key: &SigningKey, payload: &[u8]) -> DsseEnvelope {
    DsseEnvelope {
        payload_type: IN_TOTO.to_owned(),
        payload: STANDARD.encode(payload),
        signatures: vec![DsseSignature {
            keyid: key.public().id(),
            sig: STANDARD.encode(key.sign(&pre_authentication(IN_TOTO, payload))),
        }],
    }
}

/// The one of `keys` that signed an envelope, given as JSON.
pub fn find_signer(envelope: &[u8], keys: &[VerifyingKey]) -> Option<VerifyingKey> {
    let envelope = DsseEnvelope::read(envelope).ok()?;
    keys.iter().copied().find(|key| envelope.open(key).is_ok())
}

impl DsseEnvelope {
    /// One line of JSON.
    pub fn to_json(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).expect("an envelope has text keys only");
        bytes.push(b'\n');
        bytes
    }

    /// Parses an envelope without verifying it.
    ///
    /// # Errors
    /// [`EnvelopeError::Form`].
    pub fn read(json: &[u8]) -> Result<DsseEnvelope, EnvelopeError> {
        serde_json::from_slice(json).map_err(|err| EnvelopeError::Form(err.to_string()))
    }

    /// Returns the payload if `key` signed it.
    ///
    /// # Errors
    /// [`EnvelopeError`].
    pub fn open(&self, key: &VerifyingKey) -> Result<Vec<u8>, EnvelopeError> {
        if self.payload_type != IN_TOTO {
            return Err(EnvelopeError::Type(self.payload_type.clone()));
        }
        let decode = |text: &str| {
            let bytes = STANDARD.decode(text);
            bytes.map_err(|err| EnvelopeError::Form(err.to_string()))
        };
        let payload = decode(&self.payload)?;
        let signed = pre_authentication(&self.payload_type, &payload);
        for signature in &self.signatures {
            // The key's name is an unauthenticated hint; only the signature counts.
            if key.accepts(&signed, &decode(&signature.sig)?) {
                return Ok(payload);
            }
        }
        let key_ids = self.signatures.iter().map(|s| s.keyid.as_str());
        let key_ids: Vec<&str> = key_ids.filter(|id| !id.is_empty()).collect();
        Err(EnvelopeError::Signature {
            key: key.id(),
            named: if key_ids.is_empty() {
                "none".to_owned()
            } else {
                key_ids.join(", ")
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> SigningKey {
        SigningKey::read(&SigningKey::generate().unwrap()).unwrap()
    }

    #[test]
    fn the_signer_is_found_among_the_keys_of_a_bundle() {
        let (old, new) = (key(), key());
        let bundle = new.public().to_pem() + &old.public().to_pem();
        let keys = VerifyingKey::read_all(&bundle).unwrap();
        let envelope = sign_statement(&old, b"{}").to_json();
        assert_eq!(find_signer(&envelope, &keys), Some(old.public()));
        assert_eq!(find_signer(&envelope, &keys[..1]), None);
        assert!(VerifyingKey::read_all("no key").is_err());
    }

    #[test]
    fn the_pre_authentication_encoding_matches_the_specification() {
        assert_eq!(
            pre_authentication("http://example.com/HelloWorld", b"hello world"),
            b"DSSEv1 29 http://example.com/HelloWorld 11 hello world"
        );
    }

    #[test]
    fn an_envelope_verifies_only_with_its_key_and_unmodified() {
        let (ours, theirs) = (key(), key());
        let envelope = sign_statement(&ours, b"{\"a\":1}");
        let read = DsseEnvelope::read(&envelope.to_json()).unwrap();
        assert_eq!(read.open(&ours.public()).unwrap(), b"{\"a\":1}");
        let refused = read.open(&theirs.public()).unwrap_err();
        assert!(matches!(refused, EnvelopeError::Signature { .. }));

        let mut changed = read.clone();
        changed.payload = STANDARD.encode(b"{\"a\":2}");
        assert!(changed.open(&ours.public()).is_err());
        let mut retyped = read.clone();
        retyped.payload_type = "text/plain".to_owned();
        assert!(matches!(
            retyped.open(&ours.public()),
            Err(EnvelopeError::Type(_))
        ));
        let mut bare = read;
        bare.signatures.clear();
        assert!(bare.open(&ours.public()).is_err());
        assert!(DsseEnvelope::read(b"{}").is_err());
    }
}
