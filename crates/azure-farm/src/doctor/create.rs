//! `oast doctor --azure --create`: runs the worker's own code once, then deletes what it created.
//!
//! A random number serves as run and task, and starts each lease token, so it is part of every
//! resource's name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_artifacts::{ArtifactStore, Digest, FileSource, SegmentKey, SourceFile};
use oast_azure::compute::{galleries, groups};
use oast_azure::{AzureClient, GroupScope, NoMeter, OpenGate};
use oast_daemon::process::ProcessContext;
use oast_model::azure::AzurePublishOptions;
use oast_model::bake::{BakedImage, CachedLayer, TrustScope};
use oast_model::ids::{LeaseToken, RunId, Seq};
use oast_model::pipeline::{
    self, Arch, AzureImage, BakeEngine, BakeSpec, BaseImage, BootIn, BootTest, ImageCheck,
    OsFamily, Pipeline, StepAction,
};
use oast_model::resource::{AzureInstances, FleetSpec, OrchestrationMode};
use oast_model::units::TimeSpan;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_worker::bake::cloud::CloudBaker as _;
use oast_worker::bake::lookup::{LayerClaim, LayerLookup};
use oast_worker::bake::{BakeContext, BakeRequest};
use oast_worker::fleets::provider::{
    ErrorKind, FleetProvider as _, HealthCheck, ImageRef, OperationTarget, ProviderError,
    ProvisioningPhase, SetSpec,
};
use oast_worker::lease::{HeldLease, LeaderContact};
use oast_worker::publish::{ImageCopy, ImageGallery as _, copy_name};
use oast_worker::runner::log::TaskLog;
use oast_worker::runner::{AttemptError, TaskAttempt};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::assumptions::AssumptionCheck;
use super::cleanup::CheckCleanup;
use super::{WITHIN, new_finding, pools};
use crate::AzureComponents;
use crate::settings::{AzureSettings, SettingsError};

/// The one action that the check needs in addition to a worker's.
pub const DELETE_DEFINITION: &str = "Microsoft.Compute/galleries/images/delete";

/// The steps of the check, and its base image unless a pipeline names one.
const PIPELINE: &str = "apiVersion: oast/v1
name: doctor
team: doctor
bake:
  from: { azure: { publisher: Debian, offer: debian-12, sku: 12-gen2 } }
  engine: azure-vm
  steps:
    - copy: { from: check, to: /oast-doctor/check }
    - run: cat /oast-doctor/check
publish: { image: doctor, channel: check }
";

/// The stages that are attempts of a task.
const STAGES: [&str; 6] = ["disk", "base", "bake", "vm", "boot", "image"];
/// The smallest disk that Azure accepts for an upload.
const DISK_BYTES: usize = 20 << 20;
/// The time that an instance has to start.
const START_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The time that the boot test's command has to succeed.
const TEST_TIMEOUT: TimeSpan = TimeSpan::from_secs(10 * 60);
/// Assumed prices in US cents: a VM with its disk for one hour, per vCPU, and all image storage.
const VCPU_CENTS: u32 = 10;
const STORAGE_CENTS: u32 = 10;

/// A planned end-to-end check.
#[derive(Debug)]
pub struct CreateCheck {
    settings: AzureSettings,
    number: u64,
    bake: BakeSpec,
    /// The base of a pipeline that bakes on the worker from an Azure image.
    download: Option<AzureImage>,
    options: AzurePublishOptions,
    /// The ID of a published image version to boot.
    published: Option<String>,
    /// A label and the instances of each scale set.
    sets: Vec<(String, AzureInstances)>,
    /// Parts of the configuration that the check does not cover.
    skipped: Vec<String>,
}

