//! Every decoder of untrusted bytes, exposed as a plain function.
//!
//! Used by the fuzz targets in `fuzz/` and the mutation test in `tests/decoders.rs`. For any input,
//! these functions must return without panicking and with memory use proportional to the input.
//! Most only report whether decoding succeeded.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use oast_git_host::{HostApi, app_delivery_repository, read_webhook, verify_webhook};
use oast_model::cluster::ClusterId;
use oast_proto::peer::v1 as wire;
use oast_replication::consensus::entry;
use oast_replication::consensus::machine::StateMachine as _;
use oast_replication::consensus::transport::grpc::{ReplyCodec as _, message_from_wire};
use oast_replication::store::backup::{BackupError, BackupReader};
use oast_replication::store::log::LogMeta;
use oast_replication::store::snapshot::{self, SnapshotOffer};
use prost::Message as _;

use crate::state_machine::LedgerMachine;

/// A decoder's name and function.
pub type NamedDecoder = (&'static str, fn(&[u8]) -> bool);

/// All decoders, by the names of their fuzz targets.
pub const ALL: [NamedDecoder; 9] = [
    ("log_entry", log_entry),
    ("command", decode_command),
    ("answer", decode_leader_response),
    ("backup", decode_backup),
    ("snapshot_file", snapshot_file),
    ("peer_batch", peer_batch),
    ("offer", decode_snapshot_offer),
    ("log_meta", log_meta),
    ("webhook", decode_webhook),
];

/// A log entry with all its commands, as a member applies it.
pub fn log_entry(bytes: &[u8]) -> bool {
    match entry::decode(1, Bytes::copy_from_slice(bytes)) {
        Ok(entry) => entry
            .commands
            .iter()
            .all(|logged| LedgerMachine::decode(logged.kind, &logged.body).is_ok()),
        Err(_) => false,
    }
}

/// The body of a command that a peer forwards to the leader. The first byte is its kind.
pub fn decode_command(bytes: &[u8]) -> bool {
    let Some((kind, body)) = bytes.split_first() else {
        return false;
    };
    LedgerMachine::decode(u32::from(*kind), &Bytes::copy_from_slice(body)).is_ok()
}

/// A webhook delivery as each host's: lines of headers, an empty line and the body. True if the
/// secret `whsec_c2VjcmV0` authenticates it. It is read even if not.
pub fn decode_webhook(bytes: &[u8]) -> bool {
    let end = bytes.windows(2).position(|two| two == b"\n\n");
    let (head, body) = end.map_or((&[][..], bytes), |end| (&bytes[..end], &bytes[end + 2..]));
    let mut headers = HeaderMap::new();
    // Like the server, this takes at most 100 headers.
    for line in head.split(|byte| *byte == b'\n').take(100) {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let name = HeaderName::from_bytes(parts.next().unwrap_or_default());
        let value = HeaderValue::from_bytes(parts.next().unwrap_or_default());
        headers.extend(name.ok().zip(value.ok()));
    }
    let _ = app_delivery_repository(&headers, body);
    let accepted = HostApi::ALL.map(|api| {
        let verified = verify_webhook(api, &headers, body, b"whsec_c2VjcmV0");
        read_webhook(api, &headers, body).is_ok() && verified.is_ok()
    });
    accepted.contains(&true)
}

/// The leader's response to a forwarded command.
pub fn decode_leader_response(bytes: &[u8]) -> bool {
    LedgerMachine::decode_answer(bytes).is_ok()
}

/// A backup, read to its end.
pub fn decode_backup(bytes: &[u8]) -> bool {
    let read = || -> Result<(), BackupError> {
        let mut reader = BackupReader::new(bytes)?;
        while reader.record()?.is_some() {}
        while reader.history()?.is_some() {}
        reader.finish().map(drop)
    };
    read().is_ok()
}

/// A snapshot file of a peer, read to its end.
pub fn snapshot_file(bytes: &[u8]) -> bool {
    snapshot::verify_stream(bytes, bytes.len() as u64).is_ok()
}

/// A batch of raft messages from a peer.
pub fn peer_batch(bytes: &[u8]) -> bool {
    match wire::RaftBatch::decode(bytes) {
        Ok(batch) => batch
            .messages
            .iter()
            .all(|message| message_from_wire(message).is_some()),
        Err(_) => false,
    }
}

/// The offer that a snapshot message carries instead of the file.
pub fn decode_snapshot_offer(bytes: &[u8]) -> bool {
    SnapshotOffer::decode(bytes).is_some()
}

/// The log's metadata, and a cluster id in a configuration.
pub fn log_meta(bytes: &[u8]) -> bool {
    let id = std::str::from_utf8(bytes).map(str::parse::<ClusterId>);
    LogMeta::decode(bytes).is_ok() || matches!(id, Ok(Ok(_)))
}
