//! Size accounting and LRU eviction for the worker's cache of unpacked layers and disks. The limit
//! shrinks when the disk is nearly full.
//!
//! ```text
//! put(path) --> cached, most recent --pin--> in use: never evicted
//!                      |                         | pin dropped
//!                      '--- over the limit: evict the least recently used unpinned entry
//! ```
//!
//! The limit is enforced on every insertion and shortly after startup. It can be exceeded while an
//! entry is being built, or while all entries are in use. Recency is kept in memory and falls back
//! to creation order after a restart. Sizing the layers of an earlier process is slow, so
//! [`LruCache::measure`] does it in the background.
//!
//! An evicted entry is first renamed to a name that readers ignore and the next start deletes.
//! Readers therefore never see a partial entry, even after a crash.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::metrics::{CounterFamily, GaugeFamily, Metric, MetricsRegistry};
use oast_daemon::staging::{self, VerifiedPath, remove_if_exists};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The kind of a cache entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CacheEntryKind {
    /// The folder of an unpacked layer.
    Layer,
    /// A raw disk with its metadata files.
    Disk,
}

impl CacheEntryKind {
    const ALL: [CacheEntryKind; 2] = [CacheEntryKind::Layer, CacheEntryKind::Disk];

    fn label(self) -> &'static str {
        match self {
            CacheEntryKind::Layer => "layer",
            CacheEntryKind::Disk => "disk",
        }
    }

    /// All files of the entry at `path`, starting with the one used for lookup.
    fn files(self, path: &Utf8Path) -> Vec<Utf8PathBuf> {
        match self {
            CacheEntryKind::Layer => vec![path.to_owned()],
            CacheEntryKind::Disk => ["raw", "json", "tree", "undo"]
                .map(|ending| path.with_extension(ending))
                .to_vec(),
        }
    }
}

/// The size-limited cache of unpacked layers and disks.
#[derive(Debug)]
pub struct LruCache {
    limit: u64,
    /// Free disk space to keep by evicting unused entries.
    reserve: u64,
    things: Mutex<CacheEntries>,
    evicted: CounterFamily,
    bytes: GaugeFamily,
}

#[derive(Debug, Default)]
struct CacheEntries {
    /// A counter that increases with every use.
    tick: u64,
    all: BTreeMap<Utf8PathBuf, CacheEntry>,
}

#[derive(Debug)]
struct CacheEntry {
    kind: CacheEntryKind,
    /// None until the entry has been measured.
    bytes: Option<u64>,
    /// Insertion time, which distinguishes entries that reuse a path.
    born: u64,
    used: u64,
    pins: u32,
}

impl CacheEntry {
    fn new(kind: CacheEntryKind, bytes: Option<u64>, tick: u64) -> CacheEntry {
        CacheEntry {
            kind,
            bytes,
            born: tick,
            used: tick,
            pins: 0,
        }
    }
}

impl CacheEntries {
    fn bytes(&self, kind: Option<CacheEntryKind>) -> u64 {
        let of_kind = |thing: &&CacheEntry| kind.is_none_or(|kind| thing.kind == kind);
        self.all
            .values()
            .filter(of_kind)
            .filter_map(|thing| thing.bytes)
            .sum()
    }

    /// Marks an entry as recently used and adds a pin.
    fn pin(&mut self, path: &Utf8Path) -> Option<u64> {
        if path.symlink_metadata().is_err() {
            // The entry was deleted externally and will be rebuilt.
            self.all.remove(path);
            return None;
        }
        let used = self.next_tick();
        let thing = self.all.get_mut(path)?;
        thing.used = used;
        thing.pins += 1;
        Some(thing.born)
    }

    /// Pins an entry and marks it as recently used, inserting it if it is new.
    fn put(&mut self, kind: CacheEntryKind, path: &Utf8Path) -> u64 {
        let tick = self.next_tick();
        let thing = self.all.entry(path.to_owned());
        let thing = thing.or_insert_with(|| CacheEntry::new(kind, Some(0), tick));
        thing.used = tick;
        thing.pins += 1;
        thing.born
    }

