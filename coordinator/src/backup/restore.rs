//! Restores a backup for one member, into the places that its configuration names.
//!
//! ```text
//! check everything -> chunks -> manifests, logs, records -> repositories -> ids -> data directory
//! ```
//!
//! Only what the store lacks is written, so the command can be repeated, and the other members find
//! nothing left to copy. The store gets its id last, and members refuse it until then. A container
//! changes its owner only after that, so a restore that fails leaves it to the old cluster.

mod cluster;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use oast_artifacts::{StoreBackend, WriteCondition};
use oast_ledger::state::StoreIdentity;
use oast_replication::store::disk;

use super::error::FarmBackupError::{self, Refused};
use super::index::{BackupArea, BackupEntry, BackupGap, LOGS};
use super::inventory::{CLEANUP_RECORDS, each_object};
use super::pool::PieceSink;
use super::progress::BackupProgress;
use super::repositories::{self, HEAD, repository_of};
use super::service::{BackupRecord, LAST};
use super::verify::{OpenedBackup, find_gaps, require_key};
use crate::config::CoordinatorConfig;
use crate::operations::inspect;
use crate::operations::restore::{self, RestorePlan};
use crate::secrets::seal::SealingKeys;
use crate::shared_folder::{FolderKind, StoreLabel};
use crate::store_place::MOVED_TO;

const STORE_ID: &str = "store-id";
const GIT_ID: &str = "git-id";
/// What a restore creates in a store that is a folder.
const STORE_PARTS: [&str; 8] = [
    "azure",
    "backups",
    "chunks",
    "logs",
    "manifests",
    STORE_ID,
    "tmp",
    "uploads",
];

/// What the operator chooses.
#[derive(Clone, Debug, Default)]
pub struct RestoreChoices {
    /// The members of the new cluster by id. If empty, the configuration's `peers`.
    pub members: BTreeMap<u64, String>,
    /// The farm's encryption key is lost.
    pub without_key: bool,
    /// Files may be missing or damaged.
    pub allow_missing: bool,
}

/// One member's restore, checked and not yet begun.
#[derive(Debug)]
pub struct BackupRestore {
    backup: OpenedBackup,
    plan: RestorePlan,
    store: Arc<dyn StoreBackend>,
    /// The URL of the account to restore into.
    account: Option<String>,
    /// None with an account.
    git_dir: Option<PathBuf>,
    allow_missing: bool,
    has_store_id: bool,
}

impl BackupRestore {
    /// Checks that the backup fits the member and its store. It writes nothing.
    ///
    /// # Errors
    /// The configuration, key, data directory or store does not fit.
    pub fn prepare(
        backup: OpenedBackup,
        config: &CoordinatorConfig,
        store: Arc<dyn StoreBackend>,
        choices: RestoreChoices,
    ) -> Result<BackupRestore, FarmBackupError> {
        let (summary, index) = (&backup.summary, &backup.index);
        if config.farm != summary.farm {
            return Err(Refused(format!(
                "the backup is for farm {0}, but the configuration is for {1}: set `farm = \"{0}\"`",
                summary.farm, config.farm
            )));
        }
        if !choices.without_key {
            let keys = SealingKeys::load(config);
            let keys =
                keys.map_err(|err| Refused(oast_daemon::telemetry::error_chain(&err).to_string()))?;
            require_key(summary, &keys)?;
        }
        let addresses = match choices.members.is_empty() {
            true => config.peers_by_id(),
            false => choices.members,
        };
        let plan = RestorePlan {
            file: backup.directory.state_path(&backup.id),
            directory: config.data_dir.clone(),
            member: own_id(config, &addresses)?,
            members: addresses.keys().copied().collect(),
            addresses,
            cluster: None,
        };
        restore::check_restore_plan(&plan)?;
        let account = store.folder().is_none().then(|| store.location());
        let needs_folder = |entry: &BackupEntry| {
            entry.area == BackupArea::Git || entry.name.starts_with(CLEANUP_RECORDS)
        };
        if account.is_some() && index.entries.iter().any(needs_folder) {
            return Err(Refused(
                "the backup's hosted repositories or Azure cleanup records are stored as a \
                 folder: restore the backup with `store_dir`, then run `oast operator store \
                 migrate`"
                    .to_owned(),
            ));
        }
        let has_store_id = has_id(&*store, &index.store_id)?;
        if let (Some(url), false) = (&summary.relies_on, has_store_id) {
            return Err(Refused(format!(
                "the backup holds only the state and relies on {url}, but {} is neither that \
                 store nor a copy of it: correct `store`",
                store.location()
            )));
        }
        let git_dir = account.is_none().then(|| config.git_dir());
        let restore = BackupRestore {
            backup,
            plan,
            store,
            account,
            git_dir,
            allow_missing: choices.allow_missing,
            has_store_id,
        };
        restore.check_git_id()?;
        restore.accept(restore.backup.index.gaps.clone())?;
        Ok(restore)
    }

