//! The backend that runs steps in sandboxes on this worker.
//!
//! ```text
//! base or step -> upper directory -> layer in the store and in the worker's cache
//! all layers -> disk (built or patched) -> BakedImage
//! ```
//!
//! Partial results are kept in one directory per attempt, which is removed when the attempt ends or
//! at the next start. Sandboxes die with this process.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use camino::Utf8PathBuf;
use oast_artifacts::{ArtifactStore, Digest};
use oast_daemon::clock::SharedClock;
use oast_daemon::staging::ScratchFolder;
use oast_daemon::task::{JobHandle, TaskRegistry, run_holding};
use oast_debian::confine::SandboxedRunner;
use oast_debian::trusted::VerificationCache;
use oast_debian::{BaseContext, BaseRequest, fetch, source};
use oast_disk::layer::UnpackedLayer;
use oast_model::bake::{BakedImage, CachedLayer, too_many_layers};
use oast_model::pipeline::{BaseImage, OsFamily};
use oast_model::source::tree_path::normal_path;
use progress::LogProgress;
use tokio_util::sync::CancellationToken;

use super::archives::archive_settings;
use super::backend::{BackendProfile, BakeBackend, BaseIdentity, BuiltLayer};
use super::cache::{CacheError, LayerCache};
use super::cloud::CloudBaker;
use super::disk::DiskCache;
use super::steps::run::StepContext;
use super::{ActiveBake, BakeContext, BakeRequest, driver, key};
use crate::config::BakeConfig;
use crate::locks::KeyedLocks;
use crate::runner::{AttemptError, TaskAttempt};
use crate::vm::Hypervisor;

mod boot_settings;
mod caches;
mod containers;
mod disk;
mod distribution;
mod install;
mod keep;
mod loader;
mod make;
mod origin;
mod owners;
mod packages;
mod portability;
mod progress;
mod redate;
mod registry;
mod scratch;
mod source_dates;
mod stages;
mod unsolved;

pub use scratch::ScratchSteps;

/// Package indices newer than this are not refreshed.
const INDEX_MAX_AGE: Duration = Duration::from_secs(3600);
/// The directory in the package cache that pull requests use instead of it.
pub const PULL_REQUEST_PACKAGES: &str = "pull-requests";
/// Polling interval while another worker builds a layer.
const CLAIM_PAUSE: Duration = Duration::from_millis(200);
/// Maximum size of a pipeline's keyring.
const KEYRING_MAX: u64 = 16 << 20;

/// The disk engine and its dependencies.
#[derive(Clone, Debug)]
pub struct DiskEngine {
    /// The worker's bake config.
    pub config: BakeConfig,
    /// Holds package caches.
    pub base_folder: Utf8PathBuf,
    /// Holds fetched files.
    pub download_folder: Utf8PathBuf,
    /// Holds the blobs of registry images.
    pub blob_folder: Utf8PathBuf,
    /// Holds a folder per attempt.
    pub work_folder: Utf8PathBuf,
    /// Durable storage for layers and disks.
    pub store: ArtifactStore,
    /// Unpacked layers.
    pub layers: Arc<LayerCache>,
    /// Disks.
    pub disks: Arc<DiskCache>,
    /// Supplies cloud base images.
    pub cloud: Option<Arc<dyn CloudBaker>>,
    /// Runs steps.
    pub step_context: StepContext,
    /// Starts installers.
    pub hypervisor: Hypervisor,
    /// Package archive signatures that were already verified.
    pub trusted: VerificationCache,
    /// For timestamps.
    pub clock: SharedClock,
    /// For blocking work.
    pub tasks: TaskRegistry,
    /// Lets bakes share the work on a package resolution or a disk.
    pub locks: Arc<KeyedLocks<Digest>>,
}

