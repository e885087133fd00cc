//! Gives a step its caches as a build from nothing would have left them.
//!
//! A step may read what an earlier one wrote to a cache, also in a stage that it waits for. If that
//! one's layer was reused, the cache can be empty or hold another commit's files. The earlier step
//! then runs again, only to fill it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use camino::Utf8PathBuf;
use oast_artifacts::Digest;
use oast_daemon::task::{in_place, run_holding};
use oast_daemon::telemetry::error_chain;
use oast_model::bake::CachedLayer;
use oast_model::pipeline::{BakeSpec, BakeStep, StepAction};

use super::SandboxBackend;
use crate::bake::dates::brings_files;
use crate::bake::key::StepEnvironment;
use crate::bake::steps::cache::{
    CacheMount, CacheOwner, CacheUser, HeldFolders, OpenCache, StepPosition, cache_mounts,
};
use crate::bake::{BakeRequest, FinishedStage};
use crate::runner::AttemptError;

/// The caches that a step holds, by directory.
type OpenCaches = BTreeMap<Utf8PathBuf, OpenCache>;

/// A step that mounts caches.
struct CachingStep<'a> {
    backend: &'a SandboxBackend<'a>,
    index: usize,
    mounts: Vec<CacheMount<'a>>,
    position: StepPosition,
}

