//! Opens a replica from the data directory.
//!
//! ```text
//! identity  log      action
//! absent    empty    a new member: write the first log record, then the identity file
//! absent    present  the previous start was interrupted: write the identity file
//! present   empty    the log is lost: refuse; the member must not vote again under this id
//! present   present  check that they match, then continue
//!
//! state                            action
//! opens, applied within the log    commit = max(commit, applied, newest configuration); replay
//! ahead of the log                 refuse: the log lost acknowledged entries
//! corrupt, or older than the log   rebuild from the newest snapshot file and the log
//! no disk space to open it         refuse until space is freed
//! no usable snapshot file          refuse
//! ```

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use oast_daemon::panic::{PanicScope, contain_panic};
use raft::eraftpb::{ConfState, HardState};

use super::core::{CoreError, RaftCore};
use super::counters::RaftCounters;
use super::format_error_chain;
use super::machine::{StateLoadError, StateMachine, StateView as _};
use super::options::{OptionsError, RaftOptions};
use super::replica::{OpenedReplica, RaftReplica};
use crate::store::disk::{self, FileIoError};
use crate::store::identity::{MemberIdentity, MemberIdentityError, farm_of};
use crate::store::log::engine::{EngineLog, EngineLogOptions};
use crate::store::log::{self, LogMeta, LogPosition, LogStore, LogWrite, RaftLogError};
use crate::store::members::MemberTable;
use crate::store::snapshot::{self, SnapshotError, SnapshotFile, SnapshotStore};
use crate::store::state::tree::{TreeOptions, TreeRoot};
use crate::store::state::{AppliedMark, HistoryTail, StateError, StateRoot, StateStore, next_name};

/// The initial position of every log. It is not 0, so that a member that joins later is behind and
/// receives a snapshot that contains the configuration.
const GENESIS: LogPosition = LogPosition { index: 1, term: 1 };

/// The initial log position of a joining member, before that of all others.
const NOTHING: LogPosition = LogPosition { index: 0, term: 0 };

/// This member's id and the initial membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialMembership {
    /// Farm; the same on all members.
    pub cluster: String,
    /// Our raft id, never 0.
    pub member: u64,
    /// The initial voters and their addresses (`host:port`), identical on each of them. Empty for a
    /// member that joins a running group.
    pub initial: BTreeMap<u64, String>,
    /// The address advertised to peers. If empty, the address recorded by the group is used.
    pub address: String,
    /// The creation stamp for a new data directory, if the group already knows one; otherwise a
    /// stamp is generated.
    pub stamp: Option<u64>,
}

impl InitialMembership {
    /// A founding member of a group with these ids and placeholder addresses. For in-process
    /// groups.
    #[must_use]
    pub fn founder(cluster: &str, member: u64, ids: impl IntoIterator<Item = u64>) -> Self {
        let at = |id: u64| (id, format!("member-{id}:7443"));
        InitialMembership {
            cluster: cluster.to_owned(),
            member,
            initial: ids.into_iter().map(at).collect(),
            ..InitialMembership::default()
        }
    }
}

/// How the stores use the disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreOptions {
    /// The log.
    pub log: EngineLogOptions,
    /// The state.
    pub state: TreeOptions,
}

