//! A safe wrapper around raft-rs that fixes the order in which a member acts.
//!
//! A round ([`RaftCore::turn`]) is always the same:
//!
//! ```text
//! 1 send       the leader's appends, in parallel with its own disk (Raft thesis 10.2.1)
//! 2 persist    entries, vote and commit in one atomic write; fsync unless only commit moved
//! 3 send       a follower's or candidate's messages: they promise what step 2 made durable
//! 4 apply      committed entries to the state machine and the state store
//! 5 send+apply work unblocked by step 2 (the light ready of raft-rs)
//! 6 advance    report the applied index to raft; then the caller acknowledges to its clients
//! ```
//!
//! Sending step 3 before step 2 loses acknowledged commands in about one crash in twenty. A
//! received snapshot is handled synchronously in step 2.
//!
//! This module guards against these pitfalls of raft-rs 0.7: a follower silently forwards
//! proposals; reads vanish without a leader; a second configuration change silently becomes an
//! empty entry; a heartbeat from before a member lost its log panics, and so does a leader that
//! commits more than its own removal; election timeouts come from `thread_rng`.

use std::sync::Arc;

use oast_daemon::panic::with_panic_advice;
use oast_proto::peer::v1::DigestVerdict;
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeV2, ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot,
};
use raft::{Config, ProgressState, RawNode, ReadOnlyOption, ReadState, SnapshotStatus, StateRole};

use super::change;
use super::counters::{RaftCounters, TimedOperation};
use super::halt::DISK_FAILED;
use super::logger;
use super::options::RaftOptions;
use super::storage::RaftStorage;
use crate::store::log::{LogMeta, LogPosition, LogStore, LogWrite, RaftLogError};
use crate::store::members::MemberTable;
use crate::store::snapshot::SnapshotOffer;

/// A committed entry for the host. `data` is empty for entries that only Raft itself cares about.
#[derive(Clone, Debug)]
pub struct CommittedEntry {
    /// Its position in the log.
    pub position: LogPosition,
    /// Envelope, or empty.
    pub data: bytes::Bytes,
    /// The quorum's state digest, if the entry carries one.
    pub verdict: Option<DigestVerdict>,
}

/// The result of installing a snapshot.
#[derive(Clone, Debug)]
pub struct InstalledSnapshot {
    /// State directory that holds it, complete and synced.
    pub state_dir: String,
    /// The file, now in the local snapshot store.
    pub offer: SnapshotOffer,
    /// The members in it.
    pub members: MemberTable,
}

/// The callbacks that the core uses during a round.
pub trait CoreHost {
    /// A fatal host error.
    type Error;
    /// Hands messages to the network; loss is fine.
    fn send(&mut self, messages: Vec<Message>);
    /// Prepares the announced snapshot to become current. Called before the log records it.
    ///
    /// # Errors
    /// Any error stops the member.
    fn install(&mut self, snapshot: &Snapshot) -> Result<InstalledSnapshot, Self::Error>;
    /// Applies entries durably-or-replayably, in order.
    ///
    /// # Errors
    /// Any error stops the member.
    fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<(), Self::Error>;
    /// Reads that may be served once their index is applied.
    fn reads(&mut self, states: Vec<ReadState>);
    /// Reports a committed membership change: either applied, or skipped by all members with a
    /// reason.
    fn settled(&mut self, position: LogPosition, outcome: Result<(), String>);
}

/// A fatal error; the member must stop.
#[derive(Debug, thiserror::Error)]
pub enum CoreError {
    /// raft-rs refused to start.
    #[error("cannot start Raft")]
    Start(#[source] raft::Error),
    /// The log failed.
    #[error("cannot maintain the log")]
    Log(#[source] RaftLogError),
    /// A membership change that this binary does not understand.
    #[error("cannot apply the membership change in log entry {index}: {problem}")]
    Group {
        /// Log index.
        index: u64,
        /// What is invalid.
        problem: String,
    },
    /// The leader relies on entries that our log no longer has.
    #[error(
        "cannot continue as member {member}: the leader expects entry {wanted}, but this log ends \
         at {last}. This data directory lost acknowledged entries; remove this member and add it \
         again under a new ID"
    )]
    LostLog {
        /// Our id.
        member: u64,
        /// Commit index in the leader's heartbeat.
        wanted: u64,
        /// Our last index.
        last: u64,
    },
}