impl CreateCheck {
    /// Plans a check with a worker's `[azure]` table and the settings of a pipeline and fleets.
    /// Without fleets, it covers both orchestration modes in the worker's subnet.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn plan(
        table: &Value,
        pipeline: Option<&Pipeline>,
        fleets: &[FleetSpec],
    ) -> Result<CreateCheck, SettingsError> {
        let mut settings = AzureSettings::read(table)?;
        settings.region = galleries::normalize_region(&settings.region);
        let (mut sets, mut skipped) = (Vec::new(), Vec::new());
        for fleet in fleets {
            let mut regions = fleet.sets.iter().filter_map(|set| set.region.as_ref());
            let is_here = regions.any(|region| region.as_str() == settings.region);
            match fleet.azure.as_deref().filter(|_| is_here) {
                Some(azure) => sets.push((
                    format!("fleet {}", fleet.name),
                    AzureInstances {
                        adopt: false,
                        ..azure.clone()
                    },
                )),
                None => skipped.push(format!(
                    "fleet {} has no Azure scale set in {}",
                    fleet.name, settings.region
                )),
            }
        }
        settings.subnet = settings
            .subnet
            .or_else(|| Some(sets.first()?.1.subnet.clone()));
        if settings.subnet.is_none() {
            skipped
                .push("checking VMs and scale sets requires `azure.subnet` or --fleet".to_owned());
        }
        if let ([], Some(subnet), Some(size)) = (fleets, &settings.subnet, settings.sizes.first()) {
            for orchestration in [OrchestrationMode::Flexible, OrchestrationMode::Uniform] {
                let instances = AzureInstances {
                    size: size.clone(),
                    subnet: subnet.clone(),
                    pool: None,
                    zones: Vec::new(),
                    spot: false,
                    identity: None,
                    orchestration,
                    adopt: false,
                    options: Default::default(),
                };
                sets.push((format!("{} scale set", orchestration.as_str()), instances));
            }
        }
        let mut bake = bake_of(pipeline);
        if pipeline.is_none() {
            bake.azure.vm.security_type = shared_security_type(&mut sets, &mut skipped);
        }
        let download = pipeline.and_then(|given| match (&given.bake.from, given.bake.engine) {
            (BaseImage::Azure(base), BakeEngine::Disk) => Some(base.clone()),
            _ => None,
        });
        let options = AzurePublishOptions {
            bake: (*bake.azure).clone(),
            gallery: pipeline
                .map(|given| given.publish.azure.clone())
                .unwrap_or_default(),
            ..AzurePublishOptions::default()
        };
        // With the digit of a stage it fits a token's 32-bit counter, and is above any token's epoch.
        let number = 300_000_000 + oast_daemon::random::number() % 120_000_000;
        Ok(CreateCheck {
            settings,
            number,
            bake,
            download,
            options,
            published: None,
            sets,
            skipped,
        })
    }

    /// Also boots a VM from a published image version, given by its Azure resource ID.
    #[must_use]
    pub fn with_image(self, published: Option<String>) -> CreateCheck {
        CreateCheck { published, ..self }
    }

    /// Describes where the check creates what, and estimates the cost.
    #[must_use]
    pub fn summary(&self) -> String {
        let AzureSettings {
            subscription,
            group,
            region,
            gallery,
            ..
        } = &self.settings;
        let mut lines = vec![
            format!("Resource group: {group} (subscription {subscription}, {region})"),
            format!(
                "Creates and then deletes these resources, each with {} in its name:",
                self.number
            ),
            format!("  an uploaded disk and its image in gallery {gallery}"),
        ];
        if let Some(base) = &self.download {
            lines.push(format!(
                "  a disk of {}, downloaded to a temporary file (egress costs more outside Azure)",
                base.image
            ));
        }
        let mut vcpus = 0;
        let sizes = self.bake.machine.iter().flat_map(|machine| &machine.sizes);
        if let (Some(size), Some(_)) = (
            sizes.chain(&self.settings.sizes).next(),
            &self.settings.subnet,
        ) {
            lines.push(format!(
                "  a bake VM ({size}) from {}, its snapshots and its image",
                self.bake.from
            ));
            let tested = self.settings.sizes.first().unwrap_or(size);
            lines.push(format!("  a boot test VM ({tested})"));
            vcpus += vcpus_of(size) + vcpus_of(tested);
            if let Some(id) = &self.published {
                lines.push(format!("  a VM ({tested}) from {id}"));
                vcpus += vcpus_of(tested);
            }
        }
        for (label, instances) in &self.sets {
            lines.push(format!(
                "  {label}: a new set with one VM ({}), outside all pools",
                instances.size
            ));
            vcpus += vcpus_of(&instances.size);
        }
        let cents = vcpus * VCPU_CENTS + STORAGE_CENTS;
        lines.push(format!(
            "Estimated cost: USD {}.{:02} (storage, and {vcpus} vCPUs for one hour at an assumed {VCPU_CENTS} cents each; GPUs and licenses cost more)",
            cents / 100, cents % 100
        ));
        lines.join("\n")
    }

    /// Runs the check with `store` as scratch space. It deletes its resources even after a failure
    /// or when `interrupted` completes.
    ///
    /// # Errors
    /// A setting is invalid. Nothing was created.
    pub async fn run(
        &self,
        store: &ArtifactStore,
        process: &ProcessContext,
        progress: &dyn Fn(&str),
        interrupted: impl Future,
    ) -> Result<Vec<PreflightFinding>, SettingsError> {
        let (azure, wire) = crate::create_client(
            &self.settings,
            &process.clock,
            Arc::new(OpenGate),
            Arc::new(NoMeter),
        )?;
        if !self.may_clean_up(&azure).await? {
            let fix = format!("add {DELETE_DEFINITION} to the identity's role");
            let reason = "the identity is not allowed to delete images, so nothing was created";
            return Ok(vec![new_finding(
                "cleanup",
                PreflightOutcome::Failed,
                reason.to_owned(),
                Some(&fix),
            )]);
        }
        let cleanup = CheckCleanup::new(
            &azure,
            &self.settings,
            self.number,
            ["disk", "vm"].map(|part| self.name(part)),
        )?;
        let skipped = self
            .skipped
            .iter()
            .map(|why| new_finding("not checked", PreflightOutcome::Skipped, why.clone(), None));
        let mut findings: Vec<_> = skipped.collect();
        for (label, instances) in &self.sets {
            findings
                .extend(pools::check_pools(&azure, label, instances, &self.settings.region).await);
        }
        let mut run = CheckRun {
            check: self,
            azure: azure.clone(),
            scope: self.settings.scope()?,
            parts: AzureComponents::from_client(azure, wire, &self.settings, store, process)?,
            store,
            process,
            findings,
        };
        let finished = tokio::select! {
            _ = run.stages(progress) => true,
            _ = interrupted => false,
        };
        if !finished {
            run.findings.push(new_finding(
                "check",
                PreflightOutcome::Failed,
                "interrupted".to_owned(),
                None,
            ));
        }
        progress("Deleting the check's resources");
        run.findings.push(cleanup.run(&process.clock).await);
        Ok(run.findings)
    }

    /// False only if Azure reports that the permission is missing: an identity may be unable to
    /// list its permissions.
    async fn may_clean_up(&self, azure: &AzureClient) -> Result<bool, SettingsError> {
        let (scope, _) = self.settings.gallery()?;
        let granted_permissions = azure
            .list(&groups::list_permissions(&scope), WITHIN)
            .await
            .ok();
        Ok(granted_permissions
            .is_none_or(|permissions| groups::allows_action(&permissions, DELETE_DEFINITION)))
    }

    fn name(&self, part: &str) -> String {
        format!("oast-doctor-{}-{part}", self.number)
    }
}

