//! Uploads a locally baked disk. A partly uploaded disk can contain only this image's bytes, which
//! are not sent again.

use oast_azure::blob::{SasUrl, UploadOptions, upload};
use oast_azure::compute::{disks, options, parse_model};
use oast_azure::{ArmCall, AzureError};
use oast_daemon::telemetry::error_chain;
use oast_worker::runner::AttemptError;
use serde_json::{Value, json};

use super::{DISK_TIME, PublishJob, SHORT, reason_of};
use crate::definition::uploaded_disk_controllers;
use crate::refusal::attempt_error;
use crate::source::StoredDisk;

/// Lifetime of a disk's SAS URL.
const LINK_SECONDS: i32 = 4 * 3600;

impl PublishJob<'_> {
    /// Creates the managed disk and uploads the image to it.
    pub(super) async fn fill_disk(&self) -> Result<(), AttemptError> {
        let image = &self.copy.image;
        let tasks = self.copies.tasks.clone();
        let source = StoredDisk::open(self.store, image.disk, image.disk_digest, tasks);
        let source = source.map_err(|err| AttemptError::error(&err))?;
        let size = oast_azure::blob::UploadSource::size(&source);
        let granted = match self.resume_upload().await? {
            Some(granted) => granted,
            None => {
                let call = self.new_disk(size);
                self.copies
                    .ask
                    .run_expecting("create a disk for the upload", call, DISK_TIME, SHORT)
                    .await?;
                self.grant().await?
            }
        };
        let link = disks::granted_sas_url(granted.as_ref());
        let link = link.map_err(|problem| attempt_error("parse the disk's SAS URL", &problem))?;
        let link = SasUrl::new(link.expose()).map_err(|err| AttemptError::error(&err))?;
        let options = UploadOptions::default();
        let sent = upload(&self.copies.storage, &link, &source, options).await;
        let sent = sent.map_err(|err| {
            AttemptError::errored(format!("cannot upload the disk: {}", error_chain(&err)))
        })?;
        let mib = |bytes: u64| bytes >> 20;
        self.log_line(format!(
            "{} MiB uploaded in {} parts, {} MiB already present",
            mib(sent.bytes),
            sent.parts,
            mib(sent.kept)
        ));
        let call = disks::revoke_access(&self.copies.scope, &self.disk);
        self.copies
            .ask
            .run_expecting("finish the upload", call, DISK_TIME, SHORT)
            .await
            .map(drop)
    }

    async fn grant(&self) -> Result<Option<Value>, AttemptError> {
        let call = disks::grant_access(
            &self.copies.scope,
            &self.disk,
            disks::DiskAccess::Write,
            LINK_SECONDS,
        );
        self.copies
            .ask
            .run_expecting("request a SAS URL for the disk", call, DISK_TIME, SHORT)
            .await
    }

    /// Returns a SAS for the disk that an earlier attempt was uploading to, or None if there is no
    /// such disk. A disk is deleted if its upload was closed or Azure grants no second SAS.
    async fn resume_upload(&self) -> Result<Option<Option<Value>>, AttemptError> {
        let scope = &self.copies.scope;
        let Some(existing) = self
            .copies
            .ask
            .get_optional("read the disk", disks::get(scope, &self.disk))
            .await?
        else {
            return Ok(None);
        };
        let state = existing
            .pointer("/properties/diskState")
            .and_then(Value::as_str);
        if matches!(state, Some("ReadyToUpload" | "ActiveUpload")) {
            match self.grant().await {
                Ok(granted) => return Ok(Some(granted)),
                Err(error) => self.log_line(format!(
                    "starting over with a new disk: {}",
                    reason_of(&error)
                )),
            }
        }
        // A disk cannot be deleted while it has an active SAS.
        let call = disks::revoke_access(scope, &self.disk);
        self.copies
            .ask
            .run_to_completion("finish the upload of an earlier attempt", call, SHORT)
            .await?;
        let call = disks::delete(scope, &self.disk);
        self.copies
            .ask
            .run_to_completion("delete the disk from an earlier attempt", call, SHORT)
            .await?;
        Ok(None)
    }

    fn new_disk(&self, size: u64) -> Result<ArmCall, AzureError> {
        let model = parse_model(json!({
            "location": self.region,
            "sku": {"name": "Standard_LRS"},
            "tags": self.tags(),
            "properties": {
                "osType": "Linux",
                "hyperVGeneration": "V2",
                "supportedCapabilities": {
                    "architecture": self.architecture(),
                    "diskControllerTypes": uploaded_disk_controllers(&self.copy.azure.bake),
                },
                "creationData": {"createOption": "Upload", "uploadSizeBytes": size},
            },
        }))?;
        let call = disks::put(&self.copies.scope, &self.disk, model)?;
        Ok(options::with_disk_options(call, &self.disk_options()))
    }
}
