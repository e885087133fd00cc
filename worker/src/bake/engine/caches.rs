//! Gives a step its caches as a build from nothing would have left them.
//!
//! A step may read what an earlier one wrote to a cache. If that one's layer was reused, the cache
//! can be empty or hold another commit's files. The earlier step then runs again, only to fill it.

use std::collections::BTreeMap;
use std::io;

use camino::Utf8PathBuf;
use oast_artifacts::Digest;
use oast_daemon::task::{in_place, run_holding};
use oast_daemon::telemetry::error_chain;
use oast_model::pipeline::StepAction;

use super::SandboxBackend;
use crate::bake::dates::brings_files;
use crate::bake::key::StepEnvironment;
use crate::bake::steps::cache::{
    CacheMount, CacheOwner, CacheUser, HeldFolders, OpenCache, cache_mounts,
};
use crate::runner::AttemptError;

/// A step's index and its caches.
type StepCacheMounts<'a> = (usize, Vec<CacheMount<'a>>);

impl<'a> SandboxBackend<'a> {
    /// Produces the upper directory of the step with this index and key.
    pub(super) async fn make_with_caches(
        &self,
        at: usize,
        key: Digest,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let mut mounts = self.mounts_of(at).await?;
        if mounts.is_empty() {
            return self.make_upper(at, Vec::new()).await;
        }
        let mut steps = vec![(at, mounts.clone())];
        for earlier in (0..at).rev() {
            let own = self.mounts_of(earlier).await?;
            let is_shared = |one: &CacheMount<'_>| mounts.iter().any(|other| one.id == other.id);
            if own.iter().any(|one| one.is_writable && is_shared(one)) {
                mounts.extend(&own);
                steps.insert(0, (earlier, own));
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
        let upper = run_holding(turns, self.run_on_caches(&held, &steps, key)).await;
        let shrinking = move || caches.shrink();
        self.engine
            .tasks
            .blocking("shrink-caches", shrinking)
            .await?;
        upper
    }

    /// Runs the last of the steps, which has this key, and before it those that the caches lack.
    async fn run_on_caches(
        &self,
        held: &HeldFolders,
        steps: &[StepCacheMounts<'_>],
        key: Digest,
    ) -> Result<Utf8PathBuf, AttemptError> {
        let finished = self.finished[1..].iter().map(|layer| layer.key);
        let keys: Vec<Digest> = finished.chain([key]).collect();
        let last = keys.len() - 1;
        let label = self.bake.label(last);
        let failed = |err: io::Error| {
            AttemptError::errored(format!(
                "{label}: cannot prepare its caches: {err}; run with --no-cache to empty them"
            ))
        };
        let mut caches = in_place(|| self.open_caches(held, steps)).map_err(failed)?;
        for note in caches.values().filter_map(|cache| cache.note.as_ref()) {
            self.attempt.log.engine(label.number, note);
        }
        let same_sources = |at: usize| {
            let mut recipe = self.request.bake.steps[..=at].iter();
            &keys[recipe
                .rposition(|step| brings_files(&step.action))
                .unwrap_or(0)..at]
        };
        let mut upper = Utf8PathBuf::new();
        for (at, mounts) in steps {
            let written = mounts.iter().filter(|mount| mount.is_writable);
            let written: Vec<Utf8PathBuf> = written.map(|mount| held.folder_of(mount)).collect();
            let own = caches
                .iter_mut()
                .filter(|(folder, _)| written.contains(folder));
            let mut own: Vec<&mut OpenCache> = own.map(|(_, cache)| cache).collect();
            if *at != last {
                if own
                    .iter()
                    .all(|cache| cache.has_run(keys[*at], same_sources(last)))
                {
                    continue;
                }
                let earlier = self.bake.label(*at);
                let text = format!("{earlier} runs first, to fill a cache that this step shares");
                self.attempt.log.engine(label.number, text);
            }
            for cache in &mut own {
                in_place(|| cache.begin_step(&keys[..*at], same_sources(*at))).map_err(failed)?;
            }
            let binds = mounts.iter().map(|mount| held.bind(mount)).collect();
            upper = self.make_upper(*at, binds).await?;
            for cache in own {
                in_place(|| cache.finish_step(keys[*at])).map_err(failed)?;
            }
        }
        Ok(upper)
    }

    fn open_caches(
        &self,
        held: &HeldFolders,
        steps: &[StepCacheMounts<'_>],
    ) -> io::Result<BTreeMap<Utf8PathBuf, OpenCache>> {
        let scope = self.request.bake.scope.as_ref();
        let user = CacheUser {
            pipeline: self.pipeline(),
            task: &self.attempt.task.to_string(),
            stage: scope.map_or("", |scope| &scope.name),
            tree: &self.bake.tree,
            no_cache: self.request.no_cache,
        };
        let mounts = steps.iter().flat_map(|(_, mounts)| mounts);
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

    async fn mounts_of(&self, at: usize) -> Result<Vec<CacheMount<'a>>, AttemptError> {
        let bake = &self.request.bake;
        let run = match &bake.steps[at].action {
            StepAction::Run(run) if run.uses_caches() => run,
            _ => return Ok(Vec::new()),
        };
        let user = StepEnvironment::at(bake, at).user;
        cache_mounts(run, user.as_deref(), &self.below_step(at).await?).map_err(|err| {
            AttemptError::failed(format!("{}: {}", self.bake.label(at), error_chain(&err)))
        })
    }
}