    /// The pinned entry, if it is still cached.
    fn pinned_entry(&mut self, pin: &CachePin) -> Option<&mut CacheEntry> {
        let thing = self.all.get_mut(&pin.path)?;
        (thing.born == pin.born).then_some(thing)
    }

    fn next_tick(&mut self) -> u64 {
        self.tick += 1;
        self.tick
    }
}

/// Prevents eviction of an entry while this pin or a clone of it exists.
#[derive(Debug)]
pub struct CachePin {
    lru: Arc<LruCache>,
    path: Utf8PathBuf,
    born: u64,
}

impl Clone for CachePin {
    fn clone(&self) -> CachePin {
        if let Some(thing) = self.lru.lock_entries().pinned_entry(self) {
            thing.pins += 1;
        }
        CachePin {
            lru: self.lru.clone(),
            path: self.path.clone(),
            born: self.born,
        }
    }
}

impl Drop for CachePin {
    fn drop(&mut self) {
        if let Some(thing) = self.lru.lock_entries().pinned_entry(self) {
            thing.pins = thing.pins.saturating_sub(1);
        }
    }
}

impl LruCache {
    /// Creates an empty cache of at most `limit` bytes, which shrinks to keep `reserve` bytes free
    /// on the disk.
    pub fn new(limit: u64, reserve: u64, metrics: &MetricsRegistry) -> Arc<LruCache> {
        let evicted = metrics.counters(Metric::CacheEvicted);
        // Export zero before the first eviction, so that it shows as an increase.
        for kind in CacheEntryKind::ALL {
            let _ = evicted.with(&[kind.label()]);
        }
        Arc::new(LruCache {
            limit,
            reserve,
            things: Mutex::default(),
            evicted,
            bytes: metrics.gauges(Metric::CacheBytes),
        })
    }

