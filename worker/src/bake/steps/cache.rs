//! Directories that `run` steps cache between bakes, such as a package manager's downloads.
//!
//! ```text
//! step-caches/<hash of owner and path>/data    what the step sees at the path
//!                                     /history the steps that filled it
//! ```
//!
//! Caches are scoped by team and trust level, so a watched branch never sees data from an upload.
//! Within that, they belong to one repository and pipeline, unless a mount gives them a name.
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
use oast_daemon::staging::remove_if_exists;
use oast_disk::layer::UnpackedLayer;
use oast_model::pipeline::{ContainerMountKind, MountAccess, RunStep};
use oast_sandbox::BindMount;
use oast_sandbox::isolate::host_id;
use tokio::sync::OwnedMutexGuard;

pub use self::history::{CacheUser, OpenCache, StepPosition};
use super::account;
use super::copy::CopyError;
use crate::bake::cache::{CacheError, open_folder};

mod content;
mod history;
mod leftovers;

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

/// Whose caches a step gets.
#[derive(Clone, Debug)]
pub struct CacheOwner {
    /// The team and trust level.
    pub team: String,
    /// The repository and pipeline.
    pub pipeline: String,
}

/// Where the directories are that a step has acquired.
#[derive(Debug)]
pub struct HeldFolders {
    root: Utf8PathBuf,
    owner: CacheOwner,
}

impl HeldFolders {
    /// The directory with a mount's data and history.
    pub fn folder_of(&self, mount: &CacheMount<'_>) -> Utf8PathBuf {
        self.root.join(cache_name(&self.owner, mount))
    }

    /// A mount as the sandbox needs it.
    pub fn bind(&self, mount: &CacheMount<'_>) -> BindMount {
        let data = self.folder_of(mount).join("data");
        BindMount {
            writable: mount.is_writable,
            ..BindMount::writable(data.as_std_path(), mount.target)
        }
    }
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

    /// Acquires the cache directories of `owner`, waiting if necessary. They are held until the
    /// guards are dropped.
    ///
    /// # Errors
    /// A directory cannot be created.
    pub async fn take(
        &self,
        owner: CacheOwner,
        mounts: &[CacheMount<'_>],
    ) -> Result<(HeldFolders, Vec<OwnedMutexGuard<()>>), StepCacheError> {
        let named = mounts
            .iter()
            .map(|mount| (cache_name(&owner, mount), mount.access));
        let named: BTreeMap<String, MountAccess> = named.collect();
        let mut turns = Vec::new();
        // Lock in name order, so that two steps never deadlock.
        for (name, access) in named {
            turns.push(self.lock_for(&name).lock_owned().await);
            self.make(&self.folder.join(&name).join("data"), access)?;
        }
        let root = self.folder.clone();
        Ok((HeldFolders { root, owner }, turns))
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
            // Its history must not outlive a part of its files.
            let folder = self.folder.join(&name);
            match remove_if_exists(&folder.join(history::HISTORY))
                .and_then(|()| fs::remove_dir_all(folder))
            {
                Ok(()) => total -= bytes,
                Err(error) => tracing::warn!(%name, %error, "Failed to remove a step's cache."),
            }
        }
    }
}

/// The step's cache directories. Those of `caches` belong to the step's user.
///
/// # Errors
/// The layers below have no such user.
pub fn cache_mounts<'a>(
    run: &'a RunStep,
    user: Option<&str>,
    below: &[UnpackedLayer],
) -> Result<Vec<CacheMount<'a>>, CopyError> {
    let mut access = MountAccess::ROOT_FOLDER;
    if let Some(user) = user
        && !run.caches.is_empty()
    {
        let account = account::find_account(below, user)?;
        (access.uid, access.gid) = (account.uid, account.gid);
    }
    let declared_caches = run.caches.iter().map(|path| CacheMount {
        access,
        ..CacheMount::at(path)
    });
    let mounted = run.mounts().iter().filter_map(|mount| match &mount.kind {
        ContainerMountKind::Cache {
            id,
            access,
            read_only,
        } => Some(CacheMount {
            id,
            target: &mount.target,
            access: *access,
            is_writable: !read_only,
        }),
        _ => None,
    });
    Ok(declared_caches.chain(mounted).collect())
}

fn cache_name(owner: &CacheOwner, mount: &CacheMount<'_>) -> String {
    let (id, MountAccess { mode, uid, gid }) = (mount.id, mount.access);
    let pipeline = if id == mount.target {
        owner.pipeline.as_str()
    } else {
        ""
    };
    // Another user could not change the files that are already there.
    let text = format!("{}\0{pipeline}\0{id}\0{mode:o} {uid} {gid}", owner.team);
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

    fn owner(team: &str) -> CacheOwner {
        CacheOwner {
            team: team.to_owned(),
            pipeline: "web".to_owned(),
        }
    }

    async fn data_of(caches: &StepCaches, team: &str, path: &str) -> std::path::PathBuf {
        let (held, _) = caches.take(owner(team), &paths(&[path])).await.unwrap();
        held.bind(&CacheMount::at(path)).source
    }

    #[test]
    fn only_a_cache_with_a_name_is_shared_between_pipelines() {
        let other = CacheOwner {
            pipeline: "billing".to_owned(),
            ..owner("a")
        };
        for (id, is_shared) in [("/x", false), ("downloads", true)] {
            let mount = CacheMount {
                id,
                ..CacheMount::at("/x")
            };
            let own = cache_name(&owner("a"), &mount);
            assert_eq!(own == cache_name(&other, &mount), is_shared);
            assert_ne!(own, cache_name(&owner("b"), &mount));
        }
    }

    #[tokio::test]
    async fn each_owner_and_path_has_a_folder_of_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let caches = caches(&folder, 1 << 20);
        let mut sources = BTreeSet::new();
        for (owner, path) in [("a", "/x"), ("b", "/x"), ("a", "/y"), ("a", "/x")] {
            sources.insert(data_of(&caches, owner, path).await);
        }
        assert_eq!(sources.len(), 3);
    }

    #[tokio::test]
    async fn step_caches_are_cleared_after_a_reboot() {
        let folder = tempfile::tempdir().unwrap();
        for (boot, kept) in [(None, true), (Some("another boot"), false)] {
            let file = data_of(&caches(&folder, 1 << 20), "a", "/x")
                .await
                .join("f");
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
        let held = caches.take(owner("a"), &both).await.unwrap();
        let mut second = Box::pin(caches.take(owner("a"), &turned));
        tokio::select! {
            biased;
            _ = &mut second => panic!("two steps have one folder"),
            () = std::future::ready(()) => {}
        }
        drop(held);
        assert_eq!(second.await.unwrap().1.len(), 2);
    }

    #[tokio::test]
    async fn eviction_removes_the_least_recently_used_caches_and_never_one_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let caches = caches(&folder, 24 << 10);
        let mut folders = Vec::new();
        for (path, used) in [("/old", 100), ("/held", 200), ("/new", 300)] {
            let data = data_of(&caches, "a", path).await;
            fs::write(data.join("f"), vec![7; 16 << 10]).unwrap();
            let used = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(used);
            let parent = fs::File::open(data.parent().unwrap()).unwrap();
            parent.set_modified(used).unwrap();
            folders.push(data);
        }
        let _held = caches.take(owner("a"), &paths(&["/held"])).await.unwrap();
        caches.shrink();
        let left: Vec<bool> = folders.iter().map(|data| data.exists()).collect();
        assert_eq!(left, [false, true, false], "16 KiB of 24 are in use");
    }
}
