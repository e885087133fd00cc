//! The artifact store: a directory, shared by several processes, that holds the farm's bulk data.
//!
//! Objects are immutable and content-addressed, so writers need no coordination. Members and
//! workers read and write the store, and the local cloud reads it. A host that cannot share the
//! directory keeps a local cache and fetches objects from a member through [`RemoteStore`].
//!
//! This crate identifies objects only by digest; names, keys and references are ledger records. It
//! never decides what to delete: the caller supplies the roots for garbage collection. Every call
//! blocks, so async callers use a blocking thread.
//!
//! Start reading at `store.rs` (the directory layout), then `store/batch.rs` (durability).

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

mod blob;
mod contents;
mod evidence;
mod logs;
mod manifest;
mod notes;
mod object;
mod remote;
mod sparse;
mod store;
mod tree;
pub mod vhd;

pub use blob::{BlobReader, ReadAt, StoredBlob};
pub use contents::{ArtifactContents, ContentsError};
pub use evidence::{EVIDENCE_BATCHES, EVIDENCE_PER_BATCH};
pub use logs::{
    LogCourier, LogReader, LogRecord, LogSegmentError, LogStream, LogWriter, MAX_PAYLOAD_BYTES,
    MAX_SEGMENT_BYTES, ReadLogs,
};
pub use manifest::{BlobManifest, CHUNK_BYTES, ManifestError};
pub use oast_types::digest::Digest;
pub use remote::{
    NoteAct, NoteOutcome, RemoteBlobStatus, RemoteStore, RemoteStoreError, SegmentKey,
};
pub use sparse::{DataExtent, data_extents};
pub use store::{
    ArtifactStore, CollectionStats, PurgeStats, ReadWrapper, StoreError, StoreObject, SweepStats,
    addresses,
};
pub use tree::{
    EntryKind, FileSource, InvalidPath, SourceFile, SourceTree, TreeEntry, TreeError, normal_path,
};

/// 2024-01-01 00:00:00 UTC, in Unix seconds: the fixed timestamp for entries without content,
/// earlier than all others. It is after the epoch so that no tool treats it as "unset".
pub const FIXED_TIME: i64 = 1_704_067_200;
