//! Chooses the date of the files that a step copies or mounts.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use oast_disk::layer::stack::visible_entry;
use oast_disk::layer::time::{SOURCE_DATES, file_system_now};
use oast_disk::layer::{LayerNode, UnpackedLayer, write_redated};
use oast_model::pipeline::{BaseImage, CopyFiles, CopySource, StepAction};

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
            // Mounted files reach no layer.
            let now = match self.request.bake.steps[at].action {
                StepAction::Copy(_) => None,
                _ => self.date_after_base(at).await?,
            };
            return Ok(CopyDates {
                now,
                source_layers: 0,
            });
        }
        let now = self.file_system_time()?;
        let date = now.max(newest_date(&self.below_step(at).await?, now) + TICK);
        self.wait_for_date(date, now).await;
        let source_layers = match &copy.source {
            CopySource::Stage { stage } => self.bake.stage(stage)?.source_layers,
            _ => 0,
        };
        Ok(CopyDates {
            now: Some(date),
            source_layers,
        })
    }

    /// The date that a command sees on sources whose own dates are from their content, if the base
    /// may hold later results. It depends only on the base, so the image stays reproducible.
    pub(super) async fn date_after_base(
        &self,
        at: usize,
    ) -> Result<Option<Duration>, AttemptError> {
        let bake = &self.request.bake;
        if matches!(bake.from, BaseImage::Distribution { .. })
            || !has_content_dated_sources(bake, at)
        {
            return Ok(None);
        }
        let now = self.file_system_time()?;
        let newest = newest_date(&self.below_step(0).await?, now).as_secs();
        if newest.cast_signed() < SOURCE_DATES.start {
            return Ok(None);
        }
        let date = Duration::from_secs(newest + 1);
        self.wait_for_date(date, now).await;
        Ok(Some(date))
    }

    /// A layer that shows a command the copied files with [that date](Self::date_after_base). It is
    /// never stored.
    pub(super) async fn newer_sources(
        &self,
        at: usize,
        below: &[UnpackedLayer],
    ) -> Result<Option<UnpackedLayer>, AttemptError> {
        let action = &self.request.bake.steps[at].action;
        if !matches!(action, StepAction::Run(_) | StepAction::Ansible(_)) {
            return Ok(None);
        }
        let Some(date) = self.date_after_base(at).await? else {
            return Ok(None);
        };
        let own = &below[self.below_step(0).await?.len()..];
        let entries = own.iter().flat_map(|layer| layer.index.entries());
        let sources = entries.filter(|entry| is_content_dated_source(own, &entry.path));
        let dates: BTreeMap<String, i64> = sources
            .map(|entry| (entry.path.clone(), date.as_secs().cast_signed()))
            .collect();
        if dates.is_empty() {
            return Ok(None);
        }
        let root = self.unused_path(&format!("step-{}-sources", self.bake.label(at).number))?;
        let (below, host_base) = (below.to_vec(), self.base_context.host_base);
        let writing = move || write_redated(&below, &dates, &root, host_base);
        let written = self.engine.tasks.blocking("redate", writing).await?;
        written.map(Some).map_err(|err| AttemptError::error(&err))
    }

    fn file_system_time(&self) -> Result<Duration, AttemptError> {
        let now = file_system_now(&self.folder).map_err(|err| AttemptError::error(&err))?;
        Ok(now.duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    /// Build tools refuse sources from the future. Starting a sandbox takes longer than a tick.
    async fn wait_for_date(&self, date: Duration, now: Duration) {
        if date > now + TICK {
            self.engine.clock.sleep(date.saturating_sub(now)).await;
        }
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

/// The latest date in these layers that a clock can have given.
fn newest_date(layers: &[UnpackedLayer], now: Duration) -> Duration {
    let entries = layers.iter().flat_map(|layer| layer.index.entries());
    let dates = entries.filter_map(|entry| {
        let seconds = entry.mtime.try_into().ok()?;
        Some(Duration::new(seconds, entry.mtime_nanos))
    });
    let dates = dates.filter(|date| *date < now + SKEW_MAX);
    dates.max().unwrap_or_default()
}

fn is_content_dated_source(layers: &[UnpackedLayer], path: &str) -> bool {
    visible_entry(layers, path).is_some_and(|(position, entry)| {
        let file = layers[position].index.inode(entry);
        matches!(file.node, LayerNode::File { .. }) && SOURCE_DATES.contains(&file.mtime)
    })
}
