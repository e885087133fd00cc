//! File operations that must not block the driver: creating snapshots, and fetching snapshots and
//! history.
//!
//! Failures are harmless, because the replica retries.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::consensus::counters::{RaftCounters, add_to_counter};
use crate::consensus::format_error_chain;
use crate::consensus::machine::{StateMachine, StateView};
use crate::consensus::open;
use crate::consensus::replica::{PreparedSnapshot, SnapshotJob};
use crate::consensus::roster::PeerHeader;
use crate::consensus::transport::{PeerTransport, SnapshotFetchError};
use crate::store::disk;
use crate::store::snapshot::{SnapshotFile, SnapshotHeader, SnapshotOffer, SnapshotStore};
use crate::store::state::{HistoryGap, StateRoot, StateStore};

/// Attempts to resume a transfer before dropping the offer, which the leader will repeat.
const MAX_ATTEMPTS: u32 = 5;
/// Bytes of history per request.
const HISTORY_BYTES: usize = 1 << 20;

fn part_name(offer: &SnapshotOffer) -> String {
    let SnapshotOffer {
        position, checksum, ..
    } = offer;
    let sum: String = checksum[..4].iter().map(|b| format!("{b:02x}")).collect();
    format!("{}-{}-{sum}.part", position.index, position.term)
}

/// `None` when it failed.
pub(super) type FetchedSnapshot<M, S> = Option<PreparedSnapshot<M, S>>;

pub(super) struct SnapshotFetcher<R> {
    pub(super) transport: Arc<dyn PeerTransport>,
    pub(super) letter: PeerHeader,
    pub(super) root: Arc<R>,
    pub(super) snapshot_store: SnapshotStore,
    pub(super) incoming: PathBuf,
    pub(super) stopping: CancellationToken,
    pub(super) counters: Arc<RaftCounters>,
}

impl<R: StateRoot> SnapshotFetcher<R> {
    /// Fetches, verifies and loads an offered snapshot.
    pub(super) fn fetch<M: StateMachine>(
        &self,
        offer: &SnapshotOffer,
        state_dir: &str,
    ) -> FetchedSnapshot<M, R::Store> {
        self.sweep(offer);
        let from = self.letter.to;
        let log_index = offer.position.index;
        match self.try_fetch(offer, state_dir) {
            Ok(prepared) => {
                tracing::info!(from, log_index, bytes = offer.length, "Fetched a snapshot.");
                Some(prepared)
            }
            Err(problem) => {
                tracing::warn!(
                    from,
                    log_index,
                    problem,
                    "Failed to fetch a snapshot; it will be offered again."
                );
                None
            }
        }
    }

    fn try_fetch<M: StateMachine>(
        &self,
        offer: &SnapshotOffer,
        state_dir: &str,
    ) -> Result<PreparedSnapshot<M, R::Store>, String> {
        let path = self.incoming.join(part_name(offer));
        let mut attempts = 0;
        loop {
            let length = self.transfer(offer, &path)?;
            if length >= offer.length {
                break;
            }
            attempts += 1;
            if attempts >= MAX_ATTEMPTS || self.stopping.is_cancelled() {
                return Err(format!("only {length} of {} bytes arrived", offer.length));
            }
        }
        let file = self.snapshot_store.adopt(&path, offer).map_err(|error| {
            // The data is corrupt, so resuming cannot help.
            let _ = disk::remove_if_exists(&path);
            format_error_chain(&error)
        })?;
        prepare_snapshot(self.root.as_ref(), &self.letter.cluster, file, state_dir)
    }

    /// Removes partial downloads of other snapshots.
    fn sweep(&self, offer: &SnapshotOffer) {
        let keep = part_name(offer);
        let listing = std::fs::read_dir(&self.incoming).into_iter().flatten();
        for entry in listing.flatten().filter(|e| e.file_name() != *keep) {
            if let Err(error) = disk::remove_if_exists(&entry.path()) {
                tracing::warn!(
                    error = format_error_chain(&error),
                    "Failed to remove a partial snapshot."
                );
            }
        }
    }

