//! The bake loop, from the base through its steps to the image.
//!
//! ```text
//! keys of the steps, up to one that reads an unfinished stage --FindLayers--> the farm's layers
//! the base, then each step:
//!     finished by an earlier attempt --------------------------------------------.
//!     cached, or built by another bake while this one waits ---> StepFinished ---+--> next step
//!     claimed --> StepStarted --> built by the backend --------> StepFinished ---'
//!     has no key yet: wait for its stages, then compute and look up the next keys
//! all layers --> BakedImage, or a finished stage
//! ```
//!
//! A step is reported only after its layer and log are durable. A new attempt resumes after the last
//! finished step. If two bakes need the same layer, one waits for the other: for a lock if they run
//! on the same worker, and otherwise for the leader's claim.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use oast_artifacts::Digest;
use oast_daemon::metrics::{CounterFamily, HistogramFamily, Metric};
use oast_daemon::task::run_holding;
use oast_model::bake::{BakedImage, CachedLayer, StepLabel};
use oast_model::pipeline::{OsFamily, StepAction};
use oast_model::task::TaskReport;

use super::ActiveBake;
use super::backend::{BakeBackend, BuiltLayer};
use super::lookup::LayerClaim;
use super::reuse::{is_stackable, whole_layers};
use super::reverts::ReplacedLayers;
use crate::runner::AttemptError;

/// Runs one bake. Dropping the future stops it; finished steps stay finished.
pub async fn run_bake(
    bake: &ActiveBake<'_>,
    backend: &mut dyn BakeBackend,
) -> Result<BakedImage, AttemptError> {
    run_steps(bake, backend).await?;
    for stage in bake.request.bake.used_stages() {
        bake.request.stages.wait_for(stage).await?;
    }
    backend.finish_image().await
}

/// Brings the base and all steps to their layers, without building an image of them.
pub async fn run_steps(
    bake: &ActiveBake<'_>,
    backend: &mut dyn BakeBackend,
) -> Result<(), AttemptError> {
    let recipe = &bake.request.bake;
    if u16::try_from(recipe.own_chain().last()).is_err() {
        return Err(AttemptError::failed("a bake has at most 65,535 steps"));
    }
    if let Some(stage) = recipe.from.stage() {
        bake.request.stages.wait_for(stage).await?;
    }
    let base = backend.resolve_base(bake.request.done.first()).await?;
    let replaced = match backend.profile().has_cumulative_layers {
        true => ReplacedLayers::read(bake).await?,
        false => None,
    };
    let metrics = &bake.context.metrics;
    let mut driver = BakeDriver {
        bake,
        backend,
        keys: vec![base.key],
        base_parent_key: base.parent_key,
        replaced,
        os: base.os,
        looked_up: 0,
        base_layer: base.layer,
        farm_layers: BTreeMap::new(),
        whole: Arc::default(),
        finished: Vec::new(),
        step_results: metrics.counters(Metric::StepsTotal),
        step_seconds: metrics.histograms(Metric::StepSeconds),
    };
    driver.add_keys().await?;
    driver.resume().await?;
    while driver.finished.len() <= recipe.steps.len() {
        while driver.keys.len() <= driver.finished.len() {
            driver.whole = Arc::default();
            driver.wait_for_stages().await?;
            driver.add_keys().await?;
        }
        driver.look_up_layers().await;
        driver.renew_reverted_keys().await?;
        let cached = driver.next_cached_layers().await?;
        if cached.is_empty() {
            // A layer can be revoked while the step runs.
            driver.whole = Arc::default();
            let step = driver.obtain_next_layer().await?;
            driver.finish_step(step).await?;
        }
        for layer in cached {
            driver.finish_step(StepResult::cached(layer)).await?;
        }
    }
    Ok(())
}

