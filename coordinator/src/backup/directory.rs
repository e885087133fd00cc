//! A backup directory: its layout, and which backups it keeps.
//!
//! ```text
//! oast-backup.json             the format, and whose backups these are
//! backups/<id>/state.oast      a snapshot, as `oast operator snapshot save` writes it
//! backups/<id>/index.json      the files that belong to it (index.rs)
//! backups/<id>/summary.json    what both hold, and their checksums
//! objects/                     the files of all backups (pool.rs)
//! partial/                     work in progress, which no reader looks at
//! ```
//!
//! A backup enters and leaves `backups/` by one rename.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use oast_artifacts::Digest;
use oast_daemon::clock::Clock;
use oast_daemon::lock::{DirLock, LockError};
use oast_daemon::telemetry::error_chain;
use oast_model::time::Timestamp;
use oast_replication::store::disk::{self, io_error_at};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::FarmBackupError;
use super::index::{BackupArea, BackupIndex};
use super::pool::{ObjectPool, key_of, sorted_child_paths};
use crate::operations::inspect::BackupContents;

/// The format that is written, and the highest one that is read.
const FORMAT: u32 = 1;
const LABEL: &str = "oast-backup.json";
const BACKUPS: &str = "backups";
const OBJECTS: &str = "objects";
const PARTIAL: &str = "partial";
const STATE: &str = "state.oast";
const INDEX: &str = "index.json";
const SUMMARY: &str = "summary.json";
/// What a directory may hold before its first backup.
const BEFORE_LABEL: [&str; 6] = [
    "lost+found",
    "lock",
    "incarnation",
    "incarnation.new",
    "oast-backup.tmp",
    PARTIAL,
];
/// A backup holds every team's sources and logs.
const PRIVATE: u32 = 0o700;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DirectoryLabel {
    format: u32,
    farm: String,
    store_id: String,
}

/// A number of files, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCount {
    /// Files.
    pub files: u64,
    /// Bytes.
    pub bytes: u64,
}

/// What one backup holds. It follows from the snapshot and the index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupSummary {
    /// The time of the snapshot, in a form that sorts.
    pub id: String,
    /// The farm's name.
    pub farm: String,
    /// The time of the snapshot, in Unix milliseconds.
    pub made_at_ms: u64,
    /// The version of the member that made the snapshot.
    pub made_by: String,
    /// The account that holds the artifacts and logs, if the backup does not.
    pub relies_on: Option<String>,
    /// The fingerprint of the key that a restore needs.
    pub encryption_key: String,
    /// Files that the farm lacked. A complete backup has none.
    pub gaps: u64,
    /// The length of the snapshot.
    pub state_bytes: u64,
    /// Chunks, manifests and small records. With an account, these include hosted repositories.
    pub artifacts: FileCount,
    /// Logs.
    pub logs: FileCount,
    /// Files of the folder of hosted repositories.
    pub repositories: FileCount,
    /// The number of hosted repositories that are part of the state and the artifacts instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repositories_in_ledger: Option<usize>,
    state_checksum: Digest,
    index_checksum: Digest,
}

impl BackupSummary {
    pub(super) fn of(
        state: &BackupContents,
        index: &BackupIndex,
        checksum: Digest,
    ) -> BackupSummary {
        let [mut artifacts, mut logs, mut repositories] = [FileCount::default(); 3];
        for entry in &index.entries {
            let count = match entry.area {
                BackupArea::Git => &mut repositories,
                BackupArea::Store if entry.is_log() => &mut logs,
                BackupArea::Store => &mut artifacts,
            };
            count.files += 1;
            count.bytes = count.bytes.saturating_add(entry.size);
        }
        let header = &state.header;
        let time = Timestamp::from_millis(header.made_at_ms).to_string();
        BackupSummary {
            id: time.replace(['-', ':'], ""),
            farm: header.farm.clone(),
            made_at_ms: header.made_at_ms,
            made_by: header.made_by.clone(),
            relies_on: index.account.clone().filter(|_| index.state_only),
            encryption_key: index.encryption_key.clone(),
            gaps: index.gaps.len() as u64,
            state_bytes: state.length,
            artifacts,
            logs,
            repositories,
            repositories_in_ledger: index.repositories_in_ledger,
            state_checksum: Digest::from_bytes(state.checksum),
            index_checksum: checksum,
        }
    }

