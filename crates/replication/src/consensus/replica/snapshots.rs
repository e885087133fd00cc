//! Creates, offers and installs snapshots, and backfills history.
//!
//! ```text
//! any member: 50,000 entries or 192 MiB, and three times the last snapshot's bytes
//!             -> created, staggered across members
//! leader:     requested -> created -> offered -> (retry_ticks without a response) -> offered again
//! follower:   offer -> fetched, verified, loaded -> passed to raft -> installed in the next round
//! ```

use std::collections::BTreeMap;

use raft::eraftpb::Message;

use super::{PreparedSnapshot, RaftReplica, ReplicaError, ReplicaOutput, SnapshotJob};
use crate::consensus::counters::{add_to_counter, set_gauge};
use crate::consensus::format_error_chain;
use crate::consensus::machine::StateMachine;
use crate::store::log::{LogPosition, LogStore};
use crate::store::snapshot::{SnapshotFile, SnapshotHeader, SnapshotOffer};
use crate::store::state::{StateRoot, StateStore};

/// The state of snapshot creation and transfer.
#[derive(Default)]
pub(super) struct SnapshotState {
    pub(super) newest: Option<LogPosition>,
    /// Size of the last snapshot created by this process.
    pub(super) length: u64,
    /// The applied position at which the last snapshot was started.
    pub(super) begun_at: u64,
    /// This process has not started a snapshot yet.
    pub(super) first: bool,
    pub(super) making: bool,
    /// Peers that were offered a snapshot, and the tick at which the offer is repeated.
    pub(super) offered: BTreeMap<u64, u64>,
    /// The offer being fetched, and the message that carried it.
    pub(super) fetching: Option<(SnapshotOffer, Message)>,
    /// Another offer that arrived during the fetch.
    pub(super) later: Option<Message>,
    /// A history fetch is in progress.
    pub(super) filling: bool,
    /// No history is requested before this tick.
    pub(super) fill_after: u64,
    /// The whole history is known to be durable on this disk. Until then, new records are kept in
    /// the log.
    pub(super) kept: bool,
}

/// Ticks between attempts to fill a gap in the history.
const FILL_RETRY_TICKS: u64 = 20;

impl<M: StateMachine, L: LogStore, R: StateRoot> RaftReplica<M, L, R> {
    pub(super) fn handle_offer(&mut self, message: Message) -> Result<(), ReplicaError> {
        let Some(offer) = SnapshotOffer::decode(message.get_snapshot().get_data()) else {
            tracing::warn!(from = message.from, "Ignored an unreadable snapshot offer.");
            return Ok(());
        };
        // Raft refuses or fast-forwards these without needing the content.
        let useless = message.term < self.core.term()
            || offer.position.index <= self.core.commit()
            || self.core.has(offer.position);
        if useless || self.side.is_prepared(&offer) {
            return Ok(self.core.receive(message)?);
        }
        match &mut self.snapshot.fetching {
            Some((current, kept)) if *current == offer => *kept = message,
            Some(_) => self.snapshot.later = Some(message),
            None => {
                self.side.outputs.push(ReplicaOutput::Fetch {
                    from: message.from,
                    offer: offer.clone(),
                    state_dir: self.next_state_dir(),
                });
                self.snapshot.fetching = Some((offer, message));
            }
        }
        Ok(())
    }

    fn next_state_dir(&self) -> String {
        crate::store::state::next_name(self.core.meta().map_or("", |meta| &meta.state_dir))
    }

    /// Handles the end of a fetch. `None` means that it failed, and the offer may be repeated.
    ///
    /// # Errors
    /// See [`RaftReplica::receive`].
    pub fn fetched(
        &mut self,
        prepared: Option<PreparedSnapshot<M, R::Store>>,
    ) -> Result<(), ReplicaError> {
        let fetching = self.snapshot.fetching.take();
        let is_prepared = prepared.is_some();
        if let Some(prepared) = prepared {
            self.side.prepare(prepared);
        }
        if let Some((offer, message)) = fetching
            && self.side.is_prepared(&offer)
        {
            self.handle_offer(message)?;
        }
        match self.snapshot.later.take() {
            // After a successful fetch the log may suffice; otherwise the leader repeats its offer.
            Some(later) if !is_prepared => self.handle_offer(later),
            _ => Ok(()),
        }
    }

    /// Handles the end of a snapshot job. `None` means that it failed and is retried later.
    ///
    /// # Errors
    /// [`ReplicaError::Core`] if the log cannot be compacted.
    pub fn snapshot_made(&mut self, file: Option<&SnapshotFile>) -> Result<(), ReplicaError> {
        self.snapshot.making = false;
        let Some(file) = file else {
            add_to_counter(&self.counters.snapshots_failed, 1);
            return Ok(());
        };
        add_to_counter(&self.counters.snapshots_made, 1);
        set_gauge(&self.counters.snapshot_bytes, file.length);
        self.snapshot.length = file.length;
        let position = file.header.mark.position;
        // A snapshot from a peer may have become current meanwhile.
        if self
            .snapshot
            .newest
            .is_none_or(|newest| newest.index < position.index)
        {
            self.snapshot.newest = Some(position);
            self.core
                .set_offer(file.offer(), file.header.conf_state.clone());
        }
        Ok(self
            .core
            .compact(position.index.saturating_sub(self.options.trailing_entries))?)
    }