/// The state of the loop. A `position` counts from the base, which is 0.
struct BakeDriver<'a> {
    bake: &'a ActiveBake<'a>,
    backend: &'a mut dyn BakeBackend,
    /// The key at each position, as far as they are known.
    keys: Vec<Digest>,
    /// The key from which that of the first step is derived.
    base_parent_key: Digest,
    /// The image before, if only running a step again can give its files later dates.
    replaced: Option<ReplacedLayers>,
    os: OsFamily,
    /// How many keys have been looked up.
    looked_up: usize,
    /// The base's layer, if it is never built here.
    base_layer: Option<CachedLayer>,
    /// The farm's layers for the unfinished steps, by key.
    farm_layers: BTreeMap<Digest, CachedLayer>,
    /// The manifests of those that were found usable since the bake last waited.
    whole: Arc<BTreeSet<Digest>>,
    /// The layer at each finished position.
    finished: Vec<CachedLayer>,
    step_results: CounterFamily,
    step_seconds: HistogramFamily,
}

/// A step's layer and how it was obtained.
struct StepResult {
    layer: CachedLayer,
    /// How long the step ran; `None` if it did not run.
    duration: Option<Duration>,
    /// Whether other bakes use the layer too.
    is_shared: bool,
}

impl StepResult {
    fn cached(layer: CachedLayer) -> StepResult {
        StepResult {
            layer,
            duration: None,
            is_shared: true,
        }
    }
}

