//! The intent log for Azure resources. Each is recorded before it is created, so that any worker
//! can clean up orphans.
//!
//! ```text
//! <store>/azure/debts/0.0.42-westeurope.json   written before the first create, renewed each phase
//!   done         -> marker 0.0.42-westeurope.done; the record is deleted, the image stays
//!   not renewed  -> any worker deletes its resources -> they stay absent -> the record is deleted
//!   0.0.42-westeurope-image-fast.json   a fast copy; expires after the full replica, unless a VM needs it
//!   bake-t-7-0-12.json        the VM of a bake attempt; expires with the attempt
//!   oast-layer-3f0a....json   a step's snapshot; expires when unused for `azure.keep`
//! ```
//!
//! Records describe resources private to one run, with names derived from it. They are notes of
//! the artifact store, which the members keep in the ledger if the store is in an account.
//!
//! Only recorded ids are deleted, and only while the resource carries the run's tag. A record
//! outlives its resources by [`DELAYED`], because a dead worker's create request can land after the
//! resource was seen absent. Record writes can be late too, so a record older than its completion
//! marker is ignored. Otherwise an image could be deleted hours after it was published.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use oast_artifacts::{ArtifactStore, NoteAct, NoteOutcome};
use oast_azure::compute::machines;
use oast_azure::{ArmCall, ArmName, AzureClient, AzureError, ErrorClass, GroupScope};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::{TaskRegistry, run_holding};
use oast_daemon::telemetry::error_chain;
pub(crate) use oast_model::cleanup::CleanupRecord;
use oast_model::cleanup::{DONE, FAST};
use oast_model::time::Timestamp;
use oast_worker::locks::KeyedLocks;
use oast_worker::runner::AttemptError;
use serde_json::Value;
use tracing::{info, warn};

use crate::owner::{FARM, FarmOwner};
use crate::refusal::attempt_error;

/// Longer than any request can be in flight.
const DELAYED: Duration = Duration::from_secs(30 * 60);
/// Polling interval.
const EVERY: Duration = Duration::from_secs(10 * 60);
/// Timeout for one call including retries, and for one deletion.
const WITHIN: Duration = Duration::from_secs(15 * 60);

/// How long a completion marker is kept: longer than any store write can take.
const DONE_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// The note subject under which the records are stored.
const SUBJECT: &str = "azure/debts";

/// The tag that names a resource's run.
pub(crate) const RUN: &str = "oast-run";

/// The set of all cleanup records.
#[derive(Clone, Debug)]
pub struct CleanupLog {
    /// The farm's id, shared by all of the worker's Azure components.
    pub(crate) owner: FarmOwner,
    /// The resource groups with VMs of the farm.
    fleet_scopes: Vec<GroupScope>,
    /// The prefix of every id in the farm's own resource group, in lower case.
    own: String,
    /// The prefix of the gallery's images, in lower case. The gallery may be in another group.
    gallery: String,
    store: ArtifactStore,
    tasks: TaskRegistry,
    azure: AzureClient,
    clock: SharedClock,
    /// Serializes writes to one record, even if an earlier writer was cancelled.
    turns: Arc<KeyedLocks<String>>,
}

impl CleanupLog {
    pub(crate) fn new(
        scope: &GroupScope,
        fleet_scopes: Vec<GroupScope>,
        (gallery_scope, gallery): &(GroupScope, ArmName),
        store: ArtifactStore,
        tasks: TaskRegistry,
        azure: AzureClient,
        clock: SharedClock,
    ) -> CleanupLog {
        CleanupLog {
            owner: FarmOwner::default(),
            fleet_scopes,
            own: format!("{}/", scope.path()).to_lowercase(),
            gallery: format!("{}/images/", gallery_scope.compute("galleries", gallery))
                .to_lowercase(),
            store,
            tasks,
            azure,
            clock,
            turns: Arc::default(),
        }
    }

    async fn note(&self, act: NoteAct) -> io::Result<NoteOutcome> {
        let store = self.store.clone();
        let noting = move || store.note(SUBJECT, act);
        let note_result = self.tasks.blocking("azure-debt", noting).await;
        note_result
            .map_err(io::Error::other)?
            .map_err(io::Error::other)
    }

    /// Writes or renews the record.
    pub(crate) async fn record_intent(&self, name: &str, debt: &CleanupRecord) -> io::Result<()> {
        let debt = CleanupRecord {
            renewed_at: self.clock.wall().as_millis(),
            farm: self.owner.id(),
            ..debt.clone()
        };
        self.write(name, &debt).await
    }

    async fn write(&self, name: &str, debt: &CleanupRecord) -> io::Result<()> {
        let text = serde_json::to_vec(debt)?.into();
        let turn = self.turns.take(name.to_owned()).await;
        let write_result = self.note(NoteAct::Write(name.to_owned(), text));
        run_holding(turn, write_result).await.map(drop)
    }