/// The sandbox backend of one attempt.
struct SandboxBackend<'a> {
    engine: &'a DiskEngine,
    bake: &'a ActiveBake<'a>,
    attempt: &'a TaskAttempt,
    request: &'a BakeRequest,
    base_context: BaseContext,
    keyring: Option<Digest>,
    /// Digest of the verified package indices, once they have been fetched.
    indices: Option<String>,
    /// Removed when the attempt's last thread ends.
    folder: Utf8PathBuf,
    /// Finished steps, the base first.
    finished: Vec<CachedLayer>,
    /// The base's own layers, topmost last.
    parents: Vec<CachedLayer>,
    /// Number of leading steps shared with other bakes: those before the first step that ran here
    /// with no other bake waiting for it.
    common: Option<usize>,
    /// Builds the disk of the shared layers while the other steps run.
    shared_disk: Option<JobHandle<()>>,
}

impl From<CacheError> for AttemptError {
    fn from(err: CacheError) -> AttemptError {
        AttemptError::error(&err)
    }
}

impl DiskEngine {
    /// Runs [the bake loop](driver::run) with sandboxes as its backend, for the image and its stages.
    pub async fn bake(
        &self,
        attempt: &TaskAttempt,
        context: &BakeContext,
        mut request: BakeRequest,
    ) -> Result<BakedImage, AttemptError> {
        self.prepare(attempt, &mut request).await?;
        let bake = ActiveBake::open(context, attempt, &request).await?;
        let keyring = bake.mirror_keyring()?;
        let (workspace, folder) = self.workspace(attempt)?;
        let cancel = CancellationToken::new();
        let mut backend = SandboxBackend::new(self, &bake, keyring, folder, cancel.clone());
        let image = run_holding(workspace, async move {
            // Blocking work notices when this future is dropped.
            let _guard = cancel.drop_guard();
            driver::run_bake(backend.bake, &mut backend).await
        });
        self.beside_stages(&bake, Box::pin(image)).await
    }

    /// A directory for partial results, which is removed with its guard.
    fn workspace(
        &self,
        attempt: &TaskAttempt,
    ) -> Result<(ScratchFolder, Utf8PathBuf), AttemptError> {
        let prefix = format!("{}-", attempt.lease.token);
        let (workspace, folder) = ScratchFolder::make(&self.work_folder, &prefix, &self.tasks)
            .map_err(|err| {
                AttemptError::errored(format!(
                    "cannot create a directory in {}: {err}",
                    self.work_folder
                ))
            })?;
        oast_disk::acl::remove_inherited(folder.as_std_path())
            .and_then(|()| allow_traversal(folder.as_std_path()))
            .map_err(|err| {
                AttemptError::errored(format!(
                    "cannot set the permissions of {}: {err}",
                    self.work_folder
                ))
            })?;
        Ok((workspace, folder))
    }

    /// The context for building bases.
    fn base_context(&self, bake: &ActiveBake<'_>, cancel: CancellationToken) -> BaseContext {
        let launcher = self.step_context.launcher.clone();
        let host_base = launcher.idmap().host_base();
        let runtime = tokio::runtime::Handle::current();
        let confined = SandboxedRunner::new(launcher, runtime);
        BaseContext {
            cache_dir: match bake.attempt.is_pull_request {
                true => self.base_folder.join(PULL_REQUEST_PACKAGES),
                false => self.base_folder.clone(),
            },
            archives: archive_settings(&self.config),
            fetch: fetch::FetchOptions {
                proxy: self.config.http_proxy.clone(),
                cache_bytes_max: self.config.package_cache.bytes(),
                deferred_delays: bake.attempt.deferred_delays.clone(),
                ..fetch::FetchOptions::default()
            },
            index_max_age: INDEX_MAX_AGE,
            trusted: self.trusted.clone(),
            confined: Arc::new(confined),
            clock: self.clock.clone(),
            progress: Arc::new(LogProgress {
                attempt: bake.attempt.clone(),
                step: bake.base_label().number,
                noted: Mutex::default(),
            }),
            host_base,
            threads: std::thread::available_parallelism().map_or(1, usize::from),
            cancel,
        }
    }
}

/// Lets the mapped root of sandboxes traverse the directory.
fn allow_traversal(path: &std::path::Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o711))
}

