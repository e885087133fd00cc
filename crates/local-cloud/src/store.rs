//! The durable state: one small JSON file per record, replaced as a whole.
//!
//! ```text
//! sets/<set>/set.json                 SetRecord
//! sets/<set>/instances/<id>.json      InstanceRecord
//! sets/<set>/state/<id>/<machine>/    what an instance's guest daemon keeps across boots
//! spent.json                          operation ids of deleted resources, next instance number
//! ```
//!
//! A change is written to a temporary file, fsynced and renamed over the old one, and then the
//! directory is fsynced. After a crash, a file therefore holds the complete old or new record. A
//! file that does not parse aborts startup with its path. All calls block; the owner task runs them
//! off the async threads.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::staging::StagedPath;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::record::{InstanceRecord, SetRecord};

/// Maximum number of remembered operation IDs of deleted resources.
pub const SPENT_MAX: usize = 4096;

/// A file of the durable state could not be used.
#[derive(Debug, thiserror::Error)]
pub enum CloudStoreError {
    /// An operating system error.
    #[error("cannot {verb} {path}")]
    Io {
        /// The operation that failed.
        verb: &'static str,
        /// The affected file or directory.
        path: Utf8PathBuf,
        /// The cause.
        #[source]
        err: io::Error,
    },
    /// The content is not what this version writes.
    #[error(
        "cannot read {path}: this version cannot parse the record; move the file elsewhere to \
         continue without it"
    )]
    Parse {
        /// The file.
        path: Utf8PathBuf,
        /// The parser's error.
        #[source]
        err: serde_json::Error,
    },
}

/// State that outlives deleted resources.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SpentIds {
    /// Operation ids of deleted resources, oldest first.
    pub operations: VecDeque<String>,
    /// The number of the next resource.
    pub next_number: u32,
}

impl SpentIds {
    /// Allocates a number that no other resource has ever had. It is consumed even if the resource
    /// is never persisted.
    pub fn allocate_number(&mut self) -> u32 {
        let number = self.next_number;
        self.next_number += 1;
        number
    }

    /// Remembers the operations of a deleted resource.
    pub fn add<'a>(&mut self, operations: impl Iterator<Item = &'a str>) {
        self.operations.extend(operations.map(str::to_owned));
        while self.operations.len() > SPENT_MAX {
            self.operations.pop_front();
        }
    }

    /// Whether a deleted resource accepted this operation.
    #[must_use]
    pub fn seen(&self, operation_id: &str) -> bool {
        self.operations.iter().any(|o| o == operation_id)
    }
}

/// Everything on disk.
#[derive(Debug, Default)]
pub struct LoadedCloud {
    /// The sets, by name.
    pub sets: Vec<SetRecord>,
    /// The instances of all sets.
    pub instances: Vec<InstanceRecord>,
    /// State that outlives deleted resources.
    pub spent: SpentIds,
}

/// The folder of the durable state.
#[derive(Clone, Debug)]
pub struct CloudStore {
    root: Utf8PathBuf,
}

