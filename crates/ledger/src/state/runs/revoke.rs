//! Revoked layers, which are never reused from the cache or published.
//!
//! ```text
//! RevokeLayer{key or address} --> that layer and all its descendants
//!     cached layers           dropped: the next bake rebuilds them
//!     open bakes              revert to the preceding step; a running attempt ends
//!     runs with an image      fail, unless the image is published
//!     published versions      marked; a bake that uses one as its base fails
//! ```
//!
//! A layer is revoked by content address, so a rebuild under the same key is valid if its content
//! differs. The record is permanent: a worker that was offline learns of it when it reports the
//! layer. Versions that copied files from a marked version are marked too, and so are those that
//! took files from a stage with a revoked layer. The copy's own layer stays cached: its key is the
//! copied content, so a rebuilt stage reuses it only if it yields the same files.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::bake::{BakedImage, CachedLayer};
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RunId, TaskId};
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::reason::{ReasonCode, UserRemark};
use oast_model::task::{EndStatus, StepRecord, TaskKind, TaskOwner};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::{run, step_order};
use crate::state::images::ancestry;
use crate::state::workers::lease;
use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger};

/// The details of a revocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// Address of the explicitly revoked layer: this one or an ancestor.
    pub cause: Digest,
    /// The reason.
    pub reason: String,
    /// Who revoked it.
    pub by: String,
    /// The time of revocation.
    pub at: Timestamp,
    /// The explicitly revoked version; None for a layer revocation, or if it was not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<VersionRef>,
}

impl Ledger {
    /// The lowest revoked layer of an image or of its stages, with its revocation.
    pub fn revoked_layer_of(&self, image: &BakedImage) -> Option<(Digest, &Revocation)> {
        let mut revoked_layers = image
            .source_layers()
            .filter_map(|layer| Some((*layer, self.revoked.get(layer)?)));
        revoked_layers.next()
    }

    /// Revoked layers that are in use where they must not be. Always empty: an invariant for tests
    /// and simulations.
    pub fn revoked_in_use(&self) -> Vec<Digest> {
        let cached_layers = self
            .layers
            .iter()
            .map(|(_, record)| record)
            .map(|layer| layer.manifest);
        let finished_layers = self
            .tasks
            .iter()
            .map(|(_, record)| record)
            .filter(|task| !task.ended())
            .flat_map(|task| task.finished_layers().map(|layer| layer.manifest));
        let clean = self
            .versions
            .iter()
            .map(|(_, record)| record)
            .filter(|version| version.revoked.is_none());
        let published = clean.flat_map(|version| version.image.source_layers().copied());
        let used = cached_layers.chain(finished_layers).chain(published);
        used.filter(|layer| self.revoked.contains(layer)).collect()
    }
}

/// Explains why an image cannot be used; None if it can.
pub(crate) fn image_problem(
    ledger: &Ledger,
    team: &TeamName,
    image: &BakedImage,
) -> Option<ReasonCode> {
    match ledger.revoked_layer_of(image) {
        Some((layer, revocation)) => Some(revocation_message(layer, revocation)),
        None => ancestry::revoked_parent(ledger, team, image),
    }
}

fn revocation_message(layer: Digest, revocation: &Revocation) -> ReasonCode {
    ReasonCode::LayerRevoked {
        layer: layer.short(),
        by: UserRemark::new(&revocation.by, Some(&revocation.reason)),
    }
}

/// Why a reported layer is rejected; None if it is accepted.
pub(crate) fn layer_rejection(ledger: &Ledger, layer: &CachedLayer) -> Option<ReasonCode> {
    let revocation = ledger.revoked.get(&layer.manifest)?;
    Some(revocation_message(layer.manifest, revocation))
}