#[tonic::async_trait]
impl BakeBackend for SandboxBackend<'_> {
    fn profile(&self) -> BackendProfile {
        BackendProfile {
            has_cumulative_layers: false,
            boots_in_sandbox: self.engine.step_context.launcher.can_boot(),
            claim_interval: CLAIM_PAUSE,
        }
    }

    async fn resolve_base(
        &mut self,
        finished: Option<&CachedLayer>,
    ) -> Result<BaseIdentity, AttemptError> {
        self.parents = self.parents(finished).await?;
        let key = match finished {
            Some(base) => base.key,
            None => self.base_key().await?,
        };
        let layer = self.parents.last();
        Ok(BaseIdentity {
            key,
            parent_key: layer.map_or(key, key::on_image),
            layer: layer.cloned(),
            os: OsFamily::Linux,
        })
    }

    async fn build_base(&mut self, key: Digest) -> Result<BuiltLayer, AttemptError> {
        self.make(0, key).await
    }

    async fn prepare_step(&mut self, index: usize) -> Result<(), AttemptError> {
        if !self.is_stage() && self.shared_disk.is_none() && self.is_first_unshared(index) {
            self.shared_disk = Some(self.prepare_disk(&self.base_context).await?);
        }
        Ok(())
    }

    async fn run_step(&mut self, index: usize, key: Digest) -> Result<BuiltLayer, AttemptError> {
        self.make(index + 1, key).await
    }

    async fn push_layer(
        &mut self,
        layer: &CachedLayer,
        is_shared: bool,
    ) -> Result<(), AttemptError> {
        if self.finished.is_empty() {
            if self.parents.is_empty() {
                self.parents = self.chain_below(layer).await?;
            }
            if let Some(why) = too_many_layers(self.parents.len(), &self.request.bake.steps) {
                let way = "merge steps, or start from an image that has fewer layers";
                return Err(AttemptError::failed(format!("{why}: {way}")));
            }
        }
        if !is_shared {
            self.common.get_or_insert(self.finished.len());
        }
        self.finished.push(layer.clone());
        Ok(())
    }

    async fn finish_image(&mut self) -> Result<BakedImage, AttemptError> {
        let previous = self.previous_images().await?;
        let containers = self.place_containers(&previous).await?;
        let mut layers: Vec<Digest> = self.distinct().iter().map(|layer| layer.manifest).collect();
        let tree = redate::VersionedTree {
            manifests: &layers,
            layers: &self.below().await?,
            previous: previous.iter().map(|image| &image.layers[..]).collect(),
            image_layers: layers.len() + containers.layer_count(),
        };
        let redated = self.redate(tree).await?;
        layers.extend(redated.as_ref().map(|(manifest, _)| manifest));
        let disk = self.disk(&self.base_context, &containers, redated).await?;
        Ok(BakedImage {
            base: self.request.bake.from.to_string(),
            containers: containers.baked,
            arch: self.request.bake.arch,
            layers,
            disk: disk.disk,
            disk_size: disk.size,
            disk_digest: disk.digest,
            packages: disk.packages,
            package_count: disk.package_count,
            bills: Some(disk.bills),
            // The leader signs the provenance from the ledger's records.
            provenance: None,
            scans: Vec::new(),
            ancestry: None,
            kernel_args: self.kernel_args(),
            azure: None,
        })
    }
}