impl<'a> BakeDriver<'a> {
    /// The step at a position; `None` for the base.
    fn action(&self, position: usize) -> Option<&'a StepAction> {
        let index = position.checked_sub(1)?;
        Some(&self.bake.request.bake.steps[index].action)
    }

    fn label(&self, position: usize) -> StepLabel {
        self.bake.label_at(position)
    }

    /// Computes the next keys, up to the first step that reads an unfinished stage.
    async fn add_keys(&mut self) -> Result<(), AttemptError> {
        let stages = &self.bake.request.stages;
        while let Some(step) = self.bake.request.bake.steps.get(self.keys.len() - 1) {
            let read = step.action.stages();
            if read.iter().any(|stage| stages.finished(stage).is_none()) {
                break;
            }
            let index = self.keys.len() - 1;
            let boots = self.backend.profile().boots_in_sandbox;
            let parent = match index {
                0 => self.base_parent_key,
                _ => self.keys[index],
            };
            let key = self.bake.layer_key(index, parent, self.os, boots).await?;
            let replaced = self.replaced.as_ref();
            let replaced = replaced.filter(|_| self.bake.request.done.len() <= index + 1);
            self.keys.push(replaced.map_or(key, |it| it.key_for(key)));
        }
        Ok(())
    }

    /// Waits for the stages that the first step without a key reads.
    async fn wait_for_stages(&self) -> Result<(), AttemptError> {
        let action = self.action(self.keys.len());
        for stage in action.map(StepAction::stages).unwrap_or_default() {
            self.bake.request.stages.wait_for(stage).await?;
        }
        Ok(())
    }

    /// Continues from the steps that earlier attempts finished. The ledger has their layers, and
    /// would reject another report for them.
    async fn resume(&mut self) -> Result<(), AttemptError> {
        let finished_layers = &self.bake.request.done;
        if let [base, .., last] = &finished_layers[..]
            && last.key != base.key
            && !self.backend.is_available(last).await?
        {
            return Err(AttemptError::errored(format!(
                "the result of {} is not available to this worker; start a new run",
                self.label(finished_layers.len() - 1)
            )));
        }
        for layer in finished_layers {
            self.backend.push_layer(layer, true).await?;
            self.finished.push(layer.clone());
        }
        Ok(())
    }

    /// Looks up the keys that are new since the last call.
    async fn look_up_layers(&mut self) {
        let from = self.looked_up.max(self.finished.len());
        self.looked_up = self.keys.len();
        let keys = self.keys.get(from..).unwrap_or_default();
        if keys.is_empty() || self.bake.request.no_cache {
            return;
        }
        let first = self.bake.request.bake.own_chain().first + from;
        let token = self.bake.attempt.lease.token;
        let cached_layers = self.bake.context.finder.find(first, keys, token).await;
        let context = self.bake.context;
        if context.store.is_cache() {
            let manifests: Vec<Digest> =
                cached_layers.values().map(|layer| layer.manifest).collect();
            let store = context.store.clone();
            let check = move || whole_layers(&store, &manifests);
            let whole = context.tasks.blocking("find-layer", check).await;
            self.whole = Arc::new(whole.unwrap_or_default());
        }
        self.farm_layers.extend(cached_layers);
    }

    /// Gives the steps [other keys](super::reverts) from the first one on whose layer is from before
    /// the replaced image.
    async fn renew_reverted_keys(&mut self) -> Result<(), AttemptError> {
        let Some(replaced) = &mut self.replaced else {
            return Ok(());
        };
        let steps = &self.bake.request.bake.steps;
        let differs = |position: &usize| {
            !steps[position - 1].action.is_setting() && !replaced.has(self.keys[*position])
        };
        let first = (1..self.keys.len()).find(differs);
        let Some(position) = first.filter(|position| *position >= self.finished.len()) else {
            return Ok(());
        };
        let key = self.keys[position];
        let layer = self.farm_layers.get(&key).cloned();
        let layer = layer.or_else(|| self.bake.context.in_flight.get(key));
        if !self.bake.request.no_cache
            && layer.is_some_and(|layer| replaced.renew_if_older(self.bake, &layer))
        {
            let text = "its cached layer is older than the previous version, so it is not used";
            let label = self.label(position);
            let log = &self.bake.attempt.log;
            log.engine(label.number, format!("{}: {text}", label.title));
            self.keys.truncate(position);
            self.looked_up = position;
            self.add_keys().await?;
            self.look_up_layers().await;
        }
        Ok(())
    }

    /// The layers of the next steps, as far as they need no work. Empty if the very next step does.
    async fn next_cached_layers(&mut self) -> Result<Vec<CachedLayer>, AttemptError> {
        let next = self.finished.len();
        // Otherwise take one at a time, so that its report overlaps with the check of the next.
        let end = match self.backend.profile().has_cumulative_layers {
            true => self.keys.len(),
            false => next + 1,
        };
        let mut layers = Vec::new();
        for position in next..end {
            let below = layers.last().or_else(|| self.finished.last());
            match self.cached_layer(position, below).await {
                Some(layer) => layers.push(layer),
                None => break,
            }
        }
        // The bake already stands on this layer, and settings steps repeat it.
        let floor = self.finished.last().or(self.base_layer.as_ref());
        let floor = floor.map(|layer| layer.key);
        while let Some(top) = layers.last()
            && Some(top.key) != floor
            && !self.backend.is_available(top).await?
        {
            let key = top.key;
            layers.retain(|layer| layer.key != key);
            self.farm_layers.remove(&key);
            self.bake.context.in_flight.layers().remove(&key);
        }
        Ok(layers)
    }

    /// The layer of a step that needs no work: a settings step, or one whose layer is in the store.
    async fn cached_layer(
        &self,
        position: usize,
        below: Option<&CachedLayer>,
    ) -> Option<CachedLayer> {
        match self.action(position) {
            Some(action) if action.is_setting() => Some(CachedLayer {
                title: self.label(position).title,
                ..below?.clone()
            }),
            None if self.base_layer.is_some() => self.base_layer.clone(),
            _ if self.bake.request.no_cache => None,
            _ => {
                let key = self.keys[position];
                // Prefer the farm's layer, so that all bakes converge on one if a key was built
                // twice.
                let candidates = [
                    self.farm_layers.get(&key).cloned(),
                    self.bake.context.in_flight.get(key),
                ];
                self.first_stackable(candidates.into_iter().flatten().collect(), below)
                    .await
            }
        }
    }

    /// The first candidate that can be stacked on `below`.
    async fn first_stackable(
        &self,
        candidates: Vec<CachedLayer>,
        below: Option<&CachedLayer>,
    ) -> Option<CachedLayer> {
        if candidates.is_empty() {
            return None;
        }
        let context = self.bake.context;
        let (store, below) = (context.store.clone(), below.map(|layer| layer.manifest));
        let whole = Arc::clone(&self.whole);
        // The store may have to query the members.
        let search = move || {
            let mut candidates = candidates.into_iter();
            candidates.find(|layer| is_stackable(&store, layer, below, &whole))
        };
        let result = context.tasks.blocking("find-layer", search).await;
        result.ok().flatten()
    }

    /// The candidate, if it can be the next layer.
    async fn usable_layer(
        &self,
        candidate: Option<CachedLayer>,
    ) -> Result<Option<CachedLayer>, AttemptError> {
        let candidates = candidate.into_iter().collect();
        match self.first_stackable(candidates, self.finished.last()).await {
            Some(layer) if self.backend.is_available(&layer).await? => Ok(Some(layer)),
            _ => Ok(None),
        }
    }

    /// Builds the next layer, or waits for another bake that is building it.
    async fn obtain_next_layer(&mut self) -> Result<StepResult, AttemptError> {
        let position = self.finished.len();
        let (key, label) = (self.keys[position], self.label(position));
        if let Some(index) = position.checked_sub(1) {
            self.backend.prepare_step(index).await?;
        }
        // The layers of a no-cache bake and their parents are private to it.
        if self.bake.request.no_cache {
            return self.build_layer(key, &label).await;
        }
        // The bakes of branches neither use a pull request's layer nor wait for it.
        if self.bake.request.trust.is_pull_request() {
            return match self.usable_layer(self.claim(key, &label).await).await? {
                Some(layer) => Ok(StepResult::cached(layer)),
                None => self.build_layer(key, &label).await,
            };
        }
        let in_flight = &self.bake.context.in_flight;
        let lock = in_flight.locks.take(key).await;
        run_holding(lock, async {
            if let Some(layer) = self.usable_layer(in_flight.get(key)).await? {
                return Ok(StepResult::cached(layer));
            }
            if let Some(layer) = self.usable_layer(self.claim(key, &label).await).await? {
                return Ok(StepResult::cached(layer));
            }
            let mut result = self.build_layer(key, &label).await?;
            in_flight.layers().insert(key, result.layer.clone());
            result.is_shared |= in_flight.locks.is_awaited(&key);
            Ok(result)
        })
        .await
    }

    /// Waits until this bake may build a layer, or returns the one that another worker has built.
    async fn claim(&self, key: Digest, label: &StepLabel) -> Option<CachedLayer> {
        let (context, attempt) = (self.bake.context, self.bake.attempt);
        let mut is_waiting = false;
        loop {
            let token = attempt.lease.token;
            match context.finder.claim(key, token, label.number).await {
                LayerClaim::Known(layer) => return Some(*layer),
                LayerClaim::Free => return None,
                LayerClaim::Taken(worker) => {
                    if !is_waiting {
                        let text = format!("{worker} is building this layer; waiting for it");
                        attempt.log.engine(label.number, text);
                    }
                    is_waiting = true;
                    let interval = self.backend.profile().claim_interval;
                    context.clock.sleep(interval).await;
                }
            }
        }
    }

    /// Has the backend produce the next layer.
    async fn build_layer(
        &mut self,
        key: Digest,
        label: &StepLabel,
    ) -> Result<StepResult, AttemptError> {
        let index = self.finished.len().checked_sub(1);
        if let Some(index) = index
            && let Some(layer) = self.backend.recover_step(index, key).await?
        {
            return Ok(StepResult::cached(self.accept_layer(layer, label).await?));
        }
        let (clock, attempt) = (&self.bake.context.clock, self.bake.attempt);
        let (step, stages) = (label.number, &self.bake.request.stages);
        let _turn = stages.take_turn().await;
        stages.running().insert(step);
        attempt.report(&TaskReport::StepStarted { step }).await;
        attempt.log.engine(step, &label.title);
        let start = clock.monotonic();
        let building = async {
            let layer = match index {
                None => self.backend.build_base(key).await?,
                Some(index) => self.backend.run_step(index, key).await?,
            };
            self.accept_layer(layer, label).await
        };
        let layer = building.await;
        if layer.is_err() {
            stages.running().remove(&step);
        }
        Ok(StepResult {
            layer: layer.inspect_err(|_| self.step_results.with(&["failed"]).inc())?,
            duration: Some(clock.monotonic().saturating_sub(start)),
            is_shared: false,
        })
    }

    /// Makes the step's log durable too, and rejects a layer that is identical to a revoked one.
    async fn accept_layer(
        &self,
        BuiltLayer { manifest, record }: BuiltLayer,
        label: &StepLabel,
    ) -> Result<CachedLayer, AttemptError> {
        let context = self.bake.context;
        let (store, log) = (context.store.clone(), self.bake.attempt.log.clone());
        let is_copy = matches!(self.action(self.finished.len()), Some(StepAction::Copy(_)));
        let undated = is_copy.then(|| record.undated_identity());
        let ask = |name: &'static str, blob: Option<Digest>| {
            let store = store.clone();
            let asking = move || blob.map_or(Ok(false), |blob| store.try_is_revoked(blob));
            context.tasks.blocking(name, asking)
        };
        // Each can be a round trip to the members.
        let (synced, is_revoked, is_repeated) = tokio::join!(
            context.tasks.blocking("sync-log", move || log.sync()),
            ask("find-layer", Some(manifest)),
            ask("find-copy", undated),
        );
        synced?;
        let title = label.title.clone();
        if is_revoked?.map_err(|err| AttemptError::error(&err))? {
            return Err(AttemptError::failed(format!(
                "{title}: the step reproduced the revoked layer {}; change the step or its inputs",
                manifest.short()
            )));
        }
        if is_repeated?.map_err(|err| AttemptError::error(&err))? {
            return Err(AttemptError::failed(format!(
                "{title}: the step reproduced the revoked layer with the key {}; change the step or its inputs",
                record.key.short()
            )));
        }
        Ok(self.bake.describe_layer(manifest, &record, title))
    }

    /// Counts, logs and reports the next step, and hands its layer to the backend.
    async fn finish_step(&mut self, result: StepResult) -> Result<(), AttemptError> {
        let position = self.finished.len();
        let StepLabel { number, title, .. } = self.label(position);
        let attempt = self.bake.attempt;
        match result.duration {
            None => {
                self.step_results.with(&["cached"]).inc();
                let is_setting = self.action(position).is_some_and(StepAction::is_setting);
                let outcome = if is_setting { "set" } else { "cached" };
                attempt.log.engine(number, format!("{title}: {outcome}"));
            }
            Some(duration) => {
                let kind = self.action(position).map_or("base", StepAction::key);
                self.step_results.with(&["executed"]).inc();
                self.step_seconds.with(&[kind]).observe(duration);
                let text = format!("{title}: done in {:.2} s", duration.as_secs_f64());
                attempt.log.engine(number, text);
            }
        }
        let millis = result.duration.unwrap_or_default().as_millis();
        let report = TaskReport::StepFinished {
            step: number,
            layer: result.layer.clone(),
            cached: result.duration.is_none(),
            took_ms: u64::try_from(millis).unwrap_or(u64::MAX),
        };
        attempt.report(&report).await;
        self.bake.request.stages.running().remove(&number);
        self.backend
            .push_layer(&result.layer, result.is_shared)
            .await?;
        self.finished.push(result.layer);
        Ok(())
    }
}