/// A member cannot start.
#[derive(Debug, thiserror::Error)]
pub enum MemberOpenError {
    /// The options are invalid.
    #[error(transparent)]
    Options(OptionsError),
    /// The member ids are invalid.
    #[error("cannot start member {member}: {problem}")]
    Membership {
        /// Our id.
        member: u64,
        /// What is invalid.
        problem: &'static str,
    },
    /// This member was removed from the group.
    #[error(
        "cannot start member {member}: it was removed from the group and its ID cannot be reused. \
         Erase the data directory; to rejoin, add the address with `oast operator raft \
         add-learner` and start with `join`"
    )]
    Removed {
        /// Our id.
        member: u64,
    },
    /// Directory.
    #[error("cannot prepare the data directory")]
    Disk(#[source] FileIoError),
    /// Identity.
    #[error(transparent)]
    Identity(MemberIdentityError),
    /// The directory has an identity, but its log is missing.
    #[error(
        "cannot start from {place}: its Raft log is missing, along with the member's vote. Restore \
         the directory, or remove this member and add it again under a new ID"
    )]
    LogLost {
        /// Directory.
        place: String,
    },
    /// The state includes entries that the log no longer has.
    #[error(
        "cannot start from {place}: the Raft log ends at entry {last}, but entry {applied} was \
         applied here. The log was truncated and lost acknowledged entries; remove this member \
         and add it again under a new ID"
    )]
    LogCut {
        /// The log's location.
        place: String,
        /// Its last entry.
        last: u64,
        /// The last applied entry.
        applied: u64,
    },
    /// Log.
    #[error("cannot open the log")]
    Log(#[source] RaftLogError),
    /// Snapshot files.
    #[error("cannot open the snapshot files")]
    Snapshot(#[source] SnapshotError),
    /// State.
    #[error("cannot create the state")]
    State(#[source] StateError),
    /// The disk is full. The existing state is valid, and rebuilding it would need even more space.
    #[error(
        "cannot start with the state in {place}: the disk is full. Nothing is lost; free some \
         space and start again"
    )]
    NoRoom {
        /// Name of the state's directory.
        place: String,
        /// The write error.
        #[source]
        source: StateError,
    },
    /// The state is lost and cannot be rebuilt from the log.
    #[error(
        "cannot start from {place}: {problem}. Remove this member and add it again under a new ID"
    )]
    StateLost {
        /// The log's location.
        place: String,
        /// What is missing.
        problem: String,
    },
    /// The records do not form a valid state.
    #[error(transparent)]
    Load(StateLoadError),
    /// Raft.
    #[error(transparent)]
    Core(CoreError),
}

impl MemberOpenError {
    /// Whether starting again fails the same way, even on a working disk with free space.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Disk(_)
            | Self::Identity(MemberIdentityError::Disk(_))
            | Self::Snapshot(SnapshotError::Disk(_))
            | Self::State(_)
            | Self::NoRoom { .. } => false,
            Self::Log(err) | Self::Core(CoreError::Log(err)) => err.is_damage(),
            Self::Options(_)
            | Self::Membership { .. }
            | Self::Removed { .. }
            | Self::Identity(_)
            | Self::LogLost { .. }
            | Self::LogCut { .. }
            | Self::Snapshot(_)
            | Self::StateLost { .. }
            | Self::Load(_)
            | Self::Core(_) => true,
        }
    }
}

/// The stores of one member.
#[derive(Debug)]
pub struct MemberStores<L, R> {
    /// The log.
    pub log: L,
    /// The root of the state stores.
    pub root: Arc<R>,
    /// Snapshot files.
    pub snapshot_store: SnapshotStore,
    /// The identity of the data directory.
    pub identity: MemberIdentity,
}

/// Opens the stores in a member's data directory, which the caller has locked.
///
/// # Errors
/// A [`MemberOpenError`], which suggests a fix.
pub fn open_stores(
    directory: &Path,
    membership: &InitialMembership,
    options: &StoreOptions,
) -> Result<MemberStores<EngineLog, TreeRoot>, MemberOpenError> {
    disk::make_dir(directory).map_err(MemberOpenError::Disk)?;
    let file_identity = MemberIdentity::read(directory).map_err(MemberOpenError::Identity)?;
    let log_directory = directory.join("raft");
    if file_identity.is_some() && !log_directory.is_dir() {
        return Err(MemberOpenError::LogLost {
            place: directory.display().to_string(),
        });
    }
    let log = EngineLog::open(&log_directory, &options.log).map_err(MemberOpenError::Log)?;
    // A forced recovery writes the log first, so the log is authoritative if only the cluster
    // differs.
    let logged = log.meta().map(|meta| meta.identity.clone());
    let recovered = |file: &MemberIdentity| {
        logged.as_ref().is_some_and(|log| {
            (log.member, log.stamp) == (file.member, file.stamp)
                && farm_of(&log.cluster) == farm_of(&file.cluster)
                && log.cluster != file.cluster
        })
    };
    let file_identity = file_identity.filter(|file| !recovered(file));
    let stored_identity = file_identity.clone().or_else(|| logged.clone());
    let identity = match stored_identity {
        Some(identity) => identity,
        None => MemberIdentity {
            cluster: membership.cluster.clone(),
            member: membership.member,
            stamp: membership.stamp.unwrap_or_else(oast_daemon::random::number),
        },
    };
    identity
        .check_owner(directory, &membership.cluster, membership.member)
        .map_err(MemberOpenError::Identity)?;
    if file_identity.is_some() && log.meta().is_none() {
        return Err(MemberOpenError::LogLost {
            place: directory.display().to_string(),
        });
    }
    let root = TreeRoot::new(directory.to_owned(), options.state);
    let snapshot_store =
        SnapshotStore::open(directory.join("snapshots")).map_err(MemberOpenError::Snapshot)?;
    let mut stores = MemberStores {
        log,
        root: Arc::new(root),
        snapshot_store,
        identity,
    };
    initialize_member(&mut stores, membership)?;
    if file_identity.is_none() {
        stores
            .identity
            .write(directory)
            .map_err(MemberOpenError::Identity)?;
    }
    Ok(stores)
}

