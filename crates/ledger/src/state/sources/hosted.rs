//! Hosted repositories whose refs are in the ledger and whose objects are artifacts
//! (docs/design/storage.md#hosted-repositories).
//!
//! ```text
//! Begin --> the member stores blobs --> Push, AddLfsObjects or Compact, or else End
//! ```
//!
//! An open write keeps `oast operator store collect` from deleting blobs that no record names yet.
//! It also ties a push to the repository that it was checked against, because a release removes it.
//!
//! No change removes a Git object, so what a member has checked against older packs stays true.

pub(crate) mod refs;

use std::collections::BTreeMap;
use std::time::Duration;

use oast_model::digest::Digest;
use oast_model::names::TeamName;
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};
use crate::table::RecordTable;
pub use refs::{HostedRef, HostedRefUpdate};

/// Packs of one repository. Compaction keeps their number far below this.
pub(crate) const HOSTED_PACKS_MAX: usize = 256;
/// LFS objects of one repository.
pub(crate) const LFS_OBJECTS_MAX: usize = 100_000;
/// LFS objects in one command.
pub const LFS_BATCH_MAX: usize = 1_000;
/// The leader ends a write after this long, because its member has probably died.
pub const HOSTED_WRITE_TTL: Duration = Duration::from_secs(6 * 60 * 60);
/// Open writes of one repository.
const WRITES_MAX: usize = 256;
/// The branch that the `HEAD` of a new repository names.
pub const FIRST_HEAD: &str = "main";

/// A pack or an LFS object in the artifact store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedBlob {
    /// Its address.
    pub blob: Digest,
    /// Its length.
    pub bytes: u64,
}

/// A hosted repository, without its refs and LFS objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedRecord {
    /// The default branch, which need not exist.
    pub head: String,
    /// Together they hold every object that was ever pushed. No delta refers to another pack.
    pub packs: Vec<HostedBlob>,
    /// When each open write began.
    pub writes: BTreeMap<u64, Timestamp>,
    refs: usize,
    lfs_objects: usize,
}

/// A change of a hosted repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedChange {
    /// The repository's key, as in `farm:KEY`.
    pub repository: String,
    /// Whether it copies from the folder. An import that arrives after the migration would undo
    /// pushes, so it is refused.
    pub is_import: bool,
    /// What changes.
    pub action: HostedAction,
}

/// What changes in a hosted repository. `write` is a random number that the member chooses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostedAction {
    /// Opens a write, and creates the repository if it is new.
    Begin {
        /// The write.
        write: u64,
        /// The owner that the member has authorized the caller for.
        team: TeamName,
    },
    /// Ends a write without a change.
    End {
        /// The write.
        write: u64,
    },
    /// Ends a write, adds its pack and changes all of the refs or none.
    Push {
        /// The write.
        write: u64,
        /// Absent if the repository has all objects.
        pack: Option<HostedBlob>,
        /// By full name.
        updates: BTreeMap<String, HostedRefUpdate>,
    },
    /// Ends a write and adds LFS objects.
    AddLfsObjects {
        /// The write.
        write: u64,
        /// By SHA-256; at most [`LFS_BATCH_MAX`].
        objects: BTreeMap<String, HostedBlob>,
    },
    /// Ends a write and replaces packs by one with the same objects.
    Compact {
        /// The write.
        write: u64,
        /// The packs that were merged.
        replaced: Vec<Digest>,
        /// The result.
        pack: HostedBlob,
    },
    /// Sets the default branch.
    SetHead {
        /// Its short name.
        branch: String,
    },
    /// Removes what an abandoned migration has imported.
    Discard,
}

impl Ledger {
    /// Whether hosted repositories are in the ledger and the store, and not in `git_dir`.
    pub fn hosts_repositories(&self) -> bool {
        self.store_account().is_some() || self.farm().keeps_repositories
    }

    /// The repositories that have been written to, by key.
    pub fn hosted_records(&self) -> &RecordTable<String, HostedRecord> {
        &self.hosted_records
    }

    /// The keys of all hosted repositories with their owners, also if no Repository names them now.
    pub fn hosted_owners(&self) -> BTreeMap<String, TeamName> {
        let specs = self.repositories.iter().map(|(_, record)| &record.spec);
        let hosted_keys = specs.filter_map(|spec| spec.hosted());
        let keys = hosted_keys.chain(self.hosted.keys().map(String::as_str));
        keys.filter_map(|key| Some((key.to_owned(), self.owner_of_hosted(key)?.clone())))
            .collect()
    }

