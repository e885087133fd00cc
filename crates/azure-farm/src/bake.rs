//! Bakes in Azure VMs, for Windows and for software that must run during installation.
//!
//! The worker's bake loop drives the backend in `backend.rs`:
//!
//! ```text
//! each uncached step:  VM from the last snapshot --> script --> stop, snapshot = the step's layer
//! after the last step: generalize, stop, snapshot = the image, the source of gallery versions
//! ```
//!
//! A step is finished when its disk snapshot exists, under a name derived from the step's cache
//! key. A later attempt resumes from that snapshot even if the previous worker died before
//! reporting it. The artifact store holds only the records that refer to these snapshots.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use camino::Utf8Path;
use oast_azure::blob::BlobAccess;
use oast_azure::{AzureClient, GroupScope, registry};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_daemon::telemetry::error_chain;
use oast_model::azure::AzureBakeOptions;
use oast_model::bake::BakedImage;
use oast_model::pipeline::{AzureImage, AzureImageId};
use oast_registry::RegistryCredentials;
use oast_worker::bake::cloud::CloudBaker;
use oast_worker::bake::system::require_system_support;
use oast_worker::bake::{ActiveBake, BakeContext, BakeRequest, driver};
use oast_worker::runner::{AttemptError, TaskAttempt};
use tracing::warn;
use url::Url;

use crate::cleanup::CleanupLog;
use crate::definition;
use crate::preflight::PreflightChecks;
use crate::settings::{AzureSettings, SettingsError};
use crate::task_client::TaskClient;
use backend::VmBackend;
use machine::{BuilderSpec, BuilderVm};

mod backend;
mod base;
mod deprovision;
mod files;
mod image;
mod leaks;
pub(crate) mod machine;
mod options;
mod origin;
mod sas_disk;
mod script;
mod snapshot;
mod stage_copy;
mod step;
mod tail;

/// Timeout for operations other than scripts, which take minutes at most.
const SHORT: Duration = Duration::from_secs(20 * 60);
/// Maximum number of VM evictions during one step.
const EVICTIONS_MAX: u32 = 5;

/// Bakes images in Azure VMs.
#[derive(Clone, Debug)]
pub struct AzureBaker {
    pub(crate) ask: TaskClient,
    pub(crate) scope: GroupScope,
    pub(crate) region: String,
    pub(crate) settings: Arc<AzureSettings>,
    pub(crate) pause: Duration,
    pub(crate) clock: SharedClock,
    pub(crate) cleanup_log: CleanupLog,
    /// The options of the pipeline that this handle is for.
    pub(crate) options: Arc<AzureBakeOptions>,
    pub(crate) preflight: PreflightChecks,
    storage: BlobAccess,
    tasks: TaskRegistry,
}

impl AzureBaker {
    pub(crate) fn new(
        azure: AzureClient,
        storage: BlobAccess,
        settings: &AzureSettings,
        tasks: TaskRegistry,
        cleanup_log: CleanupLog,
    ) -> Result<AzureBaker, SettingsError> {
        Ok(AzureBaker {
            scope: settings.scope()?,
            region: oast_azure::compute::galleries::normalize_region(&settings.region),
            pause: settings.poll_interval.duration(),
            settings: Arc::new(settings.clone()),
            options: Arc::default(),
            preflight: PreflightChecks::new(
                azure.clone(),
                settings.scope()?,
                storage.clock.clone(),
            ),
            ask: TaskClient(azure),
            clock: storage.clock.clone(),
            storage,
            tasks,
            cleanup_log,
        })
    }

    /// Returns a guard that deletes the attempt's Azure resources on drop, however the attempt
    /// ends.
    pub(crate) fn cleanup_guard(&self, attempt: &TaskAttempt) -> BakeResources {
        BakeResources {
            bakes: self.clone(),
            record: machine::cleanup_record_name(attempt),
        }
    }

    /// Deletes the resources of a cleanup record in the background.
    pub(crate) fn spawn_cleanup(&self, record: String) {
        let cleanup_log = self.cleanup_log.clone();
        self.tasks.spawn("azure-cleanup", TaskPolicy::BACKGROUND, async move {
            if let Err(err) = cleanup_log.release(&record).await {
                warn!(record, error = %error_chain(&err), "Unused Azure resources will be removed later.");
            }
        });
    }
}

