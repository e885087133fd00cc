//! The one encoding of records, commands and reports: MessagePack maps with field
//! names, so that a field can be added and an unknown one is skipped.

use serde::Serialize;
use serde::de::DeserializeOwned;

mod read;

use read::ValueReader;

/// The bytes are not a record of the expected type.
#[derive(Debug, thiserror::Error)]
#[error("decode a {wanted}")]
pub struct DecodeError {
    wanted: &'static str,
    #[source]
    err: read::ValueReadError,
}

/// Encodes a value.
///
/// # Panics
/// Never for the farm's own types, which MessagePack can always represent.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_into(&mut bytes, value);
    bytes
}

fn encode_into<T: Serialize + ?Sized>(bytes: &mut Vec<u8>, value: &T) {
    let encoded = rmp_serde::encode::write_named(bytes, value);
    encoded.expect("the farm's types hold nothing unencodable");
}

/// Encodes many values, each into an exactly sized vector. A vector that grows during encoding is
/// copied half a dozen times, and a ledger encodes several records for every command.
#[derive(Debug, Default)]
pub struct RecordEncoder {
    room: Vec<u8>,
}

impl RecordEncoder {
    /// Like [`encode`], with `before` as a prefix.
    ///
    /// # Panics
    /// See [`encode`].
    pub fn encode<T: Serialize + ?Sized>(&mut self, before: &[u8], value: &T) -> Vec<u8> {
        self.room.clear();
        self.room.extend_from_slice(before);
        encode_into(&mut self.room, value);
        self.room.as_slice().to_vec()
    }
}

/// Decodes the output of [`encode`], including that of an older or newer binary.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    T::deserialize(&mut ValueReader::new(bytes)).map_err(|err| DecodeError {
        wanted: std::any::type_name::<T>(),
        err,
    })
}

/// A value that is sent over the wire or stored in the history on its own.
///
/// Decoding such a value and its nested types takes a lot of code. It is compiled once, in
/// `packed.rs`, instead of in every crate that calls [`decode`].
pub trait Packed: Sized {
    /// As [`encode`].
    fn pack(&self) -> Vec<u8>;

    /// As [`decode`].
    ///
    /// # Errors
    /// The bytes are not a value of this type.
    fn unpack(bytes: &[u8]) -> Result<Self, DecodeError>;
}