impl<'a> SandboxBackend<'a> {
    fn new(
        engine: &'a DiskEngine,
        bake: &'a ActiveBake<'a>,
        keyring: Option<Digest>,
        folder: Utf8PathBuf,
        cancel: CancellationToken,
    ) -> SandboxBackend<'a> {
        SandboxBackend {
            engine,
            bake,
            attempt: bake.attempt,
            request: bake.request,
            base_context: engine.base_context(bake, cancel),
            keyring,
            indices: None,
            folder,
            finished: Vec::new(),
            parents: Vec::new(),
            common: None,
            shared_disk: None,
        }
    }

    fn base_request(&self) -> Result<BaseRequest, AttemptError> {
        let from = &self.request.bake.from;
        let BaseImage::Distribution { .. } = from else {
            return Err(AttemptError::errored(format!(
                "bake.from: {from} is not a distribution"
            )));
        };
        self.request_of(&from.to_string())
    }

    /// The request for a distribution, using the bake's mirror or the worker's.
    fn request_of(&self, distribution: &str) -> Result<BaseRequest, AttemptError> {
        let bake = &self.request.bake;
        let mirror = match &bake.mirror {
            None => None,
            Some(mirror) => Some(source::ArchiveMirror {
                url: mirror.url.clone(),
                suites: Vec::new(),
                components: mirror.components.clone(),
                keyring: self.mirror_keyring(mirror.keyring.as_deref())?,
                check_valid_until: true,
            }),
        };
        Ok(BaseRequest {
            distribution: distribution.to_owned(),
            architecture: bake.arch.as_str().to_owned(),
            packages: bake.packages.clone(),
            kernel: !self.is_stage(),
            sources: bake.sources.clone(),
            mirror,
            tools: match self.is_stage() {
                true => Vec::new(),
                false => loader::boot_packages(bake.disk.boot),
            },
        })
    }

    /// Copies the commit's keyring file into this attempt's directory.
    fn mirror_keyring(&self, path: Option<&str>) -> Result<source::ArchiveKeyring, AttemptError> {
        let Some(path) = path else {
            return Ok(source::ArchiveKeyring::Files(Vec::new()));
        };
        let bytes = self
            .engine
            .store
            .read_file(&self.bake.tree, normal_path(path), KEYRING_MAX)
            .map_err(|err| {
                AttemptError::failed(oast_daemon::telemetry::error_chain(&err).to_string())
            })?;
        // The file extension determines whether it is armoured.
        let name = path.rsplit('/').next().unwrap_or("keyring.gpg");
        let file = self.path(&format!("keyring-{name}"));
        std::fs::write(&file, bytes)
            .map_err(|err| AttemptError::errored(format!("write {file}: {err}")))?;
        Ok(source::ArchiveKeyring::Files(vec![file]))
    }

    fn path(&self, name: &str) -> Utf8PathBuf {
        self.folder.join(name)
    }

    async fn distribution_key(&mut self) -> Result<Digest, AttemptError> {
        let request = self.base_request()?;
        // Cache the result for identical requests.
        let question = format!("resolve {request:?}");
        let turn = self.engine.locks.take(Digest::of(question.as_bytes()));
        let resolved = run_holding(
            turn.await,
            oast_debian::resolve_base(&request, &self.base_context),
        )
        .await
        .map_err(|err| self.unresolved_packages_error(&err))?;
        self.bake.log_base(format!(
            "base {}: {} packages",
            request.distribution,
            resolved.packages.len()
        ));
        let key = key::for_base(
            self.bake.key_scope(),
            &self.request.bake,
            self.keyring,
            &resolved.index_digest,
        );
        self.indices = Some(resolved.index_digest);
        Ok(key)
    }

    /// Finished layers in order, each once.
    fn distinct(&self) -> Vec<&CachedLayer> {
        // The topmost parent is also the first finished layer.
        let below = self
            .parents
            .split_last()
            .map_or(&[][..], |(_, below)| below);
        let mut layers: Vec<&CachedLayer> = below.iter().collect();
        for layer in &self.finished {
            if layers.last().is_none_or(|last| last.key != layer.key) {
                layers.push(layer);
            }
        }
        layers
    }

    /// The finished layers, unpacked.
    async fn below(&self) -> Result<Vec<UnpackedLayer>, AttemptError> {
        let mut below = Vec::new();
        for layer in self.distinct() {
            below.push(self.engine.layers.get(layer.manifest).await?);
        }
        Ok(below)
    }

    /// The layers below the next step, or below a finished one.
    async fn below_step(&self, index: usize) -> Result<Vec<UnpackedLayer>, AttemptError> {
        let mut below = self.below().await?;
        let later = self.finished.windows(2).skip(index);
        below.truncate(below.len() - later.filter(|pair| pair[0].key != pair[1].key).count());
        Ok(below)
    }

    /// Names the bakes from whose large layers this one may take files.
    fn reuse_scope(&self) -> Option<String> {
        let (owner, request) = (&self.attempt.cache_owner, self.request);
        (!request.no_cache).then(|| format!("{owner} {} {}", request.trust, request.image))
    }
}

#[cfg(test)]
mod tests;