    /// Appends what is missing; returns the length afterwards.
    fn transfer(&self, offer: &SnapshotOffer, path: &Path) -> Result<u64, String> {
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .map_err(|source| format_error_chain(&disk::io_error_at("open", path)(source)))?;
        let mut length = file
            .metadata()
            .map_err(|source| format_error_chain(&disk::io_error_at("inspect", path)(source)))?
            .len();
        if length > 0 {
            add_to_counter(&self.counters.snapshots_resumed, 1);
            tracing::info!(
                from = self.letter.to,
                length,
                "Resuming an interrupted snapshot transfer."
            );
        }
        let fetched =
            self.transport
                .fetch_snapshot(self.letter.clone(), offer, length, &mut |piece| {
                    if self.stopping.is_cancelled() {
                        return Err(std::io::Error::other("this member is stopping"));
                    }
                    if length + piece.len() as u64 > offer.length {
                        return Err(std::io::Error::other("received more data than expected"));
                    }
                    file.write_all(piece)?;
                    length += piece.len() as u64;
                    add_to_counter(&self.counters.snapshot_bytes_received, piece.len() as u64);
                    Ok(())
                });
        // Sync after an interruption too: data counted as received must survive a power loss.
        file.sync_all()
            .map_err(|e| format_error_chain(&disk::io_error_at("sync", path)(e)))?;
        match fetched {
            Ok(()) => {}
            Err(SnapshotFetchError::Gone { .. }) => {
                return Err("the peer no longer has it".to_owned());
            }
            Err(error) => tracing::debug!(%error, "A transfer was interrupted."),
        }
        Ok(length)
    }
}

/// Loads a verified snapshot file of a peer, so that it can become current.
///
/// # Errors
/// The reason why the file is unusable.
pub fn prepare_snapshot<M: StateMachine, R: StateRoot>(
    root: &R,
    cluster: &str,
    file: SnapshotFile,
    state_dir: &str,
) -> Result<PreparedSnapshot<M, R::Store>, String> {
    if file.header.cluster != cluster {
        return Err(format!("it belongs to farm {}", file.header.cluster));
    }
    let state = open::restore_state_store(root, state_dir, &file)
        .map_err(|error| format_error_chain(&error))?;
    let machine = M::load(
        &mut state
            .records()
            .map(|r| r.map_err(|error| format_error_chain(&error))),
    )
    .map_err(|error| format_error_chain(&error))?;
    if machine.view().digest() != file.header.digest {
        return Err("the loaded state does not match the file's digest".to_owned());
    }
    Ok(PreparedSnapshot {
        file,
        state_dir: state_dir.to_owned(),
        state,
        machine,
    })
}

/// Writes and verifies a snapshot file, then makes the state durable, so that the log may be
/// compacted.
pub fn make_snapshot<V: StateView>(
    snapshot_store: &SnapshotStore,
    job: SnapshotJob<V>,
) -> Option<SnapshotFile> {
    let SnapshotJob { header, view, sync } = job;
    let header = SnapshotHeader {
        digest: view.digest(),
        ..header
    };
    let log_index = header.mark.position.index;
    let snapshot_result = snapshot_store
        .write(header, view.records())
        .map_err(|error| format_error_chain(&error))
        .and_then(|file| {
            sync()
                .map(|()| file)
                .map_err(|error| format_error_chain(&error))
        });
    match snapshot_result {
        Ok(file) => {
            tracing::info!(log_index, bytes = file.length, "Created a snapshot.");
            Some(file)
        }
        Err(problem) => {
            tracing::error!(
                log_index,
                problem,
                "Failed to create a snapshot; the log keeps growing until one succeeds."
            );
            None
        }
    }
}

/// Requests the start of a history gap from a peer. Returns nothing if the peer could not provide
/// it.
pub(super) fn fetch_history(
    transport: &dyn PeerTransport,
    letter: PeerHeader,
    gap: HistoryGap,
) -> Vec<Vec<u8>> {
    let first = gap.after.last + 1;
    match transport.fetch_history(letter, first, HISTORY_BYTES) {
        Ok(mut records) => {
            let missing = gap.until.last - gap.after.last;
            records.truncate(usize::try_from(missing).unwrap_or(usize::MAX));
            records
        }
        Err(error) => {
            tracing::warn!(%error, first, "Received no history from this peer; trying another.");
            Vec::new()
        }
    }
}
