//! Runs a boot test's steps over its image. Their layers are neither stored nor cached.

use std::collections::BTreeMap;
use std::sync::Arc;

use camino::{Utf8Path, Utf8PathBuf};
use oast_artifacts::{Digest, SourceTree};
use oast_disk::layer::{LayerIndex, PackOptions, UnpackedLayer, scan_directory};
use oast_model::azure::PublishTargets;
use oast_model::bake::{StepLabel, TrustScope};
use oast_model::pipeline::{
    Arch, BakeEngine, BakeSpec, BakeStep, BaseImage, DiskSpec, StepAction, StepEnvironment,
};
use tokio_util::sync::CancellationToken;

use super::{DiskEngine, SandboxBackend, allow_traversal};
use crate::bake::key::KeyInputs;
use crate::bake::steps::run::StepMounts;
use crate::bake::{ActiveBake, BakeContext, BakeRequest};
use crate::runner::{AttemptError, TaskAttempt};

/// The steps of one boot test.
#[derive(Clone, Copy, Debug)]
pub struct ScratchSteps<'a> {
    /// The steps, in order.
    pub steps: &'a [BakeStep],
    /// The image's layers, the base first.
    pub image: &'a [UnpackedLayer],
    /// The image's architecture.
    pub arch: Arch,
    /// The test's number in its task's log.
    pub number: u16,
    /// An empty directory that outlasts the test.
    pub folder: &'a Utf8Path,
}

impl DiskEngine {
    /// Runs the steps, and returns the directory with each one's changes.
    pub async fn run_scratch_steps(
        &self,
        attempt: &TaskAttempt,
        context: &BakeContext,
        order: ScratchSteps<'_>,
    ) -> Result<Vec<Utf8PathBuf>, AttemptError> {
        let folder = order.folder;
        oast_disk::acl::remove_inherited(folder.as_std_path())
            .and_then(|()| allow_traversal(folder.as_std_path()))
            .map_err(|err| {
                AttemptError::errored(format!("cannot set the permissions of {folder}: {err}"))
            })?;
        let request = empty_bake_request(attempt, order.arch);
        let bake = ActiveBake {
            context,
            attempt,
            request: &request,
            tree: SourceTree::empty(),
            key_inputs: KeyInputs::default(),
        };
        let cancel = CancellationToken::new();
        let _guard = cancel.clone().drop_guard();
        let mut backend = SandboxBackend::new(self, &bake, None, folder.to_owned(), cancel);
        let mut layers = order.image.to_vec();
        for (step, place) in order.steps.iter().zip(1..) {
            let label = StepLabel {
                number: order.number,
                title: step.title(),
                place: step.place(),
            };
            attempt.log.engine(order.number, &label.title);
            backend.folder = folder.join(place.to_string());
            std::fs::create_dir(&backend.folder)
                .map_err(|err| AttemptError::errored(format!("make {}: {err}", backend.folder)))?;
            let root = backend.run_scratch_step(step, &label, &layers).await?;
            let nothing = Digest::of(b"");
            let options = PackOptions {
                key: nothing,
                parent: None,
                host_base: backend.base_context.host_base,
                since: None,
            };
            let changes = root.clone();
            let index = self
                .tasks
                .blocking("list-layer", move || scan_directory(&changes, &options));
            // An overlay also takes files that no layer could hold.
            let index = index.await?.unwrap_or_else(|_| LayerIndex::new(Vec::new()));
            layers.push(UnpackedLayer {
                key: nothing,
                content: nothing,
                index: Arc::new(index),
                root,
                held: None,
            });
        }
        let own = layers.into_iter().skip(order.image.len());
        Ok(own.map(|layer| layer.root).collect())
    }
}

impl SandboxBackend<'_> {
    async fn run_scratch_step(
        &self,
        step: &BakeStep,
        label: &StepLabel,
        below: &[UnpackedLayer],
    ) -> Result<Utf8PathBuf, AttemptError> {
        let folder = self.path("step");
        match &step.action {
            StepAction::Packages(wanted) => {
                self.install(label, wanted, below, &folder, &self.base_context)
                    .await
            }
            StepAction::Run(run) => {
                let (state, mounts) = (StepEnvironment::fresh(), StepMounts::default());
                self.run_commands(label, run, &state, &mounts, below, &folder)
                    .await
            }
            _ => Err(AttemptError::failed(format!(
                "{label}: a test step must be `packages` or `run`"
            ))),
        }
    }
}

/// A bake without steps. Its base is no distribution, so `packages` reads the image's own.
fn empty_bake_request(attempt: &TaskAttempt, arch: Arch) -> BakeRequest {
    BakeRequest {
        bake: BakeSpec {
            from: BaseImage::Template,
            engine: BakeEngine::Disk,
            arch,
            mirror: None,
            sources: Vec::new(),
            packages: Vec::new(),
            disk: DiskSpec::default(),
            env: BTreeMap::new(),
            steps: Vec::new(),
            packer: None,
            machine: None,
            stages: Vec::new(),
            ignore_kernel_operations: None,
            scope: None,
            azure: Box::default(),
            registries: Default::default(),
        },
        tree: Digest::of(b""),
        trust: TrustScope::Upload(attempt.cache_owner.clone()),
        done: Vec::new(),
        image: String::new(),
        images: Vec::new(),
        no_cache: true,
        registry: Default::default(),
        limited: BTreeMap::new(),
        stages: Default::default(),
        publish: PublishTargets::default(),
    }
}