    /// The bytes that the backup holds, including those that it shares with others.
    pub fn bytes(&self) -> u64 {
        let files = [self.artifacts, self.logs, self.repositories].map(|count| count.bytes);
        let own_files = files.into_iter().filter(|_| self.relies_on.is_none());
        own_files.fold(self.state_bytes, u64::saturating_add)
    }

    pub(super) fn index_checksum(&self) -> Digest {
        self.index_checksum
    }
}

/// A directory of backups, for reading. It may be on read-only media.
#[derive(Clone, Debug)]
pub struct BackupDirectory {
    root: PathBuf,
}

impl BackupDirectory {
    /// The names that backups create in their directory.
    pub const PARTS: [&'static str; 6] = [LABEL, BACKUPS, OBJECTS, PARTIAL, "lock", "incarnation"];

    /// Opens a directory that `oast operator backup create` wrote.
    ///
    /// # Errors
    /// It holds no backups, or those of a newer format.
    pub fn open(root: &Path) -> Result<BackupDirectory, FarmBackupError> {
        let root = root.to_owned();
        let directory = BackupDirectory { root };
        match directory.label()? {
            Some(_) => Ok(directory),
            None if !directory.root.exists() => Err(FarmBackupError::Refused(format!(
                "{} does not exist: specify the directory that was passed to `oast operator \
                 backup create`",
                directory.root.display()
            ))),
            None => Err(FarmBackupError::Refused(format!(
                "{} does not contain {LABEL}: specify the directory that was passed to `oast \
                 operator backup create`",
                directory.root.display()
            ))),
        }
    }

    fn label(&self) -> Result<Option<DirectoryLabel>, FarmBackupError> {
        let path = self.root.join(LABEL);
        let Some(text) = disk::read_text(&path)? else {
            return Ok(None);
        };
        let label: DirectoryLabel = parse_json(&path, text.as_bytes())?;
        if label.format > FORMAT {
            return Err(FarmBackupError::Refused(format!(
                "{} has format {}, but this binary only supports formats up to {FORMAT}: use a \
                 newer `oast`",
                self.root.display(),
                label.format
            )));
        }
        Ok(Some(label))
    }

    /// The ids of the finished backups, oldest first.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn ids(&self) -> Result<Vec<String>, FarmBackupError> {
        let paths = sorted_child_paths(&self.root.join(BACKUPS))?;
        let folders = paths.iter().filter(|path| path.is_dir());
        let names = folders.filter_map(|path| path.file_name()?.to_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// The backup with this id, or else the newest.
    pub(super) fn select(&self, id: Option<&str>) -> Result<String, FarmBackupError> {
        let (mut ids, root) = (self.ids()?, self.root.display());
        ids.retain(|found| id.is_none_or(|id| id == found));
        ids.pop().ok_or_else(|| {
            FarmBackupError::Refused(match id {
                Some(id) => format!("{root} has no backup {id}: see `oast operator backup list`"),
                None => format!(
                    "{root} has no finished backup: run `oast operator backup create` again to \
                     resume an interrupted backup"
                ),
            })
        })
    }

    /// Whether a backup is being written, or was interrupted.
    pub fn has_partial(&self) -> bool {
        self.root.join(PARTIAL).exists()
    }

    /// What a backup says about itself, unverified.
    ///
    /// # Errors
    /// Its summary is missing or damaged.
    pub fn summary(&self, id: &str) -> Result<BackupSummary, FarmBackupError> {
        let path = self.summary_path(id);
        parse_json(&path, &fs::read(&path).map_err(io_error_at("read", &path))?)
    }

    /// A backup's index, which must be the one that its summary names.
    pub(super) fn index(&self, id: &str) -> Result<BackupIndex, FarmBackupError> {
        let path = self.index_path(id);
        let json = fs::read(&path).map_err(io_error_at("read", &path))?;
        let parsed = match Digest::of(&json) == self.summary(id)?.index_checksum {
            true => BackupIndex::parse(&json),
            false => Err(format!("its checksum does not match {SUMMARY}")),
        };
        parsed.map_err(|problem| FarmBackupError::Damaged { path, problem })
    }

    /// The file that lists everything that a backup holds or relies on.
    pub fn index_path(&self, id: &str) -> PathBuf {
        self.folder(id).join(INDEX)
    }

    pub(super) fn summary_path(&self, id: &str) -> PathBuf {
        self.folder(id).join(SUMMARY)
    }

    pub(super) fn state_path(&self, id: &str) -> PathBuf {
        self.folder(id).join(STATE)
    }

    fn folder(&self, id: &str) -> PathBuf {
        self.root.join(BACKUPS).join(id)
    }

    pub(super) fn pool(&self) -> ObjectPool {
        ObjectPool(self.root.join(OBJECTS))
    }
}

/// A directory of backups that only this process changes.
#[derive(Debug)]
pub struct WritableBackups {
    /// The directory.
    pub directory: BackupDirectory,
    _lock: DirLock,
}

impl WritableBackups {
    /// Creates the directory if its parent exists, and locks it.
    ///
    /// # Errors
    /// It holds other files, is in use, or cannot be written.
    pub fn lock(root: &Path, clock: &dyn Clock) -> Result<WritableBackups, FarmBackupError> {
        let directory = BackupDirectory {
            root: root.to_owned(),
        };
        // Without its parent, the volume for backups is probably not mounted.
        if let Err(err) = DirBuilder::new().mode(PRIVATE).create(root)
            && !root.is_dir()
        {
            return Err(io_error_at("create the backup directory", root)(err).into());
        }
        // Listed first, because another process may write the label and more at any moment.
        let mut entries = sorted_child_paths(root)?;
        entries.retain(|path| !BEFORE_LABEL.iter().any(|name| path.ends_with(name)));
        if let (None, Some(other)) = (directory.label()?, entries.first()) {
            return Err(FarmBackupError::Refused(format!(
                "{} is not part of a backup: specify an empty or new directory",
                other.display()
            )));
        }
        let lock = DirLock::acquire(root, "backup", clock).map_err(|err| match err {
            LockError::Held { dir, holder } => FarmBackupError::Busy { path: dir, holder },
            err => FarmBackupError::Lock(err),
        })?;
        Ok(WritableBackups {
            directory,
            _lock: lock,
        })
    }

    /// The folder for unfinished files.
    pub(super) fn scratch(&self) -> PathBuf {
        self.directory.root.join(PARTIAL)
    }

    /// Discards the unfinished files of an earlier backup, and returns the place for the snapshot.
    pub(super) fn begin(&self) -> Result<PathBuf, FarmBackupError> {
        disk::remove_if_exists(&self.scratch())?;
        make_private(&self.scratch())?;
        Ok(self.scratch().join(STATE))
    }

    /// Marks the directory as this farm's. Files of two farms could have one name and size.
    pub(super) fn claim(&self, farm: &str, store_id: &str) -> Result<(), FarmBackupError> {
        let root = &self.directory.root;
        let own = DirectoryLabel {
            format: FORMAT,
            farm: farm.to_owned(),
            store_id: store_id.to_owned(),
        };
        match self.directory.label()? {
            None => disk::replace_file(&root.join(LABEL), &to_pretty_json(&own))?,
            Some(found) if found == own => {}
            Some(found) => {
                return Err(FarmBackupError::Refused(format!(
                    "{} contains backups of farm {} with store {}, but this is farm {farm} with \
                     store {store_id}: choose another directory",
                    root.display(),
                    found.farm,
                    found.store_id
                )));
            }
        }
        make_private(&root.join(OBJECTS))?;
        make_private(&root.join(BACKUPS))
    }

    /// Makes the snapshot in [`WritableBackups::begin`]'s place a backup. The pool has its files.
    pub(super) fn commit(
        &self,
        state: &BackupContents,
        index: &BackupIndex,
    ) -> Result<BackupSummary, FarmBackupError> {
        let (scratch, json) = (self.scratch(), index.to_json());
        let summary = BackupSummary::of(state, index, Digest::of(&json));
        for (name, bytes) in [(INDEX, json), (SUMMARY, to_pretty_json(&summary))] {
            let path = scratch.join(name);
            fs::write(&path, bytes).map_err(io_error_at("write", &path))?;
        }
        self.directory.pool().sync()?;
        disk::sync_tree(&scratch)?;
        let folder = self.directory.folder(&summary.id);
        fs::rename(&scratch, &folder).map_err(io_error_at("move into place", &folder))?;
        disk::sync_dir(&self.directory.root.join(BACKUPS))?;
        Ok(summary)
    }

    /// Keeps `newest` and further backups up to `keep` of each kind, and returns the ids of those
    /// that it removes. Backups with gaps or without files never displace the others.
    ///
    /// # Errors
    /// The directory cannot be changed, or a backup's description is damaged.
    pub fn prune(&self, keep: u32, newest: &str) -> Result<Vec<String>, FarmBackupError> {
        let directory = &self.directory;
        let mut ids = directory.ids()?;
        // A member's clock may have been set back.
        ids.sort_by_key(|id| id == newest);
        let (mut counts, mut removed, mut referenced_keys) =
            (BTreeMap::new(), Vec::new(), HashSet::new());
        for id in ids.into_iter().rev() {
            // Without its description, the files that a backup needs are unknown.
            let unknown = |err: FarmBackupError| {
                let (cause, folder) = (error_chain(&err), directory.folder(&id));
                FarmBackupError::Refused(format!(
                    "backups cannot be pruned until you repair or delete {}: {cause}",
                    folder.display()
                ))
            };
            let summary = directory.summary(&id).map_err(unknown)?;
            let kind = (summary.gaps > 0, summary.relies_on.is_some());
            let count: &mut u32 = counts.entry(kind).or_default();
            *count += 1;
            match *count <= keep {
                true => referenced_keys
                    .extend(directory.index(&id).map_err(unknown)?.pooled().map(key_of)),
                false => removed.insert(0, id),
            }
        }
        for id in &removed {
            let (folder, scratch) = (directory.folder(id), self.scratch());
            fs::rename(&folder, &scratch).map_err(io_error_at("remove", &folder))?;
            disk::sync_dir(&directory.root.join(BACKUPS))?;
            disk::remove_if_exists(&scratch)?;
        }
        directory.pool().sweep(&referenced_keys)?;
        Ok(removed)
    }
}

fn make_private(folder: &Path) -> Result<(), FarmBackupError> {
    disk::make_dir(folder)?;
    // Some network file systems have fixed modes, which their mount options decide.
    let _ = fs::set_permissions(folder, Permissions::from_mode(PRIVATE));
    Ok(())
}

fn to_pretty_json<T: Serialize>(value: &T) -> Vec<u8> {
    let mut json = serde_json::to_vec_pretty(value).expect("it has only strings and numbers");
    json.push(b'\n');
    json
}

fn parse_json<T: DeserializeOwned>(path: &Path, json: &[u8]) -> Result<T, FarmBackupError> {
    serde_json::from_slice(json).map_err(|err| FarmBackupError::Damaged {
        path: path.to_owned(),
        problem: err.to_string(),
    })
}
