//! The API behind `oast apply --prune`.

use oast_ledger::state::{Command, PruneTarget};
use oast_model::resource::ResourceKind;
use oast_proto::v1;
use tonic::Status;

use super::auth::ApiCaller;
use super::resources::{follower_warnings, read_kind};
use super::runs::service::{parse_required_field, request_id};
use super::teams::team_members::check_version;
use super::{ResourcesApi, leftovers, status};

impl ResourcesApi {
    /// Deletes a resource as it was listed. It does not wait for a fleet's scale sets.
    pub(super) async fn prune(
        &self,
        caller: &ApiCaller,
        request: v1::PruneResourceRequest,
    ) -> Result<v1::DeleteResourceResponse, Status> {
        let id = request_id(&request.request_id)?;
        let target = read_target(&request)?;
        let (kind, key) = (target.kind, &target.key);
        caller.aim_at(&kind.as_str().to_lowercase(), key, &target.team);
        let view = self.farm.read().await?;
        let checked = view.check_prune(&caller.principal, &target);
        let mut response = v1::DeleteResourceResponse::default();
        if checked.is_ok() {
            response.leftovers = leftovers::of_deletion(&view, &caller.principal, kind, key);
            if kind == ResourceKind::Fleet {
                response.warnings = follower_warnings(&view, caller, key);
            }
        }
        let command = Command::PruneResource(target);
        if request.validate_only {
            check_version(&view, &command)?;
            checked.map_err(|rejection| status::from_rejection(&rejection))?;
            return Ok(response);
        }
        // The ledger decides, because a repeated request no longer finds its resource here.
        drop(view);
        self.write(caller, id, command).await?;
        Ok(response)
    }
}

pub(super) fn read_target(request: &v1::PruneResourceRequest) -> Result<PruneTarget, Status> {
    Ok(PruneTarget {
        kind: read_kind(&request.kind)?,
        key: request.name.clone(),
        team: parse_required_field("team", &request.team)?,
        revision: request.revision,
    })
}
