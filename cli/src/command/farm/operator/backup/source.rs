//! A farm's API as the source of a backup.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use oast_client::client::{FarmClient, MemberClient, is_retryable};
use oast_coordinator::backup::{BackupEntry, BackupIndex, BackupSource, FarmBackupError};
use oast_proto::v1;
use oast_replication::store::disk::io_error_at;
use tokio::runtime::Handle;
use tonic::Status;

/// How many times in a row a broken stream is continued on another member.
const ATTEMPTS: usize = 5;

/// Its calls come from other threads than the one that drives the runtime.
pub(super) struct FarmSource {
    client: FarmClient,
    runtime: Handle,
}

impl FarmSource {
    pub(super) fn new(client: FarmClient) -> FarmSource {
        let runtime = Handle::current();
        FarmSource { client, runtime }
    }

    /// Decides whether a stream that broke is opened again.
    fn go_on(
        &self,
        status: Status,
        member: &MemberClient,
        attempt: &mut usize,
    ) -> Result<(), FarmBackupError> {
        *attempt += 1;
        if !is_retryable(&status) || *attempt >= ATTEMPTS {
            return Err(FarmBackupError::Farm(status));
        }
        self.client.fail_over_from(member);
        Ok(())
    }

    async fn fetch_plan(&self, state: &Path) -> Result<BackupIndex, FarmBackupError> {
        let mut attempt = 0;
        loop {
            let opened = self.client.open(|member| async move {
                member
                    .operator()
                    .plan_backup(v1::PlanBackupRequest {})
                    .await
            });
            let (mut parts, member) = opened.await.map_err(FarmBackupError::Farm)?;
            let mut file = File::create(state).map_err(io_error_at("create", state))?;
            let mut index = Vec::new();
            let status = loop {
                match parts.message().await {
                    Ok(Some(part)) => {
                        file.write_all(&part.snapshot)
                            .map_err(io_error_at("write", state))?;
                        index.extend_from_slice(&part.index);
                    }
                    Ok(None) => match BackupIndex::parse(&index) {
                        Ok(index) => return Ok(index),
                        Err(problem) => {
                            break Status::unavailable(format!(
                                "cannot read the member's file list: {problem}; use the same \
                                 version of `oast` as the farm"
                            ));
                        }
                    },
                    Err(status) => break status,
                }
            };
            self.go_on(status, &member, &mut attempt)?;
        }
    }

    async fn fetch_file(
        &self,
        entry: &BackupEntry,
        take: &mut dyn FnMut(&[u8]) -> Result<(), FarmBackupError>,
    ) -> Result<(), FarmBackupError> {
        let (mut offset, mut attempt) = (0, 0);
        loop {
            let opened = self.client.open(|member| {
                let request = v1::ReadBackupFileRequest {
                    area: entry.area.name().to_owned(),
                    name: entry.name.clone(),
                    offset,
                    end: entry.size,
                };
                async move { member.operator().read_backup_file(request).await }
            });
            let (mut parts, member) = opened.await.map_err(FarmBackupError::Farm)?;
            let status = loop {
                match parts.message().await {
                    Ok(Some(part)) => {
                        take(&part.data)?;
                        offset += part.data.len() as u64;
                        attempt = 0;
                    }
                    Ok(None) => return Ok(()),
                    Err(status) => break status,
                }
            };
            self.go_on(status, &member, &mut attempt)?;
        }
    }
}

impl BackupSource for FarmSource {
    fn plan(&self, state: &Path) -> Result<BackupIndex, FarmBackupError> {
        self.runtime.block_on(self.fetch_plan(state))
    }

    fn read(
        &self,
        entry: &BackupEntry,
        take: &mut dyn FnMut(&[u8]) -> Result<(), FarmBackupError>,
    ) -> Result<(), FarmBackupError> {
        self.runtime.block_on(self.fetch_file(entry, take))
    }
}