    /// The LFS object with this SHA-256.
    pub fn lfs_object(&self, repository: &str, oid: &str) -> Option<HostedBlob> {
        let key = (repository.to_owned(), oid.to_owned());
        self.lfs_objects.get(&key).copied()
    }

    /// A repository's LFS objects with their SHA-256.
    pub fn lfs_objects_of<'a>(
        &'a self,
        repository: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a HostedBlob)> {
        rows_of(&self.lfs_objects, repository, "")
    }

    /// When the oldest open write began.
    pub fn oldest_hosted_write(&self) -> Option<Timestamp> {
        let records = self.hosted_records.iter();
        let open_writes = records.flat_map(|(_, record)| record.writes.values());
        open_writes.min().copied()
    }

    /// Checks a push before its pack is stored. [`HostedAction::Push`] checks it again.
    ///
    /// # Errors
    /// The write has ended, a ref has moved, or the push exceeds a limit.
    pub fn check_hosted_push(
        &self,
        repository: &str,
        write: u64,
        has_pack: bool,
        updates: &BTreeMap<String, HostedRefUpdate>,
    ) -> Result<(), CommandRejection> {
        let record = end_write(self.hosted_records.get(repository), write)?;
        check_pack_count(record.packs.len() + usize::from(has_pack))?;
        refs::check_updates(self, repository, record.refs, updates).map(drop)
    }

    /// Checks before their upload that a repository can take this many new LFS objects.
    ///
    /// # Errors
    /// It would exceed its limit.
    pub fn check_new_lfs_objects(
        &self,
        repository: &str,
        count: usize,
    ) -> Result<(), CommandRejection> {
        let record = self.hosted_records.get(repository);
        check_lfs_count(record.map_or(0, |record| record.lfs_objects) + count)
    }
}

/// Checks that the ledger can hold a repository with these refs and this many LFS objects.
///
/// # Errors
/// It exceeds a limit.
pub fn check_hosted_limits(
    refs: &BTreeMap<String, HostedRef>,
    lfs_objects: usize,
) -> Result<(), CommandRejection> {
    refs::check_count(refs.len())?;
    refs.keys().try_for_each(|name| refs::check_name(name))?;
    check_lfs_count(lfs_objects)
}

fn check_lfs_count(count: usize) -> Result<(), CommandRejection> {
    if count > LFS_OBJECTS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "a repository can have at most {LFS_OBJECTS_MAX} LFS objects, not {count}: use another repository or LFS server"
        )));
    }
    Ok(())
}

/// A repository's rows whose names start with `prefix`, in order.
fn rows_of<'a, V>(
    table: &'a RecordTable<(String, String), V>,
    repository: &'a str,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a V)>
