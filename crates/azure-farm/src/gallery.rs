//! Image versions as versions of an Azure compute gallery.
//!
//! ```text
//! definition (image, region)   created once
//! disk (upload.rs) -+-> full replica (replica.rs) ---------------------> disk deleted
//!                   '-> fast copies (fast.rs) -> boot tests, canaries -> left to the cleanup loop
//! ```
//!
//! Each region has its own upload task and its own definition, such as `web.westeurope`, whose
//! versions exist only in that region. Regions therefore share no state: a failed one is retried
//! independently, and no task does a read-modify-write on a region list that another task changes
//! (docs/design/azure.md#scale-sets).
//!
//! Names are derived from run and region, and each step first checks what exists, so a later
//! attempt or task resumes where the previous one stopped. Another farm has the same names, so
//! whatever exists must have this farm's tag and this image's digest.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join;
use oast_artifacts::ArtifactStore;
use oast_azure::blob::BlobAccess;
use oast_azure::compute::galleries::{self, ImageDefinition};
use oast_azure::compute::traits::ImageTraits;
use oast_azure::compute::{disks, images, options, parse_model};
use oast_azure::{ArmCall, ArmName, AzureClient, AzureError, GroupScope};
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::{CounterFamily, Metric, MetricsRegistry};
use oast_daemon::task::TaskRegistry;
use oast_model::azure::VmOptions;
use oast_model::azure::route::{CopyRoute, FastCopies, PublishMode, RouteObstacle, RouteObstacles};
use oast_model::cleanup::FAST;
use oast_model::names::scoped::external_name;
use oast_model::pipeline::OsFamily;
use oast_model::task::CopyRemoval;
use oast_worker::publish::{ImageCopy, ImageGallery, copy_name, route_copy_name};
use oast_worker::runner::{AttemptError, TaskAttempt};
use serde_json::{Value, json};

use crate::bake::AzureBaker;
use crate::boot_test;
use crate::cleanup::{CleanupLog, CleanupRecord, RUN};
use crate::definition;
use crate::refusal::attempt_error;
use crate::settings::{AzureSettings, SettingsError};
use crate::task_client::TaskClient;
use crate::unpublish::UnpublishJob;

mod fast;
mod replica;
mod upload;

/// Timeout for operations other than creating a version, which usually take seconds.
const SHORT: Duration = Duration::from_secs(15 * 60);
/// The usual time for an operation on a disk.
const DISK_TIME: Duration = Duration::from_millis(400);
/// Polling interval for a replication in progress.
const COPY_PAUSE: Duration = Duration::from_secs(10);
/// The tag that holds the digest of the image's disk.
const DIGEST: &str = "oast-disk";

/// Publishes regional copies of images to a gallery.
#[derive(Clone, Debug)]
pub struct GalleryPublisher {
    ask: TaskClient,
    storage: BlobAccess,
    scope: GroupScope,
    gallery_scope: GroupScope,
    gallery: ArmName,
    region: String,
    pause: Duration,
    clock: SharedClock,
    tasks: TaskRegistry,
    cleanup_log: CleanupLog,
    bakes: AzureBaker,
    made: CounterFamily,
}

/// The ID by which VMs refer to the copy with this name. Managed images are in the group `home`.
pub(crate) fn copy_id(
    home: &GroupScope,
    (scope, gallery): (&GroupScope, &ArmName),
    image: &str,
    region: &str,
    copy: &str,
) -> String {
    if let Some(version) = copy.strip_suffix(FAST) {
        let group = home.path();
        return format!("{group}/providers/Microsoft.Compute/images/oast-{version}-{region}{FAST}");
    }
    let gallery = scope.compute("galleries", gallery);
    let image = external_name(image);
    format!("{gallery}/images/{image}.{region}/versions/{copy}")
}

/// The message of an error that is logged instead of returned.
fn reason_of(error: &AttemptError) -> &str {
    match error {
        AttemptError::Failed { reason, .. }
        | AttemptError::Errored { reason }
        | AttemptError::Unavailable { reason }
        | AttemptError::Misconfigured { reason }
        | AttemptError::NoFile { reason }
        | AttemptError::Skipped { reason, .. } => reason,
    }
}