impl CloudStore {
    /// Opens or creates the directory.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(root: &Utf8Path) -> Result<CloudStore, CloudStoreError> {
        let store = CloudStore {
            root: root.to_owned(),
        };
        let sets = store.sets();
        make_folder(&sets)?;
        // Records hold the keys with which instances prove who they are.
        let private = fs::Permissions::from_mode(0o700);
        fs::set_permissions(&sets, private).map_err(io_at("restrict access to", &sets))?;
        Ok(store)
    }

    /// Reads all records.
    ///
    /// # Errors
    /// A file cannot be read or parsed.
    pub fn load(&self) -> Result<LoadedCloud, CloudStoreError> {
        let mut loaded = LoadedCloud {
            spent: read_record(&self.spent())?.unwrap_or_default(),
            ..LoadedCloud::default()
        };
        for folder in list_directory(&self.sets())? {
            // A directory without set.json is a deletion that was interrupted at its last step.
            let Some(set) = read_record::<SetRecord>(&folder.join("set.json"))? else {
                remove_tree(&folder)?;
                continue;
            };
            for path in list_directory(&folder.join("instances"))? {
                match path.extension() {
                    Some("json") => loaded
                        .instances
                        .extend(read_record::<InstanceRecord>(&path)?),
                    // A temporary file left by a process that died.
                    _ => remove_if_exists(&path)?,
                }
            }
            loaded.sets.push(set);
        }
        Ok(loaded)
    }

    /// Makes a set's record durable.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_set(&self, record: &SetRecord) -> Result<(), CloudStoreError> {
        let folder = self.sets().join(&record.spec.name);
        make_folder(&folder.join("instances"))?;
        replace_record(&folder.join("set.json"), record)
    }

    /// Makes an instance's record durable.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_instance(&self, record: &InstanceRecord) -> Result<(), CloudStoreError> {
        replace_record(&self.instance(&record.set, &record.id), record)
    }

    /// Makes the IDs of deleted resources durable.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_spent(&self, spent: &SpentIds) -> Result<(), CloudStoreError> {
        replace_record(&self.spent(), spent)
    }

    /// The directory in which the guest daemon of an instance's current machine keeps its state.
    #[must_use]
    pub fn guest_state(&self, record: &InstanceRecord) -> Utf8PathBuf {
        self.states(&record.set, &record.id).join(record.machine())
    }

    /// Removes the state of an instance's earlier machines. They must have stopped.
    ///
    /// # Errors
    /// A directory cannot be removed.
    pub fn prune_guest_state(&self, record: &InstanceRecord) -> Result<(), CloudStoreError> {
        let current = self.guest_state(record);
        let kept = [crate::guest::journal_folder(&current), current];
        let all = list_directory(&self.states(&record.set, &record.id))?;
        let mut earlier = all.iter().filter(|folder| !kept.contains(folder));
        earlier.try_for_each(|folder| remove_tree(folder))
    }

    /// Removes an instance's record and state.
    ///
    /// # Errors
    /// The file exists and cannot be removed.
    pub fn remove_instance(&self, set: &str, id: &str) -> Result<(), CloudStoreError> {
        remove_tree(&self.states(set, id))?;
        let path = self.instance(set, id);
        remove_if_exists(&path)?;
        sync_parent(&path)
    }

    /// Removes a set's record and folder.
    ///
    /// # Errors
    /// The folder cannot be removed.
    pub fn remove_set(&self, set: &str) -> Result<(), CloudStoreError> {
        let folder = self.sets().join(set);
        let record = folder.join("set.json");
        // Remove the record first. A crash in between leaves a directory that `load` cleans up.
        remove_if_exists(&record)?;
        sync_parent(&record)?;
        remove_tree(&folder)
    }

    fn sets(&self) -> Utf8PathBuf {
        self.root.join("sets")
    }

    fn states(&self, set: &str, id: &str) -> Utf8PathBuf {
        self.sets().join(set).join("state").join(id)
    }

    fn spent(&self) -> Utf8PathBuf {
        self.root.join("spent.json")
    }

    fn instance(&self, set: &str, id: &str) -> Utf8PathBuf {
        self.sets()
            .join(set)
            .join("instances")
            .join(format!("{id}.json"))
    }
}

fn io_at(verb: &'static str, path: &Utf8Path) -> impl FnOnce(io::Error) -> CloudStoreError {
    let path = path.to_owned();
    move |err| CloudStoreError::Io { verb, path, err }
}

fn make_folder(path: &Utf8Path) -> Result<(), CloudStoreError> {
    fs::create_dir_all(path).map_err(io_at("create the directory", path))
}

fn list_directory(folder: &Utf8Path) -> Result<Vec<Utf8PathBuf>, CloudStoreError> {
    let entries = match folder.read_dir_utf8() {
        Ok(entries) => entries,
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(err) => return Err(io_at("list", folder)(err)),
    };
    let mut paths = entries
        .map(|entry| entry.map(camino::Utf8DirEntry::into_path))
        .collect::<Result<Vec<_>, _>>()
        .map_err(io_at("list", folder))?;
    paths.sort();
    Ok(paths)
}

