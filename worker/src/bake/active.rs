//! The inputs of a bake, which the loop and its backend both read.

use std::collections::BTreeMap;
use std::sync::Arc;

use oast_artifacts::{ArtifactStore, Digest, SourceTree};
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::task::TaskRegistry;
use oast_disk::layer::LayerRecord;
use oast_model::azure::PublishTargets;
use oast_model::bake::{CachedLayer, StepLabel, TrustScope};
use oast_model::container::ContainerConfig;
use oast_model::names::{ChannelName, ImageName, SecretName, WorkerName};
use oast_model::pipeline::{BakeEngine, BakeSpec, CopyFiles, CopySource, StepAction};
use oast_model::source::tree_path::normal_path;
use oast_model::task::NamedImage;

use super::app::GuestDaemon;
use super::indexes::LayerIndexes;
use super::key::{KeyInputs, KeyScope};
use super::lookup::LayerLookup;
use super::registry::RegistryBases;
use super::reuse::InFlightLayers;
use super::stage::{BakeStages, FinishedStage};
use crate::runner::{AttemptError, TaskAttempt};

/// The worker resources that all bakes share, whichever backend runs them.
#[derive(Clone, Debug)]
pub struct BakeContext {
    /// The worker that builds the layers.
    pub worker: WorkerName,
    /// Durable storage for layers and images.
    pub store: ArtifactStore,
    /// Looks up and claims the farm's layers.
    pub finder: Arc<dyn LayerLookup>,
    /// Layers that this process has built or is building.
    pub in_flight: Arc<InFlightLayers>,
    /// The indexes of the layers that steps have selected files from.
    pub indexes: Arc<LayerIndexes>,
    /// For timestamps and delays.
    pub clock: SharedClock,
    /// Runs blocking work, and work that continues after the bake.
    pub tasks: TaskRegistry,
    /// Counts steps and their durations.
    pub metrics: MetricsRegistry,
    /// The daemon for images with `app`.
    pub guest_daemon: Option<GuestDaemon>,
}

/// A request to bake an image.
#[derive(Clone, Debug)]
pub struct BakeRequest {
    /// The recipe, inputs already filled in.
    pub bake: BakeSpec,
    /// The source tree.
    pub tree: Digest,
    /// The trust scope within which the layers may be reused.
    pub trust: TrustScope,
    /// Layers of the steps that earlier attempts finished, the base first.
    pub done: Vec<CachedLayer>,
    /// Name for messages: the image that will be published.
    pub image: String,
    /// Images that the recipe names.
    pub images: Vec<NamedImage>,
    /// Runs every unfinished step without the cache.
    pub no_cache: bool,
    /// The registry images that the recipe names.
    pub registry: RegistryBases,
    /// Secrets that only some branches get, with the branch of this bake.
    pub limited: BTreeMap<SecretName, String>,
    /// Where the image will be published.
    pub publish: PublishTargets,
    /// The progress of the stages, which the image and each stage share.
    pub stages: BakeStages,
}

/// One attempt at the image of a bake, or at one of its stages. An `index` counts the recipe's steps
/// from 0. Reports and logs use the number in a step's label, which counts all stages and bases.
#[derive(Debug)]
pub struct ActiveBake<'a> {
    /// The worker's resources.
    pub context: &'a BakeContext,
    /// The lease, log and secrets.
    pub attempt: &'a TaskAttempt,
    /// What to bake.
    pub request: &'a BakeRequest,
    /// The files of the commit.
    pub tree: SourceTree,
    /// The inputs of each key that has been computed, for the layer's record.
    pub key_inputs: KeyInputs,
}

