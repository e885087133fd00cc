//! Encrypts secrets with a key that only the members' configuration holds.
//!
//! ```text
//! in a file:     "oast-sealed-1\n" | 8 bytes of the key's id | nonce | ciphertext with its tag
//! in the ledger: the key's id in hexadecimal, and nonce | ciphertext with its tag in base64
//! ```
//!
//! The authentication tag covers owner and name, so a value cannot be served under another name.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_attest::hash::to_hex;
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_ledger::state::Ciphertext;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::SecretError;
use crate::config::CoordinatorConfig;

/// The prefix of an encrypted file.
const MARK: &[u8] = b"oast-sealed-1\n";
/// The context string for key derivation.
const PURPOSE: &str = "oast.dev 2026 secrets at rest";
/// Length of a key id.
const ID_LEN: usize = 8;

/// The keys that encrypt and decrypt values. The first one is the preferred one.
#[derive(Clone, Default)]
pub struct SealingKeys(Arc<[SealingKey]>);

struct SealingKey {
    id: [u8; ID_LEN],
    cipher: LessSafeKey,
}

impl std::fmt::Debug for SealingKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} keys", self.0.len())
    }
}

/// Why a value cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// This member does not have the key.
    #[error(
        "it was encrypted with a key that this member does not have: list that key's file in \
         `old_secrets_key_files`"
    )]
    Key,
    /// The ciphertext was changed, or belongs to another secret.
    #[error("it was modified after it was written")]
    Changed,
}

impl SealingKeys {
    /// Derives the keys from secrets that all members share.
    pub fn of<'s>(texts: impl IntoIterator<Item = &'s Secret<String>>) -> SealingKeys {
        let keys = texts.into_iter().map(|text| {
            let key = blake3::derive_key(PURPOSE, text.expose().trim().as_bytes());
            let name = blake3::hash(&key);
            let mut id = [0; ID_LEN];
            id.copy_from_slice(&name.as_bytes()[..ID_LEN]);
            let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("32 bytes are a key");
            SealingKey {
                id,
                cipher: LessSafeKey::new(key),
            }
        });
        SealingKeys(keys.collect())
    }

    /// Reads a member's keys: `secrets_key_file`, the peer secret, and the old keys.
    ///
    /// # Errors
    /// [`SecretError::Read`].
    pub fn load(config: &CoordinatorConfig) -> Result<SealingKeys, SecretError> {
        let own = config.secrets_key_file.iter();
        let files = own.chain([&config.peer_token_file]);
        let texts = files.chain(&config.old_secrets_key_files).map(|path| {
            let text = std::fs::read_to_string(path);
            text.map(Secret::new).map_err(|err| SecretError::Read {
                path: path.clone(),
                err,
            })
        });
        let texts = texts.collect::<Result<Vec<Secret<String>>, SecretError>>()?;
        Ok(SealingKeys::of(&texts))
    }

    /// The id of the key that this member is configured to encrypt with.
    pub fn preferred(&self) -> String {
        self.0
            .first()
            .map(|key| to_hex(&key.id))
            .unwrap_or_default()
    }

    /// Whether this member has the key with this id.
    pub fn has(&self, id: &str) -> bool {
        self.find(id).is_some()
    }

    fn find(&self, id: &str) -> Option<&SealingKey> {
        self.0.iter().find(|key| to_hex(&key.id) == id)
    }

    /// Encrypts a value for the ledger; none if this member lacks the key with this id.
    pub(super) fn encrypt(&self, id: &str, place: &str, value: &[u8]) -> Option<Ciphertext> {
        Some(Ciphertext {
            key: id.to_owned(),
            data: STANDARD.encode(self.find(id)?.encrypt(place, value)),
            sealed_for: None,
        })
    }

    pub(super) fn decrypt(
        &self,
        place: &str,
        value: &Ciphertext,
    ) -> Result<Secret<Vec<u8>>, SealError> {
        let key = self.find(&value.key).ok_or(SealError::Key)?;
        let data = STANDARD.decode(&value.data);
        key.decrypt(place, &data.map_err(|_| SealError::Changed)?)
    }

    /// Encrypts a value for a file; none if there is no key.
    pub(super) fn seal(&self, place: &str, value: &[u8]) -> Option<Vec<u8>> {
        let key = self.0.first()?;
        Some([MARK, &key.id, &key.encrypt(place, value)].concat())
    }

    pub(super) fn open(&self, place: &str, stored: &[u8]) -> Result<Secret<Vec<u8>>, SealError> {
        let id = key_of(stored).ok_or(SealError::Changed)?;
        let key = self.find(&id).ok_or(SealError::Key)?;
        key.decrypt(place, &stored[MARK.len() + ID_LEN..])
    }
}

/// The id of the key that encrypted a file.
pub(super) fn key_of(stored: &[u8]) -> Option<String> {
    stored.strip_prefix(MARK)?.get(..ID_LEN).map(to_hex)
}

impl SealingKey {
    fn encrypt(&self, place: &str, value: &[u8]) -> Vec<u8> {
        let nonce = random::bytes::<NONCE_LEN>();
        let mut sealed = value.to_vec();
        let place = Aad::from(place.as_bytes());
        self.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), place, &mut sealed)
            .expect("a secret is far below the cipher's limit");
        [&nonce[..], &sealed].concat()
    }

    fn decrypt(&self, place: &str, data: &[u8]) -> Result<Secret<Vec<u8>>, SealError> {
        let parts = data.split_first_chunk::<NONCE_LEN>();
        let (nonce, sealed) = parts.ok_or(SealError::Changed)?;
        let mut sealed = sealed.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let place = Aad::from(place.as_bytes());
        let opened = self.cipher.open_in_place(nonce, place, &mut sealed);
        let length = opened.map_err(|_| SealError::Changed)?.len();
        sealed.truncate(length);
        Ok(Secret::new(sealed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_needs_the_right_key_the_same_name_and_unmodified_ciphertext() {
        let text = |text: &str| Secret::new(text.to_owned());
        let (old, new) = (text("the first"), text("the second\n"));
        let sealed = SealingKeys::of([&old])
            .seal("shop/npm", b"value")
            .expect("a key");
        assert!(!sealed.windows(5).any(|part| part == b"value"));
        let both = SealingKeys::of([&new, &old]);
        assert_eq!(both.open("shop/npm", &sealed).unwrap().expose(), b"value");
        let refused =
            |keys: &SealingKeys, place, sealed: &[u8]| keys.open(place, sealed).unwrap_err();
        assert_eq!(refused(&both, "ads/npm", &sealed), SealError::Changed);
        assert_eq!(
            refused(&SealingKeys::of([&new]), "shop/npm", &sealed),
            SealError::Key
        );
        for place in 0..sealed.len() {
            let mut torn = sealed.clone();
            torn[place] ^= 1;
            refused(&both, "shop/npm", &torn);
            refused(&both, "shop/npm", &sealed[..place]);
        }
    }
}
