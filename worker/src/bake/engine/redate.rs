//! Gives files that differ from the previous version a later date than they had there.
//!
//! A revert reuses layers with their old dates, and a web server would tell its clients that their
//! copies are current. Such files are written again, in a last layer that belongs to no step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use oast_artifacts::{ArtifactStore, Digest};
use oast_disk::layer::manifest::LayerManifestError;
use oast_disk::layer::stack::visible_entry;
use oast_disk::layer::{LayerIndex, LayerNode, UnpackedLayer, time, write_redated};
use oast_model::bake::{BakedImage, LAYERS_MAX};
use oast_model::task::BakeLineage;

use super::SandboxBackend;
use super::keep::{LayerFacts, ParentLayer};
use crate::bake::cache::CacheError;
use crate::bake::dates::is_reproducible;
use crate::bake::indexes::{IndexedLayer, LayerFileHasher};
use crate::bake::reverts::unreadable_version_warning;
use crate::runner::AttemptError;

/// How long a bake asks for its final lineage.
const LINEAGE_WAIT: Duration = Duration::from_secs(10);
/// How often it asks meanwhile.
const LINEAGE_PAUSE: Duration = Duration::from_millis(100);

/// The layers of an image or of one of its containers, lowest first.
pub(super) struct VersionedTree<'a> {
    pub manifests: &'a [Digest],
    pub layers: &'a [UnpackedLayer],
    /// Its manifests in each image that this one may replace.
    pub previous: Vec<&'a [Digest]>,
    /// The number of layers in the whole image.
    pub image_layers: usize,
}

impl SandboxBackend<'_> {
    /// The images that this bake may replace, with those of the earlier runs that it overlaps.
    pub(super) async fn previous_images(&self) -> Result<Vec<BakedImage>, AttemptError> {
        let Some(assigned) = self.attempt.lineage.as_deref() else {
            return Ok(Vec::new());
        };
        let mut lineage = assigned.clone();
        if lineage.is_incomplete && !is_reproducible(&self.request.bake) {
            self.complete_lineage(&mut lineage).await?;
        }
        let images = lineage.previous.into_iter().map(|previous| previous.image);
        Ok(images.filter(|image| image.azure.is_none()).collect())
    }

    /// Asks until the farm knows that the steps are finished. It holds back any image that comes later.
    async fn complete_lineage(&self, lineage: &mut BakeLineage) -> Result<(), AttemptError> {
        let (finder, clock) = (&self.bake.context.finder, &self.engine.clock);
        let deadline = clock.monotonic() + LINEAGE_WAIT;
        loop {
            let present = finder.lineage(self.attempt.lease.token).await;
            if let Some(present) = present.filter(|present| !present.is_incomplete) {
                *lineage = present;
                return Ok(());
            }
            if clock.monotonic() >= deadline {
                return Err(AttemptError::errored(
                    "no member said which versions this one replaces",
                ));
            }
            clock.sleep(LINEAGE_PAUSE).await;
        }
    }

    /// Stores the layer with the new dates, if any file needs one.
    pub(super) async fn redate(
        &self,
        tree: VersionedTree<'_>,
    ) -> Result<Option<(Digest, UnpackedLayer)>, AttemptError> {
        let (Some(manifest), Some(top)) = (tree.manifests.last(), tree.layers.last()) else {
            return Ok(None);
        };
        if tree.previous.is_empty() || is_reproducible(&self.request.bake) {
            return Ok(None);
        }
        let number = self.bake.label_at(self.request.bake.steps.len()).number;
        let dates = match self.find_dates(&tree).await? {
            Ok(dates) if dates.is_empty() => return Ok(None),
            Ok(dates) if tree.image_layers < LAYERS_MAX => dates,
            Ok(_) => {
                let text = "warning: changed files look older than in the previous version, because the image can take no further layer; merge steps";
                self.attempt.log.engine(number, text);
                return Ok(None);
            }
            // A new version may be what repairs a lost one.
            Err(err) => {
                let text = unreadable_version_warning(&err);
                self.attempt.log.engine(number, text);
                return Ok(None);
            }
        };
        let text = format!("changed files that get a later date: {}", dates.len());
        self.attempt.log.engine(number, text);
        let key = Digest::of(format!("oast layer of dates above {manifest}").as_bytes());
        let folder = self.path(&format!("dates-{}", key.short()));
        let (below, root) = (tree.layers.to_vec(), folder.clone());
        let host_base = self.base_context.host_base;
        let writing = move || write_redated(&below, &dates, &root, host_base);
        let written = self.engine.tasks.blocking("redate", writing).await?;
        written.map_err(|err| AttemptError::error(&err))?;
        let facts = LayerFacts {
            key,
            below: Some(ParentLayer {
                key: top.key,
                manifest: *manifest,
            }),
            inputs: BTreeMap::new(),
            parts: BTreeMap::new(),
            disk: None,
            since: None,
        };
        let stored = self.store(&folder, facts).await?;
        let manifest = self.adopt(stored, folder).await?.manifest;
        Ok(Some((manifest, self.engine.layers.get(manifest).await?)))
    }

    async fn find_dates(
        &self,
        tree: &VersionedTree<'_>,
    ) -> Result<Result<BTreeMap<String, i64>, CacheError>, AttemptError> {
        let new = tree.manifests.to_vec();
        let previous = Vec::from_iter(tree.previous.iter().map(|old| old.to_vec()));
        let (store, indexes) = (self.engine.store.clone(), self.bake.context.indexes.clone());
        let now = (self.engine.clock.wall().as_millis() / 1000).cast_signed();
        let finding = move || {
            // The files of a base keep the dates that their publisher gave them.
            let load = |manifests: &[Digest]| -> Result<Vec<Arc<IndexedLayer>>, CacheError> {
                let above_base = manifests.iter().skip(1);
                above_base
                    .map(|layer| indexes.load(&store, *layer))
                    .collect()
            };
            let (layers, mut dates) = (load(&new)?, BTreeMap::new());
            for old in &previous {
                let shared = new.iter().zip(old).take_while(|(a, b)| a == b).count();
                let shared = shared.saturating_sub(1);
                for (path, date) in later_dates(&store, &layers, &load(old)?, shared, now)? {
                    let latest = dates.entry(path).or_insert(date);
                    *latest = date.max(*latest);
                }
            }
            Ok(dates)
        };
        Ok(self.engine.tasks.blocking("redate", finding).await?)
    }
}

