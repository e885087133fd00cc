//! Fast copies: temporary images that a few VMs start from while the full replica is made.
//!
//! ```text
//! uploaded disk or snapshot -+-> managed image
//!                            +-> copy of the disk -> shallow version
//!                            '-> managed image ----> shallow version   (local bakes with Trusted Launch)
//! ```
//!
//! A shallow version reads its source for as long as it exists, so it gets one of its own. Each
//! route has a cleanup record, and only the cleanup loop deletes a fast copy.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use oast_azure::compute::galleries::{self, RegionReplica};
use oast_azure::compute::traits::ImageTraits;
use oast_azure::compute::{disks, images, options, parse_model};
use oast_azure::{ArmCall, ArmName, AzureError};
use oast_model::azure::route::{CopyRoute, FastCopies, RouteObstacle, RouteObstacles};
use oast_model::cleanup::FAST;
use oast_model::pipeline::{Arch, OsFamily};
use oast_worker::publish::route_copy_name;
use oast_worker::runner::AttemptError;
use serde_json::{Value, json};

use super::{DISK_TIME, PublishJob, reason_of, state_of};
use crate::refusal::attempt_error;

/// The usual time for a managed image.
const IMAGE_TIME: Duration = Duration::from_secs(5);
/// The usual time for a shallow version.
const SHALLOW_TIME: Duration = Duration::from_secs(45);
/// Timeout for one step. A slower fast copy would save nothing.
const STEP_LIMIT: Duration = Duration::from_secs(5 * 60);
/// How long a fast copy outlasts its full replica, for batches that have already started.
const GRACE: Duration = Duration::from_secs(10 * 60);

/// A resource that is created unless an earlier attempt has done so.
struct WantedResource<'a> {
    /// What messages call it.
    what: &'a str,
    put: ArmCall,
    usual: Duration,
    /// The route whose cleanup record lists it; `None` if the version's own does.
    route: Option<CopyRoute>,
}