/// Writes the first log record of a new member. Does nothing for an existing member.
///
/// # Errors
/// [`MemberOpenError`].
pub fn initialize_member<L: LogStore, R: StateRoot>(
    stores: &mut MemberStores<L, R>,
    membership: &InitialMembership,
) -> Result<(), MemberOpenError> {
    let member = membership.member;
    if member == 0 {
        return Err(MemberOpenError::Membership {
            member,
            problem: "member IDs must be at least 1",
        });
    }
    if !membership.initial.is_empty() && !membership.initial.contains_key(&member) {
        return Err(MemberOpenError::Membership {
            member,
            problem: "it is not among the initial members; leave that list empty to join a group",
        });
    }
    log::validate_log(&stores.log).map_err(MemberOpenError::Log)?;
    if let Some(meta) = stores.log.meta().cloned() {
        if meta.members.retired(member) && !meta.conf_state.voters_outgoing.contains(&member) {
            return Err(MemberOpenError::Removed { member });
        }
        return fill_member_addresses(stores, meta, membership);
    }
    let begins = match membership.initial.is_empty() {
        true => NOTHING,
        false => GENESIS,
    };
    let state_dir = next_name("");
    let mark = AppliedMark {
        position: begins,
        now_ms: 0,
    };
    drop(
        stores
            .root
            .create(
                &state_dir,
                mark,
                HistoryTail::default(),
                &mut std::iter::empty(),
            )
            .map_err(MemberOpenError::State)?,
    );
    let conf_state = ConfState {
        voters: membership.initial.keys().copied().collect(),
        ..ConfState::default()
    };
    let hard_state = HardState {
        term: begins.term,
        commit: begins.index,
        ..HardState::default()
    };
    let meta = LogMeta {
        identity: stores.identity.clone(),
        known_stamps: BTreeMap::new(),
        conf_state,
        members: MemberTable::founders(&membership.initial),
        conf_index: begins.index,
        truncated: begins,
        state_dir,
    };
    stores
        .log
        .write(LogWrite {
            hard_state: Some(hard_state),
            meta: Some(meta),
            sync: true,
            ..LogWrite::default()
        })
        .map_err(MemberOpenError::Log)
}

/// Fills in the other voters' addresses from the config if the group has not recorded them, because
/// it was restored or created before addresses were stored.
fn fill_member_addresses<L: LogStore, R: StateRoot>(
    stores: &mut MemberStores<L, R>,
    meta: LogMeta,
    membership: &InitialMembership,
) -> Result<(), MemberOpenError> {
    let mut members = match meta.members.next {
        0 => MemberTable::from_voters(meta.conf_state.voters.iter().copied()),
        _ => meta.members.clone(),
    };
    members.fill_addresses(&membership.initial);
    let lost = members
        .known
        .iter()
        .find(|(id, record)| record.address.is_empty() && **id != membership.member);
    if lost.is_some() {
        return Err(MemberOpenError::Membership {
            member: membership.member,
            problem: "its configuration has no addresses for the other voters; list every member under `peers`",
        });
    }
    if members == meta.members {
        return Ok(());
    }
    let write = LogWrite {
        meta: Some(LogMeta { members, ..meta }),
        sync: true,
        ..LogWrite::default()
    };
    stores.log.write(write).map_err(MemberOpenError::Log)
}

