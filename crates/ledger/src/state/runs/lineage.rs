//! Tells a bake which images it may replace, so that its changed files get later dates than theirs.
//!
//! Only earlier runs count, because a run that publishes after a later one moves no channel. An
//! earlier run whose image comes too late to be taken into account waits until the later run has
//! published or ended. So a fix never waits for a bake that hangs.

use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::RunId;
use oast_model::pipeline::{BakeEngine, PublishSpec};
use oast_model::task::{
    BakeLineage, PreviousImage, RunOrigin, StepPhase, StepRecord, Task, TaskKind, TaskOwner,
};

use crate::state::{Lease, Ledger, Run};

/// How many open runs for the same image are considered, before and after a run.
const NEARBY_RUNS_MAX: usize = 8;
/// Among how many of the farm's open runs the earlier ones are searched. A view has no index of them.
const SEARCHED_RUNS_MAX: usize = 1024;

impl Ledger {
    /// The present lineage of the bake under a lease; none for other work.
    pub fn lineage_under(&self, lease: &Lease) -> Option<BakeLineage> {
        let task = self.tasks.get(&lease.task)?;
        let (TaskOwner::Run(id), TaskKind::Bake) = (&task.owner, &task.kind) else {
            return None;
        };
        let run = self.runs.get(id)?;
        let pipeline = run.pipeline.as_ref()?;
        let repository = match &run.origin {
            RunOrigin::Git { url, .. } => url.as_str(),
            // An upload has only the names in its pipeline.
            _ => pipeline.publish.image.as_str(),
        };
        let mut lineage = BakeLineage {
            pipeline: Digest::of(format!("{repository}\0{}", pipeline.name).as_bytes()).to_string(),
            previous: Vec::new(),
            is_incomplete: false,
        };
        // A pull request publishes nothing, and must not read what branches made with secrets.
        if run.origin.pull_request().is_some() {
            return Some(lineage);
        }
        let published = self.published_before(run, &pipeline.publish);
        lineage.previous.extend(published);
        let earlier = self.runs.iter_before(run.id).rev().take(SEARCHED_RUNS_MAX);
        let earlier = earlier.filter(|(_, other)| may_publish_like(other, run, &pipeline.publish));
        for (_, other) in Vec::from_iter(earlier.take(NEARBY_RUNS_MAX))
            .into_iter()
            .rev()
        {
            if let Some(image) = other.image() {
                // A retry can take its image from another run.
                let baked_at = self.bake_task(other).and_then(|task| task.ended_at);
                lineage.previous.push(PreviousImage {
                    image: image.clone(),
                    complete_at: baked_at.unwrap_or(other.started_at),
                });
            } else {
                lineage.is_incomplete =
                    self.has(Feature::OvertakenBakes) && !has_finished_steps(task);
            }
        }
        Some(lineage)
    }

    /// A later run that must publish or end before `run` may continue with the image that it has
    /// just baked.
    pub(crate) fn overtaking_run(&self, run: &Run) -> Option<RunId> {
        let publish = &run.pipeline.as_ref()?.publish;
        let current = self.channel(&publish.image, &publish.channel);
        let current = current.and_then(|number| {
            let image = publish.image.clone();
            self.versions.get(&VersionRef { image, number })
        });
        let is_superseded = current.is_some_and(|version| version.run > run.id);
        if !self.has(Feature::OvertakenBakes)
            || run.origin.pull_request().is_some()
            || is_superseded
        {
            return None;
        }
        let own = self.bake_task(run)?;
        let is_ahead = |other: &Run| {
            let engine = other.pipeline.as_ref().map(|pipeline| pipeline.bake.engine);
            // A retry has results before it starts, and may wait for this run's concurrency group.
            let started = self.bake_task(other).filter(|it| !it.attempts.is_empty());
            started.is_some_and(|task| {
                has_finished_steps(task)
                    || (engine == Some(BakeEngine::AzureVm) && may_have_older_layers(task, own))
            })
        };
        let later = self.known.marks.runs_after(run, NEARBY_RUNS_MAX);
        let mut later = later.filter_map(|id| self.runs.get(&id));
        let ahead = later.find(|other| may_publish_like(other, run, publish) && is_ahead(other));
        ahead.map(|other| other.id)
    }

    fn bake_task(&self, run: &Run) -> Option<&Task> {
        let mut tasks = run.tasks.iter().filter_map(|id| self.tasks.get(id));
        tasks.find(|task| task.kind == TaskKind::Bake)
    }

    fn published_before(&self, run: &Run, publish: &PublishSpec) -> Option<PreviousImage> {
        let image = self.images.get(&publish.image);
        let image = image.filter(|image| image.team == run.team)?;
        let number = image.channels.get(&publish.channel);
        let version = self.versions.get(&VersionRef {
            image: image.name.clone(),
            number: number.copied().unwrap_or(image.newest),
        })?;
        Some(PreviousImage {
            image: version.image.clone(),
            complete_at: version.published_at,
        })
    }
}

/// Whether a bake has come to the point at which it reads its lineage for the last time.
fn has_finished_steps(bake: &Task) -> bool {
    bake.steps.last().and_then(StepRecord::layer).is_some()
}

/// Whether a bake in a VM, which reads its lineage only at its start, has a layer that is older than
/// the `earlier` bake's at the same place, or may yet take one from the cache.
fn may_have_older_layers(bake: &Task, earlier: &Task) -> bool {
    let is_older = |(own, other): (&StepRecord, &StepRecord)| {
        let layers = own.layer().zip(other.layer());
        layers.is_some_and(|(own, other)| {
            own.manifest != other.manifest && own.made_at <= other.made_at
        })
    };
    let is_executed = |step: &StepRecord| {
        matches!(
            step.phase,
            StepPhase::Running { .. } | StepPhase::Done { cached: false, .. }
        )
    };
    image_steps(bake).zip(image_steps(earlier)).any(is_older)
        || (bake.token().is_some() && !image_steps(bake).any(is_executed))
}

/// The steps of the image itself, after its base.
fn image_steps(bake: &Task) -> impl Iterator<Item = &StepRecord> {
    let own = bake.steps.iter().filter(|step| step.stage.is_none());
    own.skip(1)
}

/// Whether `other` may still move the channel that `run` publishes to.
fn may_publish_like(other: &Run, run: &Run, publish: &PublishSpec) -> bool {
    let is_alike = match &other.pipeline {
        Some(theirs) => {
            (&theirs.publish.image, &theirs.publish.channel) == (&publish.image, &publish.channel)
        }
        None => (&other.repository, &other.path) == (&run.repository, &run.path),
    };
    is_alike
        && other.team == run.team
        && other.origin.pull_request().is_none()
        && other.complete_version().is_none()
}
