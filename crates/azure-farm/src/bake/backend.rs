//! The bake backend that runs each step in a VM and keeps its result as a disk snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use oast_artifacts::Digest;
use oast_azure::ArmName;
use oast_azure::compute::snapshots::SnapshotKind;
use oast_disk::layer::{LayerRecord, manifest};
use oast_model::bake::{AzureDisk, BakedImage, CachedLayer};
use oast_worker::bake::ActiveBake;
use oast_worker::bake::backend::{BackendProfile, BakeBackend, BaseIdentity, BuiltLayer};
use oast_worker::runner::AttemptError;

use super::base::VmBase;
use super::machine::{BootSource, BuilderVm};
use super::snapshot::SnapshotOrigin;
use super::{AzureBaker, options};

/// Polling interval while another worker builds a layer, which takes a minute or more.
const CLAIM_PAUSE: Duration = Duration::from_secs(2);

/// The input of a layer that has another layer's snapshot, with that layer's key.
const SNAPSHOT_KEY: &str = "snapshot of";

/// The VM backend of one attempt.
pub(super) struct VmBackend<'a> {
    pub(super) baker: &'a AzureBaker,
    pub(super) bake: &'a ActiveBake<'a>,
    pub(super) base: VmBase,
    pub(super) vm: BuilderVm<'a>,
    /// Finished steps, the base first.
    pub(super) finished: Vec<CachedLayer>,
    /// Whether the commit's files for the remaining steps have been uploaded.
    pub(super) has_files: bool,
    /// The generation whose name is free for the next step's snapshot.
    pub(super) generation: u32,
}

#[async_trait]
impl BakeBackend for VmBackend<'_> {
    fn profile(&self) -> BackendProfile {
        BackendProfile {
            has_cumulative_layers: true,
            boots_in_sandbox: false,
            claim_interval: CLAIM_PAUSE,
        }
    }

    async fn resolve_base(
        &mut self,
        finished: Option<&CachedLayer>,
    ) -> Result<BaseIdentity, AttemptError> {
        let key = match finished {
            Some(layer) => layer.key,
            None => options::base_key(self.base.key, &self.bake.request.bake.azure),
        };
        // Starting from this very layer is what lets a revocation of the base reach the image.
        let layer = self.base.parent.clone().filter(|parent| parent.key == key);
        if let Some(layer) = &layer {
            // This marks its snapshot as used. A VM can boot from it even in another resource group.
            self.is_available(layer).await?;
        }
        Ok(BaseIdentity {
            key,
            parent_key: key,
            layer,
            os: self.base.os,
        })
    }

    /// The image already exists, so the base's layer is only a record.
    async fn build_base(&mut self, key: Digest) -> Result<BuiltLayer, AttemptError> {
        let image = ("image".to_owned(), self.bake.request.bake.from.to_string());
        self.store_layer(key, None, BTreeMap::from([image])).await
    }

    async fn is_available(&self, layer: &CachedLayer) -> Result<bool, AttemptError> {
        match self.snapshot_of(layer)? {
            Some(disk) => {
                let key = self.snapshot_key(layer)?;
                self.touch_snapshot(key, &disk.snapshot).await
            }
            None => Ok(true),
        }
    }

    async fn recover_step(
        &mut self,
        _index: usize,
        key: Digest,
    ) -> Result<Option<BuiltLayer>, AttemptError> {
        self.generation = 0;
        self.search_generations(key).await
    }

    async fn run_step(&mut self, index: usize, key: Digest) -> Result<BuiltLayer, AttemptError> {
        if self.deferred_step() == Some(index) {
            return self.defer_step(index, key).await;
        }
        // Upload the files before creating the first VM, which attaches them at creation.
        if !std::mem::replace(&mut self.has_files, true)
            && let Some(archive) = self.archive(index)?
        {
            let store = &self.bake.context.store;
            self.vm.upload_files(store, archive).await?;
        }
        self.run_with_retries(index).await?;
        let machine = self.vm.kind();
        loop {
            let name = self.snapshot_name("layer", key, self.generation)?;
            let layer = self.layer_in(&name, key, machine.clone()).await?;
            if !self.is_revoked(layer.manifest).await? {
                let origin = SnapshotOrigin {
                    layer: Some(layer.manifest),
                    machine,
                };
                self.take_snapshot(&name, key, &origin, SnapshotKind::Incremental)
                    .await?;
                return Ok(layer);
            }
            // The revoked snapshot has expired, but its name would give the new one its address.
            self.generation += 1;
            while self.search_generations(key).await?.is_some() {
                self.generation += 1;
            }
        }
    }

    async fn push_layer(
        &mut self,
        layer: &CachedLayer,
        _is_shared: bool,
    ) -> Result<(), AttemptError> {
        self.finished.push(layer.clone());
        Ok(())
    }

    async fn finish_image(&mut self) -> Result<BakedImage, AttemptError> {
        self.create_image().await
    }
}

