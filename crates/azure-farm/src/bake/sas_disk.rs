//! Reads files from a disk snapshot through a SAS URL. This transfers a few megabytes and needs no
//! VM.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_azure::ArmName;
use oast_azure::blob::{BlobAccess, ByteSpan, SasUrl, read_range};
use oast_azure::compute::{disks, snapshots};
use oast_disk_format::bytes::DiskBytes;
use oast_disk_format::inspect::disk::{DiskReader, DiskSource};
use oast_disk_format::inspect::lint;
use oast_model::pipeline::OsFamily;
use oast_worker::bake::sbom::{self, SbomSubject, StoredSbom};
use oast_worker::publish::lint::enforce_findings;
use oast_worker::runner::AttemptError;
use tokio::runtime::Handle;

use super::SHORT;
use super::backend::VmBackend;

/// Lifetime of a SAS URL. A snapshot cannot be deleted while its SAS is active.
const LINK_SECONDS: i32 = 3600;
/// Size of one read. A file's inode, name and content are usually close together.
const BLOCK: u64 = 256 << 10;
/// Number of cached blocks: 64 MiB.
const KEPT: usize = 256;
/// Timeout for reading one block, including retries.
const PART: Duration = Duration::from_secs(60);

/// A disk that is read through a SAS URL.
#[derive(Debug)]
struct SasDisk {
    storage: BlobAccess,
    link: SasUrl,
    len: u64,
    runtime: Handle,
    blocks: Mutex<BTreeMap<u64, bytes::Bytes>>,
}

impl SasDisk {
    fn block(&self, number: u64) -> io::Result<bytes::Bytes> {
        let mut blocks = self.blocks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(block) = blocks.get(&number) {
            return Ok(block.clone());
        }
        let span = ByteSpan {
            from: number * BLOCK,
            until: ((number + 1) * BLOCK).min(self.len),
        };
        let read = read_range(&self.storage, &self.link, span, PART);
        // File system readers run on a blocking thread.
        let block = self.runtime.block_on(read).map_err(io::Error::other)?;
        if blocks.len() >= KEPT {
            blocks.clear();
        }
        blocks.insert(number, block.clone());
        Ok(block)
    }
}

impl DiskBytes for SasDisk {
    fn fill(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        let end = at.checked_add(into.len() as u64);
        if end.is_none_or(|end| end > self.len) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut bytes_filled = 0;
        while bytes_filled < into.len() {
            let place = at + bytes_filled as u64;
            let block = self.block(place / BLOCK)?;
            let from = usize::try_from(place % BLOCK).map_err(io::Error::other)?;
            let some = (block.len() - from).min(into.len() - bytes_filled);
            into[bytes_filled..bytes_filled + some].copy_from_slice(&block[from..from + some]);
            bytes_filled += some;
        }
        Ok(())
    }
}

impl VmBackend<'_> {
    /// Checks that a disk snapshot can be provisioned, and builds its SBOM. If the disk cannot be
    /// read, it logs and returns None, because an image without an SBOM is better than no image.
    pub(super) async fn build_sbom(
        &self,
        name: &ArmName,
        len: u64,
    ) -> Result<Option<StoredSbom>, AttemptError> {
        if self.base.os != OsFamily::Linux {
            return Ok(None);
        }
        let (scope, ask) = (&self.baker.scope, &self.baker.ask);
        let call = snapshots::grant_access(scope, name, LINK_SECONDS);
        let granted = ask.run_to_completion("request a SAS URL for the disk snapshot", call, SHORT);
        let link = disks::granted_sas_url(granted.await?.as_ref());
        let link = link.ok().and_then(|link| SasUrl::new(link.expose()).ok());
        let (read, findings) = match link {
            Some(link) => {
                let far = SasDisk {
                    storage: self.baker.storage.clone(),
                    link,
                    len,
                    runtime: Handle::current(),
                    blocks: Mutex::default(),
                };
                let about = SbomSubject {
                    image: oast_model::names::scoped::strip_team(&self.bake.request.image)
                        .to_owned(),
                    disk: name.to_string(),
                    base: self.bake.request.bake.from.to_string(),
                    arch: self.bake.request.bake.arch,
                    created: sbom::creation_time(&self.bake.request.bake, &self.finished),
                };
                let store = self.bake.context.store.clone();
                let agent = self.bake.request.publish.agent.clone();
                let reading = move || {
                    let source: DiskSource = Arc::new(far);
                    let disk = DiskReader::without_esp("the disk".into(), &source, len);
                    let findings = lint::lint_provisioning(&disk, agent.as_deref());
                    (sbom::of_disk(&store, &source, len, about), findings)
                };
                self.bake
                    .context
                    .tasks
                    .blocking("read-packages", reading)
                    .await?
            }
            None => (Err("Azure returned no SAS URL".to_owned()), Vec::new()),
        };
        let call = snapshots::revoke_access(scope, name);
        ask.run_to_completion("revoke the SAS URL", call, SHORT)
            .await?;
        let last = u16::try_from(self.finished.len() - 1).unwrap_or(u16::MAX);
        let has_own_agent = self.bake.request.publish.agent.is_some();
        enforce_findings(self.bake.attempt, last, &findings, has_own_agent)?;
        match read {
            Ok(bill) => {
                self.log_step(last, format!("{} packages", bill.count));
                for warning in &bill.warnings {
                    self.log_step(last, warning.clone());
                }
                Ok(Some(bill))
            }
            Err(why) => {
                self.log_step(last, format!("the image has no package list: {why}"));
                Ok(None)
            }
        }
    }
}