impl PublishJob<'_> {
    /// The obstacles of the image, with those that only Azure's description of it shows.
    pub(super) fn image_obstacles(&self, traits: &ImageTraits) -> RouteObstacles {
        let is_elsewhere = self.source_region() != self.region;
        RouteObstacles::of_image(self.copy.image.arch == Arch::Arm64, &self.copy.azure)
            .with(
                RouteObstacle::TrustedLaunch,
                traits.requires_trusted_launch(),
            )
            .with(RouteObstacle::PurchasePlan, traits.plan.is_some())
            .with(RouteObstacle::OtherRegion, is_elsewhere)
    }

    /// Makes the copies of these routes. One that fails is logged and left out.
    pub(super) async fn make_fast_copies(
        &self,
        traits: &ImageTraits,
        routes: &BTreeSet<CopyRoute>,
    ) -> FastCopies {
        let results = join_all(routes.iter().map(|route| self.try_route(traits, *route))).await;
        FastCopies {
            region: self.region.clone(),
            routes: results.into_iter().flatten().collect(),
            of_image: self.image_obstacles(traits),
        }
    }

    async fn try_route(&self, traits: &ImageTraits, route: CopyRoute) -> Option<CopyRoute> {
        let result = self.make_copy(traits, route).await;
        self.count(route, result.is_ok());
        match &result {
            Ok(()) => self.log_line(format!("{route} is ready in {}", self.region)),
            Err(error) => self.log_line(format!(
                "warning: using the full replica instead of {route} (to skip this attempt, set \
                 `publish.azure.fastCopy: false`): {}",
                reason_of(error)
            )),
        }
        result.ok().map(|()| route)
    }

    /// Leaves the fast copies of all attempts to the cleanup loop.
    pub(super) async fn release_fast_copies(&self) -> Result<(), AttemptError> {
        for route in CopyRoute::FAST {
            let name = self.fast_record_name(route);
            let released = self.copies.cleanup_log.release_after(&name, GRACE).await;
            released.map_err(|err| AttemptError::errored(format!("release {route}: {err}")))?;
        }
        Ok(())
    }

    fn fast_record_name(&self, route: CopyRoute) -> String {
        let kind = match route {
            CopyRoute::ManagedImage => "image",
            CopyRoute::ShallowVersion | CopyRoute::FullReplica => "shallow",
        };
        format!("{}-{kind}{FAST}", self.record_name())
    }

    /// The name of the managed image, and of the source of the shallow version.
    fn fast_name(&self) -> Result<ArmName, AzureError> {
        ArmName::new(format!("{}{FAST}", self.disk))
    }

    fn shallow_name(&self) -> Result<ArmName, AzureError> {
        ArmName::new(route_copy_name(self.copy.run, CopyRoute::ShallowVersion))
    }

    /// The resources of a route, in deletion order.
    fn resources_of(
        &self,
        route: CopyRoute,
        traits: &ImageTraits,
    ) -> Result<Vec<ArmCall>, AzureError> {
        let (scope, name) = (&self.copies.scope, self.fast_name()?);
        if route == CopyRoute::ManagedImage {
            return Ok(vec![images::get(scope, &name)?]);
        }
        let source = match traits.offers_trusted_launch() {
            true => images::get(scope, &name)?,
            false => disks::get(scope, &name)?,
        };
        let version = self.definition.get_version(&self.shallow_name()?)?;
        Ok(vec![version, source])
    }

    async fn make_copy(&self, traits: &ImageTraits, route: CopyRoute) -> Result<(), AttemptError> {
        let invalid = |problem: AzureError| attempt_error("describe the fast copy", &problem);
        let name = self.fast_name().map_err(invalid)?;
        if route == CopyRoute::ManagedImage {
            return self
                .ensure_image(&name, traits, Some(route))
                .await
                .map(drop);
        }
        let source = if traits.offers_trusted_launch() {
            self.ensure_image(&name, traits, Some(route)).await?
        } else {
            let disk = WantedResource {
                what: "the disk of the shallow version",
                put: self.new_disk_copy(&name).map_err(invalid)?,
                usual: DISK_TIME,
                route: Some(route),
            };
            self.ensure(&disk, traits).await?;
            self.copies.scope.compute("disks", &name)
        };
        let version = WantedResource {
            what: "the shallow version",
            put: self.new_shallow_version(&source).map_err(invalid)?,
            usual: SHALLOW_TIME,
            route: Some(route),
        };
        self.ensure(&version, traits).await?;
        self.check_shallow_version().await
    }

    /// Makes a managed image of the uploaded disk or the snapshot, and returns its ID.
    pub(super) async fn ensure_image(
        &self,
        name: &ArmName,
        traits: &ImageTraits,
        route: Option<CopyRoute>,
    ) -> Result<String, AttemptError> {
        let put = self.new_image(name, traits);
        let image = WantedResource {
            what: "the managed image",
            put: put.map_err(|problem| attempt_error("describe the managed image", &problem))?,
            usual: IMAGE_TIME,
            route,
        };
        self.ensure(&image, traits).await?;
        Ok(self.copies.scope.compute("images", name))
    }

    /// Reads before it writes the record, so that no record lists what the role cannot read.
    async fn ensure(
        &self,
        desired_resource: &WantedResource<'_>,
        traits: &ImageTraits,
    ) -> Result<(), AttemptError> {
        let (ask, clock) = (&self.copies.ask, &self.copies.clock);
        let doing = format!("create {}", desired_resource.what);
        let end = clock.monotonic() + STEP_LIMIT;
        while let Some(existing) = ask
            .get_optional(&doing, Ok(desired_resource.put.read_call()))
            .await?
        {
            self.check_owner(&existing)?;
            match state_of(&existing) {
                "Succeeded" => return self.record_route(desired_resource.route, traits).await,
                _ if clock.monotonic() >= end => {
                    return Err(AttemptError::errored(format!("cannot {doing}: timed out")));
                }
                "Failed" | "Canceled" => {
                    let delete = ArmCall::new(http::Method::DELETE, &*desired_resource.put.target);
                    ask.run_to_completion(&doing, Ok(delete), STEP_LIMIT)
                        .await?;
                }
                _ => clock.sleep(self.copies.pause).await,
            }
        }
        self.record_route(desired_resource.route, traits).await?;
        ask.run_expecting(
            &doing,
            Ok(desired_resource.put.clone()),
            desired_resource.usual,
            STEP_LIMIT,
        )
        .await
        .map(drop)
    }

    async fn record_route(
        &self,
        route: Option<CopyRoute>,
        traits: &ImageTraits,
    ) -> Result<(), AttemptError> {
        let Some(route) = route else {
            return Ok(());
        };
        let name = self.fast_record_name(route);
        self.record(&name, self.resources_of(route, traits)).await
    }

    /// Waits until the region has the version. One that reports no replication needs none.
    async fn check_shallow_version(&self) -> Result<(), AttemptError> {
        let (ask, clock) = (&self.copies.ask, &self.copies.clock);
        let end = clock.monotonic() + STEP_LIMIT;
        while clock.monotonic() < end {
            let call = self.shallow_name();
            let call = call.and_then(|name| self.definition.get_version(&name));
            let shallow_version = ask.get_optional("read the shallow version", call).await?;
            match galleries::replicas_by_region(&shallow_version.unwrap_or_default())
                .remove(&self.region)
            {
                Some(RegionReplica::Replicating(_)) => clock.sleep(self.copies.pause).await,
                Some(RegionReplica::Failed(why)) => return Err(AttemptError::errored(why)),
                _ => return Ok(()),
            }
        }
        Err(AttemptError::errored("it is still replicating"))
    }

    fn new_image(&self, name: &ArmName, traits: &ImageTraits) -> Result<ArmCall, AzureError> {
        let os = match self.os() {
            OsFamily::Linux => "Linux",
            OsFamily::Windows => "Windows",
        };
        let mut disk = json!({"osType": os, "osState": "Generalized"});
        let source = match self.copy.image.azure {
            Some(_) => "snapshot",
            None => "managedDisk",
        };
        disk[source] = json!({"id": self.source_id()});
        if let Some(id) = self.encryption_set(&self.region) {
            disk["diskEncryptionSet"] = json!({"id": id});
        }
        let model = parse_model(json!({
            "location": self.region,
            "tags": self.tags(),
            "properties": {
                "hyperVGeneration": traits.generation.as_deref().unwrap_or("V2"),
                "storageProfile": {"osDisk": disk},
            },
        }))?;
        let call = images::put(&self.copies.scope, name, model)?;
        Ok(options::with_tags(call, &self.bakes.options.vm))
    }

    fn new_disk_copy(&self, name: &ArmName) -> Result<ArmCall, AzureError> {
        let model = parse_model(json!({
            "location": self.region,
            "sku": {"name": "Standard_LRS"},
            "tags": self.tags(),
            "properties": {
                "creationData": {"createOption": "Copy", "sourceResourceId": self.source_id()},
            },
        }))?;
        let call = disks::put(&self.copies.scope, name, model)?;
        Ok(options::with_disk_options(call, &self.disk_options()))
    }

    fn new_shallow_version(&self, source: &str) -> Result<ArmCall, AzureError> {
        let regions = std::slice::from_ref(&self.region);
        let model = galleries::version_of(source, regions, 1, &self.tags())?;
        let call = self.definition.put_version(&self.shallow_name()?, model)?;
        let call = options::with_tags(call, &self.bakes.options.vm);
        Ok(call.edit_json(|body: &mut Value| {
            body["properties"]["publishingProfile"]["replicationMode"] = json!("Shallow");
        }))
    }
}
