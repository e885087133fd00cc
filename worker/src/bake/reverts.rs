//! Runs reverted steps again on a backend that cannot add a layer of dates.
//!
//! A revert finds layers that are older than the image it replaces, and web servers would take their
//! files for unchanged. The first such step gets a renewed key, from which the later keys follow. Its
//! layer's record names the plain key, so the next bakes keep that layer while the step is unchanged.

use std::collections::{BTreeMap, BTreeSet};

use oast_artifacts::Digest;
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::LayerRecord;
use oast_disk::layer::manifest::{LayerManifestError, read_record};
use oast_model::bake::CachedLayer;
use oast_model::time::Timestamp;

use super::ActiveBake;
use super::dates::is_reproducible;
use crate::runner::AttemptError;

/// The name of the plain key among the inputs of a renewed one.
const PLAIN_KEY: &str = "key before the revert";

/// The layers of the image that a bake replaces.
#[derive(Debug)]
pub(super) struct ReplacedLayers {
    keys: BTreeSet<Digest>,
    top: Digest,
    complete_at: Timestamp,
    /// The renewed keys of that image and of this bake, by their plain keys.
    renewed: BTreeMap<Digest, Digest>,
    has_renewed: bool,
}

impl ReplacedLayers {
    /// Reads the newest image that the bake may replace, if there is one.
    pub(super) async fn read(bake: &ActiveBake<'_>) -> Result<Option<Self>, AttemptError> {
        let lineage = bake.attempt.lineage.as_ref();
        let previous = lineage.and_then(|lineage| lineage.previous.last());
        let Some(previous) = previous.filter(|_| !is_reproducible(&bake.request.bake)) else {
            return Ok(None);
        };
        let (store, manifests) = (bake.context.store.clone(), previous.image.layers.clone());
        let Some(top) = manifests.last().copied() else {
            return Ok(None);
        };
        let reading = move || -> Result<Vec<LayerRecord>, LayerManifestError> {
            let records = manifests.iter().map(|layer| read_record(&store, *layer));
            records.collect()
        };
        let records = match bake.context.tasks.blocking("find-layer", reading).await? {
            Ok(records) => records,
            // A new version may be what repairs a lost one.
            Err(err) => {
                bake.log_base(unreadable_version_warning(&err));
                return Ok(None);
            }
        };
        let renewed = records.iter().filter_map(|record| {
            let plain = record.parts.get(PLAIN_KEY)?.parse().ok()?;
            Some((plain, record.key))
        });
        Ok(Some(ReplacedLayers {
            keys: records.iter().map(|record| record.key).collect(),
            top,
            complete_at: previous.complete_at,
            renewed: renewed.collect(),
            has_renewed: false,
        }))
    }

    /// The key to use for a step with this plain key.
    pub(super) fn key_for(&self, plain: Digest) -> Digest {
        self.renewed.get(&plain).copied().unwrap_or(plain)
    }

    /// Whether the replaced image has a layer with this key.
    pub(super) fn has(&self, key: Digest) -> bool {
        self.keys.contains(&key)
    }

    /// Renews the key of the first layer that the replaced image lacks, if that layer is the older
    /// of the two. Returns whether it did.
    pub(super) fn renew_if_older(&mut self, bake: &ActiveBake<'_>, layer: &CachedLayer) -> bool {
        if self.has_renewed || layer.made_at >= self.complete_at {
            return false;
        }
        let inputs = &bake.key_inputs;
        let key = inputs.extend_key(layer.key, PLAIN_KEY, &layer.key.to_string());
        let key = inputs.extend_key(key, "replaced layer", &self.top.to_string());
        self.renewed.insert(layer.key, key);
        self.has_renewed = true;
        true
    }
}

/// The log's line for a bake that cannot compare its dates with the previous version's.
pub(super) fn unreadable_version_warning(err: &(dyn std::error::Error + 'static)) -> String {
    format!(
        "warning: changed files may look older than in the previous version, which cannot be read: {}",
        error_chain(err)
    )
}
