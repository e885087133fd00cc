//! Applies `bake.azure` to a bake, and checks it before the first step.

use std::sync::Arc;

use oast_artifacts::Digest;
use oast_azure::compute::galleries::normalize_region;
use oast_azure::compute::traits::ImageTraits;
use oast_model::azure::{AzureBakeOptions, VmOptions, is_unset, rules};
use oast_model::pipeline::{AzureImageId, BakeEngine};
use oast_worker::bake::BakeRequest;
use oast_worker::runner::{AttemptError, TaskAttempt};

use super::AzureBaker;
use super::machine::{BootSource, BuilderSpec};
use crate::definition;
use crate::preflight::PlannedResources;
use crate::readiness::access::NeededAccess;
use crate::refusal::attempt_error;

/// Adds the options that end up in a snapshot to the cache key of the base.
pub(super) fn base_key(base: Digest, options: &AzureBakeOptions) -> Digest {
    let vm = &options.vm;
    let relevant = AzureBakeOptions {
        plan: options.plan.clone(),
        vm: VmOptions {
            security_type: vm.security_type.clone(),
            secure_boot_enabled: vm.secure_boot_enabled,
            disk_encryption_set: vm.disk_encryption_set.clone(),
            user_data: vm.user_data.clone(),
            ..VmOptions::default()
        },
    };
    if is_unset(&relevant) {
        return base;
    }
    let relevant = serde_json::to_string(&relevant).expect("options are JSON");
    Digest::of(format!("oast azure 1 {base} {relevant}").as_bytes())
}

impl AzureBaker {
    /// A handle that creates resources with a pipeline's options and the worker's tags.
    pub(crate) fn with_options(&self, options: &AzureBakeOptions) -> AzureBaker {
        let mut options = options.clone();
        options.vm.tags = self.settings.tags_with(&options.vm.tags);
        AzureBaker {
            options: Arc::new(options),
            ..self.clone()
        }
    }

    /// A handle whose VMs have the security type and plan that an image requires.
    pub(crate) fn for_image(&self, image: &ImageTraits) -> AzureBaker {
        self.with_options(&AzureBakeOptions {
            vm: image.complete(&self.options.vm),
            plan: self.options.plan.as_ref().or(image.plan.as_ref()).cloned(),
        })
    }

    /// Checks a bake in VMs, drops the sizes that cannot run it, and returns the handle for it.
    pub(super) async fn prepare(
        &self,
        request: &BakeRequest,
        from: &BootSource,
        builder_spec: &mut BuilderSpec,
    ) -> Result<AzureBaker, AttemptError> {
        let id = match from {
            BootSource::Image(image) => image.clone(),
            BootSource::Copy(copy) => AzureImageId::Id(copy.snapshot.clone()),
        };
        let base = self.preflight.traits(&id, &self.region).await;
        let mut base = base.map_err(|problem| attempt_error("read the base image", &problem))?;
        let (plan, arch) = (
            self.options.plan.as_ref(),
            definition::azure_architecture(request.bake.arch),
        );
        for (key, differs) in [
            (
                "bake.from.azure.os",
                base.os.is_some_and(|os| os != builder_spec.os),
            ),
            (
                "bake.arch",
                base.architecture
                    .as_ref()
                    .is_some_and(|own| !own.eq_ignore_ascii_case(arch)),
            ),
            (
                "bake.azure.plan",
                base.plan
                    .as_ref()
                    .zip(plan)
                    .is_some_and(|(own, given)| own != given),
            ),
        ] {
            if differs {
                return Err(AttemptError::failed(format!(
                    "`{key}` does not match the base image {id}: change either this key or \
                     `bake.from`"
                )));
            }
        }
        let bakes = self.for_image(&base);
        base.plan.clone_from(&bakes.options.plan);
        builder_spec.sizes = self
            .check_resources(request, &base, &builder_spec.sizes)
            .await?;
        Ok(bakes)
    }

    /// The worker's sizes that can boot an image.
    ///
    /// # Errors
    /// There is none.
    pub(crate) async fn boot_test_sizes(
        &self,
        image: &ImageTraits,
    ) -> Result<Vec<String>, AttemptError> {
        let planned = PlannedResources {
            key: "bake.azure",
            size_key: "`sizes` in the workers' `[azure]` table",
            tagged: &[("virtualMachines", &self.options.vm.tags)],
            region: &self.region,
            sizes: &self.settings.sizes,
            image,
            vm: &self.options.vm,
            data_disks: &[],
        };
        let failed =
            |reason: String| AttemptError::failed(format!("the boot test cannot start: {reason}"));
        let sizes = self.preflight.check(&planned).await.map_err(failed)?;
        let (checks, subscription) = (&self.preflight.readiness, &self.scope.subscription);
        // Other VMs may end before the test starts, so only a quota that is too small counts.
        if let Ok(quotas) = checks.quotas(subscription, &self.region).await
            && let Some(limits) = quotas.too_small_for(&sizes)
        {
            let key = planned.size_key;
            return Err(failed(format!(
                "{limits}: request a higher quota, or change {key}"
            )));
        }
        Ok(sizes)
    }