pub(crate) fn revoke_layer(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    layer_digest: Digest,
    reason: &str,
) -> Result<CommandReply, CommandRejection> {
    // Layers are shared by all teams.
    ledger.check_access(who, AccessVerb::Manage, None)?;
    let graph = LayerGraph::of(ledger);
    let roots = graph.named(layer_digest);
    if roots.is_empty() {
        if ledger.revoked.contains(&layer_digest) {
            return Ok(CommandReply::Unchanged);
        }
        return Err(CommandRejection::NotFound {
            kind: "layer".into(),
            name: layer_digest.to_string(),
        });
    }
    let mut all = BTreeMap::new();
    for root in roots {
        for layer in graph.above(root) {
            all.entry(layer).or_insert(root);
        }
    }
    all.retain(|layer, _| !ledger.revoked.contains(layer));
    if all.is_empty() {
        return Ok(CommandReply::Unchanged);
    }
    for (layer, cause) in &all {
        let revocation = Revocation {
            cause: *cause,
            reason: reason.to_owned(),
            by: who.name.clone(),
            at: cx.now,
            version: None,
        };
        ledger.revoked.insert(*layer, revocation);
    }
    let keys: Vec<Digest> = ledger
        .layers
        .iter()
        .filter(|(_, layer)| all.contains_key(&layer.manifest))
        .map(|(key, _)| *key)
        .collect();
    for key in keys {
        ledger.layers.remove(&key);
    }
    let versions = mark_versions(ledger, &all);
    let mut runs: BTreeSet<RunId> = restart_bakes(ledger, cx, &all);
    runs.extend(end_runs(ledger, cx));
    Ok(CommandReply::Revoked {
        layers: u32::try_from(all.len()).unwrap_or(u32::MAX),
        versions,
        runs: runs.into_iter().collect(),
    })
}

/// Marks published versions as revoked without changing their content.
fn mark_versions(ledger: &mut Ledger, all: &BTreeMap<Digest, Digest>) -> Vec<VersionRef> {
    let hit: Vec<(VersionRef, Digest)> = ledger
        .versions
        .iter()
        .map(|(_, record)| record)
        .filter(|version| version.revoked.is_none())
        .filter_map(|version| {
            let mut layers = version.image.source_layers();
            let lowest = layers.find(|layer| all.contains_key(*layer))?;
            Some((version.version.clone(), *lowest))
        })
        .collect();
    for (version, layer) in &hit {
        let revocation = ledger.revoked.get(layer).cloned();
        let record = ledger.versions.get_mut(version).expect("found above");
        record.revoked = revocation;
    }
    let mut marked: Vec<VersionRef> = hit.into_iter().map(|(version, _)| version).collect();
    if ledger.has(Feature::RecordedAncestry) {
        marked.extend(mark_copies(ledger, all));
    }
    marked
}

/// Marks the versions with a revoked layer that were restored together with their parent, as they
/// were below cluster version 3.
pub(crate) fn mark_restored_versions(ledger: &mut Ledger) {
    let unmarked = ledger
        .versions
        .iter()
        .filter(|(_, it)| it.revoked.is_none());
    let hit = unmarked.filter_map(|(version, record)| {
        let (_, revocation) = ledger.revoked_layer_of(&record.image)?;
        Some((version.clone(), revocation.clone()))
    });
    for (version, revocation) in Vec::from_iter(hit) {
        let record = ledger.versions.get_mut(&version).expect("found above");
        record.revoked = Some(revocation);
    }
}

/// Marks the versions that were made from one with a revoked layer, but do not contain that layer.
fn mark_copies(ledger: &mut Ledger, all: &BTreeMap<Digest, Digest>) -> Vec<VersionRef> {
    let mut copies: BTreeMap<VersionRef, Digest> = BTreeMap::new();
    for (version, record) in ledger.versions.iter() {
        let mut layers = record.image.source_layers();
        if let Some(layer) = layers.find(|layer| all.contains_key(*layer)) {
            for descendant in ledger.recorded_descendants(version) {
                copies.entry(descendant).or_insert(*layer);
            }
        }
    }
    copies.retain(|version, _| {
        let record = ledger.versions.get(version);
        record.is_some_and(|record| record.revoked.is_none())
    });
    for (version, layer) in &copies {
        let revocation = ledger.revoked.get(layer).cloned();
        let record = ledger.versions.get_mut(version).expect("found above");
        record.revoked = revocation;
    }
    copies.into_keys().collect()
}

/// Restarts affected bakes below the revoked layer, and stops attempts that are building on it.
fn restart_bakes(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    all: &BTreeMap<Digest, Digest>,
) -> BTreeSet<RunId> {
    let hit: Vec<(TaskId, Vec<StepRecord>)> = ledger
        .tasks
        .iter()
        .map(|(_, record)| record)
        .filter(|task| task.kind == TaskKind::Bake && !task.ended())
        .filter_map(|task| {
            let is_revoked = |step: &StepRecord| {
                step.layer()
                    .is_some_and(|layer| all.contains_key(&layer.manifest))
            };
            let numbers = (0..task.steps.len()).filter(|number| is_revoked(&task.steps[*number]));
            let numbers: BTreeSet<usize> = numbers.collect();
            let bake = step_order::recipe_of(ledger, task).filter(|_| !numbers.is_empty())?;
            let mut steps = task.steps.clone();
            step_order::reopen_steps(bake, &mut steps, numbers);
            Some((task.id, steps))
        })
        .collect();
    let mut runs = BTreeSet::new();
    for (id, steps) in hit {
        let task = ledger.tasks.get_mut(&id).expect("found above");
        task.steps = steps;
        if let TaskOwner::Run(run) = task.owner {
            runs.insert(run);
        }
        if let Some(token) = task.token() {
            let reason = ReasonCode::LowerLayerRevoked.into();
            // A leased task always has a live lease.
            let _ = lease::expire(ledger, cx, token, reason);
        }
    }
    for run in &runs {
        if let Some(open) = ledger.runs.get_mut(run) {
            open.changed = cx.seq;
        }
    }
    runs
}

