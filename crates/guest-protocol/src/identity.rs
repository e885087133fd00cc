//! The public document that tells an instance whom to trust.

use serde::{Deserialize, Serialize};

use crate::keys::GuestPublicKey;

/// Starts the line of Azure's user data that contains [`InstanceIdentity::to_json`]. It is a comment
/// for shells and cloud-init, so the user's own text can precede it.
pub const USER_DATA_PREFIX: &str = "# oast-instance: ";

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

    /// Reads the last line that starts with [`USER_DATA_PREFIX`].
    pub fn from_user_data(data: &[u8]) -> Option<Self> {
        let mut lines = data.rsplit(|byte| *byte == b'\n');
        let json = lines.find_map(|line| line.strip_prefix(USER_DATA_PREFIX.as_bytes()))?;
        Self::from_json(json).ok()
    }
}