    /// This member's id in the new cluster.
    pub fn member(&self) -> u64 {
        self.plan.member
    }

    /// The shared folders, each with the names that the restore may create in it.
    pub fn folders(&self) -> Vec<(PathBuf, BTreeSet<&str>)> {
        let store = self
            .store
            .folder()
            .map(|folder| folder.as_std_path().to_owned());
        let store = store.map(|folder| (folder, STORE_PARTS.into()));
        let names = || {
            self.entries(BackupArea::Git)
                .map(repository_of)
                .chain([GIT_ID])
        };
        let git = self
            .git_dir
            .clone()
            .map(|folder| (folder, names().collect()));
        store.into_iter().chain(git).collect()
    }

    /// Writes what the store and the folder of repositories lack. Returns what stays missing.
    ///
    /// # Errors
    /// They cannot be written, or files are missing and that was not allowed.
    pub fn fill(&self, progress: &BackupProgress) -> Result<Vec<BackupGap>, FarmBackupError> {
        let (index, mut gaps) = (&self.backup.index, self.backup.missing_in(&*self.store)?);
        gaps.extend(index.gaps.clone());
        let missing_entries = self.lacking_in_store()?;
        let hosted = self.lacking_repositories();
        progress.begin(&[&missing_entries[..], &hosted[..]].concat());
        let is_chunk = |entry: &&BackupEntry| entry.name.starts_with("chunks/");
        // A manifest promises that its chunks are there.
        let (chunks, others): (Vec<&BackupEntry>, _) =
            missing_entries.into_iter().partition(is_chunk);
        gaps.extend(find_gaps(&chunks, |entry| self.put(entry, progress))?);
        let gaps = self.accept(gaps)?;
        let mut gaps = [gaps, find_gaps(&others, |entry| self.put(entry, progress))?].concat();
        if let Some(folder) = &self.git_dir {
            gaps = self.write_repositories(folder, &hosted, gaps, progress)?;
            self.write_cleanup_records()?;
        }
        let gaps = self.accept(gaps)?;
        if let Some(folder) = &self.git_dir {
            let id = format!("{}\n", self.identity().git);
            if FolderKind::Git
                .read_id(folder)
                .is_ok_and(|found| found.is_none())
            {
                disk::make_dir(folder)?;
                disk::replace_file(&folder.join(GIT_ID), id.as_bytes())?;
            }
        }
        // It would send a local cloud to the account that the farm had moved to.
        self.store.delete(&[(MOVED_TO.to_owned(), None)])?;
        if gaps.is_empty() {
            self.record_backup()?;
        }
        if !self.has_store_id {
            let id = index.store_id.clone();
            StoreLabel { id, owner: None }.write(&*self.store, WriteCondition::Always)?;
        }
        Ok(gaps)
    }

    /// Tells the restored farm that it has a complete backup, unless the store knows of one.
    fn record_backup(&self) -> Result<(), FarmBackupError> {
        if self.store.stat(LAST)?.is_some() {
            return Ok(());
        }
        let summary = &self.backup.summary;
        let record = BackupRecord {
            made_at_ms: summary.made_at_ms,
            bytes: summary.bytes(),
            state_only: summary.relies_on.is_some(),
            by: "the farm before its restore".to_owned(),
        };
        let json = serde_json::to_vec(&record).expect("a record has only strings and numbers");
        Ok(self.store.put(LAST, json.into(), WriteCondition::Always)?)
    }

    /// The ids that the restored farm expects. A farm from an account has none for `git_dir` yet.
    fn identity(&self) -> StoreIdentity {
        let index = &self.backup.index;
        let git = [&index.git_id, &index.store_id]
            .into_iter()
            .find(|id| !id.is_empty());
        StoreIdentity {
            artifacts: index.store_id.clone(),
            git: git.cloned().unwrap_or_default(),
        }
    }

