//! Derives a chain's disk from the cached disk that shares most of its layers.
//!
//! ```text
//! previous version --undo its own layers--> shared layers --patch--> this version
//! ```
//!
//! This happens in place if the new patches can be undone in turn, so that nothing is lost for the
//! next bake. Otherwise, or if the previous version is in use, it happens in a copy.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::Digest;
use oast_daemon::staging::StagedPath;
use oast_disk::image::{
    self, DiskError, DiskPurpose, LayerUndo, ParentDisk, WrittenRanges, is_too_large_to_undo,
    touches_boot,
};
use oast_disk::incremental_hash::ChainingValues;
use oast_disk::layer::UnpackedLayer;
use oast_disk::lru::{CacheEntryKind, CachePin};
use oast_disk::sparse_copy::copy_with_holes;

use super::history::{DiskHistory, extend_history, forget_disk, history_path};
use super::{
    BootOrigin, DiskCache, DiskInputs, MakeError, has_expected_size, io_error_at, kept_bytes,
    read_values,
};

/// A cached disk that has, or can be returned to, the lowest layers of a chain.
pub(super) struct DiskOrigin {
    pub path: Utf8PathBuf,
    /// The number of those layers.
    pub layers: usize,
    pub pin: CachePin,
}

/// What is known of a disk's bytes without reading them.
pub(super) struct KnownContent {
    /// The chunk hashes of the disk from which it was derived.
    pub before: Option<ChainingValues>,
    /// Where it may differ from that disk.
    pub written: WrittenRanges,
}

impl KnownContent {
    pub(super) const NOTHING: KnownContent = KnownContent {
        before: None,
        written: None,
    };

    /// Adds the next patch. A disk that was never stored has no hashes of its own.
    fn followed_by(self, next: KnownContent) -> KnownContent {
        if next.before.is_some() {
            return next;
        }
        let both = self.written.zip(next.written);
        KnownContent {
            before: self.before,
            written: both.map(|(first, second)| [first, second].concat()),
        }
    }
}

impl DiskCache {
    /// Finds the cached disk that shares most layers with a chain. `keys` are those of its prefixes.
    pub(super) fn find_origin(&self, chain: &DiskInputs, keys: &[Digest]) -> Option<DiskOrigin> {
        let cached = self.lru.entries(CacheEntryKind::Disk).into_iter();
        let cached: Vec<_> = cached.map(|path| (DiskHistory::of(&path), path)).collect();
        keys.iter().enumerate().rev().find_map(|(index, key)| {
            let later = cached.iter().filter(|(history, _)| history.leads_to(*key));
            let later = later.map(|(_, path)| path.clone());
            std::iter::once(self.path(*key))
                .chain(later)
                .find_map(|path| {
                    let (pin, layers) = (self.lru.pin(&path)?, index + 1);
                    has_expected_size(chain, &path).then_some(DiskOrigin { path, layers, pin })
                })
        })
    }

    /// Builds the chain's disk, from nothing if there is no `origin`.
    pub(super) fn derive(
        &self,
        chain: &DiskInputs,
        keys: &[Digest],
        origin: Option<DiskOrigin>,
        of_origin: Option<KnownContent>,
        purpose: DiskPurpose,
        say: &dyn Fn(String),
    ) -> Result<(CachePin, KnownContent), MakeError> {
        let mut origin = match origin {
            Some(origin) => origin,
            None => self.build_first(chain, keys, purpose, say)?,
        };
        let (all, mut known_content) = (keys.len(), of_origin.unwrap_or(KnownContent::NOTHING));
        while origin.path != self.path(keys[all - 1]) {
            if oast_daemon::task::current_stop_token().is_cancelled() {
                return Err(MakeError::Stopped);
            }
            let separate = separate_prefix(chain).filter(|layers| *layers > origin.layers);
            let layers = separate.unwrap_or(all);
            say(format!("patching the disk up to layer {layers} of {all}"));
            let patched;
            (origin, patched) = self.patch(chain, &keys[..layers], origin)?;
            known_content = known_content.followed_by(patched);
        }
        Ok((origin.pin, known_content))
    }