/// A resource's provisioning state; empty if it has none.
fn state_of(resource: &Value) -> &str {
    let state = resource["properties"]["provisioningState"].as_str();
    state.unwrap_or_default()
}

/// The publication of one copy.
struct PublishJob<'a> {
    copies: &'a GalleryPublisher,
    /// Carries the pipeline's options.
    bakes: AzureBaker,
    attempt: &'a TaskAttempt,
    store: &'a ArtifactStore,
    copy: &'a ImageCopy,
    region: String,
    definition: ImageDefinition,
    version: ArmName,
    /// The name of the uploaded disk, and of the managed image that Trusted Launch needs.
    disk: ArmName,
}

impl GalleryPublisher {
    pub(crate) fn new(
        azure: AzureClient,
        storage: BlobAccess,
        settings: &AzureSettings,
        tasks: TaskRegistry,
        cleanup_log: CleanupLog,
        bakes: AzureBaker,
        metrics: &MetricsRegistry,
    ) -> Result<GalleryPublisher, SettingsError> {
        let (gallery_scope, gallery) = settings.gallery()?;
        Ok(GalleryPublisher {
            scope: settings.scope()?,
            gallery_scope,
            gallery,
            region: galleries::normalize_region(&settings.region),
            pause: COPY_PAUSE.min(settings.poll_interval.duration()),
            clock: storage.clock.clone(),
            ask: TaskClient(azure),
            storage,
            tasks,
            cleanup_log,
            bakes,
            made: metrics.counters(Metric::AzureCopies),
        })
    }

    fn task<'a>(
        &'a self,
        attempt: &'a TaskAttempt,
        store: &'a ArtifactStore,
        copy: &'a ImageCopy,
    ) -> Result<PublishJob<'a>, AzureError> {
        let region = match &copy.region {
            Some(region) => galleries::normalize_region(region.as_str()),
            None => self.region.clone(),
        };
        let version = copy_name(copy.run);
        Ok(PublishJob {
            copies: self,
            bakes: self.bakes.with_options(&copy.azure.bake),
            attempt,
            store,
            copy,
            definition: definition::of_image(
                &self.gallery_scope,
                &self.gallery,
                copy.name.as_str(),
                &region,
            )?,
            disk: ArmName::new(format!("oast-{version}-{region}"))?,
            version: ArmName::new(version)?,
            region,
        })
    }
}

#[async_trait::async_trait]
impl ImageGallery for GalleryPublisher {
    async fn publish(
        &self,
        attempt: &TaskAttempt,
        store: &ArtifactStore,
        copy: &ImageCopy,
    ) -> Result<(), AttemptError> {
        let task = self.task(attempt, store, copy);
        task.map_err(|problem| attempt_error("name the copy", &problem))?
            .run()
            .await
            .map(drop)
    }

    async fn publish_early(
        &self,
        attempt: &TaskAttempt,
        store: &ArtifactStore,
        copy: &ImageCopy,
    ) -> Result<FastCopies, AttemptError> {
        let task = self.task(attempt, store, copy);
        task.map_err(|problem| attempt_error("name the copy", &problem))?
            .run()
            .await
    }

    async fn unpublish(
        &self,
        attempt: &TaskAttempt,
        removal: &CopyRemoval,
        is_image_gone: bool,
    ) -> Result<(), AttemptError> {
        let job = UnpublishJob {
            ask: &self.ask,
            cleanup_log: &self.cleanup_log,
            scope: &self.gallery_scope,
            gallery: &self.gallery,
            attempt,
            removal,
            is_image_gone,
        };
        job.run().await
    }
}