    /// Checks the worker's role before a publication creates anything.
    ///
    /// # Errors
    /// Azure reports that an action is missing.
    pub(crate) async fn check_publish_access(
        &self,
        attempt: &TaskAttempt,
        uploads: bool,
    ) -> Result<(), AttemptError> {
        let (scope, gallery) = self
            .settings
            .gallery()
            .map_err(|err| AttemptError::error(&err))?;
        let mut needed = NeededAccess::default();
        needed.publish(
            &self.scope.path(),
            &scope.compute("galleries", &gallery),
            uploads,
        );
        let mut missing = Vec::new();
        for finding in self.preflight.readiness.access(&needed).await {
            match finding.blocks {
                true => missing.push(finding.to_string()),
                false => attempt.log.engine(0, format!("warning: {finding}")),
            }
        }
        match missing.is_empty() {
            true => Ok(()),
            false => Err(AttemptError::errored(missing.join("; "))),
        }
    }

    /// Checks the names of the image's definitions, and the sizes for its boot test.
    async fn check_publishing(
        &self,
        request: &BakeRequest,
        base: &ImageTraits,
    ) -> Result<(), AttemptError> {
        let publish_regions = request.publish.regions.iter();
        let mut regions: Vec<String> = publish_regions
            .map(|region| normalize_region(region.as_str()))
            .collect();
        if regions.is_empty() {
            regions.push(self.region.clone());
        }
        for region in &regions {
            if let Some((problem, fix)) = rules::definition_name(&request.image, region) {
                return Err(AttemptError::failed(format!("{problem}: {fix}")));
            }
        }
        // The workers of other regions have their own sizes.
        if request.publish.boot_test && regions.contains(&self.region) {
            let image = ImageTraits {
                architecture: Some(definition::azure_architecture(request.bake.arch).to_owned()),
                ..base.clone()
            };
            self.boot_test_sizes(&image).await?;
        }
        Ok(())
    }

    /// Checks what a bake and its publish task will create. Returns the sizes that fit.
    pub(super) async fn check_resources(
        &self,
        request: &BakeRequest,
        base: &ImageTraits,
        sizes: &[String],
    ) -> Result<Vec<String>, AttemptError> {
        self.check_publishing(request, base).await?;
        let vm = &self.options.vm;
        let (scope, gallery) = self
            .settings
            .gallery()
            .map_err(|err| AttemptError::error(&err))?;
        let (own, other) = (
            self.scope.subscription.as_str(),
            scope.subscription.as_str(),
        );
        // azure-compute-docs, troubleshooting-shared-images.md
        if vm.disk_encryption_set.is_some() && !own.eq_ignore_ascii_case(other) {
            return Err(AttemptError::failed(
                "a gallery in another subscription cannot accept an encrypted disk: remove \
                 `bake.azure.diskEncryptionSet`, or change the workers' `azure.gallery`",
            ));
        }
        let result = ImageTraits {
            security: match request.bake.engine {
                BakeEngine::Disk => base.security.clone(),
                // Without a security type, the default of the subscription decides.
                BakeEngine::AzureVm => base
                    .complete(vm)
                    .security_type
                    .or_else(|| base.security.clone().filter(|kind| kind == "Standard")),
            },
            ..base.clone()
        };
        let call = definition::of_image(&scope, &gallery, &request.image, &self.region);
        if let Ok(call) = call.and_then(|definition| definition.get()) {
            let existing = self.preflight.read_uncached(&call).await;
            if let Some(conflict) =
                definition::definition_conflict(&request.image, &existing, &result)
            {
                return Err(AttemptError::failed(conflict));
            }
        }
        let tagged = ["disks", "virtualMachines", "snapshots"].map(|kind| (kind, &vm.tags));
        let planned = PlannedResources {
            key: "bake.azure",
            size_key: "`bake.machine.sizes`",
            tagged: if request.bake.engine == BakeEngine::Disk {
                &tagged[..1]
            } else {
                &tagged
            },
            region: &self.region,
            sizes,
            image: base,
            vm,
            data_disks: &[],
        };
        self.preflight
            .check(&planned)
            .await
            .map_err(AttemptError::failed)
    }
}