/// The files that need another date. The lowest `shared` layers of both versions are the same.
fn later_dates(
    store: &ArtifactStore,
    new: &[Arc<IndexedLayer>],
    old: &[Arc<IndexedLayer>],
    shared: usize,
    now: i64,
) -> Result<BTreeMap<String, i64>, CacheError> {
    let differing = new[shared..].iter().chain(&old[shared..]);
    let entries = differing.flat_map(|layer| layer.index.entries());
    let paths: BTreeSet<&str> = entries.map(|entry| &*entry.path).collect();
    let [mut new, mut old] = [new, old].map(|layers| StoredFiles::new(store, layers));
    let mut dates = BTreeMap::new();
    for path in paths {
        let (Some(file), Some(before)) = (new.find(path), old.find(path)) else {
            continue;
        };
        let is_untouched = (file.date, file.size) == (before.date, before.size);
        if file.date.0 > before.date.0 || is_untouched || time::is_from_content(file.date) {
            continue;
        }
        if file.size != before.size || new.digest(file)? != old.digest(before)? {
            dates.insert(path.to_owned(), now.max(before.date.0.saturating_add(1)));
        } else if file.position < shared && file.date.0 < before.date.0 {
            // The previous version has dated it, and it must not fall back.
            dates.insert(path.to_owned(), before.date.0);
        }
    }
    Ok(dates)
}

/// The regular files of stacked layers.
struct StoredFiles<'a> {
    indexes: Vec<Arc<LayerIndex>>,
    hashers: Vec<LayerFileHasher<'a>>,
}

#[derive(Clone, Copy)]
struct StoredFile {
    position: usize,
    offset: u64,
    size: u64,
    date: (i64, u32),
}

impl<'a> StoredFiles<'a> {
    fn new(store: &'a ArtifactStore, layers: &'a [Arc<IndexedLayer>]) -> Self {
        let hashers = layers
            .iter()
            .map(|layer| LayerFileHasher::new(store, layer));
        StoredFiles {
            indexes: layers.iter().map(|layer| layer.index.clone()).collect(),
            hashers: hashers.collect(),
        }
    }

    fn find(&self, path: &str) -> Option<StoredFile> {
        let (position, entry) = visible_entry(&self.indexes, path)?;
        let entry = self.indexes[position].inode(entry);
        let LayerNode::File { offset, size } = entry.node else {
            return None;
        };
        let date = (entry.mtime, entry.mtime_nanos);
        Some(StoredFile {
            position,
            offset,
            size,
            date,
        })
    }

    fn digest(&mut self, file: StoredFile) -> Result<Digest, LayerManifestError> {
        Ok(self.hashers[file.position].digest(file.offset, file.size)?)
    }
}
