//! The full replica: the gallery version that is kept.

use std::time::Duration;

use oast_azure::compute::traits::ImageTraits;
use oast_azure::compute::{disks, galleries, images, options};
use oast_azure::{ArmCall, AzureError};
use oast_model::azure::route::CopyRoute;
use oast_worker::runner::AttemptError;
use serde_json::{Value, json};

use super::{PublishJob, SHORT, state_of};

/// Timeout for creating a version, which took six to thirteen minutes in recordings.
const LONG: Duration = Duration::from_secs(90 * 60);

impl PublishJob<'_> {
    /// Uploads the image and starts its replication, without waiting for it.
    pub(super) async fn start_replica(&self, traits: &ImageTraits) -> Result<(), AttemptError> {
        let source = self.prepare_source(traits).await?;
        let call = self.new_version(&source);
        self.copies
            .ask
            .start("create the gallery version", call)
            .await
    }

    /// Makes the replica or waits for one that is being made, and then deletes its source.
    pub(super) async fn complete_replica(&self, traits: &ImageTraits) -> Result<(), AttemptError> {
        let result = self.ensure_version(traits).await;
        self.count(CopyRoute::FullReplica, result.is_ok());
        result?;
        // The version has its own copy of the bytes.
        let (ask, scope) = (&self.copies.ask, &self.copies.scope);
        if traits.offers_trusted_launch() {
            let call = images::delete(scope, &self.disk);
            ask.run_to_completion("delete the version's managed image", call, SHORT)
                .await?;
        }
        if self.copy.image.azure.is_none() {
            let call = disks::delete(scope, &self.disk);
            ask.run_to_completion("delete the uploaded disk", call, SHORT)
                .await?;
        }
        Ok(())
    }

    async fn ensure_version(&self, traits: &ImageTraits) -> Result<(), AttemptError> {
        if !self.version_exists().await? {
            let source = self.prepare_source(traits).await?;
            let (ask, call) = (&self.copies.ask, self.new_version(&source));
            ask.run_to_completion("create the gallery version", call, LONG)
                .await?;
        }
        self.wait_until_usable().await
    }

    /// Whether the version exists. Waits for one that is being created.
    async fn version_exists(&self) -> Result<bool, AttemptError> {
        let (ask, clock) = (&self.copies.ask, &self.copies.clock);
        let end = clock.monotonic() + LONG;
        while clock.monotonic() < end {
            let call = self.definition.get_version(&self.version);
            let Some(version) = ask.get_optional("read the gallery version", call).await? else {
                return Ok(false);
            };
            match state_of(&version) {
                "Succeeded" => return Ok(true),
                state @ ("Failed" | "Canceled" | "Deleting") => {
                    let details = match galleries::replicas_by_region(&version).remove(&self.region)
                    {
                        Some(galleries::RegionReplica::Failed(why)) => format!(" ({why})"),
                        _ => String::new(),
                    };
                    self.log_line(format!(
                        "the gallery version is in the state {state}{details}; recreating it"
                    ));
                    return Ok(false);
                }
                _ => clock.sleep(self.copies.pause).await,
            }
        }
        let minutes = LONG.as_secs() / 60;
        Err(AttemptError::errored(format!(
            "Azure did not create the gallery version within {minutes} minutes"
        )))
    }

    /// Uploads a local bake, and returns the ID of the version's source.
    async fn prepare_source(&self, traits: &ImageTraits) -> Result<String, AttemptError> {
        if self.copy.image.azure.is_none() {
            self.log_line(format!("uploading the disk to {}", self.region));
            self.fill_disk().await?;
        }
        self.record_intent(traits).await?;
        let source = match traits.offers_trusted_launch() {
            true => self.ensure_image(&self.disk, traits, None).await?,
            false => self.source_id(),
        };
        self.log_line("creating the full replica; this takes 6 to 13 minutes");
        Ok(source)
    }

    fn new_version(&self, source: &str) -> Result<ArmCall, AzureError> {
        let mut regions = vec![self.source_region().to_owned(), self.region.clone()];
        regions.dedup();
        let model = galleries::version_of(source, &regions, 1, &self.tags())?;
        let call = self.definition.put_version(&self.version, model)?;
        let call = options::with_tags(call, &self.bakes.options.vm);
        Ok(call.edit_json(|body| self.configure_replicas(body, &regions)))
    }

    fn configure_replicas(&self, version: &mut Value, regions: &[String]) {
        let gallery_options = &self.copy.azure.gallery;
        for (index, region) in regions.iter().enumerate() {
            let target = &mut version["properties"]["publishingProfile"]["targetRegions"][index];
            if let Some(id) = self.encryption_set(region) {
                target["encryption"] = json!({"osDiskImage": {"diskEncryptionSetId": id}});
            }
            // No VM boots from the replica that Azure requires in the region of the source.
            if *region == self.region {
                target["regionalReplicaCount"] = json!(gallery_options.replica_count.unwrap_or(1));
                if let Some(kind) = &gallery_options.storage_account_type {
                    target["storageAccountType"] = json!(kind);
                }
            }
        }
    }

    /// Waits for replication. Even after a version has succeeded, Azure rejects VMs until its
    /// regional copy is complete.
    async fn wait_until_usable(&self) -> Result<(), AttemptError> {
        let clock = &self.copies.clock;
        let end = clock.monotonic() + LONG;
        loop {
            let call = self.definition.get_version(&self.version);
            let version = self
                .copies
                .ask
                .get_optional("read the replication status", call)
                .await?;
            let copies = galleries::replicas_by_region(&version.unwrap_or_default());
            let state = match copies.get(&self.region) {
                Some(galleries::RegionReplica::Completed) => return Ok(()),
                Some(galleries::RegionReplica::Failed(why)) => {
                    // The next attempt creates a new version.
                    let call = self.definition.delete_version(&self.version);
                    self.copies
                        .ask
                        .run_to_completion("delete a failed copy", call, SHORT)
                        .await?;
                    let why = format!("the copy in {} failed: {why}", self.region);
                    return Err(AttemptError::errored(why));
                }
                Some(state) => format!("{state:?}"),
                None => "not reported yet".to_owned(),
            };
            if clock.monotonic() >= end {
                let why = format!("the copy in {} is not usable: {state}", self.region);
                return Err(AttemptError::errored(why));
            }
            clock.sleep(self.copies.pause).await;
        }
    }
}
