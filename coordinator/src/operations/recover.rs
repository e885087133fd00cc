//! `oast operator recover`: one surviving member becomes the only voter of a new cluster.
//!
//! Use it after permanent loss of quorum. Every entry in this member's log is treated as committed,
//! because it may have been acknowledged without this member knowing. Writes that only the lost
//! members had are lost undetectably, so the operator must accept that explicitly.
//!
//! ```text
//! lock -> open -> state (rebuilt if necessary) -> replay the whole log -> new epoch
//!      -> new state directory, new snapshot file       (the old ones are not modified)
//!      -> one log write: configuration, term, truncation, state directory, cluster id
//!      -> identity file, old snapshot files removed
//! ```
//!
//! A crash before the log write changes nothing. After it, the next start completes the recovery.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use oast_daemon::clock::Clock;
use oast_daemon::lock::{DirLock, LockError};
use oast_model::cluster::ClusterId;
use oast_model::ids::Seq;
use oast_replication::consensus::entry::{self, EntryDecodeError};
use oast_replication::consensus::machine::{
    CommandPosition, StateMachine, StateView as _, UndecodableCommand,
};
use oast_replication::consensus::open::{self, MemberOpenError};
use oast_replication::store::identity::{MemberIdentity, MemberIdentityError, farm_of};
use oast_replication::store::log::engine::{EngineLog, EngineLogOptions};
use oast_replication::store::log::{self, LogPosition, LogStore, RaftLogError};
use oast_replication::store::snapshot::{SnapshotError, SnapshotHeader, SnapshotStore};
use oast_replication::store::state::tree::{TreeOptions, TreeRoot, TreeState};
use oast_replication::store::state::{
    AppliedMark, HistoryTail, StateChanges, StateError, StateRoot as _, StateStore as _, next_name,
};
use raft::eraftpb::{ConfState, Entry, EntryType};

use super::restore::{first_record, new_log_start};
use crate::state_machine::LedgerMachine;

/// Bytes of log entries replayed at once.
const ENTRIES_BYTES: u64 = 4 << 20;
/// Bytes of history copied at once.
const HISTORY_BYTES: usize = 4 << 20;

/// The state of a stopped member. Among several survivors, recover the one with the highest `last`,
/// comparing by term and then by index.
#[derive(Clone, Debug)]
pub struct SurvivorState {
    /// Cluster that it belongs to.
    pub cluster: String,
    /// Its id.
    pub member: u64,
    /// Last entry of its log.
    pub last: LogPosition,
    /// Last entry that it knows to be committed.
    pub commit: u64,
    /// Voting members as far as it knows.
    pub voters: BTreeSet<u64>,
}

/// The result of a recovery.
#[derive(Clone, Debug)]
pub struct RecoveredMember {
    /// The member's state before the recovery.
    pub found: SurvivorState,
    /// The new cluster.
    pub cluster: ClusterId,
    /// The last sequence number of the old epoch.
    pub kept: Seq,
    /// Every new sequence number is higher than this one.
    pub begun: Seq,
    /// Records of finished work that only the lost members had.
    pub history_lost: u64,
    /// The farm changes nothing until an operator decides.
    pub is_held: bool,
}

