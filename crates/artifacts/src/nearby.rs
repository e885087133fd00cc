//! Reading chunks from the caches of nearby workers (docs/design/storage.md#nearby-caches).
//!
//! ```text
//! holder --secret--> member --ticket, key--> reader --ticket--> holder --sealed chunk--> reader
//! ```
//!
//! A member gives a ticket and a key only to a worker that may read the chunk. Anyone else on the
//! network learns neither the chunk nor its digest, so holders need no certificate.

use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;
use oast_types::digest::Digest;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// The caches of nearby workers. Calls block, and a failure only means that nothing is found.
pub trait NearbyCaches: fmt::Debug + Send + Sync {
    /// Those of the chunks that another worker has or is fetching. The caller must fetch the rest,
    /// because other workers may now wait for them.
    fn locate(&self, chunks: &[Digest]) -> Vec<ChunkGrant>;

    /// Reads a chunk's file, and returns it only if `is_valid` accepts it.
    fn read(&self, grant: &ChunkGrant, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes>;

    /// Offers chunks of this cache to the others. Does not wait.
    fn announce(&self, chunks: Vec<Digest>);
}

/// A member's permission to read one chunk from a worker.
#[derive(Clone, Debug)]
pub struct ChunkGrant {
    pub chunk: Digest,
    pub holder: SocketAddr,
    pub ticket: Bytes,
    pub key: SealingKey,
}

/// What a holder shares with the members. It is new at every start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheSecret(SealingKey);

impl CacheSecret {
    /// A random secret.
    pub fn generate() -> CacheSecret {
        CacheSecret(SealingKey(random_bytes().into()))
    }

    /// None unless there are 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<CacheSecret> {
        SealingKey::from_bytes(bytes).map(CacheSecret)
    }

    /// The secret as it is sent to a member.
    pub fn to_bytes(&self) -> Bytes {
        self.0.to_bytes()
    }

    /// The ticket that asks the holder for a chunk.
    pub fn ticket(&self, chunk: Digest) -> Bytes {
        self.derive(b"ticket").seal(chunk.as_bytes())
    }

    /// The chunk that a ticket asks for, if the ticket was made with this secret.
    pub fn chunk_of(&self, ticket: &[u8]) -> Option<Digest> {
        let digest = self.derive(b"ticket").open(ticket)?;
        Some(Digest::from_bytes(digest[..].try_into().ok()?))
    }

    /// The key with which the holder seals this chunk, and no other.
    pub fn key(&self, chunk: Digest) -> SealingKey {
        self.derive(chunk.as_bytes())
    }

    fn derive(&self, purpose: &[u8]) -> SealingKey {
        SealingKey(blake3::keyed_hash(self.0.0.as_bytes(), purpose))
    }
}

/// A key for authenticated encryption. Its type compares in constant time.
#[derive(Clone, PartialEq, Eq)]
pub struct SealingKey(blake3::Hash);

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealingKey")
    }
}

impl SealingKey {
    /// None unless there are 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<SealingKey> {
        blake3::Hash::from_slice(bytes).ok().map(SealingKey)
    }

    /// The key as it is sent to a reader.
    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.as_bytes())
    }

    /// Returns the ciphertext, its tag and a random nonce.
    pub fn seal(&self, plain: &[u8]) -> Bytes {
        let nonce: [u8; NONCE_LEN] = random_bytes();
        let mut sealed = Vec::with_capacity(plain.len() + CHACHA20_POLY1305.tag_len() + NONCE_LEN);
        sealed.extend_from_slice(plain);
        let once = Nonce::assume_unique_for_key(nonce);
        self.cipher()
            .seal_in_place_append_tag(once, Aad::empty(), &mut sealed)
            .expect("the cipher takes 256 GiB");
        sealed.extend_from_slice(&nonce);
        sealed.into()
    }

    /// None unless exactly these bytes were sealed with this key.
    pub fn open(&self, sealed: &[u8]) -> Option<Bytes> {
        let (text, nonce) = sealed.split_last_chunk::<NONCE_LEN>()?;
        let (mut text, nonce) = (text.to_vec(), Nonce::assume_unique_for_key(*nonce));
        let opened = self.cipher().open_in_place(nonce, Aad::empty(), &mut text);
        let length = opened.ok()?.len();
        text.truncate(length);
        Some(text.into())
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, self.0.as_bytes());
        LessSafeKey::new(key.expect("the cipher's key has 32 bytes"))
    }
}

fn random_bytes<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).expect("the kernel supplies random bytes");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_and_keys_are_valid_for_only_one_chunk_of_one_holder() {
        let (holder, other) = (CacheSecret::generate(), CacheSecret::generate());
        let (chunk, another) = (Digest::of(b"a"), Digest::of(b"b"));
        let ticket = holder.ticket(chunk);
        assert_eq!(holder.chunk_of(&ticket), Some(chunk));
        assert_eq!(other.chunk_of(&ticket), None);
        assert_eq!(holder.chunk_of(&ticket[1..]), None);
        assert_eq!(holder.chunk_of(&[]), None);
        assert!(!ticket.windows(32).any(|part| part == chunk.as_bytes()));
        // A reader cannot make a ticket with a key that it was given.
        let forged = holder.key(chunk).seal(another.as_bytes());
        assert_eq!(holder.chunk_of(&forged), None);

        let sealed = holder.key(chunk).seal(b"the file");
        assert_eq!(holder.key(chunk).open(&sealed).unwrap(), &b"the file"[..]);
        assert_eq!(holder.key(another).open(&sealed), None);
        assert_eq!(other.key(chunk).open(&sealed), None);
    }
}
