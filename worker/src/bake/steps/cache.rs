//! Directories that `run` steps cache between bakes, such as a package manager's downloads.
//!
//! ```text
//! step-caches/<hash of owner and path>/data    what the step sees at the path
//! ```
//!
//! Caches are scoped by team and trust level, so a watched branch never sees data from an upload.
//! Only one step uses a directory at a time, because few programs expect concurrent access. Cached
//! data is not part of any layer or key: a step must give the same result with an empty cache.
//!
//! Least recently used directories are evicted above the size limit. Nothing is synced, so a reboot
//! clears all caches, since torn files could not be detected. Writes by a killed step are kept:
//! programs design their caches for that, and a cancelled run should not cost the next one its
//! downloads.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use camino::{Utf8Path, Utf8PathBuf};
use oast_model::pipeline::MountAccess;
use oast_sandbox::BindMount;
use oast_sandbox::isolate::host_id;
use tokio::sync::OwnedMutexGuard;

use crate::bake::cache::{CacheError, open_folder};

/// An I/O error on a cache directory.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} {path}")]
pub struct StepCacheError {
    doing: &'static str,
    path: Utf8PathBuf,
    #[source]
    err: io::Error,
}

/// One lock for each folder in use.
type FolderLocks = BTreeMap<String, Arc<tokio::sync::Mutex<()>>>;

/// A worker's step cache directories.
#[derive(Debug)]
pub struct StepCaches {
    folder: Utf8PathBuf,
    bytes_max: u64,
    host_base: u32,
    turns: Mutex<FolderLocks>,
}

/// One cache directory of a step.
#[derive(Clone, Copy, Debug)]
pub struct CacheMount<'a> {
    /// Mounts with the same id and access share the directory.
    pub id: &'a str,
    /// Its path in the step.
    pub target: &'a str,
    /// The directory's mode and owner.
    pub access: MountAccess,
    /// Whether the step may change it.
    pub is_writable: bool,
}

impl<'a> CacheMount<'a> {
    /// A directory of root that is identified by its path.
    pub const fn at(path: &'a str) -> Self {
        CacheMount {
            id: path,
            target: path,
            access: MountAccess::ROOT_FOLDER,
            is_writable: true,
        }
    }
}

/// Directories that one step holds exclusively until this is dropped.
#[derive(Debug, Default)]
pub struct HeldFolders {
    /// Their mounts in the step.
    pub binds: Vec<BindMount>,
    turns: Vec<OwnedMutexGuard<()>>,
}

impl StepCaches {
    /// Keeps the caches under `folder`, with a total size of about `bytes_max` at most.
    ///
    /// # Errors
    /// The directory cannot be created or emptied.
    pub fn open(
        folder: Utf8PathBuf,
        bytes_max: u64,
        host_base: u32,
    ) -> Result<StepCaches, CacheError> {
        open_folder(&folder)?;
        Ok(StepCaches {
            folder,
            bytes_max,
            host_base,
            turns: Mutex::default(),
        })
    }

    /// Acquires the cache directories of `owner`, waiting if necessary.
    ///
    /// # Errors
    /// A directory cannot be created.
    pub async fn take(
        &self,
        owner: &str,
        mounts: &[CacheMount<'_>],
    ) -> Result<HeldFolders, StepCacheError> {
        let mut mounts_by_name: BTreeMap<String, Vec<&CacheMount<'_>>> = BTreeMap::new();
        for mount in mounts {
            mounts_by_name
                .entry(cache_name(owner, mount))
                .or_default()
                .push(mount);
        }
        let mut held_folders = HeldFolders::default();
        // Lock in name order, so that two steps never deadlock.
        for (name, mounts) in mounts_by_name {
            let turn = self.lock_for(&name);
            held_folders.turns.push(turn.lock_owned().await);
            let data = self.folder.join(&name).join("data");
            for mount in mounts {
                self.make(&data, mount.access)?;
                held_folders.binds.push(BindMount {
                    writable: mount.is_writable,
                    ..BindMount::writable(data.as_std_path(), mount.target)
                });
            }
        }
        Ok(held_folders)
    }

    fn lock_for(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(name.to_owned()).or_default().clone()
    }

    fn make(&self, data: &Utf8Path, access: MountAccess) -> Result<(), StepCacheError> {
        let at = |doing: &'static str| {
            move |err| StepCacheError {
                doing,
                path: data.to_owned(),
                err,
            }
        };
        let is_new = !data.exists();
        fs::create_dir_all(data).map_err(at("create the cache directory"))?;
        let parent = data.parent().unwrap_or(data);
        for folder in [&self.folder, parent] {
            let mode = fs::Permissions::from_mode(0o711);
            fs::set_permissions(folder, mode)
                .map_err(at("set the permissions of the cache directory"))?;
        }
        let [uid, gid] = [access.uid, access.gid].map(|id| host_id(self.host_base, id));
        let owner = fs::metadata(data).map_err(at("inspect the cache directory"))?;
        if owner.uid() != uid || (is_new && access.gid != 0) {
            chown(data, Some(uid), Some(gid))
                .map_err(at("give the sandbox access to the cache directory"))?;
        }
        if is_new {
            fs::set_permissions(data, fs::Permissions::from_mode(access.mode))
                .map_err(at("set the mode of the cache directory"))?;
        }
        // Its timestamp records when it was last used.
        let now = rustix::fs::Timespec {
            tv_sec: 0,
            tv_nsec: rustix::fs::UTIME_NOW,
        };
        let times = rustix::fs::Timestamps {
            last_access: now,
            last_modification: now,
        };
        fs::File::open(parent)
            .and_then(|file| Ok(rustix::fs::futimens(file, &times)?))
            .map_err(at("mark the cache directory"))
    }