impl PublishJob<'_> {
    async fn run(&self) -> Result<FastCopies, AttemptError> {
        self.check_encryption()?;
        let (bakes, uploads) = (&self.copies.bakes, self.copy.image.azure.is_none());
        bakes.check_publish_access(self.attempt, uploads).await?;
        let traits = self.traits().await?;
        if let Some(problem) = definition::upload_problem(&traits) {
            return Err(AttemptError::failed(problem));
        }
        let version = self.find_own_version().await?;
        self.record_intent(&traits).await?;
        let sizes = self.test_sizes(&traits).await?;
        self.ensure_definition(&traits).await?;

        let state = version.as_ref().map(state_of);
        let (mut routes, of_tests) = self.choose_routes(&traits, &sizes);
        if state == Some("Succeeded") {
            routes.clear();
        }
        let is_early = matches!(self.copy.azure.mode, PublishMode::Early(_));
        let is_started = !matches!(state, None | Some("Failed" | "Canceled" | "Deleting"));
        if !is_started && (is_early || !routes.is_empty()) {
            self.start_replica(&traits).await?;
        }
        let result = self.make_fast_copies(&traits, &routes).await;
        let test_route = of_tests.filter(|route| result.routes.contains(route));
        let tests_replica = test_route.is_none() && !self.copy.tests.is_empty();
        if tests_replica {
            self.complete_replica(&traits).await?;
        }
        let route = test_route.unwrap_or(CopyRoute::FullReplica);
        if let Err(error) = self.try_out(&traits, sizes, route).await {
            if let Err(unreleased) = self.release_fast_copies().await {
                self.log_line(format!("warning: {}", reason_of(&unreleased)));
            }
            return Err(error);
        }
        if !is_early {
            if !tests_replica {
                self.complete_replica(&traits).await?;
            }
            self.finish().await?;
        }
        Ok(result)
    }

    /// Keeps the full replica for good, and gives up the fast copies.
    async fn finish(&self) -> Result<(), AttemptError> {
        self.release_fast_copies().await?;
        let name = self.record_name();
        let settled = self.copies.cleanup_log.mark_complete(&name).await;
        settled.map_err(|err| {
            AttemptError::errored(format!("cannot clear the cleanup record: {err}"))
        })?;
        self.log_line(format!(
            "VMs can now start from {} in {}",
            self.version, self.region
        ));
        Ok(())
    }

    /// The fast routes that the fleets and the boot tests need, and that of the boot tests.
    fn choose_routes(
        &self,
        traits: &ImageTraits,
        sizes: &[String],
    ) -> (BTreeSet<CopyRoute>, Option<CopyRoute>) {
        let fleets = match &self.copy.azure.mode {
            PublishMode::Full | PublishMode::Replica => return (BTreeSet::new(), None),
            PublishMode::FastTests => &[][..],
            PublishMode::Early(fleets) => fleets.as_slice(),
        };
        let image = self.image_obstacles(traits);
        let mut routes = BTreeSet::new();
        for fleet in fleets {
            let obstacles = image.clone().and(fleet);
            self.log_line(format!("a fleet's first batches start from {obstacles}"));
            routes.extend(obstacles.fast_route());
        }
        if self.copy.tests.is_empty() {
            return (routes, None);
        }
        // A shallow version that a fleet needs serves the tests too.
        let has_only_shallow = routes.iter().eq([&CopyRoute::ShallowVersion]);
        let mut obstacles = image.with(RouteObstacle::NoManagedImage, has_only_shallow);
        for size in sizes {
            obstacles = obstacles.and(&RouteObstacles::of_machines(size, &self.bakes.options.vm));
        }
        self.log_line(format!("the boot test starts from {obstacles}"));
        routes.extend(obstacles.fast_route());
        (routes, obstacles.fast_route())
    }

    /// Reads the version, if it exists. It comes before the intent record, which must not list
    /// another farm's version or disk.
    async fn find_own_version(&self) -> Result<Option<Value>, AttemptError> {
        let ask = &self.copies.ask;
        let version = self.definition.get_version(&self.version);
        let disk = disks::get(&self.copies.scope, &self.disk);
        let (version, disk) = try_join(
            ask.get_optional("read the gallery version", version),
            ask.get_optional("read the disk", disk),
        )
        .await?;
        // Workers of cluster version 3 leave the digest out of a disk's tags, so only their record
        // shows whose it is.
        let is_untagged = disk
            .as_ref()
            .is_some_and(|disk| disk["tags"][DIGEST].is_null());
        let mut is_recorded = false;
        if is_untagged {
            let records = self.copies.cleanup_log.pending_records().await;
            let records = records.map_err(|err| AttemptError::error(&err))?;
            is_recorded = records.contains(&self.record_name());
        }
        for found in version.iter().chain(disk.iter().filter(|_| !is_recorded)) {
            self.check_owner(found)?;
        }
        Ok(version)
    }

    /// Fails unless an earlier attempt or task of this run has made the resource.
    fn check_owner(&self, existing: &Value) -> Result<(), AttemptError> {
        let has_own_content = existing["tags"][DIGEST] == self.copy.image.disk_digest.to_string();
        if has_own_content && !self.copies.cleanup_log.owner.is_foreign(existing) {
            return Ok(());
        }
        let (id, run) = (existing["id"].as_str().unwrap_or_default(), self.copy.run);
        Err(AttemptError::failed(format!(
            "{id} belongs to another farm: run `oast retry {run}` to publish with a new version \
             number. Give each farm its own `azure.gallery` and `azure.group`"
        )))
    }

    fn tags(&self) -> Value {
        self.copies.cleanup_log.owner.tagged(json!({
            "oast-image": self.copy.name.as_str(),
            RUN: self.copy.run.to_string(),
            DIGEST: self.copy.image.disk_digest.to_string(),
        }))
    }

    fn record_name(&self) -> String {
        format!("{}-{}", self.version, self.region)
    }

    /// Records the orphans of an abandoned task: a version that no image refers to, and its
    /// sources. Also renews the record, so each long phase calls it first.
    async fn record_intent(&self, traits: &ImageTraits) -> Result<(), AttemptError> {
        let scope = &self.copies.scope;
        let mut calls = vec![
            disks::get(scope, &self.disk),
            self.definition.get_version(&self.version),
        ];
        if traits.offers_trusted_launch() {
            calls.push(images::get(scope, &self.disk));
        }
        self.record(&self.record_name(), calls.into_iter().collect())
            .await
    }

    async fn record(
        &self,
        name: &str,
        reads: Result<Vec<ArmCall>, AzureError>,
    ) -> Result<(), AttemptError> {
        let reads = reads.map_err(|problem| attempt_error("write the cleanup record", &problem))?;
        let debt = CleanupRecord {
            run: self.copy.run.to_string(),
            resources: reads.into_iter().map(|call| call.target).collect(),
            ..CleanupRecord::default()
        };
        let write_result = self.copies.cleanup_log.record_intent(name, &debt).await;
        write_result.map_err(|err| {
            AttemptError::errored(format!("cannot write the Azure cleanup record: {err}"))
        })
    }

    fn count(&self, route: CopyRoute, is_made: bool) {
        let outcome = if is_made { "made" } else { "failed" };
        self.copies.made.with(&[route.as_str(), outcome]).inc();
    }

    /// The ID of the snapshot or uploaded disk that holds the image.
    fn source_id(&self) -> String {
        match &self.copy.image.azure {
            Some(azure) => azure.snapshot.clone(),
            None => self.copies.scope.compute("disks", &self.disk),
        }
    }

    /// The tags and encryption of the disks in the region.
    fn disk_options(&self) -> VmOptions {
        VmOptions {
            disk_encryption_set: self.encryption_set(&self.region).cloned(),
            ..self.bakes.options.vm.clone()
        }
    }

    /// The region in which the version is created, which must be that of its source.
    fn source_region(&self) -> &str {
        let azure = self.copy.image.azure.as_ref();
        azure.map_or(&*self.region, |azure| &azure.region)
    }

    fn os(&self) -> OsFamily {
        let azure = self.copy.image.azure.as_ref();
        azure.map_or(OsFamily::Linux, |azure| azure.os)
    }

    fn architecture(&self) -> &'static str {
        definition::azure_architecture(self.copy.image.arch)
    }

    /// The disk encryption set of the replica in a region.
    fn encryption_set(&self, region: &str) -> Option<&String> {
        let azure = &self.copy.azure;
        let of_bake = azure.bake.vm.disk_encryption_set.as_ref();
        azure
            .gallery
            .disk_encryption_sets
            .get(region)
            .or_else(|| of_bake.filter(|_| region == self.source_region()))
    }

    /// Azure encrypts all replicas of a version or none (troubleshooting-shared-images.md).
    fn check_encryption(&self) -> Result<(), AttemptError> {
        let (home, region) = (self.source_region(), &self.region);
        if self.encryption_set(home).is_some() == self.encryption_set(region).is_some() {
            return Ok(());
        }
        Err(AttemptError::failed(format!(
            "the version is stored in {home} and {region}, but only one of them has a disk \
             encryption \
             set: set both `bake.azure.diskEncryptionSet` and `publish.azure.diskEncryptionSets`"
        )))
    }

    /// The sizes for the boot tests, known before the slow work starts.
    async fn test_sizes(&self, traits: &ImageTraits) -> Result<Vec<String>, AttemptError> {
        if self.copy.tests.is_empty() {
            return Ok(Vec::new());
        }
        if self.region != self.copies.region {
            let why = format!(
                "the copy in {} must be tested by a worker in that region, but this worker's \
                 `azure.region` is {}",
                self.region, self.copies.region
            );
            return Err(AttemptError::errored(why));
        }
        self.bakes.boot_test_sizes(traits).await
    }

    /// Smoke-tests the version in a new VM. A version that fails is not published.
    async fn try_out(
        &self,
        traits: &ImageTraits,
        sizes: Vec<String>,
        route: CopyRoute,
    ) -> Result<(), AttemptError> {
        if self.copy.tests.is_empty() {
            return Ok(());
        }
        self.log_line(format!("testing {route} in {} on a new VM", self.region));
        let version = copy_id(
            &self.copies.scope,
            (&self.copies.gallery_scope, &self.copies.gallery),
            self.copy.name.as_str(),
            &self.region,
            &route_copy_name(self.copy.run, route),
        );
        let (bakes, attempt) = (&self.bakes.for_image(traits), self.attempt);
        boot_test::run_tests(
            bakes,
            attempt,
            version,
            (self.os(), sizes),
            &self.copy.tests,
        )
        .await
    }

    fn log_line(&self, text: impl AsRef<str>) {
        self.attempt.log.engine(0, text);
    }

    async fn traits(&self) -> Result<ImageTraits, AttemptError> {
        let Some(copy) = &self.copy.image.azure else {
            return Ok(definition::uploaded_disk_traits(
                self.copy.image.arch,
                &self.copy.azure.bake,
            ));
        };
        Ok(ImageTraits {
            os: Some(copy.os),
            architecture: Some(self.architecture().to_owned()),
            ..ImageTraits::of(&self.bakes.describe_snapshot(copy).await?)
        })
    }

    async fn ensure_definition(&self, traits: &ImageTraits) -> Result<(), AttemptError> {
        let image = self.copy.name.as_str();
        let existing_definition = self
            .copies
            .ask
            .get_optional("read the image definition", self.definition.get());
        if let Some(existing_definition) = existing_definition.await? {
            let conflict = definition::definition_conflict(image, &existing_definition, traits);
            return conflict.map_or(Ok(()), |conflict| Err(AttemptError::failed(conflict)));
        }
        let gallery = &self.definition.gallery;
        let model = parse_model(json!({
            "location": self.source_region(),
            "tags": {"oast-image": self.copy.name.as_str()},
            "properties": definition::definition_properties(traits, image, &self.region),
        }));
        let call = model.and_then(|model| self.definition.put(model));
        let call = call.map(|call| options::with_tags(call, &self.bakes.options.vm));
        let doing =
            format!("create the image definition in gallery {gallery}, which must already exist");
        self.copies
            .ask
            .run_to_completion(&doing, call, SHORT)
            .await
            .map(drop)
    }
}
