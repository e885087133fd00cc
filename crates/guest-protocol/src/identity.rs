//! The public document that tells an instance whom to trust.

use serde::{Deserialize, Serialize};

use crate::keys::GuestPublicKey;

/// Given to an instance at its creation: as a file on the local cloud, as user data on Azure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceIdentity {
    /// The keys that may sign tickets.
    pub authorities: Vec<GuestPublicKey>,
    /// The fleet's key. A ticket must contain exactly this text.
    pub fleet: String,
}

/// Leaves room for other keys in the same user data.
#[derive(Serialize, Deserialize)]
struct IdentityEnvelope {
    #[serde(rename = "oastGuest")]
    identity: InstanceIdentity,
}

impl InstanceIdentity {
    /// Returns `{"oastGuest": {...}}`.
    pub fn to_json(&self) -> String {
        let identity = self.clone();
        serde_json::to_string(&IdentityEnvelope { identity }).expect("it contains only text")
    }

    /// Reads what [`Self::to_json`] wrote, and ignores other keys beside it.
    pub fn from_json(json: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(json).map(|envelope: IdentityEnvelope| envelope.identity)
    }
}
