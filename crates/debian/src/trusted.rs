//! Caches successful signature checks, so that gpgv does not run for each suite of every bake.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use oast_artifacts::Digest;

use super::signature::SignatureError;
use super::source::ArchiveKeyring;

/// How long a cached check stays valid. The limit is needed because keys expire.
const COUNTS_SECONDS: i64 = 3600;

/// Maximum number of cached checks.
const KEPT_MAX: usize = 32;

/// The signatures that this process has verified. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct VerificationCache {
    texts: Arc<Mutex<BTreeMap<Digest, CheckedFiles>>>,
}

#[derive(Debug)]
struct CheckedFiles {
    /// In seconds since the epoch.
    at: i64,
    text: Vec<u8>,
}

impl VerificationCache {
    /// Returns the text in `parts` (a message, or a text and its signature) that the keyring
    /// signed. Calls `check` unless the same bytes were verified within the last hour. `now` is in
    /// seconds since the epoch.
    pub fn text(
        &self,
        parts: &[&[u8]],
        keyring: &ArchiveKeyring,
        now: i64,
        check: impl FnOnce() -> Result<Vec<u8>, SignatureError>,
    ) -> Result<Vec<u8>, SignatureError> {
        // If the keyring cannot be read, let gpgv report the error.
        let Some(name) = cache_key(parts, keyring) else {
            return check();
        };
        let counts = |checked: &CheckedFiles| (0..COUNTS_SECONDS).contains(&(now - checked.at));
        let texts = || self.texts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(checked) = texts().get(&name).filter(|checked| counts(checked)) {
            return Ok(checked.text.clone());
        }
        let text = check()?;
        let mut texts = texts();
        texts.retain(|_, checked| counts(checked));
        if texts.len() < KEPT_MAX {
            let text = text.clone();
            texts.insert(name, CheckedFiles { at: now, text });
        }
        Ok(text)
    }
}

/// The cache key: a digest of every input to the verification except the time.
fn cache_key(parts: &[&[u8]], keyring: &ArchiveKeyring) -> Option<Digest> {
    let mut hasher = blake3::Hasher::new();
    let mut add = |bytes: &[u8]| {
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    parts.iter().for_each(|part| add(part));
    add(format!("{keyring:?}").as_bytes());
    if let ArchiveKeyring::Files(files) | ArchiveKeyring::Fingerprints { files, .. } = keyring {
        for file in files {
            add(&std::fs::read(file).ok()?);
        }
    }
    Some(Digest::from_bytes(*hasher.finalize().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_check_is_cached_for_an_hour_for_the_same_bytes_and_keyring() {
        let folder = tempfile::tempdir().unwrap();
        let file = camino::Utf8PathBuf::from_path_buf(folder.path().join("keys.gpg")).unwrap();
        std::fs::write(&file, "one key").unwrap();
        let keyring = ArchiveKeyring::Files(vec![file.clone()]);
        let trusted = VerificationCache::default();
        let asked = |parts: &[&[u8]], now| {
            let mut checked = false;
            let text = trusted.text(parts, &keyring, now, || {
                checked = true;
                Ok(b"text".to_vec())
            });
            assert_eq!(text.unwrap(), b"text");
            checked
        };
        assert!(asked(&[b"signed"], 1000));
        assert!(!asked(&[b"signed"], 1000 + COUNTS_SECONDS - 1));
        assert!(asked(&[b"signed "], 1000), "other bytes");
        assert!(asked(&[b"sign", b"ed"], 1000), "other parts");
        assert!(asked(&[b"signed"], 1000 + COUNTS_SECONDS), "too old");
        assert!(asked(&[b"signed"], 999), "a clock that was set back");
        std::fs::write(&file, "another key").unwrap();
        assert!(
            asked(&[b"signed"], 1000 + COUNTS_SECONDS),
            "another keyring"
        );
    }

    #[test]
    fn what_was_refused_is_checked_again() {
        let trusted = VerificationCache::default();
        let keyring = ArchiveKeyring::Inline("key".to_owned());
        let what = "the file".to_owned();
        let refuse = || Err(SignatureError::NoGpgv { what });
        assert!(trusted.text(&[b"signed"], &keyring, 5, refuse).is_err());
        let text = trusted.text(&[b"signed"], &keyring, 5, || Ok(b"good".to_vec()));
        assert_eq!(text.unwrap(), b"good");
    }
}
