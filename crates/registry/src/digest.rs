//! The SHA-256 digests by which a registry names content.

use std::fmt::Write as _;
use std::io::{self, Read};

use sha2::{Digest as _, Sha256};

use crate::error::RegistryError;

/// The size of one read while hashing.
pub(crate) const BUFFER_BYTES: usize = 256 << 10;

/// The digest of `bytes`, as `sha256:...`.
pub(crate) fn sha256_of(bytes: &[u8]) -> String {
    finish_digest(Sha256::new_with_prefix(bytes))
}

/// The digest of everything that `reader` has left.
pub(crate) fn of_stream(mut reader: impl Read) -> io::Result<String> {
    let (mut hasher, mut buffer) = (Sha256::new(), vec![0; BUFFER_BYTES]);
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(finish_digest(hasher)),
            read => hasher.update(&buffer[..read]),
        }
    }
}

pub(crate) fn finish_digest(hasher: Sha256) -> String {
    let mut text = "sha256:".to_owned();
    for byte in hasher.finalize() {
        // Writing to a String does not fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// The hexadecimal digits of a digest. They are safe in a path and in a URL.
pub(crate) fn hex_digits(digest: &str) -> Result<&str, RegistryError> {
    let is_digit = |b: u8| matches!(b, b'0'..=b'9' | b'a'..=b'f');
    let digits = digest.strip_prefix("sha256:");
    let digits = digits.filter(|digits| digits.len() == 64 && digits.bytes().all(is_digit));
    digits.ok_or_else(|| RegistryError::invalid(format!("`{digest}` is not a SHA-256 digest")))
}

/// Checks content against the digest under which it was requested.
pub(crate) fn verify(expected: &str, actual_digest: String) -> Result<(), RegistryError> {
    match expected == actual_digest {
        true => Ok(()),
        false => Err(RegistryError::WrongDigest {
            expected: expected.to_owned(),
            found: actual_digest,
        }),
    }
}