/// Builds a replica from opened stores.
///
/// # Errors
/// [`MemberOpenError`].
pub fn open_replica<M: StateMachine, L: LogStore, R: StateRoot>(
    stores: MemberStores<L, R>,
    options: &RaftOptions,
    (incarnation, address): (u64, &str),
    counters: Arc<RaftCounters>,
) -> Result<RaftReplica<M, L, R>, MemberOpenError> {
    options.validate().map_err(MemberOpenError::Options)?;
    let MemberStores {
        mut log,
        root,
        snapshot_store,
        identity,
    } = stores;
    log::validate_log(&log).map_err(MemberOpenError::Log)?;
    let meta = log
        .meta()
        .cloned()
        .ok_or_else(|| MemberOpenError::LogLost {
            place: log.place().to_owned(),
        })?;
    if meta.identity != identity {
        return Err(MemberOpenError::StateLost {
            place: log.place().to_owned(),
            problem: format!(
                "the log belongs to member {} of farm {} with a different data directory stamp",
                meta.identity.member, meta.identity.cluster
            ),
        });
    }
    let newest = newest_usable_snapshot(&log, &snapshot_store)?;
    let (state, machine) = open_or_rebuild_state(&mut log, root.as_ref(), newest.as_ref())?;
    let applied = state.mark().position;
    // sled flushes automatically and a new configuration is synced, but the commit index is not
    // always synced. Bring it up to date.
    let committed = applied.index.max(meta.conf_index.min(log.last_index()));
    if log.hard_state().commit < committed {
        let mut hard_state = log.hard_state().clone();
        hard_state.commit = committed;
        log.write(LogWrite {
            hard_state: Some(hard_state),
            sync: true,
            ..LogWrite::default()
        })
        .map_err(MemberOpenError::Log)?;
    }
    let current = log
        .meta()
        .map_or(String::new(), |meta| meta.state_dir.clone());
    root.sweep(&current).map_err(MemberOpenError::State)?;
    let snapshot = newest.as_ref().map(|file| file.header.mark.position);
    snapshot_store
        .sweep(snapshot.unwrap_or_default())
        .map_err(MemberOpenError::Snapshot)?;
    let offer = newest.map(|file| (file.offer(), file.header.conf_state));
    let core = RaftCore::new(
        identity.member,
        options,
        log,
        offer,
        applied.index,
        counters.clone(),
    )
    .map_err(MemberOpenError::Core)?;
    let opened = OpenedReplica {
        core,
        machine,
        root,
        state,
        snapshot,
        address: address.to_owned(),
        incarnation,
    };
    Ok(RaftReplica::new(opened, options.clone(), counters))
}

/// The newest valid snapshot file from which our log continues. This excludes a file that was
/// fetched from a peer but never became current (it is ahead of the log), and a file below the
/// truncation point.
pub fn newest_usable_snapshot<L: LogStore>(
    log: &L,
    snapshot_store: &SnapshotStore,
) -> Result<Option<SnapshotFile>, MemberOpenError> {
    let fits = |position: LogPosition| matches!(log.term(position.index), Ok(Some(term)) if term == position.term);
    snapshot_store
        .newest(fits)
        .map_err(MemberOpenError::Snapshot)
}

/// Opens the applied state, or rebuilds it from the snapshot file and log if the stored state
/// cannot be trusted.
pub fn open_or_rebuild_state<M: StateMachine, L: LogStore, R: StateRoot>(
    log: &mut L,
    root: &R,
    newest: Option<&SnapshotFile>,
) -> Result<(R::Store, M), MemberOpenError> {
    let meta = log
        .meta()
        .cloned()
        .ok_or_else(|| MemberOpenError::LogLost {
            place: log.place().to_owned(),
        })?;
    // sled panics on some damage, such as a missing page.
    let loaded = contain_panic(PanicScope::Database, &"the state", || {
        load_current::<M, _, _>(log, &meta, root)
    });
    match loaded.unwrap_or_else(|panic| Ok(Err(panic.to_string())))? {
        Ok(loaded) => Ok(loaded),
        Err(problem) => {
            tracing::warn!(
                problem,
                "Rebuilding the state from a snapshot file and the log."
            );
            rebuild_state(log, &meta, root, newest)
        }
    }
}

/// The inner error says why the state must be rebuilt.
type LoadedState<M, S> = Result<(S, M), String>;