    fn check_git_id(&self) -> Result<(), FarmBackupError> {
        let Some(folder) = &self.git_dir else {
            return Ok(());
        };
        match FolderKind::Git
            .read_id(folder)
            .map_err(disk::io_error_at("read", folder))?
        {
            Some(id) if id != self.identity().git => {
                Err(other_farm_error(&folder.display().to_string(), &id))
            }
            _ => Ok(()),
        }
    }

    /// Passes gaps on if they are allowed.
    fn accept(&self, gaps: Vec<BackupGap>) -> Result<Vec<BackupGap>, FarmBackupError> {
        match gaps.is_empty() || self.allow_missing {
            true => Ok(gaps),
            false => Err(FarmBackupError::Incomplete(gaps)),
        }
    }

    fn entries(&self, area: BackupArea) -> impl Iterator<Item = &BackupEntry> {
        let entries = self.backup.index.entries.iter();
        entries.filter(move |entry| entry.area == area)
    }

    /// Whether the store has an artifact that no restore of this backup has written. A farm below
    /// cluster version 4 uses a folder without an id.
    fn has_other_artifacts(&self) -> Result<bool, FarmBackupError> {
        let own: HashSet<&str> = self
            .entries(BackupArea::Store)
            .map(|entry| entry.name.as_str())
            .collect();
        let mut has_other = false;
        each_object(&*self.store, "manifests/", |found| {
            has_other |= !own.contains(found.name.as_str());
        })?;
        Ok(has_other)
    }

    fn lacking_in_store(&self) -> Result<Vec<&BackupEntry>, FarmBackupError> {
        let state_only = self.backup.index.state_only;
        let store_entries = self.entries(BackupArea::Store);
        let store_entries = store_entries.filter(|entry| !state_only || entry.content.is_some());
        let mut lacking: HashMap<&str, &BackupEntry> = store_entries
            .map(|entry| (entry.name.as_str(), entry))
            .collect();
        for prefix in ["chunks/", "manifests/", LOGS, "uploads/", CLEANUP_RECORDS] {
            each_object(&*self.store, prefix, |found| {
                let is_whole = |entry: &&BackupEntry| match entry.object() {
                    Some(_) => found.size == entry.size,
                    None => !entry.is_log() || found.size >= entry.size,
                };
                if lacking.get(found.name.as_str()).is_some_and(is_whole) {
                    lacking.remove(found.name.as_str());
                }
            })?;
        }
        Ok(lacking.into_values().collect())
    }

    /// A repository that exists is left alone, because its refs may be newer.
    fn lacking_repositories(&self) -> Vec<&BackupEntry> {
        let Some(folder) = &self.git_dir else {
            return Vec::new();
        };
        let mut names: BTreeSet<&str> = self.entries(BackupArea::Git).map(repository_of).collect();
        names.retain(|name| !folder.join(name).join(HEAD).exists());
        let entries = self.entries(BackupArea::Git);
        entries
            .filter(|entry| names.contains(repository_of(entry)))
            .collect()
    }

    /// Passes an entry's bytes to `take`, and then returns what is wrong with them.
    fn read(
        &self,
        entry: &BackupEntry,
        progress: &BackupProgress,
        take: &mut PieceSink<'_>,
    ) -> Result<Option<String>, FarmBackupError> {
        let mut counted = |piece: &[u8]| {
            progress.advance(piece.len() as u64);
            take(piece)
        };
        match &entry.content {
            Some(content) => counted(&content.0).map(|()| None),
            None => self.backup.directory.pool().read(entry, &mut counted),
        }
    }

    /// Writes one object of the store, unless its copy in the backup is of no use.
    fn put(
        &self,
        entry: &BackupEntry,
        progress: &BackupProgress,
    ) -> Result<Option<String>, FarmBackupError> {
        if entry.is_log() {
            return self.append_log(entry, progress);
        }
        let mut whole = Vec::new();
        let problem = self.read(entry, progress, &mut |piece| {
            whole.extend_from_slice(piece);
            Ok(())
        })?;
        if problem.is_none() {
            self.store
                .put(&entry.name, whole.into(), WriteCondition::Always)?;
        }
        Ok(problem)
    }

