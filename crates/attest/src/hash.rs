//! Hashes used in attestations. SHA-1 is included only because SPDX 2.3 requires it for every file.

use std::fmt::Write as _;

use ring::digest;
use serde::{Deserialize, Serialize};

/// Hashes of one file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHashes {
    /// In hexadecimal.
    pub sha256: String,
    /// In hexadecimal. Offers no protection against an attacker.
    pub sha1: String,
}

/// Computes a file's hashes incrementally.
#[derive(Clone)]
pub struct FileHasher {
    sha256: digest::Context,
    sha1: digest::Context,
}

impl std::fmt::Debug for FileHasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileHasher").finish_non_exhaustive()
    }
}

impl Default for FileHasher {
    fn default() -> FileHasher {
        FileHasher {
            sha256: digest::Context::new(&digest::SHA256),
            sha1: digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY),
        }
    }
}

impl FileHasher {
    /// Hashes the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.sha256.update(bytes);
        self.sha1.update(bytes);
    }

    /// Returns the hashes of all input.
    pub fn finish(self) -> FileHashes {
        FileHashes {
            sha256: to_hex(self.sha256.finish().as_ref()),
            sha1: to_hex(self.sha1.finish().as_ref()),
        }
    }
}

/// SHA-256 in hexadecimal.
pub fn sha256_hex(bytes: &[u8]) -> String {
    to_hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

/// Lower-case hexadecimal.
pub fn to_hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hashes_are_the_published_ones() {
        let mut hasher = FileHasher::default();
        hasher.update(b"a");
        hasher.update(b"bc");
        let hashes = hasher.finish();
        assert_eq!(hashes.sha1, "a9993e364706816aba3e25717850c26c9cd0d89d");
        assert_eq!(hashes.sha256, sha256_hex(b"abc"));
        assert!(hashes.sha256.starts_with("ba7816bf8f01cfea"));
    }
}
