//! `oast operator snapshot save`: live state and history of a running member as one stream.
//!
//! The live state is an immutable view, so saving blocks nothing. The history is append-only and
//! its end is published with the view. Newer records are excluded, missing ones are detected, and
//! those pruned during the save leave their hash in the chain.

use std::io::{self, Write};

use oast_replication::consensus::handle::PublishedState;
use oast_replication::consensus::machine::StateView;
use oast_replication::consensus::replica::ReplicaStatus;
use oast_replication::store::backup::{BackupHeader, BackupWriter};
use oast_replication::store::state::{HistoryReader, HistoryTail, StateError};

use crate::state_machine::LedgerView;

/// Bytes of history read at once.
const HISTORY_BYTES: usize = 1 << 20;

/// A backup could not be created.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// The farm has no name yet.
    #[error("cannot save a snapshot: the farm is not initialized yet, so there is nothing to save")]
    Empty,
    /// The reader disconnected, or the disk is full.
    #[error("cannot write the snapshot")]
    Write(#[source] io::Error),
    /// The history could not be read.
    #[error("cannot read the history of finished work")]
    History(#[source] StateError),
    /// The stored history differs from what was appended.
    #[error(
        "cannot save a snapshot: this member's history does not match its state; try another \
         member, and replace this one"
    )]
    Damaged,
    /// This member installed a snapshot and is still fetching the history from its peers.
    #[error(
        "cannot save a snapshot: this member is still fetching history from its peers ({reached} \
         of {wanted}); try again later, or use another member"
    )]
    Incomplete {
        /// The last record that this member has.
        reached: u64,
        /// Last record that belongs to the state.
        wanted: u64,
    },
}

/// The member that creates a backup, and the time.
#[derive(Debug)]
pub struct BackupOrigin<'a> {
    /// The member.
    pub status: &'a ReplicaStatus,
    /// Its wall clock, in Unix milliseconds.
    pub now_ms: u64,
}

/// Writes the state in `published` and the history up to that state.
///
/// # Errors
/// [`SaveError`]. The partial output has no trailer, so every reader rejects it.
pub fn save_backup<W: Write>(
    published: &PublishedState<LedgerView>,
    history: &dyn HistoryReader,
    maker: &BackupOrigin<'_>,
    out: W,
) -> Result<W, SaveError> {
    let ledger = &published.view;
    let farm = ledger.farm();
    if farm.name.is_empty() {
        return Err(SaveError::Empty);
    }
    let header = BackupHeader {
        farm: farm.name.clone(),
        cluster: maker.status.cluster.clone(),
        mark: published.mark,
        seq: farm.seq.as_u64(),
        digest: ledger.digest(),
        history: published.history,
        cluster_version: farm.version,
        made_at_ms: maker.now_ms,
        made_by: env!("CARGO_PKG_VERSION").to_owned(),
        member: maker.status.member,
        voters: maker.status.voters.clone(),
    };
    let records = StateView::records(ledger);
    let mut writer = BackupWriter::begin(out, &header, records).map_err(SaveError::Write)?;
    let target_position = published.history;
    let mut reached = HistoryTail::default();
    while reached.last < target_position.last {
        let records = history
            .read(reached.last + 1, HISTORY_BYTES)
            .map_err(SaveError::History)?;
        if records.is_empty() {
            return Err(SaveError::Incomplete {
                reached: reached.last,
                wanted: target_position.last,
            });
        }
        // Records appended since then belong to a later state.
        let belong = usize::try_from(target_position.last - reached.last).unwrap_or(usize::MAX);
        for record in records.iter().take(belong) {
            reached = reached.then(record);
            writer.history(record).map_err(SaveError::Write)?;
        }
    }
    if reached != target_position {
        return Err(SaveError::Damaged);
    }
    writer.finish().map_err(SaveError::Write)
}
