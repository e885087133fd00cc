//! Framing shared by snapshot and backup files: lengths, records, end markers and a running
//! checksum.
//!
//! Numbers are little-endian. Readers do not trust lengths: buffers grow as data is read, so a
//! corrupt length cannot allocate more than the file contains.

use std::io::{self, Read, Write};

use super::state::StateRecord;

/// The end marker, written in place of the next record's length.
pub(super) const END: u32 = u32::MAX;
/// Length of the checksum at the end of a file.
pub(super) const CHECKSUM_LEN: u64 = 32;
/// A larger key, value or history record is treated as corruption.
pub(super) const MAX_FIELD: u32 = 256 << 20;
/// Bytes read or written at once.
pub(super) const BUFFER: usize = 256 << 10;

/// Hashes and counts the bytes that pass through it.
pub(super) struct HashingStream<T> {
    inner: T,
    hasher: blake3::Hasher,
    count: u64,
}

impl<T> HashingStream<T> {
    pub(super) fn new(inner: T) -> Self {
        HashingStream {
            inner,
            hasher: blake3::Hasher::new(),
            count: 0,
        }
    }

    /// Bytes so far.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Hash so far.
    pub(super) fn hash(&self) -> [u8; 32] {
        *self.hasher.finalize().as_bytes()
    }

    /// Returns the inner stream and the hash of all bytes.
    pub(super) fn finish(self) -> (T, [u8; 32]) {
        let hash = self.hash();
        (self.inner, hash)
    }
}

impl<W: Write> Write for HashingStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes_written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..bytes_written]);
        self.count += bytes_written as u64;
        Ok(bytes_written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for HashingStream<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.hasher.update(&bytes[..read]);
        self.count += read as u64;
        Ok(read)
    }
}

/// Writes a length.
pub(super) fn write_number(out: &mut impl Write, number: usize) -> io::Result<()> {
    let number = u32::try_from(number)
        .ok()
        .filter(|number| *number <= MAX_FIELD)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "a record is too large"))?;
    out.write_all(&number.to_le_bytes())
}

/// Writes a length-prefixed field.
pub(super) fn write_field(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    write_number(out, bytes.len())?;
    out.write_all(bytes)
}

/// Writes a key and its value.
pub(super) fn write_record(out: &mut impl Write, (key, value): &StateRecord) -> io::Result<()> {
    write_field(out, key)?;
    write_field(out, value)
}

/// The error message for a truncated file.
pub(super) fn truncated_message() -> String {
    "it is truncated".to_owned()
}

/// Reads a length or a format version.
pub(super) fn read_number(reader: &mut impl Read) -> Result<u32, String> {
    let mut bytes = [0; 4];
    reader
        .read_exact(&mut bytes)
        .map_err(|_| truncated_message())?;
    Ok(u32::from_le_bytes(bytes))
}

/// Reads `length` bytes, at most `limit`.
pub(super) fn read_bytes(
    reader: &mut impl Read,
    length: u32,
    limit: u32,
) -> Result<Vec<u8>, String> {
    if length > limit {
        return Err(format!("a field claims to be {length} bytes long"));
    }
    let mut bytes = Vec::new();
    match reader.take(u64::from(length)).read_to_end(&mut bytes) {
        Ok(read) if read == length as usize => Ok(bytes),
        _ => Err(truncated_message()),
    }
}

/// Reads a length-prefixed field; `None` at [`END`].
pub(super) fn read_field(reader: &mut impl Read) -> Result<Option<Vec<u8>>, String> {
    let length = read_number(reader)?;
    if length == END {
        return Ok(None);
    }
    read_bytes(reader, length, MAX_FIELD).map(Some)
}

/// Reads a key and its value; `None` at [`END`].
pub(super) fn read_record(reader: &mut impl Read) -> Result<Option<StateRecord>, String> {
    let Some(key) = read_field(reader)? else {
        return Ok(None);
    };
    let length = read_number(reader)?;
    Ok(Some((key, read_bytes(reader, length, MAX_FIELD)?)))
}

/// Reads the count after [`END`] and checks it against `expected`.
pub(super) fn read_count(reader: &mut impl Read, expected: u64) -> Result<(), String> {
    let mut claimed = [0; 8];
    reader
        .read_exact(&mut claimed)
        .map_err(|_| truncated_message())?;
    if u64::from_le_bytes(claimed) == expected {
        Ok(())
    } else {
        Err("records are missing".to_owned())
    }
}
