//! The instance's proof that it is the other end of this TLS session.
//!
//! Azure signs a nonce of only ten digits. If either end could choose its share of the nonce after
//! seeing the other's, a relay could search for two sessions with the same nonce. So the worker
//! commits to its share, the daemon sends its own, and only then the worker reveals. A relay is
//! left with one guess in ten billion per connection.

use ring::{digest, hmac};
use serde::{Deserialize, Serialize};

use crate::bytes::{WireBytes, random_bytes};

/// What an instance presents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum InstanceProof {
    /// See [`SessionBinding::local_proof`].
    Local { tag: WireBytes },
    /// The `signature` of Azure's attested document, PKCS #7 in base64. Its nonce is
    /// [`SessionBinding::azure_nonce`].
    Azure { signature: String },
}

/// The worker's second frame, if it asked for a proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReveal {
    pub random: WireBytes,
}

/// The worker's share of a [`SessionBinding`]. Use one per connection.
#[derive(Debug)]
pub struct ProofChallenge(WireBytes);

impl ProofChallenge {
    pub fn generate() -> Self {
        Self(random_bytes::<32>().to_vec().into())
    }

    /// The value of `WorkerHello::commitment`.
    pub fn commitment(&self) -> WireBytes {
        commitment_to(&self.0)
    }

    /// Returns the frame to send after the daemon's `Hello`, and what the proof must be bound to.
    /// `session` is [`crate::tls::session_secret`].
    pub fn reveal(self, session: &[u8; 32], daemon: &WireBytes) -> (WorkerReveal, SessionBinding) {
        let binding = SessionBinding::of(session, &self.0, daemon);
        (WorkerReveal { random: self.0 }, binding)
    }
}

/// A value that belongs to one TLS session, and that neither end could choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionBinding(pub [u8; 32]);

impl SessionBinding {
    /// The daemon's side. Returns `None` if the worker revealed another value than it committed to.
    pub fn accept(
        session: &[u8; 32],
        commitment: &WireBytes,
        daemon: &WireBytes,
        reveal: &WorkerReveal,
    ) -> Option<Self> {
        (reveal.random.0.len() == 32 && commitment_to(&reveal.random) == *commitment)
            .then(|| Self::of(session, &reveal.random, daemon))
    }

    fn of(session: &[u8; 32], worker: &WireBytes, daemon: &WireBytes) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, session);
        let tag = hmac::sign(&key, &[&worker.0[..], &daemon.0].concat());
        Self(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// The ten digits that Azure's attested document must contain.
    pub fn azure_nonce(&self) -> String {
        let head = self.0.first_chunk().expect("32 bytes contain 16");
        // The first digit is never zero, so the nonce survives being read as a number.
        (1_000_000_000 + u128::from_be_bytes(*head) % 9_000_000_000).to_string()
    }

    /// The proof of a local instance, whose `secret` only it and the local cloud have.
    pub fn local_proof(&self, secret: &[u8]) -> InstanceProof {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &self.message());
        InstanceProof::Local {
            tag: tag.as_ref().into(),
        }
    }

    /// Checks a local instance's proof in constant time.
    pub fn verify_local(&self, secret: &[u8], proof: &InstanceProof) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        match proof {
            InstanceProof::Local { tag } => hmac::verify(&key, &self.message(), &tag.0).is_ok(),
            InstanceProof::Azure { .. } => false,
        }
    }

    fn message(&self) -> Vec<u8> {
        [&b"oast guest proof\0"[..], &self.0].concat()
    }
}

fn commitment_to(random: &WireBytes) -> WireBytes {
    digest::digest(&digest::SHA256, &random.0).as_ref().into()
}
