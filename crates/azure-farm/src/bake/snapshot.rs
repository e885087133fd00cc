//! The snapshots of steps and images. Their names derive from cache keys, so any attempt finds them.
//!
//! A key does not identify content: its layer may have been revoked, or built on another parent. Each
//! snapshot is therefore tagged with its layer's address and reused only as that very layer. If the
//! key's name is taken by another layer, the snapshot gets the name of the next generation.

use oast_artifacts::Digest;
use oast_azure::ArmName;
use oast_azure::compute::snapshots::{self, SnapshotKind};
use oast_model::bake::AzureDisk;
use oast_worker::runner::AttemptError;
use serde_json::{Value, json};

use super::backend::VmBackend;
use super::machine::run_of;
use crate::cleanup::{CleanupRecord, RUN};
use crate::refusal::attempt_error;

/// The tag that holds the cache key of a snapshot's step.
const KEY: &str = "oast-key";
/// The tag that holds the address of its layer; for an image, that of its top layer.
const LAYER: &str = "oast-layer";
/// The tag that holds the kind of VM that made it, which is part of the layer's record.
const MACHINE: &str = "oast-machine";
/// Maximum snapshots of one key. Each expires once it is unused.
const GENERATIONS_MAX: u32 = 100;

/// What a snapshot's tags say about its content. Snapshots of 0.1 have no such tags.
#[derive(Debug, Default)]
pub(super) struct SnapshotOrigin {
    pub(super) layer: Option<Digest>,
    pub(super) machine: Option<String>,
}

/// A snapshot that exists.
pub(super) struct FoundSnapshot {
    pub(super) origin: SnapshotOrigin,
    /// A VM can be created from it.
    pub(super) is_complete: bool,
}

impl VmBackend<'_> {
    pub(super) fn snapshot_name(
        &self,
        kind: &str,
        key: Digest,
        generation: u32,
    ) -> Result<ArmName, AttemptError> {
        let mut name = format!("oast-{kind}-{}", &key.to_string()[..40]);
        if generation >= GENERATIONS_MAX {
            return Err(AttemptError::errored(format!(
                "{name} has {GENERATIONS_MAX} snapshots that cannot be reused; delete them, or change the step"
            )));
        }
        if self.bake.request.no_cache {
            // A private name, which other bakes never resume from.
            name = format!("{name}-{}", self.bake.attempt.lease.token);
        } else if self.bake.request.trust.is_pull_request() {
            // Its keys may equal those of a branch, which must not resume from its snapshots.
            let scope = Digest::of(self.bake.request.trust.to_string().as_bytes());
            name = format!("{name}-{}", &scope.to_string()[..16]);
        }
        if generation > 0 {
            name = format!("{name}-g{generation}");
        }
        ArmName::new(name).map_err(|problem| attempt_error("name the Run Command", &problem))
    }

    /// The disk in the snapshot with this name, which need not exist yet.
    pub(super) fn disk_named(&self, name: &ArmName) -> AzureDisk {
        AzureDisk {
            snapshot: self.baker.scope.compute("snapshots", name),
            region: self.baker.region.clone(),
            os: self.base.os,
        }
    }

    /// Reads a snapshot's state and tags; `None` if it does not exist.
    pub(super) async fn find_snapshot(
        &self,
        name: &str,
        key: Digest,
    ) -> Result<Option<FoundSnapshot>, AttemptError> {
        let call = ArmName::new(name).and_then(|name| snapshots::get(&self.baker.scope, &name));
        let resource = self
            .baker
            .ask
            .get_optional("look up a disk snapshot", call)
            .await?;
        Ok(resource.map(|resource: Value| {
            let state = resource.pointer("/properties/provisioningState");
            // Another farm's snapshot counts as another layer's, which is left alone.
            let is_own = !self.baker.cleanup_log.owner.is_foreign(&resource);
            let tag = |name: &str| resource["tags"][name].as_str().filter(|_| is_own);
            FoundSnapshot {
                origin: SnapshotOrigin {
                    layer: tag(LAYER).and_then(|text| text.parse().ok()),
                    machine: tag(MACHINE).map(str::to_owned),
                },
                is_complete: state.and_then(Value::as_str) == Some("Succeeded")
                    && tag(KEY) == Some(&*key.to_string()),
            }
        }))
    }

    /// Marks a snapshot as used. Returns false if it is about to be deleted.
    pub(super) async fn renew_snapshot(&self, name: &str) -> Result<bool, AttemptError> {
        let renewal = self.baker.cleanup_log.renew(name).await;
        renewal.map_err(|err| {
            AttemptError::errored(format!("cannot renew the record of {name}: {err}"))
        })
    }

    /// Whether a VM can be created from a layer's snapshot. Also marks the snapshot as used.
    pub(super) async fn touch_snapshot(
        &self,
        key: Digest,
        snapshot: &str,
    ) -> Result<bool, AttemptError> {
        let name = snapshot.rsplit('/').next().unwrap_or_default();
        let existing_snapshot = self.find_snapshot(name, key).await?;
        Ok(
            existing_snapshot.is_some_and(|existing_snapshot| existing_snapshot.is_complete)
                && self.renew_snapshot(name).await?,
        )
    }

    /// Snapshots the VM's disk. The snapshot is retained for as long as bakes use it.
    pub(super) async fn take_snapshot(
        &mut self,
        name: &ArmName,
        key: Digest,
        origin: &SnapshotOrigin,
        kind: SnapshotKind,
    ) -> Result<(), AttemptError> {
        let run = run_of(self.bake.attempt);
        let call = snapshots::get(&self.baker.scope, name);
        let call = call.map_err(|problem| attempt_error("write the cleanup record", &problem))?;
        let retention = self.baker.settings.keep.duration();
        let record = CleanupRecord {
            run: run.clone(),
            resources: vec![call.target],
            keep_ms: Some(u64::try_from(retention.as_millis()).unwrap_or(u64::MAX)),
            ..CleanupRecord::default()
        };
        let intent = self.baker.cleanup_log.record_intent(name.as_str(), &record);
        intent.await.map_err(|err| {
            AttemptError::errored(format!("cannot write the Azure cleanup record: {err}"))
        })?;
        let owner = &self.baker.cleanup_log.owner;
        let mut tags = owner.tagged(json!({RUN: run, KEY: key.to_string()}));
        if let Some(layer) = origin.layer {
            tags[LAYER] = json!(layer.to_string());
        }
        if let Some(machine) = &origin.machine {
            tags[MACHINE] = json!(machine);
        }
        self.vm.take_snapshot(name, &tags, kind).await.map(drop)
    }
}
