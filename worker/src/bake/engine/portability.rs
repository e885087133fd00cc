//! Warns of files from a stage that may not work where a `copy` step has put them.

use oast_disk::layer::LayerIndex;
use oast_model::pipeline::{CopyFiles, CopySource, StepAction};

use super::SandboxBackend;
use crate::bake::steps::view;
use crate::runner::AttemptError;

/// The file at the top of a Python virtual environment.
const VENV_MARKER: &str = "/pyvenv.cfg";

impl SandboxBackend<'_> {
    /// Checks the layer that a step has just built. Only its index is read.
    pub(super) async fn warn_if_not_portable(
        &self,
        at: usize,
        copied: &LayerIndex,
    ) -> Result<(), AttemptError> {
        let StepAction::Copy(CopyFiles {
            source: CopySource::Stage { stage },
            docker: None,
            ..
        }) = &self.request.bake.steps[at].action
        else {
            return Ok(());
        };
        let (source, target) = (self.layers_of_stage(stage).await?, self.below().await?);
        let paths = || copied.entries().iter().map(|entry| entry.path.as_str());
        let is_in_stage = |path: &str| source.iter().any(|layer| layer.index.get(path).is_some());
        let number = self.bake.label(at).number;
        if let Some(folder) = moved_environment(paths(), is_in_stage) {
            let text = format!(
                "warning: the virtual environment /{folder} was created at another path in stage \
                 {stage}, and its scripts still refer to that path; create it at /{folder}"
            );
            self.attempt.log.engine(number, text);
        }
        if let Some(module) = paths().find(|path| is_native_module(path))
            && let (Ok(built_on), Ok(runs_on)) = (
                view::read_distribution(&source),
                view::read_distribution(&target),
            )
            && built_on != runs_on
        {
            let text = format!(
                "warning: /{module} was built on {built_on}, and may not load on {runs_on}; base \
                 stage {stage} on the same release as the image"
            );
            self.attempt.log.engine(number, text);
        }
        Ok(())
    }
}

/// The directory of a virtual environment that the stage has elsewhere.
fn moved_environment<'p>(
    copied: impl Iterator<Item = &'p str>,
    is_in_stage: impl Fn(&str) -> bool,
) -> Option<&'p str> {
    let mut markers = copied.filter(|path| path.ends_with(VENV_MARKER));
    let moved = markers.find(|path| !is_in_stage(path))?;
    moved.strip_suffix(VENV_MARKER)
}

/// Whether a file is compiled code that Node.js, Python, PHP or Ruby loads.
fn is_native_module(path: &str) -> bool {
    path.ends_with(".node") || path.ends_with(".so")
}
