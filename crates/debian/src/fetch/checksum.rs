//! Hashes downloads with the function that a pipeline names.

use md5::Md5;
use oast_types::hash_function::HashFunction;
use sha1::Sha1;
use sha2::{Digest, Sha256, Sha512};

use super::to_hex;

/// A hasher for the checksum algorithm that a pipeline uses.
pub(super) enum ChecksumHasher {
    Md5(Md5),
    Sha1(Sha1),
    Sha256(Sha256),
    Sha512(Sha512),
}

impl ChecksumHasher {
    /// Selects the algorithm whose digest has as many digits as `digits`.
    pub(super) fn for_checksum(digits: &str) -> ChecksumHasher {
        let makes = |function: &HashFunction| function.digits() == digits.len();
        match HashFunction::ALL.into_iter().find(makes) {
            Some(HashFunction::Md5) => ChecksumHasher::Md5(Md5::new()),
            Some(HashFunction::Sha1) => ChecksumHasher::Sha1(Sha1::new()),
            Some(HashFunction::Sha512) => ChecksumHasher::Sha512(Sha512::new()),
            Some(HashFunction::Sha256) | None => ChecksumHasher::Sha256(Sha256::new()),
        }
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        match self {
            ChecksumHasher::Md5(hasher) => hasher.update(bytes),
            ChecksumHasher::Sha1(hasher) => hasher.update(bytes),
            ChecksumHasher::Sha256(hasher) => hasher.update(bytes),
            ChecksumHasher::Sha512(hasher) => hasher.update(bytes),
        }
    }

    pub(super) fn digits(self) -> String {
        match self {
            ChecksumHasher::Md5(hasher) => to_hex(&hasher.finalize()),
            ChecksumHasher::Sha1(hasher) => to_hex(&hasher.finalize()),
            ChecksumHasher::Sha256(hasher) => to_hex(&hasher.finalize()),
            ChecksumHasher::Sha512(hasher) => to_hex(&hasher.finalize()),
        }
    }
}
