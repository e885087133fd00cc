//! Turns the disk of the last step into an image, the source of gallery versions.

use std::time::Duration;

use oast_artifacts::{Digest, StoreError};
use oast_azure::ArmName;
use oast_azure::compute::snapshots::{self, SnapshotKind};
use oast_model::bake::{AzureDisk, BakedImage};
use oast_model::pipeline::OsFamily;
use oast_worker::bake::sbom::StoredSbom;
use oast_worker::runner::AttemptError;
use serde_json::Value;

use super::backend::VmBackend;
use super::machine::ScriptResult;
use super::snapshot::SnapshotOrigin;
use super::{EVICTIONS_MAX, deprovision, script};

/// Timeout for generalizing a disk.
const GENERALIZE: Duration = Duration::from_secs(30 * 60);

impl VmBackend<'_> {
    /// Generalizes and snapshots the disk, unless an earlier bake of the same layers has done that.
    pub(super) async fn create_image(&mut self) -> Result<BakedImage, AttemptError> {
        let last = self.finished.len() - 1;
        let key = Digest::of(format!("oast image 1 {}", self.finished[last].key).as_bytes());
        let origin = SnapshotOrigin {
            layer: Some(self.finished[last].manifest),
            machine: None,
        };
        let mut generation = 0;
        let (name, exists) = loop {
            let name = self.snapshot_name("image", key, generation)?;
            match self.find_snapshot(name.as_str(), key).await? {
                None => break (name, false),
                Some(found) if found.origin.layer == origin.layer => {
                    let exists = found.is_complete && self.renew_snapshot(name.as_str()).await?;
                    break (name, exists);
                }
                Some(_) => generation += 1,
            }
        };
        if !exists {
            let number = u16::try_from(last).unwrap_or(u16::MAX);
            self.log_step(number, "remove machine-specific data");
            self.generalize().await?;
            self.take_snapshot(&name, key, &origin, SnapshotKind::Full)
                .await?;
        }
        let snapshot = self.disk_named(&name);
        let size = self.size(&name).await?;
        let sbom = self.build_sbom(&name, size).await?;
        self.baked_image(snapshot, size, sbom).await
    }

    /// Removes the VM's identity from its disk, so that other VMs can boot from it.
    async fn generalize(&mut self) -> Result<(), AttemptError> {
        let source = self.boot_source()?;
        let mut evictions = 0;
        loop {
            if let Some(index) = self.deferred_step() {
                self.run_with_retries(index).await?;
            }
            self.vm.ensure_running(&source).await?;
            let script = script::generalize_script(self.base.os);
            let name = format!("generalize-{evictions}");
            let script_result = self
                .vm
                .run(&name, script, GENERALIZE, Vec::new(), |_, _| ());
            let script_result = match script_result.await? {
                ScriptResult::Ran { exit: 0, .. } if self.base.os == OsFamily::Linux => {
                    deprovision::wait_for_power_off(&self.vm).await?
                }
                // Only a successful deprovisioning powers the VM off.
                ScriptResult::Off if self.base.os == OsFamily::Linux => return Ok(()),
                script_result => script_result,
            };
            match script_result {
                ScriptResult::Ran { exit: 0, .. } => return Ok(()),
                ScriptResult::Gone if evictions < EVICTIONS_MAX => {
                    evictions += 1;
                    self.vm.drop_machine().await?;
                }
                ScriptResult::Ran {
                    exit,
                    output,
                    error,
                } => {
                    let lines = output.lines().chain(error.lines());
                    return Err(AttemptError::Failed {
                        reason: format!("the VM cannot be generalized: exit code {exit}"),
                        details: lines.map(str::to_owned).collect(),
                    });
                }
                ScriptResult::Late | ScriptResult::Gone | ScriptResult::Off => {
                    return Err(AttemptError::errored("VM generalization did not finish"));
                }
            }
        }
    }

    async fn size(&self, name: &ArmName) -> Result<u64, AttemptError> {
        let call = snapshots::get(&self.baker.scope, name);
        let snapshot = self
            .baker
            .ask
            .get_optional("read the disk snapshot", call)
            .await?;
        let snapshot = snapshot.unwrap_or_default();
        let bytes = snapshot
            .pointer("/properties/diskSizeBytes")
            .and_then(Value::as_u64);
        let gib = snapshot
            .pointer("/properties/diskSizeGB")
            .and_then(Value::as_u64);
        Ok(bytes
            .or_else(|| gib.map(|gib| gib << 30))
            .unwrap_or_default())
    }

    async fn baked_image(
        &self,
        copy: AzureDisk,
        disk_size: u64,
        sbom: Option<StoredSbom>,
    ) -> Result<BakedImage, AttemptError> {
        let sbom = sbom.as_ref();
        let json = serde_json::to_vec(&copy).expect("a snapshot has only text fields");
        let (store, bytes) = (self.bake.context.store.clone(), json.clone());
        let storing = move || Ok((store.put_bytes(&bytes)?, store.put_bytes(b"[]")?));
        let blobs = self
            .bake
            .context
            .tasks
            .blocking("keep-layer", storing)
            .await?;
        let (disk, packages) = blobs.map_err(|err: StoreError| AttemptError::error(&err))?;
        let mut layers: Vec<Digest> = self.finished.iter().map(|layer| layer.manifest).collect();
        layers.dedup();
        Ok(BakedImage {
            base: self.bake.request.bake.from.to_string(),
            containers: Default::default(),
            arch: self.bake.request.bake.arch,
            layers,
            disk: disk.blob,
            disk_size,
            disk_digest: Digest::of(&json),
            packages: sbom.map_or(packages.blob, |sbom| sbom.packages),
            package_count: sbom.map_or(0, |sbom| sbom.count),
            bills: sbom.map(|sbom| sbom.bills),
            provenance: None,
            scans: Vec::new(),
            ancestry: None,
            kernel_args: Vec::new(),
            azure: Some(copy),
        })
    }
}