    /// Builds the first disk of a chain: its layers up to the last one that cannot be undone, or
    /// only the base if that is itself a disk.
    fn build_first(
        &self,
        chain: &DiskInputs,
        keys: &[Digest],
        purpose: DiskPurpose,
        say: &dyn Fn(String),
    ) -> Result<DiskOrigin, MakeError> {
        let all = keys.len();
        let layers = match &chain.boot {
            BootOrigin::Kept(_) => 1,
            BootOrigin::Made(_) => separate_prefix(chain).unwrap_or_else(|| {
                let last = chain.layers.iter().rposition(|layer| !is_undoable(layer));
                last.map_or(1, |index| index + 1)
            }),
        };
        let path = self.path(keys[layers - 1]);
        forget_disk(&path).map_err(io_error_at("remove the history of", &path))?;
        match &chain.boot {
            BootOrigin::Made(tools) => {
                say(format!("writing the disk from {layers} of {all} layers"));
                let purpose = match layers < all {
                    true => DiskPurpose::Parent,
                    false => purpose,
                };
                let lowest = &chain.layers[..layers];
                image::build_disk(lowest, tools, &chain.options(), purpose, &path)?;
            }
            BootOrigin::Kept(base) => {
                say("fetching the base disk".to_owned());
                // Stage the file, so that a truncated or damaged one never has its final name.
                let draft = StagedPath::of(&path);
                self.store.materialize(base.blob, draft.path())?;
                let size = kept_bytes(chain, base);
                if size > base.size {
                    image::grow_disk(draft.path(), size).map_err(io_error_at("extend", &path))?;
                }
                let whole = draft.verify(|disk| image::check_imported(disk, &base.kept).map(drop));
                let mut whole = whole.map_err(DiskError::from)?;
                whole.place().map_err(io_error_at("rename to", &path))?;
            }
        }
        let pin = self.lru.put(CacheEntryKind::Disk, &path);
        Ok(DiskOrigin { path, layers, pin })
    }

    /// Moves or copies the origin's disk to `to` and its history to `history`, and removes the layers
    /// in `undone` from the disk. Returns whether there is a history.
    pub(super) fn obtain(
        &self,
        origin: &DiskOrigin,
        may_take: bool,
        undone: &[LayerUndo],
        to: &Utf8Path,
        history: &Utf8Path,
    ) -> io::Result<bool> {
        // Link the history first, because taking the disk removes its name.
        let has_history = fs::hard_link(history_path(&origin.path), history).is_ok();
        if !(may_take && self.lru.take(&origin.pin, to)) {
            copy_with_holes(&origin.path, to)?;
            if has_history {
                fs::remove_file(history)?;
                fs::copy(history_path(&origin.path), history)?;
            }
        }
        let disk = File::options().write(true).open(to)?;
        undone.iter().try_for_each(|undo| undo.apply(&disk))?;
        Ok(has_history)
    }

    /// Derives the disk of as many layers as there are `keys`.
    fn patch(
        &self,
        chain: &DiskInputs,
        keys: &[Digest],
        origin: DiskOrigin,
    ) -> Result<(DiskOrigin, KnownContent), MakeError> {
        let (count, path) = (keys.len(), self.path(keys[keys.len() - 1]));
        let layers = &chain.layers[..count];
        let before = read_values(&origin.path);
        let split = DiskHistory::of(&origin.path).split(&origin.path, keys[origin.layers - 1]);
        let (kept_bytes, undone) = split
            .inspect_err(|_| self.lru.discard(&origin.path))
            .map_err(io_error_at("read the history of", &origin.path))?;

        let history = StagedPath::of(&history_path(&path));
        let may_take = layers[origin.layers..].iter().all(is_undoable);
        let has_history = Cell::new(false);
        let obtain = |_: &Utf8Path, to: &Utf8Path| {
            let obtained = self.obtain(&origin, may_take, &undone, to, history.path());
            obtained.map(|is_there| has_history.set(is_there))
        };
        let parent = ParentDisk {
            path: &origin.path,
            layers: origin.layers,
            copy: &obtain,
        };
        forget_disk(&path).map_err(io_error_at("remove the history of", &path))?;
        let changes = match &chain.boot {
            BootOrigin::Made(tools) => {
                image::patch_disk(parent, layers, tools, &chain.options(), &path)?.changes
            }
            BootOrigin::Kept(base) => image::patch_imported(parent, &base.kept, layers, &path)?,
        };

        // The earlier records lead somewhere only if all new layers can be undone first.
        let is_connected = has_history.get() && origin.layers + changes.undo.len() == count;
        let below = &keys[count - 1 - changes.undo.len()..];
        let records = below.iter().zip(&changes.undo);
        let kept_bytes = if is_connected { kept_bytes } else { 0 };
        history
            .verify(|file| extend_history(file, kept_bytes, records))
            .and_then(|mut whole| whole.place())
            .map_err(io_error_at("write the history of", &path))?;

        let mut written_ranges = changes.written;
        if let Some(written_ranges) = &mut written_ranges {
            written_ranges.extend(undone.iter().flat_map(LayerUndo::ranges));
        }
        let pin = self.lru.put(CacheEntryKind::Disk, &path);
        let layers = count;
        Ok((
            DiskOrigin { path, layers, pin },
            KnownContent {
                before,
                written: written_ranges,
            },
        ))
    }
}

fn is_undoable(layer: &UnpackedLayer) -> bool {
    !is_too_large_to_undo(&layer.index) && !touches_boot(layer)
}

/// The chain's stable layers, if they need a disk of their own because a later layer is too large to
/// be undone. Without a kernel that comes later, they would not form a disk.
fn separate_prefix(chain: &DiskInputs) -> Option<usize> {
    let stable = chain.anchor.max(1);
    let later = chain.layers.get(stable..)?;
    let has_large = later.iter().any(|layer| is_too_large_to_undo(&layer.index));
    (has_large && !later.iter().any(touches_boot)).then_some(stable)
}