    fn lock_entries(&self) -> MutexGuard<'_, CacheEntries> {
        // Nothing under this lock panics.
        self.things.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adopts the entries that an earlier process of this worker left in `folder`, oldest first.
    /// Blocks only briefly, because [`LruCache::measure`] sizes the layers later.
    ///
    /// # Errors
    /// The folder cannot be listed.
    pub fn restore(&self, kind: CacheEntryKind, folder: &Utf8Path) -> io::Result<()> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let Ok(path) = Utf8PathBuf::from_path_buf(entry.path()) else {
                continue;
            };
            let metadata = entry.metadata()?;
            let is_one = match kind {
                CacheEntryKind::Layer => metadata.is_dir(),
                CacheEntryKind::Disk => path.extension() == Some("raw"),
            };
            if is_one {
                // A rename updates the inode's change time, and nothing else here does.
                entries.push(((metadata.ctime(), metadata.ctime_nsec()), path));
            }
        }
        entries.sort();
        let mut things = self.lock_entries();
        for (_, path) in entries {
            let bytes = match kind {
                CacheEntryKind::Layer => None,
                CacheEntryKind::Disk => Some(entry_disk_usage(kind, &path)),
            };
            let thing = CacheEntry::new(kind, bytes, things.next_tick());
            things.all.insert(path, thing);
        }
        drop(things);
        self.make_room(folder);
        Ok(())
    }

    /// Measures the entries that an earlier process left, and evicts if they exceed the limit.
    /// Blocks until it is done or `stop` is cancelled.
    pub fn measure(&self, stop: &CancellationToken) {
        let unmeasured = || {
            let things = self.lock_entries();
            let mut all = things.all.iter();
            let unmeasured_entry = all.find(|(_, thing)| thing.bytes.is_none());
            unmeasured_entry.map(|(path, thing)| (path.clone(), thing.kind, thing.born))
        };
        let mut last = None;
        while let Some((path, kind, born)) = unmeasured().filter(|_| !stop.is_cancelled()) {
            let bytes = entry_disk_usage(kind, &path);
            let mut things = self.lock_entries();
            let thing = things.all.get_mut(&path);
            if let Some(thing) = thing.filter(|thing| thing.born == born) {
                thing.bytes = Some(bytes);
            }
            last = Some(path);
        }
        if let Some(path) = last {
            self.make_room(&path);
        }
    }

    /// Moves a finished entry into the cache. If it is already cached, `verified_path` is deleted instead.
    /// Blocks.
    ///
    /// # Errors
    /// It cannot be renamed.
    pub fn place(
        self: &Arc<Self>,
        kind: CacheEntryKind,
        mut verified_path: VerifiedPath,
    ) -> io::Result<CachePin> {
        let path = verified_path.target().to_owned();
        // Rename under the lock, so that every named entry is also tracked.
        let mut things = self.lock_entries();
        if let Some(born) = things.pin(&path) {
            return Ok(self.pinned(&path, born));
        }
        if verified_path.place().is_err() {
            // A leftover from a failed eviction.
            staging::hide_for_removal(&path)?;
            verified_path.place()?;
        }
        let pin = self.pinned(&path, things.put(kind, &path));
        drop(things);
        self.update_size(kind, &pin);
        Ok(pin)
    }

    fn pinned(self: &Arc<Self>, path: &Utf8Path, born: u64) -> CachePin {
        CachePin {
            lru: self.clone(),
            path: path.to_owned(),
            born,
        }
    }

    fn update_size(&self, kind: CacheEntryKind, pin: &CachePin) {
        let bytes = entry_disk_usage(kind, &pin.path);
        if let Some(thing) = self.lock_entries().pinned_entry(pin) {
            thing.bytes = Some(bytes);
        }
        self.make_room(&pin.path);
    }

    /// Removes a corrupt entry, even if it is in use. Blocks.
    pub fn discard(&self, path: &Utf8Path) {
        let removed_paths: Vec<_> = {
            let mut things = self.lock_entries();
            let thing = things.all.remove(path);
            let files = thing.map(|thing| thing.kind.files(path));
            files
                .iter()
                .flatten()
                .filter_map(|file| hide_for_removal(file))
                .collect()
        };
        remove_all(&removed_paths);
    }

    /// Adds a finished entry or updates a grown one, and evicts to make room. Blocks.
    pub fn put(self: &Arc<Self>, kind: CacheEntryKind, path: &Utf8Path) -> CachePin {
        // Pin before measuring, which is slow enough for an eviction to run meanwhile.
        let born = self.lock_entries().put(kind, path);
        let pin = self.pinned(path, born);
        self.update_size(kind, &pin);
        pin
    }

    /// Pins an entry and marks it as recently used. None if it is not cached.
    pub fn pin(self: &Arc<Self>, path: &Utf8Path) -> Option<CachePin> {
        let born = self.lock_entries().pin(path)?;
        Some(self.pinned(path, born))
    }

    /// The entries of a kind, most recently used first.
    pub fn entries(&self, kind: CacheEntryKind) -> Vec<Utf8PathBuf> {
        let things = self.lock_entries();
        let matches = things.all.iter().filter(|(_, thing)| thing.kind == kind);
        let mut matches: Vec<_> = matches.map(|(path, thing)| (thing.used, path)).collect();
        matches.sort_unstable_by(|one, other| other.cmp(one));
        matches.into_iter().map(|(_, path)| path.clone()).collect()
    }

    /// Removes an entry from the cache and renames it to `to`, unless it has another pin or is
    /// missing. Blocks.
    pub fn take(&self, pin: &CachePin, to: &Utf8Path) -> bool {
        let (mut things, path) = (self.lock_entries(), pin.path.as_path());
        let Some(thing) = things.pinned_entry(pin).filter(|thing| thing.pins == 1) else {
            return false;
        };
        let files = thing.kind.files(path);
        // Rename under the lock, so that the entry cannot be pinned meanwhile.
        if fs::rename(path, to).is_err() {
            return false;
        }
        things.all.remove(path);
        for known in files.iter().filter(|file| *file != path) {
            // These files are never read without the entry's first file.
            let _ = fs::remove_file(known);
        }
        true
    }

    /// Whether an entry is cached.
    pub fn has(&self, path: &Utf8Path) -> bool {
        self.lock_entries().all.contains_key(path)
    }

    /// The configured size limit.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Total size of the cached entries.
    pub fn bytes(&self) -> u64 {
        self.lock_entries().bytes(None)
    }

    /// Evicts least recently used entries until the limits hold. `at` is any path on the disk.
    fn make_room(&self, at: &Utf8Path) {
        let mut removed_paths = Vec::new();
        let lacking = self.reserve.saturating_sub(free_bytes(at));
        {
            let mut things = self.lock_entries();
            if things.all.values().any(|thing| thing.bytes.is_none()) {
                // Eviction runs once they have been measured.
                return;
            }
            let mut total = things.bytes(None);
            let limit = self.limit.min(total.saturating_sub(lacking));
            while total > limit {
                let free = things.all.iter().filter(|(_, thing)| thing.pins == 0);
                let Some((path, _)) = free.min_by_key(|(_, thing)| thing.used) else {
                    debug!(total, limit, "All cached layers and disks are in use.");
                    break;
                };
                let path = path.clone();
                if let Some(thing) = things.all.remove(&path) {
                    let bytes = thing.bytes.unwrap_or_default();
                    total -= bytes;
                    self.evicted.with(&[thing.kind.label()]).inc();
                    debug!(%path, bytes, "Evicting the least recently used cache entry.");
                    let files = thing.kind.files(&path);
                    removed_paths.extend(files.iter().filter_map(|file| hide_for_removal(file)));
                }
            }
            for kind in CacheEntryKind::ALL {
                self.bytes
                    .with(&[kind.label()])
                    .set(things.bytes(Some(kind)));
            }
        }
        if lacking > 0 && !removed_paths.is_empty() {
            let reserve = self.reserve;
            info!(
                lacking,
                reserve, "The disk is nearly full; evicting unused layers and disks."
            );
        }
        // Not under the lock: a layer has thousands of files.
        remove_all(&removed_paths);
    }
}