/// Why a proposal was not accepted; it is certain not to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalRefusal {
    /// This member is not the leader.
    NotLeader {
        /// The known leader, if any.
        leader: Option<u64>,
    },
    /// Too many entries are waiting for a quorum.
    Overloaded,
    /// A configuration change is still under way.
    ChangePending,
}

/// Progress of a peer as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProgress {
    /// Raft id.
    pub member: u64,
    /// Highest entry known to be on its disk.
    pub matched: u64,
    /// Waiting for a snapshot.
    pub snapshot: bool,
    /// Responded within the last election timeout.
    pub active: bool,
}

/// raft-rs and the log.
pub struct RaftCore<L: LogStore> {
    node: RawNode<RaftStorage<L>>,
    election_ticks: usize,
    seed: u64,
    /// Must not stand for election.
    barred: bool,
    /// The commit index last sent to the followers.
    told: u64,
    counters: Arc<RaftCounters>,
}

impl<L: LogStore> std::fmt::Debug for RaftCore<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftCore")
            .field("member", &self.node.raft.id)
            .field("term", &self.node.raft.term)
            .field("role", &self.node.raft.state)
            .finish_non_exhaustive()
    }
}

impl<L: LogStore> RaftCore<L> {
    /// Starts raft over a validated log whose commit index is at least `applied`.
    ///
    /// # Errors
    /// [`CoreError::Start`].
    pub fn new(
        member: u64,
        options: &RaftOptions,
        log: L,
        offer: Option<(SnapshotOffer, ConfState)>,
        applied: u64,
        counters: Arc<RaftCounters>,
    ) -> Result<Self, CoreError> {
        let config = Config {
            id: member,
            election_tick: options.election_ticks,
            heartbeat_tick: options.heartbeat_ticks,
            applied,
            max_size_per_msg: options.max_message_bytes,
            max_inflight_msgs: options.max_inflight_messages,
            check_quorum: true,
            pre_vote: true,
            // Lease-based reads rely on ticks, which a suspended process does not count.
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: options.max_uncommitted_bytes,
            max_committed_size_per_ready: options.max_apply_bytes,
            // See `commit_unsent`.
            skip_bcast_commit: true,
            ..Config::default()
        };
        let node = RawNode::new(
            &config,
            RaftStorage::new(log, offer),
            &logger::raft_logger(member),
        )
        .map_err(CoreError::Start)?;
        let mut core = RaftCore {
            node,
            election_ticks: options.election_ticks,
            seed: options.seed,
            barred: false,
            told: 0,
            counters,
        };
        core.set_election_timeout();
        Ok(core)
    }

    /// Replaces raft-rs's random election timeout with a deterministic one. Voters get different,
    /// evenly spread timeouts in every term, so that two of them rarely campaign at the same time.
    fn set_election_timeout(&mut self) {
        let raft = &self.node.raft;
        let mut voters: Vec<u64> = raft.prs().conf().voters().ids().iter().collect();
        voters.sort_unstable();
        let count = voters.len().max(1) as u64;
        let rank = voters.iter().position(|id| *id == raft.id).unwrap_or(0) as u64;
        let slot = (rank + mix_bits(self.seed ^ raft.term)) % count;
        let spread = slot * self.election_ticks as u64 / count;
        let timeout = if self.barred {
            // The largest timeout that raft-rs accepts; `tick` stops short of it.
            2 * self.election_ticks - 1
        } else {
            self.election_ticks + usize::try_from(spread).unwrap_or(0)
        };
        self.node.raft.set_randomized_election_timeout(timeout);
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        // A barred member freezes its election timer just before it would campaign. It already
        // considers the leader dead by then, so it still votes for others.
        let is_election_held = self.barred
            && !self.leads()
            && self.node.raft.election_elapsed + 2 >= 2 * self.election_ticks;
        if !is_election_held {
            self.node.tick();
        }
        self.set_election_timeout();
    }