    /// Evicts the least recently used idle directories until the total fits. Blocks.
    pub fn shrink(&self) {
        let mut entries = Vec::new();
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            // Skip the boot marker file next to the directories.
            let Some(metadata) = entry.metadata().ok().filter(fs::Metadata::is_dir) else {
                continue;
            };
            let used = metadata.modified();
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            let bytes = bytes_in(&entry.path());
            entries.push((used.unwrap_or(SystemTime::UNIX_EPOCH), name, bytes));
        }
        entries.sort();
        let mut total: u64 = entries.iter().map(|(_, _, bytes)| bytes).sum();
        for (_, name, bytes) in entries {
            if total <= self.bytes_max {
                break;
            }
            let Ok(_turn) = self.lock_for(&name).try_lock_owned() else {
                continue;
            };
            match fs::remove_dir_all(self.folder.join(&name)) {
                Ok(()) => total -= bytes,
                Err(error) => tracing::warn!(%name, %error, "Failed to remove a step's cache."),
            }
        }
    }
}

fn cache_name(owner: &str, mount: &CacheMount<'_>) -> String {
    let (id, MountAccess { mode, uid, gid }) = (mount.id, mount.access);
    // Another user could not change the files that are already there.
    let text = match mount.access {
        MountAccess::ROOT_FOLDER => format!("{owner}\0{id}"),
        _ => format!("{owner}\0{id}\0{mode:o} {uid} {gid}"),
    };
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}

/// Bytes on disk under a folder, each file once; links are not followed.
fn bytes_in(folder: &std::path::Path) -> u64 {
    let mut seen_inodes = BTreeSet::new();
    let mut folders = vec![folder.to_owned()];
    let mut bytes = 0;
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if metadata.is_dir() {
                folders.push(entry.path());
            } else if metadata.nlink() < 2 || seen_inodes.insert((metadata.dev(), metadata.ino())) {
                bytes += metadata.blocks() * 512;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caches(folder: &tempfile::TempDir, bytes_max: u64) -> StepCaches {
        let folder = Utf8Path::from_path(folder.path()).unwrap().join("caches");
        let own = rustix::process::getuid().as_raw();
        StepCaches::open(folder, bytes_max, own).unwrap()
    }

    fn paths<'a>(list: &[&'a str]) -> Vec<CacheMount<'a>> {
        list.iter().copied().map(CacheMount::at).collect()
    }

    #[tokio::test]
    async fn each_owner_and_path_has_a_folder_of_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let caches = caches(&folder, 1 << 20);
        let mut sources = BTreeSet::new();
        for (owner, path) in [("a", "/x"), ("b", "/x"), ("a", "/y"), ("a", "/x")] {
            let held = caches.take(owner, &paths(&[path])).await.unwrap();
            sources.insert(held.binds[0].source.clone());
        }
        assert_eq!(sources.len(), 3);
    }

    #[tokio::test]
    async fn step_caches_are_cleared_after_a_reboot() {
        let folder = tempfile::tempdir().unwrap();
        for (boot, kept) in [(None, true), (Some("another boot"), false)] {
            let held = caches(&folder, 1 << 20).take("a", &paths(&["/x"])).await;
            let file = held.unwrap().binds[0].source.join("f");
            fs::write(&file, "kept").unwrap();
            if let Some(boot) = boot {
                fs::write(folder.path().join("caches/boot"), boot).unwrap();
            }
            let again = caches(&folder, 1 << 20);
            again.shrink();
            assert_eq!(file.exists(), kept, "{boot:?}");
        }
    }

    #[tokio::test]
    async fn a_second_step_waits_for_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let caches = caches(&folder, 1 << 20);
        let both = paths(&["/x", "/y"]);
        let turned = paths(&["/y", "/x"]);
        let held = caches.take("a", &both).await.unwrap();
        let mut second = Box::pin(caches.take("a", &turned));
        tokio::select! {
            biased;
            _ = &mut second => panic!("two steps have one folder"),
            () = std::future::ready(()) => {}
        }
        drop(held);
        assert_eq!(second.await.unwrap().binds.len(), 2);
    }

    #[tokio::test]
    async fn eviction_removes_the_least_recently_used_caches_and_never_one_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let caches = caches(&folder, 24 << 10);
        let mut folders = Vec::new();
        for (path, used) in [("/old", 100), ("/held", 200), ("/new", 300)] {
            let held = caches.take("a", &paths(&[path])).await.unwrap();
            let data = held.binds[0].source.clone();
            fs::write(data.join("f"), vec![7; 16 << 10]).unwrap();
            let used = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(used);
            let parent = fs::File::open(data.parent().unwrap()).unwrap();
            parent.set_modified(used).unwrap();
            folders.push(data);
        }
        let _held = caches.take("a", &paths(&["/held"])).await.unwrap();
        caches.shrink();
        let left: Vec<bool> = folders.iter().map(|data| data.exists()).collect();
        assert_eq!(left, [false, true, false], "16 KiB of 24 are in use");
    }
}
