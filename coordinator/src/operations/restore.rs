//! `oast operator snapshot restore`: creates a new cluster's data directory from a backup.
//!
//! ```text
//! verify the file -> build everything in <directory>/.restore -> move it into place, the log first
//! ```
//!
//! Files are staged inside the directory, because it may be a mount point. The log is moved first:
//! a member refuses to start with a log but no matching state, so an interrupted restore is never
//! mistaken for a new member.
//!
//! The new cluster gets a new id, which locks out old members, and a higher epoch, so that no
//! token, run id or watch position is issued twice. Members restored from the same file with the
//! same cluster id and member list form one cluster: their logs start at the same index and term.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use oast_daemon::clock::Clock;
use oast_model::cluster::ClusterId;
use oast_model::ids::Seq;
use oast_replication::consensus::machine::{StateMachine as _, StateView as _};
use oast_replication::store::backup::BackupHeader;
use oast_replication::store::disk::{self, FileIoError};
use oast_replication::store::identity::{MemberIdentity, MemberIdentityError};
use oast_replication::store::log::engine::{EngineLog, EngineLogOptions};
use oast_replication::store::log::{LogMeta, LogPosition, LogStore as _, LogWrite, RaftLogError};
use oast_replication::store::members::MemberTable;
use oast_replication::store::snapshot::{SnapshotError, SnapshotHeader, SnapshotStore};
use oast_replication::store::state::tree::{TreeOptions, TreeRoot, TreeState};
use oast_replication::store::state::{
    AppliedMark, StateError, StateRoot as _, StateStore as _, next_name,
};
use raft::eraftpb::{ConfState, HardState};

use super::inspect::{self, BackupContents, InspectError};
use crate::state_machine::LedgerMachine;

/// The staging directory.
const STAGING: &str = ".restore";
/// The part of a data directory that is moved first.
const LOG: &str = "raft";
/// The part that is moved last.
const IDENTITY: &str = "identity";
/// Bytes of history written at once.
const HISTORY_BYTES: usize = 4 << 20;

/// The parameters of a restore.
#[derive(Clone, Debug)]
pub struct RestorePlan {
    /// The backup.
    pub file: PathBuf,
    /// The data directory; absent or empty.
    pub directory: PathBuf,
    /// The member that it is for.
    pub member: u64,
    /// Every member of the new cluster, this one included.
    pub members: BTreeSet<u64>,
    /// The members' addresses. The first start takes missing ones from `peers` in its configuration.
    pub addresses: BTreeMap<u64, String>,
    /// The cluster id from another member's restore; none generates a new one.
    pub cluster: Option<ClusterId>,
}

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct RestoredMember {
    /// The backup's contents.
    pub contents: BackupContents,
    /// The new cluster.
    pub cluster: ClusterId,
    /// The last sequence number of the old epoch.
    pub kept: Seq,
    /// Every new sequence number is higher than this one.
    pub begun: Seq,
    /// The farm changes nothing until an operator decides.
    pub is_held: bool,
}

/// Tells the operator of a restored or recovered farm what it does once it runs.
pub const fn hold_notice(is_held: bool) -> &'static str {
    match is_held {
        true => {
            "The farm will change no instance and delete nothing. Once its workers run, decide \
             with: oast operator reconcile"
        }
        false => {
            "Warning: the cluster version is held below 5. As soon as its workers run, the farm \
             will return all fleets to this state, and it will use version numbers again."
        }
    }
}