fn read_record<T: DeserializeOwned>(path: &Utf8Path) -> Result<Option<T>, CloudStoreError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(err) => return Err(io_at("read", path)(err)),
    };
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|err| CloudStoreError::Parse {
            path: path.to_owned(),
            err,
        })
}

fn replace_record<T: Serialize>(path: &Utf8Path, record: &T) -> Result<(), CloudStoreError> {
    let bytes = serde_json::to_vec_pretty(record).expect("records have string keys only");
    let draft = StagedPath::of(path);
    fs::write(draft.path(), bytes).map_err(io_at("write", path))?;
    let whole = draft.verify(|_| Ok::<_, CloudStoreError>(()))?;
    whole.place_durably().map_err(io_at("replace", path))
}

fn sync_parent(path: &Utf8Path) -> Result<(), CloudStoreError> {
    let Some(folder) = path.parent() else {
        return Ok(());
    };
    File::open(folder)
        .and_then(|f| f.sync_all())
        .map_err(io_at("sync", folder))
}

fn remove_if_exists(path: &Utf8Path) -> Result<(), CloudStoreError> {
    match fs::remove_file(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(io_at("remove", path)(err)),
        _ => Ok(()),
    }
}

fn remove_tree(path: &Utf8Path) -> Result<(), CloudStoreError> {
    match fs::remove_dir_all(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(io_at("remove", path)(err)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::{BootCaller, Etag, RecentOperations};
    use super::super::spec::{InstanceImage, LocalSetSpec};
    use super::*;

    fn folder() -> (tempfile::TempDir, Utf8PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = Utf8PathBuf::from_path_buf(dir.path().to_owned()).unwrap();
        (dir, path)
    }

    fn set(name: &str) -> SetRecord {
        SetRecord {
            spec: LocalSetSpec::new(name, "fleet", "127.0.0.1:0".parse().ok(), 80),
            etag: Etag(1),
            address: None,
            operations: RecentOperations::default(),
            deleting: false,
            recent_images: Vec::new(),
        }
    }

    fn instance(set: &str, id: &str) -> InstanceRecord {
        let image = InstanceImage {
            name: "web".into(),
            version: "1".into(),
            layers: vec!["l".into()],
            base_layers: 1,
        };
        let caller = BootCaller {
            operation_id: "o".into(),
            token: String::new(),
            now_ms: 1,
        };
        InstanceRecord::new(set, id, 0, image, &caller)
    }

    #[test]
    fn records_are_read_back_as_written() {
        let (_dir, path) = folder();
        let store = CloudStore::open(&path).unwrap();
        store.save_set(&set("web")).unwrap();
        store.save_instance(&instance("web", "0")).unwrap();
        let loaded = CloudStore::open(&path).unwrap().load().unwrap();
        assert_eq!(loaded.sets[0].spec, set("web").spec);
        assert_eq!(loaded.instances[0].history, instance("web", "0").history);
    }

    #[test]
    fn a_half_written_file_never_replaces_a_record() {
        let (_dir, path) = folder();
        let store = CloudStore::open(&path).unwrap();
        store.save_set(&set("web")).unwrap();
        store.save_instance(&instance("web", "0")).unwrap();
        // What a crash in the middle of a write leaves behind.
        fs::write(path.join("sets/web/instances/0.tmp"), b"{\"set\":").unwrap();
        assert_eq!(store.load().unwrap().instances.len(), 1);
    }

    #[test]
    fn a_damaged_record_stops_the_start_and_is_named() {
        let (_dir, path) = folder();
        let store = CloudStore::open(&path).unwrap();
        store.save_set(&set("web")).unwrap();
        fs::write(path.join("sets/web/set.json"), b"{").unwrap();
        let err = store.load().unwrap_err();
        assert!(err.to_string().contains("sets/web/set.json"), "{err}");
    }

    #[test]
    fn an_interrupted_deletion_of_a_set_is_swept() {
        let (_dir, path) = folder();
        let store = CloudStore::open(&path).unwrap();
        store.save_set(&set("web")).unwrap();
        fs::remove_file(path.join("sets/web/set.json")).unwrap();
        assert!(store.load().unwrap().sets.is_empty());
        assert!(!path.join("sets/web").exists());
    }
}