impl VmBackend<'_> {
    pub(super) fn log_step(&self, step: u16, text: impl AsRef<str>) {
        self.bake.attempt.log.engine(step, text);
    }

    /// The step that runs in the same boot as the generalization: that of `app` on Windows. It follows
    /// the application's files, so a snapshot of its own would cost every commit a further boot.
    pub(super) fn deferred_step(&self) -> Option<usize> {
        let bake = &self.bake.request.bake;
        let app = bake.app().filter(|app| app.is_for_windows());
        app.map(|_| bake.steps.len() - 1)
    }

    /// Stores a layer that has the disk of the one below it.
    async fn defer_step(&self, index: usize, key: Digest) -> Result<BuiltLayer, AttemptError> {
        let number = self.bake.label(index).number;
        self.log_step(number, "it runs when the image is finished");
        let below = self.finished.last().expect("the base is finished");
        let owner = (
            SNAPSHOT_KEY.to_owned(),
            self.snapshot_key(below)?.to_string(),
        );
        self.store_layer(key, self.snapshot_of(below)?, BTreeMap::from([owner]))
            .await
    }

    /// The key after which a layer's snapshot is named.
    fn snapshot_key(&self, layer: &CachedLayer) -> Result<Digest, AttemptError> {
        let record = manifest::read_record(&self.bake.context.store, layer.manifest);
        let record = record.map_err(|err| AttemptError::error(&err))?;
        let other = record.inputs.get(SNAPSHOT_KEY);
        Ok(other.and_then(|key| key.parse().ok()).unwrap_or(layer.key))
    }

    /// The state of the disk after the finished steps.
    pub(super) fn boot_source(&self) -> Result<BootSource, AttemptError> {
        let snapshot = self.finished.last().map(|layer| self.snapshot_of(layer));
        let snapshot = snapshot.transpose()?.flatten();
        Ok(snapshot.map_or_else(|| self.base.source.clone(), BootSource::Copy))
    }

    /// Advances to the first generation whose snapshot is a usable layer on the finished ones, and
    /// returns that layer, or whose name is free.
    async fn search_generations(
        &mut self,
        key: Digest,
    ) -> Result<Option<BuiltLayer>, AttemptError> {
        loop {
            let name = self.snapshot_name("layer", key, self.generation)?;
            let Some(snapshot) = self.find_snapshot(name.as_str(), key).await? else {
                return Ok(None);
            };
            // The same record has the same address, under which the ledger knows a revocation.
            let layer = self.layer_in(&name, key, snapshot.origin.machine).await?;
            if snapshot.origin.layer == Some(layer.manifest)
                && !self.is_revoked(layer.manifest).await?
            {
                let is_usable = snapshot.is_complete && self.renew_snapshot(name.as_str()).await?;
                return Ok(is_usable.then_some(layer));
            }
            self.generation += 1;
        }
    }

    /// Stores the record of the layer that a snapshot of this name holds.
    async fn layer_in(
        &self,
        snapshot: &ArmName,
        key: Digest,
        machine: Option<String>,
    ) -> Result<BuiltLayer, AttemptError> {
        let inputs = machine.map(|kind| ("machine".to_owned(), kind));
        let disk = Some(self.disk_named(snapshot));
        self.store_layer(key, disk, inputs.into_iter().collect())
            .await
    }

    async fn is_revoked(&self, layer: Digest) -> Result<bool, AttemptError> {
        let (store, tasks) = (self.bake.context.store.clone(), &self.bake.context.tasks);
        let lookup = tasks.blocking("find-layer", move || store.is_revoked(layer));
        Ok(lookup.await?)
    }

    /// A layer's snapshot; `None` for the record of a base.
    fn snapshot_of(&self, layer: &CachedLayer) -> Result<Option<AzureDisk>, AttemptError> {
        let record = manifest::read_record(&self.bake.context.store, layer.manifest);
        Ok(record.map_err(|err| AttemptError::error(&err))?.azure)
    }

    /// Durably stores the record of a layer on top of the finished ones.
    async fn store_layer(
        &self,
        key: Digest,
        snapshot: Option<AzureDisk>,
        inputs: BTreeMap<String, String>,
    ) -> Result<BuiltLayer, AttemptError> {
        let below = self.finished.last();
        let (parent, below) = below.map(|layer| (layer.key, layer.manifest)).unzip();
        let parts = self.bake.key_inputs.parts_of(key);
        let store = self.bake.context.store.clone();
        let storing = move || -> Result<BuiltLayer, AttemptError> {
            let json = serde_json::to_vec(&snapshot).expect("a snapshot has only text fields");
            let blob = store.put_bytes(&json);
            let blob = blob.map_err(|err| AttemptError::error(&err))?.blob;
            let record = LayerRecord {
                key,
                parent,
                below,
                index: blob,
                data: blob,
                size: 0,
                entries: 0,
                inputs,
                parts,
                disk: None,
                azure: snapshot,
            };
            let manifest = manifest::store_record(&store, &record);
            let manifest = manifest.map_err(|err| AttemptError::error(&err))?;
            Ok(BuiltLayer { manifest, record })
        };
        let tasks = &self.bake.context.tasks;
        tasks.blocking("keep-layer", storing).await?
    }
}
