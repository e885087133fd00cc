//! The layer cache index: which layer a key resolves to for a lease, and for how long.
//!
//! From cluster version 3, a layer is filed under the [section](super::cache_section) of the step
//! that produced it. It is available to all teams unless it holds a team's data or a reserved worker
//! had a part in it, because such a worker is often the team's own machine. Earlier layers are filed
//! under their keys, and reserved workers cannot read them.

use std::collections::BTreeSet;

use oast_model::bake::CachedLayer;
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::ids::RunId;
use oast_model::names::WorkerName;
use oast_model::task::{StepPhase, StepRecord, TaskOwner};

use super::cache_section::{self, CacheSection, StepSections};
use crate::state::{CommandRejection, CommandReply, Lease, Ledger, Run};

/// Maximum keys in one command.
pub const FORGET_MAX: usize = 1024;

/// The part of the layer cache that one lease may reuse. Steps have the numbers of their records.
#[derive(Debug)]
pub struct CacheView<'l> {
    ledger: &'l Ledger,
    /// Empty below cluster version 3.
    steps: Vec<StepSections>,
    /// Whether it includes the layers from before cluster version 3.
    has_unsectioned: bool,
    /// A reserved worker holds the lease or built one of the finished layers.
    is_private: bool,
}

impl<'l> CacheView<'l> {
    /// The layer that a step's key resolves to. A shared layer is preferred, so that all teams
    /// converge on one.
    pub fn get(&self, step: usize, key: &Digest) -> Option<&'l CachedLayer> {
        let sections = self.steps.get(step).into_iter().flat_map(StepSections::all);
        let indexes = sections.map(|section| section.index(key));
        let indexes = indexes.chain(self.has_unsectioned.then_some(*key));
        let mut layers = indexes.filter_map(|index| self.ledger.layers.get(&index));
        layers.find(|layer| layer.key == *key)
    }

    /// Where the lease's layer for a step would be filed.
    pub fn index(&self, step: usize, key: &Digest) -> Digest {
        self.steps.get(step).map_or(*key, |sections| {
            let shared = sections.shared.filter(|_| !self.is_private);
            sections
                .own
                .or(shared)
                .unwrap_or(sections.private)
                .index(key)
        })
    }

    /// All of its layers.
    pub(crate) fn layers(&self) -> impl Iterator<Item = &'l CachedLayer> {
        let sections: BTreeSet<_> = self.steps.iter().flat_map(StepSections::all).collect();
        let all = self.ledger.layers.iter();
        all.filter_map(move |(index, layer)| {
            let is_included = match *index == layer.key {
                true => self.has_unsectioned,
                false => sections.contains(&CacheSection::of(index)),
            };
            is_included.then_some(layer)
        })
    }

    /// Whether a step's layer was built on the cached layer of its parent key. If not, it stays
    /// private to its run, because combining the two would give an image that was never built.
    fn has_parent_of(&self, step_below: usize, layer: &CachedLayer) -> bool {
        let parent = layer.parent;
        let parent = parent.and_then(|parent| self.get(step_below, &parent));
        match (parent, layer.below) {
            (Some(parent), Some(below)) => parent.manifest == below,
            _ => true,
        }
    }
}

impl Ledger {
    /// The layers that a lease may reuse. Without a lease, only those from before cluster version 3.
    pub fn cache_view(&self, lease: Option<&Lease>) -> CacheView<'_> {
        let task = lease.and_then(|lease| self.tasks.get(&lease.task));
        let run = task.and_then(|task| match &task.owner {
            TaskOwner::Run(run) if task.kind.policy().reads_layer_cache => self.runs.get(run),
            TaskOwner::Run(_)
            | TaskOwner::Rollout(_)
            | TaskOwner::Fleet(_)
            | TaskOwner::Command(_)
            | TaskOwner::Rescan(_)
            | TaskOwner::DeletedVersion(_) => None,
        });
        let holder = lease.map(|lease| &lease.worker);
        self.cache_view_of(run, holder, task.map_or(&[], |task| &task.steps))
    }

    fn cache_view_of(
        &self,
        run: Option<&Run>,
        holder: Option<&WorkerName>,
        steps: &[StepRecord],
    ) -> CacheView<'_> {
        let run = run.filter(|_| self.has(Feature::CacheSections));
        let is_reserved = |worker: &WorkerName| self.reservation(worker.as_str()).is_some();
        let has_reserved_holder = holder.is_some_and(is_reserved);
        let has_reserved_builder = steps.iter().any(|step| match &step.phase {
            StepPhase::Done { layer, .. } => is_reserved(&layer.worker),
            _ => false,
        });
        // Layers without a section do not tell which of the teams of that name built them.
        let is_recreated = run.is_some_and(|run| self.recreation_of(&run.team).is_some());
        CacheView {
            ledger: self,
            steps: run.map_or_else(Vec::new, |run| cache_section::of_steps(self, run)),
            has_unsectioned: !has_reserved_holder && !is_recreated,
            is_private: has_reserved_holder || has_reserved_builder,
        }
    }
}