/// The check's own steps, with a pipeline's Azure settings and, if it bakes in a VM, its base.
fn bake_of(pipeline: Option<&Pipeline>) -> BakeSpec {
    let own = pipeline::parse_pipeline("doctor", PIPELINE).into_result();
    let mut bake = own.expect("the built-in pipeline is valid").bake;
    let Some(Pipeline {
        bake: pipeline_bake,
        ..
    }) = pipeline
    else {
        return bake;
    };
    bake.azure.vm = pipeline_bake.azure.vm.clone();
    if let (BaseImage::Azure(base), BakeEngine::AzureVm) =
        (&pipeline_bake.from, pipeline_bake.engine)
    {
        if let (OsFamily::Windows, StepAction::Copy(copy)) = (base.os, &mut bake.steps[0].action) {
            r"C:\oast-doctor\check".clone_into(&mut copy.to);
        }
        return BakeSpec {
            steps: bake.steps,
            packer: None,
            ..pipeline_bake.clone()
        };
    }
    bake
}

/// The security type of the first fleet that names one. The check bakes one image, so it leaves out
/// the fleets that need another type.
fn shared_security_type(
    sets: &mut Vec<(String, AzureInstances)>,
    skipped: &mut Vec<String>,
) -> Option<String> {
    let security_type_of = |instances: &AzureInstances| instances.options.vm.security_type.clone();
    let first = sets
        .iter()
        .find_map(|(_, instances)| security_type_of(instances))?;
    sets.retain(|(label, instances)| {
        let fits = security_type_of(instances).is_none_or(|kind| kind == first);
        if !fits {
            skipped.push(format!(
                "{label} cannot boot a {first} image: check that set in a separate run"
            ));
        }
        fits
    });
    Some(first)
}