    /// Marks a record's resources as used now. Returns false if the record does not exist.
    pub(crate) async fn renew(&self, name: &str) -> io::Result<bool> {
        let Some(mut debt) = self.read(name).await? else {
            return Ok(false);
        };
        debt.renewed_at = self.clock.wall().as_millis();
        self.write(name, &debt).await.map(|()| true)
    }

    /// Lets any worker delete a record's resources after `grace`, if the record exists.
    pub(crate) async fn release_after(&self, name: &str, grace: Duration) -> io::Result<()> {
        let Some(mut debt) = self.read(name).await? else {
            return Ok(());
        };
        debt.renewed_at = self.clock.wall().as_millis();
        debt.keep_ms = u64::try_from(grace.as_millis()).ok();
        self.write(name, &debt).await
    }

    /// Marks a record's resources as unneeded and deletes them. Failed deletions are retried later.
    pub(crate) async fn release(&self, name: &str) -> io::Result<()> {
        let Some(debt) = self.read(name).await? else {
            return Ok(());
        };
        let debt = CleanupRecord { over: true, ..debt };
        self.write(name, &debt).await?;
        self.reap_one(name, debt).await
    }

    /// Deletes the resources of the records whose names begin with `prefix`, due or not. The records
    /// stay until they are due, because only their run may change them.
    pub(crate) async fn remove_now(&self, prefix: &str) -> Result<(), AttemptError> {
        let unreadable = |err: io::Error| AttemptError::error(&err);
        for name in self.pending_records().await.map_err(unreadable)? {
            if name.starts_with(prefix)
                && let Some(debt) = self.read(&name).await.map_err(unreadable)?
            {
                let removed = self.remove(&name, &debt).await;
                removed.map_err(|problem| attempt_error("delete temporary copies", &problem))?;
            }
        }
        Ok(())
    }

    async fn read(&self, name: &str) -> io::Result<Option<CleanupRecord>> {
        let read = self.note(NoteAct::Read(name.to_owned())).await?;
        let Some(text) = read.text else {
            // The work has completed or never started.
            return Ok(None);
        };
        match serde_json::from_slice(&text) {
            Ok(debt) => Ok(Some(debt)),
            Err(error) => {
                warn!(
                    name,
                    %error, "Cannot read an Azure cleanup record; inspect it manually."
                );
                Ok(None)
            }
        }
    }

    /// Marks the work as complete, so that its remaining resources are kept.
    pub(crate) async fn mark_complete(&self, name: &str) -> io::Result<()> {
        // The record lists no resources, so any worker that finds it will remove it.
        let completion = CleanupRecord {
            keep_ms: u64::try_from(DONE_FOR.as_millis()).ok(),
            ..CleanupRecord::default()
        };
        self.record_intent(&format!("{name}{DONE}"), &completion)
            .await?;
        self.delete_record(name).await
    }

    async fn delete_record(&self, name: &str) -> io::Result<()> {
        let turn = self.turns.take(name.to_owned()).await;
        let removed = self.note(NoteAct::Remove(name.to_owned()));
        run_holding(turn, removed).await.map(drop)
    }

    /// Whether a record was written before its work completed but arrived afterwards. Allows for
    /// some clock skew between workers.
    async fn is_late(&self, name: &str, debt: &CleanupRecord) -> io::Result<bool> {
        if name.ends_with(DONE) {
            return Ok(false);
        }
        let marker = format!("{name}{DONE}");
        let Some(text) = self.note(NoteAct::Read(marker.clone())).await?.text else {
            return Ok(false);
        };
        // Taking a damaged marker for an absent one could delete a published image.
        let completion: CleanupRecord = serde_json::from_slice(&text).map_err(|error| {
            io::Error::other(format!(
                "the completion marker {marker} is damaged, so its resources are kept: {error}"
            ))
        })?;
        let until = Timestamp::from_millis(completion.renewed_at) + DELAYED;
        Ok(debt.renewed_at < until.as_millis())
    }

