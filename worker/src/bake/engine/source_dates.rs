//! Chooses the date of the files that a step copies or mounts.

use std::time::{Duration, UNIX_EPOCH};

use oast_disk::layer::time::file_system_now;
use oast_model::pipeline::{CopyFiles, CopySource, StepAction};

use super::SandboxBackend;
use crate::bake::dates::has_content_dated_sources;
use crate::bake::steps::copy::CopyDates;
use crate::runner::AttemptError;

/// How far the clock of the worker that built a lower layer may be ahead.
const SKEW_MAX: Duration = Duration::from_secs(60);
/// The smallest difference that Java and Node.js see.
const TICK: Duration = Duration::from_millis(1);

impl SandboxBackend<'_> {
    /// Dates a step's sources after everything below it.
    pub(super) async fn copy_dates(
        &self,
        at: usize,
        copy: &CopyFiles,
    ) -> Result<CopyDates, AttemptError> {
        if has_content_dated_sources(&self.request.bake, at) {
            return Ok(CopyDates::default());
        }
        let now = file_system_now(&self.folder).map_err(|err| AttemptError::error(&err))?;
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let below = self.below_step(at).await?;
        let newest = (below.iter().flat_map(|layer| layer.index.entries()))
            .filter_map(|entry| {
                Some(Duration::new(
                    entry.mtime.try_into().ok()?,
                    entry.mtime_nanos,
                ))
            })
            .filter(|time| *time < now + SKEW_MAX)
            .max();
        let date = now.max(newest.unwrap_or_default() + TICK);
        // Build tools refuse sources from the future. Starting a sandbox takes longer than a tick.
        if date > now + TICK {
            self.engine.clock.sleep(date.saturating_sub(now)).await;
        }
        let source_layers = match &copy.source {
            CopySource::Stage { stage } => self.bake.stage(stage)?.source_layers,
            _ => 0,
        };
        Ok(CopyDates {
            now: Some(date),
            source_layers,
        })
    }

    /// The number of this stage's steps if they all copy from the commit, or else zero.
    pub(super) fn source_layers(&self) -> usize {
        let actions = self.request.bake.steps.iter().map(|step| &step.action);
        let built = actions.filter(|action| !action.is_setting());
        let copies_sources = |action: &StepAction| matches!(action, StepAction::Copy(copy) if copy.source == CopySource::Commit);
        match built.clone().all(copies_sources) {
            true => built.count(),
            false => 0,
        }
    }
}
