//! A member's copies of packs: `git-cache/packs/ADDRESS/`, with the pack, its index and a checksum.
//!
//! Nothing here is synced. An entry is hashed at its first use by a process, and again when its
//! files have changed or git has failed on them. A damaged or missing one is loaded from the store.
//! Workspaces use hard links, so an entry can be removed at any time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{ArtifactStore, StoreError};
use oast_daemon::staging::{StagedPath, remove_if_exists};
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::HostedBlob;
use oast_model::digest::Digest;
use tokio::sync::Semaphore;
use tracing::warn;

use super::{HostedError, HostedRepositories, file_error};

/// Packs that are loaded at once. Each is a git process.
const LOADS_MAX: usize = 4;
/// The two files of a pack.
const ENDINGS: [&str; 2] = ["pack", "idx"];
/// Their name in an entry.
const STEM: &str = "objects";
const CHECKSUM: &str = "checksum";

/// The length and modification time of each file.
type FileStamps = Vec<(u64, SystemTime)>;
type SharedEntry = Arc<tokio::sync::Mutex<PackEntry>>;

#[derive(Debug, Default)]
struct PackEntry {
    /// The files when they were last found intact.
    verified: Option<FileStamps>,
    /// The monotonic time of its last use.
    used: Duration,
}

#[derive(Debug)]
pub(super) struct PackCache {
    folder: Utf8PathBuf,
    entries: Mutex<BTreeMap<Digest, SharedEntry>>,
    loads: Semaphore,
}

impl PackCache {
    pub(super) fn new(folder: Utf8PathBuf) -> PackCache {
        PackCache {
            folder,
            entries: Mutex::default(),
            loads: Semaphore::new(LOADS_MAX),
        }
    }

    fn entry(&self, blob: Digest) -> SharedEntry {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(entries.entry(blob).or_default())
    }

    fn path(&self, blob: Digest) -> Utf8PathBuf {
        self.folder.join(blob.to_string())
    }

    /// Makes the next use of this pack hash it.
    pub(super) async fn distrust(&self, blob: Digest) {
        self.entry(blob).lock().await.verified = None;
    }

    /// Removes the packs that are not in `sizes`, and the least recently used ones beyond `limit`.
    /// Returns the bytes that remain. Blocks.
    pub(super) fn evict(&self, sizes: &BTreeMap<Digest, u64>, limit: u64) -> io::Result<u64> {
        let listing = match self.folder.read_dir_utf8() {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(0),
            listing => listing?,
        };
        let mut cached_packs = Vec::new();
        for entry in listing {
            if let Ok(blob) = entry?.file_name().parse::<Digest>() {
                let used = self.entry(blob).try_lock().map(|entry| entry.used);
                cached_packs.push((used.unwrap_or(Duration::MAX), blob));
            }
        }
        cached_packs.sort_unstable();
        let mut kept_bytes = 0;
        for (_, blob) in cached_packs.into_iter().rev() {
            // A pack that exceeds the limit alone stays while it is the newest.
            let fits = |bytes: &&u64| kept_bytes == 0 || kept_bytes + **bytes <= limit;
            if let Some(bytes) = sizes.get(&blob).filter(fits) {
                kept_bytes += bytes;
            } else if let Ok(_unused) = self.entry(blob).try_lock() {
                remove_if_exists(&self.path(blob))?;
            }
        }
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|blob, entry| sizes.contains_key(blob) || Arc::strong_count(entry) > 1);
        Ok(kept_bytes)
    }
}

impl HostedRepositories {
    /// Makes a pack and its index appear as `target`, a path that ends in `.pack`.
    pub(super) async fn link_pack(
        &self,
        pack: HostedBlob,
        target: Utf8PathBuf,
    ) -> Result<(), HostedError> {
        let (cache, meters) = (&self.0.cache, &self.0.meters);
        let mut entry = cache.entry(pack.blob).lock_owned().await;
        entry.used = self.0.farm.clock().monotonic();
        let (path, verified_stamps, link) =
            (cache.path(pack.blob), entry.verified.take(), target.clone());
        let linking = move || {
            let linked = || {
                let stamps = verify_entry(&path, verified_stamps)?;
                link_files(&path.join(STEM), &link).map(|()| stamps)
            };
            linked().map_err(|err| path.exists().then_some(err))
        };
        match self.0.tasks.blocking("link-pack", linking).await? {
            Ok(stamps) => {
                entry.verified = Some(stamps);
                return Ok(());
            }
            Err(None) => meters.missing.inc(),
            Err(Some(error)) => {
                warn!(pack = %pack.blob, %error, "A cached Git pack is damaged; loading it again.");
                meters.damaged.inc();
            }
        }
        let _turn = cache.loads.acquire().await;
        self.load(pack, &target).await?;
        entry.verified = self.insert(pack.blob, target).await;
        Ok(())
    }