/// A restore was refused or failed. The directory is unchanged unless the final moves failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup file is invalid.
    #[error(transparent)]
    File(InspectError),
    /// The directory is in use.
    #[error(
        "cannot restore into {}: it is not empty; choose a new directory, or move this one \
         elsewhere and keep it until the farm is healthy",
        directory.display()
    )]
    NotEmpty {
        /// The directory's path.
        directory: PathBuf,
    },
    /// The list of members is invalid.
    #[error("cannot restore member {member}: {problem}")]
    Members {
        /// This member's id.
        member: u64,
        /// The problem with the list.
        problem: &'static str,
    },
    /// The cluster id belongs to another farm or an older epoch.
    #[error(
        "cannot restore into cluster {cluster}: {problem}; use the ID that the first restore \
         printed"
    )]
    Cluster {
        /// The id.
        cluster: String,
        /// The problem with the id.
        problem: String,
    },
    /// A file system error.
    #[error("cannot create the data directory")]
    Disk(#[source] FileIoError),
    /// A Raft log error.
    #[error("cannot create the log")]
    Log(#[source] RaftLogError),
    /// A state store error.
    #[error("cannot create the state")]
    State(#[source] StateError),
    /// A snapshot file error.
    #[error("cannot create the member's snapshot file")]
    Snapshot(#[source] SnapshotError),
    /// An identity file error.
    #[error(transparent)]
    Identity(MemberIdentityError),
}

/// Creates the data directory.
///
/// # Errors
/// [`RestoreError`].
pub fn restore_member(
    plan: &RestorePlan,
    clock: &dyn Clock,
) -> Result<RestoredMember, RestoreError> {
    restore_with(plan, clock, |_| {})
}

/// Checks the members and the directory.
pub(crate) fn check_restore_plan(plan: &RestorePlan) -> Result<(), RestoreError> {
    check_members(plan)?;
    check_empty(&plan.directory)
}

/// Like [`restore_member`], with a change of the state that every member must make alike.
pub(crate) fn restore_with(
    plan: &RestorePlan,
    clock: &dyn Clock,
    change: impl FnOnce(&mut LedgerMachine),
) -> Result<RestoredMember, RestoreError> {
    check_restore_plan(plan)?;
    let (contents, mut machine) = inspect::read_backup(&plan.file).map_err(RestoreError::File)?;
    let kept_seq = Seq::from_u64(contents.header.seq);
    let cluster = restored_cluster_id(plan, &contents, kept_seq, clock)?;
    machine.begin_epoch(cluster.epoch, contents.header.mark.now_ms);
    change(&mut machine);
    // Brings the digest up to date; the whole state is written anyway.
    let _ = machine.take_changes();
    let first_seq = machine.view().seq();
    let new = !plan.directory.exists();
    let staging = plan.directory.join(STAGING);
    let built = disk::remove_if_exists(&staging)
        .and_then(|()| disk::make_dir(&staging))
        .map_err(RestoreError::Disk)
        .and_then(|()| build_data_directory(plan, &contents, &machine, &cluster, &staging));
    if let Err(error) = built {
        // Ignore cleanup errors, because the original error matters more.
        let _ = disk::remove_if_exists(&staging);
        if new {
            let _ = fs::remove_dir(&plan.directory);
        }
        return Err(error);
    }
    move_into_place(&staging, &plan.directory).map_err(RestoreError::Disk)?;
    Ok(RestoredMember {
        contents,
        cluster,
        kept: kept_seq,
        begun: first_seq,
        is_held: machine.view().awaits_decision(),
    })
}

fn check_members(plan: &RestorePlan) -> Result<(), RestoreError> {
    let problem = if plan.member == 0 || plan.members.contains(&0) {
        "member IDs must be at least 1"
    } else if !plan.members.contains(&plan.member) {
        "it is not in the list of members"
    } else if plan.addresses.values().collect::<BTreeSet<_>>().len() < plan.addresses.len() {
        "two members have the same address"
    } else {
        return Ok(());
    };
    Err(RestoreError::Members {
        member: plan.member,
        problem,
    })
}

fn check_empty(directory: &Path) -> Result<(), RestoreError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(RestoreError::Disk(disk::io_error_at("list", directory)(
                error,
            )));
        }
    };
    for entry in entries {
        let name = entry
            .map_err(disk::io_error_at("list", directory))
            .map_err(RestoreError::Disk)?
            .file_name();
        // A new file system has `lost+found`, and a restore that was killed early leaves the
        // staging directory.
        if name != "lost+found" && name != STAGING {
            return Err(RestoreError::NotEmpty {
                directory: directory.to_owned(),
            });
        }
    }
    Ok(())
}

/// An id for the cluster that continues this backup.
pub(crate) fn new_cluster(header: &BackupHeader, clock: &dyn Clock) -> ClusterId {
    ClusterId {
        farm: header.farm.clone(),
        epoch: Seq::from_u64(header.seq).next_epoch(clock.wall()),
        nonce: u32::from_le_bytes(oast_daemon::random::bytes()),
    }
}

fn restored_cluster_id(
    plan: &RestorePlan,
    contents: &BackupContents,
    kept_seq: Seq,
    clock: &dyn Clock,
) -> Result<ClusterId, RestoreError> {
    let farm = &contents.header.farm;
    let Some(cluster) = &plan.cluster else {
        return Ok(new_cluster(&contents.header, clock));
    };
    let problem = if cluster.farm != *farm {
        format!("the file belongs to farm {farm}")
    } else if cluster.epoch <= kept_seq.epoch() {
        format!("the file is already at epoch {}", kept_seq.epoch())
    } else if Seq::epoch_start(cluster.epoch).is_none() {
        "its epoch is out of range".to_owned()
    } else {
        return Ok(cluster.clone());
    };
    Err(RestoreError::Cluster {
        cluster: cluster.to_string(),
        problem,
    })
}