/// A recovery was refused or failed. Unless the error states otherwise, the member is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The member is running.
    #[error(transparent)]
    Lock(LockError),
    /// The directory belongs to no member.
    #[error("cannot recover from {}: it contains no member data; specify the data directory \
        of a stopped member", directory.display())]
    NoMember {
        /// The directory's path.
        directory: PathBuf,
    },
    /// The directory has no valid member identity.
    #[error(transparent)]
    Identity(MemberIdentityError),
    /// A Raft log error.
    #[error("cannot open the log")]
    Log(#[source] RaftLogError),
    /// The state could not be opened.
    #[error("cannot open the state")]
    Open(#[source] MemberOpenError),
    /// A state store error.
    #[error("cannot write the state")]
    State(#[source] StateError),
    /// A snapshot file error.
    #[error("cannot write the snapshot file")]
    Snapshot(#[source] SnapshotError),
    /// An entry written by a newer binary.
    #[error(transparent)]
    Envelope(EntryDecodeError),
    /// A command written by a newer binary.
    #[error("cannot replay log entry {index}")]
    Command {
        /// Log index.
        index: u64,
        /// Cause.
        #[source]
        source: UndecodableCommand,
    },
    /// The farm was never initialised, so there is nothing to recover.
    #[error(
        "cannot recover member {member}: its farm was never initialized; restart it with an empty \
         data directory"
    )]
    Empty {
        /// The member's id.
        member: u64,
    },
}

/// Reads a stopped member's state without changing anything.
///
/// # Errors
/// [`RecoverError`].
pub fn inspect_survivor(
    directory: &Path,
    clock: &dyn Clock,
) -> Result<SurvivorState, RecoverError> {
    let (_lock, log) = open_log(directory, clock)?;
    survivor_state(&log)
}

/// Makes a stopped member the only voter of a new cluster.
///
/// # Errors
/// [`RecoverError`]. The member is unchanged until the log is written.
pub fn recover_member(
    directory: &Path,
    clock: &dyn Clock,
) -> Result<RecoveredMember, RecoverError> {
    let (_lock, mut log) = open_log(directory, clock)?;
    let survivor = survivor_state(&log)?;
    let root = TreeRoot::new(directory.to_owned(), TreeOptions::default());
    let snapshot_store =
        SnapshotStore::open(directory.join("snapshots")).map_err(RecoverError::Snapshot)?;
    let newest = open::newest_usable_snapshot(&log, &snapshot_store).map_err(RecoverError::Open)?;
    let (old, mut machine): (TreeState, LedgerMachine) =
        open::open_or_rebuild_state(&mut log, &root, newest.as_ref())
            .map_err(RecoverError::Open)?;

    let mut replayed = StateChanges::default();
    let now_ms = replay_log(&log, old.mark(), &mut machine, &mut replayed)?;
    if machine.view().farm().name.is_empty() {
        return Err(RecoverError::Empty {
            member: survivor.member,
        });
    }
    let kept_seq = machine.view().seq();
    let cluster = ClusterId {
        farm: farm_of(&survivor.cluster).to_owned(),
        epoch: kept_seq.next_epoch(clock.wall()),
        nonce: u32::from_le_bytes(oast_daemon::random::bytes()),
    };
    machine.begin_epoch(cluster.epoch, now_ms);
    // Renumber the remaining records. The gap is at `lost` and is not fetched from any peer.
    let lost = old.gap().map(|gap| (gap.after.last, gap.until.last));
    let history_lost = lost.map_or(0, |(after, until)| until - after);
    let _ = machine.take_changes();
    let view = machine.view();

    let mark = AppliedMark {
        position: new_log_start(survivor.last, cluster.epoch),
        now_ms,
    };
    let old_dir = log.meta().map_or("", |meta| &meta.state_dir);
    let state_dir = next_name(old_dir);
    let records = &mut view.records().map(Ok);
    let mut state = root
        .create(&state_dir, mark, HistoryTail::default(), records)
        .map_err(RecoverError::State)?;
    let mut write = |changes| state.write(mark, changes).map_err(RecoverError::State);
    for_each_history_batch(&old, &mut |history| {
        write(StateChanges {
            history,
            ..StateChanges::default()
        })
    })?;
    let renumbered = |number| match lost {
        Some((after, until)) if number > until => Some(number - (until - after)),
        Some((after, _)) if number > after => None,
        _ => Some(number),
    };
    write(StateChanges {
        pruned: replayed.pruned.into_iter().filter_map(renumbered).collect(),
        digest: Some(view.digest()),
        ..replayed
    })?;
    state.syncer()().map_err(RecoverError::State)?;
    drop(old);

    let conf_state = ConfState {
        voters: vec![survivor.member],
        ..ConfState::default()
    };
    let (stamp, members) = log.meta().map_or_else(Default::default, |meta| {
        let members = meta.members.survivor(survivor.member);
        (meta.identity.stamp, members)
    });
    let header = SnapshotHeader {
        cluster: cluster.to_string(),
        mark,
        conf_state: conf_state.clone(),
        members: members.clone(),
        digest: view.digest(),
        history: state.history(),
    };
    let file = snapshot_store
        .write(header, view.records())
        .map_err(RecoverError::Snapshot)?;
    let identity = MemberIdentity {
        cluster: cluster.to_string(),
        member: survivor.member,
        stamp,
    };
    drop(state);
    // From here on the member belongs to the new cluster.
    log.write(first_record(
        identity.clone(),
        (conf_state, members),
        mark,
        state_dir,
    ))
    .map_err(RecoverError::Log)?;
    identity.write(directory).map_err(RecoverError::Identity)?;
    snapshot_store
        .keep_only(&file)
        .map_err(RecoverError::Snapshot)?;
    Ok(RecoveredMember {
        found: survivor,
        cluster,
        kept: kept_seq,
        begun: view.seq(),
        history_lost,
        is_held: view.awaits_decision(),
    })
}

fn open_log(directory: &Path, clock: &dyn Clock) -> Result<(DirLock, EngineLog), RecoverError> {
    let none = || RecoverError::NoMember {
        directory: directory.to_owned(),
    };
    // Check before taking the lock, which would create the directory.
    if !directory.join("raft").is_dir() {
        return Err(none());
    }
    let lock = DirLock::acquire(directory, "recovery", clock).map_err(RecoverError::Lock)?;
    MemberIdentity::read(directory).map_err(RecoverError::Identity)?;
    let log = EngineLog::open(&directory.join("raft"), &EngineLogOptions::default())
        .map_err(RecoverError::Log)?;
    log::validate_log(&log).map_err(RecoverError::Log)?;
    if log.meta().is_none() {
        return Err(none());
    }
    Ok((lock, log))
}

fn survivor_state(log: &EngineLog) -> Result<SurvivorState, RecoverError> {
    let (identity, conf_state) = log
        .meta()
        .map(|meta| (meta.identity.clone(), meta.conf_state.clone()))
        .expect("a log without a description was refused when it was opened");
    let index = log.last_index();
    let term = log.term(index).map_err(RecoverError::Log)?;
    Ok(SurvivorState {
        cluster: identity.cluster,
        member: identity.member,
        last: LogPosition {
            index,
            term: term.unwrap_or_default(),
        },
        commit: log.hard_state().commit,
        voters: conf_state.voters.into_iter().collect(),
    })
}

/// Applies all entries after `mark`. Returns the leader's timestamp of the last entry.
fn replay_log(
    log: &EngineLog,
    mark: AppliedMark,
    machine: &mut LedgerMachine,
    replayed: &mut StateChanges,
) -> Result<u64, RecoverError> {
    let mut now_ms = mark.now_ms;
    let mut next = mark.position.index + 1;
    while next <= log.last_index() {
        let entries = log
            .entries(next, log.last_index() + 1, ENTRIES_BYTES)
            .map_err(RecoverError::Log)?;
        for entry in entries {
            next = entry.index + 1;
            now_ms = apply_entry(machine, entry, now_ms)?;
        }
        let mut changes = machine.take_changes();
        replayed.history.append(&mut changes.history);
        replayed.pruned.append(&mut changes.pruned);
    }
    Ok(now_ms)
}

fn apply_entry(
    machine: &mut LedgerMachine,
    entry: Entry,
    now_ms: u64,
) -> Result<u64, RecoverError> {
    // Skip configuration changes: the new configuration has only this member.
    if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
        return Ok(now_ms);
    }
    let (index, term) = (entry.index, entry.term);
    let envelope = entry::decode(index, entry.data).map_err(RecoverError::Envelope)?;
    let now_ms = now_ms.max(envelope.now_ms);
    for (ordinal, logged) in (0..).zip(envelope.commands) {
        let command = LedgerMachine::decode(logged.kind, &logged.body)
            .map_err(|source| RecoverError::Command { index, source })?;
        let at = CommandPosition {
            index,
            term,
            ordinal,
            now_ms,
        };
        // No client is waiting for the result, so rejections are ignored.
        let _ = machine.apply(at, command);
    }
    Ok(now_ms)
}

/// Calls `take` with all of the state's history, in order, both before and after a gap.
fn for_each_history_batch(
    state: &TreeState,
    take: &mut dyn FnMut(Vec<Vec<u8>>) -> Result<(), RecoverError>,
) -> Result<(), RecoverError> {
    let reader = state.history_reader();
    let mut next = 1;
    loop {
        let records = reader
            .read(next, HISTORY_BYTES)
            .map_err(RecoverError::State)?;
        if !records.is_empty() {
            next += records.len() as u64;
            take(records)?;
            continue;
        }
        match state.gap() {
            Some(gap) if next <= gap.until.last => next = gap.until.last + 1,
            _ => return Ok(()),
        }
    }
}
