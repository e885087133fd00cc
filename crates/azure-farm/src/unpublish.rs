//! Deletes the gallery versions of a deleted image version.
//!
//! ```text
//! list the image's definitions -> in each: read the version -> ours? -> delete it
//!                                          the image is gone?        -> delete the definition
//! ```
//!
//! The ledger does not know the region of a copy that a worker made in its own, so the gallery is
//! searched. Each step reads first, and an attempt can be repeated from any point.

use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use oast_azure::compute::galleries::{self, ImageDefinition};
use oast_azure::{ArmCall, ArmName, AzureError, ErrorClass, GroupScope};
use oast_model::names::scoped::external_name;
use oast_model::task::CopyRemoval;
use oast_worker::publish::copy_name;
use oast_worker::runner::{AttemptError, TaskAttempt};
use serde_json::Value;
use tracing::warn;

use crate::cleanup::{CleanupLog, RUN};
use crate::refusal::attempt_error;
use crate::task_client::TaskClient;

/// Timeout for one deletion, which took 90 seconds in recordings.
const DELETE_MAX: Duration = Duration::from_secs(30 * 60);
/// Timeout for listing the definitions.
const LIST_MAX: Duration = Duration::from_secs(120);
/// Azure's code for a definition that still has versions.
const HAS_VERSIONS: &str = "CannotDeleteResource";

/// The deletion of one version's copies.
pub(crate) struct UnpublishJob<'a> {
    pub(crate) ask: &'a TaskClient,
    pub(crate) cleanup_log: &'a CleanupLog,
    pub(crate) scope: &'a GroupScope,
    pub(crate) gallery: &'a ArmName,
    pub(crate) attempt: &'a TaskAttempt,
    pub(crate) removal: &'a CopyRemoval,
    pub(crate) is_image_gone: bool,
}

impl UnpublishJob<'_> {
    /// A region that fails does not keep the others from being deleted.
    pub(crate) async fn run(&self) -> Result<(), AttemptError> {
        // A shallow version would keep its definition from being deleted.
        let prefix = format!("{}-", copy_name(self.removal.run));
        self.cleanup_log.remove_now(&prefix).await?;
        let listing = self.definitions().await;
        let definitions =
            listing.map_err(|problem| attempt_error("list the image definitions", &problem))?;
        let mut regions = Vec::new();
        for (definition, is_created_by_oast) in definitions {
            regions.push(self.clear(definition, is_created_by_oast));
        }
        join_all(regions).await.into_iter().collect()
    }

    async fn clear(
        &self,
        definition: ImageDefinition,
        is_created_by_oast: bool,
    ) -> Result<(), AttemptError> {
        self.delete_version(&definition).await?;
        if self.is_image_gone && is_created_by_oast {
            self.delete_definition(&definition).await?;
        }
        Ok(())
    }

    /// The image's definition in each region, and whether Oast created it.
    async fn definitions(&self) -> Result<Vec<(ImageDefinition, bool)>, AzureError> {
        let gallery = galleries::get(self.scope, self.gallery)?.target;
        let (path, query) = gallery.split_once('?').unwrap_or_default();
        let list = ArmCall::new(Method::GET, format!("{path}/images?{query}"));
        let all = match self.ask.0.list(&list, LIST_MAX).await {
            Err(problem) if problem.class == ErrorClass::NotFound => Vec::new(),
            listed => listed?,
        };
        let image = self.removal.version.image.as_str();
        let prefix = format!("{}.", external_name(image));
        let mut definitions = Vec::new();
        for body in &all {
            let name = body["name"].as_str().unwrap_or_default();
            if name.to_lowercase().starts_with(&prefix) {
                let definition = ImageDefinition {
                    scope: self.scope.clone(),
                    gallery: self.gallery.clone(),
                    image: ArmName::new(name)?,
                };
                definitions.push((definition, body["tags"]["oast-image"] == image));
            }
        }
        Ok(definitions)
    }

    async fn delete_version(&self, definition: &ImageDefinition) -> Result<(), AttemptError> {
        let name = ArmName::new(copy_name(self.removal.run));
        let name = name.map_err(|problem| attempt_error("name the copy", &problem))?;
        let place = format!("gallery version {}/{name}", definition.image);
        let (reading, deleting) = (format!("read {place}"), format!("delete {place}"));
        let call = definition.get_version(&name);
        let Some(existing) = self.ask.get_optional(&reading, call).await? else {
            return Ok(());
        };
        if !self.is_ours(&existing) {
            warn!(
                version = %self.removal.version,
                place, "A gallery version with the same name belongs to another farm; keeping it."
            );
            return Ok(());
        }
        self.attempt.log.engine(0, &deleting);
        let call = definition.delete_version(&name);
        let deleted = self.ask.run_to_completion(&deleting, call, DELETE_MAX);
        deleted.await.map(drop)
    }

    /// Run numbers repeat across farms, so the name alone proves nothing.
    fn is_ours(&self, version: &Value) -> bool {
        let (run, disk) = (self.removal.run.to_string(), self.removal.disk.to_string());
        version["tags"][RUN] == run
            && version["tags"]["oast-disk"] == disk
            && !self.cleanup_log.owner.is_foreign(version)
    }

    /// Azure refuses while the definition holds a version, be it another farm's or one that another
    /// task is deleting.
    async fn delete_definition(&self, definition: &ImageDefinition) -> Result<(), AttemptError> {
        let doing = format!("delete image definition {}", definition.image);
        let call = definition.delete();
        let call = call.map_err(|problem| attempt_error(&doing, &problem))?;
        let Err(error) = self.ask.0.run(&call, DELETE_MAX).await else {
            return Ok(());
        };
        let problem = error.problem();
        // An empty definition costs nothing, so a role need not allow its deletion.
        if problem.code != HAS_VERSIONS && problem.class != ErrorClass::Denied {
            return Err(attempt_error(&doing, problem));
        }
        self.attempt
            .log
            .engine(0, format!("cannot {doing}: {problem}"));
        if problem.class == ErrorClass::Denied {
            warn!(definition = %definition.image, %problem,
                "Failed to delete an image definition.");
        }
        Ok(())
    }
}