    async fn load(&self, pack: HostedBlob, target: &Utf8Path) -> Result<(), HostedError> {
        self.require_room(pack.bytes)?;
        let (blob, file) = (pack.blob, target.to_owned());
        let loading = move |store: &ArtifactStore| store.materialize(blob, &file);
        match self.with_store("load-pack", loading).await {
            Err(HostedError::Store(
                err @ (StoreError::Missing { .. } | StoreError::Corrupt { .. }),
            )) => {
                let err = Box::new(err);
                return Err(HostedError::LostPack { blob, err });
            }
            loaded => loaded?,
        };
        super::workspace::index_pack(target).await
    }

    /// Keeps a pack that this member has just stored, so that it need not load it.
    pub(super) async fn keep_pack(&self, blob: Digest, file: Utf8PathBuf) {
        let mut entry = self.0.cache.entry(blob).lock_owned().await;
        entry.used = self.0.farm.clock().monotonic();
        entry.verified = self.insert(blob, file).await;
    }

    /// The caller holds the entry's lock. A failure only costs another load.
    async fn insert(&self, blob: Digest, file: Utf8PathBuf) -> Option<FileStamps> {
        let path = self.0.cache.path(blob);
        let inserting = move || replace_entry(&path, &file).map_err(file_error(&path));
        let inserted = self.0.tasks.blocking("cache-pack", inserting).await.ok()?;
        let warn =
            |error: &HostedError| warn!(error = %error_chain(error), "Failed to cache a Git pack.");
        inserted.inspect_err(warn).ok()
    }
}

/// Makes the entry at `path` from a pack and the index beside it.
fn replace_entry(path: &Utf8Path, file: &Utf8Path) -> io::Result<FileStamps> {
    // The draft is beside the workspace, where a restart removes it.
    let draft = StagedPath::from_existing(file.with_extension("draft"), path);
    fs::create_dir(draft.path())?;
    link_files(file, &draft.path().join(STEM))?;
    let mut whole =
        draft.verify(|draft| fs::write(draft.join(CHECKSUM), entry_checksum(draft)?))?;
    remove_if_exists(path)?;
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    whole.place()?;
    entry_file_stamps(path)
}

fn link_files(from: &Utf8Path, to: &Utf8Path) -> io::Result<()> {
    ENDINGS.iter().try_for_each(|ending| {
        fs::hard_link(from.with_extension(ending), to.with_extension(ending))
    })
}

fn verify_entry(entry: &Utf8Path, verified_stamps: Option<FileStamps>) -> io::Result<FileStamps> {
    let current_stamps = entry_file_stamps(entry)?;
    let is_known = verified_stamps.as_ref() == Some(&current_stamps);
    if is_known || fs::read(entry.join(CHECKSUM))? == entry_checksum(entry)? {
        return Ok(current_stamps);
    }
    Err(io::Error::other("its checksum does not match"))
}

fn entry_file_stamps(entry: &Utf8Path) -> io::Result<FileStamps> {
    let stamp = |ending: &&str| {
        let metadata = fs::metadata(entry.join(STEM).with_extension(ending))?;
        Ok((metadata.len(), metadata.modified()?))
    };
    ENDINGS.iter().map(stamp).collect()
}

fn entry_checksum(entry: &Utf8Path) -> io::Result<[u8; 32]> {
    let mut hasher = blake3::Hasher::new();
    for ending in ENDINGS {
        let mut file = File::open(entry.join(STEM).with_extension(ending))?;
        io::copy(&mut file, &mut hasher)?;
    }
    Ok(*hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_removes_unnamed_packs_and_the_least_recently_used() {
        let folder = tempfile::tempdir().unwrap();
        let cache = PackCache::new(Utf8Path::from_path(folder.path()).unwrap().to_owned());
        let blobs = [0, 1, 2, 3].map(|number| Digest::of(&[number]));
        for (used, blob) in (0..).zip(blobs) {
            fs::create_dir(cache.path(blob)).unwrap();
            cache.entry(blob).try_lock().unwrap().used = Duration::from_secs(used);
        }
        let sizes = blobs[..3].iter().map(|blob| (*blob, 10)).collect();
        let left = || blobs.map(|blob| cache.path(blob).exists());
        assert_eq!(cache.evict(&sizes, 25).unwrap(), 20);
        assert_eq!(left(), [false, true, true, false]);
        assert_eq!(cache.evict(&sizes, 5).unwrap(), 10);
        assert_eq!(left(), [false, false, true, false]);
    }
}
