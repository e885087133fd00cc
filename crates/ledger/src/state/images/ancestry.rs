//! Which versions an image was made from.
//!
//! ```text
//! a bake is leased --> each unfinished step that names an image is bound to the channel's version
//! the bake ends    --> the versions of its steps become the image's ancestry
//! ```
//!
//! An image without a record, as from before cluster version 4, has a parent only if its `from` named
//! that image and it contains that version's top layer. Its copies cannot be traced.

use std::collections::BTreeSet;

use oast_model::bake::{BakedImage, ImageAncestry};
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RunId, TaskId};
use oast_model::names::{ChannelName, ImageName, TeamName};
use oast_model::pipeline::{BakeSpec, BaseImage};
use oast_model::reason::ReasonCode;
use oast_model::task::{NamedImage, StepPhase, Task, TaskKind, TaskOwner};

use crate::state::{ImageVersion, Ledger, Run};

/// The image that each base and step of a bake reads, by number.
fn step_images(bake: &BakeSpec) -> impl Iterator<Item = Option<(&ImageName, &ChannelName)>> {
    bake.chains().flat_map(|chain| {
        let copied = chain.steps.iter().map(|step| step.action.copied_image());
        std::iter::once(chain.from.image()).chain(copied)
    })
}

/// Binds the unfinished steps of a bake that is being leased to the versions that they will read.
pub(crate) fn bind_steps(ledger: &mut Ledger, id: TaskId) {
    let task = ledger.tasks.get(&id);
    let task = task.filter(|task| task.kind == TaskKind::Bake);
    let run = match task.map(|task| &task.owner) {
        Some(TaskOwner::Run(run)) if ledger.has(Feature::RecordedAncestry) => ledger.runs.get(run),
        _ => None,
    };
    let Some((run, pipeline)) = run.and_then(|run| Some((run, run.pipeline.as_ref()?))) else {
        return;
    };
    let current = |image| {
        let named_image = ledger.named_images(run, [image]).pop()?;
        ledger.key_of_input(&run.team, named_image.version)
    };
    let versions = step_images(&pipeline.bake).map(|image| image.and_then(current));
    let versions: Vec<Option<VersionRef>> = versions.collect();
    let task = ledger.tasks.get_mut(&id).expect("found above");
    for (step, version) in task.steps.iter_mut().zip(versions) {
        if !matches!(step.phase, StepPhase::Done { .. }) {
            step.reads = version;
        }
    }
}

/// The ancestry of the image that a bake has made; `None` if a step ran without being bound.
pub(crate) fn of_bake(ledger: &Ledger, run: RunId, task: TaskId) -> Option<ImageAncestry> {
    if !ledger.has(Feature::RecordedAncestry) {
        return None;
    }
    let bake = &ledger.runs.get(&run)?.pipeline.as_ref()?.bake;
    let steps = &ledger.tasks.get(&task)?.steps;
    let mut ancestry = ImageAncestry::default();
    let (used, base) = (bake.used_stages(), bake.own_chain().first);
    for (position, (image, step)) in step_images(bake).zip(steps).enumerate() {
        if let Some(stage) = &step.stage {
            if !used.contains(stage) {
                continue;
            }
            if let Some(layer) = step.layer() {
                ancestry.stage_layers.insert(layer.manifest);
                // A distribution's base has a lower layer that is no step.
                ancestry.stage_layers.extend(layer.below);
            }
        }
        if image.is_none() {
            continue;
        }
        let version = step.reads.clone()?;
        match position == base && matches!(bake.from, BaseImage::Image { .. }) {
            true => ancestry.base = Some(version),
            false => drop(ancestry.inputs.insert(version)),
        }
    }
    Some(ancestry)
}

/// Explains which revoked version an image was made from; `None` if there is none.
pub(crate) fn revoked_parent(
    ledger: &Ledger,
    team: &TeamName,
    image: &BakedImage,
) -> Option<ReasonCode> {
    let mut parents = image
        .ancestry
        .iter()
        .flat_map(|ancestry| ancestry.parents());
    parents.find_map(|parent| {
        let record = ledger.versions.get(parent)?;
        let why = record.revoked.as_ref()?.passed_on(&record.team, team);
        let name = record.name_for(team);
        let message = format!("{name} was revoked by {}: {}", why.by, why.reason);
        Some(ReasonCode::Rejected { message })
    })
}

/// Hands a version's parents to its children, before it is deleted.
pub(super) fn reparent_children(ledger: &mut Ledger, version: &VersionRef) {
    let Some(record) = ledger.versions.get(version) else {
        return;
    };
    let parents = ledger.parents_of(record);
    let ancestry = record.image.ancestry.as_ref();
    let stage_layers = ancestry.map(|own| own.stage_layers.clone());
    let children: Vec<VersionRef> = ledger.children_of(record).cloned().collect();
    for child in children {
        let child = ledger.versions.get_mut(&child).expect("found above");
        if let Some(ancestry) = &mut child.image.ancestry {
            ancestry.base.take_if(|base| base == version);
            ancestry.inputs.remove(version);
            ancestry.inputs.extend(parents.iter().cloned());
            ancestry.stage_layers.extend(stage_layers.iter().flatten());
        }
    }
}

