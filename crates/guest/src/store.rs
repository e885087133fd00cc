//! The release on the instance's disk, encrypted with ChaCha20-Poly1305.
//!
//! The key is never on the disk alone. On the local cloud it derives from the instance's secret.
//! Elsewhere it derives from a random file and the machine's UUID, so a copy of the disk does not
//! start with the settings. Root in the instance can always read them.

use std::fs;
use std::io;

use oast_guest_protocol::{GuestMode, GuestRelease, layout, random_bytes};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};

use crate::system::machine::{GuestMachine, make_directory, replace_file};

const RELEASE_FILE: &str = "release";
const KEY_FILE: &str = "key";

/// What the daemon needs to start without the farm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRelease {
    pub(crate) release: GuestRelease,
    pub(crate) mode: GuestMode,
}

pub(crate) fn save_release(machine: &GuestMachine, stored: &StoredRelease) -> io::Result<()> {
    make_directory(&machine.state(""), 0o700)?;
    if !machine.provided(layout::SECRET_FILE).exists() && !machine.state(KEY_FILE).exists() {
        replace_file(&machine.state(KEY_FILE), &random_bytes::<32>(), 0o600)?;
    }
    let nonce = random_bytes::<NONCE_LEN>();
    let mut sealed = serde_json::to_vec(stored)?;
    derive_encryption_key(machine)?
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::empty(),
            &mut sealed,
        )
        .map_err(|_| io::Error::other("the release is too large to encrypt"))?;
    sealed.extend_from_slice(&nonce);
    replace_file(&machine.state(RELEASE_FILE), &sealed, 0o600)
}

/// Returns `None` if no release was ever saved.
pub(crate) fn load_release(machine: &GuestMachine) -> io::Result<Option<StoredRelease>> {
    let mut bytes = match fs::read(machine.state(RELEASE_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let unreadable = || io::Error::other("it is damaged, or was stored by another machine");
    let (sealed, nonce) = bytes.split_last_chunk_mut().ok_or_else(unreadable)?;
    let json = derive_encryption_key(machine)?
        .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), sealed)
        .map_err(|_| unreadable())?;
    serde_json::from_slice(json).map_err(|_| unreadable())
}

fn derive_encryption_key(machine: &GuestMachine) -> io::Result<LessSafeKey> {
    let secret = match fs::read(machine.provided(layout::SECRET_FILE)) {
        Ok(secret) => secret,
        Err(_) => {
            let uuid = machine.read("/sys/class/dmi/id/product_uuid");
            // Its case depends on the kernel's version.
            let uuid = uuid.unwrap_or_default().to_ascii_lowercase();
            [fs::read(machine.state(KEY_FILE))?, uuid.into_bytes()].concat()
        }
    };
    let material = Salt::new(HKDF_SHA256, b"oast guest release").extract(&secret);
    let key = material.expand(&[], &CHACHA20_POLY1305);
    let key = key.expect("HKDF can produce 32 bytes");
    Ok(LessSafeKey::new(UnboundKey::from(key)))
}