    /// Handles the end of a history fetch.
    pub fn history_fetched(&mut self, first: u64, records: Vec<Vec<u8>>) {
        self.snapshot.filling = false;
        if records.is_empty() {
            self.snapshot.fill_after = self.ticks + FILL_RETRY_TICKS;
            return;
        }
        self.snapshot.kept = false;
        if let Err(error) = self.side.state.fill(first, records) {
            let error = format_error_chain(&error);
            tracing::warn!(error, "Rejected a peer's history; trying another peer.");
            self.snapshot.fill_after = self.ticks + FILL_RETRY_TICKS;
        }
        self.fill_history();
    }

    /// Checks that the history is complete and makes it durable. It waits for the disk, so use it
    /// only for operator requests.
    pub(super) fn sync_history(&mut self) {
        if self.snapshot.kept || self.side.state.gap().is_some() {
            return;
        }
        match self.side.state.syncer()() {
            Ok(()) => self.snapshot.kept = true,
            Err(error) => {
                let error = format_error_chain(&error);
                tracing::warn!(error, "Failed to sync the history to disk.");
            }
        }
    }

    pub(super) fn fill_history(&mut self) {
        let Some(gap) = self.side.state.gap() else {
            return;
        };
        if self.snapshot.filling || self.ticks < self.snapshot.fill_after {
            return;
        }
        // Try the leader first, then the others, because any member may lack the same range.
        let us = self.side.member(&self.core);
        let mut peers: Vec<u64> = self
            .core
            .meta()
            .map(|meta| {
                // A voter that became a learner may be the only one that has it.
                let conf = &meta.conf_state;
                [conf.voters.as_slice(), conf.learners.as_slice()].concat()
            })
            .unwrap_or_default();
        peers.retain(|peer| *peer != us);
        let turn = usize::try_from(self.ticks / FILL_RETRY_TICKS).unwrap_or(0);
        let chosen = match self.core.leader() {
            Some(leader) if leader != us && turn.is_multiple_of(2) => Some(leader),
            _ => peers.get(turn % peers.len().max(1)).copied(),
        };
        if let Some(from) = chosen {
            self.snapshot.filling = true;
            self.side
                .outputs
                .push(ReplicaOutput::FetchHistory { from, gap });
        }
    }

    pub(super) fn consider_snapshot(&mut self) {
        let applied = self.side.mark.position;
        let entries = applied.index.saturating_sub(self.snapshot.begun_at);
        let bytes = self.side.bytes_since_snapshot;
        let due = entries >= self.until_snapshot(self.options.snapshot_entries)
            || bytes >= self.until_snapshot(self.options.snapshot_bytes);
        // A snapshot contains the whole state. This keeps its cost a constant fraction of the
        // log's, at any state size.
        let due = due && bytes >= self.options.snapshot_growth * self.snapshot.length;
        // A follower needs a snapshot that we do not have.
        let is_requested = self.core.take_snapshot_wanted();
        let newer = self
            .snapshot
            .newest
            .is_none_or(|newest| newest.index < applied.index);
        if self.snapshot.making || !newer || !(due || is_requested) {
            return;
        }
        let Some(meta) = self.core.meta() else { return };
        if meta.conf_index > applied.index {
            // Just restarted: the configuration is newer than the state, and a file must not mix
            // them.
            return;
        }
        let view = self.side.machine.view();
        let header = SnapshotHeader {
            cluster: meta.identity.cluster.clone(),
            mark: self.side.mark,
            conf_state: meta.conf_state.clone(),
            members: meta.members.clone(),
            // The file writer fills this in, because hashing everything is slow.
            digest: [0; 32],
            history: self.side.state.history(),
        };
        self.snapshot.making = true;
        self.snapshot.first = false;
        self.snapshot.begun_at = applied.index;
        self.side.bytes_since_snapshot = 0;
        let sync = self.side.state.syncer();
        let job = Box::new(SnapshotJob { header, view, sync });
        self.side.outputs.push(ReplicaOutput::TakeSnapshot(job));
    }

    /// How much log to accumulate before a snapshot. With equal thresholds, all members would
    /// serialize at once and none would respond quickly. Each member therefore offsets its first
    /// snapshot, which staggers the later ones too.
    fn until_snapshot(&self, whole: u64) -> u64 {
        let Some(meta) = self.core.meta().filter(|_| self.snapshot.first) else {
            return whole;
        };
        let members = meta.members.known.len().max(1) as u64;
        let before = meta.members.known.range(..meta.identity.member).count() as u64;
        whole - whole * before / members
    }

    /// The newest snapshot file from which our log continues.
    pub fn newest_snapshot(&self) -> Option<LogPosition> {
        self.snapshot.newest
    }

    /// Whether a snapshot of the current state store is being written.
    pub fn snapshot_in_progress(&self) -> bool {
        self.snapshot.making
    }

    /// Name of the current state directory.
    pub fn state_dir(&self) -> &str {
        self.core.meta().map_or("", |meta| &meta.state_dir)
    }
}