/// The first number in a size's name, such as 4 in `Standard_D4s_v5`.
fn vcpus_of(size: &str) -> u32 {
    let mut numbers = size.split(|c: char| !c.is_ascii_digit());
    numbers
        .find_map(|digits| digits.parse::<u16>().ok())
        .map_or(1, u32::from)
}

/// The check shares no layers with the farm.
#[derive(Debug)]
struct NoLayers;

#[async_trait::async_trait]
impl LayerLookup for NoLayers {
    async fn find(
        &self,
        _first_step: usize,
        _keys: &[Digest],
        _token: LeaseToken,
    ) -> BTreeMap<Digest, CachedLayer> {
        BTreeMap::new()
    }

    async fn claim(&self, _key: Digest, _token: LeaseToken, _step: u16) -> LayerClaim {
        LayerClaim::Free
    }
}

/// A check in progress.
struct CheckRun<'a> {
    check: &'a CreateCheck,
    azure: AzureClient,
    scope: GroupScope,
    parts: AzureComponents,
    store: &'a ArtifactStore,
    process: &'a ProcessContext,
    findings: Vec<PreflightFinding>,
}

impl CheckRun<'_> {
    /// Runs each stage whose input is available.
    async fn stages(&mut self, progress: &dyn Fn(&str)) -> Option<()> {
        progress("Uploading a disk and publishing it (about 15 minutes)");
        let uploaded = self.upload().await;
        self.record("disk upload", "uploaded and published", uploaded);
        if let Some(base) = &self.check.download {
            progress("Downloading the base image");
            let downloaded = self.download(base).await;
            self.record("base image", "downloaded", downloaded);
        }
        self.check.settings.subnet.as_ref()?;
        if let Some(id) = &self.check.published {
            progress("Booting the published image");
            let booted = self.boot_published(id).await;
            self.record("published image", "a new VM was provisioned", booted);
        }
        progress("Baking in a VM");
        let baked = self.bake().await;
        let baked = self.record(
            "VM bake",
            "copied a file, ran a script and generalized the VM",
            baked,
        )?;
        progress("Publishing the baked image (about 15 minutes)");
        let published = self.publish("vm", baked.clone(), None).await;
        let image = self.record("VM image", "published from a snapshot", published)?;
        progress("Running a boot test");
        let tested = self.boot_test(baked).await;
        self.record("boot test", "ran a command in a new VM", tested);
        for (index, (label, instances)) in self.check.sets.iter().enumerate() {
            progress(&format!("Starting an instance: {label}"));
            let started = self.start(index, instances, &image).await;
            let started = self.record(label, "an instance started from the baked image", started);
            if started.is_some() {
                self.test_assumption(index, instances.orchestration).await;
            }
        }
        Some(())
    }

    async fn test_assumption(&mut self, index: usize, mode: OrchestrationMode) {
        let set = self.check.name(&index.to_string());
        let check = AssumptionCheck {
            azure: &self.azure,
            scope: &self.scope,
            clock: &*self.process.clock,
            pause: self.check.settings.poll_interval.duration(),
            set: &set,
        };
        let result = check.run(mode).await;
        self.findings.push(result);
    }

    fn record<T>(
        &mut self,
        name: &str,
        passed: &str,
        result: Result<T, AttemptError>,
    ) -> Option<T> {
        let (outcome, text) = match &result {
            Ok(_) => (PreflightOutcome::Passed, passed.to_owned()),
            Err(AttemptError::Failed { reason, details }) => (
                PreflightOutcome::Failed,
                [std::slice::from_ref(reason), details].concat().join("; "),
            ),
            Err(
                AttemptError::Errored { reason }
                | AttemptError::Unavailable { reason }
                | AttemptError::Misconfigured { reason }
                | AttemptError::NoFile { reason }
                | AttemptError::Skipped { reason, .. },
            ) => (PreflightOutcome::Failed, reason.clone()),
        };
        let fix = result
            .is_err()
            .then_some("correct the setting, quota or policy named in the error");
        self.findings.push(new_finding(name, outcome, text, fix));
        result.ok()
    }

    fn attempt(&self, stage: &str) -> Result<TaskAttempt, AttemptError> {
        let (number, clock) = (self.check.number, &self.process.clock);
        let key = SegmentKey {
            run: "doctor".to_owned(),
            task: stage.to_owned(),
            attempt: number,
        };
        let log = TaskLog::begin(self.store, &key, clock.clone(), std::iter::empty());
        let contact = Arc::new(LeaderContact::new(clock.clone(), Duration::ZERO));
        // Resources are named after the token, and those of the previous stage may still exist.
        let index = STAGES.iter().position(|known| *known == stage);
        let token = number * 10 + index.expect("a known stage") as u64;
        let lease = HeldLease::new(Seq::from_u64(token), CancellationToken::new(), contact);
        let task = format!("t-{number}-0").parse().expect("a valid task ID");
        Ok(TaskAttempt::standalone(
            task,
            lease,
            log.map_err(|err| AttemptError::error(&err))?,
        ))
    }

    async fn upload(&self) -> Result<ImageRef, AttemptError> {
        let mut disk = vec![0; DISK_BYTES];
        // Only pages that are not zero are uploaded.
        disk[1 << 20..2 << 20].fill(1);
        let stored = self
            .store
            .put_bytes(&disk)
            .map_err(|err| AttemptError::error(&err))?;
        let image = BakedImage {
            base: "doctor".to_owned(),
            containers: Default::default(),
            arch: Arch::Amd64,
            layers: Vec::new(),
            disk: stored.blob,
            disk_size: stored.len,
            disk_digest: Digest::of(&disk),
            packages: stored.blob,
            package_count: 0,
            bills: None,
            provenance: None,
            scans: Vec::new(),
            ancestry: None,
            kernel_args: Vec::new(),
            azure: None,
        };
        self.publish("disk", image, None).await
    }

    async fn download(&self, base: &AzureImage) -> Result<(), AttemptError> {
        let (attempt, file) = (self.attempt("base")?, self.store.root().join("base.vhd"));
        let options = &self.check.options.bake;
        let downloaded = self
            .parts
            .bakes
            .disk(&attempt, 0, base, options, &file)
            .await;
        // The caller deletes the scratch space; this only frees it earlier.
        let _ = std::fs::remove_file(&file);
        downloaded
    }

    /// Creates a VM from an existing version. Azure completes that only when its agent has reported.
    async fn boot_published(&self, id: &str) -> Result<(), AttemptError> {
        let bakes = self.parts.bakes.with_options(&self.check.options.bake);
        let image = pipeline::AzureImageId::Id(id.to_owned());
        let traits = bakes.preflight.traits(&image, &bakes.region).await;
        let traits =
            traits.map_err(|problem| crate::refusal::attempt_error("read the image", &problem))?;
        let machine = (
            traits.os.unwrap_or(OsFamily::Linux),
            bakes.boot_test_sizes(&traits).await?,
        );
        let (bakes, attempt) = (bakes.for_image(&traits), self.attempt("image")?);
        crate::boot_test::run_tests(&bakes, &attempt, id.to_owned(), machine, &[]).await
    }

    /// Publishes the image again, which finds its version and runs only the test.
    async fn boot_test(&self, image: BakedImage) -> Result<(), AttemptError> {
        let test = BootTest {
            place: BootIn::Azure,
            secure_boot: false,
            timeout: TEST_TIMEOUT,
            checks: vec![ImageCheck::Command("echo booted".to_owned())],
            allow_failed_units: Vec::new(),
            setup: Default::default(),
        };
        self.publish("vm", image, Some(test)).await.map(drop)
    }

    async fn bake(&self) -> Result<BakedImage, AttemptError> {
        let source = FileSource::Bytes {
            bytes: b"oast doctor\n".to_vec(),
            executable: false,
        };
        let tree = self.store.put_files(vec![SourceFile {
            path: "check".to_owned(),
            source,
        }]);
        let request = BakeRequest {
            bake: self.check.bake.clone(),
            tree: tree.map_err(|err| AttemptError::error(&err))?.blob,
            trust: TrustScope::Protected,
            done: Vec::new(),
            image: self.check.name("vm"),
            images: Vec::new(),
            // This also puts the number into the names of the snapshots.
            no_cache: true,
            registry: Default::default(),
            limited: BTreeMap::new(),
            stages: Default::default(),
            publish: Default::default(),
        };
        let bake_context = BakeContext {
            worker: "doctor".parse().expect("a valid name"),
            store: self.store.clone(),
            finder: Arc::new(NoLayers),
            in_flight: Arc::default(),
            indexes: Arc::default(),
            guest_daemon: None,
            clock: self.process.clock.clone(),
            tasks: self.process.tasks.clone(),
            metrics: self.process.metrics.clone(),
        };
        self.parts
            .bakes
            .bake(&self.attempt("bake")?, &bake_context, &request)
            .await
    }

    async fn publish(
        &self,
        part: &str,
        image: BakedImage,
        test: Option<BootTest>,
    ) -> Result<ImageRef, AttemptError> {
        let attempt = self.attempt(if test.is_some() { "boot" } else { part })?;
        let (name, run) = (
            self.check.name(part),
            RunId(Seq::from_u64(self.check.number)),
        );
        let copy = ImageCopy {
            name: name.parse().expect("a valid name"),
            run,
            region: None,
            image,
            tests: test.into_iter().collect(),
            azure: Box::new(self.check.options.clone()),
        };
        self.parts
            .copies
            .publish(&attempt, self.store, &copy)
            .await?;
        Ok(ImageRef {
            name,
            version: "1".to_owned(),
            layers: Vec::new(),
            base_layers: 0,
            copy: Some(copy_name(run)),
        })
    }

    /// Creates a scale set and waits until its instance runs.
    async fn start(
        &self,
        index: usize,
        instances: &AzureInstances,
        image: &ImageRef,
    ) -> Result<(), AttemptError> {
        let (name, settings) = (self.check.name(&index.to_string()), &self.check.settings);
        // The image serves nothing, so the health check is recorded but not used.
        let spec = SetSpec {
            name: name.clone(),
            fleet: name,
            listen: None,
            service_port: 0,
            health: HealthCheck {
                port: None,
                options: Default::default(),
                path: "/".to_owned(),
                status: 200,
                interval: WITHIN,
                timeout: WITHIN,
                healthy_after: 1,
                unhealthy_after: 1,
            },
            drain_timeout: Duration::ZERO,
            model: None,
            first: Some(image.clone()),
            tags: BTreeMap::new(),
            region: Some(settings.region.clone()),
            azure: Some(instances.clone()),
            local: None,
            domains: Vec::new(),
        };
        let clock = &self.process.clock;
        let deadline = clock.monotonic() + START_TIMEOUT;
        loop {
            let state = match self.advance(&spec, image).await {
                Ok((ProvisioningPhase::Running, _)) => return Ok(()),
                Ok((ProvisioningPhase::Creating, _)) => "it is still being created".to_owned(),
                Ok((_, note)) => {
                    return Err(AttemptError::failed(format!("the instance failed: {note}")));
                }
                Err(error)
                    if matches!(
                        error.kind,
                        ErrorKind::Permanent | ErrorKind::Denied | ErrorKind::Quota
                    ) =>
                {
                    return Err(AttemptError::error(&error));
                }
                Err(error) => error.to_string(),
            };
            if clock.monotonic() >= deadline {
                return Err(AttemptError::failed(format!(
                    "the instance did not start in time: {state}"
                )));
            }
            clock.sleep(settings.poll_interval.duration()).await;
        }
    }

    /// Creates the set and its instance if they are missing, and returns the instance's state.
    async fn advance(
        &self,
        spec: &SetSpec,
        image: &ImageRef,
    ) -> Result<(ProvisioningPhase, String), ProviderError> {
        let fleets = &self.parts.fleets;
        if let Some(instance) = fleets.instances(&spec.name).await?.pop() {
            return Ok((instance.phase, instance.note));
        }
        fleets.ensure_set(&spec.name, spec).await?;
        let target = OperationTarget {
            operation_id: spec.name.clone(),
            caller_token: self.check.number.to_string(),
            set: spec.name.clone(),
            id: "0".to_owned(),
            if_match: None,
            // A fleet's pools carry production traffic.
            held: true,
            given: None,
            identity: None,
            settings: None,
            release_spec: None,
        };
        let instance = fleets.create(&target, image).await?;
        Ok((instance.phase, instance.note))
    }
}