impl Ledger {
    /// The images that a bake reads, in the versions to which its unfinished steps are bound.
    pub(crate) fn images_of_bake(
        &self,
        run: &Run,
        bake: &BakeSpec,
        task: &Task,
    ) -> Vec<NamedImage> {
        let mut images = self.named_images(run, bake.images());
        // A grant that came after the lease would leave the ancestry unknown.
        images.retain(|named| {
            let name = (&named.version.image, &named.channel);
            let mut steps = step_images(bake).zip(&task.steps);
            self.is_own_input(&run.team, name.0)
                || steps.any(|(own, step)| own == Some(name) && step.reads.is_some())
        });
        for (name, step) in step_images(bake).zip(&task.steps) {
            let bound = step.reads.as_ref();
            let bound = bound.filter(|_| !matches!(step.phase, StepPhase::Done { .. }));
            if let Some((image, channel)) = name
                && let Some(record) = bound.and_then(|version| self.versions.get(version))
            {
                images.retain(|named| named.version.image != *image || named.channel != *channel);
                images.push(record.as_input_of(&run.team, image, channel));
            }
        }
        images.sort_by(|a, b| (&a.version.image, &a.channel).cmp(&(&b.version.image, &b.channel)));
        images
    }

    /// The versions that a version may have started from. There are several only if it has no record
    /// and their layers do not tell them apart.
    pub(super) fn bases_of(&self, child: &ImageVersion) -> Vec<VersionRef> {
        if let Some(ancestry) = &child.image.ancestry {
            return ancestry.base.iter().cloned().collect();
        }
        let candidates = self
            .versions
            .iter()
            .filter_map(|(version, parent)| Some((position_of_base(parent, child)?, version)));
        let candidates: Vec<(usize, &VersionRef)> = candidates.collect();
        // A version that lacks the base's last steps also matches, but lower. In a VM bake, the base
        // is always the first layer.
        let positions = candidates.iter().map(|(position, _)| *position);
        let best = match child.image.azure {
            Some(_) => positions.min(),
            None => positions.max(),
        };
        let matching = candidates.into_iter();
        let matching = matching.filter(|(position, _)| Some(*position) == best);
        matching.map(|(_, version)| version.clone()).collect()
    }

    /// The versions that a version was made from directly.
    pub fn parents_of(&self, child: &ImageVersion) -> Vec<VersionRef> {
        let mut parents = self.bases_of(child);
        let inputs = child.image.ancestry.iter();
        parents.extend(inputs.flat_map(|ancestry| &ancestry.inputs).cloned());
        parents
    }

    /// The versions that were made directly from a version.
    pub(super) fn children_of<'l>(
        &'l self,
        parent: &'l ImageVersion,
    ) -> impl Iterator<Item = &'l VersionRef> {
        let is_child = move |child: &ImageVersion| match &child.image.ancestry {
            Some(ancestry) => ancestry.parents().any(|own| *own == parent.version),
            None => {
                position_of_base(parent, child).is_some()
                    && self.bases_of(child).contains(&parent.version)
            }
        };
        let children = self
            .versions
            .iter()
            .filter(move |(_, child)| is_child(child));
        children.map(|(version, _)| version)
    }

    /// A version and all versions that were made from it, directly or not.
    pub(crate) fn recorded_descendants(&self, version: &VersionRef) -> BTreeSet<VersionRef> {
        self.reachable(version, |record| {
            self.children_of(record).cloned().collect()
        })
    }

    /// A version and all versions that it was made from, directly or not.
    pub(crate) fn ancestors(&self, version: &VersionRef) -> BTreeSet<VersionRef> {
        self.reachable(version, |record| self.parents_of(record))
    }

    fn reachable<'l>(
        &'l self,
        start: &VersionRef,
        next: impl Fn(&'l ImageVersion) -> Vec<VersionRef>,
    ) -> BTreeSet<VersionRef> {
        let (mut reachable_versions, mut open) = (BTreeSet::new(), vec![start.clone()]);
        while let Some(version) = open.pop() {
            if let Some(record) = self.versions.get(&version)
                && reachable_versions.insert(version)
            {
                open.extend(next(record));
            }
        }
        reachable_versions
    }
}

/// The position of a version's top layer in a later version that named its image in `from`.
fn position_of_base(parent: &ImageVersion, child: &ImageVersion) -> Option<usize> {
    let (image, _) = child.image.base.split_once('@')?;
    let is_earlier = (parent.published_at, parent.run) < (child.published_at, child.run);
    if parent.version.image.as_str() != image || parent.team != child.team || !is_earlier {
        return None;
    }
    let top = parent.image.layers.last()?;
    child.image.layers.iter().position(|layer| layer == top)
}