/// Ends the affected runs whose image is baked but not yet published.
fn end_runs(ledger: &mut Ledger, cx: &ApplyContext) -> Vec<RunId> {
    let hit: Vec<(RunId, ReasonCode)> = ledger
        .runs
        .iter()
        .map(|(_, record)| record)
        .filter(|run| run.version().is_none())
        .filter_map(|run| Some((run.id, image_problem(ledger, &run.team, run.image()?)?)))
        .collect();
    for (id, problem) in &hit {
        let cause = Box::new(problem.clone().into());
        let reason = ReasonCode::ImageRevoked { cause, run: *id };
        run::conclude(ledger, cx, *id, EndStatus::Failed, reason, Vec::new());
    }
    hit.into_iter().map(|(id, _)| id).collect()
}

/// The graph of all layers known to the ledger.
struct LayerGraph {
    /// Addresses by key. A key that was built twice may have two.
    by_key: BTreeMap<Digest, BTreeSet<Digest>>,
    /// The direct children of each address.
    above: BTreeMap<Digest, BTreeSet<Digest>>,
}

impl LayerGraph {
    fn of(ledger: &Ledger) -> LayerGraph {
        let mut graph = LayerGraph {
            by_key: BTreeMap::new(),
            above: BTreeMap::new(),
        };
        let open = ledger
            .tasks
            .iter()
            .map(|(_, record)| record)
            .filter(|task| !task.ended());
        let finished_layers = open.flat_map(|task| task.finished_layers());
        let layers: Vec<&CachedLayer> = ledger
            .layers
            .iter()
            .map(|(_, record)| record)
            .chain(finished_layers)
            .collect();
        for layer in &layers {
            let addresses = graph.by_key.entry(layer.key).or_default();
            addresses.insert(layer.manifest);
        }
        for layer in &layers {
            let below: Vec<Digest> = match (layer.below, layer.parent) {
                (Some(below), _) => vec![below],
                // The parent address was not recorded, so assume any layer with the parent key.
                (None, Some(parent)) => graph
                    .by_key
                    .get(&parent)
                    .into_iter()
                    .flatten()
                    .copied()
                    .collect(),
                (None, None) => Vec::new(),
            };
            for below in below {
                graph.above.entry(below).or_default().insert(layer.manifest);
            }
        }
        let images = ledger
            .versions
            .iter()
            .map(|(_, record)| record)
            .map(|version| &version.image);
        let images = images.chain(
            ledger
                .runs
                .iter()
                .map(|(_, record)| record)
                .filter_map(run::Run::image),
        );
        for image in images {
            for layer in image.source_layers() {
                graph.above.entry(*layer).or_default();
            }
            for pair in image.layers.windows(2) {
                graph.above.entry(pair[0]).or_default().insert(pair[1]);
            }
        }
        graph
    }

    /// The addresses that a key or an address refers to.
    fn named(&self, layer_digest: Digest) -> Vec<Digest> {
        let of_key = self
            .by_key
            .get(&layer_digest)
            .into_iter()
            .flatten()
            .copied();
        let mut roots: Vec<Digest> = of_key.collect();
        let is_address = self.above.contains_key(&layer_digest)
            || self
                .by_key
                .values()
                .any(|layers| layers.contains(&layer_digest));
        if is_address && !roots.contains(&layer_digest) {
            roots.push(layer_digest);
        }
        roots
    }

    /// A layer and all its descendants.
    fn above(&self, root: Digest) -> BTreeSet<Digest> {
        let mut all = BTreeSet::from([root]);
        let mut next = vec![root];
        while let Some(layer) = next.pop() {
            for above in self.above.get(&layer).into_iter().flatten() {
                if all.insert(*above) {
                    next.push(*above);
                }
            }
        }
        all
    }
}
