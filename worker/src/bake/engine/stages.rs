//! Runs a bake's stages in sandboxes, each as a bake of its own and all at the same time.
//!
//! The first failure ends all of them. Their finished steps stay in the cache.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{PermissionsExt, chown};

use camino::{Utf8Path, Utf8PathBuf};
use futures_util::future::try_join_all;
use oast_artifacts::SourceTree;
use oast_daemon::task::run_holding;
use oast_daemon::telemetry::error_chain;
use oast_disk::layer::UnpackedLayer;
use oast_model::bake::BakedImage;
use oast_model::container::ContainerConfig;
use oast_model::pipeline::{BakeSpec, BaseImage, CopyFiles, CopySource, StageName, StepAction};
use oast_model::task::TaskReport;
use tokio_util::sync::CancellationToken;

use super::{DiskEngine, SandboxBackend, allow_traversal};
use crate::bake::cloud::CloudBaker;
use crate::bake::key::last_segment;
use crate::bake::steps::copy;
use crate::bake::{
    ActiveBake, BakeContext, BakeRequest, FinishedStage, StageExport, driver, inherit,
};
use crate::runner::{AttemptError, TaskAttempt};

/// The directory of an export that holds the copied files.
const EXPORTED: &str = "files";

impl BakeRequest {
    /// The configuration of a base that is not a stage. Only registry images have one.
    pub(super) fn base_config(&self, base: &BaseImage) -> ContainerConfig {
        let config = match base {
            BaseImage::Registry(image) => self.registry.config(image),
            _ => None,
        };
        config.cloned().unwrap_or_default()
    }
}

impl DiskEngine {
    /// Settles everything that the steps' keys depend on, before any of them runs.
    pub(super) async fn prepare(
        &self,
        attempt: &TaskAttempt,
        request: &mut BakeRequest,
    ) -> Result<(), AttemptError> {
        check_order(&request.bake)?;
        let mut bake = request.bake.clone();
        let access = self.registry_access(attempt, &request.bake);
        request.registry.resolve(&access, &request.bake).await?;
        if request.done.is_empty() {
            let number = u16::try_from(bake.own_chain().first).unwrap_or(u16::MAX);
            self.look_up(attempt, number, &mut bake.from).await?;
        }
        let mut number: u16 = 0;
        for stage in &mut bake.stages {
            if !request.stages.done.contains_key(&stage.name) {
                self.look_up(attempt, number, &mut stage.from).await?;
            }
            let count = u16::try_from(stage.steps.len() + 1).unwrap_or(u16::MAX);
            number = number.saturating_add(count);
        }
        let configs = inherit::lower_dockerfiles(&mut bake, &|base| request.base_config(base))?;
        request.stages.configs = configs;
        request.bake = bake;
        Ok(())
    }

    /// Runs all stages while `image` runs, and returns its result.
    pub(super) async fn beside_stages<T>(
        &self,
        bake: &ActiveBake<'_>,
        image: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        let stages = bake.request.bake.stages.iter();
        let stages = stages.map(|stage| Box::pin(self.run_stage(bake, &stage.name)));
        let stages: Vec<_> = stages.collect();
        let result = tokio::try_join!(try_join_all(stages), image);
        if result.is_err() {
            let stopped = std::mem::take(&mut *bake.request.stages.running());
            for step in stopped {
                let attempt = bake.attempt;
                attempt
                    .log
                    .engine(step, "stopped because another step failed");
                attempt.report(&TaskReport::StepAbandoned { step }).await;
            }
        }
        result.map(|(_, value)| value)
    }

    async fn run_stage(&self, whole: &ActiveBake<'_>, name: &str) -> Result<(), AttemptError> {
        let (all, stages) = (whole.request, &whole.request.stages);
        let base_config = |base: &BaseImage| all.base_config(base);
        let recipe = inherit::stage_recipe(&all.bake, name, &stages.configs, &base_config);
        let recipe = recipe
            .ok_or_else(|| AttemptError::errored(format!("stage {name} has no definition")))?;
        let request = BakeRequest {
            bake: recipe,
            done: stages.done.get(name).cloned().unwrap_or_default(),
            ..all.clone()
        };
        let bake = whole.of_stage(&request);
        let (workspace, folder) = self.workspace(whole.attempt)?;
        let cancel = CancellationToken::new();
        let keyring = bake.mirror_keyring()?;
        let mut backend = SandboxBackend::new(self, &bake, keyring, folder, cancel.clone());
        run_holding(workspace, async move {
            // Blocking work notices when this future is dropped.
            let _guard = cancel.drop_guard();
            driver::run_steps(backend.bake, &mut backend).await?;
            stages.publish(FinishedStage {
                name: name.to_owned(),
                layers: backend.distinct().into_iter().cloned().collect(),
                source_layers: backend.source_layers(),
                recipe: backend.request.bake.clone(),
                steps: backend.finished,
            });
            Ok(())
        })
        .await
    }

    /// Bakes in a cloud's VM. The stages run here first, so that no VM waits for them.
    pub async fn bake_in_cloud(
        &self,
        cloud: &dyn CloudBaker,
        attempt: &TaskAttempt,
        context: &BakeContext,
        mut request: BakeRequest,
    ) -> Result<BakedImage, AttemptError> {
        if request.bake.stages.is_empty() {
            return cloud.bake(attempt, context, &request).await;
        }
        self.prepare(attempt, &mut request).await?;
        let (workspace, folder) = self.workspace(attempt)?;
        run_holding(workspace, async move {
            let bake = ActiveBake::open(context, attempt, &request).await?;
            self.beside_stages(&bake, std::future::ready(Ok(())))
                .await?;
            let exports = self.export_copies(&bake, &folder).await?;
            drop(bake);
            request.stages.exports = exports;
            cloud.bake(attempt, context, &request).await
        })
        .await
    }

