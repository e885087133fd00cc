//! The artifact store, which holds the farm's bulk data in a shared directory or a storage account.
//!
//! Objects are immutable and content-addressed, so writers need no coordination. Members and
//! workers read and write the store, and the local cloud reads it. A worker that does not share the
//! directory keeps a local cache and fetches objects from a member through [`RemoteStore`].
//!
//! This crate identifies objects only by digest; names, keys and references are ledger records. It
//! never decides what to delete: the caller supplies the roots for garbage collection. Every call
//! blocks, so async callers use a blocking thread.
//!
//! Start reading at `store.rs` (the layout), then `backend.rs` and `store/batch.rs` (durability).

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

mod backend;
mod blob;
pub mod conformance;
mod contents;
mod copy;
mod evidence;
mod figures;
mod logs;
mod manifest;
mod nearby;
mod notes;
mod object;
mod parallel;
mod remote;
mod store;
mod tails;
mod tree;

pub use backend::{
    APPEND_BYTES_MAX, APPENDS_MAX, BackendError, BackendErrorKind, DELETE_BATCH, DirectoryBackend,
    MemoryBackend, MirrorBackend, ObjectInfo, ObjectVersion, PageVisitor, SplitLogs, StoreBackend,
    SyntheticBackend, WriteCondition,
};
pub use blob::{BlobReader, ReadAt, StoredBlob};
pub use contents::{ArtifactContents, ContentsError};
pub use copy::{copy_object, same_object};
pub use evidence::{EVIDENCE_BATCHES, EVIDENCE_PER_BATCH};
pub use figures::FigureSegment;
pub use logs::{
    LogCourier, LogReader, LogRecord, LogSegmentError, LogStream, LogWriter, MAX_PAYLOAD_BYTES,
    MAX_SEGMENT_BYTES, ReadLogs,
};
pub use manifest::{BlobManifest, CHUNK_BYTES, ManifestError};
pub use nearby::{CacheSecret, ChunkGrant, NearbyCaches, SealingKey};
pub use oast_platform::sparse::{DataExtent, data_extents, is_zero};
pub use oast_types::digest::Digest;
pub use parallel::{PARALLEL_REQUESTS, for_each_parallel};
pub use remote::{
    NoteAct, NoteOutcome, RemoteBlobStatus, RemoteStore, RemoteStoreError, SegmentKey,
    pack_digests, unpack_digests,
};
pub use store::{
    ArtifactStore, CollectionGuard, CollectionStats, LocalSpace, PurgeStats, ReadWrapper,
    ReplacedBackend, StoreError, StoreObject, SweepStats, find_addresses,
};
pub use tails::{TAIL_BYTES_PER_BATCH, TailSegment};
pub use tree::{
    EntryKind, FileSource, InvalidPath, SourceFile, SourceTree, TreeEntry, TreeError, normal_path,
};

/// 2024-01-01 00:00:00 UTC, in Unix seconds: the fixed timestamp for entries without content,
/// earlier than all others. It is after the epoch so that no tool treats it as "unset".
pub const FIXED_TIME: i64 = 1_704_067_200;
