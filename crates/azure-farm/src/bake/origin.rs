//! Reads the disk of an Azure image, without booting it, as a base for the local bake engine.
//!
//! ```text
//! image --> managed disk --> SAS URL --> fixed VHD on the worker --> delete the managed disk
//! ```

use std::time::Duration;

use camino::Utf8Path;
use oast_azure::blob::{SasUrl, download};
use oast_azure::compute::{disks, options, parse_model};
use oast_azure::{ArmName, AzureError};
use oast_daemon::telemetry::error_chain;
use oast_model::pipeline::{AzureImage, AzureImageId};
use oast_worker::runner::{AttemptError, TaskAttempt};
use serde_json::{Value, json};

use super::machine::{cleanup_record_name, name_prefix, run_of};
use super::{AzureBaker, SHORT, is_disk};
use crate::cleanup::{CleanupRecord, RUN};
use crate::refusal::attempt_error;

/// Lifetime of a disk's SAS URL: enough for 30 GiB at the slowest disk read rate.
const LINK_SECONDS: i32 = 2 * 3600;
/// Timeout for reading one part of a disk, including retries.
const PART: Duration = Duration::from_secs(300);

impl AzureBaker {
    /// Downloads an image's disk to a new file.
    pub(super) async fn fetch(
        &self,
        attempt: &TaskAttempt,
        step: u16,
        image: &AzureImage,
        to: &Utf8Path,
    ) -> Result<(), AttemptError> {
        let source = self.source(&image.image)?;
        self.clean_up_earlier_attempts(attempt, step).await?;
        let name = format!("{}-base", name_prefix(attempt));
        let name = ArmName::new(name)
            .map_err(|problem| attempt_error("name the Run Command", &problem))?;
        let call = disks::get(&self.scope, &name);
        let call = call.map_err(|problem| attempt_error("write the cleanup record", &problem))?;
        let debt = CleanupRecord {
            run: run_of(attempt),
            resources: vec![call.target],
            ..CleanupRecord::default()
        };
        let _made = self.cleanup_guard(attempt);
        let write_result = self
            .cleanup_log
            .record_intent(&cleanup_record_name(attempt), &debt)
            .await;
        write_result.map_err(|err| {
            AttemptError::errored(format!("cannot write the Azure cleanup record: {err}"))
        })?;
        self.read_disk(attempt, step, &name, (&image.image, source), to)
            .await
    }

    async fn read_disk(
        &self,
        attempt: &TaskAttempt,
        step: u16,
        name: &ArmName,
        (image, source): (&AzureImageId, Value),
        to: &Utf8Path,
    ) -> Result<(), AttemptError> {
        let scope = &self.scope;
        let model = parse_model(json!({
            "location": self.region,
            "sku": {"name": "Standard_LRS"},
            "tags": {RUN: run_of(attempt)},
            "properties": {"creationData": source},
        }));
        let call = model.and_then(|model| disks::put(scope, name, model));
        let call = call.map(|call| options::with_disk_options(call, &self.options.vm));
        let doing = format!("create a disk from {image}");
        self.ask.run_to_completion(&doing, call, SHORT).await?;
        let call = disks::grant_access(scope, name, disks::DiskAccess::Read, LINK_SECONDS);
        let granted = self
            .ask
            .run_to_completion("request a SAS URL for the disk", call, SHORT);
        let link = disks::granted_sas_url(granted.await?.as_ref());
        let link = link
            .map_err(|problem: AzureError| attempt_error("parse the disk's SAS URL", &problem))?;
        let link = SasUrl::new(link.expose()).map_err(|err| AttemptError::error(&err))?;
        attempt
            .log
            .engine(step, format!("reading the disk of {image}"));
        let read = download(&self.storage, &link, to.as_std_path(), PART).await;
        // A disk cannot be deleted while it has an active SAS.
        let call = disks::revoke_access(scope, name);
        self.ask
            .run_to_completion("revoke the SAS URL", call, SHORT)
            .await?;
        let read = read.map_err(|err| {
            AttemptError::errored(format!("cannot read the disk: {}", error_chain(&err)))
        })?;
        attempt
            .log
            .engine(step, format!("downloaded {} MiB of the disk", read >> 20));
        Ok(())
    }

    /// The disk's creation source, in Azure's request format.
    fn source(&self, image: &AzureImageId) -> Result<Value, AttemptError> {
        Ok(match image {
            AzureImageId::Id(id) if is_disk(id) => {
                json!({"createOption": "Copy", "sourceResourceId": id})
            }
            AzureImageId::Id(id) if id.to_lowercase().contains("/galleries/") => {
                json!({"createOption": "FromImage", "galleryImageReference": {"id": id}})
            }
            AzureImageId::Id(_) if image.is_managed_image() => {
                let (problem, fix) = AzureImageId::MANAGED_IMAGE_AS_DISK;
                return Err(AttemptError::failed(format!("{problem}: {fix}")));
            }
            AzureImageId::Id(id) => {
                json!({"createOption": "FromImage", "imageReference": {"id": id}})
            }
            AzureImageId::Market {
                publisher,
                offer,
                sku,
                version,
            } => {
                let id = format!(
                    "/Subscriptions/{}/Providers/Microsoft.Compute/Locations/{}/Publishers/{publisher}\
                     /ArtifactTypes/VMImage/Offers/{offer}/Skus/{sku}/Versions/{version}",
                    self.scope.subscription, self.region
                );
                json!({"createOption": "FromImage", "imageReference": {"id": id}})
            }
        })
    }
}