fn load_current<M: StateMachine, L: LogStore, R: StateRoot>(
    log: &L,
    meta: &LogMeta,
    root: &R,
) -> Result<LoadedState<M, R::Store>, MemberOpenError> {
    let state = match root.open(&meta.state_dir) {
        Ok(state) => state,
        Err(source) if source.is_disk_full() => {
            return Err(MemberOpenError::NoRoom {
                place: meta.state_dir.clone(),
                source,
            });
        }
        Err(error) => return Ok(Err(format_error_chain(&error))),
    };
    let applied = state.mark().position;
    if applied.index < meta.truncated.index {
        return Ok(Err(format!(
            "the state ends at entry {}, but the log begins after entry {}",
            applied.index, meta.truncated.index
        )));
    }
    if applied.index > log.last_index() {
        // Entries are synced before they are applied, so every applied entry was in the log.
        return Err(MemberOpenError::LogCut {
            place: log.place().to_owned(),
            last: log.last_index(),
            applied: applied.index,
        });
    }
    match log.term(applied.index).map_err(MemberOpenError::Log)? {
        Some(term) if term == applied.term => {}
        found => {
            let found = found.map_or_else(|| "no entry".to_owned(), |term| format!("term {term}"));
            return Ok(Err(format!(
                "the state is at entry {} of term {}, but the log has {found} at that index",
                applied.index, applied.term
            )));
        }
    }
    let loaded = M::load(
        &mut state
            .records()
            .map(|record| record.map_err(|e| format_error_chain(&e))),
    );
    let machine = match loaded {
        Ok(machine) => machine,
        Err(error) => return Ok(Err(format_error_chain(&error))),
    };
    let expected_digest = state.digest();
    if expected_digest.is_some_and(|expected_digest| machine.view().digest() != expected_digest) {
        return Ok(Err("the state's records do not match its digest".to_owned()));
    }
    Ok(Ok((state, machine)))
}

fn rebuild_state<M: StateMachine, L: LogStore, R: StateRoot>(
    log: &mut L,
    meta: &LogMeta,
    root: &R,
    newest: Option<&SnapshotFile>,
) -> Result<(R::Store, M), MemberOpenError> {
    let lost = |problem: String| MemberOpenError::StateLost {
        place: log.place().to_owned(),
        problem,
    };
    let state_dir = next_name(&meta.state_dir);
    let mut state = match newest {
        Some(file) => restore_state_store(root, &state_dir, file).map_err(|error| {
            lost(format!(
                "the state cannot be rebuilt ({})",
                format_error_chain(&error)
            ))
        })?,
        None if [GENESIS, NOTHING].contains(&meta.truncated) => root
            .create(
                &state_dir,
                AppliedMark {
                    position: meta.truncated,
                    now_ms: 0,
                },
                HistoryTail::default(),
                &mut std::iter::empty(),
            )
            .map_err(MemberOpenError::State)?,
        None => {
            return Err(lost(format!(
                "the state is damaged, the log begins after entry {} and no snapshot file covers \
                 that entry",
                meta.truncated.index
            )));
        }
    };
    let machine = M::load(
        &mut state
            .records()
            .map(|record| record.map_err(|e| format_error_chain(&e))),
    )
    .map_err(MemberOpenError::Load)?;
    let salvaged = match contain_panic(PanicScope::Database, &"the state", || {
        root.salvage(&mut state, &meta.state_dir)
    }) {
        Ok(salvaged) => salvaged.map_err(|error| format_error_chain(&error)),
        Err(panic) => Err(panic.to_string()),
    };
    if let Err(error) = salvaged {
        tracing::warn!(
            error,
            "The history of the old state is unusable; the other members have a copy."
        );
    }
    let meta = LogMeta {
        state_dir,
        ..meta.clone()
    };
    log.write(LogWrite {
        meta: Some(meta),
        sync: true,
        ..LogWrite::default()
    })
    .map_err(MemberOpenError::Log)?;
    Ok((state, machine))
}

/// Restores a state store from a verified snapshot file.
pub fn restore_state_store<R: StateRoot>(
    root: &R,
    state_dir: &str,
    file: &SnapshotFile,
) -> Result<R::Store, StateRestoreError> {
    let records = snapshot::open_records(file).map_err(StateRestoreError::Read)?;
    root.create(
        state_dir,
        file.header.mark,
        file.header.history,
        &mut records.map(|record| record.map_err(|error| format_error_chain(&error))),
    )
    .map_err(StateRestoreError::Write)
}

/// Failed to restore a state from a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum StateRestoreError {
    /// Reading the file failed.
    #[error("cannot read the snapshot")]
    Read(#[source] SnapshotError),
    /// Writing the state failed.
    #[error("cannot write the state")]
    Write(#[source] StateError),
}