    /// Names of unresolved intent records.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub async fn pending_records(&self) -> io::Result<Vec<String>> {
        let mut names = self.note(NoteAct::List).await?.names;
        names.retain(|name| !name.ends_with(DONE));
        Ok(names)
    }

    /// Runs the cleanup loop forever. Several workers may run it, because deletion is idempotent.
    pub async fn keep(self) {
        loop {
            self.clock.sleep(EVERY).await;
            if let Err(err) = self.reap().await {
                warn!(error = %error_chain(&err), "Cannot read the Azure cleanup records.");
            }
        }
    }

    /// Deletes abandoned resources.
    ///
    /// # Errors
    /// The records cannot be read. Other errors are not fatal: the next pass retries.
    pub async fn reap(&self) -> io::Result<()> {
        for name in self.note(NoteAct::List).await?.names {
            // Members deny the update if another worker has changed the record meanwhile.
            if let Some(debt) = self.read(&name).await?
                && let Err(err) = self.reap_one(&name, debt).await
            {
                warn!(name, error = %error_chain(&err), "Cannot update an Azure cleanup record.");
            }
        }
        Ok(())
    }

    async fn reap_one(&self, name: &str, debt: CleanupRecord) -> io::Result<()> {
        let now = self.clock.wall();
        let since = |at: u64| now.since(Timestamp::from_millis(at));
        if !debt.is_due(now) {
            return Ok(());
        }
        if self.is_late(name, &debt).await? {
            return self.delete_record(name).await;
        }
        let absent_since = match self.remove(name, &debt).await {
            Ok(true) => match debt.absent_since {
                Some(at) if since(at) >= DELAYED => {
                    if !name.ends_with(DONE) {
                        info!(name, run = debt.run, "Removed leftover Azure resources.");
                    }
                    return self.delete_record(name).await;
                }
                Some(at) => Some(at),
                None => Some(now.as_millis()),
            },
            Ok(false) => None,
            Err(problem) => {
                warn!(name, error = %error_chain(&problem), "Cannot remove leftover Azure resources yet.");
                return Ok(());
            }
        };
        if absent_since != debt.absent_since {
            let debt = CleanupRecord {
                absent_since,
                ..debt
            };
            self.write(name, &debt).await?;
        }
        Ok(())
    }

    /// Whether a record may list this resource. Workers that mount the store can write any record,
    /// and any reader deletes what they list.
    fn may_delete(&self, debt: &CleanupRecord, target: &String) -> bool {
        let id = target.to_lowercase();
        let comes_with = ["/disks/", "/networkinterfaces/"];
        let comes_with = comes_with.iter().any(|kind| id.contains(kind));
        let is_version = id.starts_with(&self.gallery) && id.contains("/versions/");
        (id.starts_with(&self.own) || is_version) && (comes_with || !debt.parts.contains(target))
    }

    /// Whether a VM depends on an image: it is being created from it, or has an ephemeral disk,
    /// which Azure restores from the image.
    async fn is_needed(&self, image: &str) -> Result<bool, AzureError> {
        let mut all = Vec::new();
        for scope in &self.fleet_scopes {
            match self.azure.list(&machines::list(scope)?, WITHIN).await {
                Err(problem) if problem.class == ErrorClass::NotFound => {}
                listed => all.extend(listed?),
            }
        }
        Ok(all.iter().any(|machine| {
            let properties = &machine["properties"];
            let storage = &properties["storageProfile"];
            let source = storage["imageReference"]["id"].as_str();
            source.is_some_and(|source| source.eq_ignore_ascii_case(image))
                && (properties["provisioningState"] == "Creating"
                    || storage["osDisk"]["diffDiskSettings"].is_object())
        }))
    }

    /// Deletes the record's resources that exist, up to one that is still needed. Returns true if
    /// none existed.
    async fn remove(&self, name: &str, debt: &CleanupRecord) -> Result<bool, AzureError> {
        let mut absent = true;
        let targets = debt.resources.iter().chain(&debt.parts);
        for target in targets.filter(|target| self.may_delete(debt, target)) {
            let read = ArmCall::new(Method::GET, &**target);
            let resource = match self.azure.read(&read, WITHIN).await {
                Ok(resource) => resource,
                Err(problem) if problem.class == ErrorClass::NotFound => continue,
                Err(problem) => return Err(problem),
            };
            let run = resource
                .pointer(&format!("/tags/{RUN}"))
                .and_then(Value::as_str);
            let came_with = run.is_none() && debt.parts.contains(target);
            let farm = resource["tags"][FARM].as_str();
            let is_foreign = farm.is_some() && farm != debt.farm.as_deref();
            if is_foreign || (run != Some(&*debt.run) && !came_with) {
                // An unrelated resource with the same name.
                continue;
            }
            absent = false;
            let id = target.split('?').next().unwrap_or_default();
            if name.ends_with(FAST) && id.contains("/images/") && self.is_needed(id).await? {
                return Ok(false);
            }
            if let Some((path, version)) = target.split_once('?')
                && path.contains("/disks/")
            {
                // A resource cannot be deleted while it has an active SAS.
                let end = ArmCall::new(Method::POST, format!("{path}/endGetAccess?{version}"));
                let result = self.azure.run(&end.idempotent(), WITHIN).await;
                result.map_err(|error| error.problem().clone())?;
            }
            let delete = ArmCall::new(Method::DELETE, &**target);
            let result = self.azure.run(&delete, WITHIN).await;
            result.map_err(|error| error.problem().clone())?;
        }
        Ok(absent)
    }
}