    /// Writes the files of each unfinished `copy` from a stage into a directory of its own.
    async fn export_copies(
        &self,
        bake: &ActiveBake<'_>,
        folder: &Utf8Path,
    ) -> Result<BTreeMap<usize, StageExport>, AttemptError> {
        let mut exports = BTreeMap::new();
        let steps = bake.request.bake.steps.iter().enumerate();
        for (index, step) in steps.skip(bake.request.done.len().saturating_sub(1)) {
            let StepAction::Copy(files) = &step.action else {
                continue;
            };
            let CopySource::Stage { stage } = &files.source else {
                continue;
            };
            let source = copy::CopyOrigin::Image(self.unpack_stage(bake, stage).await?);
            let (files, exported) = export_step(files);
            let export = StageExport {
                folder: folder.join(index.to_string()),
                source: exported,
            };
            let (store, upper) = (self.store.clone(), export.folder.clone());
            let host_base = self.step_context.launcher.idmap().host_base();
            let copying = move || {
                copy::build_upper_directory(copy::CopyRequest {
                    copy: &files,
                    tree: &SourceTree::empty(),
                    store: &store,
                    source: &source,
                    below: &[],
                    upper: &upper,
                    host_base,
                    dates: copy::CopyDates::default(),
                    spare: None,
                })
            };
            let copied = self.tasks.blocking("export-copy", copying).await?;
            copied.map_err(|err| {
                let text = format!("{}: {}", bake.label(index), error_chain(&err));
                match err.is_user_error() {
                    true => AttemptError::failed(text),
                    false => AttemptError::errored(text),
                }
            })?;
            exports.insert(index, export);
        }
        Ok(exports)
    }

    async fn unpack_stage(
        &self,
        bake: &ActiveBake<'_>,
        name: &str,
    ) -> Result<Vec<UnpackedLayer>, AttemptError> {
        let (stage, mut layers) = (bake.stage(name)?, Vec::new());
        for layer in &stage.layers {
            layers.push(self.layers.get(layer.manifest).await?);
        }
        Ok(layers)
    }
}

impl SandboxBackend<'_> {
    /// The layers of a finished stage, unpacked.
    pub(super) async fn layers_of_stage(
        &self,
        name: &str,
    ) -> Result<Vec<UnpackedLayer>, AttemptError> {
        self.engine.unpack_stage(self.bake, name).await
    }

    /// A backend that can run the steps of a finished stage again. `bake` has that stage's recipe.
    pub(super) fn reopen_stage<'b>(
        &'b self,
        bake: &'b ActiveBake<'b>,
        stage: &FinishedStage,
    ) -> Result<SandboxBackend<'b>, AttemptError> {
        let folder = self.path(&format!("stage-{}", stage.name));
        std::fs::create_dir_all(&folder)
            .and_then(|()| allow_traversal(folder.as_std_path()))
            .map_err(|err| AttemptError::errored(format!("make {folder}: {err}")))?;
        let (keyring, cancel) = (bake.mirror_keyring()?, self.base_context.cancel.clone());
        let changes = stage.steps.windows(2);
        let own = changes.filter(|pair| pair[0].key != pair[1].key).count();
        Ok(SandboxBackend {
            parents: stage.layers[..stage.layers.len() - own].to_vec(),
            finished: stage.steps.clone(),
            ..SandboxBackend::new(self.engine, bake, keyring, folder, cancel)
        })
    }

    /// Whether this backend builds a stage, which gets no disk.
    pub(super) fn is_stage(&self) -> bool {
        self.request.bake.scope.is_some()
    }

    /// Makes the root of `scratch`.
    pub(super) fn make_empty_root(&self) -> Result<Utf8PathBuf, AttemptError> {
        let folder = self.path("base");
        let root = Some(self.engine.step_context.launcher.idmap().host_id(0));
        std::fs::create_dir(&folder)
            .and_then(|()| std::fs::set_permissions(&folder, PermissionsExt::from_mode(0o755)))
            .and_then(|()| chown(&folder, root, root))
            .map_err(|err| AttemptError::errored(format!("make {folder}: {err}")))?;
        Ok(folder)
    }
}

/// The step that puts a copy's files into an empty root, and the path there that the VM then copies
/// as it would the original `from`. The VM applies the mode and the owner.
fn export_step(files: &CopyFiles) -> (CopyFiles, String) {
    // One file keeps its name, because `to` may turn out to be a directory.
    let name = last_segment(&files.from);
    let source = match files.is_plain() && !matches!(name, "" | ".") {
        true => format!("{EXPORTED}/{name}"),
        false => EXPORTED.to_owned(),
    };
    let slash = if source == EXPORTED { "/" } else { "" };
    let step = CopyFiles {
        to: format!("/{source}{slash}"),
        mode: None,
        owner: None,
        ..files.clone()
    };
    (step, source)
}

/// Checks that each stage needs only earlier ones. Otherwise they could wait for each other.
fn check_order(bake: &BakeSpec) -> Result<(), AttemptError> {
    let mut earlier: BTreeSet<&StageName> = BTreeSet::new();
    for stage in &bake.stages {
        if let Some(needed) = stage.needs().difference(&earlier).next() {
            return Err(AttemptError::failed(format!(
                "stage {} needs `{needed}`, which is unknown or forms a cycle with it; check `bake.stages`",
                stage.name
            )));
        }
        earlier.insert(&stage.name);
    }
    Ok(())
}
