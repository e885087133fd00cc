//! Decides which of a bake's layers are built into a new disk and which are patched in.
//!
//! Bakes that differ only in their last steps share the disk below those steps. It is built in
//! parallel with the first unshared step, so it adds no delay.

use std::sync::Arc;

use camino::Utf8Path;
use oast_artifacts::Digest;
use oast_daemon::task::{JobHandle, TaskRegistry, run_holding};
use oast_disk::layer::manifest;
use oast_disk::layer::{BaseDisk, UnpackedLayer};
use oast_model::pipeline::StepAction;
use tracing::debug;

use super::containers::PlacedContainers;
use super::keep::StoredLayer;
use super::{BaseContext, SandboxBackend};
use crate::bake::app::lower_app_layer;
use crate::bake::dates::is_reproducible;
use crate::bake::disk::{BootOrigin, BootSettings, BuiltDisk, DiskCache, DiskInputs};
use crate::bake::sbom;
use crate::bake::steps::run::without_carried_state;
use crate::runner::AttemptError;

/// Up to this many layers, patching an existing disk is faster than rebuilding it.
const PATCHES_MAX: usize = 4;

impl SandboxBackend<'_> {
    /// Whether an uncached step is the first that is not shared with other bakes, and a slow one.
    pub(super) fn is_first_unshared(&self, index: usize) -> bool {
        let is_long = matches!(
            self.request.bake.steps[index].action,
            StepAction::Run(_) | StepAction::Packages(_) | StepAction::Ansible(_)
        );
        is_long && self.common.is_none()
    }

    /// Starts building the disk of the finished layers, for this bake and all that share them.
    pub(super) async fn prepare_disk(
        &self,
        context: &BaseContext,
    ) -> Result<JobHandle<()>, AttemptError> {
        let mut chain = self.chain(context).await?;
        chain.anchor = chain.layers.len();
        // A later step may still correct the settings.
        if matches!(chain.boot, BootOrigin::Made(_))
            && let Ok((settings, _)) = self.boot_settings(&chain.layers).await
        {
            chain.settings = settings;
        }
        let (locks, address) = (self.engine.locks.clone(), self.lowest());
        let (disks, tasks) = (self.engine.disks.clone(), self.engine.tasks.clone());
        Ok(self.engine.tasks.job("prepare-disk", async move {
            let turn = locks.take(address).await;
            run_holding(turn, build_intermediate_disk(&disks, &tasks, chain)).await;
        }))
    }

    /// Builds the disk of the lowest layer, whose directory is not in its final location yet, as a
    /// parent for later disks.
    pub(super) async fn begin_disk(
        &self,
        lowest: &StoredLayer,
        root: &Utf8Path,
        context: &BaseContext,
    ) -> Result<(), AttemptError> {
        let layers = vec![UnpackedLayer {
            key: lowest.record.key,
            content: lowest.record.content(),
            index: lowest.index.clone(),
            root: root.to_owned(),
            held: None,
        }];
        let boot = BootOrigin::Made(self.tools(context, &layers).await?);
        let turn = self.engine.locks.take(lowest.address).await;
        let chain = self.chain_of(layers, boot);
        let preparing = build_intermediate_disk(&self.engine.disks, &self.engine.tasks, chain);
        run_holding(turn, preparing).await;
        Ok(())
    }

    /// The layer that keys the disk lock, so that bakes with the same base build their shared disk
    /// once.
    fn lowest(&self) -> Digest {
        self.distinct()[0].manifest
    }

    async fn chain(&self, context: &BaseContext) -> Result<DiskInputs, AttemptError> {
        let layers = self.below().await?.into_iter();
        let layers: Vec<UnpackedLayer> = layers.map(without_carried_state).collect();
        let boot = match self.base_disk()? {
            Some(disk) => BootOrigin::Kept(disk),
            None => BootOrigin::Made(self.tools(context, &layers).await?),
        };
        Ok(DiskInputs {
            anchor: self.anchor(),
            copied: self.copied()?,
            manifests: self.distinct().iter().map(|one| one.manifest).collect(),
            ..self.chain_of(layers, boot)
        })
    }

    /// The inputs for building these layers into a single disk.
    fn chain_of(&self, layers: Vec<UnpackedLayer>, boot: BootOrigin) -> DiskInputs {
        DiskInputs {
            anchor: layers.len(),
            layers,
            size: self.request.bake.disk.size.map(|size| size.bytes()),
            boot,
            settings: BootSettings {
                arguments: self.kernel_args(),
                uses_image_initrd: false,
            },
            hostname: oast_model::names::scoped::strip_team(&self.request.image).to_owned(),
            base: self.request.bake.from.to_string(),
            arch: self.request.bake.arch,
            copied: Vec::new(),
            manifests: Vec::new(),
            ends_with_dates: false,
            created: sbom::creation_time(&self.request.bake, &self.finished),
            exchange_scope: self
                .reuse_scope()
                .filter(|_| !is_reproducible(&self.request.bake)),
            is_pull_request: self.attempt.is_pull_request,
        }
    }

    /// Builds the disk of all layers.
    pub(super) async fn disk(
        &self,
        context: &BaseContext,
        containers: &PlacedContainers,
        redated: Option<(Digest, UnpackedLayer)>,
    ) -> Result<BuiltDisk, AttemptError> {
        let mut chain = self.chain(context).await?;
        let last = self.bake.label_at(self.request.bake.steps.len()).number;
        if matches!(chain.boot, BootOrigin::Made(_)) {
            let warnings;
            (chain.settings, warnings) = self.boot_settings(&chain.layers).await?;
            if !chain.settings.arguments.is_empty() {
                let arguments = chain.settings.arguments.join(" ");
                self.attempt
                    .log
                    .engine(last, format!("additional kernel arguments: {arguments}"));
            }
            for warning in warnings {
                self.attempt.log.engine(last, warning);
            }
        }
        if self.request.bake.app().is_some() {
            lower_app_layer(&mut chain, self.last_run());
        }
        containers.add_to(&mut chain);
        if let Some((manifest, layer)) = redated {
            chain.manifests.push(manifest);
            chain.layers.push(layer);
            chain.ends_with_dates = true;
        }
        let disks = self.engine.disks.clone();
        let log = self.attempt.log.clone();
        let began = self.engine.clock.monotonic();
        let turn = self.engine.locks.take(self.lowest()).await;
        let making = move || disks.make(&chain, &|text| log.engine(last, text));
        let making = self.engine.tasks.blocking("make-disk", making);
        let built_disk = run_holding(turn, making).await?;
        let built_disk = built_disk.map_err(|err| {
            let text = oast_daemon::telemetry::error_chain(&err).to_string();
            if err.is_user_error() {
                AttemptError::failed(text)
            } else {
                AttemptError::errored(text)
            }
        })?;
        let took = self.engine.clock.monotonic().saturating_sub(began);
        self.attempt.log.engine(
            last,
            format!(
                "disk {} ({} bytes) ready in {:.2} s",
                built_disk.disk.short(),
                built_disk.size,
                took.as_secs_f64()
            ),
        );
        Ok(built_disk)
    }

    /// Number of layers in the disk that is built from scratch. If other bakes share all but the
    /// last few layers, it is the shared ones. Otherwise it covers everything up to the last step
    /// that is not a `copy`.
    fn anchor(&self) -> usize {
        let anchor = self.last_run();
        let common = self.common.and_then(|common| common.checked_sub(1));
        let common = common.and_then(|last| self.place(self.finished[last].key));
        common
            .filter(|common| (1..=PATCHES_MAX).contains(&anchor.saturating_sub(*common)))
            .unwrap_or(anchor)
    }

    /// The number of distinct layers up to and including the one with this key.
    fn place(&self, key: Digest) -> Option<usize> {
        let layers = self.distinct();
        let place = layers.iter().position(|layer| layer.key == key);
        place.map(|place| place + 1)
    }

    /// The number of distinct layers up to the last step that does more than copy files.
    fn last_run(&self) -> usize {
        let steps = &self.request.bake.steps;
        let last = steps.iter().rposition(|step| {
            let copied = matches!(step.action, StepAction::Copy(_) | StepAction::App(_));
            !copied && !step.action.is_setting()
        });
        let base = self.parents.len().max(1);
        let Some(last) = last else { return base };
        let last = self.finished.get(last + 1);
        last.and_then(|layer| self.place(layer.key)).unwrap_or(base)
    }

    /// Indices, among the distinct layers, of those that `copy` steps produced, with the blobs of
    /// their contents.
    fn copied(&self) -> Result<Vec<(usize, Digest)>, AttemptError> {
        let layers = self.distinct();
        let steps = self.request.bake.steps.iter().zip(&self.finished[1..]);
        let mut copied = Vec::new();
        for (step, layer) in steps {
            // A stage's result can have tens of thousands of files, and its packages describe it.
            if !matches!(step.action, StepAction::Copy(_)) || !step.action.stages().is_empty() {
                continue;
            }
            let record = manifest::read_record(&self.engine.store, layer.manifest);
            let record = record.map_err(|err| AttemptError::error(&err))?;
            let place = layers.iter().position(|distinct| distinct.key == layer.key);
            copied.extend(place.map(|place| (place, record.data)));
        }
        Ok(copied)
    }

    /// The base disk whose root file system is the lowest layer.
    pub(super) fn base_disk(&self) -> Result<Option<BaseDisk>, AttemptError> {
        let layers = self.distinct();
        let base = layers.first();
        let base = base.ok_or_else(|| AttemptError::errored("a bake has a base"))?;
        let record = manifest::read_record(&self.engine.store, base.manifest);
        let disk = record.map_err(|err| AttemptError::error(&err))?.disk;
        if let (Some(disk), Some(size)) = (&disk, self.request.bake.disk.size)
            && size.bytes() < disk.size
        {
            return Err(AttemptError::failed(format!(
                "bake.disk.size is {} bytes, but the base disk is {} bytes; a disk can grow but \
                 not shrink",
                size.bytes(),
                disk.size
            )));
        }
        if disk.is_some() && !self.request.bake.disk.kernel_args.is_empty() {
            return Err(AttemptError::failed(
                "bake.disk.kernelArgs has no effect on a base disk, which keeps its own boot loader; change that loader's configuration in a step",
            ));
        }
        Ok(disk)
    }
}

/// Builds an intermediate disk. Errors are reported later, when the image's own disk is built.
async fn build_intermediate_disk(disks: &Arc<DiskCache>, tasks: &TaskRegistry, chain: DiskInputs) {
    let disks = disks.clone();
    let making = move || {
        if let Err(error) = disks.prepare(&chain) {
            debug!(%error, "Failed to build a shared intermediate disk.");
        }
    };
    let _ = tasks.blocking("prepare-disk", making).await;
}
