//! The farm's keys: the id of the key that encrypts secrets, the encrypted signing key, and every
//! public key that the farm has signed with.
//!
//! The encryption key is in the members' configuration only. The ledger accepts ciphertext of one
//! key, so a member with another key cannot store what the others cannot read.

use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{ApplyContext, CommandRejection, CommandReply, InstanceAuthority, Ledger};

/// An encrypted value. The ledger never interprets or prints its data.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ciphertext {
    /// The id of the encryption key.
    pub key: String,
    /// Nonce, encrypted bytes and authentication tag, in base64.
    pub data: String,
    /// The team that the tag of a secret covers, if the secret was renamed or moved since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_for: Option<TeamName>,
}

impl std::fmt::Debug for Ciphertext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "(encrypted with key {})", self.key)
    }
}

/// The singleton record of the farm's keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    /// The id of the key that encrypts new values. The first ciphertext sets it.
    pub encryption_key: Option<String>,
    /// The private half of the last of `public_keys`.
    pub private_key: Option<Ciphertext>,
    /// Oldest first. None is ever removed, because its signatures must stay verifiable.
    pub public_keys: Vec<PublicKeyRecord>,
    /// The key that signs tickets for instances. A rotation of the signing key leaves it alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_authority: Option<InstanceAuthority>,
}

/// A key that the farm signs or has signed with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKeyRecord {
    /// The key id that signatures name.
    pub id: String,
    /// The public key.
    pub pem: String,
    /// When the ledger recorded it.
    pub set_at: Timestamp,
    /// Who set it.
    pub set_by: String,
}

/// A signing key to store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKeyChange {
    /// The key id that signatures name.
    pub id: String,
    /// The public key.
    pub pem: String,
    /// The private key.
    pub private_key: Ciphertext,
    /// Why it is stored.
    pub cause: KeyChangeCause,
}

/// Why a signing key is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyChangeCause {
    /// A member generated it for a new farm, or imported it. It never replaces a key.
    First,
    /// An administrator replaces the key.
    Rotation {
        /// The reason for the audit log.
        reason: String,
        /// The previous signing key or encryption key is lost. The new ciphertext's key becomes the
        /// farm's encryption key.
        force: bool,
    },
    /// An administrator changes the encryption key. The signing key stays the same.
    Reencryption,
}

impl Ledger {
    /// The farm's keys. Empty below cluster version 4.
    pub fn keyring(&self) -> &Keyring {
        static EMPTY: Keyring = Keyring {
            encryption_key: None,
            private_key: None,
            public_keys: Vec::new(),
            instance_authority: None,
        };
        self.keyring.get(&0).unwrap_or(&EMPTY)
    }

    /// Rejects ciphertext that the farm's encryption key did not produce.
    pub(crate) fn check_encryption_key(&self, value: &Ciphertext) -> Result<(), CommandRejection> {
        match &self.keyring().encryption_key {
            Some(key) if *key != value.key => Err(CommandRejection::WrongState(format!(
                "the farm encrypts with key {key}, but the member used key {}: try again, or check its `secrets_key_file`",
                value.key
            ))),
            _ => Ok(()),
        }
    }

    /// Makes the key of accepted ciphertext the farm's encryption key, if it has none yet.
    pub(crate) fn adopt_encryption_key(&mut self, value: &Ciphertext) {
        if self.keyring().encryption_key.is_none() {
            let keyring = Keyring {
                encryption_key: Some(value.key.clone()),
                ..Keyring::default()
            };
            self.keyring.insert(0, keyring);
        }
    }
}

/// Stores the first, a new or a re-encrypted signing key.
pub(crate) fn set_signing_key(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    change: SigningKeyChange,
) -> Result<CommandReply, CommandRejection> {
    ledger.check_access(who, AccessVerb::Manage, None)?;
    let mut keyring = ledger.keyring().clone();
    let current = keyring.public_keys.last().map(|key| key.id.as_str());
    let is_current = current == Some(change.id.as_str());
    let refuse = |why: &str| Err(CommandRejection::WrongState(why.to_owned()));
    match &change.cause {
        KeyChangeCause::First => {
            ledger.require_leader(who)?;
            if current.is_some() {
                return Ok(CommandReply::Unchanged);
            }
            ledger.check_encryption_key(&change.private_key)?;
        }
        KeyChangeCause::Rotation { force, .. } => {
            if keyring.public_keys.iter().any(|key| key.id == change.id) {
                return refuse("the farm has used this signing key before: use a new key");
            }
            if !force {
                if current.is_none() {
                    return refuse(
                        "the farm's signing key has not been imported yet: see `oast doctor`, or pass --force if it is lost",
                    );
                }
                ledger.check_encryption_key(&change.private_key)?;
            }
        }
        KeyChangeCause::Reencryption => {
            if !is_current {
                return refuse("the signing key has changed in the meantime: try again");
            }
            if keyring.encryption_key.as_ref() == Some(&change.private_key.key) {
                return Ok(CommandReply::Unchanged);
            }
        }
    }
    if !is_current {
        keyring.public_keys.push(PublicKeyRecord {
            id: change.id,
            pem: change.pem,
            set_at: cx.now,
            set_by: who.name.clone(),
        });
    }
    keyring.encryption_key = Some(change.private_key.key.clone());
    keyring.private_key = Some(change.private_key);
    ledger.keyring.insert(0, keyring);
    Ok(CommandReply::Done)
}
