//! The scans of published versions.

use oast_ledger::state::{Command, CommandReply, ImageVersion};
use oast_proto::v1;
use tonic::Status;

use super::{service, sharing};
use crate::api::ImagesApi;
use crate::api::auth::ApiCaller;
use crate::api::runs::service::{request_id, request_id_reused};

impl ImagesApi {
    /// Queues a rescan.
    pub(super) async fn start_rescan(
        &self,
        caller: &ApiCaller,
        request: v1::RescanVersionRequest,
    ) -> Result<v1::RescanVersionResponse, Status> {
        let id = request_id(&request.request_id)?;
        let view = self.farm.read().await?;
        sharing::refuse_guest(&view, &request.version, caller)?;
        let version = service::resolve_image_version(&view, &request.version, caller)?
            .version
            .clone();
        let response = v1::RescanVersionResponse {
            version: version.to_string(),
        };
        let command = Command::StartRescan { version };
        match self.write(caller, id, command).await?.answer {
            CommandReply::Done | CommandReply::Unchanged => Ok(response),
            _ => Err(request_id_reused()),
        }
    }
}

/// `None` if the version was never scanned.
pub(crate) fn latest_scan(version: &ImageVersion) -> Option<v1::VersionScan> {
    let (scan, status) = (version.image.decisive_scan()?, version.scan_status()?);
    let state = version.rescan.as_deref();
    let interval = state.and_then(|state| state.interval()).unwrap_or_default();
    let error = state.and_then(|state| state.error.clone());
    Some(v1::VersionScan {
        result: status.as_str().to_owned(),
        reason: status.reason().to_owned(),
        scanner: scan.scanner.clone(),
        at_ms: scan.at.as_millis(),
        interval_ms: u64::try_from(interval.as_millis()).unwrap_or(u64::MAX),
        open: state.is_some_and(|state| state.task.is_some()),
        error: error.unwrap_or_default(),
    })
}