fn build_data_directory(
    plan: &RestorePlan,
    contents: &BackupContents,
    machine: &LedgerMachine,
    cluster: &ClusterId,
    staging: &Path,
) -> Result<(), RestoreError> {
    let view = machine.view();
    let mark = AppliedMark {
        position: new_log_start(contents.header.mark.position, cluster.epoch),
        now_ms: contents.header.mark.now_ms,
    };
    let state_dir = next_name("");
    let root = TreeRoot::new(staging.to_owned(), TreeOptions::default());
    let mut state = root
        .create(
            &state_dir,
            mark,
            contents.history,
            &mut view.records().map(Ok),
        )
        .map_err(RestoreError::State)?;
    load_history(plan, &mut state)?;
    state.syncer()().map_err(RestoreError::State)?;
    drop(state);

    let conf_state = ConfState {
        voters: plan.members.iter().copied().collect(),
        ..ConfState::default()
    };
    let mut members = MemberTable::from_voters(plan.members.iter().copied());
    members.fill_addresses(&plan.addresses);
    let header = SnapshotHeader {
        cluster: cluster.to_string(),
        mark,
        conf_state: conf_state.clone(),
        members: members.clone(),
        digest: view.digest(),
        history: contents.history,
    };
    SnapshotStore::open(staging.join("snapshots"))
        .and_then(|snapshot_store| snapshot_store.write(header, view.records()))
        .map_err(RestoreError::Snapshot)?;

    let identity = MemberIdentity {
        cluster: cluster.to_string(),
        member: plan.member,
        stamp: oast_daemon::random::number(),
    };
    let mut log = EngineLog::open(&staging.join(LOG), &EngineLogOptions::default())
        .map_err(RestoreError::Log)?;
    let first = LogWrite {
        // There is nothing to replace.
        reset: false,
        ..first_record(identity.clone(), (conf_state, members), mark, state_dir)
    };
    log.write(first).map_err(RestoreError::Log)?;
    drop(log);
    identity.write(staging).map_err(RestoreError::Identity)?;
    disk::sync_tree(staging).map_err(RestoreError::Disk)
}

/// The start position of a new cluster's log. Terms continue from the epoch, which counts seconds.
/// No cluster holds an election every second, so (term, index) stamps keep increasing across a
/// restore for clients that remember the old cluster.
pub fn new_log_start(old: LogPosition, epoch: u64) -> LogPosition {
    LogPosition {
        index: old.index,
        term: epoch.max(old.term + 1),
    }
}

/// The single write that starts a new log from a state and its configuration.
pub fn first_record(
    identity: MemberIdentity,
    (conf_state, members): (ConfState, MemberTable),
    mark: AppliedMark,
    state_dir: String,
) -> LogWrite {
    LogWrite {
        reset: true,
        hard_state: Some(HardState {
            term: mark.position.term,
            commit: mark.position.index,
            ..HardState::default()
        }),
        meta: Some(LogMeta {
            identity,
            known_stamps: BTreeMap::new(),
            conf_state,
            members,
            conf_index: mark.position.index,
            truncated: mark.position,
            state_dir,
        }),
        sync: true,
        ..LogWrite::default()
    }
}

/// Reads the file a second time to load its history, and checks it against the hash from the first
/// pass.
fn load_history(plan: &RestorePlan, state: &mut TreeState) -> Result<(), RestoreError> {
    let mut reader = inspect::open_backup(&plan.file).map_err(RestoreError::File)?;
    let wrong = inspect::backup_error_at(&plan.file);
    let mut batch = Vec::new();
    let (mut bytes, mut next) = (0, 1);
    loop {
        let record = reader
            .history()
            .map_err(|error| RestoreError::File(wrong(error)))?;
        let over = record.is_none();
        if let Some(record) = record {
            bytes += record.len();
            batch.push(record);
        }
        if !batch.is_empty() && (over || bytes >= HISTORY_BYTES) {
            let count = batch.len() as u64;
            state
                .fill(next, std::mem::take(&mut batch))
                .map_err(RestoreError::State)?;
            next += count;
            bytes = 0;
        }
        if over {
            break;
        }
    }
    match state.gap() {
        None => Ok(()),
        Some(_) => Err(RestoreError::File(InspectError::Content {
            path: plan.file.clone(),
            problem: "it changed while it was being read".to_owned(),
        })),
    }
}

/// Moves the staged files to where a member expects them.
fn move_into_place(staging: &Path, directory: &Path) -> Result<(), FileIoError> {
    let mut parts: Vec<_> = fs::read_dir(staging)
        .map_err(disk::io_error_at("list", staging))?
        .flatten()
        .map(|entry| entry.file_name())
        .collect();
    parts.sort_by_key(|name| match name.to_str() {
        Some(LOG) => 0,
        Some(IDENTITY) => 2,
        _ => 1,
    });
    for part in parts {
        let to = directory.join(&part);
        fs::rename(staging.join(&part), &to).map_err(disk::io_error_at("move into place", &to))?;
        disk::sync_dir(directory)?;
    }
    disk::remove_if_exists(staging)?;
    disk::sync_dir(directory)
}
