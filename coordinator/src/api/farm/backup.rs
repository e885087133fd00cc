//! The operator calls of complete backups. All of them are for farm administrators.

use std::io::Write as _;

use oast_artifacts::StoreObject;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::{Code, Status};

use super::maintenance::StreamWriter;
use crate::api::auth::ApiCaller;
use crate::api::{OperatorApi, ResponseStream, status};
use crate::backup::{BackupArea, BackupRecord};

/// Bytes of an index per message.
const INDEX_PART_BYTES: usize = 256 << 10;

impl OperatorApi {
    pub(super) async fn stream_backup_plan(
        &self,
        caller: &ApiCaller,
    ) -> Result<ResponseStream<v1::BackupPlanPart>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        // Fail before the stream opens, so that the client tries another member.
        self.backups.admit().await?;
        let (api, who) = (self.clone(), caller.principal.clone());
        Ok(self.stream_to(caller, "plan-backup", |sender| async move {
            let parts = StreamWriter::new(sender.clone(), |snapshot| v1::BackupPlanPart {
                snapshot,
                ..v1::BackupPlanPart::default()
            });
            let (mut parts, index) = api.backups.plan(&who, parts).await?;
            let rest = api.blocking("plan-backup", move || {
                parts.flush().map(|()| index.to_json())
            });
            let json = rest
                .await?
                .map_err(|err| Status::cancelled(err.to_string()))?;
            for piece in json.chunks(INDEX_PART_BYTES) {
                let part = v1::BackupPlanPart {
                    index: piece.to_vec().into(),
                    ..v1::BackupPlanPart::default()
                };
                // If the client has gone, this task is dropped.
                let _ = sender.send(Ok(part)).await;
            }
            Ok(())
        }))
    }

    pub(super) fn stream_backup_file(
        &self,
        caller: &ApiCaller,
        request: v1::ReadBackupFileRequest,
    ) -> Result<ResponseStream<v1::BackupFilePart>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let mut areas = [BackupArea::Store, BackupArea::Git].into_iter();
        let area = areas
            .find(|area| area.name() == request.area)
            .ok_or_else(|| {
                status::with_reason(
                    Code::InvalidArgument,
                    "INVALID",
                    "`area` must be store or git",
                )
            })?;
        self.backups
            .admit_read(&caller.principal, area, &request.name)?;
        let backups = self.backups.clone();
        Ok(
            self.stream_to(caller, "read-backup-file", |sender| async move {
                let mut offset = request.offset;
                while offset < request.end {
                    let data = backups
                        .read(area, &request.name, offset, request.end)
                        .await?;
                    if data.is_empty() {
                        break;
                    }
                    offset += data.len() as u64;
                    // If the client has gone, this task is dropped.
                    let _ = sender.send(Ok(v1::BackupFilePart { data })).await;
                }
                Ok(())
            }),
        )
    }

    /// A stream, because looking for the chunks of a large disk outlasts the deadline of a call.
    pub(super) async fn repair_object(
        &self,
        caller: &ApiCaller,
        request: v1::RepairStoreObjectRequest,
    ) -> Result<ResponseStream<v1::RepairStoreObjectResponse>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        // Fail before the stream opens, so that the client tries another member.
        self.farm.store().check().await?;
        let (backups, who) = (self.backups.clone(), caller.principal.clone());
        Ok(
            self.stream_to(caller, "repair-object", |sender| async move {
                let lacking = backups.put_back(&who, &request.name, request.data).await?;
                let lacking = lacking.into_iter().map(StoreObject::name).collect();
                // The client may have disconnected.
                let _ = sender
                    .send(Ok(v1::RepairStoreObjectResponse { lacking }))
                    .await;
                Ok(())
            }),
        )
    }

    pub(super) async fn record_complete_backup(
        &self,
        caller: &ApiCaller,
        request: v1::RecordBackupRequest,
    ) -> Result<v1::RecordBackupResponse, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let record = BackupRecord {
            made_at_ms: request.made_at_ms,
            bytes: request.bytes,
            state_only: request.state_only,
            by: caller.principal.name.clone(),
        };
        self.backups.record(&caller.principal, record).await?;
        Ok(v1::RecordBackupResponse {})
    }

    pub(super) async fn backup_status(
        &self,
        caller: &ApiCaller,
    ) -> Result<v1::BackupStatus, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let last = self.backups.last().await?.map(|last| v1::CompleteBackup {
            made_at_ms: last.made_at_ms,
            bytes: last.bytes,
            state_only: last.state_only,
            by: last.by,
        });
        let (scheduled, problem) = self.backups.schedule_state();
        Ok(v1::BackupStatus {
            member: self.farm.handle().member(),
            last,
            scheduled,
            problem: problem.unwrap_or_default(),
        })
    }
}