/// Replaces the claims in a reported layer with what the ledger knows. A reused layer keeps its
/// recorded builder. Any other layer counts as built by the reporter, because the farm signs that.
pub(crate) fn verified_layer(
    ledger: &Ledger,
    lease: &Lease,
    step: usize,
    (layer, cached): (CachedLayer, bool),
) -> CachedLayer {
    let recorded = cached.then(|| {
        let task = ledger.tasks.get(&lease.task);
        // A setting repeats the previous layer, and a stage the last one of the stage below it.
        let previous = task.into_iter().flat_map(|task| {
            let count = if task.has_stages() {
                task.steps.len()
            } else {
                1
            };
            task.finished_layers().rev().take(count)
        });
        let own = ledger.cache_view(Some(lease)).get(step, &layer.key);
        // The top layer of a base image is in a section of that image's pipeline.
        let all = ledger.layers.iter().map(|(_, known)| known);
        let mut recorded = previous.chain(own).chain(all);
        recorded.find(|known| known.key == layer.key && known.manifest == layer.manifest)
    });
    match recorded.flatten() {
        Some(known) => CachedLayer {
            title: layer.title,
            ..known.clone()
        },
        None => CachedLayer {
            worker: lease.worker.clone(),
            ..layer
        },
    }
}

/// Whether a layer was built on that of the previous step. A step that only changes settings repeats
/// that layer instead, and adds nothing to the cache.
fn is_built_on_previous(previous: Option<&StepRecord>, layer: &CachedLayer) -> bool {
    match previous.and_then(StepRecord::layer) {
        Some(previous) => {
            layer.parent == Some(previous.key)
                && layer.below.is_none_or(|below| below == previous.manifest)
        }
        None => true,
    }
}

/// The index under which the layer of one of `steps` enters the cache; None if it does not.
/// The first layer of a key wins, unless its parent is no longer the cached one.
pub(crate) fn admission_index(
    ledger: &Ledger,
    run: RunId,
    reporter: Option<&WorkerName>,
    steps: &[StepRecord],
    step: usize,
    layer: &CachedLayer,
) -> Option<Digest> {
    // A no-cache run builds on rebuilt parents, whose content may differ from the cached ones.
    let run = ledger.runs.get(&run).filter(|run| !run.no_cache)?;
    let previous = steps[..step].last();
    let previous = previous.filter(|previous| previous.stage == steps[step].stage);
    if ledger.has(Feature::CacheSections) && !is_built_on_previous(previous, layer) {
        return None;
    }
    let chain = run
        .pipeline
        .as_ref()
        .and_then(|own| own.bake.chain_at(step));
    if previous.is_none() && chain.is_some_and(|chain| chain.from.stage().is_some()) {
        // It repeats the last layer of the stage below.
        return None;
    }
    let mut view = ledger.cache_view_of(Some(run), reporter, steps);
    view.is_private |= ledger.reservation(layer.worker.as_str()).is_some();
    let step_below = step - usize::from(previous.is_some());
    let fits = |layer| view.has_parent_of(step_below, layer);
    let is_admitted = match view.get(step, &layer.key) {
        None if !ledger.has(Feature::LayerParents) => true,
        None => fits(layer),
        Some(known) => ledger.has(Feature::LayerParents) && !fits(known) && fits(layer),
    };
    is_admitted.then(|| view.index(step, &layer.key))
}

/// Removes layers from the cache. Images built from them stay, and later bakes rebuild them as
/// needed.
pub(crate) fn evict_layers(
    ledger: &mut Ledger,
    keys: &[Digest],
) -> Result<CommandReply, CommandRejection> {
    if keys.len() > FORGET_MAX {
        return Err(CommandRejection::Exhausted(format!(
            "one command can evict at most {FORGET_MAX} layers"
        )));
    }
    let layer_count = ledger.layers.len();
    for key in keys {
        ledger.layers.remove(key);
    }
    Ok(match ledger.layers.len() == layer_count {
        true => CommandReply::Unchanged,
        false => CommandReply::Done,
    })
}
