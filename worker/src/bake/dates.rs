//! Decides which steps date their files by the clock, and which by their content.

use oast_model::pipeline::{BakeSpec, ContainerMountKind, StepAction, StepEnvironment};

/// A pipeline sets this variable to request reproducible images:
/// <https://reproducible-builds.org/docs/source-date-epoch/>.
const REPRODUCIBLE: &str = "SOURCE_DATE_EPOCH";

/// Whether any step asks for reproducible results.
pub(super) fn is_reproducible(bake: &BakeSpec) -> bool {
    (0..bake.steps.len()).any(|index| sets_epoch(bake, index))
}

/// Whether a step's files are dated by their content.
pub(super) fn has_content_dates(bake: &BakeSpec, index: usize) -> bool {
    match &bake.steps[index].action {
        StepAction::Run(_) | StepAction::Ansible(_) => sets_epoch(bake, index),
        StepAction::Copy(_) => has_content_dated_sources(bake, index),
        _ => true,
    }
}

/// Whether the files that a step copies or mounts are dated by their content. They would then look
/// older than what an earlier command has dated by the clock, so the recipe must have no such command.
pub(super) fn has_content_dated_sources(bake: &BakeSpec, index: usize) -> bool {
    let uses_clock = |earlier: usize| {
        let action = &bake.steps[earlier].action;
        matches!(action, StepAction::Run(_) | StepAction::Ansible(_)) && !sets_epoch(bake, earlier)
    };
    is_reproducible(bake) && !(0..index).any(uses_clock)
}

/// Whether a step copies or mounts files.
pub(super) fn brings_files(action: &StepAction) -> bool {
    match action {
        StepAction::Copy(_) => true,
        StepAction::Run(run) => {
            let mut kinds = run.mounts().iter().map(|mount| &mount.kind);
            kinds.any(|kind| matches!(kind, ContainerMountKind::Bind { .. }))
        }
        _ => false,
    }
}

/// The rule for dates, if it can change a step's result. Layers without this input are from
/// releases whose sources looked older than earlier results.
pub(super) fn dates_key_input(bake: &BakeSpec, index: usize) -> Option<&'static str> {
    let action = &bake.steps[index].action;
    let uses_caches = matches!(action, StepAction::Run(run) if run.uses_caches());
    (uses_caches || brings_files(action)).then(|| match has_content_dated_sources(bake, index) {
        true => "from the content",
        false => "from the clock",
    })
}

fn sets_epoch(bake: &BakeSpec, index: usize) -> bool {
    matches!(&bake.steps[index].action, StepAction::Run(run) if run.env.contains_key(REPRODUCIBLE))
        || StepEnvironment::at(bake, index)
            .env
            .contains_key(REPRODUCIBLE)
}
