//! Frames: a length of four bytes, big-endian, and that many bytes of JSON.

use std::io::{self, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The limit for a request. It bounds a release, whose files grow by a third in base64.
pub const MAX_REQUEST: usize = 8 << 20;

/// The limit for a reply, and for input to a command.
pub const MAX_REPLY: usize = 1 << 20;

/// The limit for frames from a peer that is not yet authenticated.
pub const MAX_HELLO: usize = 32 << 10;

/// Returns the header and the body.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let mut frame = vec![0; 4];
    serde_json::to_writer(&mut frame, message).expect("messages have only text keys");
    let length = u32::try_from(frame.len() - 4).unwrap_or(u32::MAX);
    frame[..4].copy_from_slice(&length.to_be_bytes());
    frame
}

/// Returns the length of the body that follows `header`, unless it exceeds `limit`.
pub fn body_length(header: [u8; 4], limit: usize) -> io::Result<usize> {
    let length = u32::from_be_bytes(header) as usize;
    if length > limit {
        let message = format!("a message of {length} bytes exceeds the limit of {limit}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(length)
}

/// Parses a body. The error never quotes it, because it may contain secrets.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    serde_json::from_slice(body).map_err(|error| {
        let message = format!("unknown or malformed message at byte {}", error.column());
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

/// Writes and flushes one frame.
pub fn write<T: Serialize>(stream: &mut impl Write, message: &T) -> io::Result<()> {
    stream.write_all(&encode(message))?;
    stream.flush()
}

/// Reads one frame.
pub fn read<T: DeserializeOwned>(stream: &mut impl Read, limit: usize) -> io::Result<T> {
    let mut header = [0; 4];
    stream.read_exact(&mut header)?;
    let mut body = vec![0; body_length(header, limit)?];
    stream.read_exact(&mut body)?;
    decode(&body)
}
