//! Signed checksum files, which `sha256sum --check` and `openssl pkeyutl -verify` accept.
//!
//! The signature covers the file's exact bytes. They begin with 64 hexadecimal digits, and a DSSE
//! message begins with `DSSEv1`, so neither kind of signature can pass as the other.

use ring::digest;

use crate::hash::to_hex;
use crate::key::{SigningKey, VerifyingKey};

/// Maximum bytes of a file name.
const NAME_MAX: usize = 255;

/// Computes the SHA-256 of a large file.
pub struct ChecksumHasher(digest::Context);

impl std::fmt::Debug for ChecksumHasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChecksumHasher").finish_non_exhaustive()
    }
}

impl Default for ChecksumHasher {
    fn default() -> ChecksumHasher {
        ChecksumHasher(digest::Context::new(&digest::SHA256))
    }
}

impl ChecksumHasher {
    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The line that `sha256sum` prints for these bytes under this name.
    pub fn line(self, name: &ChecksumName) -> String {
        format!("{}  {}\n", to_hex(self.0.finish().as_ref()), name.0)
    }

    /// Signs the line, followed by a comment that says what the file is.
    pub fn sign(self, name: &ChecksumName, subject: &str, key: &SigningKey) -> ChecksumFile {
        let subject = subject.replace(char::is_control, " ");
        let text = format!("{}# {subject}\n", self.line(name));
        let signature = key.sign(text.as_bytes());
        ChecksumFile { text, signature }
    }
}

/// A file name that cannot add a line to a checksum file or point into another directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChecksumName(String);

/// A file name cannot be listed in a checksum file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a file name in a checksum must be 1 to {NAME_MAX} bytes long, must not be `-`, and must not \
     contain a slash, backslash or control character"
)]
pub struct ChecksumNameError;

impl ChecksumName {
    /// Validates a name.
    ///
    /// # Errors
    /// [`ChecksumNameError`].
    pub fn new(name: &str) -> Result<ChecksumName, ChecksumNameError> {
        let is_special = |c: char| c.is_control() || matches!(c, '/' | '\\');
        // `sha256sum` takes `-` for its standard input.
        if matches!(name, "" | "-") || name.len() > NAME_MAX || name.contains(is_special) {
            return Err(ChecksumNameError);
        }
        Ok(ChecksumName(name.to_owned()))
    }
}

/// A checksum file and its detached signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChecksumFile {
    /// The file's content.
    pub text: String,
    /// The raw Ed25519 signature.
    pub signature: Vec<u8>,
}

impl ChecksumFile {
    /// Whether this key signed exactly this text.
    pub fn is_signed_by(&self, key: &VerifyingKey) -> bool {
        key.accepts(self.text.as_bytes(), &self.signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signature_covers_hash_name_and_subject() {
        let key = SigningKey::read(&SigningKey::generate().unwrap()).unwrap();
        let mut hasher = ChecksumHasher::default();
        hasher.update(b"abc");
        let mut file = hasher.sign(&ChecksumName::new("my disk.raw").unwrap(), "web:3", &key);
        assert_eq!(
            file.text,
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad  my disk.raw\n# web:3\n"
        );
        assert!(file.is_signed_by(&key.public()));
        file.text = file.text.replace("web:3", "web:4");
        assert!(!file.is_signed_by(&key.public()));
    }

    #[test]
    fn a_name_cannot_add_a_line_or_a_directory() {
        for name in ["", "-", "a\nb", "a\rb", "../a", "a\\n", &"a".repeat(256)] {
            assert_eq!(ChecksumName::new(name), Err(ChecksumNameError), "{name:?}");
        }
    }
}
