//! Keeps the Git caches useful and small.
//!
//! A cache has a ref for each recent branch. Git offers those commits to the server, which then
//! sends only what has changed. What no ref reaches is dropped when the packs are merged, and whole
//! caches are evicted when all of them exceed `source.cache_max`.

use std::io;
use std::time::SystemTime;

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::staging::remove_if_exists;

use super::process::ProcessError;
use super::{BOOT_FILE, CommitFetch, LISTING_MAX, LOCAL_TIMEOUT, SHA256_SUFFIX};
use crate::locks::KeyedLocks;

/// The directory of a cache's refs.
pub(super) const REFS: &str = "refs/heads";
/// Branches whose latest commit a cache keeps.
const BRANCHES_MAX: usize = 16;
/// Each fetch adds a pack. More than this many are merged.
pub(super) const PACKS_MAX: usize = 20;

impl CommitFetch<'_> {
    /// The name and commit of each ref, the newest commit first.
    pub(super) async fn refs(&self) -> Result<Vec<(String, String)>, ProcessError> {
        let mut process = self.local();
        process.args([
            "for-each-ref",
            "--sort=-committerdate",
            "--format=%(refname) %(objectname)",
            REFS,
        ]);
        let listing = process.output(LOCAL_TIMEOUT, LISTING_MAX).await?;
        let listing = String::from_utf8_lossy(&listing);
        let refs = listing.lines().filter_map(|line| line.split_once(' '));
        let refs = refs.map(|(name, commit)| (name.to_owned(), commit.to_owned()));
        Ok(refs.collect())
    }

    /// Makes the commit the base of later fetches. All of its files must be in the cache.
    pub(super) async fn keep(&self, commit: &str) -> Result<(), ProcessError> {
        // A ref to a commit whose fetch was interrupted would break all later fetches.
        let mut process = self.local();
        process.args(["rev-list", "--count", commit, "--"]);
        process.output(LOCAL_TIMEOUT, LISTING_MAX).await?;

        // A hash fits into a file name, and `a` cannot collide with `a/b`.
        let hash = blake3::hash(self.branch.as_bytes()).to_hex();
        let own = format!("{REFS}/{}", &hash[..24]);
        let refs = self.refs().await?;
        let others = refs.iter().filter(|(name, _)| *name != own);
        let mut updates = vec![format!("update {own} {commit}\n")];
        let evicted = others.skip(BRANCHES_MAX - 1);
        updates.extend(evicted.map(|(name, _)| format!("delete {name}\n")));
        let (mut process, updates) = (self.local(), updates.concat());
        process.args(["update-ref", "--stdin"]);
        let updating = process.output_with_input(updates.as_bytes(), LOCAL_TIMEOUT, LISTING_MAX);
        updating.await?;

        let mut process = self.local();
        process.args(["-c", "gc.auto=1000", "-c", "gc.autoDetach=false"]);
        process.args(["-c", "gc.cruftPacks=false", "-c"]);
        process.args([format!("gc.autoPackLimit={PACKS_MAX}")]);
        // The cache's lock keeps other processes out, so nothing needs a grace period.
        process.args(["gc", "--auto", "--quiet", "--prune=now"]);
        let limit = self.git.config.timeout.duration();
        process.output(limit, LISTING_MAX).await.map(drop)
    }
}

/// Removes the least recently used caches until the rest fits into `limit` bytes. Those in use and
/// the most recent one stay. Blocks.
pub(super) fn evict_caches(
    caches: &Utf8Path,
    locks: &KeyedLocks<Utf8PathBuf>,
    limit: u64,
) -> io::Result<()> {
    let mut all: Vec<(Option<SystemTime>, u64, Utf8PathBuf)> = Vec::new();
    for entry in caches.read_dir_utf8()? {
        let path = entry?.into_path();
        let used = path.join(BOOT_FILE).metadata().and_then(|it| it.modified());
        all.push((used.ok(), directory_size(&path), path));
    }
    all.sort();
    let mut total: u64 = all.iter().map(|(_, bytes, _)| bytes).sum();
    // Evicting it would download it again for every commit, and evicting the others makes no room.
    if let Some((_, bytes, path)) = all.pop()
        && bytes > limit
    {
        tracing::warn!(%path, bytes, "A single Git cache exceeds source.cache_max; raise the \
            limit.");
        total -= bytes;
    }
    for (_, bytes, path) in all {
        if total <= limit {
            break;
        }
        let key = path.as_str().trim_end_matches(SHA256_SUFFIX);
        let Some(_lock) = locks.try_take(key.into()) else {
            continue;
        };
        // Without this file, a partly removed cache is created again.
        remove_if_exists(&path.join(BOOT_FILE))?;
        remove_if_exists(&path)?;
        total -= bytes;
        tracing::info!(%path, bytes, "Evicted a Git cache to stay within source.cache_max.");
    }
    Ok(())
}

/// The bytes of all files below a directory. Other tasks may change it meanwhile.
pub(super) fn directory_size(folder: &Utf8Path) -> u64 {
    let entries = folder.read_dir_utf8().into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => directory_size(entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
