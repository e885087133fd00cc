//! Derives a disk from one that has an earlier build of the same large layer, so that one changed
//! file does not write all others again.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use camino::Utf8Path;
use oast_artifacts::Digest;
use oast_daemon::staging::StagedPath;
use oast_daemon::task::current_stop_token;
use oast_daemon::telemetry::error_chain;
use oast_disk::image::{
    ExchangeOutcome, ExchangedLayer, LayerUndo, ParentDisk, exchange_layer, is_exchangeable,
};
use oast_disk::layer::{
    LARGE_LAYER_BYTES, LayerRecord, data_files, equal_files, manifest, read_index,
};
use oast_disk::lru::CacheEntryKind;

use super::derive::{DiskOrigin, KnownContent};
use super::history::{DiskHistory, extend_history, forget_disk, history_path};
use super::{BootOrigin, DiskCache, DiskInputs, MakeError, io_error_at, read_values};

const REMEMBERED_LAYERS_MAX: usize = 1000;

/// The large layers of the disks that this process has made, the latest first.
#[derive(Debug, Default)]
pub(super) struct LargeLayers(Mutex<VecDeque<LargeLayer>>);

#[derive(Clone, Copy, Debug)]
struct LargeLayer {
    /// The digest of [`DiskInputs::exchange_scope`].
    scope: Digest,
    /// The key of the disk without it.
    below: Digest,
    /// The key of the disk with it.
    disk: Digest,
    index: Digest,
    data: Digest,
}

impl LargeLayers {
    fn lock(&self) -> MutexGuard<'_, VecDeque<LargeLayer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether the chain's layer at this position may take the place of another on a disk.
pub(super) fn may_exchange(chain: &DiskInputs, at: usize) -> bool {
    let index = &chain.layers[at].index;
    chain.exchange_scope.is_some()
        && matches!(chain.boot, BootOrigin::Made(_))
        && data_files(index).map(|file| file.size).sum::<u64>() >= LARGE_LAYER_BYTES
        && is_exchangeable(index)
}

impl DiskCache {
    /// Notes the layers of a finished disk that a later bake can exchange.
    pub(super) fn remember_large_layers(&self, chain: &DiskInputs, keys: &[Digest]) {
        for layer in (1..keys.len()).filter_map(|at| self.large_layer(chain, keys, at)) {
            let mut known = self.large_layers.lock();
            known.retain(|other| (other.scope, other.below) != (layer.scope, layer.below));
            known.push_front(layer);
            known.truncate(REMEMBERED_LAYERS_MAX);
        }
    }

    fn large_layer(&self, chain: &DiskInputs, keys: &[Digest], at: usize) -> Option<LargeLayer> {
        let layer = chain.layers.get(at).filter(|_| may_exchange(chain, at))?;
        let manifests = chain.manifests.iter().rev();
        let mut records =
            manifests.filter_map(|address| manifest::read_record(&self.store, *address).ok());
        let LayerRecord {
            index,
            data,
            entries,
            ..
        } = records.find(|record| record.content() == layer.content)?;
        // The disk gets only a part of a booted step's layer.
        (entries == layer.index.entries().len() as u64).then_some(LargeLayer {
            scope: Digest::of(chain.exchange_scope.as_ref()?.as_bytes()),
            below: keys[at - 1],
            disk: keys[at],
            index,
            data,
        })
    }

    /// The disk up to the chain's first layer that no cached disk has, if an exchange can make it.
    pub(super) fn exchange_next_layer(
        &self,
        chain: &DiskInputs,
        keys: &[Digest],
        say: &dyn Fn(String),
    ) -> Option<(DiskOrigin, KnownContent)> {
        let at = self.find_origin(chain, keys)?.layers;
        let new = self.large_layer(chain, keys, at)?;
        let is_earlier_build = |old: &&LargeLayer| (old.scope, old.below) == (new.scope, new.below);
        let old = *self.large_layers.lock().iter().find(is_earlier_build)?;
        let origin = DiskOrigin {
            layers: at + 1,
            ..self.find_origin(chain, &[old.disk])?
        };
        // The old layer may have been collected since.
        let index = read_index(&self.store, old.index).ok()?;
        let files = &chain.layers[at].index;
        let equal = equal_files(&self.store, (&index, old.data), (files, new.data)).ok()?;
        let (kept, changed): (Vec<_>, Vec<_>) =
            data_files(&index).partition(|file| equal.contains(file.path));
        let [kept, erased] =
            [kept, changed].map(|files| files.iter().map(|file| file.size).sum::<u64>());
        // A stopped bake must not take the previous disk. Deriving the disk reports the stop.
        if kept < erased || current_stop_token().is_cancelled() {
            return None;
        }
        let exchanged = ExchangedLayer {
            index: &index,
            equal: &equal,
        };
        match self.exchange(chain, &origin, old, new.disk, exchanged) {
            Ok(derived) => derived.inspect(|_| {
                say(format!(
                    "the disk keeps {} unchanged files of layer {}",
                    equal.len(),
                    at + 1
                ))
            }),
            Err(err) => {
                say(format!(
                    "writing all files of layer {}: {}",
                    at + 1,
                    error_chain(&err)
                ));
                None
            }
        }
    }

    /// Makes the disk with this key from `origin`, which leads to the disk that ends with `old`.
    fn exchange(
        &self,
        chain: &DiskInputs,
        origin: &DiskOrigin,
        old: LargeLayer,
        key: Digest,
        exchanged: ExchangedLayer<'_>,
    ) -> Result<Option<(DiskOrigin, KnownContent)>, MakeError> {
        let (path, before) = (self.path(key), read_values(&origin.path));
        let past = DiskHistory::of(&origin.path);
        let is_undoable = past.leads_to(old.below);
        let split = past.split(&origin.path, if is_undoable { old.below } else { old.disk });
        let (kept_bytes, mut undone) =
            split.map_err(io_error_at("read the history of", &origin.path))?;
        let of_old = undone.pop_if(|_| is_undoable);

        let history = StagedPath::of(&history_path(&path));
        let has_history = Cell::new(false);
        let obtain = |_: &Utf8Path, to: &Utf8Path| {
            let obtained = self.obtain(origin, true, &undone, to, history.path());
            obtained.map(|is_there| has_history.set(is_there))
        };
        let layers = origin.layers;
        let parent = ParentDisk {
            path: &origin.path,
            layers,
            copy: &obtain,
        };
        forget_disk(&path).map_err(io_error_at("remove the history of", &path))?;
        let outcome = exchange_layer(
            parent,
            exchanged,
            &chain.layers[..layers],
            &chain.options(),
            &path,
        )?;
        let ExchangeOutcome::Done(undo) = outcome else {
            return Ok(None);
        };
        if let Some((mut whole, later)) = of_old.zip(undo.as_ref())
            && has_history.get()
        {
            whole.extend(later);
            history
                .verify(|file| {
                    extend_history(file, kept_bytes, std::iter::once((&old.below, &whole)))
                })
                .and_then(|mut whole| whole.place())
                .map_err(io_error_at("write the history of", &path))?;
        }
        let written = undo.map(|undo| {
            undone
                .iter()
                .chain([&undo])
                .flat_map(LayerUndo::ranges)
                .collect()
        });
        let pin = self.lru.put(CacheEntryKind::Disk, &path);
        Ok(Some((
            DiskOrigin { path, layers, pin },
            KnownContent { before, written },
        )))
    }
}
