//! The on-disk format of a chunk: a 16-byte header and the payload, raw or zstd.
//!
//! ```text
//! 0  "OASTCHK1"   8   codec: 0 raw, 1 zstd   9..12 zero   12..16 length of the raw bytes, little endian
//! ```

use std::cell::RefCell;

use zstd::bulk::Compressor;

use super::Digest;
use crate::manifest::CHUNK_BYTES;

const MAGIC: &[u8; 8] = b"OASTCHK1";
const HEADER_BYTES: usize = 16;
const CODEC_RAW: u8 = 0;
const CODEC_ZSTD: u8 = 1;
/// The cheapest level: a bake waits for the store, and most of the gain is in the first level.
const ZSTD_LEVEL: i32 = 1;
/// Below this size a frame costs more than it saves.
const MIN_COMPRESSED_BYTES: usize = 128;

thread_local! {
    /// Created once per thread, because its tables are as large as a chunk.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).ok());
}

/// Why a chunk file does not decode to the expected chunk.
#[derive(Debug, thiserror::Error)]
pub enum ChunkDecodeError {
    #[error("the header is damaged")]
    Header,
    #[error("the payload does not decompress to the {expected} bytes declared in the header")]
    Payload { expected: usize },
    #[error("the content has the digest {actual}")]
    Digest { actual: Digest },
}

/// Encodes a chunk file. Compresses only if that saves at least an eighth: a smaller gain is not
/// worth every reader's decompression.
pub fn encode_chunk(raw: &[u8]) -> Vec<u8> {
    debug_assert!(raw.len() <= CHUNK_BYTES);
    if raw.len() >= MIN_COMPRESSED_BYTES
        && let Some(packed) = compress_chunk(raw)
        && packed.len() < raw.len() - raw.len() / 8
    {
        return with_chunk_header(CODEC_ZSTD, raw.len(), &packed);
    }
    with_chunk_header(CODEC_RAW, raw.len(), raw)
}

/// Whether [`encode_chunk`] can make a file of this size, from `raw_len` bytes if that is known.
pub fn is_possible_size(size: u64, raw_len: Option<usize>) -> bool {
    let size = usize::try_from(size).unwrap_or(usize::MAX);
    match (size.checked_sub(HEADER_BYTES), raw_len) {
        (None, _) => false,
        (Some(payload), None) => (1..=CHUNK_BYTES).contains(&payload),
        (Some(payload), Some(raw)) => {
            payload == raw || raw >= MIN_COMPRESSED_BYTES && (1..raw - raw / 8).contains(&payload)
        }
    }
}

fn compress_chunk(raw: &[u8]) -> Option<Vec<u8>> {
    COMPRESSOR.with_borrow_mut(|compressor| compressor.as_mut()?.compress(raw).ok())
}

fn with_chunk_header(codec: u8, raw_len: usize, payload: &[u8]) -> Vec<u8> {
    let mut file = Vec::with_capacity(HEADER_BYTES + payload.len());
    file.extend_from_slice(MAGIC);
    file.extend_from_slice(&[codec, 0, 0, 0]);
    let raw_len = u32::try_from(raw_len).expect("a chunk has at most 1 MiB");
    file.extend_from_slice(&raw_len.to_le_bytes());
    file.extend_from_slice(payload);
    file
}

/// Decodes a chunk file and verifies the content against `digest`.
pub fn decode_chunk(digest: Digest, file: &[u8]) -> Result<Vec<u8>, ChunkDecodeError> {
    let (header, payload) = file
        .split_at_checked(HEADER_BYTES)
        .ok_or(ChunkDecodeError::Header)?;
    let length: [u8; 4] = header[12..16].try_into().expect("the header has 16 bytes");
    let expected = u32::from_le_bytes(length) as usize;
    if &header[..8] != MAGIC || header[9..12] != [0, 0, 0] || expected > CHUNK_BYTES {
        return Err(ChunkDecodeError::Header);
    }
    let raw = match header[8] {
        CODEC_RAW => payload.to_vec(),
        CODEC_ZSTD => zstd::bulk::decompress(payload, expected)
            .map_err(|_| ChunkDecodeError::Payload { expected })?,
        _ => return Err(ChunkDecodeError::Header),
    };
    if raw.len() != expected {
        return Err(ChunkDecodeError::Payload { expected });
    }
    let actual = Digest::of(&raw);
    if actual != digest {
        return Err(ChunkDecodeError::Digest { actual });
    }
    Ok(raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressible_and_random_bytes_come_back() {
        let mut noise = vec![0; 4096];
        getrandom::fill(&mut noise).unwrap();
        for raw in [b"".to_vec(), b"x".to_vec(), vec![7; CHUNK_BYTES], noise] {
            let file = encode_chunk(&raw);
            assert!(file.len() <= raw.len() + HEADER_BYTES);
            assert_eq!(decode_chunk(Digest::of(&raw), &file).unwrap(), raw);
            assert!(is_possible_size(file.len() as u64, Some(raw.len())));
        }
    }

    #[test]
    fn a_size_that_no_encoding_has_is_recognized() {
        for (size, raw_len) in [
            (5, None),
            (16, None),
            (2 << 20, None),
            (115, Some(100)),
            (1015, Some(1000)),
            (1017, Some(1000)),
        ] {
            assert!(!is_possible_size(size, raw_len), "{size} of {raw_len:?}");
        }
        assert!(is_possible_size(500, Some(1000)) && is_possible_size(500, None));
    }

    #[test]
    fn a_flipped_bit_never_changes_what_is_read() {
        let raw = b"a chunk that is worth keeping. ".repeat(40);
        let file = encode_chunk(&raw);
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 0x10;
            // A few bits of a compressed frame mean nothing; all others must be noticed.
            if let Ok(read) = decode_chunk(Digest::of(&raw), &damaged) {
                assert_eq!(read, raw, "byte {at}");
            }
        }
    }
}
