//! Transport of messages and files between members.
//!
//! Sending never blocks and may drop messages; Raft retransmits what matters. Receivers pull files
//! in chunks from an offset, so an interrupted transfer can resume.
//!
//! [`grpc`] is the production transport. [`memory`] connects members in one process and can drop,
//! delay and reorder messages.

use std::collections::BTreeMap;

use raft::eraftpb::Message;

use super::replica::GossipMessage;
use super::roster::PeerHeader;
use crate::store::snapshot::SnapshotOffer;

pub mod grpc;
pub mod memory;

/// A chunk could not be fetched from a peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotFetchError {
    /// The peer is unreachable or the connection broke. The data received so far is valid.
    #[error("cannot fetch from member {member}: {problem}")]
    Interrupted {
        /// Peer.
        member: u64,
        /// What happened.
        problem: String,
    },
    /// The peer no longer has the data.
    #[error("cannot fetch from member {member}: it no longer has this data")]
    Gone {
        /// Peer.
        member: u64,
    },
}

/// Delivers to peers.
pub trait PeerTransport: Send + Sync + 'static {
    /// Queues messages for one peer. Never blocks; messages that do not fit are dropped and
    /// counted.
    fn send(&self, letter: PeerHeader, messages: Vec<Message>);

    /// Queues a gossip message for one peer. Never blocks and may drop the message.
    fn note(&self, letter: PeerHeader, note: GossipMessage);

    /// Sets the members' addresses: `host:port` by id, including this member.
    fn members(&self, addresses: &BTreeMap<u64, String>);

    /// Reads a chunk of a snapshot file from a peer. Blocks, so it is called on a dedicated thread.
    /// An empty chunk marks the end.
    ///
    /// # Errors
    /// [`SnapshotFetchError`].
    fn fetch_snapshot(
        &self,
        letter: PeerHeader,
        offer: &SnapshotOffer,
        offset: u64,
        sink: &mut dyn FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), SnapshotFetchError>;

    /// Reads history records from a peer, starting at `first`. Blocks.
    ///
    /// # Errors
    /// [`SnapshotFetchError`].
    fn fetch_history(
        &self,
        letter: PeerHeader,
        first: u64,
        max_bytes: usize,
    ) -> Result<Vec<Vec<u8>>, SnapshotFetchError>;
}