fn remove_all(removed_paths: &[Utf8PathBuf]) {
    for path in removed_paths {
        if let Err(err) = remove_if_exists(path) {
            warn!(%path, error = %err, "Cannot remove a cache entry; will retry at the worker's next start.");
        }
    }
}

/// Renames a file or directory to a name that only `open_folder` in
/// `worker/src/bake/cache.rs` recognizes.
fn hide_for_removal(path: &Utf8Path) -> Option<Utf8PathBuf> {
    match staging::hide_for_removal(path) {
        Ok(hidden) => Some(hidden),
        Err(err) if err.kind() == io::ErrorKind::NotFound => None,
        Err(err) => {
            warn!(%path, error = %err, "Cannot evict a cache entry.");
            None
        }
    }
}

/// Free bytes on the disk of `path`; unlimited if unknown.
fn free_bytes(path: &Utf8Path) -> u64 {
    rustix::fs::statvfs(path.as_std_path()).map_or(u64::MAX, |found| {
        found.f_bavail.saturating_mul(found.f_frsize)
    })
}

/// An entry's disk usage. Unreadable files count as zero.
fn entry_disk_usage(kind: CacheEntryKind, path: &Utf8Path) -> u64 {
    kind.files(path)
        .iter()
        .map(|file| allocated_bytes(file.as_std_path()))
        .sum()
}

