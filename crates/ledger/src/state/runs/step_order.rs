//! The order in which a bake's steps may finish, and which of them fall with another.
//!
//! The steps of one stage, like those of the image, finish one after another. Stages finish in any
//! order, except that a step follows the stages that it reads.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::bake::CachedLayer;
use oast_model::pipeline::{BakeSpec, StageName};
use oast_model::task::{StepPhase, StepRecord, Task, TaskOwner};

use crate::state::Ledger;

/// The recipe of a run's task.
pub(crate) fn recipe_of<'l>(ledger: &'l Ledger, task: &Task) -> Option<&'l BakeSpec> {
    let TaskOwner::Run(run) = &task.owner else {
        return None;
    };
    Some(&ledger.runs.get(run)?.pipeline.as_ref()?.bake)
}

/// The first unfinished step of the stage or image that `number` belongs to, or the number after
/// its last step. A number without a step counts as the image's.
pub(crate) fn next_in_chain(steps: &[StepRecord], number: usize) -> usize {
    let stage = steps.get(number).and_then(|step| step.stage.as_ref());
    let first = steps.iter().position(|step| step.stage.as_ref() == stage);
    let first = first.unwrap_or_default();
    let own = steps[first..].iter();
    let finished_steps =
        own.take_while(|step| step.stage.as_ref() == stage && step.layer().is_some());
    first + finished_steps.count()
}

/// A step that `number` follows and that is not finished.
pub(crate) fn unfinished_prerequisite(
    bake: &BakeSpec,
    steps: &[StepRecord],
    number: usize,
) -> Option<usize> {
    let mut before = bake.prerequisites(number).into_iter();
    before.find(|earlier| steps.get(*earlier).and_then(StepRecord::layer).is_none())
}

/// Makes these steps pending, and all that follow them.
pub(super) fn reopen_steps(bake: &BakeSpec, steps: &mut [StepRecord], numbers: BTreeSet<usize>) {
    for number in bake.with_dependents(numbers) {
        if let Some(step) = steps.get_mut(number) {
            // Done => Pending: the step is built again, or found in the cache.
            step.phase = StepPhase::Pending;
        }
    }
}

/// The layers of the finished steps of each stage that has any.
pub(crate) fn finished_stages(task: &Task) -> BTreeMap<StageName, Vec<CachedLayer>> {
    let mut finished: BTreeMap<StageName, Vec<CachedLayer>> = BTreeMap::new();
    for step in &task.steps {
        if let (Some(stage), Some(layer)) = (&step.stage, step.layer()) {
            let layers = finished.entry(stage.clone()).or_default();
            layers.push(layer.clone());
        }
    }
    finished
}