    /// Whether this member must not stand for election.
    pub fn barred(&self) -> bool {
        self.barred
    }

    /// Forbids or allows this member to stand for election.
    pub fn set_barred(&mut self, is_barred: bool) {
        self.barred = is_barred;
        self.set_election_timeout();
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    /// [`CoreError::LostLog`] if our data directory lost acknowledged entries.
    pub fn receive(&mut self, message: Message) -> Result<(), CoreError> {
        let raft = &self.node.raft;
        if message.to != raft.id {
            return Ok(());
        }
        match message.get_msg_type() {
            // Proposals are never forwarded as Raft messages, because the result could not be
            // returned.
            MessageType::MsgPropose => return Ok(()),
            // With a single voter, raft-rs would respond without contacting that voter.
            MessageType::MsgReadIndex if self.is_removed_leader() => return Ok(()),
            // The sender does not know yet that this member is barred.
            MessageType::MsgTimeoutNow if self.barred => return Ok(()),
            MessageType::MsgHeartbeat
                if message.term >= raft.term && message.commit > raft.raft_log.last_index() =>
            {
                return Err(CoreError::LostLog {
                    member: raft.id,
                    wanted: message.commit,
                    last: raft.raft_log.last_index(),
                });
            }
            _ => {}
        }
        // An error means that the sender is unknown or the message is local, so it is ignored.
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%error, "Ignored a peer's message.");
        }
        self.set_election_timeout();
        Ok(())
    }

    /// Appends `data` to the log if we lead.
    ///
    /// # Errors
    /// [`ProposalRefusal`]; the entry is certain not to be applied.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<LogPosition, ProposalRefusal> {
        self.check_leading()?;
        let proposed = self.node.propose(Vec::new(), data);
        self.set_election_timeout();
        self.proposed(proposed)
    }

    /// Proposes another configuration.
    ///
    /// # Errors
    /// [`ProposalRefusal`]; [`ProposalRefusal::ChangePending`] while an earlier change is not applied.
    pub fn propose_change(&mut self, change: ConfChangeV2) -> Result<LogPosition, ProposalRefusal> {
        self.check_leading()?;
        if self.change_pending() {
            return Err(ProposalRefusal::ChangePending);
        }
        let proposed = self.node.propose_conf_change(Vec::new(), change);
        self.set_election_timeout();
        self.proposed(proposed)
    }

    /// Appends an entry that changes the group, but not raft's configuration.
    ///
    /// # Errors
    /// [`ProposalRefusal`]; the entry is certain not to be applied.
    pub fn propose_note(
        &mut self,
        data: Vec<u8>,
        context: Vec<u8>,
    ) -> Result<LogPosition, ProposalRefusal> {
        self.check_leading()?;
        let proposed = self.node.propose(context, data);
        self.set_election_timeout();
        self.proposed(proposed)
    }

    /// Whether a change of the configuration is under way.
    pub fn change_pending(&self) -> bool {
        self.leads() && self.node.raft.has_pending_conf() || self.joint()
    }

    fn check_leading(&self) -> Result<(), ProposalRefusal> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return Err(ProposalRefusal::NotLeader {
                leader: self.leader(),
            });
        }
        if self.is_removed_leader() || self.is_leaving() {
            return Err(ProposalRefusal::NotLeader { leader: None });
        }
        if let Some(heir) = raft.lead_transferee {
            return Err(ProposalRefusal::NotLeader { leader: Some(heir) });
        }
        Ok(())
    }

    fn proposed(&mut self, result: raft::Result<()>) -> Result<LogPosition, ProposalRefusal> {
        match result {
            Ok(()) => {
                self.told = self.commit();
                Ok(LogPosition {
                    index: self.last_index(),
                    term: self.term(),
                })
            }
            Err(_) if self.node.raft.state == StateRole::Leader => Err(ProposalRefusal::Overloaded),
            Err(_) => Err(ProposalRefusal::NotLeader {
                leader: self.leader(),
            }),
        }
    }

    /// Requests a read index; `context` is returned in [`CoreHost::reads`]. Returns false if no
    /// request was sent, because there is no leader or it has not committed in its term yet. Even
    /// after true, the response may be lost.
    pub fn read(&mut self, context: Vec<u8>) -> bool {
        if self.is_removed_leader() {
            return false;
        }
        if self.node.raft.state == StateRole::Leader {
            let count = |raft: &raft::Raft<_>| raft.ready_read_count() + raft.pending_read_count();
            let before = count(&self.node.raft);
            self.node.read_index(context);
            self.set_election_timeout();
            return count(&self.node.raft) > before;
        }
        if self.leader().is_none() {
            return false;
        }
        self.node.read_index(context);
        self.set_election_timeout();
        true
    }

    /// Campaigns now if this member is a voter. raft-rs would let a member that knows no voters
    /// win.
    pub fn campaign(&mut self) {
        if self.node.raft.promotable()
            && let Err(error) = self.node.campaign()
        {
            tracing::warn!(%error, "This member cannot stand for election now.");
        }
        self.set_election_timeout();
    }

    /// Starts a leadership transfer, which is complete once another leader is seen.
    pub fn transfer(&mut self, to: u64) {
        self.node.transfer_leader(to);
        self.set_election_timeout();
    }

    /// Reports that the transport could not reach a member.
    pub fn report_unreachable(&mut self, member: u64) {
        self.node.report_unreachable(member);
        self.set_election_timeout();
    }

    /// Reports an unanswered snapshot offer, so that Raft repeats it.
    pub fn report_snapshot_lost(&mut self, member: u64) {
        self.node.report_snapshot(member, SnapshotStatus::Failure);
        self.set_election_timeout();
    }

    /// Offers this file from now on.
    pub fn set_offer(&mut self, offer: SnapshotOffer, conf_state: ConfState) {
        self.node.mut_store().offer = Some((offer, conf_state));
    }

    /// Whether a follower has needed a snapshot since the last call while none was available.
    pub fn take_snapshot_wanted(&self) -> bool {
        self.node.store().take_wanted()
    }

    /// Durably updates the log's metadata.
    ///
    /// # Errors
    /// [`CoreError::Log`].
    pub fn update_meta(&mut self, change: impl FnOnce(&mut LogMeta)) -> Result<(), CoreError> {
        let log = &mut self.node.mut_store().log;
        let Some(mut meta) = log.meta().cloned() else {
            return Ok(());
        };
        change(&mut meta);
        persist_log_write(
            log,
            LogWrite {
                meta: Some(meta),
                sync: true,
                ..LogWrite::default()
            },
        )
    }

    /// Drops entries up to and including `index`, which must be applied and in a snapshot file.
    ///
    /// # Errors
    /// [`CoreError::Log`].
    pub fn compact(&mut self, index: u64) -> Result<(), CoreError> {
        let log = &mut self.node.mut_store().log;
        if index < log.first_index() {
            return Ok(());
        }
        let Some(term) = log.term(index).map_err(CoreError::Log)? else {
            return Ok(());
        };
        let Some(mut meta) = log.meta().cloned() else {
            return Ok(());
        };
        meta.truncated = LogPosition { index, term };
        // A change of only the commit index is normally not persisted, and in a one-member cluster
        // nothing else persists it. Without this write, the log would start after its commit index
        // and could not be reopened.
        let mut hard_state = log.hard_state().clone();
        hard_state.commit = hard_state.commit.max(index);
        log.write(LogWrite {
            meta: Some(meta),
            hard_state: Some(hard_state),
            sync: false,
            ..LogWrite::default()
        })
        .and_then(|()| log.purge())
        .map_err(CoreError::Log)
    }

    /// Whether followers lack the current commit index. It normally piggybacks on new entries,
    /// because sending it separately would double raft-rs's messages.
    pub fn commit_unsent(&self) -> bool {
        self.leads() && self.commit() > self.told
    }

    /// Sends the commit index to followers, unless new entries already carried it.
    pub fn broadcast_commit(&mut self) {
        if self.commit_unsent() {
            self.told = self.commit();
            self.node.raft.bcast_append();
        }
    }

    /// Runs one round in the order given in the module docs. Returns false if there was nothing to
    /// do.
    ///
    /// # Errors
    /// An error from the core or the host; the member must stop.
    pub fn turn<H: CoreHost>(&mut self, host: &mut H) -> Result<bool, H::Error>
    where
        H::Error: From<CoreError>,
    {
        if !self.node.has_ready() {
            return Ok(false);
        }
        let mut ready = self.node.ready();
        let states = ready.take_read_states();
        if !states.is_empty() {
            host.reads(states);
        }

        // 1 send
        host.send(ready.take_messages());

        // 2 persist
        let mut write = LogWrite {
            entries: ready.take_entries(),
            hard_state: ready.hs().cloned(),
            sync: ready.must_sync(),
            ..LogWrite::default()
        };
        let mut applied = 0;
        let mut installed = None;
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot();
            let installed_snapshot = host.install(snapshot)?;
            applied = snapshot.get_metadata().index;
            self.replace_log(&mut write, snapshot, &installed_snapshot);
            installed = Some((
                installed_snapshot.offer,
                snapshot.get_metadata().get_conf_state().clone(),
            ));
        }
        if write.reset || !write.entries.is_empty() || write.hard_state.is_some() {
            let began = write.sync.then(|| self.counters.start_timer()).flatten();
            let store = self.node.mut_store();
            persist_log_write(&mut store.log, write)?;
            self.counters.stop_timer(TimedOperation::Fsync, began);
            if installed.is_some() {
                store.offer = installed;
            }
        }

        // 3 send
        host.send(ready.take_persisted_messages());

        // 4 apply
        applied = applied.max(self.apply(host, ready.take_committed_entries())?);

        // 5 send and apply
        let mut light = self.node.advance_append(ready);
        host.send(light.take_messages());
        applied = applied.max(self.apply(host, light.take_committed_entries())?);

        // 6 tell raft
        if applied > 0 {
            self.node.advance_apply_to(applied);
        }
        self.step_down_if_removed();
        self.set_election_timeout();
        Ok(true)
    }

    fn replace_log(
        &self,
        write: &mut LogWrite,
        snapshot: &Snapshot,
        installed_snapshot: &InstalledSnapshot,
    ) {
        let log = &self.node.store().log;
        let metadata = snapshot.get_metadata();
        let mut hard_state: HardState = write
            .hard_state
            .take()
            .unwrap_or_else(|| self.node.raft.hard_state());
        hard_state.commit = hard_state.commit.max(metadata.index);
        write.hard_state = Some(hard_state);
        write.meta = log.meta().cloned().map(|meta| LogMeta {
            truncated: LogPosition {
                index: metadata.index,
                term: metadata.term,
            },
            conf_state: metadata.get_conf_state().clone(),
            members: installed_snapshot.members.clone(),
            conf_index: metadata.index,
            state_dir: installed_snapshot.state_dir.clone(),
            ..meta
        });
        write.reset = true;
        write.sync = true;
    }

    /// Returns the index of the last entry, 0 for none.
    fn apply<H: CoreHost>(&mut self, host: &mut H, entries: Vec<Entry>) -> Result<u64, H::Error>
    where
        H::Error: From<CoreError>,
    {
        let Some(last) = entries.last().map(|entry| entry.index) else {
            return Ok(0);
        };
        let mut committed = Vec::with_capacity(entries.len());
        for mut entry in entries {
            let position = LogPosition {
                index: entry.index,
                term: entry.term,
            };
            let mut verdict = None;
            let data = match entry.get_entry_type() {
                EntryType::EntryNormal => {
                    if !entry.context.is_empty() {
                        verdict = self.apply_note(host, &entry, position)?;
                    }
                    entry.take_data()
                }
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.reconfigure(host, &entry, position)?;
                    bytes::Bytes::new()
                }
            };
            committed.push(CommittedEntry {
                position,
                data,
                verdict,
            });
        }
        let began = self.counters.start_timer();
        host.apply(committed)?;
        self.counters.stop_timer(TimedOperation::Apply, began);
        Ok(last)
    }

    /// Whether the stored configuration already includes this entry, as when it is replayed after a
    /// restart.
    fn has_change(&self, index: u64) -> bool {
        self.meta().is_some_and(|meta| meta.conf_index >= index)
    }

    /// The membership after a change; the inner error says why the change is skipped.
    fn validate_change(
        &self,
        index: u64,
        context: &[u8],
    ) -> Result<Result<MemberTable, String>, CoreError> {
        let change = change::decode_group_change(context)
            .map_err(|problem| CoreError::Group { index, problem })?;
        let meta = self.meta().ok_or_else(|| CoreError::Group {
            index,
            problem: "this member has no configuration".to_owned(),
        })?;
        Ok(change::validate_committed(
            &change,
            &meta.members,
            &meta.conf_state,
        ))
    }

    /// Applies an entry that changes the group, but not Raft's configuration.
    fn apply_note<H: CoreHost>(
        &mut self,
        host: &mut H,
        entry: &Entry,
        position: LogPosition,
    ) -> Result<Option<DigestVerdict>, CoreError> {
        let index = entry.index;
        let read = change::decode_group_change(&entry.context);
        let read = read.map_err(|problem| CoreError::Group { index, problem })?;
        if let Some(change::Wire::Verdict(verdict)) = read.change {
            return Ok(Some(verdict));
        }
        if self.has_change(index) {
            return Ok(None);
        }
        match self.validate_change(index, &entry.context)? {
            Ok(members) => {
                self.update_meta(|meta| {
                    meta.members = members;
                    meta.conf_index = index;
                })?;
                host.settled(position, Ok(()));
            }
            Err(problem) => host.settled(position, Err(problem)),
        }
        Ok(None)
    }

    fn reconfigure<H: CoreHost>(
        &mut self,
        host: &mut H,
        entry: &Entry,
        position: LogPosition,
    ) -> Result<(), CoreError> {
        if self.has_change(entry.index) {
            return Ok(());
        }
        // Every member validates the change against the same state, so all of them skip it.
        match self.try_reconfigure(entry)? {
            Ok((conf_state, mut members)) => {
                tracing::info!(
                    log_index = entry.index,
                    ?conf_state,
                    "The configuration changed."
                );
                members.keep(&conf_state);
                self.update_meta(|meta| {
                    meta.conf_state = conf_state;
                    meta.members = members;
                    meta.conf_index = entry.index;
                })?;
                host.settled(position, Ok(()));
            }
            Err(problem) => {
                tracing::warn!(
                    log_index = entry.index,
                    problem,
                    "A configuration change had no effect."
                );
                host.settled(position, Err(problem));
            }
        }
        Ok(())
    }

    /// The inner error says why the change is skipped.
    fn try_reconfigure(
        &mut self,
        entry: &Entry,
    ) -> Result<Result<(ConfState, MemberTable), String>, CoreError> {
        let mut change = ConfChangeV2::default();
        if entry.get_entry_type() == EntryType::EntryConfChange {
            return Ok(Err("unsupported entry type".to_owned()));
        } else if let Err(error) = change.merge_from_bytes(&entry.data) {
            return Ok(Err(error.to_string()));
        }
        let members = if change.context.is_empty() {
            // Leaving a joint configuration changes no member record.
            self.meta()
                .map(|meta| meta.members.clone())
                .unwrap_or_default()
        } else {
            match self.validate_change(entry.index, &change.context)? {
                Ok(members) => members,
                Err(problem) => return Ok(Err(problem)),
            }
        };
        let applied = self.node.apply_conf_change(&change);
        Ok(applied
            .map(|conf_state| (conf_state, members))
            .map_err(|error| error.to_string()))
    }

    /// raft-rs lets a removed leader keep leading. Here it steps down once a quorum knows of its
    /// removal. Until then the voters need its vote to elect a successor, and only it can inform
    /// them.
    fn step_down_if_removed(&mut self) {
        if !self.is_removed_leader() {
            return;
        }
        let raft = &self.node.raft;
        let removed = self.meta().map_or(0, |meta| meta.conf_index);
        let knows = |id: &u64| {
            let peer = raft.prs().get(*id);
            peer.is_some_and(|peer| peer.committed_index >= removed)
        };
        let voters: Vec<u64> = raft.prs().conf().voters().ids().iter().collect();
        if 2 * voters.iter().filter(|id| knows(id)).count() > voters.len() {
            let term = self.term();
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Whether this is a removed leader that only replicates its removal. It accepts no proposals
    /// and makes no decisions.
    fn is_removed_leader(&self) -> bool {
        let raft = &self.node.raft;
        self.leads() && !raft.prs().conf().voters().contains(raft.id)
    }

    /// Whether a joint change started by an earlier leader removes this voter. The removal must be
    /// the last log entry, because raft-rs panics if a removed leader commits more.
    fn is_leaving(&self) -> bool {
        let id = self.node.raft.id;
        self.meta().is_some_and(|LogMeta { conf_state, .. }| {
            conf_state.voters_outgoing.contains(&id) && !conf_state.voters.contains(&id)
        })
    }

    /// Whether the voters are changing.
    pub fn joint(&self) -> bool {
        self.meta()
            .is_some_and(|meta| !meta.conf_state.voters_outgoing.is_empty())
    }

    /// The log's metadata.
    pub fn meta(&self) -> Option<&LogMeta> {
        self.node.store().log.meta()
    }

    /// Read access to the log store.
    pub fn log(&self) -> &L {
        &self.node.store().log
    }

    /// Our role.
    pub fn role(&self) -> StateRole {
        self.node.raft.state
    }

    /// Whether we lead.
    pub fn leads(&self) -> bool {
        self.role() == StateRole::Leader
    }

    /// Whether we lead and have applied an entry of our own term: only then is our state complete.
    pub fn leads_with_full_state(&self) -> bool {
        self.leads() && !self.is_removed_leader() && self.node.raft.apply_to_current_term()
    }

    /// The known leader, if any.
    pub fn leader(&self) -> Option<u64> {
        Some(self.node.raft.leader_id).filter(|id| *id != raft::INVALID_ID)
    }

    /// Current term.
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Commit index.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Last index, durable or not.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Whether our log has exactly this entry.
    pub fn has(&self, position: LogPosition) -> bool {
        self.node
            .raft
            .raft_log
            .match_term(position.index, position.term)
    }

    /// Peers as the leader sees them; empty on other members.
    pub fn peers(&self) -> Vec<PeerProgress> {
        if !self.leads() {
            return Vec::new();
        }
        let mut peers: Vec<PeerProgress> = self
            .node
            .raft
            .prs()
            .iter()
            .filter(|(id, _)| **id != self.node.raft.id)
            .map(|(id, progress)| PeerProgress {
                member: *id,
                matched: progress.matched,
                snapshot: progress.state == ProgressState::Snapshot,
                active: progress.recent_active,
            })
            .collect();
        peers.sort_unstable_by_key(|peer| peer.member);
        peers
    }
}

/// The only path for log writes. It also attaches operator advice to any panic in the store.
fn persist_log_write<L: LogStore>(log: &mut L, write: LogWrite) -> Result<(), CoreError> {
    with_panic_advice(DISK_FAILED, || log.write(write)).map_err(CoreError::Log)
}

/// SplitMix64's finaliser: spreads neighbouring inputs over the whole range.
pub(crate) fn mix_bits(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