fn allocated_bytes(path: &std::path::Path) -> u64 {
    let Ok(metadata) = path.symlink_metadata() else {
        return 0;
    };
    let mut bytes = metadata.blocks() * BLOCK_BYTES;
    if metadata.is_dir()
        && let Ok(entries) = fs::read_dir(path)
    {
        bytes += entries
            .flatten()
            .map(|entry| allocated_bytes(&entry.path()))
            .sum::<u64>();
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u64 = 64 << 10;

    struct Bench {
        _folder: tempfile::TempDir,
        root: Utf8PathBuf,
    }

    impl Bench {
        fn new() -> Bench {
            let folder = tempfile::tempdir().unwrap();
            let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
            Bench {
                _folder: folder,
                root,
            }
        }

        fn disk(&self, name: &str) -> Utf8PathBuf {
            let path = self.root.join(format!("{name}.raw"));
            fs::write(&path, vec![1; usize::try_from(PIECE).unwrap()]).unwrap();
            fs::write(path.with_extension("json"), "{}").unwrap();
            path
        }

        fn left(&self) -> Vec<String> {
            let entries = fs::read_dir(&self.root).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let mut names: Vec<_> = names.collect();
            names.sort();
            names
        }
    }

    fn lru(pieces: u64) -> Arc<LruCache> {
        // Small files beside the pieces do not decide.
        LruCache::new(pieces * PIECE + PIECE / 2, 0, &MetricsRegistry::new())
    }

    #[test]
    fn a_disk_that_is_nearly_full_keeps_only_what_is_in_use() {
        let bench = Bench::new();
        let lru = LruCache::new(u64::MAX, u64::MAX, &MetricsRegistry::new());
        let [a, b, c] = ["a", "b", "c"].map(|name| bench.disk(name));
        let used = lru.put(CacheEntryKind::Disk, &a);
        drop(lru.put(CacheEntryKind::Disk, &b));
        let new = lru.put(CacheEntryKind::Disk, &c);
        assert_eq!(bench.left(), ["a.json", "a.raw", "c.json", "c.raw"]);
        drop((used, new));
        lru.restore(CacheEntryKind::Disk, &bench.root).unwrap();
        assert!(bench.left().is_empty());
    }

    #[test]
    fn eviction_removes_the_least_recently_used_entry_and_spares_pinned_ones() {
        let bench = Bench::new();
        let lru = lru(2);
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| bench.disk(name));
        drop(lru.put(CacheEntryKind::Disk, &a));
        drop(lru.put(CacheEntryKind::Disk, &b));
        let used = lru.pin(&a).unwrap();
        drop(lru.put(CacheEntryKind::Disk, &c));
        assert_eq!(
            bench.left(),
            ["a.json", "a.raw", "c.json", "c.raw", "d.json", "d.raw"]
        );
        assert!(lru.pin(&b).is_none());
        // A clone of a pin is as good as the first.
        let still = used.clone();
        drop(used);
        let new = lru.put(CacheEntryKind::Disk, &d);
        assert!(lru.has(&a) && lru.has(&d) && !lru.has(&c));
        drop((still, new));
    }

    #[test]
    fn only_an_entry_without_other_pins_can_be_taken() {
        let bench = Bench::new();
        let lru = lru(9);
        let [a, b, c] = ["a", "b", "c"].map(|name| bench.disk(name));
        drop(lru.put(CacheEntryKind::Disk, &a));
        let used = lru.put(CacheEntryKind::Disk, &b);
        drop(lru.put(CacheEntryKind::Disk, &c));
        assert_eq!(lru.entries(CacheEntryKind::Disk), [c, b.clone(), a.clone()]);
        let to = bench.root.join("mine");
        let [a, b] = [a, b].map(|path| lru.pin(&path).unwrap());
        assert!(!lru.take(&b, &to) && !to.exists());
        assert!(lru.take(&a, &to) && !lru.take(&a, &to));
        assert_eq!(bench.left(), ["b.json", "b.raw", "c.json", "c.raw", "mine"]);
        drop(used);
    }

    #[test]
    fn restored_layers_count_towards_the_limit_and_are_evicted_as_whole_directories() {
        let bench = Bench::new();
        let layer = bench.root.join("layers");
        for name in ["one", "two"] {
            let deep = layer.join(name).join("usr/lib");
            fs::create_dir_all(&deep).unwrap();
            fs::write(deep.join("x"), vec![1; usize::try_from(PIECE).unwrap()]).unwrap();
            fs::rename(layer.join(name), layer.join(format!("l-{name}"))).unwrap();
        }
        let lru = lru(1);
        lru.restore(CacheEntryKind::Layer, &layer).unwrap();
        assert!(
            layer.join("l-one").exists(),
            "nobody knows yet how large it is"
        );
        lru.measure(&CancellationToken::new());
        assert!(!layer.join("l-one").exists(), "the older one");
        assert!(layer.join("l-two/usr/lib/x").exists());
        assert!(lru.bytes() >= PIECE);
        assert_eq!(
            fs::read_dir(&layer).unwrap().count(),
            1,
            "nothing is left of it"
        );
    }

    #[test]
    fn an_entry_deleted_by_hand_is_a_miss_and_can_be_added_again() {
        let bench = Bench::new();
        let lru = lru(9);
        let path = bench.disk("a");
        let used = lru.put(CacheEntryKind::Disk, &path);
        fs::remove_file(&path).unwrap();
        assert!(lru.pin(&path).is_none() && !lru.has(&path));
        let again = lru.put(CacheEntryKind::Disk, &bench.disk("a"));
        // The pin of the first one says nothing of the second.
        assert!(!lru.take(&used, &bench.root.join("mine")));
        drop(used);
        assert!(lru.take(&again, &bench.root.join("mine")));
    }

    #[test]
    fn a_duplicate_entry_is_discarded_and_the_first_is_kept() {
        let bench = Bench::new();
        let lru = lru(9);
        let target = bench.root.join("layer");
        let make = |text: &str| {
            let draft = staging::StagedPath::of(&target);
            fs::create_dir(draft.path()).unwrap();
            fs::write(draft.path().join("file"), text).unwrap();
            draft.verify(|_| Ok::<_, ()>(())).unwrap()
        };
        let first = lru.place(CacheEntryKind::Layer, make("first")).unwrap();
        let second = lru.place(CacheEntryKind::Layer, make("second")).unwrap();
        assert!(
            !lru.take(&first, &bench.root.join("mine")),
            "the second pin is of the same"
        );
        drop(first);
        assert_eq!(fs::read_to_string(target.join("file")).unwrap(), "first");
        assert_eq!(bench.left(), ["layer"]);
        drop(second);
        lru.discard(&target);
        assert!(bench.left().is_empty() && !lru.has(&target));
    }

    /// Random use from a printed seed, against what must hold after every step.
    #[test]
    fn the_size_limit_holds_for_unpinned_entries_under_random_use() {
        for seed in 1..=20_u64 {
            println!("seed {seed}");
            let bench = Bench::new();
            let lru = lru(3);
            let mut random = seed;
            let mut next = |below: u64| {
                random = random
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                (random >> 33) % below
            };
            let mut pins: Vec<(Utf8PathBuf, CachePin)> = Vec::new();
            for _ in 0..60 {
                let name = next(8).to_string();
                let path = bench.root.join(format!("{name}.raw"));
                match next(4) {
                    0 | 1 => {
                        let pin = lru
                            .pin(&path)
                            .unwrap_or_else(|| lru.put(CacheEntryKind::Disk, &bench.disk(&name)));
                        pins.push((path, pin));
                    }
                    _ if !pins.is_empty() => {
                        let at = usize::try_from(next(pins.len() as u64)).unwrap();
                        drop(pins.swap_remove(at));
                    }
                    _ => {}
                }
                for (path, _) in &pins {
                    assert!(path.exists() && lru.has(path), "{path} was in use");
                }
                for file in bench.left() {
                    let path = bench.root.join(&file).with_extension("raw");
                    assert!(lru.has(&path), "{file} is no longer counted");
                }
            }
            drop(pins);
            drop(lru.put(CacheEntryKind::Disk, &bench.disk("last")));
            assert!(
                lru.bytes() <= 3 * PIECE + PIECE / 2,
                "{} bytes",
                lru.bytes()
            );
        }
    }
}