where
    V: Clone + Serialize + serde::de::DeserializeOwned,
{
    let rows = table.iter_from((repository.to_owned(), prefix.to_owned()));
    rows.take_while(move |((owner, name), _)| owner == repository && name.starts_with(prefix))
        .map(|((_, name), value)| (name.as_str(), value))
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn wrong_state(why: &str) -> CommandRejection {
    CommandRejection::WrongState(why.to_owned())
}

/// Applies [`crate::state::Command::ChangeHosted`].
pub(crate) fn change_hosted(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    change: HostedChange,
) -> Result<CommandReply, CommandRejection> {
    let is_open = match (&change.action, change.is_import) {
        (HostedAction::End { .. }, _) => true,
        (HostedAction::Discard, _) => !ledger.hosts_repositories() && !ledger.is_store_migrating(),
        (_, true) => !ledger.hosts_repositories() && ledger.is_store_migrating(),
        (_, false) => ledger.hosts_repositories(),
    };
    if !is_open {
        return Err(wrong_state(
            "the location of hosted repositories has changed",
        ));
    }
    let key = change.repository;
    let before = ledger.hosted_records.get(&key).cloned();
    let after = match change.action {
        HostedAction::Begin { write, team } => {
            if ledger.owner_of_hosted(&key) != Some(&team) {
                return Err(wrong_state("the repository was released"));
            }
            Some(begin_write(before.clone(), write, cx.now)?)
        }
        HostedAction::End { write } => before.clone().map(|mut record| {
            record.writes.remove(&write);
            record
        }),
        HostedAction::Push {
            write,
            pack,
            updates,
        } => {
            let mut record = end_write(before.as_ref(), write)?;
            add_pack(&mut record, pack)?;
            record.refs = refs::apply_updates(ledger, &key, record.refs, updates)?;
            ledger.hosted_records.insert(key, record);
            return Ok(CommandReply::Done);
        }
        HostedAction::AddLfsObjects { write, objects } => {
            let mut record = end_write(before.as_ref(), write)?;
            record.lfs_objects = add_lfs_objects(ledger, &key, record.lfs_objects, objects)?;
            Some(record)
        }
        HostedAction::Compact {
            write,
            replaced,
            pack,
        } => {
            let mut record = end_write(before.as_ref(), write)?;
            let count = record.packs.len();
            record.packs.retain(|pack| !replaced.contains(&pack.blob));
            if count - record.packs.len() != replaced.len() {
                return Err(wrong_state("another member has merged these packs"));
            }
            add_pack(&mut record, Some(pack))?;
            Some(record)
        }
        HostedAction::SetHead { branch } => {
            refs::check_name(&format!("refs/heads/{branch}"))?;
            before.clone().map(|record| HostedRecord {
                head: branch,
                ..record
            })
        }
        HostedAction::Discard => None,
    };
    match after {
        after if after == before => return Ok(CommandReply::Unchanged),
        Some(record) => ledger.hosted_records.insert(key, record),
        None => remove_repository(ledger, &key),
    }
    Ok(CommandReply::Done)
}

fn begin_write(
    record: Option<HostedRecord>,
    write: u64,
    now: Timestamp,
) -> Result<HostedRecord, CommandRejection> {
    let mut record = record.unwrap_or_else(|| HostedRecord {
        head: FIRST_HEAD.to_owned(),
        packs: Vec::new(),
        writes: BTreeMap::new(),
        refs: 0,
        lfs_objects: 0,
    });
    record.writes.entry(write).or_insert(now);
    if record.writes.len() > WRITES_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "the repository is receiving {WRITES_MAX} pushes and uploads: try again later"
        )));
    }
    Ok(record)
}

/// The record without this write, which must be open.
fn end_write(record: Option<&HostedRecord>, write: u64) -> Result<HostedRecord, CommandRejection> {
    let open = record.filter(|record| record.writes.contains_key(&write));
    let ended_error = || wrong_state("the repository was released, or the transfer took too long");
    let mut record = open.ok_or_else(ended_error)?.clone();
    record.writes.remove(&write);
    Ok(record)
}

fn add_pack(record: &mut HostedRecord, pack: Option<HostedBlob>) -> Result<(), CommandRejection> {
    let new = pack.filter(|pack| !record.packs.contains(pack));
    record.packs.extend(new);
    check_pack_count(record.packs.len())
}

fn check_pack_count(count: usize) -> Result<(), CommandRejection> {
    if count > HOSTED_PACKS_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "the repository has {HOSTED_PACKS_MAX} packs that the leader has not merged: try again later, or check the leader's log"
        )));
    }
    Ok(())
}

/// Returns the new number of objects.
fn add_lfs_objects(
    ledger: &mut Ledger,
    repository: &str,
    count: usize,
    objects: BTreeMap<String, HostedBlob>,
) -> Result<usize, CommandRejection> {
    if objects.len() > LFS_BATCH_MAX || !objects.keys().all(|oid| is_hex(oid, 64)) {
        return Err(CommandRejection::Forbidden(format!(
            "one command can add at most {LFS_BATCH_MAX} LFS objects, each named by its SHA-256"
        )));
    }
    let is_new = |oid: &&String| ledger.lfs_object(repository, oid).is_none();
    let count = count + objects.keys().filter(is_new).count();
    check_lfs_count(count)?;
    for (oid, object) in objects {
        let key = (repository.to_owned(), oid);
        ledger.lfs_objects.insert(key, object);
    }
    Ok(count)
}

/// Forgets a repository, so that its blobs are collected.
pub(crate) fn remove_repository(ledger: &mut Ledger, repository: &str) {
    let key = |name: &str| (repository.to_owned(), name.to_owned());
    let refs = rows_of(&ledger.hosted_refs, repository, "");
    for name in refs.map(|(name, _)| key(name)).collect::<Vec<_>>() {
        ledger.hosted_refs.remove(&name);
    }
    let objects = rows_of(&ledger.lfs_objects, repository, "");
    for oid in objects.map(|(oid, _)| key(oid)).collect::<Vec<_>>() {
        ledger.lfs_objects.remove(&oid);
    }
    ledger.hosted_records.remove(&repository.to_owned());
}