impl CachingStep<'_> {
    /// Those of the caches that it may change.
    fn written<'c>(
        &self,
        held: &HeldFolders,
        caches: &'c mut OpenCaches,
    ) -> Vec<&'c mut OpenCache> {
        let mounts = self.mounts.iter().filter(|mount| mount.is_writable);
        let folders: Vec<Utf8PathBuf> = mounts.map(|mount| held.folder_of(mount)).collect();
        let own = caches.iter_mut();
        own.filter_map(|(folder, cache)| folders.contains(folder).then_some(cache))
            .collect()
    }

    fn log(&self, text: impl AsRef<str>) {
        let number = self.backend.bake.label(self.index).number;
        self.backend.attempt.log.engine(number, text);
    }

    fn cache_error(&self, err: &io::Error) -> AttemptError {
        AttemptError::errored(format!(
            "{}: cannot prepare its caches: {err}; run with --no-cache to empty them",
            self.backend.bake.label(self.index)
        ))
    }

    /// Runs the step, and returns its upper directory.
    async fn run(
        &self,
        held: &HeldFolders,
        caches: &mut OpenCaches,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let mut written = self.written(held, caches);
        for cache in &mut written {
            in_place(|| cache.begin_step(&self.position)).map_err(|err| self.cache_error(&err))?;
        }
        let binds = self.mounts.iter().map(|mount| held.bind(mount)).collect();
        let upper = self.backend.make_upper(self.index, binds).await?;
        for cache in written {
            in_place(|| cache.finish_step(&self.position)).map_err(|err| self.cache_error(&err))?;
        }
        Ok(upper)
    }

    /// Runs the step, and before it those of the `earlier` ones that the caches lack.
    async fn run_after(
        &self,
        earlier: &[CachingStep<'_>],
        held: &HeldFolders,
        caches: &mut OpenCaches,
    ) -> Result<Utf8PathBuf, AttemptError> {
        for step in earlier {
            let has_run = |cache: &&mut OpenCache| cache.has_run(&step.position, &self.position);
            if !step.written(held, caches).iter().all(has_run) {
                let label = step.backend.bake.label(step.index);
                self.log(format!(
                    "{label} runs first, to fill a cache that this step shares"
                ));
                step.run(held, caches).await?;
            }
        }
        self.run(held, caches).await
    }

    /// Runs the step as [`Self::run_after`] does, and a second time if its result holds leftovers.
    async fn run_without_leftovers(
        &self,
        earlier: &[CachingStep<'_>],
        held: &HeldFolders,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let steps = || earlier.iter().chain([self]);
        let mounts = steps().flat_map(|step| &step.mounts);
        let opened = in_place(|| self.backend.open_caches(held, mounts));
        let mut caches = opened.map_err(|err| self.cache_error(&err))?;
        for note in caches.values().filter_map(|cache| cache.note.as_ref()) {
            self.log(note);
        }
        let upper = self.run_after(earlier, held, &mut caches).await?;
        let mut is_clean = true;
        for step in steps() {
            for cache in step.written(held, &mut caches) {
                let emptied = in_place(|| cache.empty_if_leaked(&upper));
                if let Some(leftover) = emptied.map_err(|err| self.cache_error(&err))? {
                    self.log(format!(
                        "the step runs again with an empty cache: it copied {leftover}, which may be left from an earlier build"
                    ));
                    is_clean = false;
                }
            }
        }
        match is_clean {
            true => Ok(upper),
            false => self.run_after(earlier, held, &mut caches).await,
        }
    }
}

impl<'a> SandboxBackend<'a> {
    /// Produces the upper directory of the step with this index and key.
    pub(super) async fn make_with_caches(
        &self,
        at: usize,
        key: Digest,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let Some(step) = self.caching_step(at, key).await? else {
            return self.make_upper(at, Vec::new()).await;
        };
        let mut stages = Vec::new();
        self.add_awaited_stages(&self.request.bake, at + 1, &mut stages)?;
        stages.retain(|stage| stage.recipe.steps.iter().any(uses_caches));
        let requests = Vec::from_iter(stages.iter().map(|stage| BakeRequest {
            bake: stage.recipe.clone(),
            ..self.request.clone()
        }));
        let bakes = Vec::from_iter(requests.iter().map(|request| self.bake.of_stage(request)));
        let backends = bakes.iter().zip(&stages);
        let backends = backends.map(|(bake, stage)| self.reopen_stage(bake, stage));
        let backends: Vec<SandboxBackend<'_>> = backends.collect::<Result<_, _>>()?;

        let (mut mounts, mut earlier) = (step.mounts.clone(), Vec::new());
        for backend in backends.iter().chain([self]).rev() {
            for (index, layer) in backend.finished[1..].iter().enumerate().rev() {
                let Some(other) = backend.caching_step(index, layer.key).await? else {
                    continue;
                };
                let is_shared = |one: &CacheMount<'_>| mounts.iter().any(|own| one.id == own.id);
                if (other.mounts.iter()).any(|one| one.is_writable && is_shared(one)) {
                    mounts.extend(&other.mounts);
                    earlier.insert(0, other);
                }
            }
        }
        let owner = CacheOwner {
            team: format!("{} {}", self.attempt.cache_owner, self.request.trust),
            pipeline: self.pipeline().to_owned(),
        };
        let caches = self.engine.step_context.caches.clone();
        let taken = caches.take(owner, &mounts).await;
        let (held, turns) = taken.map_err(|err| AttemptError::error(&err))?;
        // Release the caches to the next step only once all of this step's processes have exited.
        let upper = run_holding(turns, step.run_without_leftovers(&earlier, &held)).await;
        let shrinking = move || caches.shrink();
        self.engine
            .tasks
            .blocking("shrink-caches", shrinking)
            .await?;
        upper
    }

    /// Adds the stages that finish before a recipe's first `count` steps, each after its own.
    fn add_awaited_stages(
        &self,
        recipe: &BakeSpec,
        count: usize,
        stages: &mut Vec<Arc<FinishedStage>>,
    ) -> Result<(), AttemptError> {
        let steps = recipe.steps[..count].iter();
        let read = steps.flat_map(|step| step.action.stages());
        for name in recipe.from.stage().into_iter().chain(read) {
            if stages.iter().all(|stage| stage.name != *name) {
                let stage = self.bake.stage(name)?;
                self.add_awaited_stages(&stage.recipe, stage.recipe.steps.len(), stages)?;
                stages.push(stage);
            }
        }
        Ok(())
    }

    /// The step with this index and key, if it mounts caches.
    async fn caching_step(
        &self,
        index: usize,
        key: Digest,
    ) -> Result<Option<CachingStep<'_>>, AttemptError> {
        let recipe = &self.request.bake;
        let run = match &recipe.steps[index].action {
            StepAction::Run(run) if run.uses_caches() => run,
            _ => return Ok(None),
        };
        let user = StepEnvironment::at(recipe, index).user;
        let mounts = cache_mounts(run, user.as_deref(), &self.below_step(index).await?);
        let mounts = mounts.map_err(|err| {
            AttemptError::failed(format!("{}: {}", self.bake.label(index), error_chain(&err)))
        })?;
        let below = &self.finished[1..=index];
        let same_sources = match brings_files(&recipe.steps[index].action) {
            true => Vec::new(),
            false => self.keys_since_sources(recipe, below)?,
        };
        let stage = recipe.scope.as_ref().map(|scope| scope.name.clone());
        Ok(Some(CachingStep {
            backend: self,
            index,
            mounts,
            position: StepPosition {
                stage: stage.unwrap_or_default(),
                key,
                below: below.iter().map(|layer| layer.key).collect(),
                same_sources,
            },
        }))
    }

    /// The keys from the last step on that brought files. `layers` are those of a recipe's first
    /// steps, and the search continues in the stage that it starts from.
    fn keys_since_sources(
        &self,
        recipe: &BakeSpec,
        layers: &[CachedLayer],
    ) -> Result<Vec<Digest>, AttemptError> {
        let mut steps = recipe.steps[..layers.len()].iter();
        let first = steps.rposition(|step| brings_files(&step.action));
        let mut keys = Vec::from_iter(layers[first.unwrap_or(0)..].iter().map(|layer| layer.key));
        if let (None, Some(parent)) = (first, recipe.from.stage()) {
            let parent = self.bake.stage(parent)?;
            keys.extend(self.keys_since_sources(&parent.recipe, &parent.steps[1..])?);
        }
        Ok(keys)
    }

    fn open_caches<'m>(
        &self,
        held: &HeldFolders,
        mounts: impl Iterator<Item = &'m CacheMount<'m>>,
    ) -> io::Result<OpenCaches> {
        let user = CacheUser {
            pipeline: self.pipeline(),
            task: &self.attempt.task.to_string(),
            tree: &self.bake.tree,
            no_cache: self.request.no_cache,
        };
        let distinct: BTreeMap<Utf8PathBuf, &CacheMount<'_>> =
            mounts.map(|mount| (held.folder_of(mount), mount)).collect();
        let open = |(folder, mount)| Ok((folder, OpenCache::open(held, mount, user)?));
        distinct.into_iter().map(open).collect()
    }

    /// The bake's repository and pipeline. An older leader names only the image.
    fn pipeline(&self) -> &str {
        let lineage = self.attempt.lineage.as_ref();
        lineage.map_or(&self.request.image, |lineage| &lineage.pipeline)
    }
}

fn uses_caches(step: &BakeStep) -> bool {
    matches!(&step.action, StepAction::Run(run) if run.uses_caches())
}