    fn append_log(
        &self,
        entry: &BackupEntry,
        progress: &BackupProgress,
    ) -> Result<Option<String>, FarmBackupError> {
        // An append cannot be taken back, so the file is checked first.
        if let Some(problem) = self.backup.directory.pool().check(entry)? {
            return Ok(Some(problem));
        }
        let (mut length, mut end) = (self.store.append(&entry.name, 0, Bytes::new())?, 0);
        self.read(entry, progress, &mut |piece| {
            end += piece.len() as u64;
            if length < end {
                // An interrupted restore may have written the beginning.
                let new = usize::try_from(end - length)
                    .unwrap_or(usize::MAX)
                    .min(piece.len());
                let rest = Bytes::copy_from_slice(&piece[piece.len() - new..]);
                length = self.store.append(&entry.name, end - new as u64, rest)?;
            }
            Ok(())
        })
    }

    /// Writes each repository under a name that no URL reaches, and renames them all at the end.
    fn write_repositories(
        &self,
        folder: &Path,
        entries: &[&BackupEntry],
        mut gaps: Vec<BackupGap>,
        progress: &BackupProgress,
    ) -> Result<Vec<BackupGap>, FarmBackupError> {
        let drafts = folder.join(".restore");
        disk::remove_if_exists(&drafts)?;
        gaps.extend(find_gaps(entries, |entry| {
            let path = drafts.join(&entry.name);
            repositories::write_file(&path, |take| self.read(entry, progress, take))
        })?);
        let gaps = self.accept(gaps)?;
        let names: BTreeSet<&str> = entries.iter().map(|entry| repository_of(entry)).collect();
        for name in names {
            repositories::publish_repository(&drafts.join(name), &folder.join(name))?;
        }
        disk::remove_if_exists(&drafts)?;
        Ok(gaps)
    }

    /// A farm with an account has them in its ledger, and one with a folder looks in its store.
    fn write_cleanup_records(&self) -> Result<(), FarmBackupError> {
        if self.backup.index.account.is_none() || self.pending()?.is_some() {
            return Ok(());
        }
        let (_, machine) = inspect::read_backup(&self.plan.file)?;
        for (name, text) in machine.ledger().restorable_cleanup_records() {
            let (name, text) = (format!("{CLEANUP_RECORDS}{name}.json"), text.to_owned());
            self.store.put(&name, text.into(), WriteCondition::Always)?;
        }
        Ok(())
    }
}

/// The member's id. A configuration with `join` has none, and is recognized by its address.
fn own_id(
    config: &CoordinatorConfig,
    members: &BTreeMap<u64, String>,
) -> Result<u64, FarmBackupError> {
    if config.join.is_empty() {
        let configured_address = members.get(&config.member);
        let api = format!(":{}", config.listen.port());
        let is_api = |address: &&String| {
            address.ends_with(&api) && config.advertise.as_ref() != Some(*address)
        };
        let internal = config.tls.as_ref().map(|tls| tls.listen.port());
        return match (configured_address.filter(is_api), internal) {
            (Some(address), Some(port)) if port != config.listen.port() => Err(Refused(format!(
                "{address} uses this member's API port: list the members with their internal \
                 ports (this member's is {port})"
            ))),
            _ => Ok(config.member),
        };
    }
    let own = members
        .iter()
        .find(|(_, address)| config.advertise.as_ref() == Some(address));
    own.map(|(id, _)| *id).ok_or_else(|| {
        let own = config.advertise.as_deref().unwrap_or("HOST:PORT");
        Refused(match members.is_empty() {
            true => format!(
                "the configuration uses `join`, so it does not list the members: pass --members \
                 and include this member's `advertise` address, as in --members 1={own}"
            ),
            false => format!(
                "--members does not include this member's `advertise` address, {own}: list the \
                 members' internal addresses, not their API addresses"
            ),
        })
    })
}

/// Whether a store has this id. Another id is an error.
fn has_id(store: &dyn StoreBackend, expected_id: &str) -> Result<bool, FarmBackupError> {
    match StoreLabel::read(store)? {
        Some(found) if found.id != expected_id => {
            Err(other_farm_error(&store.location(), &found.id))
        }
        found => Ok(found.is_some()),
    }
}

fn other_farm_error(place: &str, id: &str) -> FarmBackupError {
    Refused(format!(
        "{place} belongs to another farm, with the ID {id}: restore into an empty location"
    ))
}
