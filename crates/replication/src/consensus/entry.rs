//! The log entry envelope: a batch of commands with one index and one timestamp.

use bytes::Bytes;
use oast_proto::peer::v1::{LogEntry, LoggedCommand};
use prost::Message as _;

use super::machine::EncodedCommand;

/// Version of an entry with commands.
const COMMANDS: u32 = 1;
/// Version of an entry without commands, whose context is a change of the group.
const NOTE: u32 = 2;
/// The highest version that this binary reads.
pub const ENVELOPE_VERSION: u32 = NOTE;

/// An entry that this binary cannot read; the member stops.
#[derive(Debug, thiserror::Error)]
pub enum EntryDecodeError {
    /// Not an envelope at all.
    #[error("cannot read log entry {index}: it is damaged")]
    Damaged {
        /// Log index.
        index: u64,
        /// Cause.
        #[source]
        source: prost::DecodeError,
    },
    /// Written by a newer binary.
    #[error(
        "cannot read log entry {index}: its envelope has version {version}, but this binary \
         supports version {ENVELOPE_VERSION}; upgrade the binary"
    )]
    Newer {
        /// Log index.
        index: u64,
        /// Version found.
        version: u32,
    },
}

/// Encodes commands that are to be applied together.
pub fn encode(now_ms: u64, commands: Vec<EncodedCommand>) -> Vec<u8> {
    LogEntry {
        version: COMMANDS,
        now_ms,
        commands: commands
            .into_iter()
            .map(|command| LoggedCommand {
                kind: command.kind,
                body: command.body,
            })
            .collect(),
    }
    .encode_to_vec()
}

/// Encodes an entry that carries nothing but its context.
pub(crate) fn encode_without_commands(now_ms: u64) -> Vec<u8> {
    LogEntry {
        version: NOTE,
        now_ms,
        commands: Vec::new(),
    }
    .encode_to_vec()
}

/// Decodes the entry at `index`.
///
/// # Errors
/// [`EntryDecodeError`].
pub fn decode(index: u64, data: Bytes) -> Result<LogEntry, EntryDecodeError> {
    let entry =
        LogEntry::decode(data).map_err(|source| EntryDecodeError::Damaged { index, source })?;
    if entry.version > ENVELOPE_VERSION {
        return Err(EntryDecodeError::Newer {
            index,
            version: entry.version,
        });
    }
    Ok(entry)
}