/// Deletes an attempt's Azure resources on drop, because a cancelled run has no later attempt to
/// clean up.
#[derive(Debug)]
pub(crate) struct BakeResources {
    bakes: AzureBaker,
    record: String,
}

impl Drop for BakeResources {
    fn drop(&mut self) {
        // A worker that is shutting down leaves the cleanup to other workers.
        if tokio::runtime::Handle::try_current().is_ok() {
            self.bakes.spawn_cleanup(std::mem::take(&mut self.record));
        }
    }
}

#[async_trait]
impl CloudBaker for AzureBaker {
    async fn bake(
        &self,
        attempt: &TaskAttempt,
        bake_context: &BakeContext,
        request: &BakeRequest,
    ) -> Result<BakedImage, AttemptError> {
        let bake = ActiveBake::open(bake_context, attempt, request).await?;
        let baker = self.with_options(&request.bake.azure);
        let base = baker.find_base(&bake)?;
        let warn = |line: String| bake.log_base(line);
        require_system_support(request.bake.system_findings(Some(base.os)), warn)?;
        let machine = request.bake.machine.as_ref();
        let sizes = machine.map(|machine| machine.sizes.clone());
        let disk = request.bake.disk.size;
        let mut builder_spec = BuilderSpec {
            sizes: sizes
                .filter(|sizes| !sizes.is_empty())
                .unwrap_or_else(|| self.settings.sizes.clone()),
            spot: machine.is_some_and(|machine| machine.spot),
            disk_gb: disk.and_then(|size| u32::try_from(size.bytes().div_ceil(1 << 30)).ok()),
            os: base.os,
        };
        let baker = baker
            .prepare(request, &base.source, &mut builder_spec)
            .await?;
        let step = bake.base_label().number;
        let mut backend = VmBackend {
            baker: &baker,
            bake: &bake,
            base,
            vm: BuilderVm::new(&baker, attempt, step, builder_spec)?,
            finished: Vec::new(),
            has_files: false,
            generation: 0,
        };
        baker.clean_up_earlier_attempts(attempt, step).await?;
        driver::run_bake(&bake, &mut backend).await
    }

    async fn check(&self, request: &BakeRequest) -> Result<(), AttemptError> {
        let bakes = self.with_options(&request.bake.azure);
        let disk = definition::uploaded_disk_traits(request.bake.arch, &bakes.options);
        if let Some(problem) = definition::upload_problem(&disk) {
            return Err(AttemptError::failed(problem));
        }
        bakes.check_resources(request, &disk, &[]).await.map(drop)
    }

    async fn registry_login(&self, origin: &Url) -> Result<RegistryCredentials, AttemptError> {
        let token = registry::refresh_token(&self.ask.0, &self.storage, origin).await;
        let password = token.map_err(|problem| {
            let host = origin.authority();
            AttemptError::errored(format!(
                "cannot log in to {host} with the worker's identity: {problem}; the identity \
                 needs the AcrPull role on that registry"
            ))
        })?;
        let user = registry::TOKEN_USER.to_owned();
        Ok(RegistryCredentials { user, password })
    }

    async fn disk(
        &self,
        attempt: &TaskAttempt,
        step: u16,
        image: &AzureImage,
        options: &AzureBakeOptions,
        to: &Utf8Path,
    ) -> Result<(), AttemptError> {
        self.check_source(&image.image)?;
        let baker = self.with_options(options);
        baker.fetch(attempt, step, image, to).await
    }
}

impl AzureBaker {
    /// Checks that a pipeline may use this image as its base.
    fn check_source(&self, image: &AzureImageId) -> Result<(), AttemptError> {
        match self.settings.source_rejection(image) {
            None => Ok(()),
            Some(why) => Err(AttemptError::failed(format!(
                "bake.from refers to {image}, which cannot be used as a base image: {why}"
            ))),
        }
    }
}

/// Whether an id refers to a disk or snapshot rather than an image.
fn is_disk(id: &str) -> bool {
    let id = id.to_lowercase();
    ["disks", "snapshots"]
        .iter()
        .any(|kind| id.contains(&format!("/microsoft.compute/{kind}/")))
}