impl<'a> ActiveBake<'a> {
    /// Reads the request's source tree.
    pub async fn open(
        context: &'a BakeContext,
        attempt: &'a TaskAttempt,
        request: &'a BakeRequest,
    ) -> Result<ActiveBake<'a>, AttemptError> {
        let (store, tree) = (context.store.clone(), request.tree);
        let reading = context
            .tasks
            .blocking("read-tree", move || store.tree(tree));
        Ok(ActiveBake {
            context,
            attempt,
            request,
            tree: reading.await?.map_err(|err| AttemptError::error(&err))?,
            key_inputs: KeyInputs::default(),
        })
    }

    /// The same attempt at one of its stages, whose recipe `request` has.
    pub(super) fn of_stage(&self, request: &'a BakeRequest) -> ActiveBake<'a> {
        ActiveBake {
            context: self.context,
            attempt: self.attempt,
            request,
            tree: self.tree.clone(),
            key_inputs: KeyInputs::default(),
        }
    }

    /// The key inputs that the base and all steps share.
    pub fn key_scope(&self) -> KeyScope<'_> {
        KeyScope {
            arch: self.request.bake.arch,
            trust: &self.request.trust,
            team: &self.attempt.cache_owner,
            limited: &self.request.limited,
            notes: Some(&self.key_inputs),
        }
    }

    /// The base's label for users.
    pub fn base_label(&self) -> StepLabel {
        self.label_at(0)
    }

    /// A step's label for users.
    pub fn label(&self, index: usize) -> StepLabel {
        self.label_at(index + 1)
    }

    /// The label at a position, which counts from the base.
    pub fn label_at(&self, position: usize) -> StepLabel {
        let chain = self.request.bake.own_chain();
        let number = chain.first + position;
        StepLabel {
            number: u16::try_from(number).unwrap_or(u16::MAX),
            title: chain.title(number),
            place: chain.step(number).and_then(|step| step.place()),
        }
    }

    /// Writes a line to the base's log.
    pub fn log_base(&self, text: impl AsRef<str>) {
        self.attempt.log.engine(self.base_label().number, text);
    }

    /// The key that names the base, for messages.
    pub fn base_path(&self) -> String {
        match &self.request.bake.scope {
            Some(scope) => format!("bake.stages.{}.from", scope.name),
            None => "bake.from".to_owned(),
        }
    }

    /// A stage that the current step reads. The loop has waited for it.
    pub fn stage(&self, name: &str) -> Result<Arc<FinishedStage>, AttemptError> {
        let finished = self.request.stages.finished(name);
        finished.ok_or_else(|| AttemptError::errored(format!("stage {name} has not finished")))
    }

    /// The configuration with which a stage ends.
    pub fn stage_config(&self, name: &str) -> Option<&'a ContainerConfig> {
        self.request.stages.configs.get(name)
    }

    /// The digest of the commit's file that `mirror` names as its keyring.
    pub fn mirror_keyring(&self) -> Result<Option<Digest>, AttemptError> {
        let mirror = self.request.bake.mirror.as_ref();
        let Some(path) = mirror.and_then(|mirror| mirror.keyring.as_ref()) else {
            return Ok(None);
        };
        let digest = self.tree.digest_under(normal_path(path));
        digest.map(Some).ok_or_else(|| {
            AttemptError::failed(format!(
                "bake.mirror refers to the keyring {path}, which does not exist in this commit"
            ))
        })
    }

    /// Describes a stored layer for a report.
    pub fn describe_layer(
        &self,
        manifest: Digest,
        record: &LayerRecord,
        title: String,
    ) -> CachedLayer {
        CachedLayer {
            key: record.key,
            parent: record.parent,
            below: record.below,
            manifest,
            size: record.size,
            title,
            worker: self.context.worker.clone(),
            made_at: self.context.clock.wall(),
        }
    }

    /// The version of another image that this bake may use. `by` is the key or step that names it.
    pub fn named_image(
        &self,
        image: &ImageName,
        channel: &ChannelName,
        by: &str,
    ) -> Result<&'a NamedImage, AttemptError> {
        let image_match = self.request.images.iter().find(|named_image| {
            named_image.version.image == *image && named_image.channel == *channel
        });
        let named_image = image_match.ok_or_else(|| {
            let missing = NamedImage::describe_missing(&self.attempt.team, image, channel);
            AttemptError::failed(format!("{by} refers to {missing}"))
        })?;
        if let Some(reason) = &named_image.revoked {
            return Err(AttemptError::failed(format!(
                "{by} refers to {image}@{channel}, whose version {} was revoked: {reason}; \
                 publish a new version of {image}",
                named_image.version.number
            )));
        }
        if named_image.image.azure.is_some() && self.request.bake.engine != BakeEngine::AzureVm {
            return Err(AttemptError::failed(format!(
                "{by} refers to {image}@{channel}, which was baked on Azure, so its files exist \
                 only there; set `engine: azure-vm`"
            )));
        }
        let (required, actual) = (self.request.bake.arch, named_image.image.arch);
        if required != actual {
            return Err(AttemptError::failed(format!(
                "{by} refers to {image}@{channel}, which is for {}, but this bake is for {}",
                actual.as_str(),
                required.as_str()
            )));
        }
        Ok(named_image)
    }

    /// The image that a step copies from.
    pub fn copied_image(&self, index: usize) -> Result<Option<&'a NamedImage>, AttemptError> {
        let StepAction::Copy(CopyFiles {
            source: CopySource::Image { image, channel },
            ..
        }) = &self.request.bake.steps[index].action
        else {
            return Ok(None);
        };
        let by = self.label(index).to_string();
        self.named_image(image, channel, &by).map(Some)
    }
}
